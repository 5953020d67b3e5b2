//! The table of connections: the state of each, and how much is in flight on it.

use super::operations::OpId;
use super::{ClientConfig, ClientCore, ConnectionId, Effect, LOOKUP_PENDING, State};
use crate::keys::changes::BEAT;
use crate::map::ReplicaInfo;
use crate::types::Nanos;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The connection fails if it is not ready by this time.
    Connecting(Nanos),
    Ready,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) address: Arc<str>,
    /// The node, known once the hello is answered, or from the start if the connection is for a replica.
    pub(super) node: Option<u64>,
    pub(super) phase: Phase,
    /// True while the driver waits for the addresses of the host name.
    pub(super) is_looking_up: bool,
    /// Operations that wait for the connection; may include ended ones.
    queue: VecDeque<OpId>,
    /// True while the queue has operations that have waited for room in the window, not only for the hello.
    is_congested: bool,
    in_flight: usize,
    in_flight_bytes: usize,
    /// Time since when the hello or requests are in flight and nothing was received; `None`: nothing is in flight.
    pub(super) silent_since: Option<Nanos>,
    /// Number of the polls of watches, which do not count as in flight, and the time since when they have waited in silence.
    polls: usize,
    polled_since: Nanos,
}

#[derive(Debug, Default)]
pub(super) struct Connections {
    live: BTreeMap<ConnectionId, Connection>,
    by_core: BTreeMap<(u64, u32), ConnectionId>,
    /// See [`ClientCore::use_core`].
    only_core: Option<u32>,
    opened: u64,
}

impl Connections {
    pub(super) fn ids(&self) -> Vec<ConnectionId> {
        self.live.keys().copied().collect()
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&Connection> {
        self.live.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        self.live.get_mut(&id)
    }

    pub(super) fn to_core(&self, replica: ReplicaInfo) -> Option<ConnectionId> {
        self.by_core.get(&self.key(replica.node, replica.core)).copied()
    }

    fn key(&self, node: u64, core: u32) -> (u64, u32) {
        (node, self.only_core.unwrap_or(core))
    }

    pub(super) fn to_address(&self, address: &str) -> Option<ConnectionId> {
        self.live.iter().find(|(_, it)| &*it.address == address).map(|(&id, _)| id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ConnectionId, &Connection)> {
        self.live.iter().map(|(&id, connection)| (id, connection))
    }

    /// Notes the node and core at the other end of a connection, unless another connection is known to lead
    /// there.
    pub(super) fn identify(&mut self, id: ConnectionId, node: u64, core: u32) {
        self.by_core.entry(self.key(node, core)).or_insert(id);
        if let Some(connection) = self.live.get_mut(&id) {
            connection.node = Some(node);
        }
    }

    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<Connection> {
        self.by_core.retain(|_, known| *known != id);
        self.live.remove(&id)
    }

    pub(super) fn next_deadline(&self, silence: Duration) -> Option<Nanos> {
        self.live.values().filter_map(|connection| connection.deadline(silence)).min()
    }

    /// Returns the connections that have exceeded a time limit, with the reason.
    pub(super) fn overdue(&self, now: Nanos, silence: Duration) -> Vec<(ConnectionId, &'static str)> {
        let overdue = self.live.iter().filter(|(_, it)| it.deadline(silence).is_some_and(|at| at <= now));
        overdue
            .map(|(&id, it)| match it.phase {
                Phase::Connecting(_) if it.is_looking_up => (id, LOOKUP_PENDING),
                Phase::Connecting(_) => (id, "connecting timed out"),
                Phase::Ready => (id, "the server stopped responding"),
            })
            .collect()
    }
}

impl Connection {
    fn deadline(&self, silence: Duration) -> Option<Nanos> {
        match self.phase {
            Phase::Connecting(until) => Some(until),
            Phase::Ready => {
                let beat = (self.polls > 0).then(|| self.polled_since.after(BEAT));
                self.silent_since.into_iter().chain(beat).min().map(|since| since.after(silence))
            }
        }
    }

    /// Restarts the measurement of silence, because something was received.
    pub(super) fn heard(&mut self, now: Nanos) {
        self.silent_since = (self.in_flight > 0).then_some(now);
        self.polled_since = now;
    }

    /// Counts one more request in flight, or returns false if it must wait. One request always fits, however large.
    fn admit(&mut self, size_bytes: Option<usize>, config: &ClientConfig, now: Nanos) -> bool {
        if self.phase != Phase::Ready {
            return false;
        }
        let Some(size_bytes) = size_bytes else {
            self.polled_since = if self.polls == 0 { now } else { self.polled_since };
            self.polls += 1;
            return true;
        };
        let bytes = self.in_flight_bytes.saturating_add(size_bytes);
        if self.in_flight > 0 && bytes > config.inflight_bytes_max {
            return false;
        }
        self.in_flight += 1;
        self.in_flight_bytes = bytes;
        self.silent_since.get_or_insert(now);
        true
    }

    /// Notes that one request less is in flight.
    pub(super) fn released(&mut self, size_bytes: Option<usize>) {
        let Some(size_bytes) = size_bytes else { return self.polls -= 1 };
        self.in_flight -= 1;
        self.in_flight_bytes -= size_bytes;
        if self.in_flight == 0 {
            self.silent_since = None;
        }
    }
}

#[cfg(any(feature = "glommio", feature = "tokio"))]
impl ClientCore {
    /// Returns the number of requests that the driver was told to send, and that still wait for their reply.
    pub(crate) fn unanswered(&self) -> usize {
        self.connections.live.values().map(|connection| connection.in_flight).sum()
    }

    /// Notes that the driver looks up a connection's host name, if it has one, so that a failure names the cause.
    pub(crate) fn on_lookup_begun(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(id) {
            connection.is_looking_up = connection.address.parse::<std::net::SocketAddr>().is_err();
        }
    }

    /// Gives a connection its whole time to connect, however long the lookup took.
    pub(crate) fn on_lookup_ended(&mut self, id: ConnectionId, now: Nanos) {
        if let Some(connection) = self.connections.get_mut(id) {
            connection.is_looking_up = false;
            connection.phase = Phase::Connecting(now.after(self.config.connect_timeout));
        }
    }

    /// Handles a timer that was `due` earlier. If it is very late, the client did not run: it has neither sent nor
    /// received, so that time is no silence of the nodes.
    pub(crate) fn on_timer_delay(&mut self, due: Nanos, now: Nanos) {
        let delay = now.since(due);
        if delay < super::stalls::stall_after(&self.config) {
            return;
        }
        for connection in self.connections.live.values_mut() {
            connection.silent_since = connection.silent_since.map(|since| since.after(delay).min(now));
            connection.polled_since = connection.polled_since.after(delay).min(now);
            if let Phase::Connecting(until) = &mut connection.phase {
                *until = until.after(delay).min(now.after(self.config.connect_timeout));
            }
        }
    }
}

impl ClientCore {
    /// With `Some`, the client connects only to this core of each node, which passes requests on to the others. Each core of a
    /// node has clients, so their connections would otherwise grow with the square of the cores.
    #[cfg(feature = "glommio")]
    pub(crate) fn use_core(&mut self, core: Option<u32>) {
        self.connections.only_core = core;
    }

    /// Opens a connection. `replica` is the core that it is meant for.
    pub(super) fn open(
        &mut self,
        address: Arc<str>,
        replica: Option<ReplicaInfo>,
        now: Nanos,
    ) -> ConnectionId {
        self.connections.opened += 1;
        let id = ConnectionId(self.connections.opened);
        let connection = Connection {
            address: Arc::clone(&address),
            node: replica.map(|replica| replica.node),
            phase: Phase::Connecting(now.after(self.config.connect_timeout)),
            is_looking_up: false,
            queue: VecDeque::new(),
            is_congested: false,
            in_flight: 0,
            in_flight_bytes: 0,
            silent_since: Some(now),
            polls: 0,
            polled_since: now,
        };
        self.connections.live.insert(id, connection);
        if let Some(replica) = replica {
            self.connections.by_core.insert(self.connections.key(replica.node, replica.core), id);
        }
        let cores_of = |node| Some(self.cluster_map()?.node(node)?.cores.max(1));
        let only = |node| Some(self.connections.only_core? % cores_of(node)?);
        let wants_core = replica.map(|replica| only(replica.node).unwrap_or(replica.core));
        self.effects.push_back(Effect::Connect { connection: id, address, wants_core });
        id
    }

    /// Sends an operation on a connection, or queues it there.
    pub(super) fn enqueue(&mut self, op: OpId, id: ConnectionId, now: Nanos) {
        let (Some(operation), Some(connection)) =
            (self.operations.get_mut(op), self.connections.live.get_mut(&id))
        else {
            return;
        };
        connection.is_congested &= !connection.queue.is_empty();
        if connection.queue.is_empty() && connection.admit(operation.window_bytes, &self.config, now) {
            return self.send(op, id, now);
        }
        operation.state = State::Queued(id);
        connection.queue.push_back(op);
        self.pump(id, now);
    }

    /// Sends the operations that wait for the connection, as far as its window allows.
    pub(super) fn pump(&mut self, id: ConnectionId, now: Nanos) {
        while let Some(connection) = self.connections.live.get_mut(&id)
            && let Some(&op) = connection.queue.front()
        {
            let waiting = self.operations.get_mut(op).filter(|it| it.state == State::Queued(id));
            let Some(operation) = waiting else {
                connection.queue.pop_front();
                continue;
            };
            if connection.is_congested && operation.is_too_late(self.config.request_timeout, now) {
                self.fail_as_busy(op);
                continue;
            }
            if !connection.admit(operation.window_bytes, &self.config, now) {
                connection.is_congested = connection.phase == Phase::Ready;
                return;
            }
            connection.queue.pop_front();
            self.send(op, id, now);
        }
    }

    /// Begins an attempt that the connection has admitted.
    #[inline]
    fn send(&mut self, op: OpId, id: ConnectionId, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        operation.state = State::InFlight(id);
        operation.mark_attempt(self.positions.get(operation.request.shard, now));
        let request = self.operations.begin_attempt(op);
        self.effects.push_back(Effect::Send { connection: id, id: request });
    }
}
