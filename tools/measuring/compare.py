"""Measures RingKV and other systems on the same disk. See tools/compare.

A group of systems is started, measured with every load, stopped, and removed before the next one starts. A group is one
system, or the sides of a comparison, which take turns as measuring/pairs.py describes. The bytes written come
from the counters of the disk. These include the file system's journal, but also the writes of other programs, so the machine
must be idle; the report contains a warning if it was not.
"""

import argparse
import dataclasses
import json
import os
import shlex
import signal
import statistics
import sys
import time
import traceback

from measuring import proc
from measuring.loads import LOAD_SECONDS_MAX, UPDATE_BYTES, UPDATES, Load
from measuring.compare_report import BLOCK_BYTES, DISK, LIMIT_BLOCK_BYTES, LIMIT_DEPTH, WORKLOAD, Report, comparison
from measuring.systems import OTHER, new_system, started
from measuring import chart, memory, pairs, tables
from measuring.cluster import Failure, say

WARMUP_SECONDS = 0.5
# Lengths of the attempts to measure a load, relative to the first.
LONGER = (1, 2, 4)
# The disk needs none of the long measurements of the large data set.
DISK_SECONDS_MAX = 5
# Garbage collection and compaction count as steady after so many times the live data were overwritten.
STEADY_OVERWRITES = 3
STEADY_STEP_SECONDS = 10
# With --other, a measurement is divided into at most so many runs. A load after `--` gets at least so many in each round.
PAIRS_MAX, PAIRS_MIN = 10, 4


def disk_of(path):
    """Returns the sysfs directory of the disk that contains `path`, or None if the kernel does not name one (btrfs)."""
    number = os.stat(path).st_dev
    device = os.path.realpath(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")
    while os.path.exists(f"{device}/stat"):
        slaves = os.listdir(f"{device}/slaves") if os.path.isdir(f"{device}/slaves") else []
        if os.path.exists(f"{device}/partition"):
            device = os.path.dirname(device)
        elif len(slaves) == 1:
            device = os.path.realpath(f"{device}/slaves/{slaves[0]}")
        else:
            return device
    return None


def disk_counters(disk):
    """Returns the bytes written to the disk, and the number of cache flushes: fields 7 and 16 of block/stat."""
    fields = [int(field) for field in proc.read_text(f"{disk}/stat").split()]
    return fields[6] * 512, fields[15]


def busy_share():
    """Returns the share of the CPUs that other programs use, measured for one second."""
    idle, begun = proc.cpu_times()[1], time.monotonic()
    time.sleep(1)
    return max(0.0, 1 - (proc.cpu_times()[1] - idle) / 1e9 / (time.monotonic() - begun) / os.cpu_count())


def observe(system, disk, load, seconds):
    """Measures a load once. Returns the generator's results, and the row for the report."""
    def counters():
        pids = system.running()
        written = disk_counters(disk) if disk else (sum(proc.snapshot(pid)["disk_written_bytes"] for pid in pids), 0)
        return time.monotonic(), proc.cpu_times()[2] / 1e9, proc.cpu_seconds(pids), *written

    before = counters()
    measured = system.generator.measure(load, seconds)
    if system.is_paired:
        # A short run would leave its writes in the page cache.
        os.sync()
    elapsed, stolen, cpu, written, flushes = (after - earlier for after, earlier in zip(counters(), before))
    requests = max(1, measured.requests)
    server_cpu_us = cpu * 1e6 / requests
    return measured, {
        "system": system.name, "workload": load.operation, "value_size": load.value_bytes, "clients": load.clients,
        "pipeline": load.pipeline, "large_keys": load.large_keys, **system.generator.shape,
        "qps": measured.qps, "p50_us": measured.p50_us, "p99_us": measured.p99_us,
        "disk_bytes": written / requests, "cpu_us": server_cpu_us + measured.cpu_us, "client_cpu_us": measured.cpu_us,
        "syncs": flushes / requests if disk else None, "stolen_share": stolen / elapsed / os.cpu_count(),
        "server_cpu_us": server_cpu_us,
    }


def measure(system, disk, load, seconds, warmup):
    """Returns the row of a load, after a warm-up."""
    if load.fills:
        return observe(system, disk, load, LOAD_SECONDS_MAX)[1]
    if warmup:
        system.generator.prepare(load)
        system.generator.measure(load, warmup)
    # If a run answers few requests besides the first of each client, its figures are wrong. Large values then need more
    # time.
    for factor in LONGER:
        system.generator.prepare(load)
        measured, row = observe(system, disk, load, seconds * factor)
        if measured.requests >= 2 * load.in_flight:
            break
    if not measured.requests:
        raise SystemExit(f"no answer within {seconds * LONGER[-1]:.0f} s; "
                         "increase --seconds, or choose fewer clients")
    return row


def overwrite_until_steady(system, load, seconds_max):
    """Overwrites the large data set with uniform keys. Returns how many times it was overwritten."""
    written, deadline = 0, time.monotonic() + seconds_max
    while written < STEADY_OVERWRITES * load.keys and time.monotonic() < deadline:
        step = min(STEADY_STEP_SECONDS, seconds_max)
        written += system.generator.measure(dataclasses.replace(load, operation="write"), step).requests
    return written / load.keys


def stages_for(system, options):
    """Returns lists of loads. Each list gets a new system. A large data set is written once, and serves all rounds."""
    if options.load:
        return [[Load(options.title, 0, options.clients, options.pipeline, words=tuple(options.load))]]
    if options.table:
        loads = tables.loads_of(options.table, options.table_keys, options.table_clients)
        return [[load for load in loads if system.supports(load.operation)]]
    rounds = options.rounds if options.keys else 1
    if system.name == DISK:
        blocks = dict.fromkeys(-(-size // BLOCK_BYTES) * BLOCK_BYTES for size in options.sizes)
        return [[*(Load("write", block, 1, 1) for block in blocks), Load("write", LIMIT_BLOCK_BYTES, 1, LIMIT_DEPTH)] * rounds]
    if not options.keys:
        return [[Load(operation, size, *shape) for size in options.sizes for operation in options.operations
                 for shape in options.loads]]
    supported = [operation for operation in options.operations if system.supports(operation)]
    data_sets = [("load", size, [operation for operation in supported if operation not in UPDATES]) for size in options.sizes]
    data_sets += [(f"load-{operation}", UPDATE_BYTES, [operation]) for operation in supported if operation in UPDATES]
    most = max(options.loads, key=lambda shape: shape[0] * shape[1])
    return [[Load(fill, size, *most, keys),
             *[Load(operation, size, *shape, keys) for operation in operations for shape in options.loads] * rounds]
            for keys in options.keys for fill, size, operations in data_sets if operations]


def measure_load(systems, load, options, disk, seconds, deadline):
    """Yields a row of each system, for each of their runs."""
    # With the large data set, the caches must fill, and the background work of the load before must end.
    warmup = options.warmup or (seconds / 4 if load.large_keys else min(WARMUP_SECONDS, seconds))
    warmups, goal = dict.fromkeys(systems, warmup), pairs.Goal(1)
    if options.table:
        goal = pairs.Goal(options.runs)
    elif load.words:
        # The rounds together have the precision that was asked for.
        goal = pairs.Goal(PAIRS_MIN, deadline, options.precision / 100 * options.rounds ** 0.5)
    elif len(systems) > 1 and not load.fills:
        goal = pairs.Goal(min(PAIRS_MAX, 2 * max(1, round(seconds))))
        seconds /= goal.pairs_min

    def run(name):
        system = systems[name]
        with system.turn():
            row = measure(system, disk, load, seconds, warmups.pop(name, None))
            # This includes the errors of the runs that have prepared the measurement.
            row |= {"overwritten": system.overwritten, "errors": system.generator.errors - system.errors}
            system.errors = system.generator.errors
            if not load.words:
                say(f"{name}: {load}: {row['qps']:,.0f}/s, {row['cpu_us']:.1f} µs of CPU time")
            if load.operation == "load":
                system.overwritten = overwrite_until_steady(system, load, options.steady)
                say(f"{name}: the data was overwritten {system.overwritten:.1f} times")
        return row

    return pairs.alternate(systems, run, goal)


def measure_group(names, loads, options, disk, rows, warnings, deadline=None):
    """Starts these systems in this order, and adds their rows to `rows`. Returns error messages."""
    failures, systems, name = [], {name: new_system(name, options) for name in names}, " and ".join(names)
    try:
        with started(list(systems.values())):
            for load in loads:
                if load.operation.startswith("load-"):
                    for system in systems.values():
                        with system.turn():
                            system.fill(load, LOAD_SECONDS_MAX)
                    say(f"{name}: {load.keys:,} keys are written")
                    continue
                seconds, first = options.seconds, len(rows)
                seconds = min(seconds, DISK_SECONDS_MAX) if name == DISK and options.keys else seconds
                try:
                    for count, pair in enumerate(measure_load(systems, load, options, disk, seconds, deadline)):
                        rows += pair
                        if load.words and count % 10 == 0:
                            say(f"pair {count + 1}: " + ", ".join(f"{row['system']} {row['qps']:,.0f}/s" for row in pair))
                except SystemExit as error:
                    if load.fills:
                        raise
                    # The other loads may still succeed.
                    for system in systems.values():
                        system.show_logs()
                    failures.append(f"{name}: {load}: {error}")
                    say(failures[-1])
                failures += (f"{row['system']}: {load}: {row['errors']:,} requests have failed"
                             for row in medians(rows[first:]) if row["errors"])
            for system in systems.values() if len(names) > 1 or options.table else ():
                with system.turn():
                    warnings += system.doubts()
    except (SystemExit, Failure, OSError) as error:
        # If a server ends unexpectedly, connecting to it or reading its /proc directory causes an OSError.
        failures.append(f"{name}: {error}")
        say(failures[-1])
    except Exception as error:
        # Any output of a program may be malformed. Its next answers cannot be trusted either, so the system ends here.
        traceback.print_exc()
        failures.append(f"{name}: unexpected output of a server or its load generator: {error!r}")
        say(failures[-1])
    finally:
        # Otherwise the kernel would write this system's data while the next one is measured.
        os.sync()
    return failures


def medians(rounds):
    """Returns one row for each system and load: the medians of all rounds, the range of their rates, and the sum of their errors."""
    grouped = {}
    for row in rounds:
        grouped.setdefault(tuple(row[key] for key in WORKLOAD), []).append(row)
    return [{**{key: value if key in WORKLOAD or value is None else statistics.median(row[key] for row in rows)
                for key, value in rows[0].items()}, "errors": sum(row["errors"] for row in rows),
             "qps_range": [end(row["qps"] for row in rows) for end in (min, max)]} for rows in grouped.values()]


def doubts(rows, options):
    """Returns warnings about conditions of --large that were not met."""
    short = {(row["system"], row["value_size"]): row["overwritten"] for row in rows
             if row["overwritten"] is not None and row["overwritten"] < STEADY_OVERWRITES}
    warnings = [f"{name} has overwritten its values of {size:,} bytes only {times:.1f} times, so its collection may not be "
                "steady, which flatters it. Raise --steady." for (name, size), times in short.items()]
    if options.uncapped:
        warnings.append(f"The memory was not limited, so the page cache may hold all data: {options.uncapped}.")
    return warnings


def groups_of(options):
    """Returns lists of the systems that are up together. The first of each is compared with the others."""
    groups = [[name, *[name + OTHER] * bool(options.other and "ringkv" in name)] for name in options.systems]
    # etcd holds elections after a pause, so it takes no turns.
    return [sum(groups, [])] if options.load or (options.table and "etcd" not in options.systems) else groups


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    numbers = lambda text: [int(word) for word in text.split(",")]
    parser.add_argument("--systems", type=lambda text: text.split(","), required=True)
    parser.add_argument("--sizes", type=numbers, required=True)
    parser.add_argument("--operations", type=lambda text: text.split(","), required=True)
    shapes = lambda text: [tuple(map(int, word.split("x"))) for word in text.split(",")]
    parser.add_argument("--loads", type=shapes, required=True)
    parser.add_argument("--keys", type=numbers, help="the numbers of keys of the large data sets, if those are to be measured")
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--warmup", type=float, help="the seconds before each measurement")
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--data", required=True, help="the directory for the data of the systems")
    parser.add_argument("--memory", type=lambda mib: int(mib) << 20, help="MiB for all servers of a system, with --keys")
    parser.add_argument("--server-memory", type=lambda mib: int(mib) << 20, help="MiB for each server, instead of --memory")
    parser.add_argument("--steady", type=float, help="the limit in seconds for reaching steady collection, with --keys")
    parser.add_argument("--json")
    parser.add_argument("--svg")
    for program in ("command", "ringkv", "other", "bench", "etcd", "valkey", "kvrocks", "baseline"):
        parser.add_argument(f"--{program}", default="")
    parser.add_argument("--table", choices=tables.TABLES)
    for name in ("runs", "table-keys", "table-clients"):
        parser.add_argument(f"--{name}", type=int)
    parser.add_argument("--time-max", type=float, default=0)
    parser.add_argument("--one-node", action="store_true")
    parser.add_argument("--precision", type=float)
    parser.add_argument("load", nargs="*", help="arguments of ringkv-bench")
    options = parser.parse_args()
    options.title = shlex.join(["ringkv-bench", *options.load])
    # The runs that write the keys and warm up need other values for these.
    parser = argparse.ArgumentParser("tools/compare --", allow_abbrev=False)
    for name, kind, default in (("seconds", float, None), ("warmup", float, None), ("clients", int, 16), ("pipeline", int, 16)):
        parser.add_argument(f"--{name}", type=kind, default=default)
    options, options.load = parser.parse_known_args(options.load, options)
    return options


def main():
    options = parse_arguments()
    end = time.monotonic() + options.time_max
    # SIGTERM also stops the servers, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    disk = disk_of(options.data)
    busy = busy_share()
    options.uncapped = memory.obstacle() if options.keys else None
    if options.uncapped:
        say(f"the memory will not be limited: {options.uncapped}")
    groups = groups_of(options)
    systems = {name: new_system(name, options) for names in groups for name in names}
    # Each round starts the sides in the other order, which also swaps their addresses.
    stages = [(pairs.in_turns(names, run), loads) for run in range(1, 2 if options.keys else options.rounds + 1)
              for names in groups for loads in stages_for(systems[names[0]], options)]
    if idle := [name for name in systems if not any(name in names for names, _ in stages)]:
        raise SystemExit(f"none of the --operations applies to {', '.join(idle)}; choose others, or other --systems")
    rounds, failures, warnings = [], [], []
    try:
        for index, (names, loads) in enumerate(stages):
            deadline = time.monotonic() + (end - time.monotonic()) / (len(stages) - index)
            failures += measure_group(names, loads, options, disk, rounds, warnings, deadline)
            if failures and options.load:
                break
    except KeyboardInterrupt:
        failures.append("interrupted; the remaining loads were not measured")
    rows, firsts = medians(rounds), {name: first for first, *others in groups for name in others}
    versions = {name: system.version() for name, system in systems.items()}
    for row in rows:
        row["version"] = versions[row["system"]]
        if first := firsts.get(row["system"]):
            row["comparison"] = comparison(rounds, row, systems[first], systems[row["system"]], options.command)
    if options.json:
        with open(options.json, "w", encoding="utf-8") as file:
            json.dump(rows, file, indent=1)
            file.write("\n")
    if options.svg and (drawn := [row for row in rows if row["system"] != DISK]):
        with open(options.svg, "w", encoding="utf-8") as file:
            file.write(chart.draw(drawn))
    limit = None
    if options.keys and not options.uncapped:
        limit = f"{options.memory >> 20:,} MiB" if options.memory else f"{options.server_memory >> 20:,} MiB per server"
    report = Report(rows, systems, failures + warnings + doubts(rows, options), busy, limit)
    report.print()
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
