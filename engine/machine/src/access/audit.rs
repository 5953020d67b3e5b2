//! The audit log, and the recent denials for `ACL LOG`.
//!
//! An audit line is a JSON object on standard error, whatever the level and format of the log. It never contains a value, a
//! password or its hash. Any client can cause failures, so failure lines are rate-limited; omitted ones are counted.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use net::protocol::{AdminOp, ClusterOp, Op};
use serde_json::{Value, json};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use super::permission::Denial;
use super::rules;
use super::users::USER_BYTES_MAX;
use crate::host::logging;

/// Stands for a user that does not exist, or a client that has not logged in.
pub const UNKNOWN: &str = "(unknown user)";
/// Number of failures in a row that get a line each. After that, one per second does.
const BURST_MAX: u32 = 100;
/// Number of entries of `ACL LOG`, as in Redis.
const RECENT_MAX: usize = 128;
/// Length to which keys and denied actions are cut.
const SHOWN_BYTES_MAX: usize = 256;

/// The origin of a request.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The user.
    pub user: &'a str,
    /// The protocol of the port.
    pub port: &'a str,
    /// The address of the client.
    pub address: &'a str,
}

/// An entry of `ACL LOG`: identical denials or failed logins.
#[derive(Clone, Debug)]
pub struct Incident {
    /// The number of occurrences.
    pub count: u64,
    /// `auth`, `command`, `key` or `database`.
    pub reason: &'static str,
    /// The command, key or database.
    pub object: Vec<u8>,
    /// The user.
    pub user: String,
    /// The address of the last client.
    pub address: String,
    /// The time of the last one.
    pub at: Instant,
}

/// The audit log of a node.
#[derive(Default)]
pub struct Audit(Mutex<State>);

#[derive(Default)]
struct State {
    /// The newest first.
    recent: VecDeque<Incident>,
    /// Lines about failures that count against [`BURST_MAX`].
    burst: u32,
    /// Failures without a line since the last tick.
    omitted: u64,
    failed_logins: u64,
    denials: u64,
}

impl Audit {
    /// Records an administrative action.
    pub fn action(&self, source: Source<'_>, action: &str, is_allowed: bool) {
        if is_allowed {
            write(source.line(action, "allowed"));
        } else {
            let action: String = action.chars().take(SHOWN_BYTES_MAX).collect();
            self.state().write_failure(source, &action);
        }
    }

    /// Records a failed login.
    pub(crate) fn failed_login(&self, source: Source<'_>) {
        let mut state = self.state();
        state.failed_logins += 1;
        state.remember(source, "auth", b"AUTH");
        state.write_failure(source, "login");
    }

    /// Records a request without the necessary permission.
    pub fn denied(&self, source: Source<'_>, denial: &Denial) {
        let mut state = self.state();
        state.denials += 1;
        match denial {
            Denial::Broadcast => state.remember(source, "command", b"client|tracking bcast"),
            Denial::Channel => state.remember(source, "channel", b""),
            Denial::Command(name) => state.remember(source, "command", name.as_bytes()),
            Denial::Key(key) => state.remember(source, "key", key),
            Denial::AllKeys => state.remember(source, "key", b"*"),
            Denial::Database(number) => state.remember(source, "database", number.to_string().as_bytes()),
            Denial::Login | Denial::Join => {}
        }
    }

    /// Reports the number of failures that got no line. Call this once per second.
    pub fn tick(&self) {
        let mut state = self.state();
        state.burst = state.burst.saturating_sub(1);
        if let count @ 1.. = std::mem::take(&mut state.omitted) {
            write(json!({ "audit": "more failures", "count": count, "result": "denied" }));
        }
    }

    /// Returns the recent denials and failed logins, the newest first.
    pub fn recent(&self) -> Vec<Incident> {
        self.state().recent.iter().cloned().collect()
    }

    /// Clears the entries of `ACL LOG`.
    pub fn clear_recent(&self) {
        self.state().recent.clear();
    }

    /// Returns the number of failed logins and of denied requests since the start.
    pub fn totals(&self) -> (u64, u64) {
        let state = self.state();
        (state.failed_logins, state.denials)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn write_failure(&mut self, source: Source<'_>, action: &str) {
        if self.burst < BURST_MAX {
            self.burst += 1;
            write(source.line(action, "denied"));
        } else {
            self.omitted += 1;
        }
    }

    fn remember(&mut self, source: Source<'_>, reason: &'static str, object: &[u8]) {
        let object = object[..object.len().min(SHOWN_BYTES_MAX)].to_vec();
        let is_same = |it: &Incident| it.reason == reason && it.object == object && it.user == source.user;
        let same = self.recent.iter().position(is_same).and_then(|position| self.recent.remove(position));
        let count = same.map_or(1, |same| same.count + 1);
        let (user, address) = (source.user.to_owned(), source.address.to_owned());
        self.recent.push_front(Incident { count, reason, object, user, address, at: Instant::now() });
        self.recent.truncate(RECENT_MAX);
    }
}

impl Source<'_> {
    fn line(&self, action: &str, result: &str) -> Value {
        json!({ "audit": action, "user": self.user, "port": self.port, "from": self.address, "result": result })
    }
}

fn write(mut line: Value) {
    let mut timestamp = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    line["timestamp"] = timestamp.into();
    logging::write_audit(&format!("{line}\n"));
}

/// Describes a request of the binary protocol; `None` if it is not an administrative action.
pub(crate) fn action_of_op(op: &Op, shard: u32) -> Option<String> {
    Some(match op {
        Op::Admin(op) => match op {
            AdminOp::TransferLeader { node: Some(node) } => {
                format!("transfer the leadership of shard {shard} to node {node}")
            }
            AdminOp::TransferLeader { node: None } => format!("transfer the leadership of shard {shard}"),
            AdminOp::TakeSnapshot => format!("snapshot shard {shard}"),
            AdminOp::Compact => format!("compact shard {shard}"),
            AdminOp::Describe => return None,
        },
        Op::Cluster(op) if op.is_change() => match op {
            ClusterOp::Join { node } => line_of(&format!("join node {} at", node.id), [&node.peer_addr]),
            ClusterOp::Leave { node, stay: false, .. } | ClusterOp::ConfirmedLeave { node, .. } => {
                format!("remove node {node}")
            }
            ClusterOp::Leave { node, .. } => format!("cancel the removal of node {node}"),
            ClusterOp::Move { shard, nodes, .. } | ClusterOp::ConfirmedMove { shard, nodes, .. } => {
                line_of(&format!("move shard {shard} to nodes"), nodes.iter().map(u64::to_string))
            }
            ClusterOp::Rebalance { .. } => "rebalance".to_owned(),
            ClusterOp::Split { shard, .. } => format!("split shard {shard}"),
            ClusterOp::Set(assignment) => line_of("set", [&assignment.name, &assignment.value]),
            ClusterOp::Scrub {} => format!("scrub shard {shard}"),
            ClusterOp::SetUser { name, rules, .. } => set_user(name, rules),
            ClusterOp::RemoveUser { name } => line_of("remove user", [name]),
            ClusterOp::Map { .. } | ClusterOp::Users => return None,
        },
        _ => return None,
    })
}

/// Describes a Redis command with a valid number of arguments; `None` if it is not an administrative action.
pub fn action_of_command(name: &str, args: &[Bytes], database: u8) -> Option<String> {
    let texts = |from: usize| args[from..].iter().map(|arg| String::from_utf8_lossy(arg));
    Some(match name {
        "flushdb" => format!("flushdb {database}"),
        "flushall" | "config|set" | "config|resetstat" | "slowlog|reset" | "debug" | "monitor" => {
            name.replace('|', " ")
        }
        "client|kill" => line_of("client kill", texts(2)),
        "acl|log" if args.get(2).is_some_and(|it| it.eq_ignore_ascii_case(b"reset")) => {
            "acl log reset".to_owned()
        }
        "acl|setuser" => set_user(&String::from_utf8_lossy(&args[2]), texts(3)),
        "acl|deluser" => line_of("remove user", texts(2)),
        _ => return None,
    })
}

fn set_user(name: &str, rules: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let rules = rules.into_iter().map(|rule| rules::shown(rule.as_ref()).to_owned());
    line_of("set user", std::iter::once(name.to_owned()).chain(rules))
}

/// Joins words from a client, up to a length that only invalid requests exceed.
fn line_of(start: &str, words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut line = start.to_owned();
    for word in words {
        if line.len() + word.as_ref().len() > 2 * USER_BYTES_MAX {
            return line + " ...";
        }
        line.extend([" ", word.as_ref()]);
    }
    line
}
