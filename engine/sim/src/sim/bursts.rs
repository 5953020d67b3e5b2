//! Bursts: several clients send pipelined puts at the same time, so that they reach a core in one turn and share an entry.
//!
//! Bursts come in trains, so later ones arrive while the leader writes its log, and wait. Some clients reconnect before a
//! burst and send their unanswered writes again, so retries arrive among first attempts. The leadership is transferred
//! during some trains, and a long train meets every split.

use bytes::Bytes;
use net::map::{ShardInfo, SlotRange};
use net::protocol::{Request, WriteConsistency};
use net::slot::slot_of;

use super::chaos::{ADMIN, Chaos};
use super::plan::MS;
use super::requests::put_op;
use super::workload::{Asked, Kind};
use super::world::{Happening, Place, World};
use crate::core::Event;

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
                let shard = 1 + rng.below_u32(self.setup.plan.shards);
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

    /// If a core is about to split a shard, makes a put on a moving key wait, and then stalls the core until its next
    /// tick. Ticks propose splits, and puts wait only for milliseconds, so the two would seldom meet otherwise.
    pub(super) fn wait_for_split(&mut self, place: Place) {
        let slot = &mut self.nodes[place.node].cores[place.core];
        let is_wanted = !self.healed && self.setup.plan.workload.bursts > 0;
        let Some(core) = slot.running.as_ref().filter(|_| is_wanted) else { return };
        let due = |info: &ShardInfo| {
            let (at, replica) = (info.plan.split?.at, core.replica(info.id)?);
            let moving = SlotRange { first: at, last: replica.slots?.last };
            let waits = replica.waiting_puts.iter().any(|put| moving.contains(put.place.slot));
            replica.may_split(at).then_some((info.id, moving, waits))
        };
        let Some((shard, moving, waits)) = core.known_map().shards.iter().find_map(due) else { return };
        if waits {
            slot.paused_until = self.now + self.setup.plan.raft.tick.0;
        } else if self.now >= self.moving_puts_at {
            self.moving_puts_at = self.now + 4 * GAP;
            let keys = (0_u32..).map(|number| Bytes::from(format!("m{number}")));
            // Two puts are proposed at once. The third arrives in a later turn, and waits for their commit.
            for (delay, key) in
                [0, 0, 25_000].into_iter().zip(keys.filter(|key| moving.contains(slot_of(key))))
            {
                self.put_directly(place, shard, key, delay);
            }
        }
    }

    /// Sends a put to a core without a client. Its answer is checked, but it is not in the history.
    fn put_directly(&mut self, place: Place, shard: u32, key: Bytes, delay: u64) {
        let (consistency, (_, value)) = (WriteConsistency::Strong, self.workload.new_value());
        let asked =
            Asked { shard, keys: vec![key.clone()], kind: Kind::Write(consistency), whose: (usize::MAX, 0) };
        let op = put_op(key, value);
        let request = Request { id: self.workload.register(asked), shard, epoch: 1, namespace: 0, op };
        let origin = place.origin(ADMIN);
        self.after(delay, Happening::Local(place, Box::new(Event::Request { origin, request })));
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
            if !self.queues.has(client) {
                let count = self.streams.bursts.index(SLOTS);
                self.send_burst(client, shard, count, delay);
            }
        }
        if left > 1 {
            let gap = self.streams.bursts.around(GAP);
            self.after(gap, Happening::Burst(Burst::Next { shard, left: left - 1 }));
        }
    }
}
