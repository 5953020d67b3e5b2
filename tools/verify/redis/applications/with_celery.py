# mypy: disable-error-code="import-not-found, untyped-decorator"
"""Celery with Redis as broker and result backend: a group, a chain, a chord, a countdown, retries, a failure, remote control."""

import time
from typing import Any

from celery import Celery, chain, chord, group
from checks import SECONDS, URL, eventually, expect

app = Celery("with_celery", broker=URL, backend=URL)
app.conf.task_acks_late = True


@app.task(name="add")
def add(left: int, right: int) -> int:
    return left + right


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(name="flaky", bind=True)
def flaky(task: Any) -> int:
    if task.request.retries < 2:
        raise task.retry(countdown=0.1)
    return int(task.request.retries)


@app.task(name="broken")
def broken() -> None:
    raise ValueError("broken on purpose")


def main() -> None:
    expect("a group", group(add.s(n, n) for n in range(50))().get(SECONDS), [2 * n for n in range(50)])
    expect("a chain", chain(add.s(1, 2), add.s(3), add.s(4))().get(SECONDS), 10)
    expect("a chord", chord(add.s(n, 1) for n in range(10))(total.s()).get(SECONDS), 55)
    began = time.monotonic()
    expect("a countdown", add.apply_async((2, 3), countdown=0.5).get(SECONDS), 5)
    expect("the countdown has passed", time.monotonic() - began >= 0.5, True)
    expect("retries", flaky.delay().get(SECONDS), 2)
    expect("a failure", repr(broken.delay().get(SECONDS, propagate=False)), "ValueError('broken on purpose')")
    eventually("workers that answer a broadcast", lambda: len(app.control.ping(timeout=5, limit=1)), 1)
    eventually("unacknowledged tasks", lambda: app.backend.client.hlen("unacked"), 0)


if __name__ == "__main__":
    main()
