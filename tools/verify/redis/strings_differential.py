"""The episodes of the differential test for strings, with transactions in between. `same` holds all that may differ."""

import itertools
import random
import time
from collections.abc import Iterator

from verify.redis.commands import TAGS, Commands
from verify.redis.pair import Command, Difference, Episodes, OfOtherClient, Pair, Tree, is_same_time

# The episodes run in four jobs. The generator names the databases of the first job; the others use their own in place of these.
DATABASES = [[number ^ mask for number in (0, 1, 3, 15)] for mask in (0, 4, 9, 13)]
CLOCK_SLACK_SECONDS = 5
# Time for which expired keys may still be counted.
EXPIRED_SECONDS = 10


def compare_counts(pair: Pair) -> Difference | None:
    """Compares the numbers of keys, after expired ones were removed."""
    deadline = time.monotonic() + EXPIRED_SECONDS
    while True:
        ((one, other),) = pair.batch([[b"DBSIZE"]])
        if one.raw == other.raw:
            return None
        if time.monotonic() > deadline:
            return Difference(0, [b"DBSIZE"], one, other)
        time.sleep(0.05)


class Strings(Episodes):
    COMMANDS = 500

    def generate(self, rnd: random.Random) -> tuple[list[Command], int]:
        generator = Commands(rnd)
        commands: list[Command] = []
        while len(commands) < self.COMMANDS:
            if rnd.random() > 0.03:
                commands.append(generator.next())
                continue
            tag = rnd.choice(TAGS)
            if rnd.random() < 0.5:
                commands.append([b"WATCH", *(tag + b"%d" % rnd.randint(1, 5) for _ in range(rnd.randint(1, 3)))])
                if rnd.random() < 0.5:
                    # RingKV compares versions, so a key that was missing and is missing again has not changed.
                    name = rnd.choice([b"SET", b"APPEND", b"GETSET"])
                    commands.append(OfOtherClient([name, tag + b"%d" % rnd.randint(1, 5), generator.value()]))
            commands += [[b"MULTI"], *generator.in_slot(tag, rnd.randint(0, 8))]
            if rnd.random() < 0.1:
                commands.append(rnd.choice([[b"MULTI"], [b"WATCH", tag], [b"PING"], [b"ECHO", b"x"], [b"UNWATCH"]]))
            # Redis 7.0 executes a transaction after a failed WATCH; RingKV and Valkey do not.
            ends = [[b"DISCARD"]] if commands[-1][0] == b"WATCH" else [[b"EXEC"]] * 6 + [[b"DISCARD"], [b"exec"]]
            commands.append(rnd.choice(ends))
        return list(map(self.in_own_databases, commands)), rnd.choice([1, 1, 2, 7, 30, 100])

    def in_own_databases(self, command: Command) -> Command:
        """Replaces the numbers of databases by those of this job. 10 is junk that may take the place of one."""
        if command[0].upper() not in (b"SELECT", b"COPY"):
            return command
        numbers = [*zip(DATABASES[0], self.databases, strict=True), (10, self.databases[2])]
        own = {b"%d" % named: b"%d" % used for named, used in numbers}
        return [own.get(argument, argument) for argument in command]

    def pipelines(self, commands: list[Command], together: int) -> Iterator[list[Command]]:
        """A pipeline belongs to one client, and may end inside a transaction."""
        for of_one_client in (list(group) for _, group in itertools.groupby(commands, type)):
            yield from (of_one_client[at : at + together] for at in range(0, len(of_one_client), together))

    def same(self, command: Command, one: Tree, other: Tree) -> bool:
        name, (kind, expected), got = command[0].upper(), one, other[1]
        if kind != other[0] or None in (expected, got):
            return False
        if kind == b"-":
            # RingKV's errors are valid text: invalid bytes from a client are returned as U+FFFD, which has three bytes.
            expected, got = expected.decode("utf-8", "replace"), got.decode("utf-8", "replace")
            return bool(expected == got or "\ufffd" in expected and expected.split("'")[:2] == got.split("'")[:2])
        if name == b"KEYS":  # The order of keys is not specified.
            return sorted(expected) == sorted(got)
        if name == b"OBJECT":  # The two servers are asked at slightly different times.
            return kind == b":" and command[1].upper() == b"IDLETIME"
        # Expired keys count until they are removed; compare_counts compares exactly.
        return name in (b"RANDOMKEY", b"DBSIZE") or is_same_time(name, one, other, CLOCK_SLACK_SECONDS)

    def compare_keys(self) -> Difference | None:
        """Compares all keys with their values, encodings and times to live."""
        self.batch([[b"DISCARD"]])
        looks = [b"GET"], [b"PTTL"], [b"OBJECT", b"ENCODING"], [b"STRLEN"]
        for database in self.databases:
            if found := self.compare([[b"SELECT", b"%d" % database], [b"KEYS", b"*"]]) or compare_counts(self):
                return found
            keys = self.sides[0][0].call(b"KEYS", b"*").value
            if found := self.compare([[*look, key] for _, key in keys for look in looks]):
                return found
        return None
