"""The part of the differential test for collections, scripts and transactions: many episodes at once, in pipelines.

Each port of RingKV has its own real Redis, and each process has two databases of both to itself. An episode has a seed and
starts without keys. At its end, all keys are compared, also after each server has restored the other's dumps. `normal` holds all
that may differ between two replies.
"""

import gc
import multiprocessing
import random
import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from verify.redis.reference import Raw, Redis
from verify.redis.types_commands import CALLS, LIBRARY, READ, Collections, Command, line

Address = tuple[str, int]
# The first byte of a reply, and its value.
Tree = tuple[bytes, Any]

EPISODE_COMMANDS = 1000
DIFFERENCES_MAX = 4
SHRINK_COMMANDS = 6000
END = b"the end of this pipeline"
SAMPLES = {b"SRANDMEMBER": b"SMEMBERS", b"HRANDFIELD": b"HGETALL", b"ZRANDMEMBER": b"ZRANGE"}
CONTAINERS = (b"XINFO", b"XGROUP")
# Fields of XINFO that are times, or describe the memory of Redis.
OPEN_FIELDS = (b"idle", b"seen-time", b"radix-tree-keys", b"radix-tree-nodes")


def parse(data: bytes, at: int) -> tuple[Tree, int]:
    """Returns the reply at a position, and its end. A map becomes a flat list, as in RESP2."""
    end = data.index(b"\r\n", at)
    kind, rest, at = data[at : at + 1], data[at + 1 : end], end + 2
    if kind not in b"$=*~>%" or rest == b"-1":
        return (kind, rest), at
    if kind in b"$=":
        end = at + int(rest)
        return (kind, data[at:end]), end + 2
    items = []
    for _ in range(int(rest) * (2 if kind == b"%" else 1)):
        item, at = parse(data, at)
        items.append(item)
    return (kind, items), at


def leaves(tree: Tree) -> list[bytes]:
    return [leaf for item in tree[1] for leaf in leaves(item)] if isinstance(tree[1], list) else [tree[1]]


def shape(tree: Tree) -> Tree:
    return tree[0], [shape(item) for item in tree[1]] if isinstance(tree[1], list) else tree[1] == b"-1" and tree[0] == b"*"


def in_order(tree: Tree, width: int = 1) -> Tree:
    return tree[0], sorted(tree[1][at : at + width] for at in range(0, len(tree[1]), width))


def without_times(tree: Tree, name: bytes = b"") -> Tree:
    kind, items = tree
    if not isinstance(items, list):
        return (kind, None) if name in OPEN_FIELDS else tree
    if name == b"pending":  # The time of delivery comes before the number of deliveries.
        return kind, [(entry[0], entry[1][:-2] + entry[1][-1:]) for entry in items]
    names = [b""] + [item[1] if item[0] == b"$" else b"" for item in items]
    return kind, [without_times(item, before) for item, before in zip(items, names, strict=False)]


def coordinates(tree: Tree) -> Tree:
    """RESP3 has coordinates with 17 significant digits from RingKV, and with 17 decimals from Redis."""
    if isinstance(tree[1], list):
        return tree[0], [coordinates(item) for item in tree[1]]
    return (b",", f"{float(tree[1]):.17f}") if tree[0] == b"," else tree


def normal(command: Command, tree: Tree) -> Tree:
    """Removes from a reply what Redis leaves open: the order of hash tables, random choices, times and encodings."""
    name, (kind, items) = command[0].upper(), tree
    if kind == b"-":
        return kind, items.decode("utf-8", "replace")
    if name in SAMPLES or name == b"SPOP" or name == b"DUMP":
        return shape(tree)
    if not isinstance(items, list):
        return tree
    if name in (b"SMEMBERS", b"SINTER", b"SUNION", b"SDIFF", b"HKEYS", b"HVALS", b"KEYS"):
        return in_order(tree)
    if name == b"HGETALL":
        return in_order(tree, 2)
    if name in (b"SSCAN", b"HSCAN", b"ZSCAN"):
        return kind, [items[0], in_order(items[1], 1 if name == b"SSCAN" or b"NOVALUES" in command else 2)]
    if name == b"XINFO":
        return without_times(tree)
    if name == b"XPENDING" and len(command) > 3:  # Idle times are compared in hours.
        return kind, [(row[0], [*row[1][:2], min(int(row[1][2][1]) // 3600000, 3), row[1][3]]) for row in items]
    if name.startswith((b"GEORADIUS", b"GEOSEARCH")):
        if b"ANY" in command:
            return shape(tree)
        return coordinates(tree) if {b"ASC", b"DESC", b"COUNT"} & set(command) else in_order(coordinates(tree))
    return coordinates(tree) if name == b"GEOPOS" else tree


def is_sample(command: Command, sample: Tree, whole: Tree) -> bool:
    """Whether a random choice comes from the collection, and repeats a member only if its count is negative."""
    if sample[0] in b"-_" or not isinstance(whole[1], list) or not whole[1]:
        return True
    chosen, everything = leaves(sample), leaves(whole)
    if command[0] != b"SRANDMEMBER":
        if len(command) > 3:
            chosen, everything = (
                [b"%r %r" % pair for pair in zip(flat[::2], flat[1::2], strict=True)] for flat in (chosen, everything)
            )
        else:
            everything = everything[::2]
    repeats = len(command) > 2 and command[2].startswith(b"-")
    return set(chosen) <= set(everything) and (repeats or len(set(chosen)) == len(chosen))


def brief(value: object) -> str:
    text = repr(value)
    return text if len(text) < 600 else f"{text[:400]} ... {text[-150:]}"


def show(command: Command) -> str:
    parts = [repr(part)[1:] if len(part) < 110 else f"{repr(part[:8])[1:]}...({len(part)} bytes)" for part in command]
    return " ".join(parts[:24]) + (f" ... ({len(parts)} arguments)" if len(parts) > 24 else "")


@dataclass
class Difference:
    at: int
    command: Command
    redis: object
    ringkv: object


@dataclass
class Result:
    commands: int = 0
    # The commands that have had a reply other than an error.
    answered: set[bytes] = field(default_factory=set)
    # For each difference: its title, its commands and both replies.
    differences: list[tuple[str, list[str], str, str]] = field(default_factory=list)


class SilenceError(Exception):
    """A server has not answered: its number, and the pipeline."""


def packed(commands: list[Command]) -> bytes:
    return b"".join(map(Raw.pack, [*commands, [b"ECHO", END]]))


def receive(connection: socket.socket) -> bytes:
    data = bytearray()
    while not data.endswith(END + b"\r\n"):
        more = connection.recv(1 << 18)
        if not more:
            raise EOFError("the server closed the connection")
        data += more
    return bytes(data)


def call(connection: socket.socket, *commands: Command) -> list[Tree]:
    connection.sendall(packed(list(commands)))
    data, at, replies = receive(connection), 0, []
    for _ in commands:
        reply, at = parse(data, at)
        replies.append(reply)
    return replies


def pipelines(commands: list[Command], together: int, is_last: Callable[[Command], bool]) -> Iterator[list[Command]]:
    """A pipeline never ends inside a transaction."""
    group: list[Command] = []
    queuing = False
    for command in commands:
        group.append(command)
        queuing = command[0] == b"MULTI" or queuing and command[0] not in (b"EXEC", b"DISCARD")
        if not queuing and (is_last(command) or len(group) >= together and command[0] not in SAMPLES):
            yield group
            group = []
    if group:
        yield group + [[b"DISCARD"]] * queuing


class Servers:
    """A connection to each server, in the same state."""

    def __init__(self, reference: Address, subject: Address, database: int, one_shard: bool, result: Result) -> None:
        self.sides = [socket.create_connection(address, timeout=60) for address in (reference, subject)]
        self.database, self.one_shard, self.answered = database, one_shard, result.answered
        for side in self.sides:
            side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def fresh(self, version: int) -> None:
        start = [f"HELLO {version}", f"SELECT {self.database + 1}", "FLUSHDB", f"SELECT {self.database}", "FLUSHDB"]
        for side in self.sides:
            replies = call(side, *map(line, start))
            if any(kind == b"-" for kind, _ in replies):
                raise RuntimeError(f"cannot start an episode: {replies}")

    def ends_pipeline(self, command: Command) -> bool:
        """The choice of SPOP must be repaired."""
        return command[0] == b"SPOP"

    def same(self, command: Command, one: Tree, other: Tree) -> bool:
        name = command[0].upper()
        if name in (b"TTL", b"PTTL", b"EXPIRETIME", b"PEXPIRETIME") and one[0] == other[0] == b":":
            times = int(one[1]), int(other[1])
            return abs(times[0] - times[1]) <= (0 if min(times) < 0 else 30000 if name.startswith(b"P") else 30)
        # A damaged command may seem to have keys in several slots; Redis refuses it for another reason.
        if not self.one_shard and one[0] == other[0] == b"-" and other[1].startswith(b"CROSSSLOT"):
            return True
        return normal(command, one) == normal(command, other)

    def compare(self, commands: list[Command]) -> Difference | None:
        """Sends one pipeline, and returns its first difference."""
        data = packed(commands)
        for side in self.sides:
            side.sendall(data)
        replies = []
        for side in self.sides:
            try:
                replies.append(receive(side))
            except TimeoutError:
                raise SilenceError(len(replies), commands) from None
        expected, got = replies
        start = at = 0
        queued: list[Command] = []
        for number, command in enumerate(commands):
            name = command[0]
            one, end = parse(expected, start)
            raw, start = expected[start:end], end
            if name == b"MULTI":
                queued = []
            if raw == b"+QUEUED\r\n":
                queued.append(command)
            elif one[0] != b"-":
                self.answered.add(name + b"|" + command[1] if name in CONTAINERS else name)
            if got.startswith(raw, at):
                at += len(raw)
                continue
            other, at = parse(got, at)
            if name == b"EXEC" and isinstance(one[1], list) and isinstance(other[1], list) and len(one[1]) == len(other[1]):
                for inner, first, second in zip(queued, one[1], other[1], strict=True):
                    if not self.same(inner, first, second):
                        return Difference(number, inner, first, second)
            elif not self.same(command, one, other):
                return Difference(number, command, one, other)
            elif name == b"SPOP" and not self.pop_the_same(command[1], leaves(one), leaves(other)):
                return Difference(number, command, one, other)
            elif name in SAMPLES and [after[:2] for after in commands[number + 1 : number + 2]] == [
                [SAMPLES[name], *command[1:2]]
            ]:
                if not is_sample(command, other, parse(expected, start)[0]):
                    return Difference(number, command, one, other)
        return None

    def pop_the_same(self, key: bytes, popped: list[bytes], wanted: list[bytes]) -> bool:
        """Makes Redis pop what RingKV has popped, and returns whether these were members."""
        _, removed = call(self.sides[0], [b"SADD", key, *popped], [b"SREM", key, *wanted])
        return removed == (b":", b"%d" % len(wanted))

    def compare_keys(self) -> Difference | None:
        """Compares all keys, then the copies that each server restores from the other's dumps."""
        if found := self.compare([line("KEYS *")]):
            return found
        keys = leaves(call(self.sides[0], line("KEYS *"))[0])
        kinds = call(self.sides[0], *([b"TYPE", key] for key in keys))
        reads = [
            [key if part == b"{}" else part for part in line(READ[kind.decode()])]
            for key, (_, kind) in zip(keys, kinds, strict=True)
        ]
        # Redis caches a count in the bytes of a HyperLogLog, and RingKV does not.
        reads = [
            [b"PFCOUNT", read[1]] if read[0] == b"GET" and (b"hll" in read[1] or b"wrong" in read[1]) else read for read in reads
        ]
        if found := self.compare(reads + [[b"PEXPIRETIME", key] for key in keys]):
            return found
        dumps = [call(side, *([b"DUMP", key] for key in keys)) for side in self.sides]
        for side, payloads in zip(self.sides, reversed(dumps), strict=True):
            restores = [[b"RESTORE", key, b"0", payload, b"REPLACE"] for key, (_, payload) in zip(keys, payloads, strict=True)]
            for command, reply in zip(restores, call(side, *restores), strict=True):
                if reply != (b"+", b"OK"):
                    return Difference(0, command, "one server refuses the dump of the other", reply)
        if found := self.compare(reads):
            found.command = [b"(after RESTORE)", *found.command]
        return found

    def run(self, version: int, commands: list[Command], together: int) -> Difference | None:
        self.fresh(version)
        done = 0
        for group in pipelines(commands, together, self.ends_pipeline):
            if found := self.compare(group):
                found.at += done
                return found
            done += len(group)
        if found := self.compare_keys():
            found.at = done
        return found

    def shrink(self, version: int, commands: list[Command], found: Difference) -> tuple[list[Command], Difference]:
        """Returns fewer commands that cause a difference in the same command."""
        commands, budget = commands[: found.at + 1], SHRINK_COMMANDS
        keys = {
            part for part in found.command[1:] if any(family in part for family in (b"0", b"1", b"2", b"wrong")) and len(part) > 3
        }
        related = [command for command in commands if keys & set(command) or command[0] in (b"MULTI", b"EXEC", b"DISCARD")]
        if (again := self.run(version, related, 100)) and again.command == found.command:
            commands, found = related, again
        chunk = len(commands) // 2
        while chunk and budget > 0:
            at = 0
            while at < len(commands) and budget > 0:
                fewer = commands[:at] + commands[at + chunk :]
                budget -= len(fewer) + 20
                if (again := self.run(version, fewer, 100)) and again.command == found.command:
                    commands, found = fewer, again
                else:
                    at += chunk
            chunk //= 2
        return commands, found


@dataclass(frozen=True)
class Version:
    """A real server, with the comparison and the commands for it."""

    program: str = "redis-server"
    servers: type[Servers] = Servers
    generator: type[Collections] = Collections
    # Events name only the number of a database, so to compare them the two ports need different ones.
    separates_ports: bool = False


def work(real: Version, reference: Address, subject: Address, one_shard: bool, database: int, seeds: Sequence[int]) -> Result:
    result = Result()
    servers = real.servers(reference, subject, database, one_shard, result)
    gc.disable()  # Replies have no cycles; one collection for each episode frees its generator.
    for seed in seeds:
        gc.collect()
        rnd, version = random.Random(seed), 2 + seed % 2
        generator = real.generator(rnd, database, servers.one_shard)
        commands = generator.start() if rnd.random() < 0.7 else []
        while len(commands) < EPISODE_COMMANDS:
            commands += generator.next()
        try:
            found = servers.run(version, commands, rnd.choice([10, 50, 200, 200]))
        except SilenceError as silence:
            side, pipeline = silence.args
            last = [show(command) for command in pipeline[-30:]]
            if side == 0:
                print(f"episode {seed} is left out: the reference has stopped answering a pipeline that ends with {last[-1]}")
            else:
                result.differences.append((f"episode {seed}, RESP{version}: a pipeline", last, "replies", "silence"))
            servers = real.servers(reference, subject, database, one_shard, result)
            continue
        result.commands += min(found.at + 1, len(commands)) if found else len(commands)
        if found:
            commands, found = servers.shrink(version, commands, found)
            title = f"episode {seed}, RESP{version}, {'one-shard' if servers.one_shard else 'plain'} port: {show(found.command)}"
            result.differences.append(
                (title, [show(command) for command in commands[-30:]], brief(found.redis), brief(found.ringkv))
            )
            if len(result.differences) == DIFFERENCES_MAX:
                break
    return result


def run_episodes(
    real: Version, reference: Address, plain: Address, one_shard: Address | None, seeds: range, jobs: int
) -> list[Result]:
    """Runs `jobs` episodes at a time on each port. The more run together, the more of their commands share a commit."""
    with Redis("--hz", "500", program=real.program) as second:
        for address in (reference, second.address, plain):
            with socket.create_connection(address, timeout=60) as connection:
                call(connection, [b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY], *([b"SCRIPT", b"LOAD", text] for text in CALLS))
        ports = [(reference, plain, False), *([(second.address, one_shard, True)] if one_shard else [])]
        tasks = []
        jobs = min(jobs, 8 // len(ports)) if real.separates_ports else jobs
        for number, port in enumerate(ports):
            own = [seed for seed in seeds if seed // 2 % len(ports) == number]
            first = 8 * number * real.separates_ports
            tasks += [(real, *port, first + 2 * job, own[job::jobs]) for job in range(min(jobs, len(own)))]
        with multiprocessing.Pool(jobs * len(ports)) as pool:
            return pool.starmap(work, tasks, chunksize=1)
