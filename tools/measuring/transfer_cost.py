"""Measures transfers in RingKV and in etcd; called by tools/transfer-cost."""

import argparse
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

from compare_loads import Load, Measured
from compare_systems import Etcd, RingkvPlain

from measuring.etcd_transfers import Bank

LOADS = {"across shards": "transfer", "within one shard": "transfer-slot", "one hot account": "transfer-hot"}
WARMUP_S = 1

# The name of a load, its runs, and its failed requests.
Row = tuple[str, list[Measured], int]


def measure_ringkv(options: argparse.Namespace) -> Iterator[Row]:
    with RingkvPlain(options) as ringkv:
        bench = ringkv.generator
        for name, word in LOADS.items():
            load = Load(word, 0, options.clients, 1, words=("redis", word, "--keys", str(options.accounts)))
            errors = bench.errors
            bench.prepare(load)
            bench.measure(load, WARMUP_S)
            runs = [bench.measure(load, options.seconds) for _ in range(options.runs)]
            yield name, runs, bench.errors - errors


def measure_etcd(options: argparse.Namespace) -> Row:
    def measure(bank: Bank) -> Measured:
        begun, cpu = time.perf_counter(), time.process_time()
        latencies = sorted(bank.transfer(options.seconds))
        count, seconds, cpu = len(latencies), time.perf_counter() - begun, time.process_time() - cpu
        return Measured(count, count / seconds, latencies[count // 2] * 1e6, latencies[count * 99 // 100] * 1e6,
                        cpu / count * 1e6)

    with Etcd(options) as etcd:
        bank = Bank(int(etcd.generator.url.rpartition(":")[2]), options.accounts, options.clients)
        bank.fill()
        bank.transfer(WARMUP_S)
        runs = [measure(bank) for _ in range(options.runs)]
        bank.check_sum()
        return f"etcd {etcd.version()}", runs, bank.errors


def show(rows: list[Row]) -> None:
    """Prints a table. Its first row is that of the transfers across shards."""
    print(f"{'':18}{'per second':>11}{'range':>18}{'p50 ms':>9}{'p99 ms':>9}{'errors':>8}{'client CPU us':>15}"
          f"{'across / this':>15}")
    rates = []
    for name, runs, errors in rows:
        runs = sorted(runs, key=lambda run: run.qps)
        median, spread = runs[len(runs) // 2], f"{runs[0].qps:,.0f}-{runs[-1].qps:,.0f}"
        rates.append(median.qps)
        print(f"{name:18}{median.qps:11,.0f}{spread:>18}{(median.p50_us or 0) / 1000:9.1f}{(median.p99_us or 0) / 1000:9.1f}"
              f"{errors:8}{median.cpu_us or 0:15.0f}{rates[0] / (median.qps or float('nan')):15.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools/transfer-cost")
    for name, default in {"accounts": 100_000, "clients": 100, "seconds": 10, "runs": 3}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    for name in "ringkv", "bench", "etcd":
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--data", type=os.path.abspath, required=True)
    parser.add_argument("--json", type=Path)
    # The systems have no limit on their memory.
    parser.set_defaults(keys=None, memory=None)
    options = parser.parse_args()
    if options.accounts < 2:
        parser.error("--accounts must be at least 2")
    print(f"{options.accounts:,} accounts, {options.clients} clients, three nodes; {options.runs} x {options.seconds} s",
          flush=True)
    rows = [*measure_ringkv(options), measure_etcd(options)]
    show(rows)
    if options.json:
        options.json.write_text(json.dumps({name: [vars(run) for run in runs] for name, runs, _ in rows}, indent=1))
    if any(errors for _, _, errors in rows):
        raise SystemExit("requests have failed")


if __name__ == "__main__":
    main()
