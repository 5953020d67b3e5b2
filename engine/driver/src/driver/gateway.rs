//! Access to the data of the cluster for the HTTP and Redis ports, with one gateway per core.
//!
//! A request for a shard that this node can answer goes through the core's own inbox, as if it came from a
//! connection of the binary protocol: without a socket, and without a copy. All others go through a client of
//! this cluster, which finds leaders and waits for elections to end. So do requests that were refused here
//! because the leadership has just moved.
//!
//! Every write that waits for its commit has a session. If a leader fails with it, it is repeated at the next one, which
//! returns the outcome of the first execution.
//!
//! A call has started when [`Gateway::call`] returns. Consecutive calls share a turn of the core, and writes
//! for one shard reach it in order. There is no further guarantee: a later call may overtake a call
//! that is forwarded or repeated. To order two calls, wait for the first one.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use net::map::{ClusterMap, NodeInfo, SlotRange};
use net::protocol::{Access, Answer, Expected, Mutation, Op, ReadConsistency, Refusal, Reply, Request};
use net::resp::Value;
use net::slot::slot_of;
use net::types::RequestId;
use raft::Nanos;
use thiserror::Error;

mod call;
mod forward;
mod keys;
mod receipts;
mod sessions;
mod transactions;

use super::meter::Meter;
use super::{BatchTime, Driver, Mesh, NodeState};
use crate::access::Guard;
use crate::cluster::backup::BackupStatus;
use crate::cluster::level::Level;
use crate::cluster::placement::core_of;
use crate::config::Config;
pub use crate::core::OVERLOADED;
use crate::core::ShortRead;
use crate::core::{Busy, ConnectionId, CoreStatus, Event, Origin, Reach, ReadStart};
use crate::machine::directive::is_transaction;
use crate::machine::transaction::Step;
pub use crate::pipeline::needs_patience;
use crate::store::StoreStats;
use crate::width::u64_of;
pub use call::Call;
use call::State;
pub(super) use forward::client_config;
pub use forward::error_of;
use forward::{Dialing, Purpose};
pub use receipts::Receipts;
pub(super) use receipts::run_scripts;
use sessions::Sessions;

/// Connection id of a core's own calls; those of clients are counted from 1.
pub(super) const CONNECTION: ConnectionId = ConnectionId(1 << 63);
/// Size of a call in addition to its keys and values.
const CALL_BYTES: usize = 256;

/// A shorter value in an answer may be a slice of a much longer buffer, such as a log entry with many puts. A reply
/// that waits for its client must hold a copy instead.
pub const SLICED_BYTES_MAX: usize = 32 << 10;

/// Handling of requests that this node cannot answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Forward them to the node that can.
    Proxy,
    /// Return the leader. If no leader is known, act like `Proxy`, which waits for the end of an election or
    /// a leadership transfer.
    LocalOnly,
}

/// Reasons why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GatewayError {
    /// Only with [`Mode::LocalOnly`]: the call was not executed, and must be sent to another node.
    #[error("this node does not lead shard {shard} (leader: {leader:?})")]
    NotHere {
        /// The shard.
        shard: u32,
        /// The node that leads it, as far as this one knows.
        leader: Option<u64>,
    },
    /// The call was not executed. The refusal says whether another attempt may help.
    #[error("{0}")]
    Refused(Refusal),
    /// The call is a write that **may or may not** have taken effect, now or later.
    #[error("the outcome is unknown: {cause}")]
    Indeterminate {
        /// The last event, as text for users.
        cause: String,
    },
    /// There was no answer in time. The call was not executed.
    #[error("no answer in time: {last}")]
    TimedOut {
        /// The last event, as text for users.
        last: String,
    },
}

/// The calls in progress on a core, and its clients.
#[derive(Default)]
pub(super) struct Calls {
    waiting: RefCell<HashMap<u64, Slot>>,
    next_id: Cell<u64>,
    /// Bytes of all calls in progress.
    bytes: Cell<usize>,
    /// A client for each [`Purpose`].
    clients: [RefCell<Option<Rc<Dialing>>>; 5],
    sessions: RefCell<Sessions>,
    refusals: call::Refusals,
    transactions: transactions::Transactions,
    recent_scripts: RefCell<super::script_calls::Recent>,
}

#[derive(Default)]
struct Slot {
    waker: Option<Waker>,
    result: Option<Result<Answer, Refusal>>,
}

impl Calls {
    /// True if calls are in progress.
    pub(crate) fn are_under_way(&self) -> bool {
        self.bytes.get() > 0
    }

    /// Handles the core's answer to a call, which may have been dropped by now.
    pub fn reply(&self, reply: Reply) {
        let waker = self.waiting.borrow_mut().get_mut(&reply.id.0).and_then(|slot| {
            slot.result = Some(reply.result);
            slot.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Calls `visit` with each client that is connected.
    pub(crate) fn each_client(&self, visit: impl Fn(&net::Client)) {
        for dialing in self.clients.iter().filter_map(|client| client.borrow().clone()) {
            if let Some(Ok(client)) = &*dialing.result.borrow() {
                visit(client);
            }
        }
    }

    /// Makes a slot for the answer to the call with `next_id`, and returns that id.
    fn open_slot(&self) -> u64 {
        let id = self.next_id.replace(self.next_id.get() + 1);
        self.waiting.borrow_mut().insert(id, Slot::default());
        id
    }

    /// Returns the answer if there is one; otherwise stores the waker.
    fn take(&self, id: u64, waker: &Waker) -> Option<Result<Answer, Refusal>> {
        let mut waiting = self.waiting.borrow_mut();
        let slot = waiting.get_mut(&id).expect("a slot lives as long as its call");
        let result = slot.result.take();
        if result.is_none() && !slot.waker.as_ref().is_some_and(|known| known.will_wake(waker)) {
            slot.waker = Some(waker.clone());
        }
        result
    }
}

/// Access to the data of the cluster. All clones are the same gateway.
#[derive(Clone)]
pub struct Gateway {
    driver: Rc<Driver>,
}

impl Gateway {
    pub(super) fn new(driver: Rc<Driver>) -> Gateway {
        Gateway { driver }
    }

    /// Returns the configuration of the node.
    pub fn config(&self) -> &Config {
        &self.driver.config
    }

    /// Returns the users of the node.
    pub fn guard(&self) -> &Arc<Guard> {
        &self.driver.clients.guard
    }

    /// Returns this core's counters of latency and errors.
    pub fn meter(&self) -> &Meter {
        &self.driver.clients.meter
    }

    /// Returns the number of this core.
    pub fn core(&self) -> u32 {
        self.driver.mesh.core
    }

    /// Returns the time since the start of the process.
    pub fn uptime(&self) -> Duration {
        self.driver.started.elapsed()
    }

    /// The channels to the other cores, which also count the connections of the node.
    pub fn mesh(&self) -> &Mesh {
        &self.driver.mesh
    }

    /// Statistics of the storage engines of all cores, by shard.
    pub fn store_stats(&self) -> Ref<'_, BTreeMap<u32, StoreStats>> {
        self.driver.store_stats.borrow()
    }

    pub(super) fn recent_scripts(&self) -> RefMut<'_, super::script_calls::Recent> {
        self.driver.calls.recent_scripts.borrow_mut()
    }

    /// Returns the state of the node.
    pub fn node_state(&self) -> &NodeState {
        &self.driver.mesh.node
    }

    /// True if the node is shutting down, and reads no more requests.
    pub fn is_draining(&self) -> bool {
        self.driver.clients.is_draining()
    }

    /// Returns the number of other nodes that are [alive](Self::is_alive).
    pub fn live_nodes(&self) -> usize {
        self.driver.peers.live_nodes()
    }

    /// True if another node is connected to this core, and has not fallen silent.
    pub fn is_alive(&self, node: u64) -> bool {
        self.driver.peers.is_alive(node)
    }

    /// True if this core has a connection to another node.
    pub fn is_linked(&self, node: u64) -> bool {
        self.driver.peers.is_linked(node)
    }

    /// True if this node has a replica of a shard.
    pub fn hosts(&self, shard: u32) -> bool {
        self.driver.core.borrow().hosts(shard)
    }

    /// Returns the free bytes on the disks of the data and of the logs, and the bytes that must stay free.
    pub fn disk_bytes(&self) -> (u64, u64, u64) {
        let space = &self.driver.space;
        (space.data_free_bytes(), space.log_free_bytes(), space.reserve_bytes())
    }

    /// Returns a copy of the cluster map, with the leaders of the shards that this node reaches.
    pub fn map(&self) -> ClusterMap {
        let (mut map, unserved) = (self.driver.core.borrow().map(), self.reach().unserved);
        let lost = map.shards.iter_mut().filter(|shard| unserved.binary_search(&shard.id).is_ok());
        lost.for_each(|shard| shard.leader = None);
        map
    }

    /// Returns the part of the cluster that this core reaches.
    pub fn reach(&self) -> Reach {
        self.driver.core.borrow().reach(|node| self.is_linked(node))
    }

    /// True if the users of this node are current. Otherwise it answers only stale reads.
    pub fn has_current_users(&self) -> bool {
        self.driver.has_current_users()
    }

    /// True if this node has left the cluster, and can serve no client.
    pub fn turns_clients_away(&self) -> bool {
        self.driver.turns_clients_away()
    }

    /// Returns the epoch of the cluster map that this node uses.
    pub fn epoch(&self) -> u64 {
        self.driver.map.epoch()
    }

    /// Returns the feature level of the cluster.
    pub fn level(&self) -> Level {
        self.driver.map.level()
    }

    /// Returns the shards with keys in slot order, according to the newest map that a request of this core
    /// may have used: the client's map may be newer than the node's. A scan over all keys must call this
    /// again after each answer, because a shard may have been split.
    pub fn shards(&self) -> Vec<(u32, SlotRange)> {
        let mut map = self.driver.map.get();
        let dialing = self.driver.calls.clients[Purpose::Ordinary as usize].borrow().clone();
        if let Some(dialing) = dialing
            && let Some(Ok(client)) = &*dialing.result.borrow()
            && client.map_epoch() > map.epoch
        {
            map = client.cluster_map().into();
        }
        let mut shards: Vec<_> =
            map.shards.iter().filter_map(|shard| Some((shard.id, shard.slots?))).collect();
        shards.sort_unstable_by_key(|(_, slots)| slots.first);
        shards
    }

    /// Returns a node of the cluster.
    pub fn node(&self, id: u64) -> Option<NodeInfo> {
        self.driver.map.node(id)
    }

    /// Returns the shard that owns a slot.
    pub fn shard_of_slot(&self, slot: u16) -> u32 {
        self.driver.map.shard_of_slot(slot)
    }

    /// Returns the shard that owns a key.
    pub fn shard_of_key(&self, key: &[u8]) -> u32 {
        self.shard_of_slot(slot_of(key))
    }

    /// Returns the node that leads a shard, as far as this node knows.
    pub fn leader_of(&self, shard: u32) -> Option<u64> {
        self.driver.core.borrow().leader_of(shard)
    }

    /// True if a shard has a leader to whose node this core is connected.
    pub fn has_leader(&self, shard: u32) -> bool {
        self.leader_of(shard).is_some_and(|node| node == self.driver.config.node.id || self.is_linked(node))
    }

    /// True if this node leads a shard.
    pub fn is_local(&self, shard: u32) -> bool {
        self.leader_of(shard) == Some(self.driver.config.node.id)
    }

    /// True if this core of the node leads a shard.
    pub fn leads(&self, shard: u32) -> bool {
        self.is_local(shard) && core_of(shard, self.driver.mesh.cores()) == self.core()
    }

    /// Returns the status of all cores of the node; that of this core is current.
    pub fn statuses(&self) -> Vec<CoreStatus> {
        self.driver.core.borrow().statuses()
    }

    /// Returns what the node has been waiting for since its start, or how far it is behind.
    pub fn catching_up(&self) -> Option<String> {
        self.driver.core.borrow().catching_up()
    }

    /// Returns the number of expired keys that the node's replicas have removed as leaders.
    pub fn expired_keys(&self) -> u64 {
        self.driver.core.borrow().expired_keys()
    }

    /// Returns the locks of the node's replicas.
    pub fn locks(&self) -> Vec<crate::core::ShardLocks> {
        crate::core::ShardLocks::of_node(&self.driver.core.borrow())
    }

    /// Returns `None` if the cluster has no backup.
    pub fn backup_status(&self) -> Option<BackupStatus> {
        self.driver.core.borrow().backup_status()
    }

    /// Returns the status of the node, as in the binary protocol.
    pub fn status_json(&self) -> Bytes {
        let mut core = self.driver.core.borrow_mut();
        core.set_load(
            self.node_state().loads.shards(),
            self.node_state().cross_slot_errors.load(std::sync::atomic::Ordering::Relaxed),
        );
        core.status_json()
    }

    /// Starts a request for a shard; the future only waits for the answer.
    pub fn call(&self, mode: Mode, namespace: u8, shard: u32, op: Op) -> Call {
        self.call_in_batch(&BatchTime::default(), mode, namespace, shard, op)
    }

    /// Like [`Self::call`], for a write whose reply must not be lost: if it may have been executed, it is repeated
    /// past the request timeout, unless it has scripts.
    pub fn call_patiently(&self, mode: Mode, namespace: u8, shard: u32, op: Op) -> Call {
        if crate::scripting::has_scripts(&op) {
            return self.call(mode, namespace, shard, op);
        }
        let mut call = self.open_call(mode, shard, &op);
        call.purpose = Purpose::Patient;
        self.start(call, &BatchTime::default(), namespace, op)
    }

    /// Like [`Self::call`], for one of several requests that have all arrived.
    pub fn call_in_batch(&self, time: &BatchTime, mode: Mode, namespace: u8, shard: u32, op: Op) -> Call {
        let mut call = self.open_call(mode, shard, &op);
        if crate::scripting::has_scripts(&op) {
            call.state = State::Sent(Box::pin(self.clone().call_scripts(mode, shard, op)));
            return call;
        }
        self.start(call, time, namespace, op)
    }

    /// Like [`Self::call`], for a program whose scripts have been looked up.
    pub(super) fn call_directly(&self, mode: Mode, namespace: u8, shard: u32, op: Op) -> Call {
        self.start(self.open_call(mode, shard, &op), &BatchTime::default(), namespace, op)
    }

    fn start(&self, mut call: Call, time: &BatchTime, namespace: u8, mut op: Op) -> Call {
        let (mode, shard) = (call.mode, call.shard);
        if let Err(refusal) = forward::check_counts(&op) {
            call.state = State::Ended(Err(GatewayError::Refused(refusal)));
            return call;
        }
        if is_transaction(&op) {
            call.state = self.start_transaction(shard, op, None);
            return call;
        }
        if self.exceeds_limit(0) && !Step::releases(&op) {
            call.state = State::Ended(Err(GatewayError::Refused(Busy::Memory.refusal())));
            return call;
        }
        let (calls, asker) = (&self.driver.calls, self.asker());
        call.state = match self.driver.start_read(time, asker, shard, namespace, &op) {
            ReadStart::Answered(answer) => State::Ended(Ok(answer)),
            ReadStart::Pending => {
                call.again = Some((namespace, op));
                State::Here(calls.open_slot())
            }
            ReadStart::NeedsTurn if self.answers(shard, &op) => {
                let stamp = calls.sessions.borrow_mut().stamp(shard, &mut op);
                let timeout = Nanos::from_millis(self.config().limits.request_timeout_ms);
                call.stamped =
                    stamp.map(|stamp| (stamp, time.read(&self.driver.clock).0.saturating_add(timeout)));
                call.again = Some((namespace, op.clone()));
                self.send_here(namespace, shard, op)
            }
            ReadStart::NeedsTurn => match self.leader_of(shard) {
                Some(leader) if mode == Mode::LocalOnly => {
                    State::Ended(Err(GatewayError::NotHere { shard, leader: Some(leader) }))
                }
                _ => self.forward(call.purpose, namespace, shard, op, false),
            },
        };
        call
    }

    /// Passes a request to this core.
    fn send_here(&self, namespace: u8, shard: u32, op: Op) -> State {
        let (origin, id) = self.asker();
        let request = Request { id, shard, epoch: self.epoch(), namespace, op };
        self.driver.inbox.push(Event::Request { origin, request });
        State::Here(self.driver.calls.open_slot())
    }

    /// Answers a `get` from this core's memory, without the cost of a call. After [`ReadStart::Pending`], the next use
    /// of the gateway must be [`Self::pending_read`]. After [`ReadStart::NeedsTurn`], nothing has happened.
    pub fn start_read(&self, time: &BatchTime, namespace: u8, shard: u32, op: &Op) -> ReadStart {
        if self.exceeds_limit(CALL_BYTES + bytes_of(op)) {
            return ReadStart::NeedsTurn;
        }
        self.driver.start_read(time, self.asker(), shard, namespace, op)
    }

    /// See [`Core::read_command`](crate::core::Core::read_command).
    pub fn read_command(&self, time: &BatchTime, shard: u32, read: &ShortRead<'_>) -> Option<Value> {
        let driver = &self.driver;
        if self.exceeds_limit(0) || !driver.has_current_users() {
            return None;
        }
        let (reply, bytes) =
            driver.core.borrow_mut().read_command(|| time.read(&driver.clock), shard, read)?;
        driver.load.borrow_mut().count_short_read(shard, read, bytes);
        Some(reply)
    }

    /// Returns the call for a read that [`Self::start_read`] has just passed to the disk.
    pub fn pending_read(&self, mode: Mode, namespace: u8, shard: u32, op: Op) -> Call {
        let mut call = self.open_call(mode, shard, &op);
        call.again = Some((namespace, op));
        call.state = State::Here(self.driver.calls.open_slot());
        call
    }

    /// Returns a call that counts against the limit, but has not started.
    fn open_call(&self, mode: Mode, shard: u32, op: &Op) -> Call {
        let (gateway, purpose, is_write) = (self.clone(), Purpose::of(op), op.is_write());
        // A held call counts as memory of its client. It must not crowd other calls out, or delay a stop.
        let bytes = if purpose == Purpose::Held { 0 } else { CALL_BYTES + bytes_of(op) };
        self.driver.calls.bytes.update(|held| held + bytes);
        Call {
            gateway,
            bytes,
            shard,
            is_write,
            again: None,
            mode,
            stamped: None,
            purpose,
            state: State::Over,
        }
    }

    /// True if the calls in progress and `more_bytes` are too many.
    fn exceeds_limit(&self, more_bytes: usize) -> bool {
        u64_of(self.driver.calls.bytes.get() + more_bytes) > self.config().limits.inflight_bytes_max
    }

    /// Returns the address for the answer to the next call.
    fn asker(&self) -> (Origin, RequestId) {
        (Origin { core: self.core(), connection: CONNECTION }, RequestId(self.driver.calls.next_id.get()))
    }

    /// True if this node should try to answer the request.
    fn answers(&self, shard: u32, op: &Op) -> bool {
        let consistency = match op {
            Op::Get { consistency, .. }
            | Op::Exists { consistency, .. }
            | Op::Scan { consistency, .. }
            | Op::Count { consistency, .. }
            | Op::Execute { consistency: Access::Read(consistency), .. } => *consistency,
            Op::ClusterMap | Op::Status => return true,
            Op::Write { .. } | Op::Execute { .. } | Op::Admin(_) | Op::Cluster(_) | Op::Backup(_) => {
                ReadConsistency::Linearizable
            }
        };
        self.reads(shard, consistency)
    }

    /// True if this node should try to answer reads of a shard with this consistency.
    pub fn reads(&self, shard: u32, consistency: ReadConsistency) -> bool {
        match consistency {
            ReadConsistency::Linearizable => self.is_local(shard),
            ReadConsistency::Follower | ReadConsistency::Stale => self.hosts(shard),
        }
    }
}

/// Returns the size of the keys and values of a request.
fn bytes_of(op: &Op) -> usize {
    match op {
        Op::Get { key, .. } | Op::Exists { key, .. } => key.len(),
        Op::Scan { start, end, .. } => start.len() + end.as_ref().map_or(0, Bytes::len),
        Op::Write { mutations, .. } => mutations.iter().map(bytes_of_mutation).sum(),
        Op::Execute { program, .. } => program.payload_bytes(),
        Op::ClusterMap | Op::Status | Op::Admin(_) | Op::Cluster(_) | Op::Count { .. } | Op::Backup(_) => 0,
    }
}

fn bytes_of_mutation(mutation: &Mutation) -> usize {
    let key = mutation.key().len();
    key + match mutation {
        Mutation::Put { value, .. } => value.len(),
        Mutation::Delete { .. } => 0,
        Mutation::CompareAndSwap { expected, new, .. } => {
            let expected = if let Expected::Value(value) = expected { value.len() } else { 0 };
            expected + new.as_ref().map_or(0, Bytes::len)
        }
    }
}
