//! Answers to cluster operations that change nothing: maps, users, and refusals.
//!
//! A leader of the meta shard that is cut off may have a successor with a newer map. It would report that a user does not
//! exist, for example, although the successor has added it. So an answer leaves only when the leadership was confirmed
//! after the request arrived: by the lease, or by an empty entry that a majority has accepted.

use bytes::Bytes;
use net::map::META_SHARD;
use net::protocol::{Refusal, Reply};
use raft::{Index, Nanos};

use crate::core::{Core, Effect, Origin};

/// Limit on the waiting answers; each may contain the whole map. Further requests are refused as busy.
const UNCONFIRMED_MAX: usize = 32;

/// An answer that waits.
pub(super) struct Unconfirmed {
    origin: Origin,
    reply: Reply,
    since: Nanos,
    /// An entry that was proposed after the request arrived.
    entry: Option<Index>,
}

impl Core {
    /// Sends an answer as soon as the leadership of the meta shard is confirmed.
    pub(super) fn answer_when_confirmed(&mut self, origin: Origin, reply: Reply) -> Result<(), Refusal> {
        if self.shards.replica_mut(META_SHARD).raft.lease_index(self.now).is_some() {
            self.effects.push(Effect::Reply { origin, reply });
        } else if self.control.unconfirmed.len() < UNCONFIRMED_MAX {
            self.control.unconfirmed.push(Unconfirmed { origin, reply, since: self.now, entry: None });
        } else {
            return Err(Refusal::Busy { retry_after_ms: 50 });
        }
        Ok(())
    }

    /// Sends the answers that are confirmed by now. Call it once per tick, as long as the term of the leadership lasts.
    pub(super) fn confirm_answers(&mut self) {
        if self.control.unconfirmed.is_empty() {
            return;
        }
        // A group that hibernated has its lease after one round of heartbeats, and needs no entry.
        self.shards.wake(META_SHARD, self.now);
        self.shards.touch(META_SHARD);
        let lease_wait = self.config.raft.tick.times(self.config.raft.heartbeat_ticks);
        let raft = &mut self.shards.replica_mut(META_SHARD).raft;
        let has_lease = raft.lease_index(self.now).is_some();
        let mut proposed = None;
        for mut waiting in std::mem::take(&mut self.control.unconfirmed) {
            let waited = self.now.since(waiting.since);
            if !has_lease && waiting.entry.is_none_or(|entry| entry > raft.applied()) {
                if waited < self.config.tuning.request_timeout {
                    if waiting.entry.is_none() && (waited >= lease_wait || !self.config.raft.lease) {
                        proposed =
                            proposed.or_else(|| raft.propose(Bytes::new()).ok().map(|(_, index)| index));
                        waiting.entry = proposed;
                    }
                    self.control.unconfirmed.push(waiting);
                    continue;
                }
                let why =
                    "the leader of the meta shard has no contact to a majority of its replicas".to_owned();
                waiting.reply.result = Err(Refusal::Unavailable { why });
            }
            self.effects.push(Effect::Reply { origin: waiting.origin, reply: waiting.reply });
        }
    }

    /// Refuses the requests whose answers wait, because the leadership has ended.
    pub(super) fn refuse_unconfirmed(&mut self) {
        for Unconfirmed { origin, reply, .. } in self.control.unconfirmed.drain(..) {
            let result = Err(Refusal::NotLeader { leader: None, epoch: self.map.epoch });
            self.effects.push(Effect::Reply { origin, reply: Reply { id: reply.id, result } });
        }
    }
}
