"""Runs the examples of the tutorial and the recipes against `ringkv demo`.

It needs the Python client, and `ringkv` in the PATH, so engine/tests/cluster_python.rs starts it.

A `console` block has commands with their output, in which `...` stands for any lines. Further lines, such as warnings, are
allowed. A `text` block has later output of the last command that keeps running. In a `python` block, the comment beside each
`print` is its output.
"""

import contextlib
import io
import itertools
import os
import re
import signal
import socket
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
PORTS = [base + node for base in (7050, 7060, 8080, 62790, 63790, 64790) for node in (1, 2, 3, 4)]
KEEPS_RUNNING = ("ringkv demo", "ringkv watch", "ringkv backup run", "ringkv serve")


def free_offset():
    # These ports lie between those that engine/tests/cluster_demo.rs uses.
    for offset in range(205, 726, 20):
        with contextlib.suppress(OSError):
            for port in PORTS:
                socket.create_server(("127.0.0.1", port + offset)).close()
            return offset
    raise OSError("no free ports for a demo")


class Examples(unittest.TestCase):
    def setUp(self):
        home = tempfile.TemporaryDirectory()
        self.addCleanup(home.cleanup)
        self.home, self.offset, self.running = home.name, free_offset(), []
        self.env = {"PATH": os.environ["PATH"], "HOME": self.home, "TMPDIR": self.home}
        self.env |= {"RINGKV_PORT_OFFSET": str(self.offset), "RINGKV_ENDPOINTS": f"127.0.0.1:{7051 + self.offset}"}

    def test_tutorial(self):
        self.varying = r"\s+|[\d.]+"
        self.follow("tutorial.md")

    def test_recipes(self):
        self.varying = r"\s+"
        self.enter("ringkv demo", "RingKV is running, with 3 replica(s) of each shard.")
        self.enter("ringkv status --wait 60", "")
        self.follow("recipes.md")

    def follow(self, page):
        ports = rf"\b({'|'.join(map(str, PORTS))})\b"
        text = re.sub(ports, lambda port: str(int(port[0]) + self.offset), (DOCS / page).read_text())
        blocks, names = re.findall(r"```(\w+)\n(.*?)```", text, re.DOTALL), {}
        self.assertTrue(blocks)
        for language, block in blocks:
            if language == "python":
                with contextlib.redirect_stdout(io.StringIO()) as output:
                    exec(block, names)
                self.assertEqual(output.getvalue().splitlines(), re.findall(r"print\(.*\) +# (.*)", block))
            elif language == "text":
                self.wait_for_output(block)
            else:
                self.assertEqual((language, block[:2]), ("console", "$ "))
                for step in re.split(r"(?m)^\$ ", block)[1:]:
                    self.enter(*step.split("\n", 1))
        if "client" in names:
            names["client"].close()

    def enter(self, command, expected):
        """Does what a reader does with a command."""
        print("$", command, flush=True)
        if command.startswith(KEEPS_RUNNING):
            self.start(command.removesuffix("&"))
            return self.wait_for_output(expected)
        demo, guide = self.running[0]
        if command.startswith("kill -9"):
            # A paused demo does not restart the node, however long the next commands take.
            demo.send_signal(signal.SIGSTOP)
            command = re.search(r"kill -9 \d+", guide.read_text())[0]
        elif "--wait" in command:
            demo.send_signal(signal.SIGCONT)
        command = command.replace("$!", str(self.running[-1][0].pid)).replace("redis-cli", "redis-cli --no-raw")
        for attempt in itertools.count():
            process = self.shell(command, subprocess.PIPE)
            output = process.communicate()[0]
            if process.returncode == int("down:" in expected or "hint:" in expected) and self.shows(output, expected):
                return
            self.assertTrue(command.startswith("ringkv status"), f"exit code {process.returncode}:\n{output}")
            self.pause(attempt, output)

    def shell(self, command, output):
        # The command ends with this process, also if that is killed.
        arguments = ["setpriv", "--pdeathsig", "KILL", "bash", "-o", "pipefail", "-c", command]
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.STDOUT}
        return subprocess.Popen(arguments, cwd=self.home, env=self.env, text=True, **streams)

    def start(self, command):
        path = Path(self.home, f"output-{len(self.running)}")
        with path.open("w") as output:
            process = self.shell(f"exec {command}", output)
        self.running.append((process, path))
        self.addCleanup(process.wait)
        self.addCleanup(process.terminate)
        self.addCleanup(process.send_signal, signal.SIGCONT)

    def wait_for_output(self, expected):
        for attempt in itertools.count():
            output = self.running[-1][1].read_text()
            if self.shows(output, expected):
                return
            self.pause(attempt, output)

    def pause(self, attempt, output):
        for process, path in self.running:
            self.assertIsNone(process.poll(), f"`{process.args[-1]}` has ended:\n{path.read_text()}")
        if attempt == 100:
            print(f"still waiting for the documented output; so far:\n{output}", flush=True)
        time.sleep(0.2)

    def shows(self, output, expected):
        """True if the output has all expected lines."""
        found, wanted = ({re.sub(self.varying, "", line) for line in text.splitlines()} for text in (output, expected))
        return wanted - {"", "..."} <= found


if __name__ == "__main__":
    unittest.main()
