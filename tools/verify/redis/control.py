"""Lets the caller or tools/cluster kill and start nodes, which are numbered from 1."""

import argparse
import subprocess
import sys

Address = tuple[str, int]


def address(text: str) -> Address:
    host, port = text.rsplit(":", 1)
    return host, int(port)


def addresses(text: str) -> list[Address]:
    return [address(part) for part in text.split(",")]


def act(options: argparse.Namespace, action: str, nodes: list[int]) -> None:
    if options.control_pipe:
        print(action, *nodes, flush=True)
        if sys.stdin.readline().strip() != "done":
            raise SystemExit(f"the caller did not confirm '{action}' for nodes {nodes}")
        return
    children = [subprocess.Popen([options.control, action, str(node)], stdout=sys.stderr) for node in nodes]
    if any([child.wait() for child in children]):
        raise SystemExit(f"{options.control} cannot {action} the nodes {nodes}")
