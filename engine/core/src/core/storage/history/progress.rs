//! Measures what the leaders of a core must still send to each node that catches up, and how fast that shrinks.

use std::collections::BTreeMap;

use raft::{Index, Nanos, PeerState, PeerStatus};

use super::Policy;
use crate::cluster::backlog::CatchUp;
use crate::cluster::replica_id::node_of;
use crate::core::replica::Replica;
use crate::core::replica::members::BEHIND_MAX;
use crate::core::shards::Shards;

/// Number of measurements over which a rate is averaged.
const AVERAGED: i64 = 10;

/// The bytes that a member lacks.
#[derive(Clone, Copy, Debug, Default)]
struct Left {
    bytes: u64,
    /// True while they are the estimated size of a snapshot. Its changes are no progress.
    is_estimate: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    measured_at: Nanos,
    /// By shard and Raft id.
    members: BTreeMap<(u32, u64), Left>,
    /// By node, with the number of measurements in the rate.
    nodes: BTreeMap<u64, (CatchUp, i64)>,
}

impl Progress {
    /// Returns the nodes that catch up.
    pub fn nodes(&self) -> Vec<CatchUp> {
        self.nodes.values().map(|(node, _)| *node).collect()
    }

    /// Returns the next measurement.
    pub fn measure(policy: Policy<'_>, shards: &Shards) -> Progress {
        let before = &policy.history.progress;
        let (mut members, mut sums) = (BTreeMap::new(), BTreeMap::<u64, (u64, i64)>::new());
        let mut add = |member: (u32, u64), left: Left| {
            let earlier =
                before.members.get(&member).filter(|earlier| !(earlier.is_estimate && left.is_estimate));
            let (bytes, gained) = sums.entry(node_of(member.1)).or_default();
            *bytes += left.bytes;
            *gained += earlier.map_or(0, |earlier| earlier.bytes.cast_signed() - left.bytes.cast_signed());
            members.extend((left.bytes > 0).then_some((member, left)));
        };
        for leader in shards.hosted().filter(|replica| replica.is_awake) {
            for peer in leader.raft.peers().filter(|peer| peer.active) {
                add((leader.id.shard, peer.node.0), left(policy, leader, peer));
            }
        }
        // A former leader completes its transfers, and the new leader does not know of them.
        for (&member, &bytes) in &policy.history.unsent_bytes {
            if shards.get(member.0).is_some_and(|replica| !replica.raft.is_leader()) {
                add(member, Left { bytes, is_estimate: false });
            }
        }
        let millis = (policy.now.since(before.measured_at).0 / 1_000_000).max(1).cast_signed();
        let nodes =
            sums.into_iter().filter(|(_, (bytes, _))| *bytes > 0).map(|(node, (bytes_left, gained))| {
                let (rate, count) = before.nodes.get(&node).map_or((0, 0), |(earlier, count)| {
                    let count = (count + 1).min(AVERAGED);
                    (earlier.bytes_per_s + (gained * 1_000 / millis - earlier.bytes_per_s) / count, count)
                });
                (node, (CatchUp { node, bytes_left, bytes_per_s: rate }, count))
            });
        Progress { measured_at: policy.now, members, nodes: nodes.collect() }
    }
}

fn left(policy: Policy<'_>, leader: &Replica, peer: PeerStatus) -> Left {
    let (history, shard) = (policy.history, leader.id.shard);
    let after = |index: Index| leader.log().bytes_after(index);
    if leader.health().is_healthy(peer.node, BEHIND_MAX) {
        return Left::default();
    }
    if peer.state == PeerState::Replicate || !policy.sending.is_due(leader.id, peer.node) {
        // Without a match index, the leader has not found the member's position yet.
        let known = policy.needed_after(leader, peer).filter(|_| peer.match_index > Index::ZERO);
        return Left { bytes: known.map_or(0, after), is_estimate: false };
    }
    match history.unsent_bytes.get(&(shard, peer.node.0)) {
        Some(bytes) => Left { bytes: *bytes, is_estimate: false },
        None => Left { bytes: history.data_bytes.get(&shard).copied().unwrap_or(0), is_estimate: true },
    }
}
