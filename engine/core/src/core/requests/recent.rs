//! The keys that the leaders of a core have written recently. They show which [early reads](early) of a batch are still true,
//! and which programs can be [computed].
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
use raft::mutation::Mutation as Fault;
use raft::{Index, Nanos};

use crate::core::replica::{Change, Clock, Fetch, Replica};
use crate::machine::Terms;
use crate::machine::command::StoredKey;
use crate::machine::computed::{self, Records};
use crate::machine::directive::Space;
use crate::machine::early::{self, Basis, Reduced};

/// Limit on the items, which then take 192 KiB. The reads of a batch stay in its entry if more were added since they ran.
const ITEMS_MAX: usize = 8192;
/// Time without an early read after which the core stops recording.
const IDLE: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub(crate) struct RecentWrites {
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

fn hash_of(stored_key: &[u8]) -> Option<u64> {
    StoredKey::parse(stored_key).ok().map(|key| early::hash(key.user_key()))
}

impl RecentWrites {
    /// Starts or continues recording, because an early read or a program to compute has arrived.
    pub(crate) fn expect_batch(&mut self, replica: &Replica, now: Nanos) {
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
        let written = self.written_after(replica, Index(basis.index), clock.now)?;
        (replica.stamp(clock)? < basis.until_ms).then(|| basis.reduce(written))
    }

    /// Returns a checked program with the results that it would have in the next entry, if they are known now.
    pub fn compute(
        &self,
        replica: &mut Replica,
        program: &Program,
        fetch: Fetch,
        clock: Clock,
        value_bytes_max: usize,
    ) -> Option<Program> {
        let mut updated = computed::updated_keys(program)?;
        // The engine has all applied entries, and perhaps later ones.
        let written = self.written_after(replica, replica.raft.applied(), clock.now)?;
        let mut written = Vec::from_iter(written.filter(|_| !Fault::ComputeOnStaleKey.is_active()));
        written.sort_unstable();
        let is_written = |hash: u64| written.binary_search(&hash).is_ok();
        // A hot key must not cost a needless execution.
        if updated.any(|key| hash_of(key.as_bytes()).is_some_and(is_written)) {
            return None;
        }
        let fetched = self.unchanged(replica, fetch, clock.now);
        let terms = Terms {
            space: Space::of(program),
            slots: replica.slots,
            index: replica.raft.next_index().0,
            now_ms: replica.stamp(clock)?,
            ahead_ms: replica.clock.ahead_ms,
            level: clock.level,
            value_bytes_max,
        };
        let (results, read) = computed::compute(replica.engine.as_ref(), &fetched, terms, program)?;
        (!read.into_iter().any(is_written)).then_some(results)
    }

    /// Returns the fetched records whose keys no later entry has written.
    fn unchanged(&self, replica: &Replica, fetch: Fetch, now: Nanos) -> Records {
        let Fetch { index, mut records, .. } = fetch;
        let written = (!records.is_empty()).then(|| self.written_after(replica, index, now)).flatten();
        let Some(mut written) = written.map(Vec::from_iter) else { return Records::new() };
        written.sort_unstable();
        records.retain(|key, _| hash_of(key).is_some_and(|hash| written.binary_search(&hash).is_err()));
        records
    }

    /// Returns the hashes of the keys that a leader's entries after `index` may write, if they are all known.
    fn written_after<'r>(
        &'r self,
        replica: &Replica,
        index: Index,
        now: Nanos,
    ) -> Option<impl Iterator<Item = u64> + use<'r>> {
        let shard = replica.id.shard;
        if now >= self.until || !replica.has_led_since(index) {
            return None;
        }
        let seen = self.items.iter().rposition(|item| item.shard == shard && item.index <= index)?;
        Some(self.items.range(seen + 1..).filter(move |item| item.shard == shard).map(|item| item.hash))
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        assert!(self.items.len() <= ITEMS_MAX, "the recorded keys are bounded in number");
    }
}
