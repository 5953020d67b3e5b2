//! One node's copy of one shard: its Raft state, the requests that wait for it, and its queue for the apply
//! lane.
//!
//! A replica is a function of (state, event): it has no clock and does no I/O. The core passes in events,
//! carries out what its [`Ready`](raft::Ready) asks for, and passes on its `Output`s to clients.
//!
//! Each part of its state has a file and its own methods, which borrow Raft or another part if they need it. No part sees the
//! whole replica. The methods of [`Replica`] coordinate several parts, and stand in the file of their subject.
//!
//! Invariants:
//! - a waiter belongs to an entry that this replica proposed, and that is still in its log. When the leadership
//!   ends, except by a transfer, every waiter is answered "outcome unknown" in the same turn;
//! - entries enter the apply lane once, in index order, and only when they are committed and flushed here;
//! - a linearizable read is served only when `applied` has reached the read index that Raft returned for it.

use std::sync::Arc;

use net::map::SlotRange;
use net::peer::{GroupBody, GroupMessage};
use net::protocol::Refusal;
use raft::{Message, MessageBody, Nanos, StepError};

use crate::store::StorageEngine;

mod absent;
mod apply;
mod backlog;
mod backup;
mod bundle;
pub(crate) mod busy;
mod catch_up;
mod changes;
mod clock;
mod cold;
mod credit;
mod describe;
mod digest;
mod due;
mod freshness;
mod gaps;
mod garbage;
pub(crate) mod healing;
mod intact;
mod located;
mod locks;
mod log;
mod loss;
pub(crate) mod members;
mod messages;
mod output;
mod pace;
mod program;
mod read_task;
mod reads;
mod repair;
mod retention;
mod scan;
mod snapshots;
mod spared;
mod split;
mod start;
mod view;
mod waiters;
mod watchers;
mod writes;

pub(crate) use apply::LargeValues;
pub use apply::{Applied, ApplyBatch};
pub use apply::{is_known, machine_entry};
pub use backlog::APPLY_LONG;
pub(crate) use backlog::Load;
pub(crate) use bundle::WaitingPut;
pub(crate) use catch_up::Advance;
pub(crate) use changes::Wanted;
pub use clock::{Clock, signed};
pub(crate) use cold::Fetch;
pub(crate) use credit::Credit;
pub use describe::ShardStatus;
pub use locks::{LockStatus, Locks};
pub use log::{Raft, WalLog};
pub(crate) use messages::{Messages, Poll};
pub use output::{ConnectionId, Origin};
pub(crate) use output::{Output, Outputs};
pub use program::ShortRead;
pub(crate) use read_task::ReadRequest;
pub use read_task::{End, Finding, Query};
pub use read_task::{ReadDone, ReadTask};
pub use reads::ReadStart;
pub(crate) use retention::COMPACTION_ENTRIES_MIN;
pub use scan::Scan;
pub use snapshots::{Arrival, Installed, ReceivedSnapshot, TakenSnapshot};
pub(crate) use split::Child;
pub use start::ReplicaSeed;
pub(crate) use view::ShardView;
pub use waiters::Waiter;
pub(crate) use waiters::Wants;
pub(crate) use watchers::Watcher;
pub(crate) use writes::Admit;
pub use writes::Change;

use apply::ApplyQueue;
use clock::ShardClock;
use digest::Digests;
use freshness::Freshness;
use garbage::Garbage;
use members::Members;
use reads::Reads;
use repair::{Health, Repair};
use retention::Retention;
use snapshots::Snapshots;
use split::Splits;
use waiters::Waiters;
use writes::Writes;

/// Id of a replica within this process. The incarnation distinguishes a re-created replica from its
/// predecessor, so that a late completion never reaches the wrong one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplicaId {
    /// The shard; 0 is the meta shard.
    pub shard: u32,
    /// Sequence number of the replica among all that this process has created.
    pub incarnation: u64,
}

/// One node's copy of one shard.
pub struct Replica {
    pub id: ReplicaId,
    pub raft: Raft,
    pub engine: Arc<dyn StorageEngine>,
    /// First and last slot of the shard, `None` for the meta shard. They come from the state machine's
    /// record; if there is none, from the cluster map at the start of the replica.
    pub slots: Option<SlotRange>,
    /// True if the replica gets ticks.
    pub is_awake: bool,
    /// Time of the group's last activity.
    pub active_at: Nanos,
    pub members: Members,
    /// Puts that are not proposed yet, in the order of their arrival.
    pub waiting_puts: Vec<WaitingPut>,
    pub(crate) coldness: cold::Coldness,
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) freshness: Freshness,
    pub apply: ApplyQueue,
    pub(crate) pacing: pace::Pacing,
    /// Its part of the core's backlog, as last counted.
    pub(crate) load: Load,
    /// The shard's time.
    pub clock: ShardClock,
    pub retention: Retention,
    pub snapshots: Snapshots,
    pub splits: Splits,
    pub locks: Locks,
    pub digests: Digests,
    pub waiters: Waiters,
    pub messages: Messages,
    pub(crate) changes: changes::ChangeLog,
    pub(crate) watchers: watchers::Watchers,
    pub(crate) garbage: Garbage,
    pub(crate) backup: backup::Backup,
    pub repair: Repair,
}

impl Replica {
    /// Returns what this replica knows about the condition of its group.
    pub fn health(&self) -> Health<'_> {
        let Replica { repair, raft, engine, members, apply, snapshots, digests, .. } = self;
        Health { repair, raft, engine: engine.as_ref(), members, apply, snapshots, digests }
    }

    /// Returns a message of this replica to a node.
    pub fn message(&self, to: u64, body: GroupBody) -> GroupMessage {
        let (from, term) = (self.raft.id().0, self.raft.term().0);
        GroupMessage { group: self.id.shard, from, to, term, body, time_ms: None }
    }

    /// Handles a message of another replica. `time_ms` is the shard's time as the sender knew it.
    pub fn step(&mut self, message: Message, time_ms: Option<u64>, now: Nanos) -> Result<(), StepError> {
        let (from, term) = (message.from, message.term);
        let commit = match message.body {
            MessageBody::Append { prev_index, .. }
                if self.snapshots.waits_for_arrival(&self.raft, &self.apply, term, prev_index) =>
            {
                return Ok(());
            }
            MessageBody::Append { commit, .. } | MessageBody::Heartbeat { commit, .. } => Some(commit),
            _ => None,
        };
        self.raft.step(message, now)?;
        self.clock.hear_time(&self.raft, from, time_ms, now);
        let is_from_leader = self.raft.leader() == Some(from) && self.raft.term() == term;
        if let Some(commit) = commit.filter(|_| is_from_leader) {
            self.members.note_leader(now);
            self.freshness.on_commit_index(commit, self.raft.applied(), now);
        }
        Ok(())
    }

    /// Lets time pass, and answers the writes and reads that have reached their time limit. The writes may
    /// still take effect.
    pub fn tick(&mut self, now: Nanos, outputs: &mut Outputs) {
        self.backup.expire_hold(&mut self.raft, now);
        self.raft.tick(now);
        self.writes.expire(now, outputs);
        self.reads.expire(now, outputs);
        if self.raft.is_leader() {
            self.freshness.on_commit_index(self.raft.committed(), self.raft.applied(), now);
        }
    }

    /// True if nothing in this replica waits for time to pass or for work to end.
    pub fn is_quiet(&self) -> bool {
        self.writes.is_empty()
            && self.waiting_puts.is_empty()
            && self.reads.is_empty()
            && self.apply.is_drained()
            && self.repair.gaps.is_empty()
            && !self.snapshots.is_receiving()
    }

    /// Returns the memory of the requests that this leader holds: see `core::requests::polls`.
    pub fn held_bytes(&self) -> u64 {
        self.waiters.bytes() + self.messages.poll_bytes() + self.watchers.bytes()
    }

    /// Answers the requests that it holds, so that their senders turn to the next leader.
    pub(crate) fn release_held(&mut self, epoch: u64, outputs: &mut Outputs) {
        if self.held_bytes() > 0 {
            self.waiters.release_all(self.raft.applied().0, outputs);
            let refusal = match self.raft.is_leader() {
                true => Refusal::NotLeader { leader: None, epoch },
                false => self.not_leader(epoch),
            };
            self.messages.refuse_polls(&refusal, outputs);
            self.watchers.release(self.clock.reached(&self.raft), &refusal, outputs);
        }
    }

    /// Answers all waiting requests, because the replica is being destroyed. Returns the bytes that are no
    /// longer in flight.
    pub fn abandon(&mut self, epoch: u64, outputs: &mut Outputs) -> u64 {
        self.reads.refuse_all(&self.raft, epoch, outputs);
        self.release_held(epoch, outputs);
        let refusal = Refusal::NotLeader { leader: None, epoch };
        self.waiting_puts.drain(..).for_each(|put| outputs.push(put.refuse(refusal.clone())));
        self.writes.abandon(outputs)
    }

    /// Panics if an invariant does not hold. Call it between two turns. Returns the bytes in flight.
    #[cfg(feature = "sim")]
    pub(crate) fn check_invariants(&self) -> u64 {
        let (Replica { raft, apply, .. }, shard) = (self, self.id.shard);
        assert!(self.is_awake || raft.is_dormant(), "shard {shard} needs ticks, but gets none");
        assert!(
            raft.is_leader() || self.held_bytes() == 0,
            "shard {shard} holds requests, but does not lead"
        );
        assert!(shard != net::map::META_SHARD || self.slots.is_none(), "the meta shard has no keys");
        self.members.check(raft);
        self.reads.check();
        self.freshness.check();
        apply.check(raft);
        self.pacing.check();
        self.clock.check();
        self.retention.check(shard, raft);
        self.snapshots.check(raft, apply);
        self.splits.check(raft);
        self.locks.check_counts(raft.is_leader());
        self.digests.check();
        self.waiters.check();
        self.messages.check();
        self.changes.check();
        self.watchers.check();
        self.garbage.check();
        self.repair.check(apply);
        self.writes.check(raft)
    }
}
