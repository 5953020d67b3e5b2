"""Several connections pipeline commands on the same keys, and a real Redis must give all their replies in one serial order.

The keys only grow by APPEND, so the length in each reply says where its command belongs in the history of its key. These places
and the order of each connection give the serial order. If they form a cycle, no single Redis could have given the replies.
"""

import graphlib
import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from verify.redis.control import Address
from verify.redis.pair import Command, Result, Tree, show
from verify.redis.reference import Raw, Reply

CONNECTIONS = 4
PIPELINES = 12
KEYS = 6
MARK_BYTES = 4

# A database and a name.
Key = tuple[bytes, bytes]


@dataclass
class Step:
    """A command or a transaction, which begins with SELECT."""

    commands: list[Command]
    replies: list[Reply] = field(default_factory=list)

    def lengths(self) -> list[tuple[Key, int, int]]:
        """Returns the length of each used key before and after its command."""
        pairs = [(command, reply.tree) for command, reply in zip(self.commands, self.replies, strict=True)]
        if self.commands[-1] == [b"EXEC"]:
            pairs = pairs[:1] + list(zip(self.commands[2:-1], self.replies[-1].value, strict=True))
        found: list[tuple[Key, int, int]] = []
        for command, tree in pairs:
            if command[0] == b"SELECT":
                database = command[1]
            elif command[0] == b"APPEND":
                found.append(((database, command[1]), tree[1] - MARK_BYTES, tree[1]))
            else:
                trees: list[Tree] = tree[1] if command[0] == b"MGET" else [tree]
                for name, (kind, value) in zip(command[1:], trees, strict=True):
                    length = value if kind == b":" else len(value or b"")
                    found.append(((database, name), length, length))
        return found


def draw_step(rnd: random.Random, keys: list[Key], only_reads: bool, has_slots: bool) -> Step:
    """With `has_slots`, a step has only one key, as in Redis Cluster."""
    chosen = rnd.choices(keys, k=1 if has_slots or rnd.random() < 0.7 else 3)
    commands: list[Command] = []
    for database, name in chosen:
        others = [other for its, other in keys if its == database and not has_slots]
        reads = [[b"GET", name], [b"STRLEN", name], [b"MGET", name, *others[: rnd.randrange(KEYS)]]]
        write = [b"APPEND", name, b"%03d," % rnd.randrange(1000)]
        commands += [[b"SELECT", database], rnd.choice(reads) if only_reads or rnd.random() < 0.3 else write]
    return Step(commands if len(chosen) == 1 else [commands[0], [b"MULTI"], *commands[1:], [b"EXEC"]])


def send(address: Address, pipelines: list[list[Step]]) -> None:
    with Raw(address) as raw:
        for steps in pipelines:
            replies = iter(raw.pipeline(*(command for step in steps for command in step.commands)))
            for step in steps:
                step.replies = list(itertools.islice(replies, len(step.commands)))


def serial_order(connections: list[list[Step]]) -> list[Step]:
    """Raises graphlib.CycleError if there is none."""
    steps = list(itertools.chain(*connections))
    order = graphlib.TopologicalSorter[int]({id(step): [] for step in steps})
    for earlier, later in itertools.chain(*map(itertools.pairwise, connections)):
        order.add(id(later), id(earlier))
    uses = [(id(step), *use) for step in steps for use in step.lengths()]
    ends = {(key, after): step for step, key, before, after in uses if before < after}
    starts = {(key, before): step for step, key, before, after in uses if before < after}
    for step, key, before, after in uses:
        if ends.get((key, before), step) != step:
            order.add(step, ends[key, before])
        if starts.get((key, after), step) != step:
            order.add(starts[key, after], step)
    by_id = {id(step): step for step in steps}
    return [by_id[step] for step in order.static_order()]


def compare(reference: Address, subject: Address, port: str, seed: int) -> Result:
    """Runs one episode on a port, which is "Redis", "plain" or "cluster"."""
    rnd, result = random.Random(seed), Result()
    with Raw(subject) as ringkv, Raw(reference) as redis:
        for raw in (ringkv, redis):
            raw.call(b"FLUSHALL")
        # The cluster port redirects the keys of other nodes.
        names = [name for name in (b"key%d" % number for number in range(100)) if not ringkv.call(b"GET", name).is_error]
        keys = [(rnd.choice([b"0", b"9"]), name) for name in names[:KEYS]]
        connections = [
            [[draw_step(rnd, keys, only_reads, port == "cluster") for _ in range(rnd.randint(1, 12))]
             for only_reads in rnd.choices([False, True], k=PIPELINES)]
            for _ in range(CONNECTIONS)
        ]
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            list(pool.map(send, [subject] * CONNECTIONS, connections))
        all_steps = [list(itertools.chain(*pipelines)) for pipelines in connections]
        title = f"concurrent pipelines, seed {seed}, {port} port"
        failed = [step for step in itertools.chain(*all_steps) if any(reply.is_error for reply in step.replies)]
        try:
            steps = failed[:1] or serial_order(all_steps)
        except graphlib.CycleError as error:
            cycle = [step for step in itertools.chain(*all_steps) if id(step) in error.args[1]]
            lines = [f"{' '.join(map(show, step.commands))}: {step.replies[-1]}" for step in cycle]
            result.report(title, lines, "an order", "a cycle")
            return result
        for step in steps:
            result.commands += len(step.commands)
            expected = redis.pipeline(*step.commands)
            if [reply.raw for reply in expected] != [reply.raw for reply in step.replies]:
                result.report(title, list(map(show, step.commands)), expected, step.replies)
                break
    return result
