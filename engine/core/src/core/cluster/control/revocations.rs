//! Holds the answer to a change of the users until every node has stopped allowing what the change takes away.
//!
//! A node reports the epoch of its map after it has loaded the users of that map. The highest report of a node counts,
//! because a node that starts again with an older map accepts no login until it has caught up.
//!
//! Invariant: a request that narrows the users, or repeats such a request, succeeds only if all nodes have confirmed the last
//! narrowing.

use std::collections::BTreeMap;

use net::protocol::{Refusal, Reply};
use raft::Nanos;

use crate::access::watch::{STORED, UNKNOWN_USER};
use crate::core::cluster::facts::Facts;
use crate::core::{Effect, Origin};

/// Time for which an answer waits. A client closes a connection that is silent for two seconds.
const WAIT_MAX: Nanos = Nanos::from_millis(1_500);
/// Limit on the waiting answers; each may contain the whole map. Further ones fail at once.
const WAITING_MAX: usize = 32;

/// What the first core knows about the users of the other nodes.
#[derive(Default)]
pub(crate) struct Revocations {
    /// No later epoch has narrowed the users. `None` before the first change: then any epoch may have.
    narrowed: Option<u64>,
    /// The last epoch that has changed the users, and narrowed nothing.
    widened: u64,
    /// The highest epoch that each node has reported.
    reported: BTreeMap<u64, u64>,
    waiting: Vec<Waiting>,
}

struct Waiting {
    origin: Origin,
    reply: Reply,
    /// The epoch that all nodes must report.
    epoch: u64,
    since: Nanos,
}

impl Revocations {
    /// Notes that the map has gone from the epoch `former` to `epoch`. `narrows` is `None` if the users are the same.
    pub(crate) fn on_map(&mut self, former: u64, epoch: u64, narrows: Option<bool>) {
        self.narrowed.get_or_insert(former);
        match narrows {
            Some(true) => self.narrowed = Some(epoch),
            Some(false) => self.widened = epoch,
            None => {}
        }
    }

    /// Notes the epoch that a node has reported.
    pub fn on_report(&mut self, node: u64, epoch: u64) {
        let highest = self.reported.entry(node).or_default();
        *highest = epoch.max(*highest);
    }

    /// True if all nodes have confirmed the last narrowing.
    pub fn is_confirmed(&self, facts: Facts<'_>) -> bool {
        self.lagging(self.narrowed.unwrap_or(facts.map.epoch), facts).is_empty()
    }

    /// True if the change of this epoch has only added users or permissions.
    pub(crate) fn has_widened(&self, epoch: u64) -> bool {
        self.widened == epoch
    }

    /// Sends an answer as soon as all nodes have confirmed the last narrowing.
    pub fn hold(&mut self, origin: Origin, reply: Reply, facts: Facts<'_>) -> Option<Effect> {
        let epoch = self.narrowed.unwrap_or(facts.map.epoch);
        let waiting = Waiting { origin, reply, epoch, since: facts.now };
        let lagging = self.lagging(epoch, facts);
        if lagging.is_empty() || self.waiting.len() == WAITING_MAX {
            return Some(waiting.end(&lagging));
        }
        self.waiting.push(waiting);
        None
    }

    /// Sends the answers that are due. They do not depend on the leadership.
    pub fn tick(&mut self, facts: Facts<'_>, effects: &mut Vec<Effect>) {
        assert!(self.waiting.len() <= WAITING_MAX, "the waiting answers are bounded in number");
        // A node that forwards the request waits for half of the request timeout.
        let limit = WAIT_MAX.min(Nanos(facts.config.tuning.request_timeout.0 / 3));
        for waiting in std::mem::take(&mut self.waiting) {
            let lagging = self.lagging(waiting.epoch, facts);
            if lagging.is_empty() || facts.now.since(waiting.since) >= limit {
                effects.push(waiting.end(&lagging));
            } else {
                self.waiting.push(waiting);
            }
        }
    }

    /// Returns the other nodes that have not reported an epoch.
    fn lagging(&self, epoch: u64, facts: Facts<'_>) -> Vec<u64> {
        let others = facts.map.nodes.iter().map(|node| node.id).filter(|node| *node != facts.config.node);
        others.filter(|node| self.reported.get(node).is_none_or(|reported| *reported < epoch)).collect()
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, epoch: u64) {
        assert!(self.narrowed <= Some(epoch), "nodes confirm only an epoch that exists");
        let is_last = |it: &Waiting| self.narrowed.is_none_or(|narrowed| it.epoch <= narrowed);
        assert!(self.waiting.iter().all(is_last), "the last narrowing never goes back");
    }
}

impl Waiting {
    fn end(self, lagging: &[u64]) -> Effect {
        let Waiting { origin, mut reply, .. } = self;
        if !lagging.is_empty() {
            let nodes = Vec::from_iter(lagging.iter().map(u64::to_string)).join(", ");
            let start = if reply.result.is_ok() { STORED } else { UNKNOWN_USER };
            let why = format!(
                "{start}node {nodes}. A node that runs but is cut off still allows what the change takes away; a node \
                 that is down gets the change before it accepts a login. Reconnect or start the nodes, and repeat the \
                 command to check"
            );
            // Clients repeat the other refusals, or report that they had no effect.
            reply.result = Err(Refusal::Internal { why });
        }
        Effect::Reply { origin, reply }
    }
}
