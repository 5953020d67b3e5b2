"""Runs requests in the caller's thread until each has a result. A driver has its own connections and its own session."""

from __future__ import annotations

import itertools
import math
import re
import secrets
import selectors
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from time import monotonic, sleep
from typing import NamedTuple

from ._call import Call, Session, pause_s
from ._connection import Connection, Lookup
from ._errors import AuthenticationError, Error, ProtocolError, TooLargeError, UnavailableError, WrongClusterError
from ._frames import Frame, FrameKind
from ._messages import (
    UNAUTHENTICATED,
    ClusterMap,
    Execute,
    Identity,
    MapQuery,
    Shard,
    decode_error,
    decode_hello_reply,
    decode_reply,
    encode_hello,
    encode_request,
)
from ._routing import Relation, Target, View
from ._window import Request, Window

_PATIENCE_S = 0.25
"""How long a request waits for a new connection before it tries the next target as well."""
_POLL_S = 0.005
"""How often a request without a connection looks for one."""
_WAIT_MAX_S = 60.0
_LOOKUP_PENDING = "the lookup of the host name has not ended; check the name servers, or allow more time"
_VARIABLE = re.compile(r"\$\{[\w.]+(:.*)?\}|\$\([\w.]+\)|\{\{ *[\w.]+ *\}\}|\$[A-Z_][A-Z0-9_]*")

# Unlike epoll, these keep no state in the kernel, which a forked process would share.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


@dataclass(frozen=True)
class Settings:
    endpoints: tuple[str, ...]
    tls: ssl.SSLContext | None
    username: str | None
    password: str | None = field(repr=False)
    namespace: int
    timeout: float
    socket_timeout: float


class _Failure(NamedTuple):
    """Why the last connection to a target has ended."""

    error: Error
    in_a_row: int
    at: float
    retry_at: float


class Driver:
    """Not for use by several threads at once. After an exception from `run` or `step`, it must be closed."""

    def __init__(self, settings: Settings) -> None:
        self.view = View(settings.endpoints)
        self._settings = settings
        self._session = Session()
        self._connections: dict[Target, Connection] = {}
        self._ready: dict[int, Target] = {}
        """The connections after their hello, by the node that has answered."""
        self._sent: dict[Target, dict[int, Call]] = {}
        """The attempts that wait for a reply, by connection and request id."""
        self._target_of: dict[Call, Target] = {}
        self._failures: dict[Target, _Failure] = {}
        self._lookups: dict[str, Lookup] = {}
        self._ids = itertools.count(1)
        self._turn = secrets.randbits(16)
        self._map_query: Call | None = None
        self._stepped_at = monotonic()

    def run(self, requests: Sequence[Request]) -> list[Call]:
        """Returns a finished call for each request."""
        calls = [Call(request.op, request.slot, self.view, self._session) for request in requests]
        window = Window(requests, calls)
        self._turn += 1
        # A request on a connection that the node has closed in the meantime would be in doubt for no reason.
        self._poll(0)
        begun = monotonic()
        while True:
            now = monotonic()
            running = window.running(now + self._settings.timeout)
            if not running:
                return calls
            refusal = self._refusal_of_all_nodes(begun)
            wake = min([self._step(call, refusal, now) for call in running] + [self._refresh_map(now)])
            self._poll(min(wake - now, _WAIT_MAX_S))

    def begin(self, op: Execute) -> Call:
        """Returns a call for `step`."""
        return Call(op, op.slot, self.view, self._session)

    def step(self, calls: Sequence[Call], until: float) -> None:
        """Sends the unfinished calls of a watch, and waits for the sockets once.

        Their timeouts stand still between the steps, and while a node holds them.
        """
        now, wake = monotonic(), until
        for call in calls:
            call.deadline = min(call.deadline + now - self._stepped_at, now + self._settings.timeout)
            if not self._is_held(call):
                wake = min(wake, self._step(call, None, now))
        held = list(filter(self._is_held, calls))
        self._poll(min(wake, self._refresh_map(now)) - now)
        self._stepped_at = monotonic()
        for call in held:
            call.deadline += self._stepped_at - now

    def _is_held(self, call: Call) -> bool:
        return call in self._target_of and isinstance(call.op, Execute) and call.op.is_held

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def learn(self, identity: Identity | None, cluster_map: ClusterMap) -> None:
        """Takes what another driver of the same client knows, if that is newer."""
        if cluster_map.epoch > self.view.map.epoch or not self.view.map.shards or (identity and not self.view.identity):
            self._meet(identity, cluster_map, None, None)

    def _meet(self, identity: Identity | None, cluster_map: ClusterMap, node: int | None, source: Target | None) -> Relation:
        found = self.view.meet(identity, cluster_map, node)
        if found is Relation.RECOVERED:
            for target in [target for target in self._connections if target != source]:
                self._drop(target, UnavailableError("the cluster was recovered"), monotonic())
        return found

    def _step(self, call: Call, refusal: Error | None, now: float) -> float:
        """Sends or ends a call if it is time to. Returns when to look at it again."""
        if now >= call.deadline and call in self._target_of:
            # Otherwise a frozen node would go unnoticed with short timeouts, and unsent bytes would leave with a later call.
            self._drop(self._target_of[call], UnavailableError("no reply"), now)
        if call.is_done:
            return now
        if now >= call.deadline:
            call.fail(self._timeout_error(call))
            return now
        if call in self._target_of:
            return call.deadline
        if refusal is not None:
            call.fail(refusal)
            return now
        if call.is_too_late(self._settings.timeout, max(now, call.not_before)):
            call.fail(self._timeout_error(call))
            return now
        if now < call.not_before:
            return min(call.not_before, call.deadline)
        shard = None if call.slot is None else self.view.shard_of(call.slot)
        if shard is None and call.slot is not None:
            self.view.map_is_stale = True
            call.not_before = now + pause_s(call.retries)
            call.retries += 1
        elif (target := self._route(call, shard, now)) is not None:
            self._send(call, shard, target, now)
            return now if call.is_done else call.deadline
        return now + _POLL_S

    def _refresh_map(self, now: float) -> float:
        """Keeps one query for the map running while the map is stale. No caller waits for it."""
        if self._map_query is None or self._map_query.is_done:
            if not self.view.map_is_stale:
                return math.inf
            self._map_query = Call(MapQuery(), None, self.view, self._session)
            self.view.map_is_stale = False
        return self._step(self._map_query, None, now)

    def _route(self, call: Call, shard: Shard | None, now: float) -> Target | None:
        """Returns the best connection that is ready, and dials the better ones. None: the call must wait."""
        turn = self._turn + call.retries
        for target in self.view.targets(shard, call.prefers_leader, turn):
            if target.node in self._ready:
                return self._ready[target.node]
            failure = self._failures.get(target)
            if target not in self._connections and (failure is None or now >= failure.retry_at):
                self._dial(target, failure.in_a_row if failure else 0, now)
            connection = self._connections.get(target)
            if connection is not None and connection.hello is not None:
                return target
            if connection is not None and failure is None and now < connection.silent_since + _PATIENCE_S:
                return None
        return None

    def _dial(self, target: Target, failures: int, now: float) -> None:
        self._lookups = {address: lookup for address, lookup in self._lookups.items() if now < lookup.good_until}
        if target.address not in self._lookups:
            self._lookups[target.address] = Lookup(target.address)
        connection = Connection(self._lookups[target.address], self._settings.tls, failures, now)
        connection.send(encode_hello(self._settings.username, self._settings.password), is_first=True)
        self._connections[target], self._sent[target] = connection, {}

    def _send(self, call: Call, shard: Shard | None, target: Target, now: float) -> None:
        connection, op = self._connections[target], call.attempt(shard, now)
        frame = encode_request(next(self._ids), shard.id if shard else 0, self.view.map.epoch, self._settings.namespace, op)
        if len(frame.metadata) + len(frame.payload) > connection.decoder.bytes_max:
            call.fail(TooLargeError(f"the request is longer than {connection.decoder.bytes_max} bytes"))
            return
        if isinstance(op, MapQuery):
            self._turn += 1
        connection.send(frame, is_first=not self._sent[target])
        self._sent[target][frame.id], self._target_of[call] = call, target

    def _poll(self, wait_s: float) -> None:
        """Sends what is queued, waits for at most `wait_s`, and handles what has arrived."""
        limit_s = self._settings.socket_timeout
        with _Selector() as selector:
            now = monotonic()
            for target, connection in list(self._connections.items()):
                self._advance(target, now, is_ready=connection.socket is None)
                if target not in self._connections:
                    wait_s = 0
                elif connection.socket is not None:
                    selector.register(connection.socket, connection.events, target)
                    if connection.hello is None or self._sent[target]:
                        wait_s = min(wait_s, connection.silent_since + limit_s - now)
            if selector.get_map():
                events = selector.select(wait_s)
            else:
                events = []
                sleep(max(wait_s, 0))
        # Only what was overdue before the sockets were examined is silence. Afterwards, this process may have stood still.
        examined, now = now, monotonic()
        for key, _ in events:
            self._advance(key.data, now, is_ready=True)
        for target, connection in list(self._connections.items()):
            if (connection.hello is None or self._sent[target]) and examined >= connection.silent_since + limit_s:
                why = f"no answer for {limit_s:g} s" if connection.socket else _LOOKUP_PENDING
                self._drop(target, UnavailableError(why), now)

    def _advance(self, target: Target, now: float, is_ready: bool) -> None:
        connection = self._connections.get(target)
        if connection is None:
            return
        try:
            for frame in connection.advance(now) if is_ready else ():
                self._on_frame(target, connection, frame, now)
            connection.flush()
        except Error as error:
            self._drop(target, error, now)
        except ssl.SSLError as error:
            is_refusal = connection.hello is None and error.errno == ssl.SSL_ERROR_SSL and "EOF" not in str(error.reason)
            self._drop(target, (AuthenticationError if is_refusal else UnavailableError)(f"TLS failed: {error}"), now)
        except (OSError, ProtocolError) as error:
            self._drop(target, UnavailableError(str(error)), now)

    def _on_frame(self, target: Target, connection: Connection, frame: Frame, now: float) -> None:
        if frame.kind == FrameKind.ERROR:
            code, message = decode_error(frame)
            raise (AuthenticationError if code == UNAUTHENTICATED else UnavailableError)(message)
        if connection.hello is None:
            if frame.kind == FrameKind.HELLO_REPLY:
                self._on_hello(target, connection, frame)
        elif frame.kind == FrameKind.REPLY and (call := self._sent[target].pop(frame.id, None)) is not None:
            del self._target_of[call]
            node = connection.hello.node
            try:
                answer = decode_reply(frame)
            except ProtocolError as error:
                call.on_internal_error(f"the reply of node {node} is not valid: {error}")
                return
            if isinstance(answer, ClusterMap):
                self.view.adopt(answer, node)
            call.on_answer(answer, node, now)

    def _on_hello(self, target: Target, connection: Connection, frame: Frame) -> None:
        hello = decode_hello_reply(frame)
        found = self._meet(hello.identity, hello.map, hello.node, target)
        if found in (Relation.FOREIGN, Relation.OUTDATED):
            raise WrongClusterError(f"the address leads to {found.value}")
        if target.node not in (None, hello.node):
            raise UnavailableError(f"node {hello.node} answers in place of node {target.node}")
        connection.hello, connection.decoder.bytes_max = hello, hello.frame_bytes_max
        self._ready[hello.node] = target
        self._failures = {other: failure for other, failure in self._failures.items() if other.address != target.address}

    def _drop(self, target: Target, error: Error, now: float) -> None:
        connection = self._connections.pop(target)
        connection.close()
        earlier = self._failures[target].in_a_row if target in self._failures else 0
        self._failures[target] = _Failure(error, earlier + 1, now, now + pause_s(earlier))
        if connection.hello is not None:
            self._ready = {node: other for node, other in self._ready.items() if other != target}
            self.view.forget_node(connection.hello.node)
            self.view.map_is_stale = True
        for call in self._sent.pop(target).values():
            del self._target_of[call]
            call.on_lost(f"lost the connection to {target.address}: {error}", now)

    def _refusal_of_all_nodes(self, begun: float) -> Error | None:
        """Returns an error if every address has refused the client since `begun`, for a reason that retries do not remove."""
        if self._ready:
            return None
        for target in self.view.targets():
            failure = self._failures.get(target)
            if failure is None or failure.at < begun or isinstance(failure.error, UnavailableError):
                return None
        remark = "; the password looks like a variable" if _VARIABLE.fullmatch(self._settings.password or "") else ""
        return self._connect_error(f"every node refuses the connection (check endpoints, ca_file and the login{remark})")

    def _timeout_error(self, call: Call) -> Error:
        summary = f"no result within {self._settings.timeout:g} s" + (f"; {call.problem}" if call.problem else "")
        return self._connect_error(summary)

    def _connect_error(self, summary: str) -> Error:
        """Returns an error that says what is wrong with each address."""
        errors: dict[str, Error] = {
            target.address: UnavailableError("no answer yet" if it.socket else _LOOKUP_PENDING)
            for target, it in self._connections.items()
            if it.hello is None
        }
        errors.update({it.address: self._failures[it].error for it in self.view.targets() if it in self._failures})
        kinds = {type(error) for error in errors.values()} if not self._ready else set()
        kind = next((kind for kind in (AuthenticationError, WrongClusterError) if kind in kinds), UnavailableError)
        return kind(summary + "".join(f"; {address}: {error}" for address, error in sorted(errors.items())))
