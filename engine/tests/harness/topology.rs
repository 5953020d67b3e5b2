//! Reads and changes the cluster map, with the same calls as `ringkv admin`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use net::ClientError;
use net::map::{ClusterMap, ShardInfo};
use net::protocol::{ClusterAccount, ClusterOp, Refusal};

use super::Cluster;
use super::deadline::until;
use super::groups::Groups;
use super::library::with_client;

/// Time within which a shard has a leader.
const LED_MAX: Duration = Duration::from_secs(30);
/// Time within which a change is accepted, including elections.
const ACCEPTED_MAX: Duration = Duration::from_secs(20);

/// Access to the cluster map.
#[derive(Clone)]
pub struct Topology {
    groups: Groups,
}

impl Topology {
    /// Connects to the cluster at these addresses.
    pub fn at(endpoints: Vec<String>) -> Topology {
        Topology { groups: Groups::at(endpoints) }
    }

    /// Returns the groups of its shards.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Sends an operation once.
    pub fn ask(&self, op: ClusterOp) -> Result<ClusterAccount, ClientError> {
        self.groups.ask(async move |client| client.cluster(op).await)
    }

    /// Returns the current map and the progress of pending moves.
    pub fn account(&self) -> Result<ClusterAccount, String> {
        self.ask(ClusterOp::Map { epoch: None }).map_err(|error| error.to_string())
    }

    /// Returns the current map, as soon as the meta shard has a leader.
    pub fn map(&self) -> ClusterMap {
        until("the map to be returned", LED_MAX, || self.account()?.map.ok_or_else(|| "no map".to_owned()))
    }

    /// Returns the node that leads a shard, as soon as there is one.
    pub fn leader_of(&self, shard: u32) -> u64 {
        until("the shard to be led", LED_MAX, || self.groups.describe(shard)).node
    }

    /// Returns the map of an earlier epoch.
    pub fn map_at(&self, epoch: u64) -> Result<ClusterMap, String> {
        let account = self.ask(ClusterOp::Map { epoch: Some(epoch) }).map_err(|error| error.to_string())?;
        account.map.ok_or_else(|| format!("no map was returned for epoch {epoch}"))
    }

    /// Sends a change until it is accepted.
    ///
    /// # Panics
    /// If the change is refused.
    pub fn change(&self, op: &ClusterOp) -> ClusterAccount {
        until(&format!("{op:?} to be accepted"), ACCEPTED_MAX, || match self.ask(op.clone()) {
            Ok(account) => Ok(account),
            Err(ClientError::Refused(refusal @ (Refusal::Conflict { .. } | Refusal::Invalid { .. }))) => {
                panic!("{op:?}: {refusal}")
            }
            Err(error) => Err(error.to_string()),
        })
    }

    /// Moves a shard to exactly these nodes, and waits until its voters are there. Returns their Raft ids.
    pub fn place(&self, shard: u32, nodes: &BTreeSet<u64>, limit: Duration) -> BTreeMap<u64, u64> {
        self.change(&move_to(shard, nodes));
        self.groups.wait_for_voters(shard, nodes, limit)
    }

    /// Waits until the cluster consists of exactly these nodes and every shard is in its place, according to
    /// both the controller and the leaders of the shards. Calls `look` with each status on the way.
    pub fn wait_until_settled(
        &self,
        nodes: &BTreeSet<u64>,
        limit: Duration,
        mut look: impl FnMut(&ClusterAccount),
    ) -> ClusterMap {
        let map = until(&format!("the cluster to settle on {nodes:?}"), limit, || {
            let account = self.account()?;
            look(&account);
            let Some(map) = account.map else { return Err("no map was returned".to_owned()) };
            let members: BTreeSet<u64> = map.nodes.iter().map(|node| node.id).collect();
            if members == *nodes && account.moving.is_empty() && account.waiting.is_empty() {
                return Ok(map);
            }
            let (moving, waiting) = (account.moving, account.waiting);
            Err(format!("nodes {members:?}; moving {moving:?}; waiting {waiting:?}; {:?}", account.silent_ms))
        });
        for shard in &map.shards {
            self.groups.wait_for_voters(shard.id, &holders(shard), limit);
        }
        assert_slots_have_one_owner(&map);
        map
    }

    /// Counts the replicas that the controller has placed on new nodes between two epochs: all moves,
    /// including detours.
    pub fn placements(&self, from: u64, to: u64) -> usize {
        let mut before: BTreeMap<u32, BTreeSet<u64>> = placed(&self.map_at_last(from));
        let mut count = 0;
        for epoch in from + 1..=to {
            let now = placed(&self.map_at_last(epoch));
            for (shard, nodes) in &now {
                // A child shard starts on the nodes of its parent.
                count += before.get(shard).map_or(0, |old| nodes.difference(old).count());
            }
            before = now;
        }
        count
    }

    fn map_at_last(&self, epoch: u64) -> ClusterMap {
        until("the leader of the meta shard to return an old map", ACCEPTED_MAX, || self.map_at(epoch))
    }
}

fn placed(map: &ClusterMap) -> BTreeMap<u32, BTreeSet<u64>> {
    map.shards.iter().map(|shard| (shard.id, holders(shard))).collect()
}

/// Returns the nodes on which a shard is placed.
fn holders(shard: &ShardInfo) -> BTreeSet<u64> {
    shard.plan.placed.iter().copied().collect()
}

/// Returns the operation that moves a shard to these nodes, even if they are fewer than before.
pub fn move_to(shard: u32, nodes: &BTreeSet<u64>) -> ClusterOp {
    ClusterOp::Move { shard, nodes: nodes.iter().copied().collect(), dry_run: false }.confirmed()
}

/// Checks that every slot belongs to exactly one shard, and that no shard has two replicas on a node.
pub fn assert_slots_have_one_owner(map: &ClusterMap) {
    for shard in &map.shards {
        let placed = &shard.plan.placed;
        assert_eq!(holders(shard).len(), placed.len(), "shard {} is placed on {placed:?}", shard.id);
    }
    let routing = map.clone().into_routing().expect("the map makes sense");
    for slot in 0..net::slot::SLOT_COUNT {
        assert!(routing.shard_of_slot(slot).is_some(), "slot {slot} has no shard at epoch {}", map.epoch);
    }
}

/// Splits the shard that contains a slot, and waits for the end.
pub fn cut_at(cluster: &Cluster, slot: u16) {
    let endpoints = cluster.endpoints();
    let owner = |map: &ClusterMap| {
        let has = |it: &&ShardInfo| it.slots.is_some_and(|slots| slots.contains(slot));
        map.shards.iter().find(has).expect("every slot belongs to a shard").id
    };
    let shard = owner(&with_client(endpoints.clone(), async |client| client.cluster_map()));
    until("the cut to be begun", Duration::from_secs(30), || {
        with_client(endpoints.clone(), async move |client| {
            let asked = client.cluster(ClusterOp::Split { shard, at: None, dry_run: false }).await;
            asked.map(drop).map_err(|error| error.to_string())
        })
    });
    until("the slot to belong to the new shard", Duration::from_secs(30), || {
        let map = with_client(endpoints.clone(), async |client| client.cluster_map());
        if owner(&map) == shard { Err(format!("shard {shard} has it")) } else { Ok(()) }
    });
}
