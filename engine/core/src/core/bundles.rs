//! Decides when waiting puts are proposed.
//!
//! Each *round* of proposals costs a log write, a message to each follower, and a wake-up of every node, however few puts it
//! has. So puts wait for the end of their turn, and longer while more puts of the core are uncommitted than are waiting. One
//! client never waits, and two do not wait for each other. With many clients, about two large rounds are in flight instead of
//! many small ones.

use std::collections::VecDeque;

use net::protocol::{Op, Refusal, Request, WriteConsistency};
use raft::mutation::AddedMutation;
use raft::{Index, Nanos};

use super::replica::{ReplicaId, WaitingPut};
use super::{Core, Origin};
use crate::cluster::level;
use crate::machine::command::KeyPlace;
use crate::width::u64_of;

/// Limit on the size of a bundle, and the part of a log segment that it may take: it cannot continue in the next one.
const BUNDLE_BYTES_MAX: u64 = 256 << 10;
const SEGMENT_PART: u64 = 8;
/// A round of this size is worth its cost, so it does not wait.
const ROUND_PUTS: usize = 512;
const ROUND_BYTES: u64 = 512 << 10;
/// Time after which a round keeps no other one waiting, so that a distant or missing majority delays puts only a little.
const ROUND_WAIT_MAX: Nanos = Nanos::from_millis(10);
/// Number of waiting puts for which a replica keeps memory.
const KEPT_PUTS: usize = 32;

/// The waiting puts of a core, and its rounds in flight.
#[derive(Debug, Default)]
pub(super) struct Bundles {
    /// The shards with waiting puts; and the number and size of those puts.
    shards: Vec<u32>,
    puts: usize,
    pub bytes: u64,
    /// True if a waiting put is answered before its commit, so that waiting would make it much slower.
    is_urgent: bool,
    /// Oldest first.
    rounds: VecDeque<Round>,
}

impl Bundles {
    pub fn is_round_full(&self) -> bool {
        self.puts >= ROUND_PUTS || self.bytes >= ROUND_BYTES
    }
}

/// Puts that were proposed together.
#[derive(Debug)]
struct Round {
    puts: usize,
    at: Nanos,
    /// The last entry. The others share its log write and its messages, so they are committed at about the same time.
    last: (ReplicaId, Index),
}

impl Core {
    /// True if the request is a put that may wait for others.
    pub(super) fn may_bundle(&self, request: &Request) -> bool {
        self.map.level >= level::BUNDLES
            && matches!(&request.op, Op::Write { mutations, .. } if WaitingPut::fits(mutations))
            && self.shards.get(request.shard).is_some_and(|replica| replica.raft.is_leader())
    }

    /// Lets a request wait for which [`Self::may_bundle`] is true, and whose key has this slot.
    pub(super) fn add_put(&mut self, origin: Origin, request: Request, slot: u16) {
        let Request { id, shard, namespace, op: Op::Write { session, consistency, mut mutations }, .. } =
            request
        else {
            unreachable!("only writes are bundled")
        };
        let (place, put) = (KeyPlace { namespace, slot }, mutations.pop().expect("it has one put"));
        let put =
            WaitingPut { origin, request: id, place, session, consistency, put, deadline: self.deadline() };
        self.bundles.puts += 1;
        self.bundles.bytes += put.bytes();
        self.bundles.is_urgent |= consistency != WriteConsistency::Strong;
        let waiting = &mut self.shards.replica_mut(shard).waiting_puts;
        if waiting.is_empty() {
            self.bundles.shards.push(shard);
        }
        waiting.push(put);
    }

    /// Proposes all waiting puts, unless they should wait for more.
    pub(super) fn propose_round(&mut self) {
        if self.bundles.shards.is_empty() || self.should_wait() {
            return;
        }
        let (puts, mut last) = (self.bundles.puts, None);
        for position in 0..self.bundles.shards.len() {
            last = self.propose_waiting(self.bundles.shards[position]).or(last);
        }
        let bundles = &mut self.bundles;
        bundles.shards.clear();
        (bundles.puts, bundles.bytes, bundles.is_urgent) = (0, 0, false);
        bundles.rounds.extend(last.map(|last| Round { puts, at: self.now, last }));
    }

    fn should_wait(&mut self) -> bool {
        let is_over = |round: &Round| {
            let (replica, index) = round.last;
            let raft = self.shards.current(replica).map(|replica| &replica.raft);
            self.now.since(round.at) >= ROUND_WAIT_MAX
                || raft.is_none_or(|raft| raft.committed() >= index || !raft.is_leader())
        };
        // A round that a later one has overtaken has a shard in trouble, which must not delay the others.
        if let Some(last_over) = self.bundles.rounds.iter().rposition(is_over) {
            self.bundles.rounds.drain(..=last_over);
        }
        let Bundles { puts, is_urgent, ref rounds, .. } = self.bundles;
        let is_due = is_urgent || self.bundles.is_round_full() || self.shutdown.is_some();
        !is_due && puts < rounds.iter().map(|round| round.puts).sum()
    }

    /// Proposes the waiting puts of a shard. Returns their last entry, if there is any.
    pub(super) fn propose_waiting(&mut self, shard: u32) -> Option<(ReplicaId, Index)> {
        let replica = self.shards.get_mut(shard).filter(|replica| !replica.waiting_puts.is_empty())?;
        let (mut puts, mut last) = (std::mem::take(&mut replica.waiting_puts), None);
        let bytes = puts.iter().map(WaitingPut::bytes).sum::<u64>();
        (self.bundles.puts, self.bundles.bytes) =
            (self.bundles.puts - puts.len(), self.bundles.bytes - bytes);
        // A split may have begun meanwhile.
        puts.retain(|put| match self.check_slot(shard, put.place.slot) {
            Err(refusal) if !AddedMutation::BundlePastSplit.is_active() => {
                self.refuse_puts(std::slice::from_ref(put), &refusal);
                false
            }
            _ => true,
        });
        let (bytes_max, clock, mut rest) = (self.bundle_bytes_max(), self.clock(), &puts[..]);
        while !rest.is_empty() {
            let replica = self.shards.replica_mut(shard);
            let (count, proposed) = replica.propose_puts(rest, bytes_max, clock, &mut self.outputs);
            match proposed {
                Ok(bytes) => {
                    last = Some((replica.id, replica.raft.last_index()));
                    self.recent.note(replica, rest[..count].iter().map(|it| it.put.key()), self.now);
                    self.note_proposal(shard, bytes);
                }
                Err(refusal) => self.refuse_puts(&rest[..count], &refusal),
            }
            rest = &rest[count..];
        }
        puts.clear();
        puts.shrink_to(KEPT_PUTS);
        self.shards.replica_mut(shard).waiting_puts = puts;
        last
    }

    fn refuse_puts(&mut self, puts: &[WaitingPut], refusal: &Refusal) {
        self.counters.refused += u64_of(puts.len());
        puts.iter().for_each(|put| self.outputs.push(put.refuse(refusal.clone())));
        self.pass_outputs();
    }

    /// A bundle must fit wherever another entry does.
    fn bundle_bytes_max(&self) -> u64 {
        let wal = self.log.wal.borrow();
        let in_log =
            (wal.config().segment_bytes / SEGMENT_PART).min(u64_of(wal.config().payload_bytes_max) / 2);
        BUNDLE_BYTES_MAX.min(in_log).min(self.config.raft.append_bytes_max)
    }
}
