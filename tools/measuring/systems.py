"""Starts and stops the systems that tools/compare measures, and connects each with its load generator.

Each system is a context manager. Inside the context it serves on loopback. On exit, its processes end and its data is
removed.
"""

import contextlib
import copy
import glob
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request

from measuring.loads import UPDATES, Baseline, EtcdLoad, EtcdTransfers, Fio, H2load, RedisBench, RingkvBench, run
from measuring.cluster import ROOT, Nodes, Setup
from measuring import memory, pairs
from verify.redis.reference import START_SECONDS, Raw, Redis, answers_ping, end_with_parent, free_ports, until

ON_MAJORITY = "synced on 2 of 3 servers"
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
        """Returns warnings about changes of the system since its start. Raises SystemExit if its data are wrong."""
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
    tls = False

    @property
    def promise(self):
        if "--consistency" in " ".join(getattr(self.options, "load", ())):
            return "as --consistency says"
        return ON_MAJORITY if self.copies > 1 else "synced on the only server"

    @property
    def copies(self):
        return 1 if getattr(self.options, "one_node", False) else 3

    def start(self):
        settings = dict(pairs.SETTINGS if self.is_paired else {})
        if self.options.memory:
            # A node's caches take a bit more than half of its share.
            share = self.options.memory // 3
            settings |= {"storage.cache_bytes": share // 3, "storage.write_buffer_bytes": share // 6,
                         "wal.cache_bytes": share // 16}
        setup = Setup(nodes=self.copies, host=self.host, settings=settings, tls=self.tls)
        self.cluster = Nodes(self.program(), self.directory, self.directory, setup)
        self.cluster.groups = [self.group] * self.copies if self.group else []
        self.undo.callback(self.cluster.kill)
        self.cluster.launch()
        self.servers = dict(enumerate(self.cluster.nodes))
        self.cluster.tool("settle")
        self.settled = self.cluster.await_leaders(SETTLED_SECONDS)
        self.generator = self.generate()

    def doubts(self):
        moved = f"The leaders of {self.name} have moved, which can change its figures. Measure again."
        return [moved] if until(f"the status of {self.name}", START_SECONDS, self.cluster.leaders) != self.settled else []

    def program(self):
        return self.options.ringkv

    def generate(self):
        bench = RingkvBench(self.options.bench, self.cluster.endpoints, self.directory, self.cluster.profile)
        bench.plain_port = ["-h", self.host, "-p", str(self.cluster.address(1, "resp")[1])]
        return bench


class RingkvTls(Ringkv):
    """RingKV with TLS, between the nodes and to the clients."""

    name = "ringkv-tls"
    host = "127.0.8.100"
    tls = True


class RingkvUsers(RingkvTls):
    """The same with a user that has a key pattern and only some commands, so that every request is checked."""

    name = "ringkv-users"

    def generate(self):
        bench = super().generate()
        password = run(self.cluster.command("user", "add", "bench", "--can", "read,write", "--keys", "[a-z]*"), 0).strip()
        bench.variables = {"RINGKV_USER": "bench", "RINGKV_PASSWORD": password}
        bench.plain_port += ["--tls", "--cacert", f"{self.directory}/ca.pem", "--user", "bench", "-a", password]
        return bench


class RingkvRedis(Ringkv):
    """RingKV, through its port for Redis Cluster clients."""

    name = "ringkv-redis"
    driver = RedisBench.name
    port = "resp_cluster"

    def generate(self):
        ports = [self.cluster.address(node, self.port)[1] for node in self.cluster.ids]
        return RedisBench(self.options.bench, ports, self.directory, host=self.host)


class RingkvPlain(RingkvRedis):
    name = "ringkv-plain"
    port = "resp"


class RingkvOneShard(RingkvRedis):
    name = "ringkv-one-shard"
    port = "resp_one_shard"


class Etcd(System):
    name = "etcd"
    promise = ON_MAJORITY

    @property
    def driver(self):
        return EtcdTransfers.name if self.options.table else EtcdLoad.name if self.options.keys else H2load.name

    def supports(self, operation):
        return operation == "redis transfer" if self.options.table else super().supports(operation)

    def doubts(self):
        if self.options.table and self.generator.bank:
            self.generator.bank.check_sum()
        return []

    def launch(self, options_of, variables, urls=None):
        """Starts three members, each with the options for its number. Returns their addresses for clients."""
        urls = urls or [f"http://127.0.0.1:{port}" for port in free_ports(6)]
        clients, peers = urls[:3], urls[3:6]
        members = ",".join(f"n{number}={peer}" for number, peer in enumerate(peers))
        for number, (client, peer) in enumerate(zip(clients, peers)):
            self.spawn(f"n{number}", [self.program(), "--name", f"n{number}", "--data-dir", f"{self.directory}/n{number}",
                                      "--listen-client-urls", client, "--advertise-client-urls", client,
                                      "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                                      "--initial-cluster", members, *options_of(number)], env=os.environ | variables)
        return clients

    def start(self):
        urls = [f"http://127.0.0.1:{port}" for port in free_ports(9)]
        # By default, etcd refuses writes after 2 GB, and a long run writes more.
        words, variables, admins = ["--log-level", "warn", "--quota-backend-bytes", "-1"], {}, urls[6:]
        if self.options.keys:
            # By default, etcd keeps all old values, and Go's heap grows without regard to a cgroup.
            words += ["--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1m"]
            variables["GOMEMLIMIT"] = str(self.memory // 3 * 3 // 4)
        # etcd recommends separate ports for gRPC and HTTP.
        clients = self.launch(lambda number: [*words, "--listen-client-http-urls", admins[number]], variables, urls)
        # The other members would forward the requests to the leader.
        leader = until("etcd's election", START_SECONDS, lambda: self.leader(admins))
        url = clients[admins.index(leader)]
        port = int(url.rpartition(":")[2])
        self.generator = (EtcdTransfers(port) if self.options.table else EtcdLoad(port) if self.options.keys
                          else H2load(url, leader, self.directory))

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
        return re.search(r'name = "librocksdb-sys"\nversion = ".*\+(.*)"', (ROOT / "Cargo.lock").read_text("utf-8"))[1]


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
        until("Kvrocks", START_SECONDS, lambda: answers_ping(("127.0.0.1", port)))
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


SYSTEMS = {system.name: system for system in (Disk, Ringkv, RingkvTls, RingkvUsers, RingkvRedis, RingkvPlain, RingkvOneShard,
                                              Rocksdb, Etcd, Kvrocks, KvrocksSync, Valkey, ValkeyAlways, RedisAlways,
                                              RedisMemory)}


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
