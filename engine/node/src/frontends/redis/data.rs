//! Commands about keys: selects the shards and the operations for them.

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{Access, Mutation, Op, ProgramCommand, Watched, WriteConsistency};
use net::resp::{Value, Version};
use net::slot::{SLOT_COUNT, slot_of};

use super::action::{Action, Amendment, Scan, Task};
use super::cluster::moved;
use super::session::{NOT_AN_INTEGER, Node, SYNTAX, Session, integer, is_about_scripts};
use super::transaction::is_flush_mode;
use super::{info, pubsub};
use crate::machine::HashPosition;
use crate::machine::directive::Space;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::machine::redis::{Kind, glob};
use crate::pipeline::{Call, Shape};
use crate::transaction::{Transfer, is_splittable, message_slot};

pub(super) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// Bytes that an argument takes in a log entry in addition to its own.
pub(super) const ARGUMENT_BYTES: usize = 8;
/// Limit for the fast path; the command itself checks longer times to live.
const SIMPLE_TTL_MS_MAX: i64 = 1 << 50;

impl Session {
    /// Fast path for the most frequent commands, which need neither a program nor the command table.
    pub(super) fn simple(&mut self, args: &[Bytes], node: &dyn Node) -> Option<Action> {
        let (name, key) = match args {
            [name, key, ..] if name.len() <= 6 && !key.is_empty() => (name, key),
            _ => return None,
        };
        if self.space != Space::Sharded || self.subscriber.is_active() {
            return None;
        }
        let is = |wanted: &[u8]| name.eq_ignore_ascii_case(wanted);
        let consistency = self.consistency();
        let (known_as, op, shape) = match args {
            [_, _] if is(b"get") => ("get", Op::Get { key: key.clone(), consistency }, Shape::Value),
            [_, _] if is(b"exists") => {
                ("exists", Op::Exists { key: key.clone(), consistency }, Shape::Exists)
            }
            [_, _] if is(b"del") => ("del", write(Mutation::Delete { key: key.clone() }), Shape::Removed),
            [_, _] if is(b"unlink") => {
                ("unlink", write(Mutation::Delete { key: key.clone() }), Shape::Removed)
            }
            [_, _, value, options @ ..] if is(b"set") => {
                let ttl_ms = simple_ttl(options)?;
                let put = Mutation::Put { key: key.clone(), value: value.clone(), ttl_ms };
                ("set", write(put), Shape::Stored)
            }
            _ => return None,
        };
        self.last_command = known_as;
        Some(Action::Call(self.call(slot_of(key), op, shape, node)))
    }

    #[inline]
    fn call(&self, slot: u16, op: Op, shape: Shape, node: &dyn Node) -> Call {
        Call {
            redirects: self.cluster,
            ..Call::new((node.shard_of_slot(slot), slot), self.namespace, op, shape)
        }
    }

    /// Returns the slot whose shard holds a key of the selected database.
    pub(super) fn owner_slot(&self, key: &[u8]) -> u16 {
        self.space.owner_slot(self.namespace, key)
    }

    /// Returns the common slot of keys; `None` if there are no keys, and the database has no slot of its own.
    ///
    /// # Errors
    /// The reply for keys of several slots.
    pub(super) fn slot_of_keys<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<Option<u16>, Value> {
        if let Some(slot) = self.space.fixed_slot(self.namespace) {
            return Ok(Some(slot));
        }
        let mut slots = keys.map(|key| slot_of(key));
        let first = slots.next();
        match slots.all(|slot| Some(slot) == first) {
            true => Ok(first),
            false if self.cluster => Err(Value::error(CROSS_SLOT)),
            // Clients of the plain port may not know what a slot is.
            false => Err(Value::Error(format!(
                "{CROSS_SLOT}; give them a common {{hash tag}}, or use {}",
                self.one_shard_advice()
            ))),
        }
    }

    /// Names the port on which a command may use any keys.
    pub(super) fn one_shard_advice(&self) -> String {
        let number = self.one_shard_port.map(|port| format!(" {port}")).unwrap_or_default();
        format!("the Redis port{number} (listen.resp_one_shard), which has its own databases")
    }

    /// True for commands that a shard executes as part of a program.
    pub(super) fn is_for_shard(&self, spec: &CommandSpec) -> bool {
        let reads_all_keys = || matches!(&spec.name[..], "keys" | "scan" | "dbsize" | "randomkey");
        spec.has_keys()
            || is_publish(spec)
            || is_about_scripts(spec)
            || (self.space == Space::OneShard && reads_all_keys())
    }

    /// Returns the owner slot of a command's keys, if they all have the same.
    pub(super) fn only_slot(&self, spec: &CommandSpec, args: &[Bytes]) -> Option<u16> {
        let mut slots = table::keys(spec, args).ok()?.map(|key| self.owner_slot(key));
        slots.next().filter(|first| slots.all(|slot| slot == *first))
    }

    /// Returns the action for a command that a shard executes.
    pub(super) fn data(&mut self, spec: &CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Action {
        if self.space == Space::OneShard
            && let Some(transfer) = Transfer::of(self.namespace, &args)
        {
            return Action::Task(Task::Transfer(Box::new(transfer)));
        }
        let amendment = amendment(spec, &args, self.version, node);
        match (self.route(spec, args, node), amendment) {
            (Ok(call), Some(amendment)) => Action::Amended(call, amendment),
            (Ok(call), None) => Action::Call(call),
            (Err(error), _) => error.into(),
        }
    }

    /// Returns the call that executes one command as a program.
    ///
    /// # Errors
    /// The reply for keys of several slots.
    pub(super) fn route(&self, spec: &CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Result<Call, Value> {
        let keys = || table::keys(spec, &args).into_iter().flatten();
        let (slot, spans) = match self.slot_of_keys(keys()) {
            Ok(slot) => (slot.unwrap_or_else(|| message_slot(self.space, self.namespace)), false),
            Err(_) if !self.cluster && is_splittable(&spec.name) => (slot_of(&args[1]), true),
            Err(error) => return Err(error),
        };
        let commands = vec![ProgramCommand { namespace: self.namespace, args }];
        let mut call = self.program(commands, Vec::new(), is_write(spec), (slot, spans), node);
        if spans {
            call.shape = Shape::Command;
        }
        Ok(call)
    }

    /// Returns the call for commands in the databases of this port. They use `slot`, and others too if the call `spans`.
    pub(super) fn program(
        &self,
        commands: Vec<ProgramCommand>,
        watched: Vec<Watched>,
        write: bool,
        (slot, spans): (u16, bool),
        node: &dyn Node,
    ) -> Call {
        let consistency = match write {
            true => Access::Write(WriteConsistency::Strong),
            false => Access::Read(self.consistency()),
        };
        // In Redis Cluster, every node takes a message for every channel.
        let redirects =
            self.cluster && !commands.iter().any(|it| it.args[0].eq_ignore_ascii_case(b"publish"));
        let (place, database) = ((node.shard_of_slot(slot), slot), (self.space, self.namespace));
        Call { redirects, ..Call::of_commands((place, spans), database, (commands, watched), consistency) }
    }

    /// Returns the action for commands over all keys, and for other commands with several steps.
    pub(super) fn whole(&mut self, spec: &CommandSpec, args: &[Bytes], node: &dyn Node) -> Option<Action> {
        let (namespace, consistency) = (self.namespace, self.consistency());
        let task = match &spec.name[..] {
            "scan" if self.space == Space::OneShard => {
                let scan = self.parse_scan(args).ok()?;
                let has_prefix = !glob::literal_prefix(scan.pattern.as_ref()?).is_empty();
                return (has_prefix && HashPosition::of_cursor(scan.cursor).is_some())
                    .then_some(Action::Task(Task::Scan { scan, any: true }));
            }
            "randomkey" if self.space == Space::OneShard => return None,
            "config|set" => return super::config::set_in_cluster(args, self.port(), node),
            "keys" => Task::Keys { namespace, pattern: args[1].clone(), consistency },
            "dbsize" => Task::Size { namespace, consistency },
            "randomkey" => Task::RandomKey { namespace, consistency },
            "flushdb" | "flushall" if !is_flush_mode(&args[1..]) => return Some(Value::error(SYNTAX).into()),
            "flushdb" | "flushall" => {
                Task::Flush { namespace: (spec.name == "flushdb").then_some(namespace) }
            }
            "scan" => match self.scan(args, node) {
                Ok(task) => task,
                Err(error) => return Some(Value::error(error).into()),
            },
            "wait" => match wait(args) {
                Ok(task) => task,
                Err(error) => return Some(Value::error(error).into()),
            },
            "debug|sleep" | "debug" => self.debug(args)?,
            "info" => info::keyspace_task(args, self.port(), node)?,
            "cluster|countkeysinslot" | "cluster|getkeysinslot" if self.cluster => {
                return Some(self.keys_in_slot(spec, args, node));
            }
            _ => return None,
        };
        Some(Action::Task(task))
    }

    fn parse_scan(&self, args: &[Bytes]) -> Result<Scan, &'static str> {
        let cursor = std::str::from_utf8(&args[1]).ok().and_then(|text| text.parse().ok());
        let cursor = cursor.ok_or("ERR invalid cursor")?;
        let (mut pattern, mut count, mut kind) = (None, 10, None);
        let options = args[2..].chunks(2);
        for option in options {
            match option {
                [name, wanted] if name.eq_ignore_ascii_case(b"match") => pattern = Some(wanted.clone()),
                [name, wanted] if name.eq_ignore_ascii_case(b"count") => {
                    let wanted = integer(wanted).ok_or(NOT_AN_INTEGER)?;
                    if wanted < 1 {
                        return Err(SYNTAX);
                    }
                    count = u32::try_from(wanted).unwrap_or(u32::MAX);
                }
                [name, wanted] if name.eq_ignore_ascii_case(b"type") => {
                    kind = Some(Bytes::from(wanted.to_ascii_lowercase()));
                }
                _ => return Err(SYNTAX),
            }
        }
        let (namespace, consistency) = (self.namespace, self.consistency());
        let is_one_shard = self.space == Space::OneShard;
        Ok(Scan { namespace, is_one_shard, cursor, pattern, count, kind, consistency, begun_us: None })
    }

    fn scan(&mut self, args: &[Bytes], node: &dyn Node) -> Result<Task, &'static str> {
        let mut scan = self.parse_scan(args)?;
        if scan.cursor == 0 {
            self.scan_begun_us = Some(node.wall_us());
        }
        scan.begun_us = self.scan_begun_us;
        let is_known = |name: &Bytes| Kind::ALL.iter().any(|kind| name == kind.name());
        if scan.kind.as_ref().is_some_and(is_known) {
            return Ok(Task::Scan { scan, any: true });
        }
        let any = scan.kind.take().is_none_or(|name| name == "string");
        Ok(Task::Scan { scan, any })
    }

    fn debug(&self, args: &[Bytes]) -> Option<Task> {
        if !args.get(1)?.eq_ignore_ascii_case(b"sleep") {
            return None;
        }
        let seconds: f64 = std::str::from_utf8(args.get(2)?).ok()?.parse().unwrap_or(0.0);
        let ms = std::time::Duration::try_from_secs_f64(seconds).unwrap_or_default().as_millis();
        Some(Task::Sleep { ms: u64::try_from(ms).unwrap_or(u64::MAX) })
    }

    fn keys_in_slot(&self, spec: &CommandSpec, args: &[Bytes], node: &dyn Node) -> Action {
        let Some(slot) = integer(&args[2]) else { return Action::Reply(Value::error(NOT_AN_INTEGER)) };
        let slot = u16::try_from(slot).ok().filter(|slot| *slot < SLOT_COUNT);
        let consistency = self.consistency();
        if spec.name == "cluster|countkeysinslot" {
            let Some(slot) = slot else { return Action::Reply(Value::error("ERR Invalid slot")) };
            let op = Op::Count { slots: SlotRange { first: slot, last: slot }, consistency };
            return Action::Call(self.call(slot, op, Shape::Count, node));
        }
        let Some(count) = integer(&args[3]) else { return Action::Reply(Value::error(NOT_AN_INTEGER)) };
        match (slot, u32::try_from(count)) {
            (Some(slot), Ok(count)) => Action::Task(Task::KeysInSlot { slot, count, consistency }),
            _ => Action::Reply(Value::error("ERR Invalid slot or number of keys")),
        }
    }

    /// Returns the redirection for a slot that this node does not serve, without contacting the shard.
    pub(super) fn redirection(&self, slot: u16, write: bool, node: &dyn Node) -> Option<String> {
        if !self.cluster {
            return None;
        }
        let shard = node.shard_of_slot(slot);
        // Without a known leader there is no redirection; the request waits until there is one.
        let leader = node.leader_of(shard)?;
        let here = leader == node.id() || (self.follower && !write && node.hosts(shard));
        (!here).then(|| moved(slot, Some(leader), node))
    }
}

/// Returns the change that the shard's reply to a command needs.
pub(super) fn amendment(
    spec: &CommandSpec,
    args: &[Bytes],
    version: Version,
    node: &dyn Node,
) -> Option<Amendment> {
    if is_publish(spec) {
        // Counted now: a subscriber may leave as soon as it has the message.
        return Some(Amendment::Receivers(pubsub::receivers(node, &args[1], spec.name == "spublish")));
    }
    let has_score = args.len() > 3 && spec.name.ends_with("rank");
    let is_short = spec.has_short_reply && !has_score;
    let may_differ = spec.level.has_redis_types() && !is_short && !is_about_scripts(spec);
    (may_differ && version == Version::Resp2).then(|| Amendment::Reshape(args.to_vec()))
}

/// True if a command goes through the log.
pub(super) fn is_write(spec: &CommandSpec) -> bool {
    spec.flags.contains(CommandFlags::WRITE) || is_publish(spec)
}

pub(super) fn is_publish(spec: &CommandSpec) -> bool {
    matches!(&spec.name[..], "publish" | "spublish")
}

/// Returns the hash slots of a command's keys. `resolve` must have accepted the command.
pub(super) fn slots_of(spec: &CommandSpec, args: &[Bytes]) -> Vec<u16> {
    table::keys(spec, args).map(|keys| keys.map(|key| slot_of(key)).collect()).unwrap_or_default()
}

fn write(mutation: Mutation) -> Op {
    Op::Write { session: None, consistency: WriteConsistency::Strong, mutations: vec![mutation] }
}

/// Parses the options of a plain `SET` with an optional time to live; `None` if there are other options.
fn simple_ttl(options: &[Bytes]) -> Option<Option<u64>> {
    let (unit, number) = match options {
        [] => return Some(None),
        [unit, number] => (unit, integer(number)?),
        _ => return None,
    };
    let ms = match () {
        () if unit.eq_ignore_ascii_case(b"ex") => number.checked_mul(1000)?,
        () if unit.eq_ignore_ascii_case(b"px") => number,
        () => return None,
    };
    (1..SIMPLE_TTL_MS_MAX).contains(&ms).then(|| u64::try_from(ms).ok())
}

fn wait(args: &[Bytes]) -> Result<Task, &'static str> {
    let replicas = integer(&args[1]).ok_or(NOT_AN_INTEGER)?;
    let timeout = integer(&args[2]).ok_or("ERR timeout is not an integer or out of range")?;
    let timeout_ms = u64::try_from(timeout).map_err(|_| "ERR timeout is negative")?;
    Ok(Task::Wait { local: None, replicas, timeout_ms: (timeout_ms > 0).then_some(timeout_ms) })
}
