"""Compares RingKV with a current Valkey: the replies, and the events of each key."""

import time
from collections import defaultdict
from collections.abc import Sequence

from verify.redis import current_differences as differences
from verify.redis.commands import may_block
from verify.redis.control import Address
from verify.redis.current_commands import FIELD_TIMES, CurrentCollections, unscripted
from verify.redis.pair import Command, Difference, Result, Tree
from verify.redis.reference import Raw, ask
from verify.redis.types_commands import line
from verify.redis.types_differential import CLOCK_SLACK_SECONDS, Types, leaves

EVENTS_SECONDS = 5
QUIET_SECONDS = 0.2


class Subscriber:
    """Collects the events of two databases, by channel."""

    def __init__(self, address: Address, databases: Sequence[int]) -> None:
        self.raw = Raw(address)
        self.events: dict[bytes, list[bytes]] = defaultdict(list)
        for number in databases:
            self.raw.call(b"PSUBSCRIBE", b"__keyspace@%d__:*" % number)

    def receive(self, seconds: float) -> bool:
        """Takes one message, and returns whether it was an event."""
        self.raw.socket.settimeout(seconds)
        try:
            message = self.raw.reply().value
        except TimeoutError:
            self.raw.at = 0
            return False
        if len(message) == 4:
            self.events[message[2][1]].append(differences.EVENTS.get(message[3][1], message[3][1]))
        return len(message) == 4

    def catch_up(self) -> None:
        """Takes all events so far. Only a real server has sent them before it answers a PING."""
        self.raw.send(b"PING\r\n")
        while self.receive(EVENTS_SECONDS):
            pass


class CurrentTypes(Types):
    GENERATOR = CurrentCollections

    def play_all(self, seeds: Sequence[int]) -> Result:
        for address in self.addresses:
            if (reply := ask(address, *line("CONFIG SET notify-keyspace-events KEA"))).raw != b"+OK\r\n":
                raise RuntimeError(f"cannot switch notifications on: {reply}")
        self.expected, self.got = (Subscriber(address, self.databases) for address in self.addresses)
        self.are_events_pending = False
        return super().play_all(seeds)

    def fresh(self, version: int) -> None:
        super().fresh(version)
        self.got.events.clear()

    def ends_pipeline(self, command: Command) -> bool:
        """Valkey 9.1 may stop answering a long pipeline after a command that has waited."""
        return super().ends_pipeline(command) or may_block(command)

    def same(self, command: Command, one: Tree, other: Tree) -> bool:
        if command[0] in FIELD_TIMES and one[0] == other[0] == b"*" and len(leaves(one)) == len(leaves(other)):
            slack = CLOCK_SLACK_SECONDS * (1000 if command[0].startswith(b"HP") else 1)
            pairs = zip(leaves(one), leaves(other), strict=True)
            return all(a == b or a.isdigit() and b.isdigit() and abs(int(a) - int(b)) <= slack for a, b in pairs)
        return super().same(command, one, other) or differences.is_listed(unscripted(command), one, other)

    def pop_the_same(self, key: bytes, popped: list[bytes], wanted: list[bytes]) -> bool:
        self.expected.catch_up()
        before = {channel: list(events) for channel, events in self.expected.events.items()}
        were_members = super().pop_the_same(key, popped, wanted)
        self.expected.catch_up()
        self.expected.events = defaultdict(list, before)
        return were_members

    def compare_events(self) -> Difference | None:
        """RingKV's events come later, and are in order only within a shard."""
        self.expected.catch_up()
        expected, got = self.expected.events, self.got.events
        missing, deadline = sum(map(len, expected.values())) - sum(map(len, got.values())), time.monotonic() + EVENTS_SECONDS
        while missing > 0 and time.monotonic() < deadline:
            missing -= self.got.receive(QUIET_SECONDS)
        # Surplus events of one key must not show as missing ones of another.
        while expected != got and self.got.receive(QUIET_SECONDS):
            pass
        for channel in sorted({*expected, *got}):
            if expected[channel] != got[channel]:
                return Difference(0, [b"(events)", channel.split(b":", 1)[1]], expected[channel][-12:], got[channel][-12:])
        return None

    def compare_keys(self) -> Difference | None:
        keys = leaves(self.ask_redis(line("KEYS *hash*"))[0])
        reads = []
        for key, (kind, fields) in zip(keys, self.ask_redis(*([b"HKEYS", key] for key in keys)), strict=True):
            if kind != b"-":
                reads.append([b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(fields), *(name for _, name in fields)])
        # The second reads see what each server has restored.
        return self.compare(reads) or super().compare_keys() or self.compare(reads) or self.compare_events()

    def run(self, version: int, commands: list[Command], together: int) -> Difference | None:
        self.expected.catch_up()
        while self.are_events_pending and self.got.receive(QUIET_SECONDS):
            pass
        self.expected.events.clear()
        self.got.events.clear()
        # They stay pending if a server falls silent.
        self.are_events_pending = True
        found = super().run(version, commands, together)
        self.are_events_pending = found is not None
        return found
