"""The command line and the ending that all measurements of tools/measure share."""

import argparse
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

from measuring.cluster import Cluster, Failure, Setup, tool_name
from measuring.machine import Machine


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


class Parser(argparse.ArgumentParser):
    """Prints a text as its help. Each of `numbers` is an option with a positive number, and its default."""

    def __init__(self, help_text: str | None, **numbers: int) -> None:
        super().__init__(f"tools/measure {tool_name()}", usage=argparse.SUPPRESS)
        self.help_text = help_text or ""
        for name, variable in ("ringkv", "RINGKV_BIN"), ("bench", "RINGKV_BENCH_BIN"):
            self.add_argument(f"--{name}", type=os.path.abspath, default=os.environ.get(variable))
        self.add_argument("--out", type=os.path.abspath, required=True)
        for name, default in numbers.items():
            self.add_argument(f"--{name.replace('_', '-')}", type=positive, default=default)

    def format_help(self) -> str:
        return self.help_text

    def add_parts(self, *names: str) -> None:
        def part(word: str) -> str:
            if word not in names:
                raise argparse.ArgumentTypeError(f"'{word}' is none of {', '.join(names)}")
            return word

        self.add_argument("parts", nargs="*", type=part, metavar="PART")

    def need_programs(self, *paths: str) -> None:
        for path in paths:
            if not (os.path.isfile(path) and os.access(path, os.X_OK)):
                self.error(f"{path} is not a program; build it with cargo build --release")

    def options(self) -> argparse.Namespace:
        options = self.parse_intermixed_args()
        self.need_programs(options.ringkv, options.bench)
        os.makedirs(options.out, exist_ok=True)
        return options


def new_cluster(options: argparse.Namespace, **setup: Any) -> Cluster:
    return Cluster(Machine(options.out), options.ringkv, options.bench, os.path.join(options.out, "logs"), Setup(**setup))


def run(main: Callable[[], None]) -> None:
    # Both signals unwind the stack, which ends the nodes and deletes their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except (Failure, LookupError, OSError) as error:
        sys.exit(f"{tool_name()}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
