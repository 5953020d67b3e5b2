//! Admission of programs: their directives, commands, keys and size, and the way that each takes from here.

use bytes::{Bytes, BytesMut};
use net::keys::{self, list::List};
use net::map::SlotRange;
use net::protocol::{
    Access, Op, Oversize, Program, ProgramCommand, Refusal, Request, Watched, WriteConsistency,
};
use raft::mutation::Mutation;

use super::checks::{Checks, check_session, len64};
use super::polls::is_long_poll;
use crate::cluster::level::Level;
use crate::convert::SEVERAL_SHARDS;
use crate::core::overload::condition::adds_data;
use crate::core::replica::{Change, Query, Scan};
use crate::core::{Core, CoreConfig, Origin};
use crate::host::command_memory;
use crate::machine::command::request_bytes;
use crate::machine::directive::{self, Space};
use crate::machine::early::{self, Reduced};
use crate::machine::names::{FLUSH, LIST};
use crate::machine::redis::NAMESPACES;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec, ProgramRules};
use crate::machine::replay::Replay;
use crate::machine::transaction::Step;
use crate::machine::{LISTED_SLOTS_MAX, StampedLimits, polls};
use crate::width::usize_of;

/// Number of arguments up to which the executor runs a program itself; a longer one runs on a reader thread.
pub(crate) const LIGHT_ARGS_MAX: usize = 64;
/// Size reserved in an entry in addition to one key and one value of the largest size.
const ENTRY_RESERVE_BYTES: u64 = 4096;

/// True for a command that the executor may start.
pub(crate) fn is_light(spec: &CommandSpec) -> bool {
    spec.flags.contains(CommandFlags::FAST) || spec.program.contains(ProgramRules::BOUNDED_BY_ROWS)
}

impl Core {
    /// Checks a program, and passes it on to its replica.
    pub(crate) fn on_program(
        &mut self,
        origin: Origin,
        request: &Request,
        program: &Program,
        access: Access,
    ) -> Result<(), Refusal> {
        let may_write = matches!(access, Access::Write(_));
        let is_step = may_write && Step::of(program).is_some();
        if may_write && !(is_step && Step::releases(&request.op)) {
            self.admit_write()?;
        }
        let is_light = self.checks().check_program(request.shard, program, may_write)?;
        match access {
            _ if is_step => self.write(
                origin,
                request,
                Change::Program { program, value_bytes_max: self.checks().stamped_limits() },
            ),
            _ if is_long_poll(&request.op) => self.hold(origin, request, program),
            Access::Read(consistency) if keys::arguments(program, LIST).is_some() => {
                let query = list_query(program, self.checks().slots(request.shard)?)?;
                self.read(origin, request, query, consistency)
            }
            Access::Write(_) if early::is_in(program) => {
                // The waiting puts come before this entry, and may write the keys of its reads.
                self.propose_waiting(request.shard);
                let clock = self.clock();
                match self.recent.reduce(self.shards.replica_mut(request.shard), program, clock) {
                    Some(Reduced::Mutations(namespace, mutations)) => {
                        // A program is never answered before its commit.
                        let (session, consistency) = (program.stamp(), WriteConsistency::Strong);
                        let op = Op::Write { session, consistency, mutations };
                        self.execute(origin, &Request { namespace, op, ..*request })
                    }
                    Some(Reduced::Program(reduced)) => self.write_program(origin, request, &reduced),
                    None => self.write_program(origin, request, program),
                }
            }
            Access::Write(_) => self.write_program(origin, request, program),
            Access::Read(consistency) => {
                if early::is_in(program) {
                    self.recent.expect_batch(self.shards.replica(request.shard), self.now);
                }
                let value_bytes_max = usize_of(self.config.value_bytes_max);
                let query = Query::Program { program: compact(program), is_light, value_bytes_max };
                self.read(origin, request, query, consistency)
            }
        }
    }

    pub(crate) fn write_program(
        &mut self,
        origin: Origin,
        request: &Request,
        program: &Program,
    ) -> Result<(), Refusal> {
        let mut computed = None;
        // Results may be far longer than their request, by which a gate and a full disk have admitted it.
        if self.shards.replica(request.shard).coldness.computes()
            && !self.throttle.presses(request.shard)
            && (!self.disks.some_are_full || adds_data(&request.op))
        {
            // The waiting puts come before this entry, and may write its keys.
            self.propose_waiting(request.shard);
            let (clock, value_bytes_max) = (self.clock(), usize_of(self.config.value_bytes_max));
            let (replica, fetch) =
                (self.shards.replica_mut(request.shard), self.bundles.take_fetch(request.shard));
            computed = self.recent.compute(replica, program, fetch, clock, value_bytes_max);
        }
        let program = computed
            .as_ref()
            .filter(|it| request_bytes(it) <= self.config.entry_bytes_max())
            .unwrap_or(program);
        self.write(
            origin,
            request,
            Change::Program { program, value_bytes_max: self.checks().stamped_limits() },
        )
    }
}

impl CoreConfig {
    /// Returns the limit on the size of a program's entry.
    pub(crate) fn entry_bytes_max(&self) -> usize {
        usize_of(self.value_bytes_max + self.key_bytes_max + ENTRY_RESERVE_BYTES)
    }
}

impl Checks<'_> {
    /// Returns the limits that this leader writes into the entry of a program.
    pub(crate) fn stamped_limits(&self) -> u32 {
        let value_bytes_max = u32::try_from(self.config.value_bytes_max).unwrap_or(u32::MAX);
        StampedLimits { value_bytes_max, memory_bytes_max: command_memory::limit() }
            .encode(self.map.level_in_use())
    }

    /// Checks that every key of a program is in the shard, that all its commands match the requested access,
    /// and that it fits into one entry. Returns true if it takes little time.
    fn check_program(&self, shard: u32, program: &Program, may_write: bool) -> Result<bool, Refusal> {
        let (directives, commands) = directive::split(program);
        self.check_directives(program, directives)?;
        let is_trial = polls::is_trial(program);
        if is_trial && may_write {
            return Err(invalid("only a read may have the directive RINGKV.TRY".to_owned()));
        }
        self.check_program_size(request_bytes(program))?;
        let space = Space::of(program);
        // If the program was routed correctly, no other shard would accept it either.
        let is_routed = self.slots(shard)?.contains(program.slot);
        let check_slot = |slot: u16| match self.check_slot(shard, slot) {
            Err(Refusal::WrongShard { .. }) if is_routed => {
                Err(Refusal::Conflict { why: SEVERAL_SHARDS.to_owned() })
            }
            checked => checked,
        };
        let check_key = |namespace: u8, key: &[u8]| {
            self.check_key_size(key).and_then(|()| check_slot(space.owner_slot(namespace, key)))
        };
        for watched in &program.watched {
            check_namespace(space, watched.namespace)?;
            check_key(watched.namespace, &watched.key)?;
        }
        let mut are_light = true;
        let mut args = program.watched.len();
        for command in commands {
            let spec = self.check_command(command, space, may_write || is_trial)?;
            if spec.program.contains(ProgramRules::ONLY_IN_STEP) && Step::of(program).is_none() {
                return Err(invalid(format!(
                    "{} belongs into a transaction; add the directive RINGKV.TRANSACTION",
                    spec.name.to_uppercase()
                )));
            }
            are_light &= is_light(spec);
            args += command.args.len();
            let keys = table::keys(spec, &command.args).map_err(|error| invalid(error.to_string()))?;
            let mut keys = keys.peekable();
            if keys.peek().is_none() {
                self.check_keyless(spec, space)?;
                if spec.program.contains(ProgramRules::ONLY_AS_FLUSH) && !is_flush(program) {
                    return Err(invalid(format!(
                        "{FLUSH} must be alone in a program on a database, in capitals"
                    )));
                }
                let follows_database = !spec.program.contains(ProgramRules::IGNORES_DATABASE_SLOT);
                let fixed = space.fixed_slot(command.namespace).filter(|_| follows_database);
                check_slot(fixed.unwrap_or(program.slot))?;
            }
            keys.try_for_each(|key| check_key(command.namespace, key))?;
        }
        // The session belongs to the shard of this slot, even if there are no commands.
        if !directives.is_empty() {
            check_slot(program.slot)?;
        }
        Ok(are_light && args <= LIGHT_ARGS_MAX)
    }

    pub(crate) fn check_program_size(&self, bytes: usize) -> Result<(), Refusal> {
        if bytes > self.config.entry_bytes_max() {
            let limit = self.config.value_bytes_max + self.config.key_bytes_max;
            return Err(Refusal::TooLarge { what: Oversize::Request, limit });
        }
        Ok(())
    }

    fn check_directives(&self, program: &Program, directives: &[ProgramCommand]) -> Result<(), Refusal> {
        // There are only a few directives, so a repeated one ends this loop early.
        for (position, ProgramCommand { args, .. }) in directives.iter().enumerate() {
            let name = &args[0][..];
            let text = || String::from_utf8_lossy(name);
            let is_space = |name: &[u8]| Space::named(name).is_some();
            let is_same = |other: &ProgramCommand| {
                other.args[0] == name || (is_space(name) && is_space(&other.args[0]))
            };
            let is_well_formed = match name {
                directive::SESSION => program.stamp().is_some(),
                directive::SCRIPTED | directive::COMPUTED => {
                    return Err(invalid(format!("only a shard's leader may add {}", text())));
                }
                directive::EARLY => args.len() <= 2,
                directive::REPLAY => {
                    Replay::decode(0, args).is_some() && Space::of(program) != Space::Library
                }
                directive::STEP => {
                    let is_plain = |it: &ProgramCommand| it.args[0] == directive::ONE_SHARD;
                    position == 1
                        && program.stamp().is_some()
                        && directives[2..].iter().all(is_plain)
                        && Step::of(program).is_some()
                        && !is_flush(program)
                }
                directive::TRANSACTION => {
                    return Err(invalid(format!("{} needs a write with a session", text())));
                }
                _ => args.len() == 1,
            };
            if !is_well_formed || directives[..position].iter().any(is_same) {
                return Err(invalid(format!("the directive {} is malformed or repeated", text())));
            }
        }
        check_session(program.stamp().as_ref())
    }

    /// Returns the specification of a command, if a program may have it.
    fn check_command(
        &self,
        command: &ProgramCommand,
        space: Space,
        may_write: bool,
    ) -> Result<&'static CommandSpec, Refusal> {
        let spec = spec_of(&command.args)?;
        check_namespace(space, command.namespace)?;
        self.check_level(spec.level, &spec.name)?;
        let writes =
            spec.flags.contains(CommandFlags::WRITE) || spec.program.contains(ProgramRules::PUBLISHES);
        if writes && !may_write {
            return Err(invalid(format!("'{}' writes, but the program is read-only", spec.name)));
        }
        let longest = command.args.iter().map(|arg| len64(arg)).max().unwrap_or(0);
        if longest > self.config.value_bytes_max.max(self.config.key_bytes_max) {
            return Err(Refusal::TooLarge { what: Oversize::Value, limit: self.config.value_bytes_max });
        }
        Ok(spec)
    }

    /// Checks a command without keys. In a sharded database, it must not be about all keys: a shard has only some.
    fn check_keyless(&self, spec: &CommandSpec, space: Space) -> Result<(), Refusal> {
        if spec.program.contains(ProgramRules::TOO_LARGE) {
            let name = &spec.name;
            return Err(invalid(format!("'{name}' does not fit into one program; delete the keys in pages")));
        }
        // A command whose list of keys is malformed replies with an error of its own.
        let is_allowed = space != Space::Sharded
            || spec.has_keys()
            || spec.flags.contains(CommandFlags::INTERNAL)
            || !spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE);
        if !is_allowed {
            return Err(invalid(format!("'{}' has no keys", spec.name)));
        }
        Ok(())
    }

    /// Refuses what needs a higher feature level. The client may have a newer map than this node, so it may try again.
    fn check_level(&self, needed: Level, what: &str) -> Result<(), Refusal> {
        let level = self.map.level_in_use();
        if level < needed {
            let why = format!(
                "'{what}' needs feature level {needed}, but the cluster has {level}; start or upgrade all nodes"
            );
            return Err(Refusal::Unavailable { why });
        }
        Ok(())
    }
}

/// Returns the query for a checked program that ends with `RINGKV.LIST`, in a shard with the slots `own`.
fn list_query(program: &Program, own: SlotRange) -> Result<Query, Refusal> {
    let (space, commands) = (Space::of(program), directive::split(program).1);
    let list = keys::arguments(program, LIST).and_then(List::decode);
    let mut list = list.filter(|_| commands.len() == 1 && space != Space::Library).ok_or_else(|| {
        invalid(format!(
            "expected '{LIST} from to first last resume limit bytes options' as the only command"
        ))
    })?;
    let (namespace, first) = (commands[0].namespace, list.slots.first);
    let fixed = space.fixed_slot(namespace);
    if fixed.is_none() && first != program.slot {
        return Err(invalid(format!("the slot of the program must be the first one of {LIST}")));
    }
    list.slots.last = list.slots.last.min(first + LISTED_SLOTS_MAX - 1);
    if fixed.is_none() && !Mutation::ParentListsChildKeys.is_active() {
        list.slots.last = list.slots.last.min(own.last);
    }
    let slots = fixed.map_or(list.slots, |slot| (slot, slot).into());
    Ok(Query::Scan { namespace, slots, limit: list.limit, scan: Box::new(Scan::List(space, list)) })
}

/// True if a program removes all keys of a database from its shard.
pub(crate) fn is_flush(program: &Program) -> bool {
    matches!(directive::split(program).1, [only] if only.args.first().is_some_and(|name| name == FLUSH))
        && program.watched.is_empty()
        && Space::of(program) != Space::Library
}

fn check_namespace(space: Space, namespace: u8) -> Result<(), Refusal> {
    if space == Space::OneShard && namespace >= NAMESPACES {
        return Err(invalid(format!("there are only {NAMESPACES} one-shard databases")));
    }
    Ok(())
}

/// Returns the specification of a command if the command is well-formed and a shard can execute it.
fn spec_of(args: &[Bytes]) -> Result<&'static CommandSpec, Refusal> {
    let name = args.first().ok_or_else(|| invalid("a command needs a name".to_owned()))?;
    let internal = table::lookup(name).filter(|spec| spec.flags.contains(CommandFlags::INTERNAL));
    let spec = match internal {
        Some(spec) if spec.check_arity(args.len()) => spec,
        _ => table::resolve(args).map_err(invalid)?,
    };
    let is_on_keys = spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE);
    let is_excepted = spec.program.intersects(ProgramRules::PUBLISHES | ProgramRules::WITHOUT_DATA);
    // A program with scripts has the directive `CALLER`, and does not come here.
    if !(is_on_keys || is_excepted) || spec.group == "scripting" {
        return Err(invalid(format!("'{}' is not a command on keys", spec.name)));
    }
    Ok(spec)
}

/// Copies a program with a single allocation for all its bytes, so that it does not keep the receive buffer
/// of the request alive.
pub(crate) fn compact(program: &Program) -> Program {
    let mut all = BytesMut::with_capacity(program.payload_bytes());
    program.pieces().for_each(|piece| all.extend_from_slice(piece));
    let mut all = all.freeze();
    let mut take = |piece: &Bytes| all.split_to(piece.len());
    Program {
        slot: program.slot,
        watched: (program.watched.iter())
            .map(|it| Watched { namespace: it.namespace, key: take(&it.key), version: it.version })
            .collect(),
        commands: (program.commands.iter())
            .map(|it| ProgramCommand {
                namespace: it.namespace,
                args: it.args.iter().map(&mut take).collect(),
            })
            .collect(),
    }
}

pub(crate) fn invalid(why: String) -> Refusal {
    Refusal::Invalid { why }
}
