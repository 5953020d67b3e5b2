"""The rows of tools/large-data, and their table."""

import argparse
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from large_data_cluster import ENDLESS_S, VALUE_BYTES, Cluster, Failure, Figures, Load, counters_at, delete, say
from machine import Machine
from report import cpu_model, print_table

ROWS = ("fio", "new", "growth", "load", "read", "overwrite", "mixed", "restart", "small")
SECONDS = {"fio": 5, "new": 120, "read": 20, "overwrite": 60, "steady": 600, "mixed": 600, "restart": 10, "small": 20}
# Among this many keys, a few million uniform draws hardly ever repeat one.
KEY_SPACE = 10**12
# The centres of the two windows of `growth`, and half of their width, as multiples of --keys.
EARLY, LATE, HALF_WIDTH = 0.2, 2.0, 0.15
# The name that takes the place of a build for the rows of fio.
DISK = "disk"
# The JSON file has these figures, but the table does not.
DETAILS = ("stolen_percent", "generator_cpu_us")

Rows = Iterator[tuple[str, Figures]]
# Row, build, and the figures of each run.
Results = dict[str, dict[str, list[Figures]]]


def disk_rows(machine: Machine, options: argparse.Namespace) -> Rows:
    folder = os.path.join(machine.directory, "fio")
    delete(machine, folder)
    os.makedirs(folder)
    size_mib = max(16, min(1024, options.keys // 1000))
    common = ["fio", "--name=disk", "--filename=file", f"--size={size_mib}M", "--direct=1", "--ioengine=io_uring"]
    synced = ["--rw=write", "--bs=128k", "--iodepth=12", "--sync=dsync"]
    timed = ["--time_based", f"--runtime={round(options.seconds['fio'] * 1000)}ms"]
    jobs = {
        "fio, allocated file": ("write", [*synced, "--fallocate=native"]),
        "fio, written file": ("write", [*synced, *timed]),
        "fio, random reads": ("read", ["--rw=randread", "--bs=8k", "--iodepth=64", *timed]),
    }
    try:
        for row, (side, words) in jobs.items():
            before = machine.counters()
            done = subprocess.run([*common, *words, "--output-format=json"], cwd=folder, capture_output=True, text=True,
                                  check=False)
            change = machine.counters() - before
            if done.returncode != 0:
                raise Failure(f"fio has failed: {done.stderr.strip()}")
            job = json.loads(done.stdout[done.stdout.index("{"):])["jobs"][0][side]
            cpu_us = change.per_request(job["total_ios"])["cpu_us"]
            yield row, {"per_s": job["iops"], "mb_per_s": job["bw_bytes"] / 1e6, "cpu_us": cpu_us}
    finally:
        delete(machine, folder)


def new_key_rows(cluster: Cluster, options: argparse.Namespace) -> Rows:
    loads = []
    if "new" in options.rows:
        loads.append(cluster.load("new", "write", KEY_SPACE, options.seconds["new"]))
        yield "new", loads[0].figures()
    if "growth" in options.rows:
        missing = (LATE + HALF_WIDTH) * options.keys + 1 - sum(load.completed for load in loads)
        if missing > 0:
            loads.append(cluster.load("growth", "write", KEY_SPACE, ENDLESS_S, until=lambda load: load.completed >= missing))
        windows = []
        for centre in (EARLY, LATE):
            first, last = (centre - HALF_WIDTH) * options.keys, (centre + HALF_WIDTH) * options.keys
            change = counters_at(loads, last) - counters_at(loads, first)
            windows.append({"per_s": (last - first) / change.seconds, **change.per_request(last - first)})
            yield f"new, around {centre * options.keys:,.0f}", windows[-1]
        early, late = windows
        yield "growth", {f"{name}_ratio": late[name] / early[name] for name in ("cpu_us", "written_kb") if early[name]}


def fill(cluster: Cluster, keys: int) -> Load:
    """Writes all keys in order. The last second writes some of the first keys again."""
    load = cluster.load("load", "write", keys, ENDLESS_S, "--distribution", "sequential",
                        until=lambda load: load.completed >= keys)
    if load.report["errors"]:
        raise Failure(f"{load.report['errors']} keys could not be written; see {cluster.logs}")
    return load


def overwrite_until_steady(cluster: Cluster, options: argparse.Namespace) -> tuple[Load, bool]:
    """Overwrites as many keys as exist, and then until a third of that number has raised the peak size by less than 3 %."""
    mark_bytes = mark_completed = 0

    def is_steady(load: Load) -> bool:
        nonlocal mark_bytes, mark_completed
        if load.peak_disk_bytes > 1.03 * mark_bytes:
            mark_bytes, mark_completed = load.peak_disk_bytes, load.completed
        return bool(load.completed >= max(options.keys, mark_completed + options.keys / 3))

    load = cluster.load("steady", "write", options.keys, options.seconds["steady"], until=is_steady)
    return load, is_steady(load)


def restart(cluster: Cluster, options: argparse.Namespace) -> Figures:
    """The times count from the end of the killed processes."""
    def kill_when_due(load: Load) -> bool:
        if len(load.samples) > options.seconds["restart"]:
            cluster.kill()
        return not cluster.nodes

    cluster.load("restart", "write", options.keys, ENDLESS_S, until=kill_when_due)
    before = cluster.machine.counters()
    cluster.start()
    change = cluster.machine.counters() - before
    # A leader answers a read only after it has applied its log. These reads reach every shard.
    reads = cluster.load("restart-reads", "read", options.keys, 0.05, "--timeout-ms", "120000")
    return {
        "serving_s": change.seconds,
        "reads_answered_s": time.monotonic() - before.seconds,
        "read_mb": change.read_bytes / 1e6,
        "errors": reads.report["errors"],
    }


def large_rows(cluster: Cluster, options: argparse.Namespace) -> Rows:
    keys, seconds = options.keys, options.seconds

    def with_space(load: Load) -> Figures:
        return {**load.figures(), "disk_to_live_ratio": load.peak_disk_bytes / (keys * VALUE_BYTES)}

    yield "load", with_space(fill(cluster, keys))
    if "read" in options.rows:
        cluster.machine.wait_until_quiet(seconds["read"])
        cluster.load("read-warmup", "read", keys, seconds["read"] / 4)
        yield "read", cluster.load("read", "read", keys, seconds["read"]).figures()
    if "overwrite" in options.rows:
        load, steady = overwrite_until_steady(cluster, options)
        yield "overwrite, until steady", {**with_space(load), "seconds": load.report["seconds"], "steady": int(steady)}
        yield "overwrite", with_space(cluster.load("overwrite", "write", keys, seconds["overwrite"]))
    if "mixed" in options.rows:
        yield "mixed", with_space(cluster.load("mixed", "mixed", keys, seconds["mixed"]))
    if "restart" in options.rows:
        yield "restart", restart(cluster, options)


def small_rows(cluster: Cluster, options: argparse.Namespace) -> Rows:
    keys, seconds = options.keys // 10, options.seconds["small"]
    fill(cluster, keys)
    for op in ("write", "read"):
        yield f"small, {op}", cluster.load(op, op, keys, seconds).figures()
    for op in ("write", "read"):
        yield f"small, one client, {op}", cluster.load(f"one-{op}", op, keys, seconds / 4, clients=1, pipeline=1).figures()


# Each stage has a new cluster, and runs if one of its rows is selected.
STAGES: dict[str, tuple[Callable[[Cluster, argparse.Namespace], Rows], set[str]]] = {
    "new": (new_key_rows, {"new", "growth"}),
    "large": (large_rows, {"load", "read", "overwrite", "mixed", "restart"}),
    "small": (small_rows, {"small"}),
}


def shown(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.{1 if value >= 10 else 2}f}"


def medians(runs: list[Figures]) -> Figures:
    """Errors are added up, because a median would hide those of one run."""
    values = {name: [run[name] for run in runs if name in run] for run in runs for name in run}
    return {name: sum(each) if name == "errors" else statistics.median(each) for name, each in values.items()}


class Report:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.path = os.path.join(options.out, "large-data.json")
        self.results: Results = {}
        self.failures: list[str] = []

    def medians(self) -> dict[str, dict[str, Figures]]:
        return {row: {build: medians(runs) for build, runs in builds.items()} for row, builds in self.results.items()}

    def add(self, run: int, build: str, rows: Rows) -> None:
        for row, figures in rows:
            self.results.setdefault(row, {}).setdefault(build, []).append(figures)
            print(f"run {run}, {build}, {row}:", *(f"{name}={shown(value)}" for name, value in figures.items()), flush=True)
            self.save()

    def fail(self, text: str) -> None:
        say(text)
        self.failures.append(text)
        self.save()

    def save(self) -> None:
        machine = {"cpus": os.cpu_count(), "cpu": cpu_model(), "kernel": os.uname().release}
        document = {"machine": machine, "options": vars(self.options), "medians": self.medians(), "runs": self.results,
                    "failures": self.failures}
        with open(self.path, "w", encoding="utf-8") as file:
            json.dump(document, file, indent=2)
            file.write("\n")

    def print(self) -> None:
        first, *others = builds = list(self.options.builds)
        lines = []
        for row, by_build in self.medians().items():
            columns = [by_build.get(build, by_build.get(DISK, {})) for build in builds]
            names = dict.fromkeys(name for column in columns for name in column if name not in DETAILS)
            for index, name in enumerate(names):
                base, *rest = values = [column.get(name) for column in columns]
                cells = ["-" if value is None else shown(value) for value in values]
                ratios = [f"{value / base:.2f}" if base and value is not None else "-" for value in rest]
                lines.append([row if index == 0 else "", name, *cells, *ratios])
        print(f"\n{self.options.keys:,} keys of 4 KiB, medians of {self.options.runs}, {os.cpu_count()} CPUs ({cpu_model()})")
        print_table(["", "", *builds, *(f"{build}/{first}" for build in others)], lines)
        print(f"cpu_us, written_kb and read_kb are per request, for the whole machine\n{self.path}")


def measure(machine: Machine, options: argparse.Namespace, report: Report, run: int) -> None:
    if "fio" in options.rows:
        try:
            report.add(run, DISK, disk_rows(machine, options))
        except Failure as failure:
            report.fail(f"run {run}: {failure}")
    for stage, (rows, selectors) in STAGES.items():
        for build, ringkv in options.builds.items() if selectors.intersection(options.rows) else ():
            logs = os.path.join(options.out, "logs", f"{run}-{build}-{stage}")
            shutil.rmtree(logs, ignore_errors=True)
            cluster = Cluster(machine, ringkv, options.bench, logs)
            try:
                with cluster.running():
                    report.add(run, build, rows(cluster, options))
                if cluster.errors:
                    raise Failure(f"{cluster.errors} requests have failed; see {logs}")
            except Failure as failure:
                report.fail(f"run {run}, {build}: {failure}")


def parse_rows(text: str) -> list[str]:
    if not set(text.split(",")) <= set(ROWS):
        raise argparse.ArgumentTypeError(f"the rows are {','.join(ROWS)}")
    return text.split(",")


def parse_seconds(text: str) -> dict[str, float]:
    seconds: dict[str, float] = dict(SECONDS)
    for word in text.split(","):
        name, _, number = word.rpartition("=")
        if name not in ("", *SECONDS) or not re.fullmatch(r"\d+(\.\d+)?", number) or not 0.1 <= float(number) <= ENDLESS_S:
            raise argparse.ArgumentTypeError(f"'{word}' is not 0.1 to {ENDLESS_S} seconds for one of {','.join(SECONDS)}")
        seconds.update(dict.fromkeys([name] if name else SECONDS, float(number)))
    return seconds


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/large-data", usage="%(prog)s [OPTION...] [NAME=PATH...] (see --help)")
    for name in ("ringkv", "bench", "out"):
        parser.add_argument(f"--{name}", required=True, type=os.path.abspath)
    parser.add_argument("--rows", type=parse_rows, default=list(ROWS))
    parser.add_argument("--seconds", type=parse_seconds, default=SECONDS)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("builds", nargs="*")
    options = parser.parse_intermixed_args()
    words = options.builds or [f"ringkv={options.ringkv}"]
    builds = [re.fullmatch(r"([\w.-]+)=(.+)", word) for word in words]
    options.builds = {build.group(1): os.path.abspath(build.group(2)) for build in builds if build}
    if len(options.builds) < len(words) or DISK in options.builds:
        parser.error(f"give each build as NAME=PATH, with a name of its own other than '{DISK}'")
    if options.runs < 1 or options.keys < 10:
        parser.error("--runs must be at least 1, and --keys at least 10")
    for path in (options.bench, *options.builds.values()):
        if not (os.path.isfile(path) and os.access(path, os.X_OK)):
            parser.error(f"{path} is not a program; build it with cargo build --release")
    if "fio" in options.rows and not shutil.which("fio"):
        parser.error("fio is missing; install it with tools/setup")
    return options


def main() -> None:
    options = parse_options()
    os.makedirs(options.out, exist_ok=True)
    try:
        machine = Machine(options.out)
    except LookupError as error:
        sys.exit(f"large-data: {error}")
    # Both signals unwind the stack, which ends the nodes and deletes their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = Report(options)
    try:
        for run in range(1, options.runs + 1):
            measure(machine, options, report, run)
    except KeyboardInterrupt:
        report.fail("interrupted")
    report.print()
    if report.failures:
        sys.exit("large-data: FAILED: " + "; ".join(report.failures))


if __name__ == "__main__":
    main()
