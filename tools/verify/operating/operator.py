"""The operator of one cluster, who waits for `ringkv status` after each step, and meanwhile does what the messages advise."""

import json
import random
import re
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from .clients import Clients, Unanswered, balance, verify
from .site import LOST, UNHEALTHY, Broken, Node, Site, becomes_true

# The operator reads the messages after this time.
ADVICE_AFTER_S = 8


class Operator:
    def __init__(self, site: Site, clients: Clients, rng: random.Random, may_mount: bool, say: Callable[[str], None]) -> None:
        self.site, self.clients, self.rng, self.may_mount, self.say = site, clients, rng, may_mount, say
        # Earlier copies of the nodes' disks.
        self.copies: dict[int, Path] = {}
        self.other_sites = 0

    def other_site(self) -> Site:
        """Returns machines for another cluster of the same name."""
        self.other_sites += 1
        return Site(self.site.ringkv, self.site.root / f"other-{self.other_sites}", self.other_sites + 1, self.site.patience)

    def any_member(self) -> Node:
        """Prefers the oldest node, whose configuration knows least about the cluster."""
        members = self.site.members
        node = members[0] if self.rng.random() < 0.3 else self.rng.choice(members)
        self.say(f"node {node.id}")
        return node

    def settle(self) -> None:
        """Waits until the cluster is healthy, and has all acknowledged writes on every member."""
        site, begun = self.site, time.monotonic()
        while not site.endpoints() or (status := site.ask("status", "--wait", 3)).returncode != 0:
            self.clients.check()
            waited = time.monotonic() - begun
            said = status.stdout + status.stderr if site.endpoints() else ""
            if waited > site.patience:
                logs = "".join(f"\nnode {node.id}: {node.last_words()}" for node in site.members)
                raise Broken(UNHEALTHY, f"after {waited:.0f} s:\n{said}{logs}")
            if waited > ADVICE_AFTER_S:
                self.follow_advice(said)
            time.sleep(0.2)
        self.clients.check()
        for node in site.members:
            if not becomes_true(partial(self.serves_all_keys, node), site.patience):
                raise Broken(UNHEALTHY, f"`status` succeeds, but node {node.id} does not serve all keys: {node.last_words()}")

    def serves_all_keys(self, node: Node) -> bool:
        try:
            verify(node.host, self.clients.snapshot(), LOST)
            if self.clients.total is None:
                self.clients.total = balance(node.host)
        except Unanswered:
            return False
        return True

    def wait_for_writes(self, count: int) -> None:
        """Waits until the clients have more acknowledged writes than this."""
        if not becomes_true(lambda: self.clients.acknowledged > count + 20, self.site.patience):
            raise Broken(UNHEALTHY, "`status` succeeds, but the cluster accepts no writes")

    def follow_advice(self, status: str) -> None:
        """Does what `status` and the last lines of the logs say, unless that depends on a condition that is false."""
        site = self.site
        wanted = {int(number) for number in re.findall(r"start node (\d+)", status)}
        for node in site.members:
            words = node.last_words()
            for line in words.splitlines():
                if "check that they are running" in line and (named := re.search(r"nodes\S*=\S*\[([\d, ]+)]", line)):
                    wanted.update(int(number) for number in named[1].split(","))
            if node.runs:
                continue
            if "data accept-loss" in words:
                self.say(f"advice: accept the loss on node {node.id}")
                site.command("data", "accept-loss", "--config", node.config)
            elif "Move it away" in words:
                self.say(f"advice: move the directory of node {node.id} away")
                shutil.rmtree(node.data)
            wanted.add(node.id)
        for node in (site.nodes[number] for number in sorted(wanted) if number in site.nodes):
            if not node.runs:
                self.say(f"advice: start node {node.id}")
                node.start()

    def wait_for_moves(self) -> None:
        def is_done() -> bool:
            done = self.site.ask("admin", "map", "--output", "json")
            return done.returncode == 0 and not any(json.loads(done.stdout)[field] for field in ("moving", "waiting"))

        if not becomes_true(is_done, self.site.patience):
            raise Broken(UNHEALTHY, f"shards keep moving:\n{self.site.ask('admin', 'map').stdout}")
