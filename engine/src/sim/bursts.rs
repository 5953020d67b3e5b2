//! Bursts: several clients send pipelined puts at the same time, so that they reach a core in one turn and share an entry.
//!
//! Bursts come in trains, so later ones arrive while the leader writes its log, and wait. Some clients reconnect before a
//! burst and send their unanswered writes again, so retries arrive among first attempts. The leadership is transferred
//! during some trains, and a long train meets every split.

use super::chaos::Chaos;
use super::plan::MS;
use super::world::{Happening, Place, World};

/// Number of slots of a client that only bursts use.
pub const SLOTS: usize = 4;
/// Number of keys per shard that only bursts use. They are few, so that a burst often writes a key twice.
pub const KEYS: usize = 4;
/// Mean time between the bursts of a train.
const GAP: u64 = 5 * MS;
/// Length of the train that meets a split. A leader proposes the split within 100 ms.
const SPLIT_BURSTS: u64 = 30;
/// Chance, in parts per million, that a leadership is transferred during a train, in runs with transfers.
const TRANSFERS: u64 = 30_000;

/// Timers of bursts.
#[derive(Clone, Copy, Debug)]
pub enum Burst {
    /// A train begins.
    Train,
    /// The next burst of a train is due, on keys of this initial shard; `left` includes it.
    Next { shard: u32, left: u64 },
}

impl World {
    /// Schedules the next train, if the run has bursts.
    pub(super) fn plan_train(&mut self) {
        let interval = self.setup.plan.workload.bursts;
        if interval > 0 {
            let delay = self.streams.bursts.around(interval);
            self.after(delay, Happening::Burst(Burst::Train));
        }
    }

    /// Handles a timer.
    pub(super) fn on_burst(&mut self, burst: Burst) {
        match burst {
            Burst::Train => {
                self.plan_train();
                let rng = &mut self.streams.bursts;
                let shard =
                    1 + u32::try_from(rng.below(u64::from(self.setup.plan.shards))).expect("few shards");
                let left = rng.between(1, 3);
                if self.setup.plan.members.transfer > 0 && rng.chance(TRANSFERS) {
                    let delay = rng.below(left * GAP);
                    self.after(delay, Happening::Chaos(Chaos::TransferOf(shard)));
                }
                self.burst(shard, left);
            }
            Burst::Next { shard, left } => self.burst(shard, left),
        }
    }

    /// Starts a long train if the new map of a core tells it to split a shard that it leads.
    pub(super) fn meet_splits(&mut self, place: Place) {
        let core = self.nodes[place.node].cores[place.core].running.as_ref().expect("it has just had a turn");
        let leads = |shard| core.replica(shard).is_some_and(|replica| replica.raft.is_leader());
        let led = core.known_map().shards.iter().filter(|info| leads(info.id));
        let Some(split) = led.filter_map(|info| info.plan.split).next() else { return };
        if self.setup.plan.workload.bursts > 0 && self.met_splits.insert(split.into) {
            let shard = self.workload.initial_shard(split.at);
            self.after(0, Happening::Burst(Burst::Next { shard, left: SPLIT_BURSTS }));
        }
    }

    fn burst(&mut self, shard: u32, left: u64) {
        if self.workload.resting {
            return;
        }
        let (fastest, slowest) = self.setup.plan.network.delay;
        let delay = self.streams.bursts.between(fastest, slowest);
        for client in 0..self.workload.clients.len() {
            if self.streams.bursts.chance(self.setup.plan.workload.reconnects) {
                self.send_again(client, delay);
            }
            let count = self.streams.bursts.index(SLOTS);
            self.send_burst(client, shard, count, delay);
        }
        if left > 1 {
            let gap = self.streams.bursts.around(GAP);
            self.after(gap, Happening::Burst(Burst::Next { shard, left: left - 1 }));
        }
    }
}
