//! Checks that no wake-up is lost: a leader does not hold a wait for long while its own state has an element for it.
//!
//! Time is counted in wake-ups of a core that is not stalled, so the check holds under all faults.

use std::collections::BTreeMap;

use net::protocol::{Op, Request};
use net::slot::slot_of;
use net::types::RequestId;

use crate::core::is_long_poll;
use crate::machine::command::StoredKeyBuf;
use crate::machine::directive::Space;
use crate::sim::oracle::{Verdict, violated};
use crate::sim::world::{Place, World};
use crate::store::{Lookup, ReadTier, StorageEngine};

/// Limit on the wake-ups of a core during which a waiter sleeps beside an element. It is more than a slow read takes.
const CLOCKS_MAX: u32 = 28;

/// The waits that have arrived at a core and have no answer, by request.
pub type Held = BTreeMap<u64, Wait>;

/// A wait for lists that were absent.
pub struct Wait {
    place: Place,
    shard: u32,
    keys: Vec<StoredKeyBuf>,
    /// Number of the core's last wake-ups at which one of them had elements.
    clocks: u32,
}

impl World {
    /// Takes note of a request that arrives, if it is a wait. Those that another core must forward are left out.
    pub(in crate::sim) fn note_wait(&mut self, place: Place, request: &Request) {
        let Op::Execute { program, .. } = &request.op else { return };
        if self.nodes[place.node].core_of(request.shard) == place.core
            && is_long_poll(&request.op)
            && let Some((first, others)) = program.watched.split_first()
        {
            // Other keys in the slot of the first may have any type.
            let lists = others.iter().filter(|it| slot_of(&it.key) != slot_of(&first.key)).chain([first]);
            let keys =
                lists.map(|it| StoredKeyBuf::in_space(Space::of(program), it.namespace, &it.key)).collect();
            self.queues.held.insert(request.id.0, Wait { place, shard: request.shard, keys, clocks: 0 });
        }
    }

    /// Takes note of a core's answer to any request.
    pub(in crate::sim) fn end_wait(&mut self, request: RequestId) {
        self.queues.held.remove(&request.0);
    }

    /// Checks the waits of a core that wakes up.
    pub(in crate::sim) fn check_waits(&mut self, place: Place) -> Verdict {
        let slot = &self.nodes[place.node].cores[place.core];
        let Some(core) = slot.running.as_ref().filter(|_| slot.paused_until <= self.now) else {
            return Ok(());
        };
        for (request, wait) in self.queues.held.iter_mut().filter(|(_, wait)| wait.place == place) {
            let leader = core.replica(wait.shard).filter(|replica| replica.raft.is_leader());
            let hosted = leader.and_then(|replica| slot.hosted.get(&replica.id));
            let found = wait.keys.iter().find(|key| {
                hosted.is_some_and(|it| {
                    matches!(it.engine.get(key.as_bytes(), ReadTier::All), Ok(Lookup::Found(_)))
                })
            });
            wait.clocks = if found.is_some() { wait.clocks + 1 } else { 0 };
            if let Some(key) = found.filter(|_| wait.clocks > CLOCKS_MAX) {
                let (node, key) = (self.nodes[place.node].id, key.as_bytes().escape_ascii());
                let detail =
                    format!("node {node} still holds request {request}, although {key} has elements");
                return violated("no wake-up is lost", detail);
            }
        }
        Ok(())
    }
}
