import re
import unittest
from pathlib import Path

TOOLS = Path(__file__).parent.parent


class Index(unittest.TestCase):
    def test_the_index_has_every_command_and_directory_and_no_others(self):
        rows = [line for line in (TOOLS / "README.md").read_text().splitlines() if line.startswith("| `")]
        listed = {name.rstrip("/") for row in rows for name in re.findall(r"`([\w/-]+)[` ]", row.split("|")[1])}
        commands = (path for folder in ("verify", "release") for path in (TOOLS / folder).iterdir() if path.is_file())
        present = {str(path.relative_to(TOOLS)) for path in (*TOOLS.iterdir(), *commands) if "." not in path.name}
        self.assertEqual(listed, present - {"__pycache__"})
