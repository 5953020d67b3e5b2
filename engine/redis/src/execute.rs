//! Runs one command: checks it against the table, and calls the function that implements it.

use std::borrow::Cow;

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, Stopped, TOO_LONG, WRONG_TYPE, complaint, too_long};
use crate::database;
use crate::erased::Erased;
use crate::held::{ALLOCATION, Held};
use crate::table::{CommandSpec, lookup, resolve};
use crate::{Collections, Entry, Event, Keyspace, Kind};
use crate::{bitfield, bits, dump, expiry, hash, keys, lcs, list, numbers, set, strings};
use crate::{export, sort};

/// Limit on the bytes of values in one reply. A command that exceeds it returns an error, instead of a reply
/// that does not fit any buffer. A single value can always be read. From feature level 7 on, a shard limits the memory of
/// commands instead.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// The memory of an open collection, besides its head.
const COLLECTION_BYTES: usize = 512;
/// The beginning of the errors of RESTORE for payloads that Redis would accept.
const CANNOT_RESTORE: &str = "ERR cannot restore the key";

/// A command that is being executed.
pub(crate) struct Context<'a> {
    pub(crate) keyspace: &'a mut dyn Keyspace<Error = Stopped>,
    pub(crate) namespace: u8,
    /// The name and the arguments. Their number was checked.
    pub(crate) args: &'a [Bytes],
    pub(crate) spec: &'static CommandSpec,
    pub(crate) held: Held,
    /// The notification for each key that the command stores.
    pub(crate) event: Option<Event>,
}

pub(crate) type Outcome = Result<Value, Halt>;

impl<'a> Context<'a> {
    pub(crate) fn new(
        keyspace: &'a mut dyn Keyspace<Error = Stopped>,
        namespace: u8,
        args: &'a [Bytes],
        spec: &'static CommandSpec,
    ) -> Context<'a> {
        Context { keyspace, namespace, args, spec, held: Held::of_arguments(args), event: spec.event }
    }

    /// True if the command may have the options that are newer than Redis 7.0.
    pub(crate) fn has_newer_options(&self) -> bool {
        self.keyspace.level().has_newer_options()
    }

    pub(crate) fn notify(&mut self, key: &[u8], event: Event) {
        self.keyspace.notify(self.namespace, key, event);
    }

    /// Reports [`Self::event`].
    pub(crate) fn notify_change(&mut self, key: &[u8]) {
        if let Some(event) = self.event {
            self.notify(key, event);
        }
    }

    /// True from feature level 7 on, where commands read less and build other rows. Below it, each read counts against a
    /// limit, so an entry must read exactly what it did in earlier releases.
    pub(crate) fn is_economical(&self) -> bool {
        self.keyspace.level().is_economical()
    }

    /// Returns a string. A key of another type is the client's mistake.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Entry>, Halt> {
        let found = self.get_text(key)?;
        self.whole(found)
    }

    /// Like [`Self::get`], but returns only the head of a paged string.
    pub(crate) fn get_text(&mut self, key: &[u8]) -> Result<Option<Entry>, Halt> {
        match self.get_any(key)? {
            Some(entry) if entry.kind().shown() != Kind::String => Err(complaint(WRONG_TYPE)),
            found => Ok(found),
        }
    }

    /// Like [`Self::get_any`], but assembles a paged string.
    pub(crate) fn get_whole(&mut self, key: &[u8]) -> Result<Option<Entry>, Halt> {
        let found = self.get_any(key)?;
        self.whole(found)
    }

    /// Assembles a paged string, and returns any other value as it is.
    #[inline]
    pub(crate) fn whole(&mut self, found: Option<Entry>) -> Result<Option<Entry>, Halt> {
        match found {
            Some(head) if head.kind() == Kind::Paged => crate::paged::whole(self, &head).map(Some),
            found => Ok(found),
        }
    }

    /// Returns a value of this type. A key of another type is the client's mistake.
    pub(crate) fn get_of_kind(&mut self, key: &[u8], kind: Kind) -> Result<Option<Entry>, Halt> {
        match self.get_any(key)? {
            Some(entry) if entry.kind() != kind => Err(complaint(WRONG_TYPE)),
            found => Ok(found),
        }
    }

    /// Returns a value of any type.
    pub(crate) fn get_any(&mut self, key: &[u8]) -> Result<Option<Entry>, Halt> {
        let found = self.keyspace.get(self.namespace, key)?;
        if let Some(entry) = &found {
            self.hold_value(entry.kind(), entry.data.len())?;
        }
        Ok(found)
    }

    /// Returns the length of a value of any type, and the value, perhaps without its data. It counts like [`Self::get_any`],
    /// because another replica may have to read the data.
    pub(crate) fn describe(&mut self, key: &[u8]) -> Result<Option<(usize, Entry)>, Halt> {
        let found = self.keyspace.describe(self.namespace, key)?;
        if let Some((bytes, entry)) = &found {
            self.hold_value(entry.kind(), *bytes)?;
        }
        Ok(found)
    }

    #[inline]
    fn hold_value(&mut self, kind: Kind, bytes: usize) -> Result<(), Halt> {
        self.hold(bytes + if kind == Kind::String { ALLOCATION } else { COLLECTION_BYTES })
    }

    /// Returns a value whose bytes will all be processed.
    pub(crate) fn get_to_work_through(&mut self, key: &[u8]) -> Result<Option<Entry>, Halt> {
        let found = self.get(key)?;
        self.work(found.as_ref().map_or(0, |entry| entry.data.len()))?;
        Ok(found)
    }

    /// Returns the rows, messages and scans of the keyspace.
    pub(crate) fn collections(&mut self) -> Result<&mut dyn Collections<Error = Stopped>, Halt> {
        self.keyspace.collections().ok_or(complaint("ERR this keyspace holds only strings"))
    }

    pub(crate) fn work(&mut self, bytes: usize) -> Result<(), Halt> {
        Ok(self.keyspace.work(bytes)?)
    }

    pub(crate) fn exists(&mut self, key: &[u8]) -> Result<bool, Halt> {
        self.exists_in(self.namespace, key)
    }

    pub(crate) fn exists_in(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Halt> {
        Ok(self.keyspace.exists(namespace, key)?)
    }

    /// Stores a value. If it has already expired, removes the key instead.
    pub(crate) fn put(&mut self, key: &[u8], value: Entry) -> Result<(), Halt> {
        self.put_in(self.namespace, key, value)
    }

    pub(crate) fn put_in(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Halt> {
        if value.expiry_ms != 0 && value.expiry_ms <= self.keyspace.now_ms() {
            if self.is_economical() && self.exists_in(namespace, key)? {
                self.keyspace.notify(namespace, key, Event::Del);
            }
            return Ok(self.keyspace.delete(namespace, key)?);
        }
        if value.kind() == Kind::String {
            self.check_length(value.data.len())?;
        }
        self.keyspace.put(namespace, key, value)?;
        if let Some(event) = self.event {
            self.keyspace.notify(namespace, key, event);
        }
        Ok(())
    }

    /// Like [`Self::put`], for the value of this length that was just looked up, with another expiry.
    pub(crate) fn put_expiry(&mut self, key: &[u8], bytes: usize, value: Entry) -> Result<(), Halt> {
        if value.expiry_ms != 0 && value.expiry_ms <= self.keyspace.now_ms() {
            return self.remove(key);
        }
        if value.kind() == Kind::String {
            self.check_length(bytes)?;
        }
        let event = if value.expiry_ms == 0 { Event::Persist } else { Event::Expire };
        self.keyspace.put_expiry(self.namespace, key, value)?;
        self.notify(key, event);
        Ok(())
    }

    /// Deletes a key that exists, and reports that.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Result<(), Halt> {
        self.delete(key).map(|()| self.notify(key, Event::Del))
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<(), Halt> {
        Ok(self.keyspace.delete(self.namespace, key)?)
    }

    /// Returns an error if a value of this length exceeds the limit.
    pub(crate) fn check_length(&self, bytes: usize) -> Result<(), Halt> {
        if bytes > self.keyspace.value_bytes_max() { Err(too_long(bytes, TOO_LONG)) } else { Ok(()) }
    }

    /// The current time, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> i64 {
        i64::try_from(self.keyspace.clock_ms()).unwrap_or(i64::MAX)
    }

    /// Converts a time of day, in milliseconds since the Unix epoch, to the expiry to store.
    pub(crate) fn expiry_at(&self, time_ms: i64) -> i64 {
        time_ms.saturating_add(self.keyspace.ahead_ms())
    }

    /// Converts a stored expiry to a time of day.
    pub(crate) fn time_of(&self, expiry_ms: i64) -> i64 {
        expiry_ms.saturating_sub(self.keyspace.ahead_ms())
    }
}

/// Defines `run`, which runs the commands that a file implements, and returns `None` for all others. A function that
/// serves several types or units gets that as its second argument.
macro_rules! commands {
    ($($($name:literal)|+ => $function:ident $(($kind:expr))?,)+) => {
        pub(crate) fn run(context: &mut Context<'_>) -> Option<Outcome> {
            match context.spec.name.as_str() {
                $($($name)|+ => Some($function(context $(, $kind)?)),)+
                _ => None,
            }
        }
    };
}
pub(crate) use commands;

/// Runs one command on the keys of one shard; `args[0]` is its name, in any case. A client's mistake gives an
/// error reply and leaves the keys unchanged. An `Err` comes from the keyspace, which must undo what the command
/// has changed until then.
pub fn execute<K: Keyspace>(keyspace: &mut K, namespace: u8, args: &[Bytes]) -> Result<Value, K::Error> {
    Erased::run(keyspace, |keyspace| dispatch(keyspace, namespace, args))
}

fn dispatch(
    keyspace: &mut dyn Keyspace<Error = Stopped>,
    namespace: u8,
    args: &[Bytes],
) -> Result<Value, Stopped> {
    let Some(name) = args.first() else {
        return Ok(Value::error("ERR no command"));
    };
    // `resolve` refuses internal commands.
    let plain = lookup(name).filter(|spec| spec.subcommands.is_empty() && spec.check_arity(args.len()));
    let spec = match plain.map_or_else(|| resolve(args), Ok) {
        Ok(spec) => spec,
        Err(text) => return Ok(Value::Error(text)),
    };
    // Replicas of versions that do not know the command change nothing either.
    if spec.level > keyspace.level() {
        let name = spec.name.to_uppercase();
        return Ok(Value::Error(format!(
            "ERR {name} is available as soon as all nodes of the cluster are upgraded"
        )));
    }
    let context = &mut Context::new(keyspace, namespace, args, spec);
    let files = [
        strings::run,
        list::run,
        hash::run,
        set::run,
        numbers::run,
        crate::zset::run,
        crate::stream::run,
        bits::run,
        bitfield::run,
        lcs::run,
        keys::run,
        expiry::run,
        dump::run,
        sort::run,
        export::run,
        database::run,
        crate::geo::run,
        crate::hyperloglog::run,
        hash::expiring::run,
    ];
    let unknown = || {
        let text = format!("ERR '{}' is not a command on the keys of one shard", spec.name);
        Err(complaint(text))
    };
    match files.into_iter().find_map(|run| run(context)).unwrap_or_else(unknown) {
        Ok(value) => Ok(value),
        Err(Halt::TooLong(text)) => context.keyspace.exceeds(text).map(|()| Value::error(text)),
        Err(Halt::Complaint(text)) if text.starts_with(CANNOT_RESTORE) => {
            context.keyspace.exceeds(&text).map(|()| Value::error(text))
        }
        Err(Halt::Complaint(text)) => Ok(Value::Error(Cow::into_owned(text))),
        Err(Halt::Keyspace) => Err(Stopped),
    }
}
