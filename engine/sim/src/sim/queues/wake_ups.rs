//! Checks that no wake-up is lost: a leader does not hold a wait for long while its own state has an element for it.
//!
//! Time is counted in wake-ups of a core that is not stalled, so the check holds under all faults.

use std::collections::BTreeMap;

use net::protocol::{Op, Request};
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

/// A wait for a list that was absent.
pub struct Wait {
    place: Place,
    shard: u32,
    key: StoredKeyBuf,
    /// Number of the core's last wake-ups at which the list had elements.
    clocks: u32,
}

impl World {
    /// Takes note of a request that arrives, if it is a wait. Those that another core must forward are left out.
    pub(in crate::sim) fn note_wait(&mut self, place: Place, request: &Request) {
        let Op::Execute { program, .. } = &request.op else { return };
        if self.core_of(request.shard) == place.core
            && is_long_poll(&request.op)
            && let Some(watched) = program.watched.first()
        {
            let key = StoredKeyBuf::in_space(Space::of(program), watched.namespace, &watched.key);
            self.queues.held.insert(request.id.0, Wait { place, shard: request.shard, key, clocks: 0 });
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
            let found = hosted.map(|hosted| hosted.engine.get(wait.key.as_bytes(), ReadTier::All));
            wait.clocks = if matches!(found, Some(Ok(Lookup::Found(_)))) { wait.clocks + 1 } else { 0 };
            if wait.clocks > CLOCKS_MAX {
                let (node, key) = (self.nodes[place.node].id, wait.key.as_bytes().escape_ascii());
                let detail =
                    format!("node {node} still holds request {request}, although {key} has elements");
                return violated("no wake-up is lost", detail);
            }
        }
        Ok(())
    }
}
