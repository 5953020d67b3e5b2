//! Commands about keys: selects the shards and the operations for them.

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{Access, Mutation, Op, PROGRAM_ARGS_MAX, Program, ProgramCommand, WriteConsistency};
use net::resp::{Value, Version};
use net::slot::{SLOT_COUNT, slot_of};

use super::action::{Action, Amendment, Call, Merge, Scan, Shape, SlotSet, Slots, Task, Touches};
use super::cluster::moved;
use super::session::{NOT_AN_INTEGER, Node, SYNTAX, Session, integer, is_about_scripts};
use super::transaction::is_flush_mode;
use super::{info, pubsub};
use crate::machine::HashPosition;
use crate::machine::directive::Space;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::machine::redis::{Kind, glob};
use crate::width::usize_of;

pub(super) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// Bytes that an argument takes in a log entry in addition to its own.
pub(super) const ARGUMENT_BYTES: usize = 8;
/// Bytes that the limit on a single command counts for each argument, in addition to its own.
const LENGTH_BYTES: usize = 4;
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
        let slot = slot_of(key);
        let touches = Touches { write: op.is_write(), slots: Slots::Key(slot, key.clone()) };
        let shard = node.shard_of_slot(slot);
        Some(Action::Call(Call { shard, slot, namespace: self.namespace, op, shape, touches }))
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
        format!("the one-shard port{number} (listen.resp_one_shard), which has its own databases")
    }

    /// True for commands that a shard executes as part of a program.
    pub(super) fn is_for_shard(&self, spec: &CommandSpec) -> bool {
        let reads_all_keys = || matches!(&spec.name[..], "keys" | "scan" | "dbsize" | "randomkey");
        spec.has_keys()
            || is_publish(spec)
            || is_about_scripts(spec)
            || (self.space == Space::OneShard && reads_all_keys())
    }

    /// Returns how a command is split if its keys have several slots; `None` if it is refused then.
    pub(super) fn way_to_split(&self, spec: &CommandSpec) -> Option<Split> {
        splittable(&spec.name).filter(|_| !self.cluster && self.space == Space::Sharded)
    }

    /// Returns the owner slot of a command's keys, if they all have the same.
    pub(super) fn only_slot(&self, spec: &CommandSpec, args: &[Bytes]) -> Option<u16> {
        let mut slots = table::keys(spec, args).ok()?.map(|key| self.owner_slot(key));
        slots.next().filter(|first| slots.all(|slot| slot == *first))
    }

    /// Returns the action for a command that a shard executes.
    pub(super) fn data(&mut self, spec: &CommandSpec, args: Vec<Bytes>, node: &dyn Node) -> Action {
        if let Some(kind) = self.way_to_split(spec) {
            let slots = slots_of(spec, &args);
            if slots.iter().any(|slot| *slot != slots[0]) {
                return self.split(spec, kind, &args, &slots, node);
            }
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
        let slot = self.slot_of_keys(keys())?.unwrap_or_else(|| keyless_slot(spec, &args));
        let mut all = keys();
        let slots = match (all.next(), all.next()) {
            (Some(key), None) => Slots::Key(slot, key.clone()),
            _ => Slots::One(slot),
        };
        drop(all);
        let commands = vec![ProgramCommand { namespace: self.namespace, args }];
        Ok(self.program(commands, Vec::new(), is_write(spec), slot, slots, node))
    }

    /// Returns the call for commands in the databases of this port.
    pub(super) fn program(
        &self,
        mut commands: Vec<ProgramCommand>,
        watched: Vec<net::protocol::Watched>,
        write: bool,
        slot: u16,
        slots: Slots,
        node: &dyn Node,
    ) -> Call {
        let consistency = match write {
            true => Access::Write(WriteConsistency::Strong),
            false => Access::Read(self.consistency()),
        };
        if let Some(directive) = self.space.directive() {
            commands.insert(0, directive);
        }
        Call {
            shard: node.shard_of_slot(slot),
            slot,
            namespace: self.namespace,
            op: Op::Execute { program: Program { slot, watched, commands }, consistency },
            shape: Shape::Program,
            touches: Touches { write, slots },
        }
    }

    /// Sends each shard the part of the command with its keys. The command is atomic per shard, but not
    /// across shards.
    fn split(
        &self,
        spec: &CommandSpec,
        kind: Split,
        args: &[Bytes],
        slots: &[u16],
        node: &dyn Node,
    ) -> Action {
        let pieces = match pieces(kind, args, slots, node) {
            Ok(pieces) => pieces,
            Err(error) => return Action::Reply(error),
        };
        let merge = kind.merge(&pieces);
        let calls = pieces.into_iter().map(|piece| {
            let touched = Slots::Many(SlotSet::new(piece.keys.iter().map(|key| slots[*key]).collect()));
            let commands = vec![ProgramCommand { namespace: self.namespace, args: piece.args }];
            self.program(commands, Vec::new(), is_write(spec), slots[piece.keys[0]], touched, node)
        });
        Action::Calls(calls.collect(), merge)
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
            return Action::Call(Call {
                shard: node.shard_of_slot(slot),
                slot,
                namespace: self.namespace,
                op: Op::Count { slots: SlotRange { first: slot, last: slot }, consistency },
                shape: Shape::Count,
                touches: Touches { write: false, slots: Slots::One(slot) },
            });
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

/// Returns the slot for a command without keys. The messages of a channel share a shard, which keeps them in order.
pub(super) fn keyless_slot(spec: &CommandSpec, args: &[Bytes]) -> u16 {
    if is_publish(spec) { slot_of(&args[1]) } else { 0 }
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

/// Commands that can be split by key, and how their results are combined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Split {
    Counts,
    Reads,
    Stores,
}

impl Split {
    /// Returns how to combine the replies to the pieces.
    pub fn merge(self, pieces: &[Piece]) -> Merge {
        match self {
            Split::Counts => Merge::Sum,
            Split::Stores => Merge::Ok,
            Split::Reads => Merge::Order(pieces.iter().map(|piece| piece.keys.clone()).collect()),
        }
    }
}

pub(super) fn splittable(name: &str) -> Option<Split> {
    match name {
        "del" | "unlink" | "exists" | "touch" => Some(Split::Counts),
        "mget" => Some(Split::Reads),
        "mset" => Some(Split::Stores),
        _ => None,
    }
}

/// The part of a command for one shard.
pub(super) struct Piece {
    pub shard: u32,
    pub args: Vec<Bytes>,
    /// Positions of its keys among all keys of the command.
    pub keys: Vec<usize>,
    bytes: usize,
}

/// Splits a command into one piece for each shard, which executes it atomically. `slots` are those of the keys.
///
/// # Errors
/// The error for the client if a shard would refuse its piece. It is found here, so that no other shard executes its own.
pub(super) fn pieces(
    kind: Split,
    args: &[Bytes],
    slots: &[u16],
    node: &dyn Node,
) -> Result<Vec<Piece>, Value> {
    if kind == Split::Stores && args.len().is_multiple_of(2) {
        return Err(Value::error("ERR wrong number of arguments for 'mset' command"));
    }
    let step = if kind == Split::Stores { 2 } else { 1 };
    let (key_bytes_max, value_bytes_max) = (node.key_bytes_max(), node.value_bytes_max());
    let bytes_max = key_bytes_max + value_bytes_max;
    let mut pieces: Vec<Piece> = Vec::new();
    for (position, (slot, added)) in slots.iter().zip(args[1..].chunks(step)).enumerate() {
        let shard = node.shard_of_slot(*slot);
        let at = pieces.iter().position(|piece| piece.shard == shard).unwrap_or_else(|| {
            let (args, bytes) = (vec![args[0].clone()], LENGTH_BYTES + args[0].len());
            pieces.push(Piece { shard, args, keys: Vec::new(), bytes });
            pieces.len() - 1
        });
        let piece = &mut pieces[at];
        piece.args.extend_from_slice(added);
        piece.keys.push(position);
        piece.bytes += added.iter().map(|arg| LENGTH_BYTES + arg.len()).sum::<usize>();
        let error = if added[0].len() > key_bytes_max {
            format!("ERR a key may have at most {key_bytes_max} bytes (limits.key_bytes_max)")
        } else if added.get(1).is_some_and(|value| value.len() > value_bytes_max) {
            format!("ERR a value may have at most {value_bytes_max} bytes (limits.value_bytes_max)")
        } else if piece.bytes > bytes_max || piece.args.len() > usize_of(PROGRAM_ARGS_MAX) {
            format!(
                "ERR a command or transaction may have at most {PROGRAM_ARGS_MAX} arguments and {bytes_max} bytes for \
                 one shard (limits.value_bytes_max and key_bytes_max); divide it"
            )
        } else {
            continue;
        };
        return Err(Value::Error(error));
    }
    Ok(pieces)
}

fn wait(args: &[Bytes]) -> Result<Task, &'static str> {
    let replicas = integer(&args[1]).ok_or(NOT_AN_INTEGER)?;
    let timeout = integer(&args[2]).ok_or("ERR timeout is not an integer or out of range")?;
    let timeout_ms = u64::try_from(timeout).map_err(|_| "ERR timeout is negative")?;
    Ok(Task::Wait { local: None, replicas, timeout_ms: (timeout_ms > 0).then_some(timeout_ms) })
}
