//! The log entries of a connection's latest writes, for `CLIENT TRACKING … NOLOOP`. A write that is not among them is invalidated
//! like that of another client.

use std::collections::VecDeque;

use net::protocol::{Answer, Op};

use crate::frontends::redis::Call;
use crate::machine::early::{self, hash};
use crate::scripting::has_scripts;

const KEPT_MAX: usize = 1024;

/// The hashes of the written keys, each with the index of its entry.
#[derive(Default)]
pub(crate) struct OwnEntries(VecDeque<(u64, u64)>);

impl OwnEntries {
    /// Takes the answer to a request that went through the log.
    #[cold]
    pub(super) fn note<'a>(&mut self, calls: impl Iterator<Item = &'a Call>, answer: &Answer) {
        let (Answer::Executed { index, .. } | Answer::Written { index, .. }) = *answer else { return };
        let mut add = |hash| self.0.push_back((hash, index));
        for call in calls {
            match &call.op {
                // A script that has only read has the index of another client's entry.
                op if has_scripts(op) => {}
                Op::Write { mutations, .. } => mutations.iter().for_each(|it| add(hash(it.key()))),
                Op::Execute { program, .. } if call.touches.write => {
                    _ = early::visit_written(program, &mut add)
                }
                _ => {}
            }
        }
        self.0.drain(..self.0.len().saturating_sub(KEPT_MAX));
    }

    pub fn has(&self, hash: u64, index: u64) -> bool {
        self.0.contains(&(hash, index))
    }
}
