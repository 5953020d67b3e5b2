//! The pace at which the leaders of a core delete the bodies of collections without a head (`replica/garbage.rs`). Each
//! has at most one collect entry in flight. A search that finds nothing proposes nothing, and wakes no group.

use net::map::META_SHARD;
use raft::Nanos;

use super::{Core, Effect};
use crate::cluster::level;

/// Time between the starts of two walks of a shard, and that time while a disk is nearly full.
const WALK_PAUSE: Nanos = Nanos::from_millis(60_000);
const WALK_PAUSE_WHEN_FULL: Nanos = Nanos::from_millis(2_000);
/// Steps of walks that a core starts in a tick.
const STEPS_PER_TICK: u32 = 2;

impl Core {
    pub(super) fn tick_collection(&mut self) {
        if self.map.level < level::REDIS_TYPES {
            return;
        }
        let pause = if self.disks.some_are_full { WALK_PAUSE_WHEN_FULL } else { WALK_PAUSE };
        let (clock, first, mut steps) = (self.clock(), self.next_walked, 0);
        for shard in (first..self.shards.numbers().end).chain(0..first).filter(|shard| *shard != META_SHARD) {
            let Some(replica) = self.shards.get_mut(shard) else { continue };
            if steps < STEPS_PER_TICK
                && let Some(task) = replica.walk_step(pause, clock)
            {
                (steps, self.next_walked) = (steps + 1, shard + 1);
                self.effects.push(Effect::Read(task));
            }
            if replica.propose_collection(clock) {
                self.shards.note_activity(shard, self.now);
            }
        }
    }
}
