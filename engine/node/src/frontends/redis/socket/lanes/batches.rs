//! Sends the calls of a lane that share its next request.

use net::protocol::{Answer, Op};

use super::{Answered, Lane, RedisServer, Replies, Sent, mode_for, unexpected};
use crate::driver::BatchTime;
use crate::driver::gateway::Mode;
use crate::frontends::redis::Call;
use crate::frontends::redis::batch::{Form, Plan, Planner};
use crate::machine::directive::Space;
use crate::machine::early::MixedBatch;
use crate::machine::polls::Polls;

impl Lane {
    /// Returns the first calls, as far as they may share a request.
    fn joinable(&self) -> impl Iterator<Item = &Call> + Clone {
        let (_, first) = &self.queue[0];
        // A program uses one one-shard database.
        let is_one_shard =
            matches!(&first.op, Op::Execute { program, .. } if Space::of(program) == Space::OneShard);
        let joins = move |(number, call): &&(u64, Call)| {
            *number < self.held_from
                && call.shard == first.shard
                && (!is_one_shard || call.slot == first.slot)
        };
        self.queue.iter().take_while(joins).map(|(_, call)| call)
    }

    /// Sends a request for as many of the first calls as may share one. Each read is expected to return `reply_bytes`.
    pub(super) fn send_batch(
        &mut self,
        server: &RedisServer,
        time: &BatchTime,
        mode: Mode,
        reads_max: usize,
        reply_bytes: usize,
        polls: &Polls,
    ) {
        if self.alone > 0 || self.queue.len() == 1 {
            return self.send(server, time, mode, (1, Form::Whole), reply_bytes, polls);
        }
        let planner = Planner { longest: server.longest, reads_max, reply_bytes };
        match planner.plan(self.joinable()) {
            Plan::Request(count, form) => self.send(server, time, mode, (count, form), reply_bytes, polls),
            Plan::Mixed(combined, mixed, op) => {
                let mode =
                    self.queue.range(..combined).fold(mode, |mode, (_, call)| mode_for(&call.op, mode));
                let (count, form) = (mixed.count(), Form::EarlyReads(mode));
                let reads = self.queue.range(..count).filter(|(_, call)| !call.touches.write).count();
                let (call, expected_bytes) = (self.call(server, time, mode, op), reads * reply_bytes);
                self.sent = Some(Sent { call, count, form, expected_bytes, is_poll: false });
                self.mixed = Some(mixed);
            }
        }
    }

    /// Ends the calls of a mixed batch that were executed. The others begin the next request.
    pub(super) fn answer_mixed(&mut self, replies: &mut Replies, mixed: &MixedBatch, answer: &Answer) {
        match mixed.replies(answer) {
            Some(each) => each.into_iter().for_each(|it| self.answer(replies, |_| Answered::Written(it))),
            None => (0..mixed.count()).for_each(|_| self.answer(replies, |_| Answered::Value(unexpected()))),
        }
    }
}
