import unittest

from measuring.quickstart_costs import Reading, costs


def used(own=19.0, busy=19.5, idle=0.5, stolen=0.0, disk_busy=9.0, disk_bytes=3e9):
    return costs(Reading(380_000, 10, own, busy, idle, stolen, disk_busy, disk_bytes))


class Limits(unittest.TestCase):
    def test_busy_cpus_are_the_limit_even_if_the_disk_is_busy(self):
        found = used()
        self.assertEqual((found["limit"], found["cpu_us_per_request"], found["disk_mb_per_s"]), ("CPU", 50, 300))

    def test_a_busy_disk_is_the_limit_of_idle_cpus(self):
        self.assertEqual(used(own=10, busy=10, idle=10)["limit"], "disk")

    def test_too_few_requests_are_named(self):
        self.assertIn("neither CPU nor disk", used(own=5, busy=5, idle=15, disk_busy=2)["limit"])
        self.assertIn("not the CPU", used(own=5, busy=5, idle=15, disk_busy=0, disk_bytes=0)["limit"])

    def test_time_that_others_took_is_named(self):
        self.assertEqual(used(own=12, busy=12, idle=0, stolen=8)["limit"], "CPU; the host took 40 % of the CPU time")
        self.assertIn("other programs took 50 %", used(own=10, busy=20, idle=0)["limit"])
