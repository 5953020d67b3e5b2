# mypy: disable-error-code="import-not-found, untyped-decorator"
"""redis-py's Lock: threads on two nodes change a counter with GET and SET, which loses updates without the lock."""

import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import redis
from checks import SECONDS, URL, eventually, expect

THREADS, ROUNDS = 3, 15
client = redis.Redis.from_url(URL)


def count(_: int) -> None:
    for _ in range(ROUNDS):
        with client.lock("lock", timeout=SECONDS, sleep=0.005, blocking_timeout=SECONDS):
            client.set("counter", int(client.get("counter") or 0) + 1)


def compete() -> None:
    client.incr("started")
    eventually("processes that have started", lambda: client.get("started"), b"2")
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(count, range(THREADS)))
    client.incr("finished")


def main() -> None:
    compete()
    eventually("processes that have finished", lambda: client.get("finished"), b"2")
    expect("the counter", int(client.get("counter")), 2 * THREADS * ROUNDS)

    first, second = client.lock("other", timeout=30), client.lock("other", timeout=30)
    expect("acquire", first.acquire(blocking=False), True)
    expect("acquire a held lock", second.acquire(blocking=False), False)
    first.extend(100)
    expect("the extended time to live", 100 < client.ttl("other") <= 130, True)
    first.extend(0.2, replace_ttl=True)
    expect("acquire after the expiry", second.acquire(blocking_timeout=SECONDS), True)
    try:
        first.release()
        raise SystemExit("an expired lock was released")
    except redis.exceptions.LockNotOwnedError:
        expect("the new owner keeps the lock", second.owned(), True)


if sys.argv[1:] == ["work"]:
    compete()
    signal.pause()
else:
    main()
