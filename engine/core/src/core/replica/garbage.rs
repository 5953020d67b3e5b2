//! The leader's part in deleting the bodies of collections that have no head any more.
//!
//! It learns of most of them from its own applies. A *walk* over the owner rows finds the others: those that a blind
//! write has replaced, and those that a former leader knew. All are only candidates, because each replica checks them
//! again when it applies the collect entry.

use std::collections::BTreeSet;

use bytes::Bytes;
use net::map::SlotRange;
use raft::{Index, Nanos, Term};

use super::read_task::{Finding, Query};
use super::{Clock, Raft, ReadTask, Replica};
use crate::machine::redis::BodyId;
use crate::machine::{self, command};

/// Limit on the candidates of a shard. Further ones are left to a walk.
const CANDIDATES_MAX: usize = 4096;
/// Number of owner rows in a step of a walk.
const STEP_BODIES: usize = 256;
/// Time after which a step is repeated, because a busy driver has dropped it.
const STEP_MAX: Nanos = Nanos::from_millis(10_000);

const _: () = assert!(STEP_BODIES <= CANDIDATES_MAX, "a step of a walk fits, or no walk would begin");

/// What a leader knows of garbage.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    candidates: BTreeSet<BodyId>,
    /// The last collect entry that this replica has proposed.
    asked: (Term, Index),
    /// The start of the next step of the walk in progress.
    next: Option<Bytes>,
    /// Time of the step in flight.
    stepping: Option<Nanos>,
    /// Term, applied index and time at the start of the last walk; `None` if the next one is due.
    walked: Option<(Term, Index, Nanos)>,
}

impl Garbage {
    fn add(&mut self, bodies: Vec<BodyId>) {
        for body in bodies {
            if self.candidates.len() < CANDIDATES_MAX {
                self.candidates.insert(body);
            } else {
                self.walked = None;
            }
        }
    }

    /// Makes the next walk due, because a flush has left bodies that no report names.
    pub(crate) fn walk_again(&mut self) {
        self.walked = None;
    }

    /// Handles the result of a step. A walk that has failed is repeated after the pause, even if the shard is idle.
    pub(crate) fn on_walked(&mut self, found: Option<(Vec<BodyId>, Option<Bytes>)>) {
        if found.is_none() {
            self.walked = self.walked.map(|(term, _, at)| (term, Index::ZERO, at));
        }
        let (bodies, next) = found.unwrap_or_default();
        (self.stepping, self.next) = (None, next);
        self.add(bodies);
    }

    /// Takes note of the candidates of a batch. The rest of a long body does not wait for the next tick.
    pub(super) fn continue_collection(&mut self, raft: &mut Raft, bodies: Vec<BodyId>) {
        if !bodies.is_empty() && raft.is_leader() {
            self.add(bodies);
        }
        let (_, asked) = self.asked;
        if asked != Index::ZERO && asked <= raft.applied() {
            self.asked.1 = Index::ZERO;
            self.propose_collection(raft);
        }
    }

    /// Proposes collect entries for all candidates, unless some are in flight. With only one at a time, pipelines would
    /// leave bodies faster than they are deleted. Returns true if it did.
    pub(crate) fn propose_collection(&mut self, raft: &mut Raft) -> bool {
        let Garbage { candidates, asked: (term, asked), .. } = self;
        if !raft.is_leader() {
            candidates.clear();
        }
        let is_under_way = *term == raft.term() && *asked > raft.applied();
        if candidates.is_empty() || is_under_way {
            return false;
        }
        let before = candidates.len();
        while !candidates.is_empty() {
            let bodies: Vec<BodyId> =
                candidates.iter().take(command::COLLECTED_BODIES_MAX).copied().collect();
            // After a refusal, the next tick tries again.
            let Ok(proposed) = raft.propose(command::encode_collect(&bodies)) else { break };
            for body in &bodies {
                candidates.remove(body);
            }
            (*term, *asked) = proposed;
        }
        candidates.len() < before
    }

    /// Panics unless the candidates are bounded.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(self.candidates.len() <= CANDIDATES_MAX, "further candidates are left to a walk");
    }
}

impl Replica {
    /// Returns the next step of a walk, if one is due. A leader walks at the start of its term, and `pause` after the
    /// start of its last walk if the shard has changed since.
    pub(crate) fn walk_step(&mut self, pause: Nanos, clock: Clock) -> Option<ReadTask> {
        let slots = self.slots.filter(|_| self.raft.is_leader() && self.knows_its_log())?;
        let (term, applied, garbage) = (self.raft.term(), self.raft.applied(), &mut self.garbage);
        let is_stepping = garbage.stepping.is_some_and(|since| clock.now.since(since) < STEP_MAX);
        if is_stepping || garbage.candidates.len() + STEP_BODIES > CANDIDATES_MAX {
            return None;
        }
        let is_due = |(led, index, at)| led != term || (index != applied && clock.now.since(at) >= pause);
        if garbage.next.is_none() && garbage.walked.is_none_or(is_due) {
            (garbage.next, garbage.walked) = (Some(Bytes::new()), Some((term, applied, clock.now)));
        }
        let from = garbage.next.clone()?;
        garbage.stepping = Some(clock.now);
        Some(self.own_task(Query::Garbage { slots, from }, clock))
    }
}

impl ReadTask {
    /// Carries out a step of a walk. An error ends the walk.
    pub(super) fn find_garbage(&self, slots: SlotRange, from: &[u8]) -> Finding {
        let found = machine::find_garbage(self.engine.as_ref(), slots, from, STEP_BODIES);
        let found = found.inspect_err(|error| {
            tracing::warn!(shard = self.replica.shard, %error, "cannot search for the rows of deleted collections");
        });
        Finding::Garbage(found.ok())
    }
}
