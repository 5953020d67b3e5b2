//! A session's part of the commands that wait for an element; [`crate::blocking`] has their decisions.

use bytes::Bytes;
use net::protocol::{Program, ProgramCommand};
use net::resp::Value;

use super::Action;
use super::session::{NOT_AN_INTEGER, Node, Session, integer};
use crate::blocking::{Block, Interruption};
use crate::machine::redis::table::CommandSpec;

/// The highest id that asks for pending entries; the next one stands for `>`.
const LAST_PENDING_ID: &str = "18446744073709551615-18446744073709551614";

impl Session {
    /// Returns the action for a command with the flag `BLOCKING`, outside of a transaction.
    pub(super) fn block(&mut self, spec: &'static CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Action {
        let block = match Block::parse(spec, &args, self.space, self.namespace) {
            Ok(Some(block)) => block,
            Ok(None) => return self.data(spec, args, node),
            Err(error) => return error.into(),
        };
        match self.slot_of_keys(spec.keys_at(&args).into_iter().flatten().map(|at| &args[at])) {
            Ok(slot) => Action::Block(block.at(slot.unwrap_or(0))),
            Err(_) if !self.is_cluster() && block.may_spread() => {
                block.spread().map_or_else(Action::from, Action::Block)
            }
            Err(error) => error.into(),
        }
    }

    /// Returns the write that creates the consumer of an `XREADGROUP`, or resets its idle time; `None` for other commands. A read
    /// of new entries does that only once per second unless it finds one, but a read of pending entries always does.
    pub(super) fn sign_of_life(&self, block: &Block) -> Option<Program> {
        let mut args = (block.spec.name == "xreadgroup").then(|| block.args.clone())?;
        let first_id = args.len() - block.keys().len();
        args[first_id..].fill(Bytes::from(LAST_PENDING_ID));
        let commands =
            self.space.directive().into_iter().chain([ProgramCommand { namespace: block.namespace, args }]);
        Some(Program { slot: block.slot, watched: Vec::new(), commands: commands.collect() })
    }

    /// Answers `CLIENT UNBLOCK`, given the arguments after these words.
    pub(super) fn unblock(&self, args: &[Bytes], node: &dyn Node) -> Value {
        let (id, why) = match args {
            [id] => (id, Interruption::Timeout),
            [id, why] if why.eq_ignore_ascii_case(b"timeout") => (id, Interruption::Timeout),
            [id, why] if why.eq_ignore_ascii_case(b"error") => (id, Interruption::Unblocked),
            [_, _] => return Value::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
            _ => {
                return Value::error(
                    "ERR unknown subcommand or wrong number of arguments for 'unblock'. Try CLIENT HELP.",
                );
            }
        };
        let Some(id) = integer(id) else { return Value::error(NOT_AN_INTEGER) };
        Value::Integer(u64::try_from(id).is_ok_and(|id| node.registry().unblock(id, why)).into())
    }
}
