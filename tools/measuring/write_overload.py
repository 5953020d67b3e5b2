"""Measures writes of 4 KiB under overload, relative to those of 16 clients with 32 requests in flight each.

usage: tools/measure write-overload [--rounds N] [--seconds N] [--percent N] [PART...]
  --rounds N    measure N times, and print medians (default 3)
  --seconds N   length of a measurement (default 10)
  --percent N   speed of the slow disk, in percent of the rate at which the node wrote its log before (default 10)

  overload   triple-clients uses 48 clients. triple-rate sends requests at three times the normal throughput
  slow-disk  a cgroup limits the writes of node 3. The first second is not counted. Needs root
  (both when none is named)
"""

import argparse
import contextlib
import os
import statistics
from collections.abc import Iterator
from pathlib import Path

from measuring import command
from measuring.cluster import Cluster, Failure, say
from measuring.memory import CGROUPS

KEYS = 100_000
# A value with its key and its header in the log.
ENTRY_BYTES = 4200


@contextlib.contextmanager
def slow_disk(cluster: Cluster, bytes_per_s: int) -> Iterator[None]:
    """Moves the last node into a cgroup that limits its writes. Ends the nodes, because only an empty group can be removed."""
    block = Path(f"/sys/dev/block/{os.major(cluster.machine.device)}:{os.minor(cluster.machine.device)}").resolve()
    device = ((block.parent if (block / "partition").exists() else block) / "dev").read_text().strip()
    is_first_version = (CGROUPS / "blkio").is_dir()
    if not is_first_version and "io" not in (CGROUPS / "cgroup.subtree_control").read_text().split():
        raise Failure(f"the cgroup controller for disks is off; write +io to {CGROUPS}/cgroup.subtree_control")
    group = (CGROUPS / "blkio" if is_first_version else CGROUPS) / f"ringkv-{os.getpid()}"
    limit, key, none = ("blkio.throttle.write_bps_device", "", "0") if is_first_version else ("io.max", "wbps=", "max")
    with contextlib.ExitStack() as undo:
        group.mkdir()
        undo.callback(group.rmdir)
        undo.callback(cluster.kill)
        (group / "cgroup.procs").write_text(str(cluster.nodes[-1].pid))
        (group / limit).write_text(f"{device} {key}{bytes_per_s}")
        undo.callback((group / limit).write_text, f"{device} {key}{none}")
        yield


def ratios(cluster: Cluster, options: argparse.Namespace) -> Iterator[tuple[str, float]]:
    def rate(name: str, *more: str, clients: int = 16, pipeline: int = 32, warmup: int = 1) -> float:
        load = cluster.load(name, "write", KEYS, options.seconds, *more, clients=clients, pipeline=pipeline, warmup=warmup)
        say(f"{name}: {load.report['qps']:.0f}/s, failed requests: {load.report['errors']}")
        return float(load.report["qps"])

    # The first writes are faster, because nothing is flushed yet.
    rate("first")
    if not (normal := int(rate("normal"))):
        raise Failure(f"no write has succeeded; see {cluster.logs}")
    if "overload" in options.parts:
        yield "triple-clients", rate("triple-clients", clients=48) / normal
        yield "triple-rate", rate("triple-rate", "--rate", str(3 * normal), clients=48, pipeline=256, warmup=0) / normal
    if "slow-disk" in options.parts:
        with slow_disk(cluster, normal * ENTRY_BYTES * options.percent // 100):
            yield "slow-disk", rate("slow-disk") / normal


def main() -> None:
    parser = command.Parser(__doc__, rounds=3, seconds=10, percent=10)
    parser.add_parts("overload", "slow-disk")
    options = parser.options()
    options.parts = options.parts or ["overload", "slow-disk"]
    if "slow-disk" in options.parts and os.geteuid() != 0:
        parser.error("only root can slow a disk down; use sudo, or name the part `overload`")
    results: dict[str, list[float]] = {}
    # A new cluster for each round, because node 3 is far behind afterwards.
    for _ in range(options.rounds):
        with (cluster := command.new_cluster(options)).running():
            for name, ratio in ratios(cluster, options):
                results.setdefault(name, []).append(ratio)
    for name, runs in results.items():
        print(f"{name:15} {statistics.median(runs):.2f} of the normal throughput (from {min(runs):.2f} to {max(runs):.2f})")


if __name__ == "__main__":
    command.run(main)
