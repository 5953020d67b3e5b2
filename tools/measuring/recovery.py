"""Measures how long a node takes to catch up, and the repair of damage, and what the clients notice meanwhile.

usage: tools/measure recovery [OPTION...] [PART...]
  --keys N      keys, which are all written first (default 300000)    --value-bytes N  their size (default 4096)
  --shards N    shards of the cluster (default 16)    --host IP  the loopback address of the nodes
  --clients N   clients of the load (default 16)    --pipeline N  requests that each keeps in flight (default 32)
  --rate N      writes per second at half load (default: half of the measured rate of steady overwrites)
  --seconds N   that rate is measured for three times so long (default 10)
  --give-up N   the limit in seconds for a catch-up (default 900)

These parts share a cluster, and run in this order; all of them when none is named. A catch-up ends when node 3 has applied what
was committed a second earlier. They need `ss`.
  damage        300 bits flip in the value files and tables of all nodes, under checked load; two scrubs follow. Each key
                keeps its value on one node. The tables of shard 1 are damaged on all nodes.
  empty         node 3 comes back without its data, without load
  away          node 3 is down for --down N seconds (default 60), at half load
  long          the same, five times as long
  rebuild       like `empty`, at full load

  replicas      the shards of five filled nodes go from 1 to 3, 5 and 3 replicas under writes; then all keys are read

Prints a table, and writes recovery.json. Exit 0 only if every node recovered, and no request failed beyond the client's retries.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator

from measuring import command
from measuring.cluster import Setup, delete, page, wait
from measuring.machine import Machine
from measuring.recovery_checked import damage, replicas
from measuring.recovery_cluster import LOST, Cluster, Json, Load
from measuring.side_by_side import shown

# Seconds of the load that are kept out of the rate before: connections and caches warm up.
WARM_UP_S = 3


def catch_up(options: argparse.Namespace, cluster: Cluster) -> Json:
    """Starts node 3, and waits until it has caught up."""
    earlier, begun = len(cluster.snapshots(LOST)), time.monotonic()
    cluster.respawn(LOST)
    ready_s, caught_up_s = None, None
    while caught_up_s is None and time.monotonic() - begun < options.give_up:
        # The highest index of each shard comes last.
        due = dict(sorted((it["shard"], it["committed"]) for it in cluster.replicas(1) + cluster.replicas(2)))
        time.sleep(1)
        cluster.check_nodes()
        if ready_s is None and page(cluster.address(LOST, "http"), "/ready"):
            ready_s = time.monotonic() - begun
        applied = {it["shard"]: it["applied"] for it in cluster.replicas(LOST)}
        if due and all(applied.get(shard, -1) >= index for shard, index in due.items()):
            caught_up_s = time.monotonic() - begun
    snapshots = cluster.snapshots(LOST)[earlier:]
    received = cluster.peer_bytes(LOST) + sum(snapshots)
    return {
        "seconds_to_caught_up": caught_up_s,
        "ready_earlier_at_second": ready_s if ready_s and ready_s + 1 < (caught_up_s or options.give_up) else None,
        "snapshots": len(snapshots),
        "received_bytes": received,
        "received_bytes_per_s": received / (caught_up_s or options.give_up),
    }


def half_load(options: argparse.Namespace, cluster: Cluster) -> list[str]:
    """Returns the options of the load generator for half of the rate of steady overwrites, which is measured once."""
    if not options.rate:
        def full_rate(seconds: int, warmup: int) -> float:
            load = cluster.load("full", "write", options.keys, seconds, value_bytes=options.value_bytes,
                                clients=options.clients, pipeline=options.pipeline, warmup=warmup)
            return float(load.report["qps"])

        # The collector begins when the garbage is about as large as the data. Only random overwrites leave it values to move.
        filling_s = round(1.5 * options.keys / full_rate(options.seconds, WARM_UP_S))
        options.rate = round(full_rate(3 * options.seconds, filling_s) / 2)
    return ["--rate", str(options.rate)]


def away(options: argparse.Namespace, cluster: Cluster, times: int = 1) -> Json:
    down_s = times * options.down
    load = Load(options, cluster, f"away-{down_s}", *half_load(options, cluster))
    time.sleep(WARM_UP_S)
    lost_at = load.now()
    cluster.end(LOST, signal.SIGKILL)
    time.sleep(down_s)
    back_at = load.now()
    figures = catch_up(options, cluster)
    seconds = load.now() - back_at
    figures |= load.figures(back_at)
    missed = load.rate(lost_at, back_at) * down_s * options.value_bytes
    sent = figures["received_bytes"] - figures["requests_per_s_meanwhile"] * seconds * options.value_bytes
    least = min(missed, options.keys * options.value_bytes)
    return {"missed_bytes": missed, "sent_per_missed_or_stored": sent / least, **figures}


def empty(options: argparse.Namespace, cluster: Cluster) -> Json:
    cluster.end(LOST, signal.SIGKILL)
    delete(cluster.machine, cluster.path(LOST, "data"))
    return catch_up(options, cluster)


def rebuild(options: argparse.Namespace, cluster: Cluster) -> Json:
    cluster.end(LOST, signal.SIGKILL)
    delete(cluster.machine, cluster.path(LOST, "data"))
    load = Load(options, cluster, "rebuild")
    time.sleep(WARM_UP_S)
    return catch_up(options, cluster) | load.figures(WARM_UP_S)


def long(options: argparse.Namespace, cluster: Cluster) -> Json:
    return away(options, cluster, 5)


# These share a cluster, in this order. The first needs values that only the filling has written.
SHARED: dict[str, Callable[[argparse.Namespace, Cluster], Json]] = {
    "damage": damage, "empty": empty, "away": away, "long": long, "rebuild": rebuild}


def run(options: argparse.Namespace, parts: list[str]) -> Iterator[tuple[str, Json]]:
    """Runs parts in one cluster."""
    logs = os.path.join(options.out, parts[0])
    shutil.rmtree(logs, ignore_errors=True)
    nodes, copies = (5, 1) if parts == ["replicas"] else (3, 3)
    setup = Setup(nodes=nodes, replicas=copies, shards=options.shards, host=options.host)
    cluster = Cluster(Machine(options.out), options.ringkv, options.bench, logs, setup)
    with cluster.running(settled=False):
        cluster.fill(options.keys, options.value_bytes, "--verify")
        for part in parts:
            figures = SHARED.get(part, replicas)(options, cluster)
            yield part, figures
            if has_given_up(figures):
                return
            # The next part needs three voters.
            if part != parts[-1]:
                wait("three voters", lambda: (shards := cluster.shards()) and all(map(is_whole, shards)))


def has_given_up(figures: Json) -> bool:
    return figures.get("seconds_to_caught_up", 0) is None


def is_whole(group: Json) -> bool:
    return not group["joint"] and all(member["role"] == "voter" for member in group["members"])


def main() -> None:
    parser = command.Parser(__doc__, seconds=10, keys=300_000, clients=16, pipeline=32, value_bytes=4096, shards=16, down=60,
                            rate=0, give_up=900)
    parser.add_argument("--host", default=Setup.host)
    parser.add_parts(*SHARED, "replicas")
    options = parser.options()
    report = {}
    for group in (["replicas"], list(SHARED)):
        parts = [part for part in group if part in (options.parts or SHARED)]
        for part, figures in run(options, parts) if parts else ():
            report[part] = figures
            print(part)
            for name, value in figures.items():
                print(f"  {name.replace('_', ' '):<32}{'-' if value is None else shown(value):>16}", flush=True)
            with open(os.path.join(options.out, "recovery.json"), "w", encoding="utf-8") as file:
                json.dump(report, file, indent=2)
                file.write("\n")
    if any(map(has_given_up, report.values())):
        sys.exit("recovery: node 3 has not caught up")
    for name in ("failed_requests", "failed_probes", "missing_repairs", "found_by_second_scrub"):
        if count := sum(result.get(name, 0) for result in report.values()):
            sys.exit(f"recovery: {name.replace('_', ' ')}: {count}")


if __name__ == "__main__":
    command.run(main)
