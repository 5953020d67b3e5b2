"""Runs the programs of applications/ on the Redis port; called by tools/verify/redis-libraries.

An application is a producer and its workers. Each is a process that gets the address of its node in REDIS_URL. The producer
checks the results, and ends with 0 if they are right; the workers are killed afterwards.

With --control-pipe, this program prints `kill I...`, `restart I...`, `silence I` and `revive I`, and waits for the line `done`.
A silent node answers nothing, but closes no connection. Nodes are numbered from 1.
"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from verify.redis.control import Address, act, addresses
from verify.redis.reference import Raw, Redis, ask, end_with_parent, until

FOLDER = pathlib.Path(__file__).resolve().parent / "applications"
APPLICATION_SECONDS = 120
# Limit on the time in which the queue makes no progress.
PATIENCE_SECONDS = 60
OUTPUT_BYTES_SHOWN = 4000
JOB_REPORTS = (b"enqueued ", b"done ")


@dataclass(frozen=True)
class Application:
    """The commands of the producer and of the workers; `python` is the interpreter of this program."""

    producer: str
    workers: str


APPLICATIONS = {
    "redis-py": Application("python with_redis_py.py", "python with_redis_py.py work"),
    "python-redis-lock": Application("python with_redis_lock.py", "python with_redis_lock.py work"),
    "limits": Application("python with_limits.py", "python with_limits.py work"),
    "celery": Application("python with_celery.py", "python -m celery --app with_celery worker --concurrency 2 --task-events"),
    "rq": Application("python with_rq.py", "python -m rq.cli worker --with-scheduler --url {url}"),
    "dramatiq": Application("python with_dramatiq.py", "python -m dramatiq with_dramatiq --processes 1 --threads 4"),
    "huey": Application("python with_huey.py", "python -m huey.bin.huey_consumer with_huey.huey --workers 2"),
    "taskiq": Application("python with_taskiq.py", "python -m taskiq worker with_taskiq:broker --workers 1"),
    "channels": Application("python with_channels.py", "python with_channels.py work"),
    "sidekiq": Application("ruby with_sidekiq.rb", "sidekiq --require ./with_sidekiq.rb --concurrency 4"),
    "redlock": Application("node with_redlock.js", "node with_redlock.js work"),
    "rate-limiter-flexible": Application("node with_rate_limiter.js", "node with_rate_limiter.js work"),
    "bullmq": Application("node with_bullmq.js", "node with_bullmq.js work"),
    "bull": Application("node with_bull.js", "node with_bull.js work"),
    "socket.io": Application("node with_socket_io.js", "node with_socket_io.js work"),
}

# The clients of Sentinel, by the list that each writes.
SENTINEL_WRITERS = {
    "redis-py": "python with_sentinel.py",
    "ioredis": "node with_sentinel.js",
    "detector": "node with_sentinel.js detector",
    "queue:kept": "ruby with_sentinel.rb",
}
# Number of jobs that each of them must report while a node is dead.
SENTINEL_STEP = 20


class Failure(Exception):
    """An application got a wrong result, or none."""


def say(text: str) -> None:
    print(f"redis-libraries: {text}", file=sys.stderr, flush=True)


class Process:
    """A program with all its children. Its output goes to a file."""

    def __init__(self, command: str, address: Address, database: int, log: pathlib.Path) -> None:
        url = f"redis://{address[0]}:{address[1]}/{database}"
        words = [sys.executable if word == "python" else word for word in command.format(url=url).split()]
        self.command, self.log = command.format(url=url), log
        self.read_bytes = 0
        self.reported: list[int] = []
        with log.open("wb") as output:
            try:
                self.child = subprocess.Popen(
                    words, cwd=FOLDER, env={**os.environ, "REDIS_URL": url}, stdin=subprocess.PIPE, stdout=output, stderr=output,
                    start_new_session=True, preexec_fn=end_with_parent)
            except FileNotFoundError:
                raise Failure(f"{words[0]} is missing; install it with tools/setup") from None

    def tell(self, line: str) -> None:
        assert self.child.stdin
        self.child.stdin.write(line.encode() + b"\n")
        self.child.stdin.flush()

    def jobs(self) -> list[int]:
        """Returns the numbers of the jobs that the program has reported so far."""
        with self.log.open("rb") as output:
            output.seek(self.read_bytes)
            lines = [line for line in output.read().splitlines(keepends=True) if line.endswith(b"\n")]
        self.read_bytes += sum(map(len, lines))
        self.reported += [int(line.split()[1]) for line in lines if line.startswith(JOB_REPORTS)]
        return self.reported

    def count(self) -> int:
        return len(self.jobs())

    def last_output(self) -> str:
        lines = self.log.read_bytes().splitlines()
        text = b"\n".join(line for line in lines if not line.startswith(JOB_REPORTS)).decode(errors="replace")
        return f"--- {self.command}\n{text[-OUTPUT_BYTES_SHOWN:]}"

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()


@contextlib.contextmanager
def running(database: int, *programs: tuple[str, Address]) -> Iterator[list[Process]]:
    """Starts programs on an empty database, and kills them at the end. Adds their output to a failure."""
    with Raw(programs[0][1]) as raw:
        for command in ((b"SELECT", b"%d" % database), (b"FLUSHDB",)):
            if (reply := raw.call(*command)).is_error:
                raise Failure(f"cannot empty database {database}: {reply}")
    processes: list[Process] = []
    with tempfile.TemporaryDirectory(prefix="redis-libraries-") as logs:
        try:
            for number, (program, address) in enumerate(programs):
                processes.append(Process(program, address, database, pathlib.Path(logs, str(number))))
            yield processes
        except Failure as failure:
            raise Failure("\n".join([str(failure), *(process.last_output() for process in processes)])) from None
        finally:
            for process in processes:
                process.kill()


def need_running(processes: list[Process]) -> None:
    for process in processes:
        if process.child.poll() is not None:
            raise Failure(f"`{process.command}` has ended with {process.child.returncode}")


def wait_for_success(producer: Process, workers: list[Process]) -> None:
    deadline = time.monotonic() + APPLICATION_SECONDS
    while producer.child.poll() is None:
        need_running(workers)
        if time.monotonic() > deadline:
            raise Failure(f"no result after {APPLICATION_SECONDS} s")
        time.sleep(0.05)
    if producer.child.returncode:
        raise Failure(f"the producer has ended with {producer.child.returncode}")


def run_application(name: str, nodes: list[Address]) -> str:
    """Each application has its own database and pair of nodes, so that leaders and followers occur on both sides."""
    number, application = list(APPLICATIONS).index(name), APPLICATIONS[name]
    here, there = nodes[number % len(nodes)], nodes[(number + 1) % len(nodes)]
    with running(number, (application.producer, here), (application.workers, there)) as (producer, workers):
        wait_for_success(producer, [workers])
    return "ok"


@dataclass
class Control:
    """Kills and starts nodes, and finds the leader of database 0."""

    do: Callable[[str, list[int]], None]
    leader: Callable[[], int]


def leader_of_slot_0(cluster_ports: list[Address]) -> int:
    """Returns the number of the node that leads database 0, as soon as all nodes agree on it."""

    def port_named_by(address: Address) -> int | None:
        reply = ask(address, b"CLUSTER", b"SLOTS")
        ranges = [] if reply.is_error else reply.value
        return next((int(leader[1][1]) for _, ((_, first), _, (_, leader), *_) in ranges if first == 0), None)

    def agreed_port() -> int | None:
        named = {port_named_by(address) for address in cluster_ports}
        return named.pop() if len(named) == 1 else None

    port = until("waiting for a leader of database 0", PATIENCE_SECONDS, agreed_port)
    return [port for _, port in cluster_ports].index(port) + 1


def accepts_writes(node: Address) -> bool:
    return not ask(node, b"INCR", b"probe").is_error


def wait_for_count(what: str, count: Callable[[], int], wanted: int, processes: list[Process]) -> None:
    reached, since = 0, time.monotonic()
    while (now := count()) < wanted:
        need_running(processes)
        if now > reached:
            reached, since = now, time.monotonic()
        elif time.monotonic() > since + PATIENCE_SECONDS:
            raise Failure(f"only {now} of {wanted} jobs are {what}, and none in the last {PATIENCE_SECONDS} s")
        time.sleep(0.02)


def run_crashes(nodes: list[Address], control: Control, jobs: int, kills: int) -> str:
    """Kills nodes while jobs are enqueued and processed. The programs print both events, so the count is not in the database."""
    programs = [("node crashes.js produce", nodes[0]), *(("node crashes.js work", node) for node in nodes[1:] or nodes)]
    with running(0, *programs) as processes:
        producer, *workers = processes

        def enqueued() -> int:
            return len(producer.jobs())

        def done() -> int:
            return len(set().union(*(worker.jobs() for worker in workers)))

        # Each crash has its share of the jobs, and comes in the middle of it.
        shares = [jobs * number // kills for number in range(kills + 1)]
        for number, (first, end) in enumerate(itertools.pairwise(shares)):
            leader = control.leader()
            killed = list(range(1, len(nodes) + 1)) if number % 2 else [leader]
            producer.tell(str(end))
            wait_for_count("enqueued", enqueued, (first + end) // 2, processes)
            control.do("kill", killed)
            say(f"crashes: killed nodes {killed}, leader {leader}; {enqueued()} jobs are enqueued, {done()} done")
            if len(killed) < len(nodes):
                # A write on another node returns when there is a new leader, so the old one cannot just resume.
                until("waiting for a new leader", PATIENCE_SECONDS, functools.partial(accepts_writes, nodes[leader % len(nodes)]))
            control.do("restart", killed)
            wait_for_count("enqueued", enqueued, end, processes)
        for worker in workers:
            worker.tell("hurry")
        wait_for_count("done", done, jobs, processes)
        producer.tell("check")
        wait_for_success(producer, workers)
        repeated = sum(len(worker.jobs()) for worker in workers) - jobs
        return f"all {jobs} jobs are done after {kills} crashes; {repeated} runs were repeated"


def names_itself(node: Address) -> bool:
    reply = ask(node, b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", b"mymaster")
    return not reply.is_error and reply.value is not None


def stored_numbers(node: Address, key: str) -> set[int]:
    """Returns the numbers in a list, or in its jobs of Sidekiq; none after an error."""
    reply = ask(node, b"LRANGE", key.encode(), b"0", b"-1")
    items = [] if reply.is_error else [json.loads(item) for _, item in reply.value]
    return {item["args"][0] if isinstance(item, dict) else item for item in items}


def run_sentinel(nodes: list[Address], control: Control, is_silent: bool) -> str:
    """Lets each node fail in turn, and all clients make progress without it. They know the nodes only as sentinels."""
    setting = "env SENTINELS=" + ",".join(f"{host}:{port}" for host, port in nodes)
    fault, repair = ("silence", "revive") if is_silent else ("kill", "restart")
    # Only these have the time limits that the manual names.
    keys = ["redis-py", "ioredis"] if is_silent else list(SENTINEL_WRITERS)
    workers = [] if is_silent else ["sidekiq --require ./with_sentinel.rb --concurrency 1"]
    commands = [*(SENTINEL_WRITERS[key] for key in keys), *workers]
    delays: list[str] = []

    def wait_for_nodes() -> None:
        until("waiting for all nodes to name themselves", PATIENCE_SECONDS, lambda: all(map(names_itself, nodes)))

    def wait_for_progress(processes: list[Process]) -> str:
        """Returns the seconds that each process has taken."""
        began = time.monotonic()

        def wait(process: Process) -> str:
            wait_for_count(f"reported by `{process.command}`", process.count, process.count() + SENTINEL_STEP, processes)
            return f"{time.monotonic() - began:.1f}"

        with ThreadPoolExecutor(len(processes)) as threads:
            return "/".join(threads.map(wait, processes))

    wait_for_nodes()
    with running(0, *((f"{setting} {command}", nodes[0]) for command in commands)) as processes:
        wait_for_progress(processes)
        for number in range(1, len(nodes) + 1):
            control.do(fault, [number])
            delays.append(wait_for_progress(processes))
            control.do(repair, [number])
            wait_for_nodes()
        acknowledged = {key: set(process.jobs()) for key, process in zip(keys, processes, strict=False)}
        for key, numbers in acknowledged.items():
            stored = until(f"reading {key}", PATIENCE_SECONDS, functools.partial(stored_numbers, nodes[0], key))
            if lost := numbers - stored:
                raise Failure(f"{key} lacks the acknowledged numbers {sorted(lost)}")
    writes, names = sum(map(len, acknowledged.values())), "/".join(keys + ["worker"] * len(workers))
    return f"all {writes} acknowledged writes are there; {names} continued after {', '.join(delays)} s"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/verify/redis-libraries", usage="see --help")
    parser.add_argument("--one-shard", type=addresses)
    parser.add_argument("--cluster", type=addresses)
    parser.add_argument("--control")
    parser.add_argument("--control-pipe", action="store_true")
    parser.add_argument("--self-test", action="store_true")
    parser.add_argument("--only")
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--kills", type=int, default=10)
    options = parser.parse_args()
    can_kill = options.self_test or options.cluster and (options.control or options.control_pipe)
    possible = ["libraries", *(["crashes"] if can_kill else []), *(["sentinel"] if can_kill and not options.self_test else [])]
    possible += ["silence"] if options.control_pipe else []
    names = options.only.split(",") if options.only else possible
    options.only = [each for name in names for each in (APPLICATIONS if name == "libraries" else [name])]
    if unknown := set(options.only) - {*APPLICATIONS, "crashes", "sentinel", "silence"}:
        parser.error(f"--only does not know {', '.join(sorted(unknown))}")
    if impossible := set(options.only) - {*APPLICATIONS, *possible}:
        parser.error(f"`{min(impossible)}` needs --cluster and --control-pipe")
    return options


def main() -> None:
    options = parse_options()
    # The workers have their own sessions, so only the `finally` blocks end their children.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    failed = []
    with contextlib.ExitStack() as stack:
        if options.self_test:
            real = stack.enter_context(Redis("--appendonly", "yes", "--appendfsync", "always"))
            nodes = [real.address]
            control = Control(lambda action, _: real.kill() if action == "kill" else real.start(), lambda: 1)
        else:
            nodes = options.one_shard
            control = Control(functools.partial(act, options), lambda: leader_of_slot_0(options.cluster))
        for name in options.only:
            began = time.monotonic()
            try:
                if name == "crashes":
                    result = run_crashes(nodes, control, options.jobs, options.kills)
                elif name in ("sentinel", "silence"):
                    result = run_sentinel(nodes, control, is_silent=name == "silence")
                else:
                    result = run_application(name, nodes)
            except (Failure, OSError, EOFError) as failure:
                failed.append(name)
                result = f"FAILED: {failure}"
            say(f"{name} ({time.monotonic() - began:.1f} s): {result}")
    if failed:
        raise SystemExit(f"redis-libraries: FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
