# mypy: disable-error-code="import-not-found, untyped-decorator"
"""limits: two nodes share one rate limit of each strategy, and together get exactly the allowed number of hits."""

import signal
import sys

import redis
from checks import URL, eventually, expect
from limits import RateLimitItemPerYear, storage, strategies

ALLOWED, HITS = 30, 25
# The window is long, so that no hit leaves it during the test.
LIMIT = RateLimitItemPerYear(ALLOWED)
client = redis.Redis.from_url(URL)
store = storage.storage_from_string(URL)
limiters = {name: strategy(store) for name, strategy in strategies.STRATEGIES.items()}


def compete() -> None:
    client.incr("started")
    eventually("processes that have started", lambda: client.get("started"), b"2")
    for name, limiter in limiters.items():
        client.incrby(name, sum(limiter.hit(LIMIT, name) for _ in range(HITS)))
    client.incr("finished")


def main() -> None:
    compete()
    eventually("processes that have finished", lambda: client.get("finished"), b"2")
    for name, limiter in limiters.items():
        expect(f"{name}: allowed hits", int(client.get(name)), ALLOWED)
        expect(f"{name}: remaining hits", limiter.get_window_stats(LIMIT, name).remaining, 0)
        expect(f"{name}: a hit of another user", limiter.hit(LIMIT, name, "other"), True)
    # This script lists the keys with KEYS, and deletes them.
    store.reset()
    for name, limiter in limiters.items():
        expect(f"{name}: remaining hits after a reset", limiter.get_window_stats(LIMIT, name).remaining, ALLOWED)


if sys.argv[1:] == ["work"]:
    compete()
    signal.pause()
else:
    main()
