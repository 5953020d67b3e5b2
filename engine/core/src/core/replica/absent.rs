//! A replica whose database cannot be opened or was discarded, but whose log is intact.
//!
//! It keeps its id, its vote and its log, and knows its group from its [roster](crate::data_dir::roster). It is halted from its start, so it
//! hands a leadership over, and asks for a copy (`core::damage::healing`). The driver then opens a new database, and reports its
//! engine with [`Event::ReplicaCreated`](crate::core::Event::ReplicaCreated).
//!
//! Invariant: until then the log drops nothing. The fault may lie in the host, and the database may open at the next start.

use std::sync::Arc;

use raft::{LogStorage, Nanos};

use super::Replica;
use crate::store::{Absent, Applied, StorageEngine};

impl Replica {
    /// Halts a replica that has no data and is applying nothing.
    pub(super) fn halt_without_data(&mut self, now: Nanos) {
        assert!(self.apply.is_drained(), "no batch uses a database that is gone");
        self.retention.durable = self.retention.compacted;
        self.apply.lacks_data = true;
        self.apply.halt = Some((self.apply.position(&self.raft).next(), now));
        self.apply.park();
        self.repair.healing.needs_copy = true;
        self.repair.healing.stage.notice();
    }

    /// Continues without the database of this parked replica. Returns its engine, which the driver must delete.
    pub(crate) fn discard_data(&mut self, now: Nanos) -> Arc<dyn StorageEngine> {
        assert!(!self.raft.is_leader(), "only a follower discards its data");
        assert!(
            self.apply.is_parked() && self.apply.is_drained(),
            "no batch uses a database that is deleted"
        );
        assert!(!self.snapshots.is_receiving(), "no snapshot is installed into a database that is deleted");
        tracing::warn!(
            shard = self.id.shard,
            "the disk has no room for a snapshot beside the data of this damaged replica, so they are deleted; the leader has verified its copy"
        );
        let engine = self.drop_engine();
        if self.apply.halt.is_none() {
            self.halt_without_data(now);
        }
        engine
    }

    pub(super) fn drop_engine(&mut self) -> Arc<dyn StorageEngine> {
        let index = self.apply.position(&self.raft);
        let base = Applied { index: index.0, term: self.log().term(index).map_or(0, |term| term.0) };
        (self.apply.lacks_data, self.repair.gaps.copy) = (true, None);
        self.repair.loss.need(None);
        std::mem::replace(&mut self.engine, Arc::new(Absent { base }))
    }

    /// Takes the engine into which a copy was installed.
    pub(crate) fn take_engine(&mut self, engine: Arc<dyn StorageEngine>) {
        (self.engine, self.apply.lacks_data) = (engine, false);
    }
}
