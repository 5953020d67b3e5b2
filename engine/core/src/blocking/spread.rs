//! The decisions of a blocking pop whose keys have several slots.
//!
//! Adjacent keys of one slot form a **part**, which is a [`Waiter`] of its own. Parts follow slots instead of shards, so
//! a split does not change them. All parts look at once, and then wait at once.
//!
//! Invariants:
//! - Only one part writes at a time, and a pop that finds an element ends the command. So it takes from one key.
//! - A part pops only if each earlier part has found nothing since the command began, or was last woken. A push to an earlier
//!   key after that look is missed; to exclude it, every pop would be a transaction across shards.
//! - A woken command cancels its other waits, so that their leaders wake other clients. It waits again with the same versions
//!   and the same place. If it was woken for an element that it does not take, that leader offers the element to its next
//!   waiter (`core/replica/waiters.rs`).

use std::collections::BTreeSet;

use bytes::Bytes;
use net::protocol::Program;
use net::resp::Value;
use net::slot::slot_of;

use super::{Block, Habit, Interruption, Next, Waiter};

/// What the owner of a [`Spread`] must do. The numbers are those of parts; each has at most one request in flight.
#[derive(Clone, Debug, PartialEq)]
pub enum Order {
    /// Start this program as a linearizable read.
    Read(usize, Program),
    /// Discard the read in flight. If there is a program, send it as a read, and ignore its result.
    Cancel(usize, Option<Program>),
    /// Send this program as a write, and wait for its result in any case.
    Write(usize, Program),
    /// Send this reply, which has the shape of RESP3; without one, close the connection.
    End(Option<Value>),
}

/// One blocking pop across slots. Carry out the orders of [`Spread::next`], report results with [`Spread::on_replies`] or
/// [`Spread::on_failure`] as they arrive, and ask again. [`Spread::interrupt`] may be called at any time.
#[derive(Debug)]
pub struct Spread {
    block: Block,
    /// In the order of the arguments.
    parts: Vec<Part>,
    has_blocked: bool,
    /// True if time has passed since the parts looked, so that they must look again before a later part pops.
    is_stale: bool,
    /// The part that has the last write, or the reply.
    acting: usize,
    is_writing: bool,
    interruption: Option<Interruption>,
}

#[derive(Debug)]
struct Part {
    waiter: Waiter,
    is_reading: bool,
}

impl Spread {
    /// Begins a command that arrived at `since_us`, by the wall clock.
    pub fn new(block: Block, since_us: u64) -> Spread {
        // With two waits for one key, the command would take the wake-up of another client.
        let mut seen = BTreeSet::new();
        let keys =
            Vec::from_iter(block.args[block.keys.clone()].iter().filter(|key| seen.insert(*key)).cloned());
        let part = |own: &[Bytes]| {
            let (args, keys) = (block.args_with(own), block.keys.start..block.keys.start + own.len());
            let block = Block { args, keys, slot: slot_of(&own[0]), is_spread: false, ..block };
            Part { waiter: Waiter::new(block, Habit::default(), since_us), is_reading: false }
        };
        let parts = keys.chunk_by(|one, other| slot_of(one) == slot_of(other)).map(part).collect();
        Spread {
            block,
            parts,
            has_blocked: false,
            is_stale: false,
            acting: 0,
            is_writing: false,
            interruption: None,
        }
    }

    pub fn block(&self) -> &Block {
        &self.block
    }

    /// Returns the slots of the parts.
    pub fn slots(&self) -> impl Iterator<Item = u16> {
        self.parts.iter().map(|part| part.waiter.block().slot)
    }

    /// True once all parts have found nothing to take.
    pub fn has_blocked(&self) -> bool {
        self.has_blocked
    }

    /// Returns the part that has ended the command.
    pub fn into_last(mut self) -> Waiter {
        self.parts.swap_remove(self.acting).waiter
    }

    /// Returns the next orders, of which only the last may be a write or the end. If there are none, a request is in flight.
    /// A leader holds a wait for at most `hold_ms`.
    pub fn next(&mut self, hold_ms: u64) -> Vec<Order> {
        let mut orders = Vec::new();
        if self.is_writing {
            return orders;
        }
        let ready = self.parts.iter().position(|part| part.waiter.is_ready());
        if let Some(ready) = ready
            && std::mem::take(&mut self.is_stale)
        {
            self.cancel_reads(&mut orders);
            self.parts[..ready].iter_mut().for_each(|part| part.waiter.look_again());
        }
        let first = self.parts.iter().position(|part| !part.waiter.is_empty());
        self.has_blocked |= first.is_none();
        // However short the timeout is, the command gets what is already there.
        let interruption = self.interruption.filter(|why| *why > Interruption::Timeout || self.has_blocked);
        if interruption.is_some() || (ready.is_some() && ready == first) {
            self.cancel_reads(&mut orders);
            orders.push(self.act(first.unwrap_or(0), interruption));
            return orders;
        }
        let waits = self.has_blocked && ready.is_none();
        self.is_stale = waits;
        for (at, Part { waiter, is_reading }) in self.parts.iter_mut().enumerate() {
            if !*is_reading && !waiter.is_ready() && (waits || !waiter.is_empty()) {
                let Next::Read(program) = waiter.next(hold_ms) else { unreachable!("it looks or waits") };
                *is_reading = true;
                orders.push(Order::Read(at, program));
            }
        }
        orders
    }

    pub fn interrupt(&mut self, why: Interruption) {
        self.interruption = self.interruption.max(Some(why));
        // The part must push back what its pop in flight takes.
        if self.is_writing && why == Interruption::Gone {
            self.parts[self.acting].waiter.interrupt(why);
        }
    }

    /// Handles the replies to a part's program; `None` if a watched key has changed.
    pub fn on_replies(&mut self, part: usize, replies: Option<Bytes>) {
        self.end_request(part).on_replies(replies);
    }

    /// Handles a part's program that has no result, as [`Waiter::on_failure`] does.
    pub fn on_failure(&mut self, part: usize, error: Value, may_pass: bool) {
        // While a shard is down, the keys before it are still served. After a write, no other part may get ahead of its outcome.
        self.is_stale |= self.has_blocked && !self.is_writing;
        self.end_request(part).on_failure(error, may_pass);
    }

    fn end_request(&mut self, part: usize) -> &mut Waiter {
        let Part { waiter, is_reading } = &mut self.parts[part];
        let was_in_flight =
            std::mem::take(is_reading) || (std::mem::take(&mut self.is_writing) && part == self.acting);
        assert!(was_in_flight, "part {part} has no request");
        waiter
    }

    /// Lets a part that is ready or interrupted write, or end the command.
    fn act(&mut self, part: usize, interruption: Option<Interruption>) -> Order {
        self.acting = part;
        let waiter = &mut self.parts[part].waiter;
        interruption.into_iter().for_each(|why| waiter.interrupt(why));
        match waiter.next(0) {
            Next::Write(program) => {
                self.is_writing = true;
                Order::Write(part, program)
            }
            Next::Reply(reply) => Order::End(Some(reply)),
            Next::Leave => Order::End(None),
            Next::Read(_) => unreachable!("it is ready or interrupted"),
        }
    }

    fn cancel_reads(&mut self, orders: &mut Vec<Order>) {
        for (at, part) in self.parts.iter_mut().enumerate() {
            if std::mem::take(&mut part.is_reading) {
                orders.push(Order::Cancel(at, part.waiter.cancellation()));
            }
        }
    }
}

#[cfg(test)]
mod tests;
