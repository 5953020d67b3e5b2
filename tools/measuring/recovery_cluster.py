"""The cluster and the background load of tools/measure recovery."""

import argparse
import atexit
import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from measuring import cluster as base
from measuring.cluster import page, wait

LOST = 3

Json = dict[str, Any]


class Cluster(base.Cluster):
    def ask(self, *words: str) -> Any:
        line = self.command(*words, "--output", "json")
        return json.loads(subprocess.run(line, capture_output=True, text=True, check=False).stdout or "null")

    def shards(self) -> list[Json]:
        """All shards as their leaders see them; none while a shard has no leader."""
        groups = self.ask("admin", "describe", "--timeout", "5") or []
        return [] if any("error" in group for group in groups) else groups

    def replicas(self, node: int) -> list[Json]:
        status = json.loads(page(self.address(node, "http"), "/status") or "{}")
        return [shard for core in status.get("cores", []) for shard in core["shards"]]

    def snapshots(self, node: int) -> list[int]:
        """The sizes of all snapshots that a node has received."""
        return [int(size) for size in re.findall(r"received a snapshot.*? bytes=(\d+)", Path(self.log(node)).read_text())]

    def peer_bytes(self, receiver: int) -> int:
        """The bytes that a node has received on its open connections to other nodes."""
        ports = ["{}:{}".format(*self.address(node, "peer")) for node in self.ids]
        lines = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout.splitlines()
        own = [line for line in lines if f"pid={self.nodes[receiver - 1].pid}," in line and set(ports) & set(line.split())]
        return sum(int(size) for line in own for size in re.findall(r"bytes_received:(\d+)", line))

    def admin(self, *words: str) -> None:
        """Repeats a change while it is refused, and waits until it is complete."""
        line = self.command("admin", *words, "--wait", "--timeout", "120")
        wait(" ".join(words), lambda: subprocess.run(line, stdout=subprocess.DEVNULL, check=False).returncode == 0)


class Load:
    """Requests in the background."""

    def __init__(self, options: argparse.Namespace, cluster: base.Cluster, name: str, *more: str, op: str = "write") -> None:
        self.json = os.path.join(cluster.logs, f"{name}.json")
        words = [options.bench, op, "--endpoints", cluster.endpoints, "--value-size", str(options.value_bytes)]
        words += ["--clients", str(options.clients), "--pipeline", str(options.pipeline), "--keys", str(options.keys)]
        words += ["--seconds", "3600", "--timeout-ms", "20000", "--json", self.json, "--warmup", "0", *more]
        with open(os.path.join(cluster.logs, f"{name}.txt"), "w", encoding="utf-8") as text:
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

    def figures(self, begin: float) -> Json:
        """Ends the load, and returns what its clients have seen; their rate from this time on."""
        end = self.now()
        self.end()
        return {
            "requests_per_s_offered": self.report["rate"],
            "requests_per_s_meanwhile": self.rate(begin, end),
            "p99_ms": self.report["latency_us"]["p99"] / 1e3,
            "p99_ms_of_the_worst_second": max(row["latency_us"]["p99"] for row in self.report["series"]) / 1e3,
            "unsent_requests": self.report["unsent"],
            "failed_requests": self.report["errors"],
        }

    def rate(self, begin: float, end: float) -> float:
        """Successful requests per second over the whole seconds between."""
        rows = [row for row in self.report["series"] if row["second"] >= begin and row["second"] + 1 <= end]
        rows = rows or [row for row in self.report["series"] if row["second"] <= begin < row["second"] + 1]
        return float(sum(row["requests"] - row["errors"] for row in rows)) / max(len(rows), 1)
