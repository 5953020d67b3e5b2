"""Fixed scripts of the differential test for scripts, functions, waiting clients and messages."""

import hashlib
import random
import time

from verify.redis.pair import Command, Pair, scan
from verify.redis.reference import Raw, until

# Values in both directions between Lua and RESP, and the libraries of scripts.
LUA = [
    "return {1, 2.9, 'x', true, false, {ok = 'fine'}, {err = 'BAD news'}, {}, nil, 5}",
    "return false",
    "return -3.99",
    "return {double = 1.5}",
    "return {map = {a = 1}}",
    "return {set = {a = true}}",
    "return {big_number = '12345678901234567890'}",
    "return {verbatim_string = {format = 'txt', string = 'x'}}",
    "redis.setresp(3) return {true, false}",
    "return redis.error_reply('my error')",
    "return redis.status_reply('FINE')",
    "error('mine')",
    "error({err = 'MINE too'})",
    "return redis.sha1hex('')",
    "return redis.call('nosuch')",
    "return redis.call('get')",
    "return redis.pcall('incr', {})",
    "return redis.call('multi')",
    "return undefined",
    "defined = 1",
    "return {KEYS, ARGV}",
    "return redis.call('set', KEYS[1], 0.1 + 0.2)",
    "return redis.call('get', KEYS[1])",
    "return {tostring(1e15), tostring(1/3), string.format('%5.2f %x', 2.5, 255)}",
    "return cjson.encode({1, 'a/b', {x = 1.5}, cjson.null})",
    "return cjson.decode('[1, 2.5, [true]]')",
    "return cmsgpack.pack({1, -200, 2.5, 'x'})",
    "return {cmsgpack.unpack(cmsgpack.pack(1, {2}))}",
    "return {struct.unpack('>I2s', struct.pack('>I2s', 258, 'x'))}",
    "return {bit.tohex(255), bit.bxor(5, 3), bit.lshift(1, 31)}",
    "redis.call('set', KEYS[1], 'kept') error('after a write')",
    "return redis.call('get', KEYS[1])",
    "#!lua flags=no-writes\nreturn redis.call('del', KEYS[1])",
    "#!lua flags=nosuch\nreturn 1",
    "#!other\nreturn 1",
]
LIBRARY = """#!lua name=one
redis.register_function{function_name = 'echo', callback = function(keys, args) return {keys, args} end,
                        flags = {'no-writes'}, description = 'says it again'}"""


def check(pair: Pair, title: str, *lines: str | Command) -> None:
    pair.check(title, *lines, together=True)


def lua(pair: Pair) -> None:
    sha = hashlib.sha1(b"return 7").hexdigest()
    check(
        pair,
        "scripts",
        *([b"EVAL", text.encode(), b"1", b"key", b"argument"] for text in LUA),
        "SCRIPT FLUSH",
        f"EVALSHA {sha} 0",
        f"SCRIPT EXISTS {sha}",
        "SCRIPT LOAD 'return 7'",
        f"SCRIPT EXISTS {sha} none",
        f"EVALSHA {sha.upper()} 0",
        f"EVALSHA_RO {sha} 0",
        "EVAL_RO 'return 7' 0",
        "EVAL x -1",
        "EVAL x 2 a",
        "EVAL x y",
        "SCRIPT KILL",
        "SCRIPT FLUSH BAD",
        "SCRIPT NOSUCH",
        "SCRIPT FLUSH ASYNC",
        f"SCRIPT EXISTS {sha}",
    )


def functions(pair: Pair) -> None:
    load = [b"FUNCTION", b"LOAD", LIBRARY.encode()]
    check(
        pair,
        "functions",
        "FUNCTION FLUSH",
        "FUNCTION LIST",
        "FCALL echo 0",
        load,
        load,
        [*load[:2], b"REPLACE", load[2]],
        [*load[:2], load[2].replace(b"one", b"two")],
        "FUNCTION LOAD 'return 1'",
        "FUNCTION LOAD '#!lua name=empty\n'",
        "FUNCTION LIST",
        "FUNCTION LIST WITHCODE LIBRARYNAME o*",
        "FUNCTION LIST LIBRARYNAME x",
        "FUNCTION LIST BAD",
        "FUNCTION STATS",
        "FUNCTION KILL",
        "FCALL echo 1 a b",
        "FCALL_RO ECHO 0 b",
        "FCALL echo 2 a",
        "FCALL echo x",
        "MULTI",
        "LPOP a",
        "FCALL echo 1 a",
        "EXEC",
        "FUNCTION DELETE two",
        "FUNCTION RESTORE junk",
    )
    ((one, other),) = pair.batch([[b"FUNCTION", b"DUMP"]])
    for dump in (one.value, other.value):
        restore = [b"FUNCTION", b"RESTORE", dump]
        check(
            pair,
            "a dump of functions",
            restore,
            [*restore, b"REPLACE"],
            [*restore, b"FLUSH"],
            [*restore, b"BAD"],
            "FUNCTION DELETE one",
            "FCALL echo 0",
            restore,
            "FUNCTION LIST WITHCODE",
        )


def leftovers(pair: Pair) -> None:
    """Commands and forms that random episodes leave out."""
    check(
        pair,
        "other commands",
        "PFADD hll a b c",
        "GET hll",
        "PFDEBUG GETREG hll",
        "APPEND hll junk",
        "PFCOUNT hll",
        "XADD s 9000000000000-5 a 1",
        "XADD s * a 2",
        "XADD s 18446744073709551615-18446744073709551615 a 3",
        "XADD s * a 4",
        "MEMORY USAGE none",
        "MEMORY USAGE s SAMPLES x",
        "MEMORY USAGE s BAD 1",
        "XGROUP HELP",
        "XINFO HELP",
        "MOVE s 0",
        "MOVE s 16",
        "MOVE s x",
        "RPUSH l a",
        "HSET h a 1",
        "SADD i 1",
        "SADD t a",
        "ZADD z 1 a",
        *(f"OBJECT ENCODING {key}" for key in "slhitz"),
        f"HSET h b {'x' * 65}",
        f"ZADD z 1 {'x' * 65}",
        "SADD i a",
        *(f"OBJECT ENCODING {key}" for key in "hiz"),
    )
    # Sizes and these texts of help are RingKV's own.
    own = "MEMORY USAGE s", "MEMORY HELP", "SCRIPT HELP", "PUBSUB HELP"
    pair.check("other commands", *own, same=lambda _, one, other: one.kind == other.kind)


def cursors(pair: Pair) -> None:
    """Scans in small steps find the same elements, and the same keys of each type."""
    pairs = [part for number in range(700) for part in (b"%d" % number, b"member %d" % number)]
    pair.batch([[name, key, *pairs] for name, key in ((b"HSET", b"h"), (b"SADD", b"s"), (b"ZADD", b"z"), (b"RPUSH", b"l"))])
    scans = [(start, options) for start in ("HSCAN h", "SSCAN s", "ZSCAN z") for options in ("COUNT 40", "MATCH *7 COUNT 99")]
    scans += [("SCAN", f"TYPE {kind} COUNT 100") for kind in ("hash", "set", "zset", "list", "stream")]
    for before, after in scans:
        pair.agree("a scan", scan, before, after)


def waiting(pair: Pair) -> None:
    """A client that waits gets the same reply when another one writes, or unblocks it."""
    check(pair, "a group", "XGROUP CREATE {w}s g $ MKSTREAM")
    cases = [
        ("BLPOP {w}a {w}b 0", "RPUSH {w}b 1"),
        ("BRPOP {w}a 0", "RPUSH {w}a 1"),
        ("BLMOVE {w}a {w}c LEFT RIGHT 0", "RPUSH {w}a 2"),
        ("BRPOPLPUSH {w}a {w}d 0", "RENAME {w}c {w}a"),
        ("BLMPOP 0 1 {w}a RIGHT COUNT 5", "RPUSH {w}a 1 2 3"),
        ("BZPOPMIN {w}z 0", "ZADD {w}z 1.5 a"),
        ("BZPOPMAX {w}z 0", "ZINCRBY {w}z 2 a"),
        ("BZMPOP 0 1 {w}z MIN COUNT 5", "ZADD {w}z 1 a 2 b"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS {w}s >", "XADD {w}s 1 a 1"),
        ("XREAD BLOCK 0 STREAMS {w}s $", "XADD {w}s 2 a 1"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS {w}s >", "PING"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS {w}s >", "XGROUP DESTROY {w}s g"),
        ("BLPOP {w}a 0", "CLIENT UNBLOCK ID"),
        ("BLPOP {w}a 0", "CLIENT UNBLOCK ID ERROR"),
    ]
    for wait, wake in cases:
        replies = []
        for writer, waiter in pair.sides:
            waiter_id = waiter.call(b"CLIENT", b"ID").value
            waiter.send(Raw.pack(wait.encode().split()))
            if wake != "PING":
                until(wait, 20, lambda writer=writer: b"blocked_clients:0" not in writer.call(b"INFO", b"clients").raw)
            replies.append(writer.call(*wake.replace("ID", str(waiter_id)).encode().split()).raw + waiter.reply().raw)
        if replies[0] != replies[1]:
            pair.result.report("a waiting client", [wait, wake], *replies)
    pair.result.answered.add(b"CLIENT|UNBLOCK")


def messages(pair: Pair) -> None:
    """Random subscriptions get the same confirmations and messages."""
    rnd, channels, patterns = random.Random(5), [b"{m}a", b"{m}b", b"{m}ab"], [b"*", b"{m}a*", b"{m}[b-c]"]
    for _ in range(150):
        prefix = rnd.choice([b"", b"P", b"S"])
        if rnd.random() < 0.5:
            names = rnd.choices(patterns if prefix == b"P" else channels, k=rnd.randint(1, 2))
            command = [prefix + rnd.choice([b"SUBSCRIBE", b"UNSUBSCRIBE"]), *names]
            for _, subscriber in pair.sides:
                subscriber.send(Raw.pack(command))
            replies = [[subscriber.reply().raw for _ in names] for _, subscriber in pair.sides]
            pair.result.answered.add(command[0])
        else:
            command = [b"SPUBLISH" if prefix == b"S" else b"PUBLISH", rnd.choice(channels), b"%d" % rnd.randrange(1000)]
            ((one, other),) = pair.batch([command])
            if one.raw != other.raw:
                pair.result.report("a count of receivers", [repr(command)], one, other)
                break
            # Patterns have no order. A message without a receiver must be gone before the next subscription.
            replies = [sorted(subscriber.reply().raw for _ in range(one.value)) for _, subscriber in pair.sides]
            time.sleep(0 if one.value else 0.1)
        if replies[0] != replies[1]:
            pair.result.report("subscriptions", [repr(command)], *replies)
            break
    pair.check("a command of a subscriber", "PING", "PING x", "GET a", connection=1)
    check(
        pair,
        "PUBSUB",
        "PUBSUB NUMPAT",
        "PUBSUB NUMSUB {m}a {m}b none",
        "PUBSUB SHARDNUMSUB {m}a {m}ab",
        "PUBSUB CHANNELS *ab",
        "PUBSUB SHARDCHANNELS *ab",
        "PUBSUB NOSUCH",
    )


SCRIPTS = [lua, functions, leftovers, cursors, waiting, messages]
