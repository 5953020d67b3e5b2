"""Starts and stops the systems that tools/compare measures, and connects each with its load generator.

Each system is a context manager. Inside the context it serves on loopback. On exit, its processes end and its data is
removed.
"""

import contextlib
import copy
import glob
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request

from compare_loads import UPDATES, Baseline, EtcdLoad, Fio, H2load, RedisBench, RingkvBench, run
from large_data_cluster import CLUSTER_TOOL, check_free, with_settings
from measuring import memory, pairs
from redis_reference import START_SECONDS, Raw, Redis, end_with_parent, free_ports, until

ON_MAJORITY = "synced on 2 of 3 servers"
# The ports of the three nodes of tools/cluster.
BINARY_PORTS, ONE_SHARD_PORTS, PLAIN_PORTS, CLUSTER_PORTS = (
    [base + node + int(os.environ.get("RINGKV_PORT_OFFSET") or 0) for node in (1, 2, 3)] for base in (7050, 62790, 63790, 64790))
# The end of the name of a system that runs the build of --other.
OTHER = "-other"
# After a start, leaderships move to their preferred nodes, which takes 3 s or more.
SETTLED_SECONDS = 4
ALWAYS = ("--appendonly", "yes", "--appendfsync", "always")


class System:
    """The base class of the systems."""

    name = ""
    # The guarantee for an acknowledged write.
    promise = ""
    # The number of servers that write each value to the disk.
    copies = 3
    driver = RedisBench.name
    # Systems that are up together have an address each, and stand still outside their turns.
    host, is_paired = "127.0.0.1", False

    def __init__(self, options, name=None):
        self.options, self.name = options, name or self.name
        self.directory = os.path.join(options.data, self.name)
        self.undo = contextlib.ExitStack()
        self.generator = None
        # The processes of the servers, by name.
        self.servers = {}
        # The cgroup of all servers, with --large.
        self.group = None
        # How many times the large data set was overwritten, and the failed requests that are in a row already.
        self.overwritten, self.errors = None, 0

    @property
    def memory(self):
        """Returns the bytes of memory for all servers, with --large."""
        return self.options.memory or self.options.server_memory * self.copies

    def supports(self, operation):
        return not operation.startswith("ycsb") if self.driver == RedisBench.name else operation not in UPDATES

    def __enter__(self):
        self.clear()
        os.makedirs(self.directory)
        self.undo.callback(self.clear)
        try:
            if getattr(self.options, "keys", None) and not self.options.uncapped:
                self.group = self.undo.enter_context(memory.new_group(self.name))
                self.group.limit(self.memory)
            self.start()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, failure, *_):
        if failure not in (None, KeyboardInterrupt):
            self.show_logs()
        # Only this ends a stopped child of a server.
        pairs.send(self.running(), signal.SIGKILL)
        self.undo.close()

    def running(self):
        """Returns the ids of the servers that have not ended. The id of one that has may belong to another process."""
        return [server.pid for server in self.servers.values() if server.poll() is None]

    @contextlib.contextmanager
    def turn(self):
        """Lets the servers run. Afterwards those of a pair use neither CPU nor disk."""
        pairs.send(self.running(), signal.SIGCONT)
        try:
            yield
            if len(self.running()) < len(self.servers):
                raise OSError(f"a server of {self.name} has ended; check its log")
        finally:
            if self.is_paired:
                pairs.send(self.running(), signal.SIGSTOP)
                os.sync()

    def doubts(self):
        """Returns warnings about changes of the system since its start."""
        return []

    def join_group(self):
        """Runs in a child, before the program starts, so that all of its memory counts."""
        if self.group:
            self.group.add(os.getpid())

    def spawn(self, name, words, **more):
        """Starts a server that ends with the context."""
        with open(f"{self.directory}/{name}.log", "wb") as log:
            process = subprocess.Popen(words, **{"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **more},
                                       preexec_fn=lambda: (end_with_parent(), self.join_group()))
        self.undo.enter_context(process)
        self.undo.callback(process.kill)
        self.servers[name] = process
        return process

    def clear(self):
        """Removes the data, even if it is from a run that was killed."""
        shutil.rmtree(self.directory, ignore_errors=True)

    def show_logs(self):
        """Prints the last lines of the logs, because the logs are removed with the data."""
        if self.group and self.group.kills():
            print(f"the kernel has killed a server of {self.name} at the limit of its memory", file=sys.stderr)
        for path in sorted(glob.glob(f"{self.directory}/*.log") + glob.glob(f"{self.directory}/*/log")):
            with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
                print(f"the end of {path}:\n{''.join(file.readlines()[-5:])}", file=sys.stderr)

    def start(self):
        """Starts the servers. Sets `generator`."""
        raise NotImplementedError

    def fill(self, load, seconds_max):
        """Writes the keys for a load of updates. This is not measured."""
        self.generator.fill(load, seconds_max)

    def program(self):
        """Returns the path of the server's program."""
        raise NotImplementedError

    def version(self):
        try:
            return re.search(r"\d+\.\d+(\.\d+)?( \(\w+\))?", run([self.program(), "--version"], 0))[0]
        except (SystemExit, ValueError, TypeError):
            return "unknown"


class Ringkv(System):
    name = "ringkv"
    driver = RingkvBench.name
    profile = "none"

    @property
    def promise(self):
        if "--consistency" in " ".join(getattr(self.options, "load", ())):
            return "as --consistency says"
        return ON_MAJORITY if self.copies > 1 else "synced on the only server"

    @property
    def copies(self):
        return 1 if getattr(self.options, "one_node", False) else 3

    @property
    def endpoints(self):
        return [f"{self.host}:{port}" for port in BINARY_PORTS[:self.copies]]

    def cluster(self, *words):
        run([CLUSTER_TOOL, *words, "--data", self.directory], START_SECONDS, variables={"RINGKV_BIN": self.program()})

    def command(self, *words):
        return [self.program(), *words, "--endpoints", ",".join(self.endpoints), "--profile", self.profile]

    def create(self):
        """Writes the configurations. Returns the settings to change in them."""
        self.cluster("configure", "--nodes", str(self.copies))
        return {}

    def start(self):
        if taken := check_free((self.host, port) for port in BINARY_PORTS):
            raise SystemExit(taken)
        settings = self.create() | (pairs.SETTINGS if self.is_paired else {})
        if self.options.memory:
            # A node's caches take a bit more than half of its share.
            share = self.options.memory // 3
            settings |= {"storage.cache_bytes": share // 3, "storage.write_buffer_bytes": share // 6,
                         "wal.cache_bytes": share // 16}
        for path in sorted(pathlib.Path(self.directory).glob("node-*/ringkv.toml")):
            path.write_text(with_settings(path.read_text("utf-8").replace("127.0.0.1:", f"{self.host}:"), settings), "utf-8")
            self.spawn(path.parent.name, [self.program(), "serve", "--config", path])
        until(f"the nodes of {self.program()}", START_SECONDS, self.leaders)
        self.cluster("settle")
        # Waits until leaderships have stopped moving.
        self.settled, deadline = None, time.monotonic() + START_SECONDS
        while self.doubts() and time.monotonic() < deadline:
            self.settled = self.leaders()
            time.sleep(SETTLED_SECONDS)
        self.generator = self.generate()

    def leaders(self):
        """Returns each shard with its leader, or nothing unless the whole cluster serves."""
        if len(self.running()) < len(self.servers):
            raise SystemExit(f"a node has ended; check that {self.program()} is a build of ringkv")
        done = subprocess.run(self.command("status"), capture_output=True, text=True, check=False)
        return [] if done.returncode else re.findall(r"(?m)^ *(\d+) +(\d+) +\d+ ", done.stdout) or ["unknown"]

    def doubts(self):
        moved = f"The leaders of {self.name} have moved, which can change its figures. Measure again."
        return [moved] if until(f"the status of {self.name}", START_SECONDS, self.leaders) != self.settled else []

    def program(self):
        return self.options.ringkv

    def generate(self):
        return RingkvBench(self.options.bench, ",".join(self.endpoints), self.directory, self.profile)


class RingkvTls(Ringkv):
    """RingKV with TLS, between the nodes and to the clients."""

    name = "ringkv-tls"
    host = "127.0.8.100"

    def create(self):
        self.profile = f"{self.directory}/admin"
        nodes = [f"--node={node}={address}" for node, address in enumerate(self.endpoints, 1)]
        run([self.program(), "init", "--out", self.directory, "--tls", "--no-sizing", *nodes], START_SECONDS)
        return {"node.data_dir": '"data"'}


class RingkvRedis(Ringkv):
    """RingKV, through its port for Redis Cluster clients."""

    name = "ringkv-redis"
    driver = RedisBench.name
    ports = CLUSTER_PORTS

    def generate(self):
        return RedisBench(self.options.bench, self.ports[:self.copies], self.directory, host=self.host)


class RingkvPlain(RingkvRedis):
    name = "ringkv-plain"
    ports = PLAIN_PORTS


class RingkvOneShard(RingkvRedis):
    name = "ringkv-one-shard"
    ports = ONE_SHARD_PORTS


class Etcd(System):
    name = "etcd"
    promise = ON_MAJORITY

    @property
    def driver(self):
        return EtcdLoad.name if self.options.keys else H2load.name

    def start(self):
        urls = [f"http://127.0.0.1:{port}" for port in free_ports(9)]
        clients, peers, admins = urls[:3], urls[3:6], urls[6:]
        members = ",".join(f"n{number}={peer}" for number, peer in enumerate(peers))
        for number, (client, peer, admin) in enumerate(zip(clients, peers, admins)):
            words = [self.options.etcd, "--name", f"n{number}", "--data-dir", f"{self.directory}/n{number}", "--log-level", "warn",
                     "--listen-client-urls", client, "--advertise-client-urls", client, "--listen-peer-urls", peer,
                     # etcd recommends separate ports for gRPC and HTTP.
                     "--listen-client-http-urls", admin,
                     "--initial-advertise-peer-urls", peer, "--initial-cluster", members,
                     # By default, etcd refuses writes after 2 GB, and a long run writes more.
                     "--quota-backend-bytes", "-1"]
            environment = dict(os.environ)
            if self.options.keys:
                # By default, etcd keeps all old values, and Go's heap grows without regard to a cgroup.
                words += ["--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1m"]
                environment["GOMEMLIMIT"] = str(self.memory // 3 * 3 // 4)
            self.spawn(f"n{number}", words, env=environment)
        # The other members would forward the requests to the leader.
        leader = until("etcd's election", START_SECONDS, lambda: self.leader(admins))
        url = clients[admins.index(leader)]
        self.generator = EtcdLoad(url.rpartition(":")[2]) if self.options.keys else H2load(url, leader, self.directory)

    def program(self):
        return self.options.etcd

    @staticmethod
    def leader(admins):
        """Returns the HTTP address of the leader, or None."""
        for admin in admins:
            request = urllib.request.Request(f"{admin}/v3/maintenance/status", data=b"{}")
            with urllib.request.urlopen(request, timeout=5) as reply:
                status = json.load(reply)
            if status.get("leader") == status["header"]["member_id"]:
                return admin
        return None


class Rocksdb(System):
    """One RocksDB, in the process of its load."""

    name = "rocksdb"
    promise = "synced on the only server"
    copies = 1
    driver = Baseline.name

    def start(self):
        # It bypasses the page cache, so its own caches get most of the memory.
        sizes = [self.memory * 2 // 3, self.memory // 6] if self.options.keys else []
        process = self.spawn("baseline", [self.options.baseline, f"{self.directory}/db", *map(str, sizes)],
                             stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self.generator = Baseline(process)

    def version(self):
        """Returns the version that the repository builds with."""
        with open(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "Cargo.lock"), encoding="utf-8") as lock:
            return re.search(r'name = "librocksdb-sys"\nversion = ".*\+(.*)"', lock.read())[1]


class Kvrocks(System):
    """One Kvrocks, which stores the data types of Redis in RocksDB."""

    name = "kvrocks"
    promise = "in the page cache of the only server"
    copies = 1
    sync = "no"

    def program(self):
        return self.options.kvrocks

    def start(self):
        self.serve(self.sync)

    def serve(self, sync):
        (port,) = free_ports(1)
        # Blob files spare values of 4 KiB the compactions. Old logs serve only replicas, and would fill the disk.
        settings = {"enable_blob_files": "yes", "wal_ttl_seconds": 0, "wal_size_limit_mb": 0, "write_options.sync": sync}
        if self.options.keys:
            # In MiB. The rest is for the write buffers and the page cache.
            settings["block_cache_size"] = self.memory * 2 // 5 >> 20
        words = [word for key, value in settings.items() for word in (f"--rocksdb.{key}", str(value))]
        self.server = self.spawn("kvrocks", [self.program(), "--bind", "127.0.0.1", "--port", str(port), "--dir", self.directory,
                                             "--log-dir", "stdout", *words])

        def answers():
            with Raw(("127.0.0.1", port)) as raw:
                return raw.call(b"PING").raw == b"+PONG\r\n"

        until("Kvrocks", START_SECONDS, answers)
        self.generator = RedisBench(self.options.bench, [port], self.directory)


class KvrocksSync(Kvrocks):
    name = "kvrocks-sync"
    promise = "synced on the only server"
    sync = "yes"

    def fill(self, load, seconds_max):
        """Writes without syncs, which takes half the time. Only a restart changes that setting."""
        self.restart("no")
        super().fill(load, seconds_max)
        self.restart(self.sync)

    def restart(self, sync):
        self.server.terminate()
        self.server.wait()
        self.serve(sync)


class RedisAlways(System):
    name = "redis-always"
    promise = "synced on the only server"
    copies = 1
    persistence = ALWAYS

    def program(self):
        return "redis-server"

    def server(self, *options):
        """Starts a server in its own directory."""
        directory = f"{self.directory}/{len(self.servers)}"
        os.mkdir(directory)
        server = self.undo.enter_context(Redis(*options, folder=directory, program=self.program()))
        self.servers[directory] = server.process
        return server

    def start(self):
        self.generator = RedisBench(self.options.bench, [self.server(*self.persistence).port], self.directory)


class RedisMemory(RedisAlways):
    name = "redis-memory"
    promise = "in memory on the only server"
    copies = 0
    persistence = ()


class ValkeyAlways(RedisAlways):
    name = "valkey-always"

    def program(self):
        return self.options.valkey


class Valkey(ValkeyAlways):
    name = "valkey"
    promise = ON_MAJORITY
    copies = 3

    def start(self):
        primary = self.server(*ALWAYS, "--repl-diskless-sync-delay", "0")
        for _ in range(2):
            self.server(*ALWAYS, "--replicaof", f"127.0.0.1 {primary.port}")

        def synced():
            with Raw(primary.address) as raw:
                raw.call(b"SET", b"key", b"")
                return raw.call(b"WAITAOF", b"1", b"2", b"2000").raw == b"*2\r\n:1\r\n:2\r\n"

        until("the replicas of Valkey", START_SECONDS, synced)
        self.generator = RedisBench(self.options.bench, [primary.port], self.directory, waitaof=True)


class Disk(System):
    """The disk alone, without a server."""

    name = "fio"
    promise = "synced"
    copies = 1
    driver = Fio.name

    def program(self):
        return "fio"

    def start(self):
        self.generator = Fio(self.directory)


SYSTEMS = {system.name: system for system in (Disk, Ringkv, RingkvTls, RingkvRedis, RingkvPlain, RingkvOneShard, Rocksdb, Etcd,
                                              Kvrocks, KvrocksSync, Valkey, ValkeyAlways, RedisAlways, RedisMemory)}


def new_system(name, options):
    """Returns the system of this name, not yet started."""
    if name.endswith(OTHER):
        options = copy.copy(options)
        options.ringkv = options.other
    return SYSTEMS[name.removesuffix(OTHER)](options, name)


@contextlib.contextmanager
def started(systems):
    """Starts the systems one after the other. If there are several, each stands still until its `turn`."""
    with contextlib.ExitStack() as stack:
        for place, system in enumerate(systems):
            if len(systems) > 1:
                system.host, system.is_paired = f"127.0.8.{101 + place}", True
            # The end of the first turn stops the servers.
            with system.turn():
                stack.enter_context(system)
        yield
