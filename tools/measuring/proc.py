"""Reads the kernel's counters of processes, CPUs and disks from /proc. Units: ns, bytes, counts."""

import contextlib
import os
import time

TICK_NS = 1_000_000_000 // os.sysconf("SC_CLK_TCK")


def read_text(path):
    with open(path, encoding="ascii", errors="replace") as file:
        return file.read()


def keyed_lines(path):
    """Parses lines of the form `key: number [unit]`."""
    pairs = {}
    for line in read_text(path).splitlines():
        key, _, value = line.partition(":")
        words = value.split()
        if words and words[0].isdigit():
            pairs[key] = int(words[0])
    return pairs


def thread_counters(pid):
    """Sums over the current threads: CPU ns, ns ready to run, context switches of both kinds."""
    totals = {"cpu_ns": 0, "ready_ns": 0, "switches_own": 0, "switches_forced": 0}
    for tid in os.listdir(f"/proc/{pid}/task"):
        folder = f"/proc/{pid}/task/{tid}"
        try:
            ran, ready, _ = read_text(f"{folder}/schedstat").split()
            status = keyed_lines(f"{folder}/status")
        except (OSError, ValueError):
            continue  # the thread ended, or the kernel keeps no schedstat
        totals["cpu_ns"] += int(ran)
        totals["ready_ns"] += int(ready)
        totals["switches_own"] += status.get("voluntary_ctxt_switches", 0)
        totals["switches_forced"] += status.get("nonvoluntary_ctxt_switches", 0)
    return totals


def process_times(pid):
    """Returns the user and the system time of a process, and then those of its children that have ended."""
    # Fields are counted after the command name, which may contain spaces.
    return [int(ticks) * TICK_NS for ticks in read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()[11:15]]


def snapshot(pid):
    """Returns the counters of a process, and the bytes of the whole machine over the loopback device."""
    try:
        io = keyed_lines(f"/proc/{pid}/io")
    except OSError:
        io = {}
    return {**thread_counters(pid), "system_ns": process_times(pid)[1], "loopback_bytes": loopback_bytes(),
            "disk_read_bytes": io.get("read_bytes", 0), "disk_written_bytes": io.get("write_bytes", 0)}


def growth(pid, before):
    """Returns the growth of each counter since a snapshot."""
    return {key: value - before[key] for key, value in snapshot(pid).items()}


def with_children(pids):
    for pid in pids:
        yield pid
        with contextlib.suppress(OSError):
            yield from map(int, read_text(f"/proc/{pid}/task/{pid}/children").split())


def cpu_seconds(pids):
    """Returns the CPU time of processes and of their children, also of those that have ended."""
    seconds = 0
    for pid in with_children(pids):
        with contextlib.suppress(OSError):
            ended = sum(process_times(pid)[2:]) / 1e9
            # This is the clock of clock_getcpuclockid(3). The ticks of /proc are too coarse for a short run.
            seconds += ended + time.clock_gettime(~pid << 3 | 2)
    return seconds


def loopback_bytes():
    for line in read_text("/proc/net/dev").splitlines():
        name, _, numbers = line.partition(":")
        if name.strip() == "lo":
            return int(numbers.split()[8])
    return 0


def cpu_times(names=("cpu",)):
    """Returns the busy time, the idle time and the time that the host has taken away, summed over these lines of /proc/stat."""
    rows = [words[1:9] for words in map(str.split, read_text("/proc/stat").splitlines()) if words[0] in names]
    user, nice, system, idle, iowait, irq, softirq, stolen = (sum(map(int, column)) * TICK_NS for column in zip(*rows))
    return user + nice + system + irq + softirq, idle + iowait, stolen


def disk_line(device):
    """Returns the words of a device's line in /proc/diskstats, or None if it is no block device."""
    number = [str(os.major(device)), str(os.minor(device))]
    return next((words for words in map(str.split, read_text("/proc/diskstats").splitlines()) if words[:2] == number), None)
