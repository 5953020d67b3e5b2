//! The command `PUBSUB`, which connections and scripts use to inspect the subscriptions.

use std::collections::BTreeSet;

use bytes::Bytes;
use net::resp::Value;

use super::{Hub, PATTERN_BYTES_MAX, Topic};
use crate::machine::redis::glob;
use crate::scripting::Subscriptions;

/// Limit on the steps of matching one pattern against all channels, and what each byte of a channel adds to it.
const MATCH_STEPS_MAX: usize = 1 << 20;
const MATCH_STEPS_PER_BYTE: usize = 4;

const HELP: &[&str] = &[
    "CHANNELS [<pattern>]",
    "    List the channels that have subscribers in the cluster.",
    "NUMPAT",
    "    Count the patterns that have subscribers.",
    "NUMSUB [<channel> ...]",
    "    Count the subscribers of these channels, without those of patterns.",
    "SHARDCHANNELS [<pattern>]",
    "    List the shard channels that have subscribers.",
    "SHARDNUMSUB [<shardchannel> ...]",
    "    Count the subscribers of these shard channels.",
];

/// Answers `PUBSUB`. The number of arguments was checked.
pub fn answer(subcommand: &str, args: &[Bytes], hub: &Hub) -> Value {
    let topic = if subcommand.starts_with("shard") { Topic::ShardChannel } else { Topic::Channel };
    match (subcommand, &args[2..]) {
        ("channels" | "shardchannels", [pattern]) if pattern.len() > PATTERN_BYTES_MAX => {
            Value::error(format!("ERR a pattern may have at most {PATTERN_BYTES_MAX} bytes"))
        }
        ("channels" | "shardchannels", []) => matching(hub.names(topic), b"*"),
        ("channels" | "shardchannels", [pattern]) => matching(hub.names(topic), pattern),
        ("numsub" | "shardnumsub", names) => {
            let pair = |name: &Bytes| [Value::Bulk(name.clone()), number(hub.subscribers(topic, name))];
            Value::Array(names.iter().flat_map(pair).collect())
        }
        ("numpat", _) => number(hub.names(Topic::Pattern).len()),
        ("help", _) => help("PUBSUB", HELP),
        _ => Value::error(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try PUBSUB HELP.",
            String::from_utf8_lossy(&args[1])
        )),
    }
}

impl Subscriptions for Hub {
    fn pubsub(&self, subcommand: &str, args: &[Bytes]) -> Value {
        answer(subcommand, args, self)
    }
}

/// Returns the names that match a pattern, or an error if that takes too long for an executor.
fn matching(names: BTreeSet<Bytes>, pattern: &[u8]) -> Value {
    let (mut found, mut steps) = (Vec::new(), MATCH_STEPS_MAX);
    for name in names {
        steps += MATCH_STEPS_PER_BYTE * name.len();
        match glob::Matching::new(pattern, &name, false).advance(&mut steps) {
            Some(matches) => found.extend(matches.then_some(Value::Bulk(name))),
            None => return Value::error("ERR the pattern takes too long to match; use a simpler one"),
        }
    }
    Value::Array(found)
}

/// Returns a count, or the largest integer if it does not fit.
pub fn number(count: impl TryInto<i64>) -> Value {
    Value::Integer(count.try_into().unwrap_or(i64::MAX))
}

/// Returns the reply to `HELP` of a command, given the lines about its other subcommands.
pub fn help(command: &str, lines: &[&'static str]) -> Value {
    let head = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines =
        lines.iter().chain(&["HELP", "    Prints this help."]).map(|line| Value::Simple((*line).into()));
    Value::Array(std::iter::once(Value::Simple(head.into())).chain(lines).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_of_channels_ends_at_a_slow_pattern() {
        let names = || (0..200).map(|number| format!("{}{number}", "a".repeat(16_000)).into()).collect();
        assert!(matches!(matching(names(), b"*199"), Value::Array(found) if found.len() == 1));
        let slow = format!("*{}b", "a".repeat(1000));
        assert!(matches!(matching(names(), slow.as_bytes()), Value::Error(_)));
    }
}
