//! The identity of a cluster, which a server sends with its answer to a hello. An address is no identity: whatever
//! answers there may be another cluster, or a node with data from before a recovery.

use std::collections::BTreeSet;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use super::encode::cluster_map;
use super::{Encoder, FrameTooLong, HelloReply};
use crate::frame::FrameKind;
use crate::generated::client as wire;
use crate::map::ClusterMap;
use crate::types::RequestId;

/// Limit on the ids of an identity. Further ones are ignored.
const IDS_MAX: usize = 1 << 16;

/// Distinguishes a cluster from others, and from its own past before a recovery.
///
/// It consists of random ids: those of the data directories that founded the cluster, that joined it, or from which
/// it was recovered. Two nodes belong to the same cluster if they have an id in common. Nodes need not agree on a single
/// id, so clusters that an earlier release founded have an identity from their first start with this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    timeline: u64,
    recoveries: u64,
    ids: BTreeSet<u64>,
}

/// What another node is to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// A node of the cluster, in the same timeline.
    Same,
    /// A node of the cluster after a later recovery.
    Recovered,
    /// A node with data from before a recovery.
    Outdated,
    /// A node of another cluster.
    Foreign,
}

impl ClusterIdentity {
    /// Creates an identity. `recoveries` is the number of recoveries that led to `timeline`. An id of 0 means
    /// "unknown", and is left out.
    #[must_use]
    pub fn new(timeline: u64, recoveries: u64, ids: impl IntoIterator<Item = u64>) -> ClusterIdentity {
        let mut identity = ClusterIdentity { timeline, recoveries, ids: BTreeSet::new() };
        identity.extend(ids);
        identity
    }

    pub(crate) fn timeline(&self) -> u64 {
        self.timeline
    }

    /// Returns the ids.
    pub fn ids(&self) -> impl Iterator<Item = u64> + use<'_> {
        self.ids.iter().copied()
    }

    /// Adds the data directories in a map of this cluster.
    pub fn learn(&mut self, map: &ClusterMap) {
        self.extend(map.nodes.iter().map(|node| node.store));
    }

    /// True if both belong to the same cluster and the same timeline.
    #[must_use]
    pub fn is_same(&self, other: &ClusterIdentity) -> bool {
        self.relation(other) == Relation::Same
    }

    pub(crate) fn extend(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            if id != 0 && self.ids.len() < IDS_MAX {
                self.ids.insert(id);
            }
        }
    }

    /// Returns what a node with the identity `other` is to this cluster.
    pub(crate) fn relation(&self, other: &ClusterIdentity) -> Relation {
        if self.ids.is_disjoint(&other.ids) {
            Relation::Foreign
        } else if other.timeline == self.timeline {
            Relation::Same
        } else if other.recoveries > self.recoveries {
            Relation::Recovered
        } else if other.recoveries < self.recoveries {
            Relation::Outdated
        } else {
            // Two parts of the cluster were recovered separately.
            Relation::Foreign
        }
    }
}

impl Encoder {
    /// Appends the answer to a hello.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended.
    pub fn hello_reply(&mut self, reply: &HelloReply, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        self.builder.reset();
        let map = cluster_map(&mut self.builder, &reply.map);
        let identity = reply.identity.as_ref().map(|ClusterIdentity { timeline, recoveries, ids }| {
            let ids = Some(self.builder.create_vector_from_iter(ids.iter().copied()));
            let args = wire::ClusterIdentityArgs { timeline: *timeline, recoveries: *recoveries, ids };
            wire::ClusterIdentity::create(&mut self.builder, &args)
        });
        let args = wire::HelloReplyArgs {
            version: reply.version,
            node: reply.node,
            core: reply.core,
            key_bytes_max: reply.key_bytes_max,
            value_bytes_max: reply.value_bytes_max,
            frame_bytes_max: reply.frame_bytes_max,
            map: Some(map),
            identity,
        };
        let root = wire::HelloReply::create(&mut self.builder, &args);
        self.seal(root, FrameKind::HelloReply, RequestId(0), 0, out, |_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_common_id_and_the_timeline_decide_the_relation() {
        let own = ClusterIdentity::new(70, 1, [0, 1, 2]);
        for (timeline, recoveries, ids, expected) in [
            (70, 1, [2, 3], Relation::Same),
            (70, 1, [0, 3], Relation::Foreign),
            (80, 2, [2, 3], Relation::Recovered),
            (80, 2, [3, 4], Relation::Foreign),
            (0, 0, [1, 2], Relation::Outdated),
            (71, 1, [1, 2], Relation::Foreign),
        ] {
            assert_eq!(own.relation(&ClusterIdentity::new(timeline, recoveries, ids)), expected, "{ids:?}");
        }
    }
}
