//! What a replica starts with when its database cannot be opened (`core::replica::absent`).

use std::sync::Arc;

use raft::{Index, Term};
use wal::{StreamId, Wal};

use crate::cluster::replica_id;
use crate::core::replica::ReplicaSeed;
use crate::core::{Engine, OpenedChild};
use crate::data_dir::roster::Roster;
use crate::store::{Absent, Applied};

impl ReplicaSeed {
    /// Returns the seed of a replica without data, whose stream is in `wal`.
    pub fn without_data(roster: Roster, (shard, generation): (u32, u64), wal: &Wal) -> ReplicaSeed {
        let stream = StreamId(replica_id::stream_id(shard, generation));
        let index = wal.first_index(stream) - 1;
        let base = Applied { index, term: wal.term(stream, index).unwrap_or(0) };
        let applied = roster.applied.max(base);
        // Like any log, this one is reset if it does not have the replica's position.
        let base = if wal.term(stream, applied.index) == Ok(applied.term) { base } else { applied };
        ReplicaSeed {
            shard,
            generation,
            engine: Arc::new(Absent { base }),
            applied: Index(applied.index),
            applied_term: Term(applied.term),
            conf_state: roster.members,
            topology: None,
            domain: None,
        }
    }
}

impl OpenedChild {
    /// Like [`ReplicaSeed::without_data`], for the replica that a split has just made.
    pub fn without_data(roster: Roster) -> OpenedChild {
        OpenedChild {
            engine: Engine(Arc::new(Absent { base: roster.applied })),
            applied: Index(roster.applied.index),
            applied_term: Term(roster.applied.term),
            conf_state: roster.members,
            domain: None,
        }
    }
}
