"""Calls the supported commands through coredis, an asynchronous client that is independent of redis-py."""

import asyncio

import coredis
from coredis.exceptions import ConnectionError as Lost, RedisError, TryAgainError, ClusterDownError, TimeoutError as Late

from verify.redis.clients_comparison import TRY_AGAIN
from verify.redis.clients_steps import FAR, described

CALLS = [
    ("set", "s", "v"), ("get", "s"), ("set", "s", "w", dict(condition=coredis.PureToken.NX)),
    ("set", "s", "w", dict(condition=coredis.PureToken.XX, get=True)), ("set", "s", "v", dict(ex=100)),
    ("set", "s", "v", dict(pxat=FAR * 1000)), ("pexpiretime", "s"), ("set", "s", "x", dict(keepttl=True)), ("expiretime", "s"),
    ("setnx", "s", "no"), ("setnx", "nx", "yes"), ("setex", "s", "v", 100), ("psetex", "s", 100000, "v"), ("getset", "s", "z"),
    ("getdel", "s"), ("set", "s", "hello"), ("getex", "s", dict(ex=100)), ("getex", "s", dict(persist=True)), ("ttl", "s"), ("pttl", "s"),
    ("append", "s", " world"), ("strlen", "s"), ("getrange", "s", 0, 4), ("setrange", "s", 6, "Redis"), ("get", "s"),
    ("type", "s"), ("object_encoding", "s"), ("object_freq", "s"), ("incr", "n"), ("incrby", "n", 10), ("decr", "n"), ("decrby", "n", 4),
    ("incrbyfloat", "f", 1.5), ("incr", "s"), ("setbit", "{b}1", 7, 1), ("getbit", "{b}1", 7), ("bitcount", "{b}1"),
    ("bitpos", "{b}1", 1), ("set", "{b}2", "abc"), ("bitop", ["{b}1", "{b}2"], "OR", "{b}3"), ("get", "{b}3"),
    ("set", "{k}1", "ohmytext"), ("set", "{k}2", "mynewtext"), ("lcs", "{k}1", "{k}2"), ("lcs", "{k}1", "{k}2", dict(len_=True)),
    ("lcs", "{k}1", "{k}2", dict(idx=True, withmatchlen=True)), ("exists", ["{k}1", "{k}2"]), ("touch", ["{k}1", "{k}3"]),
    ("rename", "{k}1", "{k}3"), ("renamenx", "{k}3", "{k}2"), ("copy", "{k}3", "{k}4"), ("copy", "{k}3", "{k}4", dict(replace=True)),
    ("expire", "{k}3", 100), ("expire", "{k}3", 200, dict(condition=coredis.PureToken.GT)), ("pexpire", "{k}3", 100000),
    ("expireat", "{k}3", FAR), ("pexpireat", "{k}3", FAR * 1000), ("persist", "{k}3"), ("delete", ["{k}3"]), ("unlink", ["{k}2"]),
    ("mset", {"{m}1": "a", "{m}2": "b"}), ("mget", ["{m}1", "{m}2", "{m}3"]), ("msetnx", {"{m}3": "c"}), ("msetnx", {"{m}3": "c"}),
    ("rename", "{m}none", "{m}x"),
]
PLAIN_CALLS = [
    ("ping",), ("echo", "text"), ("flushall",), ("dbsize",), ("mset", {"a": "1", "b": "2", "c": "3"}), ("mget", ["a", "b", "c", "d"]),
    ("delete", ["a", "b", "c"]), ("client_id",), ("config_resetstat",), ("config_get", ["nosuch"]), ("function_flush",),
    ("command_getkeys", "MSET", ["a", "1", "b", "2"]),
]


def outcome_of(value):
    return sorted(map(repr, value)) if isinstance(value, (set, frozenset)) else described(value)


async def call(client, results, name, *args):
    kwargs = args[-1] if args and isinstance(args[-1], dict) and name not in ("mset", "msetnx") else {}
    positional = args[:-1] if kwargs else args
    try:
        outcome = await getattr(client, name)(*positional, **kwargs)
    except RedisError as error:
        outcome = error
    if name in ("pttl", "client_id") and isinstance(outcome, int):
        outcome = outcome > 0  # The values differ.
    results.append((" ".join([name, *map(repr, args)]), outcome_of(outcome)))


async def dumped(client, results):
    payload = await client.dump("{m}1")
    await call(client, results, "restore", "{m}r", 0, payload)
    results[-1] = ("restore", results[-1][1])
    await call(client, results, "get", "{m}r")
    operation = client.bitfield("{m}bits")
    results.append(("bitfield", outcome_of(await operation.set("u8", 0, 200).incrby("i5", 100, 1).get("u4", 0).exc())))


async def piped(client, results, transaction):
    pipe = await client.pipeline(transaction=transaction)
    async with pipe:
        for number in range(200):
            await pipe.set("{p}%d" % number, number)
            await pipe.incr("{p}%d" % number)
        results.append((f"pipeline, transaction={transaction}", described(await pipe.execute())))


async def whole(client, results, is_cluster):
    await client.flushall()
    for number in range(100):
        await client.set(f"key:{number}", number)
    results.append(("keys", sorted(await client.keys("key:*"))))
    if not is_cluster:  # The cluster client asks any one node.
        results.append(("dbsize", await client.dbsize()))
    scanned = set()
    async for key in client.scan_iter(count=7):
        scanned.add(key)
    results.append(("scan", sorted(scanned)))
    await client.flushall()
    results.append(("dbsize after flushall", await client.dbsize()))


async def run(client, is_cluster):
    results = []
    await client.flushall()
    for entry in CALLS:
        await call(client, results, *entry)
    await dumped(client, results)
    await piped(client, results, False)
    await piped(client, results, True)
    await whole(client, results, is_cluster)
    for entry in PLAIN_CALLS if not is_cluster else PLAIN_CALLS[:1]:
        await call(client, results, *entry)
    return results


def make(nodes, version, is_cluster):
    if is_cluster:
        return coredis.RedisCluster(startup_nodes=[{"host": host, "port": port} for host, port in nodes],
                                    protocol_version=version, stream_timeout=20)
    return coredis.Redis(host=nodes[0][0], port=nodes[0][1], protocol_version=version, stream_timeout=20)


def retriable(error):
    return isinstance(error, (Lost, Late, TryAgainError, ClusterDownError, OSError)) or str(error).startswith(TRY_AGAIN)


async def compare(comparison):
    for version in (2, 3):
        for title, is_cluster, sides in (("coredis", False, comparison.plain), ("coredis cluster", True, comparison.cluster)):
            outcomes = [await run(make(nodes, version, is_cluster), is_cluster) for nodes in sides]
            comparison.compare(f"{title}, RESP{version}", *outcomes)
    client, loop = make(comparison.cluster[1], 3, True), asyncio.get_running_loop()

    def call_in_loop(name, key):
        return asyncio.run_coroutine_threadsafe(getattr(client, name)(key), loop).result()

    # The loop goes on while the node is killed, as in an application.
    await asyncio.to_thread(comparison.count_during_crash, "coredis cluster", 3, call_in_loop, RedisError, retriable)
