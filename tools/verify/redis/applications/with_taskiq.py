# mypy: disable-error-code="import-not-found, untyped-decorator"
"""taskiq with its stream broker, which reads in a consumer group: results, an error, and acknowledgements."""

import asyncio

import redis
from checks import SECONDS, URL, eventually, expect
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

broker = RedisStreamBroker(URL).with_result_backend(RedisAsyncResultBackend(URL))


@broker.task("divide")
async def divide(left: int, right: int) -> int:
    return left // right


async def main() -> None:
    await broker.startup()
    tasks = [await divide.kiq(100, n) for n in range(50)]
    failed, *results = [await task.wait_result(timeout=SECONDS) for task in tasks]
    expect("an error", type(failed.error), ZeroDivisionError)
    expect("results", [result.return_value for result in results], [100 // n for n in range(1, 50)])
    client = redis.Redis.from_url(URL)
    eventually("pending messages", lambda: client.xpending(broker.queue_name, broker.consumer_group_name)["pending"], 0)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(main())
