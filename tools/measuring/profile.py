"""Shows what one request of 4 KiB costs each node and the load generator.

usage: tools/measure profile [--op write|read|mixed] [--seconds N] [--hertz N] [--stacks dwarf|fp] [--clients N] [--pipeline N]
                             [--keys N]
  --op OP      the load (default write), by --clients 16 with --pipeline 32 requests in flight each, on --keys 100000
  --seconds N  length of the sampling, after two seconds of warm-up (default 10)
  --hertz N    samples per second and busy CPU (default 199)
  --stacks S   how to read stacks: dwarf (default), or fp (cheaper, but needs a build with frame pointers)

Prints the CPU time by stage (copying, TCP, scheduler, block layer, Raft, WAL, RocksDB …), by owner and by symbol. Then it prints
the time waiting for a CPU, context switches, bytes, and as root also wake-ups and system calls. Each observer slows the cluster
down, so each has its own part of the load, and the times and bytes come from a part without any.

Writes the stacks to OP.folded, and a flame graph of them to OP.svg. That needs inferno: cargo install inferno.
"""

import argparse
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from measuring import command, proc, stacks
from measuring.cluster import VALUE_BYTES, Failure, Figures, say
from measuring.recovery_cluster import Load
from measuring.report import print_table

WARMUP_S, COUNTING_S = 2, 3
# The counters of proc.py, each with its title and its divisor.
COUNTERS = {"cpu_ns": ("CPU, µs", 1e3), "system_ns": ("of it in the kernel, µs", 1e3), "ready_ns": ("waiting for a CPU, µs", 1e3),
            "switches_own": ("context switches, voluntary", 1), "switches_forced": ("context switches, forced", 1),
            "disk_written_bytes": ("bytes to the disk", 1), "disk_read_bytes": ("bytes from the disk", 1)}
SYSCALLS = "io_uring_enter epoll_wait epoll_pwait futex read write pread64 pwrite64 recvfrom sendto sendmsg writev fdatasync"
EVENTS = {"sched:sched_wakeup": "wake-ups of another thread", "raw_syscalls:sys_enter": "system calls",
          **{f"syscalls:sys_enter_{name}": f"of them {name}" for name in SYSCALLS.split()}}


def count_events(perf: str, pids: dict[str, int]) -> dict[str, Figures]:
    """Returns the count of each event by process, or nothing if perf may not trace."""
    words = [perf, "stat", "-x,", "-e", ",".join(EVENTS), "-p"]
    observers = {name: subprocess.Popen([*words, str(pid), "--", "sleep", str(COUNTING_S)], stderr=subprocess.PIPE, text=True)
                 for name, pid in pids.items()}
    counts: dict[str, Figures] = {}
    for name, observer in observers.items():
        for count, *fields in (line.split(",") for line in observer.communicate()[1].splitlines()):
            if count.isdigit() and int(count):
                counts.setdefault(EVENTS[fields[1]], {})[name] = int(count)
    return counts


def count_undisturbed(pids: dict[str, int]) -> dict[str, Figures]:
    before = {name: proc.snapshot(pid) for name, pid in pids.items()}
    time.sleep(COUNTING_S)
    change = {name: proc.growth(pid, before[name]) for name, pid in pids.items()}
    rows = {title: {name: change[name][key] / divisor for name in pids} for key, (title, divisor) in COUNTERS.items()}
    return {**rows, "bytes over loopback": {"all": change["bench"]["loopback_bytes"]}}


def record(options: argparse.Namespace, pids: dict[str, int]) -> dict[str, Figures]:
    graph = "dwarf,8192" if options.stacks == "dwarf" else "fp"
    subprocess.run([options.perf, "record", "-q", "-e", options.event, "-F", str(options.hertz), "--call-graph", graph, "-p",
                    ",".join(map(str, pids.values())), "-o", options.data, "--", "sleep", str(options.seconds)], check=True)
    return {}


def show_stacks(options: argparse.Namespace, pids: dict[str, int], requests: float) -> None:
    say("reading the stacks")
    words = [options.perf, "script", "--no-inline", "-F", "comm,pid,tid,ip,sym,dso", "-i", options.data]
    lines = subprocess.run(words, capture_output=True, text=True, errors="replace", check=False).stdout.splitlines()
    if not (samples := list(stacks.read_samples(lines))):
        raise Failure("perf has no sample of these processes")
    names = {pid: name for name, pid in pids.items()}
    stacks.report(samples, names, 1e6 / options.hertz / requests)
    folded = Path(options.out, f"{options.op}.folded")
    folded.write_text(stacks.fold(samples, names))
    if shutil.which("inferno-flamegraph"):
        with folded.with_suffix(".svg").open("wb") as svg:
            subprocess.run(["inferno-flamegraph", "--title", f"RingKV: {options.op}", folded], stdout=svg, check=True)
        say(f"the flame graph is {svg.name}")
    else:
        say(f"for a flame graph, run: cargo install inferno && inferno-flamegraph {folded} >flame.svg")


def main() -> None:
    parser = command.Parser(__doc__, seconds=10, hertz=199, clients=16, pipeline=32, keys=100_000)
    parser.add_argument("--op", choices=("write", "read", "mixed"), default="write")
    parser.add_argument("--stacks", choices=("dwarf", "fp"), default="dwarf")
    parser.add_argument("--perf")
    parser.add_argument("--event")
    options = parser.options()
    if not options.event:
        parser.error("perf is missing (see tools/setup), or may not sample: run as root, or set kernel.perf_event_paranoid=1")
    options.value_bytes, options.data = VALUE_BYTES, f"{options.out}/{options.op}.perf.data"
    observers: list[Callable[[], dict[str, Figures]]] = [
        lambda: count_undisturbed(pids), lambda: count_events(options.perf, pids), lambda: record(options, pids)]
    with (cluster := command.new_cluster(options)).running():
        if reads := options.op != "write":
            cluster.fill(options.keys, VALUE_BYTES)
        load = Load(options, cluster, options.op, *["--no-load"] * reads, op=options.op)
        pids = {f"node-{node}": process.pid for node, process in enumerate(cluster.nodes, 1)} | {"bench": load.process.pid}
        time.sleep(WARMUP_S)
        parts = [(load.now(), observe(), load.now()) for observe in observers]
        load.end()
    rates = [max(1, load.rate(begin, end)) for begin, _, end in parts]
    show_stacks(options, pids, rates[-1] * options.seconds)
    print(f"\nOne {options.op}, at {rates[0]:,.0f} a second without an observer; {load.report['errors']} requests have failed")
    print_table(["", *pids, "all"], [
        [title, *(f"{count / rate / COUNTING_S:,.3f}" for count in (*(row.get(name, 0) for name in pids), sum(row.values())))]
        for rate, (_, rows, _) in zip(rates, parts, strict=True) for title, row in rows.items()])
    if not parts[1][1]:
        say("perf cannot trace, so the table has no wake-ups and system calls; try as root, with tracefs mounted")


if __name__ == "__main__":
    command.run(main)
