"""The tables of loads for `tools/compare --table`. That script has the systems and the defaults of each."""

from measuring.loads import REDIS_BENCHMARK, Load

# The arguments of ringkv-bench, the clients, and their requests in flight.
TABLES = {
    "request-cost": [
        ("write --value-size 16", 16, 32),
        ("write", 100, 1),
        ("write --keys 5000", 1, 1),
        ("read --keys 5000", 1, 1),
        ("write", 16, 32),
        ("read", 16, 32),
    ],
    # ringkv-bench has no TLS for the Redis protocol.
    "security-cost": [("read", 16, 32), (f"{REDIS_BENCHMARK} -t set -n 20000 -r 100000", 50, 1), ("write", 16, 32)],
    "transfer-cost": [(f"redis {load}", 100, 1) for load in ("transfer", "transfer-slot", "transfer-hot")],
    "redis-types": [(f"redis {load} --value-size 160", 50, 1) for load in ("incr", "queue", "hset", "zadd", "script")],
}


def loads_of(table: str, keys: int, clients: int | None) -> list[Load]:
    """`keys` is for the loads that name none. `clients` replaces those of the table."""
    return [Load(text, 0, clients or own_clients, pipeline,
                 words=(*text.split(), *["--keys", str(keys)] * ("--keys" not in text and REDIS_BENCHMARK not in text)))
            for text, own_clients, pipeline in TABLES[table]]
