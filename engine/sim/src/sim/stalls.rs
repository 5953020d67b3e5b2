//! Reads that wait for the disk until a split and its trim have overtaken them.
//!
//! Leaders create some lists, which stay until the faults end, and read their first elements. Those are rows, so such a
//! read runs again when the disk has answered.
//!
//! Property: a read of a list that exists finds its element, or is refused.

use bytes::Bytes;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency, Reply, Request, WriteConsistency};
use net::resp::{Value, decode_value};
use net::slot::slot_of;
use net::types::RequestId;

use super::client::shard_of;
use super::oracle::{Verdict, violated};
use super::plan::{Plan, SECOND};
use super::world::{Place, World};
use crate::core::{ConnectionId, Event};
use crate::machine::command::StoredKeyBuf;
use crate::store::{Lookup, ReadTier, StorageEngine};

/// The connection of all requests about the lists.
pub(super) const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 3);
/// Greatest duration of one read of the disk. A trim comes 4 s after its split.
pub(super) const STALL: u64 = 6 * SECOND;
/// One key in each quarter of the slots.
const KEYS: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
/// Long enough for a row of its own.
const ELEMENT: &[u8] = &[b'x'; 2_000];
/// Chance that a write is sent when it is needed. An earlier one may still be on its way.
const WRITES: u64 = 100_000;
/// The ids of all reads, and of all writes.
const READ: RequestId = RequestId(0);
const WRITE: RequestId = RequestId(1);

/// Decides whether a seed has such reads. If so, it gets splits, and a cold disk.
pub fn draw(seed: u64, plan: &mut Plan) -> bool {
    let has_stalls = super::Feature::Stalls.is_in(seed);
    if has_stalls {
        (plan.members.split, plan.store.cold) = (6 * SECOND, 300_000);
    }
    has_stalls
}

impl World {
    /// Lets a core that wakes up create, read or delete one of the lists, if it leads its shard.
    pub(super) fn use_lists(&mut self, place: Place) {
        if !self.setup.has_stalls {
            return;
        }
        let (key, may_write) = (*self.streams.values.pick(&KEYS), self.streams.values.chance(WRITES));
        let (slot, map) = (slot_of(key), self.newest_map());
        let (shard, epoch) = (shard_of(map, slot), map.epoch);
        let leader = self.replica_on(place.node, shard).filter(|replica| replica.raft.is_leader());
        let hosted =
            leader.and_then(|replica| self.nodes[place.node].cores[place.core].hosted.get(&replica.id));
        let Some(hosted) = hosted else { return };
        let found = hosted.engine.get(StoredKeyBuf::new(0, slot, key).as_bytes(), ReadTier::All);
        let (read, write) =
            (Access::Read(ReadConsistency::Linearizable), Access::Write(WriteConsistency::Strong));
        let (id, consistency, name, argument) = match (found, self.healed) {
            (Ok(Lookup::Found(_)), false) => (READ, read, "LINDEX", Some(&b"0"[..])),
            (Ok(Lookup::Missing), false) if may_write => (WRITE, write, "RPUSH", Some(ELEMENT)),
            (Ok(Lookup::Found(_)), true) if may_write => (WRITE, write, "DEL", None),
            _ => return,
        };
        let args = [name.as_bytes(), key].into_iter().chain(argument).map(Bytes::from_static).collect();
        let program = Program::single(slot, 0, args);
        if id == WRITE {
            self.oracle.note_program(None, &program);
        }
        let request = Request { id, shard, epoch, namespace: 0, op: Op::Execute { program, consistency } };
        self.push(place, Event::Request { origin: place.origin(CONNECTION), request });
    }

    /// Checks an answer, as long as no list may have been deleted.
    pub(super) fn on_list_reply(&self, reply: &Reply) -> Verdict {
        let Ok(Answer::Executed { replies: Some(replies), .. }) = &reply.result else { return Ok(()) };
        match decode_value(&mut replies.clone()) {
            _ if reply.id == WRITE || self.healed => Ok(()),
            Ok(Some(Value::Bulk(element))) if element[..] == *ELEMENT => Ok(()),
            other => {
                violated("a read that waits sees no trimmed state", format!("LINDEX has replied {other:?}"))
            }
        }
    }
}
