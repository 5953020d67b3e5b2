//! The keyspace in which Redis commands run: a stored state, and the changes of one program on top of it. Log entries,
//! reads and scripts all use it, so a command does the same in each.
//!
//! Invariants:
//! - A command that is halted leaves no change.
//! - The memory that a program counts is leased from the node, at every level.
//! - Replies, changes and budgets depend only on the records of the [`Source`], not on where it keeps them.
//! - A value stays compressed if a command stores the very bytes that it got, as an argument (`SET`) or from a key
//!   (`EXPIRE`, `RENAME`). A value that a command computes (`APPEND`) is stored plain.

mod budget;
mod changes;
mod collections;
mod effects;
mod source;

use bytes::Bytes;
use net::map::SlotRange;
use net::resp::Value;

use super::ReadError;
use super::command::{
    Body, LOST, LOST_VALUE, Lengths, RECORD_HEADER_BYTES, RecordError, StoredKey, StoredKeyBuf,
};
use super::directive::Space;
use super::read::{LazyValue, visible};
use super::redis::{self, Collections, Entry, Keyspace};
use super::removals::History;
use crate::cluster::level::Level;
use crate::host::command_memory::Lease;
use crate::store::values::{LOGGED_BYTES_MIN, stand_in};
use crate::store::young::Key;

use budget::Budget;
pub(crate) use budget::Halt;
use changes::Change;
pub(crate) use changes::Changes;
pub(super) use changes::visit_over;
pub use source::Source;
pub(super) use source::Stop;

/// The conditions under which a program runs.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    pub space: Space,
    /// A command that uses a key of another owner slot is halted.
    pub slots: Option<SlotRange>,
    /// The version of written values, and the source of body ids and entropy.
    pub index: u64,
    pub now_ms: u64,
    pub ahead_ms: i64,
    pub level: Level,
    pub value_bytes_max: usize,
}

/// The keys as one program sees them. Dropping it discards the program's changes.
pub struct Keys<S: Source> {
    pub source: S,
    pub(super) terms: Terms,
    pub(super) budget: Budget,
    /// The slots that the state machine has recorded, and whether the program used a key outside of them, or a locked one.
    pub(super) recorded_slots: Option<SlotRange>,
    pub(super) went_outside: bool,
    /// True to note the versions of deleted values.
    pub(super) records_removals: bool,
    /// True to note what [`Level::reports_each_change`] adds.
    pub(super) reports_each_change: bool,
    /// The program's compressed arguments, in the order of their addresses.
    pub(super) compressed_args: Vec<Bytes>,
    changes: Changes,
    lease: Lease,
    /// The last stored value that was looked up, expired or not. Consecutive commands often use the same key.
    last: Option<(Key, Option<LazyValue>)>,
    /// Its lengths, if only its header was read.
    unread: Option<Lengths>,
    /// The last compressed value that a command got.
    expanded: Option<Body>,
    /// Number of bodies created, and of random numbers drawn.
    bodies: u32,
    draws: u64,
    /// The source of entropy: the index of the entry in which the commands first ran.
    pub(super) seed: u64,
    /// The version of the values that it writes.
    pub(super) version: u64,
    /// The time, while `terms` have one at which nothing has expired.
    clock_ms: Option<u64>,
}

impl<S: Source> Keys<S> {
    /// Returns a keyspace with the budgets of one program.
    pub fn new(source: S, terms: Terms) -> Keys<S> {
        Keys {
            source,
            terms,
            budget: Budget::new(&terms),
            recorded_slots: None,
            went_outside: false,
            records_removals: false,
            reports_each_change: false,
            compressed_args: Vec::new(),
            changes: Changes::default(),
            lease: Lease::new(),
            last: None,
            unread: None,
            expanded: None,
            bodies: 0,
            draws: 0,
            seed: terms.index,
            version: terms.index,
            clock_ms: None,
        }
    }

    /// Runs one command. If it exceeds a limit, it changes nothing and its reply is an error.
    pub fn run(&mut self, namespace: u8, args: &[Bytes]) -> Result<Value, S::Error> {
        self.try_run(namespace, args).or_else(|halt| self.reply_to(halt))
    }

    /// Like [`Self::run`], but returns why a command was halted.
    pub(crate) fn try_run(&mut self, namespace: u8, args: &[Bytes]) -> Result<Value, Halt<S::Error>> {
        self.changes.begin_command();
        self.budget.begin_command()?;
        self.count_memory()?;
        redis::execute(self, namespace, args).inspect_err(|_| self.undo_command())
    }

    /// Returns the reply of a halted command.
    pub fn reply_to(&self, halt: Halt<S::Error>) -> Result<Value, S::Error> {
        self.budget.reply_to(halt)
    }

    /// Halts the next commands if they use a key of another owner slot.
    pub(crate) fn confine(&mut self, slot: u16) {
        self.terms.slots = Some(SlotRange { first: slot, last: slot });
    }

    /// Lets the next commands see and store expired values.
    pub(super) fn suspend_expiry(&mut self) {
        self.clock_ms = Some(std::mem::take(&mut self.terms.now_ms));
    }

    /// Stores a record of the machine together with the changes.
    pub(super) fn put_meta(&mut self, key: Key, record: Bytes) {
        self.changes.rows.insert(key, Some(record));
    }

    /// Undoes the last command.
    pub(crate) fn undo_command(&mut self) {
        self.changes.undo_command();
        self.budget.undo_command();
    }

    /// Undoes all commands.
    pub(super) fn undo_all(&mut self) {
        self.changes = Changes::default();
    }

    /// Counts the replies so far, which the last command would extend to this length.
    pub(super) fn hold_replies(&mut self, bytes: usize) -> Result<(), Halt<S::Error>> {
        self.budget.check_replies(bytes)?;
        let before = std::mem::replace(&mut self.budget.reply_bytes, bytes);
        self.count_memory().inspect_err(|_| self.budget.reply_bytes = before)
    }

    /// Checks the program's memory against its limits, and adjusts the lease.
    #[inline]
    fn count_memory(&mut self) -> Result<(), Halt<S::Error>> {
        self.count_memory_with(0)
    }

    /// Like [`Self::count_memory`], while a value is in memory that the command does not get.
    #[inline]
    fn count_memory_with(&mut self, value_bytes: usize) -> Result<(), Halt<S::Error>> {
        let bytes =
            self.budget.memory(self.changes.memory_bytes(), self.changes.replaced_bytes + value_bytes)?;
        #[cfg(test)]
        tests::note_counted(bytes);
        if !self.lease.suits(bytes) {
            self.source.may_wait().map_err(Halt::Failed)?;
            self.lease.resize(bytes);
        }
        Ok(())
    }

    /// True if the last command has changed something, or published a message.
    pub fn has_written(&self) -> bool {
        self.changes.has_written()
    }

    /// True if a watched key still has its version, or its mark. Also true if this check exceeds the work budget: then
    /// every command returns an error.
    pub fn is_as_watched(&mut self, key: &[u8], version: u64) -> Result<bool, S::Error> {
        let slot = StoredKey::parse(key).map_err(ReadError::from)?.owner_slot();
        if self.budget.is_worked_out() {
            return Ok(true);
        }
        self.note_slot(slot);
        self.went_outside |= self.source.is_locked(key);
        let (found, bytes) = self.find_version(key)?;
        if !self.budget.look_up(bytes) {
            return Ok(true);
        }
        Ok(match found {
            None if self.terms.level.records_removals() && History::is_mark(version) => {
                self.history(key)?.is_unchanged_since(version)
            }
            found => found.unwrap_or(0) == version,
        })
    }

    /// Ends the program.
    pub fn finish(mut self) -> (S, Changes) {
        self.changes.overwritten_at_ms =
            self.terms.level.reports_overwritten_expiries().then_some(self.terms.now_ms);
        (self.source, self.changes)
    }

    /// Takes the lease of a program that has ended, if it has needed one.
    pub(super) fn take_lease(&mut self) -> Option<Lease> {
        (!self.lease.suits(0)).then(|| std::mem::replace(&mut self.lease, Lease::new()))
    }

    fn note_slot(&mut self, slot: u16) {
        self.went_outside |= self.recorded_slots.is_some_and(|slots| !slots.contains(slot));
    }

    fn check_slot(&mut self, slot: u16) -> Result<(), Halt<S::Error>> {
        if self.terms.slots.is_some_and(|slots| !slots.contains(slot)) {
            return Err(Halt::Outside);
        }
        self.note_slot(slot);
        Ok(())
    }

    /// Returns the stored form of a key that a command uses.
    fn stored_key(&mut self, namespace: u8, key: &[u8]) -> Result<StoredKeyBuf, Halt<S::Error>> {
        let stored = StoredKeyBuf::in_space(self.terms.space, namespace, key);
        self.check_slot(stored.owner_slot())?;
        self.went_outside |= self.source.is_locked(stored.as_bytes());
        Ok(stored)
    }

    /// Makes `last` that of this key; perhaps without the bytes of a string, unless it `is_whole`. Returns true if it was that
    /// of another key.
    fn load(&mut self, key: &[u8], is_whole: bool) -> Result<bool, S::Error> {
        let is_last = self.last.as_ref().is_some_and(|(last, _)| last[..] == *key);
        if is_last && !(is_whole && self.unread.is_some()) {
            return Ok(false);
        }
        let (mut found, mut unread) = (self.source.decoded(key), None);
        if found.is_none() {
            let record;
            (record, unread) =
                if is_whole { (self.source.get(key)?, None) } else { self.source.header(key)? };
            found = record.map_or(Ok(None), |record| visible(record, 0)).map_err(ReadError::from)?;
        }
        (self.last, self.unread) = (Some((Key::from_slice(key), found)), unread);
        self.note_if_expired(key).map(|()| !is_last)
    }

    /// Returns the visible value of a stored key before the program, and the number of bytes read to get it.
    fn find_stored(
        &mut self,
        key: &[u8],
        is_whole: bool,
    ) -> Result<(Option<&mut LazyValue>, usize), S::Error> {
        let was_read = self.load(key, is_whole)?;
        let Some((_, Some(value))) = &mut self.last else { return Ok((None, 0)) };
        if value.expiry_ms != 0 && self.source.has_expired(value.expiry_ms, self.terms.now_ms)? {
            return Ok((None, 0));
        }
        let bytes = self.unread.map_or(value.body.original_bytes(), |it| it.original_bytes);
        Ok((Some(value), if was_read { bytes } else { 0 }))
    }

    /// Like [`Self::find_stored`], with the program's changes.
    fn find(&mut self, key: &[u8], is_whole: bool) -> Result<(Option<&mut LazyValue>, usize), S::Error> {
        if !self.changes.keys.contains_key(key) {
            return self.find_stored(key, is_whole);
        }
        let now_ms = self.terms.now_ms;
        let Some(Change { value: Some(value), unread_bytes, origin, .. }) = self.changes.keys.get_mut(key)
        else {
            return Ok((None, 0));
        };
        if is_whole && unread_bytes.is_some() {
            // `last` stays, because the budgets depend on it.
            let origin = origin.as_deref().expect("only a string with an origin lacks its data");
            let record = self.source.get(origin)?.expect("a source that takes headers is stable");
            let stored = visible(record, 0).map_err(ReadError::from)?.expect("nothing has expired at time 0");
            (value.body, *unread_bytes) = (stored.body, None);
        }
        Ok((Some(value).filter(|value| value.expiry_ms == 0 || now_ms < value.expiry_ms), 0))
    }

    /// Returns the length of the string that [`Self::find`] has just returned, if that lacks its data.
    fn unread_bytes(&self, key: &[u8]) -> Option<usize> {
        match self.changes.keys.get(key) {
            Some(change) => change.unread_bytes,
            None => self.unread.map(|it| it.original_bytes),
        }
    }

    /// Returns the [origin](Change::origin) of the key's string, if a new expiry needs only a new header.
    fn origin(&mut self, key: &[u8]) -> Result<Option<Box<Key>>, S::Error> {
        if let Some(change) = self.changes.keys.get(key) {
            return Ok(change.origin.clone());
        }
        let string = self.find_stored(key, false)?.0.filter(|value| value.kind() == redis::Kind::String);
        let Some(bytes) = string.map(|value| value.body.original_bytes()) else { return Ok(None) };
        // The question costs a lookup, which a small value is not worth.
        let is_large = self.unread.is_some() || RECORD_HEADER_BYTES + bytes >= LOGGED_BYTES_MIN;
        Ok((is_large && self.source.takes_header(key, false)?).then(|| Box::new(Key::from_slice(key))))
    }

    /// During a replay, returns the key's string if that is a [stand-in](stand_in). The cluster may have renamed it unread.
    fn stand_in(&mut self, key: &[u8]) -> Result<Option<Body>, S::Error> {
        if !stand_in::is_replaying() {
            return Ok(None);
        }
        let value = match self.changes.keys.get(key) {
            Some(change) => change.value.clone(),
            None => self.source.get(key)?.map_or(Ok(None), |it| visible(it, 0)).map_err(ReadError::from)?,
        };
        let is_one = |it: &LazyValue| !it.is_lost() && stand_in::parse(&it.record()).is_some();
        Ok(value.filter(|it| it.kind() == redis::Kind::String && is_one(it)).map(|it| it.body))
    }

    /// Counts a put of `bytes`.
    fn count_put(&mut self, is_string: bool, bytes: usize) -> Result<(), Halt<S::Error>> {
        match is_string {
            true => self.budget.write_string(bytes)?,
            false => self.budget.write_collection(bytes, self.changes.collection_bytes)?,
        }
        self.count_memory()
    }

    fn find_version(&mut self, key: &[u8]) -> Result<(Option<u64>, usize), S::Error> {
        self.find(key, false).map(|(found, bytes)| (found.map(|value| value.version), bytes))
    }

    /// Returns the history of a stored key before the program.
    fn history(&mut self, key: &[u8]) -> Result<History, S::Error> {
        History::read(key, |wanted| match wanted == key {
            true => self.source.header(key).map(|(header, _)| header),
            false => self.source.get(wanted),
        })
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

    /// Stores or deletes a value. If the old one is at hand and had another body, that body may be garbage now.
    fn change(&mut self, key: &[u8], change: Change) {
        let Change { value, removed, .. } = &change;
        let (old, removed) = match (self.changes.keys.get(key), &self.last) {
            (Some(old), _) => (old.value.as_ref(), removed.or(old.removed)),
            (None, Some((last, old))) if last[..] == *key => (old.as_ref(), *removed),
            (None, _) => (None, *removed),
        };
        if let Some(old) = old.and_then(LazyValue::body_id)
            && Some(old) != value.as_ref().and_then(LazyValue::body_id)
        {
            self.changes.garbage.push(old);
        }
        self.changes.set_key(key, Change { removed, ..change });
    }
}

fn damaged<E: From<ReadError>>(error: RecordError) -> Halt<E> {
    match error {
        // All replicas have the same marker, so the command fails on all.
        LOST => Halt::Exceeds(format!("ERR {LOST_VALUE}")),
        error => Halt::Failed(ReadError::from(error).into()),
    }
}

impl<S: Source> Keyspace for Keys<S> {
    type Error = Halt<S::Error>;

    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, Self::Error> {
        let key = self.stored_key(namespace, key)?;
        let (mut value, bytes) = self.find(key.as_bytes(), true).map_err(Halt::Failed)?;
        if let Some(body) = value.as_ref().map(|it| &it.body).filter(|body| body.needs_expanding()) {
            let original_bytes = body.original_bytes();
            self.source.expands(original_bytes).map_err(Halt::Failed)?;
            value = self.find(key.as_bytes(), true).map_err(Halt::Failed)?.0;
        }
        let found = value.as_mut().map(|value| value.entry()).transpose().map_err(damaged)?;
        self.expanded = value.map(|it| &it.body).filter(|body| !matches!(body, Body::Plain(_))).cloned();
        if !self.budget.look_up(bytes) {
            return Err(Halt::WorksTooMuch);
        }
        if let Some(entry) = &found {
            self.budget.read(entry.kind() != redis::Kind::String, entry.data.len())?;
        }
        Ok(found)
    }

    fn exists(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Self::Error> {
        let key = self.stored_key(namespace, key)?;
        let (found, bytes) = self.find_version(key.as_bytes()).map_err(Halt::Failed)?;
        // Below level 7, the command continues beyond the budget.
        if !self.budget.look_up(bytes) && self.budget.is_enforced() {
            return Err(Halt::WorksTooMuch);
        }
        self.count_memory_with(bytes).map(|()| found.is_some())
    }

    /// Uses the budgets like [`Self::get`], as earlier releases do for these commands.
    fn describe(&mut self, namespace: u8, key: &[u8]) -> Result<Option<(usize, Entry)>, Self::Error> {
        let key = self.stored_key(namespace, key)?;
        let (value, bytes) = self.find(key.as_bytes(), false).map_err(Halt::Failed)?;
        if value.as_ref().is_some_and(|value| value.body.is_lost()) {
            return Err(damaged(LOST));
        }
        let found = value.map(|value| {
            let LazyValue { flags, expiry_ms, version, .. } = *value;
            (value.body.original_bytes(), Entry { data: Bytes::new(), flags, expiry_ms, version })
        });
        if !self.budget.look_up(bytes) {
            return Err(Halt::WorksTooMuch);
        }
        let Some((length, entry)) = found else { return Ok(None) };
        let length = self.unread_bytes(key.as_bytes()).unwrap_or(length);
        self.budget.read(entry.kind() != redis::Kind::String, length).map(|()| Some((length, entry)))
    }

    fn prefetch(&mut self, namespace: u8, keys: &[Bytes]) {
        let space = self.terms.space;
        let stored = |key: &Bytes| StoredKeyBuf::in_space(space, namespace, key).as_bytes().to_vec();
        self.source.prefetch(&mut keys.iter().map(stored));
    }

    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Self::Error> {
        let stored = self.stored_key(namespace, key)?;
        let is_string = value.kind() == redis::Kind::String;
        let Entry { data, flags, expiry_ms, .. } = value;
        let body = if is_string { self.body_of(data).map_err(damaged)? } else { Body::Plain(data) };
        let bytes = key.len() + body.original_bytes();
        if !is_string && !self.changes.keys.contains_key(stored.as_bytes()) {
            // Commands such as SUNIONSTORE replace a collection without reading it.
            self.load(stored.as_bytes(), false).map_err(Halt::Failed)?;
        }
        let value = LazyValue { body, flags, expiry_ms, version: self.version };
        self.change(stored.as_bytes(), Change { value: Some(value), ..Change::default() });
        self.count_put(is_string, bytes)
    }

    /// Uses the budgets like [`Self::put`], because another replica may have to write the data.
    fn put_expiry(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Self::Error> {
        let stored = self.stored_key(namespace, key)?;
        let origin = self.origin(stored.as_bytes()).map_err(Halt::Failed)?;
        let found = self.find(stored.as_bytes(), origin.is_none()).map_err(Halt::Failed)?.0;
        // Only a script can have lost the value since it was described, by its expiry. The script's reply is then no longer
        // valid without the log, where its watch fails.
        let Some(old) = found.cloned() else { return Ok(()) };
        let unread_bytes = self.unread_bytes(stored.as_bytes());
        let is_string = old.kind() == redis::Kind::String;
        let bytes = key.len() + unread_bytes.unwrap_or(old.body.original_bytes());
        let value = Some(LazyValue { expiry_ms: value.expiry_ms, version: self.version, ..old });
        self.change(stored.as_bytes(), Change { value, removed: None, origin, unread_bytes });
        self.count_put(is_string, bytes)
    }

    /// Leaves `last` as it is, because the budgets depend on it.
    fn renames_unread(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Self::Error> {
        let key = self.stored_key(namespace, key)?;
        if self.stand_in(key.as_bytes()).map_err(Halt::Failed)?.is_some() {
            return Ok(true);
        }
        let origin = match self.changes.keys.get(key.as_bytes()) {
            Some(Change { origin: Some(origin), .. }) => origin.as_slice(),
            Some(_) => return Ok(false),
            None => key.as_bytes(),
        };
        self.source.takes_header(origin, true).map_err(Halt::Failed)
    }

    /// Uses the budgets like [`Self::put`], because another replica may have to write the data.
    fn put_renamed(
        &mut self,
        from: (u8, &[u8]),
        to: (u8, &[u8]),
        bytes: usize,
        value: Entry,
    ) -> Result<(), Self::Error> {
        let (old, new) = (self.stored_key(from.0, from.1)?, self.stored_key(to.0, to.1)?);
        let stand_in = self.stand_in(old.as_bytes()).map_err(Halt::Failed)?;
        let origin = stand_in.is_none().then(|| match self.changes.keys.get(old.as_bytes()) {
            Some(change) => change.origin.clone().expect("no other changed string is renamed unread"),
            None => Box::new(Key::from_slice(old.as_bytes())),
        });
        let (body, Entry { flags, expiry_ms, .. }) = (stand_in.unwrap_or(Body::Plain(Bytes::new())), value);
        let value = Some(LazyValue { body, flags, expiry_ms, version: self.version });
        let change = Change { value, removed: None, unread_bytes: origin.as_ref().map(|_| bytes), origin };
        self.change(new.as_bytes(), change);
        self.count_put(true, to.1.len() + bytes)
    }

    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), Self::Error> {
        let stored = self.stored_key(namespace, key)?;
        self.budget.write_string(key.len())?;
        let mut removed = None;
        if self.records_removals {
            // A command deletes a key without a visible value if it writes a value that has already expired.
            let version = self.find_version(stored.as_bytes()).map_err(Halt::Failed)?.0;
            removed = Some(version.unwrap_or(self.version));
        }
        self.change(stored.as_bytes(), Change { removed, ..Change::default() });
        self.count_memory()
    }

    fn memory_bytes_max(&self) -> Option<usize> {
        self.budget.memory_max()
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Self::Error> {
        self.budget.command_bytes = bytes;
        self.count_memory()
    }

    fn expect_reply(&mut self, bytes: usize) -> Result<(), Self::Error> {
        self.budget.check_replies(self.budget.reply_bytes + bytes)
    }

    fn exceeds(&mut self, error: &str) -> Result<(), Self::Error> {
        if self.budget.is_enforced() { Err(Halt::Exceeds(error.to_owned())) } else { Ok(()) }
    }

    fn absence(&mut self, namespace: u8, key: &[u8]) -> Result<u64, Self::Error> {
        let key = self.stored_key(namespace, key)?;
        self.history(key.as_bytes()).map(History::mark).map_err(Halt::Failed)
    }

    fn work(&mut self, bytes: usize) -> Result<(), Self::Error> {
        if self.budget.work(bytes) { Ok(()) } else { Err(Halt::WorksTooMuch) }
    }

    fn notify(&mut self, namespace: u8, key: &[u8], event: redis::Event) {
        let key = StoredKeyBuf::in_space(self.terms.space, namespace, key);
        self.changes.events.push((Key::from_slice(key.as_bytes()), event));
    }

    fn has_expired(&mut self, expiry_ms: u64) -> Result<bool, Self::Error> {
        self.source.has_expired(expiry_ms, self.terms.now_ms).map_err(Halt::Failed)
    }

    fn now_ms(&self) -> u64 {
        self.terms.now_ms
    }

    fn clock_ms(&self) -> u64 {
        self.clock_ms.unwrap_or(self.terms.now_ms)
    }

    fn ahead_ms(&self) -> i64 {
        self.terms.ahead_ms
    }

    fn level(&self) -> Level {
        self.terms.level
    }

    fn value_bytes_max(&self) -> usize {
        self.terms.value_bytes_max
    }

    fn collections(&mut self) -> Option<&mut dyn Collections<Error = Self::Error>> {
        Some(self)
    }
}

#[cfg(test)]
mod tests;
