"""Runs the measurements of docs/performance.md, and stores their results; called by tools/performance."""

import argparse
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from measuring import chart, memory, proc
from measuring.cluster import ROOT, say
from measuring.machine import Machine
from measuring.performance_page import PORTS, REDIS_LOADS, Records, render
from measuring.report import cpu_model

# The text of the page, with a marked region for each table.
TEMPLATE = Path(__file__).with_name("performance.md.in")
# The options that make each tool work below a directory, and the file that it then writes there.
OUTPUTS = {
    "measure large-data": ("--out {out}", "large-data.json"),
    "compare": ("--etcd {etcd} --data {out}/data --json {out}/rows.json", "rows.json"),
    "measure backup-cost": ("--out {out}", "backup-cost.json"),
    "measure recovery": ("--out {out}", "recovery.json"),
    "measure watch-cost": ("--etcd {etcd} --out {out}", "events.json"),
}


@dataclass(frozen=True)
class Measurement:
    name: str
    # A tool and its arguments, without those of OUTPUTS.
    command: str
    # The sentences above its table.
    method: str


def redis_plan(keys: int, seconds: int, job_seconds: int) -> Iterator[Measurement]:
    for section, option in ("redis-one", " --one-node"), ("redis-three", ""):
        for row in REDIS_LOADS:
            load = row.removeprefix("pipelined-")
            systems, length, shape = ("ringkv-one-shard,valkey-always", job_seconds, "") if load == "bullmq" else (
                "ringkv-plain,valkey-always,kvrocks-sync", seconds,
                f" --pipeline {1 if load == row else 16} --keys {keys} --value-size 100")
            # After its time, tools/compare makes only its minimum of four runs.
            yield Measurement(
                f"{section}-{row}", f"compare{option} --systems {systems} --rounds 1 "
                f"--time-max 1 --warmup 1 --seconds {length} -- redis {load} --clients 50{shape}",
                f"50 clients use {keys:,} keys of 100 bytes, without pipelining unless the row says so. Each figure is the\n"
                f"median of 4 runs of {seconds} s, and of {job_seconds} s for BullMQ. Each row has a command like this one:")


def plan(is_trial: bool) -> Iterator[Measurement]:
    """The sizes keep the whole run within 90 minutes on two slow CPUs."""
    def size(real: int, trial: int = 1) -> int:
        return trial if is_trial else real

    runs, keys = size(3), size(1_000_000, 10_000)
    new, read, overwrite, mixed, small = map(size, (15, 8, 20, 100, 6))
    yield Measurement(
        "sustained", f"measure large-data --rows new,memory,low,read,overwrite,mixed,restart --keys {keys} --runs {runs} "
        f"--seconds new={new},read={read},overwrite={overwrite},mixed={mixed},small={small},restart={small},"
        f"warm={size(10)},steady={size(240)}",
        f"Each figure is the median of {runs} runs.")

    yield Measurement(
        "beyond-memory", f"measure large-data --rows read-256,read-256-capped,read-capped --keys {keys} --key-size 768 "
        f"--runs {runs} --seconds read={read},warm={size(10)}", f"Each figure is the median of {runs} runs of {read} s.")

    # Besides its caches, a node of RingKV needs about 250 MB under this load, so less memory would not suffice.
    keys, seconds = size(400_000, 5000), size(4)
    limit = "The memory was not limited." if memory.obstacle() else "Each system has 2 GiB in total, page cache included."
    yield Measurement(
        "stores", f"compare --large --systems ringkv,rocksdb,etcd --operations ycsb-a,ycsb-b,ycsb-c --sizes 4096 --keys {keys} "
        f"--memory 2048 --steady {size(60, 0)} --seconds {seconds} --warmup 1 --rounds {runs}",
        f"New keys are one run that writes {keys:,} keys. The other figures are medians of {runs} runs of {seconds} s.\n{limit}")

    yield from redis_plan(size(20_000, 1000), size(1), size(3))

    large = f"compare --large --server-memory 2560 --loads 18x28 --rounds {runs} --steady 0 --warmup 1"
    keys, seconds = size(100_000, 1000), size(3)
    yield Measurement(
        "ports", f"{large} --systems {','.join(PORTS)} --operations read,write,mixed --sizes 256 --keys {keys} "
        f"--seconds {seconds}",
        f"18 clients keep 28 requests in flight each, on {keys:,} keys of 256 bytes, which fit into memory.\n"
        f"Each figure is the median of {runs} runs of {seconds} s.")

    keys, seconds = size(900_000, 1000), size(20)
    yield Measurement(
        "cold-updates", f"{large} --systems ringkv-redis,kvrocks-sync --operations incr,hset --keys {keys} --seconds {seconds}",
        f"18 clients keep 28 requests in flight each, on {keys:,} keys of 1,000 bytes.\n"
        f"Each figure is the median of {runs} runs of {seconds} s.")

    keys, seconds = size(100_000, 1000), size(3)
    yield Measurement(
        "transfers", f"compare --table transfer-cost --keys {keys} --runs {runs} --seconds {seconds}",
        f"100 clients transfer between {keys:,} accounts. Each figure is the median of {runs} runs of {seconds} s.")

    keys, seconds = size(200_000, 5000), size(10, 2)
    yield Measurement(
        "backup", f"measure backup-cost --keys {keys} --runs {size(2)} --seconds {seconds} --overwrites {size(2)}",
        f"The cluster has {keys:,} keys. Each figure is the median of its runs.")

    # With fewer keys, the values would still be in the log, where `damage` flips no bits.
    keys, seconds = 300_000, size(20, 2)
    yield Measurement(
        "recovery", f"measure recovery --keys {keys} --seconds {size(5, 2)} --down {seconds} damage empty away long rebuild",
        f"Each node has {keys:,} keys. The short outage lasts {seconds} s, and the long one {5 * seconds} s. "
        "Each row is one run.")

    seconds = size(2)
    yield Measurement("security", f"compare --table security-cost --runs {size(5, 2)} --seconds {seconds}",
                      f"Each rate is the median of {size(5, 2)} runs. The two clusters take turns.")
    yield Measurement("watches", f"measure watch-cost --runs {runs} --seconds {seconds} events",
                      f"Each figure is the median of {runs} runs of {seconds} s.")


def setup_here() -> dict[str, str]:
    """Returns the description of the machine and of the build. All results of a page have the same."""
    programs = [Path(os.environ[name]) for name in ("RINGKV_BIN", "RINGKV_BENCH_BIN")]
    memory_gib = proc.keyed_lines("/proc/meminfo")["MemTotal"] / 2**20
    kernel = re.split("[-+]", os.uname().release)[0]
    return {"machine": f"{os.cpu_count()} CPUs ({cpu_model()}), {memory_gib:.0f} GiB of memory and Linux {kernel}",
            "version": subprocess.check_output([programs[0], "--version"], text=True).split()[1],
            "digest": hashlib.sha256(b"".join(program.read_bytes() for program in programs)).hexdigest()}


def stored(out: Path) -> Records:
    return {path.stem: json.loads(path.read_text()) for path in sorted(out.glob("*.json"))}


def measure(measurement: Measurement, out: Path, etcd: str, setup: dict[str, str]) -> bool:
    """Runs a tool. Its result replaces the stored one only if the tool succeeds."""
    tool = next(tool for tool in OUTPUTS if measurement.command.startswith(tool))
    directory, (options, name) = out / measurement.name, OUTPUTS[tool]
    directory.mkdir(exist_ok=True)
    script, *words = measurement.command.replace(tool, f"{tool} {options}", 1).split()
    machine, log = Machine(str(out)), directory / "log"
    before = machine.counters()
    with log.open("w") as file, subprocess.Popen(
            [ROOT / "tools" / script, *(word.format(out=directory, etcd=etcd) for word in words)],
            stdout=file, stderr=file, start_new_session=True) as process:
        try:
            process.wait()
        except KeyboardInterrupt:
            # The tool must stop its servers. It has its own session, so that it gets this signal only once.
            process.send_signal(signal.SIGINT)
            process.wait()
            raise
    change = machine.counters() - before
    say(f"{measurement.name} has {'FAILED after' if process.returncode else 'taken'} {change.seconds:.0f} s; see {log}")
    for warning in re.findall("(?m)^WARNING: .*", log.read_text()):
        say(warning)
    if process.returncode == 0:
        record = {**vars(measurement), "setup": setup, "date": time.strftime("%Y-%m-%d"), "seconds": change.seconds,
                  "stolen_percent": change.per_request(1)["stolen_percent"], "result": json.loads((directory / name).read_text())}
        (out / f"{measurement.name}.json").write_text(json.dumps(record, indent=1))
    return process.returncode == 0


def measure_sections(sections: list[str], measurements: list[Measurement], out: Path, etcd: str) -> list[str]:
    """Returns the names of the measurements that have failed."""
    for section in sections:
        if not any(it.name.startswith(section) for it in measurements):
            sys.exit(f"performance: there is no section '{section}' (see --help)")
    setup = setup_here()
    for name, record in stored(out).items():
        if not sections:
            (out / f"{name}.json").unlink()
        elif record["setup"] != setup:
            sys.exit(f"performance: the results in {out} are of another build or machine; measure all sections, or remove them")
    return [it.name for it in measurements if it.name.startswith(tuple(sections) or "") and not measure(it, out, etcd, setup)]


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    parser = argparse.ArgumentParser("tools/performance")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--etcd", required=True)
    parser.add_argument("--trial", action="store_true")
    parser.add_argument("--render", action="store_true")
    parser.add_argument("sections", nargs="*")
    options = parser.parse_intermixed_args()
    try:
        failed = [] if options.render else measure_sections(options.sections, [*plan(options.trial)], options.out, options.etcd)
    except KeyboardInterrupt:
        sys.exit("performance: interrupted; the finished measurements are stored, and --render writes them to the page")
    if not (records := stored(options.out)):
        sys.exit(f"performance: there are no results in {options.out}, so the page is unchanged")
    page = (options.out if options.trial else ROOT / "docs") / "performance.md"
    page.write_text(render(TEMPLATE.read_text("utf-8"), records), "utf-8")
    if "stores" in records:
        (page.parent / "images").mkdir(exist_ok=True)
        (page.parent / "images/throughput.svg").write_text(chart.draw(records["stores"]["result"]), "utf-8")
    say(f"the page is {page}")
    if failed:
        sys.exit(f"performance: FAILED; repeat with: tools/performance{' --trial' * options.trial} {' '.join(failed)}")


if __name__ == "__main__":
    main()
