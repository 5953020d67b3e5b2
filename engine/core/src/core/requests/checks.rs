//! Checks of requests against the limits of the node, the cluster map and the slots of replicas. They change nothing.

use net::map::{ClusterMap, META_SHARD, ShardInfo, SlotRange};
use net::protocol::{Expected, Mutation, Op, Oversize, Refusal, Request, SESSION_WINDOW, SessionStamp};
use net::slot::slot_of;

use crate::convert::SPLITTING;
use crate::core::CoreConfig;
use crate::core::shards::Shards;
use crate::width::{u64_of, usize_of};

/// What a request is checked against. The checks of programs and scripts lie in their modules.
pub(crate) struct Checks<'a> {
    pub config: &'a CoreConfig,
    pub map: &'a ClusterMap,
    pub shards: &'a Shards,
}

impl Checks<'_> {
    /// Returns the shard if it takes such requests: the meta shard has no keys.
    pub fn shard_of(&self, shard: u32, is_admin: bool) -> Option<&ShardInfo> {
        // Shards are listed in order, the meta shard first.
        self.map.shards.get(usize_of(shard)).filter(|_| is_admin || shard != META_SHARD)
    }

    /// Returns the refusal for a shard whose replica on this node is missing or not a member.
    pub(crate) fn not_here(&self, shard: u32) -> Refusal {
        let leader = self.shards.leader(shard).filter(|leader| *leader != self.config.node);
        Refusal::NotLeader { leader, epoch: self.map.epoch }
    }

    /// Returns the shard's slots if they match the cluster map. Full scans follow the map, so keys that moved
    /// to a shard that it does not list yet must not look deleted.
    pub(crate) fn listed_slots(&self, request: &Request) -> Result<SlotRange, Refusal> {
        let (shard, slots) = (request.shard, self.slots(request.shard)?);
        let info = self.map.shard(shard);
        // A client with an older map would continue its scan at the former end of the shard.
        if info.is_some_and(|info| request.epoch < info.plan.epoch) {
            return Err(Refusal::WrongShard { epoch: self.map.epoch });
        }
        match info.and_then(|info| info.slots) {
            Some(listed) if listed != slots => Err(self.not_in_shard(shard, listed.last)),
            _ => Ok(slots),
        }
    }

    /// Returns the slots of a user shard. A replica that was created before the cluster map of its node
    /// listed the shard does not know them yet; it has no data either.
    pub fn slots(&self, shard: u32) -> Result<SlotRange, Refusal> {
        let replica = self.shards.get(shard);
        replica.and_then(|replica| replica.slots).ok_or_else(|| self.not_here(shard))
    }

    /// Checks the session and every mutation of a write; `admit` checks the load. Returns the slots of its keys.
    pub(crate) fn check_write(
        &self,
        request: &Request,
        admit: impl FnOnce() -> Result<(), Refusal>,
    ) -> Result<SlotsOf, Refusal> {
        let Request { shard, op: Op::Write { session, ref mutations, .. }, .. } = *request else {
            unreachable!("the request is a write")
        };
        check_session(session.as_ref())?;
        admit()?;
        if mutations.is_empty() {
            return Err(Refusal::Invalid { why: "a write needs at least one mutation".to_owned() });
        }
        let (mut total, mut compared) = (0, 0);
        let mut slots = SlotsOf::new();
        for mutation in mutations {
            let (key, value, expected) = match mutation {
                Mutation::Put { key, value, .. } => (key, Some(value), None),
                Mutation::Delete { key } => (key, None, None),
                Mutation::CompareAndSwap { key, new, expected: Expected::Value(value) } => {
                    (key, new.as_ref(), Some(value))
                }
                Mutation::CompareAndSwap { key, new, .. } => (key, new.as_ref(), None),
            };
            slots.push(self.check_key(shard, key)?);
            let bytes = value.map_or(0, |value| len64(value));
            if bytes > self.config.value_bytes_max {
                return Err(Refusal::TooLarge { what: Oversize::Value, limit: self.config.value_bytes_max });
            }
            total += bytes + len64(key);
            compared += expected.map_or(0, |value| len64(value));
        }
        // A batch is one log entry, and must fit wherever a value of the largest size does.
        let batch_max = self.config.value_bytes_max + self.config.key_bytes_max;
        for (bytes, limit) in [(total, batch_max), (compared, self.config.value_bytes_max)] {
            if bytes > limit {
                return Err(Refusal::TooLarge { what: Oversize::Request, limit });
            }
        }
        Ok(slots)
    }

    /// Returns the slot of a key if the key is within the size limit and its slot is in the shard.
    pub fn check_key(&self, shard: u32, key: &[u8]) -> Result<u16, Refusal> {
        self.check_key_size(key)?;
        let slot = slot_of(key);
        self.check_slot(shard, slot).map(|()| slot)
    }

    pub(crate) fn check_key_size(&self, key: &[u8]) -> Result<(), Refusal> {
        if len64(key) > self.config.key_bytes_max {
            return Err(Refusal::TooLarge { what: Oversize::Key, limit: self.config.key_bytes_max });
        }
        Ok(())
    }

    /// Checks that a slot is in the shard, and stays there.
    pub fn check_slot(&self, shard: u32, slot: u16) -> Result<(), Refusal> {
        let slots = self.slots(shard)?;
        let replica = self.shards.replica(shard);
        let is_given = replica.splits.given_from(&replica.raft).is_some_and(|at| slot >= at);
        if is_given {
            return Err(Refusal::Unavailable { why: SPLITTING.to_owned() });
        }
        if !slots.contains(slot) {
            return Err(self.not_in_shard(shard, slot));
        }
        Ok(())
    }

    /// Returns the refusal for a slot that is not in the shard. Until the cluster map lists the shard that
    /// has it now, a newer map would not help the client.
    fn not_in_shard(&self, shard: u32, slot: u16) -> Refusal {
        let listed = self.map.shard(shard).and_then(|info| info.slots);
        match listed.is_some_and(|slots| slots.contains(slot)) {
            true => Refusal::Unavailable { why: SPLITTING.to_owned() },
            false => Refusal::WrongShard { epoch: self.map.epoch },
        }
    }
}

/// Refuses a write beyond its session's window. Otherwise the state machine could forget the session's oldest
/// unanswered write, and then take its delayed first attempt for a retry.
pub(crate) fn check_session(stamp: Option<&SessionStamp>) -> Result<(), Refusal> {
    let Some(stamp) = stamp else { return Ok(()) };
    let in_window =
        stamp.acked_below <= stamp.sequence && stamp.sequence - stamp.acked_below < SESSION_WINDOW;
    if stamp.sequence == 0 || !in_window {
        let why = format!(
            "invalid sequence {} of a session acknowledged below {}: sequences start at 1, and at most \
             {SESSION_WINDOW} may be unanswered; start a new session",
            stamp.sequence, stamp.acked_below
        );
        return Err(Refusal::Invalid { why });
    }
    Ok(())
}

/// Slots of the mutations of one write; on the stack for the common case of a single one.
type SlotsOf = smallvec::SmallVec<[u16; 4]>;

pub(crate) fn len64(bytes: &[u8]) -> u64 {
    u64_of(bytes.len())
}
