"""What a driver knows about the cluster: its identity, its map, and the leaders and log positions of its shards."""

from __future__ import annotations

from binascii import crc_hqx
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple, TypeVar

from ._messages import ClusterMap, Identity, Shard

SLOTS = 16384
_POSITION_AGE_MAX_S = 10.0

T = TypeVar("T")


def hash_tag(key: bytes) -> bytes:
    """Returns the hash tag of a key, or nothing."""
    tag, closing, _ = key.partition(b"{")[2].partition(b"}")
    return tag if closing else b""


def slot_of(key: bytes) -> int:
    return crc_hqx(hash_tag(key) or key, 0) % SLOTS


class Relation(Enum):
    SAME = "the same cluster"
    RECOVERED = "the same cluster after a recovery"
    OUTDATED = "a node with data from before a recovery"
    FOREIGN = "another cluster"


def relation(own: Identity, other: Identity) -> Relation:
    if own.ids.isdisjoint(other.ids):
        return Relation.FOREIGN
    if other.timeline == own.timeline:
        return Relation.SAME
    if other.recoveries == own.recoveries:
        return Relation.FOREIGN
    return Relation.RECOVERED if other.recoveries > own.recoveries else Relation.OUTDATED


class Target(NamedTuple):
    """An address, and the node that must answer there. Any node may answer at an endpoint that the user gave."""

    address: str
    node: int | None = None


class View:
    """One thread uses a view at a time. `identity` and `map` are replaced, never changed, so views can share them."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self.identity: Identity | None = None
        self.map = ClusterMap(0, {}, (), 0)
        self.leaders: dict[int, int] = {}
        self.map_is_stale = False
        self._endpoints = [Target(address) for address in endpoints]
        self._first_slots: list[int] = []
        self._positions: dict[int, tuple[int, float]] = {}

    def meet(self, identity: Identity | None, cluster_map: ClusterMap, sender: int | None) -> Relation:
        """Takes the identity and the map of a hello, unless they are foreign or outdated."""
        found = Relation.SAME
        if identity is not None:
            own = self.identity or identity
            found = relation(own, identity)
            if found is Relation.SAME:
                self.identity = own._replace(ids=own.ids | identity.ids)
            elif found is Relation.RECOVERED:
                self.identity = identity
            else:
                return found
        self.adopt(cluster_map, sender)
        return found

    def adopt(self, cluster_map: ClusterMap, sender: int | None) -> None:
        """Takes a map unless it is older."""
        if cluster_map.epoch > self.map.epoch or not self.map.shards:
            self.map, self.leaders = cluster_map, {}
            self._first_slots = [shard.first_slot for shard in cluster_map.shards]
            if self.identity is not None:
                stores = {node.store for node in cluster_map.nodes.values() if node.store}
                self.identity = self.identity._replace(ids=self.identity.ids | stores)
        if cluster_map.epoch != self.map.epoch:
            return
        for shard in cluster_map.shards:
            if shard.leader is not None and (shard.leader == sender or shard.id not in self.leaders):
                self.leaders[shard.id] = shard.leader

    def shard_of(self, slot: int) -> Shard | None:
        index = bisect_right(self._first_slots, slot) - 1
        return self.map.shards[index] if index >= 0 and slot <= self.map.shards[index].last_slot else None

    def targets(self, shard: Shard | None = None, prefers_leader: bool = False, turn: int = 0) -> Iterator[Target]:
        """Yields where to send a request, the best target first. `turn` chooses among equally good ones."""
        nodes = self.map.nodes
        if shard is not None:
            leader = self.leaders.get(shard.id)
            if prefers_leader and leader in nodes:
                yield Target(nodes[leader].address, leader)
            yield from (Target(nodes[node].address, node) for node in _rotated(shard.replicas, turn) if node in nodes)
        yield from (Target(nodes[node].address, node) for node in _rotated(list(nodes), turn))
        yield from _rotated(self._endpoints, turn)

    def forget_node(self, node: int | None) -> None:
        """Stops taking a node for the leader of any shard."""
        self.leaders = {shard: leader for shard, leader in self.leaders.items() if leader != node}

    def position(self, shard: int, now: float) -> int:
        """Returns a log position that the shard has committed recently, or 0."""
        position, noted = self._positions.get(shard, (0, now))
        return position if now - noted < _POSITION_AGE_MAX_S else 0

    def note_position(self, shard: int, position: int, now: float) -> None:
        self._positions[shard] = position, now


def _rotated(items: Sequence[T], turn: int) -> list[T]:
    first = turn % max(len(items), 1)
    return [*items[first:], *items[:first]]
