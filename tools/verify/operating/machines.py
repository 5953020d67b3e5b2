"""Steps that add, remove, restart and damage nodes. Each begins with a healthy cluster."""

import itertools
import signal
import subprocess
from pathlib import Path

from .clients import PLAIN, call
from .operator import Operator
from .site import DESTROYED, INCOMPLETE, UNHEALTHY, Broken, Node, Site, becomes_true, copy

NODES_MAX = 5


def grow(operator: Operator, count: int) -> None:
    """Adds nodes until the cluster has this many."""
    while len(operator.site.members) < count:
        add_node(operator)
        operator.settle()


def add_node(operator: Operator) -> None:
    site = operator.site
    option = ["--join", operator.rng.choice(site.members).host]
    (node,) = site.set_up([max(site.nodes) + 1])
    keeps_option = operator.rng.random() < 0.3
    operator.say(f"node {node.id} joins" + (", and keeps --join" if keeps_option else ""))
    node.start(*option)
    if keeps_option:
        node.usual += option
    if not becomes_true(lambda: f"{node.host}:" in site.ask("admin", "map").stdout, site.patience):
        raise Broken(INCOMPLETE, f"node {node.id} does not join: {node.last_words()}")
    operator.wait_for_moves()


def join(operator: Operator) -> None:
    if len(operator.site.members) == NODES_MAX:
        leave(operator)
    add_node(operator)


def leave(operator: Operator, node: Node | None = None) -> None:
    grow(operator, 4)
    site = operator.site
    node = node or operator.any_member()
    if operator.rng.random() < 0.3:
        site.must(site.ask("admin", "leave", node.id, *site.option("--no-wait", "admin", "leave")))
        # The node may have left already.
        site.ask("admin", "leave", node.id, "--cancel")
    if f"{node.host}:" in site.must(site.ask("admin", "map")):
        site.must(site.ask("admin", "leave", node.id, "--wait"))
    site.member_ids.remove(node.id)
    voters = site.voters()
    if any(node.id in nodes or len(nodes) < 3 for nodes in voters.values()):
        raise Broken(INCOMPLETE, f"node {node.id} has left, and the shards are on {voters}")
    node.stop(signal.SIGTERM)
    node.empty()


def replace_nodes(operator: Operator) -> None:
    """Replaces all nodes but one, as for another number of cores. Then that one loses its disk."""
    grow(operator, 3)
    stays = operator.any_member()
    for node in operator.site.members:
        if node is not stays:
            leave(operator, node)
            operator.settle()
    lose_disk(operator, stays)


def restart(operator: Operator) -> None:
    nodes = operator.site.members if operator.rng.random() < 0.4 else [operator.any_member()]
    how = operator.rng.choice([signal.SIGTERM, signal.SIGKILL])
    operator.say(f"{how.name} for {[node.id for node in nodes]}")
    for node in nodes:
        node.stop(how)
    for node in operator.rng.sample(nodes, len(nodes)):
        node.start()


def keep_copy(operator: Operator, node: Node) -> None:
    node.stop(signal.SIGTERM)
    operator.copies[node.id] = operator.site.root / f"copy-{node.id}"
    copy(node.disk, operator.copies[node.id])
    node.start()
    operator.settle()


def lose_disk(operator: Operator, node: Node | None = None) -> None:
    grow(operator, 3)
    node = node or operator.any_member()
    node.stop()
    node.empty()
    node.start()


def outdated_directory(operator: Operator) -> None:
    """Sets a node back to a copy, which may be from the time when it was alone."""
    node = operator.any_member()
    if node.id not in operator.copies:
        keep_copy(operator, node)
    grow(operator, 3)
    operator.wait_for_writes(operator.clients.acknowledged)
    node.stop()
    copy(operator.copies[node.id], node.disk)
    node.start()


def foreign_directory(operator: Operator) -> None:
    """Mounts the wrong disk: that of another node, or of a node with the same id in another cluster of the same name."""
    grow(operator, 3)
    site, node = operator.site, operator.any_member()
    if operator.rng.random() < 0.5:
        other = operator.rng.choice([it for it in site.members if it is not node])
        operator.say(f"it gets the disk of node {other.id}")
        keep_copy(operator, other)
        foreign = operator.copies[other.id] / other.data.relative_to(other.disk)
        files = set(foreign.rglob("*"))
        start_on(operator, node, foreign)
        if missing := files - set(foreign.rglob("*")):
            raise Broken(DESTROYED, f"node {node.id} has deleted {len(missing)} files of node {other.id}")
        return
    node = site.members[0] if site.members[0].id <= 3 else node
    operator.say(f"node {node.id} gets the disk of another cluster")
    with operator.other_site() as staging:
        staging.found(1 if node.id == 1 and operator.rng.random() < 0.5 else 3)
        source, keys = staging.nodes.get(node.id, staging.nodes[1]), [f"staging:{it}" for it in range(20)]
        call(source.host, (PLAIN, 0), ["MSET", *(word for key in keys for word in (key, key))])
        wait_until_applied(staging)
        for member in staging.members:
            member.stop(signal.SIGTERM)
        start_on(operator, node, source.data)
        # A node may compact the tables of this disk. So only the keys show whether it is whole.
        if len(staging.members) > 1:
            staging.must(staging.command("recover", "--config", source.config, "--yes"))
        source.start()
        if not becomes_true(lambda: all(staging.ask("get", key).stdout.strip() == key for key in keys), site.patience):
            raise Broken(DESTROYED, f"back in its own cluster, the disk does not serve its keys: {source.last_words()}")


def start_on(operator: Operator, node: Node, foreign: Path) -> None:
    """Runs a node on the wrong directory for a while, and then on its own again."""
    own = operator.site.root / "own"
    node.stop(signal.SIGTERM)
    node.data.rename(own)
    foreign.rename(node.data)
    node.start()
    becomes_true(lambda: not node.runs, 5)
    operator.clients.check()
    node.stop()
    node.data.rename(foreign)
    own.rename(node.data)
    node.start()


def full_disk(operator: Operator) -> None:
    """Moves a node to a small disk, fills that, restarts the node, frees the space, and moves the node back."""
    if not operator.may_mount:
        print("SKIPPED: only root may mount a small disk")
        return
    site, node = operator.site, operator.any_member()
    image, mounted = site.root / "small.ext4", site.root / "small"
    node.stop(signal.SIGTERM)
    used_mib = int(subprocess.check_output(["du", "-sm", node.data]).split()[0])
    mounted.mkdir(exist_ok=True)
    subprocess.run(["mkfs.ext4", "-q", "-F", "-m", "0", image, f"{2 * used_mib + 600}M"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, mounted], check=True)
    image.unlink()
    try:
        copy(node.data, mounted / "data")
        subprocess.run(["mount", "--bind", mounted / "data", node.data], check=True)
        try:
            fill_and_free(operator, node, mounted / "filler")
        finally:
            node.stop(signal.SIGTERM)
            subprocess.run(["umount", "--lazy", node.data], check=True)
        copy(mounted / "data", node.data)
    finally:
        subprocess.run(["umount", "--lazy", mounted], check=True)
    node.start()


def fill_and_free(operator: Operator, node: Node, filler: Path) -> None:
    node.start()
    operator.settle()
    size = 0
    for shift in range(32, 11, -1):
        while subprocess.run(["fallocate", "-o", str(size), "-l", str(1 << shift), filler], capture_output=True).returncode == 0:
            size += 1 << shift
    becomes_true(lambda: "full" in node.last_words(20), 5)
    operator.clients.check()
    if operator.rng.random() < 0.5:
        node.stop()
        node.start()
        becomes_true(lambda: not node.runs, 3)
        operator.clients.check()
    filler.unlink()
    operator.settle()


def recover(operator: Operator) -> None:
    """Recovers from a minority. The nodes that were given up return with their disks before they are emptied."""
    grow(operator, 3)
    site, clients = operator.site, operator.clients
    operator.wait_for_moves()
    groups = site.voters().values()

    def needs_recovery(nodes: tuple[Node, ...]) -> bool:
        left = [(len(group & {node.id for node in nodes}), len(group)) for group in groups]
        return all(count > 0 for count, _ in left) and any(2 * count <= of for count, of in left)

    choices = [nodes for count in (1, 2, 3) for nodes in itertools.combinations(site.members, count) if needs_recovery(nodes)]
    if not choices:
        raise Broken(UNHEALTHY, f"some shards have a single copy: {site.voters()}")
    kept = operator.rng.choice(choices)
    operator.say(f"from the data of {[node.id for node in kept]}")
    before = clients.snapshot()
    wait_until_applied(site)
    for node in site.members:
        node.stop()
    reports = [site.root / f"report-{node.id}.json" for node in kept] if len(kept) > 1 else []
    for node, report in zip(kept, reports, strict=False):
        report.unlink(missing_ok=True)
        site.must(site.command("recover", "--config", node.config, "--report", report))
    clients.give_up_writes_since(before)
    if site.command("recover", "--config", kept[0].config, *reports).returncode == 0:
        raise Broken(DESTROYED, "`recover` replaces the data without --yes")
    for node in kept:
        site.must(site.command("recover", "--config", node.config, "--yes", *reports))
    operator.copies.clear()
    for node in kept:
        node.start()
    lost = [node for node in site.members if node not in kept]
    becomes_true(lambda: operator.serves_all_keys(kept[0]), site.patience)
    for node in lost:
        node.start()
    becomes_true(lambda: not any(node.runs for node in lost), 5)
    clients.check()
    for node in lost:
        node.stop()
        node.empty()
        node.start()
    operator.settle()
    for node in kept:
        site.must(site.command("recover", "--config", node.config, "--delete-former", "--yes"))


def wait_until_applied(site: Site) -> None:
    """Waits until every replica has applied what is committed now."""

    def positions(field: str) -> list[tuple[int, int]]:
        cores = [core for node in site.show("status")["nodes"] for core in node["status"]["cores"]]
        return [(shard["shard"], shard[field]) for core in cores for shard in core["shards"]]

    goals = dict(sorted(positions("committed")))
    if not becomes_true(lambda: all(index >= goals[shard] for shard, index in positions("applied")), site.patience):
        raise Broken(INCOMPLETE, "`status` succeeds, but a replica does not apply committed writes")
