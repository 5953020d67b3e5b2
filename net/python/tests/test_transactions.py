"""Transactions over several shards. Of four shards, the key `b` is in the first, and `a` in the last."""

import unittest

import ringkv
from real_cluster import connect
from test_cluster import NAMESPACES, replies_get_lost


class Transactions(unittest.TestCase):
    def setUp(self):
        self.client = connect(namespace=next(NAMESPACES))
        self.addCleanup(self.client.close)

    def test_commands_span_shards(self):
        run = self.client.transaction
        # The client knows only the first key of this command.
        self.assertIsNotNone(run(["MSET", "a", 10, "b", 0]))
        watch = {"a": self.client.get_item("a").version}
        self.assertEqual([run(["DECRBY", "a", 3], ["INCRBY", "b", 3], watch=watch) for _ in range(2)], [[7, 3], None])
        self.assertEqual(run(["GET", "b"], ["MGET", "a", "b"], read_only=True), [b"3", [b"7", b"3"]])
        self.assertRaises(ringkv.InvalidRequestError, run, ["RENAME", "a", "b"])

    def test_conditions_decide(self):
        version, executed = self.client.put("a", "m"), 0
        for conditions, holds in [
            ({"if_version": [("a", "=", version), ("a", "<", version + 1), ("missing", "=", 0)]}, True),
            ({"if_version": [("a", ">", version)]}, False),
            ({"if_value": [("a", "=", "m"), ("a", ">", b"l")], "if_version": [("b", "!=", 0)]}, True),
            ({"if_value": [("a", "=", "m"), ("a", "!=", "m")]}, False),
            ({"if_value": [("missing", "!=", "m")]}, False),
        ]:
            executed += holds
            self.assertEqual(self.client.transaction(["INCR", "b"], **conditions), [executed] if holds else None, conditions)

    def test_one_shard_database_has_conditions(self):
        with connect(namespace=3, one_shard=True) as client:
            results = [client.transaction(["INCR", "a"], ["DBSIZE"], if_version=[("a", "=", 0)]) for _ in range(2)]
        self.assertEqual(results, [[1, 1], None])

    def test_repeated_transaction_takes_effect_once(self):
        with replies_get_lost(2):
            self.assertEqual(self.client.transaction(["INCR", "a"], ["INCR", "b"], if_version=[("a", "=", 0)]), [1, 1])
        with replies_get_lost(2):
            self.assertEqual(self.client.transaction(["INCR", "a"]), [2])
        with replies_get_lost(1):
            self.assertEqual(self.client.transaction(["EVAL", "return redis.call('INCR', KEYS[1])", 1, "b"]), [2])
        self.assertEqual((self.client.get("a"), self.client.get("b")), (b"2", b"2"))

    def test_wrong_arguments_get_advice(self):
        script = ["EVAL", "return 1", 1, "a"]
        for text, command, options in [
            ("list of conditions", ["GET", "a"], {"if_version": ("a", "=", 1)}),
            ("one of = != < >", ["GET", "a"], {"if_value": [("a", "==", "v")]}),
            ("not a version", ["GET", "a"], {"if_version": [("a", "=", -1)]}),
            ("cannot have conditions", script, {"if_version": [("a", "=", 0)]}),
            ("hash tag", script, {"watch": {"b": 0}}),
        ]:
            self.assertRaisesRegex(ValueError, text, self.client.transaction, command, **options)
