import unittest

from measuring.overload_steps import plan
from measuring.overload_steps.backlog import Backlog


def add(backlog, second, committed, applied):
    backlog.add(second, second, [(node, 1, committed, index) for node, index in applied.items()])
    return backlog.samples[-1]


class Behind(unittest.TestCase):
    def test_a_majority_is_as_far_behind_as_the_median_replica(self):
        backlog = Backlog()
        add(backlog, 0, 10, {1: 10, 2: 10, 3: 5})
        add(backlog, 1, 20, {1: 20, 2: 10, 3: 5})
        sample = add(backlog, 4, 30, {1: 30, 2: 19, 3: 9})
        self.assertEqual((sample.majority, sample.nodes), (3, {1: 0, 2: 3, 3: 4}))
        self.assertEqual(backlog.least_behind(), 1)
        self.assertEqual(add(backlog, 9, 30, {1: 30, 2: 30, 3: 30}).majority, 0)

    def test_a_dead_node_is_no_part_of_a_majority(self):
        backlog = Backlog()
        add(backlog, 0, 10, {1: 10, 2: 10, 3: 10})
        add(backlog, 1, 20, {2: 20, 3: 10})
        sample = add(backlog, 3, 20, {2: 20, 3: 15})
        self.assertEqual((sample.majority, sample.nodes), (2, {2: 0, 3: 2}))


class Steps(unittest.TestCase):
    def test_a_step_runs_each_combination(self):
        steps = plan.parse("closed,99x1,incr,7s,zadd,plain")
        self.assertEqual([(str(step), step.seconds) for step in steps],
                         [("closed incr plain 99x1", 7), ("closed zadd plain 99x1", 7)])

    def test_invalid_steps_are_refused(self):
        for text in ("hset", "closed,0x1", "closed,7", "upgrade", "closed=/bin/sh", "restart=/no/such/file"):
            with self.subTest(text), self.assertRaises(ValueError):
                plan.parse(text)
