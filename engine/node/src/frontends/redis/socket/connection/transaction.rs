//! A connection while it runs the [rest](Rest) of a transaction. It starts no other command meanwhile.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use net::resp::Value;

use super::{Answered, Connection, Phase, Work};
use crate::frontends::redis::socket::answers::{NOT_EXECUTED, stops_pipeline};
use crate::frontends::redis::transaction::Rest;

/// A transaction that runs alone.
pub(super) struct Finishing {
    rest: Rest,
    /// The reply of `EXEC`, once the shard has answered. It lacks those of the rest.
    reply: Option<Answered>,
    task: Option<Pin<Box<dyn Future<Output = Value>>>>,
    has_failed: bool,
}

impl Finishing {
    pub fn new(rest: Rest) -> Box<Finishing> {
        Box::new(Finishing { rest, reply: None, task: None, has_failed: false })
    }
}

impl Connection {
    /// Gives a transaction that runs alone its reply when it has ended.
    pub(super) fn poll_transaction(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(mut finishing) = self.finishing.take() else { return Poll::Ready(()) };
        if self.finish(cx, &mut finishing).is_pending() {
            self.built_bytes.update(|bytes| bytes.max(finishing.reply.as_ref().map_or(0, Answered::bytes)));
            self.finishing = Some(finishing);
            return Poll::Pending;
        }
        let entry = self.under_way.front_mut().expect("it runs alone");
        (entry.work, entry.version) = (Work::Answered(finishing.reply), self.session.version());
        let (bytes, is_silent) = (entry.work.bytes(), entry.silent);
        entry.bytes += bytes;
        self.held_bytes += bytes;
        if self.session.is_ending {
            self.phase = self.phase.max(Phase::Closing);
        }
        if finishing.has_failed {
            self.on_failure(cx, is_silent);
        }
        Poll::Ready(())
    }

    fn finish(&mut self, cx: &mut Context<'_>, finishing: &mut Finishing) -> Poll<()> {
        let Finishing { rest, reply, task, has_failed } = finishing;
        if reply.is_none() {
            let entry = self.under_way.front_mut().expect("it runs alone");
            let answered = self.lane.pipeline.take();
            if entry.has_call && answered.is_none() {
                return Poll::Pending;
            }
            *reply = Some(ready!(entry.work.poll(cx, answered, &mut self.session)));
            entry.has_call = false;
        }
        // Any other reply says that the transaction was not executed, or that nobody knows.
        let Some(Answered::Each(replies)) = reply else { return Poll::Ready(()) };
        loop {
            let value = match task {
                Some(running) => ready!(running.as_mut().poll(cx)),
                None if *has_failed => Value::error(NOT_EXECUTED),
                None => match rest.begin(&mut self.session, &*self.server) {
                    Some(Ok(value)) => value,
                    Some(Err(next)) => {
                        *task = Some(self.task(next));
                        continue;
                    }
                    None => return Poll::Ready(()),
                },
            };
            *has_failed |= task.take().is_some() && stops_pipeline(&value);
            let Some((position, value)) = rest.end(value) else { return Poll::Ready(()) };
            replies[position] = Answered::Value(value);
        }
    }
}
