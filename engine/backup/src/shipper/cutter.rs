//! Takes cuts in two rounds. `core::replica::backup` explains why they are instants.

use engine_base::width::usize_of;
use engine_machine::cluster::backup::wire::{Ask, HOLD_MS_MAX, Told};
use net::map::SlotRange;
use raft::mutation::Mutation;

use super::{Call, CallId, Effect, Route};
use crate::header::Cut;

/// Limit on a hold, unless the last attempt has failed.
const HOLD_MS: u64 = 200;
/// A longer attempt is given up, so the time of a cut is at most this much after its instant.
pub const CUT_MS_MAX: u64 = 1500;
/// The pause between two attempts is this multiple of the hold, within these limits.
const PAUSE_FACTOR: u64 = 25;
const PAUSE_MS: (u64, u64) = (1000, 3000);

#[derive(Debug, Default)]
pub(super) struct Cutter {
    /// The latest time that a node has reported, or that a cut has.
    pub wall_ms: u64,
    /// The end of the last attempt, if that has failed.
    pub failed_at: Option<u64>,
    due_at: u64,
    attempts: u64,
    attempt: Option<Attempt>,
}

#[derive(Debug)]
struct Attempt {
    begun_at: u64,
    /// The time of the last answer to a hold.
    held_at: u64,
    /// From shard 1 on: the answers of the two rounds.
    indexes: Vec<Option<u64>>,
    slots: Vec<Option<SlotRange>>,
}

impl Cutter {
    pub fn after(wall_ms: u64) -> Cutter {
        Cutter { wall_ms, ..Cutter::default() }
    }

    /// Gives up an attempt that takes too long. Returns true if the next one is due.
    pub fn is_due(&mut self, now: u64) -> bool {
        if self.attempt.as_ref().is_some_and(|attempt| now > attempt.begun_at + CUT_MS_MAX) {
            self.fail(now);
        }
        self.attempt.is_none() && now >= self.due_at
    }

    pub fn begin(&mut self, shards: u32, now: u64, effects: &mut Vec<Effect>) {
        self.attempts += 1;
        let (indexes, slots) = (vec![None; usize_of(shards)], vec![None; usize_of(shards)]);
        self.attempt = Some(Attempt { begun_at: now, held_at: now, indexes, slots });
        let ms = if self.failed_at.is_some() { HOLD_MS_MAX } else { HOLD_MS };
        effects.extend((1..=shards).map(|shard| call(self.attempts, shard, Ask::Hold { ms })));
    }

    /// Handles an answer, or a failure. Returns the cut that it completes.
    pub fn on_reply(
        &mut self,
        (number, shard): (u64, u32),
        told: Option<Told>,
        now: u64,
        effects: &mut Vec<Effect>,
    ) -> Option<Cut> {
        self.is_due(now);
        let attempt = self.attempt.as_mut().filter(|_| number == self.attempts)?;
        match told {
            Some(Told::Held { index, wall_ms }) => {
                (attempt.indexes[usize_of(shard - 1)], attempt.held_at) = (Some(index), now);
                self.wall_ms = self.wall_ms.max(wall_ms);
                if Mutation::CutRoundsOverlap.is_active() {
                    effects.push(call(number, shard, Ask::Confirm { index }));
                } else if attempt.indexes.iter().all(Option::is_some) {
                    let held = (1..).zip(attempt.indexes.iter().flatten());
                    effects.extend(
                        held.map(|(shard, index)| call(number, shard, Ask::Confirm { index: *index })),
                    );
                }
                None
            }
            Some(Told::Confirmed { slots, wall_ms }) => {
                attempt.slots[usize_of(shard - 1)] = Some(slots);
                self.wall_ms = self.wall_ms.max(wall_ms);
                let shards =
                    attempt.indexes.iter().zip(&attempt.slots).map(|(index, slots)| index.zip(*slots));
                // The addition keeps the times of cuts distinct, even if the clocks go back.
                let cut = Cut { wall_ms: self.wall_ms + 1, shards: shards.collect::<Option<_>>()? };
                // A hold lasts from the first round to the second.
                let hold_ms = 2 * (attempt.held_at - attempt.begun_at);
                (self.attempt, self.failed_at, self.wall_ms) = (None, None, cut.wall_ms);
                self.due_at = now + (PAUSE_FACTOR * hold_ms).clamp(PAUSE_MS.0, PAUSE_MS.1);
                Some(cut).filter(|cut| cut.covers_all_slots() || Mutation::CutOmitsChild.is_active())
            }
            _ => {
                self.fail(now);
                None
            }
        }
    }

    /// The holds end by themselves.
    fn fail(&mut self, now: u64) {
        let pause_ms = if self.failed_at.is_some() { PAUSE_MS.1 } else { PAUSE_MS.0 };
        (self.attempt, self.failed_at, self.due_at) = (None, Some(now), now + pause_ms);
    }
}

fn call(attempt: u64, shard: u32, ask: Ask) -> Effect {
    Effect::Call(Call { id: CallId::Cut { attempt, shard }, route: Route::Shard(shard), op: ask.op(shard) })
}
