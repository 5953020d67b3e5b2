//! The commands of a transaction that no shard executes.
//!
//! Invariant: such a command has an effect only after the shard has executed the transaction. So the first one with an effect,
//! and all that follow it, wait for the shard's answer. They are the transaction's **rest**.

use std::collections::VecDeque;

use bytes::Bytes;
use net::resp::Value;

use super::Place;
use crate::frontends::redis::action::{Action, Task};
use crate::frontends::redis::session::{Node, Session, changes_node};
use crate::frontends::redis::values::value_bytes;
use crate::machine::Replies;
use crate::machine::redis::table::CommandSpec;

/// Limit on the memory of the replies that the session builds for a transaction, unless two values may take more.
const REPLIES_BYTES_MAX: usize = 16 << 20;
/// Minimum cost of a report about the node. Even a short one may take a millisecond, and a transaction has no pauses.
const REPORT_BYTES_MIN: usize = 128 << 10;
/// A reply up to this size is never replaced by an error, which would save nothing.
const SHORT_REPLY_BYTES: usize = 128;

/// The rest of a transaction. Once that is executed, call [`Rest::begin`] and [`Rest::end`] for each command.
#[derive(Debug)]
pub(crate) struct Rest {
    /// Each with its position in the transaction.
    commands: VecDeque<(usize, &'static CommandSpec, Vec<Bytes>)>,
    /// The budget for the replies that the session builds itself. They are in memory together.
    bytes_left: usize,
    bytes_max: usize,
    /// The error of a transaction with writes, once a reply has not fit.
    pub(super) exceeded: Option<Value>,
}

impl Rest {
    pub(super) fn new(node: &dyn Node) -> Rest {
        let bytes_max = REPLIES_BYTES_MAX.max(2 * node.value_bytes_max());
        Rest { commands: VecDeque::new(), bytes_left: bytes_max, bytes_max, exceeded: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Returns the reply of a command; or null if the command must wait.
    pub(super) fn add(
        &mut self,
        (position, spec, args): (usize, &'static CommandSpec, Vec<Bytes>),
        session: &mut Session,
        node: &dyn Node,
    ) -> Value {
        if !self.is_empty() || session.place_of(spec) != Place::Session || has_effect(spec) {
            self.commands.push_back((position, spec, args));
            return Value::Null;
        }
        let reply = if self.admits(spec) { session.local(spec, &args, node) } else { Value::Null };
        self.count(spec, reply)
    }

    /// Returns the reply or the task of the next command.
    pub fn begin(&self, session: &mut Session, node: &dyn Node) -> Option<Result<Value, Task>> {
        let (_, spec, args) = self.commands.front()?;
        let action = match session.place_of(spec) {
            _ if !self.admits(spec) => Value::Null.into(),
            Place::Session => session.local(spec, args, node).into(),
            _ => session.run(spec, args.clone(), node),
        };
        Some(match action {
            Action::Reply(reply) => Ok(reply),
            // As in Redis, nothing blocks in a transaction.
            Action::Task(Task::Wait { local, replicas, .. }) => {
                Err(Task::Wait { local, replicas, timeout_ms: Some(0) })
            }
            Action::Task(task) => Err(task),
            other => unreachable!("no command of a transaction's rest: {other:?}"),
        })
    }

    /// Ends the next command. Returns its position, and the reply for the client.
    pub fn end(&mut self, reply: Value) -> Option<(usize, Value)> {
        let (position, spec, _) = self.commands.pop_front()?;
        Some((position, self.count(spec, reply)))
    }

    /// False for a report that exceeds the budget. All other commands are executed, because later ones may depend on them.
    fn admits(&self, spec: &CommandSpec) -> bool {
        self.bytes_left >= bytes_min(spec)
    }

    /// Returns the reply of a command, or an error if it exceeds the budget.
    fn count(&mut self, spec: &CommandSpec, reply: Value) -> Value {
        let bytes = value_bytes(&reply).max(bytes_min(spec));
        let fits = bytes <= self.bytes_left.max(SHORT_REPLY_BYTES);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        if fits {
            return reply;
        }
        let why = format!("the replies are longer than {} bytes in total", self.bytes_max);
        self.exceeded.get_or_insert_with(|| Replies::discarded(&spec.name, &why));
        Value::error(format!("ERR {why}"))
    }
}

/// Returns the least that a command takes from the budget.
fn bytes_min(spec: &CommandSpec) -> usize {
    let command = spec.name.split('|').next().unwrap_or_default();
    let is_report =
        matches!(command, "acl" | "cluster" | "command" | "config" | "info" | "pubsub" | "slowlog")
            || matches!(
                &spec.name[..],
                "client|list" | "client|kill" | "memory|stats" | "sentinel|sentinels"
            );
    if is_report { REPORT_BYTES_MIN } else { 0 }
}

/// True for a command of the session that may change the connection or the node.
fn has_effect(spec: &CommandSpec) -> bool {
    match spec.name.strip_prefix("client|") {
        Some(name) => !matches!(name, "id" | "getname" | "info" | "list" | "getredir" | "trackinginfo"),
        None => {
            matches!(&spec.name[..], "select" | "auth" | "hello" | "readonly" | "readwrite")
                || changes_node(spec)
        }
    }
}
