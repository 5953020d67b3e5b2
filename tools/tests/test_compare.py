import argparse
import contextlib
import io
import itertools
import json
import os
import subprocess
import tempfile
import unittest
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from xml.etree import ElementTree

from measuring import chart, compare, etcd_load, tables, ycsb
from measuring.compare_report import WORKLOAD, Report, comparison
from measuring.loads import Generator, Load, Measured, RedisBench, RingkvBench
from measuring.systems import System, new_system, started


def row(system, qps, **more):
    return {"system": system, "workload": "ycsb-a", "value_size": 256, "clients": 16, "pipeline": 32, "large_keys": 10,
            "qps": qps, **more}


def options_of(**more):
    return argparse.Namespace(**{"data": "", "sizes": [4096, 256], "loads": [(1, 1)], "keys": [10], "rounds": 1, "load": [],
                                 "table": None, **more})


def stages(name, **more):
    options = options_of(**more)
    return [[(load.operation, load.value_bytes) for load in loads]
            for loads in compare.stages_for(new_system(name, options), options)]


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
        self.assertEqual(stages("etcd", operations=["read", "hset"]),
                         [[("load", 4096), ("read", 4096)], [("load", 256), ("read", 256)]])

    def test_each_data_set_is_written_once_for_all_rounds(self):
        self.assertEqual(stages("kvrocks", operations=["read", "mixed", "ycsb-a", "zadd"], sizes=[256], rounds=2),
                         [[("load", 256), *[("read", 256), ("mixed", 256)] * 2], [("load-zadd", 1000), *[("zadd", 1000)] * 2]])

    def test_memory_is_per_system_or_per_server(self):
        for memory, server_memory, expected in ((9, None, [9, 9]), (None, 5, [15, 5])):
            options = options_of(memory=memory, server_memory=server_memory)
            self.assertEqual([new_system(name, options).memory for name in ("ringkv-redis", "kvrocks")], expected)

    def test_only_the_other_system_runs_the_other_build(self):
        options = options_of(ringkv="new", other="old")
        self.assertEqual([new_system(name, options).program() for name in ("ringkv-other", "ringkv")], ["old", "new"])

    def test_the_data_is_overwritten_three_times_or_the_report_warns(self):
        operations = []
        generator = SimpleNamespace(measure=lambda load, _: operations.append(load.operation) or SimpleNamespace(requests=8))
        times = compare.overwrite_until_steady(SimpleNamespace(generator=generator), Load("load", 1, 1, 1, 10), 600)
        self.assertEqual((times, operations), (3.2, ["write"] * 4))
        rows = [row("ringkv", 1, overwritten=times), row("etcd", 1, overwritten=0.5)]
        slow, uncapped = compare.doubts(rows, argparse.Namespace(uncapped="no right"))
        self.assertRegex(slow, "^etcd .* 0.5 times")
        self.assertRegex(uncapped, "not limited.*no right")


class Redis(unittest.TestCase):
    def test_operations_become_loads_of_ringkv_bench(self):
        bench = RedisBench("bench", [1, 2], "")
        for operation, name in (("load", "set"), ("mixed", "get-set"), ("load-hset", "hset"), ("incr", "incr")):
            words = bench.words(operation, Load(operation, 256, 1, 1, 10), 1)
            self.assertEqual(words[1:3] + words[7:9], ["redis", name, "--endpoints", "127.0.0.1:1,127.0.0.1:2"])

    def test_kvrocks_syncs_again_after_its_keys_are_written(self):
        system, steps = new_system("kvrocks-sync", options_of()), []
        system.server, system.serve = mock.Mock(), steps.append
        system.generator = SimpleNamespace(fill=lambda *_: steps.append("fill"))
        system.fill(Load("load-hset", 1000, 1, 1, 10), 1)
        self.assertEqual(steps, ["no", "fill", "yes"])

    def test_failed_requests_are_counted_but_an_old_report_is_no_result(self):
        report = {"requests": 10, "errors": 3, "error_examples": {}, "qps": 7, "latency_us": {"p50": 1, "p99": 2},
                  "generator": {"cpu_us_per_request": 1}, "workload": {"value_size": 1000}}
        with tempfile.TemporaryDirectory() as directory:
            bench, load = RedisBench("bench", [1], directory), Load("hset", 1000, 1, 1, 10)
            bench.words = lambda *_: ["sh", "-c", 'echo "$0" >"$1"; exit 1', json.dumps(report), bench.report]
            self.assertEqual((bench.measure(load, 1).requests, bench.errors), (7, 3))
            bench.words = lambda *_: ["false"]
            self.assertRaises(SystemExit, bench.measure, load, 1)

    def test_the_median_does_not_hide_the_errors_of_one_round(self):
        (merged,) = compare.medians([row("ringkv", qps, errors=errors) for qps, errors in ((1, 0), (2, 0), (9, 4))])
        self.assertEqual((merged["qps"], merged["errors"]), (2, 4))


class Sides(unittest.TestCase):
    def test_other_pairs_each_ringkv_and_a_load_joins_all_systems(self):
        for load, groups in (([], [["ringkv-redis", "ringkv-redis-other"], ["valkey"]]),
                             (["redis", "set"], [["ringkv-redis", "ringkv-redis-other", "valkey"]])):
            self.assertEqual(compare.groups_of(options_of(systems=["ringkv-redis", "valkey"], other="old", load=load)), groups)

    def test_load_reaches_ringkv_bench_and_only_writes_wait_for_valkey(self):
        for name, more in (("hset", ["--no-load", "--waitaof"]), ("get", ["--no-load"])):
            bench = RedisBench("bench", [1], "", waitaof=True)
            with mock.patch("measuring.loads.run") as run, mock.patch.object(bench, "results"):
                bench.measure(Load("title", 0, 3, 4, words=("redis", name, "--keys", "7")), 0.5)
            self.assertEqual(run.call_args.args[0], ["bench", "redis", name, "--keys", "7", "--endpoints", "127.0.0.1:1",
                                                     *"--profile none --clients 3 --pipeline 4 --seconds 0.5".split(),
                                                     "--warmup", "0", "--json", "bench.json", *more])

    @mock.patch("os.sync")
    def test_old_command_line_divides_its_time_and_keeps_its_keys(self, _):
        systems, lengths = {name: new_system(name, options_of(other="old")) for name in ("ringkv", "ringkv-other")}, []
        for system, qps in zip(systems.values(), (30, 20), strict=True):
            system.generator = Generator()
            system.generator.measure = lambda _, seconds, qps=qps: lengths.append(seconds) or Measured(9, qps, 1, 2, 3)
        with contextlib.redirect_stderr(io.StringIO()):
            runs = sum(compare.measure_load(systems, Load("write", 16, 1, 1), options_of(warmup=None), None, 20, None), [])
        self.assertEqual(lengths, [0.5, 2, 0.5, 2, *[2] * 18])
        keys = "qps p50_us p99_us disk_bytes cpu_us client_cpu_us syncs stolen_share overwritten errors".split()
        self.assertLessEqual({*WORKLOAD, *keys}, set(compare.medians(runs)[0]))
        self.assertEqual(comparison(runs, runs[1], *systems.values(), "")["ratios"]["qps"]["verdict"], "50.0 % higher")

    @mock.patch("os.sync")
    def test_side_stands_still_outside_its_turn_and_ends_after_ctrl_c(self, _):
        with tempfile.TemporaryDirectory() as directory, self.assertRaises(KeyboardInterrupt):
            systems = [System(options_of(data=directory, keys=None), name) for name in "ab"]
            for system in systems:
                system.start = lambda system=system: system.spawn("server", ["sleep", "600"])
            with started(systems):
                self.assertEqual(os.waitid(os.P_PID, systems[0].running()[0], os.WSTOPPED).si_code, os.CLD_STOPPED)
                raise KeyboardInterrupt
        self.assertEqual([system.running() for system in systems], [[], []])


class Tables(unittest.TestCase):
    def test_each_table_is_in_the_help_and_has_defaults(self):
        script = (Path(__file__).parents[1] / "compare").read_text()
        for name in tables.TABLES:
            self.assertRegex(script, rf"(?s)\n# +{name} .*\n +{name}\) defaults=")

    def test_a_load_keeps_its_own_keys(self):
        self.assertEqual([load.words[-1] for load in tables.loads_of("request-cost", 7, None)], "7 7 5000 5000 7 7".split())

    def test_etcd_gets_only_the_transfers_across_shards_and_takes_no_turns(self):
        more = {"table": "transfer-cost", "table_keys": 7, "table_clients": 0, "keys": None, "other": ""}
        self.assertEqual(stages("etcd", **more), [[("redis transfer", 0)]])
        self.assertEqual(compare.groups_of(options_of(systems=["ringkv-plain", "etcd"], **more)), [["ringkv-plain"], ["etcd"]])
        self.assertEqual(len(compare.groups_of(options_of(systems=["ringkv-plain", "ringkv-one-shard"], **more))), 1)


class Mistakes(unittest.TestCase):
    def test_bad_options_are_refused_before_anything_runs(self):
        cases = [("--svg .", "0", "--svg must name a file"), ("--json new/", "0", "--json must name a file"),
                 ("--json /dev/null/rows", "0", "--json: cannot write"), ("", "737", "from 0 to 736"),
                 ("--large --systems valkey", "736", "some of fio,ringkv,"), ("--large --operations ycsb-d", "0", "ycsb-c,hset"),
                 ("--large --memory 3GiB", "0", "MiB without a unit"), ("-- write", "0", "two different sides"),
                 ("-- redis set", "0", "is for ringkv-redis,"), ("--other a -- read --json=b", "0", "leave --json out"),
                 ("--sizes 1 -- write", "0", "describe the load after --"), ("--precision 2", "0", "need a load"),
                 ("--runs 2", "0", "need --table"), ("--table none", "0", "--table must be"),
                 ("--table transfer-cost", "0", "some of ringkv-plain,"), ("--table request-cost -- read", "0", "its own loads")]
        for words, offset, message in cases:
            # If the mistake is not noticed, the missing program ends the run.
            environment = {**os.environ, "RINGKV_PORT_OFFSET": offset, "RINGKV_BIN": "/dev/null"}
            with tempfile.TemporaryDirectory() as directory:
                done = subprocess.run([Path(__file__).resolve().parents[1] / "compare", "--systems", "ringkv", *words.split()],
                                      cwd=directory, env=environment, capture_output=True, text=True, check=False)
            self.assertEqual(done.returncode, 1)
            self.assertIn(message, done.stderr)

    @mock.patch("os.sync")
    def test_a_malformed_answer_fails_only_its_system(self, _):
        for answer, message in (("running 0 tests", "RINGKV_BASELINE_BIN"), ("{", "JSONDecodeError"), ("{}", "TypeError")):
            with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stderr(io.StringIO()):
                program = Path(directory, "baseline")
                program.write_text(f"#!/bin/sh\nwhile read -r load; do echo '{answer}'; done\n")
                program.chmod(0o700)
                options = options_of(data=directory, keys=None, baseline=program, warmup=None, seconds=1)
                loads = [Load("write", 1, 1, 1)] * 2
                (failure,) = compare.measure_group(["rocksdb"], loads, options, None, [], [])
            self.assertIn(message, failure)

    def test_a_program_that_cannot_run_has_no_version(self):
        self.assertEqual(new_system("ringkv", options_of(ringkv="/dev/null")).version(), "unknown")


class Table(unittest.TestCase):
    def test_the_share_of_the_disk_needs_fio(self):
        figures = dict.fromkeys("p50_us p99_us errors disk_bytes syncs cpu_us client_cpu_us stolen_share".split(), 1)
        for names in (["etcd"], ["etcd", "fio"]):
            rows = [row(name, 1, **figures) for name in names]
            report = Report(rows, {name: new_system(name, options_of()) for name in names}, [], 0, None)
            self.assertEqual(["of disk" in report.head, "of disk" in report.notes], ["fio" in names] * 2)
            self.assertEqual(len(report.cells(rows[0])), len(report.head))


class Chart(unittest.TestCase):
    def test_bars_are_proportional_and_gaps_are_named(self):
        svg = ElementTree.fromstring(chart.draw([row("ringkv", 2000), row("etcd", 500), row("etcd", 9, clients=1),
                                                 row("ringkv", 7, value_size=4096)]))
        widths = [float(bar.get("width")) / chart.BAR_WIDTH for bar in svg.findall("{*}rect")]
        self.assertEqual(widths, [1, 0.25, 1, 0])
        self.assertLessEqual({"2,000", "500", "not measured", "YCSB A", "10 keys. Each group of bars has its own scale."},
                             {text.text for text in svg.findall("{*}text")})
