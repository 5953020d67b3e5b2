//! Connections to the cores of the other nodes: one for each pair of cores that [exchange messages](are_linked), used in both
//! directions, and established by the node with the lower id. Losing a connection loses messages, which Raft repairs.
//!
//! The connections follow the cluster map: the node connects to new nodes, and closes the connections to
//! removed ones. Attempts to connect alternate between the address in the map and that in the configuration.
//! If all nodes get new addresses at the same time, the map alone would not help.
//!
//! A process that runs on a copy of a node's data directory gets no connection: see `admission`.
//!
//! If the link to a node is broken, its connections go through a third node: see `routes` and `relay`.

mod admission;
mod relay;
mod routes;

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use net::frame::{Frame, FrameKind};
use net::peer::repair::{self, Repair};
use net::peer::{
    GroupBody, GroupMessage, Pace, PeerEncoder, PeerHello, PeerHelloReply, Purpose, StoreInfo,
    decode_messages, decode_paces, decode_sent_at,
};
use net::protocol::{ErrorCode, ErrorReport};
use net::transport::runtime::{self, Timer};
use net::transport::{Connection, ConnectionConfig, FrameReader, FrameSender, Handoff};

use super::clients::report;
use super::current_map::CurrentMap;
use super::handshake::{self, Greeted, HandshakeError};
use super::inbox::Inbox;
use super::listeners::{refuse, unsupported};
use super::mesh::Mesh;
use super::pending_connections::{Attempts, Refusals};
use super::presence::roll_call::RollCall;
use crate::cluster::level::Level;
use crate::cluster::placement::are_linked;
use crate::cluster::routes::Routes;
use crate::config::Config;
use crate::core::Event;
use crate::data_dir::runs::Runs;
use crate::lock;
use raft::Nanos;

const REDIAL_MIN: Duration = Duration::from_millis(20);
const REDIAL_MAX: Duration = Duration::from_millis(500);
/// Pause between attempts to connect after this node was removed from the cluster: other nodes refuse it, but
/// it may be added again.
const REDIAL_AFTER_LEAVING: Duration = Duration::from_secs(30);
/// Every frame contains the sender's wall clock; the core gets it at this interval.
const CLOCK_PAUSE: Duration = Duration::from_millis(100);
/// Approximate size up to which frames grow: large enough for a low cost per message, small enough to be
/// checked and handled without a long pause.
const FRAME_BYTES_TARGET: usize = 1 << 20;
/// Size up to which the read buffer of a busy connection grows. The entries of a turn then usually fit behind each
/// other, and are copied only once, for the log.
const READ_BUFFER_BYTES: usize = 512 << 10;
/// Time for which a new commit index waits for other messages, so that it costs no system call and no wake-up of its own.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// Time after a follower read during which commit indexes are sent at once, because such reads wait for them.
const FOLLOWER_READS_LAST: Duration = Duration::from_secs(1);
/// Time after connecting during which outgoing entries are verified: a damaged one may have closed the last connection.
const VERIFY_AFTER_CONNECTING: Duration = Duration::from_secs(2);

/// A connection to a core of another node.
struct Link {
    sender: FrameSender,
    greeting: Greeting,
    /// True if messages were dropped, so that the core believes the node lost.
    is_lost: Cell<bool>,
    /// Commit indexes that wait for other messages, and the end of their delay. This is not a task, because glommio never
    /// frees a task that is cancelled while it sleeps.
    delayed: RefCell<Option<(Vec<GroupMessage>, Timer)>>,
    /// Wakes the task that serves the connection.
    waker: Waker,
    connected_at: Instant,
    /// Time at which the other node was last sent a read index.
    read_at: Cell<Option<Instant>>,
}

/// What the other node said about itself when it connected.
#[derive(Clone, Copy)]
struct Greeting {
    vote_hold_ms: u32,
    /// The identity of its data directory.
    store: u64,
    /// The highest feature level that it supports.
    level: Level,
}

/// This core's connections to other nodes.
pub(super) struct Peers {
    config: Arc<Config>,
    core: u32,
    map: CurrentMap,
    /// The identity of this node's data directory, as sent to other nodes.
    store: RefCell<StoreInfo>,
    /// Time for which this node's replicas vote for no other candidate after they have heard from a leader.
    pub vote_hold: Nanos,
    pub connection: ConnectionConfig,
    inbox: Rc<Inbox>,
    encoder: RefCell<PeerEncoder>,
    links: RefCell<HashMap<(u64, u32), Link>>,
    /// The cores to which a task maintains a connection.
    dialled: RefCell<HashSet<(u64, u32)>>,
    attempts: Arc<Attempts>,
    pub refusals: Refusals,
    /// The routes of the node, and their links as this core has last followed them.
    routes: Arc<Mutex<Routes>>,
    ways: RefCell<Vec<crate::cluster::routes::Link>>,
    /// The runs of the node, and whether this core has been told that the node was set back.
    runs: Arc<Mutex<Runs>>,
    knows_set_back: Cell<bool>,
    pub roll_call: RollCall,
}

impl Peers {
    pub fn new(
        config: Arc<Config>,
        mesh: &Mesh,
        map: CurrentMap,
        store: StoreInfo,
        vote_hold: Nanos,
        connection: ConnectionConfig,
        inbox: Rc<Inbox>,
    ) -> Peers {
        Peers {
            config,
            core: mesh.core,
            map,
            store: RefCell::new(store),
            vote_hold,
            connection: ConnectionConfig { read_buffer_bytes: READ_BUFFER_BYTES, ..connection },
            inbox,
            encoder: RefCell::new(PeerEncoder::new(FRAME_BYTES_TARGET, connection.frame_bytes_max)),
            links: RefCell::default(),
            dialled: RefCell::default(),
            attempts: mesh.node.attempts.clone(),
            refusals: Refusals::default(),
            routes: mesh.node.routes.clone(),
            ways: RefCell::default(),
            runs: mesh.node.runs.clone(),
            knows_set_back: Cell::new(false),
            roll_call: RollCall::default(),
        }
    }

    /// Connects to the new nodes of the map, and closes the connections to removed ones.
    pub(crate) fn follow_map(self: Rc<Self>) {
        let map = self.map.get();
        for node in map.nodes.iter().filter(|node| node.id > self.config.node.id) {
            for core in (0..self.map.cores_of(node.id).unwrap_or(0)).filter(|core| self.dials(node.id, *core))
            {
                if self.dialled.borrow_mut().insert((node.id, core)) {
                    runtime::spawn(self.clone().dial(node.id, core)).detach();
                }
            }
        }
        for ((node, core), link) in &*self.links.borrow() {
            if !self.belongs(*node, *core) || (*node > self.config.node.id && !self.dials(*node, *core)) {
                // Queued messages are still sent: they may contain the map that informs the node of its
                // removal.
                link.sender.close();
            } else if link.greeting.level < map.level_in_use() {
                // It must not get anything of the new level.
                link.sender.abort();
            }
        }
    }

    /// Returns the identity of this node's data directory.
    pub fn store(&self) -> StoreInfo {
        self.store.borrow().clone()
    }

    /// Takes over the founders from a node of this cluster, if this node has joined later and knows none.
    fn learn_founders(&self, theirs: &StoreInfo) {
        let mut own = self.store.borrow_mut();
        if own.founders.is_empty() && theirs.settled {
            own.founders.clone_from(&theirs.founders);
        }
    }

    /// True if this core has a connection to any other node.
    pub fn has_links(&self) -> bool {
        !self.links.borrow().is_empty()
    }

    /// True if this core has a connection to a node.
    pub fn is_linked(&self, node: u64) -> bool {
        self.links.borrow().iter().any(|((other, _), link)| *other == node && !link.sender.is_closed())
    }

    fn belongs(&self, node: u64, core: u32) -> bool {
        self.map.cores_of(node).is_some_and(|cores| core < cores)
    }

    /// True if this core keeps a connection to a core of a node with a higher id.
    fn dials(&self, node: u64, core: u32) -> bool {
        let is_needed = |cores| are_linked(&self.map.get(), (self.core, self.config.cores()), (core, cores));
        self.map.cores_of(node).is_some_and(|cores| core < cores && is_needed(cores))
    }

    /// Returns the address for this attempt to connect to a node.
    fn address_of(&self, node: u64, attempt: u32) -> String {
        let mapped = self.map.node(node).map(|node| node.peer_addr);
        let configured = self.config.cluster.node(node).map(|node| node.peer.clone());
        let (first, second) =
            if attempt.is_multiple_of(2) { (mapped, configured) } else { (configured, mapped) };
        first.or(second).unwrap_or_default()
    }

    /// Sends messages. Drops them if there is no connection, or its queue is full.
    pub fn send(&self, node: u64, core: u32, mut messages: Vec<GroupMessage>) {
        let links = self.links.borrow();
        let Some(link) = links.get(&(node, core)) else { return };
        if messages.iter().any(|message| matches!(message.body, GroupBody::ReadIndexResponse { .. })) {
            link.read_at.set(Some(Instant::now()));
        }
        // A heartbeat without a round only carries the commit index, and gets no response.
        let may_wait = !messages.is_empty()
            && messages.iter().all(|message| matches!(message.body, GroupBody::Heartbeat { round: 0, .. }))
            && link.read_at.get().is_none_or(|at| at.elapsed() >= FOLLOWER_READS_LAST);
        let (earlier, timer) = link.delayed.take().unzip();
        messages.splice(..0, earlier.unwrap_or_default());
        if may_wait {
            link.delayed.replace(Some((messages, timer.unwrap_or_else(|| Timer::new(COMMIT_DELAY)))));
            self.send_if_due(node, core);
        } else {
            self.send_now(node, core, link, &messages);
        }
    }

    /// Sends reports of followers, in a frame without messages.
    pub(crate) fn send_paces(&self, node: u64, core: u32, paces: &[Pace]) {
        if let Some(link) = self.links.borrow().get(&(node, core)).filter(|link| !link.sender.is_full()) {
            self.encoder.borrow_mut().set_paces(paces);
            self.send_now(node, core, link, &[]);
            // A closed connection has encoded nothing.
            self.encoder.borrow_mut().set_paces(&[]);
        }
    }

    /// Sends a message about damaged data, in a frame of its own.
    pub fn send_repair(&self, node: u64, core: u32, message: &Repair) {
        if let Some(link) = self.links.borrow().get(&(node, core)).filter(|link| !link.sender.is_full())
            && let Ok(Err(error)) =
                link.sender.append(|out| repair::encode(message, self.connection.frame_bytes_max, out))
        {
            tracing::error!(node, core, %error, "cannot encode a value for another node");
        }
    }

    /// Sends the delayed messages if their delay has ended. Otherwise its end will wake the task of the connection.
    fn send_if_due(&self, node: u64, core: u32) {
        let links = self.links.borrow();
        let Some(link) = links.get(&(node, core)) else { return };
        let mut context = Context::from_waker(&link.waker);
        let due =
            link.delayed.borrow_mut().take_if(|(_, timer)| Pin::new(timer).poll(&mut context).is_ready());
        if let Some((messages, _)) = due {
            self.send_now(node, core, link, &messages);
        }
    }

    fn send_now(&self, node: u64, core: u32, link: &Link, messages: &[GroupMessage]) {
        if link.connected_at.elapsed() < VERIFY_AFTER_CONNECTING {
            messages.iter().for_each(verify_entries);
        }
        let Link { sender: link, greeting, is_lost, .. } = link;
        if link.is_full() {
            is_lost.set(true);
            tracing::warn!(
                node,
                core,
                "dropped messages to another node: the queue is full (limits.peer_bytes_max)"
            );
            self.inbox.push(Event::PeerLost { node, is_connected: true });
            return;
        }
        if is_lost.take() {
            self.linked(node, *greeting);
        }
        let encode = |buffer: &mut _| {
            let mut encoder = self.encoder.borrow_mut();
            encoder.set_time(super::clock::wall_ms());
            encoder.messages(messages, buffer)
        };
        match link.append_shared(encode) {
            Ok(Ok(_frames)) => {}
            Ok(Err(error)) => tracing::error!(node, core, %error, "cannot encode messages to another node"),
            Err(_closed) => {}
        }
    }

    /// Maintains a connection to one core of one node as long as the map needs it.
    async fn dial(self: Rc<Self>, node: u64, core: u32) {
        let mut pause = REDIAL_MIN;
        let mut attempt = 0u32;
        while self.dials(node, core) {
            let permit = self.attempts.begin(node).await;
            let (address, way) = (self.address_of(node, attempt), self.way_to(node));
            let connected = self.connect(node, core, &address).await;
            drop(permit);
            match connected {
                Ok(_) if way != self.way_to(node) => {}
                Ok((reader, sender, reply)) => {
                    pause = REDIAL_MIN;
                    self.learn_founders(&reply.store);
                    let PeerHelloReply { vote_hold_ms, level, .. } = reply;
                    let greeting = Greeting { vote_hold_ms, store: reply.store.store, level };
                    self.serve(node, core, reader, sender, greeting).await;
                }
                Err(error) => {
                    tracing::debug!(node, core, address, %error, "cannot connect to another node");
                    if let HandshakeError::Refused(report) = &error
                        && matches!(
                            report.code,
                            ErrorCode::WrongCluster
                                | ErrorCode::Unauthenticated
                                | ErrorCode::UnsupportedVersion
                        )
                    {
                        self.refusals.log(report);
                    }
                    pause = match self.belongs(self.config.node.id, 0) {
                        true => (pause * 2).min(REDIAL_MAX),
                        false => REDIAL_AFTER_LEAVING,
                    };
                    attempt = attempt.wrapping_add(1);
                }
            }
            self.lost(node);
            runtime::sleep(pause).await;
        }
        if !self.belongs(node, 0) {
            tracing::info!(node, core, "a node has left the cluster");
        }
        self.dialled.borrow_mut().remove(&(node, core));
    }

    async fn connect(&self, node: u64, core: u32, address: &str) -> Result<Greeted, HandshakeError> {
        let connected =
            self.greet(&self.hello(core, Purpose::Messages), node, address, self.connection).await?;
        let reply = &connected.2;
        let (supported, used) = (reply.level, self.map.level());
        if supported < used {
            return Err(HandshakeError::Refused(unsupported(node, supported, used)));
        }
        self.admit(node, reply.store.store, reply.run.clone()).await.map_err(HandshakeError::Refused)?;
        Ok(connected)
    }

    /// Checks again that a node supports the feature level of the cluster: it may have risen since the hello was read.
    pub fn check_level(&self, hello: &PeerHello) -> Result<(), ErrorReport> {
        let used = self.map.level();
        if hello.level < used { Err(unsupported(hello.node, hello.level, used)) } else { Ok(()) }
    }

    /// Reports a lost connection to the core. The node may still have other connections, or a newer one that has replaced
    /// this one.
    fn lost(&self, node: u64) {
        self.inbox.push(Event::PeerLost { node, is_connected: self.is_linked(node) });
    }

    /// Reports a new connection to the core, before any message from it.
    fn linked(&self, node: u64, greeting: Greeting) {
        let Greeting { vote_hold_ms, store, level } = greeting;
        let vote_hold = Nanos::from_millis(u64::from(vote_hold_ms));
        self.inbox.push(Event::PeerLinked { node, vote_hold, store, level });
    }

    /// Returns the hello for a connection to another core.
    pub fn hello(&self, wants_core: u32, purpose: Purpose) -> PeerHello {
        let (core, vote_hold_ms) = (self.core, self.vote_hold_ms());
        PeerHello { core, wants_core, purpose, vote_hold_ms, ..handshake::hello(&self.config, self.store()) }
    }

    /// Returns the reply to the hello of another core.
    pub fn hello_reply(&self) -> PeerHelloReply {
        let (core, vote_hold_ms) = (self.core, self.vote_hold_ms());
        PeerHelloReply { core, vote_hold_ms, ..handshake::reply(&self.config, self.store()) }
    }

    fn vote_hold_ms(&self) -> u32 {
        u32::try_from(self.vote_hold.0 / 1_000_000).unwrap_or(u32::MAX)
    }

    /// Takes over a connection from another node.
    pub async fn accept(self: Rc<Self>, handoff: Handoff, hello: PeerHello) {
        let Ok(connection) = Connection::from_handoff(handoff, self.connection) else { return };
        let store = hello.store.store;
        let refusal = match self.is_taken(hello.node, hello.core, store) {
            true => {
                let why = format!(
                    "duplicate node id: another process is already connected as node {}, with another data directory",
                    hello.node
                );
                Some(report(ErrorCode::BadMessage, why))
            }
            false => self.check_level(&hello).err(),
        };
        if let Some(refusal) = refusal {
            self.refusals.log(&refusal);
            return refuse(connection, &refusal).await;
        }
        self.learn_founders(&hello.store);
        let (reader, sender) = connection.split();
        let reply = PeerHelloReply { run: Some(self.introduce(hello.node)), ..self.hello_reply() };
        let sent = sender.append(|buffer| self.encoder.borrow_mut().hello_reply(&reply, buffer));
        if matches!(sent, Ok(Ok(()))) {
            let PeerHello { node, core, vote_hold_ms, level, .. } = hello;
            self.serve(node, core, reader, sender, Greeting { vote_hold_ms, store, level }).await;
            self.lost(node);
        }
    }

    /// True if the node already has a connection from a process with another data directory, so that this
    /// must be a different process. A node that has lost its disk must wait until its former connection is
    /// found to be dead.
    fn is_taken(&self, node: u64, core: u32, store: u64) -> bool {
        let links = self.links.borrow();
        links.get(&(node, core)).is_some_and(|link| link.greeting.store != store && !link.sender.is_closed())
    }

    async fn serve(
        &self,
        node: u64,
        core: u32,
        mut reader: FrameReader,
        sender: FrameSender,
        greeting: Greeting,
    ) {
        tracing::info!(node, core, "connected to another node");
        self.report_set_back();
        self.linked(node, greeting);
        let link = Link {
            sender: sender.clone(),
            greeting,
            is_lost: Cell::new(false),
            delayed: RefCell::default(),
            read_at: Cell::new(None),
            waker: poll_fn(|context| Poll::Ready(context.waker().clone())).await,
            connected_at: Instant::now(),
        };
        if let Some(former) = self.links.borrow_mut().insert((node, core), link) {
            former.sender.abort();
        }
        let mut clock_read_at: Option<Instant> = None;
        let why = loop {
            let send_delayed = poll_fn(|_| {
                self.send_if_due(node, core);
                Poll::Pending
            });
            match futures_lite::future::or(reader.read_frame(), send_delayed).await {
                Ok(Some(frame)) if frame.kind == FrameKind::PeerMessages => match decode(&frame) {
                    Ok((messages, refused)) => {
                        if refused > 0 {
                            self.inbox.push(Event::PeerRefused { node, count: refused });
                        }
                        if clock_read_at.is_none_or(|at| at.elapsed() >= CLOCK_PAUSE)
                            && let Ok(wall_ms @ 1..) = decode_sent_at(&frame)
                        {
                            clock_read_at = Some(Instant::now());
                            self.inbox.push(Event::PeerClock { node, wall_ms });
                            if self.core == 0 {
                                lock(&self.routes).on_heard(node);
                            }
                        }
                        if let Some(input) = messages.is_empty().then(|| other_event(node, &frame)).flatten()
                        {
                            self.inbox.push(input);
                        }
                        self.inbox.push(Event::Peer { node, core, messages });
                    }
                    Err(error) => break error.to_string(),
                },
                Ok(Some(frame)) => break format!("unexpected {:?} frame", frame.kind),
                Ok(None) => break "closed by the other node".to_owned(),
                Err(error) => break error.to_string(),
            }
        };
        tracing::info!(node, core, why, "lost the connection to another node");
        sender.abort();
        let mut links = self.links.borrow_mut();
        // A newer connection may have replaced this one already.
        if links.get(&(node, core)).is_some_and(|link| link.sender.is_closed()) {
            links.remove(&(node, core));
        }
    }
}

/// Ends the process if an entry has changed in memory. The receiver would close every connection that carries it.
fn verify_entries(message: &GroupMessage) {
    let GroupBody::Append { entries, .. } = &message.body else { return };
    for entry in entries.iter().filter(|entry| entry.checksum.is_known()) {
        assert!(
            crc32c::crc32c(&entry.data) == entry.checksum.0,
            "entry {} of shard {} is damaged in memory; check the RAM of this host, then start the node again",
            entry.index,
            message.group
        );
    }
}

/// Returns what a frame without messages carries instead.
fn other_event(node: u64, frame: &Frame) -> Option<Event> {
    match decode_paces(frame).ok().filter(|paces| !paces.is_empty()) {
        Some(paces) => Some(Event::Paces { node, paces }),
        None => Some(Event::Repair { node, repair: Box::new(repair::decode(frame).ok()??) }),
    }
}

/// Decodes the messages of a frame. Also returns the number of discarded ones.
fn decode(frame: &Frame) -> Result<(Vec<GroupMessage>, usize), net::protocol::DecodeError> {
    let mut messages = Vec::new();
    let refused = decode_messages(frame, &mut messages)?;
    Ok((messages, refused))
}

#[cfg(test)]
mod tests;
