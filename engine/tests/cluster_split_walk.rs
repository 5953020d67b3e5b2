//! Splits a shard and kills nodes with `kill -9` at each step: the shard's leader, the leader of the meta
//! shard (which decides), a follower of both, or all nodes at once. The split is still completed: the
//! map contains parent and child, both have a replica on every node and serve, and nothing is lost. If only
//! one node dies, no client waits longer than an election takes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::map::{ClusterMap, ShardInfo, SlotRange};
use net::protocol::ClusterOp;
use net::slot::slot_of;

use crate::harness::{
    Cluster, Load, LoadConfig, Settings, Topology, assert_slots_have_one_owner, time_limit, until,
    with_client,
};

/// Time within which a split is complete, including the restart of a node.
const SOON: Duration = Duration::from_secs(30);
/// Documented limit: a shard whose leader died accepts writes again within this time.
const OUTAGE_MAX: Duration = Duration::from_secs(2);
/// Time between two checks of a split's progress.
const LOOK: Duration = Duration::from_micros(200);

/// Steps of a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// The map contains the planned split.
    Wanted,
    /// The shard's leader has proposed the split.
    Proposed,
    /// A node has started to create the directory of the child's replica.
    Drafted,
    /// A node has created the directory under its final name.
    Founded,
    /// A node has applied the split.
    Cut,
    /// The child has a leader.
    Led,
    /// The map contains parent and child.
    Listed,
    /// A node has deleted the other shard's keys from parent or child.
    Trimmed,
}

const STEPS: [Step; 8] = [
    Step::Wanted,
    Step::Proposed,
    Step::Drafted,
    Step::Founded,
    Step::Cut,
    Step::Led,
    Step::Listed,
    Step::Trimmed,
];

/// The nodes to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Leader,
    Controller,
    Follower,
    All,
}

/// One split of a shard, and the lengths of all nodes' logs at its start.
struct Division {
    shard: u32,
    into: u32,
    logs: BTreeMap<u64, u64>,
}

impl Division {
    /// Requests the split until it is accepted.
    fn begin(cluster: &Cluster, topology: &Topology, shard: u32) -> Division {
        let logs = cluster.nodes().iter().map(|node| (node.id, node.log_bytes())).collect();
        let into = u32::try_from(topology.map().shards.len()).expect("few shards");
        until("the cut to be begun", SOON, || {
            let map = topology.map();
            let is_begun = map.shard(shard).is_some_and(|info| info.plan.split.is_some());
            if is_begun || map.shard(into).is_some() {
                return Ok(());
            }
            let asked = topology.ask(ClusterOp::Split { shard, at: None, dry_run: false });
            asked.map(drop).map_err(|error| error.to_string())
        });
        Division { shard, into, logs }
    }

    /// Returns the last step reached, according to logs, directories and the map.
    fn step(&self, cluster: &Cluster, topology: &Topology) -> Step {
        let mut step = Step::Wanted;
        let mut is_trimmed = false;
        for node in cluster.nodes() {
            for core in 0..2 {
                let folder = node.data_dir().join(format!("core-{core}"));
                if folder.join(format!("draft-shard-{}", self.into)).exists() {
                    step = step.max(Step::Drafted);
                }
                if folder.join(format!("shard-{}", self.into)).exists() {
                    step = step.max(Step::Founded);
                }
            }
            for line in node.log_from(self.logs[&node.id]).lines() {
                let (of_lower, of_upper) = (is_about(line, self.shard), is_about(line, self.into));
                is_trimmed |=
                    line.contains("deleted the keys that moved to the new shard") && (of_lower || of_upper);
                let reached = match () {
                    () if of_upper && line.contains("role=Leader") => Step::Led,
                    () if of_lower && line.contains("split the shard") => Step::Cut,
                    () if of_lower && line.contains("splitting the shard") => Step::Proposed,
                    () => continue,
                };
                step = step.max(reached);
            }
        }
        if step == Step::Led && is_trimmed {
            return Step::Trimmed;
        }
        if step == Step::Led && topology.map().shard(self.into).is_some() {
            return Step::Listed;
        }
        step
    }

    /// Waits, without pausing, until the split has reached a step. Returns the step reached by then.
    fn wait_for(&self, cluster: &Cluster, topology: &Topology, step: Step) -> Step {
        let deadline = Instant::now() + SOON;
        loop {
            let reached = self.step(cluster, topology);
            if reached >= step {
                return reached;
            }
            assert!(Instant::now() < deadline, "{step:?} was not reached, {reached:?} was");
            std::thread::sleep(LOOK);
        }
    }

    /// Waits until the map contains parent and child, and returns their slots.
    fn wait_for_halves(&self, topology: &Topology) -> [SlotRange; 2] {
        until("the map to have both halves", SOON, || {
            let account = topology.account()?;
            let map = account.map.ok_or_else(|| "no map".to_owned())?;
            let slots = |shard| map.shard(shard).and_then(|info: &ShardInfo| info.slots);
            let (lower, upper) = (slots(self.shard), slots(self.into));
            let (Some(lower), Some(upper)) = (lower, upper) else {
                return Err(format!("{lower:?} {upper:?}"));
            };
            assert_eq!(lower.last + 1, upper.first, "nothing between the halves, and nothing in both");
            assert_slots_have_one_owner(&map);
            Ok([lower, upper])
        })
    }
}

fn is_about(line: &str, shard: u32) -> bool {
    let mut words = line.split(' ');
    words.any(|word| word.strip_prefix("shard=").is_some_and(|id| id == shard.to_string()))
}

/// Returns the shard with the most slots.
fn widest(map: &ClusterMap) -> u32 {
    let width = |shard: &&ShardInfo| shard.slots.map_or(0, |slots| slots.last - slots.first);
    map.shards.iter().max_by_key(width).expect("there are shards").id
}

/// Returns the nodes that a victim stands for.
fn nodes_of(topology: &Topology, victim: Victim, shard: u32) -> Vec<u64> {
    let leads = [shard, 0].map(|shard| topology.leader_of(shard));
    match victim {
        Victim::Leader => vec![leads[0]],
        Victim::Controller => vec![leads[1]],
        Victim::Follower => (1..=3).filter(|node| !leads.contains(node)).take(1).collect(),
        Victim::All => vec![1, 2, 3],
    }
}

/// Writes and reads a key in the given slots.
fn serves(cluster: &Cluster, slots: SlotRange) {
    let mut keys = (0..).map(|number| format!("served-{number}"));
    let key = keys.find(|key| slots.contains(slot_of(key.as_bytes()))).expect("every slot has keys");
    let read = with_client(cluster.endpoints(), async move |client| {
        client.put(key.clone(), "by both").await.expect("a write");
        client.get(key).await.expect("a read").map(|value| value.data)
    });
    assert_eq!(read, Some(Bytes::from("by both")));
}

/// Splits a shard, kills and restarts the victim at the given step, and waits for the end. Returns the step
/// at which the victim died.
fn interrupt(cluster: &mut Cluster, load: &Load, victim: Victim, step: Step) -> Step {
    let topology = Topology::at(cluster.endpoints());
    let shard = widest(&topology.map());
    let die = nodes_of(&topology, victim, shard);
    let begun = load.now();
    let division = Division::begin(cluster, &topology, shard);
    let reached = division.wait_for(cluster, &topology, step);
    for node in &die {
        cluster.node_mut(*node).kill();
    }
    let killed = load.now();
    if die.len() == 1 {
        load.wait_until_writes_flow(killed, SOON);
    }
    for node in &die {
        cluster.node_mut(*node).start();
    }
    // A start with many replicas may take longer than a client tries to connect.
    for node in cluster.nodes() {
        until("a node to answer", SOON, || node.status().map_err(|error| error.to_string()));
    }
    let halves = division.wait_for_halves(&topology);
    halves.into_iter().for_each(|slots| serves(cluster, slots));
    for half in [division.shard, division.into] {
        topology.groups().wait_for_voters(half, &(1..=3).collect(), SOON);
    }
    // Wait for the children too: until each has all its replicas, the next victim could cost its majority.
    cluster.settings.shards = division.into;
    cluster.wait_until_all_caught_up(SOON);
    let outage = load.worst_outage(begun, load.now());
    println!(
        "{victim:?}, nodes {die:?}, died at {reached:?} (meant: {step:?}) of {shard} into {}; longest outage {outage:?}",
        division.into
    );
    assert!(
        die.len() > 1 || outage.longest <= time_limit(OUTAGE_MAX),
        "a shard took no writes for {outage:?}"
    );
    reached
}

/// Kills the victim at every step of a separate split.
fn interrupt_at_every_step(victim: Victim) {
    // Parent and child are on different cores. With the short timeout, they delete each other's keys early.
    let settings = Settings { shards: 2, cores: 2, request_timeout_ms: 1_000, ..Settings::default() };
    let mut cluster = Cluster::start(settings);
    let load = Load::start(cluster.endpoints(), LoadConfig { workers: 4, ..LoadConfig::default() });
    load.wait_for_operations(500, SOON);
    let mut caught = BTreeMap::<Step, u32>::new();
    for step in STEPS {
        *caught.entry(interrupt(&mut cluster, &load, victim, step)).or_default() += 1;
    }
    println!("{victim:?} died at {caught:?}");
    load.wait_until_writes_flow(load.now(), SOON);
    let result = load.finish_without(Load::unexpected_errors);
    println!("{} operations, {} single writes", result.history.count(|_| true), result.written.len());
    result.check(cluster.endpoints());
}

#[test]
fn the_shards_leader_dies_at_every_step_of_a_split() {
    interrupt_at_every_step(Victim::Leader);
}

#[test]
fn the_controller_dies_at_every_step_of_a_split() {
    interrupt_at_every_step(Victim::Controller);
}

#[test]
fn a_follower_dies_at_every_step_of_a_split() {
    interrupt_at_every_step(Victim::Follower);
}

#[test]
fn all_nodes_die_at_every_step_of_a_split() {
    interrupt_at_every_step(Victim::All);
}
