"""Steps that run a command of `ringkv`, and check that it has done its job. Each begins with a healthy cluster."""

import json
import re
import subprocess
from collections.abc import Callable

from verify.redis.reference import Raw, Redis

from .clients import ONE_SHARD, Key, Unanswered, Written, balance, call, verify
from .machines import grow
from .operator import Operator
from .site import DESTROYED, FAILED, INCOMPLETE, LOST, Broken, Site, becomes_true

Step = Callable[[Operator], None]


def any_shard(operator: Operator) -> int:
    return operator.rng.choice([shard for shard in operator.site.voters() if shard != 0])


def move(operator: Operator) -> None:
    """Moves a shard to too few nodes, and then to enough."""
    grow(operator, 3)
    site, shard = operator.site, any_shard(operator)
    for count in (operator.rng.randint(1, 2), 3):
        operator.wait_for_moves()
        before, nodes = site.voters()[shard], operator.rng.sample(sorted(site.member_ids), count)
        done = site.ask("admin", "move", shard, ",".join(map(str, nodes)), "--wait")
        after = site.voters()[shard]
        if len(after) < len(before):
            raise Broken(DESTROYED, f"`admin move {shard} {nodes}` has left {after} of the replicas {before}")
        if count >= len(before):
            site.must(done)
        if done.returncode == 0 and after != set(nodes):
            raise Broken(INCOMPLETE, f"after `admin move {shard} {nodes}`, the shard is on {after}")


def replicas(operator: Operator) -> None:
    """Lowers the number of replicas, first without consent, and raises it to three again."""
    grow(operator, 3)
    site, lower = operator.site, operator.rng.randint(1, 2)
    operator.wait_for_moves()
    had = min(map(len, site.voters().values()))
    if site.ask("admin", "replicas", lower, "--wait").returncode == 0 and lower < had:
        raise Broken(DESTROYED, f"`admin replicas {lower}` deletes replicas without --yes")
    for count in (lower, 3):
        site.must(site.ask("admin", "replicas", count, "--yes", "--wait"))
        if any(len(nodes) != count for shard, nodes in site.voters().items() if shard != 0):
            raise Broken(INCOMPLETE, f"after `admin replicas {count}`, the shards are on {site.voters()}")


def split(operator: Operator) -> None:
    site = operator.site
    operator.wait_for_moves()
    before = site.voters()
    site.must(site.ask("admin", "split", any_shard(operator), "--wait"))
    if len(site.voters()) != len(before) + 1:
        raise Broken(INCOMPLETE, f"after `admin split`, the shards are {list(site.voters())}")


def rebalance(operator: Operator) -> None:
    site = operator.site
    operator.wait_for_moves()
    before = site.voters()
    site.must(site.ask("admin", "rebalance", "--wait"))
    if any(len(nodes) < len(before[shard]) for shard, nodes in site.voters().items()):
        raise Broken(DESTROYED, f"`admin rebalance` has changed the replicas from {before} to {site.voters()}")


def set_setting(operator: Operator) -> None:
    site, size = operator.site, f"{operator.rng.randint(2, 99)}GiB"
    site.must(site.ask("admin", "set", "split-bytes", size))
    if size not in site.must(site.ask("admin", "settings")).replace(" ", ""):
        raise Broken(INCOMPLETE, f"`admin settings` does not show the size {size}")


def join_again(operator: Operator) -> None:
    site = operator.site
    site.must(site.ask("admin", "join", "--config", operator.any_member().config))


def transfer_leader(operator: Operator) -> None:
    grow(operator, 3)
    site, shard = operator.site, any_shard(operator)
    if len(site.voters()[shard]) > 1:
        site.must(site.ask("admin", "transfer-leader", shard, "--wait"))


def plainly(name: str, takes_shard: bool = True) -> Step:
    def step(operator: Operator) -> None:
        operator.site.must(operator.site.ask("admin", name, *[any_shard(operator)] * takes_shard, "--wait"))

    return step


ADMIN: dict[str, Step] = {
    "move": move,
    "replicas": replicas,
    "split": split,
    "rebalance": rebalance,
    "set": set_setting,
    "join": join_again,
    "transfer-leader": transfer_leader,
    "snapshot": plainly("snapshot"),
    "compact": plainly("compact"),
    "scrub": plainly("scrub", takes_shard=False),
}
# Other steps run these.
ADMIN_ELSEWHERE = {"map", "describe", "settings", "leave", "help"}


def admin_commands_without_step(ringkv: str) -> set[str]:
    text = subprocess.check_output([ringkv, "admin", "-h"], text=True).partition("\nCommands:")[2].partition("\n\n")[0]
    return set(re.findall(r"^  ([\w-]+)", text, re.MULTILINE)) - ADMIN.keys() - ADMIN_ELSEWHERE


def version_of_write(site: Site) -> int:
    return int(site.show("set", "token", "value")["version"])


def check_copy(operator: Operator, other: Site, expected: dict[Key, Written], version: int) -> None:
    """Checks a cluster that was made from a dump or a backup. Reports all that is wrong with it."""
    host, faults = other.members[0].host, []
    try:
        if (total := balance(host)) != operator.clients.total:
            faults.append(f"the copy is torn: the sum of the accounts is {total}, not {operator.clients.total}")
        if (new := version_of_write(other)) <= version:
            faults.append(f"the version of a key has fallen from {version} to {new}")
        verify(host, expected)
    except Broken as broken:
        faults.append(str(broken).removeprefix(f"{LOST}: "))
    except Unanswered as error:
        faults.append(f"the copy does not serve: {error}")
    if faults:
        raise Broken(INCOMPLETE, "; ".join(faults))


def dump_and_load(operator: Operator) -> None:
    site, file = operator.site, operator.site.root / "dump"
    version, expected = max(version_of_write(site) for _ in range(5)), operator.clients.snapshot()
    site.must(site.ask("dump", file))
    with operator.other_site() as other:
        other.found(1)
        other.must(other.ask("load", file))
        file.unlink()
        check_copy(operator, other, expected, version)


def back_up_and_restore(operator: Operator) -> None:
    site = operator.site
    with operator.other_site() as other:
        key, store = other.root / "key", other.root / "backup"
        version, expected = version_of_write(site), operator.clients.snapshot()
        site.must(site.command("backup", "key", key))
        site.must(site.ask("backup", "create", store, "--key", key))
        site.must(site.command("backup", "verify", store, "--key", key))
        (node,) = other.set_up([1])
        other.must(other.command("restore", store, "--key", key, "--config", node.config))
        node.start()
        other.must(other.ask("status", "--wait", site.patience))
        check_copy(operator, other, expected, version)


def move_from_redis(operator: Operator) -> None:
    """Follows a Redis server, while a client writes to the target too early, and the server loses its keys."""
    site, host, database = operator.site, operator.any_member().host, (ONE_SHARD, 7)
    with Redis() as server, Raw(server.address) as source:
        url = "redis://{}:{}/7".format(*server.address)

        source.call(b"SELECT", b"7")
        source.call(b"SET", b"first", b"1")
        command = [str(site.ringkv), "load", url, "--follow", "--endpoints", site.endpoints()]
        with (site.root / "follow.log").open("ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as follower:
            try:
                if not becomes_true(lambda: site.ask("get", "first", "--one-shard", "--namespace", 7).stdout, site.patience):
                    raise Broken(FAILED, f"`load --follow` copies nothing: {(site.root / 'follow.log').read_text()}")
                try:
                    is_acknowledged = call(host, database, ["SET", "early", 1]) == b"OK"
                except Unanswered:
                    is_acknowledged = False
                source.call(b"FLUSHDB")
                source.call(b"SET", b"last", b"1")
                site.must(site.ask("load", url, "--finish"))
            finally:
                follower.kill()
    found = json.dumps([bool(value) for value in call(host, database, ["MGET", "first", "last", "early"])])
    if found != json.dumps([False, True, is_acknowledged]):
        raise Broken(LOST, f"of a deleted key, a new one and a write to the target, these exist after a move: {found}")
    call(host, database, ["FLUSHDB"])
