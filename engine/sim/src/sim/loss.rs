//! The loss of a value on all replicas, in a cluster whose data rot. Some runs lose it among the faults, and overwrite it after
//! them. All lose it in the recovered cluster, and then use it, often beside crashes and partitions.
//!
//! Property: a lost key fails alone. A write that needs the value is refused, as is a read. All replicas continue with the same
//! state, they serve the other keys, and a put replaces the value.

use bytes::Bytes;
use net::protocol::{Answer, Expected, Mutation, Op, ReadConsistency, Refusal};
use net::slot::slot_of;
use net::types::RequestId;
use raft::Term;

use super::client::shard_of;
use super::oracle::{Verdict, violated};
use super::plan::{MS, SECOND};
use super::requests::{put_op, stored_key, write_op};
use super::rng::Rng;
use super::store::SimEngine;
use super::trace::note;
use super::world::World;
use crate::core::ConnectionId;
use crate::machine::command::LOST_VALUE;
use crate::store::StorageEngine;

/// The connection of these requests.
pub(super) const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 9);
pub(super) const FAILS_ALONE: &str = "a lost key fails alone";
const LOST: Bytes = Bytes::from_static(b"{lost}");
const OTHER: Bytes = Bytes::from_static(b"{lost}other");
/// Limit on the time of a request with its retries, and of each attempt.
const BOUND: u64 = 40 * SECOND;
const ATTEMPT: u64 = 3 * SECOND;

fn get(key: Bytes) -> Op {
    Op::Get { key, consistency: ReadConsistency::Linearizable }
}

/// Returns the stored key of the value.
pub(super) fn lost_key() -> Bytes {
    stored_key(&LOST)
}

impl World {
    fn shard_of_loss(&self) -> u32 {
        shard_of(self.newest_map(), slot_of(&LOST))
    }

    fn draw_value(&mut self) -> Bytes {
        Bytes::from_iter((0..256).flat_map(|_| self.streams.values.next().to_le_bytes()))
    }

    /// Writes the value during the faults, and damages each copy as soon as it is in a file.
    pub(super) fn lose_early(&mut self, node: usize, shard: u32, engine: &SimEngine) {
        let Some(due) = self.setup.losses.value_lost_at.filter(|_| !self.healed) else { return };
        if self.now >= due && self.loss_reply.as_ref().is_none_or(|reply| reply.result.is_err()) {
            self.setup.losses.value_lost_at = Some(self.now + SECOND);
            let value = self.draw_value();
            self.ask_about_loss(&put_op(LOST, value));
        }
        if engine.damage_value(&lost_key()) {
            note!(self.now, self.nodes[node].id, 0, "lose a value", shard = shard);
        }
    }

    /// Demands that the shard serves without that value, and lets an operator overwrite it.
    pub(super) fn end_early_loss(&mut self) -> Verdict {
        if self.setup.losses.value_lost_at.is_none() || self.setup.plan.store.values.rot == 0 {
            return Ok(());
        }
        self.heal()?;
        self.demand_answer(&get(OTHER), Result::is_ok)?;
        self.demand_answer(&put_op(LOST, OTHER), Result::is_ok)
    }

    /// Damages a value on all replicas of a shard, and uses it.
    pub(super) fn lose_value(&mut self) -> Verdict {
        if self.setup.plan.store.values.rot == 0 {
            return Ok(());
        }
        let value = self.draw_value();
        let put = |key| put_op(key, value.clone());
        let is_written = |result: &Result<Answer, Refusal>| result.is_ok();
        let is_there = |result: &Result<Answer, Refusal>| matches!(result, Ok(Answer::Value { value: Some(it), .. }) if it.data == value);
        self.demand_answer(&put(LOST), is_written)?;
        self.demand_answer(&put(OTHER), is_written)?;
        self.recover()?;
        let (shard, key) = (self.shard_of_loss(), lost_key());
        note!(self.now, 0, 0, "lose a value", shard = shard);
        let voters = self.conf_state(shard).unwrap_or_default().voters;
        let is_single = voters.len() == 1;
        let is_lost = |result: &Result<Answer, Refusal>| match result {
            Err(Refusal::Conflict { why }) => why == LOST_VALUE || (is_single && why.contains("damaged")),
            Err(Refusal::Internal { why }) => is_single && why.contains("damaged"),
            _ => false,
        };
        for voter in voters {
            let engine = self.engine_of(shard, voter).expect("all voters run");
            engine.flush().expect("a simulated engine always can");
            assert!(engine.damage_value(&key), "the value is in a file");
            // Otherwise a cache might have the value, and the oracle could not tell which replicas execute the write.
            engine.verify_all();
        }
        // A stored snapshot would give a new replica the value.
        for slot in self.nodes.iter_mut().flat_map(|node| &mut node.cores) {
            slot.snapshots.retain(|(of, _), _| *of != shard);
        }
        self.oracle.expect_loss(shard, &key, is_single);
        let swap =
            Mutation::CompareAndSwap { key: LOST, expected: Expected::Value(value.clone()), new: None };
        let swap = write_op(vec![swap]);
        self.disturb_agreement(&swap)?;
        self.demand_answer(&swap, is_lost)?;
        self.demand_answer(&get(OTHER), is_there)?;
        self.demand_answer(&get(LOST), is_lost)?;
        self.setup.losses.restarted_in = None;
        // A single replica stores no marker, so it stays damaged.
        if !is_single {
            self.recover()?;
        }
        self.demand_answer(&put(LOST), is_written)?;
        self.demand_answer(&get(LOST), is_there)?;
        self.recover()
    }

    /// Sometimes sends a write that needs the lost value, and crashes or cuts off nodes while the replicas agree on the loss.
    fn disturb_agreement(&mut self, write: &Op) -> Verdict {
        let (mut rng, term) = (Rng::new(self.now, "agreement"), self.term_of_loss());
        for _ in 0..rng.below(4) {
            self.ask_about_loss(write);
            self.run_until(self.now + rng.below(5 * SECOND))?;
            let node = rng.index(self.nodes.len());
            if self.nodes[node].up && rng.coin() {
                self.setup.losses.restarted_in = term;
                self.crash(node);
            } else {
                note!(self.now, self.nodes[node].id, 0, "cut");
                for other in (0..self.nodes.len()).filter(|other| *other != node) {
                    self.network.cut(&[(node, other), (other, node)], true);
                }
            }
            self.run_until(self.now + rng.below(4 * SECOND))?;
            self.heal()?;
        }
        Ok(())
    }

    fn term_of_loss(&self) -> Option<Term> {
        self.replicas_of(self.shard_of_loss()).map(|replica| replica.raft.term()).max()
    }

    /// True if the shard has halted, and cannot know that no leader has executed and answered the write before a restart.
    pub(super) fn may_have_used_lost_value(&self) -> bool {
        self.setup.losses.restarted_in.is_some_and(|term| Some(term) != self.term_of_loss())
            && self.replicas_of(self.shard_of_loss()).any(|replica| replica.apply.is_halted())
    }

    /// Sends a request to the leader, if there is one.
    fn ask_about_loss(&mut self, op: &Op) -> RequestId {
        let (id, shard) = (RequestId(self.now), self.shard_of_loss());
        if let Some(node) = self.leader_of(shard) {
            self.push_request(node, CONNECTION, self.request(id, shard, op.clone()));
        }
        id
    }

    /// Repeats a request at the leader until it has a final answer, which must be right.
    fn demand_answer(&mut self, op: &Op, is_right: impl Fn(&Result<Answer, Refusal>) -> bool) -> Verdict {
        let deadline = self.now + BOUND;
        while self.now < deadline {
            let (id, end) = (self.ask_about_loss(op), self.now + ATTEMPT);
            while self.now < end && self.loss_reply.as_ref().is_none_or(|reply| reply.id != id) {
                self.run_until(self.now + 50 * MS)?;
            }
            match self.loss_reply.take_if(|reply| reply.id == id).map(|reply| reply.result) {
                Some(result) if is_right(&result) => return Ok(()),
                Some(result @ (Ok(_) | Err(Refusal::Conflict { .. }))) => {
                    return violated(FAILS_ALONE, format!("{op:?} has got {result:?}"));
                }
                _ => {}
            }
        }
        violated(FAILS_ALONE, format!("shard {} does not answer {op:?}", self.shard_of_loss()))
    }
}
