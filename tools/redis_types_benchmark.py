"""Measures commands on collections in rounds that alternate with INCR; called by tools/redis-types-benchmark.

This program is also the load generator. redis-benchmark cannot run for a given time, alternate two commands, or notice that
a pop found nothing.
"""

import argparse
import contextlib
import json
import os
import platform
import select
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from random import random

import proc
from redis_libraries import Address, addresses, leader_of_slot_0
from redis_reference import Raw, Redis, Reply

Figures = dict[str, float]
# The figures of the rounds, by server and row.
Rounds = dict[tuple[str, str], list[Figures]]

VALUE = b"v" * 16
SCRIPT = b"return redis.call('HINCRBY', KEYS[1], ARGV[1], 1)"
# Numbers in hashes have ten digits, so that a request has a fixed length.
NUMBER_MIN = 10**9
ELEMENTS_MAX = 16**7
FILL_STEP = 2000
FILL_PIPELINE = 4
REPLY_SECONDS = 120
# A round of LPOP gets elements for this multiple of INCR's rate, and ends early if it has used them.
POP_RESERVE = 1.5
IDLE_LOOK_S, IDLE_CPU_SHARE, IDLE_WAIT_S_MAX = 0.1, 0.15, 20
FILL_IDLE_WAIT_S_MAX = 180
# A rewrite of Redis's log would disturb the rounds of both servers.
REDIS_OPTIONS = ("--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0")
# The type of the key of each row.
ROWS = {"lpush": "list", "lpop": "list", "queue": "list", "hset": "hash", "zadd": "zset", "xadd": "stream", "script": "hash"}
LENGTH = {"list": b"LLEN", "hash": b"HLEN", "zset": b"ZCARD", "stream": b"XLEN"}


def say(text: str) -> None:
    print(f"redis-types-benchmark: {text}", file=sys.stderr, flush=True)


def member(number: int) -> bytes:
    return b"m%07x" % number


def steps(first: int, end: int) -> Iterator[range]:
    return (range(at, min(at + FILL_STEP, end)) for at in range(first, end, FILL_STEP))


def growth(kind: str, key: bytes, length: int, wanted: int) -> Iterator[list[bytes]]:
    """Returns the large commands that bring a collection to the wanted length."""
    for step in steps(length, wanted):
        if kind == "list":
            yield [b"RPUSH", key, *[VALUE] * len(step)]
        elif kind == "stream":
            script = b"for _ = 1, tonumber(ARGV[1]) do redis.call('XADD', KEYS[1], '*', 'f', ARGV[2]) end"
            yield [b"EVAL", script, b"1", key, b"%d" % len(step), VALUE]
        elif kind == "hash":
            yield [b"HSET", key, *(word for at in step for word in (member(at), b"%d" % NUMBER_MIN))]
        else:
            yield [b"ZADD", key, *(word for at in step for word in (b"%d" % (NUMBER_MIN + at), member(at)))]


def shrinkage(kind: str, key: bytes, length: int, wanted: int) -> Iterator[list[bytes]]:
    for step in reversed(list(steps(wanted, length))):
        if kind == "list":
            yield [b"LTRIM", key, b"%d" % -step.start, b"-1"]
        elif kind == "stream":
            yield [b"XTRIM", key, b"MAXLEN", b"%d" % step.start]
        else:
            raise SystemExit(f"{key!r} has {length} elements instead of {wanted}")


@dataclass
class Server:
    name: str
    address: Address
    pids: list[int]
    script: bytes = b""

    def call(self, *words: bytes) -> Reply:
        with Raw(self.address, REPLY_SECONDS) as raw:
            raw.send(raw.pack(words))
            return self.reply(raw)

    def reply(self, raw: Raw) -> Reply:
        reply: Reply = raw.reply()
        if reply.is_error:
            raise SystemExit(f"{self.name} replied {reply}")
        return reply

    def call_all(self, commands: Iterable[list[bytes]]) -> None:
        with Raw(self.address, REPLY_SECONDS) as raw:
            pending = 0
            for words in commands:
                raw.send(raw.pack(words))
                pending += 1
                if pending == FILL_PIPELINE:
                    self.reply(raw)
                    pending -= 1
            for _ in range(pending):
                self.reply(raw)

    def length(self, kind: str, key: bytes) -> int:
        return int(self.call(LENGTH[kind], key).value)

    def resize(self, kind: str, key: bytes, wanted: int) -> None:
        length = self.length(kind, key)
        self.call_all((growth if length < wanted else shrinkage)(kind, key, length, wanted))
        if (length := self.length(kind, key)) != wanted:
            raise SystemExit(f"{self.name}: {key!r} has {length} elements instead of {wanted}")

    def used(self) -> tuple[float, ...]:
        """Returns the CPU seconds of the processes, and the bytes that they have written to disk and read from it."""
        counters = [proc.process_counters(pid) for pid in self.pids]
        cpu_ns = sum(one["user_ns"] + one["system_ns"] for one in counters)
        return cpu_ns / 1e9, *(sum(one[name] for one in counters) for name in ("disk_written_bytes", "disk_read_bytes"))

    def wait_until_idle(self, seconds_max: float = IDLE_WAIT_S_MAX) -> None:
        deadline = time.monotonic() + seconds_max
        while time.monotonic() < deadline:
            before = self.used()[0]
            time.sleep(IDLE_LOOK_S)
            if self.used()[0] - before <= IDLE_CPU_SHARE * IDLE_LOOK_S * len(self.pids):
                return


@dataclass
class Request:
    """Builds requests of one kind. The reply must start with `reply`, and has one line unless it is a bulk string."""

    build: Callable[[], bytes]
    reply: bytes


def fixed(reply: bytes, *words: bytes) -> Request:
    packed = Raw.pack(words)
    return Request(lambda: packed, reply)


def requests_of(row: str, key: bytes, elements: int, script: bytes) -> list[Request]:
    """Returns the requests that each client sends in turn."""
    # Both placeholders become as long as the text that they replace.
    some_member, some_number = b"m???????", b"##########"

    def template(*words: bytes) -> bytes:
        packed: bytes = Raw.pack(words)
        return packed.replace(some_member, b"m%07x").replace(some_number, b"%d")

    def any_below() -> int:
        return int(random() * elements)

    push, popped = fixed(b":", b"LPUSH", key, VALUE), b"$%d\r\n%b" % (len(VALUE), VALUE)
    hset, zadd = template(b"HSET", key, some_member, some_number), template(b"ZADD", key, some_number, some_member)
    evalsha = template(b"EVALSHA", script, b"1", key, some_member)
    return {
        "incr": [fixed(b":", b"INCR", key)],
        "lpush": [push],
        "lpop": [fixed(popped, b"LPOP", key)],
        "queue": [push, fixed(popped, b"RPOP", key)],
        "hset": [Request(lambda: hset % (any_below(), NUMBER_MIN + int(random() * NUMBER_MIN)), b":0\r")],
        # With few members, a score from their own range would often be the old one, and the command would not write.
        "zadd": [Request(lambda: zadd % (NUMBER_MIN + int(random() * max(elements, 10**6)), any_below()), b":0\r")],
        "xadd": [fixed(b"$", b"XADD", key, b"*", b"f", VALUE)],
        "script": [Request(lambda: evalsha % any_below(), b":")],
    }[row]


@dataclass
class Client:
    connection: socket.socket
    sent: int = 0
    began: float = 0
    received: bytes = b""


def load(server: Server, requests: list[Request], clients: int, seconds: float, count_max: float) -> tuple[list[float], float]:
    """Returns the latencies of the requests, and the time until the last reply, in seconds."""
    latencies: list[float] = []
    with contextlib.ExitStack() as stack:
        poll, by_descriptor = stack.enter_context(select.epoll()), {}
        for _ in range(clients):
            connection = stack.enter_context(socket.create_connection(server.address))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            poll.register(connection, select.EPOLLIN)
            by_descriptor[connection.fileno()] = Client(connection)
        start = now = time.perf_counter()
        for client in by_descriptor.values():
            client.began = start
            client.connection.sendall(requests[0].build())
        in_flight = clients
        while in_flight:
            if not (events := poll.poll(REPLY_SECONDS)):
                raise SystemExit(f"{server.name} has not replied for {REPLY_SECONDS} s")
            for descriptor, _ in events:
                client = by_descriptor[descriptor]
                if not (data := client.connection.recv(4096)):
                    raise SystemExit(f"{server.name} closed the connection; check its log")
                client.received = data = client.received + data
                if data.count(b"\n") < (2 if data.startswith(b"$") and not data.startswith(b"$-") else 1):
                    continue
                if not data.startswith(requests[client.sent % len(requests)].reply) or data.startswith(b"$-"):
                    raise SystemExit(f"{server.name}: unexpected reply {data!r}")
                now = time.perf_counter()
                latencies.append(now - client.began)
                client.sent, client.began, client.received = client.sent + 1, now, b""
                if now < start + seconds and len(latencies) + in_flight <= count_max:
                    client.connection.sendall(requests[client.sent % len(requests)].build())
                else:
                    in_flight -= 1
    return latencies, now - start


def key_of(kind: str, elements: int) -> bytes:
    return f"{kind}:{elements}".encode()


@dataclass
class Measurement:
    """Rounds of all rows. Without `pauses`, the background work of one round runs into the next."""

    options: argparse.Namespace
    pauses: bool = True
    rounds: Rounds = field(default_factory=dict)

    def round(self, server: Server, requests: list[Request], count_max: float = float("inf")) -> Figures:
        if self.pauses:
            server.wait_until_idle()
        before, own_cpu = server.used(), time.process_time()
        latencies, seconds = load(server, requests, self.options.clients, self.options.seconds, count_max)
        own_cpu = time.process_time() - own_cpu
        if self.pauses:
            server.wait_until_idle()
        cpu, written, read = (now - then for now, then in zip(server.used(), before, strict=True))
        count = len(latencies)
        latencies.sort()
        return {"rps": count / seconds, "p50_ms": latencies[count // 2] * 1e3, "p99_ms": latencies[count * 99 // 100] * 1e3,
                "server_cpu_us": cpu / count * 1e6, "client_cpu_us": own_cpu / count * 1e6, "disk_bytes": written / count,
                "read_bytes": read / count}

    def incr(self, server: Server) -> float:
        figures = self.round(server, requests_of("incr", b"counter", 0, b""))
        self.rounds.setdefault((server.name, "incr"), []).append({**figures, "of_incr": 1})
        return figures["rps"]

    def all_rows(self, server: Server) -> None:
        before = self.incr(server)
        for row in self.options.rows:
            for elements in self.options.elements:
                kind, key = ROWS[row], key_of(ROWS[row], elements)
                reserve = int(POP_RESERVE * before * self.options.seconds) + self.options.clients if row == "lpop" else 0
                server.resize(kind, key, elements + reserve)
                figures = self.round(server, requests_of(row, key, elements, server.script), reserve or float("inf"))
                after = self.incr(server)
                figures["of_incr"] = figures["rps"] / statistics.mean((before, after))
                self.rounds.setdefault((server.name, f"{row} {elements}"), []).append(figures)
                say(f"{server.name}: {row}, {elements} elements: {figures['rps']:.0f}/s, {figures['of_incr']:.2f} of INCR")
                before = after

    def report(self, title: str) -> list[dict[str, object]]:
        """Prints the medians, and returns them with the figures of all rounds."""
        medians = {name: {figure: statistics.median(one[figure] for one in rounds) for figure in rounds[0]}
                   for name, rounds in self.rounds.items()}
        print(f"\n{title}\n{'row, elements':18}{'server':8}{'requests/s':>11}{'of INCR':>9}{'(range)':>14}{'p50 ms':>8}"
              f"{'p99 ms':>8}{'server µs':>11}{'client µs':>11}{'bytes written':>15}{'read':>7}")
        for row in dict.fromkeys(row for _, row in medians):
            for server in dict.fromkeys(server for server, _ in medians):
                one, ratios = medians[server, row], [figures["of_incr"] for figures in self.rounds[server, row]]
                print(f"{row:18}{server:8}{one['rps']:11.0f}{one['of_incr']:9.2f}{f'({min(ratios):.2f}-{max(ratios):.2f})':>14}"
                      f"{one['p50_ms']:8.2f}{one['p99_ms']:8.2f}{one['server_cpu_us']:11.1f}{one['client_cpu_us']:11.1f}"
                      f"{one['disk_bytes']:15.0f}{one['read_bytes']:7.0f}", flush=True)
        return [{"server": server, "row": row, **figures, "rounds": self.rounds[server, row]}
                for (server, row), figures in medians.items()]


def prepare(server: Server, options: argparse.Namespace) -> None:
    server.call(b"FLUSHDB")
    server.script = server.call(b"SCRIPT", b"LOAD", SCRIPT).value
    for kind in dict.fromkeys(ROWS[row] for row in options.rows):
        for elements in options.elements:
            began = time.monotonic()
            server.resize(kind, key_of(kind, elements), elements)
            say(f"{server.name}: filled a {kind} with {elements} elements in {time.monotonic() - began:.1f} s")
    server.wait_until_idle(FILL_IDLE_WAIT_S_MAX)


def phases(servers: list[Server], options: argparse.Namespace) -> Iterator[tuple[str, Measurement]]:
    def side_by_side() -> Measurement:
        measurement = Measurement(options)
        for _ in range(options.rounds):
            for server in servers:
                measurement.all_rows(server)
        return measurement

    yield "at first", side_by_side()
    if options.minutes:
        sustained, end = Measurement(options, pauses=False), time.monotonic() + 60 * options.minutes
        while time.monotonic() < end:
            sustained.all_rows(servers[0])
        yield f"during {options.minutes:g} minutes without pauses", sustained
        yield f"after {options.minutes:g} minutes", side_by_side()


def parse_options() -> argparse.Namespace:
    def numbers(text: str) -> list[int]:
        return [int(word) for word in text.split(",")]

    parser = argparse.ArgumentParser(prog="tools/redis-types-benchmark", usage="see --help")
    parser.add_argument("--one-shard", type=addresses, required=True)
    parser.add_argument("--cluster", type=addresses, required=True)
    parser.add_argument("--pids", type=numbers, required=True)
    parser.add_argument("--out", required=True)
    parser.add_argument("--rows", type=lambda text: text.split(","), default=list(ROWS))
    parser.add_argument("--elements", type=numbers, default=[10_000_000])
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--minutes", type=float, default=0)
    parser.add_argument("--follower", action="store_true")
    parser.add_argument("--no-redis", action="store_true")
    options = parser.parse_args()
    if len(options.elements) == 1:
        options.elements = sorted({10, *options.elements})
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"--rows does not know {', '.join(sorted(unknown))}")
    if not all(1 <= elements <= ELEMENTS_MAX for elements in options.elements):
        parser.error(f"--elements must be between 1 and {ELEMENTS_MAX}")
    if options.seconds <= 0 or options.minutes < 0:
        parser.error("--seconds and --minutes must be positive")
    return options


def main() -> None:
    options = parse_options()
    leader = leader_of_slot_0(options.cluster)
    node = options.one_shard[(leader if options.follower else leader - 1) % len(options.one_shard)]
    servers = [Server("ringkv", node, options.pids)]
    with contextlib.ExitStack() as stack:
        if not options.no_redis:
            # Its files are beside those of the nodes, because the temporary directory may be in memory.
            real = stack.enter_context(Redis(*REDIS_OPTIONS, folder=tempfile.mkdtemp(prefix="redis-", dir=options.out)))
            servers.append(Server("redis", real.address, [real.process.pid]))
        for server in servers:
            prepare(server, options)
        results = {title: measurement.report(title) for title, measurement in phases(servers, options)}
    if (now := leader_of_slot_0(options.cluster)) != leader:
        say(f"the leader has changed from node {leader} to node {now}, so the rounds are not comparable; measure again")
    with open(os.path.join(options.out, "results.json"), "w", encoding="utf-8") as file:
        json.dump({"time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "machine": platform.platform(),
                   "options": vars(options), "leader_changed": now != leader, "results": results}, file, indent=1)
        file.write("\n")


if __name__ == "__main__":
    main()
