# mypy: disable-error-code="import-not-found, untyped-decorator"
"""RQ: results, a dependency, a scheduled job, retries, a failure, and the registries."""

from datetime import timedelta

import redis
from checks import SECONDS, URL, eventually, expect
from rq import Queue, Retry, Worker

client = redis.Redis.from_url(URL)


def square(number: int) -> int:
    return number * number


def flaky() -> int:
    attempt = int(client.incr("attempts"))
    if attempt < 3:
        raise ValueError("not yet")
    return attempt


def broken() -> None:
    raise ValueError("broken on purpose")


def main() -> None:
    queue = Queue(connection=client)
    scheduled = queue.enqueue_in(timedelta(seconds=1), "with_rq.square", 12)
    jobs = [queue.enqueue("with_rq.square", n) for n in range(10)]
    dependent = queue.enqueue("with_rq.square", 11, depends_on=[scheduled, jobs[-1]])
    retried = queue.enqueue("with_rq.flaky", retry=Retry(max=2))
    failed = queue.enqueue("with_rq.broken")
    # With a timeout, RQ waits for the result with a blocking XREAD.
    expect("results", [job.latest_result(timeout=SECONDS).return_value for job in jobs], [n * n for n in range(10)])
    eventually("a scheduled job", lambda: scheduled.return_value(refresh=True), 144)
    eventually("a dependent job", lambda: dependent.return_value(refresh=True), 121)
    eventually("retries", lambda: retried.return_value(refresh=True), 3)
    eventually("failed jobs", queue.failed_job_registry.get_job_ids, [failed.id])
    expect("the failure has its traceback", "broken on purpose" in failed.latest_result().exc_string, True)
    eventually("finished jobs", lambda: queue.finished_job_registry.count, 13)
    expect("waiting jobs", queue.count, 0)
    expect("workers", Worker.count(connection=client), 1)


if __name__ == "__main__":
    main()
