"""`Watch`: runs the requests of a watch on a driver of its own, so that its held polls delay no other request."""

from __future__ import annotations

import math
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from time import monotonic

from ._call import Call
from ._changes import Phase, Progress, Subject, Ticket
from ._commands import Duration, to_seconds
from ._driver import Driver
from ._errors import Error, ServerError
from ._listing import Event
from ._messages import Executed
from ._pool import Pool

_BEAT_S = 2.0
"""A node answers one of the held polls of a connection at least this often."""
_STEP_S = 1.0
"""How soon a waiting thread notices that another one has closed the watch."""


class Watch:
    """The committed changes of a key or a prefix: each once, and in the order of its shard. If the cluster no longer has some,
    an event `reset` says so.

    Iterate over it with `for` or `async for`. It waits without a time limit while the shards answer. After an error, or if the
    waiting task is cancelled, it continues without a loss. It has its own connections, until `close` or the end of a `with`
    block. It is for one thread or task, but any may close it.
    """

    def __init__(self, pool: Pool, subject: Subject, initial: bool, position: str | None) -> None:
        self._pool = pool
        self._is_closed = False
        self._driver: Driver | None = None
        self._calls: dict[Ticket, Call] = {}
        self._in_use = threading.Lock()
        self._thread: ThreadPoolExecutor | None = None
        self._waiting: Future[None] | None = None
        identity, cluster_map = pool.known()
        if initial and position is not None:
            raise ValueError("give either initial or position")
        if identity is None:
            raise ServerError("the node has not sent the identity of its cluster")
        self._progress = Progress(subject, identity, [shard.first_slot for shard in cluster_map.shards], initial, position)
        try:
            while self._progress.phase is Phase.LOCATING:
                if not self._pass_result():
                    self._wait(math.inf)
        except BaseException:
            self.close()
            raise

    @property
    def position(self) -> str:
        """The position after the last event, for a later watch of the same keys. Before `synced`, it leads to a `reset`."""
        return self._progress.position()

    def next(self, timeout: Duration | None = None) -> Event | None:
        """Returns the next event; None after `timeout` seconds without one, or if the watch is closed."""
        until, has_time = math.inf if timeout is None else monotonic() + to_seconds(timeout), True
        while not self._is_closed:
            if (event := self._take()) is not None or not has_time:
                return event
            self._wait(until)
            has_time = monotonic() < until
        return None

    def close(self) -> None:
        """Closes the connections, and ends the iteration. A thread that waits for an event does both within a second."""
        # The thread ends with its executor.
        self._is_closed, self._thread = True, None
        if self._in_use.acquire(blocking=False):
            self._disconnect()
            self._in_use.release()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __del__(self) -> None:
        self._disconnect()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        if (event := self.next()) is None:
            raise StopIteration
        return event

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Event:
        import asyncio  # Other programs need not wait for this import.

        # The thread takes no event, and a wait that outlasts its cancelled task is awaited by the next one.
        while not self._is_closed:
            if self._waiting is None or self._waiting.done():
                if (event := self._take()) is not None:
                    return event
                thread = self._thread = self._thread or ThreadPoolExecutor(1, "ringkv-watch")
                self._waiting = thread.submit(self._wait, math.inf)
            await asyncio.wrap_future(self._waiting)
        raise StopAsyncIteration

    def _take(self) -> Event | None:
        """Returns the next event that has arrived."""
        while (event := self._progress.next_event()) is None and self._pass_result():
            pass
        return event

    def _pass_result(self) -> bool:
        """Passes one result to the progress, or raises its error. Returns False if there is none."""
        view = self._driver and self._driver.view
        # After a recovery, the same indexes name other entries.
        if view and view.identity and view.identity.timeline != self._progress.identity.timeline:
            self._progress.reset(view.identity, [shard.first_slot for shard in view.map.shards])
            return True
        calls = self._calls
        ticket = next((ticket for ticket, call in calls.items() if call.is_done), None)
        if ticket is None:
            return False
        result = calls.pop(ticket).result
        if isinstance(result, Error):
            raise result
        assert isinstance(result, Executed) and result.replies is not None
        self._progress.on_reply(ticket, result.replies[0])
        return True

    def _wait(self, until: float) -> None:
        """Sends the requests that are due, and waits for the sockets once. It does not change the progress."""
        with self._in_use:
            try:
                if not self._is_closed:
                    driver = self._driver = self._driver or self._pool.new_driver(_BEAT_S)
                    progress, calls = self._progress, self._calls
                    self._calls = {it: calls.get(it) or driver.begin(progress.op(it)) for it in progress.tickets()}
                    driver.step(list(self._calls.values()), min(until, monotonic() + _STEP_S))
            except BaseException:
                # For example KeyboardInterrupt. A new driver repeats the polls.
                self._disconnect()
                raise
        if self._is_closed:
            self.close()

    def _disconnect(self) -> None:
        driver, self._driver, self._calls = self._driver, None, {}
        if driver is not None:
            self._pool.learn(driver)
            driver.close()
