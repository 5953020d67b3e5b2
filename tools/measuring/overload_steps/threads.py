"""Measures and limits the CPU time of the threads with which a node applies entries."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from measuring.cluster import Failure
from measuring.memory import CGROUPS

PERIOD_US_MIN = 10_000
# The limits of the kernel.
PERIOD_US_MAX = 1_000_000
QUOTA_US_MIN = 1_000


def apply_threads(pid: int) -> list[Path]:
    threads = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # Some of the other threads end at any time.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (thread / "comm").read_text().startswith("apply-"):
                threads.append(thread)
    return threads


def apply_seconds(pid: int) -> float:
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in apply_threads(pid)) / 1e9


@contextlib.contextmanager
def limited(pid: int, cpus: float) -> Iterator[None]:
    """Limits the threads to this share of one CPU, in a new cgroup of version 1 or 2."""
    period = min(max(PERIOD_US_MIN, round(QUOTA_US_MIN / max(cpus, 1e-6))), PERIOD_US_MAX)
    quota = max(round(cpus * period), QUOTA_US_MIN)
    groups = Path(f"/proc/{pid}/cgroup").read_text()
    first_version = re.search(r"^\d+:(?:\w+,)*cpu(?:,\w+)*:/(.*)$", groups, re.MULTILINE)
    name = f"ringkv-{os.getpid()}"
    with contextlib.ExitStack() as undo:
        def create(group: Path) -> Path:
            group.mkdir()
            undo.callback(group.rmdir)
            return group

        def leave_to(group: Path) -> None:
            with contextlib.suppress(ProcessLookupError):
                (group / "cgroup.procs").write_text(str(pid))

        if first_version:
            origin = CGROUPS / "cpu" / first_version[1]
            group = create(origin / name)
            (group / "cpu.cfs_period_us").write_text(str(period))
            (group / "cpu.cfs_quota_us").write_text(str(quota))
            undo.callback(leave_to, origin)
            members = group / "tasks"
        else:
            if "cpu" not in (CGROUPS / "cgroup.subtree_control").read_text().split():
                raise Failure(f"the cgroup controller for CPUs is off; write +cpu to {CGROUPS}/cgroup.subtree_control")
            # A thread can only be in a group below that of its process.
            process = create(CGROUPS / name)
            group = create(process / "apply")
            (group / "cgroup.type").write_text("threaded")
            (process / "cgroup.subtree_control").write_text("+cpu")
            (group / "cpu.max").write_text(f"{quota} {period}")
            undo.callback(leave_to, CGROUPS / re.findall(r"^0::/(.*)$", groups, re.MULTILINE)[0])
            (process / "cgroup.procs").write_text(str(pid))
            members = group / "cgroup.threads"
        for thread in apply_threads(pid):
            members.write_text(thread.name)
        yield
