"""Access to the cluster that engine/tests/cluster_python.rs has started for the tests."""

import contextlib
import io
import os
import re
import subprocess
import sys
from pathlib import Path

import ringkv


def endpoints():
    return os.environ["RINGKV_ENDPOINTS"].split(",")


def connect(**options):
    """Returns a client that knows only the first node, and outwaits elections on a busy machine."""
    return ringkv.Client(endpoints()[0], **{"timeout": 60, "socket_timeout": 20, **options})


def split(shard):
    command = [os.environ["RINGKV_BIN"], "admin", "split", str(shard), "--wait", "--profile", "none"]
    subprocess.run(command, check=True, stdout=sys.stderr, timeout=120)


def order(action, node=0):
    """Lets the Rust test kill, start, freeze or resume a node, or recreate the cluster."""
    print(action, node, flush=True)
    assert sys.stdin.readline() == "done\n"


def check_readme(test, with_tls):
    """Runs the examples, and compares what they print with the comments beside `print`."""
    blocks = re.findall(r"```python\n(.*?)```", (Path(__file__).parents[1] / "README.md").read_text(), re.DOTALL)
    code, replaced = re.subn(r"[\d.]+:7051", endpoints()[0], "".join(it for it in blocks if ("ca_file" in it) == with_tls))
    test.assertEqual(replaced, 1)
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exec(code, {"ringkv": ringkv})
    test.assertEqual(output.getvalue().splitlines(), re.findall(r"print\(.*\) +# (.*)", code))
