//! Moves a shard between nodes and kills a node with `kill -9` at each step: the leader of the meta shard,
//! which decides; the source node; or the target node. The move is still completed, every slot has
//! exactly one owner, and no client waits longer than an election takes.
//!
//! In the default run, the three victims share the steps among them. In the soak, each dies at every step.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use net::protocol::ClusterOp;

use crate::harness;
use crate::harness::{
    Cluster, Load, LoadConfig, Settings, Topology, assert_slots_have_one_owner, extent, time_limit, until,
    with_client,
};

/// The shard that moves.
const SHARD: u32 = 1;
/// Time within which one move is complete, including the restart of a node.
const MOVED_MAX: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(30);
/// Documented limit: a shard whose leader died accepts writes again within this time.
const OUTAGE_MAX: Duration = Duration::from_secs(2);
/// Number of 16 KiB values in the shard, so that its snapshot takes some time.
const VALUES: u32 = 128;

/// Steps of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// The map contains the new placement.
    Placed,
    /// The group has added the new replica as a learner.
    Learns,
    /// A snapshot is being sent to the learner.
    Snapshot,
    /// The learner has installed the snapshot.
    Installed,
    /// The joint configuration is active.
    Joint,
    /// The new configuration is active.
    Over,
    /// The old replica was deleted.
    Removed,
}

const STEPS: [Step; 7] =
    [Step::Placed, Step::Learns, Step::Snapshot, Step::Installed, Step::Joint, Step::Over, Step::Removed];

/// The node to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Controller,
    Source,
    Target,
}

/// One move of the shard, and the lengths of all nodes' logs at its start.
struct Move {
    source: u64,
    target: u64,
    nodes: Vec<u64>,
    logs: BTreeMap<u64, usize>,
}

impl Move {
    /// Plans a move from `source` to the node without a replica of the shard.
    fn plan(cluster: &Cluster, placed: &[u64], source: u64) -> Move {
        let target = (1..=4).find(|node| !placed.contains(node)).expect("three of four nodes hold it");
        let nodes = placed.iter().map(|node| if *node == source { target } else { *node }).collect();
        let logs = cluster.nodes().iter().map(|node| (node.id, node.log().len())).collect();
        Move { source, target, nodes, logs }
    }

    /// Returns a node's log lines about the shard since the move started.
    fn said(&self, cluster: &Cluster, node: u64) -> Vec<String> {
        let log = cluster.node(node).log();
        let lines = log.get(self.logs[&node]..).unwrap_or_default().lines();
        let of_shard = format!(" shard={SHARD} ");
        lines.filter(|line| line.contains(&of_shard)).map(str::to_owned).collect()
    }

    /// Returns the last step reached, according to the logs of all nodes.
    fn step(&self, cluster: &Cluster) -> Step {
        let mut step = Step::Placed;
        for node in 1..=4 {
            for line in self.said(cluster, node) {
                let reached = match () {
                    () if line.contains("removing this node's replica") && node == self.source => {
                        Step::Removed
                    }
                    () if line.contains("installed a snapshot") && node == self.target => Step::Installed,
                    () if line.contains("sending a snapshot") => Step::Snapshot,
                    () if !line.contains("the membership of the shard changed") => continue,
                    () if !line.contains("voters_outgoing: []") => Step::Joint,
                    () if !line.contains("learners: []") => Step::Learns,
                    () => Step::Over,
                };
                step = step.max(reached);
            }
        }
        step
    }

    /// Waits, without pausing, until the move has reached a step. Returns the step reached by then.
    fn wait_for(&self, cluster: &Cluster, step: Step) -> Step {
        let deadline = Instant::now() + MOVED_MAX;
        loop {
            let reached = self.step(cluster);
            if reached >= step {
                return reached;
            }
            assert!(Instant::now() < deadline, "{step:?} was not reached, {reached:?} was");
        }
    }
}

fn fill(cluster: &Cluster) {
    let map = cluster.map();
    with_client(cluster.endpoints(), async move |client| {
        for number in 0..VALUES {
            let key = harness::key_in(&map, SHARD, &format!("filling-{number}-"));
            client.put(key, vec![b'x'; 16 << 10]).await.expect("the cluster takes writes");
        }
    });
}

/// Compacts the shard's log, so that a new replica cannot get all entries from it.
fn compact(topology: &Topology) {
    let before = topology.groups().describe(SHARD).map_or(0, |shard| shard.first_index);
    topology.groups().compact_beyond(SHARD, before, SOON);
}

/// Starts a move, kills and restarts the victim at the given step, and waits for the end. Returns the step at
/// which the victim died, and the longest time for which a shard accepted no write.
fn interrupt(
    cluster: &mut Cluster,
    load: &Load,
    victim: Victim,
    step: Step,
    source_leads: bool,
) -> (Step, Duration) {
    let topology = Topology::at(cluster.endpoints());
    // The last victim may still be starting, and a move to a node without contact is refused.
    until("the controller to hear all nodes", SOON, || {
        let silent = topology.account()?.silent_ms;
        if silent.is_empty() { Ok(()) } else { Err(format!("{silent:?}")) }
    });
    let nodes = topology.map().shard(SHARD).expect("a user shard").plan.placed.clone();
    let leader = topology.leader_of(SHARD);
    let source =
        if source_leads { leader } else { *nodes.iter().find(|node| **node != leader).expect("three") };
    compact(&topology);
    let moved = Move::plan(cluster, &nodes, source);
    topology.change(&ClusterOp::Move { shard: SHARD, nodes: moved.nodes.clone(), dry_run: false });
    let reached = moved.wait_for(cluster, step);
    let dies = match victim {
        Victim::Controller => topology.leader_of(0),
        Victim::Source => moved.source,
        Victim::Target => moved.target,
    };
    let killed = load.now();
    cluster.node_mut(dies).kill();
    load.wait_until_writes_flow(killed, SOON);
    cluster.node_mut(dies).start();
    let map = topology.wait_until_settled(&(1..=4).collect(), MOVED_MAX, |account| {
        account.map.as_ref().into_iter().for_each(assert_slots_have_one_owner);
    });
    // The order may have changed: the first node is the preferred leader.
    let set = |nodes: &[u64]| nodes.iter().copied().collect::<BTreeSet<u64>>();
    let ended = &map.shard(SHARD).expect("a user shard").plan.placed;
    assert_eq!(set(ended), set(&moved.nodes), "it is where it was to be");
    let outage = load.worst_outage(killed, load.now());
    until("the data of the shard to be deleted on the source node", SOON, || {
        let status = cluster.node(source).status().map_err(|error| error.to_string())?;
        status.shard(SHARD).map_or(Ok(()), |replica| Err(format!("{replica:?}")))
    });
    println!(
        "{victim:?}, node {dies}, died at {reached:?} (meant: {step:?}) of {nodes:?} -> {:?}, source {source} {}; longest \
         outage {outage:?}",
        moved.nodes,
        if source_leads { "led" } else { "followed" }
    );
    (reached, outage.longest)
}

/// Kills the victim at each of the steps, in separate moves. In every other move, the shard's leader is the source.
fn interrupt_at(victim: Victim, steps: &[Step]) {
    let settings = Settings {
        nodes: 4,
        replicas: 3,
        shards: 3,
        // With this limit, a snapshot of the shard takes about half a second.
        snapshot: "keep = 1\nsend_bytes_per_s = 4000000",
        ..Settings::default()
    };
    let mut cluster = Cluster::start(settings);
    fill(&cluster);
    let load = Load::start(cluster.endpoints(), LoadConfig { workers: 4, ..LoadConfig::default() });
    load.wait_until_writes_flow(load.now(), SOON);
    let mut caught = BTreeMap::<Step, u32>::new();
    let mut worst = Duration::ZERO;
    for (number, step) in extent(steps, &STEPS).iter().copied().enumerate() {
        let source_leads = number % 2 == usize::from(victim == Victim::Source);
        let (reached, outage) = interrupt(&mut cluster, &load, victim, step, source_leads);
        *caught.entry(reached).or_default() += 1;
        worst = worst.max(outage);
    }
    println!("{victim:?} died at {caught:?}; worst outage {worst:?}");
    load.finish_without(Load::unexpected_errors).check(cluster.endpoints());
    assert!(worst <= time_limit(OUTAGE_MAX), "a shard took no writes for {worst:?}");
}

#[test]
fn the_controller_dies_during_a_move() {
    interrupt_at(Victim::Controller, &[Step::Placed, Step::Learns, Step::Over]);
}

#[test]
fn the_source_dies_during_a_move() {
    interrupt_at(Victim::Source, &[Step::Removed, Step::Snapshot, Step::Joint]);
}

#[test]
fn the_target_dies_during_a_move() {
    interrupt_at(Victim::Target, &[Step::Snapshot, Step::Installed, Step::Joint]);
}
