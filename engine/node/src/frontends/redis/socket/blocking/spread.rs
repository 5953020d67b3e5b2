//! Carries out the orders of a blocking pop across slots, which has several reads in flight.

use std::future::poll_fn;
use std::task::{Context, Poll};

use futures_lite::FutureExt;
use futures_lite::future::BoxedLocal;
use net::resp::Value;

use super::{Blocked, CallResult, READ, WRITE, is_split, is_wake_up, paced};
use crate::blocking::{Order, Spread, Waiter};

impl Blocked {
    /// Like [`Blocked::run`]. Returns the part that has ended the command.
    pub(crate) async fn run_spread(mut self, mut spread: Spread) -> (Waiter, Option<Value>) {
        let mut stay = self.begin(spread.block());
        let mut reads = Vec::new();
        let reply = 'command: loop {
            reads.resize_with(spread.parts(), || None);
            self.check(spread.block(), &stay).into_iter().for_each(|why| spread.interrupt(why));
            let mut results = Vec::new();
            for order in spread.next(stay.hold_ms) {
                match order {
                    Order::Read(part, program) => {
                        let call = self.send(spread.block(), program, READ);
                        reads[part] = Some(paced(call, spread.pause(part)).boxed_local());
                    }
                    Order::Cancel(part, cancellation) => {
                        reads[part] = None;
                        self.cancel(spread.block(), cancellation);
                    }
                    Order::Write(part, program) => {
                        let call = self.send(spread.block(), program, WRITE);
                        results.push((part, paced(call, spread.pause(part)).await));
                        self.check(spread.block(), &stay).into_iter().for_each(|why| spread.interrupt(why));
                    }
                    Order::End(reply) => break 'command reply,
                }
            }
            if results.is_empty() {
                let ended = poll_fn(|cx| poll_reads(&mut reads, cx));
                match self.read(ended, spread.block(), &mut stay, spread.has_blocked()).await {
                    Ok(ended) => results = ended,
                    Err(why) => spread.interrupt(why),
                }
            }
            if results.iter().any(|(_, result)| is_wake_up(result)) {
                self.wait_for_turn(&stay).await;
            }
            for (part, result) in results {
                let is_split = is_split(&result);
                match self.replies_of(result, spread.block().slot) {
                    Ok(replies) => spread.on_replies(part, replies),
                    Err((error, _)) if is_split => {
                        spread.on_split(part, error, &|slot| self.server.gateway.shard_of_slot(slot));
                    }
                    Err((error, may_pass)) => spread.on_failure(part, error, may_pass),
                }
            }
        };
        let waiter = spread.into_last();
        self.end(&waiter, &stay);
        (waiter, reply)
    }
}

/// Takes the results of the reads that have ended, each with its part.
fn poll_reads(
    reads: &mut [Option<BoxedLocal<CallResult>>],
    cx: &mut Context<'_>,
) -> Poll<Vec<(usize, CallResult)>> {
    let mut results = Vec::new();
    for (part, read) in reads.iter_mut().enumerate() {
        if let Some(Poll::Ready(result)) = read.as_mut().map(|read| read.poll(cx)) {
            *read = None;
            results.push((part, result));
        }
    }
    if results.is_empty() { Poll::Pending } else { Poll::Ready(results) }
}
