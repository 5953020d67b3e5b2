//! Parsing of arguments: numbers, option words, and errors for invalid ones.

use std::borrow::Cow;

use bytes::Bytes;
use resp::Value;

/// Reason why a command ended without a regular reply.
#[derive(Debug)]
pub(crate) enum Halt {
    /// The client made a mistake. The reply is an error with this text.
    Complaint(Cow<'static, str>),
    /// A value would be longer than RingKV allows, but Redis would accept it. The reply is an error with this text.
    TooLong(&'static str),
    /// The keyspace returned an error, so there is no reply.
    Keyspace,
}

/// The keyspace returned an error, which `execute` holds until the command has ended.
#[derive(Debug)]
pub(crate) struct Stopped;

impl From<Stopped> for Halt {
    fn from(_: Stopped) -> Halt {
        Halt::Keyspace
    }
}

/// Returns a client's mistake, with Redis' error text.
pub(crate) fn complaint(text: impl Into<Cow<'static, str>>) -> Halt {
    Halt::Complaint(text.into())
}

/// The error of a command on a key of another type.
pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
pub(crate) const SYNTAX: &str = "ERR syntax error";
pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(crate) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

/// Returns the error for a length above the limit on values.
pub(crate) fn too_long(bytes: usize, text: &'static str) -> Halt {
    /// Redis' default of `proto-max-bulk-len`.
    const REDIS_BYTES_MAX: usize = 512 << 20;
    if bytes <= REDIS_BYTES_MAX { Halt::TooLong(text) } else { complaint(text) }
}

pub(crate) fn syntax() -> Halt {
    complaint(SYNTAX)
}

/// Maximum length of a 64-bit integer's text.
const INTEGER_BYTES_MAX: usize = 20;

/// Parses a 64-bit integer in the only form that Redis writes: no plus sign, leading zeros or spaces.
#[must_use]
pub fn integer(text: &[u8]) -> Option<i64> {
    if text.len() > INTEGER_BYTES_MAX {
        return None;
    }
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    if !digits.iter().all(u8::is_ascii_digit) || digits.is_empty() || (digits[0] == b'0' && text.len() > 1) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Like [`integer`], but returns the client's error for other text.
pub(crate) fn integer_argument(text: &[u8]) -> Result<i64, Halt> {
    integer(text).ok_or(complaint(NOT_AN_INTEGER))
}

/// Returns an argument up to its first zero byte, where Redis stops comparing words.
pub(crate) fn word(argument: &[u8]) -> &[u8] {
    argument.split(|&byte| byte == 0).next().unwrap_or_default()
}

/// True if the argument is the word `expected`, ignoring case.
pub(crate) fn is_word(argument: &[u8], expected: &[u8]) -> bool {
    let Some((start, rest)) = argument.split_at_checked(expected.len()) else { return false };
    matches!(rest, [] | [0, ..]) && start.eq_ignore_ascii_case(expected)
}

/// Returns a count or a length as a reply.
pub(crate) fn count(count: usize) -> Value {
    Value::Integer(i64::try_from(count).expect("lengths in memory are below 2^63"))
}

/// Returns the reply of a subcommand HELP: these lines, and the two about itself.
pub(crate) fn help_reply(lines: &[&'static str]) -> Value {
    let lines = lines.iter().chain(&["HELP", "    Prints this help."]);
    Value::Array(lines.map(|&line| Value::Simple(line.into())).collect())
}

/// Formats a number.
pub(crate) fn decimal(number: i64) -> Bytes {
    Bytes::from(number.to_string())
}

#[cfg(test)]
mod tests {
    use super::integer;

    #[test]
    fn integers_have_one_form() {
        let good =
            [("0", 0), ("-1", -1), ("9223372036854775807", i64::MAX), ("-9223372036854775808", i64::MIN)];
        for (text, number) in good {
            assert_eq!(integer(text.as_bytes()), Some(number));
        }
        let bad =
            ["", "-", "-0", "01", "+1", " 1", "1 ", "1.0", "9223372036854775808", "-9223372036854775809"];
        for text in bad {
            assert_eq!(integer(text.as_bytes()), None, "{text}");
        }
    }
}
