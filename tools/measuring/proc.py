"""Reads the kernel's counters of processes from /proc, and computes differences between two snapshots.

A snapshot contains, for each process, CPU time, time spent waiting for a CPU, context switches, bytes read and written,
and memory; and the bytes over the loopback device. Units: ns, bytes, counts.
"""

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
    totals = {"cpu_ns": 0, "ready_ns": 0, "switches_own": 0, "switches_forced": 0, "threads": 0}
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
        totals["threads"] += 1
    return totals


def process_counters(pid):
    counters = thread_counters(pid)
    # Fields are counted after the command name, which may contain spaces: user and system time are the 12th and 13th.
    fields = read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()
    counters["user_ns"] = int(fields[11]) * TICK_NS
    counters["system_ns"] = int(fields[12]) * TICK_NS
    try:
        io = keyed_lines(f"/proc/{pid}/io")
    except OSError:
        io = {}
    counters["disk_read_bytes"] = io.get("read_bytes", 0)
    counters["disk_written_bytes"] = io.get("write_bytes", 0)
    counters["resident_bytes"] = keyed_lines(f"/proc/{pid}/status").get("VmRSS", 0) * 1024
    return counters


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
            ended = sum(map(int, read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()[13:15])) * TICK_NS / 1e9
            # This is the clock of clock_getcpuclockid(3). The ticks of /proc are too coarse for a short run.
            seconds += ended + time.clock_gettime(~pid << 3 | 2)
    return seconds


def loopback_bytes():
    for line in read_text("/proc/net/dev").splitlines():
        name, _, numbers = line.partition(":")
        if name.strip() == "lo":
            return int(numbers.split()[8])
    return 0


def snapshot(processes):
    taken = {"at_ns": time.monotonic_ns(), "loopback_bytes": loopback_bytes(), "processes": {}}
    for name, pid in processes.items():
        taken["processes"][name] = process_counters(pid)
    return taken


def delta(before, after):
    """Returns the growth of each counter by process; memory is not a counter and stays as it is."""
    processes = {}
    for name, counters in after["processes"].items():
        earlier = before["processes"].get(name, {})
        processes[name] = {
            key: value if key in ("threads", "resident_bytes") else value - earlier.get(key, 0)
            for key, value in counters.items()
        }
    return {
        "seconds": (after["at_ns"] - before["at_ns"]) / 1e9,
        "loopback_bytes": after["loopback_bytes"] - before["loopback_bytes"],
        "processes": processes,
    }
