"""Reads the counters of the whole machine: CPU time, and the traffic of the disk that holds a directory."""

import contextlib
import os
import shutil
import time
from dataclasses import astuple, dataclass

from measuring import proc

SECTOR_BYTES = 512
# The disk counts as quiet below this traffic: idle nodes write a little, too.
QUIET_BYTES_PER_S = 4e6
QUIET_LOOK_S = 0.5


@dataclass(frozen=True)
class Counters:
    """Counters since the boot, or the difference of two such readings."""

    seconds: float
    busy_ns: float
    idle_ns: float
    stolen_ns: float
    written_bytes: float
    read_bytes: float
    discarded_bytes: float

    def __sub__(self, earlier: "Counters") -> "Counters":
        return Counters(*(now - then for now, then in zip(astuple(self), astuple(earlier), strict=True)))

    def per_request(self, requests: float) -> dict[str, float]:
        """Returns the cost of one request, for a difference."""
        total_ns = max(self.busy_ns + self.idle_ns + self.stolen_ns, 1)
        requests = max(requests, 1)
        return {
            "cpu_us": self.busy_ns / 1e3 / requests,
            "idle_percent": 100 * self.idle_ns / total_ns,
            "stolen_percent": 100 * self.stolen_ns / total_ns,
            "written_kb": self.written_bytes / 1e3 / requests,
            "read_kb": self.read_bytes / 1e3 / requests,
        }


class Machine:
    def __init__(self, directory: str) -> None:
        """Raises LookupError unless the directory is on a block device."""
        self.directory, self.device = directory, os.stat(directory).st_dev
        self.counters()

    def counters(self) -> Counters:
        if not (words := proc.disk_line(self.device)):
            raise LookupError(f"/proc/diskstats does not list the device of {self.directory}; use ext4 or XFS on a disk")
        busy, idle, stolen = proc.cpu_times()
        written, read, discarded = (int(words[column]) * SECTOR_BYTES for column in (9, 5, 16))
        return Counters(time.monotonic(), busy, idle, stolen, written, read, discarded)

    def wait_until_quiet(self, seconds_max: float) -> bool:
        """Waits until the disk has next to no traffic. Returns False if it still has after that time."""
        deadline = time.monotonic() + seconds_max
        while time.monotonic() < deadline:
            before = self.counters()
            time.sleep(QUIET_LOOK_S)
            change = self.counters() - before
            if change.written_bytes + change.read_bytes + change.discarded_bytes < QUIET_BYTES_PER_S * change.seconds:
                return True
        return False

    def free_bytes(self) -> int:
        return shutil.disk_usage(self.directory).free


def bytes_below(path: str) -> int:
    """Returns the disk space of the files below a directory. A file with several names counts once."""
    blocks = {}
    for folder, _, names in os.walk(path):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(os.path.join(folder, name))
                blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * SECTOR_BYTES
