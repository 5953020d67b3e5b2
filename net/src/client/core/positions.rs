//! The last known position of each shard's log: the proof that a write which is sent for the first time is
//! new.
//!
//! A server that has forgotten a session cannot distinguish a new write from one that it executed long ago, unless
//! the write names a position newer than what the server has forgotten. So an old position is no better than
//! none.

use crate::types::Nanos;
use foldhash::fast::FixedState;
use std::collections::HashMap;
use std::time::Duration;

/// One position for each shard that was written to.
#[derive(Debug)]
pub(super) struct Positions {
    /// By shard: a committed position, and the time until which it is used.
    known: HashMap<u32, (u64, Nanos), FixedState>,
    lifetime: Duration,
}

impl Positions {
    pub(super) fn new(lifetime: Duration) -> Positions {
        Positions { known: HashMap::default(), lifetime }
    }

    /// Returns a committed position of the shard's log; 0 if none is known, or it is too old.
    pub(super) fn get(&self, shard: u32, now: Nanos) -> u64 {
        self.known.get(&shard).filter(|(_, until)| now < *until).map_or(0, |(position, _)| *position)
    }

    /// Notes that the shard's log is committed up to `position`.
    pub(super) fn learn(&mut self, shard: u32, position: u64, now: Nanos) {
        self.known.insert(shard, (position, now.after(self.lifetime)));
    }

    /// Forgets a position that a server did not accept.
    pub(super) fn forget(&mut self, shard: u32) {
        self.known.remove(&shard);
    }
}
