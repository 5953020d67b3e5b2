//! A cache of the routing for the usual request: the first attempt, to a known leader, over an open connection.
//!
//! The cluster map spreads the answer over several allocations, and a client that has just woken up finds none of
//! them in the processor's caches.
//!
//! **Invariant**: only [`ClientCore::submit`] fills and uses the cache, and every input that can change the map, a
//! leader or the connection to a core empties it.

use super::operations::{OpId, Route};
use super::{ClientCore, ConnectionId};
use crate::map::SlotRange;

#[derive(Clone, Copy, Debug)]
struct Leader {
    slots: SlotRange,
    shard: u32,
    connection: ConnectionId,
}

/// The connections to the leaders of the shards in use, ordered by slot.
#[derive(Debug, Default)]
pub(super) struct Leaders(Vec<Leader>);

impl Leaders {
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    #[cfg(any(feature = "glommio", feature = "tokio"))]
    pub(super) fn prefetch(&self) {
        cpu_cache::load_table(&self.0);
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl ClientCore {
    /// Addresses a new operation to the leader of its slot, and returns the connection. `None`: use
    /// [`ClientCore::dispatch`].
    pub(super) fn address_to_leader(&mut self, op: OpId) -> Option<ConnectionId> {
        let operation = self.operations.get_mut(op)?;
        let (&Route::Slot(slot), true) = (&operation.route, operation.needs_leader()) else { return None };
        let (table, Leaders(leaders)) = (self.table.as_ref()?, &mut self.leaders);
        let place = leaders.partition_point(|leader| leader.slots.last < slot);
        if !leaders.get(place).is_some_and(|leader| leader.slots.contains(slot)) {
            let shard = table.shard_of_slot(slot)?;
            let connection = self.connections.to_core(shard.replica_on(shard.leader?)?)?;
            leaders.insert(place, Leader { slots: shard.slots?, shard: shard.id, connection });
        }
        let Leader { shard, connection, .. } = leaders[place];
        (operation.request.shard, operation.request.epoch) = (shard, table.epoch());
        Some(connection)
    }
}
