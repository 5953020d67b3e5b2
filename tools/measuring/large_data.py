"""Measures three nodes with more data than their memory holds, for one build or for several side by side.

usage: tools/measure large-data [OPTION...] [NAME=PATH...]
  NAME=PATH        a build: ringkv, or its directory (default: target/release). Ratios are relative to the first build
  --rows A,B       the rows to measure (default: all)
  --runs N         measure each row N times, alternating between the builds, and report medians (default 1)
  --seconds L=S,.. the lengths below, in seconds; a number alone sets all of them
  --keys N         keys of the large data set (default 1000000); the other sizes follow from it
  --overwrites X   collection counts as steady after X times the live data (default 3), or the length `steady` (900)
  --key-size N     bytes of a key in read-capped (default 256); other keys have 16
  --set [NAME:]SECTION.KEY=VALUE   a value of the configuration in TOML, for all builds or for one; may be repeated
  --bench PATH     the load generator for all builds (default: the one in the last directory, or in target/release)

  row               length
  new               new=120       new keys in random order, on a new cluster in each run
  load-tenth                      writes a tenth of --keys
    memory          small=20      reads
    low             small=20      100 clients without pipelining: reads and writes, for half of the time each
  load-256                        writes 4 x --keys values of 256 bytes
    read-256        read=20       reads
    read-256-capped read=20       reads, with 16 MiB each of cache, write buffer and page cache
  load-long                       writes --keys long keys
    read-capped     read=20       reads, with the same caps
  load                            writes --keys keys
    read            read=20       reads
    overwrite       overwrite=60  overwrites, with steady collection
    mixed           mixed=600     half reads, half writes, with steady collection
    restart         restart=10    writes, kills all nodes with SIGKILL, and measures the time until they serve again
  load-single                     writes --keys keys to one node with one replica
    single          overwrite=60  steady overwrites

An indented row implies the load above it, which runs once per build. SIGSTOP holds a cluster while another one is measured;
docs/comparing.md describes the method and its ratios.
Reads first fill the caches for warm=30 seconds. Capping the page cache needs the right to create a cgroup.

The nodes have default settings, but a disk reserve of 256 MiB. The load is 16 clients with 32 requests in flight each, uniform
keys, and values of 4 KiB. CPU time and disk bytes are those of the whole machine, so run nothing else. The default sizes need
30 GB of disk per build; if the builds do not fit together, they run one after the other. Uses addresses in 127.0.8.0/24.
Exit 0 only if no request failed.
"""

import argparse
import os
import re

from measuring import command, data_sets, memory
from measuring.cluster import ENDLESS_S, Cluster, say
from measuring.machine import Machine
from measuring.pairs import in_turns
from measuring.side_by_side import Report, Rows, reported, served

ROWS = ("new", *(row for data in data_sets.DATA_SETS for row in data.rows))
SECONDS = {"new": 120, "warm": 30, "read": 20, "overwrite": 60, "steady": 900, "mixed": 600, "restart": 10, "small": 20}
# Among this many keys, a few million uniform draws hardly ever repeat one.
KEY_SPACE = 10**12
# The JSON file has these figures, but the table does not.
DETAILS = ("generator_cpu_us", "p50_ms", "node_disk_mb")


def new_key_rows(cluster: Cluster, seconds: float) -> Rows:
    yield "new", cluster.load("new", "write", KEY_SPACE, seconds).figures()


def measure(machine: Machine, options: argparse.Namespace, report: Report) -> None:
    for run in range(1, options.runs + 1) if "new" in options.rows else ():
        for build in in_turns(options.builds, run):
            cluster = data_sets.new_cluster(machine, options, build, report.logs(run, build, "new"))
            report.add(run, build, served(cluster, new_key_rows(cluster, options.seconds["new"])))
    for data in data_sets.DATA_SETS:
        if set(data.rows).intersection(options.rows):
            data_sets.measure(machine, options, report, data)


def settings_by_build(words: list[str], builds: list[str]) -> dict[str, dict[str, str]]:
    """Parses the options --set. Raises ValueError."""
    settings: dict[str, dict[str, str]] = {build: {} for build in builds}
    for word in words:
        found = re.fullmatch(r"(?:([\w.-]+):)?(\w+\.\w+)=(.+)", word)
        if not found or found[1] not in (None, *builds):
            raise ValueError(f"'{word}' is not SECTION.KEY=VALUE, or NAME:SECTION.KEY=VALUE with the name of a build")
        if found[2] == "storage.space_percent" and not found[3].isdigit():
            raise ValueError(f"'{word}' needs a number")
        for build in [found[1]] if found[1] else builds:
            settings[build][found[2]] = found[3]
    return settings


def parse_seconds(text: str) -> dict[str, float]:
    seconds: dict[str, float] = dict(SECONDS)
    for word in text.split(","):
        name, _, number = word.rpartition("=")
        if name not in ("", *SECONDS) or not re.fullmatch(r"\d+(\.\d+)?", number) or not 0.1 <= float(number) <= ENDLESS_S:
            raise argparse.ArgumentTypeError(f"'{word}' is not 0.1 to {ENDLESS_S} seconds for one of {','.join(SECONDS)}")
        seconds.update(dict.fromkeys([name] if name else SECONDS, float(number)))
    return seconds


def parse_options() -> argparse.Namespace:
    parser = command.Parser(__doc__, runs=1, keys=1_000_000, key_size=256)
    parser.set_defaults(bench=None)
    parser.add_argument("--rows", type=lambda text: text.split(","), default=list(ROWS))
    parser.add_argument("--seconds", type=parse_seconds, default=SECONDS)
    parser.add_argument("--overwrites", type=float, default=3)
    parser.add_argument("--set", action="append", default=[])
    parser.add_argument("builds", nargs="*")
    options = parser.parse_intermixed_args()
    if not set(options.rows) <= set(ROWS):
        parser.error(f"the rows are {','.join(ROWS)}")
    found = [re.fullmatch(r"([\w.-]+)=(.+)", word) for word in options.builds or [f"ringkv={options.ringkv}"]]
    paths = {build[1]: os.path.abspath(build[2]) for build in found if build}
    if len(paths) < len(found):
        parser.error("give each build as NAME=PATH, with a name of its own")
    options.builds = {build: f"{path}/ringkv" if os.path.isdir(path) else path for build, path in paths.items()}
    benches = [f"{path}/ringkv-bench" for path in paths.values() if os.path.isfile(f"{path}/ringkv-bench")]
    options.bench = options.bench or [os.environ["RINGKV_BENCH_BIN"], *benches][-1]
    try:
        options.set = settings_by_build(options.set, list(options.builds))
    except ValueError as error:
        parser.error(str(error))
    if options.keys < 25 or options.key_size < data_sets.KEY_BYTES or not options.overwrites >= 0:
        parser.error("--keys must be at least 25, --key-size at least 16, and --overwrites at least 0")
    parser.need_programs(options.bench, *options.builds.values())
    options.uncapped = memory.obstacle() if any(row.endswith("-capped") for row in options.rows) else None
    return options


def main() -> None:
    options = parse_options()
    warning = f"WARNING: the page cache is not capped, so the capped rows read keys from memory: {options.uncapped}"
    if options.uncapped:
        say(warning)
    report = reported(options, lambda machine, report: measure(machine, options, report))
    report.print(f"--keys {options.keys:,}", DETAILS)
    if options.uncapped:
        print(warning)
    report.exit()


if __name__ == "__main__":
    command.run(main)
