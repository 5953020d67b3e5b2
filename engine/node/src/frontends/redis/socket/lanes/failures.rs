//! Handles the later calls of a pipeline after one of its calls has [failed](stops_pipeline).
//!
//! Invariants:
//! - No call is sent once an earlier one is known to have failed. On the one-shard port none is in flight either (`order`).
//! - No reply invites a retry if a write of its command, or of a later one, may have taken effect: go-redis repeats a whole
//!   pipeline if its first reply does. So the reply of a failed call waits for the later calls that other lanes have in flight.

use net::resp::Value;

use super::{Answered, Lane, Lanes, RedisServer, Replies};
use crate::driver::gateway::GatewayError;
use crate::frontends::redis::socket::answers::{NOT_EXECUTED, as_partial, failed, stops_pipeline};
use crate::width::u64_of;

impl Lanes {
    /// True if a call has failed, so that later ones are refused.
    pub fn is_stopped(&self) -> bool {
        self.replies.failed.is_some()
    }

    /// True if the reply of that call was taken.
    pub fn has_passed_failure(&self) -> bool {
        self.replies.failed.is_some_and(|failed| failed < self.replies.first)
    }

    /// Accepts calls again, after a failure that no command has followed.
    pub fn resume(&mut self) {
        self.replies.failed = None;
    }

    /// Refuses the calls behind a failed one in all lanes.
    #[inline]
    pub(super) fn refuse_later(&mut self) {
        if self.is_stopped() {
            self.busy.retain_mut(|lane| {
                lane.refuse_later(&mut self.replies);
                !lane.queue.is_empty()
            });
        }
    }
}

impl Replies {
    /// Gives the replies of the next `count` calls their final form. Returns false if that depends on calls in flight.
    #[cold]
    pub(super) fn settle(&mut self, count: usize, has_calls: bool) -> bool {
        if self.failed.is_none_or(|failed| failed >= self.first + u64_of(count)) {
            return true;
        }
        if !has_calls && self.last_write.is_some_and(|last| last >= self.first) {
            for reply in self.places.range_mut(..count).flatten() {
                if let Some(partial) = as_partial(reply) {
                    self.bytes = self.bytes - reply.bytes() + partial.bytes();
                    *reply = partial;
                }
            }
        }
        !has_calls
    }

    /// Notes the error of a call.
    fn note_error(&mut self, number: u64, error: &Value) {
        if stops_pipeline(error) {
            self.failed = Some(self.failed.map_or(number, |failed| failed.min(number)));
        }
    }
}

impl Lane {
    /// Ends the first `count` calls with an error.
    pub(super) fn fail(
        &mut self,
        replies: &mut Replies,
        count: usize,
        error: &GatewayError,
        server: &RedisServer,
    ) {
        let last_write = replies.last_write;
        for _ in 0..count {
            let (number, call) = &self.queue[0];
            let reply = failed(error, call.slot, server);
            replies.note_error(*number, &reply);
            self.answer(replies, |_| Answered::Value(reply));
        }
        if !matches!(error, GatewayError::Indeterminate { .. }) {
            replies.last_write = last_write;
        }
    }

    /// Refuses the calls behind a failed one, unless they are in flight.
    #[inline]
    pub(super) fn refuse_later(&mut self, replies: &mut Replies) {
        let Some(failed) = replies.failed else { return };
        let in_flight = self.sent.as_ref().map_or(0, |sent| sent.count);
        let kept = self.queue.partition_point(|(number, _)| *number < failed).max(in_flight);
        for (number, _) in self.queue.drain(kept..) {
            self.fences.truncate(self.fences.partition_point(|(fence, _)| *fence < number));
            replies.put(number, Answered::Value(Value::error(NOT_EXECUTED)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the replies of calls with these errors, of which `last_write` has taken effect.
    fn replies(errors: &[&str], last_write: Option<u64>) -> Replies {
        let mut replies = Replies { last_write, ..Replies::default() };
        for (number, text) in (0..).zip(errors) {
            let reply = if text.is_empty() { Value::OK } else { Value::error(*text) };
            replies.places.push_back(None);
            replies.note_error(number, &reply);
            replies.put(number, Answered::Value(reply));
        }
        replies
    }

    /// Returns the first word of each reply, if the commands have so many calls.
    fn words(mut replies: Replies, commands: &[usize]) -> String {
        let mut words = Vec::new();
        for &count in commands {
            assert!(replies.settle(count, false));
            replies.first += u64_of(count);
            words.extend(
                replies.places.drain(..count).flatten().map(|it| it.error_word().unwrap_or("OK").to_owned()),
            );
        }
        words.join(" ")
    }

    #[test]
    fn refusal_invites_no_retry_of_a_write_that_took_effect() {
        let errors = ["", "CLUSTERDOWN x", "INDETERMINATE x", "", "TRYAGAIN x"];
        assert_eq!(words(replies(&errors, Some(3)), &[1; 5]), "OK PARTIAL INDETERMINATE OK TRYAGAIN");
        assert_eq!(words(replies(&errors[..2], Some(0)), &[1, 1]), "OK CLUSTERDOWN");
        assert_eq!(words(replies(&errors[..2], Some(0)), &[2]), "OK PARTIAL", "two parts of one command");
        assert_eq!(words(replies(&["TRYAGAIN x", ""], None), &[1, 1]), "TRYAGAIN OK", "a read has no effect");
    }

    #[test]
    fn only_a_failure_waits_for_the_calls_in_flight() {
        assert!(!replies(&["CLUSTERDOWN x"], None).settle(1, true));
        assert!(replies(&["", "CLUSTERDOWN x"], None).settle(1, true));
        for error in ["MOVED 1 x", "WRONGTYPE x", "OOM x", "ERR a key may have at most 1 bytes"] {
            assert_eq!(replies(&[error], None).failed, None, "{error}");
        }
    }
}
