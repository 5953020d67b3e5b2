//! Computed programs: short updates that only the leader executes. Their entry has the resulting records, so no other replica
//! reads the keys. They exist from feature level 7 on.
//!
//! ```text
//! RINGKV.COMPUTED replies notifications         for each: the number of its record as u16, little-endian, and its code
//! RINGKV.RECORD stored-key header data          for each changed key
//! ```
//!
//! From level 8 on, the notifications of a pipeline are followed by each change of a record, with the code `STEP`.
//!
//! Invariant: the entry has the effect and the replies that the program itself would have in its place, except that a batch
//! never ends early. The leader ensures that no earlier entry changes a key that the program has read.

use std::collections::BTreeMap;

use bumpalo::Bump;
use bytes::Bytes;
use net::protocol::{Program, ProgramCommand};

use super::changes::Effect;
use super::command::{self, Body, Lengths, Record, StoredKey, StoredKeyBuf};
use super::directive::{self, COMPUTED, EARLY, ONE_SHARD, SESSION, Space};
use super::expiry::field_expiry;
use super::keys::{Keys, Source, Stop, Terms};
use super::names::{BATCH, RECORD};
use super::overlay::Overlay;
use super::redis::Event;
use super::redis::table::{self, CommandFlags, CommandSpec};
use super::{Machine, Outcome, ReadError, Replies, early};
use crate::store::{KeyVisitor, Lookup, ReadTier, StorageEngine, Write};

/// The commands that change the value of their first argument, in a time that the size of both limits. That is not so for
/// floating-point sums.
const UPDATES: [&str; 17] = [
    "append", "decr", "decrby", "hdel", "hincrby", "hmset", "hset", "hsetnx", "incr", "incrby", "lpush",
    "rpush", "sadd", "srem", "zadd", "zincrby", "zrem",
];
/// Limits on the work of the executor: the arguments of a program, and the records that it reads.
const ARGS_MAX: usize = 1024;
const READ_BYTES_MAX: usize = 256 << 10;
/// Limit on one of these records.
pub const RECORD_BYTES_MAX: usize = 8 << 10;
/// Limit on the bytes of the arguments, and on those of the replies.
const BYTES_MAX: usize = 64 << 10;

/// No notification has this code.
const STEP: u8 = 0;

/// Records by their stored keys.
pub type Records = BTreeMap<Bytes, Bytes>;

/// Returns the stored keys that a program updates; `None` if it cannot be computed. The program may be unchecked.
pub fn updated_keys(program: &Program) -> Option<impl Iterator<Item = StoredKeyBuf>> {
    let (directives, commands) = directive::split(program);
    let is_plain = |it: &ProgramCommand| [SESSION, ONE_SHARD, EARLY].contains(&&it.args[0][..]);
    let is_short = commands.iter().map(|it| it.args.len()).sum::<usize>() <= ARGS_MAX
        && program.payload_bytes() <= BYTES_MAX;
    let mut updates = smallvec::SmallVec::<[&ProgramCommand; 8]>::new();
    for command in commands.iter().take_while(|_| is_short) {
        let spec = table::lookup(command.args.first()?).filter(|it| it.check_arity(command.args.len()))?;
        match UPDATES.binary_search(&spec.name.as_str()) {
            Ok(_) => updates.push(command),
            Err(_) if command.args[0] == BATCH || may_accompany(spec) => {}
            Err(_) => return None,
        }
    }
    let space = Space::of(program);
    let stored = move |it: &ProgramCommand| StoredKeyBuf::in_space(space, it.namespace, &it.args[1]);
    let is_possible = !updates.is_empty() && program.watched.is_empty() && directives.iter().all(is_plain);
    is_possible.then(|| updates.into_iter().map(stored))
}

/// True if a command may be in a computed program, although it is no reason to compute one.
fn may_accompany(spec: &CommandSpec) -> bool {
    let is_short_read =
        spec.flags.contains(CommandFlags::READONLY) && spec.flags.contains(CommandFlags::FAST);
    // A time of day depends on the clock offset, which an earlier entry may change.
    (is_short_read && !spec.flags.contains(CommandFlags::INTERNAL) && !spec.name.ends_with("expiretime"))
        || matches!(spec.name.as_str(), "expire" | "pexpire")
}

/// Executes a checked program for which [`updated_keys`] has keys, on the `fetched` records and on what else is in memory.
/// Returns the program with its results, and the [hashes](early::hash) of the keys that it has read. Returns `None` unless it has
/// only replaced whole records.
pub fn compute(
    engine: &dyn StorageEngine,
    fetched: &Records,
    terms: Terms,
    program: &Program,
) -> Option<(Program, Vec<u64>)> {
    let (mut keys, mut replies) = (
        Keys::new(
            InMemory { engine, fetched, now_ms: terms.now_ms, read: Vec::new(), room_bytes: READ_BYTES_MAX },
            terms,
        ),
        Replies::default(),
    );
    let (directives, commands) = directive::split(program);
    (keys.records_removals, keys.reports_each_change) = (true, terms.level.reports_each_change());
    for command in commands {
        replies.run(&mut keys, command.namespace, &command.args).ok()?;
        if commands[0].args[0] == BATCH {
            keys.end_step();
        }
        if replies.bytes() > BYTES_MAX {
            return None;
        }
    }
    let (source, changes) = keys.finish();
    if !(changes.rows.is_empty() && changes.messages.is_empty() && changes.garbage.is_empty()) {
        return None;
    }
    // A sweep may come before the entry, and report the expiry itself.
    if changes.replaced_expired().next().is_some() {
        return None;
    }
    let session = directives.iter().filter(|it| it.args[0] == SESSION).cloned();
    let (changed, mut events) = (Vec::from_iter(changes.keys.keys()), Vec::new());
    let steps = changes.steps.iter().map(|(key, _)| (key, STEP));
    for (key, code) in changes.events.iter().map(|(key, event)| (key, event.code())).chain(steps) {
        events.extend(u16::try_from(changed.binary_search(&key).ok()?).ok()?.to_le_bytes());
        events.push(code);
    }
    let mut commands =
        Vec::from_iter(session.chain([directive::new(COMPUTED, [replies.finish(), events.into()])]));
    for (key, change) in changes.keys {
        // `ringkv recover` may remove a damaged body before it replays the log. The entry would bring its head back.
        let value = change.value.filter(|it| change.removed.is_none() && it.body_id().is_none())?;
        let Body::Plain(data) = &value.body else { return None };
        let header = value.body.record(value.flags, value.expiry_ms, terms.index).0;
        let (key, header) = (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&header));
        commands.push(ProgramCommand {
            namespace: 0,
            args: vec![Bytes::from(RECORD), key, header, data.clone()],
        });
    }
    Some((Program { slot: program.slot, watched: Vec::new(), commands }, source.read))
}

/// The stored state, as far as it consists of short records of keys that are in memory.
struct InMemory<'e> {
    engine: &'e dyn StorageEngine,
    fetched: &'e Records,
    now_ms: u64,
    read: Vec<u64>,
    room_bytes: usize,
}

/// A program that needs more stops, and goes into the log as it is.
impl Source for InMemory<'_> {
    type Error = Stop;

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.read.push(early::hash(StoredKey::parse(key).map_err(|_| Stop)?.user_key()));
        // The removal of expired values and fields is no write that the leader knows of, and must not be undone.
        let is_visible = |record: &&Bytes| Record::parse(record).is_ok_and(|it| it.is_visible(self.now_ms));
        let has_expired_field = |record: &Bytes| {
            let expiry_ms =
                Record::parse(record).ok().and_then(|it| field_expiry(it.redis_kind(), it.value()));
            expiry_ms.is_some_and(|expiry_ms| expiry_ms <= self.now_ms)
        };
        let fetched = self.fetched.get(key).filter(is_visible).cloned().map(Lookup::Found);
        match fetched.map_or_else(|| self.engine.get(key, ReadTier::Memory), Ok) {
            Ok(Lookup::Found(record)) if has_expired_field(&record) => Err(Stop),
            Ok(Lookup::Found(record)) if record.len() <= RECORD_BYTES_MAX.min(self.room_bytes) => {
                self.room_bytes -= record.len();
                Ok(Some(record))
            }
            Ok(Lookup::Missing) => Ok(None),
            _ => Err(Stop),
        }
    }

    /// An entry would have the whole value of a key that only gets an expiry.
    fn header(&mut self, _: &[u8]) -> Result<(Option<Bytes>, Option<Lengths>), Stop> {
        Err(Stop)
    }

    fn visit(&mut self, _: &[u8], _: &[u8], _: &mut KeyVisitor<'_>) -> Result<(), Stop> {
        Err(Stop)
    }

    fn expands(&mut self, _: usize) -> Result<(), Stop> {
        Err(Stop)
    }

    fn may_wait(&mut self) -> Result<(), Stop> {
        Err(Stop)
    }
}

/// Returns the times at which the records of a computed program expire, or their first fields.
pub(super) fn expiries_in(program: &command::Program<'_>) -> impl Iterator<Item = u64> {
    let expiries = program.commands().filter_map(|(_, args)| {
        let [_, _, header, data] = args[..] else { return None };
        let record = Record::parse(header).ok()?;
        Some([record.expiry_ms(), field_expiry(record.redis_kind(), data).unwrap_or(0)])
    });
    expiries.flatten().filter(|expiry_ms| *expiry_ms != 0)
}

impl Machine {
    /// Stores the records of a program for which [`command::Program::is_computed`] is true.
    pub(super) fn store_computed<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        index: u64,
        program: &command::Program<'_>,
    ) -> Result<Outcome, ReadError> {
        let (mut replies, mut events, mut records) = (None, &[][..], Vec::new());
        for (_, args) in program.commands() {
            match args[..] {
                // The session must not keep the whole entry alive.
                [_, all] => replies = Some(Bytes::copy_from_slice(all)),
                [_, all, codes] => (replies, events) = (Some(Bytes::copy_from_slice(all)), codes),
                [_, key, header, data] => {
                    let record = arena.alloc_slice_fill_copy(header.len() + data.len(), 0);
                    record[..header.len()].copy_from_slice(header);
                    // The leader has used the index as the version.
                    if let Some(version) =
                        record[..header.len()].last_chunk_mut().filter(|_| self.clock.version_lead > 0)
                    {
                        *version = self.version_at(index).to_le_bytes();
                    }
                    record[header.len()..].copy_from_slice(data);
                    records.push((StoredKey::parse(arena.alloc_slice_copy(key))?, Record::parse(record)?));
                }
                _ => {}
            }
        }
        if records.iter().any(|(key, _)| self.is_outside(*key)) {
            return Ok(Outcome::WrongShard);
        }
        overlay.begin_command();
        let coded = events.as_chunks().0.iter().filter_map(|&[low, high, code]: &[u8; 3]| {
            Some((records.get(usize::from(u16::from_le_bytes([low, high])))?, code))
        });
        let mut steps = coded.clone().filter(|(_, code)| *code == STEP).map(|(record, _)| record).peekable();
        let changed = records.iter().take(if steps.peek().is_some() { 0 } else { usize::MAX }).chain(steps);
        self.report.changes.add_program(
            changed.map(|(key, record)| (key.as_bytes(), Effect::Put(record.redis_kind()))),
            coded.filter_map(|((key, _), code)| Some((key.as_bytes(), Event::of_code(code)?))),
        );
        for (key, record) in records {
            let field_ms = field_expiry(record.redis_kind(), record.value());
            self.expiries.note_with_fields(key.as_bytes(), record.expiry_ms(), field_ms, self.clock.ms);
            overlay.push(Write::Put { key: key.as_bytes(), value: record.as_bytes() });
        }
        Ok(Outcome::Executed(replies))
    }
}
