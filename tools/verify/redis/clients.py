#!/usr/bin/env python3
"""Runs redis-py, its cluster client, coredis and clients of other languages against RingKV and real Redis servers, and
compares the results.

usage: clients.py --plain HOST:PORT[,...] --cluster HOST:PORT[,...] [--control PATH | --control-pipe]
                        [--only redis-py|coredis|others]

Calls every supported command with both kinds of clients and both versions of the protocol, pipelined and in transactions.
If nodes can be killed and started, clients then increment counters while a node is down: no acknowledged increment may be
lost, and all errors must be ones that allow a retry.
  --control PATH   a program to which `kill I` or `restart I` is appended, such as "tools/cluster"
  --control-pipe   prints `kill I` and `restart I` instead, and waits for a line when that is done
Without addresses, the real servers are compared with themselves. Needs the packages that tools/verify/redis-clients installs.
Exit 0 only if there was no difference.
"""

import argparse
import functools
import sys
import time

import redis
from redis.cluster import ClusterNode, RedisCluster
from redis.retry import Retry
from redis.backoff import NoBackoff

from verify.redis import clients_others as redis_clients_others
from verify.redis import clients_steps as steps
from verify.redis import clients_types as redis_clients_types
from verify.redis.control import act, addresses
from verify.redis.reference import Redis as RealRedis, RedisCluster as RealCluster
from verify.redis.supported import SUPPORTED

COUNTERS = 40
# Limit on the time without a successful increment.
PATIENCE_SECONDS = 30
# INDETERMINATE means that the command may or may not have been executed, as after a lost connection.
TRY_AGAIN = ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "READONLY", "UNBLOCKED", "INDETERMINATE")


def act_on_real(cluster, action, nodes):
    """Like `control.act`, for the real cluster."""
    for node in nodes:
        if action == "kill":
            time.sleep(0.5)  # Redis replicates asynchronously; its losses are not the subject of the test.
            cluster.nodes[node - 1].kill()
        else:
            cluster.nodes[node - 1].start()


def plain_client(address, version, namespace=0):
    return redis.Redis(*address, protocol=version, db=namespace, socket_timeout=20)


def cluster_client(nodes, version):
    return RedisCluster(startup_nodes=[ClusterNode(*address) for address in nodes], protocol=version, socket_timeout=20)


class Differences:
    def __init__(self):
        self.count = 0

    def compare(self, title, expected, got):
        """Returns lists of (name, outcome) for the real server and for RingKV."""
        found = 0
        for one, other in zip(expected, got):
            if one != other:
                found += 1
                print(f"DIFFERENCE ({title}): {one[0]}\n  redis:  {str(one[1])[:600]}\n  ringkv: {str(other[1])[:600]}")
        if len(expected) != len(got):
            found += 1
            print(f"DIFFERENCE ({title}): {len(expected)} outcomes and {len(got)}")
        self.count += found
        say(f"{title}: {len(expected)} calls compared, {found} differences")
        for what, outcome in expected:
            if outcome is False and what.startswith("check: "):
                raise SystemExit(f"the test is wrong: {what} fails at the real Redis ({title})")


def say(text):
    print(f"redis_clients: {text}", file=sys.stderr, flush=True)


def retriable(error):
    if isinstance(error, (redis.ConnectionError, redis.TimeoutError)):
        return True
    return isinstance(error, redis.ResponseError) and str(error).startswith(TRY_AGAIN) or isinstance(
        error, (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError))


def leader_change(title, client, control, node, differences):
    """Increments counters while a node is killed and restarted."""
    names = [f"counter:{number}" for number in range(COUNTERS)]
    client.delete(*names)
    acknowledged, attempts, errors = dict.fromkeys(names, 0), dict.fromkeys(names, 0), {}
    for action in steps.rounds():
        if action:
            control(action, [node])
        for name in names:
            deadline = time.monotonic() + PATIENCE_SECONDS
            while True:
                attempts[name] += 1
                try:
                    count = client.incr(name)
                    if not acknowledged[name] < count <= attempts[name]:
                        differences.count += 1
                        print(f"DIFFERENCE ({title}): {name} is {count} after {acknowledged[name]} acknowledged, "
                              f"{attempts[name]} tried")
                    acknowledged[name] = count
                    break
                except redis.RedisError as error:
                    kind = f"{type(error).__name__}: {str(error)[:60]}"
                    errors[kind] = errors.get(kind, 0) + 1
                    if not retriable(error) or time.monotonic() > deadline:
                        differences.count += 1
                        print(f"DIFFERENCE ({title}): a permanent error, or a temporary error for too long: {kind}")
                        return
                    time.sleep(0.05)
    for name in names:
        value = int(client.get(name))
        if not acknowledged[name] <= value <= attempts[name]:
            differences.count += 1
            print(f"DIFFERENCE ({title}): {name} ended as {value}, {acknowledged[name]} acknowledged, {attempts[name]} tried")
    say(f"{title}: a node died and returned; {sum(acknowledged.values())} increments, temporary errors: {errors or 'none'}")


def check_coverage(servers):
    """Checks that all supported commands were called, with the statistics of the real servers."""
    # This version of Redis does not count QUIT; ACL SAVE needs an ACL file there; programs do not use the others.
    called = {"quit", "acl|save", "command|getkeysandflags", "command|list", "object|refcount"}
    # The replies to these describe the server, so they differ.
    called |= {name for name in SUPPORTED if name.startswith((
        "asking", "client|getredir", "client|trackinginfo", "cluster|count-failure-reports", "cluster|links", "cluster|replicas",
        "cluster|slaves", "latency", "memory|doctor", "memory|stats", "module", "monitor", "role"))}
    for address in servers:
        with redis.Redis(*address) as client:
            called |= {name.removeprefix("cmdstat_") for name in client.info("commandstats")}
    with_subcommands = {name.split("|")[0] for name in SUPPORTED if "|" in name} - {"command"}
    missing = [name for name in SUPPORTED if name not in called | with_subcommands and not name.endswith("|help")]
    if missing:
        raise SystemExit(f"the test does not call these supported commands: {missing}")


def compare_redis_py(differences, real, real_cluster, options, control):
    plain, cluster = options.plain or [real.address], options.cluster or real_cluster.addresses
    for version in (2, 3):
        for title, run, one, other in (
                ("redis-py", steps.plain, plain_client(real.address, version), plain_client(plain[0], version)),
                ("redis-py cluster", steps.cluster, cluster_client(real_cluster.addresses, version), cluster_client(cluster, version))):
            outcomes = []
            for client in (one, other):
                client.flushall()
                strings = run(client)
                client.flushall()
                outcomes.append(strings + redis_clients_types.run(client))
                client.close()
            differences.compare(f"{title}, RESP{version}", *outcomes)
        pairs = [steps.namespaces(lambda number, at=address: plain_client(at, version, number))
                 for address in (real.address, plain[0])]
        differences.compare(f"redis-py namespaces, RESP{version}", *pairs)
    check_coverage([real.address, *real_cluster.addresses])
    if not control:
        return
    if options.plain:
        client = redis.Redis(*plain[0], socket_timeout=20, retry=Retry(NoBackoff(), 0))
        leader_change("redis-py", client, control, 2, differences)
    leader_change("redis-py cluster", cluster_client(cluster, 3), control, 2 if options.plain else 1, differences)


def remove_all_keys(mode, nodes):
    with cluster_client(nodes, 2) if mode == "cluster" else plain_client(nodes[0], 2) as client:
        client.flushall()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--plain", type=addresses)
    parser.add_argument("--cluster", type=addresses)
    parser.add_argument("--control")
    parser.add_argument("--control-pipe", action="store_true")
    parser.add_argument("--only", choices=["redis-py", "coredis", "others"])
    options = parser.parse_args()
    if bool(options.plain) != bool(options.cluster):
        parser.error("--plain and --cluster go together")
    differences = Differences()
    # Redis ends the waits of clients at its next tick.
    debug = ("--enable-debug-command", "yes", "--hz", "100")
    with RealRedis(*debug) as real, RealCluster(*debug, replicas=0 if options.plain else 1) as real_cluster:
        control = functools.partial(act, options) if options.plain else functools.partial(act_on_real, real_cluster)
        if options.plain and not (options.control or options.control_pipe):
            control = None
        if options.only in (None, "redis-py"):
            compare_redis_py(differences, real, real_cluster, options, control)
        if options.only in (None, "coredis"):
            from verify.redis import clients_coredis as redis_clients_coredis
            redis_clients_coredis.compare(differences, real, real_cluster, options, control, say)
        if options.only in (None, "others"):
            redis_clients_others.compare(differences, real, real_cluster, options, remove_all_keys, say)
    say(f"{differences.count} differences")
    sys.exit(1 if differences.count else 0)


if __name__ == "__main__":
    main()
