"""Draws clusters and their steps from seeds, and reports the broken rules."""

import argparse
import itertools
import random
import shutil
import sys
import time
from pathlib import Path

from . import commands, machines
from .clients import KEYS_PER_WRITER, WRITERS, Clients
from .operator import Operator
from .site import Broken, Site, becomes_true

STEPS: dict[str, commands.Step] = {
    "join": machines.join,
    "leave": machines.leave,
    "replace": machines.replace_nodes,
    "restart": machines.restart,
    "lost-disk": machines.lose_disk,
    "outdated": machines.outdated_directory,
    "foreign": machines.foreign_directory,
    "full-disk": machines.full_disk,
    "recover": machines.recover,
    "dump": commands.dump_and_load,
    "backup": commands.back_up_and_restore,
    "redis": commands.move_from_redis,
    **{f"admin-{name}": step for name, step in commands.ADMIN.items()},
}
STEPS_PER_CLUSTER = 8
STARTS = ("three", "one", "data")


def play(options: argparse.Namespace, seed: int) -> tuple[int, str | None]:
    """Runs one cluster. Returns the number of its steps, and the rule that it has broken."""
    rng, begun = random.Random(seed), time.monotonic()
    drawn = rng.choices(STARTS, [2, 2, 1])[0]
    start = options.start or drawn
    # The `admin` commands are many, and would leave little time for the other steps.
    steps = options.steps or rng.choices(list(STEPS), [1 if "admin" in name else 2 for name in STEPS], k=STEPS_PER_CLUSTER)
    if steps == ["all"]:
        steps = rng.sample(list(STEPS), len(STEPS))

    def say(text: str) -> None:
        print(f"seed {seed} {time.monotonic() - begun:5.1f} s  {text}", flush=True)

    root, done = options.out / str(seed), []
    shutil.rmtree(root, ignore_errors=True)
    try:
        with Site(options.ringkv, root, 1, options.patience) as site:
            say(f"start: {start}")
            site.found(3 if start == "three" else 1, in_one_directory=start == "data")
            with Clients(site, seed) as clients:
                operator = Operator(site, clients, rng, options.may_mount, lambda text: say(f"    {text}"))
                becomes_true(lambda: clients.acknowledged >= WRITERS * KEYS_PER_WRITER, options.patience)
                for name in steps:
                    say(name)
                    done.append(name)
                    count = clients.acknowledged
                    STEPS[name](operator)
                    operator.settle()
                    operator.wait_for_writes(count)
    except Broken as broken:
        say(f"BROKEN: {broken}")
        return len(done), f"--seed {seed} --start {start} --steps {','.join(done)}: {str(broken).splitlines()[0]}"
    say(f"clean, with {clients.acknowledged} acknowledged writes")
    shutil.rmtree(root)
    return len(done), None


def step_names(text: str) -> list[str]:
    names = text.split(",")
    if names != ["all"] and (unknown := set(names) - STEPS.keys()):
        raise argparse.ArgumentTypeError(f"unknown step {min(unknown)}; the steps are {', '.join(STEPS)}")
    return names


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/operator")
    parser.add_argument("--ringkv", type=lambda path: Path(path).absolute(), required=True)
    parser.add_argument("--out", type=lambda path: Path(path).absolute(), required=True)
    parser.add_argument("--may-mount", action="store_true")
    parser.add_argument("--seconds", type=int, default=1800)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--start", choices=STARTS)
    parser.add_argument("--steps", type=step_names)
    parser.add_argument("--patience", type=int, default=120)
    options = parser.parse_args()
    if missing := commands.admin_commands_without_step(options.ringkv):
        sys.exit(f"operator: add steps for these commands of `ringkv admin`: {', '.join(sorted(missing))}")
    deadline, results = time.monotonic() + options.seconds, []
    for seed in itertools.count(options.seed):
        results.append(play(options, seed))
        if options.steps or time.monotonic() > deadline:
            break
    findings = [finding for _, finding in results if finding]
    print(f"{len(results)} clusters, {sum(steps for steps, _ in results)} steps, {len(findings)} broken rules")
    for finding in findings:
        print(f"  {finding}")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
