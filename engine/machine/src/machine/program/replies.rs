//! The replies of a program's commands, encoded one after the other.

use bytes::{Bytes, BytesMut};
use net::resp::{self, Value, Version};

use crate::machine::keys::{Halt, Keys, Source};

/// What the encoder reserves beyond the end of a value, and room for some short replies after a long one.
const SPARE_BYTES: usize = 64;
const SPARE_PART: usize = 64;

/// The encoded replies.
#[derive(Debug, Default)]
pub struct Replies {
    encoded: BytesMut,
}

impl Replies {
    /// The beginning of the error of a transaction that met a limit.
    pub const DISCARDED: &str = "EXECABORT Transaction discarded at a limit, and had no effect";

    /// Returns the replies of a transaction of `count` commands that has no effect, because the one with this name had
    /// this error. Each command gets an error, and the first one says why.
    pub(in crate::machine) fn of_discarded(name: &[u8], error: &Value, count: usize) -> Bytes {
        let mut replies = Replies::default();
        replies.push(&Replies::discarded_at(name, error));
        let short = Value::error("EXECABORT Transaction discarded");
        (1..count).for_each(|_| replies.push(&short));
        replies.finish()
    }

    /// Returns the error of a transaction in which the command with this name met a limit.
    pub fn discarded(name: &str, why: &str) -> Value {
        Value::Error(format!("{}. '{name}': {why}", Replies::DISCARDED))
    }

    /// Like [`Self::discarded`], for the name and the error as the command has them.
    pub(crate) fn discarded_at(name: &[u8], error: &Value) -> Value {
        let why = if let Value::Error(text) = error { text.trim_start_matches("ERR ") } else { "" };
        Replies::discarded(&String::from_utf8_lossy(name).to_lowercase(), why)
    }

    /// True if these are the replies of a transaction that met a limit.
    pub fn are_discarded(encoded: &[u8]) -> bool {
        encoded.strip_prefix(b"-").is_some_and(|error| error.starts_with(Replies::DISCARDED.as_bytes()))
    }

    /// Returns the encoded size of a reply, or a little more.
    pub fn bytes_of(reply: &Value) -> usize {
        encoded_bytes(reply)
    }

    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Runs a command and appends its reply. If it is halted, or if its reply does not fit, it changes nothing.
    pub fn run<S: Source>(
        &mut self,
        keys: &mut Keys<S>,
        namespace: u8,
        args: &[Bytes],
    ) -> Result<(), Halt<S::Error>> {
        keys.budget.limits_replies = true;
        let reply = keys.try_run(namespace, args)?;
        self.add(keys, &reply).inspect_err(|_| keys.undo_command())
    }

    /// Appends a reply, which counts as memory of the program.
    pub(super) fn add<S: Source>(&mut self, keys: &mut Keys<S>, reply: &Value) -> Result<(), Halt<S::Error>> {
        let bytes = encoded_bytes(reply);
        keys.hold_replies(self.bytes().saturating_add(bytes))?;
        self.push_sized(reply, bytes);
        Ok(())
    }

    /// Appends a reply of any length, whose memory the caller counts.
    pub(crate) fn push_long(&mut self, reply: &Value) {
        self.push_sized(reply, encoded_bytes(reply));
    }

    fn push_sized(&mut self, reply: &Value, bytes: usize) {
        if bytes > SPARE_BYTES {
            self.encoded.reserve(bytes + SPARE_BYTES + bytes / SPARE_PART);
        }
        self.push(reply);
    }

    /// Removes the replies after the first `bytes`.
    pub(super) fn truncate(&mut self, bytes: usize) {
        self.encoded.truncate(bytes);
    }

    /// Begins an array, whose elements are the next replies.
    pub(crate) fn begin_array(&mut self, length: usize) {
        self.encoded.extend_from_slice(format!("*{length}\r\n").as_bytes());
    }

    /// Appends a short reply, whatever the limits.
    pub fn push(&mut self, reply: &Value) {
        resp::encode(reply, Version::Resp3, &mut self.encoded);
    }

    pub fn finish(self) -> Bytes {
        self.encoded.freeze()
    }
}

/// Returns the encoded size of a reply, or a little more.
fn encoded_bytes(reply: &Value) -> usize {
    /// A type and a line break, and the longest text of a double.
    const LINE: usize = 3;
    const DOUBLE: usize = 24;
    let digits = |number: usize| number.checked_ilog10().unwrap_or(0) as usize + 1;
    size_by(reply, &|value| {
        LINE + match value {
            Value::Bulk(bytes) => digits(bytes.len()) + bytes.len() + 2,
            Value::Verbatim { text, .. } => DOUBLE + text.len(),
            Value::Simple(text) => text.len(),
            Value::Error(text) | Value::BigNumber(text) => text.len(),
            Value::Array(values) | Value::Set(values) | Value::Push(values) => digits(values.len()),
            Value::Map(pairs) => digits(pairs.len()),
            Value::Integer(number) => usize::try_from(*number).map_or(DOUBLE, digits),
            Value::Double(_) => DOUBLE,
            Value::Null | Value::NullArray | Value::Boolean(_) => 1,
        }
    })
}

/// Returns the size of a reply as the limits below level 7 count it.
pub(super) fn payload_bytes(reply: &Value) -> usize {
    const OVERHEAD: usize = 16;
    size_by(reply, &|value| {
        OVERHEAD
            + match value {
                Value::Bulk(bytes) | Value::Verbatim { text: bytes, .. } => bytes.len(),
                Value::Simple(text) => text.len(),
                Value::Error(text) | Value::BigNumber(text) => text.len(),
                _ => 0,
            }
    })
}

/// Adds up the sizes of a value and of all values in it.
fn size_by(value: &Value, size: &impl Fn(&Value) -> usize) -> usize {
    let own = size(value);
    match value {
        Value::Array(values) | Value::Set(values) | Value::Push(values) => {
            values.iter().map(|value| size_by(value, size)).fold(own, usize::saturating_add)
        }
        Value::Map(pairs) => {
            let values = pairs.iter().flat_map(|(key, value)| [key, value]);
            values.map(|value| size_by(value, size)).fold(own, usize::saturating_add)
        }
        _ => own,
    }
}
