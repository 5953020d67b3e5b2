//! Durability queries to state machines, periodic snapshots, and log compaction.
//!
//! A replica keeps the entries that a restart must replay and, within limits, those that other replicas may
//! still lack (`replica::retention`):
//!
//! - If a shard's log exceeds `log_bytes_max`, it no longer waits for lagging replicas: about half of the
//!   limit is kept, and a replica that needs more gets a snapshot. While a snapshot is being sent, and until
//!   the follower continues from the log, the limit is higher. Otherwise the follower would need one snapshot
//!   after the other.
//! - If a core's log exceeds `wal_retain_bytes`, its oldest segments are released: the entries in them are
//!   dropped on this node, without agreement of the group. On a full disk, and for nearly idle shards, this begins
//!   earlier. The state machines are flushed before that.
//! - A restart reads the whole log. So the shards that keep the oldest segments are flushed when the log has grown to what
//!   [`Core::set_replay_bytes`] allows. Small entries may take minutes to apply before that, so that time has a limit too.
//!
//! While a shard is being split, nothing is dropped, even over the limits (`super::split` explains why).
//! This ends when the child has a leader, some tenths of a second after the split. It lasts longer only if
//! the parent has no leader either. Then its log gets no writes, but it may keep the core's oldest segment,
//! and those after it.

use raft::{Index, Nanos};

use super::replica::{COMPACTION_ENTRIES_MIN, Replica};
use super::snapshots::{self, Sending};
use super::{Core, CoreConfig, Effect, Engine, Pressure, ReplicaId, Tuning};

/// Ticks between two rounds.
const ROUND_TICKS: u32 = 5;
/// For a small `log_bytes_max` the minimum is lower: the number of entries of this size that the log may
/// contain.
const ENTRY_BYTES: u64 = 512;
/// With bundles, `COMPACTION_ENTRIES_MIN` entries may be 64 MiB, which a restart would read. So while the core's log is long, a
/// shard with this much log is compacted after fewer entries. With a minimum of 1, each compaction entry would cause another.
const LONG_LOG_BYTES: u64 = 1 << 20;
const LONG_LOG_ENTRIES_MIN: u64 = 8;
/// A shard is nearly idle if its log is smaller than the limit on the core's log divided by this.
const IDLE_PART: u64 = 1024;
/// Factor by which the limits grow while a follower needs a snapshot.
const SENDING_FACTOR: u64 = 4;
/// While the collector slows writes down, a log of this many segments is long: it keeps files that could be freed.
const PRESSED_SEGMENTS: u64 = 4;
/// Limit on the time for which a restart applies the entries of a core again. Each flush costs later reads and compactions.
const REPLAY_TIME_MAX: Nanos = Nanos::from_millis(30_000);
/// The same for one replica. Its entries wait while it is flushed, which takes about a twentieth of this time.
const REPLICA_REPLAY_TIME_MAX: Nanos = Nanos::from_millis(10_000);
/// A log on a nearly full disk keeps about so many segments.
const SEGMENTS_WHEN_FULL: u64 = 4;

impl Core {
    /// Sets how many bytes of entries a restart should replay. The log keeps about twice as many.
    #[doc(hidden)] // Internal.
    pub fn set_replay_bytes(&mut self, bytes: u64) {
        self.replay_bytes = bytes;
    }

    pub(super) fn tick_compaction(&mut self) {
        let pressed_bytes = match self.throttle.own {
            Pressure::NONE => u64::MAX,
            _ => PRESSED_SEGMENTS * self.log.wal.borrow().config().segment_bytes,
        };
        let is_round = self.clocks.every(ROUND_TICKS);
        if is_round || self.log.is_confined {
            self.release_oldest_segments(pressed_bytes);
        }
        if !is_round {
            return;
        }
        let replay = |replica: &Replica| replica.apply.backlog.replay;
        let is_long = self.shards.hosted().map(|it| replay(it).0).sum::<u64>() > REPLAY_TIME_MAX.0;
        if let Some(longest) = self.shards.hosted_mut().max_by_key(|replica| replay(replica))
            && (is_long || replay(longest) > REPLICA_REPLAY_TIME_MAX)
        {
            query_durable(longest, true, self.now, &mut self.effects);
        }
        let is_log_long = self.log.wal.borrow().used_bytes() > self.replay_bytes.min(pressed_bytes);
        let Tuning { snapshot_interval, snapshot_threshold_bytes, .. } = self.config.tuning;
        for shard in self.shards.numbers() {
            let Some(replica) = self.shards.get_mut(shard) else { continue };
            let is_splitting = self.shard_reports.is_splitting(replica, &self.map);
            let is_long = is_log_long && replica.log().bytes() > LONG_LOG_BYTES;
            let entries_min = if is_long { LONG_LOG_ENTRIES_MIN } else { COMPACTION_ENTRIES_MIN };
            let entries_min = entries_min.min(self.config.log_bytes_max / ENTRY_BYTES);
            let may_propose = replica.is_awake && replica.raft.is_leader() && !is_splitting;
            let has_proposed =
                may_propose && propose(replica, entries_min, &self.config, &self.sending, self.now);
            if !is_splitting {
                replica.compact();
            }
            // The pause between two queries grows until the next flush. The log would grow for as long after that.
            if is_long {
                replica.retention.query_soon(self.now);
            }
            // Entries that are agreed to be dropped but not durable also count toward the shard's limit.
            if replica.keeps_unflushed(self.config.log_bytes_max) {
                query_durable(replica, true, self.now, &mut self.effects);
            }
            if replica.is_snapshot_due(snapshot_interval, snapshot_threshold_bytes, self.now) {
                snapshots::take_snapshot(replica, self.now, &mut self.effects);
            }
            query_durable(replica, false, self.now, &mut self.effects);
            if has_proposed {
                self.shards.touch(shard);
            }
        }
    }

    /// Releases the oldest segments if the log exceeds its limit: all streams that keep them drop their entries there.
    /// From `pressed_bytes` on, the collector wants the log to be shortened.
    fn release_oldest_segments(&mut self, pressed_bytes: u64) {
        let wal = self.log.wal.borrow();
        // Spare segments count only on a full disk: a released segment becomes one, so the sum does not shrink.
        let bytes = if self.has_no_room() { wal.disk_bytes() } else { wal.used_bytes() };
        let wanted = match (self.log.is_confined, self.disks.are_full) {
            (true, _) => 0,
            (false, true) => {
                self.config.wal_retain_bytes.min(SEGMENTS_WHEN_FULL * wal.config().segment_bytes)
            }
            (false, false) => self.config.wal_retain_bytes,
        };
        // The storage engines flush at twice the bytes by themselves. The first and the last segment are partly unused.
        let restart_bytes = self.replay_bytes.saturating_add(wal.config().segment_bytes).saturating_mul(2);
        let early = (wanted / 3 * 2).min(restart_bytes);
        drop(wal);
        let flushed_from = early.min(pressed_bytes);
        if bytes < flushed_from {
            return;
        }
        for shard in self.shards.numbers() {
            let Some(replica) = self.shards.get_mut(shard) else { continue };
            let stream = replica.log().stream();
            let beyond = |bytes| self.log.wal.borrow().last_index_beyond(stream, bytes).map(Index);
            let Some(pinned) = beyond(flushed_from) else { continue };
            // Nothing else shortens the log of a nearly idle shard. If it waited for the limit, every busy log would grow to it.
            let is_idle = replica.log().bytes() < wanted / IDLE_PART;
            let most = if is_idle { early } else { wanted }.saturating_mul(sending_factor(
                &self.sending,
                replica.id,
                self.now,
            ));
            let may_drop = bytes >= most && !self.shard_reports.is_splitting(replica, &self.map);
            let dropped = may_drop.then(|| beyond(most)).flatten();
            let durable = replica.retention.durable;
            if durable < pinned {
                query_durable(replica, true, self.now, &mut self.effects);
            }
            if let Some(dropped) = dropped {
                replica.compact_to(dropped.min(durable));
            }
        }
    }
}

/// Proposes to drop the entries that no replica needs, if these are at least `entries_min`. Returns true if it did.
pub(super) fn propose(
    replica: &mut Replica,
    entries_min: u64,
    config: &CoreConfig,
    sending: &Sending,
    now: Nanos,
) -> bool {
    // A log over its limit does not wait for other replicas.
    let expendable =
        match replica.log().bytes() > config.log_bytes_max * sending_factor(sending, replica.id, now) {
            true => replica.log().index_beyond(config.log_bytes_kept()),
            false => Index::ZERO,
        };
    replica.propose_compaction(expendable, entries_min)
}

fn sending_factor(sending: &Sending, replica: ReplicaId, now: Nanos) -> u64 {
    if sending.is_awaited(replica, now) { SENDING_FACTOR } else { 1 }
}

/// Queries the durable position of a state machine, if it may have changed. If `flush` is set, the state
/// machine is first flushed up to its applied index.
pub(super) fn query_durable(replica: &mut Replica, flush: bool, now: Nanos, effects: &mut Vec<Effect>) {
    if replica.begin_durable_query(flush, now) {
        effects.push(Effect::QueryDurable {
            replica: replica.id,
            engine: Engine(replica.engine.clone()),
            flush,
        });
    }
}
