"""Fixed scripts of the differential test, for cases that random commands do not cover."""

import random
import time

from verify.redis.pair import scan
from verify.redis.reference import Raw
from verify.redis.strings_differential import compare_counts
from verify.redis.supported import EXTENDED, SUPPORTED, TYPES
from verify.redis.types_commands import line

SHORT_MS = 60
# For the commands of feature level 6, and for these, RingKV has its own summaries, and none of the other texts.
OWN_PROSE = ("client|caching", "client|tracking", "lastsave")
PROSE = (b"summary", b"complexity", b"history")


def handshakes(pair):
    """HELLO, AUTH, RESET, CLIENT REPLY, SELECT: commands about the connection itself.

    Not tested, because RingKV differs on purpose: READONLY, which a Redis without cluster support refuses, and a WAIT
    that succeeds, which counts replicas."""
    pair.check("handshake",
        "HELLO 4", "HELLO 1", "HELLO abc", "HELLO 3 BAD", "HELLO 3 AUTH", "HELLO 3 AUTH default", "HELLO 2 SETNAME",
        "AUTH", "AUTH x", "AUTH default x", "AUTH other x", "AUTH a b c", "HELLO 3 AUTH other x",
        "PING", "RESET", "PING", "MULTI", "RESET", "EXEC", "SELECT 3", "SET k three", "RESET", "GET k", "SELECT 3",
        "GET k", "SELECT 16", "SELECT 1 2", "SELECT", "CLIENT SETNAME name", "CLIENT GETNAME", "RESET",
        "CLIENT GETNAME", "TIME x", "DBSIZE x", "FLUSHDB BAD", "FLUSHALL BAD", "FLUSHDB ASYNC",
        "FLUSHALL SYNC", "FUNCTION FLUSH", "FUNCTION FLUSH SYNC", "FUNCTION FLUSH BAD", "FUNCTION NOSUCH", "WAIT",
        "WAIT a 0", "WAIT 0 a", "WAIT 0 -1", "CONFIG", "CONFIG NOSUCH", "CONFIG GET", "CONFIG SET",
        "CONFIG SET maxmemory", "CONFIG SET nosuch 1", "CONFIG GET nosuch", "CONFIG RESETSTAT", "CONFIG RESETSTAT x",
        "CLIENT REPLY BAD", "CLIENT REPLY", "CLIENT LIST BAD", "CLIENT LIST ID abc", "CLIENT ID x", "CLIENT INFO x",
        "COMMAND COUNT x", "COMMAND GETKEYS", "DEBUG", "DEBUG SLEEP 0", "DEBUG SET-ACTIVE-EXPIRE 1",
        "SLOWLOG", "SLOWLOG HELP", "SLOWLOG NOSUCH", "SLOWLOG LEN x", "SLOWLOG GET -2", "SLOWLOG GET x", "SLOWLOG get 1 2",
        "CONFIG GET slowlog-max-len", "CONFIG SET slowlog-max-len -1", "CONFIG SET slowlog-max-len x",
        "CONFIG SET slowlog-log-slower-than -2", "CONFIG SET slowlog-max-len 1 slowlog-max-len 2",
        "CONFIG SET slowlog-log-slower-than -1", "CONFIG GET slowlog-log-slower-than", "SLOWLOG RESET", "SLOWLOG LEN",
        "SLOWLOG GET", "CONFIG SET slowlog-log-slower-than 10000", "CLIENT KILL", "CLIENT KILL x", "CLIENT KILL ID 0",
        "CLIENT KILL ID x", "CLIENT KILL ID 999999999", "CLIENT KILL ID 1 ID", "CLIENT KILL TYPE x", "CLIENT KILL TYPE pubsub",
        "CLIENT KILL USER nosuch", "CLIENT KILL SKIPME x", "CLIENT KILL ADDR x LADDR y", "CLIENT KILL NOSUCH 1",
        "OBJECT", "OBJECT HELP x", "QUIT")
    pair.open()
    pair.check("values as RESP3 returns them", "SET k v", "MSET a 1 b 2")

    def with_skipped_replies(raw):
        raw.send(b"".join(Raw.pack(line(text)) for text in (
            "CLIENT REPLY SKIP", "SET skipped 1", "CLIENT REPLY OFF", "SET off 1", "GET off", "CLIENT REPLY ON", "GET skipped")))
        return raw.reply().raw + raw.reply().raw

    pair.agree("CLIENT REPLY", with_skipped_replies)


def queues(pair):
    """Transactions, step by step."""
    pair.check("transactions",
        "EXEC", "DISCARD", "UNWATCH", "WATCH", "MULTI", "WATCH {a}k", "DISCARD",
        "MULTI x", "MULTI", "MULTI", "SET {a}k 1", "INCR {a}k",
        "EXEC", "MULTI", "NOSUCH", "SET {a}k 2", "EXEC", "GET {a}k", "MULTI", "SET {a}k", "EXEC", "MULTI",
        "SET {a}k text", "INCR {a}k", "SET {a}k 5", "EXEC", "GET {a}k", "MULTI", "EXEC", "MULTI", "PING", "ECHO x",
        "EXEC", "MULTI", "GET {a}k", "DISCARD", "WATCH {a}k", "SET {a}k 6", "MULTI", "GET {a}k", "EXEC",
        "WATCH {a}k {a}none", "UNWATCH", "SET {a}k 7", "MULTI", "GET {a}k", "EXEC",
        "WATCH {a}k", "SET {a}k 9", "MULTI", "EXEC")
    for touch in ("SET {a}k 8", "APPEND {a}k 1", "DEL {a}k", "SET {a}none 1", "EXPIRE {a}k 100", "PERSIST {a}k",
                  "RENAME {a}k {a}other", "GET {a}k", "GETRANGE {a}k 0 1", "TYPE {a}k", "DEL {a}missing",
                  "SETNX {a}k 2", "SETRANGE {a}k 0 x", "GETDEL {a}k", "COPY {a}none {a}k REPLACE", "INCR {a}none",
                  "FLUSHDB", "FLUSHALL"):
        pair.check("a watched key", "SET {a}k 8", "DEL {a}none", "WATCH {a}k {a}none")
        pair.check("a watched key, changed meanwhile", touch, connection=1)
        pair.check(f"a watched key after {touch}", "MULTI", "SET {a}z 1", "EXEC")


def expiry(pair):
    """Keys that expire."""
    pair.check("expiry",
        f"SET a 1 PX {SHORT_MS}", f"PSETEX b {SHORT_MS} 1", "SET c 1", f"PEXPIRE c {SHORT_MS}", "SET d 1",
        "SET e 1 EX 100", f"SET {{a}}1 x PX {SHORT_MS}", f"GETEX d PX {SHORT_MS}", "SET f 1", "PEXPIREAT f 1", "GET f",
        "SET g 1 PXAT 1", "EXISTS g", "SETEX h 0 v", "SET i 1 EX 0", "GETEX e EXAT 1", "GET e")
    time.sleep(0.2)
    pair.check("expired keys",
        "GET a", "STRLEN b", "EXISTS c d", "TYPE c", "TTL d", "PTTL a", "EXPIRETIME b", "PERSIST a", "DEL a", "UNLINK b",
        "TOUCH c", "GETDEL d", "OBJECT ENCODING c", "RENAME {a}1 {a}2", "COPY {a}1 {a}2", "SETNX a again", "INCR b", "APPEND c x",
        "SET d v XX", "SET d v NX", "KEYS *[efgh]", "DUMP none")
    if found := compare_counts(pair):
        pair.result.report("expired keys still count after a while", ["DBSIZE"], found.redis, found.ringkv)


def scans(pair):
    """SCAN finds all keys, with every option."""
    keys = [b"k%d" % number for number in range(300)] + [b"{a}%d" % number for number in range(100)] + [b""]
    pair.batch([[b"SET", key, b"v"] for key in keys])
    for options in ("", "COUNT 1", "COUNT 1000", "MATCH k1*", "MATCH {a}[0-4]* COUNT 7", "TYPE string", "TYPE list",
                    "TYPE STRING MATCH k?", "MATCH none", "COUNT 0", "COUNT abc", "BAD", "MATCH", "BAD x", "TYPE nosuch"):
        pair.agree("a scan", scan, "SCAN", options)
    pair.check("SCAN", "SCAN", "SCAN abc", "SCAN 1.5", "SCAN 18446744073709551616")


def dumps(pair):
    """Each server restores the dumps of the other, and rejects damaged ones."""
    values = [b"", b"1", b"-12345678901", b"text", b"x" * 5000, bytes(range(256)) * 40, b"9" * 30, b"128", b"40000", b"2147483648"]
    rnd = random.Random(11)
    values += [bytes(rnd.choices(b"abc\0", k=rnd.randint(1, 40))) * rnd.choice([3, 20, 500]) for _ in range(100)]
    reference, subject = (side[0] for side in pair.sides)
    for number, value in enumerate(values):
        key = b"dump%d" % number
        for source, target, way in ((reference, subject, "Redis's dump"), (subject, reference, "RingKV's dump")):
            source.call(b"SET", key, value)
            payload = source.call(b"DUMP", key).value
            target.call(b"DEL", key)
            restored = target.call(b"RESTORE", key, b"0", payload or b"")
            got = target.call(b"GET", key)
            if restored.raw != b"+OK\r\n" or got.value != value:
                pair.result.report(f"{way} of {value[:40]!r} restored by the other", [repr(payload)], restored, got)
    payload = reference.call(b"DUMP", b"dump3").value
    pair.check("RESTORE",
        [b"RESTORE", b"dump3", b"0", payload], [b"RESTORE", b"dump3", b"0", payload, b"REPLACE"],
        [b"RESTORE", b"r", b"0", payload[:-1]], [b"RESTORE", b"r", b"0", payload[:-1] + b"\x00"], [b"RESTORE", b"r", b"0", b""],
        [b"RESTORE", b"r", b"abc", payload], [b"RESTORE", b"r", b"-1", payload], [b"RESTORE", b"r", b"0", payload, b"BAD"],
        [b"RESTORE", b"r", b"0", payload, b"IDLETIME", b"5"], [b"RESTORE", b"r2", b"0", payload, b"FREQ", b"5"],
        [b"RESTORE", b"r3", b"0", payload, b"IDLETIME", b"-5"], [b"RESTORE", b"r3", b"0", payload, b"FREQ", b"500"],
        [b"RESTORE", b"r3", b"1000", payload, b"ABSTTL"], [b"EXISTS", b"r3"], [b"RESTORE", b"r4", b"100000", payload],
        [b"RESTORE", b"r5", b"4102444800000", payload, b"ABSTTL"], [b"PEXPIRETIME", b"r5"], [b"GET", b"r5"],
        [b"RESTORE", b"r"], [b"DUMP", b"none"], [b"DUMP"])


def sums(pair):
    """INCRBYFLOAT: sums of any two numbers have the same digits."""
    rnd = random.Random(7)

    def number():
        sign, digits = rnd.choice(["", "", "", "-", "+"]), rnd.getrandbits(64) >> rnd.randrange(64)
        return rnd.choice([
            f"{sign}0x{digits:x}.{rnd.getrandbits(24):x}p{rnd.randrange(80)}", f"{sign}{digits}e{rnd.randrange(40)}",
            f"{sign}{digits}e-{rnd.randrange(40)}", f"{sign}.{digits}", f"{sign}{rnd.randrange(1000)}.",
            f"{sign}{rnd.randrange(10)}.{digits:019}e{rnd.randrange(20)}", f"{sign}{digits}e{4900 + rnd.randrange(30)}",
            f"{sign}{digits}e-{4900 + rnd.randrange(80)}", f"{sign}{rnd.randrange(100000)}.{rnd.randrange(1000000)}",
            *[f"{sign}{rnd.randrange(100000)}.{rnd.randrange(1000000)}"] * 3]).encode()

    for _ in range(50):
        commands = [command for _ in range(100) for command in ([b"SET", b"a", number()], [b"INCRBYFLOAT", b"a", number()])]
        answers = pair.batch(commands)
        for at, (one, other) in enumerate(answers):
            if one.raw != other.raw:
                pair.result.report("a sum", [b" ".join(command).decode() for command in commands[at - 1:at + 1]], one, other)


def patterns(pair):
    """KEYS: any pattern matches the same keys."""
    rnd = random.Random(13)

    def text(letters, length_max):
        return bytes(rnd.choice(letters) for _ in range(rnd.randrange(length_max)))

    pair.batch([[b"SET", text(b"abcA-]^[\\*", 6), b""] for _ in range(300)])
    pair.check("a pattern", *([b"KEYS", text(b"ab*?[]^-\\", 9)] for _ in range(1000)), together=True,
               same=lambda _, one, other: sorted(one.value) == sorted(other.value))


def limits(pair):
    """Strings that are stored in pages: up to the limit on values, beyond it, and up to that of Redis."""
    _, subject = (side[0] for side in pair.sides)
    most = int(subject.call(b"CONFIG", b"GET", b"proto-max-bulk-len").value[1][1])
    pair.check("the greatest length",
        f"SETRANGE {{a}}a {most - 1} x", f"SETRANGE {{a}}a {most} x", f"SETRANGE {{a}}a {most - 1} xy",
        "SETRANGE {a}a 9223372036854775807 x", "APPEND {a}a x", "STRLEN {a}a", f"SETBIT {{a}}b {most * 8 - 1} 1",
        f"SETBIT {{a}}b {most * 8} 1", f"GETBIT {{a}}b {most * 8}", "BITCOUNT {a}b", "BITPOS {a}b 1",
        "BITOP NOT {a}c {a}b", "BITPOS {a}c 0", "BITPOS {a}c 0 0 -2", "BITOP XOR {a}d {a}a {a}b {a}c", "BITCOUNT {a}d",
        "LCS {a}a {a}b", f"GETRANGE {{a}}d {most - 2} -1", "SETBIT {a}b 4294967296 1", "SETRANGE {a}a 536870912 x",
        "BITFIELD {a}d INCRBY i13 100000 -9 GET u8 100004", "TYPE {a}d", "OBJECT ENCODING {a}d", "GET {a}a")


def command_info(pair):
    """COMMAND: the information about every supported command and subcommand, and the positions of its keys."""

    def normalized(command, one, other):
        first = 2 if command[2] in (b"zrank", b"zrevrank") else 0  # WITHSCORE has changed their arity.
        return part(one)[first:] == part(other)[first:]

    def part(reply):
        """Ignores the list of subcommands, because Redis has more, and the order of flags, which is not specified."""
        if reply.is_error or len(reply.value) != 1:
            return reply.value
        return [sorted(field[1]) if field[0] == b"*" and at in (2, 6) else without_notes(field) if at == 8 else field
                for at, field in enumerate(reply.value[0][1] or []) if at != 9]

    def without_notes(key_specs):
        return [spec[2:] if spec[0][1] == b"notes" else spec for _, spec in key_specs[1]]

    def documented(command, one, other):
        ignored = {b"subcommands", *(PROSE if is_of_types(command[2].decode()) or command[2].decode() in OWN_PROSE else ())}
        ignored |= {b"arguments"} if command[2].decode() in EXTENDED else set()
        return fields(one, ignored) == fields(other, ignored)

    def is_of_types(name):
        return any(name in (leaf, leaf.split("|")[0]) for leaf in TYPES)

    def fields(reply, ignored):
        _, (_, entry) = reply.value
        return {name: value for (_, name), value in zip(entry[::2], entry[1::2]) if name not in ignored}

    pair.check("COMMAND INFO", *(f"COMMAND INFO {name}" for name in SUPPORTED), same=normalized)
    pair.check("COMMAND DOCS", *(f"COMMAND DOCS {name}" for name in SUPPORTED), same=documented)
    pair.check("COMMAND",
        "COMMAND INFO nosuch", "COMMAND DOCS nosuch", "COMMAND INFO nope ringkv.version object|nope", "COMMAND HELP",
        "COMMAND GETKEYS GET", "COMMAND GETKEYS NOPE a", "COMMAND GETKEYS RINGKV.VERSION a", "COMMAND GETKEYS OBJECT NOPE a",
        "COMMAND GETKEYSANDFLAGS SET a 1", "COMMAND GETKEYSANDFLAGS SET a 1 GET", "COMMAND GETKEYSANDFLAGS BITFIELD a GET u8 0",
        "COMMAND GETKEYSANDFLAGS BITFIELD a GET u8 0 SET u8 0 1", "COMMAND GETKEYSANDFLAGS BITFIELD a OVERFLOW SAT",
        "COMMAND GETKEYSANDFLAGS BITFIELD a junk", "COMMAND GETKEYSANDFLAGS BITOP AND d a b", "COMMAND GETKEYSANDFLAGS COPY a b",
        "COMMAND LIST FILTERBY NOPE a", "COMMAND LIST FILTERBY ACLCAT", "COMMAND LIST FILTERBY ACLCAT nope",
        "COMMAND LIST FILTERBY MODULE nope", "COMMAND LIST FILTERBY PATTERN psete?", "COMMAND LIST FILTERBY PATTERN PSETE[w-y]",
        "RINGKV.VERSION a", "NOPE " + "argument " * 40, "n" * 300)


# Without NUL, which ends a line in Redis but not in RingKV, and without bytes that are not valid text, which RingKV's
# errors replace by U+FFFD.
BYTES = [
    b"PING\r\n", b"PING\n", b"\r\n\r\nPING\r\n", b"  PING  x  \r\n", b'SET "a b" "c\\x41\\n"\r\nGET "a b"\r\n', b"SET 'q' 'it\\'s'\r\nGET q\r\n",
    b'SET "a\r\n', b'SET "a"b c\r\n', b"GET\r\n", b"*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPING\r\n", b"*0\r\nPING\r\n", b"*-1\r\nPING\r\n",
    b"*-10\r\nPING\r\n", b"*abc\r\n", b"*2147483648\r\n", b"*99999999999999999999\r\n", b"*\r\n", b"* 1\r\n", b"*1 \r\n",
    b"*1\r\nPING\r\n", b"*1\r\n:4\r\nPING\r\n", b"*1\r\n$-1\r\n", b"*1\r\n$abc\r\n", b"*1\r\n$\r\n", b"*1\r\n$536870913\r\n", b"*1\r\n$99999999999999999999\r\n",
    b"*1\r\n$4\r\nPINGxx*1\r\n$4\r\nPING\r\n", b"*2\r\n$4\r\nECHO\r\n$0\r\n\r\n", b"*1\r\n$0\r\n\r\n", b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nab\r\nc\r\n",
    b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*2\r\n$3\r\nGET\r\n", b"*1\r\n$4\r\nQUIT\r\n*1\r\n$4\r\nPING\r\n", b"", b"\r\n", b"*1\r\n$4\r\nPI",
    b"a" * 70000, b"*1\r\n$" + b"1" * 70000,
    b"*" + b"1" * 70000, b"$4\r\nPING\r\n", b"+PING\r\n", b":1\r\n", b"*1\r\n*1\r\n$4\r\nPING\r\n",
]


def abuse(pair):
    """Invalid bytes, then the end of the stream: both servers must send the same answers and close."""
    rnd = random.Random(7)
    good = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*1\r\n$4\r\nPING\r\n"
    inputs = list(BYTES)
    for _ in range(150):
        changed = bytearray(good)
        for _ in range(rnd.randint(1, 3)):
            changed[rnd.randrange(len(changed))] = rnd.choice(b"*$\r\n-0129a ")
        inputs.append(bytes(changed))
    for data in inputs:
        answers = [after_end(address, data) for address in pair.addresses]
        if answers[0] != answers[1]:
            pair.result.report("bytes", [repr(data if len(data) < 200 else data[:80] + b"...%d bytes" % len(data))], *answers)


def after_end(address, data):
    """Returns the server's answer to these bytes and the end of the stream, and whether it closed."""
    with Raw(address, timeout=5) as raw:
        try:
            raw.send(data)
            raw.socket.shutdown(1)
        except OSError:
            pass  # The server may have closed already.
        return raw.rest_until_closed(5)


SCRIPTS = [handshakes, queues, expiry, scans, dumps, sums, patterns, limits, command_info, abuse]
