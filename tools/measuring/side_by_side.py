"""Measures several sides in turns, and reports medians and ratios: the frame of `large-data` and `watch-cost`."""

import argparse
import contextlib
import json
import os
import shutil
import statistics
import sys
from collections.abc import Callable, Collection, Generator

from measuring.cluster import Cluster, Failure, Figures, say, tool_name
from measuring.machine import Machine
from measuring.pairs import Ratio, ratio
from measuring.report import cpu_model, print_table

Rows = Generator[tuple[str, Figures], None, None]
# Row, build, and the figures of each run.
Results = dict[str, dict[str, list[Figures]]]


def served(cluster: Cluster, rows: Rows, settled: bool = True) -> Rows:
    """Measures the rows on a new cluster."""
    with cluster.running(settled):
        yield from rows
    if cluster.errors:
        raise Failure(f"{cluster.errors} requests have failed; see {cluster.logs}")


def shown(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.{1 if value >= 10 else 2}f}"


def medians(runs: list[Figures]) -> Figures:
    """Errors are added up, because a median would hide those of one run."""
    values = {name: [run[name] for run in runs if name in run] for run in runs for name in run}
    return {name: sum(each) if name == "errors" else statistics.median(each) for name, each in values.items()}


def span(values: Collection[float]) -> str:
    """Returns the range of the values, or one number if both ends look the same."""
    return " to ".join(dict.fromkeys((shown(min(values, default=0)), shown(max(values, default=0)))))


class Report:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.path = os.path.join(options.out, f"{tool_name()}.json")
        self.command = os.environ.get("RINGKV_COMMAND", "")
        self.results: Results = {}
        self.failures: list[str] = []

    def medians(self) -> dict[str, dict[str, Figures]]:
        return {row: {build: medians(runs) for build, runs in builds.items()} for row, builds in self.results.items()}

    def add(self, run: int, build: str, rows: Rows) -> None:
        """Measures the rows, and prints each result at once. A failure ends only these rows."""
        with contextlib.closing(rows):
            try:
                for row, figures in rows:
                    self.results.setdefault(row, {}).setdefault(build, []).append(figures)
                    words = (f"{name}={shown(value)}" for name, value in figures.items())
                    print(f"run {run}, {build}, {row}:", *words, flush=True)
                    self.save()
            except Failure as failure:
                self.fail(f"run {run}, {build}: {failure}")

    def logs(self, run: int, build: str, stage: str) -> str:
        """Returns the directory for the logs of one cluster, without those of an earlier start of the tool."""
        path = os.path.join(self.options.out, "logs", f"{run}-{build}-{stage}")
        shutil.rmtree(path, ignore_errors=True)
        return path

    def fail(self, text: str) -> None:
        say(text)
        self.failures.append(text)
        self.save()

    def save(self) -> None:
        machine = {"cpus": os.cpu_count(), "cpu": cpu_model(), "kernel": os.uname().release}
        ratios = {row: {build: {name: found.as_json() for name in figures if (found := self.ratio(row, build, name))}
                        for build, figures in builds.items()} for row, builds in self.medians().items()}
        document = {"machine": machine, "options": vars(self.options), "medians": self.medians(), "runs": self.results,
                    "failures": self.failures, "command": self.command, "ratios": ratios}
        with open(self.path, "w", encoding="utf-8") as file:
            json.dump(document, file, indent=2)
            file.write("\n")

    def ratio(self, row: str, build: str, name: str) -> Ratio | None:
        """Returns the ratio of a figure to that of the first build."""
        first, runs = next(iter(self.options.builds)), self.results[row]
        return None if build == first else ratio(runs.get(build, []), runs.get(first, []), name)

    def cell(self, row: str, build: str, name: str) -> str:
        """Returns the median of a figure, and the range of the runs."""
        runs = self.results[row].get(build, [])
        median = medians(runs).get(name)
        if median is None:
            return "-"
        text, spread = shown(median), span([run[name] for run in runs if name in run])
        return text if name == "errors" or spread == text else f"{text} ({spread})"

    def print(self, title: str, details: Collection[str]) -> None:
        """Prints the medians, except for the figures that `details` names."""
        first, *others = builds = list(self.options.builds)
        lines = []
        for row, by_build in self.medians().items():
            names = dict.fromkeys(name for column in by_build.values() for name in column if name not in details)
            for index, name in enumerate(names):
                lines.append([row if index == 0 else "", name, *(self.cell(row, build, name) for build in builds),
                              *(str(self.ratio(row, build, name) or "-") for build in others)])
        # After a failure or an interruption, some rows have fewer runs.
        counts = [len(runs) for by_build in self.results.values() for runs in by_build.values()]
        print(f"\n{title}, medians of {span(counts)}, {os.cpu_count()} CPUs ({cpu_model()})")
        print(f"$ {self.command}\n" * bool(self.command), end="")
        print_table(["", "", *builds, *(f"{build}/{first} (95 % interval)" for build in others)], lines)
        print(f"cpu_us, written_kb and read_kb are per request, for the whole machine\n{self.path}")

    def exit(self) -> None:
        if self.failures:
            sys.exit(f"{tool_name()}: FAILED: " + "; ".join(self.failures))


def reported(options: argparse.Namespace, measure: Callable[[Machine, Report], None]) -> Report:
    os.makedirs(options.out, exist_ok=True)
    machine, report = Machine(options.out), Report(options)
    try:
        measure(machine, report)
    except KeyboardInterrupt:
        report.fail("interrupted")
    return report
