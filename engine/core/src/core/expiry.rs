//! Removal of expired values where no client writes. If something is due in a group, its leader proposes an
//! entry that removes it (`machine/expiry.rs`). There is at most one such entry in flight for each group, and
//! one per tick; there is no hurry, because reads never return expired values. If nothing is due, nothing is
//! proposed, and a hibernating group is not woken.

use net::map::META_SHARD;

use super::Core;

impl Core {
    pub(super) fn tick_expiry(&mut self) {
        let clock = self.clock();
        for shard in self.shards.numbers() {
            let Some(replica) = self.shards.get_mut(shard) else { continue };
            if replica.propose_removal(clock) | (shard != META_SHARD && replica.keep_time(clock)) {
                self.shards.note_activity(shard, self.now);
            }
        }
    }
}
