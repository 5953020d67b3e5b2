"""Prints the results of tools/compare as tables."""

import os
import platform
import re
import statistics
import textwrap
import time

from measuring.loads import title as title_of
from measuring.pairs import ratio as ratio_of
from measuring.report import cpu_model, print_table

WORKLOAD = ("system", "workload", "value_size", "clients", "pipeline", "large_keys")
DISK = "fio"
# The fio measurement that gives the limit of the disk: large synced writes, a few in flight.
LIMIT_BLOCK_BYTES, LIMIT_DEPTH = 131_072, 4
BLOCK_BYTES = 4096
# Bytes that a log entry needs besides the value, for the key and a header.
ENTRY_BYTES = 100
# If other programs use a larger share of the CPUs, the report contains a warning.
BUSY_SHARE_MAX = 0.05
COMPARED = {"qps": "requests/s", "server_cpu_us": "servers' CPU µs", "p99_us": "P99 µs", "disk_bytes": "disk bytes"}
# The loads without writes, by their name or by their arguments of ringkv-bench.
READS = re.compile(r"(^| )(read|get|mget|hgetall|zrevrange|ycsb.c)( |$)")

HEAD = ["clients", "pipeline", "system", "req/s", "ratio", "P50 ms", "P99 ms", "errors", "disk bytes", "syncs", "CPU µs",
        "client µs", "of disk", "of CPUs", "stolen"]
NOTES = {
    "ratio": "the throughput of the first RingKV in this table, divided by that of this system. In a comparison, it is the mean "
             "of the ratios of pairs, so it may differ from the ratio of the medians beside it.",
    "errors": "failed requests of all rounds, warm-ups included.",
    "disk bytes, syncs": "bytes written to the disk and flushes of its cache, per request.",
    "CPU µs, client µs": "CPU time of all servers and the client, and of the client alone, per request.",
    "of disk": "throughput relative to what the disk allows. That is the lower of two limits: each server writes the value and "
               f"{ENTRY_BYTES} more bytes once, as fast as fio with {LIMIT_DEPTH} writes of {LIMIT_BLOCK_BYTES // 1024} KiB in "
               "flight; and each request takes at least as long as one synced write of fio.",
    "of CPUs": "share of the machine's CPU time that the servers and the client used.",
    "stolen": "share of the machine's CPU time that its host took away.",
}


def row_of(rows, **wanted):
    """Returns the first row with these values, or None."""
    return next((row for row in rows if all(row[key] == value for key, value in wanted.items())), None)


def number(value, digits=0):
    return "-" if value is None else f"{value:,.{digits}f}"


def milliseconds(microseconds):
    return "-" if microseconds is None else number(microseconds / 1000, 2)


def percent(share):
    return "-" if share is None else f"{share * 100:.0f} %"


def comparison(rounds, row, first, other, command):
    """Returns the ratios of the system `first` to `other`, for the load of this row. `rounds` has the rows of all runs."""
    runs = {system.name: [run for run in rounds if run["system"] == system.name and
                          all(run[key] == row[key] for key in WORKLOAD[1:])] for system in (first, other)}
    ratios = {figure: ratio_of(*runs.values(), figure) for figure in COMPARED
              if figure != "disk_bytes" or not READS.search(row["workload"])}
    return {"command": command, "durability": {system.name: system.promise for system in (first, other)},
            "ratios": {figure: found.as_json() for figure, found in ratios.items() if found}, "runs": runs}


def comparison_table(compared):
    """Returns a head, and lines with the means of both sides, their ratio and the verdict."""
    lines = [[COMPARED[figure], *(number(statistics.fmean(run[figure] for run in runs), 1) for runs in compared["runs"].values()),
              f"{found['mean']:.3f}", f"{found['low']:.3f} to {found['high']:.3f}" if found["pairs"] > 1 else "-",
              str(found["pairs"]), found["verdict"]] for figure, found in compared["ratios"].items()]
    return ["mean", *compared["runs"], "ratio", "95 % interval", "pairs", f"{next(iter(compared['runs']))} is"], lines


class Report:
    """The results: rows, the systems by name, warnings, the share of the CPUs that other programs used, and the memory limit."""

    def __init__(self, rows, systems, warnings, busy, memory):
        self.rows, self.systems, self.memory = rows, systems, memory
        self.warnings = list(warnings)
        unknown = () if row_of(rows, system=DISK) else ("of disk",)
        self.head = [column for column in HEAD if column not in unknown]
        self.notes = {term: meaning for term, meaning in NOTES.items() if term not in unknown}
        if busy > BUSY_SHARE_MAX:
            self.warnings.insert(0, f"Other programs used {busy * 100:.0f} % of the CPUs, so these figures are not "
                                    "representative. Stop the programs, and measure again.")

    def machine(self):
        text = f"{os.cpu_count()} CPUs ({cpu_model()}), Linux {platform.release()}, {time.strftime('%Y-%m-%d %H:%M')}."
        limit = row_of(self.rows, system=DISK, value_size=LIMIT_BLOCK_BYTES)
        if limit:
            text += f" The disk takes {limit['qps'] * LIMIT_BLOCK_BYTES / 1e6:,.0f} MB/s of synced writes"
            single = row_of(self.rows, system=DISK, value_size=BLOCK_BYTES)
            text += f", and {single['qps']:,.0f} single ones of 4 KiB a second." if single else "."
        text += " The systems took turns." if any(self.comparisons()) else " The systems ran one after the other."
        text += " All servers and the client share the machine."
        if self.memory:
            text += f" The memory of each system is limited to {self.memory}, page cache included."
        return text

    def disk_share(self, row):
        """Returns the throughput relative to what the disk allows, as explained in NOTES."""
        block = -(-row["value_size"] // BLOCK_BYTES) * BLOCK_BYTES
        single = row_of(self.rows, system=DISK, value_size=block)
        limit = row_of(self.rows, system=DISK, value_size=LIMIT_BLOCK_BYTES)
        copies = self.systems[row["system"]].copies
        if row["workload"] not in ("write", "load") or not (copies and single and limit):
            return None
        allowed = min(limit["qps"] * LIMIT_BLOCK_BYTES / copies / (row["value_size"] + ENTRY_BYTES),
                      single["qps"] * row["clients"] * row["pipeline"])
        return row["qps"] / allowed

    def cells(self, row):
        ringkv = row_of((other for other in self.rows if other["system"].startswith("ringkv")),
                        **{key: row[key] for key in WORKLOAD if key != "system"})
        ratio = ringkv["qps"] / row["qps"] if ringkv and row["qps"] else None
        if ratio and ringkv is not row and ringkv["system"] in (compared := row.get("comparison", {})).get("runs", ()):
            ratio = compared["ratios"].get("qps", {}).get("mean")
        writes = not READS.search(row["workload"])
        cells = [str(row["clients"]), str(row["pipeline"]), row["system"], number(row["qps"]), number(ratio, 2),
                 milliseconds(row["p50_us"]), milliseconds(row["p99_us"]), number(row["errors"]),
                 number(row["disk_bytes"] if writes else None), number(row["syncs"] if writes else None, 3),
                 number(row["cpu_us"], 1), number(row["client_cpu_us"], 1), percent(self.disk_share(row)),
                 percent(row["qps"] * row["cpu_us"] / 1e6 / os.cpu_count()), percent(row["stolen_share"])]
        return [cell for column, cell in zip(HEAD, cells) if column in self.head]

    def sections(self):
        """Yields a title and the rows for each operation and data set, grouped by load."""
        sections = {}
        for row in self.rows:
            if row["system"] != DISK:
                sections.setdefault(title_of(row["workload"], row["value_size"], row["large_keys"]), []).append(row)
        for title, rows in sections.items():
            loads = list(dict.fromkeys((row["clients"], row["pipeline"]) for row in rows))
            rows.sort(key=lambda row: loads.index((row["clients"], row["pipeline"])))
            yield title, rows

    def comparisons(self):
        """Yields a title, the command, a head and lines for each comparison."""
        for row in self.rows:
            if compared := row.get("comparison"):
                shape = f"{row['clients']} x {row['pipeline']} in flight"
                title = title_of(row["workload"], row["value_size"], row["large_keys"])
                yield f"{title}, {shape}", compared["command"], *comparison_table(compared)

    def promises(self):
        head = ["system", "version", "acknowledged writes are", "load generator"]
        return head, [[name, system.version(), system.promise, system.driver] for name, system in self.systems.items()]

    def print(self):
        print(self.machine())
        head, rows = self.promises()
        print()
        for line in (head, *rows):
            print(f"{line[0]:24}{line[1]:20}{line[2]:38}{line[3]}")
        for title, rows in self.sections():
            print(f"\n{title}")
            print_table(self.head, [self.cells(row) for row in rows])
        print()
        for term, meaning in self.notes.items():
            print(textwrap.fill(f"{term}: {meaning}", 120, subsequent_indent="  "))
        for title, command, head, lines in self.comparisons():
            print(f"\n{title}\n$ {command}")
            print_table(head, lines)
        for warning in self.warnings:
            print(f"\nWARNING: {warning}")
