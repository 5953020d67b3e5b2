"""Runs the load generator, and records where the machine's time went during its measurement.

usage: python3 -m measuring.quickstart_costs FILE CLUSTER_DIR COMMAND...

Writes FILE as JSON; the command must print its progress
"""

import json
import os
import subprocess
import sys
import time
from dataclasses import astuple, dataclass
from pathlib import Path

from measuring import proc
from measuring.cluster import PROGRESS

# With less idle time than this, the CPUs are the limit. Waits for the disk and for messages leave some in any case.
IDLE_PERCENT_MIN = 15
# A share of the CPU time that explains a lower rate, if the host or other programs take it.
TAKEN_PERCENT_MIN = 15
DISK_BUSY_PERCENT_MIN = 70


@dataclass(frozen=True)
class Reading:
    """Counters, or the difference of two readings. Times are in seconds."""

    requests: float
    wall: float
    own: float
    busy: float
    idle: float
    stolen: float
    disk_busy: float
    disk_bytes: float

    def __sub__(self, earlier: "Reading") -> "Reading":
        return Reading(*(now - then for now, then in zip(astuple(self), astuple(earlier), strict=True)))


def disk_counters(directory: str) -> tuple[float, float]:
    """Returns the seconds in which the directory's disk had requests, and their bytes; zeros if it is on no block device."""
    words = proc.disk_line(os.stat(directory).st_dev)
    return (int(words[12]) / 1e3, (int(words[5]) + int(words[9])) * 512) if words else (0, 0)


def read(requests: int, pids: list[int], directory: str) -> Reading:
    # A container may see more CPUs than it can use.
    usable = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    busy, idle, stolen = (ns / 1e9 for ns in proc.cpu_times(usable))
    return Reading(requests, time.monotonic(), proc.cpu_seconds(pids), busy, idle, stolen, *disk_counters(directory))


def costs(used: Reading) -> dict[str, float | str]:
    """Returns the figures of a difference, and what has limited the rate."""
    total = max(used.busy + used.idle + used.stolen, 1e-9)
    idle, stolen, others = (100 * part / total for part in (used.idle, used.stolen, max(used.busy - used.own, 0)))
    disk_busy = min(100 * used.disk_busy / used.wall, 100)
    if idle < IDLE_PERCENT_MIN:
        limit = "CPU"
    elif disk_busy >= DISK_BUSY_PERCENT_MIN:
        limit = "disk"
    else:
        limit = "neither CPU nor disk" if used.disk_bytes else "not the CPU"
        limit += "; try more --clients, or more cores with tools/cluster"
    for who, percent in (("the host", stolen), ("the kernel and other programs", others)):
        if percent >= TAKEN_PERCENT_MIN:
            limit += f"; {who} took {percent:.0f} % of the CPU time"
    return {
        "cpu_us_per_request": 1e6 * used.own / max(used.requests, 1),
        "idle_percent": idle,
        "stolen_percent": stolen,
        "others_percent": others,
        "disk_busy_percent": disk_busy,
        "disk_mb_per_s": used.disk_bytes / 1e6 / used.wall,
        "limit": limit,
    }


def main() -> None:
    path, directory, *command = sys.argv[1:]
    pids = [int(file.read_text().split()[0]) for file in Path(directory).glob("node-*/pid")]
    readings: list[Reading] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as load:
        for line in load.stdout or ():
            print(line, end="")
            if second := PROGRESS.match(line):
                requests = int(readings[-1].requests if readings else 0) + int(second.group(1))
                readings.append(read(requests, [*pids, load.pid], directory))
    if len(readings) >= 2:
        Path(path).write_text(json.dumps(costs(readings[-1] - readings[0])))
    sys.exit(load.returncode)


if __name__ == "__main__":
    main()
