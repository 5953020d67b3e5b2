# mypy: disable-error-code="import-not-found, untyped-decorator"
"""Dramatiq with Redis as broker and result backend: a group, a pipeline, a delay, retries, and a dead letter."""

import time

import dramatiq
from checks import SECONDS, URL, eventually, expect
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

TIMEOUT_MS = SECONDS * 1000
broker = RedisBroker(url=URL)
broker.add_middleware(Results(backend=RedisBackend(url=URL)))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def add(left: int, right: int) -> int:
    return left + right


@dramatiq.actor(store_results=True, min_backoff=50, max_backoff=100)
def flaky() -> int:
    attempt = int(broker.client.incr("attempts"))
    if attempt < 3:
        raise ValueError("not yet")
    return attempt


@dramatiq.actor(max_retries=0)
def broken() -> None:
    raise ValueError("broken on purpose")


def main() -> None:
    began = time.monotonic()
    delayed, retried = add.send_with_options(args=(2, 3), delay=1000), flaky.send()
    broken.send()
    group = dramatiq.group(add.message(n, n) for n in range(50)).run()
    pipeline = (add.message(1, 2) | add.message(3) | add.message(4)).run()
    expect("a delayed message", delayed.get_result(block=True, timeout=TIMEOUT_MS), 5)
    expect("the delay has passed", time.monotonic() - began >= 0.99, True)
    expect("a group", list(group.get_results(block=True, timeout=TIMEOUT_MS)), [2 * n for n in range(50)])
    expect("a pipeline", pipeline.get_result(block=True, timeout=TIMEOUT_MS), 10)
    expect("retries", retried.get_result(block=True, timeout=TIMEOUT_MS), 3)
    eventually("dead letters", lambda: broker.client.zcard("dramatiq:default.XQ"), 1)
    broker.join("default", timeout=TIMEOUT_MS)


if __name__ == "__main__":
    main()
