//! The decisions of a blocking pop whose keys have several slots.
//!
//! The keys of one shard form a **part**, which is a [`Waiter`] of its own. A split divides a part. All parts look at once, and
//! then wait at once.
//!
//! Invariants:
//! - Only one part writes at a time, and a pop that finds an element ends the command. So it takes from one key.
//! - A part pops only if each earlier key was found empty since the command began, or was last woken. A push to an earlier
//!   key after that look is missed; to exclude it, every pop would be a transaction across shards.
//! - A woken command cancels its other waits, so that their leaders wake other clients. It waits again with the same versions
//!   and the same place. If it was woken for an element that it does not take, that leader offers the element to its next
//!   waiter (`core/replica/waiters.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use net::protocol::Program;
use net::resp::Value;
use net::slot::slot_of;

use super::{Block, Interruption, Next, Waiter};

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
    since_us: u64,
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
    /// The positions of its keys among those of the command, in ascending order.
    ranks: Vec<usize>,
    is_reading: bool,
}

impl Part {
    /// Returns the position of the first key from which the part may pop.
    fn rank(&self) -> usize {
        self.ranks[self.waiter.picked().unwrap_or(0)]
    }
}

impl Spread {
    /// Begins a command that arrived at `since_us`, by the wall clock.
    pub fn new(block: Block, since_us: u64, shard_of: &dyn Fn(u16) -> u32) -> Spread {
        // With two waits for one key, the command would take the wake-up of another client.
        let mut seen = BTreeSet::new();
        let ranks = Vec::from_iter((0..block.keys.len()).filter(|at| seen.insert(&block.keys()[*at])));
        let mut spread = Spread {
            block,
            since_us,
            parts: Vec::new(),
            has_blocked: false,
            is_stale: false,
            acting: 0,
            is_writing: false,
            interruption: None,
        };
        spread.parts = spread.parts_of(&ranks, shard_of);
        spread
    }

    /// Returns a part for each shard of the keys at these positions, in the order of their first keys.
    fn parts_of(&self, ranks: &[usize], shard_of: &dyn Fn(u16) -> u32) -> Vec<Part> {
        let (block, mut shards) = (&self.block, BTreeMap::<u32, Vec<usize>>::new());
        for &rank in ranks {
            shards.entry(shard_of(slot_of(&block.keys()[rank]))).or_default().push(rank);
        }
        let part = |ranks: Vec<usize>| {
            let own = Vec::from_iter(ranks.iter().map(|rank| block.keys()[*rank].clone()));
            let (slot, are_adjacent) = (slot_of(&own[0]), ranks.is_sorted_by(|one, next| one + 1 == *next));
            let picks_key = !are_adjacent || own.iter().any(|key| slot_of(key) != slot);
            let (args, keys) = (block.args_with(&own), block.keys.start..block.keys.start + own.len());
            let block = Block { args, keys, slot, is_spread: false, ..*block };
            let waiter = Waiter::of_part(block, self.since_us, picks_key, self.has_blocked);
            Part { waiter, ranks, is_reading: false }
        };
        let mut parts = Vec::from_iter(shards.into_values().map(part));
        parts.sort_unstable_by_key(Part::rank);
        parts
    }

    pub fn block(&self) -> &Block {
        &self.block
    }

    /// Returns the number of parts. It rises with [`Spread::on_split`].
    pub fn parts(&self) -> usize {
        self.parts.len()
    }

    /// Returns the pause that must follow if the request of a part fails.
    pub fn pause(&self, part: usize) -> Duration {
        self.parts[part].waiter.pause()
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
        let ready = self.first(Waiter::is_ready);
        if let Some(ready) = ready
            && std::mem::take(&mut self.is_stale)
        {
            self.cancel_reads(&mut orders);
            self.look_again_before(ready, |waiter| !waiter.is_ready());
        }
        let first = self.first(|waiter| !waiter.is_empty());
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
        for (at, Part { waiter, is_reading, .. }) in self.parts.iter_mut().enumerate() {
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
        if self.has_blocked && !self.is_writing {
            self.is_stale = true;
            self.look_again_before(part, |waiter| waiter.picked().is_some());
        }
        self.end_request(part).on_failure(error, may_pass);
    }

    /// Handles a part's program that was refused with this `error`, because its keys are in several shards.
    pub fn on_split(&mut self, part: usize, error: Value, shard_of: &dyn Fn(u16) -> u32) {
        let mut parts = self.parts_of(&self.parts[part].ranks, shard_of);
        if parts.len() == 1 || self.is_writing {
            return self.on_failure(part, error, true);
        }
        self.end_request(part);
        self.parts[part] = parts.remove(0);
        self.parts.extend(parts);
    }

    /// Returns the part with the earliest key, among those whose waiter `counts`.
    fn first(&self, counts: impl Fn(&Waiter) -> bool) -> Option<usize> {
        (0..self.parts.len())
            .filter(|at| counts(&self.parts[*at].waiter))
            .min_by_key(|at| self.parts[*at].rank())
    }

    /// Lets the parts with keys before that of `part` look again, if their waiter `counts`.
    fn look_again_before(&mut self, part: usize, counts: impl Fn(&Waiter) -> bool) {
        let rank = self.parts[part].rank();
        let earlier = self.parts.iter_mut().filter(|it| it.ranks[0] < rank && counts(&it.waiter));
        earlier.for_each(|it| it.waiter.look_again());
    }

    fn end_request(&mut self, part: usize) -> &mut Waiter {
        let Part { waiter, is_reading, .. } = &mut self.parts[part];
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
