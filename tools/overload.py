"""Runs the steps of tools/overload, which describes them."""

import argparse
import os
import signal
import subprocess
import sys

from large_data_cluster import Cluster, Failure, Setup, say
from machine import Machine
from overload_steps import plan
from overload_steps.experiments import Experiments


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/overload", usage=argparse.SUPPRESS)
    for name in ("--ringkv", "--bench", "--out"):
        parser.add_argument(name, required=True)
    for name, default in (("--keys", 1_500_000), ("--normal", 20), ("--percent", 30), ("--open-clients", 384)):
        parser.add_argument(name, type=positive, default=default)
    parser.add_argument("--host", default=Setup.host)
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("steps", nargs="+")
    options = parser.parse_intermixed_args()
    try:
        steps = [step for text in options.steps for step in plan.parse(text)]
    except ValueError as error:
        parser.error(str(error))
    if os.geteuid() != 0 and any(step.experiment == "slow" for step in steps):
        parser.error("only root can slow a node down; use sudo")
    # Lets the blocks below stop the nodes and remove the cgroup.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    out = os.path.abspath(options.out)
    os.makedirs(out, exist_ok=True)
    cluster = Cluster(Machine(out), options.ringkv, options.bench, os.path.join(out, "logs"), Setup(host=options.host))
    failed = False
    with cluster.running(keep=options.keep):
        experiments = Experiments(cluster, options.keys, options.normal, options.percent, options.open_clients)
        experiments.show(f"the nodes run {options.ringkv}")
        for step in steps:
            try:
                experiments.run(step)
            except (Failure, OSError, subprocess.TimeoutExpired) as error:
                experiments.show(f"{step} has failed: {error}")
                failed = True
                cluster.check_nodes()
    return int(failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (Failure, LookupError, OSError) as failure:
        say(str(failure))
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
