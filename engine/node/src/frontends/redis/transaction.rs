//! `MULTI`, `EXEC` and `DISCARD`. A transaction is one program on one slot, which checks the
//! versions of the watched keys. One over several slots or Redis databases gets a [coordinator](crate::transaction).

mod rest;
mod scripts;

use bytes::Bytes;
use net::protocol::{PROGRAM_ARGS_MAX, ProgramCommand, Watched};
use net::resp::{Value, Version};

use super::action::Action;
use super::command_stats::Stage;
use super::data::{ARGUMENT_BYTES, CROSS_SLOT, amendment, is_write, slots_of};
use super::session::{Node, Session, integer, is_about_scripts, is_subscription};
use super::watch::Watches;
use crate::access::User;
use crate::access::permission::Checked;
use crate::machine::directive::Space;
use crate::machine::names;
use crate::machine::redis::table::{CommandFlags, CommandSpec};
use crate::machine::redis::{NAMESPACES, OTHER_DATABASE};
use crate::machine::transaction::{has_patterns, lists_keys};
use crate::transaction::{ONE_DATABASE_NEEDED, ONE_SLOT_NEEDED, Transfer, is_splittable, message_slot};
pub(super) use rest::Rest;
pub(super) use scripts::is_flush_mode;

const SEVERAL_SLOTS: &str = "CROSSSLOT Keys in the transaction don't hash to the same slot";
/// Not null: a pool may give the connection to a caller that has watched nothing, and so does not expect a conflict.
const WATCH_FAILED: &str = "EXECABORT Transaction discarded because of: an earlier WATCH of this connection has failed; \
                            repeat the transaction from its start";
/// Limit on the arguments of a transaction, and on its watched keys. It leaves room for the directives of its program.
pub(super) const ARGS_MAX: usize = PROGRAM_ARGS_MAX as usize - 1024;

/// A command with its arguments.
type Queued = (&'static CommandSpec, Vec<Bytes>);

/// Where a command of a transaction is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// In the transaction's log entry.
    Shard,
    Session,
    /// In a task after that entry.
    Task,
    /// In a task that uses data. It cannot be atomic together with another command on data.
    Alone,
}

/// A transaction after `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    commands: Vec<Queued>,
    args: usize,
    bytes: usize,
    is_aborted: bool,
    /// True if the client has queued a script.
    has_scripts: bool,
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
        queued + self.watched.memory_bytes()
    }

    pub(super) fn discard(&mut self) -> Action {
        if self.transaction.take().is_none() {
            return Action::Reply(Value::error("ERR DISCARD without MULTI"));
        }
        self.watched = Watches::default();
        Action::Reply(Value::OK)
    }

    fn place_of(&self, spec: &CommandSpec) -> Place {
        match &spec.name[..] {
            _ if spec.has_keys() => Place::Shard,
            name if name.starts_with("function|") && spec.flags.contains(CommandFlags::WRITE) => Place::Alone,
            name if name.starts_with("function|") || name.starts_with("script|") => Place::Task,
            _ if self.is_for_shard(spec) => Place::Shard,
            "wait" | "waitaof" => Place::Task,
            "keys" | "scan" | "dbsize" | "randomkey" | "flushdb" | "flushall" => Place::Alone,
            _ => Place::Session,
        }
    }

    /// Queues a command, or refuses it, which makes the transaction fail.
    pub(super) fn queue(&mut self, spec: &'static CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Action {
        if is_subscription(spec) || is_never_queued(&spec.name) {
            return self.reject("ERR Command not allowed inside a transaction".to_owned());
        }
        let selected = self.transaction.as_ref().and_then(|it| it.selected).unwrap_or(self.namespace);
        if self.space == Space::OneShard && Transfer::of(selected, &args).is_some() {
            return self.reject(OTHER_DATABASE.to_owned());
        }
        // Only the cluster port has more to check.
        let slots = if self.cluster { slots_of(spec, &args) } else { Vec::new() };
        if let Some(&slot) = slots.first() {
            if slots.iter().any(|other| *other != slot) {
                return self.reject(CROSS_SLOT.to_owned());
            }
            let may_write = is_write(spec) || (is_about_scripts(spec) && !spec.name.ends_with("_ro"));
            if let Some(moved) = self.redirection(slot, may_write, node) {
                return self.reject(moved);
            }
        }
        let is_script = is_about_scripts(spec) && self.place_of(spec) == Place::Shard;
        let transaction = self.transaction.as_mut().expect("one has begun");
        transaction.has_scripts |= is_script;
        transaction.selected = selected_by(spec, &args).or(transaction.selected);
        transaction.args += args.len();
        transaction.bytes += args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum::<usize>();
        // A transaction becomes one log entry.
        let bytes_max = node.value_bytes_max();
        if transaction.args > ARGS_MAX || transaction.bytes > bytes_max {
            return self.reject(format!(
                "ERR the transaction is too large: its commands may have {ARGS_MAX} arguments and {bytes_max} bytes \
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
        let Some(mut transaction) = self.transaction.take() else {
            return Value::error("ERR EXEC without MULTI").into();
        };
        let watches = std::mem::take(&mut self.watched);
        if transaction.is_aborted {
            return Value::error("EXECABORT Transaction discarded because of previous errors.").into();
        }
        if let Err(denial) = self.caller.check(|user| transaction.check(user, self.namespace)) {
            return Value::error(format!("NOPERM the ACL rules have changed since MULTI: {denial}")).into();
        }
        if watches.has_failed {
            return Value::error(WATCH_FAILED).into();
        }
        let watched = watches.into_list();
        if let Err(why) = self.make_atomic(&mut transaction, !watched.is_empty()) {
            return Value::Error(format!("EXECABORT Transaction discarded because of: {why}")).into();
        }
        let mut slots = self.owner_slots(&transaction);
        slots.extend(watched.iter().map(|it| self.space.owner_slot(it.namespace, &it.key)));
        if !spans_slots(&slots) {
            return self.execute(transaction, watched, slots.first().map(|slot| (*slot, false)), node);
        }
        let mut for_shards =
            transaction.commands.iter().filter(|(spec, _)| self.place_of(spec) == Place::Shard);
        if self.space == Space::OneShard {
            let uses_any_key =
                |(spec, args): &&Queued| is_about_scripts(spec) || has_patterns(args) || lists_keys(args);
            return match for_shards.find(uses_any_key) {
                Some((spec, _)) => {
                    let name = if transaction.has_scripts || !is_about_scripts(spec) {
                        &spec.name
                    } else {
                        "flushdb"
                    };
                    Value::Error(format!(
                        "EXECABORT Transaction discarded because of: '{name}' {ONE_DATABASE_NEEDED}"
                    ))
                    .into()
                }
                None => self.execute(transaction, watched, Some((slots[0], true)), node),
            };
        }
        let why = match for_shards.find(|(spec, args)| needs_one_slot(spec, args)) {
            _ if self.cluster => "give them a common {hash tag}".to_owned(),
            Some((spec, _)) if is_about_scripts(spec) => format!("'{}' {ONE_SLOT_NEEDED}", spec.name),
            Some((spec, _)) => {
                format!("'{}' needs its keys in one slot; give them a common {{hash tag}}", spec.name)
            }
            None => return self.execute(transaction, watched, Some((slots[0], true)), node),
        };
        Value::error(format!("{SEVERAL_SLOTS}; {why}. Or use {}", self.one_shard_advice())).into()
    }

    /// Rewrites the commands that would not take effect in their place.
    ///
    /// # Errors
    /// The reason if that is impossible.
    fn make_atomic(&mut self, transaction: &mut Transaction, has_watches: bool) -> Result<(), String> {
        let Transaction { commands, has_scripts, .. } = transaction;
        scripts::anticipate(commands);
        let uses_data = |(spec, _): &&Queued| matches!(self.place_of(spec), Place::Shard | Place::Alone);
        if !has_watches && commands.iter().filter(uses_data).nth(1).is_none() {
            return Ok(());
        }
        // All scripts of a program have the same rights.
        let may_flush = !*has_scripts || self.caller.user().is_some_and(User::is_unrestricted);
        for command in commands.iter_mut().filter(|(spec, _)| self.place_of(spec) == Place::Alone) {
            let (name, is_one_shard) = (&command.0.name[..], self.space == Space::OneShard);
            let advice = match name {
                // Its reply is an error.
                "flushdb" | "flushall" if !is_flush_mode(&command.1[1..]) => continue,
                "flushdb" if is_one_shard && may_flush => {
                    *command = scripts::flush();
                    continue;
                }
                "flushall" if is_one_shard => ", or use FLUSHDB".to_owned(),
                _ if is_one_shard || name.contains('|') => String::new(),
                _ => format!(", or use {}", self.one_shard_advice()),
            };
            return Err(format!(
                "'{name}' cannot be atomic together with the other commands or the watched keys; send it outside the \
                 transaction{advice}"
            ));
        }
        Ok(())
    }

    /// Returns the slots that own the keys of a transaction.
    fn owner_slots(&self, transaction: &Transaction) -> Vec<u16> {
        let (mut slots, mut namespace) = (Vec::new(), self.namespace);
        for (spec, args) in &transaction.commands {
            namespace = selected_by(spec, args).unwrap_or(namespace);
            match self.space.fixed_slot(namespace) {
                Some(slot) => slots.extend((self.place_of(spec) == Place::Shard).then_some(slot)),
                None => slots.extend(slots_of(spec, args)),
            }
        }
        slots
    }

    /// Executes a transaction. If it has keys, `place` has one of their owner slots, and true if they have others too.
    fn execute(
        &mut self,
        transaction: Transaction,
        watched: Vec<Watched>,
        place: Option<(u16, bool)>,
        node: &dyn Node,
    ) -> Action {
        let (mut slot, mut spans) = (place.map(|it| it.0), place.is_some_and(|it| it.1));
        let (mut program, mut amendments) = (Vec::new(), Vec::new());
        let mut parts = Vec::with_capacity(transaction.commands.len());
        let (mut namespace, mut version) = (self.namespace, self.version);
        let (mut write, mut has_script, mut rest) = (false, false, Rest::new(node));
        for (spec, args) in transaction.commands {
            if self.place_of(spec) == Place::Shard {
                // A read lists the keys of the newest state, not of its view. Only the log makes that atomic.
                write |= is_write(spec) || (!spec.has_keys() && lists_keys(&args));
                has_script |= is_about_scripts(spec);
                let own = *slot.get_or_insert_with(|| message_slot(self.space, namespace));
                spans |= spec.name == "publish" && own != message_slot(self.space, namespace);
                amendments.extend(amendment(spec, &args, version, node).map(|it| (parts.len(), it)));
                program.push(ProgramCommand { namespace, args });
                parts.push(None);
            } else {
                namespace = selected_by(spec, &args).unwrap_or(namespace);
                version = version_by(spec, &args).unwrap_or(version);
                parts.push(Some(rest.add((parts.len(), spec, args), self, node)));
            }
        }
        if let Some(error) = rest.exceeded.take().filter(|_| write || has_script) {
            return error.into();
        }
        self.rest = (!rest.is_empty()).then(|| Box::new(rest));
        let Some(slot) = slot else { return Action::Execute(None, parts, Vec::new()) };
        if program.is_empty() {
            // The shard must still check the watched keys. The reply of this additional command is ignored.
            let Watched { namespace, key, .. } = &watched[0];
            program.push(ProgramCommand { namespace: *namespace, args: version_of(key) });
        }
        // A command that may use any key of its slot cannot have a coordinator, so its messages stay in its shard.
        let spans = spans
            && (place.is_some_and(|it| it.1)
                || !(has_script || program.iter().any(|it| has_patterns(&it.args))));
        let call = self.program(program, watched, write, (slot, spans), node);
        let call = if has_script { self.scripted(call, transaction.has_scripts) } else { call };
        Action::Execute(Some(call), parts, amendments)
    }
}

fn spans_slots(slots: &[u16]) -> bool {
    slots.iter().any(|slot| *slot != slots[0])
}

/// True for a script, and for a command that needs keys of several slots at once.
fn needs_one_slot(spec: &CommandSpec, args: &[Bytes]) -> bool {
    is_about_scripts(spec) || (!is_splittable(&spec.name) && spans_slots(&slots_of(spec, args)))
}

/// Copies an argument that the session keeps. A slice would keep the whole receive buffer alive, which may be mostly the
/// data of other connections.
pub(super) fn detached(arg: &[u8]) -> Bytes {
    Bytes::copy_from_slice(arg)
}

/// Returns the namespace of a valid `SELECT`.
fn selected_by(spec: &CommandSpec, args: &[Bytes]) -> Option<u8> {
    let number = integer(args.get(1).filter(|_| spec.name == "select")?)?;
    u8::try_from(number).ok().filter(|number| *number < NAMESPACES)
}

/// Returns the protocol that a `HELLO` asks for.
fn version_by(spec: &CommandSpec, args: &[Bytes]) -> Option<Version> {
    match integer(args.get(1).filter(|_| spec.name == "hello")?)? {
        2 => Some(Version::Resp2),
        3 => Some(Version::Resp3),
        _ => None,
    }
}

fn version_of(key: &Bytes) -> Vec<Bytes> {
    vec![Bytes::from(names::VERSION), key.clone()]
}

/// True for the commands that no transaction may have, apart from those that subscribe.
fn is_never_queued(name: &str) -> bool {
    let in_slot = ["cluster|countkeysinslot", "cluster|getkeysinslot"];
    let others = ["monitor", "client|reply", "acl|setuser", "acl|deluser"];
    in_slot.contains(&name) || others.contains(&name) || name.starts_with("debug")
}
