"""Measures what a continuous backup costs a cluster under full load, and a restore beside `ringkv load` of a dump.

usage: tools/measure backup-cost [--keys N] [--nodes N] [--seconds N] [--runs N] [--overwrites X] [--store DIR] [PART...]
  --keys N        keys of 4 KiB (default 1000000)
  --nodes N       nodes, each with all shards (default 3). They share the disk
  --seconds N     the length of each load (default 60)
  --runs N        measure N times, alternating, and report medians (default 3)
  --overwrites X  before the loads, overwrite X times the data, so that collection is steady (default 2)
  --store DIR     the backup goes below DIR, which should be off the nodes' disk (default /dev/shm)

  restore  `backup create`, and `backup get` of one key; then a restore of all nodes at once, and a load into new nodes
  writes   overwrites without a backup, while it copies the shards, and while it follows; then a restore of the last one
  (both when none is named)

The load is 16 clients with 32 requests in flight each. CPU time is that of the whole machine, so run nothing else. The default
needs 40 GB of disk, 12 GB in the store, and 20 minutes. Writes
target/backup-cost/backup-cost.json. Exit 0 only if no request failed, and all restored clusters had all keys.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from verify.redis.reference import ask

from measuring import command, proc
from measuring.cluster import ENDLESS_S, Failure, Figures, Load, delete, say
from measuring.side_by_side import medians


class Experiment:
    def __init__(self, options: argparse.Namespace, scratch: Path) -> None:
        self.options, self.cluster = options, command.new_cluster(options, nodes=options.nodes)
        self.machine = self.cluster.machine
        self.store, self.key, self.plan = (str(scratch / name) for name in ("store", "key", "plan"))
        self.dump, self.log = os.path.join(options.out, "dump"), Path(options.out, "commands.log")
        self.rows: dict[str, list[Figures]] = defaultdict(list)
        subprocess.run([options.ringkv, "backup", "key", self.key], stdout=subprocess.DEVNULL, check=True)

    def note(self, row: str, figures: Figures) -> None:
        self.rows[row].append(figures)
        say(line(row, figures))

    def variables(self) -> dict[str, str]:
        return os.environ | {"RINGKV_PROFILE": "none", "RINGKV_ENDPOINTS": self.cluster.endpoints}

    @contextlib.contextmanager
    def commands(self, *lines: list[str]) -> Iterator[Figures]:
        """Runs commands of `ringkv` at once, during a block and to their end. Then the figures have their peak memory, and the
        bytes that one of them has read with `read` and `pread`: those of the backup, and of its own files."""
        figures = {"command_resident_mb": 0.0}
        with self.log.open("ab") as log:
            processes = [subprocess.Popen([self.options.ringkv, *words], stdout=log, stderr=log, env=self.variables())
                         for words in lines]
        try:
            yield figures
            for process in processes:
                os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
                figures["command_read_mb"] = proc.keyed_lines(f"/proc/{process.pid}/io")["rchar"] / 1e6
                _, status, usage = os.wait4(process.pid, 0)
                process.returncode = os.waitstatus_to_exitcode(status)
                if process.returncode != 0:
                    raise Failure(f"{process.args!r} has failed; see {self.log}")
                figures["command_resident_mb"] = max(figures["command_resident_mb"], usage.ru_maxrss * 1024 / 1e6)
        finally:
            for process in processes:
                process.kill()
                process.wait()

    def run(self, *lines: list[str]) -> Figures:
        with self.commands(*lines) as figures:
            return figures

    @contextlib.contextmanager
    def timed(self, row: str) -> Iterator[Figures]:
        """Notes the time of a block, its cost per key, and the figures that it adds."""
        self.machine.wait_until_quiet(30)
        figures: Figures = {}
        before = self.machine.counters()
        yield figures
        change = self.machine.counters() - before
        self.note(row, {"seconds": change.seconds, **change.per_request(self.options.keys), **figures})

    def check_keys(self) -> None:
        reply = ask(self.cluster.address(1, "resp"), b"DBSIZE", timeout=300)
        if reply.value != self.options.keys:
            raise Failure(f"DBSIZE answers {reply} instead of {self.options.keys}")

    def fill(self) -> None:
        self.cluster.load("fill", "read", self.options.keys, 1, write_first=True)
        self.check_keys()

    def restore(self, row: str) -> None:
        cluster = self.cluster
        cluster.configure()
        lines = [["restore", self.store, "--key", self.key, "--config", cluster.path(it, "ringkv.toml")] for it in cluster.ids]
        try:
            with self.timed(row) as figures:
                self.run([*lines[0], "--write-plan", self.plan])
                figures |= self.run(*([*words, "--plan", self.plan] for words in lines))
            cluster.start()
            self.check_keys()
        finally:
            cluster.kill()
            delete(self.machine, cluster.dir)
        os.remove(self.plan)

    def compare_restores(self) -> None:
        with self.cluster.running():
            self.fill()
            with self.timed("backup create") as figures:
                figures |= self.run(["backup", "create", self.store, "--key", self.key])
            self.run(["dump", self.dump])
            key = subprocess.check_output([self.options.ringkv, "scan", "--limit", "1"], env=self.variables(), text=True).strip()
            with self.timed("backup get") as figures:
                figures |= self.run(["backup", "get", self.store, "--key", self.key, "--yes", key])
        for _ in range(self.options.runs):
            self.restore("restore")
            with self.cluster.running():
                with self.timed("load") as figures:
                    figures |= self.run(["load", self.dump])
                self.check_keys()
        os.remove(self.dump)

    def restorable_s(self) -> float:
        """Returns the newest instant that the nodes have heard of; 0 if there is none."""
        return max(self.cluster.metric("backup_restorable_timestamp_seconds"), default=0)

    def write(self, is_copying: bool = False) -> Figures:
        """Writes for the usual time, or until the backup has its first instant."""
        lags = []

        def is_done(_: Load) -> bool:
            if instant := self.restorable_s():
                lags.append(time.time() - instant)
            return is_copying and instant > 0

        load = self.cluster.load("writes", "write", self.options.keys, ENDLESS_S if is_copying else self.options.seconds,
                                 until=is_done)
        return {"seconds": len(load.samples) - 1, **load.figures(), "lag_s_max": max(lags, default=0)}

    def compare_writes(self) -> None:
        with self.cluster.running():
            self.fill()
            count = self.options.overwrites * self.options.keys
            self.cluster.load("overwrites", "write", self.options.keys, ENDLESS_S, until=lambda load: load.completed >= count)
            for _ in range(self.options.runs):
                shutil.rmtree(self.store, ignore_errors=True)
                self.note("writes alone", self.write())
                with self.commands(["backup", "run", self.store, "--key", self.key]) as memory:
                    self.note("writes, copying", self.write(is_copying=True))
                    figures = self.write()
                    self.run(["backup", "stop"])
                self.note("writes, following", figures | memory)
        self.restore("restore with log")


def line(row: str, figures: Figures) -> str:
    return f"{row}: " + ", ".join(f"{name} {value:.1f}" for name, value in figures.items())


def main() -> None:
    parts = {"restore": Experiment.compare_restores, "writes": Experiment.compare_writes}
    parser = command.Parser(__doc__, keys=1_000_000, nodes=3, seconds=60, runs=3)
    parser.add_argument("--overwrites", type=float, default=2)
    parser.add_argument("--store", default="/dev/shm")
    parser.add_parts(*parts)
    options = parser.options()
    with tempfile.TemporaryDirectory(dir=options.store, prefix="ringkv-backup-cost-") as scratch:
        experiment = Experiment(options, Path(scratch))
        for name, part in parts.items():
            if name in options.parts or not options.parts:
                part(experiment)
    Path(options.out, "backup-cost.json").write_text(json.dumps(experiment.rows, indent=1))
    for row, runs in experiment.rows.items():
        print(line(row, medians(runs)))
    if experiment.cluster.errors:
        sys.exit(f"backup-cost: {experiment.cluster.errors} requests have failed")


if __name__ == "__main__":
    command.run(main)
