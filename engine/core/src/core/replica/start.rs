//! Starting a replica: its log and its state machine must match.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use raft::{
    ConfState, ConfigError, HardState, Index, InitialState, LogStorage, Nanos, NodeId, RawNode, Term,
};
use wal::{StreamId, Wal};

use super::digest::Digests;
use super::{
    ApplyQueue, Freshness, Garbage, Members, Messages, Raft, Reads, Repair, Replica, ReplicaId, Retention,
    ShardClock, Snapshots, Splits, Waiters, WalLog, Writes,
};
use crate::cluster::replica_id;
use crate::cluster::topology::Topology;
use crate::convert;
use crate::machine::{self, Domain, Times};
use crate::store::StorageEngine;

/// A replica to start with: its state machine, opened, and the position up to which that has applied the log.
pub struct ReplicaSeed {
    /// The shard.
    pub shard: u32,
    /// Generation of the replica: each new replica of the shard on this node has its own, see
    /// [`crate::cluster::replica_id`].
    pub generation: u64,
    /// The storage engine of its state machine.
    pub engine: Arc<dyn StorageEngine>,
    /// The last entry that the state machine has applied; it is durable, because the state machine was just
    /// opened.
    pub applied: Index,
    /// The term of that entry.
    pub applied_term: Term,
    /// The members of the group as of that entry; empty for a replica that has not joined the group yet.
    pub conf_state: ConfState,
    /// The cluster map as of that entry, if this is the meta shard.
    pub topology: Option<Topology>,
    /// The shard's slots as the state machine has recorded them; `None`: the slots in the cluster map.
    pub domain: Option<Domain>,
}

impl Replica {
    /// Starts a replica at `now`. `config` is the configuration of this node's replicas, `random` the seed of
    /// its random numbers.
    pub fn start(
        id: ReplicaId,
        seed: ReplicaSeed,
        node: u64,
        config: &raft::Config,
        wal: &Rc<RefCell<Wal>>,
        random: u64,
        now: Nanos,
    ) -> Result<Replica, ConfigError> {
        let config =
            raft::Config { id: NodeId(replica_id::raft_id(node, seed.generation)), ..config.clone() };
        let raft = start_raft(config, wal, &seed, random)?;
        // Only the engine of a replica without data has no position: see `super::absent`.
        let has_data = seed.engine.applied().is_ok();
        let times = match Times::on_record(seed.engine.as_ref()) {
            Ok(times) => times,
            // Its state machine was just opened with the same records.
            Err(error) if has_data => {
                panic!("shard {}: the clock's record cannot be read: {error}", id.shard)
            }
            Err(_) => Times { clock_ms: 0, ahead_ms: 0, due_ms: u64::MAX, version_lead: 0 },
        };
        let mut replica = Replica {
            id,
            engine: seed.engine,
            slots: None,
            is_awake: false,
            active_at: Nanos::ZERO,
            members: Members::new(raft.id(), raft.conf_state(), seed.applied, now),
            waiting_puts: Vec::new(),
            coldness: Default::default(),
            writes: Writes::default(),
            reads: Reads::default(),
            freshness: Freshness::default(),
            apply: ApplyQueue::default(),
            pacing: Default::default(),
            load: Default::default(),
            clock: ShardClock::new(times, raft.last_index()),
            retention: Retention::new(seed.applied, Index(raft.storage().first_index().0 - 1)),
            snapshots: Snapshots::default(),
            splits: Splits::default(),
            locks: Default::default(),
            digests: Digests::default(),
            waiters: Waiters::default(),
            messages: Messages::after(seed.applied.0),
            changes: super::changes::ChangeLog::after(seed.applied.0 + times.version_lead),
            watchers: Default::default(),
            garbage: Garbage::default(),
            backup: Default::default(),
            repair: Repair::new(seed.applied == Index::ZERO, raft.last_index(), now),
            raft,
        };
        replica.follow_domain(seed.domain);
        if !has_data {
            replica.halt_without_data(now);
            return Ok(replica);
        }
        replica.locks.load(replica.engine.as_ref(), seed.applied, now);
        replica.writes.moves.load(replica.engine.as_ref(), seed.applied);
        // A crash may have kept an entry in the log that no other replica may apply.
        replica.compact_to(machine::given_up(replica.engine.as_ref()).map_or(seed.applied, Index));
        Ok(replica)
    }
}

/// Starts Raft from the position of the state machine and from the log.
fn start_raft(
    config: raft::Config,
    wal: &Rc<RefCell<Wal>>,
    seed: &ReplicaSeed,
    random: u64,
) -> Result<Raft, ConfigError> {
    let stream = StreamId(replica_id::stream_id(seed.shard, seed.generation));
    reset_if_behind(&mut wal.borrow_mut(), stream, seed);
    let state = wal.borrow().state(stream);
    let mut hard_state = state.map(convert::hard_state).unwrap_or_default();
    // A crash may keep the entries of a `Ready` and lose the hard state written after them. Nothing was
    // promised in their term, because promises wait for the whole `Ready`.
    let last = wal.borrow().last_index(stream);
    if let Ok(term) = wal.borrow().term(stream, last)
        && Term(term) > hard_state.term
    {
        hard_state = HardState { term: Term(term), vote: None, ..hard_state };
    }
    // The commit index is not written on its own, so it may be behind the applied and durable position.
    hard_state.commit = hard_state.commit.max(seed.applied);
    let initial = InitialState { hard_state, conf_state: seed.conf_state.clone(), applied: seed.applied };
    RawNode::new(config, initial, WalLog::new(wal.clone(), stream), random)
}

/// Resets a log that does not match its state machine. A crash after a snapshot was installed, but before the
/// log's reset was on disk, leaves a log that ends before the state machine, or that has another entry at its
/// position. The state machine's entries were committed, so the log continues from there.
fn reset_if_behind(wal: &mut Wal, stream: StreamId, seed: &ReplicaSeed) {
    let (index, term) = (seed.applied.0, seed.applied_term.0);
    let disagrees = wal.term(stream, index).is_ok_and(|held| held != term);
    if wal.last_index(stream) < index || disagrees {
        // The log of a split's new replica is empty, and begins after the data that the replica got from its parent.
        if wal.last_index(stream) > 0 {
            tracing::warn!(
                shard = seed.shard,
                index,
                term,
                "the log on disk does not match the installed snapshot; continuing from the snapshot"
            );
        }
        wal.reset(stream, index, term);
    }
}
