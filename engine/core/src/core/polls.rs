//! Requests that a leader holds until something happens: `RINGKV.WAIT` (`replica/waiters.rs`) and `RINGKV.MESSAGES`
//! (`replica/messages.rs`).
//!
//! They need no confirmation of the leadership, because a deposed leader only answers late. So they wake no hibernating
//! group, and their time limits do not depend on the ticks of a replica.
//!
//! Invariant: the held requests of a core are bounded in bytes, apart from all others; so are its kept messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use net::protocol::{Access, Op, Program, Refusal, Request};
use raft::Nanos;

use super::programs::invalid;
use super::replica::{Messages, Poll, ReplicaId, Waiter, Wants};
use super::{Core, Origin};
use crate::machine::History;
use crate::machine::command::StoredKeyBuf;
use crate::machine::directive::{self, Space};
use crate::machine::redis::Message;

const WAIT: &[u8] = b"RINGKV.WAIT";
const MESSAGES: &[u8] = b"RINGKV.MESSAGES";

/// Limit on the time for which a request is held.
const HOLD_MS_MAX: u64 = 60_000;
/// Time between two checks of the time limits.
const LOOK_PAUSE: Nanos = Nanos::from_millis(10);
/// Limits on the messages that a core keeps. Those of the latest batch stay, whatever their size.
const KEPT_BYTES_MAX: u64 = 16 << 20;
const KEPT_FOR: Nanos = Nanos::from_millis(30_000);

/// What a core knows of the held requests and the messages of its replicas.
#[derive(Debug, Default)]
pub(super) struct Polls {
    /// The shards that may hold requests.
    shards: BTreeSet<u32>,
    look_at: Nanos,
    /// The batches whose messages are kept, oldest first.
    kept: VecDeque<Kept>,
    kept_bytes: u64,
    /// The last thinned batch of each shard, until the messages that were spared are too old.
    thinned: BTreeMap<u32, Kept>,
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
    name.is_some_and(|name| name == WAIT || name == MESSAGES)
}

impl Core {
    /// Holds a checked program for which [`is_long_poll`] is true.
    pub(super) fn hold(
        &mut self,
        origin: Origin,
        request: &Request,
        program: &Program,
    ) -> Result<(), Refusal> {
        let shard = request.shard;
        let replica = self.shards.replica(shard);
        if !replica.raft.is_leader() {
            return Err(replica.not_leader(self.map.epoch));
        }
        if self.shutdown.is_some() {
            return Err(Refusal::Unavailable { why: "this node is shutting down".to_owned() });
        }
        let [command] = directive::split(program).1 else { return Err(malformed()) };
        match &command.args[..] {
            [name, since_us, max_ms, mode] if name == WAIT && !program.watched.is_empty() => {
                let (since_us, deadline) = (number(since_us)?, self.hold_until(max_ms)?);
                let (keys, wants) = (seen_keys(program), wants(mode)?);
                self.wait(shard, since_us, Waiter { origin, request: request.id, keys, wants, deadline })?;
            }
            [name, after, _] if name == MESSAGES && after == "$" => {
                // Messages that this leader is still replaying are older than the subscription.
                if !replica.knows_its_log() {
                    return Err(Refusal::Unavailable {
                        why: "the shard's leader is new; try again".to_owned(),
                    });
                }
                let position = Messages::position(replica.raft.applied().0);
                self.answer(origin, request, Ok(position));
            }
            [name, after, max_ms, rest @ ..]
                if name == MESSAGES && (rest.is_empty() || rest == ["partial"]) =>
            {
                let (after, deadline) = (number(after)?, self.hold_until(max_ms)?);
                self.admit_held(0)?;
                let replica = self.shards.replica_mut(shard);
                let is_partial = !rest.is_empty();
                replica.messages.add_poll(Poll { origin, request: request.id, after, is_partial, deadline });
                replica.messages.answer(replica.raft.applied().0, self.now, &mut self.outputs);
            }
            _ => return Err(malformed()),
        }
        self.polls.shards.insert(shard);
        self.pass_outputs();
        Ok(())
    }

    fn wait(&mut self, shard: u32, since_us: u64, waiter: Waiter) -> Result<(), Refusal> {
        if waiter.deadline == self.now {
            self.shards.replica_mut(shard).cancel_wait(since_us, &waiter, &mut self.outputs);
        } else {
            self.admit_held(waiter.bytes())?;
            let clock = self.clock();
            self.shards.replica_mut(shard).wait(since_us, waiter, clock, &mut self.outputs);
        }
        Ok(())
    }

    fn hold_until(&self, max_ms: &[u8]) -> Result<Nanos, Refusal> {
        Ok(self.now.saturating_add(Nanos::from_millis(number(max_ms)?.min(HOLD_MS_MAX))))
    }

    fn admit_held(&self, bytes: u64) -> Result<(), Refusal> {
        let replicas = self.polls.shards.iter().filter_map(|shard| self.shards.get(*shard));
        let held: u64 = replicas.map(|replica| replica.held_bytes()).sum();
        if held + bytes >= self.config.inflight_bytes_max {
            return Err(Refusal::Busy { retry_after_ms: 100 });
        }
        Ok(())
    }

    /// Answers the held requests whose time has come, and all of them during a shutdown.
    pub(super) fn settle_polls(&mut self) {
        if self.polls.shards.is_empty() || self.now < self.polls.look_at {
            return;
        }
        self.polls.look_at = self.now.saturating_add(LOOK_PAUSE);
        self.polls.shards.retain(|shard| {
            let Some(replica) = self.shards.get_mut(*shard) else { return false };
            if self.shutdown.is_some() {
                replica.release_held(self.map.epoch, &mut self.outputs);
            }
            let applied = replica.raft.applied().0;
            replica.waiters.on_time(self.now, applied, &mut self.outputs);
            replica.messages.answer(applied, self.now, &mut self.outputs);
            replica.held_bytes() > 0
        });
        self.pass_outputs();
    }

    /// Keeps the messages of a batch that a current replica has applied, and answers its polls.
    pub(super) fn keep_messages(&mut self, id: ReplicaId, messages: Vec<(u64, Message)>) {
        let Some(last_index) = messages.last().map(|(index, _)| *index) else { return };
        let replica = self.shards.replica_mut(id.shard);
        let bytes = replica.messages.extend(messages);
        replica.messages.answer(replica.raft.applied().0, self.now, &mut self.outputs);
        self.polls.kept.push_back(Kept { replica: id, last_index, bytes, at: self.now });
        self.polls.kept_bytes += bytes;
        self.forget_messages();
    }

    /// Drops the messages that exceed the limits.
    pub(super) fn forget_messages(&mut self) {
        let Polls { kept, kept_bytes, thinned, .. } = &mut self.polls;
        for (_, batch) in thinned.extract_if(.., |_, batch| self.now.since(batch.at) >= KEPT_FOR) {
            if let Some(replica) = self.shards.current_mut(batch.replica) {
                replica.messages.forget_through(batch.last_index);
            }
        }
        loop {
            let are_too_many = *kept_bytes > KEPT_BYTES_MAX && kept.len() > 1;
            let is_due = |oldest: &mut Kept| are_too_many || self.now.since(oldest.at) >= KEPT_FOR;
            let Some(oldest) = kept.pop_front_if(is_due) else { return };
            *kept_bytes -= oldest.bytes;
            match self.shards.current_mut(oldest.replica) {
                Some(replica) if are_too_many => {
                    replica.messages.thin_through(oldest.last_index);
                    thinned.insert(oldest.replica.shard, oldest);
                }
                Some(replica) => replica.messages.forget_through(oldest.last_index),
                None => {}
            }
        }
    }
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
        "expected 'RINGKV.WAIT since_us max_ms one|all|group:N' with watched keys, or 'RINGKV.MESSAGES after max_ms \
         [partial]', as the only command of a read"
            .to_owned(),
    )
}
