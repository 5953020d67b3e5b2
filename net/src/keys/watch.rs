//! The progress of a watch over all shards.
//!
//! A watch has a *feed* for each shard that can have its keys, named by the shard's first slot, which a split keeps. A child's
//! log continues that of its parent, so its feed begins at the mark at which the parent reports the split.
//!
//! ```text
//!   Locating ──▶ Listing ──▶ CatchingUp ──▶ Following ── a gap ──▶ Locating
//!      └── without the present keys ───────────▲
//! ```
//!
//! Invariants:
//! - A feed has one poll at a time, and the next one only when its events were taken. So a slow watcher holds one answer for
//!   each shard.
//! - The marks are taken before the keys are listed, so each change is in the listing, or follows it.
//! - The events of a key never go back to an earlier version, except after a `Reset`.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::changes::{Changes, Event, Filter, Mark, Poll};
use super::list::{List, Page};
use super::listing::Listing;
use super::{Database, position};
use crate::client::ClientError;
use crate::map::SlotRange;
use crate::protocol::{Answer, ClusterIdentity, Op, ReadConsistency, Refusal};
use crate::slot::slot_of;

/// Times for which a leader holds a poll. They grow while a feed is idle: then it costs little, but a poll stays at the leader
/// for so long after its watcher has gone.
const HOLD_MS_MIN: u32 = 2_000;
const HOLD_MS_MAX: u32 = 300_000;
/// The size of the answers of all feeds together, and the limits on that of one.
const ANSWERS_BYTES: u32 = 1 << 20;
const ANSWER_BYTES_MIN: u32 = 8 << 10;
const ANSWER_BYTES_MAX: u32 = 256 << 10;

/// Where a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// With the next change.
    Now,
    /// With the present keys, as after a gap.
    Initial,
    /// After a [`Watch::position`].
    After(String),
}

/// Identifies a request of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    resets: u64,
    /// `None` for a page of the listing.
    feed: Option<u16>,
}

#[derive(Clone, Copy, Debug)]
struct Feed {
    /// The mark after the events that were taken; `None` until the shard has named it.
    mark: Option<Mark>,
    hold_ms: u32,
    has_failed: bool,
}

#[derive(Debug)]
enum Phase {
    Locating,
    Listing(Box<Listing>),
    /// The listing has keys in versions that their feeds have not reached.
    CatchingUp,
    Following,
}

#[derive(Debug)]
enum Queued {
    Event(u16, Event),
    /// The end of a feed's answer.
    End {
        feed: u16,
        next: Mark,
        split: Option<u16>,
    },
}

/// A watch. Send each [`Watch::next_request`], pass its result to [`Watch::on_result`], and take each [`Watch::next_event`].
#[derive(Debug)]
pub struct Watch {
    database: Database,
    filter: Filter,
    /// The slots of the shards that can have its keys.
    slots: SlotRange,
    cluster: String,
    feeds: BTreeMap<u16, Feed>,
    phase: Phase,
    /// Number of resets. The requests from before one no longer count.
    resets: u64,
    /// True until the last `Reset` is taken.
    has_reset: bool,
    /// The requests to send.
    due: Vec<Option<u16>>,
    queue: VecDeque<Queued>,
    /// The listed keys that are newer than the marks of their feeds, with their versions.
    newer: BTreeMap<Bytes, u64>,
}

/// The reason in the refusal of a position that is not one of its watch.
#[doc(hidden)] // Internal.
pub const BAD_POSITION: &str = "the position is incomplete, or belongs to a watch of other keys";

impl Watch {
    /// Starts a watch. `first_slots` are those of the shards in any map of the cluster, in ascending order.
    ///
    /// # Errors
    /// A refusal if the position is not one of this watch.
    pub fn new(
        database: Database,
        filter: Filter,
        start: &Start,
        identity: &ClusterIdentity,
        first_slots: &[u16],
    ) -> Result<Watch, ClientError> {
        let SlotRange { first, last } = filter.range().slots();
        let mut watch = Watch {
            database,
            filter,
            slots: (database.owner(first), database.owner(last)).into(),
            cluster: position::cluster_of(identity),
            feeds: BTreeMap::new(),
            phase: Phase::Following,
            resets: 0,
            has_reset: false,
            due: Vec::new(),
            queue: VecDeque::new(),
            newer: BTreeMap::new(),
        };
        let marks = match start {
            Start::After(text) => position::parse(text, identity, database, &watch.filter)
                .ok_or_else(|| ClientError::Refused(Refusal::Invalid { why: BAD_POSITION.to_owned() }))?,
            Start::Now | Start::Initial => Vec::new(),
        };
        match start {
            Start::Now => watch.locate(first_slots),
            _ if marks.is_empty() => watch.reset(identity, first_slots),
            _ => marks.into_iter().for_each(|(slot, mark)| watch.add_feed(slot, Some(mark))),
        }
        Ok(watch)
    }

    /// True once no later change can be missed.
    #[must_use]
    pub fn is_located(&self) -> bool {
        !matches!(self.phase, Phase::Locating)
    }

    /// Returns the number of shards that it polls.
    #[must_use]
    pub fn shards(&self) -> usize {
        self.feeds.len()
    }

    /// Returns the position after the events that were taken. Between a gap and `Synced`, it leads to another `Reset`.
    #[must_use]
    pub fn position(&self) -> String {
        position::format(&self.cluster, self.marks(), self.database, &self.filter)
    }

    /// Returns the marks of that position, each with the first slot of its shard.
    pub fn marks(&self) -> impl Iterator<Item = (u16, Mark)> {
        let feeds = self.feeds.iter().take_while(|_| matches!(self.phase, Phase::Following));
        feeds.filter_map(|(slot, feed)| Some((*slot, feed.mark?)))
    }

    /// Begins again with the present keys, because the cluster was recovered.
    pub fn reset(&mut self, identity: &ClusterIdentity, first_slots: &[u16]) {
        self.cluster = position::cluster_of(identity);
        self.on_gap(first_slots);
    }

    fn on_gap(&mut self, first_slots: &[u16]) {
        (self.resets, self.has_reset) = (self.resets + 1, true);
        self.locate(first_slots);
    }

    fn locate(&mut self, first_slots: &[u16]) {
        (self.phase, self.feeds, self.due, self.queue, self.newer) =
            (Phase::Locating, BTreeMap::new(), Vec::new(), VecDeque::new(), BTreeMap::new());
        first_slots.iter().for_each(|slot| self.add_feed(*slot, None));
        if self.feeds.is_empty() {
            self.add_feed(0, None);
        }
    }

    /// Adds the feed of a shard that can have keys of the watch, and removes those that then have none.
    fn add_feed(&mut self, slot: u16, mark: Option<Mark>) {
        if slot > self.slots.last || self.feeds.contains_key(&slot) {
            return;
        }
        if slot <= self.slots.first {
            self.feeds.retain(|other, _| *other > slot);
        }
        self.feeds.insert(slot, Feed { mark, hold_ms: HOLD_MS_MIN, has_failed: false });
        self.due.push(Some(slot));
    }

    /// Returns the next request to send.
    pub fn next_request(&mut self) -> Option<(Ticket, Op)> {
        loop {
            let feed = self.due.pop()?;
            let op = match (feed.and_then(|slot| Some((slot, *self.feeds.get(&slot)?))), &self.phase) {
                (Some((slot, Feed { mark, hold_ms, .. })), _) => {
                    let share = ANSWERS_BYTES / u32::try_from(self.feeds.len()).unwrap_or(u32::MAX);
                    let bytes = share.clamp(ANSWER_BYTES_MIN, ANSWER_BYTES_MAX);
                    Poll { filter: self.filter.clone(), after: mark, hold_ms, bytes }.op(self.database, slot)
                }
                (None, Phase::Listing(listing)) if feed.is_none() => {
                    listing.request()?.op(self.database, ReadConsistency::Linearizable)
                }
                (None, _) => continue,
            };
            return Some((Ticket { resets: self.resets, feed }, op));
        }
    }

    /// Handles the result of a request.
    ///
    /// # Errors
    /// That of the request, which is then due again.
    pub fn on_result(
        &mut self,
        ticket: Ticket,
        result: Result<Answer, ClientError>,
    ) -> Result<(), ClientError> {
        if ticket.resets != self.resets {
            return Ok(());
        }
        let handled = result.and_then(|answer| {
            match ticket.feed {
                Some(slot) => Changes::decode(answer).map(|changes| self.on_changes(slot, changes)),
                None => Page::decode(answer).map(|page| self.on_page(page)),
            }
            .ok_or(ClientError::UnexpectedAnswer)
        });
        let Err(error) = handled else { return Ok(()) };
        self.due.push(ticket.feed);
        // A poll may have used its time by waiting, just before its leader changed.
        let feed = ticket.feed.and_then(|slot| self.feeds.get_mut(&slot)).filter(|feed| feed.mark.is_some());
        let is_first = feed.is_some_and(|feed| !std::mem::replace(&mut feed.has_failed, true));
        if is_first && matches!(error, ClientError::TimedOut { .. }) { Ok(()) } else { Err(error) }
    }

    fn on_changes(&mut self, slot: u16, changes: Changes) {
        let Changes::Found { events, next, split } = changes else {
            return self.on_gap(&Vec::from_iter(self.feeds.keys().copied()));
        };
        let Some(feed) = self.feeds.get_mut(&slot) else { return };
        feed.has_failed = false;
        if feed.mark.is_some() {
            // The marks of notifications must stay recent: when the classes change, they are polled again.
            let is_idle = events.is_empty() && !self.filter.has_notifications;
            feed.hold_ms = if is_idle { HOLD_MS_MAX.min(4 * feed.hold_ms) } else { HOLD_MS_MIN };
            self.queue.extend(events.into_iter().map(|event| Queued::Event(slot, event)));
            self.queue.push_back(Queued::End { feed: slot, next, split });
            return self.pass_ends();
        }
        feed.mark = Some(next);
        split.into_iter().for_each(|slot| self.add_feed(slot, None));
        if self.feeds.values().any(|feed| feed.mark.is_none()) {
            return;
        }
        if self.resets == 0 || self.filter.has_notifications {
            return self.follow(Phase::Following);
        }
        let list = List {
            has_values: self.filter.has_values,
            bytes: ANSWER_BYTES_MAX,
            ..List::of(self.filter.range())
        };
        self.phase = Phase::Listing(Box::new(Listing::new(list, None, 1)));
        self.due.push(None);
    }

    fn on_page(&mut self, page: Page) {
        let newer = page.items.iter().filter(|item| self.is_newer(&item.key, item.version));
        let newer = Vec::from_iter(newer.map(|item| (Bytes::copy_from_slice(&item.key), item.version)));
        self.newer.extend(newer);
        if let Phase::Listing(listing) = &mut self.phase {
            listing.on_page(page);
        }
        self.continue_listing();
    }

    /// Asks for the next page, or ends the listing, once its items are taken.
    fn continue_listing(&mut self) {
        match &self.phase {
            Phase::Listing(listing) if listing.place().is_none() => self.follow(Phase::CatchingUp),
            Phase::Listing(listing) if listing.peek().is_none() => self.due.push(None),
            _ => {}
        }
    }

    fn follow(&mut self, phase: Phase) {
        self.phase = phase;
        self.due = self.feeds.keys().copied().map(Some).collect();
    }

    fn feed_of(&self, key: &[u8]) -> Option<(&u16, &Feed)> {
        self.feeds.range(..=self.database.owner(slot_of(key))).next_back()
    }

    fn is_newer(&self, key: &[u8], version: u64) -> bool {
        self.feed_of(key).and_then(|(_, feed)| feed.mark).is_some_and(|mark| mark.index < version)
    }

    /// Lets the feeds whose events are all taken continue.
    fn pass_ends(&mut self) {
        while let Some(&Queued::End { feed: slot, next, split }) = self.queue.front() {
            self.queue.pop_front();
            self.feeds.entry(slot).and_modify(|feed| feed.mark = Some(next));
            self.due.push(Some(slot));
            split.into_iter().for_each(|slot| self.add_feed(slot, Some(next)));
            let mut newer = std::mem::take(&mut self.newer);
            newer.retain(|key, version| self.is_newer(key, *version));
            self.newer = newer;
        }
    }

    /// Takes the next event.
    pub fn next_event(&mut self) -> Option<Event> {
        if std::mem::take(&mut self.has_reset) {
            return Some(Event::Reset);
        }
        loop {
            match &mut self.phase {
                Phase::Listing(listing) => {
                    let item = listing.pop()?;
                    self.continue_listing();
                    return Some(Event::Put(item));
                }
                Phase::CatchingUp if self.newer.is_empty() => {
                    self.phase = Phase::Following;
                    return Some(Event::Synced);
                }
                _ => {}
            }
            let Queued::Event(slot, event) = self.queue.pop_front()? else { unreachable!("no end is first") };
            let item = event.item()?;
            // A deposed leader may have named a mark from before a split whose child already had a feed.
            let is_old = self.newer.get(&item.key).is_some_and(|version| item.version <= *version)
                || (!self.filter.has_notifications
                    && self.feed_of(&item.key).is_some_and(|it| *it.0 != slot));
            self.feeds.get_mut(&slot).and_then(|feed| feed.mark.as_mut()).into_iter().for_each(|mark| {
                mark.pass(item.version);
            });
            self.pass_ends();
            if !is_old {
                return Some(event);
            }
        }
    }

    /// Returns the memory of the events that wait, and of the listed keys that it remembers.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let event = |queued: &Queued| match queued {
            Queued::Event(_, event) => event.item().map_or(0, super::Item::bytes),
            Queued::End { .. } => 0,
        };
        let listed = if let Phase::Listing(listing) = &self.phase { listing.bytes() } else { 0 };
        let newer = self.newer.keys().map(|key| key.len() + size_of::<Queued>());
        self.queue.iter().map(event).chain(newer).sum::<usize>() + listed
    }
}
