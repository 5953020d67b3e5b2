//! Time, progress of the log, and the end of a turn.

use std::sync::Arc;

use raft::{Entry, FetchId, LogReadError, Nanos, Ready, Role};
use wal::BatchId;

use super::cluster::ClusterState;
use super::cluster::facts::Facts;
use super::damage::lost;
use super::groups::split;
use super::local::local;
use super::overload::condition::conditions;
use super::replica::Output;
use super::requests::{backup, lock_waits};
use super::storage::log::Unflushed;
use super::storage::{expiry, snapshots, stuck};
use super::{Core, Effect, ReplicaId, SplitMessage};
use crate::cluster::replica_id;

/// Ticks without use of spare log segments after which most of them are released, unless the disk has ample space.
const SPARES_TICKS: u32 = 300;
/// Rate at which the log frees the entries that it has recovered: much slower than they are applied.
const REPLAY_BYTES_PER_TICK: u64 = 1 << 20;

/// Ticks between two status messages if nothing changed.
const STATUS_TICKS: u32 = 20;

impl Core {
    /// Updates the time, and runs all periodic work if a tick is due. After a pause of the executor, missed
    /// ticks are not made up for, because the pause would look like a silent leader.
    pub(super) fn on_time(&mut self, now: Nanos, wall_ms: u64) {
        let pause = now.since(self.now);
        // A core that runs has two turns per tick. If it did not run, neither the disk nor the other nodes are at fault.
        if pause > self.config.raft.tick {
            self.log.note_stall(pause, now);
            // Messages that arrived meanwhile are handled only after this, so the peers must not look silent.
            if pause >= self.config.raft.election_timeout() {
                self.cluster.peers.excuse(pause);
            }
        }
        self.now = self.now.max(now);
        // The two clocks are compared as they were read together, even if `now` is older than the time before.
        if self.cluster.clocks.observe(now, wall_ms) {
            self.shards.hosted_mut().for_each(|replica| replica.raft.renew_lease());
        }
        if self.cluster.clocks.tick(self.now, self.config.raft.tick) {
            self.tick();
        }
    }

    /// Runs all periodic work. Every read passes through [`Core::on_time`], which must stay small.
    #[inline(never)]
    fn tick(&mut self) {
        self.cluster.tick_clocks(&mut local!(self));
        self.cluster.watch_peers(&mut local!(self));
        self.polls.wake_isolated(&mut self.shards, &self.cluster.peers, self.now);
        self.tick_replicas();
        self.sending.tick(&mut self.shards, self.config.log_bytes_kept(), self.now);
        self.tick_membership();
        self.cluster.tick_reports(!self.disks.has_no_room(&self.log), &mut local!(self));
        self.sizes.request_splits(self.disks.some_are_full, &mut self.cluster, &mut local!(self));
        let (clock, is_stopping) = (self.clock(), self.shutdown.is_some());
        let ClusterState { control, map, peers, shard_reports, clocks, .. } = &mut self.cluster;
        let facts = Facts { config: &self.config, map, peers, reports: shard_reports, now: self.now };
        control.tick(facts, clocks, is_stopping, &mut self.shards, &mut self.effects);
        expiry::tick(&mut self.shards, clock);
        lock_waits::tick(&mut self.shards, self.now, &mut self.late_effects);
        self.collection.tick(&mut self.shards, clock, self.disks.some_are_full, &mut self.effects);
        self.polls.forget_messages(&mut self.shards, self.now);
        split::tick(facts, clocks, &mut self.shards);
        let is_room_wanted = self.history.is_room_wanted || self.disks.has_no_room(&self.log);
        self.lost.tick(clocks, is_room_wanted, &mut local!(self));
        self.scrub.tick(facts, clocks, self.log.is_confined, &mut self.shards, &mut self.effects);
        self.tick_refilling(is_room_wanted);
        self.tick_compaction();
        let is_short = self.disks.has_no_room(&self.log) || self.log.is_confined;
        let bytes_max = (!is_short).then_some(self.config.wal_retain_bytes);
        if let Some(stream) =
            self.stuck.choose(&self.cluster.clocks, bytes_max, &self.lost, &self.shards, &self.log)
        {
            self.stuck.begin(stream, self.now, &mut self.shards, &self.log, &mut self.effects);
        }
        self.fetches.tick(&self.shards, self.config.raft.tick);
        self.backlogs.tick(
            &mut self.shards,
            &self.cluster.peers,
            (self.now, self.config.raft.tick),
            self.lane.queued_bytes > self.config.inflight_bytes_max,
            &mut self.late_effects,
        );
        conditions!(self).balance(self.log.is_slow, &self.sending, &mut local!(self));
        self.tick_handover();
        self.tick_condition();
        self.tick_healing();
        let ClusterState { map, map_sync, peers, shard_reports, siblings, clocks, .. } = &mut self.cluster;
        let facts = Facts { config: &self.config, map, peers, reports: shard_reports, now: self.now };
        self.comparison.tick(facts, clocks, &mut self.shards, &mut self.counters);
        self.views.tick(self.now);
        self.log.wal.borrow_mut().release_replay_memory(REPLAY_BYTES_PER_TICK);
        self.log.seal_if_idle();
        self.log.prepare_if_idle(self.now, self.config.wal_retain_bytes);
        if clocks.every(SPARES_TICKS) && !self.log.has_ample_space {
            self.log.wal.borrow_mut().release_spares();
        }
        self.lack.tick(facts, clocks, &self.shards);
        self.startup.tick(facts, &self.shards, siblings, map_sync);
        let refusals = (self.counters.appends_dropped, self.log.is_full());
        self.lag.tick(facts, &self.shards, siblings, refusals, self.startup.pending.is_some());
        if self.config.cores > 1 && (siblings.need_status || clocks.every(STATUS_TICKS)) {
            siblings.need_status = false;
            self.late_effects.push(Effect::Publish(Arc::new(self.status())));
        }
    }

    /// Continues the work that waited for a batch of the log, which is now on disk.
    pub(super) fn on_wal_written(&mut self, batch: BatchId) {
        if let Some(took) = self.log.on_written(batch, self.now) {
            self.stages.wal.record(Nanos::ZERO, took);
        }
        self.counters.wal_batches += 1;
        while let Some(waiting) = self.log.pop_flushed() {
            self.persisted(waiting);
        }
        self.effects.extend(self.log.due_deletions());
        self.creation.report_prepared(&mut local!(self));
    }

    /// Passes entries from the disk to the part that has asked for them.
    pub(super) fn on_entries_read(
        &mut self,
        id: ReplicaId,
        fetch: FetchId,
        result: Result<Vec<Entry>, LogReadError>,
    ) {
        if id == stuck::READER {
            self.stuck.on_read(result, &self.shards, &self.log, &mut self.effects);
        } else if id.incarnation == backup::READER {
            self.effects.extend(self.backups.on_read(id.shard, result, self.cluster.map.epoch));
        } else if id.incarnation == lost::READER {
            self.lost.refilling.on_read(id.shard, result, &self.cluster.peers, &mut local!(self));
        } else {
            self.fetches.end(id, fetch, result.as_deref().unwrap_or_default());
            if let Some(current) = self.shards.current_mut(id) {
                let had_gap = current.repair.has_gap();
                let mut read = |fetch, plan| self.effects.push(Effect::ReadWal { replica: id, fetch, plan });
                current.repair.on_log_read(&mut current.raft, &mut current.apply, fetch, result, &mut read);
                if had_gap {
                    self.heal(|healer, shards, parts| healer.advance(id.shard, shards, parts));
                }
                self.shards.touch(id.shard);
            }
        }
    }

    fn persisted(&mut self, waiting: Unflushed) {
        let shard = waiting.replica.shard;
        let Some(replica) = self.shards.current_mut(waiting.replica) else { return };
        replica.raft.on_persisted(waiting.ready);
        self.cluster.send(shard, waiting.messages, &mut local!(self));
        self.shards.touch(shard);
    }

    /// Ends the turn: collects the work of every touched replica, and feeds the apply lane and the log.
    /// Returns the effects in the order in which they must be carried out.
    pub fn settle(&mut self) -> std::vec::Drain<'_, Effect> {
        self.counters.turns += 1;
        if self.lock_waits.is_active() {
            self.lock_waits.shards().into_iter().for_each(|shard| self.release_unlocked(shard, true));
        }
        self.release_writes();
        if self.scripts.are_active() {
            self.settle_scripts();
        }
        if self.throttle.is_active() {
            self.open_gates();
        }
        self.propose_round();
        let mut unserved = Vec::new();
        while let Some(shard) = self.shards.pop_touched() {
            if self.settle_replica(shard) {
                unserved.push(shard);
            }
        }
        unserved.into_iter().for_each(|shard| self.shards.touch(shard));
        if self.polls.is_due(self.now) {
            let clock = self.clock();
            self.polls.answer_due(&mut self.shards, self.shutdown.is_some(), clock, &mut self.outputs);
        }
        // A request that was refused may have left outputs too.
        self.pass_outputs();
        self.outputs.end_turn();
        self.feed_lane();
        self.fetches.begin(&mut self.shards, &mut self.effects);
        self.cluster.peers.drain_into(self.now, &mut self.effects);
        self.log.write(self.now, &mut self.effects);
        if let Some(delay) = self.log.pacing.take_alarm(self.now) {
            self.late_effects.push(Effect::Alarm(delay));
        }
        if !self.late_effects.is_empty() {
            self.effects.append(&mut self.late_effects);
        }
        self.effects.drain(..)
    }

    /// Handles the consequences of this turn for one replica. Returns true if it needs another turn.
    fn settle_replica(&mut self, shard: u32) -> bool {
        let clock = self.clock();
        // The replica may have been removed since it was touched.
        let Some(replica) = self.shards.get_mut(shard) else { return false };
        replica.reads.close_context();
        while self
            .shards
            .replica_mut(shard)
            .has_ready(self.lane.queued_bytes > self.config.inflight_bytes_max)
        {
            let ready = self.shards.replica_mut(shard).raft.ready();
            self.take_ready(shard, ready);
        }
        let replica = self.shards.replica_mut(shard);
        if replica.snapshots.is_receiving() {
            replica.snapshots.consider_copy(&replica.raft, &replica.apply);
            snapshots::advance_snapshot(replica, &mut self.effects);
        }
        self.lane.proposed_bytes -= replica.answer_progress(clock.now, &mut self.outputs);
        if !replica.raft.is_leader() {
            replica.release_held(clock.epoch, &mut self.outputs);
        }
        for proposed_at in replica.writes.newly_committed(&replica.raft, &mut replica.pacing) {
            self.stages.replicate.record(proposed_at, clock.now);
            self.fetches.allowance.note_commit(clock.now.since(proposed_at));
        }
        self.backlogs.recount(replica);
        replica.serve_unlocked(clock, &mut self.outputs);
        // Reads that find an expired value propose an entry.
        let has_more = replica.reads.has_confirmed()
            && (replica.serve_reads(clock, &mut self.outputs) || replica.raft.has_ready());
        let has_more =
            (replica.watchers.are_ready() && replica.serve_watchers(clock, &mut self.outputs)) || has_more;
        self.pass_outputs();
        has_more
    }

    /// Passes on the replies and reads that a replica has produced.
    pub(super) fn pass_outputs(&mut self) {
        if self.outputs.is_empty() {
            return;
        }
        self.effects.extend(self.outputs.drain().map(|output| match output {
            Output::Reply { origin, reply } => Effect::Reply { origin, reply },
            Output::Read(task) => Effect::Read(*task),
        }));
    }

    fn take_ready(&mut self, shard: u32, mut ready: Ready) {
        let replica = self.shards.replica_mut(shard);
        replica.clock.note_stamps(ready.truncate_from, &ready.entries);
        replica.writes.moves.note_holds(&ready.entries);
        if !ready.entries.is_empty() {
            replica.active_at = self.now;
        }
        let last = ready.committed.last();
        assert!(
            last.is_none_or(|it| it.index <= replica.raft.committed()),
            "only committed entries are applied"
        );
        let lsn = self.log.append(replica.log().stream(), &mut ready);
        self.cluster.apply_conf_changes(shard, &ready.committed, &mut local!(self));
        self.cluster.send(shard, ready.messages, &mut local!(self));
        if let Some(soft_state) = ready.soft_state {
            let leader = soft_state.leader.map_or(0, |leader| replica_id::node_of(leader.0));
            self.cluster.follow_group(shard, &mut local!(self));
            self.cluster.siblings.need_status = true;
            self.cluster.shard_reports.due |= soft_state.role == Role::Leader;
            tracing::info!(shard, role = ?soft_state.role, term = soft_state.term.0, leader, "the Raft role of this replica changed");
            self.counters.leader_changes += u64::from(soft_state.role == Role::Leader);
        } else if self.shards.leader(shard).is_none() && self.shards.replica(shard).raft.leader().is_some() {
            // Within one turn, the replica has lost its leader and heard it again. A report in between has cleared the core's leader.
            self.cluster.follow_group(shard, &mut local!(self));
        }
        let replica = self.shards.replica_mut(shard);
        self.fetches.add(replica, &ready.fetches, &mut self.effects);
        replica.reads.on_confirmed(&ready.read_states, &mut self.outputs);
        replica.reads.on_dropped(
            &replica.raft,
            &ready.reads_dropped,
            self.cluster.map.epoch,
            &mut self.outputs,
        );
        replica.locks.on_committed(&ready.committed, self.now);
        let (id, is_preview) = (replica.id, replica.apply.awaits_repair());
        self.pass_outputs();
        if is_preview {
            self.shards.replica_mut(shard).splits.preview(&ready.committed);
        } else if !ready.committed.is_empty() {
            for into in self.shards.replica_mut(shard).splits.expect(&ready.committed) {
                self.creation.send_split_message(
                    into,
                    SplitMessage::Prepare { into, of: shard },
                    &mut local!(self),
                );
            }
            self.lane.queued_bytes += self.shards.replica_mut(shard).apply.push(ready.committed, self.now);
        }
        let waiting =
            Unflushed { replica: id, ready: ready.id, since: self.now, messages: ready.persisted_messages };
        if let Some(flushed) = self.log.await_flush(lsn, waiting) {
            self.persisted(flushed);
        }
        if let Some(meta) = &ready.snapshot {
            self.shards.replica_mut(shard).snapshots.want(meta);
        }
        if !ready.snapshots_needed.is_empty() {
            ready.snapshots_needed.iter().for_each(|follower| self.sending.enqueue(id, *follower));
            self.sending.send(&self.shards, &self.cluster.peers, &self.config, self.now, &mut self.effects);
        }
    }
}
