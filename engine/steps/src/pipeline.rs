//! The calls of one Redis connection on their way to the shards, without I/O.
//!
//! Invariants:
//! - The calls take effect in their order, because at most one request is in flight. Two could overtake each other in many places:
//!   in different shards, on reader threads, or when one is forwarded or repeated.
//! - After a [failure](stops_pipeline), no later call is sent. So only a prefix takes effect, as when Redis crashes.
//!
//! The calls that have gathered behind a request leave together as the next one: as a `batch` for one shard, or as a transaction
//! `across` shards. A write that may change nothing is first tried as a read (`machine/polls.rs`).

mod across;
mod answered;
mod batch;
mod call;
mod patience;
mod scripted;

use std::collections::VecDeque;

use bytes::Bytes;
use net::protocol::{Answer, Op, ReadConsistency, Refusal};
use net::resp::Value;
use raft::mutation::Mutation;

pub use self::answered::{Answered, answered, split, unexpected, value_bytes};
use self::answered::{each, of_transaction};
pub use self::batch::Longest;
use self::batch::{Form, Plan, Planner};
pub use self::call::{Call, Shape};
pub use self::patience::{is_unbounded, needs_patience};
use crate::convert::LONG_STRING;
use crate::machine::Replies;
use crate::machine::directive::Space;
use crate::machine::early::MixedBatch;
use crate::machine::polls::{self, Polls};

/// Limit on the expected replies of one batch of reads.
pub const BATCH_REPLY_BYTES_MAX: usize = 1 << 20;
/// Expected length of a reply before the connection has read anything.
const UNKNOWN_REPLY_BYTES: usize = 128 << 10;

/// Error prefix for a command that may have been executed, or may still be.
pub const INDETERMINATE: &str = "INDETERMINATE";
/// The beginnings of the errors that depend on the state of the cluster.
const FAILURES: [&str; 5] =
    ["CLUSTERDOWN ", "TRYAGAIN ", INDETERMINATE, "ERR timed out", "ERR session expired"];
/// The error of the commands behind one that [stops its pipeline](stops_pipeline).
pub const NOT_EXECUTED: &str = "TRYAGAIN not executed, because an earlier command has failed; connect again";

/// True for a refusal that a single Redis would not give, and for an unknown outcome.
#[inline]
pub fn stops_pipeline(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if FAILURES.iter().any(|start| text.starts_with(start)))
}

/// What a pipeline needs to know for its next request.
pub struct Outlook<'a> {
    pub longest: Longest,
    /// Bytes that the replies may take, including those that are not taken yet.
    pub room: usize,
    /// True if this node answers the reads of a shard that have this consistency.
    pub serves: &'a dyn Fn(u32, ReadConsistency) -> bool,
    pub has_leader: &'a dyn Fn(u32) -> bool,
}

/// A request for some calls. A write must take effect at most once, however often it is sent.
#[derive(Debug)]
pub struct Request {
    pub shard: u32,
    pub namespace: u8,
    pub op: Op,
    /// See [`Call::redirects`].
    pub redirects: bool,
}

/// The reason why a request has no answer.
#[derive(Clone, Copy, Debug)]
pub enum Failure<'a> {
    /// It was not executed.
    Refused(&'a Refusal),
    /// It was not executed after a wait, which another request would probably repeat.
    Waited,
    /// It needs another node, or its outcome is unknown.
    Other,
}

/// The calls of a connection, and their replies. Call [`Self::push`] at any time. Then call [`Self::next`], and pass the result of
/// its request to [`Self::on_answer`] or [`Self::on_failure`], which may return a further one. [`Self::take`] has the replies.
#[derive(Default)]
pub struct Pipeline {
    /// The unanswered calls. The request in flight is for the first of them.
    queue: VecDeque<Call>,
    sent: Option<Sent>,
    /// The batch of a request in flight that has the form [`Form::EarlyReads`] or [`Form::Mixed`].
    mixed: Option<Box<MixedBatch>>,
    /// The write whose trial is in flight.
    tried: Option<Box<Op>>,
    /// Number of calls that are sent one by one, because their batch was refused.
    alone: usize,
    /// True if the last request was a `GET` that this node could not answer at once.
    has_missed: bool,
    is_stopped: bool,
    replies: VecDeque<Answered>,
    reply_bytes: usize,
    /// The longest of the last few replies to reads.
    read_bytes: Option<usize>,
    polls: Polls,
}

/// A request in flight.
#[derive(Clone, Copy)]
struct Sent {
    /// Number of its calls.
    count: usize,
    form: Form,
    /// True for a write that may change nothing, and for its trial.
    is_poll: bool,
}

impl Pipeline {
    /// True if no call waits for its reply.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// True if a call has failed, so that later ones are refused.
    #[inline]
    pub fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// True if a call waits only for room for its reply.
    #[inline]
    pub fn lacks_room(&self) -> bool {
        self.sent.is_none() && !self.queue.is_empty()
    }

    /// True if further calls would not fit into the next batch.
    #[inline]
    pub fn has_full_batch(&self) -> bool {
        self.queue.len() + self.replies.len() >= batch::COMMANDS_MAX
    }

    pub fn has_writes(&self) -> bool {
        self.queue.iter().any(|call| call.writes)
    }

    /// Returns the number of the replies that are not taken yet.
    pub fn answered(&self) -> usize {
        self.replies.len()
    }

    /// Returns their size.
    #[inline]
    pub fn reply_bytes(&self) -> usize {
        self.reply_bytes + self.mixed.as_ref().map_or(0, |it| it.reply_bytes())
    }

    #[inline]
    pub fn push(&mut self, call: Call) {
        self.queue.push_back(call);
        if self.is_stopped {
            self.refuse_queued();
        }
    }

    /// Takes a `GET` whose request the caller has sent, while no other call is in progress.
    #[inline]
    pub fn push_sent(&mut self, call: Call) {
        assert!(self.is_idle() && !self.is_stopped, "a read must not overtake another call");
        self.queue.push_back(call);
        (self.sent, self.has_missed) = (Some(Sent { count: 1, form: Form::Whole, is_poll: false }), true);
    }

    /// Learns the size of the reply to a read, which predicts that of the next ones.
    #[inline]
    pub fn note_read(&mut self, bytes: usize) {
        self.read_bytes = Some(self.read_bytes.map_or(bytes, |known| bytes.max(known - known / 16)));
    }

    /// Learns that the last request was answered at once.
    #[inline]
    pub fn note_hit(&mut self) {
        self.has_missed = false;
    }

    /// Follows a new cluster map.
    pub fn reroute(&mut self, shard_of: impl Fn(u16) -> u32) {
        self.queue.iter_mut().for_each(|call| call.shard = shard_of(call.slot));
    }

    /// Accepts calls again, after a failure that no command has followed.
    pub fn resume(&mut self) {
        self.is_stopped = false;
    }

    /// Lets the replies give up the buffers of their values that are shorter than `bytes_max`. Call this while they wait for the
    /// client.
    pub fn detach_replies(&mut self, bytes_max: usize) {
        self.replies.iter_mut().for_each(|reply| reply.detach(bytes_max));
        self.reply_bytes = self.replies.iter().map(Answered::bytes).sum();
    }

    /// Frees the memory of a long pipeline that has ended.
    #[inline]
    pub fn shrink_to(&mut self, calls: usize) {
        self.queue.shrink_to(calls);
        self.replies.shrink_to(calls);
    }

    /// Takes the reply to the next call.
    #[inline]
    pub fn take(&mut self) -> Option<Answered> {
        self.replies.pop_front().inspect(|reply| self.reply_bytes -= reply.bytes())
    }

    /// Returns the next request; `None` while one is in flight, or if no reply has room.
    pub fn next(&mut self, outlook: &Outlook<'_>) -> Option<Request> {
        let first = self.queue.front().filter(|_| self.sent.is_none() && outlook.room > self.reply_bytes)?;
        let is_alone = self.alone > 0 || self.queue.len() == 1;
        // A value in this core's memory is faster than any batch.
        self.has_missed = !is_alone
            && !self.has_missed
            && matches!(first.op, Op::Get { .. })
            && (outlook.serves)(first.shard, ReadConsistency::Linearizable);
        if is_alone || self.has_missed {
            return Some(self.send(1, Form::Whole));
        }
        let reply_bytes = self.read_bytes.unwrap_or(UNKNOWN_REPLY_BYTES).max(1);
        let reads_max = (outlook.room - self.reply_bytes).min(BATCH_REPLY_BYTES_MAX) / reply_bytes;
        let planner = Planner { longest: outlook.longest, reads_max, reply_bytes };
        // A program uses one Redis database.
        let is_one_shard =
            matches!(&first.op, Op::Execute { program, .. } if Space::of(program) == Space::OneShard);
        if !is_one_shard && let count @ 2.. = across::count(self.queue.iter(), planner, outlook) {
            return Some(self.send(count, Form::Across));
        }
        let joins = |call: &&Call| call.shard == first.shard && (!is_one_shard || call.slot == first.slot);
        Some(match planner.plan(self.queue.iter().take_while(joins)) {
            Plan::Request(count, form) => self.send(count, form),
            Plan::Mixed(mixed, op) => {
                self.sent = Some(Sent { count: mixed.count(), form: Form::EarlyReads, is_poll: false });
                self.mixed = Some(mixed);
                self.request(op)
            }
        })
    }

    /// Handles the answer to the request in flight. Returns the request that follows it for the same calls.
    pub fn on_answer(&mut self, answer: Answer) -> Option<Request> {
        let Sent { count, form, is_poll } = self.sent.expect("a request is in flight");
        match self.tried.take() {
            Some(op) if !matches!(answer, Answer::Executed { replies: Some(_), .. }) => {
                return Some(self.request(*op));
            }
            tried if is_poll => self.polls.on_answer(&answer, tried.is_some()),
            _ => {}
        }
        if let Some(mixed) = self.mixed.as_mut().filter(|_| form == Form::EarlyReads) {
            let op = mixed.on_reads(&answer);
            self.sent = Some(Sent { count, form: Form::Mixed, is_poll });
            return Some(self.request(op));
        }
        self.sent = None;
        match (self.mixed.take(), answer) {
            // The calls without a reply were not executed, and begin the next request.
            (Some(mixed), answer) => match mixed.replies(&answer) {
                Some(each) => each.into_iter().for_each(|it| self.answer(|_| Answered::Written(it))),
                None => (0..count).for_each(|_| self.answer(|_| Answered::Value(unexpected()))),
            },
            (None, answer) if count == 1 => self.answer(|call| answered(call.shape, answer)),
            // One command has met a limit, and the batch was a transaction.
            (None, Answer::Executed { replies: Some(all), .. })
                if matches!(form, Form::Whole | Form::Across) && Replies::are_discarded(&all) =>
            {
                self.alone = count;
            }
            (None, Answer::Executed { replies: Some(all), .. }) if form == Form::Across => {
                self.answer_across(count, all);
            }
            (None, answer) => self.answer_batch(count, form, answer),
        }
        None
    }

    /// Like [`Self::on_answer`]. `error` returns the reply of a call with some slot.
    #[cold]
    pub fn on_failure(&mut self, failure: Failure<'_>, error: impl Fn(u16) -> Value) -> Option<Request> {
        if let Some(op) = self.tried.take().filter(|_| !matches!(failure, Failure::Waited)) {
            return Some(self.request(*op));
        }
        let Sent { count, form, .. } = self.sent.take().expect("a request is in flight");
        self.mixed = None;
        let concerns_all = |refusal: &Refusal| match refusal {
            Refusal::Busy { .. } => true,
            // The transaction has already waited for its shards and its locks.
            Refusal::Unavailable { .. } => form == Form::Across,
            _ => false,
        };
        match failure {
            // The reason may concern only some of the calls: a key that is too long, a full disk, a split.
            Failure::Refused(refusal) if count > 1 && !concerns_all(refusal) => self.alone = count,
            // Only a program can return such a string.
            Failure::Refused(Refusal::Conflict { why }) if why == LONG_STRING => self.queue[0].make_program(),
            _ => {
                for _ in 0..count {
                    let reply = error(self.queue[0].slot);
                    self.is_stopped |= stops_pipeline(&reply) && !Mutation::PipelineGoesOn.is_active();
                    self.answer(|_| Answered::Value(reply));
                }
            }
        }
        if self.is_stopped {
            self.refuse_queued();
        }
        None
    }

    /// Returns the request for the first `count` calls.
    fn send(&mut self, count: usize, form: Form) -> Request {
        let mut op = match form {
            // Only the calls of a batch are ever sent again.
            _ if count == 1 => self.queue[0].take_op(),
            Form::Across => across::combine(self.queue.range(..count)),
            Form::Scripts => scripted::combine(self.queue.range(..count)),
            _ => batch::combine(self.queue.range(..count)),
        };
        if form == Form::Marked {
            batch::mark(&mut op);
        }
        let (first, is_poll) = (&self.queue[0], polls::is_poll(&op));
        if let Some(trial) = is_poll.then(|| self.polls.trial(first.namespace, first.slot, &op)).flatten() {
            self.tried = Some(Box::new(std::mem::replace(&mut op, trial)));
        }
        self.sent = Some(Sent { count, form, is_poll });
        self.request(op)
    }

    fn request(&self, op: Op) -> Request {
        let (first, count) = (&self.queue[0], self.sent.map_or(1, |sent| sent.count));
        let redirects = first.redirects && self.queue.range(..count).all(|call| call.redirects);
        Request { shard: first.shard, namespace: first.namespace, op, redirects }
    }

    fn answer_batch(&mut self, mut count: usize, form: Form, answer: Answer) {
        let only_reads = form == Form::Whole && self.queue.range(..count).all(|call| !call.writes);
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
            if only_reads && position > 0 && reply.error().is_some() {
                return;
            }
            self.answer(|call| if batch::is_transaction(call) { of_transaction(reply) } else { reply });
        }
    }

    fn answer_across(&mut self, count: usize, mut all: Bytes) {
        for _ in 0..count {
            self.answer(|call| across::take_replies(call, &mut all));
        }
    }

    #[cold]
    fn refuse_queued(&mut self) {
        assert!(self.sent.is_none(), "nothing is in flight after a failure");
        while !self.queue.is_empty() {
            self.answer(|_| Answered::Value(Value::error(NOT_EXECUTED)));
        }
    }

    /// Ends the first call.
    fn answer(&mut self, reply: impl FnOnce(&Call) -> Answered) {
        let call = self.queue.pop_front().expect("a request is for the first calls");
        let reply = reply(&call);
        let bytes = reply.bytes();
        if !call.writes {
            self.note_read(bytes);
        }
        self.alone = self.alone.saturating_sub(1);
        self.has_missed &= !self.queue.is_empty();
        self.reply_bytes += bytes;
        self.replies.push_back(reply);
    }
}

#[cfg(test)]
mod tests;
