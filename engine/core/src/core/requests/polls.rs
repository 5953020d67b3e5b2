//! Requests that a leader holds until something happens: `RINGKV.WAIT` (`replica/waiters.rs`), `RINGKV.MESSAGES`
//! (`replica/messages.rs`) and `RINGKV.CHANGES` (`replica/watchers.rs`).
//!
//! They need no confirmation of the leadership, because a deposed leader only answers late. So they wake no hibernating
//! group, and their time limits do not depend on the ticks of a replica. Only a leader that has lost its quorum is woken, so
//! that it steps down.
//!
//! Invariant: the held requests of a core are bounded in bytes, apart from all others; so are its kept messages and changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use net::keys::changes::{self, BEAT, Mark};
use net::protocol::{Access, Answer, Op, Program, Refusal, Request};
use net::types::RequestId;
use raft::Nanos;
use raft::mutation::Mutation;

use super::programs::invalid;
use crate::blocking::FEW_KEYS_MAX;
use crate::cluster::replica_id::node_of;
use crate::convert::SPLITTING;
use crate::core::cluster::peers::Peers;
use crate::core::replica::{
    Clock, Messages, Output, Outputs, Poll, Replica, ReplicaId, Waiter, Wanted, Wants, Watcher,
};
use crate::core::shards::Shards;
use crate::core::storage::apply::CHANGES_PART;
use crate::core::{Busy, Core, Origin};
use crate::machine::History;
use crate::machine::changes::ChangeList;
use crate::machine::command::StoredKeyBuf;
use crate::machine::directive::{self, Space};
use crate::machine::names::{CHANGES, MESSAGES, WAIT};
use crate::machine::redis::Message;
use crate::width::{u64_of, usize_of};

/// Limit on the time for which a request is held.
const HOLD_MS_MAX: u64 = 60_000;
/// That of a watcher is longer, because thousands of them poll every shard.
const WATCH_HOLD_MS_MAX: u64 = 300_000;
/// Waits for many keys leave this part of the memory for held requests to the others.
const SMALL_WAITS_PART: u64 = 16;
/// Time between two checks of the time limits.
const LOOK_PAUSE: Nanos = Nanos::from_millis(10);
/// Limits on the messages that a core keeps. Those of the latest batch stay, whatever their size.
const KEPT_BYTES_MAX: u64 = 16 << 20;
/// What thinning may spare in one replica. That counts towards [`KEPT_BYTES_MAX`], and may take half of it.
const THINNED_BYTES: u64 = 320 << 10;
const KEPT_FOR: Nanos = Nanos::from_millis(30_000);
/// Spared changes may take this part of the memory for changes.
const SPARED_PART: u64 = 4;
const COUNT_PAUSE: Nanos = Nanos::from_millis(10_000);

/// What a core knows of the held requests and the messages of its replicas.
#[derive(Debug, Default)]
pub(crate) struct Polls {
    /// The shards that may hold requests.
    shards: BTreeSet<u32>,
    look_at: Nanos,
    /// The batches whose messages are kept, oldest first.
    kept: VecDeque<Kept>,
    kept_bytes: u64,
    /// The last thinned batch of each shard, until the messages that were spared are too old.
    thinned: BTreeMap<u32, Kept>,
    /// The chunks of changes that the replicas keep, oldest first, with their memory.
    chunks: VecDeque<(ReplicaId, usize)>,
    chunk_bytes: usize,
    /// The shards that may spare old changes for their watchers, and the memory of those.
    sparing: BTreeSet<u32>,
    spared_bytes: usize,
    count_at: Nanos,
    /// The connections that may have watchers, and the times at which each gets an answer, in order.
    watching: BTreeSet<(u32, u64)>,
    beats: VecDeque<(Nanos, (u32, u64))>,
}

#[derive(Debug)]
struct Kept {
    replica: ReplicaId,
    last_index: u64,
    bytes: u64,
    at: Nanos,
}

/// True if the leader may hold a request for seconds although nothing is wrong.
pub fn is_long_poll(op: &Op) -> bool {
    let Op::Execute { program, consistency: Access::Read(_) } = op else { return false };
    let name = program.commands.last().and_then(|command| command.args.first());
    name.is_some_and(|name| name == WAIT || name == MESSAGES || name == CHANGES)
}

impl Core {
    /// Holds a checked program for which [`is_long_poll`] is true.
    pub(crate) fn hold(
        &mut self,
        origin: Origin,
        request: &Request,
        program: &Program,
    ) -> Result<(), Refusal> {
        let replica = self.shards.replica(request.shard);
        if !replica.raft.is_leader() {
            return Err(replica.not_leader(self.cluster.map.epoch));
        }
        if self.shutdown.is_some() {
            return Err(Refusal::Unavailable { why: "this node is shutting down".to_owned() });
        }
        let holders = self.polls.shards.iter().filter_map(|shard| self.shards.get(*shard));
        let limit = self.config.inflight_bytes_max;
        let kept_bytes = if program.watched.len() > FEW_KEYS_MAX { limit / SMALL_WAITS_PART } else { 0 };
        let room_bytes = (limit - kept_bytes).saturating_sub(holders.map(Replica::held_bytes).sum());
        let clock = self.clock();
        let replica = self.shards.replica_mut(request.shard);
        let room = (room_bytes, self.polls.room_to_spare(self.config.inflight_bytes_max / CHANGES_PART));
        self.polls.hold((origin, request.id), program, replica, room, clock, &mut self.outputs)?;
        if replica.watchers.are_ready() {
            self.shards.touch(request.shard);
        }
        self.pass_outputs();
        Ok(())
    }
}

impl Polls {
    /// Passes a request to a leader, unless it needs `room_bytes` or more.
    fn hold(
        &mut self,
        (origin, request): (Origin, RequestId),
        program: &Program,
        replica: &mut Replica,
        (room_bytes, room_to_spare): (u64, usize),
        clock: Clock,
        outputs: &mut Outputs,
    ) -> Result<(), Refusal> {
        let until = |max_ms: &[u8]| {
            number(max_ms).map(|ms| clock.now.saturating_add(Nanos::from_millis(ms.min(HOLD_MS_MAX))))
        };
        let admit = |bytes| (bytes < room_bytes).then_some(()).ok_or(Busy::Occupied.refusal());
        let [command] = directive::split(program).1 else { return Err(malformed()) };
        match &command.args[..] {
            [name, since_us, max_ms, mode] if name == WAIT && !program.watched.is_empty() => {
                let (since_us, deadline) = (number(since_us)?, until(max_ms)?);
                let waiter =
                    Waiter { origin, request, keys: seen_keys(program), wants: wants(mode)?, deadline };
                if deadline == clock.now {
                    replica.waiters.cancel(&replica.raft, since_us, &waiter, outputs);
                } else {
                    admit(waiter.bytes())?;
                    replica.wait(since_us, waiter, clock, outputs);
                }
            }
            [name, args @ ..] if name == CHANGES => {
                let (poll, space) = (changes::Poll::decode(args).ok_or_else(malformed)?, Space::of(program));
                check_watch(replica, program.slot, space, poll.after)?;
                let wanted = Wanted { space, namespace: command.namespace, filter: poll.filter };
                self.spared_bytes += replica.changes.spare(&wanted, room_to_spare, clock.now);
                self.sparing.insert(replica.id.shard);
                let Some(after) = poll.after else {
                    outputs.push(Output::reply(origin, request, replica.present_mark()));
                    return Ok(());
                };
                let hold = Nanos::from_millis(WATCH_HOLD_MS_MAX.min(poll.hold_ms.into()));
                let deadline = clock.now.saturating_add(hold);
                let watcher =
                    Watcher { origin, request, wanted, after, bytes_max: usize_of(poll.bytes), deadline };
                admit(watcher.bytes())?;
                replica.watchers.add(watcher);
                self.expect_beat((origin.core, origin.connection.0), clock.now);
            }
            [name, after, _] if name == MESSAGES && after == "$" => {
                outputs.push(Output::reply(origin, request, Ok(present_position(replica)?)));
            }
            [name, after, max_ms, rest @ ..]
                if name == MESSAGES && (rest.is_empty() || rest == ["partial"]) =>
            {
                let (after, deadline) = (number(after)?, until(max_ms)?);
                admit(0)?;
                let is_partial = !rest.is_empty();
                replica.messages.add_poll(Poll { origin, request, after, is_partial, deadline });
                replica.messages.answer(replica.raft.applied().0, clock.now, outputs);
            }
            _ => return Err(malformed()),
        }
        self.shards.insert(replica.id.shard);
        Ok(())
    }

    fn expect_beat(&mut self, connection: (u32, u64), now: Nanos) {
        if self.watching.insert(connection) {
            let pause = Nanos::from_millis(u64::try_from(BEAT.as_millis()).unwrap_or(u64::MAX));
            self.beats.push_back((now.saturating_add(pause), connection));
        }
    }

    /// True if it is time for [`Polls::answer_due`].
    pub fn is_due(&self, now: Nanos) -> bool {
        !self.shards.is_empty() && now >= self.look_at
    }

    /// Answers the held requests whose time has come, and all of them during a shutdown.
    pub(crate) fn answer_due(
        &mut self,
        shards: &mut Shards,
        is_stopping: bool,
        clock: Clock,
        outputs: &mut Outputs,
    ) {
        self.look_at = clock.now.saturating_add(LOOK_PAUSE);
        while let Some((_, connection)) = self.beats.pop_front_if(|(at, _)| *at <= clock.now) {
            self.watching.remove(&connection);
            let mut beat = |replica: &mut Replica| {
                replica.watchers.beat(connection, replica.clock.reached(&replica.raft), outputs)
            };
            if self.shards.iter().any(|shard| shards.get_mut(*shard).is_some_and(&mut beat)) {
                self.expect_beat(connection, clock.now);
            }
        }
        self.shards.retain(|shard| {
            let Some(replica) = shards.get_mut(*shard) else { return false };
            if is_stopping {
                replica.release_held(clock.epoch, outputs);
            }
            let applied = replica.raft.applied().0;
            replica.waiters.on_time(clock.now, applied, outputs);
            replica.messages.answer(applied, clock.now, outputs);
            replica.watchers.on_time(clock.now, replica.clock.reached(&replica.raft), outputs);
            replica.held_bytes() > 0
        });
    }

    /// Wakes the hibernating leaders that hold requests, but do not hear a quorum. Another leader may be taking writes.
    pub(crate) fn wake_isolated(&self, shards: &mut Shards, peers: &Peers, now: Nanos) {
        for &shard in self.shards.iter().filter(|_| !Mutation::IsolatedLeaderHolds.is_active()) {
            let Some(replica) = shards.get(shard).filter(|replica| replica.raft.is_dormant()) else {
                continue;
            };
            let voters = &replica.members.conf.voters;
            let others = voters.iter().filter(|id| **id != replica.raft.id());
            let silent = others.filter(|id| peers.heard_at(node_of(id.0), shard).is_some_and(|(_, it)| it));
            if 2 * silent.count() >= voters.len() {
                shards.activate(shard, now);
            }
        }
    }

    /// Keeps the changes of a batch that a current replica has applied, within `bytes_max` for the core.
    pub(crate) fn keep_changes(
        &mut self,
        id: ReplicaId,
        changes: &ChangeList,
        shards: &mut Shards,
        bytes_max: u64,
        now: Nanos,
    ) {
        let replica = shards.replica_mut(id.shard);
        assert!(replica.id == id, "a replica keeps only its own changes");
        replica.changes.extend(changes, |bytes| {
            self.chunks.push_back((id, bytes));
            self.chunk_bytes += bytes;
        });
        // A replica whose watchers get events applies its puts at once, as after a read.
        if replica.watchers.on_changes(&changes.bytes) || replica.watchers.are_ready() {
            replica.apply.read_at = Some(now);
        }
        while u64_of(self.chunk_bytes + self.spared_bytes) > bytes_max
            && let Some((id, bytes)) = self.chunks.pop_front()
        {
            self.chunk_bytes -= bytes;
            let room_bytes = self.room_to_spare(bytes_max);
            if let Some(Replica { changes, .. }) = shards.current_mut(id) {
                let before = changes.spared.bytes();
                changes.drop_chunk(room_bytes);
                self.spared_bytes = (self.spared_bytes + changes.spared.bytes()).saturating_sub(before);
            }
        }
        if now >= self.count_at {
            self.count_spared(shards, bytes_max, now);
        }
    }

    /// Drops idle subjects, and counts the memory of the others: snapshots and removals of replicas free some too.
    #[cold]
    fn count_spared(&mut self, shards: &mut Shards, bytes_max: u64, now: Nanos) {
        let is_short = self.room_to_spare(bytes_max) < self.spared_bytes / 3;
        (self.spared_bytes, self.count_at) = (0, now.saturating_add(COUNT_PAUSE));
        self.sparing.retain(|shard| {
            let Some(Replica { changes, .. }) = shards.get_mut(*shard) else { return false };
            changes.spared.drop_idle(is_short, now);
            self.spared_bytes += changes.spared.bytes();
            changes.spared.bytes() > 0
        });
    }

    /// Returns the memory that is left for spared changes, if all changes may take `bytes_max`.
    fn room_to_spare(&self, bytes_max: u64) -> usize {
        usize_of(bytes_max / SPARED_PART).saturating_sub(self.spared_bytes)
    }

    /// Keeps the messages of a batch that a current replica has applied, and answers its polls.
    pub(crate) fn keep_messages(
        &mut self,
        id: ReplicaId,
        messages: Vec<(u64, Message)>,
        shards: &mut Shards,
        now: Nanos,
        outputs: &mut Outputs,
    ) {
        let Some(last_index) = messages.last().map(|(index, _)| *index) else { return };
        let replica = shards.replica_mut(id.shard);
        assert!(replica.id == id, "a replica keeps only its own messages");
        let bytes = replica.messages.extend(messages);
        replica.messages.answer(replica.raft.applied().0, now, outputs);
        self.kept.push_back(Kept { replica: id, last_index, bytes, at: now });
        self.kept_bytes += bytes;
        self.forget_messages(shards, now);
    }

    /// Panics if a held request would never time out, or if the kept messages exceed their limit.
    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, shards: &Shards) {
        let mut holders = shards.hosted().filter(|replica| replica.held_bytes() > 0);
        assert!(
            holders.all(|replica| self.shards.contains(&replica.id.shard)),
            "a held request is not watched"
        );
        assert_eq!(self.beats.len(), self.watching.len(), "each connection with watchers awaits one beat");
        assert!(self.beats.iter().is_sorted_by_key(|(at, _)| *at), "the next beat is the first");
        let chunk_bytes: usize = self.chunks.iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(self.chunk_bytes, chunk_bytes, "all kept changes are counted");
        assert!(self.kept.iter().is_sorted_by_key(|batch| batch.at), "the oldest messages are the first");
        let bytes: u64 = self.kept.iter().map(|batch| batch.bytes).sum();
        assert!(
            bytes == self.kept_bytes && (bytes <= KEPT_BYTES_MAX || self.kept.len() == 1),
            "{bytes} bytes of messages"
        );
        for Replica { id, changes, .. } in shards.hosted() {
            let chunks = self.chunks.iter().filter(|(owner, _)| owner == id).count();
            assert_eq!(chunks, changes.chunk_count(), "the core knows each chunk that it may have to drop");
            let is_counted = self.sparing.contains(&id.shard);
            assert!(
                is_counted || changes.spared.bytes() == 0,
                "spared changes are dropped when they are idle"
            );
        }
    }

    /// Drops the messages that exceed the limits.
    pub(crate) fn forget_messages(&mut self, shards: &mut Shards, now: Nanos) {
        let Polls { kept, kept_bytes, thinned, .. } = self;
        for (_, batch) in thinned.extract_if(.., |_, batch| now.since(batch.at) >= KEPT_FOR) {
            if let Some(replica) = shards.current_mut(batch.replica) {
                replica.messages.forget_through(batch.last_index);
            }
        }
        loop {
            let spared_bytes = u64_of(thinned.len()) * THINNED_BYTES;
            let are_too_many = *kept_bytes + spared_bytes > KEPT_BYTES_MAX && kept.len() > 1;
            let is_due = |oldest: &mut Kept| are_too_many || now.since(oldest.at) >= KEPT_FOR;
            let Some(oldest) = kept.pop_front_if(is_due) else { return };
            *kept_bytes -= oldest.bytes;
            let may_spare = spared_bytes < KEPT_BYTES_MAX / 2 || thinned.contains_key(&oldest.replica.shard);
            match shards.current_mut(oldest.replica) {
                Some(replica) if are_too_many && may_spare => {
                    replica.messages.thin_through(oldest.last_index);
                    thinned.insert(oldest.replica.shard, oldest);
                }
                Some(replica) => replica.messages.forget_through(oldest.last_index),
                None => {}
            }
        }
    }
}

/// Answers a subscriber that begins at this leader.
fn present_position(replica: &Replica) -> Result<Answer, Refusal> {
    // Messages that this leader is still replaying are older than the subscription.
    if !replica.knows_its_log() {
        return Err(Refusal::Unavailable { why: "the shard's leader is new; try again".to_owned() });
    }
    Ok(Messages::position(replica.raft.applied().0))
}

/// Checks that this leader can continue the feed of the shard whose first slot is `slot`, after a mark.
fn check_watch(replica: &Replica, slot: u16, space: Space, after: Option<Mark>) -> Result<(), Refusal> {
    let why = match after {
        _ if space == Space::Library => return Err(malformed()),
        _ if replica.slots.is_none_or(|slots| slots.first != slot) => SPLITTING,
        // This leader may be deposed.
        Some(mark) if mark.index > replica.clock.version_at(replica.raft.last_index().0) => {
            "the position lies beyond the log of the shard"
        }
        _ => return Ok(()),
    };
    Err(Refusal::Unavailable { why: why.to_owned() })
}

/// Returns the stored keys that a program watches, with their versions. A waiter does not care what an absent key held
/// meanwhile.
fn seen_keys(program: &Program) -> Vec<(Bytes, u64)> {
    let space = Space::of(program);
    let keys = program.watched.iter().map(|it| {
        let key = Bytes::copy_from_slice(StoredKeyBuf::in_space(space, it.namespace, &it.key).as_bytes());
        (key, if History::is_mark(it.version) { 0 } else { it.version })
    });
    keys.collect()
}

fn wants(mode: &[u8]) -> Result<Wants, Refusal> {
    match mode {
        b"all" => Ok(Wants::Change),
        b"one" => Ok(Wants::Element),
        _ => number(mode.strip_prefix(b"group:").ok_or_else(malformed)?).map(Wants::Entry),
    }
}

fn number(text: &[u8]) -> Result<u64, Refusal> {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn malformed() -> Refusal {
    invalid(
        "expected 'RINGKV.WAIT since_us max_ms one|all|group:N' with watched keys, 'RINGKV.MESSAGES after max_ms \
         [partial]', or 'RINGKV.CHANGES key options index skip max_ms bytes', as the only command of a read"
            .to_owned(),
    )
}
