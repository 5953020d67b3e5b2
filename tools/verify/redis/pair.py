"""Sends the same commands to a real Redis and to RingKV, and compares the replies: the frame of the differential test.

Fixed scripts use a `Pair`. Each kind of random episode is a subclass of `Episodes`, with its commands and with the replies that
may differ.
"""

import gc
import itertools
import random
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from verify.redis.control import Address
from verify.redis.reference import Raw, Reply

Command = list[bytes]
# The first byte of a reply, and its value.
Tree = tuple[bytes, Any]

DIFFERENCES_SHOWN = 25
FAILED_EPISODES_MAX = 4
SHRINK_COMMANDS = 10000
SILENCE = Reply(b"(no answer)", b"silence", None)
CLOSED = Reply(b"(the connection is closed)", b"closed", None)


class OfOtherClient(Command):
    """A command of an episode that is sent on the second connection."""


def brief(value: object) -> str:
    text = repr(value)
    return text if len(text) < 600 else f"{text[:400]} ... {text[-150:]}"


def show(command: Command) -> str:
    parts = [repr(part)[1:] if len(part) < 110 else f"{repr(part[:8])[1:]}...({len(part)} bytes)" for part in command]
    text = " ".join(parts[:24]) + (f" ... ({len(parts)} arguments)" if len(parts) > 24 else "")
    return f"(another client) {text}" if isinstance(command, OfOtherClient) else text


def same_bytes(_: Command, one: Reply, other: Reply) -> bool:
    return bool(one.raw == other.raw)


def is_same_time(name: bytes, one: Tree, other: Tree, slack_seconds: int) -> bool:
    """Whether these are two times of expiry that differ only because the servers are asked at different moments."""
    if name not in (b"TTL", b"PTTL", b"EXPIRETIME", b"PEXPIRETIME") or not one[0] == other[0] == b":":
        return False
    return bool(min(one[1], other[1]) >= 0 and abs(one[1] - other[1]) <= slack_seconds * (1000 if name.startswith(b"P") else 1))


def scan(raw: Raw, before: str, after: str) -> list[bytes]:
    """Returns all that a scan finds, or its error. The cursor goes between the two texts."""
    cursor, found = b"0", set[bytes]()
    while True:
        reply = raw.call(*before.encode().split(), cursor, *after.encode().split())
        if reply.is_error:
            return [reply.raw]
        (_, cursor), (_, page) = reply.value
        found.update(element for _, element in page)
        if cursor == b"0":
            return sorted(found)


@dataclass
class Result:
    commands: int = 0
    differences: int = 0
    # The commands that have had a reply other than an error, each also as `command|first argument`.
    answered: set[bytes] = field(default_factory=set)

    def report(self, title: str, lines: Sequence[str], redis: object, ringkv: object) -> None:
        self.differences += 1
        if self.differences <= DIFFERENCES_SHOWN:
            commands = "".join(f"    {text}\n" for text in lines)
            print(f"\nDIFFERENCE: {title}\n{commands}  redis:  {brief(redis)}\n  ringkv: {brief(ringkv)}", flush=True)


class Pair:
    """Two connections to each server, in the same state. Without `databases`, the pair has the servers to itself."""

    TIMEOUT_SECONDS = 20

    def __init__(self, reference: Address, subject: Address, databases: Sequence[int] = (), one_shard: bool = False) -> None:
        self.addresses, self.databases, self.one_shard = (reference, subject), databases, one_shard
        self.result = Result()
        self.sides: list[list[Raw]] = []

    def open(self) -> None:
        self.close()
        self.sides = [[Raw(address, self.TIMEOUT_SECONDS) for _ in range(2)] for address in self.addresses]

    def close(self) -> None:
        for raw in itertools.chain(*self.sides):
            raw.close()

    def fresh(self, version: int) -> None:
        """Opens new connections, and deletes all keys. A pair with its own databases empties these, and selects the first."""
        self.open()
        start = [[b"HELLO", b"%d" % version], *([b"SELECT", b"%d" % number] for number in self.databases[:1])]
        flush = [command for number in self.databases[::-1] for command in ([b"SELECT", b"%d" % number], [b"FLUSHDB"])]
        for side in self.sides:
            for raw, commands in zip(side, (start + (flush or [[b"FLUSHALL"]]), start), strict=True):
                hello, *replies = raw.pipeline(*commands)
                if hello.is_error or any(reply.raw != b"+OK\r\n" for reply in replies):
                    raise RuntimeError(f"cannot start without keys: {[hello, *replies]}")

    def batch(self, commands: list[Command], connection: int = 0) -> list[tuple[Reply, Reply]]:
        """Sends commands together, and returns the replies of both servers."""
        data = b"".join(map(Raw.pack, commands))
        for side in self.sides:
            side[connection].send(data)
        answers: list[list[Reply]] = [[], []]
        for side, replies in zip(self.sides, answers, strict=True):
            try:
                replies.extend(side[connection].reply() for _ in commands)
            except (EOFError, ConnectionError, TimeoutError) as error:
                replies += [SILENCE if isinstance(error, TimeoutError) else CLOSED] * (len(commands) - len(replies))
        self.result.commands += len(commands)
        for command, reply in zip(commands, answers[0], strict=True):
            if not reply.is_error and reply.raw != b"+QUEUED\r\n":
                self.result.answered.update((command[0], b"|".join(command[:2])))
        return list(zip(*answers, strict=True))

    def check(self, title: str, *lines: str | Command, same: Callable[[Command, Reply, Reply], bool] = same_bytes,
              together: bool = False, connection: int = 0) -> None:
        """Sends commands, one by one or together, and reports the replies that differ."""
        commands = [[word.encode() for word in shlex.split(text)] if isinstance(text, str) else text for text in lines]
        for group in [commands] if together else [[command] for command in commands]:
            for command, (one, other) in zip(group, self.batch(group, connection), strict=True):
                if not same(command, one, other):
                    self.result.report(title, [show(command)], one, other)

    def agree(self, title: str, look: Callable[..., object], *arguments: object) -> None:
        """Calls `look` with the first connection of each server, and reports results that differ."""
        one, other = (look(side[0], *arguments) for side in self.sides)
        if one != other:
            if isinstance(one, list) and isinstance(other, list):
                one, other = [item for item in one if item not in other], [item for item in other if item not in one]
            self.result.report(title, [brief(argument) for argument in arguments], one, other)


@dataclass
class Difference:
    at: int
    command: Command
    redis: object
    ringkv: object


class SilenceError(Exception):
    """A server has not answered: whether it is the real one, and the pipeline."""


class Episodes(Pair):
    """An episode has a seed, and starts without keys. At its end, all keys are compared."""

    COMMANDS: int
    # The commands of the last transaction, whose replies EXEC returns.
    queued: list[Command]

    def generate(self, rnd: random.Random) -> tuple[list[Command], int]:
        """Returns the commands of an episode, and how many of them are sent together."""
        raise NotImplementedError

    def pipelines(self, commands: list[Command], together: int) -> Iterator[list[Command]]:
        raise NotImplementedError

    def same(self, command: Command, one: Tree, other: Tree) -> bool:
        """Whether these two replies may differ as they do."""
        raise NotImplementedError

    def is_possible(self, commands: list[Command], replies: list[tuple[Reply, Reply]]) -> bool:
        """Checks a random choice of RingKV, by the rest of the pipeline from that command on."""
        return True

    def compare_keys(self) -> Difference | None:
        raise NotImplementedError

    def compare(self, commands: list[Command]) -> Difference | None:
        """Sends one pipeline, and returns its first difference."""
        replies = self.batch(commands, int(any(isinstance(command, OfOtherClient) for command in commands)))
        if replies and SILENCE in replies[-1]:
            raise SilenceError(replies[-1][0] is SILENCE, commands)
        for at, (command, (one, other)) in enumerate(zip(commands, replies, strict=True)):
            name = command[0].upper()
            if name == b"MULTI" and not one.is_error:
                self.queued = []
            elif one.raw == b"+QUEUED\r\n":
                self.queued.append(command)
            if one.raw == other.raw:
                continue
            # Equal values in other bytes, such as a number with a leading zero, are never allowed.
            if one.tree == other.tree:
                return Difference(at, command, one, other)
            are_lists = one.kind == other.kind == b"*" and None not in (one.value, other.value)
            if name == b"EXEC" and are_lists and len(one.value) == len(other.value):
                for inner, first, second in zip(self.queued, one.value, other.value, strict=True):
                    if first != second and not self.same(inner, first, second):
                        return Difference(at, inner, first, second)
            elif not (self.same(command, one.tree, other.tree) and self.is_possible(commands[at:], replies[at:])):
                return Difference(at, command, one, other)
        return None

    def run(self, version: int, commands: list[Command], together: int) -> Difference | None:
        self.fresh(version)
        done = 0
        for group in self.pipelines(commands, together):
            if found := self.compare(group):
                found.at += done
                return found
            done += len(group)
        if found := self.compare_keys():
            found.at = done
        return found

    def shrink(self, version: int, commands: list[Command], together: int, found: Difference) -> tuple[list[Command], Difference]:
        """Returns fewer commands that cause a difference in the same command."""
        commands, budget = commands[: found.at + 1], SHRINK_COMMANDS

        def is_enough(fewer: list[Command]) -> bool:
            nonlocal commands, found, budget
            budget -= len(fewer) + 20
            again = self.run(version, fewer, together)
            if not again or again.command != found.command:
                return False
            commands, found = fewer[: again.at + 1], again
            return True

        keys = {part for part in found.command[2:] if len(part) > 3 and part.endswith((b"0", b"1", b"2", b"wrong"))}
        keys.update(found.command[1:2])
        frames = (b"MULTI", b"EXEC", b"DISCARD", b"SELECT")
        is_enough([command for command in commands if keys & set(command) or command[0].upper() in frames])
        chunk = len(commands) // 2
        while chunk and budget > 0:
            at = 0
            while at < len(commands) and budget > 0:
                if not is_enough(commands[:at] + commands[at + chunk :]):
                    at += chunk
            chunk //= 2
        return commands, found

    def play(self, seed: int) -> None:
        """Runs an episode, and reports its first difference."""
        commands, together = self.generate(random.Random(seed))
        version, before = 2 + seed % 2, self.result.commands
        where = f"episode {seed}, RESP{version}, {'one-shard' if self.one_shard else 'plain'} port, {together} at once"
        try:
            if found := self.run(version, commands, together):
                fewer, found = self.shrink(version, commands, together, found)
                where += "" if self.run(version, fewer, together) else " (not again when repeated)"
                self.result.report(f"{where}: {show(found.command)}", list(map(show, fewer[-30:])), found.redis, found.ringkv)
        except SilenceError as silence:
            is_reference, pipeline = silence.args
            if is_reference:
                print(f"episode {seed} is left out: the reference has stopped answering at {show(pipeline[-1])}", flush=True)
            else:
                self.result.report(f"{where}: a pipeline", list(map(show, pipeline[-30:])), "replies", "silence")
        # The reads of all keys and the repetitions do not count.
        self.result.commands = min(self.result.commands, before + len(commands))

    def play_all(self, seeds: Sequence[int]) -> Result:
        gc.disable()  # Replies have no cycles; one collection for each episode frees its generator.
        for seed in seeds:
            gc.collect()
            self.play(seed)
            if self.result.differences == FAILED_EPISODES_MAX:
                break
        self.close()
        return self.result
