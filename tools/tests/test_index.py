import re
import unittest
from pathlib import Path

TOOLS = Path(__file__).parent.parent


class Index(unittest.TestCase):
    def test_the_index_has_every_command_and_directory_and_no_others(self):
        rows = [line for line in (TOOLS / "README.md").read_text().splitlines() if line.startswith("| `")]
        listed = {name.rstrip("/") for row in rows for name in re.findall(r"`([\w/-]+)`", row)}
        present = {path.name for path in TOOLS.iterdir() if "." not in path.name} - {"__pycache__"}
        self.assertEqual(listed, present)
