"""The episodes of the differential test for collections, scripts and transactions, in pipelines.

At the end of an episode, all keys are also compared after each server has restored the other's dumps. `normal` holds all that
may differ between two replies.
"""

import random
from collections.abc import Iterator

from verify.redis.pair import Command, Difference, Episodes, Tree, is_same_time
from verify.redis.reference import Reply
from verify.redis.types_commands import READ, Collections, line

CLOCK_SLACK_SECONDS = 30
SAMPLES = {b"SRANDMEMBER": b"SMEMBERS", b"HRANDFIELD": b"HGETALL", b"ZRANDMEMBER": b"ZRANGE"}
# Fields of XINFO that are times, or describe the memory of Redis.
OPEN_FIELDS = (b"idle", b"seen-time", b"radix-tree-keys", b"radix-tree-nodes")


def leaves(tree: Tree) -> list[bytes]:
    """Returns the values in a reply as text; a null is -1."""
    value = -1 if tree[1] is None else tree[1]
    if isinstance(value, list):
        return [leaf for item in value for leaf in leaves(item)]
    return [b"%d" % value if isinstance(value, int) else value]


def shape(tree: Tree) -> Tree:
    return tree[0], [shape(item) for item in tree[1]] if isinstance(tree[1], list) else tree[1] is None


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
        return kind, [(row[0], [*row[1][:2], min(row[1][2][1] // 3600000, 3), row[1][3]]) for row in items]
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


class Types(Episodes):
    COMMANDS = 1000
    TIMEOUT_SECONDS = 60
    GENERATOR = Collections

    def generate(self, rnd: random.Random) -> tuple[list[Command], int]:
        generator = self.GENERATOR(rnd, self.databases[0], self.one_shard)
        commands = generator.start() if rnd.random() < 0.7 else []
        while len(commands) < self.COMMANDS:
            commands += generator.next()
        return commands, rnd.choice([10, 50, 200, 200])

    def ends_pipeline(self, command: Command) -> bool:
        """The choice of SPOP must be repaired."""
        return command[0] == b"SPOP"

    def pipelines(self, commands: list[Command], together: int) -> Iterator[list[Command]]:
        """A pipeline never ends inside a transaction."""
        group: list[Command] = []
        queuing = False
        for command in commands:
            group.append(command)
            queuing = command[0] == b"MULTI" or queuing and command[0] not in (b"EXEC", b"DISCARD")
            if not queuing and (self.ends_pipeline(command) or len(group) >= together and command[0] not in SAMPLES):
                yield group
                group = []
        if group:
            yield group + [[b"DISCARD"]] * queuing

    def same(self, command: Command, one: Tree, other: Tree) -> bool:
        # A damaged command may seem to have keys in several slots; Redis refuses it for another reason.
        if not self.one_shard and one[0] == other[0] == b"-" and other[1].startswith(b"CROSSSLOT"):
            return True
        return is_same_time(command[0].upper(), one, other, CLOCK_SLACK_SECONDS) or normal(command, one) == normal(command, other)

    def is_possible(self, commands: list[Command], replies: list[tuple[Reply, Reply]]) -> bool:
        command, (one, other) = commands[0], replies[0]
        if command[0] == b"SPOP":
            return self.pop_the_same(command[1], leaves(one.tree), leaves(other.tree))
        if command[0] in SAMPLES and [after[:2] for after in commands[1:2]] == [[SAMPLES[command[0]], *command[1:2]]]:
            return is_sample(command, other.tree, replies[1][0].tree)
        return True

    def ask_redis(self, *commands: Command) -> list[Tree]:
        return [reply.tree for reply in self.sides[0][0].pipeline(*commands)]

    def pop_the_same(self, key: bytes, popped: list[bytes], wanted: list[bytes]) -> bool:
        """Makes Redis pop what RingKV has popped, and returns whether these were members."""
        _, removed = self.ask_redis([b"SADD", key, *popped], [b"SREM", key, *wanted])
        return removed == (b":", len(wanted))

    def compare_keys(self) -> Difference | None:
        """Compares all keys, then the copies that each server restores from the other's dumps."""
        if found := self.compare([line("KEYS *")]):
            return found
        keys = leaves(self.ask_redis(line("KEYS *"))[0])
        kinds = self.ask_redis(*([b"TYPE", key] for key in keys))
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
        dumps = [raw.pipeline(*([b"DUMP", key] for key in keys)) for raw, _ in self.sides]
        for (raw, _), payloads in zip(self.sides, reversed(dumps), strict=True):
            restores = [[b"RESTORE", key, b"0", dump.value or b"", b"REPLACE"] for key, dump in zip(keys, payloads, strict=True)]
            for command, reply in zip(restores, raw.pipeline(*restores), strict=True):
                if reply.raw != b"+OK\r\n":
                    return Difference(0, command, "one server refuses the dump of the other", reply)
        if found := self.compare(reads):
            found.command = [b"(after RESTORE)", *found.command]
        return found
