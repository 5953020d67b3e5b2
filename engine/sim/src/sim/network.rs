//! Simulates the network between nodes: delays, lost, duplicated and late messages, and cuts in one or both
//! directions.

use std::collections::BTreeMap;

use bytes::BytesMut;
use net::frame::FrameDecoder;
use net::peer::{GroupMessage, PeerEncoder, decode_messages};

use super::plan::Network as Plan;
use super::rng::Rng;

/// The state of the network: cuts and random numbers.
pub struct Network {
    plan: Plan,
    rng: Rng,
    /// Number of active cuts per direction; cuts may overlap.
    cuts: Vec<u32>,
    /// Arrival time of the last message per connection: connections keep the order of messages.
    last: Vec<u64>,
    nodes: usize,
    cores: usize,
    /// Set while frames travel on connections: their relays, by the dialling node and the other one.
    pub relays: Option<BTreeMap<(usize, usize), usize>>,
}

/// Outcome for a frame.
pub enum Fate {
    /// The frame arrives at these times.
    Arrives(Vec<u64>),
    /// The frame is lost; `reported` is true if the sender learns of it.
    Lost { reported: bool },
}

impl Network {
    /// Creates the network between `nodes` nodes with `cores` cores each.
    pub fn new(plan: Plan, rng: Rng, nodes: usize, cores: usize) -> Network {
        let ways = nodes * nodes;
        Network {
            plan,
            rng,
            cuts: vec![0; ways],
            last: vec![0; ways * cores * cores],
            nodes,
            cores,
            relays: None,
        }
    }

    fn way(&self, from: usize, to: usize) -> usize {
        from * self.nodes + to
    }

    /// True if no message gets from one node to the other.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        let Some(relays) = &self.relays else { return self.cuts[self.way(from, to)] > 0 };
        let (dialling, other) = (from.min(to), from.max(to));
        !self.connects(dialling, relays.get(&(dialling, other)).copied(), other)
    }

    /// True if a connection works, which needs both directions of its links.
    pub fn connects(&self, from: usize, relay: Option<usize>, to: usize) -> bool {
        let is_open = |one, other| self.cuts[self.way(one, other)] + self.cuts[self.way(other, one)] == 0;
        relay.map_or(is_open(from, to), |relay| is_open(from, relay) && is_open(relay, to))
    }

    /// Cuts directions, or removes one cut of each.
    pub fn cut(&mut self, ways: &[(usize, usize)], is_cut: bool) {
        for (from, to) in ways {
            let way = self.way(*from, *to);
            self.cuts[way] = if is_cut { self.cuts[way] + 1 } else { self.cuts[way].saturating_sub(1) };
        }
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        self.cuts.fill(0);
        (self.plan.loss, self.plan.duplicate, self.plan.late) = (0, 0, 0);
    }

    /// Draws the outcome for a frame between two cores.
    pub fn fate(&mut self, from: (usize, usize), to: (usize, usize), now: u64) -> Fate {
        if self.is_cut(from.0, to.0) || self.rng.chance(self.plan.loss) {
            return Fate::Lost { reported: self.plan.reports_loss && self.rng.chance(200_000) };
        }
        let (fastest, slowest) = self.plan.delay;
        let mut at = now + self.rng.between(fastest, slowest);
        let link = (self.way(from.0, to.0) * self.cores + from.1) * self.cores + to.1;
        if self.rng.chance(self.plan.late) {
            at += self.rng.below(self.plan.late_max.max(1));
        } else {
            at = at.max(self.last[link]);
            self.last[link] = at;
        }
        let mut arrivals = vec![at];
        if self.rng.chance(self.plan.duplicate) {
            arrivals.push(at + self.rng.below(self.plan.late_max.max(1)));
        }
        Fate::Arrives(arrivals)
    }

    /// Returns the delay of a frame between a client and a node; `None` if the frame is lost.
    pub(crate) fn client_delay(&mut self) -> Option<u64> {
        let (fastest, slowest) = self.plan.delay;
        let delay = self.rng.between(fastest, slowest);
        let late =
            if self.rng.chance(self.plan.late) { self.rng.below(self.plan.late_max.max(1)) } else { 0 };
        (!self.rng.chance(self.plan.loss)).then_some(delay + late)
    }
}

/// Encodes and decodes messages, as a connection does.
pub(crate) fn through_the_codec(messages: Vec<GroupMessage>) -> Vec<GroupMessage> {
    let mut out = BytesMut::new();
    let mut encoder = PeerEncoder::new(1 << 20, 32 << 20);
    encoder.messages(&messages, &mut out).expect("messages fit a frame");
    let mut decoder = FrameDecoder::new(0, u32::MAX);
    decoder.feed(&out);
    let mut arrived = Vec::with_capacity(messages.len());
    while let Some(frame) = decoder.next_frame().expect("a frame of our own") {
        decode_messages(&frame, &mut arrived).expect("a message of our own");
    }
    assert_eq!(arrived, messages, "what was sent is what arrives");
    arrived
}
