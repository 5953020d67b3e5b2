"""Loses nodes of a cluster on this machine and measures what that costs; called by tools/recovery."""

import argparse
import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import large_data_cluster
from large_data_cluster import Failure, Setup, page
from machine import Machine, bytes_below
from recovery_checked import damage, replicas
from recovery_cluster import LOST, Cluster, Json, Load, wait

# Seconds of the load that are kept out of the rate before: connections and caches warm up.
WARM_UP_S = 3
# Seconds of the load after the recovery, so that its end does not fall into the time measured.
AFTER_S = 3
# The rows of `table`: the options that differ, and the parts.
TABLE: list[tuple[dict[str, int], list[str]]] = [
    ({"keys": 1_000_000}, ["damage", "empty", "away", "long", "refill", "rebuild"]),
    ({"keys": 200_000}, ["away"]),
    ({"keys": 2_000_000}, ["away"]),
    ({"keys": 1_000_000, "shards": 1}, ["rebuild"]),
    ({"keys": 1_000_000, "value_bytes": 256}, ["rebuild"]),
    ({"keys": 1_000_000}, ["replicas"]),
]


def is_back(group: Json) -> bool:
    """Whether the node that was lost votes again under a new name, and lacks hardly anything."""
    own = [member for member in group["members"] if member["node"] == LOST]
    return not group["joint"] and len(own) == 1 and own[0]["role"] == "voter" and own[0]["raft_id"] != str(LOST)


def wipe(options: argparse.Namespace, cluster: Cluster) -> Json:
    load = Load(options, cluster, "wipe")
    time.sleep(options.seconds)
    lost_at = load.now()
    cluster.lose()
    shutil.rmtree(cluster.path(LOST, "data"))
    cluster.bring_back()
    wait("node 3 to be back", lambda: (groups := cluster.groups()) and all(map(is_back, groups)))
    back_at = load.now()
    time.sleep(AFTER_S)
    load.end()
    received = cluster.snapshots(LOST)
    before, during = load.rate(WARM_UP_S, lost_at), load.rate(lost_at, back_at)
    return {
        "writes_per_s_before": before,
        "writes_per_s_while_recovering": during,
        "ratio": during / before,
        "seconds": back_at - lost_at,
        "snapshots": len(received),
        "snapshot_bytes": sum(received),
        "requests": load.report["requests"],
        "failed_requests": load.report["errors"],
    }


def replace(options: argparse.Namespace, cluster: Cluster) -> Json:
    load = Load(options, cluster, "replace")
    time.sleep(options.seconds)
    begun_at = load.now()
    is_there = {group["shard"]: any(member["node"] == LOST for member in group["members"]) for group in cluster.groups()}
    moved = sum(is_there.values())
    # The other shards are pinned first: the cluster would move them to the node that has become free.
    for shard in sorted(is_there, key=lambda shard: is_there[shard]):
        cluster.admin("move", str(shard), ",".join(str(node) for node in range(1, 5) if node != LOST))
    wait("node 3 to have no replicas", lambda: not cluster.shards_of(LOST))
    ended_at = load.now()
    cluster.lose()
    time.sleep(AFTER_S)
    load.end()
    before, during = load.rate(WARM_UP_S, begun_at), load.rate(begun_at, ended_at)
    return {
        "writes_per_s_before": before,
        "writes_per_s_while_replacing": during,
        "ratio": during / before,
        "seconds": ended_at - begun_at,
        "shards_moved": moved,
        "requests": load.report["requests"],
        "failed_requests": load.report["errors"],
    }


def restart(options: argparse.Namespace, cluster: Cluster) -> Json:
    load = Load(options, cluster, "restart")
    time.sleep(options.seconds)
    load.end()
    wait("node 3 to tell of itself", lambda: cluster.shards_of(LOST))
    shards = cluster.shards_of(LOST)
    unflushed = sum(shard["last_index"] - shard["applied_durable"] for shard in shards)
    data = bytes_below(cluster.path(LOST, "data"))
    log = sum(bytes_below(os.path.join(folder, "wal")) for folder, _, _ in os.walk(cluster.path(LOST, "data")))
    cluster.lose()
    before = len(Path(cluster.log(LOST)).read_text())
    begun = time.monotonic()
    cluster.bring_back()
    goal = {shard["shard"]: shard["last_index"] for shard in shards}

    def caught_up() -> bool:
        now = {shard["shard"]: shard["applied"] for shard in cluster.shards_of(LOST)}
        return all(now.get(shard, 0) >= index for shard, index in goal.items())

    wait("node 3 to catch up", caught_up)
    caught_up_s = time.monotonic() - begun
    told = re.search(r"serving .*?seconds=([0-9.]+)", Path(cluster.log(LOST)).read_text()[before:])
    return {
        "writes": load.report["requests"] - load.report["errors"],
        "failed_requests": load.report["errors"],
        "data_bytes": data - log,
        "log_bytes": log,
        "entries_since_the_last_flush": unflushed,
        "bytes_since_the_last_flush": unflushed * options.value_bytes,
        "seconds_to_serving": float(told.group(1)) if told else None,
        "seconds_to_caught_up": caught_up_s,
    }


def catch_up(options: argparse.Namespace, cluster: Cluster) -> Json:
    """Starts node 3, and waits until it has caught up."""
    earlier, begun = len(cluster.snapshots(LOST)), time.monotonic()
    cluster.bring_back()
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
    cluster.lose()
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
    cluster.lose()
    large_data_cluster.delete(cluster.machine, cluster.path(LOST, "data"))
    return catch_up(options, cluster)


def rebuild(options: argparse.Namespace, cluster: Cluster, *more: str) -> Json:
    cluster.lose()
    large_data_cluster.delete(cluster.machine, cluster.path(LOST, "data"))
    load = Load(options, cluster, "refill" if more else "rebuild", *more)
    time.sleep(WARM_UP_S)
    return catch_up(options, cluster) | load.figures(WARM_UP_S)


def long(options: argparse.Namespace, cluster: Cluster) -> Json:
    return away(options, cluster, 5)


def refill(options: argparse.Namespace, cluster: Cluster) -> Json:
    return rebuild(options, cluster, *half_load(options, cluster))


Parts = dict[str, Callable[[argparse.Namespace, Cluster], Json]]
# Each of these has its own cluster.
ALONE: Parts = {"wipe": wipe, "replace": replace, "restart": restart, "replicas": replicas}
# These share one, in this order. The first needs values that only the filling has written.
SHARED: Parts = {"damage": damage, "empty": empty, "away": away, "long": long, "refill": refill, "rebuild": rebuild}


def run(options: argparse.Namespace, parts: list[str], name: str) -> Iterator[tuple[str, Json]]:
    """Runs parts in one cluster."""
    logs = os.path.join(options.out, name)
    shutil.rmtree(logs, ignore_errors=True)
    nodes, copies = {"replace": (4, 3), "replicas": (5, 1)}.get(parts[0], (3, 3))
    setup = Setup(nodes=nodes, replicas=copies, shards=options.shards, host=options.host)
    cluster = Cluster(Machine(options.out), options.ringkv, options.bench, logs, setup)
    with cluster.running(settled=False):
        if parts[0] in (*SHARED, "replicas"):
            cluster.write_all("fill", options, "--verify")
        for part in parts:
            figures = (ALONE | SHARED)[part](options, cluster)
            yield part, figures
            if has_given_up(figures):
                return
            # The next part needs three voters.
            if part != parts[-1]:
                wait("three voters", lambda: (groups := cluster.groups()) and all(map(is_whole, groups)))


def has_given_up(figures: Json) -> bool:
    return figures.get("seconds_to_caught_up", 0) is None


def is_whole(group: Json) -> bool:
    return not group["joint"] and all(member["role"] == "voter" for member in group["members"])


def shown(name: str, value: float | None) -> str:
    if value is None:
        return "-"
    if name.endswith("bytes") or "bytes_" in name:
        return f"{value / 1e6:,.1f} MB"
    if isinstance(value, float):
        return f"{value:,.2f}" if value < 100 else f"{value:,.0f}"
    return f"{value:,}"


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("ringkv", "bench", "out"):
        parser.add_argument(f"--{name}", required=True)
    for name in ("seconds", "keys", "clients", "pipeline"):
        parser.add_argument(f"--{name}", type=int, required=True)
    for name, default in (("value-bytes", 4096), ("shards", 16), ("down", 60), ("rate", 0), ("give-up", 900)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--host", default=Setup.host)
    parser.add_argument("parts", nargs="+")
    options = parser.parse_args()
    # Lets the cluster stop its nodes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    groups = [[part] for part in options.parts if part in ALONE] + [[part for part in SHARED if part in options.parts]]
    rows: list[tuple[dict[str, int], list[str]]] = [({}, parts) for parts in groups if parts]
    report = {}
    for changes, parts in rows + (TABLE if "table" in options.parts else []):
        row = argparse.Namespace(**vars(options) | changes)
        for part, figures in run(row, parts, "-".join([parts[0], *map(str, changes.values())])):
            # Rows are compared at the same rate.
            options.rate = row.rate
            title = ", ".join([part, *(f"{name.replace('_', ' ')} {value:,}" for name, value in changes.items())])
            report[title] = figures
            print(title)
            for name, value in figures.items():
                print(f"  {name.replace('_', ' '):<32}{shown(name, value):>16}", flush=True)
            with open(os.path.join(options.out, "recovery.json"), "w", encoding="utf-8") as file:
                json.dump(report, file, indent=2)
                file.write("\n")
    if any(map(has_given_up, report.values())):
        sys.exit("recovery: node 3 has not caught up")
    for name in ("failed_requests", "failed_probes", "missing_repairs", "found_by_second_scrub"):
        if count := sum(result.get(name, 0) for result in report.values()):
            sys.exit(f"recovery: {name.replace('_', ' ')}: {count}")


if __name__ == "__main__":
    try:
        main()
    except (Failure, LookupError) as error:
        sys.exit(f"recovery: {error}")
