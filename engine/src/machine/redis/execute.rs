//! Runs one command: checks it against the table, and calls the function that implements it.

use std::borrow::Cow;

use bytes::Bytes;
use net::resp::Value;

use super::arguments::{Complaint, Halt, TOO_LONG};
use super::table::{CommandFlags, CommandSpec, lookup, resolve};
use super::{Entry, Keyspace};
use super::{bitfield, bits, dump, expiry, keys, lcs, numbers, strings};

/// Limit on the bytes of values in one reply. An MGET that exceeds it returns an error, instead of a reply
/// that does not fit any buffer. A single value can always be read.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// A command that is being executed.
pub(super) struct Context<'a, K> {
    pub(super) keyspace: &'a mut K,
    pub(super) namespace: u8,
    /// The name and the arguments. Their number was checked.
    pub(super) args: &'a [Bytes],
    pub(super) spec: &'static CommandSpec,
}

pub(super) type Outcome<K> = Result<Value, Halt<<K as Keyspace>::Error>>;

impl<K: Keyspace> Context<'_, K> {
    pub(super) fn get(&mut self, key: &[u8]) -> Result<Option<Entry>, Halt<K::Error>> {
        self.keyspace.get(self.namespace, key).map_err(Halt::Keyspace)
    }

    /// Returns a value whose bytes will all be processed.
    pub(super) fn get_to_work_through(&mut self, key: &[u8]) -> Result<Option<Entry>, Halt<K::Error>> {
        let found = self.get(key)?;
        self.work(found.as_ref().map_or(0, |entry| entry.data.len()))?;
        Ok(found)
    }

    pub(super) fn work(&mut self, bytes: usize) -> Result<(), Halt<K::Error>> {
        self.keyspace.work(bytes).map_err(Halt::Keyspace)
    }

    pub(super) fn exists(&mut self, key: &[u8]) -> Result<bool, Halt<K::Error>> {
        self.exists_in(self.namespace, key)
    }

    pub(super) fn exists_in(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Halt<K::Error>> {
        self.keyspace.exists(namespace, key).map_err(Halt::Keyspace)
    }

    /// Stores a value. If it has already expired, removes the key instead.
    pub(super) fn put(&mut self, key: &[u8], value: Entry) -> Result<(), Halt<K::Error>> {
        self.put_in(self.namespace, key, value)
    }

    pub(super) fn put_in(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Halt<K::Error>> {
        if value.expiry_ms != 0 && value.expiry_ms <= self.keyspace.now_ms() {
            return self.keyspace.delete(namespace, key).map_err(Halt::Keyspace);
        }
        self.check_length(value.data.len())?;
        self.keyspace.put(namespace, key, value).map_err(Halt::Keyspace)
    }

    pub(super) fn delete(&mut self, key: &[u8]) -> Result<(), Halt<K::Error>> {
        self.keyspace.delete(self.namespace, key).map_err(Halt::Keyspace)
    }

    /// Returns an error if a value of this length exceeds the limit.
    pub(super) fn check_length(&self, bytes: usize) -> Result<(), Complaint> {
        if bytes > self.keyspace.value_bytes_max() { Err(Complaint::new(TOO_LONG)) } else { Ok(()) }
    }

    /// The current time, in milliseconds since the Unix epoch.
    pub(super) fn now_ms(&self) -> i64 {
        i64::try_from(self.keyspace.now_ms()).unwrap_or(i64::MAX)
    }

    /// Converts a time of day, in milliseconds since the Unix epoch, to the expiry to store.
    pub(super) fn expiry_at(&self, time_ms: i64) -> i64 {
        time_ms.saturating_add(self.keyspace.ahead_ms())
    }

    /// Converts a stored expiry to a time of day.
    pub(super) fn time_of(&self, expiry_ms: i64) -> i64 {
        expiry_ms.saturating_sub(self.keyspace.ahead_ms())
    }
}

/// Defines `run`, which runs the commands that a file implements, and returns `None` for all others.
macro_rules! commands {
    ($($($name:literal)|+ => $function:ident,)+) => {
        pub(super) fn run<K: Keyspace>(context: &mut Context<'_, K>) -> Option<Outcome<K>> {
            match context.spec.name.as_str() {
                $($($name)|+ => Some($function(context)),)+
                _ => None,
            }
        }
    };
}
pub(super) use commands;

/// Runs one command on the keys of one shard; `args[0]` is its name, in any case. A client's mistake gives an
/// error reply and leaves the keys unchanged. An `Err` comes from the keyspace. If [`Keyspace::get`] returned
/// it, the keys are unchanged too, because no command reads a value after it has changed a key.
pub fn execute<K: Keyspace>(keyspace: &mut K, namespace: u8, args: &[Bytes]) -> Result<Value, K::Error> {
    let Some(name) = args.first() else {
        return Ok(Value::error("ERR no command"));
    };
    let internal = lookup(name)
        .filter(|spec| spec.flags.contains(CommandFlags::INTERNAL))
        .filter(|spec| spec.check_arity(args.len()));
    let spec = match internal.map_or_else(|| resolve(args), Ok) {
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
    let context = &mut Context { keyspace, namespace, args, spec };
    let files =
        [strings::run, numbers::run, bits::run, bitfield::run, lcs::run, keys::run, expiry::run, dump::run];
    let unknown = || {
        let text = format!("ERR '{}' is not a command on the keys of one shard", spec.name);
        Err(Halt::Complaint(text.into()))
    };
    match files.into_iter().find_map(|run| run(context)).unwrap_or_else(unknown) {
        Ok(value) => Ok(value),
        Err(Halt::Complaint(text)) => Ok(Value::Error(Cow::into_owned(text))),
        Err(Halt::Keyspace(error)) => Err(error),
    }
}
