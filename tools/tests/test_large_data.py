import argparse
import tempfile
import unittest
from collections import Counter
from pathlib import Path

from measuring import data_sets, kept, large_data, memory


class Options(unittest.TestCase):
    def test_the_help_lists_every_row_and_length(self):
        text = large_data.__doc__
        for row in large_data.ROWS:
            self.assertRegex(text, rf"(?m)^ +{row} ")
        for length, seconds in large_data.SECONDS.items():
            self.assertRegex(text, rf"{length}(=|` \(){seconds}\b")

    def test_a_setting_is_for_all_builds_or_for_one(self):
        settings = large_data.settings_by_build(["a.b=1", "new:a.b=2"], ["old", "new"])
        self.assertEqual(settings, {"old": {"a.b": "1"}, "new": {"a.b": "2"}})
        for word in ("b=1", "other:a.b=1", "a.b=", "storage.space_percent=much"):
            self.assertRaises(ValueError, large_data.settings_by_build, [word], ["old"])

    def test_the_disk_space_follows_the_limit_on_garbage(self):
        data = next(data for data in data_sets.DATA_SETS if data.name == "load")
        options = argparse.Namespace(keys=1_000_000, set={"a": {}, "b": {}, "c": {"storage.space_percent": "300"}})
        self.assertEqual([round(data.disk_bytes(options, builds) / 1e9) for builds in ("a", "ab", "ac")], [36, 65, 82])


class Threads(unittest.TestCase):
    def test_threads_that_have_ended_count_as_other(self):
        before, after = Counter(all=1000, core=1000), Counter(all=101_000, core=61_000, idle=10)
        self.assertEqual(kept.thread_figures(before, after, 10), {"nodes_cpu_us": 10, "thread_core_us": 6, "thread_other_us": 4})
        self.assertEqual({kept.thread_group(name) for name in ("read-0-1\n", "read-12-3\n")}, {"read"})


class Memory(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)

    def test_a_new_group_is_a_child_in_version_1_and_a_sibling_in_version_2(self):
        (self.root / "memory/job").mkdir(parents=True)
        for memberships, parent, names in [("4:memory:/job\n0::/\n", "memory/job", memory.FIRST),
                                           ("4:cpu,memory:/docker/1\n", "memory", memory.FIRST),
                                           ("0::/user.slice/shell\n", "user.slice", memory.SECOND),
                                           ("0::/\n", "", memory.SECOND)]:
            self.assertEqual(memory.place(memberships, self.root), (self.root / parent, names))
        self.assertRaises(OSError, memory.place, "1:cpu:/\n", self.root)

    def test_the_cap_on_the_page_cache_leaves_the_processes_their_memory(self):
        for names in (memory.FIRST, memory.SECOND):
            (self.root / names.usage).write_text("1000\n")
            (self.root / "memory.stat").write_text(f"{names.page_cache} 700\n{names.mapped} 100\n")
            memory.Group(self.root, names).limit_page_cache(50)
            self.assertEqual((self.root / names.limit).read_text(), "450")
