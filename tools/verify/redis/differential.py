#!/usr/bin/env python3
"""Sends the same random commands to RingKV and to a real Redis, and compares every reply byte by byte.

usage: differential.py --subject HOST:PORT [--one-shard HOST:PORT] [--seed N] [--commands N] [--jobs N] [--only EPISODE]
                             [--reference PATH]

Commands are sent in episodes. Each episode has a seed and starts without keys; it sends commands one by one or pipelined,
with RESP2 or RESP3, and with transactions in between. Then all keys are compared. After the episodes, fixed scripts test
expiry, scans, dumps, handshakes and invalid input. A difference is reduced to the commands that cause it, and printed; the
exit code is then 1.

This file runs the episodes of strings; `ALLOWED` lists their replies that may differ. types_differential.py runs those
of all types, and has its own list. All other replies must be equal byte by byte.

With --reference, only the episodes of all types run, with the commands and the comparison of the modules current_*.py.
"""

import argparse
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from verify.redis import scripts as redis_scripts
from verify.redis import types_differential as redis_types_differential
from verify.redis import types_scripts as redis_types_scripts
from verify.redis.commands import TAGS, Commands
from verify.redis.current_commands import CurrentCollections
from verify.redis.current_servers import CurrentServers
from verify.redis.reference import Raw, Redis
from verify.redis.supported import TYPES

EPISODE_COMMANDS = 500
# Episodes of strings get half of the commands, up to this number.
STRING_COMMANDS_MAX = 20000
# They run in four jobs. The generator names the databases of the first job; the others use their own in place of these.
DATABASES = [[b"%d" % (number ^ mask) for number in (0, 1, 3, 15)] for mask in (0, 4, 9, 13)]
CLOCK_SLACK_MS = 5000
# A run of this length must have had a reply other than an error to every command of feature level 6, except these.
COVERING_COMMANDS = 40000
ONLY_ERRORS = {"swapdb", "script|kill", "function|kill"}
DIFFERENCES_MAX = 25
# Time for which expired keys may still be counted.
EXPIRED_SECONDS = 10


def same_order_aside(_, one, other):
    return one.kind == other.kind and sorted(map(repr, one.value)) == sorted(map(repr, other.value))


def same_kind(_, one, other):
    return one.kind == other.kind and (one.value is None) == (other.value is None)


def same_time(command, one, other):
    if one.kind != b":" or other.kind != b":":
        return one.raw == other.raw
    slack = CLOCK_SLACK_MS if command[0].upper().startswith(b"P") else CLOCK_SLACK_MS // 1000
    if min(one.value, other.value) < 0:
        return one.value == other.value
    return abs(one.value - other.value) <= slack


def same_idle(command, one, other):
    if command[1:2] and command[1].upper() == b"IDLETIME" and one.kind == other.kind == b":":
        return True
    return one.raw == other.raw


# Commands whose replies may differ, with the reason, and the comparison that applies instead.
ALLOWED = {
    b"KEYS": same_order_aside,  # the order of keys is not specified
    b"RANDOMKEY": same_kind,  # random
    b"DBSIZE": same_kind,  # expired keys count until they are removed; counts_differ compares exactly
    b"TTL": same_time,  # the two servers are asked at slightly different times
    b"PTTL": same_time,
    b"EXPIRETIME": same_time,
    b"PEXPIRETIME": same_time,
    b"OBJECT": same_idle,  # the same applies to idle times
    b"HELLO": same_kind,  # contains the id of the connection and the mode
}


def same_error(one, other):
    """RingKV's errors are valid text: invalid bytes from a client are returned as U+FFFD, which has three bytes."""
    one, other = one.raw.decode("utf-8", "replace"), other.raw.decode("utf-8", "replace")
    return one == other or "\ufffd" in one and one.split("'")[:2] == other.split("'")[:2]


def equal(command, one, other):
    if one.raw == other.raw:
        return True
    if one.kind == other.kind == b"-" and isinstance(one.raw, bytes):
        return same_error(one, other)
    if not command or isinstance(command[0], list):  # EXEC: the queued commands
        if one.kind != b"*" or other.kind != b"*" or one.value is None or other.value is None:
            return False
        if not len(one.value) == len(other.value) == len(command):
            return False
        return all(equal(queued, Part(*a), Part(*b)) for queued, a, b in zip(command, one.value, other.value))
    rule = ALLOWED.get(command[0].upper())
    return rule is not None and rule(command, one, other)


class Part:
    """Compares nested replies."""

    def __init__(self, kind, value):
        self.kind, self.value, self.raw = kind, value, (kind, value)


class Pair:
    """Connections to both servers, in the same state."""

    def __init__(self, reference, subject, answered, connections=2, databases=None):
        self.addresses = (reference, subject)
        self.databases = databases
        self.answered = answered
        self.sides = []
        self.open(connections)

    def open(self, connections=2):
        self.close()
        self.sides = [[Raw(address) for _ in range(connections)] for address in self.addresses]

    def close(self):
        for side in self.sides:
            for raw in side:
                raw.close()
        self.sides = []

    def fresh(self, version):
        """Opens new connections, and deletes all keys. A pair with its own databases empties these, and selects the first."""
        self.open()
        start, flush = [[b"HELLO", b"%d" % version]], [[b"FLUSHALL"]]
        if self.databases:
            start.append([b"SELECT", self.databases[0]])
            flush = [command for number in self.databases[::-1] for command in ([b"SELECT", number], [b"FLUSHDB"])]
        for side in self.sides:
            for raw, commands in zip(side, (start + flush, start)):
                for command in commands:
                    reply = raw.call(*command)
                    if reply.is_error or command[0] != b"HELLO" and reply.raw != b"+OK\r\n":
                        raise SystemExit(f"{show(command)}: {reply}")

    def batch(self, connection, commands):
        """Sends commands together, and returns the replies of both servers."""
        data = b"".join(Raw.pack(command) for command in commands)
        for side in self.sides:
            side[connection].send(data)
        answers = []
        for side in self.sides:
            replies = []
            for command in commands:
                try:
                    replies.append(side[connection].reply())
                except (EOFError, ConnectionError, TimeoutError) as error:
                    replies.append(Part(b"closed", type(error).__name__))
            answers.append(replies)
        for command, reply in zip(commands, answers[0]):
            if reply.kind != b"-":
                self.answered.update((command[0], b"|".join(command[:2])))
        return list(zip(*answers))

    def counts_differ(self):
        """Compares the numbers of keys, after expired ones were removed."""
        deadline = time.monotonic() + EXPIRED_SECONDS
        while True:
            ((one, other),) = self.batch(0, [[b"DBSIZE"]])
            if one.raw == other.raw:
                return None
            if time.monotonic() > deadline:
                return [b"DBSIZE"], one, other
            time.sleep(0.05)


class Queue:
    """The commands that a connection has queued, whose replies EXEC returns."""

    def __init__(self):
        self.commands = None

    def view(self, command, reply):
        """Returns the comparison for the reply to this command."""
        name = command[0].upper()
        if name == b"EXEC" and self.commands is not None and len(command) == 1:
            queued, self.commands = self.commands, None
            return queued
        if name in (b"DISCARD", b"RESET") and len(command) == 1:
            self.commands = None
        elif name == b"MULTI" and self.commands is None and not reply.is_error:
            self.commands = []
        elif reply.raw == b"+QUEUED\r\n":
            self.commands.append(command)
        return command


def make_steps(seed, count):
    """Returns (connection, command) for one episode, and how many of them are sent together."""
    rnd = random.Random(seed)
    commands = Commands(rnd)
    steps = []
    while len(steps) < count:
        if rnd.random() > 0.03:
            steps.append((0, commands.next()))
            continue
        tag = rnd.choice(TAGS)
        if rnd.random() < 0.5:
            steps.append((0, [b"WATCH", *(tag + b"%d" % rnd.randint(1, 5) for _ in range(rnd.randint(1, 3)))]))
            if rnd.random() < 0.5:
                # RingKV compares versions, so a key that was missing and is missing again has not changed.
                name = rnd.choice([b"SET", b"APPEND", b"GETSET"])
                steps.append((1, [name, tag + b"%d" % rnd.randint(1, 5), commands.value()]))
        steps.append((0, [b"MULTI"]))
        steps += [(0, command) for command in commands.in_slot(tag, rnd.randint(0, 8))]
        if rnd.random() < 0.1:
            steps.append((0, rnd.choice([[b"MULTI"], [b"WATCH", tag], [b"PING"], [b"ECHO", b"x"], [b"UNWATCH"]])))
        steps.append((0, rnd.choice([[b"EXEC"]] * 6 + [[b"DISCARD"], [b"exec"]])))
    return steps, rnd.choice([1, 1, 2, 7, 30, 100])


def in_databases(command, databases):
    """Replaces the numbers of databases by those of a job. 10 is junk that may take the place of one."""
    if command[0].upper() not in (b"SELECT", b"COPY"):
        return command
    own = {**dict(zip(DATABASES[0], databases)), b"10": databases[2]}
    return [own.get(argument, argument) for argument in command]


def batches(steps, together):
    """Yields consecutive commands of the same connection, at most this many at once."""
    group = []
    for step in steps:
        if group and (group[0][0] != step[0] or len(group) >= together):
            yield group
            group = []
        group.append(step)
    if group:
        yield group


def run_steps(pair, steps, together):
    """Returns the position of the first difference and both replies, or None."""
    queues = [Queue(), Queue()]
    done = 0
    for group in batches(steps, together):
        connection = group[0][0]
        answers = pair.batch(connection, [command for _, command in group])
        for (_, command), (one, other) in zip(group, answers):
            view = queues[connection].view(command, one)
            if not equal(view, one, other):
                return done, one, other
            done += 1
    return None


def compare_stores(pair):
    """Compares all keys with their values, encodings and times to live."""
    for namespace in pair.databases:
        for command in ([b"SELECT", namespace], [b"KEYS", b"*"]):
            ((one, other),) = pair.batch(0, [command])
            if not equal(command, one, other):
                return command, one, other
        keys = [key for _, key in one.value]
        found = pair.counts_differ()
        if found:
            return found
        looks = [[name, *more, key] for key in keys
                 for name, *more in ([b"GET"], [b"PTTL"], [b"OBJECT", b"ENCODING"], [b"STRLEN"])]
        for command, (one, other) in zip(looks, pair.batch(0, looks) if looks else []):
            if not equal(command, one, other):
                return command, one, other
    return None


def shrink(pair, version, steps, together):
    """Returns fewer commands that still cause a difference."""
    def differs(candidate):
        pair.fresh(version)
        found = run_steps(pair, candidate, together)
        return candidate[:found[0] + 1] if found else None

    last = steps[-1]
    chunk = max(len(steps) // 2, 1)
    tries = 0
    while chunk >= 1 and tries < 400:
        at, shorter = 0, False
        while at < len(steps) - 1 and tries < 400:
            tries += 1
            candidate = steps[:at] + steps[min(at + chunk, len(steps) - 1):]
            found = differs(candidate)
            if found and found[-1] == last:
                steps, shorter = found, True
            else:
                at += chunk
        if chunk == 1 and not shorter:
            break
        chunk = max(chunk // 2, 1) if chunk > 1 or not shorter else 1
    return steps


def show(command):
    return " ".join(repr(argument)[1:] for argument in command)


class Report:
    """Returns the differences."""

    def __init__(self):
        self.count = 0

    def add(self, title, lines, one, other):
        self.count += 1
        one, other = (reply.raw if isinstance(reply, Part) else reply for reply in (one, other))
        commands = "".join(f"    {line}\n" for line in lines)
        print(f"\nDIFFERENCE {self.count}: {title}\n{commands}  redis:  {one}\n  ringkv: {other}", flush=True)
        if self.count >= DIFFERENCES_MAX:
            raise SystemExit(f"{self.count} differences; stopping")


def run_episode(pair, seed, report):
    steps, together = make_steps(seed, EPISODE_COMMANDS)
    steps = [(connection, in_databases(command, pair.databases)) for connection, command in steps]
    version = 2 + seed % 2
    pair.fresh(version)
    found = run_steps(pair, steps, together)
    where = f"episode {seed}, RESP{version}, {together} at once"
    if found:
        small = shrink(pair, version, steps[:found[0] + 1], together)
        pair.fresh(version)
        again = run_steps(pair, small, together)
        _, one, other = again or found
        note = "" if again else " (not again when repeated)"
        report.add(where + note, [f"{connection}> {show(command)}" for connection, command in small], one, other)
        return found[0] + 1
    pair.batch(0, [[b"DISCARD"]])
    found = compare_stores(pair)
    if found:
        command, one, other = found
        key = command[-1]
        related = [f"{connection}> {show(step)}" for connection, step in steps if key in step]
        report.add(where + f", the keyspace: {show(command)}", related[-30:], one, other)
    return len(steps)


def address(text):
    host, port = text.rsplit(":", 1)
    return host, int(port)


def run_strings(pair, options, report):
    count = -(-min(options.commands // 2, STRING_COMMANDS_MAX) // EPISODE_COMMANDS)
    seeds = range(options.seed, options.seed + count) if options.only is None else [options.only]

    def job(number):
        # The seed decides on the databases, so that --only repeats an episode exactly.
        own = Pair(*pair.addresses, pair.answered, databases=DATABASES[number])
        done = sum(run_episode(own, seed, report) for seed in seeds if seed // 2 % len(DATABASES) == number)
        own.close()
        return done

    pair.fresh(2)
    with ThreadPoolExecutor(options.jobs) as pool:
        return sum(pool.map(job, range(len(DATABASES))))


def run_types(real, pair, options, commands, report):
    first = options.seed if options.only is None else options.only
    count = -(-commands // redis_types_differential.EPISODE_COMMANDS) if options.only is None else 1
    results = redis_types_differential.run_episodes(real, *pair.addresses, options.one_shard, range(first, first + count), options.jobs)
    for result in results:
        pair.answered.update(result.answered)
        for difference in result.differences:
            report.add(*difference)
    return sum(result.commands for result in results)


def run_scripts(pair, one_shard, report):
    runs = [(pair, 2, script) for script in redis_scripts.SCRIPTS]
    ports = [pair] + ([Pair(pair.addresses[0], one_shard, pair.answered)] if one_shard else [])
    runs += [(port, version, script) for port in ports for version in (2, 3) for script in redis_types_scripts.SCRIPTS]
    done = 0
    for port, version, script in runs:
        port.fresh(version)
        done += script(port, report)
        port.close()
    return done


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--subject", required=True, type=address, help="RingKV's plain Redis port")
    parser.add_argument("--one-shard", type=address, help="RingKV's one-shard port")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--commands", type=int, default=COVERING_COMMANDS)
    parser.add_argument("--jobs", type=int, default=8, choices=range(1, 9))
    parser.add_argument("--only", type=int, help="run this episode alone")
    parser.add_argument("--reference", help="a current valkey-server, in place of Redis 7.0")
    options = parser.parse_args()
    began = time.monotonic()
    report = Report()
    os.environ["LC_ALL"] = "C"  # Redis sorts text by its locale.
    real = redis_types_differential.Version()
    if options.reference:
        real = redis_types_differential.Version(options.reference, CurrentServers, CurrentCollections, separates_ports=True)
    # Redis ends the waits of clients at its next tick.
    with Redis("--enable-debug-command", "yes", "--hz", "500", program=real.program) as reference:
        pair = Pair(reference.address, options.subject, set())
        done = 0 if options.reference else run_strings(pair, options, report)
        done += run_types(real, pair, options, options.commands - done, report)
        if not options.reference and options.only is None:
            done += run_scripts(pair, options.one_shard, report)
            left_out = TYPES - ONLY_ERRORS - {name.decode("latin-1").lower() for name in pair.answered}
            if left_out and options.commands >= COVERING_COMMANDS:
                report.add("commands that were not compared", sorted(left_out), None, None)
        pair.close()
    took = time.monotonic() - began
    print(f"{done} commands in {took:.1f} s, first seed {options.seed}: {report.count} differences")
    sys.exit(1 if report.count else 0)


if __name__ == "__main__":
    main()
