"""The cases, and what the nodes must do in them."""

import itertools
import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from verify.redis.reference import Raw

from . import Failure
from .guest import Guest

OLDEST, DEBIAN_12, NEWEST = "bullseye", "bookworm", "trixie-backports"
NODES = (1, 2, 3)
# Limit on a start, and on the time in which a request is repeated.
WAIT_S = 240
# Values for each step of a case, and for the main job.
STEP_VALUES = 400
JOB_VALUES = 2000
REQUESTS_IN_FLIGHT = 32

CONFIGURATION = """\
[node]
id = {node}
data_dir = "/data/node-{node}"
spin_us = {spin_us}
[listen]
binary = "127.0.0.1:705{node}"
peer = "127.0.0.1:706{node}"
resp = "127.0.0.1:6379{node}"
[cluster]
id = "guest"
shards = {shards}
{nodes}
# An emulated CPU is too slow for the default times.
[raft]
tick_ms = 100
heartbeat_ms = 500
election_timeout_ms = 2000
slow_write_ms = 0
[wal]
io = "direct"
{small}"""
NODE = '[[cluster.nodes]]\nid = {0}\nbinary = "127.0.0.1:705{0}"\npeer = "127.0.0.1:706{0}"\nresp = "127.0.0.1:6379{0}"\n'
# With these, a few values fill several segments, and are read from the disk.
SMALL = """\
segment_bytes = 2097152
pool_min = 1
pool_max = 2
retain_bytes = 16777216
cache_bytes = 0
[storage]
replay_bytes = 1048576
[limits]
value_bytes_max = 65536
"""


@dataclass(frozen=True)
class Case:
    suite: str
    disk: str
    file_system: str
    # The requests in the disk's queue, and the KiB of each. Such a disk also takes only 500 requests per second.
    queue: tuple[int, int] | None = None
    is_main_job: bool = False
    # Two NUMA nodes with two CPUs each. Those of the second are isolated.
    has_numa: bool = False

    def words(self) -> list[str]:
        load = "main-job" if self.is_main_job else "queue-{}x{}k".format(*self.queue) if self.queue else "kill"
        return [self.suite, self.disk, self.file_system, "numa" if self.has_numa else load]


def all_cases() -> list[Case]:
    cases = []
    for suite in (OLDEST, DEBIAN_12, NEWEST):
        cases += [Case(suite, disk, file_system) for disk in ("virtio", "nvme") for file_system in ("ext4", "xfs")]
        # Kernels before 6 leave it to the program to repeat a request that does not fit into the queue.
        cases += [Case(suite, "virtio", "xfs", queue) for queue in ([(32, 64), (4, 16)] if suite == OLDEST else [(4, 16)])]
    return [*cases, Case(DEBIAN_12, "virtio", "ext4", has_numa=True), Case(DEBIAN_12, "virtio", "ext4", is_main_job=True)]


def value_of(key: int) -> bytes:
    return random.Random(key).randbytes(4096)


class Run:
    """One run of a case. `step` says what it is doing, for the message of a failure."""

    def __init__(self, case: Case, boot: Callable[[], Guest]) -> None:
        self.case, self.boot, self.guest = case, boot, boot()
        self.step = "boot"
        self.acknowledged: list[int] = []
        self.keys = itertools.count()

    def run(self) -> str:
        """Returns what was checked."""
        self.mount()
        if self.case.has_numa:
            return self.pinning()
        self.guest.run("ringkv found --config /tmp/1.toml")
        self.start("first start", NODES)
        return self.main_job() if self.case.is_main_job else self.restart_and_kill()

    def pinning(self) -> str:
        """Checks that the executors and their buffers are on the isolated NUMA node, and no other threads of the cores."""
        self.step = "start with node.pin"
        self.guest.run("ringkv init /tmp/pin.toml --node 1=127.0.0.1 --cores 2 --shards 2 --no-sizing --data-dir /data/pin")
        self.guest.run("sed -i 's/^pin = false/pin = true/' /tmp/pin.toml")
        self.guest.run("ringkv found --config /tmp/pin.toml")
        self.guest.run("taskset f ringkv serve --config /tmp/pin.toml >/tmp/1.log 2>&1 & node1=$!")
        self.guest.run(f"ringkv status --wait {WAIT_S} && ringkv set key value")
        self.step = "places of threads and memory"
        threads = self.guest.run("cat /proc/$node1/task/*/status")
        places = set(re.findall(r"Name:\s*((?:core|apply|keep|read)-\d).*?Cpus_allowed_list:\s*(\S+)", threads, re.DOTALL))
        # The runtime's thread for blocking calls has the name of its executor.
        others = {(f"{name}-{core}", "0-1") for name in ("core", "apply", "keep", "read") for core in (0, 1)}
        if places != {("core-0", "2"), ("core-1", "3")} | others:
            raise Failure(f"the threads are on the CPUs {sorted(places)}")
        # Each executor registers 32 MiB in one piece. The other threads run on the far node, so their memory belongs there.
        maps = self.guest.run("grep -v file= /proc/$node1/numa_maps")
        far, near = (sum(map(int, re.findall(rf" N{node}=(\d+)", maps))) // 256 for node in (0, 1))
        buffers = [sum(int(pages) // 8192 for pages in re.findall(rf" N{node}=(\d+)", maps)) for node in (0, 1)]
        if buffers != [0, 2]:
            raise Failure(f"{buffers[1]} of the executors' two buffers are on their NUMA node, and {buffers[0]} on the other")
        return f"{near} MiB near the executors, {far} MiB far"

    def restart_and_kill(self) -> str:
        self.write("writes")
        # The leaders must later read from their logs what this node has missed.
        self.stop("stop of one node", [3])
        self.write("writes on two nodes")
        self.stop("stop", [1, 2])
        self.start("restart", NODES)
        self.read("reads after the restart")
        self.write("writes before the kill", kills=True)
        self.step, self.guest = "boot after the kill", self.boot()
        self.mount()
        self.start("start after the kill", NODES)
        self.read("reads after the kill")
        self.stop("last stop", NODES)
        return f"{len(self.acknowledged)} values"

    def main_job(self) -> str:
        options = f"--verify --keys {JOB_VALUES} --distribution sequential --clients 1 --pipeline 64 --warmup 0"
        options += f" --timeout-ms {WAIT_S * 1000} --json /tmp/bench.json"
        self.step = "ringkv-bench mixed"
        self.guest.run(f"ringkv-bench mixed {options} --seconds 3")
        self.stop("stop", NODES)
        self.start("restart", NODES)
        self.step = "ringkv-bench read"
        # One client reads the keys in their order, so it has read all when it has made as many requests.
        for seconds in (2, 4, 8, 16, 64, 256):
            report = self.guest.run(f"ringkv-bench read {options} --no-load --seconds {seconds} >&- && cat /tmp/bench.json")
            if int(re.findall(r'"requests": *(\d+)', report)[0]) >= JOB_VALUES:
                self.stop("last stop", NODES)
                return f"{JOB_VALUES} values"
        raise Failure(f"the guest is too slow to read {JOB_VALUES} values")

    def mount(self) -> None:
        device = {"virtio": "vda", "nvme": "nvme0n1"}[self.case.disk]
        self.guest.run(f"until [ -b /dev/{device} ]; do sleep 0.1; done; mount -t {self.case.file_system} /dev/{device} /data")
        if self.case.queue:
            requests, kib = self.case.queue
            self.guest.run(f"cd /sys/block/{device}/queue && echo {requests} >nr_requests && echo {kib} >max_sectors_kb")
        is_small = not self.case.is_main_job
        for node in NODES:
            text = CONFIGURATION.format(
                node=node,
                nodes="".join(map(NODE.format, NODES)),
                shards=1 if is_small else 3,
                # A node that spins must get the completions of its rings while it polls.
                spin_us=int(is_small and node == 2),
                small=SMALL if is_small else "",
            )
            self.guest.run(f"echo '{text}' >/tmp/{node}.toml")

    def start(self, step: str, nodes: Sequence[int]) -> None:
        self.step = step
        for node in nodes:
            self.guest.run(f"ringkv serve --config /tmp/{node}.toml >>/tmp/{node}.log 2>&1 & node{node}=$!")
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                self.guest.run("ringkv status --wait 10 --endpoints 127.0.0.1:7051,127.0.0.1:7052,127.0.0.1:7053")
                return
            except Failure:
                self.guest.run("kill -0 $node1 $node2 $node3 || { echo a node has ended; tail -qn1 /tmp/?.log; false; }")
                if time.monotonic() > deadline:
                    raise

    def stop(self, step: str, nodes: Sequence[int]) -> None:
        """Stops nodes. They must not have complained about the disk, or have used another kind of I/O."""
        self.step = step
        self.guest.run("kill " + " ".join(f"$node{node}" for node in nodes))
        for node in nodes:
            self.guest.run(f"wait $node{node}")
        self.guest.run("! grep -E 'ERROR|os error 11[^0-9]|damaged|cannot read|io_uring[ ;]|buffered' /tmp/?.log")

    def write(self, step: str, kills: bool = False) -> None:
        """Writes new values. With `kills`, kills QEMU while further writes are in flight."""
        self.step = step
        wanted = len(self.acknowledged) + STEP_VALUES
        keys = itertools.takewhile(lambda _: kills or len(self.acknowledged) < wanted, self.keys)
        deadline = time.monotonic() + WAIT_S
        try:
            for key, reply in self.ask(keys, lambda key: [b"SET", b"%d" % key, value_of(key)]):
                if reply == b"+OK":
                    self.acknowledged.append(key)
                elif time.monotonic() > deadline:
                    raise Failure(f"a write has failed: {reply!r}")
                if kills and len(self.acknowledged) == wanted:
                    self.guest.kill()
        except ConnectionError:
            if not kills or len(self.acknowledged) < wanted:
                raise

    def read(self, step: str) -> None:
        """Reads all acknowledged values. Repeats the reads that the cluster refuses."""
        self.step = step
        keys, deadline = self.acknowledged, time.monotonic() + WAIT_S
        while keys:
            refused = []
            for key, reply in self.ask(iter(keys), lambda key: [b"GET", b"%d" % key]):
                if reply.startswith(b"-") and time.monotonic() < deadline:
                    refused.append(key)
                elif reply != b"$" + value_of(key):
                    raise Failure(f"the acknowledged value of key {key} is lost; the reply begins with {reply[:100]!r}")
            keys = refused

    def ask(self, keys: Iterator[int], command_of: Callable[[int], list[bytes]]) -> Iterator[tuple[int, bytes]]:
        """Sends a command for each key to a Redis port. Yields the replies; a value comes after a `$`."""
        port, waiting = self.guest.redis, list[int]()
        self.guest.start("nc 127.0.0.1 63791 <>/dev/host >&0")
        while True:
            for key in itertools.islice(keys, REQUESTS_IN_FLIGHT - len(waiting)):
                command = command_of(key)
                waiting.append(key)
                # The replies that came before a kill still count.
                with suppress(ConnectionError):
                    port.socket.sendall(Raw.pack(command))
            if not waiting:
                break
            reply = port.line().rstrip()
            if reply.startswith(b"$") and reply != b"$-1":
                reply = b"$" + port.input.read(int(reply[1:]) + 2)[:-2]
            yield waiting.pop(0), reply
        port.socket.sendall(b"QUIT\r\n")
        port.line()
        self.guest.finish()

    def save_logs(self, path: Path) -> None:
        """Copies the logs of the nodes, if the guest still answers."""
        self.guest.shell.socket.settimeout(30)
        with suppress(OSError, Failure):
            path.write_text(self.guest.run("tail -n 200 /tmp/?.log; top -bHn1 | head -n 15") + "\n")
