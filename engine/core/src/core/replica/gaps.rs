//! **Gaps**: entries that a running replica has yet to apply, and that its disk no longer returns.
//!
//! ```text
//! a read fails ─▶ its first entry is read alone ─▶ WantedEntry ─▶ Entry ─▶ it takes the place of the read
//!                                                     ├─▶ committed: halt ─▶ copy ─▶ the entries in the copy are skipped
//!                                                     └─▶ not committed: the leader resigns, and another replaces it
//! ```
//!
//! The index of the log is in memory, so the replica still knows the term of each entry, and keeps its vote. The damaged segment
//! leaves the log when its entries are applied (`core::damage::scrub`). Until then, a start refills the log.
//!
//! Invariant: an entry is skipped only if an installed copy contains it.

use net::peer::repair::Body;
use raft::{Entry, Fetch, FetchId, Index, LogReadError, LogStorage, Nanos, SnapshotMeta, Term};
use wal::ReadPlan;

use super::{ApplyQueue, Raft, Repair, Replica};

/// Pause between two requests for an entry.
const ASK_PAUSE: Nanos = Nanos::from_millis(250);
/// Number of these requests after which the disk is tried again.
const ASKS_PER_READ: u32 = 16;

/// Begins a read of the log.
type Reader<'a> = dyn FnMut(FetchId, ReadPlan) + 'a;

/// The reads of a replica's unapplied entries.
#[derive(Debug, Default)]
pub struct Gaps {
    reading: Vec<Fetch>,
    open: Vec<Gap>,
    /// Limit on the entries of a read, since one has failed. It doubles with each success, so few reads find the damaged entry.
    entries_max: Option<u64>,
    /// The last copy that was installed.
    pub(super) copy: Option<SnapshotMeta>,
}

#[derive(Clone, Copy, Debug)]
struct Gap {
    /// The read for which Raft waits. It has one entry.
    fetch: Fetch,
    term: Term,
    ask_at: Nanos,
    asks: u32,
}

impl Gaps {
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns the part of a read that should be tried.
    pub fn narrow(&self, fetch: Fetch) -> Fetch {
        let end = Index(fetch.low.0.saturating_add(self.entries_max.unwrap_or(u64::MAX)));
        Fetch { high: fetch.high.min(end), ..fetch }
    }

    pub(crate) fn note_reading(&mut self, fetch: Fetch) {
        self.reading.push(fetch);
    }

    fn end_read(
        &mut self,
        raft: &mut Raft,
        apply: &mut ApplyQueue,
        id: FetchId,
        result: Result<Vec<Entry>, LogReadError>,
    ) {
        if self.ahead(raft).is_some_and(|gap| gap.id == id) && !apply.lacks_data {
            apply.halt = None;
        }
        self.open.retain(|gap| gap.fetch.id != id);
        raft.on_entries_fetched(id, result);
    }

    /// Returns the read of the next entry to apply, if that is a gap.
    pub(crate) fn ahead(&self, raft: &Raft) -> Option<Fetch> {
        let mut reads = self.open.iter().map(|gap| gap.fetch);
        reads.find(|fetch| fetch.low == raft.applied().next() && raft.is_for_applying(fetch.id))
    }

    /// Panics unless each gap is one entry.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(
            self.open.iter().all(|gap| gap.fetch.high == gap.fetch.low.next()),
            "another replica supplies one entry at a time"
        );
    }
}

impl Repair {
    /// Takes the result of a read that Raft has asked for. A driver reports damage as [`LogReadError::Compacted`].
    pub(crate) fn on_log_read(
        &mut self,
        raft: &mut Raft,
        apply: &mut ApplyQueue,
        id: FetchId,
        result: Result<Vec<Entry>, LogReadError>,
        read: &mut Reader<'_>,
    ) {
        let fetch = self.gaps.reading.extract_if(.., |fetch| fetch.id == id).next();
        match (result, fetch) {
            (Err(LogReadError::Compacted), Some(fetch)) => self.on_damaged_read(raft, apply, fetch, read),
            (Err(_), _) if self.gaps.open.iter().any(|gap| gap.fetch.id == id) => {}
            (result, _) => {
                self.gaps.entries_max = self.gaps.entries_max.and_then(|entries| entries.checked_mul(2));
                self.gaps.end_read(raft, apply, id, result);
            }
        }
    }

    fn on_damaged_read(
        &mut self,
        raft: &mut Raft,
        apply: &mut ApplyQueue,
        fetch: Fetch,
        read: &mut Reader<'_>,
    ) {
        self.gaps.entries_max = Some(1);
        let first = self.gaps.narrow(fetch);
        match (raft.storage().plan_read(&first), raft.storage().term(fetch.low)) {
            (Some(plan), _) if first.high < fetch.high => {
                self.gaps.note_reading(first);
                read(fetch.id, plan);
            }
            (Some(_), Ok(term)) => {
                self.gaps.open.push(Gap { fetch, term, ask_at: Nanos::ZERO, asks: 0 });
                self.healing.stage.notice();
            }
            // The log has changed meanwhile, so Raft must look again.
            _ => self.gaps.end_read(raft, apply, fetch.id, Err(LogReadError::Unavailable)),
        }
    }

    /// True if the log has an entry that this replica needs, and cannot read.
    pub fn has_gap(&self) -> bool {
        !self.gaps.is_empty()
    }
}

impl Replica {
    /// Takes an entry of another replica. Entries with the same index and term are equal (thesis §3.5).
    pub(crate) fn fill_gap(&mut self, entry: &Entry) {
        let fits = |gap: &&Gap| (gap.fetch.low, gap.term) == (entry.index, entry.term);
        while let Some(id) = self.repair.gaps.open.iter().find(fits).map(|gap| gap.fetch.id) {
            tracing::info!(
                shard = self.id.shard,
                index = entry.index.0,
                "another replica has supplied a damaged entry"
            );
            self.repair.gaps.end_read(&mut self.raft, &mut self.apply, id, Ok(vec![entry.clone()]));
        }
    }

    /// Does what is due for the gaps. Returns the requests for the other members.
    pub(crate) fn continue_gaps(&mut self, now: Nanos, read: &mut Reader<'_>) -> Vec<Body> {
        if let Some(gap) = self
            .repair
            .gaps
            .ahead(&self.raft)
            .filter(|gap| self.apply.halt.is_none() && gap.low > self.apply.covered)
        {
            tracing::warn!(
                shard = self.id.shard,
                index = gap.low.0,
                "cannot read an entry from the log, so this replica waits for it, or for a snapshot; see docs/recovery.md"
            );
            self.apply.halt = Some((gap.low, now));
        }
        let mut requests = Vec::new();
        for gap in Vec::from_iter(self.repair.gaps.open.extract_if(.., |gap| now >= gap.ask_at)) {
            let (Gap { fetch, term, .. }, asks) = (gap, (gap.asks + 1) % ASKS_PER_READ);
            if !self.raft.is_for_applying(fetch.id) && (asks == 0 || fetch.low <= self.raft.applied()) {
                // No snapshot can replace an entry that is not committed, but another leader can.
                if fetch.low > self.raft.committed() && self.raft.has_entry(fetch.low, term) {
                    tracing::warn!(
                        shard = self.id.shard,
                        index = fetch.low.0,
                        "cannot read an entry from the log, and no other replica has supplied it, so this leader \
                         steps down; see docs/recovery.md"
                    );
                    self.raft.resign();
                }
                self.raft.on_entries_fetched(fetch.id, Err(LogReadError::Unavailable));
                continue;
            }
            if let Some(plan) = self.log().plan_read(&fetch).filter(|_| asks == 0) {
                read(fetch.id, plan);
            }
            self.repair.gaps.open.push(Gap { ask_at: now.saturating_add(ASK_PAUSE), asks, ..gap });
            requests.push(Body::WantedEntry {
                index: fetch.low.0,
                next_term: term.0,
                end: (term.0, fetch.low.0),
            });
        }
        requests
    }

    /// Continues after the last copy, if that contains the gap ahead. Returns true if it did: the members may have changed.
    pub(crate) fn skip_gap(&mut self) -> bool {
        let Some((gap, copy)) = self.repair.gaps.ahead(&self.raft).zip(self.repair.gaps.copy.as_ref()) else {
            return false;
        };
        if copy.index < gap.low || self.snapshots.is_receiving() || !self.raft.skip_to(copy) {
            return false;
        }
        assert!(
            copy.index <= self.apply.covered,
            "an entry is skipped only if an installed copy contains it"
        );
        tracing::info!(shard = self.id.shard, index = gap.low.0, "a snapshot has replaced a damaged entry");
        self.members.follow_snapshot(copy.index.max(self.members.index));
        self.repair.gaps.open.retain(|other| other.fetch.id != gap.id);
        true
    }
}
