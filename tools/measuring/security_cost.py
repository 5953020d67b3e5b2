"""Measures the cost of TLS and users; called by tools/security-cost."""

import argparse
import functools
import json
import signal
import statistics
import sys
from pathlib import Path
from typing import Any

from compare_loads import GRACE_SECONDS, Load, run
from compare_systems import PLAIN_PORTS, Ringkv, RingkvTls, started

from measuring.pairs import Goal, Run, alternate, ratio

SET = "SET-3B-50x1"


def measure(sides: dict[str, Any], row: str, seconds: int, name: str) -> Run:
    side = sides[name]
    with side.turn():
        if row == SET:
            # ringkv-bench has no TLS for the Redis protocol.
            login = ["--tls", "--cacert", f"{side.directory}/ca.pem", "--user", "bench", "-a",
                     side.generator.variables["RINGKV_PASSWORD"]] if name == "on" else []
            words = ["redis-benchmark", *login, "-h", side.host, "-p", str(PLAIN_PORTS[0]), "-t", "set", "-c", "50",
                     "-n", "20000", "-r", "100000", "--csv"]
            return {"qps": float(run(words, GRACE_SECONDS).partition('"SET","')[2].partition('"')[0])}
        load = Load(row, 4096, 16, 32, words=(row.partition("-")[0], "--keys", "20000"))
        side.generator.prepare(load)
        measured = side.generator.measure(load, seconds)
        if side.generator.errors:
            raise SystemExit(f"security-cost: {side.generator.errors} requests to the cluster '{name}' have failed")
        return {"qps": measured.qps}


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("data", "ringkv", "bench", "baseline", "json", "rounds", "seconds"):
        parser.add_argument(f"--{name}", type=int if name in ("rounds", "seconds") else str)
    options = parser.parse_args(namespace=argparse.Namespace(memory=None))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sides: dict[str, Any] = {"off": Ringkv(options), "on": RingkvTls(options)}
    if old := options.baseline:
        programs = {"ringkv": f"{old}/ringkv", "bench": f"{old}/ringkv-bench"}
        sides["baseline"] = Ringkv(argparse.Namespace(**vars(options) | programs), "baseline")
    results: dict[str, dict[str, Run]] = {}
    with started(list(sides.values())):
        with (secured := sides["on"]).turn():
            password = run(secured.command("user", "add", "bench", "--can", "read,write", "--keys", "[a-z]*"), 0).strip()
        secured.generator.variables = {"RINGKV_USER": "bench", "RINGKV_PASSWORD": password}
        for row in ("read-4KiB-16x32", SET, "write-4KiB-16x32"):
            # The first pair is the warm-up.
            _, *pairs = alternate(sides, functools.partial(measure, sides, row, options.seconds), Goal(1 + options.rounds))
            for name, runs in zip(sides, zip(*pairs, strict=True), strict=True):
                if found := ratio(runs, (pair[0] for pair in pairs), "qps"):
                    qps = statistics.median(one["qps"] for one in runs)
                    results.setdefault(row, {})[name] = {"qps": qps, **found.as_json()}
                    print(f"{row:18} {name:9} {qps:9,.0f}/s  {found.mean:.2f} of off"
                          f"  (from {found.low:.2f} to {found.high:.2f})  {found.verdict * (name != 'off')}".rstrip(), flush=True)
    if options.json:
        Path(options.json).write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
