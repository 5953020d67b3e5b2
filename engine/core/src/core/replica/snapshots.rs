//! Snapshots of a replica: those it receives from its leader and installs, and those that are taken to be
//! kept.
//!
//! ```text
//!   received ─▶ offered to Raft ─▶ wanted ─▶ all earlier entries applied ─▶ installing ─▶ the log continues from it
//!                     ├─▶ a copy for damaged data (`core::damage::healing`) ─▶ installing ─▶ the log stays
//!                     └─▶ not needed: deleted
//! ```
//!
//! Invariant: while a snapshot is being installed, nothing of the replica is being applied, and no read is
//! served.

use std::path::PathBuf;

use raft::mutation::Mutation;
use raft::{Index, Nanos, SnapshotMeta, Term};

use super::{ApplyQueue, Raft, Replica};
use crate::cluster::topology::Topology;
use crate::machine::{Domain, Times};

/// A snapshot on its way to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The shard.
    pub shard: u32,
    /// The term of the leader that has begun to send it.
    pub term: u64,
    /// Its last entry.
    pub index: u64,
}

/// A snapshot from a leader, complete and verified on this node's disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedSnapshot {
    /// The shard.
    pub shard: u32,
    /// The position and the members as of the snapshot.
    pub meta: SnapshotMeta,
    /// Its directory.
    pub place: PathBuf,
}

/// The position of a state machine after a snapshot was installed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installed {
    /// The last entry in its state; durable.
    pub applied: Index,
    /// Its clock, and the time of its next expiry.
    pub times: Times,
    /// The cluster map in it, if this is the meta shard.
    pub topology: Option<Box<Topology>>,
    /// The shard's slots as recorded in it.
    pub domain: Option<Domain>,
}

/// A snapshot that was taken and is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakenSnapshot {
    /// The last entry in it.
    pub index: Index,
    /// That entry's term.
    pub term: Term,
    /// Total size of its files.
    pub bytes: u64,
}

/// Stages of a received snapshot.
#[derive(Debug)]
enum Incoming {
    /// Raft has not yet decided whether it needs the snapshot.
    Offered(ReceivedSnapshot),
    /// Raft waits for the snapshot, but earlier committed entries are still being applied.
    Wanted(ReceivedSnapshot),
    /// The state machine's data are being replaced.
    Installing(SnapshotMeta),
    /// The same two stages for a copy.
    Copy(ReceivedSnapshot),
    InstallingCopy(SnapshotMeta),
}

/// The snapshots of one replica.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// The transfers in progress. A resumed transfer may be listed twice, until its first connection times out.
    pub arrivals: Vec<Arrival>,
    /// A received snapshot that is not installed yet.
    incoming: Option<Incoming>,
    /// True while a snapshot is being taken.
    pub is_taking: bool,
    /// The newest snapshot taken by this process.
    pub newest: Option<TakenSnapshot>,
    /// Applied index and time of the last snapshot.
    last: (Index, Nanos),
    /// Bytes applied since the last snapshot.
    bytes_since: u64,
}

impl Snapshots {
    /// True from the arrival of a snapshot until it is installed or deleted.
    pub fn is_receiving(&self) -> bool {
        self.incoming.is_some()
    }

    /// True while a snapshot is being installed.
    pub(crate) fn is_installing(&self) -> bool {
        matches!(self.incoming, Some(Incoming::Installing(_) | Incoming::InstallingCopy(_)))
    }

    /// Keeps a received snapshot until Raft has decided about it.
    pub fn offer(&mut self, snapshot: ReceivedSnapshot) {
        assert!(self.incoming.is_none(), "a received snapshot is installed or deleted, never forgotten");
        self.incoming = Some(Incoming::Offered(snapshot));
    }

    /// Notes that Raft waits for the snapshot that it was offered.
    pub fn want(&mut self, meta: &SnapshotMeta) {
        self.incoming = match self.incoming.take() {
            Some(Incoming::Offered(snapshot)) if snapshot.meta == *meta => Some(Incoming::Wanted(snapshot)),
            other => panic!("raft requests a snapshot {meta:?} that was not offered: {other:?}"),
        };
    }

    /// Takes a snapshot that Raft does not want: it has seen the offer by now.
    pub(crate) fn take_refused(&mut self) -> Option<ReceivedSnapshot> {
        self.incoming
            .take_if(|incoming| matches!(incoming, Incoming::Offered(_)))
            .and_then(Incoming::received)
    }

    /// Takes the snapshot that waits to be installed. A snapshot that is being installed is deleted together
    /// with the state machine.
    pub(crate) fn take_waiting(&mut self) -> Option<ReceivedSnapshot> {
        self.incoming.take().and_then(Incoming::received)
    }

    /// Counts bytes that the state machine has applied.
    pub(crate) fn note_applied(&mut self, bytes: u64) {
        self.bytes_since += bytes;
    }

    /// Notes the end of taking a snapshot; `None` if it failed.
    pub(crate) fn on_taken(&mut self, snapshot: Option<TakenSnapshot>) {
        assert!(self.is_taking, "a result belongs to the snapshot that is being taken");
        self.is_taking = false;
        self.newest = snapshot.or(self.newest);
    }

    /// True if an append of a new leader stays unanswered, because a former leader is still sending a snapshot. After a
    /// rejection, the new leader would drop its history and begin again, so a large shard might never arrive.
    pub(super) fn waits_for_arrival(
        &self,
        raft: &Raft,
        apply: &ApplyQueue,
        term: Term,
        prev_index: Index,
    ) -> bool {
        let is_ahead = |arrival: &Arrival| {
            arrival.term < term.0 && raft.last_index().0 < arrival.index.min(prev_index.0)
        };
        // A replica that waits for a copy continues from the log, and commits may need it.
        self.arrivals.iter().any(is_ahead) && !apply.awaits_repair()
    }

    /// Keeps a snapshot that Raft does not want as a copy, for as long as it would repair this replica.
    pub(crate) fn consider_copy(&mut self, raft: &Raft, apply: &ApplyQueue) {
        let is_open = |incoming: &mut Incoming| matches!(incoming, Incoming::Offered(_) | Incoming::Copy(_));
        let Some(snapshot) = self.incoming.take_if(is_open).and_then(Incoming::received) else {
            return;
        };
        let is_needed = apply.awaits_repair();
        self.incoming = Some(
            match is_needed && (apply.position(raft)..=raft.committed()).contains(&snapshot.meta.index) {
                true => Incoming::Copy(snapshot),
                false => Incoming::Offered(snapshot),
            },
        );
    }

    /// Returns the received snapshot when it is time to install it.
    pub(crate) fn begin_install(&mut self, apply: &ApplyQueue) -> Option<ReceivedSnapshot> {
        let is_next = |incoming: &mut Incoming| matches!(incoming, Incoming::Wanted(_) | Incoming::Copy(_));
        let is_copy = matches!(self.incoming, Some(Incoming::Copy(_)));
        // Raft hands out further entries while a copy is installed.
        let snapshot = match apply.is_drained() && (!is_copy || apply.is_parked()) {
            true => self.incoming.take_if(is_next)?.received()?,
            false => return None,
        };
        let meta = snapshot.meta.clone();
        self.incoming =
            Some(if is_copy { Incoming::InstallingCopy(meta) } else { Incoming::Installing(meta) });
        Some(snapshot)
    }

    /// True if the state machine has changed, and its last snapshot is older than `interval` or was taken
    /// more than `bytes` ago; zero: no such limit.
    pub fn is_due(&self, raft: &Raft, interval: Nanos, bytes: u64, now: Nanos) -> bool {
        let (index, time) = self.last;
        let by_time = interval > Nanos::ZERO && now.since(time) >= interval;
        let by_size = bytes > 0 && self.bytes_since >= bytes;
        raft.applied() > index && (by_time || by_size) && !self.is_receiving()
    }

    /// Notes that a snapshot is being taken. Returns false if that is so already.
    pub(crate) fn begin_taking(&mut self, raft: &Raft, now: Nanos) -> bool {
        if self.is_taking {
            return false;
        }
        self.is_taking = true;
        (self.last, self.bytes_since) = ((raft.applied(), now), 0);
        true
    }

    /// Panics unless the queue rests while a snapshot is installed.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self, raft: &Raft, apply: &ApplyQueue) {
        assert!(
            !self.is_installing() || apply.is_drained(),
            "nothing is applied while a snapshot is installed"
        );
        let installs_copy = matches!(self.incoming, Some(Incoming::InstallingCopy(_)));
        assert!(!installs_copy || apply.is_parked(), "the entries that Raft hands out wait for a copy");
        assert!(self.last.0 <= apply.position(raft), "the data is not older than its last snapshot");
    }
}

impl Incoming {
    /// Returns the snapshot, unless the state machine has it.
    fn received(self) -> Option<ReceivedSnapshot> {
        match self {
            Incoming::Offered(snapshot) | Incoming::Wanted(snapshot) | Incoming::Copy(snapshot) => {
                Some(snapshot)
            }
            Incoming::Installing(_) | Incoming::InstallingCopy(_) => None,
        }
    }
}

impl Replica {
    /// Handles the result of installing a snapshot: the state machine's data were replaced, nothing changed, or the
    /// new data were damaged and their engine was destroyed.
    pub fn on_snapshot_installed(&mut self, result: Result<Installed, ()>, now: Nanos) {
        let shard = self.id.shard;
        let (meta, is_copy) = match self.snapshots.incoming.take() {
            Some(Incoming::Installing(meta)) => (meta, false),
            Some(Incoming::InstallingCopy(meta)) => (meta, true),
            _ => panic!("shard {shard} installed an unknown snapshot"),
        };
        if result.is_err() && !self.apply.lacks_data && self.engine.applied().is_err() {
            self.drop_engine();
            self.halt_without_data(now);
        }
        let installed = match result {
            Ok(installed) => installed,
            Err(()) if is_copy => return,
            Err(()) => return self.raft.on_snapshot_failed(),
        };
        let index = installed.applied;
        assert_eq!(index, meta.index, "the installed snapshot matches its metadata");
        assert!(self.apply.is_drained(), "entries are applied over a snapshot");
        if is_copy {
            assert!(index >= self.apply.position(&self.raft), "a copy never takes a replica back");
            assert!(index <= self.raft.committed(), "the log continues after a copy");
        }
        (self.apply.covered, self.apply.halt) = (index, None);
        self.repair.copies.note_replaced(now);
        self.digests.note_copied(self.raft.id().0);
        self.repair.loss.need(None);
        self.messages.forget_through(index.0);
        self.changes.skip_through(index.0 + installed.times.version_lead);
        self.watchers.look_again();
        (self.snapshots.last, self.snapshots.bytes_since) = ((index, now), 0);
        self.clock.applied(installed.times);
        self.follow_domain(installed.domain);
        self.locks.load(self.engine.as_ref(), index, now);
        self.writes.moves.load(self.engine.as_ref(), index);
        if is_copy {
            if Mutation::CopyResetsLog.is_active() {
                self.log().reset(index, meta.term);
            }
            self.retention.durable = self.retention.durable.max(index);
            self.repair.gaps.copy = Some(meta);
            return;
        }
        self.log().reset(index, meta.term);
        self.retention.follow_snapshot(index);
        // The catch-up from the log begins only now.
        self.pacing.back = Default::default();
        self.members.follow_snapshot(index);
        self.clock.forget_stamps_after(index);
        self.raft.on_snapshot_installed(&meta);
    }
}
