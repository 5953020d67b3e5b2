//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`. A transaction is one program on one slot, which checks the
//! versions of the watched keys. On the plain port, one over several slots gets a [coordinator](crate::transaction).
//! On the one-shard port, a transaction may use any keys of one database.

use std::collections::BTreeSet;

use bytes::Bytes;
use net::protocol::{PROGRAM_ARGS_MAX, ProgramCommand, Watched};
use net::resp::Value;
use net::slot::slot_of;

use super::action::{Action, SlotSet, Slots};
use super::command_stats::Stage;
use super::data::{ARGUMENT_BYTES, CROSS_SLOT, is_write, keyless_slot, slots_of, splittable};
use super::session::{Node, Session, integer, is_about_scripts, is_subscription};
use super::values::value_bytes;
use crate::access::User;
use crate::access::permission::Checked;
use crate::machine::directive::{self, Space};
use crate::machine::redis::NAMESPACES;
use crate::machine::redis::table::CommandSpec;
use crate::machine::{Replies, names};
use crate::transaction::ONE_SLOT_NEEDED;
use crate::width::usize_of;

const SEVERAL_SLOTS: &str = "CROSSSLOT Keys in the transaction don't hash to the same slot";
const ONE_DATABASE_NEEDED: &str = "ERR a transaction and its watched keys must use one database on this port, because each \
                                   database has its own shard";
/// Limit on the watched keys of a session.
const WATCHED_MAX: usize = 1024;
/// Limit on the memory of the replies that the session builds for a transaction, unless two values may take more.
const OWN_REPLIES_BYTES_MAX: usize = 16 << 20;
/// Minimum cost of a report about the node. Even a short one may take a millisecond, and a transaction has no pauses.
const REPORT_BYTES_MIN: usize = 128 << 10;
/// A reply up to this size is never replaced by an error, which would save nothing.
const SHORT_REPLY_BYTES: usize = 128;

/// A transaction after `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    commands: Vec<(&'static CommandSpec, Vec<Bytes>)>,
    args: usize,
    bytes: usize,
    is_aborted: bool,
    /// The namespace of the last queued `SELECT`.
    pub selected: Option<u8>,
}

impl Transaction {
    /// Number of queued commands.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Checks all commands again: the user's permissions may have changed since they were queued.
    fn check(&self, user: &User, mut namespace: u8) -> Checked {
        for (spec, args) in &self.commands {
            user.check_command(spec, args, namespace)?;
            namespace = selected_by(spec, args).unwrap_or(namespace);
        }
        Ok(())
    }
}

impl Session {
    /// Marks an open transaction as failed, because a command was refused. `EXEC` will execute nothing.
    pub(super) fn abort_transaction(&mut self) {
        let Some(transaction) = &mut self.transaction else { return };
        // `held_bytes` no longer counts the commands, so their capacity must go too.
        (transaction.is_aborted, transaction.commands) = (true, Vec::new());
        self.tracking.iter_mut().for_each(|tracking| drop(tracking.take_keys()));
    }

    pub(super) fn multi(&mut self) -> Action {
        if self.transaction.is_some() {
            return Action::Reply(Value::error("ERR MULTI calls can not be nested"));
        }
        self.transaction = Some(Transaction::default());
        Action::Reply(Value::OK)
    }

    /// Returns the memory of the queued commands and of the watched keys.
    pub fn held_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 64;
        let open = self.transaction.as_ref().filter(|it| !it.is_aborted);
        let queued = open.map_or(0, |it| it.bytes + it.args * OVERHEAD_BYTES);
        queued + self.watched.iter().map(|(_, key, _)| key.len() + OVERHEAD_BYTES).sum::<usize>()
    }

    pub(super) fn discard(&mut self) -> Action {
        if self.transaction.take().is_none() {
            return Action::Reply(Value::error("ERR DISCARD without MULTI"));
        }
        self.watched = Vec::new();
        Action::Reply(Value::OK)
    }

    pub(super) fn watch(&mut self, args: &[Bytes], node: &dyn Node) -> Action {
        if self.transaction.is_some() {
            return Action::Reply(Value::error("ERR WATCH inside MULTI is not allowed"));
        }
        let slots: Vec<u16> = args[1..].iter().map(|key| slot_of(key)).collect();
        if self.cluster {
            if slots.iter().any(|slot| *slot != slots[0]) {
                return Action::Reply(Value::error(CROSS_SLOT));
            }
            if let Some(moved) = self.redirection(slots[0], true, node) {
                return Action::Reply(Value::Error(moved));
            }
        }
        let namespace = self.namespace;
        // A key that is already watched keeps its version, so that changes since then are detected.
        let known =
            |key: &Bytes| self.watched.iter().any(|(other, held, _)| *other == namespace && held == key);
        let mut named = BTreeSet::new();
        let new = args[1..].iter().filter(|key| !known(key) && named.insert(*key));
        let keys: Vec<Bytes> = new.take(WATCHED_MAX + 1).map(|key| detached(key)).collect();
        if self.watched.len() + keys.len() > WATCHED_MAX {
            return Action::Reply(Value::error(format!("ERR more than {WATCHED_MAX} keys watched")));
        }
        if keys.is_empty() {
            return Action::Reply(Value::OK);
        }
        let calls = keys.iter().map(|key| {
            let commands =
                vec![ProgramCommand { namespace, args: vec![Bytes::from(names::WATCH), key.clone()] }];
            let slot = self.owner_slot(key);
            self.program(commands, Vec::new(), false, slot, Slots::Key(slot, key.clone()), node)
        });
        Action::Watch(calls.collect(), keys.into_iter().map(|key| (namespace, key)).collect())
    }

    /// Queues a command, or refuses it, which makes the transaction fail.
    pub(super) fn queue(&mut self, spec: &'static CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Action {
        // The stored scripts are not among the keys that a transaction can use.
        let is_on_library = spec.name.starts_with("script|") || spec.name.starts_with("function|");
        if is_subscription(spec) || is_on_library || (takes_steps(&spec.name) && !self.is_for_shard(spec)) {
            return self.reject("ERR Command not allowed inside a transaction".to_owned());
        }
        let slots = slots_of(spec, &args);
        if let Some(&slot) = slots.first() {
            if self.cluster && slots.iter().any(|other| *other != slot) {
                return self.reject(CROSS_SLOT.to_owned());
            }
            let may_write = is_write(spec) || (is_about_scripts(spec) && !spec.name.ends_with("_ro"));
            if let Some(moved) = self.redirection(slot, may_write, node) {
                return self.reject(moved);
            }
        }
        let transaction = self.transaction.as_mut().expect("one has begun");
        transaction.selected = selected_by(spec, &args).or(transaction.selected);
        transaction.args += args.len();
        transaction.bytes += args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum::<usize>();
        // A transaction becomes one log entry.
        let (args_max, bytes_max) = (usize_of(PROGRAM_ARGS_MAX) - WATCHED_MAX, node.value_bytes_max());
        if transaction.args > args_max || transaction.bytes > bytes_max {
            return self.reject(format!(
                "ERR the transaction is too large: its commands may have {args_max} arguments and {bytes_max} bytes \
                 in total; split it"
            ));
        }
        let selected = transaction.selected;
        match transaction.is_aborted {
            true => self.abort_transaction(),
            false => transaction.commands.push((spec, args.iter().map(|arg| detached(arg)).collect())),
        }
        self.trace.stage = Stage::Queued;
        if node.registry().monitors.is_used() {
            self.trace.namespace = selected.unwrap_or(self.namespace);
            self.trace.arg_count = args.len();
            self.trace.args = args;
        }
        Action::Reply(Value::Simple("QUEUED".into()))
    }

    pub(super) fn exec(&mut self, node: &dyn Node) -> Action {
        let Some(transaction) = self.transaction.take() else {
            return Value::error("ERR EXEC without MULTI").into();
        };
        let watched = std::mem::take(&mut self.watched);
        if transaction.is_aborted {
            return Value::error("EXECABORT Transaction discarded because of previous errors.").into();
        }
        if let Err(denial) = self.caller.check(|user| transaction.check(user, self.namespace)) {
            return Value::error(format!("NOPERM the ACL rules have changed since MULTI: {denial}")).into();
        }
        let mut slots = self.owner_slots(&transaction);
        slots.extend(watched.iter().map(|(namespace, key, _)| self.space.owner_slot(*namespace, key)));
        if slots.iter().all(|slot| *slot == slots[0]) {
            return self.execute(transaction, watched, slots.first().copied().map(Slots::One), node);
        }
        if self.space == Space::OneShard {
            return Value::error(ONE_DATABASE_NEEDED).into();
        }
        let why = match transaction.commands.iter().find(|(spec, args)| needs_one_slot(spec, args)) {
            _ if self.cluster => "give them a common {hash tag}".to_owned(),
            Some((spec, _)) if is_about_scripts(spec) => format!("'{}' {ONE_SLOT_NEEDED}", spec.name),
            Some((spec, _)) => {
                format!("'{}' needs its keys in one slot; give them a common {{hash tag}}", spec.name)
            }
            None => {
                return self.execute(transaction, watched, Some(Slots::Many(SlotSet::new(slots))), node);
            }
        };
        Value::error(format!("{SEVERAL_SLOTS}; {why}. Or use {}", self.one_shard_advice())).into()
    }

    /// Returns the slots that own the keys of a transaction.
    fn owner_slots(&self, transaction: &Transaction) -> Vec<u16> {
        let (mut slots, mut namespace) = (Vec::new(), self.namespace);
        for (spec, args) in &transaction.commands {
            namespace = selected_by(spec, args).unwrap_or(namespace);
            match self.space.fixed_slot(namespace) {
                Some(slot) => slots.extend(self.is_for_shard(spec).then_some(slot)),
                None => slots.extend(slots_of(spec, args)),
            }
        }
        slots
    }

    /// Executes a transaction whose keys, if it has any, belong to these `slots`.
    fn execute(
        &mut self,
        transaction: Transaction,
        watched: Vec<(u8, Bytes, u64)>,
        slots: Option<Slots>,
        node: &dyn Node,
    ) -> Action {
        let (mut slot, spans) = match slots {
            Some(Slots::Many(all)) => (all.iter().last(), Some(all)),
            Some(Slots::One(slot) | Slots::Key(slot, _)) => (Some(slot), None),
            None => (None, None),
        };
        let (mut program, mut amendments) = (Vec::new(), Vec::new());
        let mut parts = Vec::with_capacity(transaction.commands.len());
        let namespace = self.namespace;
        let (mut write, mut has_script, mut own) = (false, false, OwnReplies::new(node));
        for (spec, args) in transaction.commands {
            if self.is_for_shard(spec) {
                // A read lists the keys of the newest state, not of its view. Only the log makes that atomic.
                write |= is_write(spec) || matches!(&spec.name[..], "keys" | "scan" | "dbsize" | "randomkey");
                has_script |= is_about_scripts(spec);
                slot.get_or_insert_with(|| keyless_slot(spec, &args));
                amendments.extend(self.amendment(spec, &args, node).map(|it| (parts.len(), it)));
                program.push(ProgramCommand { namespace: self.namespace, args });
                parts.push(None);
            } else {
                parts.push(Some(own.build(spec, || self.local(spec, &args, node))));
            }
        }
        if let Some(error) = own.exceeded.filter(|_| write || has_script) {
            self.namespace = namespace;
            return error.into();
        }
        let Some(slot) = slot else { return Action::Execute(None, parts, Vec::new()) };
        // A transaction runs alone on its connection if it changes the database, or spans several slots.
        self.namespace_before_exec = (namespace != self.namespace || spans.is_some()).then_some(namespace);
        if program.is_empty() {
            // The shard must still check the watched keys. The reply of this additional command is ignored.
            let (namespace, key, _) = &watched[0];
            program.push(ProgramCommand { namespace: *namespace, args: version_of(key) });
        }
        let watched = watched.into_iter();
        let watched = watched.map(|(namespace, key, version)| Watched { namespace, key, version }).collect();
        if spans.is_some() {
            program.insert(0, directive::new(directive::TRANSACTION, []));
        }
        let (write, slots) = (write || spans.is_some(), spans.map_or(Slots::One(slot), Slots::Many));
        let call = self.program(program, watched, write, slot, slots, node);
        let call = if has_script { self.scripted(call) } else { call };
        Action::Execute(Some(call), parts, amendments)
    }
}

fn spans_slots(slots: &[u16]) -> bool {
    slots.iter().any(|slot| *slot != slots[0])
}

/// True for a script, and for a command that needs keys of several slots at once.
fn needs_one_slot(spec: &CommandSpec, args: &[Bytes]) -> bool {
    is_about_scripts(spec) || (splittable(&spec.name).is_none() && spans_slots(&slots_of(spec, args)))
}

/// The budget for the replies of a transaction that the session builds itself. They are in memory together.
struct OwnReplies {
    bytes_left: usize,
    bytes_max: usize,
    /// The error of a transaction with writes, once a reply has not fit.
    exceeded: Option<Value>,
}

impl OwnReplies {
    fn new(node: &dyn Node) -> OwnReplies {
        let bytes_max = OWN_REPLIES_BYTES_MAX.max(2 * node.value_bytes_max());
        OwnReplies { bytes_left: bytes_max, bytes_max, exceeded: None }
    }

    /// Returns the reply of a command, or an error if it exceeds the budget. Reports are then no longer executed; all other
    /// commands are, because later ones may depend on them.
    fn build(&mut self, spec: &CommandSpec, execute: impl FnOnce() -> Value) -> Value {
        let command = spec.name.split('|').next().unwrap_or_default();
        let is_report =
            matches!(command, "acl" | "cluster" | "command" | "config" | "info" | "pubsub" | "slowlog")
                || matches!(
                    &spec.name[..],
                    "client|list" | "client|kill" | "memory|stats" | "sentinel|sentinels"
                );
        let bytes_min = if is_report { REPORT_BYTES_MIN } else { 0 };
        if self.bytes_left >= bytes_min {
            let reply = execute();
            let bytes = value_bytes(&reply).max(bytes_min);
            let fits = bytes <= self.bytes_left.max(SHORT_REPLY_BYTES);
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            if fits {
                return reply;
            }
        }
        let why = format!("the replies are longer than {} bytes in total", self.bytes_max);
        self.exceeded.get_or_insert_with(|| Replies::discarded(&spec.name, &why));
        Value::error(format!("ERR {why}"))
    }
}

/// Copies an argument that the session keeps. A slice would keep the whole receive buffer alive, which may be mostly the
/// data of other connections.
fn detached(arg: &[u8]) -> Bytes {
    Bytes::copy_from_slice(arg)
}

/// Returns the namespace of a valid `SELECT`.
fn selected_by(spec: &CommandSpec, args: &[Bytes]) -> Option<u8> {
    let number = integer(args.get(1).filter(|_| spec.name == "select")?)?;
    u8::try_from(number).ok().filter(|number| *number < NAMESPACES)
}

fn version_of(key: &Bytes) -> Vec<Bytes> {
    vec![Bytes::from(names::VERSION), key.clone()]
}

/// True for commands over all keys, and for those that wait. A log entry of one shard cannot execute them.
fn takes_steps(name: &str) -> bool {
    let names = [
        "keys",
        "scan",
        "dbsize",
        "randomkey",
        "flushdb",
        "flushall",
        "wait",
        "waitaof",
        "monitor",
        "client|reply",
    ];
    let in_slot = ["cluster|countkeysinslot", "cluster|getkeysinslot"];
    let of_users = ["acl|setuser", "acl|deluser"];
    names.contains(&name) || in_slot.contains(&name) || of_users.contains(&name) || name.starts_with("debug")
}
