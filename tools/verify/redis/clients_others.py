"""Clients of other languages: ioredis and node-redis (JavaScript) and redis-rb (Ruby), on the plain port and on the
cluster port. Each is a program that prints the outcomes of its calls; those of a real Redis and of RingKV must agree.
Clients that are not installed are skipped.
"""

import os
import subprocess

from verify.redis.clients_comparison import say

FOLDER = os.path.dirname(os.path.abspath(__file__))
PROGRAMS = {
    "ioredis": ["node", os.path.join(FOLDER, "clients.js"), "ioredis"],
    "node-redis": ["node", os.path.join(FOLDER, "clients.js"), "node-redis"],
    "redis-rb": ["ruby", os.path.join(FOLDER, "clients.rb")],
}
# Commands that succeed if a client is installed.
INSTALLED = {
    "ioredis": ["node", "-e", "require('ioredis')"],
    "node-redis": ["node", "-e", "require('redis')"],
    "redis-rb": ["ruby", "-e", "require 'redis'"],
}
SECONDS = 60


def is_installed(name):
    try:
        return subprocess.run(INSTALLED[name], capture_output=True, timeout=SECONDS).returncode == 0
    except FileNotFoundError:
        return False


def outcomes(program, mode, addresses):
    """Calls a server through a client, and returns a list of (what, outcome)."""
    places = ",".join(f"{host}:{port}" for host, port in addresses)
    done = subprocess.run([*program, mode, places], capture_output=True, text=True, timeout=SECONDS)
    lines = [tuple(line.split("\t", 1)) for line in done.stdout.splitlines()]
    return lines if done.returncode == 0 else [*lines, ("the end", f"{done.returncode}: {done.stderr}")]


def compare(comparison, flush):
    for name, program in PROGRAMS.items():
        if not is_installed(name):
            say(f"{name}: SKIPPED, because it is not installed; run tools/setup and tools/verify/redis-clients --install")
            continue
        for mode, sides in (("plain", comparison.plain), ("cluster", comparison.cluster)):
            pair = []
            for addresses in sides:
                flush(mode, addresses)
                pair.append(outcomes(program, mode, addresses))
            if pair[0] and pair[0][-1][0] == "the end":
                raise SystemExit(f"{name} does not work with a real Redis: {pair[0][-1][1]}")
            comparison.compare(f"{name}, {mode} port", *pair)
