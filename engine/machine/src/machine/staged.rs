//! Scripts whose program exceeds one entry (`command/parts.rs`). The machine stores the parts, and the last entry executes
//! them like any other program. Until then they have no effect.
//!
//! ```text
//! meta tag | 'g' | number u32 big-endian  =  the bytes of a part
//! ```
//!
//! The parts are stored with the data, so restarts, snapshots and log compaction need no rules for them.
//!
//! Invariants:
//! - The stored parts are those of one script, numbered from 0 without a gap.
//! - The last entry removes them, whatever its outcome. So do the first part of another script, and the first entry of a
//!   leader: no later leader continues a script. That also removes the copy in the child of a split.
//! - So does the empty entry after a change of the members. The script then runs again.

use std::sync::{Mutex, PoisonError};

use bumpalo::Bump;
use raft::EntryKind;

use super::command::{META_TAG, Program, Session, decode, decode_part};
use super::garbage::stored;
use super::overlay::Overlay;
use super::{Machine, MachineEntry, Outcome, ReadError};
use crate::store::{StorageEngine, StoreError, Write};

/// The threads of a node execute one staged program at a time, because it is in memory as a whole.
static ASSEMBLING: Mutex<()> = Mutex::new(());

fn key_of(number: u32) -> [u8; 6] {
    let [a, b, c, d] = number.to_be_bytes();
    [META_TAG, b'g', a, b, c, d]
}

/// Returns the number of stored parts. May block.
pub fn count_parts(engine: &dyn StorageEngine) -> Result<u32, StoreError> {
    let mut count = 0;
    while stored(engine, &key_of(count))?.is_some() {
        count += 1;
    }
    Ok(count)
}

impl Machine {
    /// Applies a part, or an entry without a payload.
    pub(super) fn stage<'a>(&mut self, overlay: &mut Overlay<'a>, arena: &'a Bump, entry: &'a MachineEntry) {
        let (is_first, bytes) = decode_part(&entry.payload).unwrap_or_default();
        if is_first || entry.kind == EntryKind::Noop {
            self.discard_parts(overlay, arena);
        }
        if !bytes.is_empty() {
            overlay
                .push(Write::Put { key: arena.alloc_slice_copy(&key_of(self.staged_parts)), value: bytes });
            self.staged_parts += 1;
        }
    }

    /// Executes the program of an entry, or the stored parts if it stands for them.
    pub(super) fn apply_program_or_parts<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        entry: &MachineEntry,
        program: &Program<'_>,
        session: Option<Session>,
    ) -> Result<Outcome, ReadError> {
        let Some(length) = program.staged_bytes() else {
            return self.apply_program(overlay, arena, entry, program, session);
        };
        let _turn = ASSEMBLING.lock().unwrap_or_else(PoisonError::into_inner);
        let mut payload = Vec::with_capacity(length);
        for number in 0..self.staged_parts {
            payload
                .extend_from_slice(&overlay.get(self.engine.as_ref(), &key_of(number))?.unwrap_or_default());
        }
        self.discard_parts(overlay, arena);
        let entry = MachineEntry { payload: payload.into(), ..*entry };
        let whole = decode(&entry.payload).ok().filter(|_| entry.payload.len() == length);
        // An empty entry or damage has removed parts. The script then has no effect, as after a failed watch.
        let Some(mut whole) = whole.and_then(|command| command.program) else {
            return Ok(Outcome::Executed(None));
        };
        (whole.route, whole.memory_bytes_max) = (program.route, program.memory_bytes_max);
        whole.is_assembled = true;
        self.apply_program(overlay, arena, &entry, &whole, session)
    }

    fn discard_parts<'a>(&mut self, overlay: &mut Overlay<'a>, arena: &'a Bump) {
        for number in 0..std::mem::take(&mut self.staged_parts) {
            overlay.push(Write::Delete { key: arena.alloc_slice_copy(&key_of(number)) });
        }
    }
}
