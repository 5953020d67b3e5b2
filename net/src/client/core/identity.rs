//! Keeps a client in its cluster, whatever answers at the addresses that it knows.

use super::connections::Phase;
use super::{ClientCore, ConnectionId};
use crate::protocol::{ClusterIdentity, Relation};
use crate::types::Nanos;

impl ClientCore {
    /// Returns the longest key and the longest value that the servers accept; `None` before the first connection.
    #[must_use]
    pub fn lengths_max(&self) -> Option<(u32, u32)> {
        self.lengths_max
    }

    /// Returns the identity of the client's cluster; `None` if no server has named it.
    #[must_use]
    pub fn cluster_identity(&self) -> Option<&ClusterIdentity> {
        self.identity.as_ref()
    }

    /// Restricts the client to this cluster and this timeline. Call it before [`ClientCore::start`].
    pub fn restrict_to(&mut self, identity: ClusterIdentity) {
        (self.identity, self.follows_recoveries) = (Some(identity), false);
    }

    /// Checks the cluster of a new connection. Returns the connections to close because the cluster was recovered, or
    /// the reason to close this one. A server without an identity is accepted: those of earlier releases send none.
    pub(super) fn check_identity(
        &mut self,
        theirs: Option<ClusterIdentity>,
        now: Nanos,
    ) -> Result<Vec<ConnectionId>, &'static str> {
        let Some(theirs) = theirs else { return Ok(Vec::new()) };
        let own = self.identity.get_or_insert_with(|| theirs.clone());
        match own.relation(&theirs) {
            Relation::Same => {
                own.extend(theirs.ids());
                Ok(Vec::new())
            }
            Relation::Recovered if self.follows_recoveries => {
                *own = theirs;
                Ok(self.suspend_connections(now))
            }
            Relation::Recovered => Err("the cluster was recovered without this node; see docs/recovery.md"),
            Relation::Outdated => {
                Err("the node at this address has data from before the cluster was recovered")
            }
            Relation::Foreign => Err(
                "the node at this address belongs to another cluster; to use that cluster, create a new client",
            ),
        }
    }

    /// Stops sending on all ready connections, and returns them. Otherwise, closing one of them would send its requests
    /// over the next one.
    fn suspend_connections(&mut self, now: Nanos) -> Vec<ConnectionId> {
        let mut ids = self.connections.ids();
        ids.retain(|id| {
            let ready = self.connections.get_mut(*id).filter(|connection| connection.phase == Phase::Ready);
            ready.map(|connection| connection.phase = Phase::Connecting(now)).is_some()
        });
        ids
    }
}
