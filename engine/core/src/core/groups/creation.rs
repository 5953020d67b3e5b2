//! Replicas that this core is about to have: those whose state machines are being opened, and those that splits will
//! make.

use raft::Nanos;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use wal::Lsn;

use crate::core::ReplicaId;

/// The replicas that this core is creating, and the source of their ids.
pub(crate) struct Creation {
    opening: Vec<Opening>,
    expected: Vec<Expected>,
    /// Splits that wait for the result of an earlier one into the same child: child, parent.
    postponed: Vec<(u32, u32)>,
    /// Number of replicas created by this process.
    incarnations: u64,
    random: SplitMix64,
}

/// A replica whose state machine is being opened.
pub(crate) struct Opening {
    pub id: ReplicaId,
    pub generation: u64,
    /// True if it should become the leader of the group, which is new.
    pub leads: bool,
    /// The shard time of its parent, and when this core received it.
    pub time: Option<(u64, Nanos)>,
}

/// A replica that a split will make. The log already has a stream for it.
struct Expected {
    child: u32,
    parent: u32,
    /// The log position at which the stream exists.
    lsn: Lsn,
    /// True if the parent's core knows that the stream is durable.
    is_reported: bool,
}

impl Creation {
    pub fn new(seed: u64) -> Creation {
        Creation {
            opening: Vec::new(),
            expected: Vec::new(),
            postponed: Vec::new(),
            incarnations: 0,
            random: SplitMix64::seed_from_u64(seed),
        }
    }

    pub fn next_id(&mut self, shard: u32) -> ReplicaId {
        self.incarnations += 1;
        ReplicaId { shard, incarnation: self.incarnations }
    }

    pub fn random(&mut self) -> u64 {
        self.random.next_u64()
    }

    /// Notes that the state machine of a replica is being opened.
    pub fn open(&mut self, opening: Opening) {
        self.expected.retain(|expected| expected.child != opening.id.shard);
        self.opening.push(opening);
    }

    /// Removes a replica whose state machine is open.
    pub fn opened(&mut self, id: ReplicaId) -> Option<Opening> {
        let position = self.opening.iter().position(|opening| opening.id == id)?;
        Some(self.opening.swap_remove(position))
    }

    /// True if the state machine of a replica of the shard is being opened.
    pub(crate) fn is_opening(&self, shard: u32) -> bool {
        self.opening.iter().any(|opening| opening.id.shard == shard)
    }

    /// Expects that a split makes a replica of `child`, for which the log has a stream at `lsn`.
    pub fn expect(&mut self, child: u32, parent: u32, lsn: Lsn) {
        assert!(!self.is_expected(child), "one split at a time makes a replica of shard {child}");
        self.expected.push(Expected { child, parent, lsn, is_reported: false });
    }

    /// Notes that no split makes a replica of this child.
    pub(crate) fn expect_no_more(&mut self, child: u32) {
        self.expected.retain(|expected| expected.child != child);
    }

    /// True if a split is to make a replica of the shard.
    pub fn is_expected(&self, shard: u32) -> bool {
        self.expected.iter().any(|expected| expected.child == shard)
    }

    /// Returns an expected child, with its parent, whose stream has become durable. Returns each once.
    pub(crate) fn next_durable(&mut self, flushed: Lsn) -> Option<(u32, u32)> {
        let durable =
            self.expected.iter_mut().find(|expected| !expected.is_reported && expected.lsn <= flushed)?;
        durable.is_reported = true;
        Some((durable.child, durable.parent))
    }

    /// Lets a split wait for the result of an earlier one into the same child.
    pub(crate) fn postpone(&mut self, child: u32, parent: u32) {
        self.postponed.push((child, parent));
    }

    /// Returns the parents whose splits into this child waited.
    pub(crate) fn take_postponed(&mut self, child: u32) -> Vec<u32> {
        self.postponed.extract_if(.., |(other, _)| *other == child).map(|(_, parent)| parent).collect()
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, flushed: Lsn, shards: &crate::core::Shards) {
        for Opening { id, .. } in &self.opening {
            assert!(shards.get(id.shard).is_none(), "no replica is opened beside a running one");
            let count = self.opening.iter().filter(|it| it.id.shard == id.shard).count();
            assert_eq!(count, 1, "one replica of a shard is opened at a time");
        }
        for Expected { child, lsn, is_reported, .. } in &self.expected {
            assert!(
                !self.is_opening(*child),
                "a split makes no replica of shard {child} beside another new one"
            );
            assert!(
                shards.get(*child).is_none(),
                "a split makes no replica of shard {child} beside a running one"
            );
            assert!(!is_reported || *lsn <= flushed, "a split waits until its child's stream is durable");
        }
        let is_awaiting = |(child, _): &(u32, u32)| self.is_expected(*child);
        assert!(self.postponed.iter().all(is_awaiting), "a postponed split waits for an earlier one");
    }
}
