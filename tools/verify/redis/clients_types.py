"""Calls the commands of collections, scripts and messages through redis-py, with a plain client or a cluster client.

clients_steps.py explains the `Recorder`. All keys of a part have one hash tag, so that its commands can combine them.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from verify.redis.clients_steps import Recorder, described
from verify.redis.reference import until

WAIT_SECONDS = 15
SCRIPT = "return {redis.call('incrby', KEYS[1], ARGV[1]), 'text', {1, false}, redis.status_reply('FINE')}"
READER = "return redis.call('get', KEYS[1])"
LIBRARY = """#!lua name=clients
redis.register_function('add', function(keys, args) return redis.call('incrby', keys[1], args[1]) end)
"""
READER_LIBRARY = """#!lua name=reader
redis.register_function{
    function_name = 'peek', callback = function(keys) return redis.call('get', keys[1]) end, flags = {'no-writes'}}
"""


def is_cluster(r: Recorder) -> bool:
    return hasattr(r.client, "get_node_from_key")


def node_of(r: Recorder, key: str) -> dict[str, Any]:
    """Returns the option that makes a cluster client send a command to the node of a key."""
    return {"target_nodes": r.client.get_node_from_key(key)} if is_cluster(r) else {}


def lists(r: Recorder) -> None:
    one, two = "{l}1", "{l}2"
    r.same("rpush", one, *"abcabcdefghijklmnop")
    r.same("lpush", one, b"\x00\xff", "")
    r.same("lpushx", one, "first")
    r.same("rpushx", two, "no")
    r.same("llen", one)
    r.same("lindex", one, -1)
    r.same("linsert", one, "BEFORE", "c", "new")
    r.same("lset", one, 1, "set")
    r.same("lset", one, 99, "set")
    r.same("lpos", one, "b")
    r.same("lpos", one, "b", rank=-1, count=0, maxlen=100)
    r.same("lrem", one, -1, "a")
    r.same("ltrim", one, 1, -2)
    r.same("lpop", one)
    r.same("rpop", one, 2)
    r.same("lpop", two, 2)
    r.same("lmove", one, two, "LEFT", "RIGHT")
    r.same("rpoplpush", one, two)
    r.same("lmpop", 2, "{l}none", one, direction="LEFT", count=2)
    r.same("lrange", one, 0, -1)
    r.same("lrange", two, 0, -1)
    r.same("get", one)
    r.same("type", one)
    r.shape("memory_usage", one, samples=0)
    r.same("memory_usage", "{l}none")


def hashes(r: Recorder) -> None:
    r.same("hset", "h", mapping={"a": 1, "b": "text", b"\xff": ""})
    r.same("hmset", "h", {"c": 2.5})
    r.same("hsetnx", "h", "a", "no")
    r.same("hget", "h", "a")
    r.same("hmget", "h", ["a", "none", "b"])
    r.same("hincrby", "h", "a", 5)
    r.same("hincrby", "h", "b", 5)
    r.same("hincrbyfloat", "h", "c", 0.25)
    r.same("hexists", "h", "b")
    r.same("hstrlen", "h", "b")
    r.same("hdel", "h", "b", "none")
    for name in ("hlen", "hkeys", "hvals", "hgetall", "hscan"):
        r.same(name, "h")
        r.same(name, "none")
    r.sorted("hrandfield", "h", 10)
    r.same("hset", "single", "field", "value")
    r.same("hrandfield", "single", -2, withvalues=True)
    r.same("hset", "wide", mapping={f"field:{number}": number for number in range(600)})
    r.record("hscan_iter", lambda: dict(r.client.hscan_iter("wide", match="*1", count=100)), described)


def sets(r: Recorder) -> None:
    one, two, out = "{s}1", "{s}2", "{s}out"
    r.same("sadd", one, *"abcde")
    r.same("sadd", two, *"defg")
    r.same("srem", one, "a", "none")
    r.same("smove", one, two, "b")
    r.same("scard", one)
    r.same("sismember", one, "c")
    r.same("smismember", one, ["c", "none"])
    r.same("sintercard", 2, [one, two], limit=5)
    for name in ("sinter", "sunion", "sdiff"):
        r.sorted(name, [one, two])
        r.same(name + "store", out, [one, two])
        r.sorted("smembers", out)
    r.same("srandmember", out)
    r.same("spop", out)
    r.same("spop", out)
    r.sorted("srandmember", two, 10)
    r.sorted("spop", two, 10)
    r.same("sadd", two, *range(600))
    r.record("sscan_iter", lambda: set(r.client.sscan_iter(two, match="*1", count=100)), described)


def sorted_sets(r: Recorder) -> None:
    one, two, out = "{z}1", "{z}2", "{z}out"
    r.same("zadd", one, {name: number / 2 for number, name in enumerate("abcdefghijkl")})
    r.same("zadd", two, {"a": 10, "c": "-inf", "x": 0.1})
    r.same("zadd", one, {"a": -1, "b": 0.75}, gt=True, ch=True)
    r.same("zadd", one, {"a": 0.25}, incr=True)
    r.same("zadd", one, {"a": 1}, incr=True, nx=True)
    r.same("zincrby", one, 1.5, "c")
    r.same("zcard", one)
    r.same("zcount", one, "(1", "+inf")
    for name in ("zscore", "zrank", "zrevrank"):
        r.same(name, one, "c")
        r.same(name, one, "none")
    r.same("zmscore", two, ["c", "none", "x"])
    r.same("zrange", one, 0, -1, withscores=True)
    r.same("zrange", one, 4, 1, desc=True, byscore=True, offset=1, num=2)
    r.same("zrevrange", one, 0, 2, withscores=True)
    r.same("zrangebyscore", one, 1, 3, start=1, num=2, withscores=True)
    r.same("zrevrangebyscore", one, 3, "(1")
    r.same("zrangestore", out, one, 0, 0)
    r.same("zrandmember", out, -2, withscores=True)
    r.same("zscan", two)
    r.same("zintercard", 2, [one, two])
    for name, keys in (("zunion", {one: 2, two: 1}), ("zinter", {one: 1, two: 0.5}), ("zdiff", [one, two])):
        r.same(name, keys, withscores=True)
        r.same(name + "store", out, keys)
        r.same("zrange", out, 0, -1, withscores=True)
    r.same("zpopmin", one)
    r.same("zpopmax", one, 2)
    r.same("zmpop", 2, ["{z}none", one], min=True, count=2)
    r.same("zrem", one, "f", "none")
    r.same("zremrangebyrank", one, 0, 0)
    r.same("zremrangebyscore", one, 4, "+inf")
    r.same("zrange", one, 0, -1)
    r.same("zadd", "words", dict.fromkeys("abcdef", 0))
    r.same("zlexcount", "words", "[b", "+")
    r.same("zremrangebylex", "words", "(b", "[d")
    r.same("zrangebylex", "words", "-", "(f")
    r.same("zrevrangebylex", "words", "+", "-", start=1, num=2)


def without_times(outcome: Any) -> Any:
    """Keeps only the type of the fields that are times, or describe the memory of Redis."""
    if isinstance(outcome, list):
        return [without_times(part) for part in outcome]
    if not isinstance(outcome, dict):
        return described(outcome)
    varying = ("idle", "time_since_delivered", "radix-tree-keys", "radix-tree-nodes")
    return described({name: type(value).__name__ if name in varying else value for name, value in outcome.items()})


def streams(r: Recorder) -> None:
    for number in range(1, 7):
        r.same("xadd", "x", {"number": number, "text": b"\xff"}, id=f"{number}-*")
    r.same("xadd", "x", {"too": "old"}, id="1-1")
    r.same("xadd", "none", {"a": 1}, nomkstream=True)
    r.shape("xadd", "clock", {"a": 1}, maxlen=10)
    r.same("xlen", "x")
    r.same("xrange", "x", "(1-0", "+", count=2)
    r.same("xrevrange", "x", count=2)
    r.same("xread", {"x": "4"}, count=5)
    r.same("xread", {"x": "$"})
    r.same("xgroup_create", "x", "group", id="0")
    r.same("xgroup_create", "x", "group", id="0")
    r.same("xgroup_createconsumer", "x", "group", "ann")
    r.same("xreadgroup", "group", "ann", {"x": ">"}, count=4)
    r.same("xreadgroup", "none", "ann", {"x": ">"})
    r.same("xack", "x", "group", "1-0", "9-0")
    r.same("xclaim", "x", "group", "bob", 0, ["2-0"])
    r.same("xdel", "x", "3-0")
    r.same("xautoclaim", "x", "group", "bob", 0, start_id="3-0")
    r.same("xpending", "x", "group")
    r.record("xpending_range", lambda: r.client.xpending_range("x", "group", "-", "+", 10), without_times)
    r.record("xinfo_consumers", lambda: r.client.xinfo_consumers("x", "group"), without_times)
    r.same("xtrim", "x", maxlen=3, approximate=False)
    r.same("execute_command", "XSETID", "x", "100-0")  # redis-py has no method for it.
    r.record("xinfo_stream", lambda: r.client.xinfo_stream("x"), without_times)
    r.same("xgroup_setid", "x", "group", "5-0", entries_read=5)
    r.same("xinfo_groups", "x")
    r.same("xgroup_delconsumer", "x", "group", "bob")
    r.same("xgroup_destroy", "x", "group")


def places(r: Recorder) -> None:
    key, out = "{g}places", "{g}out"
    r.same("geoadd", key, [13.361389, 38.115556, "Palermo", 15.087269, 37.502669, "Catania", 12.496366, 41.902782, "Rome"])
    r.same("geoadd", key, [0, 89, "pole"])
    r.same("geodist", key, "Palermo", "Catania", "km")
    r.same("geohash", key, "Rome", "none")
    r.same("geopos", key, "Rome", "none")
    r.same("georadius", key, 15, 37, 200, unit="km", withdist=True, withcoord=True, withhash=True, sort="ASC")
    r.same("georadiusbymember", key, "Rome", 500, unit="km", store=out)
    r.same("zrange", out, 0, -1, withscores=True)
    r.same("geosearch", key, member="Palermo", radius=200, unit="km", sort="DESC", withdist=True)
    r.same("geosearchstore", out, key, longitude=15, latitude=37, width=400, height=400, unit="km", count=1)
    r.same("zrange", out, 0, -1, withscores=True)
    # redis-py has no methods for these.
    r.same("execute_command", "GEORADIUS_RO", key, 15, 37, 200, "km", "ASC")
    r.same("execute_command", "GEORADIUSBYMEMBER_RO", key, "Rome", 500, "km", "DESC")


def sketches(r: Recorder) -> None:
    r.same("pfadd", "{p}1", *range(100))
    r.same("pfadd", "{p}1", 1)
    r.same("pfadd", "{p}2", *range(50, 200))
    r.same("pfcount", "{p}1", "{p}2")
    r.same("pfmerge", "{p}3", "{p}1", "{p}2")
    r.same("pfcount", "{p}3")
    r.same("execute_command", "PFDEBUG", "ENCODING", "{p}3")  # redis-py has no method for it.


def sorting(r: Recorder) -> None:
    r.same("rpush", "{o}ids", 3, 10, 2)
    r.same("sort", "{o}ids")
    r.same("sort", "{o}ids", alpha=True, desc=True, start=0, num=2, store="{o}out")
    r.same("lrange", "{o}out", 0, -1)
    r.same("sort_ro", "{o}ids", desc=True)
    # redis-py's sort_ro sends SORT.
    r.same("execute_command", "SORT_RO", "{o}ids", "ALPHA")
    if not is_cluster(r):  # Redis Cluster 7.0 refuses all patterns.
        r.same("mset", {"{o}weight:3": 1, "{o}weight:10": 2, "{o}weight:2": 3})
        r.same("sort", "{o}ids", by="{o}weight:*", get=["#", "{o}weight:*"], groups=True)


def databases(r: Recorder) -> None:
    r.same("rpush", "moving", "a")
    r.same("move", "moving", 2)
    r.same("move", "moving", 2)
    # RingKV refuses every SWAPDB, with its own text.
    r.record("swapdb", lambda: r.client.swapdb(0, 16), lambda outcome: type(outcome).__name__)


def scripts(r: Recorder) -> None:
    r.same("script_flush")
    r.same("eval", SCRIPT, 1, "count", 2)
    r.same("eval", "return redis.error_reply('MINE failed')", 0)
    r.same("eval_ro", READER, 1, "count")
    r.same("eval_ro", SCRIPT, 1, "count", 2)
    digest = r.same("script_load", READER)
    r.same("script_exists", digest, "0" * 40)
    r.same("evalsha", digest, 1, "count")
    r.same("evalsha_ro", digest, 1, "count")
    r.same("evalsha", "0" * 40, 1, "count")
    # A registered script loads itself after NOSCRIPT.
    r.record("register_script", lambda: r.client.register_script(READER + " .. '!'")(keys=["count"]), described)
    r.same("script_flush", "SYNC")
    if not is_cluster(r):  # The cluster client finds no node for it.
        r.same("script_kill")


def of_any_node(r: Recorder, name: str, *args: Any, **kwargs: Any) -> None:
    """Calls a method that a cluster client sends to every master, and records their different answers."""

    def distinct(outcome: Any) -> Any:
        if is_cluster(r) and isinstance(outcome, dict):
            return sorted({repr(described(answer)) for answer in outcome.values()})
        return described(outcome)

    r.record(f"{name} {args} {kwargs}", lambda: getattr(r.client, name)(*args, **kwargs), distinct)


def functions(r: Recorder) -> None:
    of_any_node(r, "function_flush")
    of_any_node(r, "function_load", LIBRARY)
    of_any_node(r, "function_load", LIBRARY + "-- other code")
    of_any_node(r, "function_load", READER_LIBRARY, replace=True)
    r.same("fcall", "add", 1, "total", 5)
    r.same("fcall_ro", "peek", 1, "total")
    r.same("fcall_ro", "add", 1, "total", 5)
    of_any_node(r, "function_list", "reader", withcode=True)
    payload = r.record("function_dump", r.client.function_dump, lambda outcome: type(outcome).__name__)
    of_any_node(r, "function_delete", "clients")
    r.same("fcall", "add", 1, "total", 5)
    r.record("function_restore of a library that exists", lambda: bool(r.client.function_restore(payload, "REPLACE")), described)
    of_any_node(r, "function_flush")
    r.record("function_restore", lambda: bool(r.client.function_restore(payload)), described)
    r.same("fcall", "add", 1, "total", 5)
    if not is_cluster(r):  # The cluster client finds no node for them.
        r.same("function_stats")
        r.same("function_kill")
    of_any_node(r, "function_flush", "ASYNC")


def while_blocked(r: Recorder, label: str, wait: Callable[[], Any], end: Callable[[int], Any]) -> None:
    """Calls `wait` on a key with the tag {q}. Calls `end` with the id of its connection when the server shows it as blocked."""

    def blocked() -> list[int]:
        return [int(client["id"]) for client in r.client.client_list(**node_of(r, "{q}")) if "b" in client["flags"]]

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(wait)
        (identity,) = until(f"{label} to block", WAIT_SECONDS, blocked)
        r.record(f"the end of {label}", lambda: end(identity), described)
        r.record(label, waiting.result, described)


def blocking(r: Recorder) -> None:
    client, jobs, active, ranked, events, empty = r.client, "{q}jobs", "{q}active", "{q}ranked", "{q}events", "{q}empty"
    r.same("rpush", jobs, *"abcdef")
    r.same("zadd", ranked, {"a": 1, "b": 2, "c": 3, "d": 4})
    for timeout in (1, 0.01):  # The second round finds nothing.
        r.same("blpop", [empty, jobs], timeout)
        r.same("brpop", jobs, timeout)
        r.same("blmove", jobs, active, timeout, "RIGHT", "LEFT")
        r.same("brpoplpush", jobs, active, timeout)
        r.same("blmpop", timeout, 2, empty, jobs, direction="LEFT", count=2)
        r.same("bzpopmin", [empty, ranked], timeout)
        r.same("bzpopmax", ranked, timeout)
        r.same("bzmpop", timeout, 1, [ranked], max=True, count=2)
    r.same("xread", {events: "$"}, block=10)
    while_blocked(r, "blpop", lambda: client.blpop(jobs, WAIT_SECONDS), lambda _: client.rpush(jobs, "late"))
    while_blocked(r, "bzpopmin", lambda: client.bzpopmin(ranked, WAIT_SECONDS), lambda _: client.zadd(ranked, {"late": 0.5}))
    while_blocked(
        r,
        "xread",
        lambda: client.xread({events: "0"}, block=WAIT_SECONDS * 1000),
        lambda _: client.xadd(events, {"late": 1}, id="1-1"),
    )
    there = node_of(r, empty)
    while_blocked(r, "unblocked", lambda: client.blpop(empty, WAIT_SECONDS), lambda id: client.client_unblock(id, **there))
    while_blocked(r, "failed", lambda: client.blpop(empty, WAIT_SECONDS), lambda id: client.client_unblock(id, True, **there))
    r.same("client_unblock", 2**40)


def messages(r: Recorder) -> None:
    """All channels have one slot, because a node of Redis Cluster counts only its own subscribers."""
    channel, there = "{c}news", node_of(r, "{c}")

    def receive(label: str, read: Callable[..., Any], count: int = 1, **kwargs: Any) -> None:
        for _ in range(count):
            r.record(label, lambda: until(label, WAIT_SECONDS, lambda: read(timeout=1, **kwargs)), described)

    def ask(name: str, *args: str) -> None:
        r.record(name, lambda: getattr(r.client, name)(*args, **there), described)

    with r.client.pubsub() as subscriber:
        subscriber.subscribe(channel)
        subscriber.psubscribe("{c}n*")
        receive("subscribed", subscriber.get_message, 2)
        ask("pubsub_channels", "{c}*")
        ask("pubsub_numsub", channel, "{c}none")
        ask("pubsub_numpat")
        r.same("publish", channel, b"\x00\xff")
        receive("message", subscriber.get_message, 2)
        subscriber.ping("alive")
        receive("pong", subscriber.get_message)
        subscriber.unsubscribe(channel)
        subscriber.punsubscribe()
        receive("unsubscribed", subscriber.get_message, 2)
    with r.client.pubsub() as subscriber:
        read = subscriber.get_sharded_message
        source = {"target_node": there["target_nodes"]} if there else {}
        subscriber.ssubscribe(channel)
        receive("subscribed to a shard", read, **source)
        ask("pubsub_shardchannels")
        ask("pubsub_shardnumsub", channel)
        r.same("spublish", channel, "text")
        receive("message of a shard", read, **source)
        subscriber.sunsubscribe(channel)
        receive("unsubscribed from a shard", read, **source)


def run(client: Any) -> list[tuple[str, Any]]:
    r = Recorder(client)
    for part in (lists, hashes, sets, sorted_sets, streams, places, sketches, sorting, scripts, functions, blocking, messages):
        part(r)
    if not is_cluster(r):
        databases(r)
    return list(r.results)
