# mypy: disable-error-code="import-not-found, untyped-decorator"
"""huey with priorities, which waits with BZPOPMIN: results, a pipeline, a delay, and retries."""

from checks import SECONDS, URL, eventually, expect
from huey import PriorityRedisHuey

huey = PriorityRedisHuey("tasks", url=URL)


@huey.task()
def add(left: int, right: int) -> int:
    return left + right


@huey.task(retries=2)
def flaky() -> int:
    attempt = int(huey.storage.conn.incr("attempts"))
    if attempt < 3:
        raise ValueError("not yet")
    huey.put("attempts", attempt)
    return attempt


def main() -> None:
    # huey names a task after its module, which must be the same as in the worker.
    import with_huey as tasks

    delayed = tasks.add.schedule((2, 3), delay=1)
    tasks.flaky()
    results = [tasks.add(n, n, priority=n % 3) for n in range(50)]
    expect("results", [result.get(blocking=True, timeout=SECONDS) for result in results], [2 * n for n in range(50)])
    pipeline = tasks.huey.enqueue(tasks.add.s(1, 2).then(tasks.add, 3).then(tasks.add, 4))
    expect("a pipeline", pipeline.get(blocking=True, timeout=SECONDS), [3, 6, 10])
    expect("a delayed task", delayed.get(blocking=True, timeout=SECONDS), 5)
    eventually("retries", lambda: huey.get("attempts", peek=True), 3)
    expect("pending and scheduled tasks", (huey.pending_count(), huey.scheduled_count()), (0, 0))


if __name__ == "__main__":
    main()
