//! One Redis connection.
//!
//! **Order.** Replies are sent in the order of the commands, and each command sees the effects of earlier
//! ones on its connection. A command that reads a key waits for pending writes of that key, and a write waits
//! for pending reads. Writes of one key wait for each other, because a write that is refused during a
//! leadership transfer is forwarded, and must not be overtaken. Commands for one key that have arrived
//! together need not wait: they are sent as one batch (`frontends/redis/batch`).
//!
//! **Limits.** The node reads from a connection only while it has few commands in progress and few unread
//! replies. An incomplete request is received into a buffer that grows with it, up to the size limit of a
//! request. All connections of a core share a limit on such data; a connection that would exceed it is
//! closed.

pub(super) mod lifetime;
mod receive;

use std::collections::VecDeque;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use net::resp::{RequestDecoder, Value, Version};
use net::transport::Socket;

use super::wait::{self, Written};
use super::work::{Batch, PartCall, ShardProgram, Work};
use super::{RedisServer, tasks, wall_us};
use crate::driver::gateway;
use crate::frontends::redis::action::Slots;
use crate::frontends::redis::batch::{self, Cost};
use crate::frontends::redis::{Action, Call, Node, Row, Session, Task, Touches};
use crate::width::u64_of;

/// Limits on the commands in progress on one connection: initially, however long their replies are, and at
/// most.
const UNDER_WAY_UNKNOWN: usize = 32;
const UNDER_WAY_MIN: usize = 8;
const UNDER_WAY_MAX: usize = 1024;
/// Limit on the bytes of their arguments.
const UNDER_WAY_BYTES_MAX: usize = 4 << 20;
/// Number of commands that one wake-up may start before other tasks run.
const STARTED_MAX: usize = 128;
/// Number of reads from the socket in one wake-up.
const ROUNDS_MAX: usize = 4;
/// The smallest buffer that is worth a system call.
const READ_BYTES_MIN: usize = 16 << 10;
/// Send buffers larger than this are freed when they are empty.
const KEPT_BUFFER_BYTES: usize = 16 << 10;
/// Limit on the unread replies of a client that has not logged in.
const ANONYMOUS_OUTPUT_BYTES_MAX: usize = 4 << 10;

struct Connection {
    server: Rc<RedisServer>,
    stream: Socket,
    session: Session,
    decoder: RequestDecoder,
    /// Received data without a complete request.
    input: BytesMut,
    /// True if `input` is part of the shared buffer. `counted_bytes` is the connection's share of
    /// `RedisServer::unfinished_bytes`.
    pooled: bool,
    counted_bytes: usize,
    /// True if `input` contains no complete request.
    drained: bool,
    /// `output[sent..]` must still be sent.
    output: BytesMut,
    sent: usize,
    under_way: VecDeque<Entry>,
    written: Written,
    /// The last of them that are not sent to a shard yet; empty between wake-ups.
    gathered: Vec<Gathered>,
    reads: usize,
    writes: usize,
    held_bytes: usize,
    /// Expected size of the next reply: the longest of the last few.
    expected_bytes: usize,
    /// The next command, which waits for earlier ones.
    waiting: Option<Decided>,
    /// True if the last command in progress must be answered before the next one is read.
    alone: bool,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The client sends no more data, but still gets its answers.
    Ended,
    /// Nothing more is read, because the client sent QUIT or invalid data.
    Closing,
    /// The connection is gone.
    Broken,
}

/// A parsed command and the format of its reply.
struct Decided {
    action: Action,
    silent: bool,
    version: Version,
    bytes: usize,
}

struct Entry {
    work: Work,
    touches: Vec<Touches>,
    silent: bool,
    version: Version,
    bytes: usize,
}

/// Commands for one key that are not sent to a shard yet.
struct Gathered {
    /// Position of the first one among the commands in progress.
    first: usize,
    count: usize,
    write: bool,
    /// Total cost; `None` for a command that is sent by itself.
    cost: Option<Cost>,
}

impl Connection {
    fn new(server: Rc<RedisServer>, cluster: bool, stream: Socket, row: Arc<Row>) -> Connection {
        let expected_bytes = server.output_bytes_max / UNDER_WAY_UNKNOWN;
        let session = Session::new(cluster, row, &*server);
        let mut decoder = RequestDecoder::new(server.limits);
        decoder.set_authenticated(session.is_authenticated());
        Connection {
            session,
            decoder,
            server,
            stream,
            input: BytesMut::new(),
            pooled: false,
            counted_bytes: 0,
            drained: true,
            output: BytesMut::new(),
            sent: 0,
            under_way: VecDeque::new(),
            written: Written::default(),
            gathered: Vec::new(),
            reads: 0,
            writes: 0,
            expected_bytes,
            held_bytes: 0,
            waiting: None,
            alone: false,
            phase: Phase::Open,
        }
    }

    /// Handles one wake-up. Returns ready when nothing more will be answered.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut commands = 0;
        let mut rounds = 0;
        if self.phase == Phase::Open && self.server.gateway.is_draining() {
            self.phase = Phase::Ended;
        }
        loop {
            self.collect(cx);
            let started = self.start(STARTED_MAX - commands);
            commands += started;
            if commands >= STARTED_MAX || rounds >= ROUNDS_MAX {
                // Let other tasks run first.
                cx.waker().wake_by_ref();
                break;
            }
            if started > 0 {
                // Some of these commands may be answered already, so that others can start.
                continue;
            }
            // Commands that cannot start now wait for the oldest one in progress, which has just been sent,
            // or for room.
            if !self.wants_input() {
                break;
            }
            rounds += 1;
            match self.receive(cx) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(_)) => self.phase = Phase::Broken,
                Poll::Pending => break,
            }
        }
        let was_full = self.is_full();
        self.flush(cx);
        if was_full && !self.is_full() {
            cx.waker().wake_by_ref();
        }
        if commands > 0 {
            self.account(commands);
        }
        let over = self.phase == Phase::Broken
            || (self.phase != Phase::Open
                && self.under_way.is_empty()
                && self.waiting.is_none()
                && (self.phase == Phase::Closing || self.drained));
        if over { Poll::Ready(()) } else { Poll::Pending }
    }

    fn account(&self, commands: usize) {
        let count = u64::try_from(commands).expect("few");
        self.server.registry().commands.fetch_add(count, Ordering::Relaxed);
        self.session.publish(wall_us() / 1000, self.input.len(), self.output.len() - self.sent);
    }

    fn has_room(&self) -> bool {
        let most = self.server.output_bytes_max / self.expected_bytes.max(1);
        self.under_way.len() < most.clamp(UNDER_WAY_MIN, UNDER_WAY_MAX)
            && self.held_bytes < UNDER_WAY_BYTES_MAX
            && !self.is_full()
            && !self.alone
    }

    /// True if the client leaves too many replies unread.
    fn is_full(&self) -> bool {
        let is_known = self.session.is_authenticated();
        self.output.len() - self.sent
            >= if is_known { self.server.output_bytes_max } else { ANONYMOUS_OUTPUT_BYTES_MAX }
    }

    fn wants_input(&self) -> bool {
        self.phase == Phase::Open && self.drained && self.waiting.is_none() && self.has_room()
    }

    // ---- Commands
    // ---------------------------------------------------------------------------------------------

    /// Starts commands that have arrived, and returns their number.
    fn start(&mut self, most: usize) -> usize {
        let mut started = 0;
        while started < most && self.has_room() && matches!(self.phase, Phase::Open | Phase::Ended) {
            let Some(decided) = self.waiting.take().or_else(|| self.decide()) else { break };
            let left = match self.gather(decided) {
                None => None,
                Some(decided) if self.may_start(&decided.action) => {
                    if !is_answered_here(&decided.action) {
                        self.ask_gathered();
                    }
                    self.begin(decided);
                    None
                }
                waiting => waiting,
            };
            if left.is_some() {
                self.waiting = left;
                break;
            }
            started += 1;
        }
        self.ask_gathered();
        started
    }

    /// Parses the next command from the received data.
    fn decide(&mut self) -> Option<Decided> {
        if self.input.is_empty() {
            self.drained = true;
            return None;
        }
        if self.stream.lacks_tls() {
            let action = Action::Close(Value::error(
                "ERR this port requires TLS; for redis-cli, use --tls --cacert FILE",
            ));
            return Some(Decided { action, silent: false, version: Version::Resp2, bytes: 0 });
        }
        match self.decoder.decode(&mut self.input) {
            Ok(Some(args)) => {
                let bytes = args.iter().map(Bytes::len).sum();
                let action = self.session.command(args, &*self.server);
                self.decoder.set_authenticated(self.session.is_authenticated());
                Some(Decided {
                    action,
                    silent: self.session.is_silent(),
                    version: self.session.version(),
                    bytes,
                })
            }
            Ok(None) => {
                self.drained = true;
                None
            }
            Err(error) => {
                let action = Action::Close(Value::Error(format!("ERR {error}")));
                Some(Decided { action, silent: false, version: self.session.version(), bytes: 0 })
            }
        }
    }

    /// Adds a command for one key to those not yet sent, if it need not wait for any others. Returns every
    /// other command.
    fn gather(&mut self, decided: Decided) -> Option<Decided> {
        let Action::Call(call) = &decided.action else { return Some(decided) };
        if !matches!(call.touches.slots, Slots::Key(..)) {
            return Some(decided);
        }
        let longest = self.server.longest;
        let write = call.touches.write;
        let is_same_key = |it: &Gathered| self.under_way[it.first].touches[0].slots.meet(&call.touches.slots);
        match self.gathered.iter().position(is_same_key) {
            Some(at) => {
                let cost = Cost::of(call, longest);
                let open = &mut self.gathered[at];
                let both = open.cost.zip(cost).and_then(|(open, cost)| open.and(cost, longest));
                // Reads next to each other need not be sent as one batch.
                if both.is_none() && (write || open.write) {
                    return Some(decided);
                }
                open.cost = both;
                open.count += 1;
                open.write |= write;
            }
            None if self.must_wait(&call.touches) => return Some(decided),
            None => {
                let (first, cost) = (self.under_way.len(), Cost::of(call, longest));
                self.gathered.push(Gathered { first, count: 1, write, cost });
            }
        }
        let Decided { action: Action::Call(call), silent, version, bytes } = decided else {
            unreachable!("just looked at")
        };
        let touches = vec![call.touches.clone()];
        self.enter(Entry { work: Work::Unasked(Box::new(call)), touches, silent, version, bytes });
        None
    }

    /// Sends the collected commands to their shards.
    fn ask_gathered(&mut self) {
        let Some(oldest) = self.gathered.first().map(|it| it.first) else { return };
        for open in std::mem::take(&mut self.gathered).iter().filter(|it| it.count > 1 && it.write) {
            let slots = self.under_way[open.first].touches[0].slots.clone();
            let members = (open.first..self.under_way.len())
                .filter(|at| self.under_way[*at].touches.first().is_some_and(|it| it.slots == slots));
            let members: Vec<usize> = members.collect();
            let calls: Vec<Call> =
                members.iter().map(|at| self.under_way[*at].work.take_unasked().expect("gathered")).collect();
            let slot = calls[0].slot;
            let batch = Batch::new(self.ask(batch::merge(calls)));
            for at in members {
                self.under_way[at].work = Work::Member { batch: batch.clone(), slot };
            }
        }
        for at in oldest..self.under_way.len() {
            if let Some(call) = self.under_way[at].work.take_unasked() {
                let (shape, slot) = (call.shape, call.slot);
                self.under_way[at].work = Work::Call { call: self.ask(call), shape, slot };
            }
        }
    }

    fn may_start(&self, action: &Action) -> bool {
        match action {
            Action::Reply(_) | Action::Close(_) | Action::Cut | Action::Execute(None, _) => true,
            Action::Call(call) | Action::Execute(Some(call), _) => !self.must_wait(&call.touches),
            Action::Calls(calls, _) | Action::ExecuteEach(calls, _) => {
                !calls.iter().any(|call| self.must_wait(&call.touches))
            }
            Action::Watch(..) | Action::Task(_) => self.under_way.is_empty(),
        }
    }

    /// True if a command for the same keys is in progress and must complete first.
    fn must_wait(&self, wanted: &Touches) -> bool {
        let meets = |write: bool| {
            let touched = self.under_way.iter().flat_map(|entry| &entry.touches);
            touched.filter(|it| it.write == write).any(|it| it.slots.meet(&wanted.slots))
        };
        if !wanted.write {
            return self.writes > 0 && meets(true);
        }
        // This also applies if the shard is led by this node: a write that is refused during a leadership
        // transfer is forwarded, and must not be overtaken.
        (self.reads > 0 && meets(false)) || (self.writes > 0 && meets(true))
    }

    fn begin(&mut self, decided: Decided) {
        let Decided { action, mut silent, version, bytes } = decided;
        let mut touches = Vec::new();
        let work = match action {
            Action::Reply(value) => Work::Reply(value),
            Action::Close(value) => {
                self.phase = Phase::Closing;
                Work::Reply(value)
            }
            Action::Cut => {
                self.phase = Phase::Closing;
                silent = true;
                Work::Reply(Value::Null)
            }
            Action::Call(call) => {
                let (shape, slot) = (call.shape, call.slot);
                touches.push(call.touches.clone());
                Work::Call { call: self.ask(call), shape, slot }
            }
            Action::Calls(calls, merge) => Work::Calls { parts: self.parts(calls, &mut touches), merge },
            Action::Watch(calls, keys) => {
                self.alone = true;
                Work::Watch { parts: self.parts(calls, &mut touches), keys }
            }
            Action::Execute(call, parts) => {
                let call = call.map(|call| {
                    touches.push(call.touches.clone());
                    let slot = call.slot;
                    (self.ask(call), slot)
                });
                Work::Execute { call, parts }
            }
            Action::ExecuteEach(calls, parts) => {
                let program = |call: Call| {
                    touches.push(call.touches.clone());
                    let slot = call.slot;
                    ShardProgram { call: self.ask(call), slot, replies: None }
                };
                Work::ExecuteEach { programs: calls.into_iter().map(program).collect(), parts }
            }
            Action::Task(task) => {
                self.alone = true;
                Work::Task(self.task(task))
            }
        };
        self.enter(Entry { work, touches, silent, version, bytes });
    }

    fn task(&mut self, task: Task) -> Pin<Box<dyn Future<Output = Value>>> {
        let server = self.server.clone();
        match task {
            Task::Wait { replicas, timeout_ms } => {
                let (written, client) = (self.written.clone(), self.stream.as_raw_fd());
                Box::pin(wait::run(server, written, client, replicas, timeout_ms.map(Duration::from_millis)))
            }
            task => {
                if matches!(task, Task::Flush { .. }) {
                    self.written.note_all();
                }
                Box::pin(tasks::run(server, self.session.is_cluster(), task))
            }
        }
    }

    fn enter(&mut self, entry: Entry) {
        for touched in &entry.touches {
            self.written.note(touched);
            *if touched.write { &mut self.writes } else { &mut self.reads } += 1;
        }
        self.held_bytes += entry.bytes;
        self.under_way.push_back(entry);
    }

    fn ask(&self, call: Call) -> gateway::Call {
        let mode = RedisServer::mode(self.session.is_cluster());
        self.server.gateway.call(mode, call.namespace, call.shard, call.op)
    }

    fn parts(&self, calls: Vec<Call>, touches: &mut Vec<Touches>) -> Vec<PartCall> {
        let part = |call: Call| {
            let (shape, slot) = (call.shape, call.slot);
            touches.push(call.touches.clone());
            PartCall { call: self.ask(call), shape, slot, value: None }
        };
        calls.into_iter().map(part).collect()
    }

    // ---- Replies
    // ----------------------------------------------------------------------------------------------

    /// Appends the available replies to the output, up to the first command without one.
    fn collect(&mut self, cx: &mut Context<'_>) {
        while !self.is_full()
            && let Some(entry) = self.under_way.front_mut()
        {
            let Poll::Ready(reply) = entry.work.poll(cx, &self.server, &mut self.session) else { return };
            let entry = self.under_way.pop_front().expect("just looked at");
            for touched in &entry.touches {
                *if touched.write { &mut self.writes } else { &mut self.reads } -= 1;
            }
            self.held_bytes -= entry.bytes;
            self.alone = false;
            if let Some(word) = reply.error_word() {
                self.server.registry().note_error(word);
            }
            if !entry.silent {
                let before = self.output.len();
                reply.append(entry.version, &mut self.output);
                let length = self.output.len() - before;
                self.expected_bytes = length.max(self.expected_bytes - self.expected_bytes / 16);
            }
        }
    }

    /// Sends as much of the output as the kernel accepts.
    fn flush(&mut self, cx: &mut Context<'_>) {
        while self.sent < self.output.len() && self.phase != Phase::Broken {
            match self.stream.poll_write(cx, &self.output[self.sent..]) {
                Poll::Ready(Ok(count)) if count > 0 => {
                    self.sent += count;
                    let count = u64_of(count);
                    self.server.registry().bytes_out.fetch_add(count, Ordering::Relaxed);
                }
                Poll::Ready(_) => self.phase = Phase::Broken,
                Poll::Pending => return,
            }
        }
        if self.output.capacity() > KEPT_BUFFER_BYTES {
            self.output = BytesMut::new();
        } else {
            self.output.clear();
        }
        self.sent = 0;
    }
}

fn is_answered_here(action: &Action) -> bool {
    matches!(action, Action::Reply(_) | Action::Close(_) | Action::Cut | Action::Execute(None, _))
}

impl Drop for Connection {
    fn drop(&mut self) {
        let all = &self.server.unfinished_bytes;
        all.set(all.get() - self.counted_bytes);
    }
}
