"""Writes the results of tools/performance into the marked regions of the page's text."""

import re
import textwrap
from collections.abc import Callable, Iterable
from typing import Any

from measuring import chart
from measuring.side_by_side import medians, shown, span

# The stored measurements by name. Each has the raw `result` of its tool.
Records = dict[str, dict[str, Any]]

REGION = re.compile(r"(<!-- begin ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
REDIS_LOADS = {"get": "GET", "mget": "MGET of ten keys", "hgetall": "HGETALL of ten fields",
               "zrevrange": "ZREVRANGE of ten members", "incr": "INCR", "hset": "HSET", "queue": "LPUSH and RPOP",
               "limiter": "a rate limiter's script", "bullmq": "jobs of BullMQ",
               "pipelined-get": "GET, in pipelines of 16", "pipelined-limiter": "the limiter's script, in pipelines of 16"}
PORTS = {"ringkv": "binary protocol", "ringkv-redis": "cluster port", "ringkv-plain": "plain port",
         "ringkv-one-shard": "Redis port"}
PRODUCTS = {"rocksdb": "RocksDB", "etcd": "etcd", "valkey-always": "Valkey", "kvrocks-sync": "Kvrocks"}


def table(head: list[str], rows: Iterable[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (head, ["---"] * len(head), *rows))


def cells(figures: dict[str, float], **units: str) -> list[str]:
    """Returns the named figures with their units. The cell of a missing figure, or of a zero, is empty."""
    return [f"{shown(figures[name])} {unit}".strip() if round(figures.get(name, 0), 2) else "" for name, unit in units.items()]


def rate(row: dict[str, Any]) -> str:
    return f"{row['qps']:,.0f} ({shown(row['p99_us'] / 1000)} ms)"


def interval(ratio: dict[str, float]) -> str:
    return f"{ratio['mean']:.2f} ({ratio['low']:.2f} to {ratio['high']:.2f})"


def sustained(result: Any) -> str:
    keys, seconds, found = result["options"]["keys"], result["options"]["seconds"], result["medians"]
    rows = {"read": (f"{keys:,} keys: reads", seconds["read"]),
            "mixed": ("half reads, half writes", seconds["mixed"]),
            "overwrite": ("overwrites", seconds["overwrite"]),
            "new": ("new keys, on an empty cluster", seconds["new"]),
            "memory": (f"{keys // 10:,} keys: reads from memory", seconds["small"]),
            "low, read": ("the same by 100 clients without pipelining", seconds["small"] / 2),
            "low, write": ("writes by those clients", seconds["small"] / 2)}
    steady, space = found["overwrite, until steady"]["ringkv"], found["overwrite"]["ringkv"]["disk_to_live_ratio"]
    return table(["", "run", "requests/s", "range of the runs", "P99", "CPU time", "CPUs idle", "written", "read"], (
        [title, f"{length:g} s", *cells(found[row]["ringkv"], per_s=""),
         span([run["per_s"] for run in result["runs"][row]["ringkv"]]),
         *cells(found[row]["ringkv"], p99_ms="ms", cpu_us="µs", idle_percent="%", written_kb="KB", read_kb="KB")]
        for row, (title, length) in rows.items())) + (
        f"\n\nBefore the mixed load and the overwrites, the data was overwritten {steady['per_s'] * steady['seconds'] / keys:.1f}"
        f" times.\nA node's directory then takes {space:.1f} times the live data, with its log and spare files."
        f"\nAfter `kill -9` of all three nodes under load, they serve again in {found['restart']['ringkv']['serving_s']:.1f} s.")


def beyond_memory(result: Any) -> str:
    keys, key_bytes = result["options"]["keys"], result["options"]["key_size"]
    titles = {"read-256": f"{4 * keys:,} values of 256 bytes, with the default memory",
              "read-256-capped": "the same, with little memory",
              "read-capped": f"{keys:,} values of 4 KiB under keys of {key_bytes} bytes, with little memory"}
    found = {row: builds["ringkv"] for row, builds in result["medians"].items()}
    return table(["reads", "table files ÷ memory", "requests/s", "P99", "CPU time", "read"], (
        [title, *(cells(found[row], tables_to_memory_ratio="", per_s="", p99_ms="ms", cpu_us="µs", read_kb="KB")
                  if row in found else ["not measured", *[""] * 4])] for row, title in titles.items()))


def rates(result: Any, names: dict[str, str], *more_rows: list[str]) -> str:
    """Returns a table of the rows of tools/compare, with a column for each system."""
    systems, loads = (list(dict.fromkeys(row[key] for row in result)) for key in ("system", "workload"))
    found = {(row["system"], row["workload"]): row for row in result}
    return table(["requests/s (P99)", *(names.get(system, system) for system in systems)],
                 [*([chart.LOADS[load], *(rate(found[system, load]) for system in systems)] for load in loads), *more_rows])


def stores(result: Any) -> str:
    overwritten = {row["system"]: f"{row['overwritten']:.1f} times" for row in result if row["workload"] != "load"}
    return ("![Requests per second of RingKV, one RocksDB and etcd, for new keys and for YCSB](images/throughput.svg)\n\n"
            + rates(result, chart.NAMES, ["data overwritten before YCSB", *overwritten.values()]))


def redis(results: dict[str, Any]) -> str:
    def ratio(row: dict[str, Any]) -> str:
        return interval(found) if (found := row["comparison"]["ratios"].get("qps")) else ""

    def figures(rows: Any) -> list[str]:
        found = {row["system"].partition("-")[0]: row for row in rows}
        columns = (rate, "ringkv"), (rate, "valkey"), (rate, "kvrocks"), (ratio, "valkey"), (ratio, "kvrocks")
        return [cell(found[store]) if store in found else "" for cell, store in columns]

    return table(["requests/s (P99)", "RingKV", "Valkey", "Kvrocks", "RingKV ÷ Valkey", "RingKV ÷ Kvrocks"], (
        [title, *(figures(results[load]) if load in results else ["not measured", *[""] * 4])]
        for load, title in REDIS_LOADS.items()))


def transfers(result: Any) -> str:
    titles = {"redis transfer": "across shards", "redis transfer-slot": "within one shard",
              "redis transfer-hot": "one hot account"}
    return table(["", "transfers/s (P99)", "range of the runs"], (
        [f"etcd {row['version']}" if row["system"] == "etcd" else titles[row["workload"]], rate(row), span(row["qps_range"])]
        for row in result))


def backup(result: Any) -> str:
    def rows(titles: dict[str, str], **units: str) -> Iterable[list[str]]:
        return ([title, str(len(result[row])), *cells(medians(result[row]), seconds="s", **units)]
                for row, title in titles.items())

    writes = {"writes alone": "without a backup", "writes, copying": "during its first copy, without `--rate`",
              "writes, following": "while it follows"}
    commands = {"backup create": "`backup create`", "backup get": "`backup get` of one key", "restore": "`restore`",
                "restore with log": "`restore`, with the log of the overwrites", "load": "`load` of a dump"}
    return "\n\n".join([
        table(["overwrites", "runs", "length", "requests/s", "P99", "CPU time", "longest lag"],
              rows(writes, per_s="", p99_ms="ms", cpu_us="µs", lag_s_max="s")),
        table(["command", "runs", "time", "peak memory", "files read by one process"],
              rows(commands, command_resident_mb="MB", command_read_mb="MB"))])


def recovery(result: Any) -> str:
    titles = {"away": "a short outage, at half load", "long": "a long outage, at half load",
              "empty": "an empty disk, without load", "rebuild": "an empty disk, at full load",
              "damage": "300 flipped bits across all nodes"}
    return table(["what happened", "recovered after", "snapshots", "requests/s meanwhile", "P99"], (
        [title, "".join(cells(result[part], seconds_to_caught_up="s", seconds_to_repaired="s")), str(result[part]["snapshots"]),
         *cells(result[part], requests_per_s_meanwhile="", p99_ms="ms")] for part, title in titles.items()))


def security(result: Any) -> str:
    titles = {"write": "writes", "read": "reads from memory",
              "redis-benchmark": "SET of 3 bytes, by 50 clients of redis-benchmark"}
    found = {(row["workload"].split()[0], row["system"]): row for row in result}
    return table(["requests/s", "without", "with TLS and users", "ratio"], (
        [title, *(shown(found[load, system]["qps"]) for system in ("ringkv", "ringkv-users")),
         interval(found[load, "ringkv"]["comparison"]["ratios"]["qps"])] for load, title in titles.items()))


def watches(result: Any) -> str:
    (slow, latency), *floods = result["medians"].items()
    rows = [(f"P99 from write to event, at {slow}", latency, "p99_ms", "ms")]
    for load, figures in floods:
        rows += [(f"events/s to {load}", figures, "events_per_s", ""),
                 ("the servers' CPU time per event", figures, "servers_cpu_us_per_event", "µs")]
    return table(["", "etcd", "binary protocol", "HTTP"], (
        [title, *(cells(figures[system], **{name: unit})[0] for system in ("etcd", "binary", "http"))]
        for title, figures, name, unit in rows))


TABLES: dict[str, Callable[[Any], str]] = {
    "sustained": sustained, "beyond-memory": beyond_memory, "stores": stores, "redis-one": redis, "redis-three": redis,
    "ports": lambda result: rates([row for row in result if row["workload"] != "load"], PORTS),
    "cold-updates": lambda result: rates(result, chart.NAMES),
    "transfers": transfers, "backup": backup, "recovery": recovery, "security": security, "watches": watches}


def machine(records: Records) -> str:
    setup, *others = (record["setup"] for record in records.values())
    if any(other != setup for other in others):
        raise SystemExit("performance: the stored results are of different builds or machines; measure all sections again")
    compared = (row for record in records.values() if record["command"].startswith("compare") for row in record["result"])
    versions = sorted({f"{PRODUCTS[row['system']]} {row['version']}" for row in compared if row["system"] in PRODUCTS})
    return table(["the measurement", max(record["date"] for record in records.values())], [
        ["machine", setup["machine"]],
        ["programs", ", ".join([f"RingKV {setup['version']}", *versions])],
        ["duration", f"{sum(record['seconds'] for record in records.values()) / 60:.0f} minutes"],
        ["CPU time that the host took away", f"up to {max(record['stolen_percent'] for record in records.values()):.0f} %"]])


def section(name: str, records: Records) -> str:
    """Returns the method, the command and the table of a section. It has one measurement, or one for each row."""
    own = {key.removeprefix(f"{name}-"): record for key, record in records.items() if key.startswith(name)}
    if not own:
        return "Not measured."
    example = own.get("get") or next(iter(own.values()))
    result = own[name]["result"] if name in own else {row: record["result"] for row, record in own.items()}
    lines = textwrap.wrap(f"tools/{example['command']}", 110, break_on_hyphens=False, break_long_words=False)
    return "\n\n".join([example["method"], "    " + " \\\n        ".join(lines), TABLES[name](result)])


def render(page: str, records: Records) -> str:
    """Returns the page with new contents in all regions."""
    def region(found: re.Match[str]) -> str:
        return f"{found[1]}\n{machine(records) if found[2] == 'machine' else section(found[2], records)}\n\n{found[3]}"

    return REGION.sub(region, page)
