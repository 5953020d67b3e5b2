//! The last known position of each shard's log: the proof that a write which is sent for the first time is
//! new.
//!
//! A server that has forgotten a session cannot distinguish a new write from one that it executed long ago, unless
//! the write names a position newer than what the server has forgotten. So an old position is no better than
//! none.

use crate::types::{Nanos, wide};
use std::time::Duration;

/// One position for each shard that was written to.
#[derive(Debug)]
pub(super) struct Positions {
    /// Ordered by shard. Unlike a hash table, this can be prefetched.
    known: Vec<Known>,
    lifetime: Duration,
}

/// A committed position, and the time until which it is used.
#[derive(Debug)]
struct Known {
    shard: u32,
    position: u64,
    until: Nanos,
}

impl Positions {
    pub(super) fn new(lifetime: Duration) -> Positions {
        Positions { known: Vec::new(), lifetime }
    }

    /// Returns a committed position of the shard's log; 0 if none is known, or it is too old.
    pub(super) fn get(&self, shard: u32, now: Nanos) -> u64 {
        let known = self.search(shard).ok().map(|at| &self.known[at]);
        known.filter(|known| now < known.until).map_or(0, |known| known.position)
    }

    /// Notes that the shard's log is committed up to `position`.
    pub(super) fn learn(&mut self, shard: u32, position: u64, now: Nanos) {
        let known = Known { shard, position, until: now.after(self.lifetime) };
        match self.search(shard) {
            Ok(at) => self.known[at] = known,
            Err(at) => self.known.insert(at, known),
        }
    }

    /// Forgets a position that a server did not accept.
    pub(super) fn forget(&mut self, shard: u32) {
        if let Ok(at) = self.search(shard) {
            self.known[at].position = 0;
        }
    }

    #[cfg(any(feature = "glommio", feature = "tokio"))]
    pub(super) fn prefetch(&self) {
        cpu_cache::load_table(&self.known);
    }

    fn search(&self, shard: u32) -> Result<usize, usize> {
        // A busy client has written to all shards, which are numbered from 1.
        let usual = wide(shard).wrapping_sub(1);
        if self.known.get(usual).is_some_and(|known| known.shard == shard) {
            return Ok(usual);
        }
        self.known.binary_search_by_key(&shard, |known| known.shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_in_any_order_and_with_gaps_keep_their_own_positions() {
        let (mut positions, shards) = (Positions::new(Duration::from_secs(1)), [3, u32::MAX, 1, 7, 2, 0]);
        for learned in 1..=shards.len() {
            positions.learn(shards[learned - 1], learned as u64, Nanos(0));
            for (shard, number) in shards.into_iter().zip(1..) {
                let expected = if number <= learned as u64 { number } else { 0 };
                assert_eq!(positions.get(shard, Nanos(0)), expected, "shard {shard} of {learned}");
            }
        }
        positions.forget(1);
        positions.forget(4);
        positions.learn(7, 70, Nanos(0));
        assert_eq!(shards.map(|shard| positions.get(shard, Nanos(0))), [1, 2, 0, 70, 5, 6]);
    }
}
