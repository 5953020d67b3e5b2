#!/usr/bin/env python3
"""Runs redis-py, its cluster client, coredis and clients of other languages against RingKV and real Redis servers, and
compares the results.

tools/verify/redis-clients describes the options.

Calls every supported command with both kinds of clients and both versions of the protocol, pipelined and in transactions.
If nodes can be killed and started, clients then increment counters while a node is down: no acknowledged increment may be
lost, and all errors must be ones that allow a retry.
  --control PATH   a program to which `kill I` or `restart I` is appended, such as "tools/cluster"
  --control-pipe   prints `kill I` and `restart I` instead, and waits for a line when that is done
Without addresses, the real servers are compared with themselves. Needs the packages that tools/verify/redis-clients installs.
Exit 0 only if there was no difference.
"""

import argparse
import asyncio
import functools
import sys
import time

import redis
from redis.cluster import ClusterNode, RedisCluster
from redis.retry import Retry
from redis.backoff import NoBackoff

from verify.redis import clients_others, clients_steps as steps, clients_types
from verify.redis.clients_comparison import TRY_AGAIN, Comparison, say
from verify.redis.control import act, addresses
from verify.redis.reference import Redis, redis_cluster
from verify.redis.supported import SUPPORTED


def act_on_real(cluster, action, nodes):
    """Like `control.act`, for the real cluster."""
    for node in nodes:
        if action == "kill":
            time.sleep(0.5)  # Redis replicates asynchronously; its losses are not the subject of the test.
            cluster[node - 1].kill()
        else:
            cluster[node - 1].start()


def plain_client(address, version, namespace=0):
    return redis.Redis(*address, protocol=version, db=namespace, socket_timeout=20)


def cluster_client(nodes, version):
    return RedisCluster(startup_nodes=[ClusterNode(*address) for address in nodes], protocol=version, socket_timeout=20)


def retriable(error):
    if isinstance(error, (redis.ConnectionError, redis.TimeoutError)):
        return True
    return isinstance(error, redis.ResponseError) and str(error).startswith((*TRY_AGAIN, "UNBLOCKED")) or isinstance(
        error, (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError))


def count_during_crash(comparison, title, client, node):
    comparison.count_during_crash(title, node, lambda name, *args: getattr(client, name)(*args), redis.RedisError, retriable)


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


def compare_redis_py(comparison, is_self_test):
    for version in (2, 3):
        for title, run, clients in (
                ("redis-py", steps.plain, [plain_client(nodes[0], version) for nodes in comparison.plain]),
                ("redis-py cluster", steps.cluster, [cluster_client(nodes, version) for nodes in comparison.cluster])):
            outcomes = []
            for client in clients:
                client.flushall()
                strings = run(client)
                client.flushall()
                outcomes.append(strings + clients_types.run(client))
                client.close()
            comparison.compare(f"{title}, RESP{version}", *outcomes)
        pairs = [steps.namespaces(functools.partial(plain_client, nodes[0], version)) for nodes in comparison.plain]
        comparison.compare(f"redis-py namespaces, RESP{version}", *pairs)
    check_coverage(comparison.plain[0] + comparison.cluster[0])
    if not is_self_test:
        client = redis.Redis(*comparison.plain[1][0], socket_timeout=20, retry=Retry(NoBackoff(), 0))
        count_during_crash(comparison, "redis-py", client, 2)
    count_during_crash(comparison, "redis-py cluster", cluster_client(comparison.cluster[1], 3), 1 if is_self_test else 2)


def remove_all_keys(mode, nodes):
    with cluster_client(nodes, 2) if mode == "cluster" else plain_client(nodes[0], 2) as client:
        client.flushall()


def main():
    parser = argparse.ArgumentParser(prog="tools/verify/redis-clients", usage="see --help")
    parser.add_argument("--plain", type=addresses)
    parser.add_argument("--cluster", type=addresses)
    parser.add_argument("--control")
    parser.add_argument("--control-pipe", action="store_true")
    parser.add_argument("--only", choices=["redis-py", "coredis", "others"])
    options = parser.parse_args()
    if bool(options.plain) != bool(options.cluster):
        parser.error("--plain and --cluster go together")
    # Redis ends the waits of clients at its next tick.
    debug = ("--enable-debug-command", "yes", "--hz", "100")
    with Redis(*debug) as real, redis_cluster(*debug, replicas=0 if options.plain else 1) as real_cluster:
        control = functools.partial(act, options) if options.plain else functools.partial(act_on_real, real_cluster)
        if options.plain and not (options.control or options.control_pipe):
            control = None
        plain, cluster = [real.address], [node.address for node in real_cluster]
        comparison = Comparison((plain, options.plain or plain), (cluster, options.cluster or cluster), control)
        if options.only in (None, "redis-py"):
            compare_redis_py(comparison, is_self_test=not options.plain)
        if options.only in (None, "coredis"):
            from verify.redis import clients_coredis
            asyncio.run(clients_coredis.compare(comparison))
        if options.only in (None, "others"):
            clients_others.compare(comparison, remove_all_keys)
    say(f"{comparison.differences} differences")
    sys.exit(1 if comparison.differences else 0)


if __name__ == "__main__":
    main()
