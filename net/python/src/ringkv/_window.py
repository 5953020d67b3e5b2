"""Decides which requests of a pipeline run at the same time.

Requests in flight may take effect in any order, so a request waits for the earlier ones that may touch one of its keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ._call import Call
from ._errors import AuthenticationError, OutcomeUnknownError, UnavailableError, WrongClusterError
from ._messages import Op

REQUESTS_MAX = 256
"""The distance from the oldest unfinished request to the newest. Twice this must stay below the 1,024 of a session."""
BYTES_MAX = 8 << 20

# After these, later requests could overtake a write, or would each wait for the whole timeout.
_ENDS_PIPELINE = (OutcomeUnknownError, UnavailableError, AuthenticationError, WrongClusterError)


class Request(NamedTuple):
    op: Op
    slot: int | None
    keys: frozenset[bytes] = frozenset()
    """All keys that the request may touch."""
    size_bytes: int = 0


class Window:
    def __init__(self, requests: Sequence[Request], calls: Sequence[Call]) -> None:
        self._requests, self._calls = requests, calls
        self._next = 0
        self._bytes = 0
        self._unfinished: dict[int, list[int]] = {}
        """The admitted requests by index, each with the earlier ones that it may have to wait for."""
        self._last_of_key: dict[bytes, int] = {}
        self._started: set[int] = set()
        self._failure: BaseException | None = None

    def running(self, deadline: float) -> list[Call]:
        """Returns the calls to work on; none at the end. Calls that start now get this deadline."""
        for index in [index for index in self._started if self._calls[index].is_done]:
            self._retire(index)
        if self._failure is None:
            self._admit()
            for index, earlier in self._unfinished.items():
                while earlier and earlier[-1] not in self._unfinished:
                    earlier.pop()
                if not earlier and index not in self._started:
                    self._started.add(index)
                    self._calls[index].deadline = deadline
        elif not self._started:
            for call in self._calls:
                if not call.is_done:
                    call.fail(UnavailableError(f"not sent, because an earlier request has failed: {self._failure}"))
        return [self._calls[index] for index in self._unfinished if index in self._started]

    def _admit(self) -> None:
        end = min(len(self._requests), next(iter(self._unfinished), self._next) + REQUESTS_MAX)
        while self._next < end and self._bytes < BYTES_MAX:
            request = self._requests[self._next]
            self._unfinished[self._next] = [self._last_of_key[key] for key in request.keys if key in self._last_of_key]
            self._last_of_key.update(dict.fromkeys(request.keys, self._next))
            self._bytes += request.size_bytes
            self._next += 1

    def _retire(self, index: int) -> None:
        request, result = self._requests[index], self._calls[index].result
        self._started.remove(index)
        del self._unfinished[index]
        for key in request.keys:
            if self._last_of_key[key] == index:
                del self._last_of_key[key]
        self._bytes -= request.size_bytes
        if self._failure is None and isinstance(result, _ENDS_PIPELINE):
            self._failure = result
