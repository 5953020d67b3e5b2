# mypy: disable-error-code="import-not-found"
"""python-redis-lock, whose scripts use two keys: a process on another node holds the lock, and its release ends a BLPOP."""

import signal
import sys

import redis
import redis_lock
from checks import SECONDS, URL, eventually, expect

client = redis.Redis.from_url(URL)
lock = redis_lock.Lock(client, "lock", expire=SECONDS)

if sys.argv[1:] == ["work"]:
    with lock:
        eventually("the other process waits", lambda: client.exists("waiting"), 1)
        client.set("result", "done")
    signal.pause()
else:
    eventually("the other process holds the lock", lock.locked, True)
    expect("acquire a held lock", lock.acquire(blocking=False), False)
    client.set("waiting", 1)
    expect("acquire after the release", lock.acquire(timeout=SECONDS), True)
    expect("the write of the last holder", client.get("result"), b"done")
    lock.extend(1000)
    expect("the extended time to live", SECONDS < client.ttl("lock:lock") <= 1000, True)
    redis_lock.reset_all(client)
    expect("the lock is held after a reset", lock.locked(), False)
