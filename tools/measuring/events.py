"""Watchers of RingKV and of etcd that only look for markers in the bytes, so that both cost the generator equally little."""

import random
import re
import selectors
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

from measuring import etcd_load as grpc
from measuring.cluster import Failure, Figures
from measuring.kept import thread_times

Address = tuple[str, int]

PREFIX = b"watched/"
KEYS = 100_000
NUMBER = re.compile(PREFIX + rb"(\d{6})")
VALUE = b"v" * 32
RESET = b"event: reset"
WARMUP_S = 1
SILENCE_S_MAX = 30


def key_of(number: int) -> bytes:
    return PREFIX + b"%06d" % number


class Writer(Protocol):
    """Sends puts to the leaders."""

    sockets: list[socket.socket]

    def put(self, key: bytes) -> None: ...

    def flush(self) -> None: ...

    def receive(self, stream: socket.socket) -> int:
        """Reads once, and returns the number of puts that have succeeded. Repeats the others."""


class Watcher(Protocol):
    sockets: list[socket.socket]

    def read(self, stream: socket.socket) -> bytes:
        """Reads once, and returns bytes with the events."""


class Stream:
    """A watcher that has sent its only request."""

    def __init__(self, stream: socket.socket) -> None:
        self.sockets = [stream]

    def read(self, stream: socket.socket) -> bytes:
        if not (piece := stream.recv(1 << 18)):
            raise Failure("a server has ended a watch")
        return piece


class EtcdWriter:
    def __init__(self, port: int) -> None:
        self.connection = grpc.Connection(port)
        self.sockets = [self.connection.socket]

    def put(self, key: bytes) -> None:
        self.connection.waiting.append(grpc.Call(b"Put", grpc.protobuf_field(1, key) + grpc.protobuf_field(2, VALUE), 0))

    def flush(self) -> None:
        self.connection.send()

    def receive(self, stream: socket.socket) -> int:
        calls = list(self.connection.receive())
        failed = [call for call in calls if not call.answer_bytes]
        self.connection.waiting.extend(failed)
        return len(calls) - len(failed)


def connect(address: Address, is_stalled: bool = False) -> socket.socket:
    stream = socket.socket()
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if is_stalled:
        # Otherwise the kernel would keep what the node is to keep.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    stream.connect(address)
    return stream


def ringkv_watcher(address: Address, prefix: bytes = PREFIX, is_stalled: bool = False) -> socket.socket:
    stream = connect(address, is_stalled)
    stream.sendall(b"GET /v1/watch?prefix=%b&values=true HTTP/1.1\r\nHost: localhost\r\n\r\n" % prefix)
    return stream


def etcd_watcher(address: Address) -> socket.socket:
    """Its windows are so large that it never has to send anything again."""
    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/etcdserverpb.Watch/Watch"),
              (b":authority", b"localhost"), (b"content-type", b"application/grpc"), (b"te", b"trailers")]
    headers = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in fields)
    end = PREFIX[:-1] + bytes([PREFIX[-1] + 1])
    create = grpc.protobuf_field(1, grpc.protobuf_field(1, PREFIX) + grpc.protobuf_field(2, end))
    initial_window_size, window = 4, grpc.RECEIVE_WINDOW_BYTES
    stream = connect(address)
    stream.sendall(grpc.PREFACE + grpc.frame(grpc.SETTINGS, 0, 0, struct.pack(">HI", initial_window_size, window))
                   + grpc.frame(grpc.WINDOW_UPDATE, 0, 0, struct.pack(">I", window)))
    # The server begins with its settings.
    stream.recv(1)
    stream.sendall(grpc.frame(grpc.SETTINGS, grpc.ACK, 0, b"") + grpc.frame(grpc.HEADERS, grpc.END_HEADERS, 1, headers)
                   + grpc.frame(grpc.DATA, 0, 1, struct.pack(">BI", 0, len(create)) + create))
    return stream


class Markers:
    """Finds markers in a stream, also across its pieces. A header of HTTP/2 may divide one in some thousand, which is missed."""

    KEPT_BYTES = 32

    def __init__(self) -> None:
        self.tail = b""

    def count(self, piece: bytes, counts: Counter[bytes]) -> None:
        data = self.tail + piece
        for marker in PREFIX, RESET:
            counts[marker] += data.count(marker) - self.tail.count(marker)
        self.tail = data[-self.KEPT_BYTES:]

    def numbers(self, piece: bytes) -> list[int]:
        """Returns the numbers of the keys."""
        data = self.tail + piece
        numbers = [int(found[1]) for found in NUMBER.finditer(data) if found.end() > len(self.tail)]
        self.tail = data[-self.KEPT_BYTES:]
        return numbers


class Run:
    """One load. It closes its sockets at the end."""

    def __init__(self, writer: Writer, watchers: Sequence[Watcher], pids: list[int]) -> None:
        self.writer, self.pids = writer, pids
        self.watchers = {watcher: Markers() for watcher in watchers}
        self.owners = {stream: watcher for watcher in watchers for stream in watcher.sockets}
        self.sent = self.written = 0
        self.selector = selectors.DefaultSelector()
        for stream in [*writer.sockets, *self.owners]:
            self.selector.register(stream, selectors.EVENT_READ, stream)

    def __enter__(self) -> "Run":
        return self

    def __exit__(self, *_: object) -> None:
        self.selector.close()
        for stream in [*self.writer.sockets, *self.owners]:
            stream.close()

    def put(self, number: int) -> None:
        self.writer.put(key_of(number))
        self.sent += 1

    def turn(self, wait_s: float, on_piece: Callable[[Markers, bytes], object]) -> None:
        self.writer.flush()
        for key, _ in self.selector.select(wait_s):
            if watcher := self.owners.get(key.data):
                on_piece(self.watchers[watcher], watcher.read(key.data))
            else:
                self.written += self.writer.receive(key.data)

    def await_watchers(self) -> None:
        """Writes until each watcher has had an event."""
        waiting, deadline = set(self.watchers.values()), time.monotonic() + SILENCE_S_MAX
        while waiting:
            if time.monotonic() > deadline:
                raise Failure(f"{len(waiting)} watchers get no events: {waiting.pop().tail!r}")
            if self.sent == self.written:
                self.put(KEYS)
            self.turn(0.1, lambda markers, piece: waiting.discard(markers) if markers.numbers(piece) else None)

    def clocks(self) -> tuple[float, float, float]:
        """Returns the time, and the CPU time of the servers and of the generator, in seconds."""
        return time.perf_counter(), thread_times(self.pids)["all"] / 1e9, time.process_time()

    def latency(self, rate: int, seconds: float) -> Figures:
        """Writes at a fixed rate, whatever the answers do. Each write has its own key."""
        self.await_watchers()
        count, warmup = int(rate * (seconds + WARMUP_S)), rate * WARMUP_S
        sent_at, latencies = list[float](), list[float]()

        def note(markers: Markers, piece: bytes) -> None:
            now = time.perf_counter()
            latencies.extend(now - sent_at[number] for number in markers.numbers(piece) if warmup <= number < KEYS)

        begun, servers, generator = self.clocks()
        while len(latencies) < (count - warmup) * len(self.watchers):
            now = time.perf_counter()
            if now > begun + count / rate + SILENCE_S_MAX:
                raise Failure(f"only {len(latencies)} events have arrived for {count - warmup} writes")
            while len(sent_at) < min(count, (now - begun) * rate):
                self.put(len(sent_at))
                sent_at.append(now)
            self.turn(begun + len(sent_at) / rate - now if len(sent_at) < count else 0.1, note)
        _, servers_after, generator_after = self.clocks()
        latencies.sort()
        return {**{f"p{percent}_ms": latencies[len(latencies) * percent // 100] * 1e3 for percent in (50, 99)},
                "servers_cpu_us_per_write": (servers_after - servers) * 1e6 / count,
                "generator_cpu_us_per_write": (generator_after - generator) * 1e6 / count}

    def flood(self, seconds: float, in_flight: int) -> Counter[bytes]:
        counts, end = Counter[bytes](), time.monotonic() + seconds
        while time.monotonic() < end:
            for _ in range(in_flight - self.sent + self.written):
                self.put(random.randrange(KEYS))
            self.turn(0.1, lambda markers, piece: markers.count(piece, counts))
        if counts[RESET]:
            raise Failure("a watcher has fallen so far behind that it was reset; its listing would count as events")
        return counts

    def throughput(self, seconds: float, in_flight: int = 256) -> Figures:
        """`delivered_percent` is below 100 if the watchers fall behind the writes."""
        self.await_watchers()
        self.flood(WARMUP_S, in_flight)
        before, written = self.clocks(), self.written
        counts = self.flood(seconds, in_flight)
        seconds, servers, generator = (now - then for now, then in zip(self.clocks(), before, strict=True))
        events, written = max(counts[PREFIX], 1), max(self.written - written, 1)
        return {"events_per_s": events / seconds, "writes_per_s": written / seconds,
                "delivered_percent": 100 * events / written / len(self.watchers),
                "servers_cpu_us_per_event": servers * 1e6 / events, "generator_cpu_us_per_event": generator * 1e6 / events}
