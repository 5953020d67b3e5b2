//! Tests of the routes of node 1, whose probes end at once.

use serde_json::json;

use super::*;

struct Node {
    routes: Routes,
    others: Vec<u64>,
    /// The broken links, each with its lower node first.
    cuts: Vec<(u64, u64)>,
    probes: usize,
    /// True if the frames of all nodes arrive, whatever the ways of this one.
    hears_all: bool,
}

impl Node {
    fn among(nodes: u64, cuts: &[(u64, u64)]) -> Node {
        Node {
            routes: Routes::default(),
            others: (2..=nodes).collect(),
            cuts: cuts.to_vec(),
            probes: 0,
            hears_all: false,
        }
    }

    fn works(&self, node: u64, way: Way) -> bool {
        let is_open = |one: u64, other: u64| !self.cuts.contains(&(one.min(other), one.max(other)));
        way.map_or(is_open(1, node), |relay| is_open(1, relay) && is_open(relay, node))
    }

    /// Lets time pass, and returns the link to node 2.
    fn run(&mut self, seconds: u64) -> (bool, Way) {
        for _ in 0..seconds * 1_000 / TICK_MS {
            let mut probes = self.routes.tick(&self.others, 100);
            while let Some(Probe { node, mut ways }) = probes.pop() {
                self.probes += 1;
                ways.retain(|way| self.works(node, *way));
                probes.extend(self.routes.on_probed(node, &ways));
            }
            for link in self.routes.links() {
                if self.hears_all || self.works(link.node, link.relay) {
                    self.routes.on_heard(link.node);
                }
            }
        }
        let link = self.routes.links()[0];
        (link.reachable, link.relay)
    }
}

#[test]
fn intact_links_cost_no_probes() {
    let mut node = Node::among(3, &[(2, 3)]);
    assert_eq!((node.run(60), node.probes), ((true, None), 0));
    node.routes.on_lost(2);
    assert_eq!((node.run(60), node.probes), ((true, None), 1));
}

#[test]
fn broken_link_is_relayed_until_it_has_worked_for_a_while() {
    let mut node = Node::among(3, &[]);
    // The second failure doubles the time; much later, the first two are forgotten.
    for (seconds, pause) in [(10, 1), (20, 700), (10, 1)] {
        node.cuts = vec![(1, 2)];
        assert_eq!(node.run(2), (true, Some(3)));
        node.cuts.clear();
        assert_eq!(node.run(seconds - 1), (true, Some(3)));
        assert_eq!(node.run(1), (true, None));
        node.run(pause);
    }
}

#[test]
fn flapping_link_stays_relayed() {
    let mut node = Node::among(3, &[]);
    for _ in 0..10 {
        node.cuts = vec![(1, 2)];
        assert_eq!(node.run(2), (true, Some(3)));
        node.cuts.clear();
        assert_eq!(node.run(8), (true, Some(3)));
    }
}

#[test]
fn relay_stays_while_it_works_and_is_replaced_when_it_fails() {
    let mut node = Node::among(5, &[(1, 2)]);
    let relay = node.run(2).1.unwrap();
    for _ in 0..5 {
        node.routes.on_lost(2);
        assert_eq!(node.run(1), (true, Some(relay)));
    }
    node.hears_all = true;
    node.cuts.push((2, relay));
    assert!(matches!(node.run(2), (true, Some(other)) if other != relay));
}

#[test]
fn every_node_is_tried_as_a_relay() {
    let cuts = [1, 3, 4, 5, 6, 7, 9].map(|other: u64| (other.min(2), other.max(2)));
    assert_eq!(Node::among(9, &cuts).run(8), (true, Some(8)));
    // As many silent nodes as possible relays, of which only one reaches them.
    for relay in 6..=9 {
        let mut cuts =
            Vec::from_iter((2..=5).flat_map(|far| [(1, far), (far, 6), (far, 7), (far, 8), (far, 9)]));
        cuts.retain(|cut| cut.1 != relay);
        assert_eq!(Node::among(9, &cuts).run(3), (true, Some(relay)));
    }
}

#[test]
fn node_without_any_way_is_unreachable_and_returns_by_the_way_that_works() {
    for (cut, way) in [((1, 2), Some(3)), ((2, 3), None)] {
        let mut node = Node::among(3, &[(1, 2)]);
        assert_eq!(node.run(2), (true, Some(3)));
        node.cuts.push((2, 3));
        assert_eq!(node.run(3), (false, Some(3)));
        assert_eq!(node.routes.links()[0].working_relay(), None);
        node.cuts = vec![cut];
        assert_eq!(node.run(1), (true, way));
    }
}

#[test]
fn failed_relay_is_given_up_at_once_for_a_link_that_works() {
    let mut node = Node::among(3, &[(1, 2)]);
    assert_eq!(node.run(2), (true, Some(3)));
    // Node 2 has noticed it first, so its frames arrive.
    node.hears_all = true;
    node.cuts = vec![(1, 3), (2, 3)];
    assert_eq!(node.run(1), (true, None));
}

#[test]
fn silent_relay_is_probed_and_kept() {
    let mut node = Node::among(3, &[(1, 2)]);
    assert_eq!(node.run(2), (true, Some(3)));
    node.cuts.push((1, 3));
    assert_eq!(node.run(2).1, Some(3));
    assert_eq!(node.routes.relays_for(2), [Some(3)]);
    node.cuts.pop();
    assert_eq!(node.run(1), (true, Some(3)));
    assert_eq!(node.routes.routes[&2].failures, 1);
}

#[test]
fn node_that_stops_during_a_round_gets_no_relay() {
    let mut node = Node::among(3, &[]);
    node.run(1);
    node.routes.on_lost(2);
    let probe = |way| Probe { node: 2, ways: vec![way] };
    assert_eq!(node.routes.tick(&[2, 3], 100), [probe(Some(3))]);
    assert_eq!(node.routes.on_probed(2, &[Some(3)]), Some(probe(None)));
    assert_eq!(node.routes.on_probed(2, &[]), Some(probe(Some(3))));
    assert_eq!(node.routes.on_probed(2, &[]), None);
    assert_eq!(node.routes.links()[0].relay, None);
}

#[test]
fn node_that_pauses_within_its_start_gets_no_relay() {
    let mut node = Node::among(3, &[(1, 2), (2, 3)]);
    assert_eq!(node.run(3), (false, None));
    let probe = |way| Probe { node: 2, ways: vec![way] };
    let begun = (0..ROUND_TICKS).find_map(|_| {
        node.routes.on_heard(3);
        node.routes.tick(&[2, 3], 100).pop()
    });
    assert_eq!(begun, Some(probe(Some(3))));
    assert_eq!(node.routes.on_probed(2, &[Some(3)]), Some(probe(None)));
    assert_eq!(node.routes.on_probed(2, &[]), Some(probe(Some(3))));
    node.routes.on_heard(2);
    assert_eq!(node.routes.on_probed(2, &[Some(3)]), Some(probe(None)));
    assert_eq!(node.routes.on_probed(2, &[None]), None);
    assert_eq!(node.routes.links()[0].relay, None);

    // A link that breaks later needs only one direct probe.
    node.routes.on_heard(2);
    (node.cuts, node.probes) = (vec![(1, 2)], 0);
    assert_eq!((node.run(1), node.probes), ((true, Some(3)), 3));
}

#[test]
fn only_links_between_running_nodes_are_broken() {
    let status = |node, reachable, relay| json!({"links": [Link { node, reachable, relay }]});
    let broken = |one: Value, other: Value| broken_links(&[(1, &one), (2, &other)].into());
    let both = ["node 1 cannot reach node 2", "node 2 cannot reach node 1"];
    assert_eq!(broken(status(2, false, None), status(1, false, None)), both);
    assert_eq!(broken(status(2, false, Some(3)), json!({})), both[..1], "node 2 is of an earlier release");
    let relayed = ["node 1 cannot reach node 2 directly; node 3 relays"];
    assert_eq!(broken(status(2, true, Some(3)), status(1, true, None)), relayed);
    assert!(broken(status(2, false, None), status(1, true, None)).is_empty(), "node 2 has just started");
    assert!(broken(status(3, false, None), status(3, false, None)).is_empty(), "node 3 is down");
}
