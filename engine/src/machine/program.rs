//! Programs: Redis commands that the state machine executes on top of the current batch.
//!
//! Invariants:
//! - The changes and replies of a program are a function of the log: of the program's bytes, the state before
//!   it, the machine's clock, and the limits that the leader stamped.
//! - A program is never rolled back. If a watched key has changed, the program ends before its first command.
//! - A program is bounded. It writes at most [`WRITES_MAX`] times the value size limit, one command reads at
//!   most [`READS_MAX`] times that limit, and the replies take at most [`REPLIES_MAX`] times that limit. All
//!   commands together read and process at most [`WORK_BYTES_MAX`], counted the same on every replica,
//!   because they delay all other entries on the apply thread, and again when the log is replayed.
//! - Budgets count the original size of a value, so a program does the same whether its values are compressed or not.
//! - A value stays compressed if a command stores the very bytes that it got, as an argument (`SET`) or from a key
//!   (`EXPIRE`, `RENAME`). A value that a command computes (`APPEND`) is stored plain.

use std::collections::BTreeMap;

use bumpalo::Bump;
use bytes::{Bytes, BytesMut};
use net::map::SlotRange;
use net::resp::{self, Value, Version};
use net::slot::slot_of;

use super::clock::Clock;
use super::command::{self, Body, RecordError, StoredKeyBuf};
use super::expiry::Expiries;
use super::overlay::Overlay;
use super::read::LazyValue;
use super::redis::{self, Entry, Keyspace};
use super::removals::{History, Removals};
use super::{ApplyError, Outcome, read};
use crate::cluster::level::{self, Level};
use crate::store::{StorageEngine, Write};
use crate::width::{u64_of, usize_of};

/// Limit on the bytes that a program writes, as a multiple of the value size limit. The writes stay in memory
/// until the program ends.
const WRITES_MAX: u64 = 8;
/// Limit on the bytes of values that one command reads, as a multiple of the value size limit. A command may
/// hold all of them in memory at once.
const READS_MAX: u64 = 8;
/// Limit on the bytes of a program's replies, as a multiple of the value size limit. A frame has room for two
/// such values.
const REPLIES_MAX: usize = 2;
/// Room that the reply of one command of a batch needs in addition to one value.
const BATCH_MARGIN_BYTES: usize = 512;

/// Limit on the bytes that the commands of a program read and process together; takes some tenths of a
/// second.
pub(crate) const WORK_BYTES_MAX: u64 = 1 << 30;
/// Minimum cost of a lookup, because it may be a disk read.
const LOOKUP_BYTES: usize = 4 << 10;

/// Reason why a command was aborted.
#[derive(Debug)]
pub(crate) enum Halt<E> {
    /// The command exceeded its read limit. It returns an error; the next command runs.
    ReadsTooMuch,
    /// The program exceeded its work limit. This command and all later ones return an error.
    WorksTooMuch,
    /// The state cannot be read.
    Failed(E),
}

/// Read budget of the current command, and work budget of the rest of the program.
#[derive(Debug)]
pub(crate) struct ReadBudget {
    left: u64,
    max: u64,
    work_left: u64,
}

impl ReadBudget {
    /// `work_max` is [`WORK_BYTES_MAX`], or unlimited for programs in the log of an older version.
    pub(crate) fn new(value_bytes_max: usize, work_max: u64) -> Self {
        let max = u64_of(value_bytes_max).saturating_mul(READS_MAX);
        Self { left: max, max, work_left: work_max }
    }

    /// Resets the read budget for the next command.
    pub(crate) fn refill(&mut self) {
        self.left = self.max;
    }

    pub(crate) fn take<E>(&mut self, bytes: usize) -> Result<(), Halt<E>> {
        self.left = self.left.checked_sub(u64_of(bytes)).ok_or(Halt::ReadsTooMuch)?;
        Ok(())
    }

    /// Subtracts processed bytes from the work budget. Returns false if the budget is exceeded; later
    /// commands then have no budget either.
    pub(crate) fn work(&mut self, bytes: usize) -> bool {
        let left = self.work_left.checked_sub(u64_of(bytes));
        self.work_left = left.unwrap_or(0);
        left.is_some()
    }

    /// Subtracts a lookup that read `read` bytes from the work budget. Returns false if the budget is
    /// exceeded.
    pub(crate) fn look_up(&mut self, read: usize) -> bool {
        self.work(read.max(LOOKUP_BYTES))
    }

    fn reply(&self) -> Value {
        Value::error(format!("ERR one command may read at most {} bytes", self.max))
    }
}

fn worked_too_much() -> Value {
    Value::error(format!(
        "ERR the commands of a transaction may read and process at most {WORK_BYTES_MAX} bytes in total; split the \
         transaction"
    ))
}

/// The last value that a program looked up. Consecutive commands often use the same key, so the value is read
/// once.
#[derive(Debug, Default)]
pub(crate) struct LastValue {
    key: Vec<u8>,
    /// `None` before the first lookup.
    found: Option<Option<LazyValue>>,
}

impl LastValue {
    /// Returns the value of the stored key, and the number of bytes read to get it.
    pub(crate) fn get_or<E>(
        &mut self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<LazyValue>, E>,
    ) -> Result<(Option<&mut LazyValue>, usize), E> {
        let mut bytes = 0;
        if self.found.is_none() || self.key != key {
            let found = read()?;
            self.key.clear();
            self.key.extend_from_slice(key);
            bytes = found.as_ref().map_or(0, |value| value.body.original_bytes());
            self.found = Some(found);
        }
        Ok((self.found.as_mut().and_then(Option::as_mut), bytes))
    }
}

/// A keyspace with a read budget.
pub(crate) trait Budgeted {
    /// The remaining budget.
    fn budget(&mut self) -> &mut ReadBudget;
}

/// The replies of a program's commands, encoded one after the other.
#[derive(Debug)]
pub(crate) struct Replies {
    encoded: BytesMut,
    bytes_max: usize,
}

impl Replies {
    pub(crate) fn new(value_bytes_max: usize) -> Self {
        Self { encoded: BytesMut::new(), bytes_max: value_bytes_max.saturating_mul(REPLIES_MAX) }
    }

    /// Appends the reply of one command, or an error if the replies become too long.
    pub(crate) fn push(&mut self, reply: &Value) {
        if self.encoded.len().saturating_add(payload_bytes(reply)) <= self.bytes_max {
            resp::encode(reply, Version::Resp3, &mut self.encoded);
        } else {
            let why = format!("ERR the replies are longer than {} bytes in total", self.bytes_max);
            resp::encode(&Value::Error(why), Version::Resp3, &mut self.encoded);
        }
    }

    pub(crate) fn finish(self) -> Bytes {
        self.encoded.freeze()
    }
}

/// Estimates the encoded size of a reply.
fn payload_bytes(reply: &Value) -> usize {
    const OVERHEAD: usize = 16;
    let all = |values: &[Value]| values.iter().map(payload_bytes).fold(0, usize::saturating_add);
    let own = match reply {
        Value::Bulk(bytes) | Value::Verbatim { text: bytes, .. } => bytes.len(),
        Value::Simple(text) => text.len(),
        Value::Error(text) | Value::BigNumber(text) => text.len(),
        Value::Array(values) | Value::Set(values) | Value::Push(values) => all(values),
        Value::Map(pairs) => pairs
            .iter()
            .map(|(key, value)| payload_bytes(key).saturating_add(payload_bytes(value)))
            .fold(0, usize::saturating_add),
        Value::Null | Value::NullArray | Value::Integer(_) | Value::Double(_) | Value::Boolean(_) => 0,
    };
    own.saturating_add(OVERHEAD)
}

/// Runs one command. A command that exceeds a limit returns an error reply.
pub(crate) fn run_command<K, E>(keyspace: &mut K, namespace: u8, args: &[Bytes]) -> Result<Value, E>
where
    K: Keyspace<Error = Halt<E>> + Budgeted,
{
    keyspace.budget().refill();
    if keyspace.budget().work_left == 0 {
        return Ok(worked_too_much());
    }
    match redis::execute(keyspace, namespace, args) {
        Ok(reply) => Ok(reply),
        Err(Halt::ReadsTooMuch) => Ok(keyspace.budget().reply()),
        Err(Halt::WorksTooMuch) => Ok(worked_too_much()),
        Err(Halt::Failed(error)) => Err(error),
    }
}

/// The keys as seen by a program that is being applied.
pub(super) struct ProgramKeys<'k, 'a> {
    pub(super) engine: &'k dyn StorageEngine,
    pub(super) overlay: &'k mut Overlay<'a>,
    /// The entry's index, which becomes the version of written values.
    pub(super) index: u64,
    pub(super) clock: Clock,
    level: Level,
    value_bytes_max: usize,
    /// The shard's slots, if they were recorded, and whether the program used a key outside of them.
    slots: Option<SlotRange>,
    went_outside: bool,
    reads: ReadBudget,
    writes_left: u64,
    last: LastValue,
    /// Changes of the program so far, by stored key; `None` for a deleted key.
    changed: BTreeMap<Vec<u8>, Option<LazyValue>>,
    /// The program's compressed arguments, in the order of their addresses.
    compressed_args: Vec<&'a [u8]>,
    /// The last compressed value that a command got.
    expanded: Option<Body>,
    /// The versions of the values that it has deleted, if removals are recorded.
    removed: Option<BTreeMap<Vec<u8>, u64>>,
}

impl<'k, 'a> ProgramKeys<'k, 'a> {
    fn new(
        engine: &'k dyn StorageEngine,
        overlay: &'k mut Overlay<'a>,
        (index, clock): (u64, Clock),
        value_bytes_max: usize,
        work_max: u64,
    ) -> Self {
        Self {
            engine,
            overlay,
            index,
            clock,
            level: Level::default(),
            value_bytes_max,
            slots: None,
            went_outside: false,
            reads: ReadBudget::new(value_bytes_max, work_max),
            writes_left: u64_of(value_bytes_max).saturating_mul(WRITES_MAX),
            last: LastValue::default(),
            changed: BTreeMap::new(),
            compressed_args: Vec::new(),
            expanded: None,
            removed: None,
        }
    }

    /// Records whether `key` lies outside of the shard's slots.
    fn pass(&mut self, key: &[u8]) {
        let slot = u16::from_be_bytes([key[2], key[3]]);
        self.went_outside |= self.slots.is_some_and(|slots| !slots.contains(slot));
    }

    /// Returns the visible value of a stored key, and the number of bytes read to get it.
    fn find(&mut self, key: &[u8]) -> Result<(Option<&mut LazyValue>, usize), ApplyError> {
        self.pass(key);
        if let Some(changed) = self.changed.get_mut(key) {
            let clock_ms = self.clock.ms;
            return Ok((changed.as_mut().filter(|it| it.expiry_ms == 0 || clock_ms < it.expiry_ms), 0));
        }
        let (engine, overlay, at) = (self.engine, &mut *self.overlay, (self.index, self.clock.ms));
        self.last.get_or(key, || stored(engine, overlay, at, key))
    }

    /// Returns the version of a stored key's visible value, and the number of bytes read to get it.
    fn find_version(&mut self, key: &[u8]) -> Result<(Option<u64>, usize), ApplyError> {
        self.find(key).map(|(found, bytes)| (found.map(|value| value.version), bytes))
    }

    /// Returns the form in which to store bytes. Addresses decide, not contents: a client's plain value may look like a
    /// compressed one. Both kinds of bytes are alive here, so no others can have their address.
    fn body_of(&self, data: Bytes) -> Result<Body, RecordError> {
        let argument = self.compressed_args.binary_search_by_key(&data.as_ptr(), |arg| arg.as_ptr());
        if argument.is_ok_and(|found| self.compressed_args[found].len() == data.len()) {
            return Body::compressed(data);
        }
        Ok(match &self.expanded {
            Some(body @ Body::Compressed { original: Some(got), .. })
                if std::ptr::eq(&got[..], &data[..]) =>
            {
                body.clone()
            }
            _ => Body::Plain(data),
        })
    }

    /// True if every watched key still has its version. Also true if this check exceeds the work budget: then
    /// every command returns an error.
    fn is_as_watched(&mut self, program: &command::Program<'a>) -> Result<bool, ApplyError> {
        for watched in program.watched() {
            let (found, bytes) = self.find_version(watched.key.as_bytes())?;
            if !self.reads.look_up(bytes) {
                return Ok(true);
            }
            let is_unchanged = match found {
                None if self.level >= level::REMOVALS && History::is_mark(watched.version) => {
                    self.history(watched.key.as_bytes())?.is_unchanged_since(watched.version)
                }
                found => found.unwrap_or(0) == watched.version,
            };
            if !is_unchanged {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the history of a stored key before the program.
    fn history(&mut self, key: &[u8]) -> Result<History, ApplyError> {
        Ok(History::read(key, |key| self.overlay.get(self.engine, key))?)
    }

    /// Adds the program's changes to the batch.
    fn finish(self, arena: &'a Bump, expiries: &mut Expiries, removals: Removals) -> Result<(), ApplyError> {
        self.overlay.begin_command();
        for (key, version) in self.removed.iter().flatten() {
            removals.note(self.engine, self.overlay, arena, key, *version)?;
        }
        for (key, change) in self.changed {
            let key = arena.alloc_slice_copy(&key);
            self.overlay.push(match change {
                None => Write::Delete { key },
                Some(entry) => {
                    expiries.note(key, entry.expiry_ms, self.clock.ms);
                    let (header, data) = entry.body.record(entry.flags, entry.expiry_ms, self.index);
                    let bytes = header.len() + data.len();
                    let mut record = bumpalo::collections::Vec::with_capacity_in(bytes, arena);
                    record.extend_from_slice_copy(&header);
                    record.extend_from_slice_copy(data);
                    Write::Put { key, value: record.into_bump_slice() }
                }
            });
        }
        Ok(())
    }
}

/// Returns the visible value of a stored key before the program. `at` is the entry's index and the machine's
/// clock.
fn stored(
    engine: &dyn StorageEngine,
    overlay: &mut Overlay<'_>,
    at: (u64, u64),
    key: &[u8],
) -> Result<Option<LazyValue>, ApplyError> {
    let Some(stored) = overlay.get(engine, key)? else { return Ok(None) };
    let (index, clock_ms) = at;
    read::visible(stored, clock_ms).map_err(|source| ApplyError::StoredRecord { index, source })
}

fn damaged(index: u64) -> impl Fn(RecordError) -> Halt<ApplyError> {
    move |source| Halt::Failed(ApplyError::StoredRecord { index, source })
}

impl Budgeted for ProgramKeys<'_, '_> {
    fn budget(&mut self) -> &mut ReadBudget {
        &mut self.reads
    }
}

impl Keyspace for ProgramKeys<'_, '_> {
    type Error = Halt<ApplyError>;

    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, Self::Error> {
        let key = StoredKeyBuf::new(namespace, slot_of(key), key);
        let index = self.index;
        let (mut value, bytes) = self.find(key.as_bytes()).map_err(Halt::Failed)?;
        let found = value.as_mut().map(|value| value.entry()).transpose().map_err(damaged(index))?;
        self.expanded = value.map(|it| &it.body).filter(|body| !matches!(body, Body::Plain(_))).cloned();
        if !self.reads.look_up(bytes) {
            return Err(Halt::WorksTooMuch);
        }
        self.reads.take(found.as_ref().map_or(0, |entry| entry.data.len()))?;
        Ok(found)
    }

    fn exists(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Self::Error> {
        let key = StoredKeyBuf::new(namespace, slot_of(key), key);
        let (found, bytes) = self.find_version(key.as_bytes()).map_err(Halt::Failed)?;
        // The result is ignored: the command may have deleted other keys already, so it must continue.
        self.reads.look_up(bytes);
        Ok(found.is_some())
    }

    fn prefetch(&mut self, namespace: u8, keys: &[Bytes]) {
        let stored = |key: &Bytes| StoredKeyBuf::new(namespace, slot_of(key), key).as_bytes().to_vec();
        self.engine.prefetch(&mut keys.iter().map(stored));
    }

    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Self::Error> {
        let Entry { data, flags, expiry_ms, .. } = value;
        let body = self.body_of(data).map_err(damaged(self.index))?;
        self.writes_left = self.writes_left.saturating_sub(u64_of(key.len() + body.original_bytes()));
        let key = StoredKeyBuf::new(namespace, slot_of(key), key).as_bytes().to_vec();
        self.pass(&key);
        self.changed.insert(key, Some(LazyValue { body, flags, expiry_ms, version: self.index }));
        Ok(())
    }

    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), Self::Error> {
        self.writes_left = self.writes_left.saturating_sub(u64_of(key.len()));
        let key = StoredKeyBuf::new(namespace, slot_of(key), key).as_bytes().to_vec();
        self.pass(&key);
        if self.removed.is_some() {
            // A command deletes a key without a visible value if it writes a value that has already expired.
            let version = self.find_version(&key).map_err(Halt::Failed)?.0.unwrap_or(self.index);
            self.removed.get_or_insert_default().insert(key.clone(), version);
        }
        self.changed.insert(key, None);
        Ok(())
    }

    fn absence(&mut self, namespace: u8, key: &[u8]) -> Result<u64, Self::Error> {
        let key = StoredKeyBuf::new(namespace, slot_of(key), key);
        self.history(key.as_bytes()).map(History::mark).map_err(Halt::Failed)
    }

    fn work(&mut self, bytes: usize) -> Result<(), Self::Error> {
        if self.reads.work(bytes) { Ok(()) } else { Err(Halt::WorksTooMuch) }
    }

    fn now_ms(&self) -> u64 {
        self.clock.ms
    }

    fn ahead_ms(&self) -> i64 {
        self.clock.ahead_ms
    }

    fn level(&self) -> Level {
        self.level
    }

    fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }
}

/// The parts of the machine that a program uses.
pub(super) struct Context<'m> {
    pub(super) engine: &'m dyn StorageEngine,
    pub(super) clock: Clock,
    pub(super) slots: Option<SlotRange>,
    pub(super) expiries: &'m mut Expiries,
    pub(super) removals: Removals,
}

/// Executes a whole program. Does nothing if a watched key has changed or a key lies outside of the shard's
/// slots.
///
/// A program that begins with `RINGKV.BATCH` is a part of a pipeline, not a transaction. It ends early if the reply of its next
/// command may not fit, and its sender passes the rest again. At least one command after the mark is executed.
pub(super) fn execute<'a>(
    context: Context<'_>,
    overlay: &mut Overlay<'a>,
    arena: &'a Bump,
    entry: &'a super::MachineEntry,
    program: &command::Program<'a>,
) -> Result<Outcome, ApplyError> {
    let value_bytes_max = usize_of(program.value_bytes_max);
    let at = (entry.index, context.clock);
    let work_max = if program.has_work_bound { WORK_BYTES_MAX } else { u64::MAX };
    let mut keys = ProgramKeys::new(context.engine, overlay, at, value_bytes_max, work_max);
    keys.slots = context.slots;
    keys.level = program.level;
    keys.compressed_args = program.compressed_args();
    keys.removed = context.removals.is_recording().then(BTreeMap::new);
    let is_as_watched = keys.is_as_watched(program)?;
    if keys.went_outside {
        return Ok(Outcome::WrongShard);
    }
    if !is_as_watched {
        return Ok(Outcome::Executed(None));
    }
    let mut replies = Replies::new(value_bytes_max);
    let (mut is_batch, mut reply_bytes) = (false, 0_usize);
    for (position, (namespace, args)) in program.commands().enumerate() {
        let args: Vec<Bytes> = args.into_iter().map(|arg| entry.payload.slice_ref(arg)).collect();
        if position == 0 {
            is_batch =
                program.level >= level::BATCHES && args.first().is_some_and(|name| name == "RINGKV.BATCH");
        } else if is_batch && position > 1 && reply_bytes + BATCH_MARGIN_BYTES > value_bytes_max {
            break;
        }
        let reply = if keys.writes_left == 0 {
            let max = u64_of(value_bytes_max).saturating_mul(WRITES_MAX);
            Value::error(format!("OOM a transaction may write at most {max} bytes"))
        } else {
            run_command(&mut keys, namespace, &args)?
        };
        // Replicas that keep no replies must end at the same command.
        if is_batch {
            reply_bytes = reply_bytes.saturating_add(payload_bytes(&reply));
        }
        if entry.want_outcome {
            replies.push(&reply);
        }
    }
    if keys.went_outside {
        return Ok(Outcome::WrongShard);
    }
    keys.finish(arena, context.expiries, context.removals)?;
    Ok(Outcome::Executed(Some(replies.finish())))
}
