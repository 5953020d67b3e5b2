//! Durability queries to state machines, periodic snapshots, and log compaction.
//!
//! A replica's log has the entries that a restart must replay and, within limits, those that other replicas may
//! still lack (`replica::retention`). Beyond these limits, such entries move to the history (`core::storage::history`):
//!
//! - If a shard's log exceeds `log_bytes_max`, about half of the limit stays in it.
//! - If a core's log exceeds `wal_retain_bytes`, its oldest segments are released: the entries in them are
//!   dropped on this node, without agreement of the group. On a full disk, and for nearly idle shards, this begins
//!   earlier. The state machines are flushed before that.
//! - A restart reads the whole log. So the shards that keep the oldest segments are flushed when the log has grown to what
//!   [`CoreConfig::replay_bytes`] allows. Small entries may take minutes to apply before that, so that time has a limit too.
//!
//! While a shard is being split, nothing is dropped, even over the limits (`core::groups::split` explains why).
//! This ends when the child has a leader, some tenths of a second after the split. It lasts longer only if
//! the parent has no leader either. Then its log gets no writes, but it may keep the core's oldest segment,
//! and those after it.

use raft::{Index, Nanos, PeerStatus};

use super::history::{History, Policy, Progress, Transfers};
use super::snapshots;
use crate::cluster::backup::Registration;
use crate::core::cluster::ClusterState;
use crate::core::local::{Local, local};
use crate::core::overload::condition::Disks;
use crate::core::replica::{COMPACTION_ENTRIES_MIN, Replica};
use crate::core::{Core, CoreConfig, Effect, Engine, Pressure, Tuning};

/// Ticks between two rounds.
const ROUND_TICKS: u32 = 5;
/// Ticks between two measurements of the progress of other nodes.
const PROGRESS_TICKS: u32 = 20;
/// For a small `log_bytes_max` the minimum is lower: the number of entries of this size that the log may
/// contain.
const ENTRY_BYTES: u64 = 512;
/// With bundles, `COMPACTION_ENTRIES_MIN` entries may be 64 MiB, which a restart would read. So while the core's log is long, a
/// shard with this much log is compacted after fewer entries. With a minimum of 1, each compaction entry would cause another.
const LONG_LOG_BYTES: u64 = 1 << 20;
const LONG_LOG_ENTRIES_MIN: u64 = 8;
/// The same for entries that the followers keep as history for a backup.
const KEPT_ENTRIES_MIN: u64 = 2;
const _: () = assert!(LONG_LOG_ENTRIES_MIN > 1 && KEPT_ENTRIES_MIN > 1, "no compaction causes another");
/// A shard is nearly idle if its log is smaller than the limit on the core's log divided by this.
const IDLE_PART: u64 = 1024;
/// While the collector slows writes down, a log of this many segments is long: it keeps files that could be freed.
const PRESSED_SEGMENTS: u64 = 4;
/// Limit on the time for which a restart applies the entries of a core again. Each flush costs later reads and compactions.
const REPLAY_TIME_MAX: Nanos = Nanos::from_millis(30_000);
/// The same for one replica. Its entries wait while it is flushed, which takes about a twentieth of this time.
const REPLICA_REPLAY_TIME_MAX: Nanos = Nanos::from_millis(10_000);
/// A log on a nearly full disk keeps about so many segments.
const SEGMENTS_WHEN_FULL: u64 = 4;

impl CoreConfig {
    /// Returns the number of entries that a compaction must free to be worth a log entry.
    pub(crate) fn compaction_entries_min(&self) -> u64 {
        COMPACTION_ENTRIES_MIN.min(self.log_bytes_max / ENTRY_BYTES)
    }
}

impl Core {
    /// Returns the figures that the driver sets for the history.
    pub fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    pub(crate) fn tick_compaction(&mut self) {
        let pressed_bytes = match self.throttle.collector {
            Pressure::NONE => u64::MAX,
            _ => PRESSED_SEGMENTS * self.log.wal.borrow().config().segment_bytes,
        };
        let is_round = self.cluster.clocks.every(ROUND_TICKS);
        self.history.has_backup = Registration::owner(&self.cluster.map).is_some();
        let policy =
            Policy { history: &self.history, sending: &self.sending, config: &self.config, now: self.now };
        let measured = self.cluster.clocks.every(PROGRESS_TICKS).then(|| {
            let wal = self.log.wal.borrow();
            (Progress::measure(policy, &self.shards), Transfers::measure(policy, &self.shards, &wal))
        });
        if is_round || self.log.is_confined {
            policy.limit(
                &mut self.shards,
                &self.log.wal,
                &self.cluster.peers,
                !self.log.is_confined && !self.disks.are_full,
            );
            self.log.count_unapplied(&self.shards, &self.config, self.disks.are_full);
            release_oldest_segments(pressed_bytes, &self.disks, &self.cluster, &mut local!(self));
        }
        if let Some((progress, transfers)) = measured {
            self.backlogs.asked = transfers.pressure;
            (self.history.progress, self.history.transfers) = (progress, transfers);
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
        let is_log_long = self.log.wal.borrow().used_bytes() > self.config.replay_bytes.min(pressed_bytes);
        let Tuning { snapshot_interval, snapshot_threshold_bytes, .. } = self.config.tuning;
        let policy =
            Policy { history: &self.history, sending: &self.sending, config: &self.config, now: self.now };
        for shard in self.shards.numbers() {
            let Some(replica) = self.shards.get_mut(shard) else { continue };
            let is_splitting = self.cluster.shard_reports.is_splitting(replica, &self.cluster.map);
            let is_long = is_log_long && replica.log().bytes() > LONG_LOG_BYTES;
            let entries_min = if is_long { LONG_LOG_ENTRIES_MIN } else { COMPACTION_ENTRIES_MIN };
            let entries_min = entries_min.min(self.config.compaction_entries_min());
            let may_propose = replica.is_awake && replica.raft.is_leader() && !is_splitting;
            let has_proposed = may_propose && propose(replica, entries_min, policy);
            if !is_splitting {
                replica.compact();
                shorten(replica, &self.config, self.now, &mut self.effects);
            }
            // The pause between two queries grows until the next flush. The log would grow for as long after that.
            if is_long {
                replica.retention.query_soon(self.now);
            }
            if replica.snapshots.is_due(&replica.raft, snapshot_interval, snapshot_threshold_bytes, self.now)
            {
                snapshots::take_snapshot(replica, self.now, &mut self.effects);
            }
            query_durable(replica, false, self.now, &mut self.effects);
            if has_proposed {
                self.shards.touch(shard);
            }
        }
    }
}

/// Releases the oldest segments if the log exceeds its limit: all streams that keep them drop their entries there.
/// From `pressed_bytes` on, the collector wants the log to be shortened.
fn release_oldest_segments(pressed_bytes: u64, disks: &Disks, cluster: &ClusterState, local: &mut Local<'_>) {
    let wal = local.log.wal.borrow();
    // Spare segments count only on a full disk: a released segment becomes one, so the sum does not shrink.
    let bytes = if disks.has_no_room(local.log) { wal.disk_bytes() } else { wal.used_bytes() };
    let wanted = match (local.log.is_confined, disks.are_full) {
        (true, _) => 0,
        (false, true) => local.config.wal_retain_bytes.min(SEGMENTS_WHEN_FULL * wal.config().segment_bytes),
        (false, false) => local.config.wal_retain_bytes,
    };
    // The storage engines flush at twice the bytes by themselves. The first and the last segment are partly unused.
    let restart_bytes =
        local.config.replay_bytes.saturating_add(wal.config().segment_bytes).saturating_mul(2);
    let early = (wanted / 3 * 2).min(restart_bytes);
    drop(wal);
    let flushed_from = early.min(pressed_bytes);
    let is_short = disks.has_no_room(local.log) || local.log.is_confined || pressed_bytes < u64::MAX;
    if bytes < flushed_from {
        return;
    }
    for shard in local.shards.numbers() {
        let Some(replica) = local.shards.get_mut(shard) else { continue };
        let stream = replica.log().stream();
        let beyond = |bytes| local.log.wal.borrow().last_index_beyond(stream, bytes).map(Index);
        let Some(pinned) = beyond(flushed_from) else { continue };
        // Nothing else shortens the log of a nearly idle shard. If it waited for the limit, every busy log would grow to it.
        let is_idle = replica.log().bytes() < wanted / IDLE_PART;
        let most = if is_idle { early } else { wanted };
        let may_drop = bytes >= most && !cluster.shard_reports.is_splitting(replica, &cluster.map);
        let dropped = may_drop.then(|| beyond(most)).flatten();
        let durable = replica.retention.durable;
        // A replica that is far behind in applying would be flushed in every round.
        if durable < pinned && (pinned <= replica.raft.applied() || is_short) {
            query_durable(replica, true, local.now, local.effects);
        }
        if let Some(dropped) = dropped {
            replica.compact_to(dropped.min(durable));
        }
    }
}

/// Halves the log of a shard if it exceeds its limit.
fn shorten(replica: &mut Replica, config: &CoreConfig, now: Nanos, effects: &mut Vec<Effect>) {
    if replica.log().bytes() > config.log_bytes_max {
        let (index, durable) =
            (replica.log().index_beyond(config.log_bytes_kept()), replica.retention.durable);
        if durable < index && index <= replica.raft.applied() {
            query_durable(replica, true, now, effects);
        }
        replica.compact_to(index.min(durable));
    }
}

/// Proposes to drop the entries that no replica needs, if these are at least `entries_min`. Returns true if it did.
pub(crate) fn propose(replica: &mut Replica, entries_min: u64, policy: Policy<'_>) -> bool {
    // A member that is no longer awaited may still use what is in the log.
    let position = |peer: PeerStatus| {
        policy.needed_after(replica, peer).unwrap_or(peer.match_index.max(replica.retention.compacted))
    };
    let index = replica.raft.peers().map(position).chain(policy.needed_by_backup(replica)).min();
    // The followers keep a segment for each entry that has left their logs, until they hear that the backup has stored it.
    let is_kept = policy.is_backed_up(replica) && replica.retention.compacted > replica.retention.agreed;
    replica.retention.propose_compaction(
        &mut replica.raft,
        index,
        if is_kept { entries_min.min(KEPT_ENTRIES_MIN) } else { entries_min },
    )
}

/// Queries the durable position of a state machine, if it may have changed. If `flush` is set, the state
/// machine is first flushed up to its applied index.
pub(crate) fn query_durable(replica: &mut Replica, flush: bool, now: Nanos, effects: &mut Vec<Effect>) {
    if replica.retention.begin_durable_query(&replica.raft, flush, now) {
        effects.push(Effect::QueryDurable {
            replica: replica.id,
            engine: Engine(replica.engine.clone()),
            flush,
        });
    }
}
