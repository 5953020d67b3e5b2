//! Proposes a script whose program exceeds one entry: its parts, a few at a time, and then the entry that executes them
//! (`machine/staged.rs`). Heartbeats and the entries of other slots pass in between. The script's slot stays latched.

use std::collections::VecDeque;
use std::iter::Peekable;

use bytes::Bytes;
use net::protocol::{Program, Refusal};
use raft::{Index, Nanos};

use super::BUSY;
use super::latch::{Job, Latch};
use crate::core::Core;
use crate::machine::command::{DISCARD_PARTS, Parts};
use crate::width::u64_of;

const PART_BYTES_MAX: usize = 1 << 20;
/// Limit on the parts that are proposed and not applied.
const PARTS_IN_FLIGHT_MAX: usize = 4;

/// A script whose parts are being proposed.
pub(super) struct Staging {
    pub job: Job,
    parts: Peekable<Parts>,
    last: Program,
    may_run_again: bool,
    in_flight: VecDeque<Index>,
    /// The script is refused if no further entry can be proposed until then. Its own deadline does not count, or it would
    /// never succeed on a slow disk.
    stalls_at: Nanos,
}

impl Core {
    pub(super) fn begin_staging(
        &mut self,
        latch: &mut Latch,
        job: Job,
        program: Program,
        may_run_again: bool,
    ) {
        let part_bytes = PART_BYTES_MAX.min(self.entry_bytes_max() - DISCARD_PARTS.len());
        let (parts, last) = Parts::of(program, self.map.level, self.stamped_limits(), part_bytes);
        let (parts, in_flight, stalls_at) = (parts.peekable(), VecDeque::new(), self.deadline());
        latch.staging = Some(Staging { job, parts, last, may_run_again, in_flight, stalls_at });
    }

    /// Proposes the next entries of the script that is being staged, if there is one.
    pub(super) fn continue_staging(&mut self, latch: &mut Latch) {
        let Some(mut staging) = latch.staging.take() else { return };
        let shard = latch.replica.shard;
        match self.propose_staged(shard, &mut staging) {
            Ok(()) => self.note_proposed(latch, staging.job, staging.may_run_again),
            Err(Refusal::Busy { .. }) if self.now < staging.stalls_at => latch.staging = Some(staging),
            Err(refusal) => {
                // If this fails too, the parts stay until the next large script or leader.
                let _ = self.propose_part(shard, Bytes::from_static(DISCARD_PARTS));
                self.answer_job(latch, &staging.job, Err(refusal));
            }
        }
    }

    /// Succeeds when the last entry is proposed.
    fn propose_staged(&mut self, shard: u32, staging: &mut Staging) -> Result<(), Refusal> {
        self.check_slot(shard, staging.last.slot)?;
        let applied = self.shards.replica(shard).raft.applied();
        staging.in_flight.retain(|index| *index > applied);
        while let Some(part) = staging.parts.peek() {
            if staging.in_flight.len() >= PARTS_IN_FLIGHT_MAX {
                return Err(BUSY);
            }
            self.admit_write()?;
            staging.in_flight.push_back(self.propose_part(shard, part.clone())?);
            staging.parts.next();
            staging.stalls_at = self.deadline();
        }
        self.propose_entry(shard, &staging.job, staging.last.clone())
    }

    fn propose_part(&mut self, shard: u32, part: Bytes) -> Result<Index, Refusal> {
        let bytes = u64_of(part.len());
        let (_, index) = self.shards.replica_mut(shard).raft.propose(part).map_err(|_| BUSY)?;
        self.log.accept(bytes);
        self.shards.note_activity(shard, self.now);
        Ok(index)
    }
}
