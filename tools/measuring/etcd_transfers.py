"""Transfers between accounts in etcd, with transactions that compare mod revisions. Field numbers follow its rpc.proto."""

import random
import selectors
import time
from collections.abc import Generator, Iterable, Iterator

from measuring.etcd_load import SILENCE_S_MAX, Call, Connection
from measuring.etcd_load import protobuf_field as field

# A client yields the request of a transaction, and gets its answer.
Client = Generator[bytes, bytes, None]
BALANCE = 10**12
# Accounts in one transaction that fills or checks. etcd allows 128 operations.
BATCH = 100
COMPARE, SUCCESS, FAILURE = 1, 2, 3
SUCCEEDED, RESPONSES = 2, 3


def varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the number at a position, and the position after it."""
    number = shift = 0
    while data[at] > 127:
        number, shift, at = number | (data[at] & 127) << shift, shift + 7, at + 1
    return number | data[at] << shift, at + 1


def fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the number and the bytes of each field. Integers stay encoded."""
    at = 0
    while at < len(message):
        tag, start = message[at], at + 1
        length, at = varint(message, start)
        if tag & 7 == 2:
            start, at = at, at + length
        yield tag >> 3, message[start:at]


def key(account: int) -> bytes:
    return b"account:%012d" % account


def reads(branch: int, accounts: Iterable[int]) -> bytes:
    return b"".join(field(branch, field(1, field(1, key(account)))) for account in accounts)


def put(account: int, balance: int) -> bytes:
    return field(SUCCESS, field(2, field(1, key(account)) + field(2, b"%d" % balance)))


def unchanged(account: int, revision: bytes) -> bytes:
    """Returns a comparison with the target MOD."""
    return field(COMPARE, b"\x10\x02" + field(3, key(account)) + b"\x30" + revision)


def found(answer: bytes) -> Iterator[tuple[bytes, int]]:
    """Yields the mod revision and the balance of each account that a transaction has read."""
    for number, response in fields(answer):
        if number == RESPONSES:
            pair = dict(fields(dict(fields(dict(fields(response))[1]))[2]))
            yield pair[3], int(pair[5])


class Bank:
    """The accounts at one member of etcd."""

    def __init__(self, port: int, accounts: int, clients: int) -> None:
        self.accounts, self.errors = accounts, 0
        self.connections = [Connection(port) for _ in range(clients)]

    def batches(self) -> Iterator[range]:
        return (range(first, min(first + BATCH, self.accounts)) for first in range(0, self.accounts, BATCH))

    def fill(self) -> None:
        batches = self.batches()

        def client() -> Client:
            for batch in batches:
                yield b"".join(put(account, BALANCE) for account in batch)

        self.run(client() for _ in range(4))

    def check_sum(self) -> None:
        balances: list[int] = []

        def client() -> Client:
            for batch in self.batches():
                answer = yield reads(SUCCESS, batch)
                balances.extend(balance for _, balance in found(answer))

        self.run([client()])
        if sum(balances) != self.accounts * BALANCE or set(balances) == {BALANCE}:
            raise SystemExit("the accounts in etcd have a wrong sum, or have not changed")

    def transfer(self, seconds: float) -> list[float]:
        """Returns the latency of each transfer in seconds, its conflicts included."""
        latencies, end = list[float](), time.perf_counter() + seconds

        def client() -> Client:
            while (begun := time.perf_counter()) < end:
                pair = source, target = random.sample(range(self.accounts), 2)
                answer = yield reads(SUCCESS, pair)
                while True:
                    (source_revision, less), (target_revision, more) = found(answer)
                    answer = yield (unchanged(source, source_revision) + unchanged(target, target_revision)
                                    + put(source, less - 1) + put(target, more + 1) + reads(FAILURE, pair))
                    if SUCCEEDED in dict(fields(answer)):
                        break
                latencies.append(time.perf_counter() - begun)

        self.run(client() for _ in self.connections)
        return latencies

    def run(self, clients: Iterable[Client]) -> None:
        """Runs each client on a connection of its own, until all have ended."""
        with selectors.DefaultSelector() as selector:
            for connection, client in zip(self.connections, clients, strict=False):
                if request := next(client, None):
                    connection.waiting.append(Call(b"Txn", request, 0))
                    connection.send()
                    selector.register(connection.socket, selectors.EVENT_READ, (connection, client))
            while selector.get_map():
                ready = selector.select(SILENCE_S_MAX)
                if not ready or self.errors > 100 * len(self.connections):
                    raise SystemExit("etcd answers no more, or only with errors; check its log")
                for entry, _ in ready:
                    connection, client = entry.data
                    for call in connection.receive():
                        self.errors += not call.answer
                        try:
                            # An answer begins with five bytes of gRPC. A failed call has none, and is repeated.
                            request = client.send(call.answer[5:]) if call.answer else call.message
                            connection.waiting.append(Call(b"Txn", request, 0))
                        except StopIteration:
                            selector.unregister(connection.socket)
                    connection.send()
