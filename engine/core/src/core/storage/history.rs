//! Decides which entries a core keeps for members that are absent or lag, beyond the limits of its log. Such entries move
//! to the *history* (`wal/src/history.rs`), which a restart neither reads nor keeps.
//!
//! - A leader keeps what a member lacks until that is more than the shard's data: a snapshot is cheaper then. From the start
//!   of a snapshot's transfer until its receiver has caught up, it keeps everything.
//! - A backup counts as a member that is catching up.
//! - A follower keeps what its leader has not proposed to drop, because it may become the leader. It cannot know how far a
//!   backup has come, so with a backup it keeps even a single such entry.
//! - Beyond the budget of disk space, the oldest entries are dropped even if a member needs them. Writes slow down before that
//!   would waste a snapshot (`transfers`).

mod progress;
mod transfers;

use std::cell::RefCell;
use std::collections::BTreeMap;

use net::map::META_SHARD;
use raft::{Index, LogStorage, Nanos, PeerState, PeerStatus};
use wal::Wal;

use super::snapshots::Sending;
use crate::core::CoreConfig;
use crate::core::cluster::peers::Peers;
use crate::core::replica::Replica;
use crate::core::replica::members::is_replaced;
use crate::core::shards::Shards;

pub(crate) use progress::Progress;
pub(crate) use transfers::Transfers;

/// The budget of a core whose driver sets none, in multiples of the limit on its log.
const DEFAULT_BUDGET_LOGS: u64 = 3;
/// A member that is catching up may lack this many times the limit. What it was sent would be wasted by a snapshot.
const RETURNED_FACTOR: u64 = 2;

/// What the driver knows about the cost of a history and of snapshots. It may change these fields at any time.
#[derive(Debug, Default)]
pub struct History {
    /// The disk space that the history may take.
    pub bytes_max: u64,
    /// By shard: the size of its data.
    pub data_bytes: BTreeMap<u32, u64>,
    /// By shard and Raft id of the receiver: the bytes of a snapshot that remain to be sent.
    pub unsent_bytes: BTreeMap<(u32, u64), u64>,
    /// True while this node refuses a snapshot for lack of disk space.
    pub is_room_wanted: bool,
    /// True while the cluster map has a backup process.
    pub(crate) has_backup: bool,
    pub(crate) progress: Progress,
    pub(crate) transfers: Transfers,
}

/// What a leader's decisions depend on.
#[derive(Clone, Copy)]
pub(crate) struct Policy<'a> {
    pub history: &'a History,
    pub sending: &'a Sending,
    pub config: &'a CoreConfig,
    pub now: Nanos,
}

impl History {
    pub(crate) fn new(config: &CoreConfig) -> History {
        let bytes_max = config.wal_retain_bytes.saturating_mul(DEFAULT_BUDGET_LOGS);
        History { bytes_max, ..History::default() }
    }
}

impl Policy<'_> {
    /// Decides what each replica keeps, and frees the rest of the history: all of it, unless the core `has_room`.
    pub fn limit(self, shards: &mut Shards, wal: &RefCell<Wal>, peers: &Peers, has_room: bool) {
        let absent = Vec::from_iter(peers.nodes().filter(|node| peers.is_silent(*node)));
        let bytes_max = if has_room { self.history.bytes_max } else { 0 };
        for replica in shards.hosted_mut() {
            let needed_after = match replica.raft.is_leader() {
                _ if bytes_max == 0 => None,
                true => self.needed_by_peers(replica),
                false if self.is_backed_up(replica) => Some(replica.retention.agreed),
                false => replica.withheld_after(self.config.compaction_entries_min(), &absent, self.now),
            };
            replica.retention.keep_history(&replica.raft, needed_after);
        }
        let cut = wal.borrow_mut().limit_history(bytes_max);
        for replica in shards.hosted_mut().filter(|replica| cut.contains(&replica.log().stream())) {
            if replica.retention.give_up(replica.raft.term()) && replica.raft.is_leader() {
                tracing::warn!(
                    shard = replica.id.shard,
                    bytes = wal.borrow().history_bytes(),
                    bytes_max,
                    "cannot keep all entries that a replica or the backup lacks, so it will need a snapshot or a base; free \
                     disk space, raise storage.history_percent, or if bytes is far below bytes_max, raise wal.cache_bytes"
                );
            }
        }
    }

    pub(crate) fn is_backed_up(self, replica: &Replica) -> bool {
        self.history.has_backup && replica.id.shard != META_SHARD
    }

    fn needed_by_peers(self, leader: &mut Replica) -> Option<Index> {
        assert!(leader.raft.is_leader(), "only a leader knows how far the members have come");
        let is_lost = |peer: PeerStatus| {
            peer.match_index == Index::ZERO
                && !peer.active
                && self.is_too_much(leader, leader.retention.agreed, 1)
        };
        if leader.raft.peers().any(is_lost) {
            leader.retention.give_up(leader.raft.term());
        }
        // A new leader's assumption must not move on with the log, or it would never give up on an absent backup.
        if self.history.has_backup {
            leader.backup.set_stored(&leader.raft, leader.backup.stored(&leader.raft, &leader.retention));
        }
        let peers = leader.raft.peers().filter_map(|peer| self.needed_after(leader, peer));
        peers.chain(self.needed_by_backup(leader)).min()
    }

    /// Returns the entry after which a leader keeps its log for a backup; `None` if that needs a new base instead.
    pub(crate) fn needed_by_backup(self, leader: &Replica) -> Option<Index> {
        let stored =
            self.is_backed_up(leader).then(|| leader.backup.stored(&leader.raft, &leader.retention))?;
        let is_gone = stored.next() < leader.log().first_index();
        (!is_gone && !self.is_too_much(leader, stored, RETURNED_FACTOR)).then_some(stored)
    }

    /// Returns the entry after which a leader keeps its log for a member; `None` if that will get a snapshot instead.
    pub fn needed_after(self, leader: &Replica, peer: PeerStatus) -> Option<Index> {
        if let Some(index) = self.sending.kept_after(leader.id, peer.node, self.now) {
            return Some(index.max(peer.match_index));
        }
        if peer.state == PeerState::Snapshot || is_replaced(&leader.raft, peer) {
            return None;
        }
        // A new leader does not know how far an absent member has come.
        if peer.match_index == Index::ZERO {
            return (!leader.retention.has_given_up(leader.raft.term())).then_some(leader.retention.agreed);
        }
        let factor = if peer.active { RETURNED_FACTOR } else { 1 };
        let is_gone = peer.match_index.next() < leader.log().first_index();
        (!is_gone && !self.is_too_much(leader, peer.match_index, factor)).then_some(peer.match_index)
    }

    /// True if a snapshot is cheaper than the entries after `index`, by this factor.
    fn is_too_much(self, leader: &Replica, index: Index, factor: u64) -> bool {
        index < leader.retention.compacted && {
            let data_bytes = self.history.data_bytes.get(&leader.id.shard).copied().unwrap_or(0);
            leader.log().bytes_after(index) > data_bytes.max(self.config.log_bytes_max).saturating_mul(factor)
        }
    }
}
