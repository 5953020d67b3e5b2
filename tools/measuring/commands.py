"""Measures the Redis commands that need no value, on values that no cache holds."""

from collections.abc import Iterator

from large_data_cluster import Failure, Figures
from redis_reference import Raw

from measuring.kept import KeptCluster, thread_figures, thread_times

# The arguments after the key, and the reply for an existing key without a time to live.
COMMANDS: dict[str, tuple[list[bytes], bytes]] = {
    "EXISTS": ([], b":1\r\n"),
    "TTL": ([], b":-1\r\n"),
    "EXPIRE": ([b"86400"], b":1\r\n"),
    "DEL": ([], b":1\r\n"),
}
PIPELINE = 512
QUIET_S_MAX = 60
REPLY_S_MAX = 600


def batches(name: str, numbers: range) -> list[tuple[bytes, bytes]]:
    """Returns the pipelines of a command for these keys of ringkv-bench, each with its expected replies."""
    arguments, reply = COMMANDS[name]
    parts = (numbers[first:first + PIPELINE] for first in range(0, len(numbers), PIPELINE))
    return [(b"".join(Raw.pack([name.encode(), b"key:%012d" % number, *arguments]) for number in part), reply * len(part))
            for part in parts]


def exchange(raw: Raw, requests: bytes, expected: bytes) -> None:
    raw.send(requests)
    while len(raw.buffer) < len(expected) and expected.startswith(raw.buffer):
        raw.more()
    if raw.buffer != expected:
        raise Failure(f"unexpected replies: {set(raw.buffer.splitlines())}")
    raw.buffer = b""


def cost(cluster: KeptCluster, pipelines: list[tuple[bytes, bytes]], keys: int) -> Figures:
    """The costs are per key. They include the work after the replies, and the bytes that a clean stop flushes."""
    cluster.restart_cold({}, [])
    machine, pids = cluster.machine, [process.pid for process in cluster.nodes]
    # Idle nodes prepare log files, which may begin only after the first look.
    for _ in range(2):
        machine.wait_until_quiet(QUIET_S_MAX)
    times, before = thread_times(pids), machine.counters()
    try:
        with Raw(cluster.address(1, "resp"), REPLY_S_MAX) as raw:
            for requests, expected in pipelines:
                exchange(raw, requests, expected)
    except (OSError, EOFError) as error:
        raise Failure(f"the Redis connection has failed: {error}; see {cluster.logs}") from error
    seconds = machine.counters().seconds - before.seconds
    machine.wait_until_quiet(QUIET_S_MAX)
    figures = (machine.counters() - before).per_request(keys) | thread_figures(times, thread_times(pids), keys)
    cluster.stop()
    return {"per_s": keys / seconds, **figures, "written_kb": (machine.counters() - before).per_request(keys)["written_kb"]}


def rows(cluster: KeptCluster, keys: int) -> Iterator[tuple[str, Figures]]:
    """Each command gets a fifth of the keys, which no other has used. FLUSHALL removes those that DEL has left."""
    share = keys // 5
    for index, name in enumerate(COMMANDS):
        yield name, cost(cluster, batches(name, range(index * share, (index + 1) * share)), share)
    yield "FLUSHALL", cost(cluster, [(Raw.pack([b"FLUSHALL"]), b"+OK\r\n")], keys - share)
