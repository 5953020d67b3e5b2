"""Measures watches beside those of etcd, the cost of idle and of stalled watchers, and that of a listing among many keys.

usage: tools/measure watch-cost [--etcd PATH] [--runs N] [--seconds N] [--rate N] [--watchers N] [--idle N] [--stalled N]
                        [--keys N] [PART...]
  --etcd PATH   the program of etcd (default: etcd, if it is installed; otherwise `events` measures only RingKV)
  --runs N      measure N times, alternating, and report medians (default 3)
  --seconds N   the length of each load (default 10); `stalled` takes twice as long
  --rate N      writes per second while the latency is measured (default 500)
  --watchers N  watchers of one prefix in `events` (default 100)
  --idle N      watchers of distinct prefixes in `idle` (default 10000)
  --stalled N   watchers in `stalled` (default 1000)
  --keys N      keys of 4 KiB in `listing`, beside a tenth as many (default 1000000)

  events   the time from sending a write to its event, at one watcher on each node; then events per second, under 256 and 2,048
           writes in flight. Values have 32 bytes. Writes go to the leaders. Watchers use gRPC, the binary protocol, or HTTP
  idle     writes of 4 KiB without and with watchers that get no event. They use the binary protocol, 100 to a client.
           Their polls are held for 300 s and end evenly spread, as after a long time. Each load has a new cluster
  stalled  the peak memory of the nodes beside what `ringkv doctor` states, while watchers never read the writes of 4 KiB
  listing  `ringkv scan --values` of ten keys, on one node. Reads from the disk are those of the first listing after a start
  (all when none is named)

The clusters have three nodes on loopback. Some counters are those of the whole machine, so run nothing else. The default needs
12 GB of disk and about 12 minutes. Writes target/watch-cost/PART.json. Exit 0 only if no
measurement failed.
"""

import argparse
import contextlib
import functools
import itertools
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import ringkv
from verify.redis.reference import until

from measuring import command, events, polls, proc
from measuring.cluster import START_S_MAX, VALUE_BYTES, Failure, Figures, Load, Setup, say
from measuring.kept import KeptCluster
from measuring.machine import Machine
from measuring.pairs import in_turns
from measuring.side_by_side import Report, Rows, medians, reported, served
from measuring.systems import Etcd

WRITTEN_KEYS = 100_000
WARMUP_S = 3
MATCHES = 10
LISTINGS = 10
PREFIXES = {"prefix": "config/", "hash tag": "{config}/"}
MIB = 1 << 20


class Members(Etcd):
    """Three members of etcd 3.4 or later, with their default settings."""

    def start(self) -> None:
        self.clients = self.launch(lambda _: [], {})
        self.addresses = [("127.0.0.1", int(url.rpartition(":")[2])) for url in self.clients]
        self.leader_port()

    def leader_port(self) -> int:
        return int(until("etcd's election", START_S_MAX, lambda: self.leader(self.clients)).rpartition(":")[2])


class Experiment:
    def __init__(self, machine: Machine, report: Report) -> None:
        self.machine, self.report, self.options = machine, report, report.options

    def turns(self) -> Iterator[tuple[int, str]]:
        return ((run, column) for run in range(1, self.options.runs + 1) for column in in_turns(self.options.builds, run))

    def cluster(self, run: int, column: str, setup: Setup | None = None) -> KeptCluster:
        logs = self.report.logs(run, column.replace(" ", "-"), self.options.part)
        return KeptCluster(self.machine, self.options.ringkv, self.options.bench, logs, setup or Setup())

    def command(self, cluster: KeptCluster, *words: str) -> str:
        variables = os.environ | {"RINGKV_PROFILE": "none", "RINGKV_ENDPOINTS": cluster.endpoints}
        return subprocess.run([self.options.ringkv, *words], env=variables, stdout=subprocess.PIPE, text=True, check=False).stdout

    def measure_events(self) -> None:
        cluster = self.cluster(1, "ringkv")
        with contextlib.ExitStack() as undo:
            if self.options.etcd:
                etcd = undo.enter_context(Members(argparse.Namespace(data=self.options.out, etcd=self.options.etcd)))
                say(f"etcd {etcd.version()}")
            undo.enter_context(cluster.running())
            cluster.await_leaders()

            def begin(system: str, count: int) -> events.Run:
                if system == "etcd":
                    members = itertools.islice(itertools.cycle(etcd.addresses), count)
                    streams = [events.Stream(events.etcd_watcher(member)) for member in members]
                    return events.Run(events.EtcdWriter(etcd.leader_port()), streams, etcd.running())
                routes = polls.Routes(cluster)
                watchers: list[events.Watcher] = [
                    polls.Watcher(routes) if system == "binary"
                    else events.Stream(events.ringkv_watcher(cluster.address(node, "http")))
                    for node in itertools.islice(itertools.cycle(cluster.ids), count)]
                return events.Run(polls.Client(routes), watchers, [node.pid for node in cluster.nodes])

            for run, system in self.turns():
                self.report.add(run, system, self.event_rows(functools.partial(begin, system)))

    def event_rows(self, begin: Callable[[int], events.Run]) -> Rows:
        options = self.options
        self.machine.wait_until_quiet(30)
        with begin(3) as run:
            yield f"{options.rate} writes/s", run.latency(options.rate, options.seconds)
        for in_flight in 256, 2048:
            with begin(options.watchers) as run:
                yield f"{options.watchers} watchers, {in_flight} writes in flight", run.throughput(options.seconds, in_flight)

    def measure_idle(self) -> None:
        # A leader holds the polls of watchers that have gone, so a cluster cannot go back to none.
        for run, column in self.turns():
            cluster = self.cluster(run, column)
            self.report.add(run, column, served(cluster, self.idle_rows(cluster, self.options.idle if column == "with" else 0)))

    def idle_rows(self, cluster: KeptCluster, count: int) -> Rows:
        cluster.await_leaders()
        with polls.idle_watchers(cluster, count) if count else contextlib.nullcontext(Figures()) as watchers:
            load = cluster.cost("write", WRITTEN_KEYS, self.options.seconds, WARMUP_S)
        names = "per_s", "p99_ms", "nodes_cpu_us", "cpu_us", "node_resident_mb"
        yield f"writes, {self.options.idle} idle watchers", {name: load[name] for name in names} | watchers

    def measure_stalled(self) -> None:
        for run, protocol in self.turns():
            cluster = self.cluster(run, protocol)
            self.report.add(run, protocol, served(cluster, self.stalled_rows(cluster, protocol), settled=False))

    def stalled_rows(self, cluster: KeptCluster, protocol: str) -> Rows:
        cluster.await_leaders()
        routes, streams, counted = polls.Routes(cluster), list[socket.socket](), [0.0]

        def each_second(load: Load) -> bool:
            # By now, the changes since the marks fill an answer of each shard.
            if not streams and len(load.samples) > 2:
                for node in itertools.islice(itertools.cycle(cluster.ids), self.options.stalled):
                    streams.extend(polls.stalled_watcher(routes) if protocol == "binary"
                                   else [events.ringkv_watcher(cluster.address(node, "http"), b"", is_stalled=True)])
            counted.extend(cluster.metric("client_bytes"))
            return False

        try:
            load = cluster.load("writes", "write", WRITTEN_KEYS, 2 + 2 * self.options.seconds, until=each_second)
            peaks = {f"node_{node}_peak_mib": proc.keyed_lines(f"/proc/{process.pid}/status")["VmHWM"] / 1024
                     for node, process in enumerate(cluster.nodes, 1)}
            connections = sum(cluster.metric("connections"))
        finally:
            for stream in streams:
                stream.close()
        findings = self.command(cluster, "doctor", "--config", cluster.path(1, "ringkv.toml"))
        if not (stated := re.search(r"may\s+use\s+(\d+)\s+MiB", findings)):
            raise Failure("`ringkv doctor` states no memory")
        yield f"{self.options.stalled} stalled watchers", {
            **peaks, "stated_mib": int(stated[1]), "peak_client_mib": max(counted) / MIB, "connections_at_end": connections,
            "closed_for_memory": sum(cluster.metric("client_memory_closed_total")), "writes_per_s": load.report["qps"]}

    def measure_listing(self) -> None:
        for column in self.options.builds:
            cluster = self.cluster(1, column, Setup(nodes=1, settings={"storage.scrub_interval_s": "0"}))
            with cluster.running(settled=False):
                # These come first, so that they are in value files and not in the log.
                with ringkv.Client(cluster.endpoints) as client:
                    for prefix, number in itertools.product(PREFIXES.values(), range(MATCHES)):
                        client.put(f"{prefix}{number}", os.urandom(VALUE_BYTES))
                cluster.load("fill", "read", int(column.split()[0]), 1, write_first=True)
                for run in range(1, self.options.runs + 1):
                    self.report.add(run, column, self.listing_rows(cluster))

    def listing_rows(self, cluster: KeptCluster) -> Rows:
        for (name, prefix), options in itertools.product(PREFIXES.items(), ([], ["--sorted"])):
            cost = functools.partial(self.listing_cost, cluster, ["scan", prefix, "--values", *options])
            cluster.restart_cold({}, [])
            self.machine.wait_until_quiet(60)
            first, later = cost(), [cost() for _ in range(LISTINGS)]
            # The tables are now in the page cache, which the reads of value files bypass.
            cluster.stop()
            cluster.start()
            yield " ".join([name, *options]), {
                "node_cpu_ms": medians(later)["cpu_ns"] / 1e6, "first_node_cpu_ms": first["cpu_ns"] / 1e6,
                "first_disk_kb": first["disk_read_bytes"] / 1e3, "first_value_files_kb": cost()["disk_read_bytes"] / 1e3,
                # Other programs can only add to the traffic.
                "network_kb": min(it["loopback_bytes"] for it in later) / 1e3}

    def listing_cost(self, cluster: KeptCluster, words: list[str]) -> Figures:
        """Returns the counters of the node for one listing, including its connection."""
        before = proc.snapshot(cluster.nodes[0].pid)
        if (lines := self.command(cluster, *words).count("\n")) != MATCHES:
            raise Failure(f"`ringkv {' '.join(words)}` has printed {lines} lines instead of {MATCHES}")
        return Figures(proc.growth(cluster.nodes[0].pid, before))


def measure(machine: Machine, report: Report) -> None:
    report.path = os.path.join(report.options.out, f"{report.options.part}.json")
    begun = time.monotonic()
    try:
        getattr(Experiment(machine, report), f"measure_{report.options.part}")()
    except (Failure, OSError, ringkv.Error) as error:
        report.fail(f"{report.options.part}: {error}")
    say(f"{report.options.part} has taken {time.monotonic() - begun:.0f} s")


def main() -> None:
    parser = command.Parser(__doc__, runs=3, seconds=10, rate=500, watchers=100, idle=10_000, stalled=1000, keys=1_000_000)
    parser.add_argument("--etcd", default=shutil.which("etcd"))
    parser.add_parts("events", "idle", "stalled", "listing")
    options = parser.options()
    columns = {"events": ["etcd", "binary", "http"][not options.etcd:], "idle": ["without", "with"],
               "stalled": ["binary", "http"], "listing": [f"{options.keys // 10} keys", f"{options.keys} keys"]}
    if options.keys < 10:
        parser.error("--keys must be at least 10")
    if options.rate * (options.seconds + events.WARMUP_S) > events.KEYS:
        parser.error(f"the latency is measured with at most {events.KEYS} writes; lower --rate or --seconds")
    if options.etcd and not shutil.which(options.etcd):
        parser.error(f"{options.etcd} is not a program")
    failures = []
    for part in options.parts or columns:
        report = reported(argparse.Namespace(**vars(options), part=part, builds=columns[part]), measure)
        report.print(part, ())
        failures += report.failures
        if "interrupted" in failures:
            break
    if failures:
        sys.exit("watch-cost: FAILED: " + "; ".join(failures))


if __name__ == "__main__":
    command.run(main)
