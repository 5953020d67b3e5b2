"""Measures how far the replicas are behind in applying, from the indexes in `/status`, which every release has."""

import bisect
import json
import threading
import time
from dataclasses import dataclass

from measuring.cluster import page

SAMPLE_S = 0.25


@dataclass(frozen=True)
class Sample:
    """The seconds for which replicas were behind at one time, each in its worst shard."""

    at: float
    majority: float
    # Of the nodes that have answered.
    nodes: dict[int, float]


class Backlog:
    """A replica is behind by the age of the first entry that some node had committed, and that it has not applied."""

    def __init__(self) -> None:
        self.samples: list[Sample] = []
        # By shard: each new commit index, and the time at which it was seen.
        self.commits: dict[int, list[tuple[int, float]]] = {}
        # By shard and node. A node that does not answer keeps its last index.
        self.applied: dict[int, dict[int, int]] = {}

    def add(self, began: float, ended: float, replicas: list[tuple[int, int, int, int]]) -> None:
        """Adds the node, shard, commit index and applied index of the replicas that have answered in this time."""
        for node, shard, committed, applied in replicas:
            commits = self.commits.setdefault(shard, [])
            if not commits or committed > commits[-1][0]:
                commits.append((committed, ended))
            self.applied.setdefault(shard, {})[node] = applied
        nodes: dict[int, float] = {}
        for node, shard, _, applied in replicas:
            nodes[node] = max(nodes.get(node, 0), self.age(shard, applied, began))
        medians = {shard: sorted(of.values(), reverse=True)[len(of) // 2] for shard, of in self.applied.items()}
        majority = max((self.age(shard, applied, began) for shard, applied in medians.items()), default=0)
        self.samples.append(Sample(began, majority, nodes))

    def age(self, shard: int, applied: int, now: float) -> float:
        commits = self.commits[shard]
        first = bisect.bisect_right(commits, applied, key=lambda commit: commit[0])
        return max(0, now - commits[first][1]) if first < len(commits) else 0

    def watch(self, addresses: dict[int, tuple[str, int]]) -> None:
        """Samples these HTTP ports until the program ends."""
        def run() -> None:
            while True:
                began = time.monotonic()
                replicas = [(node, shard["shard"], shard["committed"], shard["applied"])
                            for node, address in addresses.items()
                            for core in json.loads(page(address, "/status") or "{}").get("cores", [])
                            for shard in core["shards"]]
                self.add(began, time.monotonic(), replicas)
                time.sleep(max(0, began + SAMPLE_S - time.monotonic()))

        threading.Thread(target=run, daemon=True).start()

    def between(self, start: float, end: float) -> list[Sample]:
        return [sample for sample in self.samples if start <= sample.at <= end]

    def describe(self, start: float, end: float) -> str:
        samples = self.between(start, end)
        majority = max((sample.majority for sample in samples), default=0)
        worst = max((age for sample in samples for age in sample.nodes.values()), default=0)
        times = [start, *(sample.at for sample in samples), end]
        gap = max(times[index + 1] - times[index] for index in range(len(times) - 1))
        return f"behind: majority {majority:.1f} s, worst {worst:.1f} s" + (f" (no sample for {gap:.1f} s)" if gap > 1 else "")

    def least_behind(self) -> int:
        """Returns the node that is furthest in applying."""
        last = self.samples[-1].nodes
        return min(last, key=lambda node: (last[node], -sum(of.get(node, 0) for of in list(self.applied.values()))))
