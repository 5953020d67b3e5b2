"""Clients that write through every running node, and know which values a read may return."""

import random
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from verify.redis.reference import Raw

from .site import LOST, TWO_CLUSTERS, Broken, Site

PLAIN, ONE_SHARD = 63791, 62791
# The databases in use: a port, and the number for SELECT.
DATABASES = ((PLAIN, 0), (PLAIN, 3), (ONE_SHARD, 0), (ONE_SHARD, 5))
WRITERS = 2
KEYS_PER_WRITER = 200
# Transfers keep the sum of these keys at 0. They are in namespace 0, and in several shards.
ACCOUNTS = [f"account:{number}" for number in range(16)]
TIMEOUT_S = 8

Database = tuple[int, int]
Key = tuple[Database, str]


class Unanswered(Exception):
    """A request has failed, or has an unknown outcome."""


def call(host: str, database: Database, *commands: Iterable[object]) -> Any:
    """Sends commands on a new connection, and returns the last reply."""
    port, number = database
    try:
        with Raw((host, port), TIMEOUT_S) as connection:
            for command in (("SELECT", number), *commands):
                reply = connection.call(*(str(word).encode() for word in command))
                if reply.is_error:
                    raise Unanswered(reply.value.decode())
    except (OSError, EOFError) as error:
        raise Unanswered(str(error)) from error
    return [value for _, value in reply.value] if isinstance(reply.value, list) else reply.value


def balance(host: str) -> int:
    """Returns the sum of the accounts at one instant."""
    values = call(host, (PLAIN, 0), ["MULTI"], *(["GET", account] for account in ACCOUNTS), ["EXEC"])
    return sum(int(value or 0) for value in values)


@dataclass(frozen=True)
class Written:
    """A key has one writer, which writes rising numbers. 0 stands for an absent key."""

    acknowledged: int = 0
    # These may take effect at any later time.
    unknown: frozenset[int] = frozenset()

    def allows(self, number: int) -> bool:
        """True if a read that began in this state may return the number."""
        return number >= self.acknowledged or number in self.unknown


def value_of(number: int) -> str:
    """Every fourth value is large, and compresses badly."""
    return f"{number} {random.Random(number).randbytes(1024 if number % 4 == 0 else 4).hex()}"


def verify(host: str, expected: dict[Key, Written], rule: str = LOST) -> None:
    """Reads all keys through one node. Raises `Unanswered` if a read fails."""
    wrong = []
    for database in sorted({database for database, _ in expected}):
        names = [name for of, name in expected if of == database]
        for name, value in zip(names, call(host, database, ["MGET", *names]), strict=True):
            number, written = int(value.split()[0]) if value else 0, expected[database, name]
            if not written.allows(number) or (value and value.decode() != value_of(number)):
                wrong.append(f"{name} of database {database} has write {number or 'none'}, not {written.acknowledged}")
    if wrong:
        raise Broken(rule, f"{len(wrong)} of {len(expected)} keys are wrong on {host}: {wrong[0]}")


class Clients:
    def __init__(self, site: Site, seed: int) -> None:
        self.site = site
        self.written: dict[Key, Written] = {}
        self.acknowledged = self.probes = 0
        # The sum of the accounts, or None while a recovery may have changed it.
        self.total: int | None = 0
        self.broken: Broken | None = None
        self.is_over = False
        # A writer holds its lock during a request.
        self.locks = [threading.Lock() for _ in range(WRITERS)]
        self.threads = [threading.Thread(target=self.write, args=(it, random.Random(seed + it))) for it in range(WRITERS)]
        self.threads += [threading.Thread(target=self.transfer, args=(random.Random(seed - it),)) for it in (1, 2)]

    def __enter__(self) -> "Clients":
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.is_over = True
        for thread in self.threads:
            thread.join()

    def hosts(self) -> list[str]:
        """Clients know nothing of members: they use whatever answers at an address that they once got."""
        return [node.host for node in list(self.site.nodes.values()) if node.runs]

    def any_host(self, rng: random.Random) -> str:
        return rng.choice(self.hosts() or [self.site.host(1)])

    def write(self, writer: int, rng: random.Random) -> None:
        keys = [(DATABASES[it % len(DATABASES)], f"key:{writer}:{it}") for it in range(KEYS_PER_WRITER)]
        number = 0
        while not self.is_over:
            time.sleep(0.002 if number < len(keys) else 0.02)
            key, other = keys[number] if number < len(keys) else rng.choice(keys), rng.choice(keys)
            number += 1
            with self.locks[writer]:
                before = self.written.get(key, Written())
                try:
                    call(self.any_host(rng), key[0], ["SET", key[1], value_of(number)])
                    self.written[key] = replace(before, acknowledged=number)
                    self.acknowledged += 1
                except Unanswered:
                    self.written[key] = replace(before, unknown=before.unknown | {number})
                try:
                    verify(self.any_host(rng), {other: self.written.get(other, Written())})
                except Unanswered:
                    pass
                except Broken as broken:
                    self.broken = self.broken or broken

    def transfer(self, rng: random.Random) -> None:
        while not self.is_over:
            time.sleep(0.005)
            (source, target), amount = rng.sample(ACCOUNTS, 2), rng.randint(1, 99)
            try:
                call(self.any_host(rng), (PLAIN, 0), ["MULTI"], ["DECRBY", source, amount], ["INCRBY", target, amount], ["EXEC"])
            except Unanswered:
                pass

    def snapshot(self) -> dict[Key, Written]:
        return self.written.copy()

    def give_up_writes_since(self, snapshot: dict[Key, Written]) -> None:
        """Takes note that the operator has consented to the loss of later writes. Call it while no node runs."""
        for writer, lock in enumerate(self.locks):
            with lock:
                for key, written in self.snapshot().items():
                    if key[1].startswith(f"key:{writer}:"):
                        self.written[key] = replace(written, acknowledged=snapshot.get(key, Written()).acknowledged)
        self.total = None

    def check(self) -> None:
        """Checks all nodes that answer. A node may refuse, but not return anything wrong."""
        self.check_one_cluster()
        if self.broken:
            raise self.broken
        for host in self.hosts():
            try:
                verify(host, self.snapshot())
                total = balance(host)
            except Unanswered:
                continue
            if self.total not in (None, total):
                raise Broken(LOST, f"the sum of the accounts is {total} on {host}, not {self.total}")

    def check_one_cluster(self) -> None:
        """Writes a new key through each node, and reads it through the others."""
        seen: dict[str, set[str]] = {}
        names = {}
        for host in self.hosts():
            self.probes += 1
            try:
                call(host, (ONE_SHARD, 9), ["SET", self.probes, 1])
                names[host] = self.probes
            except Unanswered:
                pass
        for host in names:
            try:
                values = call(host, (ONE_SHARD, 9), ["MGET", *names.values()])
                seen[host] = {writer for writer, value in zip(names, values, strict=True) if value}
            except Unanswered:
                pass
        for host, writers in seen.items():
            if missed := names.keys() - writers:
                raise Broken(TWO_CLUSTERS, f"{host} does not see the writes that {sorted(missed)} acknowledge")
