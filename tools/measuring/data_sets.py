"""The data sets of tools/measure large-data that are written once per build, and their rows.

A data set has steps, in a fixed order. All builds prepare a step, and then measure its rows in turns.
"""

import argparse
import contextlib
import functools
import time
from collections.abc import Callable
from dataclasses import dataclass

from measuring import memory, pairs
from measuring.cluster import ENDLESS_S, VALUE_BYTES, Figures, Load, Setup, say
from measuring.kept import PAGE_CACHE_BYTES, KeptCluster, Sides
from measuring.machine import Machine
from measuring.side_by_side import Report, Rows

KEY_BYTES = 16
# The capped rows. A node uses the free part of its write buffer as a cache, so that shrinks too.
CAPPED = {"storage.cache_bytes": 16 << 20, "storage.write_buffer_bytes": 16 << 20}
# The ballast of the default reserve would take the space of a second build.
SMALL_RESERVE = {"storage.free_bytes_min": str(256 << 20)}
# The disk space of a node besides its data, and the space that must stay free.
NODE_BYTES, SPARE_BYTES = 1.5e9, 3e9
WARMUP_S_MAX = 5


@dataclass
class Subject:
    """One build with one data set."""

    cluster: KeptCluster
    options: argparse.Namespace
    keys: int
    value_bytes: int
    key_bytes: int
    # Removes the cgroups, after the nodes have ended.
    undo: contextlib.ExitStack

    @property
    def key_option(self) -> list[str]:
        return [] if self.key_bytes == KEY_BYTES else ["--key-size", str(self.key_bytes)]

    def cost(self, op: str, seconds: float, warmup_s: float | None = None, **shape: int) -> Figures:
        warmup_s = min(WARMUP_S_MAX, seconds / 4) if warmup_s is None else warmup_s
        return self.with_space(self.cluster.cost(op, self.keys, seconds, warmup_s, *self.key_option,
                                                 value_bytes=self.value_bytes, **shape))

    def with_space(self, figures: Figures) -> Figures:
        return {**figures, "disk_to_live_ratio": figures["node_disk_mb"] * 1e6 / (self.keys * self.value_bytes)}


def until_steady(name: str) -> Callable[[Subject], Rows]:
    """Overwrites the live data --overwrites times. `steady` is 0 if the time has ended before."""
    def rows(subject: Subject) -> Rows:
        wanted = subject.options.overwrites * subject.keys
        load = subject.cluster.load(f"{name}-until-steady", "write", subject.keys, subject.options.seconds["steady"],
                                    until=lambda load: load.completed >= wanted)
        yield f"{name}, until steady", {**subject.with_space(load.figures()), "seconds": load.report["seconds"],
                                        "steady": int(load.completed >= wanted)}
    return rows


def warm_caches(subject: Subject) -> Rows:
    """Waits for the compactions after the load, and fills the caches."""
    subject.cluster.machine.wait_until_quiet(60)
    subject.cluster.load("warm", "read", subject.keys, subject.options.seconds["warm"], value_bytes=subject.value_bytes)
    yield from ()


def cap(subject: Subject) -> Rows:
    cluster = subject.cluster
    cluster.machine.wait_until_quiet(60)
    groups = [] if subject.options.uncapped else [
        subject.undo.enter_context(memory.new_group(f"{cluster.setup.host}-{node}")) for node in cluster.ids]
    cluster.restart_cold({key: str(size) for key, size in CAPPED.items()}, groups)
    cluster.machine.wait_until_quiet(60)
    yield from ()


def capped_reads(subject: Subject, row: str) -> Rows:
    """The row models a large node only if `tables_to_memory_ratio` is 5 or more."""
    figures, groups = subject.cost("read", subject.options.seconds["read"]), subject.cluster.groups
    if groups:
        figures["page_cache_mb"] = max(group.page_cache_bytes() for group in groups) / 1e6
        figures["tables_to_memory_ratio"] = subject.cluster.table_bytes() / (sum(CAPPED.values()) + PAGE_CACHE_BYTES)
    yield row if groups else f"{row}, PAGE CACHE NOT CAPPED", figures


def plain(op: str, length: str) -> Callable[[Subject, str], Rows]:
    def rows(subject: Subject, row: str) -> Rows:
        yield row, subject.cost(op, subject.options.seconds[length])
    return rows


def unpipelined(subject: Subject, row: str) -> Rows:
    for op in ("read", "write"):
        yield f"{row}, {op}", subject.cost(op, subject.options.seconds["small"] / 2, clients=100, pipeline=1)


def restart(subject: Subject, row: str) -> Rows:
    """The times count from the end of the killed processes."""
    cluster = subject.cluster

    def kill_when_due(load: Load) -> bool:
        if len(load.samples) > subject.options.seconds["restart"]:
            cluster.kill()
        return not cluster.nodes

    cluster.load("restart", "write", subject.keys, ENDLESS_S, until=kill_when_due)
    before = cluster.machine.counters()
    cluster.start()
    change = cluster.machine.counters() - before
    # A leader answers a read only after it has applied its log. These reads reach every shard.
    reads = cluster.load("restart-reads", "read", subject.keys, 0.05, "--timeout-ms", "120000")
    yield row, {"serving_s": change.seconds, "reads_answered_s": time.monotonic() - before.seconds,
                "read_mb": change.read_bytes / 1e6, "errors": reads.report["errors"]}


@dataclass(frozen=True)
class Step:
    rows: dict[str, Callable[[Subject, str], Rows]]
    # Runs once, if a row of this step is selected.
    prepare: Callable[[Subject], Rows] | None = None


@dataclass(frozen=True)
class DataSet:
    # The name of the row that writes the data.
    name: str
    steps: tuple[Step, ...]
    # As a multiple of --keys.
    keys: float = 1
    value_bytes: int = VALUE_BYTES
    long_keys: bool = False
    nodes: int = 3

    @property
    def rows(self) -> list[str]:
        return [self.name, *(row for step in self.steps for row in step.rows)]

    def disk_bytes(self, options: argparse.Namespace, builds: list[str]) -> float:
        """Estimates the free space that these builds need together. A node with less collects its garbage earlier."""
        live: float = self.keys * options.keys * self.value_bytes
        factors = [int(options.set[build].get("storage.space_percent", 200)) / 100 for build in builds]
        return sum(self.nodes * (live * factor + NODE_BYTES) for factor in factors) + live * (max(factors) - 1) + SPARE_BYTES


DATA_SETS = (
    DataSet("load-tenth", (Step({"memory": plain("read", "small")}, warm_caches), Step({"low": unpipelined})),
            keys=0.1),
    DataSet("load-256", (Step({"read-256": plain("read", "read")}, warm_caches), Step({"read-256-capped": capped_reads}, cap)),
            keys=4, value_bytes=256),
    DataSet("load-long", (Step({"read-capped": capped_reads}, cap),), long_keys=True),
    DataSet("load", (
        Step({"read": plain("read", "read")}, warm_caches),
        Step({"overwrite": plain("write", "overwrite"), "mixed": plain("mixed", "mixed")}, until_steady("overwrite")),
        Step({"restart": restart}),
    )),
    DataSet("load-single", (Step({"single": plain("write", "overwrite")}, until_steady("single")),), nodes=1),
)


def new_cluster(machine: Machine, options: argparse.Namespace, build: str, logs: str, nodes: int = 3) -> KeptCluster:
    """Each build has a loopback address and settings of its own."""
    settings = SMALL_RESERVE | (pairs.SETTINGS if len(options.builds) > 1 else {}) | options.set[build]
    setup = Setup(nodes=nodes, host=f"127.0.8.{list(options.builds).index(build) + 1}", settings=settings)
    return KeptCluster(machine, options.builds[build], options.bench, logs, setup)


def measure_together(machine: Machine, options: argparse.Namespace, report: Report, data: DataSet, builds: list[str]) -> None:
    subjects: dict[str, Subject] = {}

    def write(subject: Subject) -> Rows:
        yield data.name, subject.with_space(subject.cluster.fill(subject.keys, data.value_bytes, *subject.key_option).figures())

    def prepare(rows: Callable[[Subject], Rows], build: str) -> Rows:
        return rows(subjects[build])

    def selected(step: Step, build: str) -> Rows:
        for row in filter(options.rows.__contains__, step.rows):
            yield from step.rows[row](subjects[build], row)

    with Sides(report) as sides:
        for build in builds:
            cluster = new_cluster(machine, options, build, report.logs(1, build, data.name), data.nodes)
            key_bytes, undo = options.key_size if data.long_keys else KEY_BYTES, sides.enter_context(contextlib.ExitStack())
            subjects[build] = Subject(cluster, options, round(data.keys * options.keys), data.value_bytes, key_bytes, undo)
            sides.start(build, cluster, write(subjects[build]))
        for step in data.steps:
            if set(step.rows).intersection(options.rows):
                if step.prepare:
                    sides.measure(1, functools.partial(prepare, step.prepare))
                sides.measure(options.runs, functools.partial(selected, step))


def measure(machine: Machine, options: argparse.Namespace, report: Report, data: DataSet) -> None:
    builds = list(options.builds)
    needed = data.disk_bytes(options, builds)
    if needed <= machine.free_bytes() or len(builds) == 1:
        measure_together(machine, options, report, data, builds)
        return
    say(f"{data.name}: the builds need {needed / 1e9:.0f} GB together, so they run one after the other, not in turns")
    for build in builds:
        measure_together(machine, options, report, data, [build])
