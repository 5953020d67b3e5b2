"""The method of all comparisons of builds. docs/comparing.md gives its reasons.

All sides stay up, and take turns in the order ABBA. A side is stopped by SIGSTOP outside its turn. One run of each side is a
pair, and the result is the mean of the logarithms of the pairs' ratios, with its confidence interval of 95 %.
"""

import contextlib
import itertools
import math
import os
import statistics
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from measuring import proc

Run = dict[str, Any]

# Two starts of one build may differ too, and no number of pairs shows that. So smaller differences count as noise.
NOISE_MIN = 0.01
# With fewer pairs, an interval is too often narrow by chance.
PRECISE_PAIRS_MIN = 20
# The figures whose intervals must be narrow. P99 and disk bytes vary too much to wait for.
DECISIVE = ("qps", "server_cpu_us")
# A node that is stopped during a write would take its disk for slow, and transfer its leaderships.
SETTINGS = {"raft.slow_write_ms": "0"}


def in_turns(sides: Collection[str], run: int) -> list[str]:
    """Every second run has the opposite order, so that a drift of the machine favours no side."""
    return list(sides)[::1 if run % 2 else -1]


def send(pids: Iterable[int], number: int) -> None:
    """Sends a signal to servers, and to their children: Valkey rewrites its log in one."""
    for pid in proc.with_children(pids):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def error_of_mean(values: Sequence[float]) -> float:
    """Returns half the width of the interval, by Student's t. The series is within 0.1 % of t (Abramowitz, Stegun: 26.7.5)."""
    degrees = len(values) - 1
    series = sum(term / degrees**power for power, term in enumerate((1.96, 2.372, 2.823, 2.556, 1.59)))
    return {1: 12.706, 2: 4.303}.get(degrees, series) * statistics.stdev(values) / math.sqrt(len(values))


@dataclass(frozen=True)
class Ratio:
    """The ratio of one figure of two sides. A single pair has no interval: then both ends are the mean."""

    mean: float
    low: float
    high: float
    pairs: int

    @property
    def verdict(self) -> str:
        if self.pairs < 2:
            return "noise unknown"
        if self.low <= 1 + NOISE_MIN and self.high >= 1 / (1 + NOISE_MIN):
            return "below the noise"
        return f"{abs(self.mean - 1) * 100:.1f} % {'higher' if self.mean > 1 else 'lower'}"

    def __str__(self) -> str:
        return f"{self.mean:.3f}{f' ({self.low:.3f} to {self.high:.3f})' * (self.pairs > 1)}, {self.verdict}"

    def as_json(self) -> Run:
        return {**vars(self), "verdict": self.verdict}


def ratio(runs: Iterable[Run], base: Iterable[Run], figure: str) -> Ratio | None:
    """Divides the figure of each run by that of its partner. Returns None unless all figures are positive."""
    pairs = [(run.get(figure) or 0, partner.get(figure) or 0) for run, partner in zip(runs, base, strict=False)]
    if min(itertools.chain(*pairs), default=0) <= 0:
        return None
    logs = [math.log(value / partner) for value, partner in pairs]
    # A compaction spans several pairs, so they are not independent. The means of about ten batches of whole ABBA nearly are.
    size = 2 * max(1, len(logs) // 20)
    batches = [statistics.fmean(logs[end - size:end]) for end in range(size, len(logs) + 1, size)]
    mean = statistics.fmean(logs)
    error = max(error_of_mean(logs) if len(logs) > 1 else 0, error_of_mean(batches) if len(batches) > 4 else 0)
    return Ratio(math.exp(mean), math.exp(mean - error), math.exp(mean + error), len(logs))


@dataclass(frozen=True)
class Goal:
    """After `pairs_min`, a comparison goes on until the deadline, or until the intervals are within ± `error_max`."""

    pairs_min: int
    deadline: float = -math.inf
    error_max: float = 0

    def is_met(self, pairs: list[list[Run]], now: float) -> bool:
        # Only the second pair of an ABBA cancels the drift in the first.
        if len(pairs) < self.pairs_min or (len(pairs) - self.pairs_min) % 2:
            return False
        first, *others = zip(*pairs, strict=True)
        ratios = (ratio(first, other, figure) for other in others for figure in DECISIVE)
        return now >= self.deadline or (len(pairs) >= PRECISE_PAIRS_MIN and
                                        all(found and found.high / found.mean <= 1 + self.error_max for found in ratios))


def alternate(sides: Collection[str], measure: Callable[[str], Run], goal: Goal) -> Iterator[list[Run]]:
    """Yields one run of each side, in the order of `sides`, until the goal is met."""
    pairs: list[list[Run]] = []
    while not goal.is_met(pairs, time.monotonic()):
        runs = {side: measure(side) for side in in_turns(sides, len(pairs) + 1)}
        pairs.append([runs[side] for side in sides])
        yield pairs[-1]
