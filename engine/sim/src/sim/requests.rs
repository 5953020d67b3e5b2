//! What all simulated clients share: plain operations, and the two ways in which a request reaches a core.

use bytes::Bytes;
use net::protocol::{Mutation, Op, Request, WriteConsistency};
use net::slot::slot_of;
use net::types::RequestId;

use super::world::{Happening, World};
use crate::core::{ConnectionId, Event};
use crate::machine::command::StoredKeyBuf;

/// Returns a strong write without a session.
pub fn write_op(mutations: Vec<Mutation>) -> Op {
    Op::Write { session: None, consistency: WriteConsistency::Strong, mutations }
}

pub fn put_op(key: Bytes, value: Bytes) -> Op {
    write_op(vec![Mutation::Put { key, value, ttl_ms: None }])
}

/// Returns a key of namespace 0 as the state machine stores it.
pub fn stored_key(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(StoredKeyBuf::new(0, slot_of(key), key).as_bytes())
}

impl World {
    /// Returns a request with the epoch of the newest map.
    pub(super) fn request(&self, id: RequestId, shard: u32, op: Op) -> Request {
        Request { id, shard, epoch: self.newest_map().epoch, namespace: 0, op }
    }

    /// Lets a request arrive at the core of its shard after a delay.
    pub(super) fn send_request(
        &mut self,
        delay: u64,
        node: usize,
        connection: ConnectionId,
        request: Request,
    ) {
        let (core, request) = (self.nodes[node].core_of(request.shard), Box::new(request));
        self.after(delay, Happening::Request { node, core, connection, request });
    }

    /// Puts a request into the inbox of its shard's core at once.
    pub(super) fn push_request(&mut self, node: usize, connection: ConnectionId, request: Request) {
        let place = self.place(node, self.nodes[node].core_of(request.shard));
        self.push(place, Event::Request { origin: place.origin(connection), request });
    }
}
