//! The calls of one Redis connection on their way to the shards.
//!
//! **Invariant: the calls of one shard take effect in their order.** Each shard has a lane, and a lane has at
//! most one request in flight. Two requests could overtake each other in many places: a read may wait for a
//! reader thread, and a refused request is forwarded or repeated. The calls that have gathered behind a request
//! leave together as the next one (`frontends/redis/batch`), or as two if they have reads between writes (`batches`).
//! A write that may change nothing is first tried as a read (`machine/polls.rs`).
//! Lanes rarely wait for each other (`order`).
//!
//! A split would give later calls for a key another lane than earlier ones. So after a change of the cluster
//! map, no call is admitted until all lanes are empty.
//!
//! A connection whose requests are served is only slowed down, however long its pipeline is. When a request fails, the
//! calls behind it are refused (`failures`).

mod batches;
mod failures;
mod order;

use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use net::protocol::{Answer, Op, Refusal};

use super::RedisServer;
use super::answers::{Answered, answered, each, of_transaction, unexpected};
use crate::convert::LONG_STRING;
use crate::core::ReadStart;
use crate::driver::BatchTime;
use crate::driver::gateway::{self, GatewayError, Mode, Receipts, needs_patience};
use crate::frontends::redis::batch::{Form, has_command};
use crate::frontends::redis::{Call, batch, scripts};
use crate::machine::early::MixedBatch;
use crate::machine::polls::{self, Polls};
use crate::width::u64_of;
use order::Fence;

/// Limit on the expected replies of one batch of reads.
const BATCH_REPLY_BYTES_MAX: usize = 1 << 20;
/// Expected length of a reply before the connection has read anything.
const UNKNOWN_REPLY_BYTES: usize = 128 << 10;
/// Number of entries for which an empty queue keeps its memory.
pub(super) const KEPT_ENTRIES: usize = 8;

/// The calls of a connection, and their replies. In each wake-up, call `receive`, `push`, `send` and `take`.
pub(super) struct Lanes {
    server: Rc<RedisServer>,
    mode: Mode,
    /// The lanes that have calls.
    busy: Vec<Lane>,
    /// The epoch of the map that assigned the calls to their lanes.
    epoch: u64,
    replies: Replies,
    /// Set while the connection tracks keys.
    pub receipts: Option<Receipts>,
}

struct Lane {
    shard: u32,
    /// The unanswered calls with their numbers. The request in flight is for the first of them.
    queue: VecDeque<(u64, Call)>,
    /// The numbers of those that may have to wait for other lanes, and the first one that does.
    fences: VecDeque<(u64, Fence)>,
    held_from: u64,
    sent: Option<Sent>,
    /// The batch of a request in flight that has the form [`Form::EarlyReads`] or [`Form::Mixed`].
    mixed: Option<Box<MixedBatch>>,
    /// The write whose trial is in flight, with its mode.
    tried: Option<Box<(Op, Mode)>>,
    /// Number of calls that are sent one by one, because their batch was refused.
    alone: usize,
    /// True if the last request was a `GET` that this node could not answer at once.
    has_missed: bool,
    receipts: Option<Receipts>,
}

/// A request in flight.
struct Sent {
    call: gateway::Call,
    /// Number of calls in the request.
    count: usize,
    form: Form,
    expected_bytes: usize,
    /// True for a write that may change nothing, and for its trial.
    is_poll: bool,
}

/// The replies in the order of the calls, until they are taken.
#[derive(Default)]
struct Replies {
    places: VecDeque<Option<Answered>>,
    /// The number of the call in the first place.
    first: u64,
    bytes: usize,
    /// The longest of the last few replies to reads.
    read_bytes: Option<usize>,
    /// The number of the first call that has failed, and that of the last write that may have taken effect.
    failed: Option<u64>,
    last_write: Option<u64>,
    polls: Polls,
}

impl Replies {
    /// Gives a call its reply, and returns the size of that.
    #[inline]
    fn put(&mut self, number: u64, reply: Answered) -> usize {
        let (place, bytes) =
            (usize::try_from(number - self.first).expect("a place in the queue"), reply.bytes());
        self.bytes += bytes;
        self.places[place] = Some(reply);
        bytes
    }

    fn note_read(&mut self, bytes: usize) {
        self.read_bytes = Some(self.read_bytes.map_or(bytes, |known| bytes.max(known - known / 16)));
    }

    /// Returns the expected length of the reply to a read.
    fn expected_bytes(&self) -> usize {
        self.read_bytes.unwrap_or(UNKNOWN_REPLY_BYTES).max(1)
    }
}

impl Lanes {
    pub fn new(server: Rc<RedisServer>, mode: Mode) -> Lanes {
        Lanes { server, mode, busy: Vec::new(), epoch: 0, replies: Replies::default(), receipts: None }
    }

    /// Returns the size of the replies that are not taken yet.
    pub fn reply_bytes(&self) -> usize {
        self.replies.bytes
    }

    /// True if calls may be pushed now.
    pub fn admits(&self) -> bool {
        self.busy.is_empty() || self.epoch == self.server.gateway.epoch()
    }

    /// True if a call waits only for room for its reply.
    pub fn lacks_room(&self) -> bool {
        self.busy.iter().any(|lane| lane.sent.is_none() && lane.queue[0].0 < lane.held_from)
    }

    /// True if further calls may not fit into the next batches.
    pub(crate) fn have_full_batch(&self) -> bool {
        self.replies.places.len() >= batch::COMMANDS_MAX
    }

    /// Queues a call behind those of its shard.
    pub fn push(&mut self, mut call: Call) {
        // The map may have changed while the command waited.
        self.epoch = self.server.gateway.epoch();
        call.shard = self.server.gateway.shard_of_slot(call.slot);
        let at = self.busy.iter().position(|lane| lane.shard == call.shard).unwrap_or_else(|| {
            self.busy.push(Lane { receipts: self.receipts.clone(), ..Lane::new(call.shard) });
            self.busy.len() - 1
        });
        self.busy[at].push(self.replies.first + u64_of(self.replies.places.len()), call);
        self.replies.places.push_back(None);
    }

    /// Takes a `GET` while no other call is in progress. Returns its reply if the value is in this core's memory;
    /// otherwise the call is queued.
    pub(crate) fn read_or_push(
        &mut self,
        cx: &mut Context<'_>,
        time: &BatchTime,
        mut call: Call,
    ) -> Option<Answered> {
        assert!(self.busy.is_empty(), "a read must not overtake another call");
        let gateway = &self.server.gateway;
        match gateway.start_read(time, call.namespace, call.shard, &call.op) {
            ReadStart::Answered(answer) => {
                let reply = answered(call.shape, answer);
                self.replies.note_read(reply.bytes());
                return Some(reply);
            }
            ReadStart::NeedsTurn => self.push(call),
            ReadStart::Pending => {
                let op = call.take_op();
                let read = gateway.pending_read(self.mode, call.namespace, call.shard, op);
                self.push(call);
                let (lane, expected_bytes) = (&mut self.busy[0], self.replies.expected_bytes());
                lane.sent =
                    Some(Sent { call: read, count: 1, form: Form::Whole, expected_bytes, is_poll: false });
                lane.has_missed = true;
                // The answer must wake this task.
                self.receive(cx);
            }
        }
        None
    }

    /// Lets the replies that are not taken yet give up the buffers of their values. Call this while they wait for the
    /// client.
    pub(crate) fn detach_replies(&mut self) {
        for reply in self.replies.places.iter_mut().flatten() {
            self.replies.bytes -= reply.bytes();
            reply.detach();
            self.replies.bytes += reply.bytes();
        }
    }

    /// Takes over the answers that have arrived, so that they count as memory of the connection.
    pub fn receive(&mut self, cx: &mut Context<'_>) {
        self.busy.retain_mut(|lane| {
            lane.receive(cx, &self.server, &mut self.replies);
            !lane.queue.is_empty()
        });
        self.refuse_later();
    }

    /// Sends the next request of each idle lane, as long as the replies are expected to fit into `room` bytes.
    /// The first `needed` calls are sent in any case, because no reply can be taken before theirs.
    pub fn send(&mut self, cx: &mut Context<'_>, room: usize, needed: usize) {
        let Lanes { server, mode, busy, epoch, replies, .. } = self;
        let expected_of = |lane: &Lane| lane.sent.as_ref().map_or(0, |sent| sent.expected_bytes);
        let mut expected: usize = busy.iter().map(expected_of).sum();
        // No call is pushed meanwhile, so all reads can check their lease against the same time.
        let time = BatchTime::default();
        let (is_held, mut has_ended) = (order::hold_back(busy), false);
        busy.retain_mut(|lane| {
            lane.refuse_later(replies);
            if lane.sent.is_none() && *epoch != server.gateway.epoch() {
                for (_, call) in &mut lane.queue {
                    call.shard = server.gateway.shard_of_slot(call.slot);
                }
            }
            while lane.sent.is_none()
                && let Some(&(number, _)) = lane.queue.front()
                && number < lane.held_from
            {
                let left = room.saturating_sub(replies.bytes + expected);
                if left == 0 && number >= replies.first + u64_of(needed) {
                    break;
                }
                let reply_bytes = replies.expected_bytes();
                let is_tried_alone = lane.is_likely_in_memory(server);
                if is_tried_alone {
                    lane.send(server, &time, *mode, (1, Form::Whole), reply_bytes, &replies.polls);
                } else {
                    let reads_max = left.min(BATCH_REPLY_BYTES_MAX) / reply_bytes;
                    lane.send_batch(server, &time, *mode, reads_max, reply_bytes, &replies.polls);
                }
                lane.receive(cx, server, replies);
                lane.refuse_later(replies);
                lane.has_missed = is_tried_alone && lane.sent.is_some();
                has_ended |= lane.sent.is_none();
                expected += expected_of(lane);
            }
            !lane.queue.is_empty()
        });
        self.refuse_later();
        // No answer will wake the calls that waited for those.
        if is_held && has_ended {
            cx.waker().wake_by_ref();
        }
    }

    /// Takes the replies to the next `count` calls, if all of them have arrived.
    pub fn take(&mut self, count: usize) -> Option<impl Iterator<Item = Answered> + use<'_>> {
        if self.is_stopped() && !self.replies.settle(count, !self.busy.is_empty()) {
            return None;
        }
        let Replies { places, first, bytes, .. } = &mut self.replies;
        let taken: Option<usize> = places.range(..count).map(|it| it.as_ref().map(Answered::bytes)).sum();
        *bytes -= taken?;
        *first += u64_of(count);
        Some(places.drain(..count).flatten())
    }

    /// Returns the number of the next calls that have their replies.
    pub fn answered(&self) -> usize {
        self.replies.places.iter().take_while(|it| it.is_some()).count()
    }

    /// Frees the memory of a long pipeline that has ended.
    pub fn shrink(&mut self) {
        self.replies.places.shrink_to(KEPT_ENTRIES);
        self.busy.shrink_to(KEPT_ENTRIES);
    }

    /// Executes the remaining writes of a client that is gone, and discards the replies.
    pub fn finish(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.receive(cx);
        self.send(cx, BATCH_REPLY_BYTES_MAX, 1);
        if !self.busy.iter().flat_map(|lane| &lane.queue).any(|(_, call)| call.touches.write) {
            return Poll::Ready(());
        }
        let ready = self.answered();
        if ready > 0 && self.take(ready).is_some() {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Lane {
    fn new(shard: u32) -> Lane {
        let (queue, fences) = (VecDeque::with_capacity(1), VecDeque::new());
        Lane {
            shard,
            queue,
            fences,
            held_from: u64::MAX,
            sent: None,
            mixed: None,
            tried: None,
            alone: 0,
            has_missed: false,
            receipts: None,
        }
    }

    fn push(&mut self, number: u64, call: Call) {
        if let Some(fence) = Fence::of(&call) {
            self.fences.push_back((number, fence));
        }
        self.queue.push_back((number, call));
    }

    /// True if the next call is a `GET` that this node may answer at once, which is faster than any batch.
    fn is_likely_in_memory(&self, server: &RedisServer) -> bool {
        let (_, call) = &self.queue[0];
        self.queue.len() > 1
            && !self.has_missed
            && matches!(call.op, Op::Get { .. })
            && server.gateway.is_local(call.shard)
    }

    /// Sends the first `count` calls as one request. Each read is expected to return `reply_bytes`.
    fn send(
        &mut self,
        server: &RedisServer,
        time: &BatchTime,
        mode: Mode,
        (count, form): (usize, Form),
        reply_bytes: usize,
        polls: &Polls,
    ) {
        let mut op = match count {
            // Only the calls of a batch are ever sent again.
            1 => self.queue[0].1.take_op(),
            _ if form == Form::Scripts => scripts::combine(self.queue.range(..count).map(|(_, call)| call)),
            _ => batch::combine(self.queue.range(..count).map(|(_, call)| call)),
        };
        if form == Form::Marked {
            batch::mark(&mut op);
        }
        let reads = self.queue.range(..count).filter(|(_, call)| !call.touches.write).count();
        let (first, mode) = (&self.queue[0].1, mode_for(&op, mode));
        let is_poll = polls::is_poll(&op);
        if let Some(trial) = is_poll.then(|| polls.trial(first.namespace, first.slot, &op)).flatten() {
            self.tried = Some(Box::new((std::mem::replace(&mut op, trial), mode)));
        }
        let call = self.call(server, time, mode, op);
        self.sent = Some(Sent { call, count, form, expected_bytes: reads * reply_bytes, is_poll });
    }

    /// Starts a request for the first calls.
    fn call(&self, server: &RedisServer, time: &BatchTime, mode: Mode, op: Op) -> gateway::Call {
        let (_, first) = &self.queue[0];
        if let Some(receipts) = &self.receipts {
            return server.gateway.call_for_receipt(receipts, mode, first.namespace, first.shard, op);
        }
        match needs_patience(&op) {
            true => server.gateway.call_patiently(mode, first.namespace, first.shard, op),
            false => server.gateway.call_in_batch(time, mode, first.namespace, first.shard, op),
        }
    }

    /// Handles the answer to the request in flight, if it has arrived.
    fn receive(&mut self, cx: &mut Context<'_>, server: &RedisServer, replies: &mut Replies) {
        let Some(sent) = &mut self.sent else { return };
        let Poll::Ready(result) = Pin::new(&mut sent.call).poll(cx) else { return };
        let Sent { count, form, expected_bytes, is_poll, .. } = *sent;
        self.sent = None;
        match (self.tried.take(), &result) {
            (Some(_), Ok(answer @ Answer::Executed { replies: Some(_), .. })) => {
                replies.polls.on_answer(answer, true)
            }
            (Some(_), Err(error)) if error.follows_a_wait() => {}
            (Some(tried), _) => {
                let call = self.call(server, &BatchTime::default(), tried.1, tried.0);
                self.sent = Some(Sent { call, count, form, expected_bytes, is_poll });
                return self.receive(cx, server, replies);
            }
            (None, Ok(answer)) if is_poll => replies.polls.on_answer(answer, false),
            (None, _) => {}
        }
        if let Some(mut mixed) = self.mixed.take() {
            replies.bytes -= mixed.reply_bytes();
            match (&result, form) {
                (Ok(answer), Form::EarlyReads(mode)) => {
                    let call = self.call(server, &BatchTime::default(), mode, mixed.on_reads(answer));
                    replies.bytes += mixed.reply_bytes();
                    let expected_bytes = expected_bytes.saturating_sub(mixed.reply_bytes());
                    self.sent = Some(Sent { call, count, form: Form::Mixed, expected_bytes, is_poll });
                    self.mixed = Some(mixed);
                    return self.receive(cx, server, replies);
                }
                (Ok(answer), _) => return self.answer_mixed(replies, &mixed, answer),
                (Err(_), _) => {}
            }
        }
        match result {
            Ok(answer) if count == 1 => self.answer(replies, |call| answered(call.shape, answer)),
            // One command has met a limit, and the shard took the unmarked batch for a transaction.
            Ok(Answer::Executed { replies: Some(all), .. })
                if form == Form::Whole && crate::machine::Replies::are_discarded(&all) =>
            {
                self.alone = count;
            }
            Ok(answer) => self.answer_batch(replies, count, form, answer),
            // The calls must not wait again, one after the other.
            Err(error) if error.follows_a_wait() => self.fail(replies, count, &error, server),
            // Nothing was executed, and the reason may concern only some of the calls: a key that is too long,
            // a full disk, a split.
            Err(GatewayError::Refused(refusal)) if count > 1 && !matches!(refusal, Refusal::Busy { .. }) => {
                self.alone = count;
            }
            // Only a program can return such a string.
            Err(GatewayError::Refused(Refusal::Conflict { why })) if why == LONG_STRING => {
                self.queue[0].1.make_program()
            }
            Err(error) => self.fail(replies, count, &error, server),
        }
    }

    fn answer_batch(&mut self, replies: &mut Replies, mut count: usize, form: Form, answer: Answer) {
        let only_reads =
            form == Form::Whole && self.queue.range(..count).all(|(_, call)| !call.touches.write);
        let mut each = each(answer);
        // The calls without a reply were not executed, and begin the next request.
        if form == Form::Marked {
            each.pop_front();
        }
        // After a reply that cannot be decoded, nobody knows that, and sending them again could execute them twice.
        if form != Form::Whole && matches!(each.back(), Some(Answered::Written(_))) {
            count = count.min(each.len());
        }
        for position in 0..count {
            let reply = each.pop_front().unwrap_or_else(|| Answered::Value(unexpected()));
            // Earlier reads may have used up the limits of the program. This one begins the next request.
            if only_reads && position > 0 && reply.error_word().is_some() {
                return;
            }
            self.answer(
                replies,
                |call| if batch::is_transaction(call) { of_transaction(reply) } else { reply },
            );
        }
    }

    /// Ends the first call.
    fn answer(&mut self, replies: &mut Replies, reply: impl FnOnce(&Call) -> Answered) {
        let (number, call) = self.queue.pop_front().expect("a request is for calls of its lane");
        self.alone = self.alone.saturating_sub(1);
        if self.fences.front().is_some_and(|(fence, _)| *fence == number) {
            self.fences.pop_front();
        }
        let bytes = replies.put(number, reply(&call));
        match call.touches.write {
            true => replies.last_write = replies.last_write.max(Some(number)),
            false => replies.note_read(bytes),
        }
    }
}

/// Returns the mode for a request of a connection. In Redis Cluster, every node takes a message for every channel.
fn mode_for(op: &Op, mode: Mode) -> Mode {
    if mode == Mode::LocalOnly && has_command(op, &["publish"]) { Mode::Proxy } else { mode }
}
