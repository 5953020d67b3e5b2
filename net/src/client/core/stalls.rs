//! Nodes that stop responding without closing their connections, as a frozen process or a lost machine does.
//!
//! The other nodes elect new leaders long before such a connection times out. So while a connection is silent, the client asks
//! another node for the leaders, and moves the requests of shards that have a new one. The connection stays open: its node may
//! only be slow, and may still answer the requests that cannot be repeated.

use super::operations::{OpId, Route, State};
use super::{ClientCore, ConnectionId};
use crate::client::ClientConfig;
use crate::map::{ClusterMap, ReplicaInfo};
use crate::types::Nanos;
use std::sync::Arc;
use std::time::Duration;

/// A connection is stalled after this part of `silence_timeout`: by default the shortest election timeout.
const STALL_DIVISOR: u32 = 4;
/// Number of checks in the same time, once it is stalled.
const CHECKS: u32 = 3;

/// Returns the silence after which a connection is stalled.
pub(super) fn stall_after(config: &ClientConfig) -> Duration {
    config.silence_timeout / STALL_DIVISOR
}

impl ClientCore {
    /// Returns the time of the next call of [`ClientCore::check_stalls`].
    pub(super) fn next_stall_check(&self) -> Option<Nanos> {
        let since = self.connections.iter().filter_map(|(_, it)| it.silent_since).min()?;
        Some(since.after(stall_after(&self.config)).max(self.stall_check_at))
    }

    /// Returns the stalled connections, with their addresses.
    fn stalled(&self, now: Nanos) -> Vec<(ConnectionId, Arc<str>)> {
        let is_long = |since: Nanos| now.since(since) >= stall_after(&self.config);
        let stalled = self.connections.iter().filter(|(_, it)| it.silent_since.is_some_and(is_long));
        stalled.map(|(id, it)| (id, Arc::clone(&it.address))).collect()
    }

    /// Asks another node for the map, if a connection is stalled.
    pub(super) fn check_stalls(&mut self, now: Nanos) {
        if self.next_stall_check().is_none_or(|at| now < at) {
            return;
        }
        self.stall_check_at = now.after((stall_after(&self.config) / CHECKS).max(Duration::from_millis(1)));
        let stalled = self.stalled(now);
        self.move_requests(&stalled, now);
        // A request for the map that is in flight stays where it is: over a slow link, no answer would ever count.
        let waiting = self.map_fetch.and_then(|op| Some(self.operations.get_mut(op)?.state));
        if waiting.is_some_and(|state| stalled.iter().all(|(id, _)| state != State::Queued(*id))) {
            return;
        }
        if let Some(connection) = self.other_connection(&stalled, now) {
            let op = self.map_fetch.filter(|_| waiting.is_some()).unwrap_or_else(|| self.new_map_fetch(now));
            self.enqueue(op, connection, now);
        }
    }

    /// Returns a connection to an address that is not stalled, and opens one if necessary.
    fn other_connection(&mut self, stalled: &[(ConnectionId, Arc<str>)], now: Nanos) -> Option<ConnectionId> {
        let responds = |address: &str| stalled.iter().all(|(_, other)| **other != *address);
        if let Some((id, _)) = self.connections.iter().find(|(_, it)| responds(&it.address)) {
            return Some(id);
        }
        let is_up = |address: &str| responds(address) && self.health.down_until(address, now).is_none();
        let known: Vec<(Arc<str>, Option<ReplicaInfo>)> = match self.cluster_map() {
            Some(map) => {
                let replica = |node| Some(ReplicaInfo { node, core: 0 });
                map.nodes.iter().map(|node| (Arc::from(&*node.binary_addr), replica(node.id))).collect()
            }
            None => self.endpoints.iter().map(|address| (Arc::clone(address), None)).collect(),
        };
        // A node that the client knows under another address may have a stalled connection too.
        let is_new =
            |replica: &Option<ReplicaInfo>| replica.is_none_or(|it| self.connections.to_core(it).is_none());
        let candidates = known.into_iter().filter(|(address, replica)| is_up(address) && is_new(replica));
        let (address, replica) = candidates.min_by_key(|(address, _)| self.health.failing_until(address))?;
        Some(self.open(address, replica, now))
    }

    /// Adopts the leaders that a map of our own epoch names in place of stalled nodes.
    pub(super) fn replace_stalled_leaders(&mut self, map: &ClusterMap, now: Nanos) {
        let stalled = self.stalled(now);
        let nodes: Vec<u64> = stalled.iter().filter_map(|(id, _)| self.connections.get(*id)?.node).collect();
        let Some(table) = self.table.as_mut().filter(|_| !nodes.is_empty()) else { return };
        for shard in map.shards.iter().filter(|shard| shard.leader.is_some()) {
            let known = table.map().shard(shard.id).and_then(|ours| ours.leader);
            if known.is_some_and(|known| nodes.contains(&known)) {
                table.set_leader(shard.id, shard.leader);
            }
        }
        self.move_requests(&stalled, now);
    }

    /// Routes the requests again that wait at a stalled node which does not lead their shard.
    fn move_requests(&mut self, stalled: &[(ConnectionId, Arc<str>)], now: Nanos) {
        for op in self.operations.ids() {
            let Some((id, sent)) = self.misplaced(op).filter(|(id, _)| stalled.iter().any(|it| it.0 == *id))
            else {
                continue;
            };
            let Some(operation) = self.operations.get_mut(op) else { continue };
            operation.state = State::Idle;
            if sent {
                operation.doubt();
                if let Some(connection) = self.connections.get_mut(id) {
                    connection.released(operation.window_bytes);
                }
            }
            self.dispatch(op, now);
        }
        // Requests that stay may have waited for room in the window.
        stalled.iter().for_each(|(id, _)| self.pump(*id, now));
    }

    /// Returns the connection of a request, and whether it was sent, if it may go to the shard's leader instead.
    fn misplaced(&mut self, op: OpId) -> Option<(ConnectionId, bool)> {
        let operation = self.operations.get_mut(op).filter(|operation| operation.needs_leader())?;
        let (id, sent) = match operation.state {
            State::Queued(id) => (id, false),
            State::InFlight(id) if operation.is_repeatable() => (id, true),
            _ => return None,
        };
        let leader = self.table.as_ref()?.map().shard(operation.request.shard)?.leader?;
        let is_for_shard = matches!(operation.route, Route::Slot(_) | Route::Shard(_));
        (is_for_shard && self.connections.get(id)?.node? != leader).then_some((id, sent))
    }
}
