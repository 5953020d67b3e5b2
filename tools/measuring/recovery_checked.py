"""The parts of tools/measure recovery whose load checks the values: flipped bits, and changes of the number of replicas."""

import argparse
import contextlib
import os
import random
import time
from concurrent import futures
from pathlib import Path

from measuring.cluster import ENDLESS_S, Failure, page, wait
from measuring.recovery_cluster import Cluster, Json, Load

# Bits per node, by the kind of file. One more is in a table of shard 1, so that no replica of it can send a snapshot.
FLIPS = {"val": 98, "sst": 1}
ATTEMPTS_MAX = 10_000
# The beginning of a value that was written with --verify. The number of its key follows (bench/src/values.rs).
STAMP = b"\0ringkv\1"
# Requests per second. The scrubs and the copies need most of the disk.
RATE = "4000"


def flip(path: Path, node: int, value_bytes: int) -> bool:
    """Flips a random bit of a file, unless this node keeps the intact copy of that value."""
    with open(path, "r+b", buffering=0) as file:
        size, is_table = os.fstat(file.fileno()).st_size, path.suffix == ".sst"
        # Each node has its own third of a table, so that the nodes lose different keys.
        offset = random.randrange(size * (node - 1) // 3, size * node // 3) if is_table else random.randrange(size)
        start = max(offset + 1 - value_bytes, 0)
        before = os.pread(file.fileno(), offset + 1 - start, start)
        key = before.partition(STAMP)[2][:8]
        if not is_table and (len(key) < 8 or int.from_bytes(key, "little") % 3 == node - 1):
            return False
        os.pwrite(file.fileno(), bytes([before[-1] ^ 1 << random.randrange(8)]), offset)
        os.fsync(file.fileno())
        return True


def flip_all(data: Path, node: int, value_bytes: int) -> None:
    """Damages a running node. Value files that still belong to the log are left out."""
    in_log = {entry.inode() for log in data.glob("core-*/wal") for entry in os.scandir(log)}
    for kind, left in FLIPS.items():
        paths = list(data.glob(f"core-*/shard-*/store/**/*.{kind}"))
        for _ in range(ATTEMPTS_MAX if paths else 0):
            # The node may have deleted the file.
            with contextlib.suppress(FileNotFoundError):
                if left and (status := (path := random.choice(paths)).stat()).st_size and status.st_ino not in in_log:
                    left -= flip(path, node, value_bytes)
        if left:
            raise Failure(f"node {node} has too few .{kind} files; use more --keys")
    for _ in range(ATTEMPTS_MAX):
        with contextlib.suppress(FileNotFoundError):
            tables = [*data.glob("core-*/shard-1/store/db-*/*.sst"), *data.glob("core-*/shard-1-*/store/db-*/*.sst")]
            if tables and flip(max(tables, key=lambda it: it.stat().st_size), node, value_bytes):
                return
    raise Failure(f"node {node} has no table of shard 1")


def totals(cluster: Cluster) -> tuple[int, int]:
    """Returns the repaired values and the received snapshots of all nodes."""
    repaired = cluster.metric("repaired_values_total")
    if len(repaired) != len(cluster.ids):
        raise Failure(f"a node does not report its repairs; see {cluster.logs}")
    return int(sum(repaired)), sum(len(cluster.snapshots(node)) for node in cluster.ids)


def scrub(cluster: Cluster) -> None:
    """Verifies all replicas, and waits for the repairs."""
    result = cluster.ask("admin", "scrub", "--wait", "--timeout", "60")
    cluster.check_nodes()
    if not result:
        raise Failure(f"`ringkv admin scrub` has failed; see {cluster.logs}")
    # The command does not wait for long snapshots.
    wait("the repairs", lambda: all((own := cluster.replicas(node)) and not any(it["damaged"] for it in own)
                                    for node in cluster.ids))


def read_all(options: argparse.Namespace, cluster: Cluster, name: str, keys: int, *more: str) -> int:
    """Returns the number of keys that are missing or wrong."""
    reads = cluster.load(name, "read", keys, ENDLESS_S, "--verify", "--distribution", "sequential", *more,
                         value_bytes=options.value_bytes, until=lambda reads: reads.completed >= keys)
    return int(reads.report["errors"])


def damage(options: argparse.Namespace, cluster: Cluster) -> Json:
    def traffic() -> int:
        return sum(map(cluster.peer_bytes, cluster.ids))

    earlier_bytes, earlier = traffic(), totals(cluster)
    load = Load(options, cluster, "damage", "--verify", "--no-load", "--rate", RATE, "--read-ratio", "0.9", op="mixed")
    for node in cluster.ids:
        flip_all(Path(cluster.path(node, "data")), node, options.value_bytes)
    time.sleep(options.seconds)
    scrub(cluster)
    first_s, first_bytes, first = load.now(), traffic(), totals(cluster)
    scrub(cluster)
    second_s, second_bytes, second = load.now() - first_s, traffic() - first_bytes, totals(cluster)
    figures = load.figures(0)
    # The second scrub shows what the load and the heartbeats send without repairs.
    repair_bytes = first_bytes - earlier_bytes - second_bytes * first_s / second_s
    figures["failed_requests"] += read_all(options, cluster, "repaired", options.keys)
    repaired, snapshots = first[0] - earlier[0], first[1] - earlier[1]
    # The load overwrites some damaged values, and snapshots replace others. Half of the rest must have been found.
    least = int(3 * FLIPS["val"] * (1 - snapshots / (3 * options.shards)) / 2)
    return {
        "flipped_bits_in_values": 3 * FLIPS["val"],
        "flipped_bits_in_tables": 3 * (FLIPS["sst"] + 1),
        "repaired_values": repaired,
        "missing_repairs": max(least - repaired, 0),
        "snapshots": snapshots,
        "kb_sent_per_repaired_value": repair_bytes / 1e3 / max(repaired, 1),
        "seconds_to_repaired": first_s,
        "seconds_of_second_scrub": second_s,
        "found_by_second_scrub": sum(second) - sum(first),
        **figures,
    }


def replicas(options: argparse.Namespace, cluster: Cluster) -> Json:
    # Each write has a new key, so a lost one shows as a missing key.
    new_keys = ["--verify", "--namespace", "16", "--distribution", "sequential"]
    load = Load(argparse.Namespace(**vars(options) | {"keys": 10**9}), cluster, "replicas", *new_keys, "--rate", "1000")
    figures: Json = {"failed_probes": 0}
    for before, count in ((1, 3), (3, 5), (5, 3)):
        begun = load.now()
        with futures.ThreadPoolExecutor() as threads:
            change = threads.submit(cluster.admin, "replicas", str(count), "--yes")
            while futures.wait([change], timeout=0.5).not_done:
                figures["failed_probes"] += sum(not page(cluster.address(node, "http"), "/ready") for node in cluster.ids)
            change.result()
        figures[f"seconds_from_{before}_to_{count}"] = load.now() - begun
    figures |= load.figures(0)
    figures["failed_requests"] += read_all(options, cluster, "new", load.report["requests"], "--namespace", "16")
    figures["failed_requests"] += read_all(options, cluster, "old", options.keys)
    return figures
