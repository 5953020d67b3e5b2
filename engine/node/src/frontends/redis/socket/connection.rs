//! One Redis connection.
//!
//! **Order.** Replies are sent in the order of the commands. Commands take effect in their
//! order (`lane`). A command with several steps waits for all earlier ones, and all later ones wait for it.
//! After a failure, later commands are refused (`stopping`).
//!
//! A short read with no earlier command in progress is answered as it is parsed, if its data are in this core's memory.
//!
//! **Limits.** The node starts commands only while the connection has few of them in progress and few unread
//! replies. Everything that the connection holds counts against the limit of the node
//! (`driver/client_memory`).

mod blocking;
pub(super) mod lifetime;
mod monitor;
mod moving;
mod pubsub;
mod queue;
mod receive;
mod short_reads;
mod stopping;
mod tracking;
mod transaction;

use std::cell::Cell;
use std::collections::VecDeque;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use net::protocol::Op;
use net::resp::{RequestDecoder, Value, Version};
use net::transport::Socket;

use super::answers::{Answered, stops_pipeline};
use super::lane::Lane;
use super::wait::{self, Written};
use super::work::Work;
use super::{RedisServer, tasks, wall_us};
use crate::blocking::Habit;
use crate::driver::BatchTime;
use crate::driver::client_memory::{Account, SCARCE_BYTES_MAX};
use crate::driver::gateway::SLICED_BYTES_MAX;
use crate::frontends::redis::command_stats::Trace;
use crate::frontends::redis::{Action, Call, Finish, Node, Session, Task};
use crate::width::u64_of;
use queue::Queue;
use receive::Reader;

/// Limit on the commands in progress on one connection.
const UNDER_WAY_MAX: usize = 1024;
/// Limit on their memory.
const UNDER_WAY_BYTES_MAX: usize = 4 << 20;
/// Memory of a command in progress, and of each argument, in addition to the bytes of the arguments.
const COMMAND_BYTES: usize = 256;
const ARGUMENT_BYTES: usize = 48;
/// Number of entries for which an empty queue keeps its memory.
const KEPT_ENTRIES: usize = 8;
/// Number of commands that one wake-up may start before other tasks run.
const STARTED_MAX: usize = 128;
/// Number of reads from the socket in one wake-up.
const ROUNDS_MAX: usize = 4;
/// The smallest buffer that is worth a system call.
const READ_BYTES_MIN: usize = 16 << 10;
/// Limit on the unread replies of a client that has not logged in.
const ANONYMOUS_OUTPUT_BYTES_MAX: usize = 4 << 10;

struct Connection {
    server: Rc<RedisServer>,
    stream: Socket,
    session: Session,
    decoder: RequestDecoder,
    memory: Rc<Account>,
    /// True if the node was short of memory at the start of this wake-up.
    is_scarce: bool,
    /// The time of this wake-up, once a command has needed it. All commands of a wake-up share it.
    woken_us: Option<u64>,
    /// Received data that are not decoded yet, and the size of the buffer that contains them.
    input: BytesMut,
    input_bytes: usize,
    /// Received data that come after `input`.
    ahead: Queue,
    /// True if `input` contains no complete request.
    drained: bool,
    /// Replies that must still be sent.
    output: Queue,
    reader: Reader,
    under_way: VecDeque<Entry>,
    /// Memory of the commands in progress.
    held_bytes: usize,
    /// Size of the reply that a task has built so far.
    built_bytes: Rc<Cell<usize>>,
    lane: Lane,
    written: Written,
    /// The next command, which waits for earlier ones.
    waiting: Option<Decided>,
    /// The time at which the last command was parsed.
    parsed_us: u64,
    /// True while commands wait until the client reads, and the time at which it last did so again. That wait is not counted
    /// as their time: a slow client must not look like a slow node.
    waits_for_client: bool,
    resumed_us: u64,
    /// True if the last command in progress must be answered before the next one is read.
    alone: bool,
    /// True after the QUIT or the failed pipeline of a client that has logged in. It may take its time to read the replies.
    has_quit: bool,
    /// The blocking command in progress, and what is known from the last one.
    blocking: Option<blocking::Running>,
    habit: Habit,
    last_seen: Option<blocking::Seen>,
    finishing: Option<Box<transaction::Finishing>>,
    stopping: Option<Box<stopping::Stopping>>,
    subscribed: Option<Box<pubsub::Subscribed>>,
    monitor: Option<Box<monitor::Monitor>>,
    tracked: Option<Box<tracking::Tracked>>,
    /// Number of commands that were in progress, and have ended.
    ended: u64,
    /// The number of the node's cores, and the one that the connection needs.
    cores: u32,
    affinity: moving::Affinity,
    phase: Phase,
}

/// The phases of a connection, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    /// True until the reply of its call is taken from the lane.
    has_call: bool,
    silent: bool,
    version: Version,
    bytes: usize,
    trace: Trace,
    begun_us: u64,
}

impl Connection {
    fn new(server: Rc<RedisServer>, stream: Socket, session: Session) -> Connection {
        let mut decoder = RequestDecoder::new(server.limits);
        decoder.set_authenticated(session.is_authenticated());
        Connection {
            decoder,
            memory: Rc::new(server.budget.open("redis", stream.peer_address())),
            is_scarce: false,
            woken_us: None,
            lane: Lane::new(server.clone()),
            session,
            cores: server.gateway.mesh().cores(),
            affinity: moving::Affinity::default(),
            server,
            stream,
            input: BytesMut::new(),
            input_bytes: 0,
            ahead: Queue::default(),
            drained: true,
            output: Queue::default(),
            reader: Reader::Reading,
            under_way: VecDeque::new(),
            held_bytes: 0,
            built_bytes: Rc::default(),
            written: Written::default(),
            waiting: None,
            parsed_us: 0,
            waits_for_client: false,
            resumed_us: 0,
            alone: false,
            has_quit: false,
            blocking: None,
            habit: Habit::default(),
            last_seen: None,
            finishing: None,
            stopping: None,
            subscribed: None,
            monitor: None,
            tracked: None,
            ended: 0,
            phase: Phase::Open,
        }
    }

    /// Handles one wake-up. Returns ready when nothing more will be answered.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.phase == Phase::Open && self.server.gateway.is_draining() {
            self.phase = Phase::Ended;
        }
        if self.session.row.is_killed() {
            self.phase = Phase::Broken;
        }
        self.is_scarce = self.memory.is_scarce();
        self.woken_us = None;
        self.lane.receive(cx);
        self.collect(cx);
        // All commands that have arrived are queued first, so that they share their requests.
        let (commands, is_blocked) = self.take_commands(cx);
        // After so many commands, the task runs again at once.
        if commands < STARTED_MAX || self.input.is_empty() || self.lane.pipeline.has_full_batch() {
            self.lane.send(cx, self.output_room());
        }
        let has_notices =
            (self.tracked.is_some() || self.session.row.notices.has_any()) && self.poll_notices();
        let has_collected = self.collect(cx);
        self.watch_client(cx);
        let has_more = [self.poll_messages(cx), self.poll_monitor(cx), has_notices].contains(&true);
        let was_full = has_more || self.output_room() == 0;
        let keeps_replies = self.stopping.is_some() && self.poll_stopping(cx);
        let has_sent = !keeps_replies && self.flush(cx);
        let waited_for_room = is_blocked || was_full || self.lane.pipeline.lacks_room();
        if waited_for_room && (has_collected || has_sent) {
            cx.waker().wake_by_ref();
        }
        let may_send_more = matches!(self.phase, Phase::Open | Phase::Closing);
        let has_last_replies = self.has_quit && !self.output.is_empty();
        if (self.output_room() == 0 || has_last_replies) && may_send_more && self.session.is_authenticated() {
            self.read_ahead(cx);
        }
        self.account(commands);
        self.consider_move();
        let is_answered = self.under_way.is_empty() && self.waiting.is_none();
        let over = match self.phase {
            Phase::Open => false,
            Phase::Ended => is_answered && self.drained && self.output.is_empty(),
            Phase::Closing => is_answered && !has_last_replies,
            Phase::Broken => true,
        };
        if over { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Frees the memory that is not needed until the next wake-up, and reports the rest.
    fn account(&mut self, commands: usize) {
        self.release_input();
        if self.under_way.is_empty() {
            self.under_way.shrink_to(KEPT_ENTRIES);
            self.lane.pipeline.shrink_to(KEPT_ENTRIES);
        }
        // Replies wait for a slow client, or behind a command whose shard has no leader.
        if self.output_room() == 0 || self.lane.pipeline.reply_bytes() > SCARCE_BYTES_MAX {
            self.lane.pipeline.detach_replies(SLICED_BYTES_MAX);
        }
        let received = self.input_bytes + self.ahead.memory_bytes() + self.decoder.memory_bytes();
        let waiting = self.waiting.as_ref().map_or(0, |decided| decided.bytes);
        let started = self.held_bytes + self.session.held_bytes();
        let replies = self.built_bytes.get() + self.lane.pipeline.reply_bytes() + self.output.memory_bytes();
        let messages = self.subscribed.as_ref().map_or(0, |it| it.bytes() + self.session.subscriber.bytes());
        let is_tracking = self.tracked.is_some() || self.session.row.notices.has_any();
        let messages = messages + if is_tracking { self.tracking_bytes() } else { 0 };
        self.memory.set(received + waiting + started + replies + messages + self.stream.memory_bytes());
        if commands > 0 {
            self.server.registry().traffic.own().commands.fetch_add(u64_of(commands), Ordering::Relaxed);
        }
        // A command that was started earlier may add to the unread replies.
        if commands > 0 || !self.output.is_empty() {
            self.session.publish(wall_us() / 1000, self.input.len() + self.ahead.len(), self.output.len());
        }
    }

    /// True if another command may start.
    fn has_room(&self) -> bool {
        self.is_within_limits() && !self.alone && !(self.affinity.is_leaving && self.phase == Phase::Open)
    }

    fn is_within_limits(&self) -> bool {
        self.under_way.len() < UNDER_WAY_MAX
            && self.held_bytes < if self.is_scarce { SCARCE_BYTES_MAX } else { UNDER_WAY_BYTES_MAX }
            && self.output_room() > 0
    }

    /// Returns the bytes of further replies that the client may leave unread.
    fn output_room(&self) -> usize {
        let most = match (self.session.is_authenticated(), self.is_scarce) {
            (false, _) => ANONYMOUS_OUTPUT_BYTES_MAX,
            (true, true) => SCARCE_BYTES_MAX,
            (true, false) => self.server.output_bytes_max,
        };
        // The node must keep either the commands of a client that does not read, or their replies. This
        // executes them as long as the replies are the shorter ones.
        (most + self.ahead.len()).saturating_sub(self.output.len())
    }

    // ---- Commands
    // ---------------------------------------------------------------------------------------------

    /// Receives and starts commands. Returns their number, and true if further ones wait for earlier ones or for
    /// room.
    fn take_commands(&mut self, cx: &mut Context<'_>) -> (usize, bool) {
        let mut commands = 0;
        for round in 0.. {
            commands += self.start(cx, STARTED_MAX - commands);
            if commands >= STARTED_MAX || round >= ROUNDS_MAX {
                // Let other tasks run first.
                cx.waker().wake_by_ref();
                break;
            }
            if self.phase != Phase::Open || self.waiting.is_some() || !self.has_room() {
                return (commands + if self.alone { self.join_changes(cx) } else { 0 }, true);
            }
            match self.receive(cx) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(_)) => self.phase = Phase::Broken,
                Poll::Pending => break,
            }
        }
        (commands, false)
    }

    /// Starts commands that have arrived, and returns their number.
    fn start(&mut self, cx: &mut Context<'_>, most: usize) -> usize {
        // Nothing is received meanwhile, so all reads can check their lease against the same time.
        let (mut started, time) = (0, BatchTime::default());
        while started < most && self.has_room() && matches!(self.phase, Phase::Open | Phase::Ended) {
            let waiting = self.waiting.take();
            let waiting =
                waiting.map(|it| if self.is_stopped() { self.refuse(it.bytes, it.silent) } else { it });
            let Some(decided) = waiting.or_else(|| self.decide()) else { break };
            if !self.may_start(&decided.action) {
                self.waiting = Some(decided);
                break;
            }
            match self.session.tracking {
                Some(_) => self.begin_tracked(cx, decided, &time),
                None => self.begin(cx, decided, &time),
            }
            started += 1;
        }
        self.server.record_reads(&self.session);
        started
    }

    /// Parses the next command from the received data.
    fn decide(&mut self) -> Option<Decided> {
        if self.input.is_empty() {
            self.drained = true;
            return None;
        }
        self.parsed_us = *self.woken_us.get_or_insert_with(|| self.server.now_us());
        if self.stream.lacks_tls() {
            let error = Value::error("ERR this port requires TLS; for redis-cli, use --tls --cacert FILE");
            return Some(Decided {
                action: Action::Close(error),
                silent: false,
                version: Version::Resp2,
                bytes: 0,
            });
        }
        match self.decoder.decode(&mut self.input) {
            Ok(Some(args)) => {
                let own: usize = args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum();
                if self.is_stopped() {
                    self.session.count_command();
                    return Some(self.refuse(own, self.session.is_silent()));
                }
                let queued = self.session.held_bytes();
                self.session.is_idle = self.under_way.is_empty();
                let action = self.session.command(args, &*self.server);
                if self.server.registry.monitors.is_used() {
                    self.server.registry.monitors.add(&self.session, wall_us());
                }
                // `EXEC` takes over the commands of its transaction.
                let bytes = own + queued.saturating_sub(self.session.held_bytes());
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

    fn may_start(&self, action: &Action) -> bool {
        match action {
            // Such a reply, as that of `PING` on a node that is down, is a failure like that of a task.
            Action::Reply(reply) if stops_pipeline(reply) => self.under_way.is_empty() || self.is_stopped(),
            Action::Execute(..) if self.session.rest.is_some() => self.under_way.is_empty(),
            Action::Reply(_) | Action::Close(_) | Action::Cut => true,
            Action::Call(_) | Action::Amended(..) | Action::Execute(..) => true,
            Action::PubSub(change) => self.under_way.is_empty() && !self.needs_last_messages(change),
            _ => self.under_way.is_empty(),
        }
    }

    fn begin(&mut self, cx: &mut Context<'_>, decided: Decided, time: &BatchTime) {
        let Decided { action, mut silent, version, bytes } = decided;
        let (work, has_call) = match action {
            Action::Call(call) if self.under_way.is_empty() && matches!(call.op, Op::Get { .. }) => {
                self.note_shard(call.shard);
                match self.lane.read_or_push(cx, time, call) {
                    Some(reply) => return self.answer_read(reply, silent, version),
                    None => (Work::Call, true),
                }
            }
            Action::Read(spec) => {
                if let Some(reply) = self.read_now(spec, time) {
                    self.note_core(self.server.gateway.core());
                    return self.answer_read(Answered::Value(reply), silent, version);
                }
                let action = self.session.send_read(spec, &*self.server);
                return self.begin(cx, Decided { action, silent, version, bytes }, time);
            }
            Action::Later(spec, args) => {
                let action = self.session.change_node(spec, &args, &*self.server);
                return self.begin(cx, Decided { action, silent, version, bytes }, time);
            }
            action => {
                silent |= matches!(action, Action::Cut);
                self.begin_action(action)
            }
        };
        let bytes = COMMAND_BYTES + bytes + work.bytes();
        self.held_bytes += bytes;
        if self.session.is_ending {
            self.phase = Phase::Closing;
        }
        // No command is parsed while another one waits, so the session still has the trace of this one.
        let (trace, begun_us) = (std::mem::take(&mut self.session.trace), self.parsed_us);
        self.under_way.push_back(Entry { work, has_call, silent, version, bytes, trace, begun_us });
    }

    /// Starts an action. Returns its work, and true if it has a call.
    #[inline]
    fn begin_action(&mut self, action: Action) -> (Work, bool) {
        match action {
            Action::Reply(value) => {
                self.alone = stops_pipeline(&value) && !self.is_stopped();
                (Work::Reply(value), false)
            }
            Action::Close(value) => {
                self.has_quit = !matches!(value, Value::Error(_)) && self.session.is_authenticated();
                self.phase = Phase::Closing;
                (Work::Reply(value), false)
            }
            Action::Cut => {
                self.phase = Phase::Closing;
                (Work::Reply(Value::Null), false)
            }
            Action::Call(call) => (Work::Call, self.push(call)),
            Action::Amended(call, amendment) => {
                (Work::Call.finished(Finish::One(amendment)), self.push(call))
            }
            Action::Read(_) | Action::Later(..) => {
                unreachable!("it is answered at once, or becomes another action")
            }
            Action::Watch(call, keys) => {
                self.alone = true;
                (Work::Watch(keys), self.push(call))
            }
            Action::Execute(call, parts, amendments) => {
                self.finishing = self.session.rest.take().map(|rest| transaction::Finishing::new(*rest));
                self.alone = self.finishing.is_some();
                let work = Work::Execute(parts);
                (
                    if amendments.is_empty() { work } else { work.finished(Finish::Each(amendments)) },
                    call.is_some_and(|call| self.push(call)),
                )
            }
            Action::Task(task) => {
                self.alone = true;
                (Work::Task(self.task(task)), false)
            }
            // These two get their replies in `collect`.
            Action::Block(block) => {
                self.alone = true;
                (Work::Reply(self.begin_blocking(block).unwrap_or(Value::Null)), false)
            }
            Action::PubSub(change) => {
                self.alone = true;
                (Work::Reply(self.begin_change(change).unwrap_or(Value::Null)), false)
            }
        }
    }

    /// Queues the call of a command, and returns true.
    fn push(&mut self, call: Call) -> bool {
        match (call.writes, call.spans) {
            (false, _) => {}
            (true, false) => self.written.note(call.slot),
            (true, true) => self.written.note_all(),
        }
        self.note_shard(call.shard);
        self.lane.push(call);
        true
    }

    fn task(&mut self, task: Task) -> Pin<Box<dyn Future<Output = Value>>> {
        let server = self.server.clone();
        match task {
            Task::Wait { local, replicas, timeout_ms } => {
                let (written, client) = (self.written.clone(), self.stream.as_raw_fd());
                Box::pin(wait::run(
                    server,
                    written,
                    client,
                    local,
                    replicas,
                    timeout_ms.map(Duration::from_millis),
                ))
            }
            Task::Keyless(call) => {
                if call.writes {
                    self.written.note_all();
                }
                Box::pin(tasks::scripts::run_keyless(server, *call, self.lane.receipts.clone()))
            }
            Task::Transfer(transfer) => {
                self.written.note_all();
                Box::pin(tasks::transfer::run(server, *transfer, self.lane.receipts.clone()))
            }
            task => {
                if task.writes() {
                    self.written.note_all();
                }
                let user = self.session.caller.name().map(str::to_owned);
                Box::pin(tasks::run(server, self.session.port(), task, user, self.built_bytes.clone()))
            }
        }
    }

    // ---- Replies
    // ----------------------------------------------------------------------------------------------

    /// Appends the available replies to the output, up to the first command without one. Returns true if there
    /// were any.
    fn collect(&mut self, cx: &mut Context<'_>) -> bool {
        let (before, mut now_us) = (self.under_way.len(), None);
        if self.waits_for_client {
            self.resumed_us = self.server.now_us();
        }
        if self.alone
            && [Self::poll_blocking, Self::poll_transaction, Self::poll_change]
                .iter()
                .any(|poll| poll(self, cx).is_pending())
        {
            return false;
        }
        while (self.tracked.is_none() || self.may_reply(cx))
            && self.output_room() > 0
            && let Some(entry) = self.under_way.front_mut()
        {
            let reply = if entry.has_call { self.lane.pipeline.take() } else { None };
            if entry.has_call && reply.is_none() {
                break;
            }
            let Poll::Ready(reply) = entry.work.poll(cx, reply, &mut self.session) else { break };
            let entry = self.under_way.pop_front().expect("just looked at");
            self.ended += 1;
            self.held_bytes -= entry.bytes;
            self.alone = false;
            self.built_bytes.set(0);
            if let Some(word) = reply.error_word() {
                self.server.registry().note_error(word);
            }
            if matches!(&reply, Answered::Value(value) if stops_pipeline(value)) {
                self.on_failure(cx, entry.silent || !self.under_way.is_empty());
            }
            let now_us = *now_us.get_or_insert_with(|| self.server.now_us());
            let begun_us = entry.begun_us.max(self.resumed_us);
            self.server.record(&entry.trace, begun_us, now_us, &reply, &self.session);
            if !entry.silent {
                self.output.append(reply.bytes(), |output| reply.append(entry.version, output));
            }
        }
        self.waits_for_client = !self.under_way.is_empty() && self.output_room() == 0;
        self.under_way.len() < before
    }
}
