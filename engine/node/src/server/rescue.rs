//! Keeps the replicas whose state machines do not need the damaged records of their log.

use wal::Recovered;

use super::{CoreSetup, ServeError};
use crate::cluster::{placement, replica_id};
use crate::data_dir::replica_dirs::ReplicaDirError;
use crate::host::space;

impl CoreSetup {
    /// Takes these replicas off the list of damaged ones. Fails if records are still lost, and no other node could restore them.
    pub(super) fn rescue(&self, recovered: &mut Recovered) -> Result<(), ServeError> {
        let core = self.mesh.core;
        for stream in recovered.rescuable() {
            let (shard, generation) = replica_id::of_stream(stream.0);
            // A replica that is sealed has a successor.
            if !self.replica_dirs.replica(shard, generation).exists() {
                continue;
            }
            let founders = placement::founders(&self.map, shard);
            let open = || self.replica_dirs.open_without_log(shard, generation, founders.clone());
            let machine = match space::wait_for_room("opening a state machine", open) {
                Ok(machine) => machine,
                Err(ReplicaDirError::Damaged(_)) => continue,
                Err(ReplicaDirError::Refused(detail)) => return Err(ServeError::Store { shard, detail }),
            };
            // During a split, it could lead without the entries from which the others make the child (`core/split.rs`).
            if self.map.nodes.len() > 1 && machine.domain().is_some_and(|domain| !domain.is_trimmed) {
                continue;
            }
            let applied = machine.applied();
            if recovered.rescue(stream, applied.index, applied.term) {
                tracing::error!(
                    core,
                    shard,
                    index = applied.index,
                    "the log has damaged records that this replica no longer needs; continuing without them; check the disk"
                );
            }
        }
        match recovered.refusal().filter(|_| self.map.nodes.len() == 1) {
            Some(error) => Err(ServeError::Wal { core, source: error.into() }),
            None => Ok(()),
        }
    }
}
