//! The gateway as the way of listings and watches to the shards.

use futures_lite::future::BoxedLocal;
use net::ClientError;
use net::protocol::{Answer, ClusterIdentity, Op, Refusal};
use net::transport::keys::Caller;

use super::{Gateway, GatewayError, Mode, needs_patience};

impl Gateway {
    /// Returns the value of a setting of the cluster.
    pub fn setting(&self, setting: &crate::cluster::settings::Setting) -> Option<u64> {
        setting.get(self.driver.core.borrow().known_map())
    }
}

impl Caller for Gateway {
    type Call = BoxedLocal<Result<Answer, ClientError>>;

    fn send(&self, namespace: u8, op: Op) -> Self::Call {
        let slot = if let Op::Execute { program, .. } = &op { program.slot } else { 0 };
        let call = match needs_patience(&op) {
            true => self.call_patiently(Mode::Proxy, namespace, self.shard_of_slot(slot), op),
            false => self.call(Mode::Proxy, namespace, self.shard_of_slot(slot), op),
        };
        Box::pin(async move {
            call.await.map_err(|error| match error {
                GatewayError::Refused(refusal) => ClientError::Refused(refusal),
                GatewayError::Indeterminate { cause } => ClientError::Indeterminate { cause },
                GatewayError::TimedOut { last } => ClientError::TimedOut { last },
                GatewayError::NotHere { leader, .. } => {
                    ClientError::Refused(Refusal::NotLeader { leader, epoch: 0 })
                }
            })
        })
    }

    fn first_slots(&self) -> Vec<u16> {
        self.shards().into_iter().map(|(_, slots)| slots.first).collect()
    }

    fn identity(&self) -> Option<ClusterIdentity> {
        self.driver.cluster_identity()
    }

    /// A node stays in its timeline.
    fn timeline(&self) -> u64 {
        0
    }
}
