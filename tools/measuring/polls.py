"""Clients of the binary protocol that encode each kind of request only once. The Python client would take a whole CPU."""

import contextlib
import itertools
import random
import selectors
import socket
import threading
import time
from bisect import bisect_right
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import ringkv
from ringkv import _messages as messages
from ringkv._frames import Frame, FrameDecoder, FrameKind
from ringkv._listing import Database
from ringkv._routing import slot_of
from ringkv._tables import U8, Table

from measuring import events
from measuring.cluster import Cluster, Failure, Figures

REFUSED = 7
HOLD_MS = 300_000
ANSWER_BYTES = 64 << 10
WATCHERS_PER_CLIENT = 100
REFUSALS_MAX = 100_000

# The first slot of the shard, the metadata, the payload.
Request = tuple[int, bytes, bytes]


class Routes:
    """The shards of a cluster by their first slots, with their leaders and present marks."""

    def __init__(self, cluster: Cluster) -> None:
        self.addresses = {node: cluster.address(node, "binary") for node in cluster.ids}
        self.leaders: dict[int, int] = {}
        self.marks: dict[int, bytes] = {}
        self.refusals = 0
        self._metadata: dict[tuple[int, ...], bytes] = {}
        with ringkv.Client(cluster.endpoints) as client:
            self.map = client._pool.known()[1]
            self.shards = {shard.first_slot: shard.id for shard in self.map.shards}
            for slot, shard in self.shards.items():
                op = Database(0, None).read(slot, [b"RINGKV.CHANGES", b"", b"p", b"$", b"0", b"0", b"1"])
                self.marks[slot] = b"%d" % client._ask(op, slot)[0].replies[0][0]
                self.leaders[slot] = client._pool._idle[-1][1].view.leaders[shard]
        self.slots = list(self.shards)

    def encode(self, slot: int, op: messages.Op) -> bytes:
        return messages.encode_request(0, self.shards[slot], self.map.epoch, 0, op).metadata

    def poll(self, slot: int, prefix: bytes, mark: bytes, hold_ms: int = HOLD_MS) -> Request:
        words = [b"RINGKV.CHANGES", prefix, b"pv", mark, b"0", b"%06d" % hold_ms, b"%d" % ANSWER_BYTES]
        if (shape := (slot, len(prefix), len(mark))) not in self._metadata:
            self._metadata[shape] = self.encode(slot, Database(0, None).read(slot, words))
        return slot, self._metadata[shape], b"".join(words)

    def put(self, key: bytes) -> Request:
        slot = self.slots[bisect_right(self.slots, slot_of(key)) - 1]
        if (shape := (slot, len(key))) not in self._metadata:
            mutation = messages.Mutation(messages.MutationKind.PUT, key, events.VALUE)
            self._metadata[shape] = self.encode(slot, messages.Write((mutation,)))
        return slot, self._metadata[shape], key + events.VALUE


class Client:
    """A connection to each node. It repeats the requests that are refused."""

    def __init__(self, routes: Routes, is_stalled: bool = False) -> None:
        self.routes, self.ids = routes, itertools.count(1)
        self.nodes = {node: events.connect(address, is_stalled) for node, address in routes.addresses.items()}
        self.sockets = list(self.nodes.values())
        self.decoders = {stream: FrameDecoder() for stream in self.sockets}
        self.output = {stream: [messages.encode_hello(None, None).encode()] for stream in self.sockets}
        self.sent: dict[int, tuple[Request, bytes]] = {}

    def send(self, request: Request, note: bytes = b"") -> None:
        slot, metadata, payload = request
        self.sent[number := next(self.ids)] = request, note
        self.output[self.nodes[self.routes.leaders[slot]]].append(Frame(FrameKind.REQUEST, number, metadata, payload).encode())

    def put(self, key: bytes) -> None:
        self.send(self.routes.put(key))

    def flush(self) -> None:
        for stream, frames in self.output.items():
            if frames:
                stream.sendall(b"".join(frames))
                frames.clear()

    def answers(self, stream: socket.socket) -> Iterator[tuple[int, bytes, bytes]]:
        """Reads once. Yields the slot and the note of each request that has succeeded, and the payload of its answer."""
        if not (data := stream.recv(1 << 18)):
            raise Failure("a node has closed a connection")
        self.decoders[stream].feed(data)
        for frame in iter(self.decoders[stream].next_frame, None):
            if frame.kind != FrameKind.REPLY:
                continue
            request, note = self.sent.pop(frame.id)
            if frame.payload or Table(frame.metadata).number(0, U8) != REFUSED:
                yield request[0], note, frame.payload
                continue
            refusal = messages.decode_reply(frame)
            self.routes.refusals += 1
            if self.routes.refusals > REFUSALS_MAX:
                raise Failure(f"the nodes keep refusing requests: {refusal}")
            if isinstance(refusal, messages.Refused) and refusal.leader:
                self.routes.leaders[request[0]] = refusal.leader
            self.send(request, note)

    def receive(self, stream: socket.socket) -> int:
        return sum(1 for _ in self.answers(stream))

    def close(self) -> None:
        for stream in self.sockets:
            stream.close()


class Watcher(Client):
    """Polls all shards for the changes of the prefix that the loads write."""

    def __init__(self, routes: Routes) -> None:
        super().__init__(routes)
        for slot, mark in routes.marks.items():
            self.send(routes.poll(slot, events.PREFIX, mark))
        self.flush()

    def read(self, stream: socket.socket) -> bytes:
        replies = []
        for slot, _, reply in self.answers(stream):
            if not reply.startswith(b"*"):
                raise Failure(f"a watcher has got {reply[:100]!r}")
            self.send(self.routes.poll(slot, events.PREFIX, reply[:40].split(b"\r\n")[1][1:]))
            replies.append(reply)
        self.flush()
        return b"".join(replies)


def renew(routes: Routes, clients: list[Client], ended: threading.Event) -> Figures:
    """Sends the next poll after each answer."""
    polls, begun = 0, time.monotonic()
    with selectors.DefaultSelector() as selector:
        for client in clients:
            for stream in client.sockets:
                selector.register(stream, selectors.EVENT_READ, (client, stream))
        # To wake up for each answer would take CPU time from the nodes.
        while not ended.wait(0.1):
            for key, _ in selector.select(0):
                client, stream = key.data
                for slot, prefix, reply in client.answers(stream):
                    if not reply.startswith(b"*3\r\n:"):
                        raise Failure(f"an idle watcher has got {reply[:100]!r}")
                    client.send(routes.poll(slot, prefix, reply[5:reply.index(b"\r", 5)]), prefix)
                    polls += 1
                client.flush()
    seconds = time.monotonic() - begun
    return {"polls_per_s": polls / seconds, "refused_polls": routes.refusals,
            "watchers_cpu_percent": 100 * time.thread_time() / seconds}


@contextlib.contextmanager
def idle_watchers(cluster: Cluster, count: int) -> Iterator[Figures]:
    """Keeps watchers of distinct prefixes during a block. Afterwards, the figures say what they have done."""
    routes, ended, figures = Routes(cluster), threading.Event(), Figures()
    with contextlib.ExitStack() as undo:
        clients = [undo.enter_context(contextlib.closing(Client(routes))) for _ in range(0, count, WATCHERS_PER_CLIENT)]
        for number in range(count):
            client, prefix = clients[number // WATCHERS_PER_CLIENT], b"idle/%d/" % number
            for slot, mark in routes.marks.items():
                client.send(routes.poll(slot, prefix, mark, random.randrange(HOLD_MS)), prefix)
        for client in clients:
            client.flush()
        renewals = undo.enter_context(ThreadPoolExecutor(1)).submit(renew, routes, clients, ended)
        undo.callback(ended.set)
        yield figures
    figures |= renewals.result()


def stalled_watcher(routes: Routes) -> list[socket.socket]:
    """Polls all shards for the changes of all keys since the marks of `routes`."""
    client = Client(routes, is_stalled=True)
    for slot, mark in routes.marks.items():
        client.send(routes.poll(slot, b"", mark))
    client.flush()
    return client.sockets
