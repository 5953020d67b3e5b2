"""The comparison of APIs finds each kind of break, and accepts what is compatible."""

import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

TOOL = Path(__file__).parent.parent / "public_api"
sys.path.insert(0, str(TOOL))

from listing import list_api  # noqa: E402
from main import problems, without_repeats  # noqa: E402

RELEASED = """
pub struct Open { pub a: u8 }
pub struct Opaque(std::sync::Arc<u8>);
pub enum Closed { A, B { b: u8 } }
#[non_exhaustive] pub enum Growing { C }
pub trait Store { fn get(&self); fn provided(&self) {} }
#[derive(Clone)] pub struct Moved;
impl Opaque { pub fn read(&self, key: &[u8]) -> Option<u32> { None } }
"""


def api(source, *options):
    with tempfile.TemporaryDirectory() as folder:
        words = [TOOL / "rustdoc-json", "-", "--crate-name", "it", "--edition", "2024", "-o", folder, *options]
        subprocess.run(words, input=source, text=True, check=True)
        return list_api([json.loads(Path(folder, "it.json").read_text())])


class Comparison(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.released = api(RELEASED)

    def changed(self, old, new):
        self.assertIn(old, RELEASED)
        return api(RELEASED.replace(old, new))

    def test_breaks_fail_even_if_their_additions_are_listed(self):
        for old, new in (
            ("pub a: u8", "pub a: u8, b: u8"),
            ("pub a: u8", "pub a: u16"),
            ("sync::Arc", "rc::Rc"),
            ("{ A,", "{ A, New,"),
            ("b: u8 }", "b: u8, c: u8 }"),
            ("fn provided(&self) {}", "fn provided(&self);"),
            ("#[derive(Clone)]", ""),
            ("Option<u32>", "Option<u64>"),
            ("read(&self", "read(&mut self"),
        ):
            with self.subTest(new or old):
                current = self.changed(old, new)
                (problem,) = problems(current, self.released, current - self.released)
                self.assertIn("removed or changed", problem)

    def test_documentation_is_checked_too(self):
        api("/// See [`Open`].\npub struct Open;", "-D", "warnings")
        for fault in ("[`Missing`]", "<b>", "https://example.org"):
            with self.subTest(fault), self.assertRaises(subprocess.CalledProcessError):
                api(f"/// See {fault}.\npub struct Open;", "-D", "warnings")

    def test_additions_must_be_listed(self):
        for old, new in (("{ C }", "{ C, D }"), ("fn get(&self);", "fn get(&self); fn more(&self) {}")):
            current = self.changed(old, new)
            self.assertEqual(len(problems(current, self.released, set())), 1)
            self.assertEqual(problems(current, self.released, current - self.released), [])

    def test_moves_and_names_of_parameters_do_not_count(self):
        moved = "#[derive(Clone)] pub struct Moved;"
        self.assertEqual(self.changed(moved, f"mod inner {{ {moved} }} pub use inner::Moved;"), self.released)
        self.assertEqual(self.changed("key:", "name:"), self.released)

    def test_a_conversion_counts_under_its_target_only(self):
        own, repeated = "c::B impl From<A> for B", "c::A impl From<A> for B"
        self.assertEqual(without_repeats({own, repeated}), {own})
        self.assertEqual(without_repeats({repeated}), {repeated})
