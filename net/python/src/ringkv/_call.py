"""One request with all its attempts: when it is repeated, and what its caller is told.

Invariants: all attempts of a write that may be executed have the same session and sequence. A write that fails while it is in
doubt fails with `OutcomeUnknownError`.
"""

from __future__ import annotations

import math
import secrets
import struct

from ._errors import (
    DiskFullError,
    Error,
    InvalidRequestError,
    OutcomeUnknownError,
    PermissionDeniedError,
    ServerError,
    TooLargeError,
    UnavailableError,
)
from ._messages import (
    Answer,
    Count,
    Execute,
    MapQuery,
    Op,
    ReadConsistency,
    RefusalKind,
    Refused,
    Shard,
    Write,
    WriteConsistency,
    Written,
    fits,
)
from ._routing import View

_IMMEDIATE_RETRIES_MAX = 3
_ATTEMPT_MAX_S = 2.5
"""Time that an attempt may take under overload: a leader holds a write for up to 1.5 s, and then commits and applies it."""
_LIMITS = {
    RefusalKind.KEY_TOO_LARGE: "a key is longer than {} bytes (limits.key_bytes_max)",
    RefusalKind.VALUE_TOO_LARGE: "a value is longer than {} bytes (limits.value_bytes_max)",
    RefusalKind.BATCH_TOO_LARGE: "the request has more than {} writes or arguments",
    RefusalKind.REQUEST_TOO_LARGE: "the keys and values of the request have more than {} bytes together",
}


def pause_s(failures: int) -> float:
    """Returns the pause after this many earlier failures. It is random, so that clients do not retry in step."""
    return min(0.005 * (1 << min(failures, 6)), 0.25) * (0.5 + secrets.randbelow(500) / 1000)


class Session:
    """Numbers the writes of a driver. The driver's window keeps the unfinished ones less than 1,024 apart."""

    def __init__(self) -> None:
        self.renew()

    def renew(self) -> None:
        # The module `random` would not do: programs seed it, and then all their processes would share a session.
        self.id = secrets.randbits(64)
        self._last = 0
        self._unfinished: dict[int, None] = {}

    def begin(self) -> tuple[int, int, int]:
        """Returns `client`, `sequence` and `acked_below` for a new write."""
        self._last += 1
        self._unfinished[self._last] = None
        return self.id, self._last, next(iter(self._unfinished))

    def end(self, client: int, sequence: int) -> None:
        if client == self.id:
            del self._unfinished[sequence]


class Call:
    """The driver calls `attempt`, and then `on_answer` or `on_lost`, until `is_done`. It may call `fail` between attempts."""

    def __init__(self, op: Op, slot: int | None, view: View, session: Session) -> None:
        self.op, self.slot = op, slot
        self.result: Answer | Error | None = None
        self.shard: Shard | None = None
        """The shard of the last attempt, as it was in the map then."""
        self._needs_leader = not isinstance(op, MapQuery) and (
            isinstance(op.consistency, WriteConsistency) or op.consistency is ReadConsistency.LINEARIZABLE
        )
        self.prefers_leader = self._needs_leader
        self._has_session = isinstance(op, Write) or (isinstance(op, Execute) and op.has_session)
        self.deadline = math.inf
        self.not_before = 0.0
        self.retries = 0
        self.problem = ""
        """Why the last attempt failed."""
        self._view, self._session = view, session
        self._immediate_retries = 0
        self._in_doubt = False
        self._has_met_overload = False
        self._number: tuple[int, int, int] | None = None
        self._since = 0

    @property
    def is_done(self) -> bool:
        return self.result is not None

    def is_too_late(self, timeout_s: float, now: float) -> bool:
        """True if a busy leader may hold another attempt past the deadline, which would leave the outcome of a write unknown."""
        is_write = isinstance(self.op, Write) or (isinstance(self.op, Execute) and self.op.is_write)
        lacks_time = self.deadline - now < min(_ATTEMPT_MAX_S, timeout_s / 2)
        return lacks_time and is_write and self._has_met_overload and not self._in_doubt

    def attempt(self, shard: Shard | None, now: float) -> Op:
        """Returns the operation to send now."""
        previous, self.shard = self.shard, shard
        if isinstance(self.op, Count) and shard is not None:
            # A replica that lags behind a split would also count the slots that it has given away.
            return self.op._replace(last_slot=min(self.op.last_slot, shard.last_slot))
        if not self._has_session:
            return self.op
        assert shard is not None and isinstance(self.op, (Write, Execute))
        self._number = self._number or self._session.begin()
        if not self._in_doubt:
            self._since = self._view.position(shard.id, now)
        elif previous is None or previous.id != shard.id:
            self._since = 0
        if isinstance(self.op, Execute):
            stamp = struct.pack("<5Q", *self._number, self._since, self._in_doubt)
            return self.op._replace(directives=([b"RINGKV.SESSION", stamp], *self.op.directives))
        return self.op._replace(session=(*self._number, self._in_doubt), since=self._since)

    def on_lost(self, problem: str, now: float) -> None:
        """The attempt may have been executed, and its answer will not arrive."""
        self.problem = problem
        if isinstance(self.op, Execute) and self.op.is_write and not self._has_session:
            self._in_doubt = True
            self.fail(UnavailableError(problem))
            return
        if self._has_session:
            # An attempt without a position is never executed.
            self._in_doubt |= self._since != 0
        self._retry_after_pause(now)

    def on_answer(self, answer: Answer, node: int, now: float) -> None:
        if isinstance(answer, Refused):
            self._on_refusal(answer, node, now)
        elif not fits(self.op, answer):
            self.on_internal_error(f"the reply of node {node} does not fit the request")
        else:
            if self.shard is not None and self._needs_leader:
                self._view.leaders[self.shard.id] = node
                if isinstance(answer, Written) and isinstance(self.op, Write) and self.op.consistency is WriteConsistency.STRONG:
                    self._view.note_position(self.shard.id, answer.log_index, now)
            self._finish(answer)

    def on_internal_error(self, problem: str) -> None:
        self._in_doubt |= isinstance(self.op, Write) or (isinstance(self.op, Execute) and self.op.is_write)
        self.fail(ServerError(problem))

    def fail(self, error: Error) -> None:
        if self._in_doubt:
            cause, error = error, OutcomeUnknownError(f"the write may or may not take effect: {error}")
            error.__cause__ = cause
        self._finish(error)

    def _finish(self, result: Answer | Error) -> None:
        self.result = result
        self._end_sequence()

    def _end_sequence(self) -> None:
        if self._number is not None:
            self._session.end(*self._number[:2])
            self._number = None

    def _on_refusal(self, refusal: Refused, node: int, now: float) -> None:
        kind, view = refusal.kind, self._view
        shard = self.shard.id if self.shard else 0
        self.problem = f"node {node} answered for shard {shard}: {refusal.text or kind.name.lower().replace('_', ' ')}"
        view.map_is_stale |= kind is RefusalKind.WRONG_SHARD or refusal.epoch > view.map.epoch
        # With very many clients, a position becomes too old while the leader holds the write.
        self._has_met_overload |= kind is RefusalKind.BUSY or (kind is RefusalKind.POSITION_REQUIRED and self._since != 0)
        if kind is RefusalKind.NOT_LEADER and refusal.leader != node and refusal.leader in view.map.nodes:
            view.leaders[shard], self.prefers_leader = refusal.leader, True
            self._retry_at_once(now)
        elif kind in (RefusalKind.NOT_LEADER, RefusalKind.WRONG_SHARD):
            view.leaders.pop(shard, None)
            self._retry_after_pause(now)
        elif kind in (RefusalKind.BUSY, RefusalKind.UNAVAILABLE) and not refusal.disk_full:
            self._retry_after_pause(now, refusal.retry_after_ms / 1000)
        elif kind is RefusalKind.POSITION_REQUIRED:
            view.note_position(shard, refusal.position, now)
            self._retry_at_once(now)
        elif kind is RefusalKind.SESSION_EXPIRED:
            self._on_session_expired(shard, now)
        elif kind is RefusalKind.TIMEOUT:
            self.on_lost(self.problem, now)
        elif kind is RefusalKind.INTERNAL:
            self.on_internal_error(self.problem)
        elif kind in _LIMITS:
            self.fail(TooLargeError(_LIMITS[kind].format(refusal.limit)))
        elif refusal.disk_full:
            self.fail(DiskFullError(refusal.text))
        else:
            self.fail((PermissionDeniedError if refusal.denied else InvalidRequestError)(refusal.text))

    def _on_session_expired(self, shard: int, now: float) -> None:
        self._view.note_position(shard, 0, now)
        if self._in_doubt:
            self.fail(UnavailableError(f"shard {shard} no longer remembers whether it has executed the write"))
            return
        if self._number is not None and self._number[0] == self._session.id:
            self._session.renew()
        self._end_sequence()
        self._retry_at_once(now)

    def _retry_at_once(self, now: float) -> None:
        self._immediate_retries += 1
        if self._immediate_retries > _IMMEDIATE_RETRIES_MAX:
            self._retry_after_pause(now)

    def _retry_after_pause(self, now: float, at_least_s: float = 0.0) -> None:
        self.not_before = now + max(pause_s(self.retries), at_least_s)
        self.retries += 1
        self._immediate_retries = 0
        # All replicas of the shard may have moved. Each query for the map goes to another node.
        self._view.map_is_stale |= self.retries > 3
