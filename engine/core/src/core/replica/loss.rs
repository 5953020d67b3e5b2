//! The agreement of halted replicas that a value is [lost](crate::store::values::lost), so that they can continue.
//!
//! ```text
//! leader    all members are stuck ─▶ renounces ─▶ Renounce ──▶ all have answered ─▶ stores the marker ─▶ applies the entry
//! member                                           └─▶ renounces ─▶ Renounced        gets it as a repair ─▶ applies the entry
//! ```
//!
//! A member that is at an earlier entry gets a snapshot afterwards. The others wait for a member that is down: it may have the value.
//!
//! A value that no entry needs is not given up. Scans only pass it, once all members have asked for it: see [`Wants`].
//!
//! Invariants:
//! - No value is given up for an entry whose result a client may have got: the write may have changed other keys too. A
//!   consistency below `strong` promises no result.
//! - A replica that renounces drops its log up to its position, and the entry when it has applied it. So no other replica or
//!   backup applies the entry to data that still have the value.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use net::peer::repair::{Body, Held, Unfit};
use raft::{Index, Nanos, NodeId, PeerState};

use super::members::is_replaced;
use super::{ApplyQueue, Clock, Health, Outputs, Raft, Replica};
use crate::cluster::replica_id::node_of;
use crate::machine::healing::Job;
use crate::store::values::lost;
use crate::store::values::stand_in::Beyond;

/// Time for which all members must have been stuck. Each is asked for the value several times meanwhile.
const LOST_AFTER: Nanos = Nanos::from_millis(3_000);
/// Pause between two requests. It differs from that between two attempts to apply, during which a replica cannot answer.
const ASK_PAUSE: Nanos = Nanos::from_millis(700);
/// Limit on the memory of [`Wants`]. At the limit, it begins again.
const WANTS_BYTES_MAX: usize = 4 << 20;

/// The damaged values that this replica asks for, and the other members that ask for them too.
#[derive(Debug, Default)]
pub struct Wants {
    /// By key: the value's range, the time of the first request, and those members.
    asked: BTreeMap<Bytes, (Held, Nanos, Vec<NodeId>)>,
    bytes: usize,
    /// The values that all members lack.
    beyond: Option<Arc<BTreeMap<Bytes, Held>>>,
}

impl Wants {
    /// Takes a request of this replica. `others` are all other members.
    pub(crate) fn note_own(&mut self, values: &[Held], others: &[NodeId], now: Nanos) {
        if self.bytes > WANTS_BYTES_MAX {
            *self = Wants::default();
        }
        for held in values {
            if self.asked.get(&held.key).is_none_or(|(own, ..)| own.first != held.first) {
                self.bytes += held.key.len() + 4 * size_of::<Held>();
                self.asked.insert(held.key.clone(), (held.clone(), now, Vec::new()));
            }
            let (own, since, lacking) = self.asked.get_mut(&held.key).expect("it was just inserted");
            own.last = held.last;
            if now.since(*since) >= LOST_AFTER && others.iter().all(|id| lacking.contains(id)) {
                Arc::make_mut(self.beyond.get_or_insert_default()).insert(held.key.clone(), held.clone());
            }
        }
    }

    /// Takes the request of another member.
    pub(crate) fn note_other(&mut self, id: NodeId, values: &[Held]) {
        for held in values {
            let Some((own, _, lacking)) = self.asked.get_mut(&held.key) else { continue };
            if own.first.max(held.first) <= own.last.min(held.last) && !lacking.contains(&id) {
                lacking.push(id);
            }
        }
    }

    /// Panics unless only wanted values are beyond repair.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let mut beyond = self.beyond.iter().flat_map(|values| values.keys());
        assert!(beyond.all(|key| self.asked.contains_key(key)), "scans pass only values that were asked for");
    }
}

/// A replica's part in the agreement.
#[derive(Debug)]
pub struct Loss {
    /// The end of the log at the start of the process.
    pub replayed: Index,
    /// The key of the value for which the replica has halted.
    needed: Option<Bytes>,
    /// The members that have asked for it too, each with its range of the value.
    lacking: Vec<(NodeId, u64, u64)>,
    /// The entry that has needed a renounced value.
    pub(super) entry: Index,
    /// On a leader whose members are all stuck: the time of its next request.
    ask_at: Option<Nanos>,
    /// Its own renounced value with the marker, and the members that have answered.
    round: Option<(Held, Vec<NodeId>)>,
}

impl Loss {
    pub fn new(replayed: Index) -> Loss {
        Loss { replayed, needed: None, lacking: Vec::new(), entry: Index::ZERO, ask_at: None, round: None }
    }

    /// Notes the value for which the replica has halted.
    pub fn need(&mut self, key: Option<Bytes>) {
        if self.needed != key {
            (self.needed, self.lacking, self.round) = (key, Vec::new(), None);
        }
    }

    /// Takes a member's request for values. It is kept, because the range of a renounced row is no longer known.
    pub(crate) fn note_wanted(&mut self, id: NodeId, values: &[Held]) {
        if let Some(held) = values.iter().find(|held| self.needed.as_ref() == Some(&held.key)) {
            let first = self
                .lacking
                .extract_if(.., |(other, ..)| *other == id)
                .fold(held.first, |min, it| min.min(it.1));
            self.lacking.push((id, first, held.last));
        }
    }

    /// Returns the beginning of the `own` range of the value, if these members lack the very same value.
    fn common_first(&self, own: NodeId, others: &[NodeId]) -> Option<u64> {
        let range_of = |id: NodeId| self.lacking.iter().find(|(other, ..)| *other == id);
        let first = range_of(own)?.1;
        others.iter().all(|id| range_of(*id).is_some_and(|(.., last)| *last >= first)).then_some(first)
    }

    /// Takes a member's answer.
    pub(crate) fn note_renounced(&mut self, id: NodeId, held: &Held) {
        let is_asked = |own: &Held| own.key == held.key && own.last == held.last;
        if let Some((_, answered)) =
            self.round.as_mut().filter(|(own, all)| is_asked(own) && !all.contains(&id))
        {
            answered.push(id);
        }
    }

    /// Notes the markers among the values of another replica. This one may have restarted since it renounced.
    pub(crate) fn note_markers(&mut self, raft: &Raft, apply: &ApplyQueue, values: &[Held]) {
        if values.iter().any(|held| lost::position_of(&held.value) == Some(apply.position(raft).0)) {
            self.entry = apply.position(raft).next();
        }
    }

    /// Panics unless the members lack the value that this replica needs.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(
            self.lacking.is_empty() || self.needed.is_some(),
            "requests are kept only for the needed value"
        );
        let ids = std::collections::BTreeSet::from_iter(self.lacking.iter().map(|(id, ..)| id));
        assert_eq!(ids.len(), self.lacking.len(), "each member has one range of the value");
    }
}

impl Health<'_> {
    /// Returns the damaged values that scans may pass.
    pub(crate) fn beyond_repair(&self) -> Beyond {
        match &self.repair.healing.wants.beyond {
            _ if self.members.others(self.raft).is_empty() => Beyond::All,
            Some(values) => Beyond::Some(values.clone()),
            None => Beyond::None,
        }
    }

    /// Returns the members that must renounce, if this leader is halted and no member can ever apply its next entry.
    fn stuck_members(&self) -> Option<Vec<NodeId>> {
        let (position, entry) =
            (self.apply.position(self.raft).0, self.apply.halt.filter(|_| self.raft.is_leader())?.0);
        // Only this leader could have answered an entry of its term. A learner has never led, so it has answered none.
        let is_own = self.raft.has_entry(entry, self.raft.term());
        let mut stuck = Vec::new();
        for peer in self.raft.peers() {
            match self.repair.healing.report_of(peer.node) {
                _ if (is_own || peer.learner)
                    && (is_replaced(self.raft, peer)
                        || (peer.active && peer.state == PeerState::Snapshot)) => {}
                Some(Unfit::Halted { position: at @ 1.., replayed })
                    if at <= position && (is_own || replayed <= position) =>
                {
                    stuck.push(peer.node);
                }
                _ => return None,
            }
        }
        (is_own || self.repair.loss.replayed.0 <= position).then_some(stuck)
    }
}

impl Replica {
    /// Takes the leader's next step, if one is due.
    pub(crate) fn continue_loss(&mut self, clock: Clock, outputs: &mut Outputs) {
        let stuck = self.health().stuck_members();
        let first = stuck.as_ref().and_then(|stuck| self.repair.loss.common_first(self.raft.id(), stuck));
        let (Some(key), Some(stuck), Some(first)) = (self.repair.loss.needed.clone(), stuck, first) else {
            (self.repair.loss.ask_at, self.repair.loss.round) = (None, None);
            return;
        };
        if clock.now < *self.repair.loss.ask_at.get_or_insert(clock.now.saturating_add(LOST_AFTER)) {
            return;
        }
        self.repair.loss.ask_at = Some(clock.now.saturating_add(ASK_PAUSE));
        let last = self.apply.position(&self.raft).0;
        let job = match self.repair.loss.round.take().filter(|(own, _)| own.key == key && own.last == last) {
            Some((own, answered)) if stuck.iter().all(|id| answered.contains(id)) => {
                tracing::error!(
                    shard = self.id.shard,
                    index = last + 1,
                    "an entry needs a value that is damaged on all replicas; the value is lost, and commands that need it \
                     fail until its key is overwritten or deleted"
                );
                Job::Restore(vec![own])
            }
            round => {
                self.repair.loss.round = round;
                Job::Renounce(None, Held { key, first, last, value: Bytes::new() })
            }
        };
        self.begin_repair_job(job, clock, outputs);
    }

    /// Takes the result of a [`Job::Renounce`] for a node, or for this leader. Returns the message to send, and its receivers.
    pub(crate) fn on_renounced(&mut self, asker: Option<u64>, own: Held) -> Option<(Body, Vec<u64>)> {
        let (position, last) = (self.raft.applied(), lost::position_of(&own.value)?);
        // A batch in flight may have read the value just before.
        if self.apply.halt.is_none() || !self.apply.is_drained() || position.0 != own.last {
            return None;
        }
        self.repair.loss.entry = Index(last + 1);
        self.drop_applied_log();
        let held = Held { last, value: Bytes::new(), ..own.clone() };
        if let Some(node) = asker {
            return Some((Body::Renounced(held), vec![node]));
        }
        self.repair.loss.round.get_or_insert((own, Vec::new()));
        let stuck = self.health().stuck_members()?;
        let first = self.repair.loss.common_first(self.raft.id(), &stuck)?;
        Some((Body::Renounce(Held { first, ..held }), stuck.iter().map(|id| node_of(id.0)).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_beyond_repair_when_all_members_lack_the_same_one() {
        let held = |first, last| [Held { key: "k".into(), first, last, value: Bytes::new() }];
        let (mut wants, others) = (Wants::default(), [NodeId(2), NodeId(3)]);
        let is_beyond = |wants: &mut Wants, ms| {
            wants.note_own(&held(5, 9), &others, Nanos::from_millis(ms));
            wants.beyond.is_some()
        };
        // It may have been repaired before this replica has found its own damage.
        wants.note_other(NodeId(3), &held(5, 9));
        assert!(!is_beyond(&mut wants, 0));
        wants.note_other(NodeId(2), &held(5, 7));
        [held(1, 4), held(10, 12)].iter().for_each(|other_value| wants.note_other(NodeId(3), other_value));
        assert!(!is_beyond(&mut wants, 60_000));
        wants.note_other(NodeId(3), &held(5, 12));
        assert!(is_beyond(&mut wants, 61_000));
    }
}
