"""Walks over the positions of all slots. Positions, unlike shards, stay the same when a shard is split."""

from __future__ import annotations

from ._errors import ServerError
from ._messages import Item, Page
from ._routing import SLOTS, hash_tag, slot_of


def _position(slot: int, key: bytes) -> bytes:
    return slot.to_bytes(2, "big") + key


class Cursor:
    """The range that is left of a scan: from `start`, which is None when the scan is complete, to `end`."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self.start: bytes | None = _position(0, prefix)
        self.end: bytes | None = None
        if hash_tag(prefix):
            stem = prefix.rstrip(b"\xff")
            self.start = _position(slot_of(prefix), prefix)
            self.end = _position(slot_of(prefix), stem[:-1] + bytes([stem[-1] + 1]))

    def advance(self, page: Page, last_slot: int) -> list[Item]:
        """Takes the page that begins at `start`, of a shard that ends with `last_slot`. Returns its items with the prefix."""
        if page.next is not None and self.start is not None and page.next <= self.start:
            raise ServerError("the scan makes no progress")
        if self.end is not None:
            self.start = page.next if page.next is not None and page.next < self.end else None
        else:
            # A replica that lags behind a split still has the slots above `last_slot`.
            shard_end = _position(last_slot + 1, b"")
            position = shard_end if page.next is None else min(page.next, shard_end)
            slot, key = int.from_bytes(position[:2], "big"), position[2:]
            if not key.startswith(self._prefix):
                slot, key = slot + (key > self._prefix), self._prefix
            self.start = _position(slot, key) if slot < SLOTS else None
        return [item for item in page.items if item.key.startswith(self._prefix) and slot_of(item.key) <= last_slot]
