"""Loses nodes of a cluster on this machine and measures what that costs; called by tools/recovery."""

import argparse
import atexit
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import large_data_cluster
from large_data_cluster import ENDLESS_S, Failure, Setup, page
from machine import Machine, bytes_below

LOST = 3
GIVE_UP_S = 300
# Seconds of the load that are kept out of the rate before: connections and caches warm up.
WARM_UP_S = 3
# Seconds of the load after the recovery, so that its end does not fall into the time measured.
AFTER_S = 3
# A catch-up is given up after this time.
CATCH_UP_S_MAX = 900
# The rows of `table`: the options that differ, and the parts.
TABLE: list[tuple[dict[str, int], list[str]]] = [
    ({"keys": 1_000_000}, ["empty", "away", "rebuild"]),
    ({"keys": 1_000_000, "down": 300}, ["away"]),
    ({"keys": 200_000}, ["away"]),
    ({"keys": 2_000_000}, ["away"]),
    ({"keys": 1_000_000, "shards": 1}, ["rebuild"]),
    ({"keys": 1_000_000, "value_bytes": 256}, ["rebuild"]),
]

Json = dict[str, Any]


class Cluster(large_data_cluster.Cluster):
    def lose(self) -> None:
        self.nodes[LOST - 1].kill()
        self.nodes[LOST - 1].wait()

    def bring_back(self) -> None:
        self.nodes[LOST - 1] = self.spawn(LOST)

    def ask(self, *words: str) -> Any:
        line = [self.ringkv, *words, "--endpoints", self.endpoints, "--output", "json"]
        return json.loads(subprocess.run(line, capture_output=True, text=True, check=False).stdout or "null")

    def groups(self) -> list[Json]:
        """All shards as their leaders see them; none while a shard has no leader."""
        groups = self.ask("admin", "describe", "--timeout", "5") or []
        return [] if any("error" in group for group in groups) else groups

    def shards_of(self, node: int) -> list[Json]:
        """The replicas a node says it has."""
        found = [entry for entry in self.ask("status")["nodes"] if entry["id"] == node and entry["up"]]
        return [shard for entry in found for core in entry["status"]["cores"] for shard in core["shards"]]

    def replicas(self, node: int) -> list[Json]:
        status = json.loads(page(self.address(node, "http"), "/status") or "{}")
        return [shard for core in status.get("cores", []) for shard in core["shards"]]

    def peer_bytes(self) -> int:
        """The bytes that node 3 has received on its open connections to other nodes."""
        ports = ["{}:{}".format(*self.address(node, "peer")) for node in self.ids]
        lines = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout.splitlines()
        own = [line for line in lines if f"pid={self.nodes[LOST - 1].pid}," in line and set(ports) & set(line.split())]
        return sum(int(size) for line in own for size in re.findall(r"bytes_received:(\d+)", line))

    def admin(self, *words: str) -> None:
        """Repeats a change while it is refused, and waits until it is complete."""
        line = [self.ringkv, "admin", *words, "--wait", "--timeout", "120", "--endpoints", self.endpoints]
        wait(" ".join(words), lambda: subprocess.run(line, stdout=subprocess.DEVNULL, check=False).returncode == 0)


class Load:
    """Writes in the background."""

    def __init__(self, options: argparse.Namespace, cluster: Cluster, name: str, *more: str) -> None:
        self.json = os.path.join(options.out, f"{name}.json")
        words = [options.bench, "write", "--endpoints", cluster.endpoints, "--value-size", str(options.value_bytes)]
        words += ["--clients", str(options.clients), "--pipeline", str(options.pipeline), "--keys", str(options.keys)]
        words += ["--seconds", "3600", "--timeout-ms", "20000", "--json", self.json, "--warmup", "0", *more]
        with open(os.path.join(options.out, f"{name}.txt"), "w", encoding="utf-8") as text:
            self.process = subprocess.Popen(words, stdout=text, stderr=text)
        self.started = time.monotonic()
        # Whatever happens, it does not outlive this script.
        atexit.register(self.process.kill)

    def now(self) -> float:
        return time.monotonic() - self.started

    def end(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()
        with open(self.json, encoding="utf-8") as file:
            self.report: Json = json.load(file)

    def rate(self, begin: float, end: float) -> float:
        """Writes per second over the whole seconds between."""
        rows = [row for row in self.report["series"] if row["second"] >= begin and row["second"] + 1 <= end]
        rows = rows or [row for row in self.report["series"] if row["second"] <= begin < row["second"] + 1]
        return float(sum(row["requests"] - row["errors"] for row in rows)) / max(len(rows), 1)


def wait(what: str, look: Callable[[], object]) -> None:
    deadline = time.monotonic() + GIVE_UP_S
    while not look():
        if time.monotonic() > deadline:
            sys.exit(f"recovery: waited {GIVE_UP_S} s for {what}")
        time.sleep(0.1)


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
    received = [int(size) for size in re.findall(r"received a snapshot.*? bytes=(\d+)", Path(cluster.log(LOST)).read_text())]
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


def catch_up(cluster: Cluster) -> Json:
    """Starts node 3, and waits until it has caught up."""
    logged, begun = len(Path(cluster.log(LOST)).read_text()), time.monotonic()
    cluster.bring_back()
    ready_s, caught_up_s = None, None
    while caught_up_s is None and time.monotonic() - begun < CATCH_UP_S_MAX:
        # The highest index of each shard comes last.
        due = dict(sorted((it["shard"], it["committed"]) for it in cluster.replicas(1) + cluster.replicas(2)))
        time.sleep(1)
        cluster.check_nodes()
        if ready_s is None and page(cluster.address(LOST, "http"), "/ready"):
            ready_s = time.monotonic() - begun
        applied = {it["shard"]: it["applied"] for it in cluster.replicas(LOST)}
        if due and all(applied.get(shard, -1) >= index for shard, index in due.items()):
            caught_up_s = time.monotonic() - begun
    log = Path(cluster.log(LOST)).read_text()[logged:]
    snapshots = [int(size) for size in re.findall(r"received a snapshot.*? bytes=(\d+)", log)]
    received = cluster.peer_bytes() + sum(snapshots)
    return {
        "seconds_to_caught_up": caught_up_s,
        "ready_earlier_at_second": ready_s if ready_s and ready_s + 1 < (caught_up_s or CATCH_UP_S_MAX) else None,
        "snapshots": len(snapshots),
        "received_bytes": received,
        "received_bytes_per_s": received / (caught_up_s or CATCH_UP_S_MAX),
        "failed_requests": 0,
    }


def of_clients(load: Load, begin: float) -> Json:
    """Ends a load, and returns what its clients have seen; their rate from this time on."""
    end = load.now()
    load.end()
    return {
        "writes_per_s_meanwhile": load.rate(begin, end),
        "p99_ms": load.report["latency_us"]["p99"] / 1e3,
        "failed_requests": load.report["errors"],
    }


def away(options: argparse.Namespace, cluster: Cluster) -> Json:
    rate = options.rate
    if not rate:
        load = Load(options, cluster, "full")
        time.sleep(options.seconds)
        load.end()
        rate = round(load.rate(options.seconds / 2, options.seconds) / 2)
    load = Load(options, cluster, "away", "--rate", str(rate))
    time.sleep(WARM_UP_S)
    lost_at = load.now()
    cluster.lose()
    time.sleep(options.down)
    back_at = load.now()
    figures = catch_up(cluster)
    seconds = load.now() - back_at
    figures |= of_clients(load, back_at)
    missed = load.rate(lost_at, back_at) * options.down * options.value_bytes
    sent = figures["received_bytes"] - figures["writes_per_s_meanwhile"] * seconds * options.value_bytes
    least = min(missed, options.keys * options.value_bytes)
    return {"writes_per_s_offered": rate, "missed_bytes": missed, "sent_per_missed_or_stored": sent / least, **figures}


def empty(_: argparse.Namespace, cluster: Cluster) -> Json:
    cluster.lose()
    large_data_cluster.delete(cluster.machine, cluster.path(LOST, "data"))
    return catch_up(cluster)


def rebuild(options: argparse.Namespace, cluster: Cluster) -> Json:
    cluster.lose()
    large_data_cluster.delete(cluster.machine, cluster.path(LOST, "data"))
    load = Load(options, cluster, "rebuild")
    time.sleep(WARM_UP_S)
    return catch_up(cluster) | of_clients(load, WARM_UP_S)


FRESH = {"wipe": wipe, "replace": replace, "restart": restart}
FILLED = {"away": away, "empty": empty, "rebuild": rebuild}


def run(options: argparse.Namespace, parts: list[str]) -> Iterator[tuple[str, Json]]:
    """Runs parts in one cluster."""
    logs = os.path.join(options.out, parts[0])
    shutil.rmtree(logs, ignore_errors=True)
    nodes = 4 if parts == ["replace"] else 3
    setup = Setup(nodes=nodes, replicas=3, shards=options.shards, host=options.host)
    cluster = Cluster(Machine(options.out), options.ringkv, options.bench, logs, setup)
    with cluster.running(settled=False):
        if parts[0] in FILLED:
            cluster.load("fill", "write", options.keys, ENDLESS_S, "--distribution", "sequential",
                         value_bytes=options.value_bytes, until=lambda load: load.completed >= options.keys)
        for part in parts:
            yield part, (FRESH | FILLED)[part](options, cluster)
            # The next part needs three voters.
            if part != parts[-1]:
                wait("three voters", lambda: (groups := cluster.groups()) and all(map(is_whole, groups)))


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
    for name, default in (("value-bytes", 4096), ("shards", 16), ("down", 60), ("rate", 0)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--host", default=Setup.host)
    parser.add_argument("parts", nargs="+")
    options = parser.parse_args()
    # Lets the cluster stop its nodes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    groups = [[part] for part in options.parts if part in FRESH] + [[part for part in options.parts if part in FILLED]]
    rows: list[tuple[dict[str, int], list[str]]] = [({}, parts) for parts in groups if parts]
    report = {}
    for changes, parts in rows + (TABLE if "table" in options.parts else []):
        for part, figures in run(argparse.Namespace(**vars(options) | changes), parts):
            title = ", ".join([part, *(f"{name.replace('_', ' ')} {value:,}" for name, value in changes.items())])
            report[title] = figures
            print(title)
            for name, value in figures.items():
                print(f"  {name.replace('_', ' '):<32}{shown(name, value):>16}", flush=True)
            with open(os.path.join(options.out, "recovery.json"), "w", encoding="utf-8") as file:
                json.dump(report, file, indent=2)
                file.write("\n")
    if any(result.get("seconds_to_caught_up", 0) is None for result in report.values()):
        sys.exit("recovery: node 3 has not caught up")
    failed = sum(result["failed_requests"] for result in report.values())
    if failed:
        sys.exit(f"recovery: {failed} requests failed")


if __name__ == "__main__":
    try:
        main()
    except (Failure, LookupError) as error:
        sys.exit(f"recovery: {error}")
