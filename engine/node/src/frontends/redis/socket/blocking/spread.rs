//! Carries out the orders of a blocking pop across slots, which has several reads in flight.

use std::future::poll_fn;
use std::task::{Context, Poll};

use futures_lite::FutureExt;
use futures_lite::future::BoxedLocal;
use net::resp::Value;

use super::{Blocked, CallResult, READ, WRITE, is_wake_up, pause_after};
use crate::blocking::{Order, Spread, Waiter};
use crate::driver::gateway::Call;

impl Blocked {
    /// Like [`Blocked::run`]. Returns the part that has ended the command.
    pub async fn run_spread(mut self, mut spread: Spread) -> (Waiter, Option<Value>) {
        let mut stay = self.begin(spread.block());
        let slots = Vec::from_iter(spread.slots());
        let mut reads = Vec::from_iter(slots.iter().map(|_| None));
        let reply = 'command: loop {
            self.check(spread.block(), &stay).into_iter().for_each(|why| spread.interrupt(why));
            let mut results = Vec::new();
            for order in spread.next(stay.hold_ms) {
                match order {
                    Order::Read(part, program) => {
                        reads[part] = Some(paced(self.send(spread.block(), program, READ)).boxed_local());
                    }
                    Order::Cancel(part, cancellation) => {
                        reads[part] = None;
                        self.cancel(spread.block(), cancellation);
                    }
                    Order::Write(part, program) => {
                        results.push((part, paced(self.send(spread.block(), program, WRITE)).await));
                        self.check(spread.block(), &stay).into_iter().for_each(|why| spread.interrupt(why));
                    }
                    Order::End(reply) => break 'command reply,
                }
            }
            if results.is_empty() {
                let ended = poll_fn(|cx| poll_reads(&mut reads, cx));
                match self.read(ended, &mut stay, spread.has_blocked()).await {
                    Ok(ended) => results = ended,
                    Err(why) => spread.interrupt(why),
                }
            }
            if results.iter().any(|(_, result)| is_wake_up(result)) {
                self.wait_for_turn(&stay).await;
            }
            for (part, result) in results {
                match self.replies_of(result, slots[part]) {
                    Ok(replies) => spread.on_replies(part, replies),
                    Err((error, may_pass)) => spread.on_failure(part, error, may_pass),
                }
            }
        };
        let waiter = spread.into_last();
        self.end(&waiter, &stay);
        (waiter, reply)
    }
}

/// Returns the result of a call. The pause after a failure delays only its own part.
async fn paced(call: Call) -> CallResult {
    let result = call.await;
    pause_after(&result).await;
    result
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
