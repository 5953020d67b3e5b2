"""A checked load while leaders are killed and frozen, and a shard is split."""

import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import ringkv
from real_cluster import connect, order, split
from ringkv._messages import MapQuery

LANES = 12
"""Keys per thread and kind of write. They spread over all shards."""


class Writer:
    """Is the only writer of its keys, so it knows every result in advance. A lost or repeated write gives another result."""

    def __init__(self, client, name):
        self.client, self.name = client, name
        self.rounds = 0
        self.stored = {}

    def round(self):
        number, pipeline = self.rounds, self.client.pipeline()
        chains = [f"{self.name}:chain:{lane}".encode() for lane in range(LANES)]
        new = [f"{self.name}:new:{number}:{lane}".encode() for lane in range(LANES)]
        doomed = [f"{self.name}:new:{number - 1}:{lane}".encode() for lane in range(0, LANES, 2) if number]
        value = b"%d" % number
        for key in chains:
            if number:
                pipeline.put_if(key, value, version=self.stored[key].version)
            else:
                pipeline.put_if_absent(key, value)
        for key in new:
            pipeline.put_if_absent(key, value)
        for key in doomed:
            pipeline.delete(key)
        for key, result in zip(chains + new + doomed, pipeline.execute()):
            assert result, f"the write of {key} in round {number} was repeated, or an earlier one was lost"
            if key in doomed:
                del self.stored[key]
            else:
                self.stored[key] = ringkv.Item(key, value, result)
        self.rounds += 1


class Counter:
    """Uses INCR, which the client must never repeat."""

    def __init__(self, client):
        self.client = client
        self.rounds = self.unknown = 0

    def round(self):
        try:
            value = self.client.execute_command("INCR", "counter")
        except ringkv.OutcomeUnknownError:
            self.unknown += 1
            return
        self.rounds += 1
        assert self.rounds <= value <= self.rounds + self.unknown, f"{value} after {self.rounds} + {self.unknown} increments"


class Failover(unittest.TestCase):
    def work(self, worker):
        while not self.ended.is_set():
            worker.round()
            time.sleep(0.002)

    def wait_for_progress(self):
        deadline, goals = time.monotonic() + 90, [worker.rounds + 5 for worker in self.workers]
        while any(worker.rounds < goal for worker, goal in zip(self.workers, goals)):
            self.assertLess(time.monotonic(), deadline)
            for future in self.futures:
                if future.done():
                    future.result()
            time.sleep(0.01)

    def leader_of(self, client, shard):
        for _ in range(1000):
            leader = {it.id: it.leader for it in client._ask(MapQuery(), None)[0].shards}[shard]
            if leader is not None:
                return leader
            time.sleep(0.03)
        self.fail(f"shard {shard} has no leader")

    def cause_faults(self, client):
        for shard, (fault, repair) in enumerate([("kill", "start")] * 3 + [("freeze", "resume")], 1):
            self.wait_for_progress()
            node = self.leader_of(client, shard)
            order(fault, node)
            self.wait_for_progress()
            order(repair, node)
            if shard == 2:
                split(2)
        self.wait_for_progress()

    def test_load_loses_and_repeats_nothing(self):
        self.ended = threading.Event()
        with connect(socket_timeout=1) as client, ThreadPoolExecutor(4) as threads:
            writers, counter = [Writer(client, name) for name in "abc"], Counter(client)
            self.workers = [*writers, counter]
            self.futures = [threads.submit(self.work, worker) for worker in self.workers]
            try:
                self.cause_faults(client)
            finally:
                self.ended.set()
            for future in self.futures:
                future.result()
            found = {item.key: item for item in client.scan()}
        self.assertTrue(counter.rounds <= int(found.pop(b"counter").value) <= counter.rounds + counter.unknown)
        acknowledged = {item for writer in writers for item in writer.stored.values()}
        self.assertEqual(set(found.values()), acknowledged)
        rounds = sum(writer.rounds for writer in writers)
        print(f"{rounds} rounds, {len(found)} keys, {counter.rounds} increments, {counter.unknown} unknown", file=sys.stderr)


class Timeouts(unittest.TestCase):
    def test_timeout_says_whether_write_was_sent(self):
        with connect() as client:
            client.put("k", "before")
            # Only the requests that must fail get a short timeout.
            object.__setattr__(client._pool._settings, "timeout", 1)
            for node in 1, 2, 3:
                order("freeze", node)
            self.assertRaisesRegex(ringkv.OutcomeUnknownError, "within 1 s", client.put, "k", "sent")
            for node in 1, 2, 3:
                order("kill", node)
            pipeline = client.pipeline()
            for number in range(2000):
                pipeline.put(str(number), "not sent")
            self.assertEqual({type(it) for it in pipeline.execute(raise_on_error=False)}, {ringkv.UnavailableError})
