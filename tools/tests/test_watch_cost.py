import socket
import unittest
from collections import Counter
from unittest import mock

from measuring import events
from measuring.cluster import Failure


class Server:
    """A writer whose puts succeed at once, and appear at all watchers."""

    def __init__(self, watchers, kind=b"put"):
        self.pairs, self.kind = [socket.socketpair() for _ in range(1 + watchers)], kind
        self.sockets, self.keys = [self.pairs[0][0]], []
        self.put = self.keys.append

    def flush(self):
        self.pairs[0][1].sendall(bytes(len(self.keys)))
        for _, stream in self.pairs[1:]:
            stream.sendall(b"".join(b"event: %b\ndata: %b\n\n" % (self.kind, key) for key in self.keys))
        self.keys.clear()

    def receive(self, stream):
        return len(stream.recv(1 << 16))


class Events(unittest.TestCase):
    def begin(self, server):
        for _, stream in server.pairs:
            self.addCleanup(stream.close)
        return events.Run(server, [events.Stream(stream) for stream, _ in server.pairs[1:]], [])

    def test_markers_count_once_wherever_the_stream_is_cut(self):
        data = b"".join(b"event: reset\ndata: %b\n\n" % events.key_of(number) for number in range(20))
        for size in range(1, 80):
            counter, finder, counts, numbers = events.Markers(), events.Markers(), Counter(), []
            for at in range(0, len(data), size):
                counter.count(data[at:at + size], counts)
                numbers += finder.numbers(data[at:at + size])
            self.assertEqual((counts, numbers), (Counter({events.PREFIX: 20, events.RESET: 20}), list(range(20))))

    def test_each_write_counts_once_for_each_watcher(self):
        with self.begin(Server(3)) as run:
            run.await_watchers()
            written = run.written
            self.assertEqual(run.flood(0.05, 256)[events.PREFIX], 3 * (run.written - written))

    def test_latency_waits_for_all_events(self):
        with self.begin(Server(2)) as run, mock.patch.object(events, "WARMUP_S", 0):
            figures = run.latency(1000, 0.05)
        self.assertTrue(run.written == 51 and 0 < figures["p50_ms"] <= figures["p99_ms"])

    def test_reset_fails_the_measurement(self):
        with self.begin(Server(1, b"reset")) as run:
            self.assertRaisesRegex(Failure, "reset", run.flood, 1, 256)
