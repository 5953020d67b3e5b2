"""Measures Redis commands that read before they write: under overload, and with a slow, killed or upgraded node.

usage: tools/measure overload STEP... [OPTION...]
  --keys N      keys of 1,000 bytes in each data set (default 1500000, which is 2.2 times a node's cache)
  --normal N    seconds of the normal load beside `open` and `slow` (default 20)
  --open-clients N   connections of the open loop (default 384). They may have the requests of 4 s in flight
  --percent N   CPU time of the slow node's apply threads, in percent of what they used before (default 30)
  --out DIR     the directory for the data, and for logs/ with all reports and results.txt (default target/overload)
  --keep        use the data that an earlier run with --keep has left there, and leave them
  --host IP     the address of the nodes (default 127.0.0.1)

The steps run in order on one cluster with default settings. Each waits until the replicas have caught up. A step is an
experiment and optional words, such as closed,hset,zadd,99x1,18x28,60s; it runs each combination of them.
  loads    hset (default), script; zadd; get-set, set-nx, incr. Each of the three groups shares a data set, which is written
           at its first use. A counter lies next to a string, so INCR also needs a block of its own. See ringkv-bench redis --help
  ports    cluster (default), plain; one-shard, which has data sets of its own
  CxP, Ns  clients and their requests in flight (default 18x28); seconds

  experiment    seconds
  closed        120   a closed loop
  open          60    the normal load, then three times its rate, then the normal load, which counts after 5 s
  slow          60    the normal load, then the same with a slow node 3, which counts after 5 s. Needs root
  kill          300   then kills the node that is least behind, times a write to every shard, and starts the node again
  upgrade=PATH  15    replaces one node after the other by this build under load, with these pauses
  restart=PATH        restarts all nodes with this build. An older build cannot use the data of a higher feature level
  fill                only writes the data set

`behind` is the highest age of a committed entry that a majority, or any replica, had not applied; it is up to 0.25 s too low.
CPU time is that of the whole machine for each success.
"""

import os
import subprocess
import sys

from measuring import command
from measuring.cluster import Failure, Setup
from measuring.overload_steps import plan
from measuring.overload_steps.experiments import Experiments


def main() -> None:
    parser = command.Parser(__doc__, keys=1_500_000, normal=20, percent=30, open_clients=384)
    parser.add_argument("--host", default=Setup.host)
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("steps", nargs="+")
    options = parser.options()
    try:
        steps = [step for text in options.steps for step in plan.parse(text)]
    except ValueError as error:
        parser.error(str(error))
    if os.geteuid() != 0 and any(step.experiment == "slow" for step in steps):
        parser.error("only root can slow a node down; use sudo")
    cluster = command.new_cluster(options, host=options.host)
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
    sys.exit(int(failed))


if __name__ == "__main__":
    command.run(main)
