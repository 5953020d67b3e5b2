"""The rows of tools/request-cost."""

import argparse
import contextlib
import dataclasses
import itertools
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable
from typing import Any

import compare_loads
import proc
import request_cost_model as model
from compare import WARMUP_SECONDS
from compare_systems import SETTLED_SECONDS, RedisAlways
from large_data import disk_rows
from large_data_cluster import VALUE_BYTES, Cluster, Failure, Figures, Load, Setup, delete, page, say
from machine import Machine
from report import print_table
from side_by_side import DISK, REDIS, Report, Rows, need_programs, parse_builds, parse_rows, run_all, served

ROWS = ("fio", "small", "low", "one", "write", "read", "json", "text", "leaders", "cores", "roles")
KEYS = 100_000
SMALL_BYTES = 16
# Few enough to be written in a moment.
READ_KEYS = 5_000
# The counters are read after each second, and the first reading is the base.
SECONDS_MIN = 2
QUIET_S_MAX = 30
LEADERS_S_MAX = 60
FIO_MIB = 512
# Counting leaders needs no prepared logs, and those of 48 cores would take minutes to write.
TINY_LOGS = {"wal.segment_bytes": "2097152", "wal.pool_min": "1", "wal.pool_max": "1", "limits.value_bytes_max": "65536"}
LEADS = re.compile(r'^ringkv_shard_is_leader\{core="(\d+)",shard="(\d+)"\} 1$', re.MULTILINE)
META_SHARD = "0"
# The JSON file has these figures, but the table does not.
DETAILS = ("stolen_percent", "read_kb")


class CostCluster(Cluster):
    """A cluster that reports the cost of a request, also by node."""

    # The counters of the nodes after each second. Reading them costs CPU time, so most rows have none.
    snapshots: list[Any] | None = None

    def sample(self, load: Load, completed: int) -> None:
        super().sample(load, completed)
        if self.snapshots is not None:
            self.snapshots.append(proc.snapshot({node: process.pid for node, process in zip(self.ids, self.nodes, strict=True)}))

    def cost(self, name: str, op: str, seconds: float, *more: str, keys: int = KEYS, value_bytes: int = VALUE_BYTES,
             clients: int = 16, pipeline: int = 32, by_node: bool = False) -> Figures:
        if op == "read":
            self.load(f"{name}-keys", op, keys, 0.01, write_first=True)
        # The previous load leaves flushes behind, and log files to prepare. That may begin only after the first look.
        if self.loaded and not all(self.machine.wait_until_quiet(QUIET_S_MAX) for _ in range(2)):
            say("the disk is still busy; that distorts the figures")
        self.snapshots = [] if by_node else None
        load = self.load(name, op, keys, max(SECONDS_MIN, round(seconds)), *more, clients=clients, pipeline=pipeline,
                         value_bytes=value_bytes, warmup=1)
        # The first sample precedes the start of the load generator and its warm-up.
        (first, before), (last, after) = load.samples[1], load.samples[-1]
        if last == first:
            raise Failure(f"no request has succeeded; see {self.logs}")
        whole = load.figures()
        figures = {name: whole[name] for name in ("per_s", "p50_ms", "p99_ms", "generator_cpu_us")}
        figures |= (after - before).per_request(last - first)
        figures["generator_percent"] = 100 * figures["generator_cpu_us"] / figures["cpu_us"]
        if self.snapshots:
            figures |= node_figures(proc.delta(self.snapshots[0], self.snapshots[-1]), last - first)
        return figures

    @property
    def loaded(self) -> bool:
        return any(name.endswith(".json") for name in os.listdir(self.logs))

    def leaders(self) -> list[list[int]]:
        """Returns the number of shards that each core of each node leads, without the meta shard."""
        counts = []
        for node in self.ids:
            cores = [int(core) for core, shard in LEADS.findall(page(self.address(node, "http"), "/metrics"))
                     if shard != META_SHARD]
            counts.append([cores.count(core) for core in range(self.setup.cores)])
        return counts

    def await_leaders(self, good: Callable[[list[list[int]]], bool], unchanged_s: float) -> list[list[int]]:
        """Waits until all shards have a leader, and the counts are good or have not changed for that time."""
        known, since = None, time.monotonic()
        deadline = since + LEADERS_S_MAX
        while time.monotonic() < deadline:
            self.check_nodes()
            counts = self.leaders()
            if counts != known:
                known, since = counts, time.monotonic()
            if sum(map(sum, counts)) == self.setup.shards and (good(counts) or time.monotonic() > since + unchanged_s):
                return counts
            time.sleep(0.25)
        raise Failure(f"the leaders have not settled after {LEADERS_S_MAX} s: {known}; see {self.logs}")


def node_figures(change: dict[str, Any], requests: int) -> Figures:
    """Node 1 is the leader. The loopback device counts each byte once."""
    leader, *followers = change["processes"].values()
    figures = {"network_kb": change["loopback_bytes"] / 1e3 / requests}
    for role, nodes in (("leader", [leader]), ("follower", followers)):
        if nodes:
            shares = 1e3 * requests * len(nodes)
            figures[f"{role}_us"] = sum(node["user_ns"] + node["system_ns"] for node in nodes) / shares
            figures[f"{role}_written_kb"] = sum(node["disk_written_bytes"] for node in nodes) / shares
    return figures


def redis_rows(machine: Machine, options: argparse.Namespace) -> Rows:
    load = compare_loads.Load("write", VALUE_BYTES, 100, 1)
    redis: Any = RedisAlways(argparse.Namespace(data=machine.directory, bench=options.redis_bench))
    try:
        with redis:
            redis.generator.measure(load, WARMUP_SECONDS)
            before = machine.counters()
            measured = redis.generator.measure(load, options.seconds)
            cost = (machine.counters() - before).per_request(measured.requests)
    except SystemExit as error:
        raise Failure(str(error)) from error
    finally:
        # Redis has removed its files; this waits for the disk.
        os.makedirs(redis.directory, exist_ok=True)
        delete(machine, redis.directory)
    if redis.generator.errors:
        raise Failure(f"{redis.generator.errors} requests to Redis have failed")
    yield "low, Redis", {"per_s": measured.qps, "p50_ms": measured.p50_us / 1e3, "p99_ms": measured.p99_us / 1e3,
                         "generator_cpu_us": measured.cpu_us, **cost}


def light_rows(cluster: CostCluster, options: argparse.Namespace) -> Rows:
    if "small" in options.rows:
        yield "small", cluster.cost("small", "write", options.seconds, value_bytes=SMALL_BYTES)
    if "low" in options.rows:
        yield "low", cluster.cost("low", "write", options.seconds, clients=100, pipeline=1)
    for op in ("write", "read") if "one" in options.rows else ():
        yield f"one, {op}", cluster.cost(f"one-{op}", op, options.seconds / 2, keys=READ_KEYS, clients=1, pipeline=1)


def quickstart_rows(cluster: CostCluster, options: argparse.Namespace) -> Rows:
    for op in ("write", "read"):
        if op in options.rows:
            yield op, cluster.cost(op, op, options.seconds)


def value_rows(row: str) -> Callable[[CostCluster, argparse.Namespace], Rows]:
    def rows(cluster: CostCluster, options: argparse.Namespace) -> Rows:
        cluster.bench = options.values_bench
        files = (f"--values-from={path}" for path in getattr(options, f"{row}_from"))
        yield row, cluster.cost(row, "write", options.seconds, *files)
    return rows


def leader_rows(cluster: CostCluster, _: argparse.Namespace) -> Rows:
    def spread(counts: list[list[int]]) -> int:
        return max(map(max, counts)) - min(map(min, counts))

    counts = cluster.await_leaders(lambda counts: spread(counts) <= 1, 2 * SETTLED_SECONDS)
    say(f"shards led, by node and core: {counts}")
    yield f"leaders, {cluster.setup.cores} cores", {"least": min(map(min, counts)), "most": max(map(max, counts)),
                                                    "spread": spread(counts)}


def node_rows(cluster: CostCluster, options: argparse.Namespace, prefix: str) -> Rows:
    seconds = options.seconds / 2
    yield f"{prefix}, small", cluster.cost("small", "write", seconds, value_bytes=SMALL_BYTES, by_node=True)
    yield f"{prefix}, write", cluster.cost("write", "write", seconds, by_node=True)
    yield f"{prefix}, read", cluster.cost("read", "read", seconds, keys=READ_KEYS, by_node=True)


def core_rows(cluster: CostCluster, options: argparse.Namespace) -> Rows:
    yield from node_rows(cluster, options, f"cores {cluster.setup.cores}")


def role_rows(cluster: CostCluster, options: argparse.Namespace) -> Rows:
    shards = cluster.setup.shards
    cluster.await_leaders(lambda counts: counts[0] == [shards], LEADERS_S_MAX)
    yield from node_rows(cluster, options, "roles")
    if (counts := cluster.leaders())[0] != [shards]:
        raise Failure(f"node 1 has lost leaderships, so the figures of the roles are wrong: {counts}")


@dataclasses.dataclass(frozen=True)
class Stage:
    """A new cluster. It runs if one of its rows is selected."""

    name: str
    selectors: set[str]
    rows: Callable[[CostCluster, argparse.Namespace], Rows]
    setup: Setup = dataclasses.field(default_factory=Setup)


STAGES = (
    Stage("light", {"small", "low", "one"}, light_rows),
    Stage("quickstart", {"write", "read"}, quickstart_rows),
    *(Stage(row, {row}, value_rows(row)) for row in ("json", "text")),
    *(Stage(f"leaders-{cores}", {"leaders"}, leader_rows, Setup(cores=cores, shards=6 * cores, settings=TINY_LOGS))
      for cores in (2, 3, 4, 16)),
    *(Stage(f"cores-{cores}", {"cores"}, core_rows, Setup(nodes=1, cores=cores)) for cores in (1, 2)),
    # Nodes lead shards in proportion to their weight.
    Stage("roles", {"roles"}, role_rows, Setup(first_weight=100)),
)


def measure(machine: Machine, options: argparse.Namespace, report: Report, run: int) -> None:
    if "fio" in options.rows:
        with contextlib.closing(disk_rows(machine, options.seconds / 2, FIO_MIB)) as rows:
            # The third row reads.
            report.add(run, DISK, (row for row in itertools.islice(rows, 2)))
    if "low" in options.rows:
        report.add(run, REDIS, redis_rows(machine, options))
    for stage in STAGES:
        for build, directory in options.builds.items() if stage.selectors.intersection(options.rows) else ():
            setup = dataclasses.replace(stage.setup, settings=stage.setup.settings | options.set[build],
                                        environment=options.env[build])
            cluster = CostCluster(machine, f"{directory}/ringkv", f"{directory}/ringkv-bench",
                                  report.logs(run, build, stage.name), setup)
            report.add(run, build, served(cluster, stage.rows(cluster, options), settled="leaders" not in stage.selectors))


def by_build(parser: argparse.ArgumentParser, words: list[str], builds: list[str], key: str,
             form: str) -> dict[str, dict[str, str]]:
    values: dict[str, dict[str, str]] = {build: {} for build in builds}
    for word in words:
        found = re.fullmatch(rf"([\w.-]+):({key})=(.*)", word)
        if not found or found[1] not in builds:
            parser.error(f"'{word}' is not NAME:{form}=VALUE with the name of a build")
        values[found[1]][found[2]] = found[3]
    return values


def find_bench(parser: argparse.ArgumentParser, directories: list[str], row: str, command: str, option: str) -> str:
    """Returns the last ringkv-bench whose command has this option."""
    for bench in filter(os.path.isfile, (f"{directory}/ringkv-bench" for directory in reversed(directories))):
        if option in subprocess.run([bench, command, "--help"], capture_output=True, text=True, check=False).stdout:
            return bench
    parser.error(f"the row {row} needs a build whose ringkv-bench has `{command} {option}`")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/request-cost", usage="%(prog)s [OPTION...] [NAME=DIRECTORY...] (see --help)")
    for name in ("release", "out"):
        parser.add_argument(f"--{name}", type=os.path.abspath, required=True)
    parser.add_argument("--rows", type=lambda text: parse_rows(text, ROWS))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10)
    for name in ("json-from", "text-from", "set", "env"):
        parser.add_argument(f"--{name}", action="append", default=[])
    parser.add_argument("builds", nargs="*")
    options = parser.parse_intermixed_args()
    options.builds = parse_builds(parser, options.builds or [f"ringkv={options.release}"])
    options.set = by_build(parser, options.set, list(options.builds), r"\w+\.\w+", "SECTION.KEY")
    options.env = by_build(parser, options.env, list(options.builds), r"\w+", "VARIABLE")
    if options.runs < 1 or options.seconds < 1:
        parser.error("--runs and --seconds must be at least 1")
    options.seconds = max(options.seconds, SECONDS_MIN)
    need_programs(parser, *(f"{directory}/{name}" for directory in options.builds.values()
                            for name in ("ringkv", "ringkv-bench")))
    sources = {"json": options.json_from, "text": options.text_from}
    options.rows = options.rows or [row for row in ROWS if sources.get(row, True)]
    for row, paths in sources.items():
        if row in options.rows:
            if not paths or not all(map(os.path.isfile, paths)):
                parser.error(f"the row {row} needs --{row}-from with a file that exists")
            options.values_bench = find_bench(parser, list(options.builds.values()), row, "write", "--values-from")
    if "low" in options.rows:
        # `redis set` is as old as this option.
        options.redis_bench = find_bench(parser, [options.release, *options.builds.values()], "low", "redis", "--waitaof")
    for row, program in (("fio", "fio"), ("low", "redis-server")):
        if row in options.rows and not shutil.which(program):
            parser.error(f"{program} is missing; install it with tools/setup")
    return options


def print_ratios(rows: dict[str, Figures], build: str) -> None:
    """Prints the ratios between rows of one build."""
    pairs = [("per_s", "low", "low, Redis"), ("written_kb", "json", "write"), ("written_kb", "text", "write")]
    pairs += [("cpu_us", f"cores 2, {load}", f"cores 1, {load}") for load in ("small", "write", "read")]
    for name, row, base in pairs:
        if row in rows and rows.get(base, {}).get(name):
            print(f"{build}: {name} of '{row}' is {rows[row][name] / rows[base][name]:.2f} of '{base}'")
    if "write" in rows and (disk := rows.get("fio, written file")):
        share = rows["write"]["per_s"] * rows["write"]["written_kb"] / 1e3 / disk["mb_per_s"]
        print(f"{build}: 'write' uses {share:.2f} of the synced bytes of fio")


def print_model(rows: dict[str, Figures], build: str) -> None:
    tables = {
        f"a calculation for {model.MACHINES} machines of {model.CORES} cores, each used to {model.USABLE:.0%}, in requests/s":
            model.limit_table(rows),
        "the CPU term of the calculation, against one node on this machine": model.check_table(rows, os.cpu_count() or 1),
    }
    for title, (head, *lines) in tables.items():
        if lines:
            print(f"\n{build}: {title}")
            print_table(head, lines)


def main() -> None:
    options = parse_options()
    report = run_all(options, measure)
    report.print("the cost of a request", DETAILS)
    for build in options.builds:
        rows = {row: figures for row, builds in report.medians().items()
                for name, figures in builds.items() if name in (build, DISK, REDIS)}
        print_ratios(rows, build)
        print_model(rows, build)
    report.exit()


if __name__ == "__main__":
    main()
