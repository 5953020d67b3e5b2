//! Client connections of one core.
//!
//! The node pauses reading from a connection while its client leaves answers unread or has too many
//! unanswered requests. Each connection also has a limited share of each turn. This bounds the memory that
//! one client can use, and the delay that it can cause for others; TCP slows the client down. The buffers
//! of all connections count against the limit of the node (`client_memory`).

mod contended;
mod long_polls;
mod publications;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use net::frame::{Frame, FrameError, FrameKind};
use net::keys::changes::Poll;
use net::map::ClusterMap;
use net::protocol::{
    Answer, ClusterIdentity, Encoder, ErrorCode, ErrorReport, HelloReply, Op, PROTOCOL_VERSION, Refusal,
    Reply, Request, decode_request,
};
use net::transport::connection::ReadError;
use net::transport::{Connection, ConnectionConfig, FrameReader, FrameSender, Handoff, runtime};
use net::types::{Limits, RequestId};

use self::long_polls::LongPolls;
use self::publications::Publications;
use super::client_memory::{Account, Budget, SCARCE_BYTES_MAX};
use super::inbox::Inbox;
use super::mesh::Mesh;
use super::meter::{Meter, Operation, Reason, micros};
use super::{BatchTime, NodeState, Protocol};
use crate::access::watch::{STARTING, is_about_cluster};
use crate::access::{Caller, Guard};
use crate::cluster::placement::core_of;
use crate::core::{Busy, ConnectionId, Event, Origin, ReadStart, is_long_poll};

/// Number of unanswered requests at which the node pauses reading from a connection.
const UNANSWERED_MAX: usize = 4096;
/// Size of the unanswered requests for other cores at which reading pauses too. A stalled core cannot refuse them.
const FORWARDED_BYTES_MAX: usize = 8 << 20;
/// Limits on the requests of one connection in one turn, and on their bytes. More would make the turn long
/// for all other clients, and be held in memory before admission control has seen them.
const TURN_REQUESTS_MAX: usize = 32;
const TURN_BYTES_MAX: usize = 256 << 10;
/// Time limit for a closing connection to deliver its queued answers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which connections that hold more than `SHRUNK_BYTES_MAX` free their empty buffers. Without this, a
/// pool of idle connections would keep the buffers of its last burst.
const SHRINK_PAUSE: Duration = Duration::from_secs(1);
const SHRUNK_BYTES_MAX: usize = 32 << 10;
/// Number of unanswered requests for which an idle connection keeps memory.
const SHRUNK_REQUESTS: usize = 16;
/// One in so many reads that are answered without a turn is timed, and stands for the following ones. Such a read takes so
/// little time that two more readings of the clock would show.
const TIMED_READS: u32 = 16;

/// Answers or starts a read without a turn of the core, if possible. It also starts a transaction across shards.
type StartRead<'a> = &'a dyn Fn(&BatchTime, Origin, &Request) -> ReadStart;

/// This core's client connections.
pub(super) struct Clients {
    pub core: u32,
    cores: u32,
    /// The users of the node.
    pub guard: Arc<Guard>,
    /// Latency and errors of this core's requests, on all ports.
    pub meter: Arc<Meter>,
    node: Arc<NodeState>,
    connection: ConnectionConfig,
    limits: Limits,
    inbox: Rc<Inbox>,
    budget: Budget,
    encoder: RefCell<Encoder>,
    open: RefCell<HashMap<ConnectionId, Rc<Client>>>,
    next_id: Cell<u64>,
    /// True during shutdown: no more requests are read.
    is_draining: Cell<bool>,
    /// True while the task that shrinks buffers is running.
    is_shrinking: Cell<bool>,
    /// The time, if it was read since [`Clients::renew_time`].
    now: Cell<Option<Instant>>,
    /// The duration of the last timed read in microseconds, and the number of further reads that it stands for.
    timed_read: Cell<(u64, u32)>,
}

struct Client {
    sender: FrameSender,
    caller: RefCell<Caller>,
    unanswered: Cell<usize>,
    forwarded_bytes: Cell<usize>,
    /// The operation and the arrival of each unanswered request, and its part of `forwarded_bytes`.
    arrivals: RefCell<HashMap<RequestId, (Operation, Instant, usize)>>,
    /// The long polls in progress, which do not count as unanswered.
    held: RefCell<LongPolls>,
    /// The unanswered programs whose messages have subscribers.
    publications: RefCell<BTreeMap<RequestId, Publications>>,
    memory: Rc<Account>,
}

impl Client {
    /// True if the client must read its answers first, because the node is short of memory.
    fn must_catch_up(&self) -> bool {
        self.sender.queued_bytes() >= SCARCE_BYTES_MAX && self.memory.is_scarce()
    }

    fn is_unrestricted(&self) -> bool {
        self.caller.borrow_mut().user().is_some_and(crate::access::User::is_unrestricted)
    }

    fn awaits_too_much(&self) -> bool {
        self.unanswered.get() >= UNANSWERED_MAX || self.forwarded_bytes.get() >= FORWARDED_BYTES_MAX
    }

    /// True if nothing about this client keeps the node from reading its next request.
    fn takes_requests(&self) -> bool {
        !self.awaits_too_much()
            && !self.sender.is_full()
            && !self.must_catch_up()
            && self.caller.borrow().name().is_some()
    }

    /// Removes the users from a cluster map, unless the client may list them. Answers to operators keep the settings.
    fn hide_users(&self, reply: &mut Reply) {
        let map = match &mut reply.result {
            Ok(Answer::ClusterMap(map)) => Some((map, false)),
            Ok(Answer::Cluster(account)) => account.map.as_mut().map(|map| (map, true)),
            _ => None,
        };
        if let Some((map, keeps_settings)) = map
            && self.caller.borrow_mut().user().is_none_or(|user| user.check("acl|list").is_err())
        {
            map.users = Arc::default();
            if !keeps_settings {
                map.settings = Arc::default();
            }
        }
    }
}

impl Clients {
    pub fn new(
        mesh: &Mesh,
        connection: ConnectionConfig,
        limits: Limits,
        guard: Arc<Guard>,
        inbox: Rc<Inbox>,
        budget: Budget,
    ) -> Clients {
        Clients {
            core: mesh.core,
            cores: mesh.cores(),
            guard,
            meter: mesh.node.meters.add(),
            node: mesh.node.clone(),
            connection,
            limits,
            inbox,
            encoder: RefCell::new(Encoder::new(connection.frame_bytes_max.min(budget.frame_bytes_max()))),
            budget,
            open: RefCell::default(),
            next_id: Cell::new(1),
            is_draining: Cell::new(false),
            is_shrinking: Cell::new(false),
            now: Cell::new(None),
            timed_read: Cell::new((0, 0)),
        }
    }

    /// Lets the next request or reply read the clock. Call this before the replies of a turn, and at its end: all requests
    /// between two turns share one reading, and so do the replies of a turn.
    pub(crate) fn renew_time(&self) {
        self.now.set(None);
    }

    fn now(&self) -> Instant {
        let now = self.now.get().unwrap_or_else(Instant::now);
        self.now.set(Some(now));
        now
    }

    /// Stops reading requests, and closes the connections without unanswered ones. Returns the number of the
    /// others. Call this again to close them after their answers.
    pub(crate) fn close_idle(&self) -> usize {
        self.is_draining.set(true);
        let open = self.open.borrow();
        let is_idle = |client: &&Rc<Client>| client.unanswered.get() == 0;
        open.values().filter(is_idle).for_each(|client| client.sender.close());
        let is_busy = |client: &&Rc<Client>| client.unanswered.get() > 0 || client.sender.queued_bytes() > 0;
        open.values().filter(is_busy).count()
    }

    /// True if no more requests are read, on any port.
    pub fn is_draining(&self) -> bool {
        self.is_draining.get()
    }

    /// Sends the answer to a request. If the connection is gone by now, the answer is dropped.
    pub fn reply(&self, connection: ConnectionId, mut reply: Reply) {
        let open = self.open.borrow();
        let Some(client) = open.get(&connection) else { return };
        match client.held.borrow_mut().remove(reply.id) {
            None => client.unanswered.set(client.unanswered.get().saturating_sub(1)),
            // The user may have lost a permission while the poll was held. Its next attempt is checked again.
            Some(Some(epoch)) if epoch != self.guard.epoch() && !client.is_unrestricted() => {
                reply.result =
                    Err(Refusal::Unavailable { why: "the users have changed; try again".to_owned() });
            }
            Some(_) => {}
        }
        let large = matches!(
            &reply.result,
            Ok(Answer::Value { .. } | Answer::Scan { .. } | Answer::Status(_) | Answer::ClusterMap(_))
        );
        let mut failed = reply.result.as_ref().err().and_then(Reason::of);
        if large && client.sender.is_full() {
            // The client requests more than it reads. The queue for it must stay bounded.
            reply.result = Err(Busy::Connection.refusal());
            failed = Some(Reason::Invalid);
        } else if is_long_program(&reply.result) && client.sender.is_full() {
            // The same applies here, but the program may have written. "Outcome unknown" is the correct
            // answer.
            reply.result = Err(Refusal::Timeout);
            failed = Some(Reason::Invalid);
        }
        if let Some((operation, arrived, bytes)) = client.arrivals.borrow_mut().remove(&reply.id) {
            client.forwarded_bytes.update(|all| all - bytes);
            self.meter.record(Protocol::Binary, operation, micros(self.now() - arrived), failed);
        }
        if let Some(publications) = client.publications.borrow_mut().remove(&reply.id)
            && let Ok(Answer::Executed { replies: Some(replies), .. }) = &mut reply.result
        {
            *replies = publications.amend(replies.clone());
        }
        client.hide_users(&mut reply);
        self.send(client, &reply);
    }

    /// Refuses a request that does not reach the core.
    fn refuse(&self, client: &Client, id: RequestId, operation: Operation, refusal: Refusal) {
        self.meter.record(Protocol::Binary, operation, 0, Reason::of(&refusal));
        self.send(client, &Reply { id, result: Err(refusal) });
    }

    /// Copies a reply to the connection. A value may be a slice of a long log entry, which a slow client must not keep
    /// in memory.
    fn send(&self, client: &Client, reply: &Reply) {
        let sent = client.sender.append(|buffer| self.encoder.borrow_mut().reply(reply, buffer));
        if let Ok(Err(error)) = sent {
            tracing::error!(%error, "cannot encode a response to a client");
            let result = Err(Refusal::Internal { why: format!("{error}; raise limits.client_bytes_max") });
            let refusal = Reply { id: reply.id, result };
            let _ = client.sender.append(|buffer| self.encoder.borrow_mut().reply(&refusal, buffer));
        }
    }

    /// Serves one connection whose hello has been read.
    pub async fn serve(
        self: &Rc<Self>,
        handoff: Handoff,
        caller: Caller,
        hello: HelloReply,
        start_read: StartRead<'_>,
    ) {
        let Ok(connection) = Connection::from_handoff(handoff, self.connection) else { return };
        if connection.socket().tune_for_client().is_err() {
            return;
        }
        let memory = Rc::new(self.budget.open("binary", connection.socket().peer_address()));
        if caller.is_node() {
            memory.set_node();
        }
        let id = ConnectionId(self.next_id.replace(self.next_id.get() + 1));
        let (reader, sender) = connection.split();
        let account = Rc::downgrade(&memory);
        sender.report_memory(move |bytes| {
            if let Some(account) = account.upgrade() {
                account.set(bytes);
            }
        });
        let greeted = sender.append(|buffer| self.encoder.borrow_mut().hello_reply(&hello, buffer));
        // The hello contains a copy of the cluster map.
        drop(hello);
        if !matches!(greeted, Ok(Ok(()))) {
            return;
        }
        let (caller, arrivals, held) = (RefCell::new(caller), RefCell::default(), RefCell::default());
        let (unanswered, forwarded_bytes, publications) = Default::default();
        let client = Rc::new(Client {
            sender,
            caller,
            unanswered,
            forwarded_bytes,
            arrivals,
            held,
            publications,
            memory,
        });
        self.open.borrow_mut().insert(id, client.clone());
        if !self.is_shrinking.replace(true) {
            runtime::spawn(self.clone().shrink_buffers()).detach();
        }
        match client.memory.run(pin!(self.serve_to_end(id, &client, reader, start_read))).await {
            Some(()) => client.sender.abort(),
            None => client.sender.reset(),
        }
        self.open.borrow_mut().remove(&id);
    }

    async fn serve_to_end(
        &self,
        id: ConnectionId,
        client: &Client,
        reader: FrameReader,
        start_read: StartRead<'_>,
    ) {
        if let Err(report) = self.read_requests(id, client, reader, start_read).await {
            tracing::debug!(connection = id.0, error = %report, "closing a client connection");
            let _ = client.sender.append(|buffer| self.encoder.borrow_mut().error(&report, buffer));
        }
        client.sender.close();
        // A client that does not read the rest gets only limited time. Its connection counts until the memory
        // is freed.
        runtime::within(CLOSE_TIMEOUT, client.sender.flushed()).await;
    }

    /// Frees empty buffers regularly, until there are no connections left.
    async fn shrink_buffers(self: Rc<Self>) {
        while !self.open.borrow().is_empty() {
            runtime::sleep(SHRINK_PAUSE).await;
            let open = self.open.borrow();
            let large = open.values().filter(|client| client.memory.bytes() > SHRUNK_BYTES_MAX);
            large.for_each(|client| client.sender.shrink());
            let idle = open.values().filter(|client| client.unanswered.get() == 0);
            idle.for_each(|client| client.arrivals.borrow_mut().shrink_to(SHRUNK_REQUESTS));
        }
        self.is_shrinking.set(false);
    }

    async fn read_requests(
        &self,
        id: ConnectionId,
        client: &Client,
        mut reader: FrameReader,
        start_read: StartRead<'_>,
    ) -> Result<(), ErrorReport> {
        let origin = Origin { core: self.core, connection: id };
        let mut share = Share::default();
        loop {
            if share.is_used_up(self.inbox.turns()) {
                self.inbox.turn_over().await;
            }
            if client.must_catch_up() && client.sender.flushed().await.is_err() {
                return Ok(());
            }
            while client.awaits_too_much() || client.sender.is_full() {
                if client.sender.is_closed() {
                    return Ok(());
                }
                if client.sender.is_full() {
                    let _ = client.sender.room().await;
                } else {
                    self.inbox.turn_passed().await;
                }
            }
            if self.is_draining.get() || client.caller.borrow().name().is_none() {
                return self.drain(client).await;
            }
            let mut next = reader.read_frame().await;
            // The following frames have arrived too, and no other task runs while they are handled.
            let time = BatchTime::default();
            loop {
                match next {
                    Ok(Some(frame)) => {
                        share.take(self.inbox.turns(), frame.meta.len() + frame.payload.len());
                        self.on_frame(origin, client, &frame, &time, start_read)?;
                    }
                    Ok(None) => return self.drain(client).await,
                    // The frame was complete, so its sender may wait for an answer.
                    Err(ReadError::Frame(error @ FrameError::UnknownKind { id, .. })) => {
                        self.refuse(
                            client,
                            id,
                            Operation::Other,
                            Refusal::Invalid { why: error.to_string() },
                        );
                    }
                    Err(ReadError::Io(_)) => return Ok(()),
                    Err(error) => return Err(report(ErrorCode::BadFrame, error.to_string())),
                }
                if share.is_used_up(self.inbox.turns()) || !client.takes_requests() {
                    break;
                }
                next = match reader.next_frame() {
                    Ok(None) => break,
                    received => received.map_err(ReadError::Frame),
                };
            }
        }
    }

    /// Waits for the remaining answers to a client that has closed its sending half.
    async fn drain(&self, client: &Client) -> Result<(), ErrorReport> {
        while client.unanswered.get() > 0 && !client.sender.is_closed() {
            self.inbox.turn_passed().await;
        }
        Ok(())
    }

    fn on_frame(
        &self,
        origin: Origin,
        client: &Client,
        frame: &Frame,
        time: &BatchTime,
        start_read: StartRead<'_>,
    ) -> Result<(), ErrorReport> {
        if frame.kind != FrameKind::Request {
            let why = format!("expected a request, got a {:?} frame", frame.kind);
            return Err(report(ErrorCode::BadMessage, why));
        }
        match decode_request(frame, &self.limits) {
            Ok(request) => {
                let bytes = frame.meta.len() + frame.payload.len();
                self.on_request(origin, client, request, bytes, time, start_read);
            }
            // The frame was complete and its checksum correct, so the stream is intact. Only this request is
            // refused, by its id.
            Err(error) => self.refuse(client, frame.id, Operation::Other, error.refusal()),
        }
        Ok(())
    }

    fn on_request(
        &self,
        origin: Origin,
        client: &Client,
        request: Request,
        bytes: usize,
        time: &BatchTime,
        start_read: StartRead<'_>,
    ) {
        let operation = Operation::of(&request.op);
        let asks_for_keys = contended::is_asked(&request.op);
        let op = if asks_for_keys { &Op::Status } else { &request.op };
        // A built-in user may have lost a permission while this node was down.
        if !self.guard.is_confirmed() && !client.caller.borrow().is_beyond_changes() && !is_about_cluster(op)
        {
            let why = format!("{STARTING}; until then, only a node's directory works as --profile");
            return self.refuse(client, request.id, operation, Refusal::Unavailable { why });
        }
        let checked = client.caller.borrow_mut().check_op(op, request.shard, request.namespace);
        if let Err(denial) = checked {
            let removed = client.caller.borrow().removed_node();
            let why = removed.map_or_else(|| denial.to_string(), crate::cluster::removed::refusal);
            return self.refuse(client, request.id, operation, Refusal::Denied { why });
        }
        if asks_for_keys {
            let answer = contended::answer(&self.node.loads.locks(), &mut client.caller.borrow_mut());
            return self.send(client, &Reply { id: request.id, result: Ok(answer) });
        }
        if let Op::Execute { program, .. } = &request.op
            && let Some(answer) =
                self.node.messages.on_program(program).or_else(|| self.node.answer_overview(program))
        {
            return self.send(client, &Reply { id: request.id, result: Ok(answer) });
        }
        let (last_us, untimed) = self.timed_read.get();
        let begun = (untimed == 0 && operation == Operation::Get).then(Instant::now);
        let start = start_read(time, origin, &request);
        if let ReadStart::Answered(answer) = start {
            self.send(client, &Reply { id: request.id, result: Ok(answer) });
            let (us, count) =
                begun.map_or((last_us, untimed), |begun| (micros(begun.elapsed()), TIMED_READS));
            self.timed_read.set((us, count.saturating_sub(1)));
            return self.meter.record(Protocol::Binary, operation, us, None);
        }
        let forwarded = (core_of(request.shard, self.cores) != self.core).then_some(bytes);
        // The core bounds the requests that it holds on purpose. Their time is no latency, and a stop does not wait for them.
        let epoch = || Poll::is_held(&request.op).then(|| self.guard.epoch());
        if is_long_poll(&request.op) && client.held.borrow_mut().add(request.id, forwarded, epoch()) {
            return self.inbox.push(Event::Request { origin, request });
        }
        if let Some(counts) = Publications::of(&request.op, |channel, is_sharded| {
            self.node.messages.receivers(channel, is_sharded)
        }) {
            client.publications.borrow_mut().insert(request.id, counts);
        }
        client.unanswered.set(client.unanswered.get() + 1);
        let forwarded = forwarded.unwrap_or(0);
        client.forwarded_bytes.update(|all| all + forwarded);
        // A client may use an id twice.
        client.arrivals.borrow_mut().entry(request.id).or_insert((operation, self.now(), 0)).2 += forwarded;
        if matches!(start, ReadStart::NeedsTurn) {
            self.inbox.push(Event::Request { origin, request });
        }
    }
}

/// The share of a connection in the current turn.
#[derive(Default)]
struct Share {
    turn: u64,
    requests: usize,
    bytes: usize,
}

impl Share {
    fn is_used_up(&self, turn: u64) -> bool {
        self.turn == turn && (self.requests >= TURN_REQUESTS_MAX || self.bytes >= TURN_BYTES_MAX)
    }

    fn take(&mut self, turn: u64, bytes: usize) {
        if self.turn != turn {
            *self = Share { turn, ..Share::default() };
        }
        self.requests += 1;
        self.bytes += bytes;
    }
}

/// Returns the hello reply for a client connection.
pub(super) fn greeting(
    node: u64,
    core: u32,
    limits: &Limits,
    map: ClusterMap,
    identity: Option<ClusterIdentity>,
) -> HelloReply {
    HelloReply {
        version: PROTOCOL_VERSION,
        node,
        core,
        key_bytes_max: limits.key_bytes_max,
        value_bytes_max: limits.value_bytes_max,
        frame_bytes_max: Some(limits.frame_bytes_max),
        map: ClusterMap { users: Arc::default(), settings: Arc::default(), ..map },
        identity,
    }
}

pub(super) fn report(code: ErrorCode, message: String) -> ErrorReport {
    ErrorReport { code, message }
}

/// True if the answer is that of a program, and not a short one.
fn is_long_program(result: &Result<Answer, Refusal>) -> bool {
    const SHORT_BYTES: usize = 1 << 10;
    matches!(result, Ok(Answer::Executed { replies: Some(replies), .. }) if replies.len() > SHORT_BYTES)
}
