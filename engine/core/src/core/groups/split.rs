//! Splitting a shard: its slots from a given one on become a new shard, the child, on the same nodes.
//!
//! ```text
//!   leader of P    split in the map ─▶ split entry proposed ─▶ keys of the upper half refused from here on
//!   each replica   entry committed ─▶ Prepare ─▶ C's core creates C's stream ── flushed ──▶ Prepared
//!                    ─▶ entry applied: C's directory made from a copy of P, durable; P narrowed, durable
//!                    ─▶ Applied
//!                    ─▶ ChildReady ─▶ OpenReplica ─▶ ReplicaOpened ─▶ C's replica runs
//!                    ─▶ the one on the node of P's leader campaigns
//!   later          C in the map for a while ─▶ trim entries of P and C: each deletes the other's data
//! ```
//!
//! The number of C determines its core, which may be another one than P's. So the two cores of a node
//! exchange messages ([`SplitMessage`]).
//!
//! A crash leaves one of these states on a node, and the next start continues from it:
//! - C has an empty stream and no directory: the stream stays as it is. P's log is replayed, and the split
//!   entry creates the directory;
//! - C has a stream and a directory: C's replica starts. P's log may be replayed over the split entry once
//!   more. That only narrows P, because the node has a replica of C;
//! - C has a directory without a stream: this is impossible, because the split entry waits for the stream.
//!
//! Invariants:
//! - A node creates its founding replica of C once: the log has no stream of it before the split, and P's
//!   state machine is durable past the split entry before C's core knows the replica, and so before the
//!   replica can be removed.
//! - Only a replica of P that is a voter when it applies the entry creates a replica of C: if a node has lost
//!   its founding replica, that must not be created again.
//! - A node that already has a replica of C, or is creating one, creates no other. This happens if C's leader
//!   has invited the node because other nodes were faster.
//! - An acknowledged write was executed. A leader acknowledges puts on commit only once it has applied all
//!   entries that its log had when it was elected, and so knows that no split precedes them. Otherwise it
//!   acknowledges them when they are applied, because only then their result is known.
//! - A leader that has proposed the split, or knows of it, accepts no key of the upper half: the state
//!   machines would refuse it.
//! - A replica that has the split entry in its log applies it. It does not get a snapshot from after the
//!   entry instead, which would create no replica of C. A leader can always send it the entries, because no
//!   replica of P that was split drops anything of its log until it knows a leader of C
//!   ([`ShardReports::is_splitting`]). The entry is committed, so a majority of P's voters have it, and these are C's
//!   voters: as long as P has a leader, C gets one.
//!
//! A voter of P that is halted before the split may need a copy, which it gets only when C has a leader. So it founds C
//! without data: that replica votes, never campaigns, and gets a snapshot. The leader of C reports itself only when it has committed
//! an entry, so P keeps all copies of C's keys until a majority of C has them.
//!
//! For the last invariant, the split is proposed only while no voter needs entries that the leader has
//! dropped, and the members do not change: those at the entry are those by which it was committed. A node
//! that gets no replica of C nevertheless is a lost member of C: C's leader gets no answer from it, and
//! invites it to create another. (One case is not covered: two of five voters need a snapshot right after the
//! split, and one of these is elected before C has begun.)

use net::map::{ClusterMap, SlotRange};
use net::peer::repair::Body;
use raft::Nanos;
use wal::{StreamId, StreamState};

use super::creation::{Creation, Opening};
use crate::cluster::placement::core_of;
use crate::cluster::replica_id::{self, FOUNDING};
use crate::core::cluster::clocks::Clocks;
use crate::core::cluster::facts::Facts;
use crate::core::cluster::shard_reports::ShardReports;
use crate::core::local::Local;
use crate::core::replica::{Child, Clock, Replica};
use crate::core::shards::Shards;
use crate::core::storage::log::Log;
use crate::core::{Core, Effect, OpenedChild, ReplicaId, ReplicaSeed, SplitMessage, usize_of};
use crate::machine::command::SLOT_LAST;

/// Ticks between two rounds.
const ROUND_TICKS: u32 = 2;
/// Time for which a child's replica on the node of its parent's leader campaigns repeatedly. The other
/// replicas need about as long to start.
const CAMPAIGNS_FOR: Nanos = Nanos::from_millis(5_000);

/// Proposes the splits that the cluster map demands, and lets new child shards elect leaders.
pub(crate) fn tick(facts: Facts<'_>, clocks: &Clocks, shards: &mut Shards) {
    let Facts { config, map, now, .. } = facts;
    if !clocks.every(ROUND_TICKS) {
        return;
    }
    for (shard, split) in map.shards.iter().filter_map(|info| Some((info.id, info.plan.split?))) {
        if !shards.get(shard).is_some_and(|replica| replica.may_split(split.at)) {
            continue;
        }
        shards.wake(shard, now);
        let is_verified = shards.replica(shard).health().may_spread(now);
        // The child would copy a prepared part.
        let replica = shards.replica_mut(shard);
        if is_verified && replica.locks.drain(now) && replica.propose_split(split.at, split.into) {
            tracing::info!(shard, at = split.at, into = split.into, "splitting the shard");
            shards.touch(shard);
        }
    }
    // The keys that moved to other shards are deleted some time after all nodes can know where they are.
    let pause = config.tuning.request_timeout.times(2);
    for shard in shards.matching(|replica| replica.splits.is_untrimmed) {
        let listed = map.shard(shard).and_then(|info| info.slots);
        if shards.replica_mut(shard).propose_trim(listed, pause, now) {
            shards.activate(shard, now);
        }
    }
    for shard in shards.awake() {
        let replica = shards.replica_mut(shard);
        if replica.splits.campaign_for_child(&mut replica.raft, now) {
            shards.touch(shard);
        }
    }
}

impl ShardReports {
    /// True while a split of the shard is in progress at this replica: it is proposed here, committed, or
    /// applied, but no leader of the child is known yet. During that time neither the shard's log is
    /// compacted nor are its members changed.
    pub fn is_splitting(&self, replica: &Replica, map: &ClusterMap) -> bool {
        if replica.splits.expects_split(&replica.raft) {
            return true;
        }
        let is_parent = |slots: &SlotRange| replica.splits.is_untrimmed && slots.last < SLOT_LAST;
        let Some(slots) = replica.slots.filter(is_parent) else { return false };
        let listed = map.shard(replica.id.shard).and_then(|info| info.slots).map(|slots| slots.last);
        let mut reported = self.reports.values().filter_map(|report| report.slots);
        listed != Some(slots.last) && !reported.any(|other| other.first == slots.last + 1)
    }
}

impl Core {
    /// Starts the replica of a child shard, whose state machine is now open.
    pub(crate) fn on_replica_opened(&mut self, id: ReplicaId, opened: OpenedChild) {
        let Some(Opening { leads, time, .. }) = self.creation.opened(id) else { return };
        let seed = ReplicaSeed {
            shard: id.shard,
            generation: FOUNDING,
            engine: opened.engine.0,
            applied: opened.applied,
            applied_term: opened.applied_term,
            conf_state: opened.conf_state,
            topology: None,
            domain: opened.domain,
        };
        self.start_replica(id, seed).expect("the state of a new replica is consistent");
        let campaigns_until = self.now.saturating_add(CAMPAIGNS_FOR);
        let replica = self.shards.replica_mut(id.shard);
        replica.messages.created_at = opened.applied.0;
        // The replica never ran, so no leader's lease can rely on its vote.
        replica.raft.release_hold();
        if let Some((time_ms, received_at)) = time {
            replica.clock.hear(time_ms, received_at);
        }
        if leads {
            replica.splits.campaign_until(campaigns_until);
            replica.raft.campaign();
        }
        self.shards.touch(id.shard);
    }
}

impl Creation {
    /// Sends a message to the core of a shard, which may be this one.
    pub(crate) fn send_split_message(&mut self, shard: u32, message: SplitMessage, local: &mut Local<'_>) {
        let core = core_of(shard, local.config.cores);
        if core == local.config.core {
            self.on_split_message(message, local);
        } else {
            local.effects.push(Effect::SendSplitMessage { core, message });
        }
    }

    /// Handles a message about a split from another core of this node, or from this one.
    pub(crate) fn on_split_message(&mut self, message: SplitMessage, local: &mut Local<'_>) {
        let (SplitMessage::Prepared { of: shard, .. }
        | SplitMessage::Prepare { into: shard, .. }
        | SplitMessage::ChildReady { into: shard, .. }
        | SplitMessage::ChildNotMade { into: shard }) = message;
        assert!(local.config.hosts(shard), "a message about a split goes to the core of its shard");
        match message {
            SplitMessage::Prepare { into, of } => self.prepare(into, of, local),
            SplitMessage::Prepared { into, of, make } => {
                let parent = local.shards.get_mut(of);
                let is_awaited = parent.map(|replica| replica.splits.prepare(into, make));
                // The parent's replica may have been removed in the meantime: it will create no child.
                if make && is_awaited != Some(true) {
                    self.send_split_message(into, SplitMessage::ChildNotMade { into }, local);
                }
                if is_awaited.is_some() {
                    local.shards.touch(of);
                }
            }
            SplitMessage::ChildReady { into, leads, time_ms } => {
                self.open_child(into, leads, time_ms, local);
                self.prepare_postponed(into, local);
            }
            SplitMessage::ChildNotMade { into } => {
                self.expect_no_more(into);
                forget_founding_stream(into, local.shards, local.log);
                self.prepare_postponed(into, local);
            }
        }
    }

    fn prepare(&mut self, into: u32, of: u32, local: &mut Local<'_>) {
        local.shards.grow_to(usize_of(into) + 1);
        if self.is_expected(into) {
            // An earlier split entry is waiting for this child. It may have no effect, because the members
            // were changing. Its result must be known first.
            return self.postpone(into, of);
        }
        if local.shards.get(into).is_some() || self.is_opening(into) {
            return self.send_split_message(of, SplitMessage::Prepared { into, of, make: false }, local);
        }
        let stream = founding_stream(into);
        let mut wal = local.log.wal.borrow_mut();
        if !wal.contains(stream) {
            wal.set_state(stream, StreamState::default());
        }
        let lsn = wal.end_lsn();
        drop(wal);
        self.expect(into, of, lsn);
        self.report_prepared(local);
    }

    /// Continues the split entries that waited for the result of an earlier one.
    fn prepare_postponed(&mut self, into: u32, local: &mut Local<'_>) {
        for of in self.take_postponed(into) {
            self.prepare(into, of, local);
        }
    }

    /// Reports the streams that are durable by now.
    pub(crate) fn report_prepared(&mut self, local: &mut Local<'_>) {
        let flushed = local.log.wal.borrow().flushed_lsn();
        while let Some((into, of)) = self.next_durable(flushed) {
            self.send_split_message(of, SplitMessage::Prepared { into, of, make: true }, local);
        }
    }

    fn open_child(&mut self, into: u32, leads: bool, time_ms: Option<u64>, local: &mut Local<'_>) {
        let replica = self.next_id(into);
        // The boot clocks of two cores start at different times.
        let time = time_ms.map(|time_ms| (time_ms, local.now));
        self.open(Opening { id: replica, generation: FOUNDING, leads, time });
        local.effects.push(Effect::OpenReplica { replica });
    }

    /// Reports to the child's core whether the split created a replica.
    pub(crate) fn on_split(
        &mut self,
        parent: u32,
        into: u32,
        order: bool,
        made: bool,
        clock: Clock,
        local: &mut Local<'_>,
    ) {
        match (order, made) {
            (_, true) => {
                let replica = local.shards.get(parent);
                let leads = replica.is_some_and(|replica| replica.raft.is_leader());
                let time_ms = replica.and_then(|replica| replica.clock.known(clock));
                self.send_split_message(into, SplitMessage::ChildReady { into, leads, time_ms }, local);
            }
            (true, false) => self.send_split_message(into, SplitMessage::ChildNotMade { into }, local),
            (false, false) => {}
        }
    }

    /// Gives the child of a halted replica its vote, if it needs that.
    pub(crate) fn found_without_data(
        &mut self,
        shard: u32,
        clock: Clock,
        is_stopping: bool,
        local: &mut Local<'_>,
    ) {
        let Some((into, child)) = local.shards.get_mut(shard).and_then(|it| it.leave_child(local.now)) else {
            return;
        };
        self.on_split(shard, into, child == Child::Prepared, child == Child::Made, clock, local);
        if child != Child::Made {
            match core_of(into, local.config.cores) {
                own if own == local.config.core => self.create(into, Some(FOUNDING), is_stopping, local),
                other => local.late_effects.push(Effect::FoundEmpty { core: other, shard: into }),
            }
        }
    }
}

/// Returns the message for halted members, if this replica has applied a split whose child has no leader yet.
pub(crate) fn awaited(replica: &Replica, facts: Facts<'_>) -> Option<Body> {
    let split = facts.map.shard(replica.id.shard)?.plan.split?;
    let is_applied = replica.slots.is_some_and(|slots| slots.last + 1 == split.at);
    (is_applied && facts.reports.is_splitting(replica, facts.map))
        .then_some(Body::HasSplit { at: split.at.into(), into: split.into.into() })
}

/// Removes the stream of a founding replica that never started, if there is one: another replica takes
/// its place, or none is created.
pub(crate) fn forget_founding_stream(shard: u32, shards: &Shards, log: &Log) {
    let is_held = shards.get(shard).is_some_and(|replica| replica.log().stream() == founding_stream(shard));
    let mut wal = log.wal.borrow_mut();
    if !is_held && wal.contains(founding_stream(shard)) {
        wal.remove(founding_stream(shard));
    }
}

fn founding_stream(shard: u32) -> StreamId {
    StreamId(replica_id::stream_id(shard, FOUNDING))
}
