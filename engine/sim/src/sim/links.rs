//! The last part of some runs: single links stay broken, and the cluster must serve through every node meanwhile.
//!
//! Each node runs the shipped routes. A probe that fails takes as long as the time limit of a connection. Earlier parts of a run have no
//! relays, because these would hide partial partitions from Raft.

use std::collections::BTreeMap;

use super::oracle::{Verdict, violated};
use super::plan::{MS, SECOND};
use super::trace::note;
use super::world::{Place, World, index_of};
use crate::cluster::routes::{Link, Probe, Routes, TICK_MS, Way};
use crate::core::Event;

/// Time after a cut from which every node must serve every shard.
const OUTAGE_MAX: u64 = 5 * SECOND;
const SERVED: &str = "a broken link stops nothing";

/// The routes of all nodes.
#[derive(Default)]
pub(super) struct Routers {
    /// By node; empty before this part of the run.
    nodes: BTreeMap<usize, Router>,
    /// Time from which all ways must work.
    due: u64,
}

#[derive(Default)]
struct Router {
    routes: Routes,
    tick_at: u64,
    /// The probes under way: their end, their node, and the ways that worked at their beginning.
    probes: Vec<(u64, u64, Vec<Way>)>,
}

impl Routers {
    pub fn on_frame(&mut self, place: Place, from: u64) {
        if let Some(router) = self.nodes.get_mut(&place.node).filter(|_| place.core == 0) {
            router.routes.on_heard(from);
        }
    }

    /// Returns all links, each with the node that states it.
    fn links(&self) -> impl Iterator<Item = (usize, Link)> {
        self.nodes.iter().flat_map(|(node, it)| it.routes.links().into_iter().map(|link| (*node, link)))
    }
}

impl World {
    /// In a fifth of the runs, cuts a link of the recovered cluster, lets it flap, cuts a link of its relay, and repairs both.
    pub(super) fn break_links(&mut self) -> Verdict {
        let mut members = self.running_members();
        let is_shrinking = self.newest_map().nodes.iter().any(|node| node.leaving);
        if members.len() < 3 || is_shrinking || self.streams.links.below(5) != 0 {
            return Ok(());
        }
        self.routers.nodes = members.iter().map(|node| (*node, Router::default())).collect();
        self.network.relays = Some(BTreeMap::new());
        // Groups may hibernate by then.
        let idle = self.streams.links.below(3 * SECOND);
        self.run_until(self.now + idle)?;
        let ends = [(); 2].map(|()| members.swap_remove(self.streams.links.index(members.len())));
        let ways = self.cut_link(ends[0], ends[1])?;
        for is_cut in [false, true, false, true] {
            self.network.cut(&ways, is_cut);
            let length = self.streams.links.between(2 * SECOND, 4 * SECOND);
            self.run_until(self.now + length)?;
        }
        if members.len() > 1 {
            let relay = self.routers.links().find_map(|(_, link)| link.relay).expect("the link is cut");
            let end = *self.streams.links.pick(&ends);
            self.cut_link(index_of(relay), end)?;
        }
        self.network.heal();
        let relayed = |world: &World| {
            let (node, link) = world.routers.links().find(|(_, link)| link.relay.is_some())?;
            Some(format!("node {} still has {link:?}", world.nodes[node].id))
        };
        self.run_until_solved(self.now + 30 * SECOND, 500 * MS, "a repaired link is used again", relayed)?;
        self.recover()?;
        self.check_histories()
    }

    /// Cuts one or both directions of a link, and returns them once all replicas have applied further writes.
    fn cut_link(&mut self, one: usize, other: usize) -> Result<Vec<(usize, usize)>, super::Violation> {
        let ways = [(one, other), (other, one)][..=self.streams.links.index(2)].to_vec();
        note!(
            self.now,
            self.nodes[one].id,
            0,
            "cut link",
            to = self.nodes[other].id,
            is_both = u64::from(ways.len() == 2)
        );
        self.network.cut(&ways, true);
        self.routers.due = self.now + OUTAGE_MAX;
        if self.streams.links.coin() {
            self.workload.assigned = self.workload.last_operations();
            self.begin_workload();
        }
        self.run_until(self.routers.due - SECOND)?;
        self.run_until_solved(self.routers.due, 50 * MS, SERVED, World::wrong_probe)?;
        self.run_until(self.routers.due.max(self.now))?;
        self.recover()?;
        Ok(ways)
    }

    /// Lets the routes of a node continue, when its first core wakes up.
    pub(super) fn keep_routes(&mut self, place: Place) -> Verdict {
        let (node, now, network) = (place.node, self.now, &self.network);
        let members = Vec::from_iter(self.routers.nodes.keys().copied().filter(|other| *other != node));
        let Some(router) = self.routers.nodes.get_mut(&node).filter(|_| place.core == 0) else {
            return Ok(());
        };
        let works = |other, way: Way| network.connects(node, way.map(index_of), index_of(other));
        let mut begun = Vec::new();
        for (_, other, mut ways) in router.probes.extract_if(.., |(end, ..)| *end <= now) {
            ways.retain(|way| works(other, *way));
            begun.extend(router.routes.on_probed(other, &ways));
        }
        if router.tick_at <= now {
            router.tick_at = now + TICK_MS * MS;
            let others = Vec::from_iter(members.iter().map(|other| self.nodes[*other].id));
            let raft = &self.setup.plan.raft;
            begun.extend(router.routes.tick(&others, raft.tick.times(raft.heartbeat_ticks).0 / MS));
        }
        for Probe { node: other, ways } in begun {
            let working = Vec::from_iter(ways.iter().copied().filter(|way| works(other, *way)));
            router.probes.push((if working == ways { now } else { now + SECOND }, other, working));
        }
        let links = router.routes.links();
        // Forwarded requests take the way of their node, and frames that of the node with the lower id.
        if let Some(link) = links.iter().find(|it| now >= self.routers.due && !works(it.node, it.relay)) {
            return violated(SERVED, format!("node {} uses {link:?}, which is cut", self.nodes[node].id));
        }
        links.iter().filter(|link| index_of(link.node) > node).for_each(|link| self.reroute(node, link));
        Ok(())
    }

    /// Replaces the connections that a node has made to another one, if their way has changed.
    fn reroute(&mut self, node: usize, link: &Link) {
        let (other, relay) = (index_of(link.node), link.relay.map(index_of));
        let relays = self.network.relays.get_or_insert_default();
        let former = match relay {
            Some(relay) => relays.insert((node, other), relay),
            None => relays.remove(&(node, other)),
        };
        if former == relay {
            return;
        }
        note!(self.now, self.nodes[node].id, 0, "route", to = link.node, relay = link.relay.unwrap_or(0));
        for (here, there) in [(node, other), (other, node)] {
            self.links.retain(|link| (link.0, link.3) != (here, there));
            for core in 0..self.nodes[here].cores.len() {
                let lost = Event::PeerLost { node: self.nodes[there].id, is_connected: false };
                self.push(self.place(here, core), lost);
            }
        }
    }
}
