//! Data of this node's lost replicas, and the time for which they are kept.
//!
//! A replica that is found damaged at start-up is sealed: its stream stays in the log as it was, and its
//! directory is set aside. The cause may be a fault of the program or the host, which then affects all nodes
//! at once. Only a group that serves requests proves that it was not. So stream and directory are deleted
//! when another replica of this node has undamaged data and votes in such a group, or when a leader answers that the
//! group needs no replica here.
//!
//! Until then the sealed stream moves along with the log (`core::storage::stuck`), and the directory keeps nearly all of its value files.
//! Both stay even if the space is needed. The data of all other replicas may be damaged, which shows only when a snapshot is read.
//!
//! If the log itself is damaged, it frees nothing, and every start reports that. The start has kept its segments
//! (`data_dir::kept_log`), so the log gives the damaged streams up when the space is needed. Their directories still seal the
//! replicas, and a replica without a stream never starts.

mod refilling;
mod seeds;

use std::collections::BTreeSet;

use raft::mutation::Mutation;
use wal::StreamId;

pub(crate) use self::refilling::{READER, is_about_log};
use crate::cluster::replica_id;
use crate::core::cluster::clocks::Clocks;
use crate::core::local::Local;
use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::storage::log::Log;
use crate::core::{Core, Effect};

/// Ticks between two rounds.
const ROUND_TICKS: u32 = 5;
/// Ticks between two warnings.
const WARNING_TICKS: u32 = 240 * ROUND_TICKS;
const _: () = assert!(WARNING_TICKS.is_multiple_of(ROUND_TICKS), "warnings are logged in rounds");

/// The shards for which this node still keeps the data of a lost replica.
#[derive(Default)]
pub(crate) struct Lost {
    shards: BTreeSet<u32>,
    pub refilling: refilling::Refilling,
}

impl Core {
    /// Sets, before the first turn, the shards for which the node keeps data of a lost replica.
    pub fn keep_lost(&mut self, shards: BTreeSet<u32>) {
        self.lost.shards = shards;
        if Mutation::DestroyDamaged.is_active() {
            for shard in std::mem::take(&mut self.lost.shards) {
                self.lost.forget(shard, &self.shards, &mut self.log, &mut self.effects);
            }
        }
        self.lost.resolve_log_damage(&self.shards, &self.log);
    }
}

impl Lost {
    pub fn contains(&self, shard: u32) -> bool {
        self.shards.contains(&shard)
    }

    /// Returns the streams of all lost replicas.
    pub fn streams(&self, shards: &Shards, log: &Log) -> impl Iterator<Item = StreamId> {
        self.shards.iter().flat_map(move |shard| lost_streams(*shard, shards, log))
    }

    /// Deletes the data that is no longer needed, and logs at intervals why the log is larger than its limit.
    pub fn tick(&mut self, clocks: &Clocks, is_room_wanted: bool, local: &mut Local<'_>) {
        let Local { config, shards, log, effects, .. } = local;
        if !clocks.every(ROUND_TICKS) {
            return;
        }
        let bytes = log.wal.borrow().disk_bytes() - log.wal.borrow().history_bytes();
        let is_long = bytes > 2 * config.wal_retain_bytes;
        let is_space_needed = is_long || is_room_wanted;
        if is_space_needed && self.refilling.is_empty() && log.wal.borrow_mut().give_up_lost() {
            tracing::warn!(core = config.core, shards = ?self.shards,
                "the log frees its damaged segments; the directories wal/lost-shard-… keep them for the lost replicas of \
                 these shards");
        }
        let warns = clocks.every(WARNING_TICKS) && is_long;
        if warns {
            let halted = shards.matching(|replica| replica.apply.is_halted());
            if !halted.is_empty() {
                tracing::warn!(core = config.core, bytes, shards = ?halted,
                    "the log is larger than wal.retain_bytes: it keeps the entries of halted replicas of these shards, \
                     and may fill the disk; see docs/recovery.md");
            }
        }
        if self.shards.is_empty() {
            return;
        }
        if warns {
            tracing::warn!(core = config.core, bytes, shards = ?self.shards,
                "the log is larger than wal.retain_bytes: it keeps the entries of lost replicas of these shards until \
                 new replicas have replaced them; check with `ringkv status` why the shards have no leader, or delete \
                 the lost replicas with `ringkv data remove`");
        }
        if is_room_wanted && clocks.every(WARNING_TICKS) {
            tracing::warn!(core = config.core, shards = ?self.shards,
                "disk space is short, and lost replicas of these shards are kept until new ones have all data; free space, \
                 or, if `ringkv admin scrub --wait` finds the other replicas intact, delete them with `ringkv data remove`");
        }
        for shard in shards.matching(|it| self.contains(it.id.shard) && is_replacement(it, shards, log)) {
            self.forget(shard, shards, log, effects);
        }
    }

    /// Deletes the data of the lost replicas of a shard: first their streams, then their directories.
    pub fn forget(&mut self, shard: u32, shards: &Shards, log: &mut Log, effects: &mut Vec<Effect>) {
        let streams = lost_streams(shard, shards, log);
        let mut wal = log.wal.borrow_mut();
        for stream in streams {
            wal.remove(stream);
        }
        let lsn = wal.end_lsn();
        drop(wal);
        self.shards.remove(&shard);
        log.delete_after(lsn, Effect::ForgetLost { shard });
        self.resolve_log_damage(shards, log);
        effects.extend(log.due_deletions());
    }

    /// Marks the log as repaired, once all replicas that its damage affected are replaced. If this core has
    /// no replica of a shard, there is none to wait for: only the directory of a removed replica was set
    /// aside.
    fn resolve_log_damage(&self, shards: &Shards, log: &Log) {
        let is_awaited = |shard: &u32| shards.get(*shard).is_some();
        let mut wal = log.wal.borrow_mut();
        let is_over = !self.shards.iter().any(is_awaited) && wal.lost().next().is_none();
        if is_over && wal.is_damaged() {
            wal.resolve_damage();
        }
    }
}

/// True if this node's replica of a shard has undamaged data, and votes in a group that serves requests: its leader has
/// committed an entry in its own term.
///
/// A replica that was restored may be out of date: it reads in its log that it is a voter, and only later
/// entries say that a lost replica has replaced it. So it must first have applied the commit index that the
/// lost replicas knew.
fn is_replacement(replica: &Replica, shards: &Shards, log: &Log) -> bool {
    let (term, committed) = (replica.raft.term().0, replica.raft.committed().0);
    let wal = log.wal.borrow();
    let serves = wal.term(replica.log().stream(), committed) == Ok(term);
    let known =
        lost_streams(replica.id.shard, shards, log).into_iter().filter_map(|stream| wal.state(stream));
    let is_current = known.map(|state| state.commit).all(|commit| commit <= replica.raft.applied().0);
    let votes = replica.members.is_voter() && !replica.members.is_joint();
    let is_sound = !replica.apply.is_halted() && !replica.engine.is_damaged();
    votes && is_sound && is_current && replica.raft.leader().is_some() && serves
}

/// Returns the streams of the lost replicas of a shard.
fn lost_streams(shard: u32, shards: &Shards, log: &Log) -> Vec<StreamId> {
    let own = shards.get(shard).map(|replica| replica.log().stream());
    let is_lost = |stream: &StreamId| replica_id::of_stream(stream.0).0 == shard && Some(*stream) != own;
    let wal = log.wal.borrow();
    wal.streams().chain(wal.lost()).filter(is_lost).collect()
}
