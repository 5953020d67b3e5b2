"""The checks that are the same for every Redis client."""

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from verify.redis.control import Address

# The names of calls, each with its outcome.
Outcomes = list[tuple[str, Any]]

COUNTERS = 40
# Limit on the time without a successful increment.
PATIENCE_SECONDS = 30
# INDETERMINATE means that the command may or may not have been executed, as after a lost connection.
TRY_AGAIN = ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "READONLY", "INDETERMINATE")
# What happens to a node while a client counts, and for how many seconds the client goes on. The last phase lasts until the
# node has its leaderships back.
PHASES = ((None, 0.5), ("kill", 1), ("restart", 5))


def say(text: str) -> None:
    print(f"redis-clients: {text}", file=sys.stderr, flush=True)


def rounds() -> Iterator[str | None]:
    """Yields what must happen to the node before each round of increments. Every phase has a whole round, however slow."""
    for action, seconds in PHASES:
        yield action
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            yield None


@dataclass
class Comparison:
    # For each kind of port: the addresses of the real servers, and those of RingKV.
    plain: tuple[list[Address], list[Address]]
    cluster: tuple[list[Address], list[Address]]
    # Kills and restarts nodes, if that is possible.
    control: Callable[[str, list[int]], None] | None
    differences: int = 0

    def report(self, title: str, text: str) -> None:
        self.differences += 1
        print(f"DIFFERENCE ({title}): {text}")

    def compare(self, title: str, expected: Outcomes, got: Outcomes) -> None:
        before = self.differences
        for one, other in zip(expected, got, strict=False):
            if one != other:
                self.report(title, f"{one[0]}\n  redis:  {str(one[1])[:600]}\n  ringkv: {str(other[1])[:600]}")
        if len(expected) != len(got):
            self.report(title, f"{len(expected)} outcomes and {len(got)}")
        say(f"{title}: {len(expected)} calls compared, {self.differences - before} differences")
        for what, outcome in expected:
            if outcome is False and what.startswith("check: "):
                raise SystemExit(f"the test is wrong: {what} fails at the real Redis ({title})")

    def count_during_crash(self, title: str, node: int, call: Callable[[str, str], Any], failure: type[Exception],
                           is_temporary: Callable[[Exception], bool]) -> None:
        """Increments counters while a node is killed and restarted. `call` runs a method of the client on a key."""
        if not self.control:
            return
        names = [f"{title}:{number}" for number in range(COUNTERS)]
        acknowledged, attempts, errors = Counter[str](), Counter[str](), Counter[str]()

        def check(name: str, count: int, least: int) -> None:
            if not least <= count <= attempts[name]:
                self.report(title, f"{name} is {count} after {acknowledged[name]} acknowledged, {attempts[name]} tried")

        for name in names:
            call("getdel", name)
        for action in rounds():
            if action:
                self.control(action, [node])
            for name in names:
                deadline = time.monotonic() + PATIENCE_SECONDS
                while True:
                    attempts[name] += 1
                    try:
                        count = call("incr", name)
                        break
                    except (failure, OSError) as error:
                        kind = f"{type(error).__name__}: {str(error)[:60]}"
                        errors[kind] += 1
                        if not is_temporary(error) or time.monotonic() > deadline:
                            return self.report(title, f"a permanent error, or a temporary error for too long: {kind}")
                        time.sleep(0.05)
                check(name, count, acknowledged[name] + 1)
                acknowledged[name] = count
        for name in names:
            check(name, int(call("get", name)), acknowledged[name])
        say(f"{title}: a node died and returned; {acknowledged.total()} increments, temporary errors: {dict(errors) or 'none'}")
