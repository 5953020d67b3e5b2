//! Removal of expired values where no client writes. If something is due in a group, its leader proposes an
//! entry that removes it (`machine/expiry.rs`). There is at most one such entry in flight for each group, and
//! one per tick; there is no hurry, because reads never return expired values. If nothing is due, nothing is
//! proposed, and a hibernating group is not woken.

use net::map::META_SHARD;

use crate::core::replica::Clock;
use crate::core::shards::Shards;

pub(crate) fn tick(shards: &mut Shards, clock: Clock) {
    for shard in shards.numbers() {
        let Some(replica) = shards.get_mut(shard) else { continue };
        if replica.propose_removal(clock) | (shard != META_SHARD && replica.keep_time(clock)) {
            shards.note_activity(shard, clock.now);
        }
    }
}
