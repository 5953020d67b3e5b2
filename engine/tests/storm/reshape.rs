//! Moves, splits and other numbers of replicas, as an operator requests them, and the checks that they have ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use net::blocking::Client;
use net::map::ClusterMap;
use net::protocol::{Assignment, ClusterOp};

use super::journal::Journal;
use super::load::spawn;
use crate::harness::{Cluster, within};

/// Every shard keeps this many of its first slots, so a storm ends with at most 32 shards.
pub const SLOTS_MIN: u16 = 512;
/// Limit on the entries by which a healthy follower may lag under load.
const LAG_MAX: u64 = 200;
/// Time within which all shards have another number of replicas. Other faults and repairs may delay that.
const CHANGE_MAX: Duration = Duration::from_secs(60);
/// Time after which leaving nodes are taken back, on any host. The cluster removes a node that has held nothing for 15 s.
const LEAVING_MAX: Duration = Duration::from_secs(8);
/// Time between two attempts.
const RETRY: Duration = Duration::from_millis(100);

/// Moves a replica away from a node, or to it if it has none of the shard. The duration of the fault, which is drawn
/// from the seed, selects the shard.
pub fn start_move(operator: &Client, node: u64, lasts: Duration, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
    request(operator, stop, move |map| {
        let shard = &map.shards[usize::try_from(lasts.as_millis()).expect("seconds") % map.shards.len()];
        let mut nodes = shard.plan.placed.clone();
        let target = map.nodes.iter().map(|node| node.id).find(|id| !nodes.contains(id))?;
        let source = nodes.iter().position(|id| *id == node).unwrap_or(0);
        nodes[source] = target;
        Some(ClusterOp::Move { shard: shard.id, nodes, dry_run: false })
    })
}

/// Splits the widest shard in the middle.
pub fn start_split(operator: &Client, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
    request(operator, stop, |map| {
        let shards = map.shards.iter().filter_map(|shard| Some((shard.id, shard.slots?)));
        let (shard, slots) = shards.max_by_key(|(_, slots)| slots.last - slots.first)?;
        let half = (slots.last - slots.first).div_ceil(2);
        (half >= SLOTS_MIN).then_some(ClusterOp::Split {
            shard,
            at: Some(slots.first + half),
            dry_run: false,
        })
    })
}

/// Gives all shards each of these numbers of replicas, one after the other.
pub fn start_replicas(operator: &Client, journal: &Arc<Journal>, counts: [usize; 2]) -> JoinHandle<()> {
    let (operator, journal) = (operator.clone(), Arc::clone(journal));
    spawn("operator", move || {
        for count in counts {
            change_replicas(&operator, &journal, vec![Assignment::new("replicas", count).op()], count);
        }
    })
}

/// Lets these nodes leave until the shards have one replica, and takes them back. Nothing asks for three replicas again.
pub fn start_leave(operator: &Client, journal: &Arc<Journal>, nodes: Vec<u64>) -> JoinHandle<()> {
    let (operator, journal) = (operator.clone(), Arc::clone(journal));
    spawn("operator", move || {
        let leave = |stay| nodes.iter().map(move |&node| ClusterOp::Leave { node, stay, dry_run: false });
        // Other faults may prevent this half. The nodes must be taken back in time all the same.
        let shrunk =
            await_replicas(&operator, leave(false).map(ClusterOp::confirmed).collect(), 1, LEAVING_MAX);
        journal.note(&format!("the nodes are taken back; one replica of each shard: {shrunk:?}"));
        change_replicas(&operator, &journal, leave(true).collect(), 3);
    })
}

fn change_replicas(operator: &Client, journal: &Journal, ops: Vec<ClusterOp>, count: usize) {
    let from = journal.now();
    match await_replicas(operator, ops, count, CHANGE_MAX) {
        Ok(()) => journal.note(&format!("each shard has {count} replicas")),
        Err(why) => {
            let what = format!("the shards do not have {count} replicas after {CHANGE_MAX:?}: {why}");
            journal.wrong_since(from, what);
        }
    }
}

/// Sends each request until it is accepted, and waits until all shards have `count` replicas.
fn await_replicas(
    operator: &Client,
    mut ops: Vec<ClusterOp>,
    count: usize,
    limit: Duration,
) -> Result<(), String> {
    within(limit, || {
        thread::sleep(RETRY);
        while let Some(op) = ops.last() {
            operator.cluster(op.clone()).map_err(|error| error.to_string())?;
            ops.pop();
        }
        let map = settled_map(operator)?;
        let mut shards = map.shards.iter().filter(|shard| shard.slots.is_some());
        let other = shards.find(|it| it.plan.placed.len() != count || it.replicas.len() != count);
        other.map_or(Ok(()), |shard| Err(format!("{shard:?}")))
    })
}

/// Repeats a request until it is accepted or the fault ends: other faults may cause refusals.
fn request(
    operator: &Client,
    stop: &Arc<AtomicBool>,
    choose: impl FnOnce(&ClusterMap) -> Option<ClusterOp> + Send + 'static,
) -> JoinHandle<()> {
    let (operator, stop) = (operator.clone(), Arc::clone(stop));
    spawn("operator", move || {
        let map = settled_map(&operator).unwrap_or_else(|_| operator.cluster_map());
        let Some(op) = choose(&map) else { return };
        while operator.cluster(op.clone()).is_err() && !stop.load(Ordering::Relaxed) {
            thread::sleep(RETRY);
        }
    })
}

/// Returns the cluster map if no move or split is pending.
pub fn settled_map(operator: &Client) -> Result<ClusterMap, String> {
    let account = operator.cluster(ClusterOp::Map { epoch: None }).map_err(|error| error.to_string())?;
    let map = account.map.ok_or("no map was returned")?;
    if let Some(pending) = account.moving.iter().chain(&account.waiting).next() {
        return Err(format!("a move has not ended: {pending:?}"));
    }
    match map.shards.iter().find(|shard| shard.plan.split.is_some()) {
        Some(shard) => Err(format!("the split of shard {} has not ended", shard.id)),
        None => Ok(map),
    }
}

/// Checks that every shard has a leader, and that its replicas are where the map places them and keep up.
pub fn check_replicas(cluster: &Cluster, map: &ClusterMap) -> Result<(), String> {
    if let Some(clone) = map.nodes.iter().find(|it| it.peer_addr != cluster.node(it.id).peer.to_string()) {
        return Err(format!("the map has another address for node {}: {}", clone.id, clone.peer_addr));
    }
    let leaders = cluster.leaders()?;
    let statuses = cluster.statuses();
    for shard in &map.shards {
        let replica = |node| statuses.get(&node).and_then(|status| status.shard(shard.id));
        let committed = replica(leaders[&shard.id]).map_or(0, |replica| replica.committed);
        for node in &shard.plan.placed {
            let applied = replica(*node).map_or(0, |replica| replica.applied);
            if applied + LAG_MAX < committed {
                return Err(format!(
                    "node {node} has applied {applied} of {committed} in shard {}",
                    shard.id
                ));
            }
        }
    }
    Ok(())
}
