//! Answers that a leader has computed from its own state, and that change nothing: of scripts, and of cluster operations.
//!
//! The leader may have a successor without knowing it. So such an answer leaves only when a majority has confirmed the
//! leadership after the request arrived. It shares that confirmation with the reads of its turn, and needs no log entry.

use net::protocol::{Answer, Refusal, Reply};
use raft::Nanos;

use super::{Confirmation, Origin, Output, Outputs, Raft, Reads};
use crate::width::u64_of;

/// Size of an answer in addition to its replies.
const ANSWER_BYTES: u64 = 256;

/// The answers that wait, oldest first. The callers of [`Reads::confirm_answer`] bound them.
#[derive(Default)]
pub(super) struct Answers {
    waiting: Vec<Unconfirmed>,
    bytes: u64,
}

pub(super) struct Unconfirmed {
    pub context: u64,
    origin: Origin,
    reply: Reply,
    deadline: Nanos,
}

impl Reads {
    /// Returns a reply if it may leave at once. Otherwise it becomes an output when this leader is confirmed, and a refusal
    /// takes its place if that fails. The caller must note the activity of the shard.
    pub(crate) fn confirm_answer(
        &mut self,
        raft: &mut Raft,
        (origin, reply): (Origin, Reply),
        deadline: Nanos,
        now: Nanos,
        epoch: u64,
    ) -> Option<Reply> {
        assert!(raft.is_leader(), "a follower's read index says nothing about its own state");
        match self.ask_quorum(raft, now, epoch) {
            Ok(Confirmation::Known(_)) => Some(reply),
            Ok(Confirmation::Awaited(context)) => {
                self.answers.bytes += bytes_of(&reply);
                self.answers.waiting.push(Unconfirmed { context, origin, reply, deadline });
                None
            }
            Err(refusal) => Some(Reply { id: reply.id, result: Err(refusal) }),
        }
    }

    /// Returns the number of the answers that wait for a confirmation.
    pub(crate) fn unconfirmed_answers(&self) -> usize {
        self.answers.waiting.len()
    }

    /// Returns their size, without the accounts of cluster operations.
    pub(crate) fn unconfirmed_answer_bytes(&self) -> u64 {
        self.answers.bytes
    }
}

impl Answers {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Sends the answers of a context that is confirmed.
    pub fn send(&mut self, context: u64, outputs: &mut Outputs) {
        for Unconfirmed { origin, reply, .. } in self.waiting.extract_if(.., |it| it.context == context) {
            self.bytes -= bytes_of(&reply);
            outputs.push(Output::Reply { origin, reply });
        }
    }

    pub fn refuse(
        &mut self,
        is_meant: impl Fn(&Unconfirmed) -> bool,
        refusal: &Refusal,
        outputs: &mut Outputs,
    ) {
        for Unconfirmed { origin, reply, .. } in self.waiting.extract_if(.., |it| is_meant(it)) {
            self.bytes -= bytes_of(&reply);
            outputs.push(Output::reply(origin, reply.id, Err(refusal.clone())));
        }
    }

    /// Refuses the answers that have reached their time limit. A timeout would say that their outcome is unknown.
    pub fn expire(&mut self, now: Nanos, outputs: &mut Outputs) {
        if self.waiting.iter().any(|it| it.deadline <= now) {
            let why = "the leader of the shard has no contact to a majority of its replicas".to_owned();
            self.refuse(|it| it.deadline <= now, &Refusal::Unavailable { why }, outputs);
        }
    }

    /// Panics unless the waiting answers are in order, and counted.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let bytes: u64 = self.waiting.iter().map(|it| bytes_of(&it.reply)).sum();
        assert_eq!(self.bytes, bytes, "each waiting answer counts for the limit");
        assert!(
            self.waiting.is_sorted_by_key(|it| it.context),
            "no answer shares a confirmation that began before it"
        );
    }
}

fn bytes_of(reply: &Reply) -> u64 {
    match &reply.result {
        Ok(Answer::Executed { replies: Some(replies), .. }) => ANSWER_BYTES + u64_of(replies.len()),
        _ => ANSWER_BYTES,
    }
}
