//! Keeps the reads of a lane out of the log, from feature level 7 on.
//!
//! Calls with a read between writes become a [`MixedBatch`]. Other reads and writes take separate requests, which are as many as
//! a mixed batch needs, and cost less: a single put may then share its entry with those of other connections.

use net::protocol::{Answer, Op};

use super::{Answered, Form, Lane, RedisServer, Replies, Sent, mode_for, unexpected};
use crate::cluster::level;
use crate::driver::BatchTime;
use crate::driver::gateway::Mode;
use crate::frontends::redis::batch;
use crate::machine::early::MixedBatch;
use crate::machine::polls::Polls;

impl Lane {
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
        if let Some(batch) = self.count_steps(server, reply_bytes) {
            return self.send(server, time, mode, batch, reply_bytes, polls);
        }
        let mut may_mix =
            self.alone > 0 || self.queue.len() == 1 || server.gateway.level() < level::REDIS_LIMITS;
        let most = if may_mix { 0 } else { batch::count_mixed(self.joinable(), server.longest, reads_max) };
        if most > 0 {
            let mut op = batch::combine(self.queue.range(..most).map(|(_, call)| call));
            batch::mark(&mut op);
            let mode = mode_for(&op, mode);
            let Op::Execute { program, .. } = op else { unreachable!("a marked batch is a program") };
            if let Some((mixed, op)) = MixedBatch::plan(program) {
                let (count, form, waiting) = (mixed.count(), Form::EarlyReads(mode), self.queue.len());
                let reads = self.queue.range(..count).filter(|(_, call)| !call.touches.write).count();
                let call = self.call(server, time, mode, op);
                self.sent = Some(Sent {
                    call,
                    count,
                    form,
                    waiting,
                    expected_bytes: reads * reply_bytes,
                    is_poll: false,
                });
                self.mixed = Some(Box::new(mixed));
                return;
            }
            // No read between these writes can be early. Logging them costs less than a commit for each.
            may_mix = self.queue[0].1.touches.write;
        }
        self.send(server, time, mode, self.count(server, reads_max, may_mix), reply_bytes, polls);
    }

    /// Ends the calls of a mixed batch that were executed. The others begin the next request.
    pub(super) fn answer_mixed(&mut self, replies: &mut Replies, mixed: &MixedBatch, answer: &Answer) {
        match mixed.replies(answer) {
            Some(each) => each.into_iter().for_each(|it| self.answer(replies, |_| Answered::Written(it))),
            None => (0..mixed.count()).for_each(|_| self.answer(replies, |_| Answered::Value(unexpected()))),
        }
    }
}
