import contextlib
import io
import json
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from measuring import performance
from measuring.machine import Counters
from measuring.performance import Measurement
from measuring.performance_page import REGION, TABLES, render

PAGE = performance.TEMPLATE.read_text()
SETUP = {"machine": "2 CPUs", "version": "1.0", "digest": "a"}
# Stands in for tools/compare. It writes a result even if it fails, as the real one does.
TOOL = """#!/bin/sh
echo '[{"system": "ringkv-plain", "workload": "redis transfer", "qps": 1500, "p99_us": 2000, "qps_range": [1500]}]' >"$6"
exit "$7"
"""


def redis_record(**more):
    compared = {"ratios": {"qps": {"mean": 0.5, "low": 0.4, "high": 0.6}}}
    rows = [{"system": system, "qps": qps, "p99_us": 2000, "version": "9", "comparison": compared}
            for system, qps in (("kvrocks-sync", 3000), ("ringkv-plain", 1000), ("valkey-always", 2000))]
    return {"command": "compare", "method": "", "setup": SETUP, "date": "", "seconds": 1, "stolen_percent": 0, "result": rows,
            **more}


class Page(unittest.TestCase):
    def test_each_measurement_has_a_region(self):
        self.assertEqual([found[2] for found in REGION.finditer(PAGE)], ["machine", *TABLES])
        self.assertTrue(all(it.name.startswith(tuple(TABLES)) for it in performance.plan(False)))

    def test_rendering_changes_only_the_regions_and_can_be_repeated(self):
        records = {"redis-one-get": redis_record()}
        page = render(PAGE, records)
        self.assertEqual(REGION.sub("", page), REGION.sub("", PAGE))
        self.assertEqual(render(page, records), page)

    def test_redis_rows_have_fixed_columns_and_show_gaps(self):
        page = render(PAGE, {"redis-one-get": redis_record()})
        self.assertIn("| GET | 1,000 (2 ms) | 2,000 (2 ms) | 3,000 (2 ms) | 0.50 (0.40 to 0.60) |", page)
        self.assertIn("| HSET | not measured |", page)
        self.assertIn("<!-- begin redis-three -->\n\nNot measured.", page)

    def test_results_of_two_machines_are_refused(self):
        with self.assertRaisesRegex(SystemExit, "different builds or machines"):
            render(PAGE, {"redis-one-get": redis_record(), "redis-one-hset": redis_record(setup=SETUP | {"machine": "4 CPUs"})})


class Sections(unittest.TestCase):
    def setUp(self):
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.out = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        tool = self.out / "tools/compare"
        tool.parent.mkdir()
        tool.write_text(TOOL)
        tool.chmod(0o755)
        machine = mock.Mock(**{"return_value.counters.return_value": Counters(*[0] * 7)})
        stack.enter_context(mock.patch.multiple(performance, ROOT=self.out, Machine=machine, setup_here=lambda: SETUP))
        stack.enter_context(contextlib.redirect_stderr(io.StringIO()))

    def measure(self, *sections):
        plan = [Measurement("backup", "compare 1", ""), Measurement("transfers", "compare 0", "")]
        return performance.measure_sections(list(sections), plan, self.out, "etcd")

    def test_a_failure_is_not_stored_and_the_others_go_on(self):
        self.assertEqual(self.measure(), ["backup"])
        self.assertEqual(list(records := performance.stored(self.out)), ["transfers"])
        self.assertIn("| across shards | 1,500 (2 ms) | 1,500 |", render(PAGE, records))

    def test_a_section_keeps_the_other_results(self):
        (self.out / "redis-one-get.json").write_text(json.dumps(redis_record()))
        self.assertEqual(self.measure("transfers"), [])
        self.assertEqual(list(performance.stored(self.out)), ["redis-one-get", "transfers"])

    def test_only_a_whole_run_replaces_another_build(self):
        (self.out / "redis-one-get.json").write_text(json.dumps(redis_record(setup=SETUP | {"digest": "b"})))
        with self.assertRaisesRegex(SystemExit, "another build or machine"):
            self.measure("transfers")
        self.measure()
        self.assertEqual(list(performance.stored(self.out)), ["transfers"])

    def test_an_unknown_section_is_refused(self):
        with self.assertRaisesRegex(SystemExit, "no section 'redis-two'"):
            self.measure("redis-two")
