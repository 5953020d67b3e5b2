"""Limits the memory of processes, page cache included, with a cgroup of version 1 or 2."""

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")


@dataclass(frozen=True)
class Names:
    """The files of a group, and the lines of memory.stat, in one version of cgroups."""

    limit: str
    usage: str
    events: str
    page_cache: str
    mapped: str


FIRST = Names("memory.limit_in_bytes", "memory.usage_in_bytes", "memory.oom_control", "cache", "mapped_file")
SECOND = Names("memory.max", "memory.current", "memory.events", "file", "file_mapped")


@dataclass(frozen=True)
class Group:
    path: Path
    names: Names

    def add(self, pid: int) -> None:
        """Moves a process here. The memory that it has already does not count, so call this right after its start."""
        (self.path / "cgroup.procs").write_text(str(pid))

    def limit(self, size_bytes: int) -> None:
        (self.path / self.names.limit).write_text(str(size_bytes))

    def counters(self, file: str) -> dict[str, int]:
        return {name: int(value) for name, value in map(str.split, (self.path / file).read_text().splitlines())}

    def page_cache_bytes(self) -> int:
        """Returns the size of the page cache, without the mapped files, which are the programs."""
        counters = self.counters("memory.stat")
        return counters[self.names.page_cache] - counters[self.names.mapped]

    def limit_page_cache(self, size_bytes: int) -> None:
        """Allows this much beyond what the processes themselves use now. Repeat the call as they grow."""
        self.limit(int((self.path / self.names.usage).read_text()) - self.page_cache_bytes() + size_bytes)

    def kills(self) -> int:
        """Returns the number of processes that the kernel has killed at the limit."""
        return self.counters(self.names.events).get("oom_kill", 0)


def place(memberships: str, root: Path = CGROUPS) -> tuple[Path, Names]:
    """Returns the parent for a new group, given the text of /proc/self/cgroup."""
    if own := re.search(r"^\d+:(?:\w+,)*memory(?:,\w+)*:/(.*)$", memberships, re.MULTILINE):
        # A container sees its own group as the root, under the name that the host uses.
        path = root / "memory" / own[1]
        return path if path.is_dir() else root / "memory", FIRST
    if own := re.search(r"^0::/(.*)$", memberships, re.MULTILINE):
        # In version 2, a group with processes cannot have limited children, so the new group is a sibling.
        return (root / own[1]).parent if own[1] else root, SECOND
    raise OSError("the kernel has no cgroups for memory")


@contextlib.contextmanager
def new_group(name: str) -> Iterator[Group]:
    """Creates a group without swap. Its processes must have ended before the context does. Raises OSError."""
    parent, names = place(Path("/proc/self/cgroup").read_text())
    path = parent / f"ringkv-{os.getpid()}-{name}"
    path.mkdir()
    try:
        if not (path / names.limit).exists():
            raise OSError(f"the memory controller is off in {parent}")
        for swap in (path / "memory.swappiness", path / "memory.swap.max"):
            if swap.exists():
                swap.write_text("0")
        yield Group(path, names)
    finally:
        path.rmdir()


def obstacle() -> str | None:
    """Returns the reason why this process cannot limit memory, if there is one."""
    try:
        with new_group("probe"):
            return None
    except OSError as error:
        return f"cannot create a cgroup ({error}); run as root"


def evict(directory: str) -> None:
    """Drops the files below a directory from the page cache. Cached pages count for the group that has read them first."""
    for folder, _, names in os.walk(directory):
        for name in names:
            with open(os.path.join(folder, name), "rb") as file:
                os.fdatasync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
