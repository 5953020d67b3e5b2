//! The transactions in a batch of a pipeline, from feature level 8 on.
//!
//! ```text
//!   RINGKV.BATCH key     or the directive RINGKV.CALLER, if the batch has scripts
//!   INCR a               a step
//!   RINGKV.MULTI 2       another step, whose reply is an array with two replies, or an error
//!   INCR b
//!   EXPIRE b 60
//! ```
//!
//! Invariant: a batch ends only between two **steps**, and a step that meets a limit has no effect.

use std::ops::Range;

use bytes::Bytes;
use net::protocol::ProgramCommand;

use super::names::MULTI;

/// Returns the commands of a step: a single one as it is, and several behind their mark.
pub fn step_of(commands: &[ProgramCommand]) -> impl Iterator<Item = ProgramCommand> {
    let mark =
        |namespace| ProgramCommand { namespace, args: vec![MULTI.into(), commands.len().to_string().into()] };
    (commands.len() > 1).then(|| mark(commands[0].namespace)).into_iter().chain(commands.iter().cloned())
}

/// Returns the number of commands in a transaction, if this is its mark.
pub(crate) fn transaction_length(args: &[Bytes]) -> Option<usize> {
    match args {
        [name, length] if name == MULTI => std::str::from_utf8(length).ok()?.parse().ok(),
        _ => None,
    }
}

/// The positions of a step's commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The position of the step's mark, if the step is a transaction.
    pub start: usize,
    pub commands: Range<usize>,
}

impl Step {
    pub fn is_transaction(&self) -> bool {
        self.start < self.commands.start
    }
}

/// Returns the steps of a batch.
pub fn steps(commands: &[ProgramCommand]) -> impl Iterator<Item = Step> {
    let step_at = |start: usize| {
        let own = match transaction_length(&commands.get(start)?.args) {
            Some(length) => start + 1..(start + 1).saturating_add(length).min(commands.len()),
            None => start..start + 1,
        };
        Some(Step { start, commands: own })
    };
    std::iter::successors(step_at(0), move |step| step_at(step.commands.end))
}

/// Returns the replies of a transaction's commands from that of its step; `None` if that is an error.
pub fn replies_in(reply: &Bytes) -> Option<Bytes> {
    let line_end = reply.strip_prefix(b"*")?.iter().position(|byte| *byte == b'\n')?;
    Some(reply.slice(line_end + 2..))
}
