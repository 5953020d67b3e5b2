//! The state of the cluster, for the report of a failure. The last events of a stalled cluster show only heartbeats.

use super::world::World;
use crate::cluster::replica_id::node_of;
use crate::core::replica::Replica;

impl World {
    /// Returns a line for the map, for each running core, for each of its replicas, and for each follower of those that lead.
    pub(super) fn describe(&self) -> String {
        let map = self.newest_map();
        let nodes = Vec::from_iter(map.nodes.iter().map(|node| node.id));
        let mut lines = vec![format!("feature level {}, nodes {nodes:?}", map.level.0)];
        for node in &self.nodes {
            for core in node.running() {
                let status = core.status();
                lines.push(format!(
                    "n{}.{}: log of {} bytes, {} queued; slow: {}, full: {}",
                    node.id,
                    status.core,
                    status.wal_disk_bytes,
                    status.wal_queued_bytes,
                    status.log_is_slow,
                    status.disk_is_full
                ));
                core.replicas().for_each(|replica| describe_replica(replica, &mut lines));
            }
        }
        lines.iter().flat_map(|line| ["  ", line, "\n"]).collect()
    }
}

fn describe_replica(replica: &Replica, lines: &mut Vec<String>) {
    lines.push(format!("  {:?}", replica.status()));
    let (id, members, lost) = (replica.raft.id(), &replica.members, replica.raft.lost_up_to());
    lines.push(format!("    is {id} in {:?} as of {}; lost entries: {lost:?}", members.conf, members.index));
    let damage = if replica.engine.applied().is_ok() { "damaged tables" } else { "no database" };
    lines.extend(replica.engine.soundness().needs_copy.then(|| format!("    has {damage}")));
    lines.extend(replica.repair.has_gap().then(|| "    cannot read an entry".to_owned()));
    for held in replica.engine.wanted_values().unwrap_or_default().values {
        lines.push(format!("    wants {} as of {}..={}", held.key.escape_ascii(), held.first, held.last));
    }
    for peer in replica.raft.peers() {
        let (node, role) = (node_of(peer.node.0), if peer.learner { "learner" } else { "voter" });
        let (state, matched, is_active) = (peer.state, peer.match_index, peer.active);
        lines.push(format!("    n{node}: {role}, {state:?}, has {matched}, active: {is_active}"));
    }
}
