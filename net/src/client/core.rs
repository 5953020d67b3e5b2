//! The client's state machine: routing by the cluster map, pipelines, retries, sessions, failover, deadlines.
//!
//! It is a pure function of (event, now): no clock, socket or ambient randomness. Call order:
//! [`ClientCore::start`] once; then, whenever something happens, [`ClientCore::submit`],
//! [`ClientCore::cancel`] or [`ClientCore::handle`] (or, for a reply, `on_reply`), and after it take every
//! [`ClientCore::poll_effect`] and check [`ClientCore::next_deadline`].
//!
//! **Invariants**
//! - Every submitted request ends in exactly one [`Effect::Complete`], unless cancelled, at the latest when
//!   its deadline is handled. A poll of a watch has none while a node holds it, and that node answers other polls.
//! - A write that may have reached a server is sent again only with the session stamp it had.
//! - A write is reported as not executed only if none of its attempts can have been executed.
//! - A request that overload has delayed is not sent if its answer could come too late: it ends as not executed.
//! - No request goes to a server that names another cluster, or an earlier timeline, than the first server did
//!   (`identity`).
//! - The first attempt of a write carries a recent position of its shard's log. Without one, it only asks for
//!   the position, and no server executes it (`positions`).

mod connections;
mod health;
mod identity;
mod leaders;
mod operations;
mod outcome;
mod positions;
#[cfg(any(feature = "glommio", feature = "tokio"))]
mod prefetch;
mod routing;
mod session;
mod stalls;

use super::{ClientConfig, ClientError, ConnectError};
use crate::keys::changes::Poll;
use crate::map::{ClusterMap, RoutingTable};
use crate::protocol::{
    Access, Answer, ClusterIdentity, HASH_ORDER, HelloReply, Mutation, Op, Oversize, Reply, Request,
};
use crate::slot::slot_of;
use crate::types::{Nanos, RequestId};
use connections::Connections;
use health::Health;
use leaders::Leaders;
use operations::{Operation, Operations, Route, State};
use positions::Positions;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
pub use session::Session;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub use operations::OpId;

/// The failure of a connection whose host name has no address yet.
pub(crate) const LOOKUP_PENDING: &str =
    "the lookup of the host name has not ended; check the name servers, or allow more time";

/// The destination of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// To the shard of its key (of its first mutation's key).
    Key,
    /// To this shard.
    Shard(u32),
    /// To any node.
    AnyNode,
    /// To the node at this `host:port`, which need not be in the map.
    Endpoint(Arc<str>),
}

/// The id of a connection; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Events from outside.
#[derive(Clone, Debug)]
pub enum Event {
    /// A connection is up and its hello answered.
    Connected {
        /// The connection.
        connection: ConnectionId,
        /// The server's hello.
        hello: HelloReply,
    },
    /// A connection could not be made, or has ended. Not sent for one closed by [`Effect::Close`].
    Closed {
        /// The connection.
        connection: ConnectionId,
        /// The reason, as text.
        why: String,
    },
    /// Like [`Event::Closed`], if one end did not accept the credentials of the other.
    Rejected {
        /// The connection.
        connection: ConnectionId,
        /// The reason, as text.
        why: String,
    },
    /// Like [`Event::Closed`], if the address belongs to another protocol.
    WrongPort {
        /// The connection.
        connection: ConnectionId,
        /// The reason, as text.
        why: String,
    },
    /// A reply was received.
    Reply {
        /// The connection.
        connection: ConnectionId,
        /// The reply.
        reply: Reply,
    },
    /// A frame was received that should be the reply to this request but cannot be decoded.
    Garbled {
        /// The connection.
        connection: ConnectionId,
        /// The request.
        id: RequestId,
    },
    /// A request does not fit into a frame. It was not sent.
    Unsendable {
        /// The request.
        id: RequestId,
        /// Bytes that the request needs.
        length: u64,
        /// Limit on the bytes of a frame.
        limit: u32,
    },
    /// The time of [`ClientCore::next_deadline`] was reached. Before that time, the event is ignored.
    Deadline,
}

/// Actions for the driver.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Connect and send the hello; then report [`Event::Connected`] or [`Event::Closed`].
    Connect {
        /// The id of the new connection.
        connection: ConnectionId,
        /// `host:port`
        address: Arc<str>,
        /// The core to request.
        wants_core: Option<u32>,
    },
    /// Send the request that [`ClientCore::request`] returns, if it still exists.
    Send {
        /// The connection.
        connection: ConnectionId,
        /// The request.
        id: RequestId,
    },
    /// Close the connection at once.
    Close {
        /// The connection.
        connection: ConnectionId,
    },
    /// A submitted request has ended.
    Complete {
        /// The request.
        op: OpId,
        /// The submitter's number for the request.
        token: u64,
        /// The result.
        result: Result<Answer, ClientError>,
    },
    /// The first cluster map was received: requests can be submitted.
    Ready,
    /// No endpoint answered within the request timeout. [`ClientCore::start`] may be called again.
    Unreachable {
        /// The last failure.
        error: ConnectError,
    },
}

/// The client's state machine; see the module's documentation.
#[derive(Debug)]
pub struct ClientCore {
    config: ClientConfig,
    endpoints: Vec<Arc<str>>,
    /// The endpoints at which authentication failed during the search for the cluster, and the last reason.
    rejected: (BTreeSet<Arc<str>>, Option<String>),
    /// The last failure of each endpoint during that search.
    unreached: BTreeMap<Arc<str>, String>,
    table: Option<RoutingTable>,
    /// The cluster of this client; `None` until a server has named it.
    identity: Option<ClusterIdentity>,
    /// True if the client changes to a later timeline of its cluster.
    follows_recoveries: bool,
    operations: Operations,
    connections: Connections,
    leaders: Leaders,
    health: Health,
    session: Session,
    positions: Positions,
    random: SplitMix64,
    /// Longest key and value that the servers accept, according to the last hello.
    lengths_max: Option<(u32, u32)>,
    /// The highest such limits of any hello. Only these justify a refusal, because nodes differ while their limits are raised.
    highest_lengths_max: Option<(u32, u32)>,
    /// Longest frame that the servers accept, according to the last hello.
    frame_bytes_max: u32,
    /// The pending request for a newer map.
    map_fetch: Option<OpId>,
    /// The shortest of the time limits that start with a request or a connection.
    limit_min: Duration,
    /// Earliest time of the next check for stalled connections.
    stall_check_at: Nanos,
    /// Deadlines of all operations, including ended ones. They are in order, because every operation gets the
    /// same time.
    deadlines: VecDeque<(Nanos, OpId)>,
    /// Time by which the deadline of a write in doubt is extended; see [`ClientCore::set_patience`].
    extension: Duration,
    /// Extended deadlines, including those of ended operations. They are in order too.
    extended: VecDeque<(Nanos, OpId)>,
    /// Operations waiting to be tried again.
    parked: BTreeSet<(Nanos, OpId)>,
    effects: VecDeque<Effect>,
}

/// Metadata of a request, of each mutation, and of each piece of a program, which count in the size of a
/// request.
const REQUEST_META_BYTES: usize = 160;
const MUTATION_META_BYTES: usize = 32;
const PIECE_META_BYTES: usize = 16;
/// Number of requests that fill the window of a connection, however short they are. A node reads no more, so further ones
/// would wait in the socket, where they cannot be withdrawn.
const WINDOW_REQUESTS: usize = 4096;
/// Size of the session stamp of a program.
const STAMP_BYTES: usize =
    crate::protocol::SESSION_ARGS as usize * PIECE_META_BYTES + crate::protocol::SESSION_BYTES;

impl ClientCore {
    /// Creates a client of the cluster behind `config.endpoints`. `seed` determines all its random choices.
    ///
    /// # Errors
    /// [`ConnectError::NoEndpoints`]
    pub fn new(config: ClientConfig, seed: u64) -> Result<ClientCore, ConnectError> {
        if config.endpoints.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        let mut random = SplitMix64::seed_from_u64(seed);
        let endpoints = config.endpoints.iter().map(|endpoint| Arc::from(endpoint.as_str())).collect();
        Ok(ClientCore {
            endpoints,
            rejected: Default::default(),
            unreached: BTreeMap::new(),
            table: None,
            identity: None,
            follows_recoveries: true,
            operations: Operations::default(),
            connections: Connections::default(),
            leaders: Leaders::default(),
            health: Health::new(config.retry_backoff_min, config.retry_backoff_max),
            session: Session::new(random.next_u64()),
            positions: Positions::new(config.request_timeout),
            random,
            lengths_max: None,
            highest_lengths_max: None,
            frame_bytes_max: config.frame_bytes_max,
            map_fetch: None,
            limit_min: config.request_timeout.min(config.connect_timeout).min(stalls::stall_after(&config)),
            stall_check_at: Nanos(0),
            deadlines: VecDeque::new(),
            extension: Duration::ZERO,
            extended: VecDeque::new(),
            parked: BTreeSet::new(),
            effects: VecDeque::new(),
            config,
        })
    }

    // Getters.

    /// Returns the last known cluster map.
    #[must_use]
    pub fn cluster_map(&self) -> Option<&ClusterMap> {
        self.table.as_ref().map(RoutingTable::map)
    }

    /// Returns the request of an [`Effect::Send`]; `None` if it has ended meanwhile.
    #[must_use]
    pub fn request(&self, id: RequestId) -> Option<&Request> {
        self.operations.by_request(id).map(|(_, operation)| &operation.request)
    }

    /// Returns the latest time at which to call [`ClientCore::handle`] with [`Event::Deadline`]. It may be
    /// early, because of an operation that has ended.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Nanos> {
        let operation = self.deadlines.front().map(|&(at, _)| at);
        let extended = self.extended.front().map(|&(at, _)| at);
        let parked = self.parked.first().map(|&(at, _)| at);
        let connection = self.connections.next_deadline(self.config.silence_timeout);
        [operation, extended, parked, connection, self.next_stall_check()].into_iter().flatten().min()
    }

    /// Returns [`ClientCore::next_deadline`] if it is before `armed`, the time of the driver's timer. This is much
    /// cheaper, but only sees the deadlines that inputs at `now` or later have set: call it after every input.
    #[must_use]
    pub fn deadline_before(&self, armed: Nanos, now: Nanos) -> Option<Nanos> {
        if self.parked.is_empty() && self.extended.is_empty() && armed <= now.after(self.limit_min) {
            return None;
        }
        self.next_deadline().filter(|next| *next < armed)
    }

    /// Returns the number of operations submitted and not ended, including the client's own.
    #[must_use]
    pub fn pending_operations(&self) -> usize {
        self.operations.len()
    }

    // Inputs and commands.

    /// Starts to look for the cluster: [`Effect::Ready`] or [`Effect::Unreachable`] follows.
    pub fn start(&mut self, now: Nanos) {
        self.fetch_map(now);
    }

    /// Lets a write that may have been executed be repeated until `patience` after its submission. All other requests
    /// still end at the request timeout. Call it before the first [`ClientCore::submit`].
    pub fn set_patience(&mut self, patience: Duration) {
        self.extension = patience.saturating_sub(self.config.request_timeout);
    }

    /// Submits a request. [`Effect::Complete`] with the returned id and `token` follows. This method creates
    /// the session stamp of a write: leave it `None`. Only a stamp that is marked as a retry is kept: the caller has made
    /// an attempt of its own, in the shard that this client's map names.
    ///
    /// # Errors
    /// [`ClientError`] if the request cannot be sent at all; nothing was sent.
    pub fn submit(
        &mut self,
        target: Target,
        namespace: u8,
        mut op: Op,
        token: u64,
        now: Nanos,
    ) -> Result<OpId, ClientError> {
        let route = self.route_of(target, &op)?;
        let size_bytes = self.checked_size(&op)?;
        let queued_bytes = self.operations.queued_bytes();
        if queued_bytes.saturating_add(size_bytes) > self.config.queued_bytes_max {
            return Err(ClientError::Overloaded { queued_bytes });
        }
        let doubtful = op.stamp().is_some_and(|stamp| stamp.retry);
        let since_shard = if doubtful { self.shard_of(&route) } else { 0 };
        if !doubtful {
            self.stamp(&mut op);
        }
        let window_bytes = match op {
            Op::Execute { .. } if Poll::is_held(&op) => None,
            // It may be another long poll, which the node does not count.
            Op::Execute { consistency: Access::Read(_), .. } => Some(size_bytes),
            _ => Some(size_bytes.max(self.config.inflight_bytes_max / WINDOW_REQUESTS)),
        };
        let deadline = now.after(self.config.request_timeout);
        let op = self.operations.insert(|| Operation {
            token,
            size_bytes,
            window_bytes,
            deadline,
            doubtful,
            since_shard,
            ..Operation::new(route, namespace, op)
        });
        self.deadlines.push_back((deadline, op));
        match self.address_to_leader(op) {
            Some(connection) => self.enqueue(op, connection, now),
            None => self.dispatch(op, now),
        }
        Ok(op)
    }

    /// Returns the shard of a route in the last known map; 0 if there is none.
    fn shard_of(&self, route: &Route) -> u32 {
        match *route {
            Route::Slot(slot) => {
                self.table.as_ref().and_then(|it| it.shard_of_slot(slot)).map_or(0, |it| it.id)
            }
            Route::Shard(shard) => shard,
            Route::AnyNode | Route::Endpoint(_) => 0,
        }
    }

    /// Gives a new write its session stamp.
    fn stamp(&mut self, op: &mut Op) {
        match op {
            Op::Write { session, .. } if !self.config.sessions => return *session = None,
            Op::Write { .. } => {}
            Op::Execute { consistency: Access::Write(_), .. } if self.config.sessions => {}
            _ => return,
        }
        if self.session.is_full() {
            self.session = Session::new(self.random.next_u64());
        }
        op.set_stamp(self.session.stamp());
    }

    /// Cancels a request whose result is no longer needed. A write may still take effect.
    pub fn cancel(&mut self, op: OpId, now: Nanos) {
        if let Some(State::InFlight(connection)) = self.detach(op).map(|ended| ended.state) {
            self.pump(connection, now);
        }
    }

    /// Handles an event.
    pub fn handle(&mut self, event: Event, now: Nanos) {
        // A driver's timer also fires for its rounds, every few milliseconds. That must not empty the cache of leaders.
        if matches!(event, Event::Deadline) && self.next_deadline().is_none_or(|at| now < at) {
            return;
        }
        if !matches!(event, Event::Reply { .. }) {
            self.leaders.clear();
        }
        match event {
            Event::Connected { connection, hello } => self.on_connected(connection, hello, now),
            Event::Closed { connection, why } => self.on_closed(connection, &why, now),
            Event::Rejected { connection, why } => self.on_rejected(connection, &why, now),
            Event::WrongPort { connection, why } => self.on_wrong_port(connection, &why, now),
            Event::Reply { connection, reply } => self.on_reply(connection, reply, now),
            Event::Garbled { connection, id } => self.on_garbled(connection, id, now),
            Event::Unsendable { id, length, limit } => self.on_unsendable(id, length, limit, now),
            Event::Deadline => self.on_deadline(now),
        }
    }

    /// Ends every request and closes every connection.
    pub fn shut_down(&mut self) {
        for op in self.operations.ids() {
            if let Some(ended) = self.detach(op) {
                let error = if ended.may_have_executed {
                    ClientError::Indeterminate { cause: "the client was closed".to_owned() }
                } else {
                    ClientError::Closed
                };
                self.complete(op, ended, Err(error));
            }
        }
        for connection in self.connections.ids() {
            self.connections.remove(connection);
            self.effects.push_back(Effect::Close { connection });
        }
        self.leaders.clear();
        self.deadlines.clear();
        self.extended.clear();
    }

    // Outputs.

    /// Returns the next effect, in order; `None` if there is none for now.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        if self.effects.is_empty() {
            // Rewinds the ring, so that the next effects use the memory that is in the processor's cache.
            self.effects.clear();
        }
        self.effects.pop_front()
    }

    // The rest is private.

    fn route_of(&self, target: Target, op: &Op) -> Result<Route, ClientError> {
        match target {
            Target::AnyNode => Ok(Route::AnyNode),
            Target::Endpoint(address) => Ok(Route::Endpoint(address)),
            Target::Shard(shard) => match &self.table {
                Some(table) if table.map().shard(shard).is_none() => Err(ClientError::NoSuchShard),
                _ => Ok(Route::Shard(shard)),
            },
            Target::Key => match op {
                Op::Get { key, .. } | Op::Exists { key, .. } => Ok(Route::Slot(slot_of(key))),
                // A position begins with its slot; without one a scan begins where its shard does.
                Op::Scan { start, .. } => match start.split_first_chunk::<2>() {
                    Some((slot, _)) => Ok(Route::Slot(u16::from_be_bytes(*slot) & !HASH_ORDER)),
                    None => Err(ClientError::NoSuchShard),
                },
                Op::Write { mutations, .. } => self.route_of_batch(mutations),
                Op::ClusterMap | Op::Status => Ok(Route::AnyNode),
                Op::Cluster(_) => Ok(Route::Shard(crate::map::META_SHARD)),
                Op::Execute { program, .. } => Ok(Route::Slot(program.slot)),
                Op::Count { slots, .. } => Ok(Route::Slot(slots.first)),
                Op::Backup(op) => Ok(Route::Shard(op.shard)),
                // An administrative request has no key: it needs a shard as its target.
                Op::Admin(_) => Err(ClientError::NoSuchShard),
            },
        }
    }

    fn route_of_batch(&self, mutations: &[Mutation]) -> Result<Route, ClientError> {
        let [first, rest @ ..] = mutations else { return Err(ClientError::EmptyBatch) };
        let slot = slot_of(first.key());
        let shard = |slot| self.table.as_ref().and_then(|table| table.shard_of_slot(slot)).map(|it| it.id);
        for mutation in rest {
            let other = slot_of(mutation.key());
            if other != slot && (shard(slot).is_none() || shard(other) != shard(slot)) {
                return Err(ClientError::BatchSpansShards);
            }
        }
        Ok(Route::Slot(slot))
    }

    /// Returns the bytes that a request will take, after checking that the servers accept keys and values
    /// that long.
    fn checked_size(&self, op: &Op) -> Result<usize, ClientError> {
        let (key_max, value_max) = self.highest_lengths_max.unwrap_or((u32::MAX, u32::MAX));
        let within = |what, bytes: &[u8], limit: u32| {
            let actual = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
            if actual > u64::from(limit) {
                return Err(ClientError::TooLarge { what, actual, limit: u64::from(limit) });
            }
            Ok(bytes.len())
        };
        let bytes = match op {
            Op::Get { key, .. } | Op::Exists { key, .. } => within(Oversize::Key, key, key_max)?,
            Op::Scan { start, end, .. } => start.len() + end.as_ref().map_or(0, bytes::Bytes::len),
            Op::ClusterMap | Op::Status | Op::Admin(_) | Op::Cluster(_) | Op::Count { .. } => 0,
            Op::Backup(_) => crate::protocol::backup::START_BYTES,
            Op::Execute { program, .. } => {
                let gets_stamp = op.is_write() && self.config.sessions && program.stamp().is_none();
                let mut bytes = if gets_stamp { STAMP_BYTES } else { 0 };
                for piece in program.pieces() {
                    bytes += PIECE_META_BYTES + within(Oversize::Value, piece, key_max.max(value_max))?;
                }
                bytes
            }
            Op::Write { mutations, .. } => {
                let mut bytes = 0usize;
                for mutation in mutations {
                    bytes += MUTATION_META_BYTES + within(Oversize::Key, mutation.key(), key_max)?;
                    for value in values(mutation).into_iter().flatten() {
                        bytes += within(Oversize::Value, value, value_max)?;
                    }
                }
                bytes
            }
        };
        let size = REQUEST_META_BYTES.saturating_add(bytes);
        let limit = u64::from(self.frame_bytes_max);
        let actual = u64::try_from(size).unwrap_or(u64::MAX);
        if actual > limit {
            return Err(ClientError::TooLarge { what: Oversize::Request, actual, limit });
        }
        Ok(size)
    }
}

/// Returns the values in a mutation.
fn values(mutation: &Mutation) -> [Option<&bytes::Bytes>; 2] {
    use crate::protocol::Expected;
    match mutation {
        Mutation::Put { value, .. } => [Some(value), None],
        Mutation::Delete { .. } => [None, None],
        Mutation::CompareAndSwap { expected: Expected::Value(value), new, .. } => [Some(value), new.as_ref()],
        Mutation::CompareAndSwap { new, .. } => [new.as_ref(), None],
    }
}

#[cfg(test)]
mod tests;
