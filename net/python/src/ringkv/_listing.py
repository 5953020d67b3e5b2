"""`RINGKV.LIST`: the keys of a range, filtered on the nodes.

A page says which slots it covers, and the next request asks for the rest. So a listing needs no map, and a split changes nothing.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from os.path import commonprefix
from typing import Any, Literal, NamedTuple

from ._messages import Execute, ReadConsistency, SimpleString
from ._routing import SLOTS, hash_tag, slot_of

_PAGE_BYTES = 1 << 20
_MERGED_BYTES_MAX = 32 << 20
_SPARE_KEYS = 16
_GROWTH = 3
"""A sorted page costs a seek in each of its slots, so it also gets this many times its share of the items that were taken."""
_PAGE_ITEMS_MAX = 10_000

Kind = Literal["put", "superseded", "delete", "expired", "reset", "synced"]


class Event(NamedTuple):
    """What happens to the keys of a watch. `kind` is one of:

    put         The key was written, or has a new time to live.
    superseded  Like `put`, in a watch with values, but the value is already gone. A later event of the key follows.
    delete      The key was deleted.
    expired     The time to live of the key has ended.
    reset       Forget all keys, because changes may be missing. A `put` for each present key follows, and then `synced`.
    synced      All keys since the last `reset` were reported.
    """

    kind: Kind
    key: bytes = b""
    version: int = 0
    value: bytes | None = None
    """The value of a `put`, if it was asked for and is a string."""
    collection: str | None = None
    """The type of a Redis collection, such as `hash`; or `lost`, if no replica can read the value."""


def event_of(kind: Kind, key: bytes, version: int, content: bytes | None) -> Event:
    if isinstance(content, SimpleString):
        return Event(kind, key, version, None, content.decode())
    return Event(kind, key, version, content)


class Database(NamedTuple):
    namespace: int
    slot: int | None
    """The slot whose shard has all keys of a Redis database."""

    def owner(self, slot: int) -> int:
        return slot if self.slot is None else self.slot

    def read(self, slot: int, command: list[bytes], consistency: ReadConsistency = ReadConsistency.LINEARIZABLE) -> Execute:
        return Execute([command], {}, slot, False, consistency, () if self.slot is None else ([b"RINGKV.ONESHARD"],))


class Page(NamedTuple):
    items: list[Event]
    last_slot: int
    next: tuple[int, bytes] | None
    """The slot and the key at which the slots up to `last_slot` continue."""

    @staticmethod
    def of(reply: list[Any]) -> Page:
        items = [event_of("put", *reply[at : at + 3]) for at in range(3, len(reply), 3)]
        return Page(items, reply[0], None if reply[2] is None else (reply[1], reply[2]))

    def following(self) -> tuple[int, bytes]:
        """Returns where an unsorted listing continues."""
        return self.next or (self.last_slot + 1, b"")


class Listing(NamedTuple):
    """The keys from `start` up to, but without, `end`, which is empty for no limit."""

    database: Database
    prefix: bytes
    start: bytes
    end: bytes
    is_sorted: bool = False
    has_values: bool = False
    consistency: ReadConsistency = ReadConsistency.LINEARIZABLE
    page_items: int = 1000
    page_bytes: int = _PAGE_BYTES
    is_for_deletion: bool = False
    """Refuses a user that may not delete all its keys."""

    @staticmethod
    def of(database: Database, prefix: bytes, start: bytes = b"", end: bytes = b"") -> Listing:
        stem = prefix.rstrip(b"\xff")
        after = stem and stem[:-1] + bytes([stem[-1] + 1])
        return Listing(database, prefix, max(prefix, start), min(filter(None, (after, end)), default=b""))

    def contains(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def slots(self) -> tuple[int, int]:
        """Returns the first and the last hash slot that its keys can have."""
        for shared in self.prefix, commonprefix([self.start, self.end]) or b"":
            if hash_tag(shared) or self.end == shared + b"\0" == self.start + b"\0":
                return slot_of(shared), slot_of(shared)
        return 0, SLOTS - 1

    def op(self, first_slot: int, last_slot: int, resume: bytes) -> Execute:
        command = [b"RINGKV.LIST", self.start, self.end, b"%d" % first_slot, b"%d" % last_slot, resume]
        options = b"s" * self.is_sorted + b"v" * self.has_values + b"d" * self.is_for_deletion
        command += [b"%d" % self.page_items, b"%d" % self.page_bytes, options]
        return self.database.read(self.database.owner(first_slot), command, self.consistency)

    def items(self, ask: Callable[[Execute], Any], shards: int) -> Iterator[Event]:
        """Yields each key as a `put`. The number of `shards` only decides the size of the requests."""
        (slot, last), resume = self.slots(), b""
        if not self.contains(self.start):
            return
        if self.is_sorted:
            shards = 1 if slot == last or self.database.slot is not None else max(shards, 1)
            items = min(self.page_items, self.page_items // shards * 2 + _SPARE_KEYS)
            yield from self._replace(page_items=items, page_bytes=min(_PAGE_BYTES, _MERGED_BYTES_MAX // shards))._merged(ask)
            return
        while slot <= last:
            page = Page.of(ask(self.op(slot, last, resume)))
            yield from page.items
            slot, resume = page.following()

    def _merged(self, ask: Callable[[Execute], Any]) -> Iterator[Event]:
        # The heap has the items, and the ranges of slots at the key where each continues. So no item overtakes an unread one.
        heap: list[tuple[bytes, int, int, Event | None]] = [(b"", *self.slots(), None)]
        taken, parts = 0, 1
        while heap:
            key, first, last, item = heapq.heappop(heap)
            if item is not None:
                taken += 1
                yield item
                continue
            items = min(self.page_items + (_GROWTH * taken // parts if first != last else 0), _PAGE_ITEMS_MAX)
            page = Page.of(ask(self._replace(page_items=items).op(first, last, key)))
            parts += (page.next is not None) + (page.last_slot < last) - 1
            for item in page.items:
                heapq.heappush(heap, (item.key, -1, -1, item))
            if page.next is not None:
                heapq.heappush(heap, (page.next[1], first, page.last_slot, None))
            if page.last_slot < last:
                heapq.heappush(heap, (key, page.last_slot + 1, last, None))
