"""Lends a driver to each thread that runs a request. There is no lock, so a fork at any moment leaves none held."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Sequence
from dataclasses import replace

from ._call import Call
from ._driver import Driver, Settings
from ._messages import ClusterMap, Identity
from ._window import Request

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


def _process() -> tuple[int, int]:
    """Identifies this process. Process ids are reused, and a fork in C code does not run Python's hooks, so it takes both."""
    return os.getpid(), _forks


class Pool:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._idle: deque[tuple[tuple[int, int], Driver]] = deque()
        self._is_closed = False
        self._known: tuple[Identity | None, ClusterMap] | None = None
        """The newest identity and map. They keep all drivers with one cluster, and lead to it when the endpoints are gone."""

    def run(self, requests: Sequence[Request]) -> list[Call]:
        if self._is_closed:
            raise ValueError("the client is closed")
        process = _process()
        driver = self._take(process)
        try:
            if self._known is not None:
                driver.learn(*self._known)
            calls = driver.run(requests)
        except BaseException:
            # For example KeyboardInterrupt, which may have struck between any two statements.
            driver.close()
            raise
        self.learn(driver)
        self._idle.append((process, driver))
        if self._is_closed:
            self.close()
        return calls

    def learn(self, driver: Driver) -> None:
        if self._known is None or driver.view.map.epoch >= self._known[1].epoch:
            self._known = driver.view.identity, driver.view.map

    def known(self) -> tuple[Identity | None, ClusterMap]:
        """Returns the newest identity and map. A request must have ended before."""
        if self._is_closed:
            raise ValueError("the client is closed")
        assert self._known is not None
        return self._known

    def new_driver(self, silence_s: float) -> Driver:
        """Returns a driver that the caller must close. Its nodes may be silent for so much longer."""
        driver = Driver(replace(self._settings, socket_timeout=self._settings.socket_timeout + silence_s))
        if self._known is not None:
            driver.learn(*self._known)
        return driver

    def close(self) -> None:
        """Closes the idle drivers now, and the others when their requests have ended."""
        self._is_closed = True
        while (idle := self._pop()) is not None:
            idle[1].close()

    def _take(self, process: tuple[int, int]) -> Driver:
        while (idle := self._pop()) is not None:
            if idle[0] == process:
                return idle[1]
            # With the session of its parent, a child's writes would be taken for repetitions, and get lost.
            idle[1].close()
        return Driver(self._settings)

    def _pop(self) -> tuple[tuple[int, int], Driver] | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None
