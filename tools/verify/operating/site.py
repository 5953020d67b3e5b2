"""The machines of one cluster: their configurations, directories and processes, and the commands that an operator types."""

import json
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

NAME = "shop"
SHARDS = 4
# The sizes of `ringkv demo`, in MiB. All other settings keep their defaults.
SIZES = {
    "wal": {"segment_bytes": 33, "retain_bytes": 132, "cache_bytes": 32},
    "storage": {"cache_bytes": 64, "write_buffer_bytes": 32, "free_bytes_min": 96},
}


class Broken(Exception):
    """A rule is broken."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


LOST = "an acknowledged write is readable, or the read fails"
TWO_CLUSTERS = "no two clusters serve under one name"
INCOMPLETE = "a command that exits with 0 has done all of its job"
DESTROYED = "nothing destroys a copy without consent"
UNHEALTHY = "a cluster with a majority becomes healthy"
FAILED = "a documented step succeeds"


def becomes_true(condition: Callable[[], object], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True


@dataclass
class Node:
    id: int
    host: str
    # The directory that is lost with the node's disk.
    disk: Path
    config: Path
    # The command in the node's unit file.
    usual: list[str | Path]
    log: Path
    process: subprocess.Popen[bytes] | None = None
    # The size of the log at the last start.
    logged: int = 0

    @property
    def data(self) -> Path:
        return self.disk / "data" if self.config.parent == self.disk else self.disk

    @property
    def runs(self) -> bool:
        process = self.process
        return process is not None and process.poll() is None

    def start(self, *options: str) -> None:
        assert not self.runs
        with self.log.open("ab") as log:
            self.logged = log.tell()
            self.process = subprocess.Popen([*self.usual, *options], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        if self.process:
            self.process.send_signal(how)
            self.process.wait()
        self.process = None

    def empty(self) -> None:
        assert not self.runs
        shutil.rmtree(self.disk, ignore_errors=True)

    def last_words(self, lines: int = 3) -> str:
        with self.log.open("rb") as log:
            log.seek(self.logged)
            return "\n".join(log.read().decode(errors="replace").splitlines()[-lines:])


def copy(source: Path, target: Path) -> None:
    """Copies a directory as the manual says, in place of the target."""
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True)


class Site:
    """Sites differ in their addresses, but all their clusters have the same name."""

    def __init__(self, ringkv: Path, root: Path, number: int, patience: int) -> None:
        self.ringkv, self.root, self.number, self.patience = ringkv, root, number, patience
        # All nodes that were ever set up, and the ids of those that belong to the cluster.
        self.nodes: dict[int, Node] = {}
        self.member_ids: set[int] = set()
        root.mkdir(parents=True)

    def __enter__(self) -> "Site":
        return self

    def __exit__(self, *_: object) -> None:
        for node in self.nodes.values():
            node.stop()
            node.empty()

    @property
    def members(self) -> list[Node]:
        return [self.nodes[member] for member in sorted(self.member_ids)]

    def host(self, node: int) -> str:
        return f"127.87.{self.number}.{node}"

    def endpoints(self) -> str:
        return ",".join(node.host for node in self.members if node.runs)

    def command(self, *words: object) -> subprocess.CompletedProcess[str]:
        """Runs `ringkv` without a terminal."""
        line = [str(word) for word in (self.ringkv, *words)]
        try:
            return subprocess.run(line, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=3 * self.patience)
        except subprocess.TimeoutExpired as error:
            raise Broken(FAILED, f"`{' '.join(line[1:])}` does not end: {error.stdout!r:.2000} {error.stderr!r:.2000}") from None

    def ask(self, *words: object) -> subprocess.CompletedProcess[str]:
        """Runs a command against the cluster."""
        return self.command(*words, "--endpoints", self.endpoints())

    @staticmethod
    def must(done: subprocess.CompletedProcess[str]) -> str:
        if done.returncode != 0:
            raise Broken(FAILED, f"`{' '.join(done.args[1:])}` exits with {done.returncode}: {done.stdout[-600:]}{done.stderr}")
        return done.stdout

    def option(self, name: str, *command: str) -> list[str]:
        """Returns the name of an option or a subcommand, or nothing if an earlier release lacks it."""
        return [name] if re.search(rf"(?m)^ +{name}\b", self.command(*command, "--help").stdout) else []

    def show(self, *words: object) -> Any:
        return json.loads(self.must(self.ask(*words, "--output", "json")))

    def set_up(self, ids: list[int], in_one_directory: bool = False) -> list[Node]:
        """Configures nodes that list each other, and no other node."""
        listed = [word for node in ids for word in ("--node", f"{node}={self.host(node)}")]
        for node in ids:
            options = ["--id", str(node), "--cluster", NAME, "--cores", "1", "--no-pin", "--shards", str(SHARDS), *listed]
            disk = self.root / f"disk-{node}"
            config = disk / "ringkv.toml" if in_one_directory else self.root / f"node-{node}.toml"
            usual: list[str | Path] = [self.ringkv, "serve"]
            if in_one_directory:
                usual += ["--data", disk, *options]
            else:
                usual += ["--config", config]
                self.must(self.command("init", config, "--no-sizing", "--data-dir", disk, *options))
                config.write_text(with_small_files(config.read_text()))
            self.nodes[node] = Node(node, self.host(node), disk, config, usual, self.root / f"node-{node}.log")
        self.member_ids.update(ids)
        return [self.nodes[node] for node in ids]

    def found(self, count: int, in_one_directory: bool = False) -> None:
        nodes = self.set_up(list(range(1, count + 1)), in_one_directory)
        if not in_one_directory and self.option("found"):
            self.must(self.command("found", "--config", nodes[0].config))
        for node in nodes:
            node.start()
        self.must(self.ask("status", "--wait", self.patience))
        if not becomes_true(lambda: self.ask("admin", "map").stdout and self.is_at_newest_level(), self.patience):
            raise Broken(UNHEALTHY, "a new cluster does not reach its feature level")

    def is_at_newest_level(self) -> bool:
        reports = [node["status"] for node in self.show("status")["nodes"]]
        return all(report["level"] == report["level_supported"] for report in reports)

    def voters(self) -> dict[int, set[int]]:
        """Returns the nodes that have a complete copy of each shard."""
        shards = self.show("admin", "describe")
        return {shard["shard"]: {it["node"] for it in shard["members"] if it["role"] == "voter"} for shard in shards}


def with_small_files(config: str) -> str:
    for section, sizes in SIZES.items():
        for key, mib in sizes.items():
            config, found = re.subn(rf"(?ms)(^\[{section}\].*?^{key} = )\S+", rf"\g<1>{mib << 20}", config, count=1)
            assert found, key
    return config
