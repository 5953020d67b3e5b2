//! Finds the keys that a count or a keyword among the arguments announces.

use std::ops::Range;

use bytes::Bytes;

use super::KeyPositions;
use crate::arguments::{integer, is_word};

/// Returns the positions of these keys for a command with the flag `MOVABLEKEYS`, whose arity was checked.
pub(super) fn positions(name: &str, args: &[Bytes]) -> KeyPositions {
    let found = match name {
        "msetex" => return pairs(args).unwrap_or(0..0).step_by(2),
        "lmpop" | "zmpop" | "sintercard" | "zdiff" | "zinter" | "zintercard" | "zunion" => counted(args, 1),
        "xread" | "xreadgroup" => streams(args),
        "sort" => destination(args, 2, &[("limit", 2), ("by", 1), ("get", 1)]),
        "georadius" => destination(args, 6, &[("count", 1)]),
        "georadiusbymember" => destination(args, 5, &[("count", 1)]),
        "sort_ro" => None,
        _ => counted(args, 2),
    };
    found.unwrap_or(0..0).step_by(1)
}

/// Keys and values alternate after the number of keys.
fn pairs(args: &[Bytes]) -> Option<Range<usize>> {
    let end = 2 + 2 * counted(args, 1)?.len();
    (end <= args.len()).then_some(2..end)
}

/// The keys follow their number, which is at position `at`.
fn counted(args: &[Bytes], at: usize) -> Option<Range<usize>> {
    let count = usize::try_from(integer(args.get(at)?)?).ok()?;
    (count < args.len() - at).then(|| at + 1..at + 1 + count)
}

/// The keys are the first half of the arguments after STREAMS. A group or a consumer may have that name too.
fn streams(args: &[Bytes]) -> Option<Range<usize>> {
    let mut at = 1;
    while !is_word(args.get(at)?, b"streams") {
        at += 1 + operands(&args[at], &[("group", 2), ("count", 1), ("block", 1)]);
    }
    let rest = args.len() - at - 1;
    rest.is_multiple_of(2).then(|| at + 1..at + 1 + rest / 2)
}

/// The key follows the last STORE or STOREDIST among the options, which begin at position `at`.
fn destination(args: &[Bytes], mut at: usize, options: &[(&str, usize)]) -> Option<Range<usize>> {
    let mut found = None;
    while at + 1 < args.len() {
        if is_word(&args[at], b"store") || is_word(&args[at], b"storedist") {
            found = Some(at + 1..at + 2);
            at += 2;
        } else {
            at += 1 + operands(&args[at], options);
        }
    }
    found
}

/// Returns the number of arguments that belong to an option.
fn operands(word: &[u8], options: &[(&str, usize)]) -> usize {
    options.iter().find(|(name, _)| is_word(word, name.as_bytes())).map_or(0, |(_, count)| *count)
}
