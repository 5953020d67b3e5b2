//! Views: states of shards that clients read over many requests, such as `ringkv dump`.
//!
//! | scan request | sent to | answer |
//! |---|---|---|
//! | `start` = [`opening`] | the shard, with any consistency | no items; `next` is the first [`Position`] |
//! | `start` = the opening at a cut | the same | the same, but the view may have open parts of transactions |
//! | `start` = a [`Position`] | the node that it names | a page. `version` of an item is its expiry time by the wall clock, or 0 |
//! | `start` = an [`Export`] | the same node | a page with keys of all kinds and spaces; see `docs/internals/protocol.md` |
//! | `start` = the rows of a [`Position`] | the same node | a page of stored rows, for a backup |
//! | `start` = a [`Position`] with prepares | the same node | no items; the view finishes these parts, and `next` has the prepares of its decisions |
//! | any with `limit` = 0 | the same node | none; the view is closed |
//!
//! After the last key of a namespace, `next` is the start of the next namespace that has keys. A view belongs to the core, not
//! to the replica, so it outlives changes of the leader and splits. It ends with the process, or with the replica's
//! files. Requests for a view that has ended are refused as [`Refusal::Conflict`].
//!
//! Invariant: views are bounded in number, in the memory that they keep from being freed, and in idle time. The views of a
//! cut, at most one for each shard, count as one: together they hold the recent writes of one instant. Only the
//! two oldest may hold many of these, at most a write buffer each.

use std::collections::{BTreeMap, BTreeSet};

use net::protocol::{Answer, Op, Refusal, Reply, Request};
use raft::Nanos;

use crate::core::local::Local;
use crate::core::replica::{Clock, ShardView};
use crate::core::{Busy, Effect, Origin};
use crate::view::PageStart;
pub use crate::view::{Export, OfflineView, Position, opening, opening_at_cut};

/// Number of views for which a core always has room. Further ones must stay within the next two limits.
const VIEWS_MIN: usize = 2;
/// Limits on the open views of a core, and on the young values that they hold.
const VIEWS_MAX: usize = 8;
const _: () = assert!(VIEWS_MIN <= VIEWS_MAX, "the views that always have room are within the limit");
const HELD_BYTES_MAX: u64 = 32 << 20;
/// Idle time after which a view ends. Until then, the engine cannot free the disk space of its values.
const IDLE_MAX: Nanos = Nanos::from_millis(300_000);
/// Idle time after which a view makes room for a new one. Its client may have been killed.
const IDLE_CONTENDED_MAX: Nanos = Nanos::from_millis(5_000);

/// The open views of a core.
#[derive(Debug, Default)]
pub(crate) struct Views {
    /// Each view with the time of its last use, by id.
    open: BTreeMap<u64, (ShardView, Nanos)>,
    last_id: u64,
}

impl Views {
    /// Ends the views that were not used for long.
    pub fn tick(&mut self, now: Nanos) {
        self.open.retain(|_, (_, used)| now.since(*used) < IDLE_MAX);
    }

    /// Returns the id of the new view; `None` if views that are in use leave no room for it.
    fn insert(&mut self, view: ShardView, now: Nanos, wall_ms: u64) -> Option<u64> {
        // The client has repeated its request.
        self.open.retain(|_, (old, _)| {
            old.cut.is_none() || (old.cut, old.replica.shard) != (view.cut, view.replica.shard)
        });
        while !self.has_room_for(&view) {
            let (id, (_, used)) = self.open.iter().min_by_key(|(_, (_, used))| *used)?;
            if now.since(*used) < IDLE_CONTENDED_MAX {
                return None;
            }
            self.open.remove(&{ *id });
        }
        // The time makes ids differ from those before a restart, which clients may still use.
        self.last_id = (self.last_id + 1).max(wall_ms << 16);
        self.open.insert(self.last_id, (view, now));
        assert!(self.count() <= VIEWS_MAX, "views are bounded in number");
        Some(self.last_id)
    }

    fn has_room_for(&self, new: &ShardView) -> bool {
        let open = self.open.values().map(|(view, _)| (view.cut, view.state.held_bytes()));
        has_room(&Vec::from_iter(open), (new.cut, new.state.held_bytes()))
    }

    /// Returns the number of cuts and single views.
    fn count(&self) -> usize {
        count(self.open.values().map(|(view, _)| view.cut))
    }

    /// Keeps a view that a reader thread has opened, and returns the answer for its client.
    pub(crate) fn keep(
        &mut self,
        view: ShardView,
        namespace: u8,
        node: u64,
        clock: Clock,
    ) -> Result<Answer, Refusal> {
        let unnumbered = view.state.start(node, view.replica.shard, namespace);
        let id = self.insert(view, clock.now, clock.wall_ms);
        let start = Position { view: id.ok_or(Busy::Occupied.refusal())?, ..unnumbered };
        Ok(Answer::Scan { items: Vec::new(), next: Some(start.wire()), freshness: None })
    }

    /// Lets a reader thread read a page of a view. A limit of 0 closes the view.
    pub(crate) fn read(
        &mut self,
        origin: Origin,
        request: &Request,
        mut at: PageStart,
        limit: u32,
        local: &mut Local<'_>,
    ) {
        let Position { node, view: id, .. } = *at.position();
        let is_named = |(view, _): &&mut (ShardView, Nanos)| node == local.config.node && view.shows(&at);
        let Some((view, used)) = self.open.get_mut(&id).filter(is_named) else {
            let why = "the view has ended, because it was idle or the node was restarted".to_owned();
            let reply = Reply { id: request.id, result: Err(Refusal::Conflict { why }) };
            return local.effects.push(Effect::Reply { origin, reply });
        };
        *used = local.now;
        // Permissions were checked for the namespace of the request.
        at.position_mut().namespace = request.namespace;
        let beyond = local.shards.current(view.replica).map(|it| it.health().beyond_repair());
        let task = view.page(origin, request.id, at, limit, beyond.unwrap_or_default());
        if limit == 0 {
            // The task has the last reference, so the reader thread frees the memory.
            self.open.remove(&id);
        }
        local.effects.push(Effect::Read(task));
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, config: &crate::core::CoreConfig) {
        assert!(self.open.keys().all(|id| *id <= self.last_id), "a new view gets an id that no client holds");
        let shards = || self.open.values().map(|(view, _)| (view.cut, view.replica.shard));
        assert!(
            shards().all(|(_, shard)| config.hosts(shard)),
            "a view lies on the core that gets its requests"
        );
        let of_cuts = || shards().filter(|(cut, _)| cut.is_some());
        assert_eq!(BTreeSet::from_iter(of_cuts()).len(), of_cuts().count(), "a cut has one view of a shard");
    }
}

/// Like [`Views::count`], for views with these cuts.
fn count(cuts: impl Iterator<Item = Option<u64>>) -> usize {
    BTreeSet::from_iter(cuts.enumerate().map(|(position, cut)| cut.ok_or(position))).len()
}

/// Takes the cut and the held bytes of each open view, the oldest first, and those of a new one.
fn has_room(open: &[(Option<u64>, u64)], (cut, bytes): (Option<u64>, u64)) -> bool {
    let cuts = || open.iter().map(|(cut, _)| *cut);
    let older = count(cuts().take_while(|other| cut.is_none() || *other != cut));
    let held: u64 = open.iter().map(|(_, bytes)| bytes).sum();
    older < VIEWS_MIN || (count(cuts().chain([cut])) <= VIEWS_MAX && held + bytes <= HELD_BYTES_MAX)
}

/// Returns the position and the limit of a request for a page of a view.
pub(crate) fn page_of(request: &Request) -> Option<(PageStart, u32)> {
    let Op::Scan { start, limit, keys_only: false, .. } = &request.op else { return None };
    Some((PageStart::of_wire(start)?, *limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_oldest_cuts_may_hold_much_memory() {
        // Each has begun with a shard that has few recent writes.
        let open = [Some(1), Some(2), Some(3)].map(|cut| (cut, 1));
        let fits =
            |bytes| [Some(1), Some(2), Some(3), Some(4), None].map(|cut| has_room(&open, (cut, bytes)));
        assert_eq!(fits(HELD_BYTES_MAX), [true, true, false, false, false]);
        assert_eq!(fits(1), [true; 5]);
    }
}
