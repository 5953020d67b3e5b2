//! Reads that find a value expired before the log says so.
//!
//! The clocks of nodes differ, so a reader's clock alone must not decide: a key that is expired on one node
//! would exist again on the next, or after an election. A value is expired when it is so by the state
//! machine's clock, which only the log advances. If a value is expired by the shard's time but not by that
//! clock, the read waits for an entry with a later stamp. The leader proposes one for all reads of the turn,
//! unless one is in flight. Other replicas redirect the client to the leader.
//!
//! So an expiry is an event of the log, like a delete. It costs one entry for the first read after it; reads
//! of other keys cost nothing. A read waits only once: the second attempt uses the time of the first.

use super::busy::Busy;
use super::reads::refuse;
use super::{Clock, Outputs, ReadRequest, Replica};

impl Replica {
    /// Lets a read wait until the log has recorded the expiry.
    pub(crate) fn await_expiry(&mut self, mut read: ReadRequest, clock: Clock, outputs: &mut Outputs) {
        // The wall clock may have been set back a little since the first attempt. Then no entry would reach
        // that time soon.
        let time_ms = read.as_of_ms.unwrap_or(0).min(self.clock.read(clock));
        read.as_of_ms = Some(time_ms);
        if !self.raft.is_leader() {
            return outputs.push(refuse(&read, self.not_leader(clock.epoch)));
        }
        match self.entry_at(time_ms, clock) {
            Some(index) => self.reads.wait_for(index, read),
            // A leadership transfer is in progress, or too much is in flight.
            None => outputs.push(refuse(&read, Busy::Queue.refusal())),
        }
    }
}
