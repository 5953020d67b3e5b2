//! Tests of exchanging the cluster map between first cores, over a network that loses, repeats and reorders
//! messages.

use net::map::{ClusterMap, NodeInfo, encode_map};
use net::peer::{GroupBody, GroupMessage, ShardReport};
use proptest::prelude::*;
use raft::Nanos;
use wal::{Recovered, Wal, WalConfig};

use super::cluster::{Settings, TICK, core_config};
use crate::cluster::level::Level;
use crate::cluster::topology::samples::{founding, node, whats};
use crate::cluster::topology::{Change, ChangeKind, Place, Topology, decided};
use crate::core::local::local;
use crate::core::{Core, CoreConfig, Effect, Event, MapNews};

/// A message between two nodes.
struct Flying {
    from: u64,
    to: u64,
    message: GroupMessage,
}

/// Three nodes; the first one has the map from the log of the meta shard.
struct World {
    topology: Topology,
    cores: Vec<Core>,
    /// The map as each core's driver knows it.
    copies: Vec<ClusterMap>,
    flying: Vec<Flying>,
    now: Nanos,
    /// The epoch of a wrong map with which the third node was started.
    wrong: u64,
}

/// Creates a core that knows the first node as the only member of the meta shard.
fn core(id: u64, map: ClusterMap) -> Core {
    let config = CoreConfig { cores: 2, level: Level(8), ..core_config(id, &Settings::default()) };
    let wal = Wal::new(WalConfig::new(id, 0), Recovered::empty(id));
    let mut core = Core::new(config, map, wal, Vec::new(), id).unwrap();
    let report = ShardReport { term: 1, index: 1, leader: 1, voters: vec![1], ..ShardReport::default() };
    core.handle(Event::Reports(vec![report]));
    core
}

impl World {
    /// Creates nodes of which the third has another map in its configuration than that with which the cluster
    /// was founded.
    fn new() -> World {
        let found = Change { epoch: 1, what: ChangeKind::Found(Box::new(founding())) };
        let mut own = founding();
        own.nodes[0].zone = Some("elsewhere".to_owned());
        let maps = vec![founding(), founding(), own];
        let mut world = World {
            topology: Topology::found(&found).unwrap(),
            cores: (1..).zip(&maps).map(|(id, map)| core(id, map.clone())).collect(),
            copies: maps,
            flying: Vec::new(),
            now: Nanos::ZERO,
            // The epoch of the map from the configuration.
            wrong: 1,
        };
        world.pass(TICK);
        world
    }

    /// Creates nodes that all have a map from the log, not from the configuration.
    fn begun() -> World {
        let mut world = World::new();
        world.place(&[1, 2]);
        world.heal();
        world
    }

    /// Applies a change to the log's map, and passes it to the first node.
    fn change(&mut self, what: ChangeKind) {
        // None of the three nodes is removed: it would get no messages any more.
        if matches!(what, ChangeKind::RemoveNode { node } if node <= 3) {
            return;
        }
        let change = Change { epoch: self.topology.map().epoch + 1, what };
        if self.topology.apply(&change).is_ok() {
            let core = &mut self.cores[0];
            core.cluster.follow_log(self.topology.map(), &[change], &mut local!(core));
            self.settle(0);
        }
    }

    fn settle(&mut self, at: usize) {
        let from = u64::try_from(at).unwrap() + 1;
        for effect in self.cores[at].settle().collect::<Vec<Effect>>() {
            match effect {
                Effect::Send { node, core: 0, messages } => {
                    let flying = messages.into_iter().map(|message| Flying { from, to: node, message });
                    self.flying.extend(flying.filter(|it| it.to <= 3));
                }
                Effect::MapChanged(MapNews::Whole(map)) => self.copies[at] = (*map).clone(),
                Effect::MapChanged(MapNews::Changes(changes)) => {
                    changes.iter().for_each(|change| change.apply(&mut self.copies[at]).unwrap());
                }
                _ => {}
            }
        }
        let known = decided(self.cores[at].known_map());
        assert_eq!(decided(&self.copies[at]), known, "the driver gets every change");
        if at != 2 || known.epoch != self.wrong {
            assert_eq!(known, decided(&self.topology.at(known.epoch).unwrap()), "node {from}");
        }
    }

    fn pass(&mut self, time: Nanos) {
        self.now = self.now.saturating_add(time);
        for at in 0..self.cores.len() {
            self.cores[at].handle(Event::Tick { now: self.now, wall_ms: 1 });
            self.settle(at);
        }
    }

    fn deliver(&mut self, flying: Flying) {
        let at = usize::try_from(flying.to).unwrap() - 1;
        self.cores[at].handle(Event::Peer { node: flying.from, core: 0, messages: vec![flying.message] });
        self.settle(at);
    }

    /// Restarts a node with the map that its disk has.
    fn restart(&mut self, at: usize, map: ClusterMap) {
        self.cores[at] = core(u64::try_from(at).unwrap() + 1, map.clone());
        self.copies[at] = map;
        self.cores[at].handle(Event::Tick { now: self.now, wall_ms: 1 });
        if at == 0 {
            let core = &mut self.cores[0];
            core.cluster.follow_log(self.topology.map(), &[], &mut local!(core));
        }
        self.settle(at);
        for other in (0..3).filter(|other| *other != at) {
            let node = u64::try_from(at).unwrap() + 1;
            self.cores[other].handle(Event::PeerLinked {
                node,
                store: super::cluster::store_of(node),
                vote_hold: Nanos(u64::MAX),
                level: Level(8),
            });
            self.settle(other);
        }
    }

    /// Delivers all messages until none is left; then all nodes must have the map of the log.
    fn heal(&mut self) {
        for _ in 0..1000 {
            if self.flying.is_empty() {
                self.pass(TICK);
                let newest = self.topology.map().epoch;
                if self.flying.is_empty() && self.cores.iter().all(|core| core.cluster.map.epoch == newest) {
                    return;
                }
            }
            for flying in std::mem::take(&mut self.flying) {
                self.deliver(flying);
            }
        }
        let epochs: Vec<u64> = self.cores.iter().map(|core| core.cluster.map.epoch).collect();
        panic!("the nodes stay at epochs {epochs:?}, the log is at {}", self.topology.map().epoch);
    }

    fn received(&self, at: usize) -> (u64, u64, u64) {
        let counters = &self.cores[at].counters;
        (counters.maps_received, counters.map_changes_received, counters.map_changes_refused)
    }

    fn place(&mut self, nodes: &[u64]) {
        self.change(ChangeKind::Place(vec![Place { shard: 1, nodes: nodes.to_vec(), pinned: false }]));
    }
}

/// The next event.
#[derive(Clone, Debug)]
enum Step {
    Change(ChangeKind),
    Deliver(prop::sample::Index),
    Repeat(prop::sample::Index),
    Lose(prop::sample::Index),
    Pass,
    Restart(usize, prop::sample::Index),
}

fn steps() -> impl Strategy<Value = Step> {
    let any = any::<prop::sample::Index>;
    prop_oneof![
        6 => whats().prop_map(Step::Change),
        12 => any().prop_map(Step::Deliver),
        2 => any().prop_map(Step::Repeat),
        3 => any().prop_map(Step::Lose),
        3 => Just(Step::Pass),
        1 => (0..3usize, any()).prop_map(|(at, epoch)| Step::Restart(at, epoch)),
    ]
}

proptest! {
    #[test]
    fn every_node_gets_the_map_of_the_log_in_spite_of_lost_messages(
        steps in prop::collection::vec(steps(), 1..120),
    ) {
        let mut world = World::new();
        for step in steps {
            let flying = world.flying.len();
            match step {
                Step::Change(what) => world.change(what),
                Step::Deliver(index) if flying > 0 => {
                    let flying = world.flying.remove(index.index(flying));
                    world.deliver(flying);
                }
                Step::Repeat(index) if flying > 0 => {
                    let Flying { from, to, message } = &world.flying[index.index(flying)];
                    let again = Flying { from: *from, to: *to, message: message.clone() };
                    world.deliver(again);
                }
                Step::Lose(index) if flying > 0 => drop(world.flying.remove(index.index(flying))),
                Step::Pass => world.pass(TICK),
                Step::Restart(at, epoch) => {
                    let known = world.cores[at].cluster.map.epoch;
                    let epoch = 1 + u64::try_from(epoch.index(usize::try_from(known).unwrap())).unwrap();
                    let map = world.topology.at(epoch).unwrap();
                    world.restart(at, map);
                }
                _ => {}
            }
        }
        world.pass(Nanos::from_millis(11_000));
        world.heal();
    }
}

#[test]
fn a_node_that_lags_gets_changes_and_a_node_with_another_map_the_whole_map() {
    let mut world = World::begun();
    assert_eq!((world.received(1), world.received(2)), ((1, 0, 0), (1, 0, 0)), "configurations may differ");
    for turn in 0..6 {
        world.place(if turn % 2 == 0 { &[2, 3] } else { &[3, 1] });
    }
    world.heal();
    assert_eq!((world.received(1), world.received(2)), ((1, 6, 0), (1, 6, 0)));
    // The changes are larger than the whole map, which has three nodes and three shards.
    for turn in 0..50 {
        world.place(if turn % 2 == 0 { &[2, 3] } else { &[3, 1] });
        world.flying.clear();
    }
    world.pass(Nanos::from_millis(11_000));
    world.heal();
    assert_eq!((world.received(1), world.received(2)), ((2, 6, 0), (2, 6, 0)));
    // The map is not the one of its epoch, for whatever reason.
    let mut wrong = (**world.topology.map()).clone();
    wrong.nodes[0].zone = Some("elsewhere".to_owned());
    world.wrong = wrong.epoch;
    world.restart(2, wrong);
    world.heal();
    world.place(&[2, 3]);
    world.heal();
    assert_eq!((world.received(1), world.received(2)), ((2, 7, 0), (1, 0, 1)));
}

#[test]
fn changes_that_cannot_be_decoded_or_do_not_apply_are_refused() {
    for corrupt in [
        |sent: &mut net::peer::MapChange| sent.digest ^= 1,
        |sent: &mut net::peer::MapChange| sent.change = sent.change.slice(..sent.change.len() - 1),
        |sent: &mut net::peer::MapChange| {
            let Change { epoch, .. } = Change::decode(&sent.change).unwrap();
            sent.change = Change { epoch, what: ChangeKind::RemoveNode { node: 77 } }.encode();
        },
    ] {
        let mut world = World::begun();
        let before = world.topology.map().epoch;
        world.place(&[3, 2]);
        let changes = loop {
            let flying = world.flying.remove(0);
            match flying.message.body {
                GroupBody::MapChanges(changes) if flying.to == 2 => break changes,
                _ => world.deliver(flying),
            }
        };
        let mut changes = changes;
        corrupt(&mut changes[0]);
        let message = GroupMessage {
            group: 0,
            from: 1,
            to: 2,
            term: 0,
            body: GroupBody::MapChanges(changes),
            time_ms: None,
        };
        world.deliver(Flying { from: 1, to: 2, message });
        assert_eq!(world.cores[1].cluster.map.epoch, before);
        world.heal();
        assert_eq!(world.received(1), (2, 0, 1));
    }
}

#[test]
fn a_node_that_does_not_ask_for_changes_gets_the_whole_map() {
    let mut world = World::begun();
    world.place(&[3, 2]);
    for takes_changes in [false, true] {
        world.flying.clear();
        let body = GroupBody::MapEpoch { epoch: 2, takes_changes };
        world.deliver(Flying {
            from: 2,
            to: 1,
            message: GroupMessage { group: 0, from: 2, to: 1, term: 0, body, time_ms: None },
        });
        let [Flying { to: 2, message, .. }] = &world.flying[..] else { panic!("one answer") };
        assert_eq!(matches!(message.body, GroupBody::MapChanges(_)), takes_changes);
        assert_eq!(matches!(message.body, GroupBody::Map { .. }), !takes_changes);
    }
}

#[test]
fn members_come_from_reports_and_not_from_the_map() {
    let mut world = World::begun();
    let report = |voters: &[u64]| {
        let report = ShardReport {
            shard: 1,
            term: 1,
            index: 1,
            leader: voters[0],
            voters: voters.to_vec(),
            ..ShardReport::default()
        };
        Event::Reports(vec![report])
    };
    let members = |world: &World| -> Vec<u64> {
        world.cores[1].map().shards[1].replicas.iter().map(|replica| replica.node).collect()
    };
    // The node is in a report before it is in the map.
    world.cores[1].handle(report(&[4, 1, 3]));
    assert_eq!(members(&world), [1, 3]);
    world.change(ChangeKind::PutNode(NodeInfo { zone: None, ..node(4) }));
    world.heal();
    assert_eq!((members(&world), world.cores[1].leader_of(1)), (vec![1, 3, 4], Some(4)));
    world.change(ChangeKind::RemoveNode { node: 4 });
    world.heal();
    assert_eq!(members(&world), [1, 3], "no client is sent to a removed node");
    assert_eq!(world.received(1), (1, 2, 0));
    let routed = world.cores[1].map().into_routing();
    assert!(routed.is_ok(), "{routed:?}");
}

#[test]
fn first_core_passes_repeated_reports_on_but_no_older_ones() {
    let mut first = core(2, founding());
    // An absurd term in the first report does not hide the real ones.
    for (term, is_passed_on) in [(1 << 40, true), (2, true), (2, true), (1, false)] {
        first.settle().for_each(drop);
        let report = ShardReport { term, index: 1, leader: 1, voters: vec![1], ..ShardReport::default() };
        first.handle(Event::Reports(vec![report]));
        assert_eq!(first.settle().any(|effect| matches!(effect, Effect::Report(_))), is_passed_on, "{term}");
    }
}

#[test]
fn a_whole_map_from_one_node_needs_confirmation() {
    let mut world = World::begun();
    // Node 2 knows from reports that three nodes have a replica of the meta shard.
    let report =
        ShardReport { term: 2, index: 1, leader: 1, voters: vec![1, 2, 3], ..ShardReport::default() };
    world.cores[1].handle(Event::Reports(vec![report]));
    let before = world.cores[1].cluster.map.epoch;
    let later = ClusterMap { epoch: 1 << 30, ..(**world.topology.map()).clone() };
    let say = |world: &mut World, from, body| {
        let message = GroupMessage { group: 0, from, to: 2, term: 0, body, time_ms: None };
        world.cores[1].handle(Event::Peer { node: from, core: 0, messages: vec![message] });
        world.cores[1].settle().for_each(drop);
    };
    let map = || GroupBody::Map { map: encode_map(&later) };
    say(&mut world, 3, GroupBody::MapEpoch { epoch: 1 << 30, takes_changes: true });
    say(&mut world, 3, map());
    assert_eq!(world.cores[1].cluster.map.epoch, before);
    // An invalid map is refused, whichever node confirms it.
    say(&mut world, 1, GroupBody::MapEpoch { epoch: 1 << 30, takes_changes: true });
    let truncated = ClusterMap { nodes: Vec::new(), ..later.clone() };
    say(&mut world, 3, GroupBody::Map { map: encode_map(&truncated) });
    assert_eq!(
        (world.cores[1].cluster.map.epoch, world.cores[1].counters.peer_messages_refused),
        (before, 1)
    );
    say(&mut world, 3, map());
    assert_eq!(world.cores[1].cluster.map.epoch, 1 << 30, "two nodes have it");
}
