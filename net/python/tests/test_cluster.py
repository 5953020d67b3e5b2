"""All methods, against a new cluster whose values may have 1 MiB."""

import itertools
import math
import os
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, wait
from importlib import resources
from unittest import mock

import ringkv
from real_cluster import check_readme, connect, endpoints, order, split
from ringkv._driver import Driver
from ringkv._frames import FrameKind
from ringkv._messages import Executed, Write, Written, decode_reply

NAMESPACES = itertools.count(10)


def replies_get_lost(count):
    """Breaks the connection when the outcome of a write arrives, `count` times."""
    on_frame, seen = Driver._on_frame, itertools.count()

    def lose(driver, target, connection, frame, now):
        if frame.kind == FrameKind.REPLY and isinstance(decode_reply(frame), (Written, Executed)) and next(seen) < count:
            raise ConnectionResetError("reset by the test")
        on_frame(driver, target, connection, frame, now)

    return mock.patch.object(Driver, "_on_frame", lose)


class Methods(unittest.TestCase):
    def setUp(self):
        self.namespace = next(NAMESPACES)
        self.client = connect(namespace=self.namespace)
        self.addCleanup(self.client.close)

    def fill(self, items):
        pipeline = self.client.pipeline()
        for key, value in items.items():
            pipeline.put(key, value)
        return pipeline.execute()

    def test_package_is_installed_with_types(self):
        self.assertIn("site-packages", ringkv.__file__)
        self.assertTrue(resources.files("ringkv").joinpath("py.typed").is_file())

    def test_readme(self):
        check_readme(self, with_tls=False)

    def test_put_get_delete(self):
        client = self.client
        for key, value in (b"", b""), (b"\0\xff", bytes(range(256)) * 4096), ("ключ".encode(), b"v"):
            self.assertEqual((client.get(key), client.get_item(key), client.exists(key)), (None, None, False))
            version = client.put(key, value)
            self.assertEqual((client.get(key), client.get_item(key), client.exists(key)), (value, (key, value, version), True))
            self.assertEqual(client.get(key, consistency=ringkv.ReadConsistency.FOLLOWER), value)
            self.assertEqual((client.delete(key), client.delete(key)), (True, False))

    def test_weak_consistency(self):
        for consistency in ringkv.WriteConsistency:
            version = self.client.put("k", consistency.name, consistency=consistency)
            expected = b"k", consistency.name.encode(), version
            self.wait_until(lambda it=expected: self.client.get_item("k", consistency=ringkv.ReadConsistency.STALE) == it)

    def test_namespaces_are_separate(self):
        self.client.put("k", "1")
        with connect(namespace=255) as other:
            self.assertEqual((other.get("k"), other.execute_command("INCRBY", "k", 5), other.get("k")), (None, 5, b"5"))
        self.assertEqual(self.client.get("k"), b"1")

    def test_conditions(self):
        client = self.client
        first = client.put_if_absent("k", "1")
        self.assertIsNone(client.put_if_absent("k", "x"))
        second = client.put_if("k", "", version=first)
        self.assertEqual((client.put_if("k", "x", version=first), client.put_if("k", "x", equals="1")), (None, None))
        self.assertEqual(client.get_item("k"), (b"k", b"", second))
        third = client.put_if("k", "3", equals="")
        self.assertEqual((client.delete_if("k", version=second), client.delete_if("k", equals="")), (False, False))
        self.assertEqual((client.delete_if("k", version=third), client.get("k")), (True, None))

    def test_batch_is_atomic(self):
        self.assertTrue(self.client.write(ringkv.Batch().put("{t}a", "1").put_if_absent("{t}b", "2")))
        self.assertFalse(self.client.write(ringkv.Batch().delete("{t}a").put_if_absent("{t}b", "3")))
        self.assertEqual(self.client.pipeline().get("{t}a").get("{t}b").execute(), [b"1", b"2"])

    def wait_until(self, condition):
        deadline = time.monotonic() + 30
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)

    def test_times_to_live(self):
        client = self.client
        self.assertEqual((client.ttl("k"), client.expire("k", 1)), (None, False))
        client.put("k", "v", ttl=1000)
        self.assertTrue(900 < client.ttl("k") <= 1000)
        client.put("k", "v")
        self.assertEqual((client.ttl("k"), client.expire("k", 0.05)), (math.inf, True))
        self.wait_until(lambda: client.get("k") is None)

    def test_redis_commands(self):
        client = self.client
        version = client.put("{t}a", "text")
        self.assertRaisesRegex(ringkv.CommandError, "not an integer", client.execute_command, "INCR", "{t}a")
        self.assertRaises(ringkv.InvalidRequestError, client.execute_command, "UNKNOWN", "{t}a")
        self.assertRaises(ringkv.InvalidRequestError, client.execute_command, "DEL", "{t}a", read_only=True)
        self.assertIsNone(client.transaction(["SET", "{t}b", 1], watch={"{t}a": 0}))
        failed, *replies = client.transaction(
            ["INCR", "{t}a"], ["INCRBYFLOAT", "{t}b", 0.5], ["MGET", "{t}a", "{t}c"], watch={"{t}a": version}
        )
        self.assertEqual((type(failed), replies), (ringkv.CommandError, [b"0.5", [b"text", None]]))
        self.assertEqual(client.transaction(["bitop", "OR", "{t}c", "{t}a"], ["GET", "{t}c"]), [4, b"text"])

    def test_sets_and_scripts(self):
        run = self.client.execute_command
        self.assertEqual((run("SADD", "s", "a"), run("SMEMBERS", "s")), (1, [b"a"]))
        self.assertEqual(run("EVAL", "return {redis.call('INCRBY', KEYS[1], ARGV[1]), 'x'}", 1, "n", 5), [5, b"x"])
        self.assertEqual(run("EVAL_RO", "return redis.call('GET', KEYS[1])", 1, "n", read_only=True), b"5")
        self.assertRaisesRegex(ringkv.CommandError, "wrong", run, "EVAL", "error('wrong')", 0)

    def test_blocking_commands_wait(self):
        run = self.client.execute_command
        run("XADD", "s", "1", "old", "1")
        for waits, adds in ("BLPOP q 30", "RPUSH q new"), ("XREAD BLOCK 30000 STREAMS s $", "XADD s * new 1"):
            with ThreadPoolExecutor(1) as threads:
                waiting = threads.submit(run, *waits.split())
                while not wait([waiting], 0.2).done:
                    run(*adds.split())
            self.assertRegex(repr(waiting.result()), "^(?!.*old).*new")
        self.assertIsNone(run("BZMPOP", 0.05, 1, "z", "MIN"))
        pipeline = self.client.pipeline().execute_command("BLPOP", "empty", 1)
        self.assertRaisesRegex(ringkv.PipelineError, "cannot wait", pipeline.execute)

    def test_lock_has_time_to_live_and_version(self):
        client = self.client
        with replies_get_lost(2):
            version = client.put_if_absent("lock", "me", ttl=100)
        self.assertEqual((client.get_item("lock"), client.put_if_absent("lock", "you", ttl=1)), ((b"lock", b"me", version), None))
        self.assertTrue(0 < client.ttl("lock") <= 100)
        renewed = client.put_if("lock", "me", version=version, ttl=1000)
        self.assertTrue(renewed > version and client.ttl("lock") > 100)
        self.assertEqual([client.put_if(key, "", version=old, ttl=1) for key, old in (("lock", version), ("x", 0))], [None, None])
        self.assertRaisesRegex(ValueError, "needs a version", client.put_if, "lock", "me", equals="me", ttl=1)

    def test_one_shard_database(self):
        with connect(namespace=3, one_shard=True) as client, connect(namespace=3) as sharded:
            version = client.put("a", "1", ttl=1000)
            self.assertEqual((client.get_item("a"), client.get("b"), sharded.get("a")), ((b"a", b"1", version), None, None))
            self.assertTrue(client.write(ringkv.Batch().put_if_absent("b", "2").put("c", "3")))
            self.assertFalse(client.write(ringkv.Batch().delete("a").put_if_absent("b", "x")))
            self.assertEqual(client.transaction(["MGET", "a", "b"], ["DBSIZE"]), [[b"1", b"2"], 3])
            self.assertEqual(client.execute_command("EVAL", "return redis.call('GET', 'c')", 0), b"3")
            with mock.patch("ringkv._client._PAGE_ITEMS", 1):
                self.assertEqual(sorted(item.value for item in client.scan()), [b"1", b"2", b"3"])
            self.assertEqual((list(client.scan_keys("b")), client.count(), client.ttl("a") > 0), ([b"b"], 3, True))
            self.assertEqual(client.pipeline().delete("b").delete("b").exists("b").execute(), [True, False, False])
            self.assertTrue(client.delete_if("a", version=version))
            self.assertIsNone(client.execute_command("BLPOP", "a", "b", 0.05))

    def test_slow_client_is_no_silent_node(self):
        send, delays_s, writes = Driver._send, [], []

        def slow_send(driver, call, *arguments):
            send(driver, call, *arguments)
            if isinstance(call.op, Write):
                writes.append(call)
                # By the client's clock, encoding the write takes longer than socket_timeout.
                delays_s[:] = [30]

        def clock():
            return time.monotonic() + sum(delays_s)

        self.client.put("k", "connects")
        with mock.patch("ringkv._driver.monotonic", clock), mock.patch("ringkv._connection.monotonic", clock, create=True):
            with mock.patch.object(Driver, "_send", slow_send):
                self.client.put("k", "v")
        self.assertNotIn("no answer", writes[0].problem)

    def test_limits(self):
        self.assertRaisesRegex(ringkv.TooLargeError, "1048576 bytes", self.client.put, "k", bytes(1048577))
        self.assertRaisesRegex(ringkv.TooLargeError, "a key", self.client.get, bytes(65537))
        self.assertRaisesRegex(ringkv.TooLargeError, "the request", self.client.put, "k", bytes(200 << 20))
        self.assertIsNone(self.client.get("k"))

    def test_pipeline_keeps_order_of_each_key(self):
        pipeline = self.client.pipeline()
        for number in range(600):
            pipeline.get(f"k{number % 50}").put(f"k{number % 50}", str(number))
        self.assertEqual(pipeline.execute()[::2], [None] * 50 + [b"%d" % number for number in range(550)])
        self.assertEqual(pipeline.execute(), [])

    def test_pipeline_reports_each_error(self):
        with self.assertRaisesRegex(ringkv.PipelineError, "2 of 4 requests failed") as raised:
            self.client.pipeline().put("k", "v").put("k", bytes(1048577)).execute_command("INCR", "k").get("k").execute()
        self.assertEqual(list(map(type, raised.exception.results)), [int, ringkv.TooLargeError, ringkv.CommandError, bytes])

    def test_pipeline_reads_while_it_writes(self):
        self.fill({f"read{number}": bytes([number]) * (1 << 20) for number in range(4)})
        pipeline = self.client.pipeline()
        for number in range(24):
            pipeline.get(f"read{number % 4}").put(f"written{number}", bytes(1 << 20))
        self.assertTrue(pipeline.execute()[::2] == [bytes([number % 4]) * (1 << 20) for number in range(24)])

    def test_scans_and_count_follow_splits(self):
        items = {b"%s%d" % (prefix, number): b"%d" % number for prefix in (b"a:", b"b:", b"{t}") for number in range(300)}
        expected = sorted(zip(items, items.values(), self.fill(items)))
        with connect(namespace=self.namespace) as outdated, mock.patch("ringkv._client._PAGE_ITEMS", 50):
            scan = self.client.scan()
            first = next(scan)
            split(1)
            self.assertEqual(sorted([first, *scan]), expected)
            self.assertEqual(outdated.count(), len(items))
            for prefix in b"a:", b"b:1", b"{t}", b"{t}2", b"c":
                matching = [item for item in expected if item[0].startswith(prefix)]
                self.assertEqual(sorted(self.client.scan(prefix)), matching)
                self.assertEqual(sorted(self.client.scan_keys(prefix)), [item[0] for item in matching])

    def test_scans_take_ranges_with_and_without_listings(self):
        keys = sorted(b"%s%03d" % (prefix, number) for prefix in (b"a:", b"b:", b"{t}") for number in range(100))
        self.fill(dict(zip(keys, keys)))
        client = self.client
        client.execute_command("SADD", "set", "member")
        with mock.patch("ringkv._client._PAGE_ITEMS", 3):
            self.assertEqual(list(client.scan_keys(sorted=True)), sorted([*keys, b"set"]))
        found = client.scan("b:", sorted=True, start="b:010", limit=5)
        self.assertEqual([item[:2] for item in found], [(key, key) for key in keys[110:115]])
        self.assertEqual(sorted(item.value for item in client.scan("a:", start="a:090", end="b:010")), keys[90:100])
        self.assertEqual([len(list(client.scan_keys("{t}", limit=limit))) for limit in (0, 7, 200)], [0, 7, 100])
        self.assertRaisesRegex(ringkv.InvalidRequestError, "WRONGTYPE", list, client.scan("s"))
        self.assertEqual([client.delete_prefix(prefix) for prefix in ("b:06", "b:07")], [10, 10])
        self.assertRaises(ValueError, client.delete_prefix, "")
        initials = {key[:1] for key in client.scan_keys()}
        self.assertEqual((sum(map(client.delete_prefix, initials)), list(client.scan_keys())), (281, []))

    def test_lost_reply_of_write_is_fetched_again(self):
        with replies_get_lost(2):
            version = self.client.put_if_absent("k", "v")
        self.assertEqual(self.client.get_item("k"), (b"k", b"v", version))

    def test_lost_reply_of_command_is_reported(self):
        with replies_get_lost(1):
            self.assertRaisesRegex(ringkv.OutcomeUnknownError, "reset by the test", self.client.execute_command, "INCR", "k")
        self.assertEqual(self.client.get("k"), b"1")

    def test_interrupt_leaves_client_usable(self):
        with mock.patch.object(Driver, "_on_frame", side_effect=KeyboardInterrupt):
            self.assertRaises(KeyboardInterrupt, self.client.get, "other")
        self.client.put("k", "v")
        self.assertEqual(self.client.get("k"), b"v")

    def test_threads_share_client(self):
        def increment(_):
            while True:
                item = self.client.get_item("k")
                if self.client.put_if("k", str(int(item.value) + 1), version=item.version):
                    return

        self.client.put("k", "0")
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(increment, range(40)))
        self.assertEqual(self.client.get("k"), b"40")

    def test_fork_gets_own_session(self):
        self.client.put("{t}before", "1")
        child = os.fork()
        if child == 0:
            try:
                self.client.put("{t}child", "2")
                self.client.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        self.client.put("{t}parent", "3")
        self.assertEqual([item.value for item in self.client.scan("{t}")], [b"1", b"2", b"3"])

    def test_host_names(self):
        with ringkv.Client(endpoints()[0].replace("127.0.0.1", "localhost"), namespace=self.namespace, timeout=60) as client:
            client.put("k", "v")
        self.assertRaisesRegex(ValueError, "closed", client.get, "k")
        self.assertEqual(self.client.get("k"), b"v")


class Identity(unittest.TestCase):
    def test_new_cluster_at_same_addresses_is_refused(self):
        with connect() as client:
            client.put("k", "old")
            order("recreate")
            self.assertRaisesRegex(ringkv.WrongClusterError, "another cluster", client.put, "k", "wrong")
            # An interrupt discards the connections and their state, but not what the client knows about its cluster.
            with mock.patch.object(Driver, "run", side_effect=KeyboardInterrupt):
                self.assertRaises(KeyboardInterrupt, client.ping)
            self.assertRaises(ringkv.WrongClusterError, client.get, "k")
        with connect() as client:
            self.assertIsNone(client.get("k"))
