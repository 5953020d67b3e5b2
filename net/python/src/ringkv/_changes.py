"""`RINGKV.CHANGES`: the progress of a watch over all shards, and its position as text.

A watch has a feed for each shard that can have its keys, named by the shard's first slot, which a split keeps. A child's log
continues that of its parent, so its feed begins at the mark at which the parent reports the split.

    LOCATING --> LISTING --> CATCHING_UP --> FOLLOWING -- a gap --> LOCATING
        `-- without the present keys ------------^

Invariants:
- A feed's mark is that after the events that were taken, so a poll may be repeated at any time.
- The marks are taken before the keys are listed, so each change is in the listing, or follows it.
- The events of a key never go back to an earlier version, except after a `reset`.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

from google_crc32c import extend as crc32c  # type: ignore[import-not-found, unused-ignore]

from ._errors import CommandError
from ._listing import Database, Event, Kind, Listing, Page, event_of
from ._messages import Execute, Identity
from ._programs import checked
from ._routing import slot_of

_HOLD_MS_MIN, _HOLD_MS_MAX = 2_000, 300_000
"""A poll is held for longer while its feed is idle. It stays at the leader for so long after its watcher has gone."""
_ANSWERS_BYTES = 1 << 20
_ANSWER_BYTES_MIN, _ANSWER_BYTES_MAX = 8 << 10, 256 << 10
_IDS_MAX = 3
_KINDS: dict[int, Kind] = {1: "put", 2: "superseded", 3: "delete", 4: "expired"}
_POSITION = re.compile(r"(([0-9a-f]+)-([0-9a-f_]*)-([0-9a-f._]*))-([0-9a-f]{8})")

Phase = Enum("Phase", "LOCATING LISTING CATCHING_UP FOLLOWING")


class Subject(NamedTuple):
    """The changes that a watch wants."""

    database: Database
    key: bytes
    is_prefix: bool
    has_values: bool

    def checksum(self, text: str) -> str:
        """A position that is cut off, or belongs to another watch, would otherwise leave changes out without notice."""
        kind = bytes([self.database.namespace, self.database.slot is not None, self.is_prefix])
        return f"{crc32c(0, text.encode() + kind + self.key):08x}"


class Mark(NamedTuple):
    entry: int
    """The index of the last log entry of which the watch has all changes."""
    skip: int = 0
    """The number of changes that it has of the next entry."""


class Ticket(NamedTuple):
    """Identifies a request. Those from before a reset no longer count."""

    resets: int
    feed: int | None
    """None for a page of the listing."""


@dataclass
class _Feed:
    mark: Mark | None
    hold_ms: int = _HOLD_MS_MIN


def _short_ids(identity: Identity) -> list[str]:
    return [f"{store & 0xFFFFFFFF:x}" for store in sorted(identity.ids)]


class Progress:
    """Send the `op` of each of the `tickets`. Pass one reply to `on_reply`, and take all of `next_event` before the next one."""

    def __init__(self, subject: Subject, identity: Identity, first_slots: list[int], initial: bool, position: str | None) -> None:
        self.identity = identity
        self._subject = subject
        listing = Listing.of(subject.database, subject.key, end=b"" if subject.is_prefix else subject.key + b"\0")
        self._listing = listing._replace(has_values=subject.has_values, page_bytes=_ANSWER_BYTES_MAX)
        self._first_slot, self._last_slot = map(subject.database.owner, listing.slots())
        self._feeds: dict[int, _Feed] = {}
        self._resets = 0
        self._reset_is_due = False
        self._locate(first_slots)
        if position is not None and (marks := self._parse(position)):
            self.phase, self._feeds = Phase.FOLLOWING, {}
            for slot, *mark in marks:
                self._add_feed(slot, Mark(*mark))
        elif initial or position is not None:
            self.reset(identity, first_slots)

    def position(self) -> str:
        feeds = sorted(self._feeds.items()) if self.phase is Phase.FOLLOWING else []
        marks = [(slot, *feed.mark) for slot, feed in feeds if feed.mark]
        text = f"{self.identity.timeline:x}-{'_'.join(_short_ids(self.identity)[:_IDS_MAX])}-"
        text += "_".join(f"{slot:x}.{entry:x}" + (f".{skip:x}" if skip else "") for slot, entry, skip in marks)
        return f"{text}-{self._subject.checksum(text)}"

    def _parse(self, position: str) -> list[list[int]]:
        """Returns the slots with their marks; none if the watch must be reset."""
        found = _POSITION.fullmatch(position.strip(" \t\r\n\"'\ufeff"))
        if not found or found[5] != self._subject.checksum(found[1]):
            raise ValueError("the position is incomplete, or belongs to a watch of other keys")
        if int(found[2], 16) != self.identity.timeline or set(found[3].split("_")).isdisjoint(_short_ids(self.identity)):
            return []
        return [[int(number, 16) for number in mark.split(".")] for mark in found[4].split("_") if mark]

    def reset(self, identity: Identity, first_slots: Iterable[int]) -> None:
        """Begins again with the present keys."""
        self.identity, self._resets, self._reset_is_due = identity, self._resets + 1, True
        self._locate(first_slots)

    def _locate(self, first_slots: Iterable[int]) -> None:
        self.phase = Phase.LOCATING
        self._events: Iterator[Event] = iter(())
        self._place = self._listing.slots()[0], b""
        self._newer: dict[bytes, int] = {}
        """The listed keys that are newer than the marks of their feeds, with their versions."""
        slots = sorted(first_slots) or [0]
        self._feeds = {}
        for slot in slots:
            self._add_feed(slot, None)

    def _add_feed(self, slot: int, mark: Mark | None) -> None:
        """Adds the feed of a shard that can have keys of the watch, and removes those that then have none."""
        if slot <= self._last_slot and slot not in self._feeds:
            kept = {other: feed for other, feed in self._feeds.items() if other > slot or slot > self._first_slot}
            self._feeds = {**kept, slot: _Feed(mark)}

    def tickets(self) -> list[Ticket]:
        """Returns the requests that must be running."""
        if self.phase is Phase.LISTING:
            return [Ticket(self._resets, None)]
        is_locating = self.phase is Phase.LOCATING
        return [Ticket(self._resets, slot) for slot, feed in self._feeds.items() if feed.mark is None or not is_locating]

    def op(self, ticket: Ticket) -> Execute:
        if ticket.feed is None:
            return self._listing.op(self._place[0], self._listing.slots()[1], self._place[1])
        subject, feed = self._subject, self._feeds[ticket.feed]
        size = min(max(_ANSWERS_BYTES // len(self._feeds), _ANSWER_BYTES_MIN), _ANSWER_BYTES_MAX)
        after = [b"$", b"0"] if feed.mark is None else [b"%d" % number for number in feed.mark]
        options = b"p" * subject.is_prefix + b"v" * subject.has_values
        command = [b"RINGKV.CHANGES", subject.key, options, *after, b"%d" % feed.hold_ms, b"%d" % size]
        return subject.database.read(ticket.feed, command)._replace(is_held=feed.mark is not None)

    def on_reply(self, ticket: Ticket, reply: Any) -> None:
        if ticket.resets != self._resets or (ticket.feed is not None and ticket.feed not in self._feeds):
            return
        if isinstance(reply, CommandError) and str(reply).startswith("GAP"):
            self.reset(self.identity, self._feeds)
            return
        checked([reply])
        if ticket.feed is None:
            self._events = self._listed(Page.of(reply))
        elif self.phase is not Phase.LOCATING:
            self._events = self._changed(ticket.feed, reply)
        else:
            self._end_answer(self._feeds[ticket.feed], reply, None)
            if all(feed.mark for feed in self._feeds.values()):
                self.phase = Phase.LISTING if self._resets else Phase.FOLLOWING

    def next_event(self) -> Event | None:
        if self._reset_is_due:
            self._reset_is_due = False
            return Event("reset")
        event = next(self._events, None)
        if event is None and self.phase is Phase.CATCHING_UP and not self._newer:
            self.phase = Phase.FOLLOWING
            return Event("synced")
        return event

    def _listed(self, page: Page) -> Iterator[Event]:
        self._newer.update(self._ahead((item.key, item.version) for item in page.items))
        yield from page.items
        self._place = page.following()
        if self._place[0] > self._listing.slots()[1]:
            self.phase = Phase.CATCHING_UP

    def _changed(self, slot: int, reply: list[Any]) -> Iterator[Event]:
        feed, feed_of = self._feeds[slot], self._feed_finder()
        feed.hold_ms = _HOLD_MS_MIN if len(reply) > 3 else min(4 * feed.hold_ms, _HOLD_MS_MAX)
        for at in range(3, len(reply), 4):
            event = event_of(_KINDS[reply[at]], *reply[at + 1 : at + 4])
            # A deposed leader may have named a mark from before a split whose child already had a feed.
            is_new = event.version > self._newer.get(event.key, 0) and feed_of(event.key) is feed
            assert feed.mark is not None
            feed.mark = Mark(event.version - 1, feed.mark.skip + 1 if feed.mark.entry == event.version - 1 else 1)
            if is_new:
                yield event
        self._end_answer(feed, reply, Mark(*reply[:2]))
        self._newer = self._ahead(self._newer.items())

    def _end_answer(self, feed: _Feed, reply: list[Any], childs_mark: Mark | None) -> None:
        # The child comes first: after an interrupt, no position may be past the split without it.
        if reply[2] is not None:
            self._add_feed(reply[2], childs_mark)
        feed.mark = Mark(*reply[:2])

    def _feed_finder(self) -> Callable[[bytes], _Feed]:
        slots, owner = sorted(self._feeds), self._subject.database.owner
        return lambda key: self._feeds[slots[bisect_right(slots, owner(slot_of(key))) - 1]]

    def _ahead(self, versions: Iterable[tuple[bytes, int]]) -> dict[bytes, int]:
        """Returns the keys whose versions their feeds have not reached."""
        feed_of = self._feed_finder()
        return {key: version for key, version in versions if (mark := feed_of(key).mark) and mark.entry < version}
