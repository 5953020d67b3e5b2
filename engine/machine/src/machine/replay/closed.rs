//! The databases of a shard that are **closed**: they are the targets of moves, and take only replayed writes.
//!
//! ```text
//! meta tag | 'k'  =  (space u8 | namespace u8)*
//! ```
//!
//! A hold of some length closes its database, and one of length 0 opens it. A hold that lapses leaves it closed, because the
//! database still has an outdated or partial copy. The shard's leader refuses the writes: it answers puts before they are applied.

use std::collections::BTreeSet;

use bytes::Bytes;
use net::protocol::Program;

use super::Replay;
use crate::machine::ReadError;
use crate::machine::command::{META_TAG, StoredKey, decode};
use crate::machine::directive::{self, REPLAY, Space};
use crate::machine::garbage::stored;
use crate::machine::keys::{Keys, Source};
use crate::machine::names::RECORD;
use crate::machine::program::Directives;
use crate::machine::redis::integer;
use crate::machine::redis::table::{self, CommandFlags};
use crate::store::young::Key;
use crate::store::{StorageEngine, StoreError};

const KEY: [u8; 2] = [META_TAG, b'k'];
/// The offset of the name of a program's first command, in an entry without and with a session.
const NAME_OFFSETS: [usize; 2] = [50, 82];

/// A space, and a namespace in it.
pub type Database = (Space, u8);
pub type Databases = BTreeSet<Database>;

/// Reads the closed databases of a state. May block.
pub fn load(engine: &dyn StorageEngine) -> Result<Databases, StoreError> {
    stored(engine, &KEY).map(databases_in)
}

fn databases_in(record: Option<Bytes>) -> Databases {
    let record = record.unwrap_or_default();
    let database = |[space, namespace]: &[u8; 2]| Some((Space::numbered(*space)?, *namespace));
    record.as_chunks().0.iter().filter_map(database).collect()
}

/// Closes or opens a database of the program's space.
pub(super) fn set<S: Source<Error = ReadError>>(
    keys: &mut Keys<S>,
    namespace: u8,
    is_closed: bool,
) -> Result<(), ReadError> {
    let (mut all, database) = (databases_in(keys.source.get(&KEY)?), (keys.terms.space, namespace));
    let has_changed = if is_closed { all.insert(database) } else { all.remove(&database) };
    if has_changed {
        let record = all.into_iter().flat_map(|(space, namespace)| [space as u8, namespace]).collect();
        keys.put_meta(Key::from_slice(&KEY), record);
    }
    Ok(())
}

/// If an entry sets a hold, returns its database, and true if it may close that. The directive must be the first one after the
/// session's, so that other entries need not be decoded.
#[inline]
pub fn hold_in(payload: &Bytes) -> Option<(Database, bool)> {
    let is_named = |at: &usize| payload.get(*at..).is_some_and(|rest| rest.starts_with(REPLAY));
    if NAME_OFFSETS.iter().any(is_named) { decode_hold(payload) } else { None }
}

#[cold]
fn decode_hold(payload: &Bytes) -> Option<(Database, bool)> {
    let program = decode(payload).ok()?.program?;
    let mut commands = program.commands_in(payload).peekable();
    let Directives { space, replay, .. } = Directives::take(&program, &mut commands);
    let replay: Box<Replay> = replay.filter(|_| commands.peek().is_none())?;
    Some(((space, replay.namespace), replay.hold_ms > 0))
}

/// Returns the databases that a program may change, unless it is a follower's.
pub fn written_by(program: &Program) -> Databases {
    let (space, mut all) = (Space::of(program), Databases::new());
    if directive::find(program, REPLAY).is_some() {
        return all;
    }
    for command in directive::split(program).1 {
        let (namespace, args) = (command.namespace, &command.args[..]);
        if let [name, key, ..] = args
            && name == RECORD
        {
            all.extend(StoredKey::parse(key).ok().map(|key| (key.space(), key.namespace())));
            continue;
        }
        let spec = args.first().and_then(|name| table::lookup(name));
        let Some(spec) = spec.filter(|it| it.leaf(args).unwrap_or(it).flags.contains(CommandFlags::WRITE))
        else {
            continue;
        };
        let number = |arg: &Bytes| u8::try_from(integer(arg)?).ok();
        let named = |options: &[Bytes]| {
            options.windows(2).rfind(|pair| pair[0].eq_ignore_ascii_case(b"db")).and_then(|it| number(&it[1]))
        };
        let namespaces = match (spec.name.as_str(), args) {
            ("move", [_, _, to]) => [Some(namespace), number(to)],
            ("copy", [_, _, _, options @ ..]) => [named(options).or(Some(namespace)), None],
            _ => [Some(namespace), None],
        };
        all.extend(namespaces.into_iter().flatten().map(|namespace| (space, namespace)));
    }
    all
}

/// Returns the command that gives up the move into a database.
pub fn abandon_command((space, namespace): Database) -> String {
    let space = if space == Space::Sharded { "sharded" } else { "one-shard" };
    format!("ringkv load --abandon --{space} --namespace {namespace}")
}

/// Returns the error for a write to a closed database. Redis clients know its first word from replicas.
pub fn refusal(database: Database) -> String {
    format!(
        "READONLY database {} is the target of a move from Redis; it takes writes after `ringkv load redis://HOST --finish`, or \
         after `{}` has given the move up",
        database.1,
        abandon_command(database)
    )
}

#[cfg(test)]
mod tests {
    use net::keys::ALL_SLOTS;
    use net::protocol::ProgramCommand;

    use super::*;
    use crate::cluster::level::NEWEST;
    use crate::machine::command::{Session, Stamp, encode_request};

    fn program(commands: Vec<ProgramCommand>) -> Program {
        Program { slot: 0, watched: Vec::new(), commands }
    }

    fn command(line: &'static str) -> ProgramCommand {
        ProgramCommand { namespace: 1, args: line.split(' ').map(Bytes::from).collect() }
    }

    #[test]
    fn hold_is_found_in_its_entry() {
        let stamp =
            Stamp { time_ms: 1, version: 2, level: NEWEST, compresses: true, value_bytes_max: 1 << 16 };
        for session in [None, Some(Session { client: 1, sequence: 1, acked_below: 1, since: Some(1) })] {
            let found = |commands| hold_in(&encode_request(stamp, session, ALL_SLOTS, &program(commands)));
            let hold = |hold_ms| Replay { namespace: 3, hold_ms, ..Replay::default() }.directive();
            assert_eq!(found(vec![hold(0)]), Some(((Space::Sharded, 3), false)));
            assert_eq!(found(vec![hold(9), command("RINGKV.ONESHARD")]), Some(((Space::OneShard, 3), true)));
            assert_eq!(found(vec![hold(9), command("INCR n")]), None);
        }
    }

    #[test]
    fn program_writes_the_databases_that_its_commands_name() {
        let written =
            |line| Vec::from_iter(written_by(&program(vec![command(line)])).into_iter().map(|it| it.1));
        for line in ["SET a 1", "XGROUP CREATE s g 0", "RINGKV.FLUSH", "COPY db 2"] {
            assert_eq!(written(line), [1], "{line}");
        }
        assert_eq!(written("MOVE a 2"), [1, 2]);
        assert_eq!(written("copy a b REPLACE db 4"), [4]);
        assert!(written("GET a").is_empty() && written("PUBLISH a b").is_empty());
    }
}
