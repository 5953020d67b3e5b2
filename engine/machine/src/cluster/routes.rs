//! Decides how a node connects to each other node: directly, or through a third one, the **relay**.
//!
//! A node that is silent, or to which a connection is lost, gets a **round** of probes:
//!
//! ```text
//!   through some relays ─ one answers ─▶ directly ─ no answer ─▶ through that relay ─ it answers ─▶ use the relay
//! ```
//!
//! The direct probe lies between two that succeed, so a node that stops, starts or stalls meanwhile does not look like a
//! broken link. A starting node answers probes, stops answering while it opens its data, and then answers again. So a node
//! that was down gets a second direct probe.
//!
//! While a relay is in use, rounds are repeated. The link is used again when it has worked for a
//! while, and that time doubles with each failure, so a link that flaps interrupts the service rarely. If no relay answers,
//! one direct probe is enough.
//!
//! **Invariant: a route is replaced only by a route that has just answered.** So a node that is down keeps its relay.
//!
//! Call [`Routes::tick`] every [`TICK_MS`], and [`Routes::on_probed`] once for each [`Probe`]. Time is counted in ticks, so a
//! pause of this node is no silence of the others.

use std::collections::BTreeMap;

use raft::mutation::Mutation;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Time between two ticks.
pub const TICK_MS: u64 = 100;
/// Ticks without a frame, in addition to two heartbeats, after which a node is silent.
const SILENT_TICKS: u64 = 4;
/// Further ticks after which it is reported as unreachable.
const UNREACHABLE_TICKS: u64 = 15;
/// Least number of ticks between the beginnings of two rounds for one node.
const ROUND_TICKS: u64 = 10;
/// Number of relays that a round tries.
const RELAYS_MAX: usize = 3;
/// Number of consecutive direct probes that must succeed after the first failure of a link.
const GOOD_PROBES: u32 = 10;
/// Limit on the doublings of that number.
const DOUBLINGS_MAX: u32 = 5;
/// Ticks without a relay after which the failures of a link are forgotten: ten minutes.
const FORGET_TICKS: u64 = 6_000;

/// The relay of a connection; `None` for a direct one.
pub type Way = Option<u64>;

/// Asks the driver to find out by which of these ways a node answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    pub node: u64,
    pub ways: Vec<Way>,
}

/// The contact with another node, as the status states it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub node: u64,
    /// True if messages of the node arrive, by whatever way.
    pub reachable: bool,
    pub relay: Way,
}

impl Link {
    /// Returns the relay, unless the node is unreachable in spite of it.
    pub fn working_relay(&self) -> Way {
        self.relay.filter(|_| self.reachable)
    }

    /// Returns the links in the status of a node. Nodes of earlier releases state none.
    pub fn all_of(status: &Value) -> Vec<Link> {
        Vec::deserialize(&status["links"]).unwrap_or_default()
    }
}

/// Returns the broken links between the nodes with these statuses, each with the node that reports it. The links to a node
/// without a status do not count, because it may be down.
pub fn find_broken(statuses: &BTreeMap<u64, &Value>) -> Vec<(u64, Link)> {
    let links: BTreeMap<u64, _> = statuses.iter().map(|(id, status)| (*id, Link::all_of(status))).collect();
    let is_broken = |(id, link): &(u64, Link)| {
        let Some(backs) = links.get(&link.node) else { return false };
        // A node that has just started does not miss the others yet, and they are about to connect.
        let is_denied = backs.iter().any(|back| back.node == *id && back.reachable);
        if link.reachable { link.relay.is_some() } else { !is_denied }
    };
    links
        .iter()
        .flat_map(|(id, links)| links.iter().map(move |link| (*id, *link)))
        .filter(is_broken)
        .collect()
}

/// Describes the result of [`find_broken`].
pub fn broken_links(statuses: &BTreeMap<u64, &Value>) -> Vec<String> {
    let describe = |(id, link): (u64, Link)| match link.working_relay() {
        Some(relay) => format!("node {id} cannot reach node {} directly; node {relay} relays", link.node),
        None => format!("node {id} cannot reach node {}", link.node),
    };
    find_broken(statuses).into_iter().map(describe).collect()
}

/// The probe that is under way.
#[derive(Clone, Copy, Debug)]
enum Step {
    Relays,
    /// With the relay that has just answered, if any.
    Direct {
        relay: Way,
    },
    Confirm,
}

#[derive(Debug, Default)]
struct Route {
    relay: Way,
    /// Ticks since the last frame from the node.
    quiet_ticks: u64,
    /// True if a connection was lost since the last round began.
    has_lost: bool,
    /// True if no relay has reached the node in some round since its last frame.
    was_down: bool,
    step: Option<Step>,
    /// The earliest tick of the next round.
    round_at: u64,
    /// Selects the relays of the next round.
    turn: usize,
    /// Number of consecutive direct probes that have succeeded.
    good_probes: u32,
    /// Number of recent failures of the link, and the last tick with a relay.
    failures: u32,
    relayed_at: u64,
}

/// The ways from this node to the others.
#[derive(Debug, Default)]
pub struct Routes {
    routes: BTreeMap<u64, Route>,
    ticks: u64,
    silent_ticks: u64,
}

impl Routes {
    /// Returns the state of the link to each other node, in order.
    pub fn links(&self) -> Vec<Link> {
        let limit = self.silent_ticks + UNREACHABLE_TICKS;
        let link = |(node, it): (&u64, &Route)| Link {
            node: *node,
            reachable: it.quiet_ticks < limit,
            relay: it.relay,
        };
        self.routes.iter().map(link).collect()
    }

    /// Notes that a frame of a node has arrived.
    pub fn on_heard(&mut self, node: u64) {
        self.routes.entry(node).and_modify(|route| {
            route.quiet_ticks = 0;
            // The round that is under way may have begun before the node served.
            route.was_down &= route.step.is_some();
        });
    }

    /// Notes that a connection to a node has ended, or could not be made.
    pub fn on_lost(&mut self, node: u64) {
        self.routes.entry(node).and_modify(|route| route.has_lost = true);
    }

    /// Advances the time, and returns the probes that begin rounds. `others` are the other nodes of the cluster, which send a
    /// frame at least every `heartbeat_ms`.
    pub fn tick(&mut self, others: &[u64], heartbeat_ms: u64) -> Vec<Probe> {
        self.ticks += 1;
        self.silent_ticks = SILENT_TICKS + 2 * heartbeat_ms.div_ceil(TICK_MS);
        self.routes.retain(|node, _| others.contains(node));
        for node in others {
            let route = self.routes.entry(*node).or_default();
            route.quiet_ticks += 1;
            if route.relay.is_some() {
                route.relayed_at = self.ticks;
            } else if self.ticks - route.relayed_at >= FORGET_TICKS {
                route.failures = 0;
            }
        }
        others.iter().filter_map(|node| self.begin_round(*node)).collect()
    }

    fn begin_round(&mut self, node: u64) -> Option<Probe> {
        let route = self.routes.get_mut(&node).filter(|it| it.step.is_none() && it.round_at <= self.ticks)?;
        let is_suspect = std::mem::take(&mut route.has_lost) || route.quiet_ticks >= self.silent_ticks;
        let step = match route.relay {
            relay @ Some(_) if Mutation::KeepBrokenRelay.is_active() => Step::Direct { relay },
            None if !is_suspect => return None,
            // Frames prove nothing about a relay, because the other node may have chosen another one.
            _ => Step::Relays,
        };
        (route.step, route.round_at) = (Some(step), self.ticks + ROUND_TICKS);
        route.turn = route.turn.wrapping_add(RELAYS_MAX - 1);
        let ways = if matches!(step, Step::Relays) { self.relays_for(node) } else { vec![None] };
        Some(Probe { node, ways })
    }

    /// Returns the relays to try for a node: the present one first, then others in turn.
    fn relays_for(&self, node: u64) -> Vec<Way> {
        let Route { relay: present, turn, .. } = self.routes[&node];
        let is_near = |route: &Route| route.relay.is_none() && route.quiet_ticks < self.silent_ticks;
        let near = self.routes.iter().filter(|(other, route)| **other != node && is_near(route));
        let mut ways: Vec<Way> = near.map(|(other, _)| Some(*other)).filter(|way| *way != present).collect();
        let first = turn % ways.len().max(1);
        ways.rotate_left(first);
        if present.is_some() {
            ways.insert(0, present);
        }
        ways.truncate(RELAYS_MAX);
        ways
    }

    /// Takes the ways of a probe by which the node has answered, in their order. Returns the next probe of the round.
    pub fn on_probed(&mut self, node: u64, working: &[Way]) -> Option<Probe> {
        let route = self.routes.get_mut(&node)?;
        let found = working.first().copied().flatten();
        let (step, way) = match route.step.take()? {
            Step::Relays => {
                route.was_down |= found.is_none();
                let relay = found.or(route.relay)?;
                route.relay = route.relay.and(Some(relay));
                (Step::Direct { relay: found }, None)
            }
            Step::Direct { relay } if !working.is_empty() => {
                route.good_probes = route.good_probes.saturating_add(1);
                let needed = GOOD_PROBES << route.failures.saturating_sub(1).min(DOUBLINGS_MAX);
                if relay.is_none() || route.good_probes >= needed {
                    route.relay = None;
                }
                return None;
            }
            Step::Direct { relay } => {
                route.good_probes = 0;
                route.relay.is_none().then_some((Step::Confirm, relay))?
            }
            Step::Confirm if found.is_some() && route.was_down => {
                route.was_down = false;
                (Step::Direct { relay: found }, None)
            }
            Step::Confirm => {
                (route.relay, route.quiet_ticks) = (Some(found?), 0);
                route.failures = route.failures.saturating_add(1);
                return None;
            }
        };
        route.step = Some(step);
        Some(Probe { node, ways: vec![way] })
    }
}

#[cfg(test)]
mod tests;
