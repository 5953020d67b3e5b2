//! Chooses the connection for a route: leaders, replicas, and the fallbacks if neither is known.

use super::connections::{Connection, Phase};
use super::operations::{OpId, Operation, Route, State};
use super::{ClientCore, ConnectionId, Effect};
use crate::ClientError;
use crate::map::{ClusterMap, ReplicaInfo, RoutingTable};
use crate::protocol::{HelloReply, Op, PROTOCOL_VERSIONS};
use crate::slot::slot_of;
use crate::types::Nanos;
use crate::version::Versions;
use rand_xoshiro::rand_core::Rng;
use std::sync::Arc;

/// Number of retries after which every other one goes to any node. All replicas may have moved since the map
/// was made, and a node that has a replica now knows the leader.
const LOST_RETRIES: u32 = 3;

/// The next step for an operation.
enum Way {
    /// Over this connection.
    Over(ConnectionId),
    /// To this address, and the replica there if it is known; not connected yet.
    Dial(Arc<str>, Option<ReplicaInfo>),
    /// No address may be dialled before that time.
    Later(Nanos),
    /// There is no destination: no shard owns the slot.
    Nowhere,
    /// The keys of a batch are no longer all in its shard.
    Apart,
}

impl ClientCore {
    /// Routes an operation by the current knowledge, and sends, queues or parks it.
    pub(super) fn dispatch(&mut self, op: OpId, now: Nanos) {
        let random = self.random.next_u64();
        let Some(operation) = self.operations.get_mut(op) else { return };
        if operation.has_met_overload && operation.is_too_late(self.config.request_timeout, now) {
            return self.fail_as_busy(op);
        }
        let route = operation.route.clone();
        let way = match &route {
            Route::Endpoint(address) => self.way_to_address(address, now),
            Route::AnyNode => self.way_to_any_node(random, now),
            Route::Slot(_) | Route::Shard(_) => self.way_to_shard(op, random, now),
        };
        match way {
            Way::Over(connection) => self.enqueue(op, connection, now),
            Way::Dial(address, replica) => {
                let connection = self.open(address, replica, now);
                self.enqueue(op, connection, now);
            }
            Way::Later(at) => self.park(op, at),
            Way::Nowhere => self.fail(op, ClientError::NoSuchShard),
            Way::Apart => self.fail(op, ClientError::BatchSpansShards),
        }
    }

    /// Parks an operation until `at`.
    pub(super) fn park(&mut self, op: OpId, at: Nanos) {
        if let Some(operation) = self.operations.get_mut(op) {
            operation.state = State::Parked(at);
            operation.redirects = 0;
            self.parked.insert((at, op));
        }
    }

    /// Requests a newer map from any node, unless a request is pending.
    pub(super) fn fetch_map(&mut self, now: Nanos) {
        if self.map_fetch.is_some_and(|op| self.operations.contains(op)) {
            return;
        }
        let op = self.new_map_fetch(now);
        self.dispatch(op, now);
    }

    /// Creates the request for a newer map, without routing it.
    pub(super) fn new_map_fetch(&mut self, now: Nanos) -> OpId {
        let op = self.operations.insert(|| Operation::new(Route::AnyNode, 0, Op::ClusterMap));
        self.map_fetch = Some(op);
        self.deadlines.push_back((now.after(self.config.request_timeout), op));
        op
    }

    pub(super) fn on_connected(&mut self, id: ConnectionId, hello: HelloReply, now: Nanos) {
        let Some(connection) = self.connections.get(id) else { return };
        let checked = if connection.node.is_some_and(|node| node != hello.node) {
            Err("another node uses this address")
        } else if PROTOCOL_VERSIONS.common(Versions::only(hello.version)).is_none() {
            Err("the server uses another protocol version")
        } else {
            self.check_identity(hello.identity, now)
        };
        let outdated = match checked {
            Ok(outdated) => outdated,
            Err(why) => return self.close(id, why, now),
        };
        let Some(connection) = self.connections.get_mut(id) else { return };
        connection.phase = Phase::Ready;
        connection.heard(now);
        let address = Arc::clone(&connection.address);
        self.health.succeeded(&address);
        self.connections.identify(id, hello.node, hello.core);
        self.lengths_max = Some((hello.key_bytes_max, hello.value_bytes_max));
        let (key_max, value_max) = self.highest_lengths_max.unwrap_or_default();
        self.highest_lengths_max =
            Some((key_max.max(hello.key_bytes_max), value_max.max(hello.value_bytes_max)));
        self.frame_bytes_max = hello.frame_bytes_max.unwrap_or(self.config.frame_bytes_max);
        self.install_map(hello.map, Some(hello.node), now);
        for other in outdated {
            self.close(other, "the node has data from before the cluster was recovered", now);
        }
        self.pump(id, now);
    }

    /// Closes a connection, and sends its requests elsewhere.
    pub(super) fn close(&mut self, id: ConnectionId, why: &str, now: Nanos) {
        self.effects.push_back(Effect::Close { connection: id });
        self.on_closed(id, why, now);
    }

    /// Closes all connections to an address.
    #[cfg(feature = "glommio")]
    pub(crate) fn close_address(&mut self, address: &str, now: Nanos) {
        let found = self.connections.iter().filter(|(_, it)| *it.address == *address);
        for id in Vec::from_iter(found.map(|(id, _)| id)) {
            self.leaders.clear();
            self.close(id, "the route to the node has changed", now);
        }
    }

    /// Installs a map that came from the node `from`, if it is valid and not older than ours.
    pub(super) fn install_map(&mut self, map: ClusterMap, from: Option<u64>, now: Nanos) {
        let known = self.table.as_ref().map(|table| table.epoch());
        if known.is_some_and(|known| map.epoch < known) {
            return;
        }
        if known == Some(map.epoch) {
            self.learn_leaders(&map, from, now);
            self.replace_stalled_leaders(&map, now);
            return;
        }
        let Ok(table) = map.into_routing() else { return };
        if let Some(identity) = &mut self.identity {
            identity.learn(table.map());
        }
        let (endpoints, nodes) = (&self.endpoints, &table.map().nodes);
        self.health.retain(|address| {
            endpoints.iter().any(|it| &**it == address) || nodes.iter().any(|it| it.binary_addr == address)
        });
        let former = self.table.replace(table);
        if former.is_none() {
            self.effects.push_back(Effect::Ready);
        }
        for (id, why) in self.connections_out_of_place(former.as_ref()) {
            self.close(id, why, now);
        }
    }

    /// Returns the connections to nodes that are no longer in the map, or whose address changed in it. A
    /// connection that was opened with another address than the map's stays.
    fn connections_out_of_place(&self, former: Option<&RoutingTable>) -> Vec<(ConnectionId, &'static str)> {
        let Some(table) = &self.table else { return Vec::new() };
        let why = |connection: &Connection| {
            let id = connection.node?;
            let Some(node) = table.map().node(id) else {
                return Some("the node was removed from the cluster");
            };
            let before = former.and_then(|former| former.map().node(id))?;
            let moved = *connection.address == *before.binary_addr && before.binary_addr != node.binary_addr;
            moved.then_some("the address of the node has changed")
        };
        self.connections.iter().filter_map(|(id, it)| Some((id, why(it)?))).collect()
    }

    /// Adopts the leaders of a map with the same epoch as ours. A follower may know less than refusals have
    /// reported, so its information only fills gaps and replaces unreachable leaders. A node that names itself
    /// is believed.
    fn learn_leaders(&mut self, map: &ClusterMap, from: Option<u64>, now: Nanos) {
        let (Some(table), health) = (&mut self.table, &self.health) else { return };
        for shard in map.shards.iter().filter(|shard| shard.leader.is_some()) {
            let known = table.map().shard(shard.id).and_then(|ours| ours.leader);
            let reachable = |node: u64| {
                let node = table.map().node(node);
                node.is_some_and(|node| health.down_until(&node.binary_addr, now).is_none())
            };
            if shard.leader == from || !known.is_some_and(reachable) {
                table.set_leader(shard.id, shard.leader);
            }
        }
    }

    fn way_to_address(&self, address: &Arc<str>, now: Nanos) -> Way {
        if let Some(connection) = self.connections.to_address(address) {
            return Way::Over(connection);
        }
        match self.health.down_until(address, now) {
            Some(until) => Way::Later(until),
            None => Way::Dial(Arc::clone(address), None),
        }
    }

    /// Chooses a ready connection, else one that is being opened, else a node of the map, else a configured
    /// address. A node is dialled as its core 0, so that requests for that core find the connection and do
    /// not dial again.
    fn way_to_any_node(&self, random: u64, now: Nanos) -> Way {
        let ready: Vec<_> =
            self.connections.iter().filter(|(_, it)| it.phase == Phase::Ready).map(|(id, _)| id).collect();
        if let Some(&connection) = rotated(&ready, random).next() {
            return Way::Over(connection);
        }
        if let Some((connection, _)) = self.connections.iter().next() {
            return Way::Over(connection);
        }
        let nodes = self.table.as_ref().map_or(&[][..], |table| &table.map().nodes);
        let mut nodes = rotated(nodes, random);
        if let Some(node) = nodes.find(|node| self.health.down_until(&node.binary_addr, now).is_none()) {
            return Way::Dial(Arc::from(&*node.binary_addr), Some(ReplicaInfo { node: node.id, core: 0 }));
        }
        // An address that has not failed, or else the one whose pause ends first. So if the first of many
        // addresses are permanently dead, the others are still tried.
        let address = self.endpoints.iter().min_by_key(|address| self.health.failing_until(address));
        address.map_or(Way::Nowhere, |address| self.way_to_address(address, now))
    }

    fn way_to_shard(&mut self, op: OpId, random: u64, now: Nanos) -> Way {
        let pause = self.health.backoff(1, &mut self.random);
        let Some(operation) = self.operations.get_mut(op) else { return Way::Nowhere };
        let Some(table) = &self.table else {
            self.fetch_map(now);
            return Way::Later(now.after(pause));
        };
        let shard = match operation.route {
            Route::Slot(slot) => table.shard_of_slot(slot),
            Route::Shard(id) => table.map().shard(id),
            Route::AnyNode | Route::Endpoint(_) => None,
        };
        let Some(shard) = shard else { return Way::Nowhere };
        // After a split, no server would ever accept the batch.
        if let (Op::Write { mutations, .. }, Some(slots)) = (&operation.request.op, shard.slots)
            && mutations.len() > 1
            && !mutations.iter().all(|mutation| slots.contains(slot_of(mutation.key())))
        {
            return Way::Apart;
        }
        // The pauses grew while a split made this shard; the new one has not failed yet.
        if operation.request.shard != shard.id {
            operation.retries = operation.retries.min(1);
        }
        operation.request.shard = shard.id;
        operation.request.epoch = table.epoch();
        let first = if operation.needs_leader() && operation.retries == 0 { 0 } else { random };
        let leader = shard.leader.filter(|_| operation.needs_leader());
        let mut earliest = now.after(pause);
        let mut way_to = |replica: ReplicaInfo| {
            if let Some(connection) = self.connections.to_core(replica) {
                return Some(Way::Over(connection));
            }
            let node = table.map().node(replica.node)?;
            match self.health.down_until(&node.binary_addr, now) {
                None => return Some(Way::Dial(Arc::from(node.binary_addr.as_str()), Some(replica))),
                Some(until) => earliest = earliest.min(until),
            }
            None
        };
        let is_redirected =
            operation.redirects > 0 && leader.is_some_and(|node| shard.replica_on(node).is_some());
        let lost =
            operation.retries >= LOST_RETRIES && !operation.retries.is_multiple_of(2) && !is_redirected;
        // A map from a node whose own replica is still empty may list none.
        let way = if lost || shard.replicas.is_empty() {
            let nodes = rotated(&table.map().nodes, random);
            nodes.map(|node| ReplicaInfo { node: node.id, core: 0 }).find_map(&mut way_to)
        } else {
            // The leader, if only the leader can answer and it is known; then all replicas.
            let leader = leader.and_then(|node| shard.replica_on(node));
            leader.into_iter().chain(rotated(&shard.replicas, first).copied()).find_map(&mut way_to)
        };
        way.unwrap_or(Way::Later(earliest))
    }
}

/// Returns all items, beginning at a place that `start` selects.
fn rotated<T>(items: &[T], start: u64) -> impl Iterator<Item = &T> {
    let count = u64::try_from(items.len()).unwrap_or(u64::MAX).max(1);
    let (tail, head) = items.split_at(usize::try_from(start % count).unwrap_or(0));
    head.iter().chain(tail)
}
