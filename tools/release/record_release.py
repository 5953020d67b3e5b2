"""Records the interface and the stored data of a release; called by tools/release/record-release.

The result is a directory for engine/tests/cluster_releases.rs:

    interface.txt     commands, options, routes, metrics and Redis commands, one per line
    ringkv.toml       the output of `ringkv init`, which has every configuration key
    ENGINE-END.tar.xz three nodes with their configurations and data, stopped or killed; keys.json lists their keys,
                      and Redis commands that read the other data, with their replies
    dumps.tar.xz      dumps, each with the list of its keys
    backup.tar.xz     an encrypted backup, its key, and keys.json
"""

import base64
import io
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from measuring.cluster import Failure, wait
from verify.redis.reference import Raw

NODES = (1, 2, 3)
# The tests start the nodes at the same addresses, as an upgrade does. Their other nodes use ports from 10000 on.
PORTS = {"binary": 9741, "peer": 9742, "resp": 9743, "resp_cluster": 9744, "http": 9745}
ONE_SHARD_PORT = 9746
# The namespace of the data that only Redis commands write and read.
REDIS_NAMESPACE = 7
NAMESPACES = (0, 1, 15, 16, 200, 255)
# Empty, small, and large enough for the files of separated values.
SIZES = (0, 1, 30, 900, 4096, 20_000, 150_000)
USER, PASSWORD = "reader", "password-of-the-recorded-user"
WAIT_S = 120
# An expiry time that no test will see: the year 2100.
DISTANT_MS = 4_102_444_800_000

Key = dict[str, Any]
# By name: the content of a file, the first name of a hard link, or None for a directory.
Files = dict[str, bytes | str | None]


def host(node: int) -> str:
    return f"127.86.0.{node}"


def output_of(*words: str | Path) -> str:
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


def config(node: int, engine: str) -> str:
    """Returns a configuration with small logs. With two replicas of three nodes, replicas can move."""

    def addresses(of: int) -> str:
        return "".join(f'{name} = "{host(of)}:{port}"\n' for name, port in PORTS.items())

    replicas, cores = (3, 2) if engine == "rocksdb" else (2, 1)
    nodes = "".join(f"[[cluster.nodes]]\nid = {of}\n{addresses(of)}cores = {cores}\n\n" for of in NODES)
    return (
        f'[node]\nid = {node}\ndata_dir = "data"\ncores = {cores}\n\n[listen]\n{addresses(node)}'
        f'resp_one_shard = "{host(node)}:{ONE_SHARD_PORT}"\n\n'
        f'[cluster]\nid = "recorded"\nshards = 2\nreplicas = {replicas}\n\n{nodes}'
        "[wal]\nsegment_bytes = 1048576\nbatch_bytes_max = 524288\npool_min = 1\npool_max = 2\n"
        "cache_bytes = 16777216\nretain_bytes = 67108864\n\n"
        f'[storage]\nengine = "{engine}"\ncache_bytes = 33554432\nwrite_buffer_bytes = 33554432\n\n'
        "[limits]\nkey_bytes_max = 1024\nvalue_bytes_max = 200000\n"
    )


def redis_changes(generation: int) -> Iterator[tuple[str, str]]:
    """Yields writes of every type, each with a read of its result. Later generations change the same keys."""
    rng = random.Random(generation)

    def noise() -> str:
        """Returns a value that does not compress, so that it is stored in a value file."""
        return base64.b64encode(rng.randbytes(1200)).decode()

    # The large collections have inner pages and patches.
    for size, count in (("small", 2), ("large", 400)):
        names = [f"member-{generation}-{number}" for number in range(count)]
        words, pairs = " ".join(names), " ".join(f"{number} {name}" for number, name in enumerate(names))
        yield f"RPUSH list-{size} {words}", f"LRANGE list-{size} 0 -1"
        yield f"LPOP list-{size}", f"LLEN list-{size}"
        yield f"SADD set-{size} {words}", f"SORT_RO set-{size} ALPHA"
        yield f"SREM set-{size} {names[0]}", f"SCARD set-{size}"
        yield f"ZADD zset-{size} {pairs}", f"ZRANGE zset-{size} 0 -1 WITHSCORES"
        yield f"ZINCRBY zset-{size} 0.5 {names[1]}", f"ZSCORE zset-{size} {names[1]}"
        yield f"HSET hash-{size} {' '.join(f'{name} of-{name}' for name in names)}", f"HMGET hash-{size} {words}"
        yield f"HDEL hash-{size} {names[0]}", f"HLEN hash-{size}"
        timed, fields = f"timed-{size}", f"FIELDS {count} {words}"
        yield f"HSET {timed} {' '.join(f'{name} 1' for name in names)}", f"HMGET {timed} {words}"
        yield f"HPEXPIREAT {timed} {DISTANT_MS + generation} {fields}", f"HPEXPIRETIME {timed} {fields}"
        yield f"HPERSIST {timed} FIELDS 1 {names[0]}", f"HLEN {timed}"
    yield f"RPUSH list-long {noise()}", "LRANGE list-long 0 -1"
    yield f"SET noise-{generation} {noise()}", f"GET noise-{generation}"
    yield f"APPEND appended {noise()}", "GET appended"
    yield f"PFADD visitors a{generation} b{generation}", "PFCOUNT visitors"
    yield f"GEOADD places 13.{generation} 52.5 place-{generation}", f"GEOHASH places place-{generation}"
    for number in range(1, 4):
        yield f"XADD stream {generation}-{number} field value-{number}", "XRANGE stream - +"
    yield f"XGROUP CREATE stream group-{generation} 0", "XLEN stream"
    yield f"XREADGROUP GROUP group-{generation} worker COUNT 2 STREAMS stream >", f"XPENDING stream group-{generation}"
    yield f"SADD gone-{generation} {' '.join(f'member-{number}' for number in range(400))}", f"EXISTS gone-{generation}"
    yield f"DEL gone-{generation}", f"EXISTS gone-{generation}"


class Cluster:
    """Three nodes of the release, and the keys that they should have."""

    def __init__(self, ringkv: Path, root: Path, engine: str) -> None:
        self.ringkv, self.root = ringkv, root
        self.processes: list[subprocess.Popen[bytes]] = []
        self.keys: dict[tuple[int, bytes], Key] = {}
        self.users: list[dict[str, str]] = []
        self.reads: set[tuple[int, str]] = set()
        self.replies: list[dict[str, object]] = []
        for node in NODES:
            (root / f"node-{node}").mkdir(parents=True)
            (root / f"node-{node}" / "ringkv.toml").write_text(config(node, engine))

    def attempt(self, *words: str | bytes | Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        endpoints = ",".join(f"{host(node)}:{PORTS['binary']}" for node in NODES)
        return subprocess.run([self.ringkv, *words, "--endpoints", endpoints], input=stdin, capture_output=True, check=False)

    def run(self, *words: str | bytes | Path, stdin: bytes = b"") -> bytes:
        done = self.attempt(*words, stdin=stdin)
        if done.returncode != 0:
            sys.exit(f"record-release: {words!r} failed: {done.stderr.decode()}")
        return done.stdout

    def admin(self, command: str, shard: int, *more: str) -> None:
        """Completes a change of a shard."""
        self.run("admin", command, str(shard), *more, "--wait", "--timeout", str(WAIT_S))

    def start(self) -> None:
        if not (self.root / "log-1").exists():
            subprocess.run([self.ringkv, "found", "--config", "ringkv.toml"], cwd=self.root / "node-1", check=True)
        for node in NODES:
            with (self.root / f"log-{node}").open("ab") as log:
                words: list[str | Path] = [self.ringkv, "serve", "--config", "ringkv.toml"]
                self.processes.append(subprocess.Popen(words, cwd=self.root / f"node-{node}", stdout=log, stderr=log))
        wait("the cluster to serve", lambda: self.attempt("status").returncode == 0)
        wait("the cluster map", lambda: self.attempt("admin", "map").returncode == 0)

    def end(self, how: signal.Signals) -> None:
        processes, self.processes = self.processes, []
        for process in processes:
            process.send_signal(how)
        codes = [process.wait() for process in processes]
        if how == signal.SIGTERM and any(codes):
            sys.exit(f"record-release: the nodes stopped with exit codes {codes}")

    def put(self, namespace: int, key: bytes, size: int, ttl: str | None = None) -> None:
        """Stores a text, repeated up to `size`. The text differs for every write."""
        unit = f"{namespace}/{key.hex()}/{self.keys.get((namespace, key), {}).get('version')};"
        value = (unit * (size // len(unit) + 1))[:size].encode()
        options = ["--namespace", str(namespace), "--output", "json", *(["--ttl", ttl] if ttl else [])]
        written = json.loads(self.run("set", key, *options, stdin=value))
        self.keys[namespace, key] = {
            "namespace": namespace,
            "key_hex": key.hex(),
            "unit": unit,
            "bytes": size,
            "version": written["version"],
            "expires_at_ms": int(self.redis(namespace, b"PEXPIRETIME", key)[1:]) if ttl else None,
        }

    def delete(self, namespace: int, key: bytes) -> None:
        self.run("del", key, "--namespace", str(namespace))
        del self.keys[namespace, key]

    def redis(self, namespace: int, *words: bytes, port: int = PORTS["resp"]) -> bytes:
        """Returns the reply to a Redis command as it was sent."""
        with Raw((host(1), port), WAIT_S) as raw:
            raw.call(b"SELECT", b"%d" % namespace)
            return bytes(raw.call(*words).raw).removesuffix(b"\r\n")

    def http(self, path: str) -> str:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{host(1)}:{PORTS['http']}{path}", timeout=WAIT_S) as response:
            return str(response.read().decode())

    def write(self, generation: int) -> None:
        """Adds keys of all kinds, and overwrites and deletes some of the generation before."""
        for namespace in NAMESPACES:
            for size in SIZES if namespace in (0, 200) else SIZES[2:5]:
                self.put(namespace, f"key-{generation}-{size}".encode(), size)
            self.put(namespace, b"\xff\x01{tag}\r\n%d" % generation, 30)
            if generation > 1:
                self.put(namespace, f"key-{generation - 1}-30".encode(), 5000)
                self.delete(namespace, f"key-{generation - 1}-4096".encode())
        for namespace, size in ((0, 30), (15, 4096)):
            self.put(namespace, f"expires-{generation}".encode(), size, ttl="36500d")
        self.run("set", f"expired-{generation}", "value", "--ttl", "100ms")
        wait("a key to expire", lambda: self.attempt("get", f"expired-{generation}").returncode == 1)
        self.write_redis(generation)

    def ask(self, port: int, *words: str) -> str:
        reply = self.redis(REDIS_NAMESPACE, *(word.encode() for word in words), port=port).decode()
        if reply.startswith("-"):
            sys.exit(f"record-release: {words[0]} failed: {reply}")
        return reply

    def expire_fields(self, port: int) -> None:
        """Lets fields expire between scripts, so that the log has their purges. Another field expires after the recording."""
        script = (
            "redis.call('HSETEX', KEYS[1], 'PX', 20, 'FIELDS', 1, ARGV[1], 0); "
            "return redis.call('HSET', KEYS[1], 'n', (redis.call('HGET', KEYS[1], 'n') or 0) + 1)"
        )
        for key in ("scripted", "timed-large"):
            for number in range(10):
                self.ask(port, "EVAL", script, "1", key, f"brief-{number}")
            self.reads |= {(port, f"HGET {key} n"), (port, f"HLEN {key}")}
        wait("fields to expire", lambda: self.ask(port, "HEXISTS", "timed-large", "brief-9") == ":0")
        # Whether a test still finds this field depends on its clock, so only the other one is read.
        self.ask(port, "HSET", "lapsing", "stays", "1")
        self.ask(port, "HSETEX", "lapsing", "EX", str(WAIT_S), "FIELDS", "1", "lapses", "1")
        self.reads.add((port, "HGET lapsing stays"))

    def write_redis(self, generation: int) -> None:
        """Writes collections and scripts, and notes the replies to all reads so far."""
        for port in (PORTS["resp"], ONE_SHARD_PORT):
            for write, read in redis_changes(generation):
                self.ask(port, *write.split())
                self.reads.add((port, read))
            self.expire_fields(port)
        name = f"function_{generation}"
        library = f"#!lua name={name}\nredis.register_function('{name}', function() return 1 end)"
        self.ask(ONE_SHARD_PORT, "FUNCTION", "LOAD", library)
        sha = self.ask(ONE_SHARD_PORT, "SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])").split()[1]
        self.ask(ONE_SHARD_PORT, "EVALSHA", sha, "1", "counter")
        self.reads |= {(ONE_SHARD_PORT, read) for read in (f"FCALL {name} 0", f"SCRIPT EXISTS {sha}", "GET counter")}
        self.replies = [
            {"one_shard": port == ONE_SHARD_PORT, "command": read, "reply": self.ask(port, *read.split()) + "\r\n"}
            for port, read in sorted(self.reads)
        ]

    def move_a_replica(self) -> None:
        members = json.loads(self.run("admin", "describe", "--output", "json"))[1]["members"]
        leaves, stays = (str(member["node"]) for member in members)
        (joins,) = {str(node) for node in NODES} - {leaves, stays}
        self.admin("move", 1, f"{stays},{joins}")

    def add_user(self) -> None:
        (self.root / "password").write_text(PASSWORD)
        self.run("user", "add", USER, "--can", "read", "--password-file", self.root / "password")
        self.users.append({"name": USER, "password": PASSWORD})

    def listing(self, is_included: Callable[[int], bool] = lambda _: True) -> bytes:
        keys = [key for (namespace, _), key in sorted(self.keys.items()) if is_included(namespace)]
        replies = self.replies if is_included(REDIS_NAMESPACE) else []
        return json.dumps({"keys": keys, "users": self.users, "replies": replies}, indent=1).encode()

    def files(self) -> Files:
        """Returns the directories and files of the nodes, without RocksDB's diagnostic logs and the reserve of disk space."""
        paths = [path for node in NODES for path in sorted((self.root / f"node-{node}").rglob("*"))]
        kept = (path for path in paths if not path.name.startswith("LOG") and path.name != "ballast")
        found: Files = {}
        first_names: dict[int, str] = {}
        for path in kept:
            name = str(path.relative_to(self.root))
            first = first_names.setdefault(path.stat().st_ino, name)
            found[name] = None if path.is_dir() else path.read_bytes() if first == name else first
        return {**found, "keys.json": self.listing()}


def archive(path: Path, files: Files, private: list[bytes]) -> None:
    """Writes an archive that says nothing about this machine."""
    with tarfile.open(path, "w:xz") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            if content is None:
                entry.type, entry.mode = tarfile.DIRTYPE, 0o700
                tar.addfile(entry)
                continue
            if isinstance(content, str):
                entry.type, entry.linkname = tarfile.LNKTYPE, content
                tar.addfile(entry)
                continue
            if any(text in content for text in private):
                sys.exit(f"record-release: {name} contains a path of this machine")
            entry.size, entry.mode = len(content), 0o600
            tar.addfile(entry, io.BytesIO(content))


def command_line(program: Path, *command: str) -> Iterator[str]:
    """Lists a command with its options and their values and variables, then its subcommands."""
    name = " ".join([program.name, *command])
    yield f"command {name}"
    text = output_of(program, *command, "-h")
    for line in re.split(r"\n(?= +-)", text.partition("\nOptions:")[2])[1:]:
        option = re.match(r" +(?:-\w, )?(--[\w-]+)( <)?", line)
        if not option or option[1] in ("--help", "--version"):
            continue
        values = re.search(r"\[possible\s+values:\s+([^]]+)]", line)
        for value in re.split(r",\s+", values[1]) if values else ():
            yield f"option {name} {option[1]}={value}"
        if not values:
            yield f"option {name} {option[1]}{'=' if option[2] else ''}"
        for variable in re.findall(r"\[env:\s+(\w+)", line):
            yield f"variable {name} {variable}"
    for subcommand in re.findall(r"^  ([\w-]+)", text.partition("\nCommands:")[2].partition("\n\n")[0], re.MULTILINE):
        if subcommand != "help":
            yield from command_line(program, *command, subcommand)


def fields(value: object, path: str = "") -> Iterator[str]:
    """Lists the paths of all fields in a JSON document. `*` stands for the items of a list."""
    if isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}/*")
    elif isinstance(value, dict):
        for name, item in value.items():
            inner = f"{path}/{'*' if name.isdigit() else name}"
            yield inner
            yield from fields(item, inner)


def served(cluster: Cluster) -> Iterator[str]:
    """Lists the routes, metrics, Redis commands and JSON fields of a running cluster."""
    document = json.loads(cluster.http("/openapi.json"))
    for path, item in document["paths"].items():
        for method in sorted(item.keys() - {"parameters"}):
            yield f"route {method} {path}"
            for parameter in item.get("parameters", []) + item[method].get("parameters", []):
                reference = parameter.get("$ref", "").rpartition("/")[2]
                name = (document["components"]["parameters"][reference] if reference else parameter)["name"]
                yield f"route {method} {path} {name}"
    metrics = cluster.http("/metrics")
    for name, kind in re.findall(r"^# TYPE (\w+) (\w+)", metrics, re.MULTILINE):
        yield f"metric {name} {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)}", metrics, re.MULTILINE):
        yield from (f"label {name} {label}" for label in re.findall(r'(\w+)="', labels))
    for name in cluster.redis(0, b"COMMAND", b"LIST").decode().split("\r\n")[2::2]:
        yield f"redis {name}"
    for command in ("status", "admin map", "admin describe"):
        printed = json.loads(cluster.run(*command.split(), "--output", "json"))
        yield from (f"field {command} {field}" for field in fields(printed))


def dumps(cluster: Cluster) -> Files:
    """Returns a dump of all namespaces, and one of a single namespace."""
    return {
        "all.dump": cluster.run("dump", "--all"),
        "all.json": cluster.listing(),
        "single.dump": cluster.run("dump", "--namespace", "200"),
        "single.json": cluster.listing(lambda namespace: namespace == 200),
    }


def back_up(cluster: Cluster) -> Files:
    """Adds an instant to the backup of a cluster. Returns the whole backup."""
    key, store = cluster.root / "key", cluster.root / "store"
    if not key.exists():
        output_of(cluster.ringkv, "backup", "key", key)
    wait("a backup", lambda: cluster.attempt("backup", "create", store, "--key", key).returncode == 0)
    paths = [key, *sorted(path for path in store.rglob("*") if path.is_file())]
    return {**{str(path.relative_to(cluster.root)): path.read_bytes() for path in paths}, "keys.json": cluster.listing()}


def record(binaries: Path, work: Path, out: Path, engine: str) -> None:
    private = [os.fsencode(work), os.fsencode(binaries)]
    cluster = Cluster(binaries / "ringkv", work / engine, engine)
    try:
        cluster.start()
        cluster.write(1)
        if engine == "rocksdb":
            lines = [*command_line(cluster.ringkv), *command_line(binaries / "ringkv-bench"), *served(cluster)]
            (out / "interface.txt").write_text("".join(f"{line}\n" for line in sorted(set(lines))))
            # The last instant then needs bases, entries, and a split among them.
            back_up(cluster)
            cluster.admin("split", 2)
        else:
            cluster.move_a_replica()
        cluster.add_user()
        # The first generation of this shard is then in no log any more.
        cluster.admin("snapshot", 1)
        cluster.admin("compact", 1)
        cluster.write(2)
        if engine == "rocksdb":
            archive(out / "backup.tar.xz", back_up(cluster), private)
        cluster.end(signal.SIGTERM)
        if engine == "rocksdb" and not any(cluster.root.rglob("*.val")):
            sys.exit("record-release: the nodes wrote no value file")
        archive(out / f"{engine}-stopped.tar.xz", cluster.files(), private)

        # The storage engines have not flushed this generation when the nodes are killed: only the logs have it.
        cluster.start()
        cluster.write(3)
        if engine == "rocksdb":
            archive(out / "dumps.tar.xz", dumps(cluster), private)
        cluster.end(signal.SIGKILL)
        archive(out / f"{engine}-killed.tar.xz", cluster.files(), private)
    except (SystemExit, Failure):
        for log in sorted(cluster.root.glob("log-*")):
            print(log.read_text()[-2000:], file=sys.stderr)
        raise
    finally:
        cluster.end(signal.SIGKILL)


def main() -> None:
    binaries, scratch, out = (Path(argument) for argument in sys.argv[1:])
    socket.sethostname("recorded")
    with tempfile.TemporaryDirectory(dir=scratch) as name:
        work = Path(name)
        draft = work / "draft"
        draft.mkdir()
        # Sizes of this machine must not be recorded.
        (draft / "ringkv.toml").write_text(output_of(binaries / "ringkv", "init", "-", "--no-sizing"))
        for engine in ("rocksdb", "memory"):
            record(binaries, work, draft, engine)
        shutil.copytree(draft, out)


if __name__ == "__main__":
    main()
