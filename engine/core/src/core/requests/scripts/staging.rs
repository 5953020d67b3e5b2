//! Proposes a script whose program exceeds one entry: its parts, a few at a time, and then the entry that executes them
//! (`machine/staged.rs`). Heartbeats and the entries of other slots pass in between. The script's slot stays latched.

use std::collections::VecDeque;
use std::iter::Peekable;

use bytes::Bytes;
use net::protocol::{Op, Program, Refusal};
use raft::{Index, Nanos};

use super::{BUSY, Turn};
use crate::machine::command::{DISCARD_PARTS, Parts};
use crate::machine::replay::closed::{Databases, written_by};
use crate::width::u64_of;

const PART_BYTES_MAX: usize = 1 << 20;
/// Limit on the parts that are proposed and not applied.
const PARTS_IN_FLIGHT_MAX: usize = 4;

/// The parts of a script.
pub(super) struct Staging {
    parts: Peekable<Parts>,
    in_flight: VecDeque<Index>,
    written: Databases,
    /// The script is refused if no further entry can be proposed until then. Its own deadline does not count, or it would
    /// never succeed on a slow disk.
    pub stalls_at: Nanos,
}

impl Staging {
    /// Takes the program of a script, and leaves that of its last entry.
    pub fn of(op: &mut Op, limits: u32, turn: &Turn<'_>) -> Staging {
        let Op::Execute { program, .. } = op else { unreachable!("a script becomes a program") };
        let whole =
            std::mem::replace(program, Program { slot: 0, watched: Vec::new(), commands: Vec::new() });
        let part_bytes = PART_BYTES_MAX.min(turn.entry_bytes_max - DISCARD_PARTS.len());
        let written = written_by(&whole);
        let parts;
        (parts, *program) = Parts::of(whole, turn.clock.level, limits, part_bytes);
        Staging { parts: parts.peekable(), in_flight: VecDeque::new(), written, stalls_at: turn.deadline }
    }

    pub fn has_parts(&mut self) -> bool {
        self.parts.peek().is_some()
    }

    pub(crate) fn propose_next(&mut self, shard: u32, turn: &mut Turn<'_>) -> Result<(), Refusal> {
        let replica = turn.shards.replica_mut(shard);
        replica.writes.moves.admit_part(replica.engine.as_ref(), &self.written)?;
        let applied = turn.shards.replica(shard).raft.applied();
        self.in_flight.retain(|index| *index > applied);
        let part = self.parts.peek().filter(|_| self.in_flight.len() < PARTS_IN_FLIGHT_MAX).ok_or(BUSY)?;
        self.in_flight.push_back(propose_part(shard, part.clone(), turn)?);
        self.parts.next();
        self.stalls_at = turn.deadline;
        Ok(())
    }
}

/// Removes the parts of a script that was refused. If that fails too, they stay until the next large script or leader.
pub(super) fn discard_parts(shard: u32, turn: &mut Turn<'_>) {
    let _ = propose_part(shard, Bytes::from_static(DISCARD_PARTS), turn);
}

fn propose_part(shard: u32, part: Bytes, turn: &mut Turn<'_>) -> Result<Index, Refusal> {
    let bytes = u64_of(part.len());
    let (_, index) = turn.shards.replica_mut(shard).raft.propose(part).map_err(|_| BUSY)?;
    turn.log.accept(bytes);
    turn.shards.note_activity(shard, turn.clock.now);
    Ok(index)
}
