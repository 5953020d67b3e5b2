"""A cluster that keeps its data for several measurements, and stands still while another build is measured."""

import contextlib
import pathlib
import re
import signal
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from measuring import memory, proc
from measuring.cluster import Cluster, Failure, Figures, Load, Setup
from measuring.machine import Machine
from measuring.pairs import in_turns
from measuring.side_by_side import Report, Rows

PAGE_CACHE_BYTES = 16 << 20
# Threads that take less per request count as `other`.
THREAD_US_MIN = 0.05


def thread_group(name: str) -> str:
    """Returns the name of a thread without its numbers."""
    return re.sub(r"[^a-z]+", "_", name.lower()).strip("_")


def thread_times(pids: list[int]) -> Counter[str]:
    """Returns the CPU time in ns by group of threads. `all` includes the threads that have ended."""
    times = Counter[str]()
    for pid in pids:
        times["all"] += sum(proc.process_times(pid)[:2])
        for thread in pathlib.Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                times[thread_group((thread / "comm").read_text())] += int((thread / "schedstat").read_text().split()[0])
    return times


def thread_figures(before: Counter[str], after: Counter[str], requests: int) -> Figures:
    costs = {group: ns / 1e3 / requests for group, ns in (after - before).most_common()}
    total = costs.pop("all", 0)
    groups = {f"thread_{group}_us": cost for group, cost in costs.items() if cost >= THREAD_US_MIN}
    return {"nodes_cpu_us": total, **groups, "thread_other_us": max(0, total - sum(groups.values()))}


class KeptCluster(Cluster):
    def __init__(self, machine: Machine, ringkv: str, bench: str, logs: str, setup: Setup) -> None:
        super().__init__(machine, ringkv, bench, logs, setup)
        # The times of the threads, after the seconds of a load that `cost` asks for.
        self.times: dict[int, Counter[str]] = {}
        self.loads = 0

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Lets the nodes run. Afterwards they keep their caches and their collection, but use neither CPU nor disk."""
        self.send(signal.SIGCONT)
        try:
            self.await_leaders()
            yield
        finally:
            self.send(signal.SIGSTOP)
        if errors := self.errors:
            self.errors = 0
            raise Failure(f"{errors} requests have failed; see {self.logs}")

    def restart_cold(self, settings: dict[str, str], groups: list[memory.Group]) -> None:
        """Restarts the nodes with these changes, and with empty caches."""
        self.stop()
        self.change(settings)
        memory.evict(self.dir)
        self.groups = groups
        self.start()
        self.await_leaders()

    def table_bytes(self) -> int:
        """Returns the size of the tables of one node: its keys, pointers and small values."""
        return sum({table.stat().st_ino: table.stat().st_size
                    for table in pathlib.Path(self.path(1, "data")).rglob("*.sst")}.values())

    def sample(self, load: Load, completed: int) -> None:
        super().sample(load, completed)
        if (second := len(load.samples) - 1) in self.times:
            self.times[second] = thread_times([process.pid for process in self.nodes])
        for group in self.groups:
            group.limit_page_cache(PAGE_CACHE_BYTES)

    def cost(self, op: str, keys: int, seconds: float, warmup_s: float, *more: str, **shape: Any) -> Figures:
        """Measures a load after a warm-up. The costs are those between the ends of its first and its last second."""
        last = max(2, round(seconds))
        self.loads += 1
        if self.groups:
            # Only samples move the limit, and a warm-up has none.
            self.load(f"{self.loads}-{op}-warmup", op, keys, max(warmup_s, last / 4, 2), *more, **shape)
            warmup_s = 0.5
        self.times = {1: Counter(), last: Counter()}
        load = self.load(f"{self.loads}-{op}", op, keys, last, *more, warmup=warmup_s, **shape)
        times, self.times = self.times, {}
        if len(load.samples) <= last or load.samples[last][0] == load.samples[1][0]:
            raise Failure(f"no request has succeeded; see {self.logs}")
        (earlier, before), (later, after) = load.samples[1], load.samples[last]
        return load.figures() | (after - before).per_request(later - earlier) | thread_figures(times[1], times[last],
                                                                                               later - earlier)


class Sides(contextlib.ExitStack):
    """The clusters of builds that take turns. A build leaves after a failure, because the next rows assume other data."""

    def __init__(self, report: Report) -> None:
        super().__init__()
        self.report = report
        self.clusters: dict[str, KeptCluster] = {}

    def start(self, build: str, cluster: KeptCluster, rows: Iterable[tuple[str, Figures]] = ()) -> None:
        """Starts the cluster of a build, and measures these rows in its first turn."""
        def first() -> Rows:
            self.enter_context(cluster.running())
            yield from self.turn(build, cluster, rows)

        self.report.add(1, build, first())

    def turn(self, build: str, cluster: KeptCluster, rows: Iterable[tuple[str, Figures]]) -> Rows:
        with cluster.turn():
            yield from rows
        self.clusters[build] = cluster

    def measure(self, runs: int, rows: Callable[[str], Rows]) -> None:
        """Measures the rows of each build so many times."""
        for run in range(1, runs + 1):
            for build in filter(self.clusters.__contains__, in_turns(self.report.options.builds, run)):
                self.report.add(run, build, self.turn(build, self.clusters.pop(build), rows(build)))
