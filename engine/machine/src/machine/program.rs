//! Programs: Redis commands that the state machine executes on top of the current batch.
//!
//! Invariants:
//! - The changes and replies of a program are a function of the log: of the program's bytes, the state before
//!   it, the machine's clock, and the limits that the leader stamped.
//! - If a watched key has changed, or a split has given a key away, the program has no effect, and its session does not
//!   remember it. From level 8 on, it remembers a failed watch for absence: see [`Fate`].
//! - A program is bounded: see `keys::budget`. From level 6 on, a command whose reply does not fit is undone, so that no
//!   popped element is lost. From level 7 on, a transaction that meets a limit has no effect at all.

mod earlier;
mod kind;
mod limits;
mod replies;

use bumpalo::Bump;
use bytes::Bytes;
use net::protocol::ProgramCommand;
use net::resp::Value;
use raft::mutation::Mutation;

use super::command::{Body, Lengths, Program, Session, StoredKey};
use super::directive::{self, Space};
use super::expiry::field_expiry;
use super::keys::{Changes, Halt, Keys, Source, Terms};
use super::look_ahead::Fetched;
use super::names::{BATCH, PURGE};
use super::overlay::Overlay;
use super::read::LazyValue;
use super::redis::Kind;
use super::replay::Replay;
use super::session::Admission;
use super::transaction::Transactions;
use super::{Machine, MachineEntry, Outcome, ReadError, pipeline};
use crate::cluster::level::Level;
use crate::host::command_memory::REPLIES_PART;
use crate::store::young::headers::NewHeader;
use crate::store::{KeyVisitor, REDIS_TYPES_KEY, ROW_TAG, StorageEngine, StoreError, Write};
use crate::width::usize_of;

pub(super) use kind::Directives;
use kind::{Fate, ProgramKind, Script};
pub use limits::StampedLimits;
pub use replies::Replies;

/// Room that the reply of one command of a batch needs in addition to one value.
const BATCH_MARGIN_BYTES: usize = 512;

/// The level whose meaning applies to the removal of expired fields.
const PURGE_LEVEL: Level = Level(7);
/// The highest limit on values that a node can have.
const PURGED_BYTES_MAX: usize = 64 << 20;

/// A version that no value has. The entry of a script watches it if a watch of the client has failed.
pub(crate) const NEVER: u64 = (1 << 61) - 1;

/// Returns the directive for the writes of a script.
pub fn scripted((time_ms, ahead_ms, replies): Script) -> ProgramCommand {
    directive::new(
        directive::SCRIPTED,
        [[time_ms.to_le_bytes(), ahead_ms.to_le_bytes()].concat().into(), replies],
    )
}

impl Machine {
    /// Executes a program, unless its session has seen it before.
    pub(super) fn apply_program<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        entry: &MachineEntry,
        program: &Program<'_>,
        session: Option<Session>,
    ) -> Result<Outcome, ReadError> {
        if let Some(call) = &mut self.before_program {
            call();
        }
        if program.level.has_redis_types() && !self.has_redis_types {
            self.has_redis_types = true;
            overlay.push(Write::Put { key: &REDIS_TYPES_KEY, value: &[] });
        }
        if let Some(stamp) = session {
            // After a split, only one half may execute a program, even if it has no keys.
            if self.slots().zip(program.route).is_some_and(|(slots, route)| !slots.contains(route.slot)) {
                return Ok(Outcome::WrongShard);
            }
            match self.sessions.admit(entry.index, stamp) {
                Admission::Fresh => {}
                Admission::Expired => return Ok(Outcome::SessionExpired),
                Admission::Duplicate(Outcome::One(_) | Outcome::Batch(_))
                    if Mutation::RetryReadsAgain.is_active() =>
                {
                    return Ok(self.run_program(overlay, entry, program, usize::MAX)?.0);
                }
                Admission::Duplicate(Outcome::RepliesDropped) if entry.want_outcome => {
                    return Ok(self.sessions.recall_replies(self.engine.as_ref(), stamp)?);
                }
                // The remembered answer would make the leader repeat the script without end.
                Admission::Duplicate(Outcome::Executed(None))
                    if Fate::of(entry, program) == Fate::RunsAgain =>
                {
                    return Ok(Outcome::SessionExpired);
                }
                Admission::Duplicate(remembered) => return Ok(remembered),
            }
        }
        let (outcome, changes) = match ProgramKind::of(entry, program) {
            ProgramKind::Flush(flush) => {
                (self.flush(overlay, arena, entry.index, flush)?, Changes::default())
            }
            ProgramKind::Computed => {
                (self.store_computed(overlay, arena, entry.index, program)?, Changes::default())
            }
            ProgramKind::Step => self.apply_step(overlay, entry, program)?,
            ProgramKind::Commands => self.run_program(overlay, entry, program, usize::MAX)?,
        };
        if let Outcome::Executed(Some(replies)) = &outcome {
            self.add_changes(overlay, arena, entry.index, changes)?;
            if let Some(stamp) = session {
                // Long replies must not displace each other before their clients can ask again.
                let has_long = program.level.limits_memory();
                let room = if has_long { 2 * (program.memory_bytes_max / REPLIES_PART) } else { 0 };
                self.sessions.remember_replies(stamp, replies, room);
            }
        } else if let (Outcome::Executed(None), Some(stamp)) = (&outcome, session)
            && Fate::of(entry, program) == Fate::Remember
        {
            self.sessions.remember(stamp, &outcome);
        }
        Ok(outcome)
    }

    /// Runs the first `commands_max` commands of a program. Its changes count only if the outcome has replies.
    fn run_program(
        &self,
        overlay: &mut Overlay<'_>,
        entry: &MachineEntry,
        program: &Program<'_>,
        commands_max: usize,
    ) -> Result<(Outcome, Changes), ReadError> {
        let mut commands = program.commands_in(&entry.payload).peekable();
        let Directives { space, script, replay } = Directives::take(program, &mut commands);
        let mut keys = Keys::new(self.batch_of(overlay, entry, program), self.terms(entry, program, space));
        self.set_up(&mut keys, entry, program);
        if script.is_some() {
            keys.budget.allow_all();
        } else if !program.has_work_bound {
            keys.budget.allow_any_work();
        }
        let mut is_as_watched = true;
        for watched in program.watched() {
            is_as_watched = is_as_watched && keys.is_as_watched(watched.key.as_bytes(), watched.version)?;
        }
        if let Some((time_ms, ahead_ms, _)) = script {
            (keys.terms.now_ms, keys.terms.ahead_ms) = (time_ms, ahead_ms);
            // A value that has expired since the script ran is visible again now. The script has missed it if an earlier
            // script deleted it in the overlay, and then failed.
            for watched in program.watched().filter(|watched| watched.version == 0) {
                is_as_watched = is_as_watched && keys.is_as_watched(watched.key.as_bytes(), 0)?;
            }
        }
        let replies = match script {
            _ if !is_as_watched || keys.went_outside => None,
            _ if replay.is_some() => run_replay(&mut keys, program, replay, commands)?,
            Some((_, _, replies)) => {
                run_script(&mut keys, commands)?;
                // The session must not keep the whole entry alive.
                Some(Bytes::copy_from_slice(&replies))
            }
            None if program.level.limits_memory() => {
                match run_commands(&mut keys, commands.take(commands_max))? {
                    Ended::Replies(replies) => Some(replies),
                    // The earlier steps have the same results again. Such a rerun is rare, and makes an undo log unnecessary.
                    Ended::Before(position) => {
                        drop(keys);
                        return self.run_program(overlay, entry, program, position);
                    }
                }
            }
            None => Some(earlier::run_commands(&mut keys, commands, entry.want_outcome)?),
        };
        let outcome = if keys.went_outside { Outcome::WrongShard } else { Outcome::Executed(replies) };
        keys.source.overlay.lease = keys.take_lease();
        Ok((outcome, keys.finish().1))
    }

    /// Returns the state that the program of an entry sees.
    #[inline]
    pub(super) fn batch_of<'b, 'a>(
        &'b self,
        overlay: &'b mut Overlay<'a>,
        entry: &'b MachineEntry,
        program: &Program<'_>,
    ) -> Batch<'b, 'a> {
        let assembled = program.is_assembled.then(|| Box::new(Fetched::of(entry)));
        Batch { engine: self.engine.as_ref(), transactions: &self.transactions, overlay, assembled }
    }

    /// Gives a new keyspace the limits and the arguments of a program. Returning one would copy it.
    #[inline]
    pub(super) fn set_up(&self, keys: &mut Keys<Batch<'_, '_>>, entry: &MachineEntry, program: &Program<'_>) {
        keys.budget.limit_memory(program.memory_bytes_max);
        (keys.recorded_slots, keys.version) = (self.slots(), self.version_at(entry.index));
        keys.records_removals = self.removals.is_recording();
        keys.reports_each_change = program.level.reports_each_change();
        keys.compressed_args =
            program.compressed_args().iter().map(|arg| entry.payload.slice_ref(arg)).collect();
    }

    /// Removes some of the fields of a hash that have expired at `now_ms`, just before the entry `index`.
    pub(super) fn purge<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        index: u64,
        key: StoredKey<'_>,
        now_ms: u64,
    ) -> Result<(), ReadError> {
        let (space, ahead_ms, level) = (key.space(), self.clock.ahead_ms, PURGE_LEVEL);
        let terms =
            Terms { space, slots: None, index, now_ms, ahead_ms, level, value_bytes_max: PURGED_BYTES_MAX };
        let mut keys = Keys::new(
            Batch {
                engine: self.engine.as_ref(),
                transactions: &self.transactions,
                overlay,
                assembled: None,
            },
            terms,
        );
        keys.records_removals = self.removals.is_recording();
        keys.version = self.version_at(index);
        keys.budget.allow_all();
        keys.run(key.namespace(), &[PURGE.into(), Bytes::copy_from_slice(key.user_key())])?;
        let changes = keys.finish().1;
        Ok(self.add_changes(overlay, arena, index, changes)?)
    }

    pub(super) fn terms(&self, entry: &MachineEntry, program: &Program<'_>, space: Space) -> Terms {
        Terms {
            space,
            slots: program.route.map(|route| route.slots),
            index: entry.index,
            now_ms: self.clock.ms,
            ahead_ms: self.clock.ahead_ms,
            level: program.level,
            value_bytes_max: usize_of(program.value_bytes_max),
        }
    }

    /// Adds a program's changes to the batch.
    fn add_changes<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        index: u64,
        changes: Changes,
    ) -> Result<(), StoreError> {
        if self.expiries.may_have_expired(self.clock.ms)
            && let Some(now_ms) = changes.overwritten_at_ms
        {
            changes.not_found_expired().for_each(|key| self.report_if_expired(overlay, key, now_ms));
        }
        changes.report(&mut self.report.changes);
        let Changes { keys, rows, messages, mut garbage, .. } = changes;
        overlay.begin_command();
        for (key, version) in keys.iter().filter_map(|(key, change)| Some((key, change.removed?))) {
            self.removals.note(self.engine.as_ref(), overlay, arena, key, version)?;
        }
        if !garbage.is_empty() {
            // RENAME gives a body another head.
            let mut kept: Vec<_> = keys.values().filter_map(|it| it.value.as_ref()?.body_id()).collect();
            kept.sort_unstable();
            garbage
                .retain(|body| kept.binary_search(body).is_err() || Mutation::CollectUnchecked.is_active());
            self.report.garbage.append(&mut garbage);
        }
        for (key, change) in keys {
            let Some(value) = change.value else {
                overlay.push(Write::Delete { key: arena.alloc_slice_copy(&key) });
                continue;
            };
            let field_ms =
                if let Body::Plain(head) = &value.body { field_expiry(value.kind(), head) } else { None };
            self.expiries.note_with_fields(&key, value.expiry_ms, field_ms, self.clock.ms);
            if let Some(origin) = change.origin {
                overlay.headers.push(NewHeader { key, header: value.header(), origin: *origin });
                continue;
            }
            if value.kind() != Kind::String {
                overlay.hold_head(key, value);
                continue;
            }
            let (header, data) = value.body.record(value.flags, value.expiry_ms, self.version_at(index));
            let mut record = bumpalo::collections::Vec::with_capacity_in(header.len() + data.len(), arena);
            record.extend_from_slice_copy(&header);
            record.extend_from_slice_copy(data);
            overlay.push(Write::Put { key: arena.alloc_slice_copy(&key), value: record.into_bump_slice() });
        }
        rows.into_iter().for_each(|(key, record)| overlay.hold(key, record));
        self.report.messages.extend(messages.into_iter().map(|message| (index, message)));
        Ok(())
    }
}

/// Runs a program with the directive `RINGKV.REPLAY`, and returns its one reply.
#[cold]
fn run_replay(
    keys: &mut Keys<Batch<'_, '_>>,
    program: &Program<'_>,
    replay: Option<Box<Replay>>,
    commands: impl Iterator<Item = (u8, Vec<Bytes>)>,
) -> Result<Option<Bytes>, ReadError> {
    let Some((replay, route)) = replay.zip(program.route) else { return Ok(None) };
    let own = keys.recorded_slots.unwrap_or(route.slots);
    keys.went_outside = !own.contains(route.slot);
    let (reply, mut replies) = (replay.run(keys, (route.slot, own.last), commands)?, Replies::default());
    if matches!(reply, Value::Error(_)) {
        keys.undo_all();
    }
    replies.push(&reply);
    Ok(Some(replies.finish()))
}

/// The result of [`run_commands`].
enum Ended {
    Replies(Bytes),
    /// The transaction at this position of a batch has met a limit, and has left changes. The batch must run again without it.
    Before(usize),
}

/// Runs the commands of a program.
///
/// A program that begins with `RINGKV.BATCH` is a part of a pipeline, not a transaction. It ends early if the reply of its next
/// command may not fit or a budget is used up, and its sender passes the rest again. At least one [step](pipeline) after the mark is
/// executed.
fn run_commands(
    keys: &mut Keys<Batch<'_, '_>>,
    commands: impl Iterator<Item = (u8, Vec<Bytes>)>,
) -> Result<Ended, ReadError> {
    let (mut commands, mut replies, mut is_batch) =
        (commands.enumerate().peekable(), Replies::default(), false);
    while let Some((position, (namespace, args))) = commands.next() {
        is_batch |= position == 0 && args[0] == BATCH;
        let may_end = is_batch && position > 1;
        if may_end && replies.bytes() + BATCH_MARGIN_BYTES > keys.terms.value_bytes_max {
            break;
        }
        if let Some(length) = pipeline::transaction_length(&args)
            && is_batch
            && keys.terms.level.batches_transactions()
        {
            let (transaction, before) = (commands.by_ref().take(length).map(|(_, it)| it), replies.bytes());
            let Some(error) = run_transaction(keys, &mut replies, &Vec::from_iter(transaction))? else {
                continue;
            };
            replies.truncate(before);
            match may_end {
                _ if Mutation::HalfUndoneTransaction.is_active() => {}
                true => return Ok(Ended::Before(position)),
                false => keys.undo_all(),
            }
            replies.push(&error);
            break;
        }
        let Err(halt) = replies.run(keys, namespace, &args) else {
            if is_batch {
                keys.end_step();
            }
            continue;
        };
        let error = keys.reply_to(halt)?;
        if may_end {
            break;
        }
        if !is_batch && (position > 0 || commands.peek().is_some()) {
            keys.undo_all();
            let count = position + 1 + commands.count();
            return Ok(Ended::Replies(Replies::of_discarded(&args[0], &error, count)));
        }
        replies.push(&error);
    }
    Ok(Ended::Replies(replies.finish()))
}

/// Runs a transaction of a batch. Returns its error if it meets a limit; its earlier commands are then not undone yet.
fn run_transaction(
    keys: &mut Keys<Batch<'_, '_>>,
    replies: &mut Replies,
    commands: &[(u8, Vec<Bytes>)],
) -> Result<Option<Value>, ReadError> {
    let mut changed = Vec::new();
    replies.begin_array(commands.len());
    for (namespace, args) in commands {
        if let Err(halt) = replies.run(keys, *namespace, args) {
            return Ok(Some(Replies::discarded_at(&args[0], &keys.reply_to(halt)?)));
        }
        changed.extend(keys.last_changed().cloned());
    }
    keys.end_transaction(Some(changed));
    Ok(None)
}

/// Runs the writes of a script. Its replies are fixed, so it takes effect completely or not at all. From level 8 on,
/// `RINGKV.BATCH` separates the scripts of a pipeline.
fn run_script(
    keys: &mut Keys<Batch<'_, '_>>,
    commands: impl Iterator<Item = (u8, Vec<Bytes>)>,
) -> Result<(), ReadError> {
    // From the second script on: the keys that it has changed.
    let mut changed = None;
    for (namespace, args) in commands {
        if keys.reports_each_change && args[0] == BATCH {
            keys.end_transaction(changed.replace(Vec::new()));
            continue;
        }
        match keys.try_run(namespace, &args) {
            Ok(_) => changed.iter_mut().for_each(|changed| changed.extend(keys.last_changed().cloned())),
            Err(Halt::Failed(error)) => return Err(error),
            // Without budgets, only a key that has left the shard since the script ran halts a command.
            Err(_) => keys.went_outside = true,
        }
    }
    if changed.is_some() {
        keys.end_transaction(changed);
    }
    Ok(())
}

/// The state as of one point in the current batch.
pub(super) struct Batch<'b, 'a> {
    engine: &'b dyn StorageEngine,
    transactions: &'b Transactions,
    pub overlay: &'b mut Overlay<'a>,
    /// The windows of an assembled program. Those of the overlay cannot borrow its payload, which ends before the batch.
    assembled: Option<Box<Fetched<'b>>>,
}

impl Source for Batch<'_, '_> {
    type Error = ReadError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        if let Some(fetched) = &mut self.assembled
            && key.first() != Some(&ROW_TAG)
            && !self.overlay.has(key)
        {
            return Ok(fetched.get(self.engine, key)?);
        }
        Ok(self.overlay.get(self.engine, key)?)
    }

    fn header(&mut self, key: &[u8]) -> Result<(Option<Bytes>, Option<Lengths>), ReadError> {
        if self.overlay.has(key) {
            return Ok((self.get(key)?, None));
        }
        match &mut self.assembled {
            Some(fetched) => Ok(fetched.header(self.engine, key)?),
            None => Ok(self.overlay.fetched.header(self.engine, key)?),
        }
    }

    fn takes_header(&mut self, key: &[u8], is_renamed: bool) -> Result<bool, ReadError> {
        Ok(!self.overlay.has(key) && self.engine.takes_header(key, is_renamed)?)
    }

    fn is_locked(&self, key: &[u8]) -> bool {
        self.transactions.locks(key)
    }

    fn has_locks_in(&self, slot: u16) -> bool {
        self.transactions.has_locks_in(slot)
    }

    fn decoded(&mut self, key: &[u8]) -> Option<LazyValue> {
        self.overlay.find_head(key)
    }

    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), ReadError> {
        Ok(self.overlay.visit(self.engine, start, end, visit)?)
    }

    fn prefetch(&mut self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        self.engine.prefetch(keys);
    }
}
