"""Measures Redis, Valkey, or a Redis port of RingKV on loopback.

usage: redis_load.py PORT write|read|fill --clients N --pipeline N --value-size BYTES --keys N [--seconds S]
                     [--cluster] [--synced]

Each client sends `pipeline` requests at once, and the next ones after the last reply. The latency of a request ends with the
last reply of its pipeline. `fill` writes each key once. Prints JSON; cpu_us is the CPU time of this process per request.

This program needs about as much CPU time as redis-benchmark, which does not fit here: it measures the latency of a pipeline
up to the first reply, cannot send WAITAOF after SET, and with --cluster uses only one slot of each node.

With --cluster, each client sends requests to one node, for keys that CLUSTER SLOTS assigns to this node. If a slot moves
during the measurement, the result has 0 requests, and the caller must repeat the measurement.

With --synced, writes end with `WAITAOF 1 1`: the primary and one replica have synced them. A replica reports its synced
offset only when the primary asks, and the primary asks when it receives WAITAOF. If a client sent WAITAOF together with the
SETs, the replica would report the offset before its sync, and the next report would come a second later. So the client sends
WAITAOF after the replies to the SETs, and repeats it after a timeout.
"""

import argparse
import binascii
import functools
import itertools
import json
import random
import select
import socket
import time

from redis_reference import Raw

KEY = b"key:%012d"
KEY_BYTES = len(KEY % 0)
SLOTS = 16384
SYNCED_REPLY_LINES = 3


def command(*words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


class Moved(Exception):
    """The leader of a key has changed."""


class Client:
    """One connection. The request is built once; for each pipeline only the keys are replaced."""

    buffer = bytearray(1 << 18)

    def __init__(self, options, poll, port, choose):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self.poll, self.choose = poll, choose
        poll.register(self.socket, select.EPOLLIN)
        key = KEY % 0
        if options.operation == "read":
            one = command(b"GET", key)
            self.known = b"$%d\r\n" % options.value_size
            self.reply_bytes = (len(self.known) + options.value_size + 2) * options.pipeline
        else:
            one = command(b"SET", key, random.randbytes(options.value_size))
            self.known = b"+OK\r\n" * options.pipeline
            self.reply_bytes = len(self.known)
        self.request = bytearray(one * options.pipeline)
        self.places = range(one.index(key), len(self.request), len(one))
        # The timeout in ms equals the number of clients, so all clients together repeat WAITAOF at most once per ms.
        self.question = command(b"WAITAOF", b"1", b"1", b"%d" % options.clients) if options.synced else b""
        self.asked = False
        self.unsent = None

    def begin(self):
        for at, key in zip(self.places, self.choose()):
            self.request[at:at + KEY_BYTES] = key
        self.begun = time.perf_counter()
        self.received, self.asked = 0, False
        self.send(memoryview(self.request))

    def send(self, data):
        """Sends as much as the socket accepts, and stores the rest in `unsent`."""
        try:
            sent = self.socket.send(data)
        except BlockingIOError:
            sent = 0
        rest = data[sent:]
        if bool(rest) != (self.unsent is not None):
            self.poll.modify(self.socket, select.EPOLLIN | select.EPOLLOUT if rest else select.EPOLLIN)
        self.unsent = rest or None

    def receive(self):
        """Reads replies. Returns the latency in seconds after the last one, otherwise None."""
        count = self.socket.recv_into(self.buffer)
        if not count:
            raise SystemExit("the server closed the connection; check its log")
        if self.asked:
            done = self.is_synced(bytes(self.buffer[:count]))
        else:
            known = self.known[self.received:self.received + count]
            if not self.buffer.startswith(known):
                if b"-MOVED " in self.buffer[:count]:
                    raise Moved
                raise SystemExit(f"unexpected reply: {bytes(self.buffer[:min(count, 200)])!r}")
            self.received += count
            done = self.received >= self.reply_bytes
            if done and self.question:
                self.asked, self.answer, done = True, b"", False
                self.send(self.question)
        return time.perf_counter() - self.begun if done else None

    def is_synced(self, data):
        """Reads the reply to WAITAOF: the numbers of primaries and replicas that have synced the writes."""
        self.answer += data
        if self.answer.startswith(b"-"):
            raise SystemExit(f"WAITAOF needs Valkey or Redis 7.2, with appendonly: {self.answer!r}")
        if self.answer.count(b"\r\n") < SYNCED_REPLY_LINES:
            return False
        if all(int(line[1:]) >= 1 for line in self.answer.split(b"\r\n")[1:SYNCED_REPLY_LINES]):
            return True
        self.answer = b""
        self.send(self.question)
        return False


def keys_by_port(options):
    """Returns the keys of each node."""
    keys = [KEY % number for number in range(options.keys)]
    if not options.cluster:
        return {options.port: keys}
    with Raw(("127.0.0.1", options.port)) as raw:
        ranges = raw.call(b"CLUSTER", b"SLOTS").value
    owners = [None] * SLOTS
    for _, ((_, first), (_, last), (_, master), *_) in ranges:
        owners[first:last + 1] = [master[1][1]] * (last + 1 - first)
    by_port = {}
    for key in keys:
        by_port.setdefault(owners[binascii.crc_hqx(key, 0) % SLOTS], []).append(key)
    return by_port


def connect(options, poll):
    """Returns the clients. Each has a node, and a function that chooses the keys of the next pipeline."""
    by_port = keys_by_port(options)
    if options.operation == "fill":
        keys = itertools.cycle(by_port[options.port])
        nodes = [(options.port, lambda: itertools.islice(keys, options.pipeline))]
    else:
        nodes = [(port, functools.partial(random.choices, keys, k=options.pipeline)) for port, keys in by_port.items()]
    return [Client(options, poll, *nodes[number % len(nodes)]) for number in range(options.clients)]


def measure(options):
    """Returns the sorted latencies of the pipelines, the length of the measurement, and its CPU time, in seconds."""
    poll = select.epoll()
    clients = connect(options, poll)
    by_descriptor = {client.socket.fileno(): client for client in clients}
    latencies = []
    filling = options.operation == "fill"
    pipelines_left = -(-options.keys // options.pipeline) - len(clients) if filling else float("inf")
    in_flight = len(clients)
    cpu = time.process_time()
    start = now = time.perf_counter()
    for client in clients:
        client.begin()
    while now < start + options.seconds and in_flight:
        for descriptor, event in poll.poll(0.1):
            client = by_descriptor[descriptor]
            if event & select.EPOLLOUT:
                client.send(client.unsent)
            latency = client.receive() if event & ~select.EPOLLOUT else None
            if latency is not None:
                latencies.append(latency)
                if pipelines_left > 0:
                    pipelines_left -= 1
                    client.begin()
                else:
                    in_flight -= 1
        now = time.perf_counter()
    if filling and in_flight:
        raise SystemExit(f"writing {options.keys} keys took longer than {options.seconds} s; check that the server is not overloaded")
    return sorted(latencies), now - start, time.process_time() - cpu


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("port", type=int)
    parser.add_argument("operation", choices=("write", "read", "fill"))
    for name in ("clients", "pipeline", "value-size", "keys"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--cluster", action="store_true")
    parser.add_argument("--synced", action="store_true")
    options = parser.parse_args()
    try:
        latencies, seconds, cpu = measure(options)
    except Moved:
        latencies, seconds, cpu = [], options.seconds, 0
    requests = len(latencies) * options.pipeline
    latencies = latencies or [0]
    p50, p99 = (latencies[len(latencies) * percent // 100] for percent in (50, 99))
    print(json.dumps({"requests": requests, "qps": requests / seconds, "p50_us": p50 * 1e6, "p99_us": p99 * 1e6,
                      "cpu_us": cpu / max(1, requests) * 1e6}))


if __name__ == "__main__":
    main()
