"""Generates the commands and options that are newer than Redis 7.0, among all others."""

from verify.redis.pair import Command
from verify.redis.types_commands import UNSPECIFIED, Collections, line

FAR_SECONDS = 4102444800
SCRIPT_CALLS = (b"EVAL", b"FCALL")
FIELD_TIMES = (b"HTTL", b"HPTTL", b"HEXPIRETIME", b"HPEXPIRETIME")


def unscripted(command: Command) -> Command:
    """Returns the command that a generated script calls, or any other one unchanged."""
    return command[4:] if command[0].startswith(SCRIPT_CALLS) else command


class CurrentCollections(Collections):
    """Times have either passed or are hours away, so that the speed of the test does not matter."""

    def time(self, unit: str, past: bool = True) -> str:
        seconds = self.rnd.randint(1, 5) * 100000 + FAR_SECONDS * unit.endswith("AT")
        bad = ["-1", "abc", "1.5", *["0", "1" if unit.endswith("AT") else "0"] * 2 * past]
        return self.pick(seconds * 1000 if unit.startswith("P") else seconds, bad, 0.15)

    def expiry(self, *others: str, past: bool = True) -> str:
        unit = self.one("EX", "PX", "EXAT", "PXAT")
        return self.one(*[f"{unit} {self.time(unit, past)}"] * 3, *others, "") + self.maybe(f" {self.one(*others)}", 0.03)

    def fields(self, width: int = 1) -> Command:
        parts = self.some(*[self.member] * width)
        return line(f"FIELDS {self.pick(len(parts) // width, ['0', '-1', 'abc', '9999'])}") + parts

    def make_field_expiry(self) -> Command:
        name = self.one("HEXPIRE", "HPEXPIRE", "HEXPIREAT", "HPEXPIREAT")
        # The order of two relative times depends on the clock.
        conditions = ["NX", "XX", "NX XX", "SOON", *["GT", "LT", "XX GT"] * name.endswith("AT")]
        return line(f"{name} {self.key('hash')} {self.time(name[1:])} {self.maybe(self.one(*conditions))}") + self.fields()

    def make_named_fields(self) -> Command:
        key = self.key("hash")
        match self.rnd.randrange(6):
            case 0:
                return [self.rnd.choice(FIELD_TIMES), key.encode(), *self.fields()]
            case 1:
                return line(f"{self.one('HPERSIST', 'HGETDEL')} {key}") + self.fields()
            case 2:
                return line(f"HGETEX {key} {self.expiry('PERSIST')}") + self.fields()
            case 3:
                return [*self.scan("HSCAN", "hash"), b"NOVALUES"]
        return line(f"HSETEX {key} {self.maybe(self.one('FNX', 'FXX'))} {self.expiry('KEEPTTL')}") + self.fields(2)

    def make_newer(self) -> Command:
        def key() -> str:
            return self.key("hash") if self.rnd.random() < 0.05 else f"{self.tag}text{self.rnd.randrange(3)}"

        def value() -> str:
            return self.one("a", "b", "7")

        match self.rnd.randrange(6):
            case 0:
                return line(f"SET {key()} {value()} IFEQ {value()} {self.maybe('GET')} {self.expiry('KEEPTTL', 'NX')}")
            case 1:
                return line(f"DELIFEQ {key()} {value()}")
            case 2:
                return [*line(f"{self.one('ZRANK', 'ZREVRANK')} {self.key('zset')}"), self.member(), b"WITHSCORE"]
            case 3:
                return line(f"XREAD {self.read('+', '+', '0')}")
        pairs = [f"{self.tag}text{self.rnd.randrange(3)} {value()}" for _ in range(self.rnd.randint(1, 3))]
        # With a time that has passed, Valkey stores the keys, and reports their expiry whenever it notices it.
        options = f"{self.maybe(self.one('NX', 'XX'))} {self.expiry('KEEPTTL', past=False)}"
        return line(f"MSETEX {self.pick(len(pairs), ['0', 'abc', '99'])} {' '.join(pairs)} {options}")

    def member(self) -> bytes:
        """Valkey's SORT refuses an empty element, which Redis 7.0 takes for 0."""
        return super().member() or b"empty"

    def make_sort(self) -> Command:
        """GET with STORE would store empty elements."""
        command = super().make_sort()
        return command[:-2] if b"GET" in command and b"STORE" in command else command

    def limit(self) -> str:
        """With a negative offset, Valkey returns members of some ranges, and Redis 7.0 none."""
        return super().limit().replace("LIMIT -1", "LIMIT 0")

    def damaged(self, command: Command) -> Command:
        """Valkey takes any word for a FIELDS that follows the key. Redis 8.8 and RingKV do not."""
        damaged = super().damaged(command)
        return [*damaged[:2], b"FIELDS", *damaged[3:]] if command[2:3] == [b"FIELDS"] else damaged

    def new_id(self) -> bytes:
        self.last_id += 1
        return b"%d-0" % self.last_id

    def suits_scripts(self, command: Command) -> bool:
        return command[0] not in UNSPECIFIED

    def commands(self) -> list[Command]:
        """Avoids the cases in which Valkey has another effect."""
        commands = []
        for command in super().commands():
            match unscripted(command):
                # Valkey's XSETID refuses an id below that of a deleted entry.
                case [b"XSETID", _, _, *rest]:
                    command[-1 - len(rest)] = self.new_id()
                # With `+`, Valkey finds nothing unless an entry has the last id. Redis 8.8 and RingKV return the last entry.
                case [b"XREAD", *rest] if b"+" in rest:
                    commands += [[b"XADD", key, self.new_id(), b"f", b"v"] for key in rest if b"stream" in key]
                # Valkey's LSET may accept an index that is far out of range.
                case [b"LSET", _, index, *rest] if len(index) > 10:
                    command[-1 - len(rest)] = index[:9]
            commands.append(command)
        return commands
