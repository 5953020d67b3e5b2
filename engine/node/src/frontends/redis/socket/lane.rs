//! Sends the requests of a connection's [`Pipeline`] through the gateway.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::RedisServer;
use super::answers::failed;
use crate::core::ReadStart;
use crate::driver::BatchTime;
use crate::driver::gateway::{self, GatewayError, Receipts, needs_patience};
use crate::pipeline::{Answered, BATCH_REPLY_BYTES_MAX, Call, Failure, Outlook, Pipeline, Request, answered};

/// The calls of a connection, and their replies. In each wake-up, call `receive`, `push` and `send`, and take the replies.
pub(super) struct Lane {
    server: Rc<RedisServer>,
    pub pipeline: Pipeline,
    sent: Option<gateway::Call>,
    /// The epoch of the map that gave the calls their shards.
    epoch: u64,
    /// Set while the connection tracks keys.
    pub receipts: Option<Receipts>,
}

impl Lane {
    pub fn new(server: Rc<RedisServer>) -> Lane {
        Lane { server, pipeline: Pipeline::default(), sent: None, epoch: 0, receipts: None }
    }

    /// Takes a `GET` while no other call is in progress. Returns its reply if the value is in this core's memory;
    /// otherwise the call is queued.
    pub fn read_or_push(
        &mut self,
        cx: &mut Context<'_>,
        time: &BatchTime,
        mut call: Call,
    ) -> Option<Answered> {
        assert!(self.pipeline.is_idle(), "a read must not overtake another call");
        let gateway = &self.server.gateway;
        match gateway.start_read(time, call.namespace, call.shard, &call.op) {
            ReadStart::Answered(answer) => {
                let reply = answered(call.shape, answer);
                self.pipeline.note_read(reply.bytes());
                return Some(reply);
            }
            ReadStart::NeedsTurn => self.push(call),
            ReadStart::Pending => {
                let mode = RedisServer::mode(call.redirects);
                self.sent = Some(gateway.pending_read(mode, call.namespace, call.shard, call.take_op()));
                self.pipeline.push_sent(call);
                // The answer must wake this task.
                self.receive(cx);
            }
        }
        None
    }

    #[inline]
    pub fn push(&mut self, mut call: Call) {
        // The map may have changed while the command waited.
        call.shard = self.server.gateway.shard_of_slot(call.slot);
        self.pipeline.push(call);
    }

    /// Takes over the answer that has arrived, so that it counts as memory of the connection.
    pub fn receive(&mut self, cx: &mut Context<'_>) {
        while let Some(Poll::Ready(result)) = self.sent.as_mut().map(|call| Pin::new(call).poll(cx)) {
            self.sent = None;
            let next = match result {
                Ok(answer) => self.pipeline.on_answer(answer),
                Err(error) => {
                    let failure = match &error {
                        error if error.follows_a_wait() => Failure::Waited,
                        GatewayError::Refused(refusal) => Failure::Refused(refusal),
                        _ => Failure::Other,
                    };
                    self.pipeline.on_failure(failure, |slot| failed(&error, slot, &self.server))
                }
            };
            self.sent = next.map(|request| self.call(&BatchTime::default(), request));
        }
    }

    /// Sends requests until one has to wait, or the replies fill `room` bytes.
    pub fn send(&mut self, cx: &mut Context<'_>, room: usize) {
        // No call is pushed meanwhile, so all reads can check their lease against the same time.
        let time = BatchTime::default();
        while self.pipeline.lacks_room() {
            let gateway = &self.server.gateway;
            if std::mem::replace(&mut self.epoch, gateway.epoch()) != self.epoch {
                self.pipeline.reroute(|slot| gateway.shard_of_slot(slot));
            }
            let serves = |shard, consistency| gateway.reads(shard, consistency);
            let outlook = Outlook {
                longest: self.server.longest,
                room,
                serves: &serves,
                has_leader: &|shard| gateway.has_leader(shard),
            };
            let Some(request) = self.pipeline.next(&outlook) else { return };
            self.sent = Some(self.call(&time, request));
            self.receive(cx);
            if self.sent.is_none() {
                self.pipeline.note_hit();
            }
        }
    }

    /// Executes the remaining writes of a client that is gone, and discards the replies.
    pub fn finish(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.receive(cx);
        self.send(cx, BATCH_REPLY_BYTES_MAX);
        if !self.pipeline.has_writes() {
            return Poll::Ready(());
        }
        if std::iter::from_fn(|| self.pipeline.take()).count() > 0 {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn call(&self, time: &BatchTime, Request { shard, namespace, op, redirects }: Request) -> gateway::Call {
        let (gateway, mode) = (&self.server.gateway, RedisServer::mode(redirects));
        match &self.receipts {
            Some(receipts) => gateway.call_for_receipt(receipts, mode, namespace, shard, op),
            None if needs_patience(&op) => gateway.call_patiently(mode, namespace, shard, op),
            None => gateway.call_in_batch(time, mode, namespace, shard, op),
        }
    }
}
