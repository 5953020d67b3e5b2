//! Answers the requests of a backup process, a dump or a load (`cluster::backup::wire`), apart from those for views.
//!
//! Invariants:
//! - only applied entries leave a node;
//! - a backup delays writes only by its holds. Its entries are kept like those of an absent member (`core::storage::history`).

use std::collections::BTreeMap;

use net::map::ClusterMap;
use net::protocol::backup::BackupOp;
use net::protocol::{Answer, Op, ReadConsistency, Refusal, Reply, Request};
use net::types::RequestId;
use raft::mutation::Mutation;
use raft::{Entry, Fetch, FetchId, Index, LogReadError, LogStorage};

use crate::cluster::backup::Registration;
use crate::cluster::backup::wire::{Ask, Told};
use crate::cluster::level;
use crate::cluster::recovery::first_index;
use crate::core::replica::{Clock, Query, Replica, Scan};
use crate::core::{Busy, Core, Effect, Origin, ReplicaId};

/// The incarnation in these reads of the log. No replica has it.
pub(crate) const READER: u64 = u64::MAX;
const _: () =
    assert!(READER != crate::core::damage::lost::READER, "the incarnation tells whose read has ended");
/// Limits on one answer. Each small entry on disk may need a block of its own.
const ANSWER_BYTES_MAX: u64 = 1 << 20;
const ANSWER_ENTRIES_MAX: u64 = 1024;
/// Limit on the reads in flight. The writes of the log share the disk.
const READS_MAX: usize = 4;
/// Limit on how far versions are raised beyond the present time. Later clusters must be able to exceed them.
const RAISED_AHEAD_MS_MAX: u64 = 2 * 86_400_000;
const BUSY: Refusal = Busy::Queue.refusal();

#[derive(Default)]
pub(crate) struct Backups {
    /// By shard: the request for which its log is being read, and the commit index at that time.
    reading: BTreeMap<u32, (Origin, RequestId, Index)>,
    /// The owner number of the last process that has asked for entries, and its last restorable instant.
    pub reported: (u64, u64),
}

impl Core {
    /// Handles a request for a shard with a replica on this core.
    pub(crate) fn on_backup(&mut self, origin: Origin, request: &Request, ask: Ask) -> Result<(), Refusal> {
        let (shard, epoch, wall_ms) = (request.shard, self.cluster.map.epoch, self.cluster.clocks.wall_ms());
        let replica = self.shards.replica_mut(shard);
        match ask {
            Ask::Log { after, stored, owner, restorable_ms } => {
                check_owner(&self.cluster.map, owner)?;
                self.backups.reported = self.backups.reported.max((owner, restorable_ms));
                match stored {
                    Some(_) if !replica.raft.is_leader() => return Err(replica.not_leader(epoch)),
                    Some(stored) => {
                        // A process may ask again for an entry that the leader has dropped. It still needs the later ones.
                        let dropped = replica.log().first_index().0.saturating_sub(1);
                        replica.backup.set_stored(
                            &replica.raft,
                            Index(stored.max(dropped)).min(replica.raft.committed()),
                        );
                    }
                    None => {}
                }
                self.effects.push(self.backups.read((origin, request.id), replica, Index(after), epoch)?);
            }
            _ if !replica.raft.is_leader() => return Err(replica.not_leader(epoch)),
            Ask::Raise { ms } => {
                let told = Told::Confirmed { slots: self.checks().slots(shard)?, wall_ms };
                let clock = self.clock();
                let raised = raise(self.shards.replica_mut(shard), ms, clock);
                self.shards.note_activity(shard, self.now);
                raised?;
                self.answer(origin, request, Ok(told.answer()));
            }
            Ask::Hold { ms } => {
                replica.backup.hold(&mut replica.raft, ms, self.now);
                let told = Told::Held { index: replica.raft.committed().0, wall_ms };
                // Only ticks end a hold that is never confirmed.
                self.shards.activate(shard, self.now);
                self.answer(origin, request, Ok(told.answer()));
            }
            Ask::Confirm { index } => {
                let unchanged = replica.end_hold(Index(index));
                self.shards.touch(shard);
                unchanged.or_else(|it| Mutation::CutIgnoresCommit.is_active().then_some(()).ok_or(it))?;
                // The read fails if an entry up to `index` has split the shard.
                let (slots, scan) = (self.checks().slots(shard)?, Box::new(Scan::Slots { wall_ms }));
                let consistency = match Mutation::CutByDeposedLeader.is_active() {
                    true => ReadConsistency::Stale,
                    false => ReadConsistency::Linearizable,
                };
                self.read(origin, request, Query::Scan { namespace: 0, slots, scan, limit: 0 }, consistency)?;
            }
        }
        Ok(())
    }
}

impl Backups {
    /// Returns the answer with the entries after `after`, or the read that must come first.
    fn read(
        &mut self,
        (origin, id): (Origin, RequestId),
        replica: &Replica,
        after: Index,
        epoch: u64,
    ) -> Result<Effect, Refusal> {
        let (shard, log) = (replica.id.shard, replica.log());
        let committed = match Mutation::ShipUncommitted.is_active() {
            true => log.last_index(),
            // A single replica may still give up on a committed entry. And until the turn ends, a follower's log may have
            // entries that committed ones have replaced.
            false => replica.raft.applied().min(log.last_index()),
        };
        if after >= committed {
            return Ok(reply((origin, id, committed), Ok(Vec::new()), epoch));
        }
        let (low, high) = (after.next(), committed.min(Index(after.0 + ANSWER_ENTRIES_MAX)).next());
        let cached = log.entries(low, high, ANSWER_BYTES_MAX);
        if !matches!(cached, Err(LogReadError::Pending)) {
            return Ok(reply((origin, id, committed), cached, epoch));
        }
        if self.reading.len() >= READS_MAX || self.reading.contains_key(&shard) {
            return Err(BUSY);
        }
        let fetch = Fetch { id: FetchId::default(), low, high, bytes_max: ANSWER_BYTES_MAX };
        let Some(plan) = log.plan_read(&fetch) else {
            return Ok(reply((origin, id, committed), Err(LogReadError::Compacted), epoch));
        };
        self.reading.insert(shard, (origin, id, committed));
        Ok(Effect::ReadWal { replica: ReplicaId { shard, incarnation: READER }, fetch: fetch.id, plan })
    }

    /// Returns the answer that has waited for a read of the log.
    pub fn on_read(
        &mut self,
        shard: u32,
        read: Result<Vec<Entry>, LogReadError>,
        epoch: u64,
    ) -> Option<Effect> {
        Some(reply(self.reading.remove(&shard)?, read, epoch))
    }
}

/// Returns the answer of a node without a replica of the shard, if a backup asks that very node for entries. The lists of
/// replicas in a map may be outdated, and the backup would take a refusal for silence, and wait.
pub(crate) fn without_replica(op: &Op, epoch: u64) -> Option<Answer> {
    matches!(op, Op::Backup(BackupOp { ask: Ask::Log { stored: None, .. }, .. }))
        .then(|| Told::Log { entries: None, committed: 0, epoch }.answer())
}

fn reply(
    (origin, id, committed): (Origin, RequestId, Index),
    read: Result<Vec<Entry>, LogReadError>,
    epoch: u64,
) -> Effect {
    // A read of the history has no upper bound, but only applied entries may leave a node.
    let read = read.map(|mut entries| {
        entries.retain(|entry| entry.index <= committed);
        entries
    });
    let result = match read {
        Ok(_) | Err(LogReadError::Compacted) => {
            Ok(Told::Log { entries: read.ok(), committed: committed.0, epoch }.answer())
        }
        Err(_) => Err(BUSY),
    };
    Effect::Reply { origin, reply: Reply { id, result } }
}

/// Succeeds once the applied versions of a leader are above those that any cluster had at the time `ms`.
fn raise(replica: &mut Replica, ms: u64, clock: Clock) -> Result<(), Refusal> {
    if ms > clock.wall_ms.saturating_add(RAISED_AHEAD_MS_MAX) {
        return Err(Refusal::Invalid {
            why: "the time is days ahead of the cluster's; set the clock that is wrong".to_owned(),
        });
    }
    let version = first_index(ms.saturating_mul(1000));
    if replica.raft.applied().0 + replica.clock.version_lead >= version {
        return Ok(());
    }
    if clock.level >= level::WHOLE_DUMPS {
        replica.raise_versions(version, clock);
    }
    Err(Refusal::Unavailable { why: "the versions of the shard are being raised".to_owned() })
}

/// Refuses a process that was stopped or replaced.
fn check_owner(map: &ClusterMap, owner: u64) -> Result<(), Refusal> {
    if map.epoch < owner {
        return Err(Refusal::Unavailable { why: "this node does not know of the backup yet".to_owned() });
    }
    let fenced = || Refusal::Conflict { why: "this backup process was stopped or replaced".to_owned() };
    (Registration::owner(map) == Some(owner)).then_some(()).ok_or_else(fenced)
}
