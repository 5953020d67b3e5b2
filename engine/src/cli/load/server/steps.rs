//! Turns the snapshot and the writes of a server into steps for the cluster.
//!
//! Invariant: the same write always gives the same pieces, because the cluster recognizes a repeated piece by its number.

use std::ops::ControlFlow;

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use engine_node::machine::redis::rdb::{HRESTORE, PURGE};
use engine_node::machine::redis::{integer, paged, table};
use engine_node::machine::replay::Position;
use engine_node::machine::replay::stream::{Place, Write};

use super::{Scope, declined};
use crate::cli::backup::time::now_ms;
use crate::cli::database::{Command, Database, command};
use crate::cli::load::part::{Key, Limits, Part, size, split};
use crate::cli::load::shown;
use crate::cli::load::snapshot::{Found, Rules};
use crate::cli::load::writer::expiry;

/// Size of a program. A larger one would delay the other requests of its shard for long.
const PROGRAM_BYTES: usize = 256 << 10;
/// The commands with which Valkey 9 and Redis 8.4 tell their replicas of an atomic migration of slots.
const OF_MIGRATIONS: [&str; 2] = ["CLUSTER", "TRIMSLOTS"];
pub(super) const MOVED: &str = "slots of the Redis Cluster have moved";

#[derive(Debug)]
pub(super) enum Step {
    /// A command whose keys have one slot.
    Write {
        database: Database,
        slot: u16,
        position: Position,
        command: Command,
    },
    /// Gives a value to a key of another slot or database.
    Copy {
        from: (Database, Bytes),
        to: (Database, Bytes),
        removes: bool,
        offset: u64,
    },
    /// Empties databases. The stream continues at this place.
    Flush(Vec<Database>, Place),
    Library(Command),
}

impl Step {
    /// Returns the database into which it may put keys.
    pub fn database(&self) -> Option<Database> {
        match self {
            Step::Write { database, .. } | Step::Copy { to: (database, _), .. } => Some(*database),
            Step::Flush(..) | Step::Library(_) => None,
        }
    }
}

/// Reason why only a new copy gives the cluster the server's data.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Diverged(pub String);

/// The conversion for one server.
#[derive(Clone)]
pub(super) struct Converter {
    pub scope: Scope,
    pub limits: Limits,
    /// True if the server has only some slots of its databases.
    pub is_partial: bool,
    /// The collection that has begun, and whether its fields expire.
    pub open: Option<(Key, bool)>,
}

impl Converter {
    pub fn program_bytes(&self) -> usize {
        PROGRAM_BYTES.min(self.limits.value_bytes_max)
    }

    /// Returns the commands for something in a snapshot, with their database unless they are on the libraries.
    pub fn of_found(&mut self, found: Found) -> Result<(Option<Database>, Vec<Command>)> {
        let expire = |key: &Key| expiry(key).map(|at| command("PEXPIREAT", [key.name.clone(), at]));
        let part = match found {
            Found::Part(part) => part,
            Found::Problem(problem) => {
                bail!("cannot copy {problem}; remove the cause, then copy again with --replace")
            }
            Found::ModuleData(name) if self.scope.skips_module_data => {
                eprintln!("ringkv: leaving out the data of the module type {name}, which belong to no key");
                return Ok((None, Vec::new()));
            }
            Found::ModuleData(name) => bail!(declined(format!(
                "cannot copy the data of the module type {name}, which belong to no key; if the application does not use that \
                 module, run the same command with --skip-unsupported"
            ))),
            Found::Database(number) => return self.scope.database(number).map(|_| (None, Vec::new())),
            _ => return Ok((None, Vec::new())),
        };
        let (key, commands) = match (part, self.open.take()) {
            (Part::String(key, value), _) => {
                let times = expiry(&key).into_iter().flat_map(|at| ["PXAT".into(), at]);
                (key.database, vec![command("SET", [key.name, value].into_iter().chain(times))])
            }
            (Part::Begin(key), _) => (self.open.insert((key, false)).0.database, Vec::new()),
            (Part::Elements(command), Some((key, has_times))) => {
                let database = self.open.insert((key, has_times || command[0] == HRESTORE)).0.database;
                (database, split(command, self.program_bytes()))
            }
            (Part::End, Some((key, has_times))) => {
                let purge = has_times.then(|| command(PURGE, [key.name.clone()]));
                (key.database, expire(&key).into_iter().chain(purge).collect())
            }
            (Part::Script(text), _) => return Ok((None, vec![command("SCRIPT", ["LOAD".into(), text])])),
            (Part::Library(code), _) => return Ok((None, vec![command("FUNCTION", ["LOAD".into(), code])])),
            _ => return Ok((None, Vec::new())),
        };
        Ok((Some(key), commands))
    }

    /// Returns the steps for a write that ends at a place.
    pub fn of_write(&self, write: Write, place: Place) -> Result<Vec<Step>> {
        let database = match write {
            Write::None => return Ok(Vec::new()),
            Write::Library(command) => return Ok(vec![Step::Library(command)]),
            Write::Migration => bail!(Diverged(MOVED.into())),
            Write::Unknown(args) if OF_MIGRATIONS.iter().any(|name| args[0] == name) => {
                bail!(Diverged(MOVED.into()))
            }
            Write::Flush { .. } if self.is_partial => {
                bail!(Diverged("a master of the Redis Cluster was flushed".into()))
            }
            Write::Flush { is_all: true } => return Ok(vec![Step::Flush(self.scope.databases(), place)]),
            _ => self.scope.database(place.database)?,
        };
        let commands = match (write, database) {
            (Write::Flush { .. }, Some(database)) => return Ok(vec![Step::Flush(vec![database], place)]),
            (Write::Command(command), Some(_)) => self.pieces(command)?,
            (Write::Copy { command, to, database: number, removes }, _) => {
                match (database, self.scope.database(number)?) {
                    (Some(own), Some(other))
                        if own == other && own.slot_of(&command[1]) == own.slot_of(&to) =>
                    {
                        // `COPY` may name its own database, by the server's number.
                        let options = (!removes).then(|| "REPLACE".into());
                        vec![command[..3].iter().cloned().chain(options).collect()]
                    }
                    (Some(own), Some(other)) => {
                        let (from, to) = ((own, command[1].clone()), (other, to));
                        return Ok(vec![Step::Copy { from, to, removes, offset: place.offset }]);
                    }
                    (Some(_), None) if removes => vec![self::command("DEL", [command[1].clone()])],
                    (None, Some(_)) => bail!(Diverged(format!(
                        "the key {} came from a database that is not copied",
                        shown(&to)
                    ))),
                    _ => Vec::new(),
                }
            }
            (Write::Unknown(args), _) if database.is_some() || args[0] == "SWAPDB" => {
                let key = args.get(1).map(|key| format!(" on {}", shown(key))).unwrap_or_default();
                bail!(
                    "the server has executed {}{key}, which RingKV lacks; change the application, then copy again with --replace",
                    shown(&args[0])
                );
            }
            _ => Vec::new(),
        };
        database.map_or(Ok(Vec::new()), |database| positioned(database, commands, place.offset))
    }

    /// Divides a command that a shard could not take whole.
    fn pieces(&self, args: Command) -> Result<Vec<Command>> {
        let each =
            |name, width| args[1..].chunks(width).map(|it| command(name, it.to_vec())).collect::<Vec<_>>();
        let time = |arg: &Bytes, is_absolute: bool| match integer(arg).unwrap_or(0).unsigned_abs() {
            ms if is_absolute || ms == 0 => ms,
            ms => ms + now_ms(),
        };
        let commands = match (&args[0][..], &args[1..]) {
            (b"DEL" | b"UNLINK", _) => return Ok(each("DEL", 1)),
            (b"MSET" | b"MSETNX", _) => each("SET", 2),
            (b"RESTORE", [key, ttl, payload, options @ ..]) => {
                let is_absolute = options.iter().any(|it| it.eq_ignore_ascii_case(b"absttl"));
                return self.restore(key, payload, time(ttl, is_absolute));
            }
            _ if size(&args) <= self.program_bytes() => return Ok(vec![args]),
            _ => split(args, self.program_bytes()),
        };
        Ok(commands.into_iter().flat_map(|command| self.paged(command)).collect())
    }

    /// Writes a string in pages if it exceeds the limit on values.
    fn paged(&self, args: Command) -> Vec<Command> {
        let is = |arg: &Bytes, word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
        let (key, value, expiry) = match &args[..] {
            [name, _, value, ..] if name != "SET" || value.len() <= self.limits.value_bytes_max => {
                return vec![args];
            }
            [_, key, value] => (key, value, None),
            [_, key, value, unit, ms] if is(unit, "pxat") => (key, value, Some(("PEXPIREAT", ms))),
            [_, key, value, unit, ms] if is(unit, "px") => (key, value, Some(("PEXPIRE", ms))),
            _ => return vec![args],
        };
        let start = [command("DEL", [key.clone()]), paged::creation(key, value.len())];
        let expiry = expiry.map(|(name, ms)| command(name, [key.clone(), ms.clone()]));
        start.into_iter().chain(paged::writes(key, 0, value)).chain(expiry).collect()
    }

    /// Returns the commands that give a key the value in a payload of `DUMP`, which may be of any size and version.
    pub fn restore(&self, key: &Bytes, payload: &[u8], expiry_ms: u64) -> Result<Vec<Command>> {
        let parts =
            payload.split_last_chunk::<10>().and_then(|(body, footer)| Some((body.split_first()?, footer)));
        let ((kind, value), footer) =
            parts.ok_or_else(|| anyhow!("the key {} has no valid value", shown(key)))?;
        // A snapshot of that one key, without a checksum.
        let header = format!("REDIS{:04}", u16::from_le_bytes([footer[0], footer[1]]).max(5));
        let time = if expiry_ms == 0 { Vec::new() } else { [&[0xfc][..], &expiry_ms.to_le_bytes()].concat() };
        let length = u32::try_from(key.len())?.to_be_bytes();
        let file =
            [header.as_bytes(), &time, &[*kind, 0x80], &length, key, value, b"\xff\0\0\0\0\0\0\0\0"].concat();
        let rules: Rules = Scope { only: None, ..self.scope }.rules(self.limits);
        let (mut converter, mut commands, mut failure) =
            (self.clone(), vec![command("DEL", [key.clone()])], None);
        rules.read(&file[..], &mut |found| {
            proceed(converter.of_found(found).map(|(_, more)| commands.extend(more)), &mut failure)
        })?;
        failure.map_or(Ok(commands), Err)
    }
}

/// Returns an option of Redis 8 that a write has, and RingKV lacks. No error shows the other arguments, which may be secrets.
pub(super) fn lacking_option(command: &Command) -> Option<&'static str> {
    let is = |arg: &Bytes, word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    let is_id = |arg: &Bytes| arg.contains(&b'-') && arg.iter().all(|it| it.is_ascii_digit() || *it == b'-');
    let (places, options) = match (&command[0][..], &command[1..]) {
        (b"SET", [_, _, rest @ ..]) => (rest, "IFNE IFDEQ IFDNE"),
        (b"XADD", [_, rest @ ..]) => (rest.split(is_id).next()?, "KEEPREF DELREF ACKED IDMP IDMPAUTO"),
        (b"XTRIM", [_, rest @ ..]) => (rest, "KEEPREF DELREF ACKED"),
        (b"BITOP", [_, ..]) => (&command[1..2], "DIFF DIFF1 ANDOR ONE"),
        (b"ZUNIONSTORE" | b"ZINTERSTORE", rest) => {
            (&rest.windows(2).rfind(|it| is(&it[0], "aggregate"))?[1..], "COUNT")
        }
        _ => return None,
    };
    places.iter().find_map(|arg| options.split(' ').find(|option| is(arg, option)))
}

/// Stops the reader of a snapshot at an error, and keeps that.
pub(super) fn proceed(result: Result<()>, failure: &mut Option<anyhow::Error>) -> ControlFlow<()> {
    *failure = result.err();
    if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

/// Returns the steps for the pieces of one write. The last has the highest number, so it does not matter how many there were before.
pub(super) fn positioned(database: Database, commands: Vec<Command>, offset: u64) -> Result<Vec<Step>> {
    let numbers = (1..commands.len() as u64).chain([u64::MAX]);
    commands
        .into_iter()
        .zip(numbers)
        .map(|(command, number)| step(database, command, (offset, number)))
        .collect()
}

pub(super) fn step(database: Database, command: Command, position: Position) -> Result<Step> {
    let slot = database.slot_of(&command[1]);
    let Some(spec) = table::lookup(&command[0]).filter(|_| database.space.fixed_slot(0).is_none()) else {
        return Ok(Step::Write { database, slot, position, command });
    };
    let keys = Vec::from_iter(table::keys(spec, &command)?);
    let slot = keys.first().map_or(slot, |key| database.slot_of(key));
    if let Some(other) = keys.iter().find(|key| database.slot_of(key) != slot) {
        bail!(
            "the server has executed {} on {} and {}, which have different slots; the application needs the Redis port, so \
             give this move up, and copy again without --sharded",
            shown(&command[0]),
            shown(keys[0]),
            shown(other)
        );
    }
    Ok(Step::Write { database, slot, position, command })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_are_named_as_lacking() {
        for (line, option) in [
            ("SET n 7 ifne 1", Some("IFNE")),
            ("SET ifne ifne", None),
            ("XADD s ACKED 1-1 a b", Some("ACKED")),
            ("XADD s 1-1 status acked", None),
            ("BITOP OR one diff", None),
            ("ZUNIONSTORE z 2 a count", None),
            ("ZUNIONSTORE z 1 a AGGREGATE COUNT", Some("COUNT")),
        ] {
            assert_eq!(lacking_option(&line.split(' ').map(Bytes::from).collect()), option, "{line}");
        }
    }
}
