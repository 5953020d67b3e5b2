"""Measures an etcd on loopback with many keys; h2load can only repeat one request.

usage: etcd_load.py PORT OPERATION --clients N --pipeline N --value-size BYTES --keys N --seconds S

Each client is a gRPC connection with `pipeline` requests in flight. `load` writes each key once; `write`, `read` and `mixed`
choose keys uniformly; `ycsb-a`, `ycsb-b` and `ycsb-c` choose them as ringkv-bench does. Reads are linearizable. Prints JSON;
cpu_us is the CPU time of this process per request.

A gRPC library for Python needs more CPU time per request than etcd, so this program writes the frames of HTTP/2 (RFC 9113)
itself. It decodes no headers: a call has succeeded if its answer has a message.
"""

import argparse
import json
import random
import selectors
import socket
import struct
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from measuring import ycsb

READ_SHARES = {"load": 0, "write": 0, "mixed": 0.5, "read": 1, **ycsb.READ_SHARES}
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
# The length and the type in one word, the flags, the stream.
FRAME_HEAD = struct.Struct(">IBI")
INITIAL_WINDOW_BYTES = 65_535
RECEIVE_WINDOW_BYTES = 1 << 30
# A request must fit into one frame.
VALUE_BYTES_MAX = 16_000
POOL_BYTES = 2 << 20
# Failed calls are repeated, as RingKV's client does it, because a change of the leader fails all that are in flight.
FAILURES_MAX = 10_000
SILENCE_S_MAX = 60


def protobuf_field(number: int, value: bytes) -> bytes:
    """Encodes a length-delimited field of a protocol buffer."""
    length, encoded = len(value), b""
    while length > 127:
        encoded, length = encoded + bytes([length & 127 | 128]), length >> 7
    return bytes([number << 3 | 2]) + encoded + bytes([length]) + value


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return FRAME_HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


@dataclass(slots=True)
class Call:
    method: bytes
    message: bytes
    begun: float
    answer_bytes: int = 0
    # Only the answer of a transaction is kept.
    answer: bytes = b""


class Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=SILENCE_S_MAX)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.output = [PREFACE, frame(SETTINGS, 0, 0, b""), frame(WINDOW_UPDATE, 0, 0, RECEIVE_WINDOW_BYTES.to_bytes(4, "big"))]
        self.input = b""
        self.waiting: deque[Call] = deque()
        self.calls: dict[int, Call] = {}
        self.next_stream = 1
        self.send_window_bytes = INITIAL_WINDOW_BYTES
        self.received_bytes = 0
        # The dynamic table of HPACK (RFC 7541), newest first, and the header blocks that only refer to it.
        self.table: list[tuple[bytes, bytes]] = []
        self.blocks: dict[bytes, bytes] = {}

    def header_block(self, method: bytes) -> bytes:
        if method in self.blocks:
            return self.blocks[method]
        fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/etcdserverpb.KV/" + method),
                  (b":authority", b"localhost"), (b"content-type", b"application/grpc"), (b"te", b"trailers")]
        if all(field in self.table for field in fields):
            self.blocks[method] = bytes(0x80 | 62 + self.table.index(field) for field in fields)
            return self.blocks[method]
        self.table[:0] = reversed(fields)
        self.blocks.clear()
        return b"".join(b"\x40%c%b%c%b" % (len(name), name, len(value), value) for name, value in fields)

    def send(self) -> None:
        """Sends the waiting calls as far as the server's window allows."""
        while self.waiting and len(self.waiting[0].message) + 5 <= self.send_window_bytes:
            call = self.waiting.popleft()
            body = struct.pack(">BI", 0, len(call.message)) + call.message
            self.output.append(frame(HEADERS, END_HEADERS, self.next_stream, self.header_block(call.method)))
            self.output.append(frame(DATA, END_STREAM, self.next_stream, body))
            self.calls[self.next_stream] = call
            self.next_stream += 2
            self.send_window_bytes -= len(body)
        if self.output:
            self.socket.sendall(b"".join(self.output))
            self.output.clear()

    def receive(self) -> Iterator[Call]:
        """Reads from the socket once. Yields the calls that have ended."""
        received = self.socket.recv(1 << 18)
        if not received:
            raise SystemExit("etcd has closed the connection; check its log")
        data, at = self.input + received, 0
        while at + FRAME_HEAD.size <= len(data):
            word, flags, stream = FRAME_HEAD.unpack_from(data, at)
            kind, start, length = word & 255, at + FRAME_HEAD.size, word >> 8
            if start + length > len(data):
                break
            at = start + length
            if kind == DATA:
                call = self.calls[stream]
                call.answer_bytes += length
                if call.method == b"Txn":
                    call.answer += data[start:at]
                self.received_bytes += length
            elif stream == 0:
                self.on_control(kind, flags, data[start:at])
            elif stream in self.calls and (kind == RST_STREAM or kind == HEADERS and flags & END_STREAM):
                yield self.calls.pop(stream)
        self.input = data[at:]
        if self.received_bytes > RECEIVE_WINDOW_BYTES // 1024:
            self.output.append(frame(WINDOW_UPDATE, 0, 0, self.received_bytes.to_bytes(4, "big")))
            self.received_bytes = 0

    def on_control(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == WINDOW_UPDATE:
            self.send_window_bytes += int.from_bytes(payload, "big")
        elif kind in (SETTINGS, PING) and not flags & ACK:
            self.output.append(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == GOAWAY:
            raise SystemExit(f"etcd has ended the connection: {payload!r}")


def calls_of(options: argparse.Namespace) -> Iterator[Call]:
    pool = random.randbytes(POOL_BYTES + options.value_size)
    read_share, is_ycsb = READ_SHARES[options.operation], options.operation in ycsb.READ_SHARES
    draws = iter(lambda: ycsb.scrambled(random.random(), options.keys) if is_ycsb else random.randrange(options.keys), None)
    numbers = range(options.keys) if options.operation == "load" else draws
    end = time.perf_counter() + options.seconds
    for number in numbers:
        now = time.perf_counter()
        if now >= end:
            return
        key = protobuf_field(1, b"key:%012d" % number)
        if random.random() < read_share:
            yield Call(b"Range", key, now)
        else:
            offset = random.randrange(POOL_BYTES)
            yield Call(b"Put", key + protobuf_field(2, pool[offset:offset + options.value_size]), now)


def measure(options: argparse.Namespace) -> list[float]:
    """Returns the latencies in seconds."""
    calls, latencies, failures = calls_of(options), list[float](), 0
    selector = selectors.DefaultSelector()
    connections = [Connection(options.port) for _ in range(options.clients)]

    def refill(connection: Connection) -> None:
        while len(connection.calls) + len(connection.waiting) < options.pipeline and (call := next(calls, None)):
            connection.waiting.append(call)
        connection.send()

    for connection in connections:
        selector.register(connection.socket, selectors.EVENT_READ, connection)
        refill(connection)
    while any(connection.calls or connection.waiting for connection in connections):
        ready = selector.select(SILENCE_S_MAX)
        if not ready or failures > FAILURES_MAX:
            raise SystemExit(f"etcd has answered {len(latencies):,} requests, and answers no more; check its log")
        for key, _ in ready:
            for call in key.data.receive():
                if not call.answer_bytes:
                    failures += 1
                    key.data.waiting.append(call)
                elif call.method == b"Range" and call.answer_bytes < options.value_size:
                    raise SystemExit(f"the key {call.message[2:].decode()} is missing")
                else:
                    latencies.append(time.perf_counter() - call.begun)
            refill(key.data)
    return latencies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("port", type=int)
    parser.add_argument("operation", choices=READ_SHARES)
    for name in ("clients", "pipeline", "value-size", "keys"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    if options.value_size > VALUE_BYTES_MAX:
        parser.error(f"--value-size must be at most {VALUE_BYTES_MAX}")
    begun, cpu = time.perf_counter(), time.process_time()
    latencies = measure(options)
    seconds, cpu, requests = time.perf_counter() - begun, time.process_time() - cpu, len(latencies)
    if options.operation == "load" and requests < options.keys:
        raise SystemExit(f"etcd has stored only {requests:,} of {options.keys:,} keys in {seconds:.0f} s")
    latencies = sorted(latencies) or [0]
    p50, p99 = (latencies[len(latencies) * percent // 100] for percent in (50, 99))
    print(json.dumps({"requests": requests, "qps": requests / seconds, "p50_us": p50 * 1e6, "p99_us": p99 * 1e6,
                      "cpu_us": cpu / max(1, requests) * 1e6}))


if __name__ == "__main__":
    main()
