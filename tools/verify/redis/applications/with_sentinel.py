# mypy: disable-error-code="import-not-found"
"""redis-py with the manual's settings for Sentinel: appends numbers to a list, and prints those that are acknowledged."""

import itertools
import os
import time

from redis import RedisError
from redis.sentinel import Sentinel

nodes = [(host, int(port)) for host, port in (node.rsplit(":", 1) for node in os.environ["SENTINELS"].split(","))]
quick = {"socket_timeout": 0.5, "socket_connect_timeout": 0.5}
sentinel = Sentinel(nodes, socket_timeout=2, socket_connect_timeout=1, sentinel_kwargs=quick)
master, replica = sentinel.master_for("mymaster"), sentinel.slave_for("mymaster")
for number in itertools.count():
    try:
        master.rpush("redis-py", number)
        if replica.lpos("redis-py", str(number)) is None:
            raise SystemExit(f"slave_for does not see the acknowledged number {number}")
        print(f"enqueued {number}", flush=True)
    except RedisError as error:
        print(f"error: {error}", flush=True)
    time.sleep(0.02)
