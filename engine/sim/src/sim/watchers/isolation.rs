//! Checks that a deposed leader does not keep its watchers waiting: they would see no changes while another one takes writes.
//!
//! Time is counted in wake-ups of a core that is not stalled, so the check holds under all faults.

use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::SECOND;
use crate::sim::world::{Place, World};

/// Limit on the wake-ups at which a deposed leader holds requests: four election timeouts.
const CLOCKS_MAX: u32 = 80;

impl World {
    /// Checks the leaders of a core that wakes up.
    pub(in crate::sim) fn check_deposed(&mut self, place: Place) -> Verdict {
        let slot = &self.nodes[place.node].cores[place.core];
        let core = slot.running.iter().filter(|_| self.watchers.is_running && slot.paused_until <= self.now);
        for replica in core.flat_map(|core| core.replicas()) {
            let (shard, raft) = (replica.id.shard, &replica.raft);
            let is_deposed = raft.is_leader() && raft.last_index().0 < self.oracle.committed(shard);
            let clocks = self.watchers.deposed.entry((place.node, shard)).or_default();
            *clocks = if is_deposed { *clocks + u32::from(replica.held_bytes() > 0) } else { 0 };
            if *clocks > CLOCKS_MAX {
                let detail = format!("node {} still holds polls of shard {shard}", self.nodes[place.node].id);
                return violated("a deposed leader keeps no watcher waiting", detail);
            }
        }
        Ok(())
    }

    /// Lets the groups of an idle cluster hibernate, and then isolates a leader that has polls. No request wakes it.
    pub(super) fn isolate_watched_leader(&mut self) -> Verdict {
        self.run_until(self.now + 2 * SECOND)?;
        let Some(node) = self.watchers.client.some_leader() else { return Ok(()) };
        self.isolate(node, true);
        self.run_until(self.now + 4 * SECOND)?;
        self.isolate(node, false);
        self.recover()
    }
}
