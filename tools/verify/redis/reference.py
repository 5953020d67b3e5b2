"""Starts real Redis servers on loopback, single or as a cluster, to compare RingKV with; and opens raw connections.

The servers are children of this process, store their files in a temporary directory, and end with the process. They use
free ports below the range that the kernel uses for outgoing connections.
"""

import contextlib
import ctypes
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time

START_SECONDS = 30
PR_SET_PDEATHSIG = 1


def end_with_parent():
    """Runs in a child: the kernel kills it when the thread that started it ends."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def free_ports(count):
    """Returns free ports whose cluster bus ports (10000 higher) are free, too."""
    found = []
    candidates = list(range(1100, 3000))
    random.shuffle(candidates)
    for port in candidates:
        try:
            for number in (port, port + 10000):
                with socket.socket() as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind(("127.0.0.1", number))
        except OSError:
            continue
        found.append(port)
        if len(found) == count:
            return found
    raise SystemExit("not enough free ports on the loopback interface")


def until(what, seconds, condition):
    """Waits for `condition` to return something true."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            result = condition()
            if result:
                return result
        except (OSError, EOFError):
            pass
        if time.monotonic() > deadline:
            raise SystemExit(f"{what}: timed out after {seconds} s")
        time.sleep(0.05)


class Redis:
    """One redis-server, or another program that takes the same options."""

    def __init__(self, *options, port=None, folder=None, program="redis-server"):
        if shutil.which(program) is None:
            raise SystemExit(f"{program} is not installed; run tools/setup")
        self.program = program
        self.port = port or free_ports(1)[0]
        self.folder = folder or tempfile.mkdtemp(prefix="reference-redis-")
        self.options = options
        self.start()

    def start(self):
        with open(os.path.join(self.folder, "log"), "ab") as log:
            self.process = subprocess.Popen(
                [self.program, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", self.folder,
                 "--save", "", "--daemonize", "no", *self.options],
                stdout=log, stderr=log, stdin=subprocess.DEVNULL, preexec_fn=end_with_parent)
        until("the real Redis to answer", START_SECONDS, self.answers)

    def answers(self):
        if self.process.poll() is not None:
            raise SystemExit(f"redis-server stopped unexpectedly; its log is in {self.folder}")
        return answers_ping(self.address)

    def kill(self):
        self.process.kill()
        self.process.wait()

    @property
    def address(self):
        return ("127.0.0.1", self.port)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)


@contextlib.contextmanager
def redis_cluster(*options, replicas=0):
    """Yields the nodes of a real Redis Cluster: three masters, each with an optional replica."""

    def is_well(node):
        info, role = ask(node.address, b"CLUSTER", b"INFO").raw, ask(node.address, b"INFO", b"replication").raw
        return (b"cluster_state:ok" in info and b"cluster_slots_ok:16384" in info
                and (b"role:slave" not in role or b"master_link_status:up" in role))

    options = ("--cluster-enabled", "yes", "--cluster-config-file", "nodes.conf", "--cluster-node-timeout", "1000",
               "--repl-diskless-sync-delay", "0", *options)
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(Redis(*options, port=port)) for port in free_ports(3 * (1 + replicas))]
        subprocess.run(["redis-cli", "--cluster", "create", *(f"127.0.0.1:{node.port}" for node in nodes),
                        "--cluster-replicas", str(replicas), "--cluster-yes"], check=True, stdout=subprocess.DEVNULL)
        until("the real cluster to be well", START_SECONDS, lambda: all(map(is_well, nodes)))
        yield nodes


def ask(address, *words, timeout=20):
    """Sends one command on a connection of its own."""
    with Raw(address, timeout) as raw:
        return raw.call(*words)


def answers_ping(address):
    return ask(address, b"PING").raw == b"+PONG\r\n"


class Reply:
    """A reply: its bytes and its value. The items of a list are pairs (kind, value); a map is a flat list, as in RESP2."""

    __slots__ = ("raw", "kind", "value")

    def __init__(self, raw, kind, value):
        self.raw, self.kind, self.value = raw, kind, value

    def __repr__(self):
        return repr(self.raw if len(self.raw) <= 300 else self.raw[:300] + b"...")

    @property
    def is_error(self):
        return self.kind in b"-!"

    @property
    def tree(self):
        return self.kind, self.value


class Raw:
    """A connection that sends any bytes, and returns replies together with their bytes."""

    def __init__(self, address, timeout=20):
        self.socket = socket.create_connection(address, timeout=timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = b""
        self.at = 0

    def close(self):
        self.socket.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    @staticmethod
    def pack(args):
        parts = [b"*%d\r\n" % len(args)]
        parts += [b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args]
        return b"".join(parts)

    def send(self, data):
        self.socket.sendall(data)

    def call(self, *args):
        return self.pipeline(args)[0]

    def pipeline(self, *commands):
        self.send(b"".join(map(self.pack, commands)))
        return [self.reply() for _ in commands]

    def more(self):
        data = self.socket.recv(1 << 16)
        if not data:
            raise EOFError("the server closed the connection")
        self.buffer += data

    def reply(self):
        """Returns the next reply; raises EOFError if the server has closed the connection."""
        self.buffer, self.at = self.buffer[self.at:], 0
        kind, value = self.parse()
        return Reply(self.buffer[:self.at], kind, value)

    def parse(self):
        while (end := self.buffer.find(b"\r\n", self.at)) < 0:
            self.more()
        kind, rest = self.buffer[self.at:self.at + 1], self.buffer[self.at + 1:end]
        self.at = end + 2
        if kind in b"+-:,#_(":
            return kind, int(rest) if kind == b":" else rest
        if kind not in b"$=!*~>%":
            raise ValueError(f"invalid start of a RESP reply: {kind + rest[:80]!r}")
        length = int(rest)
        if length < 0:
            return kind, None
        if kind in b"*~>%":
            return kind, [self.parse() for _ in range(length * (2 if kind == b"%" else 1))]
        self.at += length + 2
        while len(self.buffer) < self.at:
            self.more()
        return kind, self.buffer[end + 2:self.at - 2]

    def rest_until_closed(self, seconds):
        """Returns everything until the server closes, and whether it closed in time."""
        self.socket.settimeout(seconds)
        try:
            while True:
                self.more()
        except (EOFError, ConnectionError):
            closed = True
        except TimeoutError:
            closed = False
        data, self.buffer, self.at = self.buffer[self.at:], b"", 0
        return data, closed
