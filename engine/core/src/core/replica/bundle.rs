//! Puts that wait to share an entry, and how they are divided into entries. `core::requests::bundles` decides when.
//!
//! Invariants:
//! - The writes of a shard enter its log in the order in which they arrived.
//! - A waiting put has no effect yet. All that depends on the replica is checked when it is proposed.
//! - A bundle has each key once, so two values of a key never have the same version.
//! - A bundle has only puts that are answered without their outcome.

use net::protocol::{Mutation, Refusal, SessionStamp, WriteConsistency};
use net::types::RequestId;
use raft::Nanos;

use super::writes::{Shape, Waiter, session_in};
use super::{Admit, Change, Clock, Origin, Output, Outputs, Replica};
use crate::machine::command::{BUNDLED_BYTES_MAX, BUNDLED_OVERHEAD_BYTES, KeyPlace, NewPut, encode_bundle};
use crate::width::u64_of;

/// Limit on the puts of a bundle. The search for a repeated key takes quadratic time.
const PUTS_MAX: usize = 128;

/// A request with one put, which the core has checked against the limits.
#[derive(Debug)]
pub struct WaitingPut {
    pub origin: Origin,
    pub request: RequestId,
    pub place: KeyPlace,
    pub session: Option<SessionStamp>,
    pub consistency: WriteConsistency,
    pub put: Mutation,
    pub deadline: Nanos,
}

impl WaitingPut {
    /// True if the mutations of a request may share an entry with those of others.
    pub fn fits(mutations: &[Mutation]) -> bool {
        matches!(mutations, [Mutation::Put { key, value, .. }] if key.len() + value.len() < BUNDLED_BYTES_MAX)
    }

    /// Returns the most that the put adds to a bundle.
    pub fn bytes(&self) -> u64 {
        let (key, value, _) = self.parts();
        u64_of(BUNDLED_OVERHEAD_BYTES + key.len() + value.len())
    }

    /// Returns the refusal of the put.
    pub fn refuse(&self, refusal: Refusal) -> Output {
        Output::reply(self.origin, self.request, Err(refusal))
    }

    fn parts(&self) -> (&[u8], &[u8], Option<u64>) {
        let Mutation::Put { key, value, ttl_ms } = &self.put else { unreachable!("only puts wait") };
        (key, value, *ttl_ms)
    }

    fn has_key_of(&self, other: &WaitingPut) -> bool {
        self.place == other.place && self.parts().0 == other.parts().0
    }
}

impl Replica {
    /// Proposes one entry for the first of `puts`, of which there must be one. It has at most `bytes_max` bytes, unless it
    /// has a single put. Returns the number of its puts, and the result as [`Replica::propose`] does.
    pub(crate) fn propose_puts(
        &mut self,
        puts: &[WaitingPut],
        bytes_max: u64,
        clock: Clock,
        outputs: &mut Outputs,
    ) -> (usize, Result<u64, Refusal>) {
        let count = self.count_bundled(puts, bytes_max);
        if count > 1 {
            return (count, self.propose_bundle(&puts[..count], clock, outputs));
        }
        let WaitingPut { origin, request, place, session, consistency, ref put, deadline } = puts[0];
        let (mutations, slots) = (std::slice::from_ref(put), &[place.slot]);
        let change = Change::Mutations { namespace: place.namespace, session, consistency, mutations, slots };
        (1, self.propose(&Admit { origin, request, change, clock, deadline }, outputs))
    }

    /// Returns how many of the first puts may share the next entry.
    fn count_bundled(&self, puts: &[WaitingPut], bytes_max: u64) -> usize {
        if puts.len() < 2 || !self.raft.is_leader() || !self.knows_its_log() {
            return 0;
        }
        let (index, mut bytes) = (self.raft.next_index(), 0);
        let is_bundled = |(before, put): &(usize, &WaitingPut)| {
            bytes += put.bytes();
            let is_repeated = puts[..*before].iter().any(|other| other.has_key_of(put));
            let is_retry = put.session.is_some_and(|session| session.retry);
            bytes <= bytes_max
                && !is_repeated
                && !is_retry
                && self.writes.moves.takes_puts(put.place.namespace)
                && self.writes.check_position(&self.raft, put.session).is_ok()
                && self.is_remembered(put.session, index, before + 1)
        };
        puts.iter().take(PUTS_MAX).enumerate().take_while(is_bundled).count()
    }

    fn propose_bundle(
        &mut self,
        puts: &[WaitingPut],
        clock: Clock,
        outputs: &mut Outputs,
    ) -> Result<u64, Refusal> {
        let outcomes = puts.iter().filter(|put| put.session.is_some()).count();
        let version = self.clock.version_at(self.raft.next_index().0);
        let (index, bytes) = self.propose_stamped(clock, outcomes, |time_ms, index| {
            let new = puts.iter().map(|put| {
                let (key, value, ttl_ms) = put.parts();
                let expiry_ms = ttl_ms.map_or(0, |ttl| time_ms.saturating_add(ttl).max(1));
                NewPut { session: session_in(put.session, index), place: put.place, key, value, expiry_ms }
            });
            encode_bundle(time_ms, version, clock.level, clock.compresses, &new.collect::<Vec<_>>())
        })?;
        for &WaitingPut { origin, request, consistency, deadline, .. } in puts {
            let waiter = Waiter { index, version, origin, request, shape: Shape::Puts(1), deadline };
            self.writes.answer_early(consistency, waiter, outputs);
        }
        Ok(bytes)
    }
}
