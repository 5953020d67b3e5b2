//! The state of a client connection, and the interpretation of its commands.

use std::sync::Arc;

use bytes::Bytes;
use net::credentials::Subject;
use net::map::ClusterMap;
use net::protocol::ReadConsistency;
use net::resp::{Value, Version};

use super::action::{Action, Task};
use super::command_stats::{Command, Stage, Trace};
use super::info::Facts;
use super::registry::{Registry, Row};
use super::tracking::Tracking;
use super::transaction::{Rest, Transaction};
use super::watch::Watches;
use super::{Port, pubsub, slow_log, substitutes};
use crate::access::{Caller, Denial, Guard, User, audit};
use crate::config::Address;
use crate::core::ShortRead;
use crate::machine::directive::Space;
use crate::machine::redis::in_known_version;
pub(super) use crate::machine::redis::integer;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};

/// The session's access to its node.
pub trait Node {
    /// The node id.
    fn id(&self) -> u64;
    /// The wall clock, in microseconds since the Unix epoch.
    fn wall_us(&self) -> u64;
    /// The shard that owns a slot.
    fn shard_of_slot(&self, slot: u16) -> u32;
    /// The node that leads a shard, as far as this node knows.
    fn leader_of(&self, shard: u32) -> Option<u64>;
    /// True if this node has a replica of the shard.
    fn hosts(&self, shard: u32) -> bool;
    /// The address of another node's Redis Cluster port.
    fn cluster_address(&self, node: u64) -> Option<String>;
    /// True for this node, and for nodes to which it has a connection and that have not fallen silent.
    fn is_linked(&self, node: u64) -> bool;
    /// The cluster map, including leaders.
    fn map(&self) -> ClusterMap;
    /// The users of the node.
    fn guard(&self) -> &Arc<Guard>;
    /// `resp.password`: the password of the user `default` at the Redis ports, unless that user has its own.
    fn password(&self) -> Option<&str>;
    /// True if DEBUG is allowed.
    fn allows_debug(&self) -> bool;
    /// Limit on the size of a value. The keys and values of a program may take as much together.
    fn value_bytes_max(&self) -> usize;
    /// Limit on the size of a key.
    fn key_bytes_max(&self) -> usize;
    /// Limit on the memory of all connections.
    fn client_bytes_max(&self) -> usize;
    /// The Redis connections of the node.
    fn registry(&self) -> &Registry;
    /// Statistics of the node, for a client on the Redis Cluster port or on the plain port.
    fn facts(&self, on_cluster_port: bool) -> Facts;
    /// Ends both directions of the socket of a killed connection. Without this, it ends when its client next sends data.
    fn shut_down(&self, _fd: i32) {}
    /// Number of scripts whose text the node has in memory.
    fn cached_scripts(&self) -> usize {
        0
    }
    /// Number of connections that the node has closed because they held too much memory.
    fn evicted_clients(&self) -> u64 {
        0
    }
}

/// The replies that the client wants to receive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Replies {
    #[default]
    All,
    /// No replies until the client enables them.
    Off,
    /// No reply to this command and the next one.
    SkipThisAndNext,
    /// No reply to this command.
    Skip,
}

/// The session of one client. For each command call [`Session::command`], then read [`Session::is_silent`]
/// and [`Session::version`].
#[derive(Debug)]
pub struct Session {
    pub(super) cluster: bool,
    /// The databases that the connection uses.
    pub(super) space: Space,
    /// The number of the node's one-shard port, if it is open.
    pub(super) one_shard_port: Option<u16>,
    pub(super) subscriber: pubsub::Subscriber,
    pub(super) row: Arc<Row>,
    pub(super) version: Version,
    pub(super) namespace: u8,
    /// Set if the last transaction must run alone, until the connection takes it.
    pub(super) rest: Option<Box<Rest>>,
    pub(super) caller: Caller,
    /// The owner of the client's certificate.
    subject: Option<Subject>,
    pub(super) follower: bool,
    pub(super) no_evict: bool,
    /// True after `MONITOR`.
    pub(super) is_monitor: bool,
    pub(super) tracking: Option<Box<Tracking>>,
    pub(super) replies: Replies,
    pub(super) name: String,
    pub(super) library: (String, String),
    pub(super) transaction: Option<Transaction>,
    pub(super) watched: Watches,
    pub(super) scan_begun_us: Option<u64>,
    pub(super) last_command: &'static str,
    /// The last command, until the connection takes it.
    pub(super) trace: Trace,
    /// True if the connection must be closed after the reply to the last command.
    pub(super) is_ending: bool,
    /// True if the next command may get an [`Action::Read`], because no other is in progress.
    pub(super) is_idle: bool,
}

impl Session {
    pub fn new(port: Port, row: Arc<Row>, node: &dyn Node) -> Session {
        let mut caller = Caller::new(node.guard(), "redis", row.peer.clone());
        if node.password().is_none() {
            caller.identify(None);
        }
        Session {
            cluster: port == Port::Cluster,
            space: if port == Port::OneShard { Space::OneShard } else { Space::Sharded },
            one_shard_port: node.registry().settings.one_shard().map(Address::port),
            subscriber: pubsub::Subscriber::default(),
            row,
            version: Version::Resp2,
            namespace: 0,
            rest: None,
            caller,
            subject: None,
            follower: false,
            no_evict: false,
            is_monitor: false,
            tracking: None,
            replies: Replies::All,
            name: String::new(),
            library: (String::new(), String::new()),
            transaction: None,
            watched: Watches::default(),
            scan_begun_us: None,
            last_command: "NULL",
            trace: Trace::default(),
            is_ending: false,
            is_idle: false,
        }
    }

    /// True for a session on the Redis Cluster port.
    pub fn is_cluster(&self) -> bool {
        self.cluster
    }

    pub(crate) fn port(&self) -> Port {
        match self.space {
            Space::OneShard => Port::OneShard,
            _ if self.cluster => Port::Cluster,
            _ => Port::Plain,
        }
    }

    /// The protocol version of the next reply.
    pub fn version(&self) -> Version {
        self.version
    }

    /// True if the client has logged in, or needs no login.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.caller.name().is_some()
    }

    /// Logs in as the owner of the client's certificate, if there is one.
    pub(crate) fn use_certificate(&mut self, subject: Option<Subject>) {
        if subject.is_some() {
            self.caller.identify(subject.as_ref());
        }
        self.subject = subject;
        self.publish_user();
    }

    /// Publishes the user before the client can know of its login, so that `CLIENT KILL USER` finds the connection.
    pub(super) fn publish_user(&self) {
        self.caller.name().unwrap_or_default().clone_into(&mut self.row.detail().user);
    }

    /// Writes a failed TLS handshake to the audit log.
    pub(crate) fn note_failed_handshake(&self) {
        self.caller.note_failed_login(audit::UNKNOWN);
    }

    /// True if the client does not want the reply to the last command.
    pub fn is_silent(&self) -> bool {
        self.replies != Replies::All
    }

    /// Counts a command for `CLIENT REPLY SKIP`. Without [`Self::command`], it has no other effect.
    pub(super) fn count_command(&mut self) {
        self.replies = match self.replies {
            Replies::SkipThisAndNext => Replies::Skip,
            Replies::Skip => Replies::All,
            other => other,
        };
    }

    /// Returns the action for a command; `args` must not be empty.
    pub fn command(&mut self, args: Vec<Bytes>, node: &dyn Node) -> Action {
        self.count_command();
        let was_authenticated = self.is_authenticated();
        let is_unrestricted = self.caller.user().is_some_and(User::is_unrestricted);
        if was_authenticated && !self.is_authenticated() {
            return Action::Close(Value::error("NOAUTH The user was removed or disabled."));
        }
        if is_unrestricted
            && self.transaction.is_none()
            && self.tracking.is_none()
            && let Some(action) = self.simple(&args, node)
        {
            self.trace = self.trace_of(Command::named(self.last_command), args.len(), args);
            return action;
        }
        let is_watch = args[0].eq_ignore_ascii_case(b"watch");
        let action = self.look_up(args, node);
        self.watched.has_failed |= is_watch && matches!(action, Action::Reply(Value::Error(_)));
        action
    }

    /// Returns the action for a command that needs the table of commands.
    fn look_up(&mut self, mut args: Vec<Bytes>, node: &dyn Node) -> Action {
        if is_of_a_browser(&args[0]) {
            // Only a debug message, because anyone could fill the log with it.
            tracing::debug!(
                client = self.row.id,
                "HTTP request on the Redis port (possible cross-protocol attack); connection closed"
            );
            return Action::Cut;
        }
        if args[0] == net::resp::FRAME_START[..] {
            return Action::Close(wrong_port(node));
        }
        let resolved = table::resolve(&args).or_else(|error| resolve_foreign(&mut args, error));
        let known = resolved.as_ref().ok().copied().or_else(|| table::lookup(&args[0])?.leaf(&args).ok());
        let command = known.and_then(|spec| Command::named(&spec.name));
        self.trace = Trace { command, stage: Stage::Rejected, ..Trace::default() };
        let spec = match resolved {
            Ok(spec) => spec,
            Err(error) if args[0].eq_ignore_ascii_case(b"exec") => {
                (self.transaction, self.watched) = (None, Watches::default());
                let why = error.strip_prefix("ERR ").unwrap_or(&error);
                let text = format!("EXECABORT Transaction discarded because of: {why}");
                return Value::Error(text).into();
            }
            Err(error) => return self.reject(error),
        };
        self.last_command = &spec.name;
        if spec.name.starts_with("debug") && !node.allows_debug() {
            return self.reject(DEBUG_REFUSED.to_owned());
        }
        if !spec.flags.contains(CommandFlags::NO_AUTH)
            && let Err(error) = self.authorize(spec, &args)
        {
            return self.reject(error);
        }
        let args = if spec.name == "restore" { restorable(args) } else { args };
        if let Some(tracking) = &mut self.tracking {
            let namespace = self.transaction.as_ref().and_then(|it| it.selected).unwrap_or(self.namespace);
            tracking.note(spec, &args, (self.space, namespace), self.transaction.is_some());
        }
        if self.transaction.is_some() {
            match &spec.name[..] {
                "exec" | "discard" | "multi" | "watch" | "quit" | "reset" => {}
                "client|tracking" => return super::tracking::after_watch(self.queue(spec, args, node)),
                _ => return self.queue(spec, args, node),
            }
        }
        self.run_traced(command, spec, args, node)
    }

    fn run_traced(
        &mut self,
        command: Option<&'static Command>,
        spec: &'static CommandSpec,
        args: Vec<Bytes>,
        node: &dyn Node,
    ) -> Action {
        if let Some(action) = self.simple(&args, node) {
            self.trace = self.trace_of(command, args.len(), args);
            return action;
        }
        if self.is_idle && !self.subscriber.is_active() && ShortRead::is_possible(spec, &args) {
            self.trace = self.trace_of(command, args.len(), args);
            return Action::Read(spec);
        }
        let shown = args.iter().take(slow_log::ARGS_MAX).cloned().collect();
        let trace = self.trace_of(command, args.len(), shown);
        // `RESET` replaces the whole session.
        let action = self.run(spec, args, node);
        self.trace = trace;
        action
    }

    /// Returns the action that replaces an [`Action::Read`] without a reply.
    pub(super) fn send_read(&mut self, spec: &CommandSpec, node: &dyn Node) -> Action {
        let shown = self.trace.args.iter().take(slow_log::ARGS_MAX).cloned().collect();
        let args = std::mem::replace(&mut self.trace.args, shown);
        self.data(spec, args, node)
    }

    /// Returns the trace of a command that is run now.
    fn trace_of(&self, command: Option<&'static Command>, arg_count: usize, args: Vec<Bytes>) -> Trace {
        Trace { command, stage: Stage::Run, namespace: self.namespace, args, arg_count }
    }

    /// Checks the user's permissions for a command, and writes it to the audit log if it is administrative.
    fn authorize(&mut self, spec: &'static CommandSpec, args: &[Bytes]) -> Result<(), String> {
        self.caller.note_refused_certificate(self.subject.as_ref());
        let namespace = self.transaction.as_ref().and_then(|it| it.selected).unwrap_or(self.namespace);
        let checked = self.caller.check(|user| user.check_command(spec, args, namespace));
        if let Some(action) = audit::action_of_command(&spec.name, args, self.namespace) {
            self.caller.audit(&action, &checked);
        }
        checked.map_err(|denial| match denial {
            Denial::Login => "NOAUTH Authentication required.".to_owned(),
            denial => format!("NOPERM {denial}"),
        })
    }

    pub(super) fn run(&mut self, spec: &'static CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Action {
        if (self.subscriber.is_active() || is_subscription(spec))
            && let Some(action) = self.subscription(spec, &args, node)
        {
            return action;
        }
        match &spec.name[..] {
            "multi" => self.multi(),
            "exec" => self.exec(node),
            "discard" => self.discard(),
            "watch" => self.watch(&args, node),
            "unwatch" => {
                self.watched = Watches::default();
                Value::OK.into()
            }
            "quit" => Action::Close(Value::OK),
            "waitaof" => wait_for_disks(&args).unwrap_or_else(|error| Value::error(error).into()),
            "client|tracking" => match self.local(spec, &args, node) {
                reply @ Value::Simple(_) if self.tracking.is_some() => {
                    Action::Task(Task::AwaitTracking(reply))
                }
                reply => reply.into(),
            },
            "acl|setuser" | "acl|deluser" => super::acl::change(&spec.name, &args, &mut self.caller),
            _ if is_about_scripts(spec) => self.script(spec, args, node),
            _ if spec.has_keys() && spec.flags.contains(CommandFlags::BLOCKING) => {
                self.block(spec, args, node)
            }
            _ if spec.has_keys() => self.data(spec, args, node),
            _ if changes_node(spec) => Action::Later(spec, args),
            _ => match self.whole(spec, &args, node) {
                Some(action) => action,
                None if self.is_for_shard(spec) => self.data(spec, args, node),
                None => self.local(spec, &args, node).into(),
            },
        }
    }

    /// Returns the action that replaces an [`Action::Later`].
    pub(super) fn change_node(&mut self, spec: &CommandSpec, args: &[Bytes], node: &dyn Node) -> Action {
        self.whole(spec, args, node).unwrap_or_else(|| self.local(spec, args, node).into())
    }

    /// Refuses a command before its arguments are processed. An open transaction fails.
    pub(super) fn reject(&mut self, error: String) -> Action {
        self.abort_transaction();
        Action::Reply(Value::Error(error))
    }

    /// Resets the session, for `RESET`. The connection ends the subscriptions.
    pub(super) fn reset(&mut self, node: &dyn Node) {
        self.stop_tracking(node);
        let (subject, subscriber) = (self.subject.take(), std::mem::take(&mut self.subscriber));
        *self = Session::new(self.port(), self.row.clone(), node);
        self.subscriber = subscriber;
        self.use_certificate(subject);
    }

    /// The consistency of reads.
    pub(super) fn consistency(&self) -> ReadConsistency {
        if self.follower { ReadConsistency::Follower } else { ReadConsistency::Linearizable }
    }

    /// Publishes the session's state to the node's list of connections.
    pub fn publish(&self, now_ms: u64, unread_bytes: usize, unsent_bytes: usize) {
        let mut detail = self.row.detail();
        detail.name.clone_from(&self.name);
        self.caller.name().unwrap_or_default().clone_into(&mut detail.user);
        detail.library.clone_from(&self.library.0);
        detail.library_version.clone_from(&self.library.1);
        detail.namespace = self.namespace;
        detail.queued = self.transaction.as_ref().map(Transaction::len);
        detail.no_evict = self.no_evict;
        detail.follower = self.follower;
        detail.version = if self.version == Version::Resp3 { 3 } else { 2 };
        detail.command = self.last_command;
        detail.served = self.is_authenticated() && self.last_command != "NULL";
        detail.active_ms = now_ms;
        detail.unread_bytes = unread_bytes;
        detail.unsent_bytes = unsent_bytes;
    }
}

const DEBUG_REFUSED: &str = "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you \
                             can run it from a local connection, otherwise you need to set this option in the \
                             configuration file, and then restart the server.";

/// True for the commands that begin and end subscriptions.
pub(super) fn is_subscription(spec: &CommandSpec) -> bool {
    spec.flags.contains(CommandFlags::PUBSUB) && spec.name.ends_with("subscribe")
}

/// True for the commands that the session answers itself, and whose effect may outlast its connection.
pub(super) fn changes_node(spec: &CommandSpec) -> bool {
    matches!(
        &spec.name[..],
        "client|kill" | "client|unblock" | "config|set" | "config|resetstat" | "slowlog|reset" | "acl|log"
    )
}

/// True for the commands that run scripts or manage them.
pub(super) fn is_about_scripts(spec: &CommandSpec) -> bool {
    ["eval", "fcall", "script|", "function|"].iter().any(|start| spec.name.starts_with(start))
}

/// Resolves a command that the table lacks, or says what to use instead. Other commands keep their `error`.
fn resolve_foreign(args: &mut [Bytes], error: String) -> Result<&'static CommandSpec, String> {
    // MIGRATE sends this from a Redis Cluster.
    if args[0].eq_ignore_ascii_case(b"restore-asking") {
        args[0] = Bytes::from_static(b"RESTORE");
        return table::resolve(args);
    }
    Err(substitutes::error(args).unwrap_or(error))
}

/// Returns the action for `WAITAOF`.
fn wait_for_disks(args: &[Bytes]) -> Result<Action, &'static str> {
    let local = match integer(&args[1]).ok_or(NOT_AN_INTEGER)? {
        count @ 0..=1 => count == 1,
        _ => return Err("ERR value is out of range, value must between 0 and 1"),
    };
    let replicas =
        integer(&args[2]).filter(|count| *count >= 0).ok_or("ERR value is out of range, must be positive")?;
    let timeout = integer(&args[3]).ok_or("ERR timeout is not an integer or out of range")?;
    let timeout_ms = u64::try_from(timeout).map_err(|_| "ERR timeout is negative")?;
    Ok(Action::Task(Task::Wait {
        local: Some(local),
        replicas,
        timeout_ms: (timeout_ms > 0).then_some(timeout_ms),
    }))
}

/// Converts the payload of `RESTORE` to the version that every replica reads.
fn restorable(mut args: Vec<Bytes>) -> Vec<Bytes> {
    args[3] = in_known_version(std::mem::take(&mut args[3]));
    args
}

/// True for `POST` and `Host:`, which begin lines of an HTTP request. A malicious web page can make a browser
/// send one to this port, so the commands in its body must not be executed.
fn is_of_a_browser(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:")
}

/// Returns the error for a client of the binary protocol.
fn wrong_port(node: &dyn Node) -> Value {
    let map = node.map();
    let port = map.node(node.id()).and_then(|it| it.binary_addr.rsplit(':').next()).unwrap_or("unknown");
    Value::Error(format!(
        "{} {port} is the port of the binary protocol; this is a Redis port",
        net::frame::WRONG_PORT
    ))
}

pub(super) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(super) const SYNTAX: &str = "ERR syntax error";

#[cfg(test)]
mod tests;
