//! Repair of a new child's values from a replica of its parent that is halted before the split.
//!
//! Such a replica may have the last intact copy. It gets no snapshot until the child serves, and the child cannot serve
//! without a snapshot of its own, which the damage prevents.

use net::peer::repair::{Body, Held, Repair};

use super::{FIRST_ASKS, Parts};
use crate::cluster::replica_id;
use crate::core::replica::Replica;
use crate::machine::healing::Job;

/// The sender of these messages. No replica has this id, so they count for no agreement on a lost value.
pub(super) const RELATIVE: u64 = 0;

/// Asks the parent's replicas on the other members' nodes, if the members have not helped, and the replica's shard is still
/// being split off.
pub(super) fn ask(child: &Replica, wanted: &[Held], parts: &mut Parts<'_>) {
    if child.repair.healing.asks < FIRST_ASKS.1 {
        return;
    }
    let is_parent = |info: &&net::map::ShardInfo| info.plan.split.is_some_and(|it| it.into == child.id.shard);
    let Some(shard) = parts.facts.map.shards.iter().find(is_parent).map(|info| info.id) else { return };
    for other in child.members.others(&child.raft) {
        let body = Body::Wanted(wanted.to_vec());
        parts.send_repair(replica_id::node_of(other.0), Repair { shard, from: RELATIVE, body });
    }
}

/// Passes supplied values on to the child on that node, if it has asked, and the replica has not applied the split.
pub(super) fn supply(parent: &mut Replica, node: u64, values: &[Held], parts: &mut Parts<'_>) {
    let has_asked = parent.repair.healing.asking_child.take_if(|asker| *asker == node).is_some();
    let Some(shard) = future_child(parent, parts).filter(|_| has_asked) else { return };
    // After the split, an index means another entry in each log. A batch in flight may have passed it.
    let shared =
        |held: &Held| Held { last: held.last.min(parent.apply.position(&parent.raft).0), ..held.clone() };
    let body = Body::Values(values.iter().map(shared).collect());
    parts.send_repair(node, Repair { shard, from: RELATIVE, body });
}

pub(super) fn on_message(replica: &mut Replica, node: u64, body: Body, parts: &mut Parts<'_>) {
    let job = match body {
        Body::Wanted(wanted) if future_child(replica, parts).is_some() => {
            replica.repair.healing.asking_child = Some(node);
            Job::Supply(node, wanted)
        }
        Body::Values(values) if replica.repair.healing.stage.is_active() => Job::Restore(values),
        _ => return,
    };
    replica.begin_repair_job(job, parts.clock, parts.outputs);
}

fn future_child(parent: &Replica, parts: &Parts<'_>) -> Option<u32> {
    let split = parts.facts.map.shard(parent.id.shard)?.plan.split?;
    (parent.apply.is_halted() && parent.slots?.contains(split.at)).then_some(split.into)
}
