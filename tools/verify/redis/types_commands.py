"""Generates random commands on collections for the differential test, valid and invalid ones.

Each type has a few keys, so that commands meet. The generator avoids what Redis leaves open and no comparison can repair,
such as ranges BYLEX on different scores, or ids of streams that come from the clock.
"""

import hashlib
import random
from collections.abc import Callable, Sequence

from verify.redis.commands import Commands, may_block
from verify.redis.pair import Command

CALLS = [
    b"return redis.call(unpack(ARGV))",
    b"return redis.pcall(unpack(ARGV))",
    b"redis.setresp(3) return redis.call(unpack(ARGV))",
    b"local reply = redis.pcall(unpack(ARGV)) return {type(reply), redis.call('exists', KEYS[1]), reply}",
]
LIBRARY = b"""#!lua name=differential
local function call(keys, args) return redis.call(unpack(args)) end
redis.register_function('call', call)
redis.register_function{function_name = 'read', callback = call, flags = {'no-writes'}}
"""

# For each family of keys: how to create one, and how to read all of it.
CREATE = {
    "list": "RPUSH {} a",
    "hash": "HSET {} a 1",
    "set": "SADD {} a",
    "zset": "ZADD {} 1 a",
    "stream": "XADD {} 1 a 1",
    "string": "SET {} text",
}
READ = {
    "list": "LRANGE {} 0 -1",
    "hash": "HGETALL {}",
    "set": "SMEMBERS {}",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "stream": "XINFO STREAM {} FULL COUNT 0",
    "string": "GET {}",
}
FAMILIES = {
    "list": "list",
    "hash": "hash",
    "set": "set",
    "zset": "zset",
    "lex": "zset",
    "geo": "zset",
    "stream": "stream",
    "hll": "string",
}

# Replies that need a comparison of their own; scripts would hide the command from it.
UNSPECIFIED = set(
    b"""SMEMBERS SINTER SUNION SDIFF HGETALL HKEYS HVALS HSCAN SSCAN ZSCAN SPOP SRANDMEMBER HRANDFIELD ZRANDMEMBER
    XINFO XPENDING GEOPOS GEOSEARCH GEORADIUS GEORADIUS_RO GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO TTL PTTL EXPIRETIME
    PEXPIRETIME DUMP KEYS HTTL HPTTL HEXPIRETIME HPEXPIRETIME""".split()
)

ODD = [b"", b"a b", b"\xff\xfe", b"\x01\x00z", b"line\r\n", b"x" * 64, b"x" * 65]
ODD += b"-0 01 1.5 70000 -5000000000 9223372036854775807 -9223372036854775808".split()
BAD_NUMBERS = ["abc", "1.5", "9223372036854775808", "+1", "01"]


def line(text: str) -> Command:
    return text.encode().split()


class Collections:
    """The generator. A method `make_*` returns one command, and may put others before and after it."""

    def __init__(self, rnd: random.Random, database: int, one_shard: bool) -> None:
        self.rnd, self.database, self.one_shard = rnd, database, one_shard
        self.tags = [""] if one_shard else rnd.sample(["{a}", "{b}", "{c}", "{d}"], 2)
        self.tag = self.tags[0]
        self.strings = Commands(rnd)
        # Few members stay under their key; many fill pages. Long ones are stored apart.
        self.members = rnd.choice([6, 6, 20, 20, 150, 700])
        self.padding = rnd.choice([0, 0, 0, 30, 200 if self.members < 700 else 30])
        self.long_share = rnd.choice([0, 0, 0.01, 0.1 if self.members < 150 else 0.01])
        self.numeric = rnd.random() < 0.25
        self.last_id = 0
        self.before: list[Command] = []
        self.after: list[Command] = []
        makers: list[Callable[[], Command]] = [getattr(self, name) for name in sorted(dir(self)) if name.startswith("make_")]
        # An episode dwells on some families, so that their keys reach deep states.
        self.makers = makers + rnd.sample(makers, 3) * 6

    # Parts of commands.

    def one(self, *choices: str) -> str:
        return self.rnd.choice(choices)

    def maybe(self, text: str, chance: float = 0.4) -> str:
        return text if self.rnd.random() < chance else ""

    def pick(self, good: object, bad: Sequence[str], chance: float = 0.04) -> str:
        return self.rnd.choice(bad) if self.rnd.random() < chance else str(good)

    def key(self, family: str) -> str:
        if self.rnd.random() < 0.02:
            other = self.rnd.choice([kind for kind in CREATE if kind != FAMILIES[family] and kind not in ("set", "zset")])
            self.before += [line(f"DEL {self.tag}wrong"), line(CREATE[other].format(f"{self.tag}wrong"))]
            return f"{self.tag}wrong"
        return f"{self.tag}{family}{self.one('0', '0', '0', '1', '1', '2')}"

    def keys(self, *families: str, counted: bool = False) -> str:
        keys = [self.key(self.one(*families)) for _ in range(self.rnd.randint(1, 3))]
        return (self.pick(len(keys), ["0", "-1", "abc", "99"]) + " " if counted else "") + " ".join(keys)

    def member(self) -> bytes:
        draw, number = self.rnd.random(), self.rnd.randrange(self.members)
        if self.numeric:
            return b"%d" % (number * 37 - 100)
        if draw < self.long_share:
            return b"L" * self.rnd.choice([1020, 1100, 5000]) + b"%d" % (number % 4)
        return self.rnd.choice(ODD) if draw > 0.95 else b"m%d" % number + b"." * self.padding

    def size(self) -> int:
        return self.rnd.randint(1, self.members) if self.rnd.random() < 0.08 else self.rnd.randint(1, 3)

    def some(self, *parts: Callable[[], bytes]) -> Command:
        return [part() for _ in range(self.size()) for part in parts]

    def index(self) -> str:
        reach = self.rnd.choice([3, self.members])
        return self.pick(self.rnd.randint(-reach, reach), [*BAD_NUMBERS, "9223372036854775807", "-9223372036854775807"])

    def count(self) -> str:
        return self.pick(self.size(), ["0", "-1", "abc", "100000"], 0.12)

    def score(self) -> bytes:
        return self.pick(self.rnd.randint(-self.members, self.members) / 2, ["inf", "-inf", "+inf", "1e3", "1024.125"]).encode()

    def bound(self) -> str:
        return self.pick(self.maybe("(") + self.score().decode(), ["-inf", "+inf"] * 6 + ["(", "abc", "nan", "[1"], 0.3)

    def lex_bound(self) -> bytes:
        if self.rnd.random() < 0.3:
            return self.rnd.choice([b"-", b"+"] * 6 + [b"a", b"", b"+a"])
        return self.rnd.choice([b"[", b"("]) + self.member()

    def limit(self) -> str:
        return self.maybe(f"LIMIT {self.pick(self.size() - 1, ['-1', 'abc'])} {self.count()}")

    def timeout(self) -> str:
        return self.pick("0.002", ["-1", "abc"], 0.1)

    def scan(self, name: str, family: str) -> Command:
        match = self.maybe("MATCH " + self.one("*", "m1*", "*[0-3]", "?", "none"))
        return line(f"{name} {self.key(family)} {self.pick(0, ['abc'])} {match} COUNT {self.pick(100000, ['0', 'abc'])}")

    def sample(self, name: str, family: str, option: str) -> Command:
        key = self.key(family)
        self.after.append(line(READ[family].format(key)))
        return line(
            f"{name} {key} " + self.maybe(f"{self.maybe('-')}{self.pick(self.size(), ['0', 'x'])} {self.maybe(option)}", 0.8)
        )

    # Lists.

    def make_push(self) -> Command:
        return line(f"{self.one('LPUSH', 'RPUSH', 'LPUSH', 'RPUSH', 'LPUSHX', 'RPUSHX')} {self.key('list')}") + self.some(
            self.member
        )

    def side(self) -> str:
        return self.pick(self.one("LEFT", "right"), ["UP"])

    def make_list(self) -> Command:
        key = self.key("list")
        match self.rnd.randrange(12):
            case 0:
                return line(f"{self.one('LPOP', 'RPOP')} {key} {self.maybe(self.count())}")
            case 1:
                return line(f"LLEN {key}")
            case 2:
                return line(f"LINDEX {key} {self.index()}")
            case 3:
                return line(f"LRANGE {key} {self.index()} {self.index()}")
            case 4:
                return [*line(f"LSET {key} {self.index()}"), self.member()]
            case 5:
                return [*line(f"LINSERT {key} {self.pick(self.one('BEFORE', 'after'), ['IN'])}"), self.member(), self.member()]
            case 6:
                return [*line(f"LREM {key} {self.index()}"), self.member()]
            case 7:
                return line(f"LTRIM {key} {self.pick(self.size(), [self.index()], 0.2)} -{self.size()}")
            case 8:
                options = self.maybe(f"RANK {self.index()} ") + self.maybe(f"COUNT {self.count()} ")
                return [*line(f"LPOS {key}"), self.member(), *line(options + self.maybe(f"MAXLEN {self.count()}"))]
            case 9:
                return line(f"LMOVE {key} {self.key('list')} {self.side()} {self.side()}")
            case 10:
                return line(f"RPOPLPUSH {key} {self.key('list')}")
        return line(f"LMPOP {self.keys('list', counted=True)} {self.side()} {self.maybe('COUNT ' + self.count())}")

    def make_blocking(self) -> Command:
        wait, count = self.timeout(), self.maybe("COUNT " + self.count())
        if self.rnd.random() < 0.7:
            self.before += [[*line(f"RPUSH {self.tag}list0"), self.member()], [*line(f"ZADD {self.tag}zset0 1"), self.member()]]
        match self.rnd.randrange(6):
            case 0:
                return line(f"{self.one('BLPOP', 'BRPOP')} {self.keys('list')} {wait}")
            case 1:
                return line(f"BLMOVE {self.key('list')} {self.key('list')} {self.side()} {self.side()} {wait}")
            case 2:
                return line(f"BRPOPLPUSH {self.key('list')} {self.key('list')} {wait}")
            case 3:
                return line(f"BLMPOP {wait} {self.keys('list', counted=True)} {self.side()} {count}")
            case 4:
                return line(f"{self.one('BZPOPMIN', 'BZPOPMAX')} {self.keys('zset')} {wait}")
        return line(f"BZMPOP {wait} {self.keys('zset', counted=True)} {self.one('MIN', 'max')} {count}")

    def make_sort(self) -> Command:
        family, name = self.one("list", "list", "set", "zset"), self.one("SORT", "SORT", "SORT_RO")
        for _ in range(2):
            member, weight = self.member(), b"%d" % self.rnd.randrange(9)
            self.before += [
                [b"SET", f"{self.tag}w_".encode() + member, weight],
                [b"HSET", f"{self.tag}h_".encode() + member, b"f", weight],
            ]
        by = self.one("", "ALPHA", f"BY {self.tag}w_*", f"BY {self.tag}h_*->f", "ALPHA" if family == "set" else "BY nosort")
        get = " ".join(
            "GET " + self.one("#", f"{self.tag}w_*", f"{self.tag}h_*->f") for _ in range(self.rnd.choice([0, 0, 1, 2]))
        )
        store = self.maybe(f"STORE {self.tag}list2", 0.2)
        return line(f"{name} {self.key(family)} {by} {self.limit()} {get} {self.maybe(self.one('ASC', 'DESC'))} {store}")

    # Hashes and sets.

    def make_fields(self) -> Command:
        return line(f"{self.one('HSET', 'HSET', 'HMSET')} {self.key('hash')}") + self.some(self.member, self.member)

    def make_hash(self) -> Command:
        key = self.key("hash")
        counter = self.rnd.choice([b"counter", self.member()])
        match self.rnd.randrange(9):
            case 0:
                return [*line(f"{self.one('HGET', 'HEXISTS', 'HSTRLEN')} {key}"), self.member()]
            case 1 | 2:
                return line(f"{self.one('HMGET', 'HDEL')} {key}") + self.some(self.member)
            case 3:
                return line(f"{self.one('HLEN', 'HGETALL', 'HKEYS', 'HVALS')} {key}")
            case 4:
                return [*line(f"HSETNX {key}"), self.member(), self.member()]
            case 5:
                return [*line(f"HINCRBY {key}"), counter, self.strings.integer()]
            case 6:
                return [*line(f"HINCRBYFLOAT {key}"), counter, self.rnd.choice([b"1.5", b"-0.1", b"3e3", b"abc", b"7"])]
            case 7:
                return self.scan("HSCAN", "hash")
        return self.sample("HRANDFIELD", "hash", "WITHVALUES")

    def make_members(self) -> Command:
        return line(f"SADD {self.key('set')}") + self.some(self.member)

    def make_set(self) -> Command:
        key = self.key("set")
        match self.rnd.randrange(10):
            case 0:
                return line(f"{self.one('SREM', 'SMISMEMBER')} {key}") + self.some(self.member)
            case 1:
                return [*line(f"SISMEMBER {key}"), self.member()]
            case 2:
                return line(f"{self.one('SCARD', 'SMEMBERS')} {key}")
            case 3:
                return [*line(f"SMOVE {key} {self.key('set')}"), self.member()]
            case 4:
                return line(f"{self.one('SINTER', 'SUNION', 'SDIFF')} {self.keys('set')}")
            case 5:
                return line(f"{self.one('SINTER', 'SUNION', 'SDIFF')}STORE {key} {self.keys('set')}")
            case 6:
                return line(f"SINTERCARD {self.keys('set', counted=True)} {self.maybe('LIMIT ' + self.count())}")
            case 7:
                return line(f"SPOP {key} {self.maybe(self.count())}")
            case 8:
                return self.scan("SSCAN", "set")
        return self.sample("SRANDMEMBER", "set", "")

    # Sorted sets.

    def make_scores(self) -> Command:
        if self.rnd.random() < 0.25:
            return line(f"ZADD {self.key('lex')}") + self.some(lambda: b"0", self.member)
        options = " ".join(self.one("NX", "XX", "GT", "LT", "CH", "INCR") for _ in range(self.rnd.choice([0, 0, 0, 1, 1, 2])))
        return line(f"ZADD {self.key('zset')} {options}") + self.some(self.score, self.member)

    def make_zset(self) -> Command:
        key = self.key("zset")
        match self.rnd.randrange(9):
            case 0 | 1:
                return [*line(f"{self.one('ZSCORE', 'ZRANK', 'ZREVRANK')} {key}"), self.member()]
            case 2:
                return line(f"{self.one('ZREM', 'ZMSCORE')} {key}") + self.some(self.member)
            case 3:
                return [*line(f"ZINCRBY {key}"), self.rnd.choice([self.score()] * 9 + [b"nan", b"abc"]), self.member()]
            case 4:
                return line(f"ZCARD {key}")
            case 5:
                return line(f"{self.one('ZPOPMIN', 'ZPOPMAX')} {key} {self.maybe(self.count())}")
            case 6:
                end = self.pick(self.one("MIN", "MAX"), ["MID"])
                return line(f"ZMPOP {self.keys('zset', counted=True)} {end} {self.maybe('COUNT ' + self.count())}")
            case 7:
                return self.scan("ZSCAN", "zset")
        return self.sample("ZRANDMEMBER", "zset", "WITHSCORES")

    def make_range(self) -> Command:
        key, scores, reverse = self.key("zset"), self.maybe("WITHSCORES"), self.maybe("REV")
        ranks, bounds = f"{self.index()} {self.index()}", f"{self.bound()} {self.bound()}"
        general = self.one(f"{ranks} {reverse}", f"{bounds} BYSCORE {reverse} {self.limit()}")
        match self.rnd.randrange(7):
            case 0 | 1:
                return line(f"ZRANGE {key} {general} {scores}")
            case 2:
                return line(f"ZRANGESTORE {self.tag}zset2 {key} {general}")
            case 3:
                return line(f"ZREVRANGE {key} {ranks} {scores}")
            case 4:
                return line(f"{self.one('ZRANGEBYSCORE', 'ZREVRANGEBYSCORE')} {key} {bounds} {scores} {self.limit()}")
            case 5:
                return line(f"ZCOUNT {key} {bounds}")
        return line(self.one(f"ZREMRANGEBYRANK {key} {ranks}", f"ZREMRANGEBYSCORE {key} {bounds}"))

    def make_lex(self) -> Command:
        name, options = self.rnd.choice(
            [
                ("ZRANGEBYLEX", self.limit()),
                ("ZREVRANGEBYLEX", self.limit()),
                ("ZLEXCOUNT", ""),
                ("ZREMRANGEBYLEX", ""),
                (self.one("ZRANGE", f"ZRANGESTORE {self.tag}lex2"), f"BYLEX {self.maybe('REV')} {self.limit()}"),
            ]
        )
        return [*line(f"{name} {self.key('lex')}"), self.lex_bound(), self.lex_bound(), *line(options)]

    def make_combination(self) -> Command:
        name, keys = self.one("ZUNION", "ZINTER", "ZDIFF"), self.keys("zset", "zset", "set", counted=True)
        if self.rnd.random() < 0.15:
            return line(f"ZINTERCARD {keys} {self.maybe('LIMIT ' + self.count())}")
        chance = 0.03 if name == "ZDIFF" else 0.4
        weights = " ".join(self.pick(self.one("1", "2", "0.5"), ["abc"]) for _ in keys.split()[1:])
        options = self.maybe(f"WEIGHTS {weights} ", chance) + self.maybe("AGGREGATE " + self.one("SUM", "MIN", "max"), chance)
        # Stored sums go to a key that no command reads: they would grow until their order of addition shows.
        self.after.append(line(READ["zset"].format(f"{self.tag}sums")))
        return line(
            self.one(f"{name} {keys} {options} {self.maybe('WITHSCORES')}", f"{name}STORE {self.tag}sums {keys} {options}")
        )

    # GEO and HyperLogLog.

    def place(self) -> str:
        longitude, latitude = self.rnd.choice([(13, 38), (13, 38), (179, 0), (-179, 0), (0, 84)])
        place = f"{longitude + self.rnd.uniform(-1, 1):.6f} {latitude + self.rnd.uniform(-1, 1):.6f}"
        return self.pick(place, ["181 0", "0 86", "abc 0"], 0.01)

    def make_geo(self) -> Command:
        key, unit = self.key("geo"), self.pick(self.one("m", "km", "KM", "mi", "ft"), ["yd"])
        match self.rnd.randrange(5):
            case 0:
                return line(f"{self.one('GEOPOS', 'GEOHASH')} {key}") + self.some(self.member)
            case 1:
                return [*line(f"GEODIST {key}"), self.member(), self.member(), *line(self.maybe(unit))]
        places = [part for _ in range(min(self.size(), 60)) for part in (*line(self.place()), self.member())]
        return line(f"GEOADD {key} {self.maybe(self.one('NX', 'XX', 'CH', 'XX CH', 'NX XX'), 0.2)}") + places

    def make_search(self) -> Command:
        key, out, unit = self.key("geo"), f"{self.tag}found", self.one("km", "km", "mi", "m", "ft")
        far, wide = (self.pick(self.one("30", "100", "250.5", "5000", "100000"), ["0", "-1", "abc"]) for _ in range(2))
        extras = " ".join(self.maybe(word, 0.3) for word in ("WITHCOORD", "WITHDIST", "WITHHASH"))
        order = f"{self.maybe(self.one('ASC', 'DESC'))} {self.maybe('COUNT ' + self.count())}"
        by_member, stores = self.rnd.random() < 0.4, self.rnd.random() < 0.3
        centre = [self.member()] if by_member else line(self.place())
        distances = self.maybe("STOREDIST")
        if stores:
            self.after += [line(f"ZRANGE {out} 0 -1 {'' if distances else 'WITHSCORES'}"), line(f"DEL {out}")]
        else:
            order += self.maybe(" COUNT 2 ANY", 0.1)
        if self.rnd.random() < 0.5:
            name = "GEORADIUS" + "BYMEMBER" * by_member + ("" if stores else self.maybe("_RO"))
            ending = f"{distances or 'STORE'} {out}" if stores else extras
            return line(f"{name} {key}") + centre + line(f"{far} {unit} {order} {ending}")
        start = (f"GEOSEARCHSTORE {out}" if stores else "GEOSEARCH") + f" {key} {'FROMMEMBER' if by_member else 'FROMLONLAT'}"
        shape = self.one(f"BYRADIUS {far}", f"BYBOX {far} {wide}")
        return line(start) + centre + line(f"{shape} {unit} {order} {distances if stores else extras}")

    def make_sketch(self) -> Command:
        key = self.key("hll")
        match self.rnd.randrange(8):
            case 0 | 1:
                return line(f"PFCOUNT {self.keys('hll')}")
            case 2:
                return line(f"PFMERGE {key} {self.maybe(self.keys('hll'), 0.9)}")
            case 3:
                return line(f"PFDEBUG {self.pick(self.one('ENCODING', 'DECODE'), ['TODENSE', 'NOSUCH'], 0.1)} {key}")
        return line(f"PFADD {key}") + self.some(lambda: b"%d" % self.rnd.randrange(self.members * 20))

    # Streams.

    def id(self, *special: str) -> str:
        if special and self.rnd.random() < 0.5:
            return self.one(*special)
        number = max(self.last_id - self.rnd.randrange(self.rnd.choice([4, self.last_id + 1])), 0)
        return self.pick(f"{number}{self.one('', '-0', '-0', '-1')}", ["abc", "1-x", "-1", "0-0", "18446744073709551616"], 0.02)

    def ids(self) -> str:
        return " ".join(self.id() for _ in range(self.rnd.randint(1, 4)))

    def trim(self) -> str:
        # What `~` removes depends on the size of blocks, unless it is everything or nothing.
        return self.pick(
            self.one(f"MAXLEN {self.maybe('=')} {self.rnd.randrange(self.members)}", f"MINID {self.id()}"),
            ["MAXLEN ~ 0", "MAXLEN ~ 100000 LIMIT 5", "MINID ~ 0", "MAXLEN 5 LIMIT 5", "MAXLEN -1"],
            0.2,
        )

    def group(self) -> str:
        return self.one("g", "g", "g", "h")

    def entry(self, key: str, options: str = "") -> Command:
        self.last_id += self.rnd.choice([0, 1, 1, 1])
        new = self.pick(f"{self.last_id}-{self.one('*', '*', '0', '1')}", ["0-0", "1", "abc"])
        return line(f"XADD {key} {options} {new}") + [self.member() for _ in range(self.rnd.choice([2, 2, 4]))]

    def make_entries(self) -> Command:
        key = self.key("stream")
        if self.rnd.random() < 0.3:
            self.before += [self.entry(key) for _ in range(min(self.size(), 130))]
        if self.rnd.random() < 0.2:
            self.before.append(line(f"XGROUP CREATE {key} {self.group()} {self.id('0', '$')} MKSTREAM"))
        return self.entry(key, self.maybe("NOMKSTREAM ", 0.1) + self.maybe(self.trim(), 0.1))

    def read(self, *special: str) -> str:
        keys = sorted({self.key("stream") for _ in range(self.rnd.randint(1, 2))})
        options = self.maybe(f"COUNT {self.count()} ", 0.7) + self.maybe("BLOCK 2", 0.1)
        return f"{options} STREAMS {' '.join(keys)} {' '.join(self.id(*special) for _ in keys)}"

    def make_stream(self) -> Command:
        key, count = self.key("stream"), self.maybe("COUNT " + self.count())
        low, high = self.maybe("(", 0.15) + self.id("-"), self.maybe("(", 0.15) + self.id("+")
        match self.rnd.randrange(9):
            case 0:
                return line(f"XLEN {key}")
            case 1:
                return line(f"XRANGE {key} {low} {high} {count}")
            case 2:
                return line(f"XREVRANGE {key} {high} {low} {count}")
            case 3 | 4:
                return line(f"XDEL {key} {self.ids()}")
            case 5:
                return line(f"XTRIM {key} {self.trim()}")
            case 6:
                return line(f"XREAD {self.read('0', '$')}")
            case 7:
                added = self.maybe(f"ENTRIESADDED {self.rnd.randrange(2 * self.last_id + 1)}", 0.2)
                return line(f"XSETID {key} {self.id()} {added} {self.maybe('MAXDELETEDID ' + self.id(), 0.2)}")
        return line(f"XINFO STREAM {key} {self.maybe('FULL ' + count)}")

    def make_delivery(self) -> Command:
        if self.rnd.random() < 0.3:
            self.before += [line(f"XGROUP CREATE {self.tag}stream0 g 0 MKSTREAM"), self.entry(f"{self.tag}stream0")]
        noack = self.maybe("NOACK", 0.1)
        reader, read = f"{self.group()} {self.one('c', 'd')}", self.read(">", ">", ">", ">", "0")
        # A read or a claim that finds nothing creates its consumer, as in Valkey. In Redis 7.0 it does not.
        words = read.split("STREAMS")[1].split()
        self.before += [line(f"XGROUP CREATECONSUMER {stream} {reader}") for stream in words[: len(words) // 2]]
        return line(f"XREADGROUP GROUP {reader} {noack} {read}")

    def make_group(self) -> Command:
        group, consumer = f"{self.key('stream')} {self.group()}", self.one("c", "d", "e")
        if self.rnd.random() < 0.5:
            stream = f"{self.tag}stream0"
            group = f"{stream} g"
            reader = self.one("c", "d")
            self.before += [self.entry(stream), line(f"XGROUP CREATECONSUMER {group} {reader}")]
            self.before.append(line(f"XREADGROUP GROUP g {reader} COUNT 2 STREAMS {stream} >"))
        # An entry is either fresh or was made hours old, so that the time of the test does not matter.
        idle, read = self.one("0", "0", "3600000"), self.maybe(f"ENTRIESREAD {self.count()}", 0.2)
        match self.rnd.randrange(10):
            case 0:
                return line(f"XGROUP CREATE {group} {self.id('0', '$')} {self.maybe('MKSTREAM')} {read}")
            case 1:
                return line(
                    self.one(f"XGROUP SETID {group} {self.id('0', '$')} {read}", f"XGROUP DESTROY {self.key('stream')} h")
                )
            case 2:
                return line(f"XGROUP {self.one('CREATECONSUMER', 'DELCONSUMER')} {group} {consumer}")
            case 3:
                return line(f"XACK {group} {self.ids()}")
            case 4 | 5:
                span = f"{self.maybe('IDLE ' + idle)} {self.id('-')} {self.id('+')} {self.count()} {self.maybe(consumer)}"
                return line(f"XPENDING {group} {self.maybe(span, 0.7)}")
            case 6:
                self.before.append(line(f"XGROUP CREATECONSUMER {group} {consumer}"))
                words = ("IDLE 7200000", "TIME 1000", "RETRYCOUNT 7", "FORCE", "JUSTID", f"LASTID {self.id()}")
                return line(f"XCLAIM {group} {consumer} {idle} {self.ids()} " + " ".join(self.maybe(word, 0.2) for word in words))
            case 7:
                self.before.append(line(f"XGROUP CREATECONSUMER {group} {consumer}"))
                options = f"{self.maybe('COUNT ' + self.count())} {self.maybe('JUSTID')}"
                return line(f"XAUTOCLAIM {group} {consumer} {idle} {self.id('0', '-')} {options}")
        return line(self.one(f"XINFO GROUPS {self.key('stream')}", f"XINFO CONSUMERS {group}"))

    # Any type.

    def make_keys(self) -> Command:
        family = self.one(*FAMILIES)
        key, other = f"{self.tag}{family}{self.rnd.randrange(3)}", f"{self.tag}{family}{self.rnd.randrange(3)}"
        # The bytes of a HyperLogLog differ by the count that Redis caches in them.
        on_strings = "TYPE" if family == "hll" else self.one("GET", "STRLEN", "INCR", "GETDEL", "BITCOUNT", "MGET")
        if on_strings != "INCR" and self.rnd.random() < 0.15:
            return line(f"{on_strings} {key}")
        return line(
            self.one(
                f"{self.one('DEL', 'UNLINK')} {key}",
                f"{self.one('TYPE', 'EXISTS', 'TOUCH', 'PERSIST', 'DUMP')} {key}",
                f"{self.one('RENAME', 'RENAMENX')} {key} {other}",
                f"COPY {key} {other} {self.maybe('REPLACE')}",
                f"PEXPIREAT {key} {self.pick(4102444800000, ['1'], 0.1)}",
                f"PEXPIRETIME {key}",
                f"{self.one('PUBLISH', 'SPUBLISH')} {self.tag}channel message",
            )
        )

    def make_string(self) -> Command:
        while True:
            command: Command = self.strings.in_slot((self.tag or "{a}").encode(), 1)[0]
            name = command[0].upper()
            # COPY may leave the database; errors about invalid text and relative times have their own comparisons.
            if name.isalpha() and name not in (b"COPY", b"OBJECT", b"GETT", b"NOSUCH") and len(name) < 20:
                if not any(b"\xff" in part for part in command) and not {b"GT", b"LT"} & {part.upper() for part in command}:
                    return command

    # Complete commands.

    def damaged(self, command: Command) -> Command:
        """Removes the last argument, adds one, or replaces an argument that is not a key."""
        junk, at = f"{self.tag}junk".encode(), self.rnd.randrange(len(command))
        self.after.append([b"DEL", junk])
        if self.rnd.random() < 0.3 and at > 1:
            return [*command[:at], junk, *command[at + 1 :]]
        # Since Redis 7.2, ZRANK takes another argument, so the error for a wrong one differs.
        if self.rnd.random() < 0.5 and len(command) > 1 or command[0] in (b"ZRANK", b"ZREVRANK"):
            return command[:-1]
        # After another argument, the timeout of these commands would be a key of another slot.
        ends_with_timeout = command[0].upper() in (b"BLPOP", b"BRPOP", b"BZPOPMIN", b"BZPOPMAX")
        return [*command[:-1], junk] if ends_with_timeout else [*command, junk]

    def suits_scripts(self, command: Command) -> bool:
        """Redis 7.0 refuses blocking commands in scripts; RingKV runs them, as later versions do."""
        return command[0] not in UNSPECIFIED and not may_block(command)

    def scripted(self, command: Command) -> Command:
        text = self.rnd.choice(CALLS)
        sha = hashlib.sha1(text).hexdigest().encode()
        start = self.rnd.choice(
            [[b"EVAL", text], [b"EVALSHA", sha], [b"FCALL", b"call"]] * 2
            + [[b"EVAL_RO", text], [b"EVALSHA_RO", sha], [b"FCALL_RO", b"read"]]
        )
        return [*start, b"1", f"{self.tag}list0".encode(), *command]

    def commands(self) -> list[Command]:
        self.before, self.after = [], []
        maker = self.rnd.choice(self.makers)
        command = maker()
        if maker != self.make_string:
            # Damage could make the order of SORT unspecified.
            if self.rnd.random() < 0.05 and maker != self.make_sort:
                command = self.damaged(command)
            # Lua leaves the order of a map of several streams open.
            if self.rnd.random() < 0.06 and self.suits_scripts(command) and b"STREAMS" not in command[:-4]:
                command = self.scripted(command)
        return [*self.before, command, *self.after]

    def start(self) -> list[Command]:
        """Fills the keys that are used most, so that few commands find nothing."""

        def filled(start: str, *parts: Callable[[], bytes]) -> Command:
            return line(start.format(self.tag)) + [part() for _ in range(self.members) for part in parts]

        stream, count = f"{self.tag}stream0", min(self.members, 120)
        return [
            filled("RPUSH {}list0", self.member),
            filled("HSET {}hash0", self.member, self.member),
            filled("SADD {}set0", self.member),
            filled("ZADD {}zset0", self.score, self.member),
            filled("ZADD {}lex0", lambda: b"0", self.member),
            *([*line(f"GEOADD {self.tag}geo0 {self.place()}"), self.member()] for _ in range(min(count, 30))),
            *(self.entry(stream) for _ in range(count)),
            line(f"XGROUP CREATE {stream} g 0"),
            line(f"XREADGROUP GROUP g c COUNT {count // 2} STREAMS {stream} >"),
        ]

    def next(self) -> list[Command]:
        """Returns some commands that belong together."""
        self.tag, draw = self.rnd.choice(self.tags[:1] * 3 + self.tags), self.rnd.random()
        if draw < 0.004:
            key, here, there = self.key(self.one(*FAMILIES)), self.database, self.database + 1
            return [
                line(text)
                for text in (f"MOVE {key} {there}", f"EXISTS {key}", f"SELECT {there}", f"MOVE {key} {here}", f"SELECT {here}")
            ]
        if draw > 0.03:
            return self.commands()
        queued = [command for _ in range(self.rnd.randrange(6)) for command in self.commands() if command[0] != b"SPOP"]
        return [[b"MULTI"], *queued, [b"EXEC" if self.rnd.random() < 0.9 else b"DISCARD"]]
