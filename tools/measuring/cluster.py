"""The nodes that all measurements start, and the load of those in tools/measure."""

import contextlib
import http.client
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from verify.redis.reference import end_with_parent

from measuring import memory, proc
from measuring.machine import Counters, Machine, bytes_below

VALUE_BYTES = 4096
# The length of a load that ends on a condition.
ENDLESS_S = 86_400
START_S_MAX = 120
STOP_S_MAX = 60
WAIT_S_MAX = 300
FREE_BYTES_MIN = 3e9
# A load that has completed nothing for this long is given up.
STALL_S_MAX = 60
PROGRESS = re.compile(r"^ *\d+ s +(\d+) req/s")
ROOT = pathlib.Path(__file__).resolve().parents[2]
# Leaderships move to their preferred nodes 3 s or more after an election.
LEADERS_UNCHANGED_S = 5

Figures = dict[str, float]


class Failure(Exception):
    """A measurement cannot continue."""


def tool_name() -> str:
    """Returns the name of the script that has started this program, such as `large-data`."""
    return os.path.basename(sys.argv[0]).removesuffix(".py").replace("_", "-")


def say(text: str) -> None:
    print(f"{tool_name()}: {text}", file=sys.stderr, flush=True)


def delete(machine: Machine, path: str) -> None:
    """Deletes a directory, and waits for the disk: the file system frees and discards the blocks afterwards."""
    if os.path.exists(path):
        shutil.rmtree(path)
        subprocess.run(["sync", "--file-system", machine.directory], check=True)
        if not machine.wait_until_quiet(30):
            say("the disk is still busy; other programs distort the figures")


@dataclass
class Load:
    """One run of the load generator."""

    # The completed requests and the machine's counters: at the start, and after each second.
    samples: list[tuple[int, Counters]]
    report: dict[str, Any] = field(default_factory=dict)
    peak_disk_bytes: int = 0
    peak_resident_bytes: int = 0

    @property
    def completed(self) -> int:
        return self.samples[-1][0]

    def figures(self) -> Figures:
        rates = [second["qps"] for second in self.report["series"] if second["seconds"] == 1]
        figures = {
            "per_s": self.report["qps"],
            "p50_ms": self.report["latency_us"]["p50"] / 1e3,
            "p99_ms": self.report["latency_us"]["p99"] / 1e3,
            "errors": self.report["errors"],
            **(self.samples[-1][1] - self.samples[0][1]).per_request(self.report["requests"]),
            "generator_cpu_us": self.report["generator"]["cpu_us_per_request"],
            "node_resident_mb": self.peak_resident_bytes / 1e6,
            "node_disk_mb": self.peak_disk_bytes / 1e6,
        }
        if len(rates) >= 10:
            figures["slowest_10s_per_s"] = min(sum(rates[first:first + 10]) for first in range(len(rates) - 9)) / 10
        return figures


@dataclass(frozen=True)
class Setup:
    """The differences from the default cluster."""

    nodes: int = 3
    shards: int = 16
    # Replicas of a shard; 0: one on every node.
    replicas: int = 0
    host: str = "127.0.0.1"
    # Values of the configuration in TOML, by `section.key`.
    settings: dict[str, str] = field(default_factory=dict)
    # Between the nodes, and to the clients.
    tls: bool = False


def with_settings(config: str, settings: dict[str, str]) -> str:
    """Returns the text of a configuration with these keys added or replaced."""
    for name, value in settings.items():
        section, key = name.split(".")
        before, head, rest = config.partition(f"[{section}]\n")
        body, bracket, after = rest.partition("\n[")
        kept = "".join(line for line in body.splitlines(keepends=True) if not line.startswith(f"{key} = "))
        config = before + (head or f"\n[{section}]\n") + f"{key} = {value}\n" + kept + bracket + after
    return config


def wait(what: str, look: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S_MAX
    while not look():
        if time.monotonic() > deadline:
            raise Failure(f"waited {WAIT_S_MAX} s for {what}")
        time.sleep(0.1)


class Nodes:
    """Nodes as tools/cluster configures them. They are children of this process, so that it can time their start."""

    def __init__(self, ringkv: str, directory: str, logs: str, setup: Setup) -> None:
        self.ringkv, self.dir, self.logs, self.setup = ringkv, directory, logs, setup
        self.ids = range(1, setup.nodes + 1)
        offset = int(os.environ.get("RINGKV_PORT_OFFSET") or 0)
        self.endpoints = ",".join(f"{setup.host}:{7050 + offset + node}" for node in self.ids)
        self.profile = f"{directory}/admin" if setup.tls else "none"
        self.nodes: list[subprocess.Popen[bytes]] = []
        # One for each node, if their memory is limited.
        self.groups: list[memory.Group] = []

    def run(self, *words: str) -> str:
        done = subprocess.run(words, capture_output=True, text=True, check=False, env={**os.environ, "RINGKV_BIN": self.ringkv})
        if done.returncode != 0:
            raise Failure(done.stderr.strip())
        return done.stdout.strip()

    def tool(self, *words: str) -> str:
        return self.run(f"{ROOT}/tools/cluster", *words, "--data", self.dir)

    def command(self, *words: str) -> list[str]:
        return [self.ringkv, *words, "--endpoints", self.endpoints, "--profile", self.profile]

    def path(self, node: int, name: str) -> str:
        return os.path.join(self.dir, f"node-{node}", name)

    def log(self, node: int) -> str:
        return os.path.join(self.logs, f"node-{node}.log")

    def address(self, node: int, port: str) -> tuple[str, int]:
        found = re.findall(rf'^{port} = "(.*):(\d+)"', proc.read_text(self.path(node, "ringkv.toml")), re.MULTILINE)
        return found[0][0], int(found[0][1])

    def configure(self) -> None:
        setup = self.setup
        if setup.tls:
            nodes = (f"--node={node}={address}" for node, address in enumerate(self.endpoints.split(","), 1))
            # Otherwise `init` would install a profile of this cluster for the user.
            self.run("env", f"XDG_CONFIG_HOME={self.dir}", self.ringkv, "init", "--out", self.dir, "--tls", "--no-sizing",
                     *nodes)
        else:
            self.tool("configure", "--nodes", str(setup.nodes), "--shards", str(setup.shards),
                      "--replicas", str(setup.replicas or setup.nodes))
        self.change(setup.settings | ({"node.data_dir": '"data"'} if setup.tls else {}))
        if setup.tls:
            self.run(self.ringkv, "found", "--config", self.path(1, "ringkv.toml"))

    def change(self, settings: dict[str, str]) -> None:
        for node in self.ids:
            path = pathlib.Path(self.path(node, "ringkv.toml"))
            config = path.read_text("utf-8").replace("127.0.0.1:", f"{self.setup.host}:")
            path.write_text(with_settings(config, settings), "utf-8")

    def spawn(self, node: int) -> subprocess.Popen[bytes]:
        def prepare() -> None:
            end_with_parent()
            # Memory that a process has before it joins a group does not count.
            if self.groups:
                self.groups[node - 1].add(os.getpid())

        with open(self.log(node), "ab") as log:
            return subprocess.Popen([self.ringkv, "serve", "--config", self.path(node, "ringkv.toml")], stdout=log, stderr=log,
                                    stdin=subprocess.DEVNULL, preexec_fn=prepare)

    def respawn(self, node: int) -> None:
        self.nodes[node - 1] = self.spawn(node)

    def end(self, node: int, number: int) -> None:
        self.nodes[node - 1].send_signal(number)
        self.nodes[node - 1].wait(STOP_S_MAX)

    def launch(self) -> None:
        """Configures new nodes, and starts them."""
        self.configure()
        # A load must not reach another cluster.
        try:
            for node in self.ids:
                for port in "binary", "http":
                    socket.create_server(self.address(node, port)).close()
        except OSError as error:
            raise Failure(f"{error}; stop the process that listens there, or set RINGKV_PORT_OFFSET") from None
        self.start()

    def start(self) -> None:
        """Starts the nodes, and waits until each of them is ready and knows the leaders of all shards."""
        self.nodes = [self.spawn(node) for node in self.ids]
        deadline = time.monotonic() + START_S_MAX
        addresses = [self.address(node, "http") for node in self.ids]
        while not (self.leaders() if self.setup.tls else all(map(is_ready, addresses))):
            self.check_nodes()
            if time.monotonic() > deadline:
                raise Failure(f"the nodes do not serve after {START_S_MAX} s; see {self.logs}")
            time.sleep(0.025)

    def leaders(self) -> dict[str, str]:
        """Returns the leader of each shard, or nothing unless the whole cluster serves."""
        done = subprocess.run(self.command("status"), capture_output=True, text=True, check=False)
        return {} if done.returncode else dict(re.findall(r"(?m)^ *(\d+) +(\d+) +\d+ ", done.stdout)) or {"all": "unknown"}

    def await_leaders(self, even_s: float = 1) -> dict[str, str]:
        """Waits until the leaders have stopped moving. If they are spread evenly, `even_s` without a move suffice."""
        known, since = None, time.monotonic()
        deadline = since + START_S_MAX
        while time.monotonic() < deadline:
            self.check_nodes()
            if (leaders := self.leaders()) != known:
                known, since = leaders, time.monotonic()
            counts = Counter(node for shard, node in leaders.items() if shard != "0").values()
            is_even = len(counts) == len(self.ids) and max(counts) - min(counts) <= 1
            if leaders and time.monotonic() > since + (even_s if is_even else LEADERS_UNCHANGED_S):
                return leaders
            time.sleep(0.25)
        raise Failure(f"the leaders have not settled after {START_S_MAX} s: {known}; see {self.logs}")

    def metric(self, name: str) -> list[float]:
        """Returns the sum of a metric's series for each node that reports it."""
        pages = (page(self.address(node, "http"), "/metrics") for node in self.ids)
        series = (re.findall(rf"(?m)^ringkv_{name}(?:\{{.*\}})? (\S+)$", text) for text in pages)
        return [sum(map(float, values)) for values in series if values]

    def check_nodes(self) -> None:
        for node, process in zip(self.ids, self.nodes, strict=False):
            if process.poll() is not None:
                raise Failure(f"node {node} has ended with status {process.returncode}; see {self.logs}")

    def send(self, number: int) -> None:
        for process in self.nodes:
            process.send_signal(number)

    def stop(self, number: int = signal.SIGTERM) -> None:
        """After SIGTERM, the nodes flush their write buffers, and leave no log to replay."""
        self.send(number)
        for process in self.nodes:
            process.wait()
        self.nodes = []

    def kill(self) -> None:
        self.stop(signal.SIGKILL)


class Cluster(Nodes):
    """Nodes with their load generator, on a machine whose counters measure them."""

    def __init__(self, machine: Machine, ringkv: str, bench: str, logs: str, setup: Setup) -> None:
        super().__init__(ringkv, os.path.join(machine.directory, f"cluster-{setup.host}"), logs, setup)
        self.machine, self.bench = machine, bench
        # Failed requests of all loads, also of those that only prepare a measurement.
        self.errors = 0

    @contextlib.contextmanager
    def running(self, settled: bool = True) -> Iterator[None]:
        """Starts new nodes; kills them and deletes their data at the end."""
        delete(self.machine, self.dir)
        os.makedirs(self.logs, exist_ok=True)
        try:
            self.launch()
            if settled:
                self.tool("settle")
            yield
        finally:
            self.kill()
            delete(self.machine, self.dir)

    def fill(self, keys: int, value_bytes: int, *more: str) -> Load:
        """Writes all keys in order. The last second writes some of the first keys again."""
        load = self.load(f"load-{value_bytes}", "write", keys, ENDLESS_S, "--distribution", "sequential", *more,
                         value_bytes=value_bytes, until=lambda load: load.completed >= keys)
        if load.report["errors"]:
            raise Failure(f"{load.report['errors']} keys could not be written; see {self.logs}")
        return load

    def load(self, name: str, op: str, keys: int, seconds: float, *more: str, clients: int = 16, pipeline: int = 32,
             value_bytes: int = VALUE_BYTES, warmup: float = 0, write_first: bool = False,
             until: Callable[[Load], bool] = lambda _: False) -> Load:
        """Runs the load generator for that time, or until the condition holds, which is checked every second."""
        path = os.path.join(self.logs, f"{name}.json")
        words = [self.bench, op, "--endpoints", self.endpoints, "--value-size", str(value_bytes), "--keys", str(keys)]
        words += ["--clients", str(clients), "--pipeline", str(pipeline), "--seconds", str(seconds), "--warmup", str(warmup)]
        words += ["--progress", "--json", path, *more]
        words += [] if op == "write" or write_first else ["--no-load"]
        pathlib.Path(path).unlink(missing_ok=True)
        load = Load([(0, self.machine.counters())])
        with (open(os.path.join(self.logs, f"{name}.txt"), "w", encoding="utf-8", buffering=1) as log,
              subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process):
            try:
                ending = False
                for line in process.stdout or ():
                    log.write(line)
                    if second := PROGRESS.match(line):
                        self.sample(load, int(second.group(1)))
                        if not ending and until(load):
                            ending = True
                            process.terminate()
                        # The condition has killed the nodes, so the requests in flight could only time out.
                        if not self.nodes:
                            return load
                process.wait()
            finally:
                process.kill()
        if not os.path.exists(path):
            raise Failure(f"the load generator has failed; see {log.name}")
        load.report = json.loads(proc.read_text(path))
        self.errors += load.report["errors"]
        return load

    def sample(self, load: Load, completed: int) -> None:
        load.samples.append((load.completed + completed, self.machine.counters()))
        self.check_nodes()
        if self.machine.free_bytes() < FREE_BYTES_MIN:
            raise Failure(f"the disk of {self.dir} is nearly full")
        if len(load.samples) > STALL_S_MAX and load.samples[-STALL_S_MAX][0] == load.completed:
            raise Failure(f"no request has succeeded for {STALL_S_MAX} s; see {self.logs}")
        # One node per second, because the cost of the sample counts as the cluster's.
        index = len(load.samples) % len(self.ids)
        load.peak_disk_bytes = max(load.peak_disk_bytes, bytes_below(self.path(self.ids[index], "data")))
        resident_kib = proc.keyed_lines(f"/proc/{self.nodes[index].pid}/status").get("VmRSS", 0)
        load.peak_resident_bytes = max(load.peak_resident_bytes, resident_kib * 1024)


def page(address: tuple[str, int], path: str) -> str:
    """Returns a page of a node's HTTP port, or nothing unless the node answers with status 200."""
    try:
        with contextlib.closing(http.client.HTTPConnection(*address, timeout=5)) as connection:
            connection.request("GET", path)
            reply = connection.getresponse()
            return reply.read().decode() if reply.status == 200 else ""
    except (OSError, http.client.HTTPException):
        return ""


def is_ready(address: tuple[str, int]) -> bool:
    # A node that is still reading its log also lists no shard without a leader, but with status 503.
    return '"shards_without_leader":[]' in page(address, "/ready")
