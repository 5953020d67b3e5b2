#!/usr/bin/env python3
"""Sends the same random commands to RingKV and to a real Redis, and compares every reply byte by byte.

tools/verify/redis-differential describes the options.

Commands are sent in episodes. Each episode has a seed and starts without keys; it sends commands one by one or pipelined,
with RESP2 or RESP3, and with transactions in between. Then all keys are compared. After the episodes, fixed scripts test
expiry, scans, dumps, handshakes and invalid input, and several connections pipeline on the same keys (pipelines.py).
A difference is reduced to the commands that cause it, and printed; the
exit code is then 1.

strings_differential.py and types_differential.py have the two kinds of episodes, each with its replies that may differ. All other
replies must be equal byte by byte.

With --reference, only the episodes of all types run, with the commands and the comparison of the modules current_*.py.
"""

import argparse
import multiprocessing
import os
import sys
import time

from verify.redis import pipelines, scripts, types_scripts
from verify.redis.control import address
from verify.redis.current_servers import CurrentTypes
from verify.redis.pair import Pair
from verify.redis.reference import Raw, Redis, ask
from verify.redis.strings_differential import DATABASES, Strings
from verify.redis.supported import TYPES
from verify.redis.types_commands import CALLS, LIBRARY
from verify.redis.types_differential import Types

# Episodes of strings get half of the commands, up to this number.
STRING_COMMANDS_MAX = 20000
# A run of this length must have had a reply other than an error to every command of feature level 6, except these.
COVERING_COMMANDS = 40000
ONLY_ERRORS = {"swapdb", "script|kill", "function|kill"}


def seeds_for(kind, commands, options):
    return range(options.seed, options.seed - (-commands // kind.COMMANDS)) if options.only is None else [options.only]


def play(episodes, seeds):
    return episodes.play_all(seeds)


def run_jobs(jobs, at_once):
    """Runs each job, a pair with its seeds, in a process. The more run together, the more of their commands share a commit."""
    with multiprocessing.Pool(at_once) as pool:
        return pool.starmap(play, [(episodes, seeds) for episodes, seeds in jobs if seeds], chunksize=1)


def run_strings(reference, options):
    seeds = seeds_for(Strings, min(options.commands // 2, STRING_COMMANDS_MAX), options)
    for server in (reference, options.subject):
        ask(server, b"FLUSHALL")
    # The seed decides on the databases, so that --only repeats an episode exactly.
    jobs = [(Strings(reference, options.subject, databases), [seed for seed in seeds if seed // 2 % len(DATABASES) == number])
            for number, databases in enumerate(DATABASES)]
    return run_jobs(jobs, min(options.jobs, len(jobs)))


def run_types(reference, second, options, commands):
    """Each port of RingKV has its own real server, and each job has two databases of both to itself."""
    kind = CurrentTypes if options.reference else Types
    for server in (reference, second, options.subject):
        with Raw(server, kind.TIMEOUT_SECONDS) as raw:
            raw.pipeline([b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY], *([b"SCRIPT", b"LOAD", text] for text in CALLS))
    ports = [(reference, options.subject), *([(second, options.one_shard)] if options.one_shard else [])]
    # Events name only the number of a database, so to compare them the two ports need different ones.
    count = min(options.jobs, 8 // len(ports)) if options.reference else options.jobs
    jobs = []
    for number, port in enumerate(ports):
        seeds = [seed for seed in seeds_for(kind, commands, options) if seed // 2 % len(ports) == number]
        first = 8 * number if options.reference else 0
        jobs += [(kind(*port, (first + 2 * job, first + 2 * job + 1), one_shard=number == 1), seeds[job::count])
                 for job in range(count)]
    return run_jobs(jobs, len(jobs))


def run_scripts(reference, options):
    ports = [Pair(reference, subject) for subject in (options.subject, options.one_shard) if subject]
    runs = [(ports[0], 2, script) for script in scripts.SCRIPTS]
    runs += [(port, version, script) for port in ports for version in (2, 3) for script in types_scripts.SCRIPTS]
    for port, version, script in runs:
        port.fresh(version)
        script(port)
        port.close()
    return [port.result for port in ports]


def main():
    parser = argparse.ArgumentParser(prog="tools/verify/redis-differential", usage="see --help")
    parser.add_argument("--subject", required=True, type=address)
    parser.add_argument("--one-shard", type=address)
    parser.add_argument("--cluster", type=address)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--commands", type=int, default=COVERING_COMMANDS)
    parser.add_argument("--jobs", type=int, default=8, choices=range(1, 9))
    parser.add_argument("--only", type=int)
    parser.add_argument("--reference")
    options = parser.parse_args()
    began, program = time.monotonic(), options.reference or "redis-server"
    os.environ["LC_ALL"] = "C"  # Redis sorts text by its locale.
    # Redis ends the waits of clients at its next tick.
    settings = ("--enable-debug-command", "yes", "--hz", "500")
    with Redis(*settings, program=program) as reference, Redis(*settings, program=program) as second:
        results = [] if options.reference else run_strings(reference.address, options)
        left = options.commands - sum(result.commands for result in results)
        results += run_types(reference.address, second.address, options, left)
        if not options.reference and options.only is None:
            results += run_scripts(reference.address, options)
            ports = {"plain": options.subject, "Redis": options.one_shard, "cluster": options.cluster}
            results += [pipelines.compare(reference.address, port, name, seed)
                        for name, port in ports.items() if port for seed in range(options.seed, options.seed + 2)]
            left_out = TYPES - ONLY_ERRORS - {name.decode("latin-1").lower() for result in results for name in result.answered}
            if left_out and options.commands >= COVERING_COMMANDS:
                results[-1].report("commands that were not compared", sorted(left_out), None, None)
    done, differences = sum(result.commands for result in results), sum(result.differences for result in results)
    print(f"{done} commands in {time.monotonic() - began:.1f} s, first seed {options.seed}: {differences} differences")
    sys.exit(1 if differences else 0)


if __name__ == "__main__":
    main()
