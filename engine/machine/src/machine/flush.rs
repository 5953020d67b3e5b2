//! `RINGKV.FLUSH`: a program that removes all keys that a shard has of one database, as a range.
//!
//! Rows and due records are not ordered by database. They are removed too if the shard has no other key. Otherwise the
//! leader's walk finds the bodies (`garbage`), and sweeps remove the due records (`expiry`).
//!
//! Invariants:
//! - A flush is alone in its run of entries: it reads the engine, and nothing may be looked up after a range.
//! - It leaves the keys that a split has given away to the trim entry, because earlier reads may still need them.

use std::ops::ControlFlow;

use bumpalo::Bump;
use net::map::SlotRange;
use raft::mutation::Mutation;

use super::changes::Effect;
use super::command::{HEADS_RANGE, OWNER_TAG, Program, namespace_range, slot_range_end, slot_range_start};
use super::directive::Space;
use super::names::FLUSH;
use super::overlay::Overlay;
use super::program::Directives;
use super::replay::{Hold, NOT_HELD, Replay};
use super::{Machine, MachineEntry, Outcome, removals};
use crate::store::{ROW_TAG, StorageEngine, StoreError};

/// A database, and where its flush was sent.
#[derive(Clone, Debug)]
pub(super) struct Flush {
    space: Space,
    namespace: u8,
    slot: u16,
    /// The shard's slots as its leader knew them.
    slots: SlotRange,
    /// The follower that has sent it.
    replay: Option<Box<Replay>>,
}

impl Flush {
    /// True for every flush, and rarely for another entry. Decodes nothing.
    #[inline]
    pub(super) fn may_be_in(entry: &MachineEntry) -> bool {
        entry.payload.ends_with(FLUSH.as_bytes())
    }

    /// Returns `None` for other programs.
    pub(super) fn of(entry: &MachineEntry, program: &Program<'_>) -> Option<Flush> {
        let route = program.route.filter(|_| Flush::may_be_in(entry) && program.level.flushes_ranges())?;
        let mut commands = program.commands_in(&entry.payload).peekable();
        let Directives { space, replay, .. } = Directives::take(program, &mut commands);
        let (namespace, args) = commands.next()?;
        let slot = space.fixed_slot(namespace).unwrap_or(route.slot);
        (args[0] == FLUSH).then_some(Flush { space, namespace, slot, slots: route.slots, replay })
    }
}

impl Machine {
    /// Applies the flush in the entry `index`. Its reply is the shard's last slot, so that the sender notices a split.
    pub(super) fn flush<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        index: u64,
        Flush { space, namespace, slot, slots, replay }: Flush,
    ) -> Result<Outcome, StoreError> {
        let own = self.slots().unwrap_or(slots);
        let is_locked = match space {
            Space::Sharded => self.transactions.has_locks(),
            _ => self.transactions.has_locks_in(slot),
        };
        if !own.contains(slot) || (is_locked && !Mutation::FlushIgnoresLocks.is_active()) {
            return Ok(Outcome::WrongShard);
        }
        if let Some(replay) = replay
            && !replay.is_within(&Hold::read(self.engine.as_ref(), (space, namespace), self.clock.ms)?)
        {
            return Ok(Outcome::Executed(Some(format!("-{NOT_HELD}\r\n").into())));
        }
        let (start, end) = match space {
            Space::Sharded => (slot_range_start(namespace, own.first), slot_range_end(namespace, own.last)),
            _ => namespace_range(space, namespace),
        };
        let engine = self.engine.as_ref();
        let has_others = has_key(engine, &HEADS_RANGE.0, &start)? || has_key(engine, &end, &HEADS_RANGE.1)?;
        removals::note_flush(overlay, arena, &start, self.version_at(index));
        overlay.push_range(arena.alloc_slice_copy(&start), arena.alloc_slice_copy(&end));
        if !has_others {
            overlay.push_range(&[ROW_TAG], &[OWNER_TAG + 1]);
            self.expiries.clear(overlay);
        }
        self.report.has_flushed = true;
        self.report.changes.add(Effect::Flush, None, &start);
        Ok(Outcome::Executed(Some(format!(":{}\r\n", own.last).into())))
    }
}

fn has_key(engine: &dyn StorageEngine, start: &[u8], end: &[u8]) -> Result<bool, StoreError> {
    let mut is_found = false;
    engine.visit_keys(start, end, &mut |_, _| {
        is_found = true;
        ControlFlow::Break(())
    })?;
    Ok(is_found)
}
