import argparse
import itertools
import sys
import unittest
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

sys.path.insert(0, str(Path(__file__).parent.parent))

import compare
import etcd_load
from compare_loads import Load, RingkvBench
from measuring import chart, ycsb


def row(system, qps, **more):
    return {"system": system, "workload": "ycsb-a", "value_size": 256, "clients": 16, "pipeline": 32, "large_keys": 10,
            "qps": qps, **more}


class Ycsb(unittest.TestCase):
    def test_the_keys_are_those_of_the_other_generators(self):
        keys = [ycsb.scrambled(unit, 1_000_000) for unit in (0, 0.05, 0.1, 0.5, 0.7)]
        self.assertEqual(keys, [377_211, 966_620, 995_587, 280_260, 418_938])

    def test_etcd_gets_the_mix_and_the_skew(self):
        options = argparse.Namespace(operation="ycsb-b", keys=1_000_000, value_size=1, seconds=600)
        calls = list(itertools.islice(etcd_load.calls_of(options), 20_000))
        self.assertAlmostEqual(sum(call.method == b"Range" for call in calls), 19_000, delta=250)
        (key, count), = Counter(call.message[2:18] for call in calls).most_common(1)
        self.assertEqual(key, b"key:000000377211")
        self.assertAlmostEqual(count, 20_000 / ycsb.ZETA, delta=200)

    def test_ringkv_bench_gets_the_workload_by_name(self):
        words = RingkvBench("bench", "a:1", "").words("ycsb-a", Load("ycsb-a", 256, 1, 1, 10), 1)
        self.assertEqual(words[:3], ["bench", "ycsb", "a"])


class Large(unittest.TestCase):
    def test_each_size_is_loaded_into_a_new_system(self):
        options = argparse.Namespace(sizes=[4096, 256], operations=["read"], loads=[(1, 1)], keys=10)
        stages = [[(load.operation, load.value_bytes) for load in loads] for loads in compare.stages_for("etcd", options)]
        self.assertEqual(stages, [[("load", 4096), ("read", 4096)], [("load", 256), ("read", 256)]])

    def test_the_data_is_overwritten_three_times_or_the_report_warns(self):
        operations = []
        generator = SimpleNamespace(measure=lambda load, _: operations.append(load.operation) or SimpleNamespace(requests=8))
        times = compare.overwrite_until_steady(SimpleNamespace(generator=generator), Load("load", 1, 1, 1, 10), 600)
        self.assertEqual((times, operations), (3.2, ["write"] * 4))
        rows = [row("ringkv", 1, overwritten=times), row("etcd", 1, overwritten=0.5)]
        slow, uncapped = compare.doubts(rows, argparse.Namespace(uncapped="no right"))
        self.assertRegex(slow, "^etcd .* 0.5 times")
        self.assertRegex(uncapped, "not limited.*no right")


class Chart(unittest.TestCase):
    def test_bars_are_proportional_and_gaps_are_named(self):
        svg = ElementTree.fromstring(chart.draw([row("ringkv", 2000), row("etcd", 500), row("etcd", 9, clients=1),
                                                 row("ringkv", 7, value_size=4096)]))
        widths = [float(bar.get("width")) / chart.BAR_WIDTH for bar in svg.findall("{*}rect")]
        self.assertEqual(widths, [1, 0.25, 1, 0])
        self.assertLessEqual({"2,000", "500", "not measured", "YCSB A"}, {text.text for text in svg.findall("{*}text")})
