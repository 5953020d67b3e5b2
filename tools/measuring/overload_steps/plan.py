"""The steps of the command line."""

import itertools
import os
import re
from dataclasses import dataclass

# The data set of each load.
DATA = {"hset": "hashes", "script": "hashes", "zadd": "sets", "get-set": "strings", "set-nx": "strings", "incr": "strings"}
# The key in the configuration for each port.
PORTS = {"cluster": "resp_cluster", "plain": "resp", "one-shard": "resp_one_shard"}
# The default length of each experiment.
SECONDS = {"fill": 0, "closed": 120, "open": 60, "slow": 60, "kill": 300, "upgrade": 15, "restart": 0}


@dataclass(frozen=True)
class Step:
    experiment: str
    load: str
    port: str
    clients: int
    pipeline: int
    seconds: int
    # The build of `upgrade` and `restart`.
    ringkv: str

    def __str__(self) -> str:
        return f"{self.experiment} {self.load} {self.port} {self.clients}x{self.pipeline}"


def parse(text: str) -> list[Step]:
    """Returns a step for each combination of the words. Raises ValueError for an invalid word."""
    first, *words = text.split(",")
    experiment, _, ringkv = first.partition("=")
    if experiment not in SECONDS:
        raise ValueError(f"'{text}' must begin with one of {', '.join(SECONDS)}")
    if (experiment in ("upgrade", "restart")) != bool(ringkv):
        raise ValueError(f"'{text}': upgrade and restart need =PATH, and the other steps have none")
    if ringkv and not os.access(ringkv, os.X_OK):
        raise ValueError(f"cannot execute {ringkv}")
    loads, ports, shapes, seconds = [], [], [], SECONDS[experiment]
    for word in words:
        if word in DATA:
            loads.append(word)
        elif word in PORTS:
            ports.append(word)
        elif shape := re.fullmatch(r"([1-9]\d{0,3})x([1-9]\d{0,3})", word):
            shapes.append((int(shape[1]), int(shape[2])))
        elif re.fullmatch(r"[1-9]\d{0,3}s", word):
            seconds = int(word[:-1])
        else:
            raise ValueError(f"'{text}': '{word}' is no load, port, CLIENTSxPIPELINE or length (see --help)")
    return [Step(experiment, load, port, *shape, seconds, ringkv)
            for load, port, shape in itertools.product(loads or ["hset"], ports or ["cluster"], shapes or [(18, 28)])]
