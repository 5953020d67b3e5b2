//! The log entries of a connection's latest writes, for `CLIENT TRACKING … NOLOOP`. A write that is not among them is invalidated
//! like that of another client.

use std::collections::VecDeque;

use net::protocol::{Answer, Op};

use crate::frontends::redis::Call;
use crate::machine::early::{self, hash};
use crate::scripting::has_scripts;

const KEPT_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct OwnEntries {
    /// The hashes of the keys that calls write, each with the number of its call, and later with the index of its entry.
    sent: VecDeque<(u64, u64)>,
    written: VecDeque<(u64, u64)>,
}

impl OwnEntries {
    #[cold]
    pub(super) fn on_call(&mut self, number: u64, call: &Call) {
        let mut add = |hash| self.sent.push_back((hash, number));
        match &call.op {
            // A script that has only read has the index of another client's entry.
            op if has_scripts(op) || !call.touches.write => {}
            Op::Write { mutations, .. } => mutations.iter().for_each(|it| add(hash(it.key()))),
            Op::Execute { program, .. } => _ = early::visit_written(program, &mut add),
            _ => {}
        }
        self.sent.drain(..self.sent.len().saturating_sub(KEPT_MAX));
    }

    /// Takes the answer to a request for these calls that went through the log.
    #[cold]
    pub(super) fn on_answer(&mut self, numbers: impl Iterator<Item = u64>, answer: &Answer) {
        let (Answer::Executed { index, .. } | Answer::Written { index, .. }) = *answer else { return };
        for number in numbers {
            let own = self.sent.range(self.sent.partition_point(|it| it.1 < number)..);
            self.written.extend(own.take_while(|it| it.1 == number).map(|(hash, _)| (*hash, index)));
        }
        self.written.drain(..self.written.len().saturating_sub(KEPT_MAX));
    }

    pub fn has(&self, hash: u64, index: u64) -> bool {
        self.written.contains(&(hash, index))
    }
}
