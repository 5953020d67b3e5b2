"""The experiments of tools/measure overload on the Redis ports."""

import binascii
import concurrent.futures
import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from measuring.cluster import ENDLESS_S, Cluster, Failure, is_ready, page, wait

from . import threads
from .backlog import Backlog
from .plan import DATA, PORTS, Step

# The time that a cluster has to adapt to a slow node, or to the end of an overload.
ADAPT_S = 5
KILL_S_MAX = 60
SLOTS = 16384
# The open loop may have the requests of this many seconds in flight, within the load generator's limit for a client.
OPEN_IN_FLIGHT_S, PIPELINE_MAX = 4, 10_000
FILL_CLIENTS, FILL_PIPELINE = 6, 512


@dataclass
class Run:
    """One run of the load generator. It is measured from `start`."""

    process: subprocess.Popen[bytes]
    start: float
    report: dict[str, Any] = field(default_factory=dict)

    def errors(self, before_s: float) -> str:
        counts = (Counter(second["errors_by_kind"]) for second in self.report["series"] if second["second"] + 1 <= before_s)
        return describe_errors(sum(counts, Counter()))


def describe_errors(counts: dict[str, int]) -> str:
    return "errors: " + (", ".join(f"{count} {kind}" for kind, count in counts.items()) or "none")


def key_in(first: int, last: int) -> bytes:
    keys = (b"probe:%d" % number for number in itertools.count())
    return next(key for key in keys if first <= binascii.crc_hqx(key, 0) % SLOTS <= last)


def time_of_write(address: tuple[str, int], key: bytes) -> float:
    """Writes a key through the plain port until that succeeds. Returns the time, or infinity after KILL_S_MAX."""
    deadline = time.monotonic() + KILL_S_MAX
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), socket.create_connection(address, timeout=10) as connection:
            connection.sendall(b"SET %s 1\r\n" % key)
            if connection.recv(1) == b"+":
                return time.monotonic()
        time.sleep(0.05)
    return float("inf")


class Experiments:
    """Each experiment begins and ends with three running nodes."""

    def __init__(self, cluster: Cluster, keys: int, normal_s: int, percent: int, open_clients: int) -> None:
        self.cluster, self.keys, self.normal_s, self.percent = cluster, keys, normal_s, percent
        self.open_clients = open_clients
        self.http = {node: cluster.address(node, "http") for node in cluster.ids}
        self.backlog = Backlog()
        self.backlog.watch(self.http)

    def run(self, step: Step) -> None:
        if step.experiment == "restart":
            self.restart(step)
            return
        self.fill(step)
        if step.experiment != "fill":
            self.catch_up()
            getattr(self, step.experiment)(step)

    def show(self, text: str) -> None:
        line = f"{time.strftime('%T')} {text}"
        print(line, flush=True)
        with open(os.path.join(self.cluster.logs, "results.txt"), "a", encoding="utf-8") as results:
            print(line, file=results)

    def catch_up(self) -> None:
        """Waits until all replicas have applied what earlier loads have left."""
        began = time.monotonic()

        def is_done() -> bool:
            self.cluster.check_nodes()
            last = self.backlog.between(began, time.monotonic())[-2:]
            return len(last) == 2 and all(len(it.nodes) == len(self.http) and not any(it.nodes.values()) for it in last)

        wait("the replicas to catch up", is_done)
        if (took := time.monotonic() - began) > 3:
            self.show(f"the replicas have caught up after {took:.0f} s")

    @contextlib.contextmanager
    def load(self, step: Step, *more: str, warmup: int = 0) -> Iterator[Run]:
        """Starts the load generator. At the end of the block, waits for it and reads its report."""
        name = Path(self.cluster.logs, f"{time.strftime('%m%d-%H%M%S')}-{str(step).replace(' ', '-')}")
        report, log = name.with_suffix(".json"), name.with_suffix(".txt")
        addresses = (self.cluster.address(node, PORTS[step.port]) for node in self.cluster.ids)
        words = [self.cluster.bench, "redis", step.load, "--endpoints", ",".join(f"{host}:{port}" for host, port in addresses),
                 "--keys", str(self.keys), "--clients", str(step.clients), "--pipeline", str(step.pipeline),
                 "--seconds", str(step.seconds), "--warmup", str(warmup), "--progress", "--json", str(report), *more]
        with log.open("wb") as output, subprocess.Popen(words, stdout=output, stderr=output) as process:
            run = Run(process, time.monotonic() + warmup)
            try:
                yield run
                process.wait()
            finally:
                process.kill()
        # Failed requests are a result, so only a missing report is an error.
        if report.exists():
            run.report = json.loads(report.read_text())
        elif process.returncode != 0:
            raise Failure(f"the load generator has failed; see {log}")

    def result(self, step: Step, run: Run, more: str = "") -> None:
        report = run.report
        p99 = "/".join(f"{node['latency_us']['p99'] / 1e3:.0f}" for node in report.get("nodes", {}).values())
        behind = self.backlog.describe(run.start, run.start + report["seconds"])
        self.show(f"{step!s:32} {report['seconds']:4.0f} s {report['qps']:7.0f}/s | {describe_errors(report['errors_by_kind'])}"
                  f" | P99 by node: {p99} ms | {behind}{more and ' | '}{more}")

    def measure(self, step: Step, warmup: int = 0, normal: float = 0) -> float:
        """Runs a closed loop, and returns its rate."""
        with self.load(step, "--no-load", warmup=warmup) as run:
            time.sleep(warmup)
            before = self.cluster.machine.counters()
            with contextlib.suppress(subprocess.TimeoutExpired):
                run.process.wait(step.seconds)
            used = self.cluster.machine.counters() - before
        rate: float = run.report["qps"]
        cost = used.per_request(rate * used.seconds)
        share = f" | {rate / normal:.2f} of the normal rate" if normal else ""
        self.result(step, run, f"CPU: {cost['cpu_us']:.0f} us, {cost['idle_percent']:.0f} % idle{share}")
        return rate

    def normal(self, step: Step) -> float:
        rate = self.measure(replace(step, experiment="normal", seconds=self.normal_s))
        if rate < 1:
            raise Failure("no request of the normal load has succeeded")
        return rate

    def fill(self, step: Step) -> None:
        name = DATA[step.load] + ("-one-shard" if step.port == "one-shard" else "")
        done = Path(self.cluster.dir, f"filled-{name}-{self.keys}")
        if not done.exists():
            port = "cluster" if step.port == "plain" else step.port
            # Only `incr` writes the counters together with the strings.
            load = "incr" if DATA[step.load] == "strings" else step.load
            fill = replace(step, experiment="fill", load=load, port=port, clients=FILL_CLIENTS, pipeline=FILL_PIPELINE, seconds=1)
            with self.load(fill, "--load-only") as run:
                pass
            done.touch()
            self.show(f"wrote {self.keys} {name} in {time.monotonic() - run.start:.0f} s")

    def closed(self, step: Step) -> None:
        self.measure(step)

    def open(self, step: Step) -> None:
        normal = self.normal(step)
        rate = round(3 * normal)
        pipeline = min(rate * OPEN_IN_FLIGHT_S // self.open_clients + 1, PIPELINE_MAX)
        overload = replace(step, clients=self.open_clients, pipeline=pipeline)
        with self.load(overload, "--no-load", "--rate", str(rate)) as run:
            time.sleep(step.seconds)
            # The normal load begins while the last requests of the overload are still in flight.
            self.measure(replace(step, experiment="after", seconds=self.normal_s), ADAPT_S, normal)
        self.result(overload, run, f"{run.report['qps'] / normal:.2f} of the normal rate | {rate}/s due,"
                                   f" {run.report['unsent']} not sent")

    def slow(self, step: Step) -> None:
        pid = self.cluster.nodes[-1].pid
        before, began = threads.apply_seconds(pid), time.monotonic()
        normal = self.normal(step)
        cpus = (threads.apply_seconds(pid) - before) / (time.monotonic() - began)
        self.show(f"node 3 applied with {cpus:.2f} CPUs, and is limited to {self.percent} % of that")
        with threads.limited(pid, cpus * self.percent / 100):
            self.measure(step, ADAPT_S, normal)

    def kill(self, step: Step) -> None:
        shards = json.loads(page(self.http[1], "/v1/cluster"))["shards"]
        keys = [key_in(*shard["slots"]) for shard in shards if shard["slots"]]
        with self.load(replace(step, seconds=ENDLESS_S), "--no-load") as run:
            time.sleep(step.seconds)
            victim = self.backlog.least_behind()
            survivor = self.cluster.address(victim % len(self.http) + 1, "resp")
            killed = time.monotonic()
            self.cluster.end(victim, signal.SIGKILL)
            with concurrent.futures.ThreadPoolExecutor(len(keys)) as pool:
                pause = max(pool.map(time_of_write, itertools.repeat(survivor), keys)) - killed
            self.show(f"killed node {victim}; every shard took a write " +
                      (f"after {pause:.1f} s" if pause < float("inf") else f"NOT within {KILL_S_MAX} s"))
            time.sleep(2 * ADAPT_S)
            run.process.terminate()
        self.start(victim)
        rates = [second["qps"] for second in run.report["series"] if second["seconds"] == 1]
        self.result(step, run, f"last {ADAPT_S} s: {sum(rates[-ADAPT_S:]) / ADAPT_S:.0f}/s")
        self.show(f"before the kill: {sum(rates[:step.seconds]) / step.seconds:.0f}/s | {run.errors(step.seconds - 0.5)}"
                  f" | {self.backlog.describe(run.start, killed)}")

    def upgrade(self, step: Step) -> None:
        self.cluster.ringkv = step.ringkv
        with self.load(replace(step, seconds=ENDLESS_S), "--no-load") as run:
            for node in self.cluster.ids:
                time.sleep(step.seconds)
                self.replace_node(node)
            time.sleep(step.seconds)
            run.process.terminate()
        levels = (str(json.loads(page(address, "/status") or "{}").get("level")) for address in self.http.values())
        self.result(step, run, f"feature levels: {'/'.join(levels)}")

    def replace_node(self, node: int) -> None:
        began = time.monotonic()
        wait(f"/can-stop of node {node}", lambda: '"can_stop":true' in page(self.http[node], "/can-stop"))
        allowed = time.monotonic()
        self.cluster.end(node, signal.SIGTERM)
        self.start(node)
        self.show(f"node {node} could stop after {allowed - began:.1f} s, and was ready {time.monotonic() - allowed:.1f} s later")

    def restart(self, step: Step) -> None:
        self.catch_up()
        self.cluster.kill()
        self.cluster.ringkv = step.ringkv
        self.cluster.start()
        self.show(f"the nodes run {step.ringkv}")

    def start(self, node: int) -> None:
        self.cluster.respawn(node)

        def serves() -> bool:
            self.cluster.check_nodes()
            return is_ready(self.http[node])

        wait(f"node {node} to be ready", serves)
