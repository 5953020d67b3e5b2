//! Decides when waiting writes are proposed.
//!
//! Each *round* of proposals costs a log write, a message to each follower, and a wake-up of every node, however few puts it
//! has. So puts wait for the end of their turn, and longer while more puts of the core are uncommitted than are waiting. One
//! client never waits, and two do not wait for each other. With many clients, about two large rounds are in flight instead of
//! many small ones.
//!
//! Other writes of a leader wait likewise, as unchecked requests. All later writes queue behind them, so they keep their order.
//! Such a *deferred* write is *ready* for a round once the leader has fetched its [cold keys](crate::core::replica::Replica::fetch_keys).

use std::collections::VecDeque;

use bytes::Bytes;
use net::protocol::{Access, Op, Refusal, Request, WriteConsistency};
use raft::mutation::Mutation;
use raft::{Index, Nanos};

use super::checks::Checks;
use super::scripts::bytes_of;
use crate::core::replica::{Fetch, ReplicaId, WaitingPut};
use crate::core::storage::log::Log;
use crate::core::{Core, CoreConfig, Event, Origin, Shards};
use crate::machine::command::KeyPlace;
use crate::scripting::has_scripts;
use crate::width::{u64_of, usize_of};

/// Limit on the size of a bundle, and the part of a log segment that it may take: it cannot continue in the next one.
const BUNDLE_BYTES_MAX: u64 = 256 << 10;
const SEGMENT_PART: u64 = 8;
/// A round of this size is worth its cost, so it does not wait.
const ROUND_PUTS: usize = 512;
const ROUND_BYTES: u64 = 512 << 10;
/// Time after which a round keeps no other one waiting, so that a distant or missing majority delays puts only a little.
pub(crate) const ROUND_WAIT_MAX: Nanos = Nanos::from_millis(10);
/// Limits on the deferred writes that wait for their keys. Beyond them, each replica reads the keys.
const FETCH_WAIT_MAX: Nanos = Nanos::from_millis(20);
const DEFERRED_BYTES_MAX: u64 = 1 << 20;
/// Limit on the fetched records that deferred writes keep. The leader looks further ones up again.
const FETCHED_BYTES_MAX: usize = 4 << 20;
/// Number of waiting puts for which a replica keeps memory.
const KEPT_PUTS: usize = 32;

/// The waiting writes of a core, and its rounds in flight.
#[derive(Debug, Default)]
pub(crate) struct Bundles {
    /// The shards with waiting puts; and the number and size of those puts.
    shards: Vec<u32>,
    puts: usize,
    pub bytes: u64,
    /// True if a waiting put is answered before its commit, so that waiting would make it much slower.
    is_urgent: bool,
    /// The deferred writes; their size, and the number of the first one.
    deferred: VecDeque<Deferred>,
    deferred_bytes: u64,
    first: u64,
    /// The size of their fetched records.
    fetched_bytes: usize,
    /// The count and the size of those at the front that are ready.
    ready: usize,
    ready_bytes: u64,
    /// The fetch of the deferred write that the core is handling; `None` outside of a release.
    releasing: Option<Fetch>,
    /// The size of the round, from their release to the end of the turn.
    released: Option<usize>,
    /// The last entry that the core has proposed in this round.
    pub last: Option<(ReplicaId, Index)>,
    /// Oldest first.
    rounds: VecDeque<Round>,
}

impl Bundles {
    fn writes(&self) -> usize {
        self.puts + self.ready
    }

    pub(crate) fn is_round_full(&self) -> bool {
        self.writes() >= ROUND_PUTS || self.bytes + self.ready_bytes >= ROUND_BYTES
    }

    /// True if a request must be passed to [`Core::defer_write`].
    #[inline]
    pub(crate) fn defers(&self, request: &Request, shards: &Shards) -> bool {
        let is_behind = !self.deferred.is_empty();
        let may_wait = match &request.op {
            Op::Write { consistency, mutations, .. } => {
                is_behind || (!WaitingPut::fits(mutations) && *consistency == WriteConsistency::Strong)
            }
            Op::Execute { consistency: Access::Write(_), .. } => is_behind || !has_scripts(&request.op),
            _ => false,
        };
        may_wait
            && self.releasing.is_none()
            && shards.get(request.shard).is_some_and(|it| it.raft.is_leader())
    }

    /// Handles the end of a read for the deferred write with this number, which may be gone.
    pub(crate) fn on_fetched(&mut self, number: u64, found: Option<(Bytes, Bytes)>) {
        let at = number.checked_sub(self.first).map(usize_of);
        let Some(Deferred { fetch, .. }) = at.and_then(|at| self.deferred.get_mut(at)) else { return };
        assert!(fetch.reads > 0, "each read of a deferred write ends once");
        fetch.reads -= 1;
        if let Some((key, record)) = found.filter(|_| self.fetched_bytes < FETCHED_BYTES_MAX) {
            self.fetched_bytes += record.len();
            // A program may name a key twice.
            self.fetched_bytes -= fetch.records.insert(key, record).map_or(0, |earlier| earlier.len());
        }
    }

    /// Takes the fetch of the write that is being released, if that is for this shard.
    pub(crate) fn take_fetch(&mut self, shard: u32) -> Fetch {
        self.releasing.as_mut().filter(|fetch| fetch.shard == shard).map(std::mem::take).unwrap_or_default()
    }

    fn find_ready(&mut self, now: Nanos, is_ending: bool) {
        while let Some(write) = self.deferred.get(self.ready)
            && (write.fetch.reads == 0
                || now.since(write.at) >= FETCH_WAIT_MAX
                || self.deferred_bytes - self.ready_bytes > DEFERRED_BYTES_MAX
                || is_ending)
        {
            self.is_urgent |= matches!(write.request.op, Op::Write { consistency, .. } if consistency != WriteConsistency::Strong);
            (self.ready, self.ready_bytes) = (self.ready + 1, self.ready_bytes + write.bytes);
        }
    }

    fn should_wait(&mut self, shards: &Shards, now: Nanos) -> bool {
        let is_over = |round: &Round| {
            let (replica, index) = round.last;
            let raft = shards.current(replica).map(|replica| &replica.raft);
            now.since(round.at) >= ROUND_WAIT_MAX
                || raft.is_none_or(|raft| raft.committed() >= index || !raft.is_leader())
        };
        // A round that a later one has overtaken has a shard in trouble, which must not delay the others.
        if let Some(last_over) = self.rounds.iter().rposition(is_over) {
            self.rounds.drain(..=last_over);
        }
        let in_flight: usize = self.rounds.iter().map(|round| round.writes).sum();
        !self.is_urgent && !self.is_round_full() && self.writes() < in_flight
    }

    /// Lets a request wait for which [`Checks::may_bundle`] is true, and whose key has this slot.
    pub(crate) fn add_put(
        &mut self,
        origin: Origin,
        request: Request,
        slot: u16,
        deadline: Nanos,
        shards: &mut Shards,
    ) {
        let Request { id, shard, namespace, op: Op::Write { session, consistency, mut mutations }, .. } =
            request
        else {
            unreachable!("only writes are bundled")
        };
        let (place, put) = (KeyPlace { namespace, slot }, mutations.pop().expect("it has one put"));
        assert!(mutations.is_empty(), "only single puts are bundled");
        let put = WaitingPut { origin, request: id, place, session, consistency, put, deadline };
        self.puts += 1;
        self.bytes += put.bytes();
        self.is_urgent |= consistency != WriteConsistency::Strong;
        let waiting = &mut shards.replica_mut(shard).waiting_puts;
        if waiting.is_empty() {
            self.shards.push(shard);
        }
        waiting.push(put);
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, shards: &Shards) {
        assert!(self.released.is_none(), "a round is proposed in the turn of its release");
        assert!(self.deferred.iter().is_sorted_by_key(|it| it.at), "deferred writes keep their order");
        assert!(self.rounds.iter().is_sorted_by_key(|round| round.at), "the oldest round is the first");
        let bytes = |count| self.deferred.iter().take(count).map(|it| it.bytes).sum::<u64>();
        assert!(self.ready <= self.deferred.len(), "only deferred writes are ready");
        assert_eq!(self.ready_bytes, bytes(self.ready), "the ready writes are the first ones");
        assert_eq!(self.deferred_bytes, bytes(usize::MAX), "all deferred writes are counted");
        let fetched_bytes: usize = self.deferred.iter().map(|it| bytes_in(&it.fetch)).sum();
        assert_eq!(self.fetched_bytes, fetched_bytes, "all fetched records are counted");
        let mut waiting_bytes = 0;
        for replica in shards.hosted().filter(|it| !it.waiting_puts.is_empty()) {
            assert!(self.shards.contains(&replica.id.shard), "the next round proposes all waiting puts");
            waiting_bytes += replica.waiting_puts.iter().map(WaitingPut::bytes).sum::<u64>();
        }
        // Those of a removed replica count until the end of their round.
        assert!(self.bytes >= waiting_bytes, "waiting puts count as in flight");
        let puts: usize = shards.hosted().map(|it| it.waiting_puts.len()).sum();
        assert!(self.puts >= puts, "waiting puts count for their round");
    }
}

#[derive(Debug)]
struct Deferred {
    origin: Origin,
    request: Request,
    bytes: u64,
    at: Nanos,
    fetch: Fetch,
}

fn bytes_in(fetch: &Fetch) -> usize {
    fetch.records.values().map(Bytes::len).sum()
}

/// Writes that were proposed together.
#[derive(Debug)]
struct Round {
    writes: usize,
    at: Nanos,
    /// The last entry. The others share its log write and its messages, so they are committed at about the same time.
    last: (ReplicaId, Index),
}

impl Core {
    /// Lets a write wait for the round.
    pub(crate) fn defer_write(&mut self, origin: Origin, request: Request) {
        let (number, mut fetch) =
            (self.bundles.first + u64_of(self.bundles.deferred.len()), Fetch::default());
        if let Op::Execute { program, .. } = &request.op {
            let (clock, replica) = (self.clock(), self.shards.replica_mut(request.shard));
            if let Some(begun) = replica.fetch_keys(program, number, clock, &mut self.outputs) {
                fetch = begun;
                self.recent.expect_batch(replica, self.now);
                self.pass_outputs();
            }
        }
        let (bundles, bytes) = (&mut self.bundles, bytes_of(&request.op));
        if bundles.fetched_bytes + bytes_in(&fetch) > FETCHED_BYTES_MAX {
            fetch.records.clear();
        }
        bundles.fetched_bytes += bytes_in(&fetch);
        bundles.deferred_bytes += bytes;
        bundles.deferred.push_back(Deferred { origin, request, bytes, at: self.now, fetch });
        bundles.find_ready(self.now, false);
        // The driver limits the time for the events of a turn, but not for its end.
        if bundles.is_round_full() {
            self.release_writes();
        }
    }

    /// Handles the deferred writes that are ready, unless they should wait for more. [`Self::propose_round`] must follow in this
    /// turn.
    pub(crate) fn release_writes(&mut self) {
        assert!(self.bundles.releasing.is_none(), "a released write releases no others");
        let (bundles, is_ending) = (&mut self.bundles, self.shutdown.is_some());
        bundles.find_ready(self.now, is_ending);
        let is_due = is_ending || bundles.released.is_some();
        if bundles.ready == 0 || (!is_due && bundles.should_wait(&self.shards, self.now)) {
            return;
        }
        if bundles.released.is_none() {
            bundles.last = None;
        }
        *bundles.released.get_or_insert(bundles.puts) += bundles.ready;
        bundles.deferred_bytes -= std::mem::take(&mut bundles.ready_bytes);
        bundles.first += u64_of(bundles.ready);
        for _ in 0..std::mem::take(&mut bundles.ready) {
            let Deferred { origin, request, fetch, .. } =
                self.bundles.deferred.pop_front().expect("it was ready");
            self.bundles.fetched_bytes -= bytes_in(&fetch);
            self.bundles.releasing = Some(fetch);
            self.handle(Event::Request { origin, request });
        }
        self.bundles.releasing = None;
    }

    /// Proposes all waiting puts, unless they should wait for more.
    pub(crate) fn propose_round(&mut self) {
        let bundles = &mut self.bundles;
        if bundles.released.is_none() {
            if bundles.shards.is_empty()
                || bundles.ready > 0
                || (self.shutdown.is_none() && bundles.should_wait(&self.shards, self.now))
            {
                return;
            }
            bundles.last = None;
        }
        let writes = bundles.released.take().unwrap_or(bundles.puts);
        for position in 0..self.bundles.shards.len() {
            self.propose_waiting(self.bundles.shards[position]);
        }
        let bundles = &mut self.bundles;
        bundles.shards.clear();
        (bundles.puts, bundles.bytes, bundles.is_urgent) = (0, 0, false);
        bundles.rounds.extend(bundles.last.map(|last| Round { writes, at: self.now, last }));
    }

    /// Proposes the waiting puts of a shard.
    pub(crate) fn propose_waiting(&mut self, shard: u32) {
        let Some(replica) = self.shards.get_mut(shard).filter(|it| !it.waiting_puts.is_empty()) else {
            return;
        };
        let mut puts = std::mem::take(&mut replica.waiting_puts);
        let bytes = puts.iter().map(WaitingPut::bytes).sum::<u64>();
        (self.bundles.puts, self.bundles.bytes) =
            (self.bundles.puts - puts.len(), self.bundles.bytes - bytes);
        // A split may have begun meanwhile, or a new leader may have learned of a lock.
        puts.retain(|put| {
            let moved = self.checks().check_slot(shard, put.place.slot).err();
            let moved = moved.filter(|_| !Mutation::BundlePastSplit.is_active());
            let refusal = moved.or_else(|| self.shards.replica(shard).locks.check(put.put.key()).err());
            refusal.inspect(|refusal| self.refuse_puts(std::slice::from_ref(put), refusal)).is_none()
        });
        let (bytes_max, clock, mut rest) =
            (bundle_bytes_max(&self.log, &self.config), self.clock(), &puts[..]);
        while !rest.is_empty() {
            let replica = self.shards.replica_mut(shard);
            let (count, proposed) = replica.propose_puts(rest, bytes_max, clock, &mut self.outputs);
            assert!(count > 0, "each attempt takes at least one put");
            match proposed {
                Ok(bytes) => {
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
    }

    fn refuse_puts(&mut self, puts: &[WaitingPut], refusal: &Refusal) {
        self.counters.refused += u64_of(puts.len());
        puts.iter().for_each(|put| self.outputs.push(put.refuse(refusal.clone())));
        self.pass_outputs();
    }
}

/// A bundle must fit wherever another entry does.
fn bundle_bytes_max(log: &Log, config: &CoreConfig) -> u64 {
    let wal = log.wal.borrow();
    let in_log = (wal.config().segment_bytes / SEGMENT_PART).min(u64_of(wal.config().payload_bytes_max) / 2);
    BUNDLE_BYTES_MAX.min(in_log).min(config.raft.append_bytes_max)
}

impl Checks<'_> {
    /// True if the request is a put that may wait for others.
    pub(crate) fn may_bundle(&self, request: &Request) -> bool {
        matches!(&request.op, Op::Write { mutations, .. } if WaitingPut::fits(mutations))
            && self.shards.get(request.shard).is_some_and(|replica| replica.raft.is_leader())
    }
}
