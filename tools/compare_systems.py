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
import subprocess
import sys
import time
import urllib.request

from compare_loads import UPDATES, Baseline, EtcdLoad, Fio, H2load, RedisBench, RingkvBench, run
from large_data_cluster import with_settings
from measuring import memory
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

    def __init__(self, options):
        self.options = options
        self.directory = os.path.join(options.data, self.name)
        self.undo = contextlib.ExitStack()
        self.generator = None
        # {name: pid} of the servers.
        self.processes = {}
        # The cgroup of all servers, with --large.
        self.group = None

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
        self.undo.close()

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
        self.processes[name] = process.pid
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
        """Starts the servers. Sets `generator` and `processes`."""
        raise NotImplementedError

    def fill(self, load, seconds_max):
        """Writes the keys for a load of updates. This is not measured."""
        self.generator.fill(load, seconds_max)

    def program(self):
        """Returns the path of the server's program."""
        raise NotImplementedError

    def version(self):
        try:
            return re.search(r"\d+\.\d+(\.\d+)?", run([self.program(), "--version"], 0))[0]
        except (SystemExit, ValueError, TypeError):
            return "unknown"


class Ringkv(System):
    name = "ringkv"
    promise = ON_MAJORITY
    driver = RingkvBench.name

    def cluster(self, *words):
        """Runs tools/cluster, and returns its output."""
        environment = {**os.environ, "RINGKV_CLUSTER_DIR": self.directory, "RINGKV_BIN": self.program()}
        done = subprocess.run([self.options.cluster, *words], env=environment, stdout=subprocess.PIPE, text=True, check=False,
                              preexec_fn=self.join_group)
        if done.returncode:
            raise SystemExit(f"tools/cluster {words[0]} failed; see above")
        return done.stdout.strip()

    def pids(self):
        pids = {}
        for path in glob.glob(f"{self.directory}/node-*/pid"):
            with open(path, encoding="ascii") as file:
                pids[path.split("/")[-2]] = int(file.read().split()[0])
        return pids

    def clear(self):
        if self.pids():
            self.cluster("stop")
        super().clear()

    def configure(self, settings):
        """Changes the configurations. With --memory, a node's caches take a bit more than half of its share."""
        if self.options.memory:
            share = self.options.memory // 3
            settings = {"storage.cache_bytes": share // 3, "storage.write_buffer_bytes": share // 6,
                        "wal.cache_bytes": share // 16, **settings}
        for path in pathlib.Path(self.directory).glob("node-*/ringkv.toml"):
            path.write_text(with_settings(path.read_text(encoding="utf-8"), settings), encoding="utf-8")

    def start(self):
        self.cluster("configure", "--nodes", "3")
        self.configure({})
        # A cgroup can be removed only after its processes have ended.
        self.undo.callback(self.clear)
        self.cluster("start")
        self.processes = self.pids()
        self.cluster("settle")
        self.settle()
        self.generate(self.cluster("endpoints"))

    def settle(self):
        """Waits until leaderships have stopped moving."""
        leaders, since = None, time.monotonic()
        deadline = since + START_SECONDS
        while time.monotonic() < min(deadline, since + SETTLED_SECONDS):
            with Raw(("127.0.0.1", CLUSTER_PORTS[0])) as raw:
                now = raw.call(b"CLUSTER", b"SLOTS").raw
            if now != leaders:
                leaders, since = now, time.monotonic()
            time.sleep(0.1)

    def program(self):
        return self.options.ringkv

    def generate(self, endpoints):
        self.generator = RingkvBench(self.options.bench, endpoints, self.directory)


class RingkvTls(Ringkv):
    """RingKV with TLS, between the nodes and to the clients."""

    name = "ringkv-tls"

    def start(self):
        endpoints = [f"127.0.8.100:{port}" for port in BINARY_PORTS]
        profile = f"{self.directory}/admin"
        nodes = [f"--node={node}={address}" for node, address in enumerate(endpoints, 1)]
        run([self.program(), "init", "--out", self.directory, "--tls", "--no-sizing", *nodes], START_SECONDS)
        self.configure({"node.data_dir": '"data"'})
        for node in (1, 2, 3):
            self.spawn(f"node-{node}", [self.program(), "serve", "--config", f"{self.directory}/node-{node}/ringkv.toml"])
        status = [self.program(), "status", "--profile", profile]
        until("the nodes with TLS", START_SECONDS, lambda: subprocess.run(status, capture_output=True, check=False).returncode == 0)
        self.cluster("settle")
        time.sleep(SETTLED_SECONDS)
        self.generator = RingkvBench(self.options.bench, ",".join(endpoints), self.directory, profile)


class RingkvRedis(Ringkv):
    """RingKV, through its port for Redis Cluster clients."""

    name = "ringkv-redis"
    driver = RedisBench.name
    ports = CLUSTER_PORTS

    def generate(self, endpoints):
        self.generator = RedisBench(self.options.bench, self.ports, self.directory)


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
        directory = f"{self.directory}/{len(self.processes)}"
        os.mkdir(directory)
        server = self.undo.enter_context(Redis(*options, folder=directory, program=self.program()))
        self.processes[str(len(self.processes))] = server.process.pid
        return server

    def start(self):
        self.generator = RedisBench(self.options.bench, [self.server(*self.persistence).port], self.directory)


class RedisMemory(RedisAlways):
    name = "redis-memory"
    promise = "in memory on the only server"
    copies = 0
    persistence = ()


class Valkey(RedisAlways):
    name = "valkey"
    promise = ON_MAJORITY
    copies = 3

    def program(self):
        return self.options.valkey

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
                                              Kvrocks, KvrocksSync, Valkey, RedisAlways, RedisMemory)}


def new_system(name, options):
    """Returns the system of this name, not yet started."""
    if name.endswith(OTHER):
        options = copy.copy(options)
        options.ringkv = options.other
    system = SYSTEMS[name.removesuffix(OTHER)](options)
    system.name = name
    return system
