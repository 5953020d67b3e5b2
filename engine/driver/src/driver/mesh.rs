//! Messages between the cores of one node.
//!
//! They travel in batches, because each use of a channel takes a lock that all cores share, and may wake the receiver.
//!
//! Invariant: a core receives the messages of another core in the order of its calls of `queue` and `send`.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::{mem, vec};

use net::peer::{PeerHello, RelayTarget, ShardReport};
use net::protocol::{Answer, Refusal, Reply, Request};
use net::transport::Handoff;

use super::gateway;
use super::node_state::NodeState;
use super::ports::Visitor;
use crate::access::Caller;
use crate::config::Config;
use crate::core::{Busy, ConnectionId, CoreStatus, MapNews, Origin, SplitMessage};
use crate::host::descriptors;
use crate::host::fatal::{self, Reason};
use crate::lock;
use crate::store::StoreStats;
use crate::width::usize_of;

/// Limit on the long answers that wait for one core. The senders enforce it, because the receiver may be stalled.
const ANSWERS_BYTES_MAX: usize = 32 << 20;
/// Answers up to this size are not counted: the limit on a connection's unanswered requests bounds them.
const SHORT_ANSWER_BYTES: usize = 1 << 10;

/// A message between two cores of this node.
pub enum MeshMessage {
    /// Pass a client's connection to the receiver.
    Client(Handoff, Caller, ConnectionSlot),
    /// Pass a peer's connection to the receiver.
    Peer(Handoff, Box<PeerHello>),
    /// Pass a connection that must be relayed to the receiver.
    Relay(Handoff, RelayTarget),
    /// Pass a Redis or HTTP connection to the receiver.
    Frontend(Visitor, ConnectionSlot),
    /// A request for a shard of the receiver.
    Request(Origin, Request),
    /// The answer to a request that the receiver forwarded.
    Reply(ConnectionId, Reply),
    /// The status of the sender.
    Status(Arc<CoreStatus>),
    /// The receiver must found this shard without data.
    FoundEmpty(u32),
    /// A node and the number of cores that it has told the first core.
    PeerCores(u64, u32),
    /// Changes of the cluster map, from the first core.
    Map(MapNews),
    /// Reports about groups.
    Reports(Vec<ShardReport>),
    /// Statistics of a core's storage engines, by shard.
    Stores(u32, Vec<(u32, StoreStats)>),
    /// A core's message about a split.
    SplitMessage(SplitMessage),
    /// The configuration was reloaded.
    Reload(Arc<Config>),
    /// The process is shutting down.
    Stop,
}

/// Messages for one core, in order.
type Batch = Vec<MeshMessage>;

/// Returns what a message counts against [`ANSWERS_BYTES_MAX`]. Redis and HTTP connections are exempt: they have few
/// requests in flight, and their clients do not retry.
fn answer_bytes(message: &MeshMessage) -> usize {
    let MeshMessage::Reply(connection, reply) = message else { return 0 };
    let bytes = reply.result.as_ref().map_or(0, data_bytes);
    if bytes > SHORT_ANSWER_BYTES && *connection != gateway::CONNECTION { bytes } else { 0 }
}

/// Returns the size of the keys, values and replies in an answer.
#[inline]
pub(super) fn data_bytes(answer: &Answer) -> usize {
    match answer {
        Answer::Value { value: Some(value), .. } => value.data.len(),
        Answer::Scan { items, .. } => items.iter().map(|it| it.key.len() + it.value.data.len()).sum(),
        Answer::Executed { replies: Some(replies), .. } => replies.len(),
        _ => 0,
    }
}

/// The senders to all cores of the node, for other threads.
#[derive(Clone)]
pub struct Cores {
    to: Vec<flume::Sender<Batch>>,
}

impl Cores {
    /// Stops all cores.
    pub fn stop(&self) {
        self.send_all(|| MeshMessage::Stop);
    }

    /// Sends a new configuration to all cores.
    pub fn reload(&self, config: &Arc<Config>) {
        self.send_all(|| MeshMessage::Reload(config.clone()));
    }

    fn send_all(&self, message: impl Fn() -> MeshMessage) {
        for core in &self.to {
            // The core may have ended already.
            let _ = core.send(vec![message()]);
        }
    }
}

/// The protocols whose connections share `limits.connections_max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The binary protocol of the client library.
    Binary,
    /// Both Redis ports.
    Redis,
    /// HTTP.
    Http,
}

/// Number of the node's connections, over all cores: of the binary protocol, of Redis, of HTTP, and of other nodes.
type Counts = [AtomicUsize; 4];
/// The position of those of other nodes, which are no clients.
const OF_NODES: usize = 3;

/// One of the node's client connections, on any core.
pub struct ConnectionSlot {
    counts: Arc<Counts>,
    /// Its position there. `None`: a connection beyond the limit, which does not count, and may only send health requests.
    kind: Option<usize>,
}

impl ConnectionSlot {
    /// True for a connection beyond the limit, which may only send health requests.
    pub fn is_for_probes(&self) -> bool {
        self.kind.is_none()
    }

    fn count(&self) -> Option<&AtomicUsize> {
        self.kind.map(|kind| &self.counts[kind])
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        if let Some(count) = self.count() {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Returns the number of connections of a protocol beyond its limit. A sixteenth of the total is reserved for
/// each of the other protocols: clients of one protocol that leave connections open must not block the
/// others.
fn excess(own: usize, all: usize, limit: usize) -> usize {
    all.saturating_sub(limit).max(own.saturating_sub(most_of_one(limit)))
}

/// Returns the largest number of connections that one protocol may have.
fn most_of_one(limit: usize) -> usize {
    limit - 2 * (limit / 16)
}

/// One core's ends of the channels between all cores. The number of messages is bounded by the connections:
/// each pauses reading while it has too many unanswered requests.
pub struct Mesh {
    /// The number of this core.
    pub core: u32,
    to: Vec<flume::Sender<Batch>>,
    connections: Arc<Counts>,
    /// By receiver: the [`answer_bytes`] of the messages that it has not received yet.
    answers: Arc<[AtomicUsize]>,
    /// The state of the node.
    pub node: Arc<NodeState>,
    from: flume::Receiver<Batch>,
    /// The messages that wait for [`Mesh::flush`], by receiver. Only this core takes the locks, so they never block.
    queued: Mutex<Vec<Batch>>,
    has_queued: AtomicBool,
    /// The rest of the last batch that has arrived.
    received: Mutex<vec::IntoIter<MeshMessage>>,
}

impl Mesh {
    /// Creates the ends for all `cores` of a node, in order.
    pub fn all(cores: u32) -> Vec<Mesh> {
        let (to, from): (Vec<_>, Vec<_>) = (0..cores).map(|_| flume::unbounded()).unzip();
        let connections = Arc::new(Counts::default());
        let answers: Arc<[AtomicUsize]> = (0..cores).map(|_| AtomicUsize::new(0)).collect();
        let node = Arc::new(NodeState::default());
        (0..cores)
            .zip(from)
            .map(|(core, from)| Mesh {
                core,
                to: to.clone(),
                connections: connections.clone(),
                answers: answers.clone(),
                node: node.clone(),
                from,
                queued: Mutex::new((0..cores).map(|_| Batch::new()).collect()),
                has_queued: AtomicBool::new(false),
                received: Mutex::default(),
            })
            .collect()
    }

    /// Returns the senders to all cores.
    pub fn all_cores(&self) -> Cores {
        Cores { to: self.to.clone() }
    }

    /// Returns the number of cores.
    pub fn cores(&self) -> u32 {
        u32::try_from(self.to.len()).expect("cores are numbered in 32 bits")
    }

    /// Counts one more client connection of the node, until the slot is dropped. Also returns the number of
    /// connections beyond the limit.
    pub fn take_slot(&self, protocol: Protocol, limit: usize) -> (ConnectionSlot, usize) {
        let slot = ConnectionSlot { counts: self.connections.clone(), kind: Some(protocol as usize) };
        let own = slot.count().map_or(0, |count| count.fetch_add(1, Ordering::Relaxed) + 1);
        // Connections beyond the limit are open only while they are refused, and take no room from the other
        // protocols.
        let served = |count: &AtomicUsize| count.load(Ordering::Relaxed).min(most_of_one(limit));
        let all = self.connections[..OF_NODES].iter().map(served).sum();
        (slot, excess(own, all, limit))
    }

    /// Returns a slot for a connection that another node makes for its clients, unless there are more than `nodes` need.
    pub(super) fn node_slot(&self, nodes: usize) -> Option<ConnectionSlot> {
        let slot = ConnectionSlot { counts: self.connections.clone(), kind: Some(OF_NODES) };
        let limit = descriptors::forwarding_connections(self.cores(), nodes);
        (self.connections[OF_NODES].fetch_add(1, Ordering::Relaxed) < limit).then_some(slot)
    }

    /// Returns a slot for a connection beyond the limit, which may only send health requests.
    pub fn probe_slot(&self) -> ConnectionSlot {
        ConnectionSlot { counts: self.connections.clone(), kind: None }
    }

    /// Returns the current number of the node's client connections.
    pub fn connections(&self) -> usize {
        self.connections[..OF_NODES].iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Queues a message for a core. It leaves with the next [`Mesh::flush`], or the next [`Mesh::send`] to that core.
    /// A long answer becomes a refusal while that core is far behind.
    pub fn queue(&self, core: u32, mut message: MeshMessage) {
        if answer_bytes(&message) > 0
            && self.answers[usize_of(core)].load(Ordering::Relaxed) >= ANSWERS_BYTES_MAX
            && let MeshMessage::Reply(_, reply) = &mut message
        {
            reply.result = Err(match reply.result {
                // The program may have written, so its outcome is unknown.
                Ok(Answer::Executed { .. }) => Refusal::Timeout,
                _ => Busy::Connection.refusal(),
            });
        }
        lock(&self.queued)[usize_of(core)].push(message);
        self.has_queued.store(true, Ordering::Relaxed);
    }

    /// Sends the queued messages, in one batch per core.
    pub fn flush(&self) {
        if !self.has_queued.load(Ordering::Relaxed) {
            return;
        }
        self.has_queued.store(false, Ordering::Relaxed);
        for core in 0..self.cores() {
            self.flush_to(core);
        }
    }

    /// Sends a message to a core at once, after those that are queued for it.
    pub fn send(&self, core: u32, message: MeshMessage) {
        lock(&self.queued)[usize_of(core)].push(message);
        self.flush_to(core);
    }

    fn flush_to(&self, core: u32) {
        let batch = mem::take(&mut lock(&self.queued)[usize_of(core)]);
        if let bytes @ 1.. = batch.iter().map(answer_bytes).sum::<usize>() {
            self.answers[usize_of(core)].fetch_add(bytes, Ordering::Relaxed);
        }
        if !batch.is_empty() {
            // A core ends only if it cannot start. Its error then ends the process; an abort here would hide that error.
            let _ = self.to[usize_of(core)].send(batch);
        }
    }

    /// Sends a message to every other core.
    pub fn broadcast(&self, message: impl Fn() -> MeshMessage) {
        (0..self.cores()).filter(|core| *core != self.core).for_each(|core| self.send(core, message()));
    }

    /// Waits for the next message.
    pub async fn receive(&self) -> MeshMessage {
        loop {
            if let Some(message) = lock(&self.received).next() {
                return message;
            }
            let Ok(batch) = self.from.recv_async().await else {
                fatal::abort(Reason::ThreadGone { thread: "core" })
            };
            if let bytes @ 1.. = batch.iter().map(answer_bytes).sum::<usize>() {
                self.answers[usize_of(self.core)].fetch_sub(bytes, Ordering::Relaxed);
            }
            *lock(&self.received) = batch.into_iter();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use bytes::Bytes;
    use futures_lite::future::block_on;
    use net::types::{RequestId, Value};

    use super::*;

    fn numbered(number: u32) -> MeshMessage {
        MeshMessage::Stores(number, Vec::new())
    }

    /// Returns the numbers of the messages that have arrived.
    fn arrived(mesh: &Mesh) -> Vec<u32> {
        let next = || match pin!(mesh.receive()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(MeshMessage::Stores(number, _)) => Some(number),
            Poll::Ready(_) => panic!("another message"),
            Poll::Pending => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn flush_sends_one_batch_per_core() {
        let meshes = Mesh::all(4);
        (0..6).for_each(|number| meshes[0].queue(1 + number % 2, numbered(number)));
        let batches = || meshes.iter().map(|mesh| mesh.from.len()).collect::<Vec<_>>();
        assert_eq!(batches(), [0; 4]);
        meshes[0].flush();
        meshes[0].flush();
        assert_eq!(batches(), [0, 1, 1, 0]);
        assert_eq!([arrived(&meshes[1]), arrived(&meshes[2])], [[0, 2, 4], [1, 3, 5]]);
    }

    #[test]
    fn send_does_not_overtake_queued_messages() {
        let meshes = Mesh::all(3);
        meshes[0].queue(1, numbered(1));
        meshes[0].queue(2, numbered(9));
        meshes[0].send(1, numbered(2));
        meshes[0].queue(1, numbered(3));
        assert_eq!(arrived(&meshes[1]), [1, 2]);
        meshes[0].flush();
        assert_eq!([arrived(&meshes[1]), arrived(&meshes[2])], [[3], [9]]);
    }

    #[test]
    fn long_answers_for_a_stalled_core_are_refused() {
        let meshes = Mesh::all(3);
        let (client, long) = (ConnectionId(1), Bytes::from(vec![0; ANSWERS_BYTES_MAX / 2]));
        let value = |data| Answer::Value { value: Some(Value { data, version: 1 }), freshness: None };
        let send = |from: usize, to, connection, answer| {
            meshes[from]
                .queue(to, MeshMessage::Reply(connection, Reply { id: RequestId(1), result: Ok(answer) }));
            meshes[from].flush();
        };
        let refusal = |core: usize| match block_on(meshes[core].receive()) {
            MeshMessage::Reply(_, reply) => reply.result.err(),
            _ => panic!("another message"),
        };
        // The second pass shows that received answers no longer count.
        for _ in 0..2 {
            [1, 2, 1].into_iter().for_each(|from| send(from, 0, client, value(long.clone())));
            send(1, 0, client, Answer::Executed { index: 1, replies: Some(long.clone()), freshness: None });
            send(1, 0, client, value(long.slice(..SHORT_ANSWER_BYTES)));
            send(1, 0, gateway::CONNECTION, value(long.clone()));
            send(1, 2, client, value(long.clone()));
            let (busy, unknown) = (Some(Busy::Connection.refusal()), Some(Refusal::Timeout));
            assert_eq!([0, 0, 0, 0, 0, 0, 2].map(refusal), [None, None, busy, unknown, None, None, None]);
        }
    }

    #[test]
    fn a_protocol_leaves_room_for_the_others() {
        let mesh = &Mesh::all(1)[0];
        let redis: Vec<_> = (0..140).map(|_| mesh.take_slot(Protocol::Redis, 160)).collect();
        assert!(redis.iter().all(|(_, excess)| *excess == 0));
        let (excess_slot, excess) = mesh.take_slot(Protocol::Redis, 160);
        assert_eq!((excess, mesh.connections()), (1, 141));
        let refused: Vec<_> = (0..50).map(|_| mesh.take_slot(Protocol::Redis, 160)).collect();
        assert_eq!(mesh.take_slot(Protocol::Http, 160).1, 0, "also while many are being refused");
        drop((excess_slot, refused));
        let (_http, excess) = mesh.take_slot(Protocol::Http, 160);
        assert_eq!((excess, mesh.connections()), (0, 141));
        drop(redis);
        assert_eq!(mesh.connections(), 1);
        let probe = mesh.probe_slot();
        assert!(probe.is_for_probes() && mesh.connections() == 1);
        drop(probe);
        assert_eq!(mesh.connections(), 1);
        assert_eq!(excess_of_few(), [0, 1], "a small limit is shared by all");
    }

    fn excess_of_few() -> [usize; 2] {
        [excess(8, 8, 8), excess(9, 9, 8)]
    }
}
