//! The keys that the leaders of a core have written recently. They show which [early reads](early) of a batch are still true.
//!
//! Invariant: until `until`, `items` ends with every key that the core has proposed to write since its first item. So if it has
//! an item of a shard at or before an index, it has the keys of all later entries of the present leader. A read of another key,
//! at that index or later, then has the same reply at the end of the log, unless a value has expired.
//!
//! Only puts, deletes and programs change what a read sees. A split refuses the batch instead, and the leader of its child is
//! elected behind every index at which the parent has read the child's keys.

use std::collections::VecDeque;

use bytes::Bytes;
use net::protocol::{Mutation, Program};
use raft::mutation::AddedMutation;
use raft::{Index, Nanos};

use super::replica::{Change, Clock, Replica};
use crate::machine::early::{self, Basis, Reduced};

/// Limit on the items, which then take 192 KiB. The reads of a batch stay in its entry if more were added since they ran.
const ITEMS_MAX: usize = 8192;
/// Time without an early read after which the core stops recording.
const IDLE: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub(super) struct RecentWrites {
    /// Oldest first.
    items: VecDeque<Item>,
    until: Nanos,
}

/// The hash of a key that an entry may write, or 0 for the end of a log.
#[derive(Debug)]
struct Item {
    shard: u32,
    index: Index,
    hash: u64,
}

impl RecentWrites {
    /// Starts or continues recording, because an early read has arrived.
    pub fn expect_batch(&mut self, replica: &Replica, now: Nanos) {
        if now >= self.until {
            self.items.clear();
        }
        self.until = now.saturating_add(IDLE);
        self.push(replica, 0);
    }

    /// Records the keys of the entry that a replica has just proposed.
    #[inline]
    pub fn note_change(&mut self, replica: &Replica, change: &Change<'_>, now: Nanos) {
        match change {
            _ if now >= self.until => {}
            Change::Mutations { mutations, .. } => {
                self.note(replica, mutations.iter().map(Mutation::key), now)
            }
            Change::Program { program, .. } => {
                if !early::visit_written(program, &mut |hash| self.push(replica, hash)) {
                    self.items.clear();
                }
            }
        }
    }

    /// Like [`Self::note_change`], with the keys themselves.
    #[inline]
    pub fn note<'k>(&mut self, replica: &Replica, keys: impl Iterator<Item = &'k Bytes>, now: Nanos) {
        if now < self.until {
            keys.for_each(|key| self.push(replica, early::hash(key)));
        }
    }

    fn push(&mut self, replica: &Replica, hash: u64) {
        if self.items.len() == ITEMS_MAX {
            self.items.pop_front();
        }
        self.items.push_back(Item { shard: replica.id.shard, index: replica.raft.last_index(), hash });
    }

    /// Returns a batch without those early reads that would have the same reply in the next entry; `None` if all must stay.
    pub fn reduce(&self, replica: &mut Replica, program: &Program, clock: Clock) -> Option<Reduced> {
        let basis = Basis::of(program)?;
        let (shard, index) = (replica.id.shard, Index(basis.index));
        if clock.now >= self.until || !replica.has_led_since(index) || replica.stamp(clock)? >= basis.until_ms
        {
            return None;
        }
        let seen = self.items.iter().rposition(|item| item.shard == shard && item.index <= index)?;
        let counts = |item: &&Item| item.shard == shard && !AddedMutation::TrustEarlyRead.is_active();
        Some(basis.reduce(self.items.range(seen + 1..).filter(counts).map(|item| item.hash)))
    }
}
