"""The rows of tools/large-data."""

import argparse
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable

from large_data_cluster import ENDLESS_S, VALUE_BYTES, Cluster, Failure, Figures, Load, counters_at, delete
from machine import Machine
from side_by_side import DISK, Report, Rows, need_programs, parse_builds, parse_rows, run_all, served

ROWS = ("fio", "new", "growth", "load", "read", "overwrite", "mixed", "restart", "small")
SECONDS = {"fio": 5, "new": 120, "read": 20, "overwrite": 60, "steady": 600, "mixed": 600, "restart": 10, "small": 20}
# Among this many keys, a few million uniform draws hardly ever repeat one.
KEY_SPACE = 10**12
# The centres of the two windows of `growth`, and half of their width, as multiples of --keys.
EARLY, LATE, HALF_WIDTH = 0.2, 2.0, 0.15
# The JSON file has these figures, but the table does not.
DETAILS = ("stolen_percent", "generator_cpu_us")


def disk_rows(machine: Machine, seconds: float, size_mib: int) -> Rows:
    folder = os.path.join(machine.directory, "fio")
    delete(machine, folder)
    os.makedirs(folder)
    common = ["fio", "--name=disk", "--filename=file", f"--size={size_mib}M", "--direct=1", "--ioengine=io_uring"]
    synced = ["--rw=write", "--bs=128k", "--iodepth=12", "--sync=dsync"]
    timed = ["--time_based", f"--runtime={round(seconds * 1000)}ms"]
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


def measure(machine: Machine, options: argparse.Namespace, report: Report, run: int) -> None:
    if "fio" in options.rows:
        report.add(run, DISK, disk_rows(machine, options.seconds["fio"], max(16, min(1024, options.keys // 1000))))
    for stage, (rows, selectors) in STAGES.items():
        for build, ringkv in options.builds.items() if selectors.intersection(options.rows) else ():
            cluster = Cluster(machine, ringkv, options.bench, report.logs(run, build, stage))
            report.add(run, build, served(cluster, rows(cluster, options)))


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
    parser.add_argument("--rows", type=lambda text: parse_rows(text, ROWS), default=list(ROWS))
    parser.add_argument("--seconds", type=parse_seconds, default=SECONDS)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("builds", nargs="*")
    options = parser.parse_intermixed_args()
    options.builds = parse_builds(parser, options.builds or [f"ringkv={options.ringkv}"])
    if options.runs < 1 or options.keys < 10:
        parser.error("--runs must be at least 1, and --keys at least 10")
    need_programs(parser, options.bench, *options.builds.values())
    if "fio" in options.rows and not shutil.which("fio"):
        parser.error("fio is missing; install it with tools/setup")
    return options


def main() -> None:
    options = parse_options()
    report = run_all(options, measure)
    report.print(f"{options.keys:,} keys of 4 KiB", DETAILS)
    report.exit()


if __name__ == "__main__":
    main()
