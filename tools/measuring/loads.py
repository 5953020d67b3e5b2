"""Runs the load generators of tools/compare.

All loops are closed: each of `clients` connections keeps `pipeline` requests in flight. If a generator fails, SystemExit
contains the message. ringkv-bench counts failed requests and goes on; the other generators fail.
"""

import base64
import contextlib
import csv
import dataclasses
import json
import os
import re
import resource
import struct
import subprocess
import sys
import time
import urllib.request

from measuring.etcd_load import protobuf_field
from measuring.cluster import PROGRESS
from measuring.etcd_transfers import Bank
from measuring.chart import LOADS
from verify.redis.reference import until

# Time for a generator to connect, and to wait for its last answers.
GRACE_SECONDS = 30
# The only key in etcd.
ETCD_KEY = b"key:000000000000"
# Redis commands that read their key. Each has a data set of its own, with UPDATE_BYTES in a key: ten fields or members, or a
# string next to a counter.
UPDATES = ("hset", "zadd", "incr")
UPDATE_BYTES = 1000
BULLMQ = os.path.join(os.path.dirname(__file__), "bullmq_load.js")
REDIS_BENCHMARK = "redis-benchmark"
# The limit for writing the large data set.
LOAD_SECONDS_MAX = 1800


@dataclasses.dataclass(frozen=True)
class Load:
    """One load: the operation, the size of the values, and the number of requests in flight.

    The operation is "write" or "read". The large data set also has "load", which writes each key once, "mixed", "ycsb-a"
    to "ycsb-c", and UPDATES. "load-hset" and so on write the keys for those.
    """

    operation: str
    value_bytes: int
    clients: int
    pipeline: int
    # The number of keys of the large data set; None for the small one.
    large_keys: int | None = None
    # The arguments of ringkv-bench, from the user or a table. They decide on the operation, the keys and the values.
    words: tuple = ()

    @property
    def in_flight(self):
        return self.clients * self.pipeline

    @property
    def fills(self):
        return self.operation.startswith("load")

    @property
    def keys(self):
        """Returns the number of keys. Reads of the small data set use few, so that all systems have the values in memory."""
        if self.large_keys:
            return self.large_keys
        most, bytes_max = (100_000, 400_000_000) if self.operation == "write" else (5_000, 32_000_000)
        return min(most, max(1, bytes_max // self.value_bytes))

    def __str__(self):
        return f"{title(self.operation, self.value_bytes, self.large_keys)}, {self.clients} x {self.pipeline} in flight"


def title(operation, value_bytes, large_keys):
    if operation not in LOADS:
        return operation
    what = LOADS[operation] if large_keys else f"{operation}s"
    return f"{what}, {large_keys:,} keys of {value_bytes:,} bytes" if large_keys else f"{what} of {value_bytes:,} bytes"


@dataclasses.dataclass(frozen=True)
class Measured:
    """Results: successful requests, their rate, latencies if they are known, and the generator's CPU time per request."""

    requests: int
    qps: float
    p50_us: float | None
    p99_us: float | None
    cpu_us: float


def cpu_seconds():
    """Returns the CPU time of all load generators that have ended."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def run(words, seconds, report=None, variables=()):
    """Runs a load generator that should take `seconds`, and returns its output. If it writes `report`, it has not failed."""
    try:
        done = subprocess.run(words, capture_output=True, text=True, timeout=seconds * 4 + GRACE_SECONDS, check=False,
                              env=os.environ | dict(variables))
    except subprocess.TimeoutExpired as error:
        raise SystemExit(f"the load generator was killed after {error.timeout:.0f} s: {' '.join(words)}") from None
    except OSError as error:
        raise SystemExit(f"cannot run {words[0]} ({error.strerror}); install it with tools/setup") from None
    if done.returncode and not (report and os.path.exists(report)):
        raise SystemExit(f"the load generator failed: {' '.join(words)}\n{(done.stdout + done.stderr)[-2000:].strip()}")
    return done.stdout


class Generator:
    """The base class of the load generators."""

    name = ""
    # The size of the values that `fill` has written, until a load writes others.
    filled = None
    # The failed requests of all runs so far.
    errors = 0
    # The columns of the last run that only the generator knows.
    shape = {}

    def prepare(self, load):
        """Writes the keys that a load reads. The large data set is written by its first load."""
        if load.large_keys:
            return
        if load.operation == "read" and self.filled != load.value_bytes:
            self.fill(load)
        self.filled = load.value_bytes if load.operation == "read" else None

    def fill(self, load):
        """Writes every key of the load."""
        raise NotImplementedError

    def measure(self, load, seconds):
        """Sends requests for `seconds`. Returns `Measured`."""
        raise NotImplementedError


class RingkvBench(Generator):
    """ringkv-bench, through RingKV's binary protocol."""

    name = "ringkv-bench"
    # Additions to the environment.
    variables = ()
    # The arguments that connect redis-benchmark to the same cluster.
    plain_port = ()

    def __init__(self, program, endpoints, directory, profile="none"):
        self.profile = profile
        self.program, self.endpoints, self.report = program, endpoints, os.path.join(directory, "bench.json")

    def prepare(self, load):
        if not load.words:
            super().prepare(load)
        elif self.filled != load and load.words[0] not in ("write", REDIS_BENCHMARK):
            # However few requests the load has in flight, filling takes many.
            many = dataclasses.replace(load, pipeline=max(load.pipeline, 128 // load.clients))
            run(self.words(load.operation, many, 0.1), LOAD_SECONDS_MAX, variables=self.variables)
            self.filled = load

    def fill(self, load):
        run(self.words(load.operation, load, 0.1), 0.1)

    def measure(self, load, seconds):
        if REDIS_BENCHMARK in load.words:
            return self.redis_benchmark(load)
        if load.fills:
            self.write_all(load, seconds)
            return self.results()
        return self.run(load, seconds, *["--no-load"] * ("write" not in (load.operation, *load.words[:1])))

    def run(self, load, seconds, *more):
        with contextlib.suppress(FileNotFoundError):
            os.remove(self.report)
        run(self.words(load.operation, load, seconds, *more), seconds, self.report, self.variables)
        return self.results()

    def redis_benchmark(self, load):
        """Runs for a number of requests, not for a time."""
        requests, cpu = int(load.words[load.words.index("-n") + 1]), cpu_seconds()
        words = [REDIS_BENCHMARK, *self.plain_port, *load.words[1:], "-c", str(load.clients), "-P", str(load.pipeline), "--csv"]
        *_, row = csv.DictReader(line for line in run(words, GRACE_SECONDS).splitlines() if line.startswith('"'))
        self.shape = {"value_size": 3}
        return Measured(requests, float(row["rps"]), float(row["p50_latency_ms"]) * 1000, float(row["p99_latency_ms"]) * 1000,
                        (cpu_seconds() - cpu) / requests * 1e6)

    def results(self):
        with open(self.report, encoding="utf-8") as file:
            report = json.load(file)
        self.errors += report["errors"]
        for kind, example in report["error_examples"].items():
            print(f"requests have failed: {kind}: {example}", file=sys.stderr)
        latency, self.shape = report["latency_us"], {"value_size": report["workload"]["value_size"]}
        return Measured(report["requests"] - report["errors"], report["qps"], latency["p50"], latency["p99"],
                        report["generator"]["cpu_us_per_request"])

    def write_all(self, load, seconds):
        """Writes the keys in order, and stops after the second in which the last one was written."""
        words = self.words("write", load, seconds, "--distribution", "sequential", "--progress")
        written, line = 0, ""
        with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                for line in process.stdout:
                    if written < load.keys and (second := PROGRESS.match(line)):
                        written += int(second[1])
                        if written >= load.keys:
                            process.terminate()
                process.wait()
            finally:
                process.kill()
        if process.returncode or written < load.keys:
            raise SystemExit(f"the load generator failed after {written:,} keys: {' '.join(words)}\n{line.strip()}")

    def command(self, operation):
        return operation.split("-")

    def words(self, operation, load, seconds, *more):
        chosen = load.words or [*self.command(operation), "--value-size", str(load.value_bytes), "--keys", str(load.keys)]
        return [self.program, *chosen, "--endpoints", self.endpoints, "--profile", self.profile, "--clients", str(load.clients),
                "--pipeline", str(load.pipeline), "--seconds", str(seconds), "--warmup", "0", "--json", self.report,
                *(word for word in more if word not in load.words)]


class RedisBench(RingkvBench):
    """ringkv-bench, through the Redis protocol. `ports` has one port of each server that takes commands."""

    name = "ringkv-bench redis"
    LOADS = {"load": "set", "write": "set", "read": "get", "mixed": "get-set"}
    READS = frozenset({"get", "mget", "hgetall", "zrevrange"})

    def __init__(self, program, ports, directory, waitaof=False, host="127.0.0.1"):
        super().__init__(program, ",".join(f"{host}:{port}" for port in ports), directory)
        self.waitaof = waitaof

    def command(self, operation):
        return ["redis", self.LOADS.get(operation, operation.removeprefix("load-"))]

    def words(self, operation, load, seconds, *more):
        words = super().words(operation, load, seconds, *more)
        return ["node", BULLMQ, *words[1:]] if load.words[1:] == ("bullmq",) else words

    def fill(self, load, seconds=GRACE_SECONDS):
        # However few requests the load has in flight, filling takes many.
        load = max(load, dataclasses.replace(load, clients=8, pipeline=16), key=lambda load: load.in_flight)
        run(self.words(load.operation, load, seconds, "--load-only"), seconds)

    def measure(self, load, seconds):
        if not load.fills:
            writes = self.READS.isdisjoint(load.words) if load.words else load.operation == "write"
            return self.run(load, seconds, "--no-load", *["--waitaof"] * (self.waitaof and writes))
        begun, cpu = time.monotonic(), cpu_seconds()
        self.fill(load, seconds)
        return Measured(load.keys, load.keys / (time.monotonic() - begun), None, None, (cpu_seconds() - cpu) / load.keys * 1e6)


class H2load(Generator):
    """h2load from nghttp2, as a gRPC client of etcd. It repeats one request, so all requests have the same key."""

    name = "h2load"

    def __init__(self, url, admin_url, directory):
        self.url, self.admin_url, self.directory = url, admin_url, directory

    def prepare(self, load):
        """Writes the key. This also waits for requests that the previous measurement has left behind."""
        until("a write to etcd", GRACE_SECONDS, lambda: self.put(os.urandom(load.value_bytes)))

    def put(self, value):
        """Writes the key through the HTTP port."""
        body = {"key": base64.b64encode(ETCD_KEY).decode(), "value": base64.b64encode(value).decode()}
        with urllib.request.urlopen(f"{self.admin_url}/v3/kv/put", data=json.dumps(body).encode(), timeout=GRACE_SECONDS):
            return True

    def measure(self, load, seconds):
        message, method = protobuf_field(1, ETCD_KEY), "Range"
        if load.operation == "write":
            message, method = message + protobuf_field(2, os.urandom(load.value_bytes)), "Put"
        body, latency_file = os.path.join(self.directory, "request"), os.path.join(self.directory, "latencies")
        with open(body, "wb") as file:
            file.write(b"\0" + struct.pack(">I", len(message)) + message)
        # h2load appends to the file.
        open(latency_file, "wb").close()
        errors, cpu = self.errors(method), cpu_seconds()
        run(["h2load", "-c", str(load.clients), "-m", str(load.pipeline), "-D", f"{seconds * 1000:.0f}ms", "-d", body,
             "-H", "content-type: application/grpc", "-H", "te: trailers", "--log-file", latency_file,
             f"{self.url}/etcdserverpb.KV/{method}"], seconds)
        with open(latency_file, encoding="ascii") as file:
            latencies = sorted(int(line.rsplit("\t", 1)[1]) for line in file)
        count = len(latencies)
        if self.errors(method) != errors:
            raise SystemExit(f"etcd answered requests with errors: {self.errors(method)}; check its log")
        if not count:
            return Measured(0, 0, 0, 0, 0)
        cpu_us = (cpu_seconds() - cpu) / count * 1e6
        return Measured(count, count / seconds, latencies[count // 2], latencies[count * 99 // 100], cpu_us)

    def errors(self, method):
        """Returns the number of answers for each error code. The HTTP status does not show errors of gRPC."""
        with urllib.request.urlopen(f"{self.admin_url}/metrics", timeout=GRACE_SECONDS) as metrics:
            text = metrics.read().decode()
        counters = re.findall(rf'^grpc_server_handled_total{{grpc_code="(\w+)",grpc_method="{method}".*}} (\S+)$', text, re.M)
        # At the end, h2load cancels the requests in flight.
        return {code: float(count) for code, count in counters if code not in ("OK", "Canceled") and float(count)}


class EtcdLoad(Generator):
    """tools/measuring/etcd_load.py, for the large data set."""

    name = "etcd_load.py"

    def __init__(self, port):
        self.port = port

    def measure(self, load, seconds):
        words = [sys.executable, "-m", "measuring.etcd_load", str(self.port), load.operation, "--clients", str(load.clients),
                 "--pipeline", str(load.pipeline), "--value-size", str(load.value_bytes), "--keys", str(load.keys),
                 "--seconds", str(seconds)]
        return Measured(**json.loads(run(words, seconds)))


class EtcdTransfers(Generator):
    """The load `redis transfer` for etcd. It runs in this process."""

    name = "etcd_transfers.py"
    bank = None

    def __init__(self, port):
        self.port = port

    def prepare(self, load):
        if not self.bank:
            self.bank = Bank(self.port, int(load.words[-1]), load.clients)
            self.bank.fill()

    def measure(self, load, seconds):
        begun, cpu = time.perf_counter(), time.process_time()
        latencies = sorted(self.bank.transfer(seconds))
        count, self.errors = len(latencies), self.bank.errors
        return Measured(count, count / (time.perf_counter() - begun), latencies[count // 2] * 1e6,
                        latencies[count * 99 // 100] * 1e6, (time.process_time() - cpu) / count * 1e6)


class Baseline(Generator):
    """The threads of the example rocksdb_baseline. Their CPU time counts as that of the server."""

    name = "a thread per request"

    def __init__(self, process):
        self.process = process

    def fill(self, load):
        self.measure(dataclasses.replace(load, operation="load", large_keys=load.keys, clients=8, pipeline=16), GRACE_SECONDS)

    def measure(self, load, seconds):
        self.process.stdin.write(f"{load.operation} {load.keys} {load.value_bytes} {load.in_flight} {seconds}\n".encode())
        answer = self.process.stdout.readline()
        if not answer.startswith(b"{"):
            raise OSError(f"rocksdb_baseline has answered {answer!r}; check its log, and RINGKV_BASELINE_BIN")
        return Measured(**json.loads(answer), cpu_us=0)


class Fio(Generator):
    """fio, which overwrites a file with synced writes, as the log of a server does."""

    name = "fio"

    def __init__(self, directory):
        self.file = os.path.join(directory, "fio")
        self.common = ["fio", f"--filename={self.file}", "--size=512M", "--direct=1", "--thread", "--output-format=json"]

    def prepare(self, load):
        if not os.path.exists(self.file):
            run([*self.common, "--name=fill", "--rw=write", "--bs=1M", "--end_fsync=1"], GRACE_SECONDS)

    def measure(self, load, seconds):
        cpu = cpu_seconds()
        output = run([*self.common, "--name=append", "--rw=write", "--ioengine=io_uring", "--sync=dsync",
                      f"--bs={load.value_bytes}", f"--iodepth={load.in_flight}", "--time_based",
                      f"--runtime={seconds * 1000:.0f}ms"], seconds)
        write = json.loads(output[output.index("{"):])["jobs"][0]["write"]
        percentile = write["clat_ns"]["percentile"]
        return Measured(write["total_ios"], write["iops"], percentile["50.000000"] / 1000, percentile["99.000000"] / 1000,
                        (cpu_seconds() - cpu) / write["total_ios"] * 1e6)
