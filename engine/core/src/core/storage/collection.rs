//! The pace at which the leaders of a core delete the bodies of collections without a head (`replica/garbage.rs`). Each
//! has at most one collect entry in flight. A search that finds nothing proposes nothing, and wakes no group.

use net::map::META_SHARD;
use raft::Nanos;

use crate::core::Effect;
use crate::core::replica::Clock;
use crate::core::shards::Shards;

/// Time between the starts of two walks of a shard, and that time while a disk is nearly full.
const WALK_PAUSE: Nanos = Nanos::from_millis(60_000);
const WALK_PAUSE_WHEN_FULL: Nanos = Nanos::from_millis(2_000);
/// Steps of walks that a core starts in a tick.
const STEPS_PER_TICK: u32 = 2;

#[derive(Default)]
pub(crate) struct Collection {
    /// The shard at which the next search for garbage begins, so that no replica starves.
    next_walked: u32,
}

impl Collection {
    pub fn tick(
        &mut self,
        shards: &mut Shards,
        clock: Clock,
        is_some_disk_full: bool,
        effects: &mut Vec<Effect>,
    ) {
        let pause = if is_some_disk_full { WALK_PAUSE_WHEN_FULL } else { WALK_PAUSE };
        let (first, mut steps) = (self.next_walked, 0);
        for shard in (first..shards.numbers().end).chain(0..first).filter(|shard| *shard != META_SHARD) {
            let Some(replica) = shards.get_mut(shard) else { continue };
            if steps < STEPS_PER_TICK
                && let Some(task) = replica.walk_step(pause, clock)
            {
                (steps, self.next_walked) = (steps + 1, shard + 1);
                effects.push(Effect::Read(task));
            }
            if replica.garbage.propose_collection(&mut replica.raft) {
                shards.note_activity(shard, clock.now);
            }
        }
    }
}
