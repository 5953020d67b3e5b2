//! XGROUP and XINFO.

use std::ops::Range;

use bytes::Bytes;
use resp::Value;

use super::group::{Group, UNKNOWN};
use super::id::Id;
use super::{NO_SUCH_KEY, Stream, entries_reply, limited, quoted};
use crate::arguments::{Halt, complaint, help_reply, integer_argument, is_word, word};
use crate::elements::{Budget, length};
use crate::execute::{Context, Outcome};

/// What the description of a group, a consumer or a pending entry adds to a reply, apart from names.
const DESCRIPTION_BYTES: usize = 256;

fn map<const COUNT: usize>(pairs: [(&'static str, Value); COUNT]) -> Vec<(Value, Value)> {
    pairs.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect()
}

fn subcommand_syntax(args: &[Bytes]) -> Halt {
    let (name, subcommand) = (quoted(&args[0]).to_uppercase(), quoted(&args[1]));
    complaint(format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {name} HELP."
    ))
}

fn no_group(args: &[Bytes]) -> Halt {
    let (key, group) = (quoted(&args[2]), quoted(&args[3]));
    complaint(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// Parses the options of XGROUP CREATE and SETID: whether to create the stream, and the entries read.
fn group_options(args: &[Bytes], action: &str) -> Result<(bool, i64), Halt> {
    let (mut creates, mut read, mut rest) = (false, UNKNOWN, args.get(5..).unwrap_or_default());
    while let Some(option) = rest.split_off_first() {
        if action == "create" && is_word(option, b"mkstream") {
            creates = true;
            continue;
        }
        let count = rest.split_off_first().filter(|_| is_word(option, b"entriesread"));
        read = integer_argument(count.ok_or_else(|| subcommand_syntax(args))?)?;
        if read < UNKNOWN {
            return Err(complaint("ERR value for ENTRIESREAD must be positive or -1"));
        }
    }
    Ok((creates, read))
}

pub(super) fn manage_group(context: &mut Context<'_>) -> Outcome {
    let (args, action) = (context.args, &context.spec.name["xgroup|".len()..]);
    let (creates, read) = group_options(args, action)?;
    let mut stream = Stream::open(context, &args[2])?.or_else(|| creates.then(Stream::new)).ok_or(complaint(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
         option to create an empty stream automatically.",
    ))?;
    let newest = args.get(4).filter(|id| word(id) == b"$").map(|_| Ok(stream.counters.last));
    let (group, reply) = match (action, stream.group(context, &args[3])?) {
        ("create", found) if args.len() <= 8 => {
            let last = newest.unwrap_or_else(|| Id::parse(&args[4]))?;
            if found.is_some() {
                return Err(complaint("BUSYGROUP Consumer Group name already exists"));
            }
            (Group::new(args[3].clone(), last, read), Value::OK)
        }
        ("destroy", None) => return Ok(length(0)),
        ("destroy", Some(group)) => {
            stream.remove_group(context, group)?;
            return stream.save(context, &args[2]).map(|()| length(1));
        }
        ("setid", Some(mut group)) if args.len() <= 7 => {
            (group.last, group.read) = (newest.unwrap_or_else(|| Id::parse_bound(&args[4], 0))?, read);
            (group, Value::OK)
        }
        ("createconsumer", Some(mut group)) => {
            if group.find_consumer(context, stream.body(), &args[4])?.is_ok() {
                return Ok(length(0));
            }
            let now_ms = context.now_ms();
            group.see(context, stream.body(), &args[4], now_ms)?;
            (group, length(1))
        }
        ("delconsumer", Some(mut group)) => match group.remove_consumer(context, stream.body(), &args[4])? {
            Some(pending) => (group, length(pending)),
            None => return Ok(length(0)),
        },
        (_, None) if action != "create" => return Err(no_group(args)),
        _ => return Err(subcommand_syntax(args)),
    };
    stream.put_group(context, group)?;
    stream.save(context, &args[2])?;
    Ok(reply)
}

fn open(context: &mut Context<'_>) -> Result<Stream, Halt> {
    Stream::open(context, &context.args[2])?.ok_or(complaint(NO_SUCH_KEY))
}

/// Describes how far a group has read, and how many entries it has still to read, where that is known.
fn progress(
    context: &mut Context<'_>,
    stream: &mut Stream,
    group: &Group,
) -> Result<Vec<(Value, Value)>, Halt> {
    let (first, added) = (stream.first_id(context)?, stream.counters.added.cast_signed());
    let is_exact = added != 0 && group.read != UNKNOWN && !stream.has_gap_from(first, group.last);
    let read = if is_exact { group.read } else { stream.added_up_to(first, group.last) };
    Ok(map([
        ("last-delivered-id", group.last.reply()),
        ("entries-read", if group.read == UNKNOWN { Value::Null } else { Value::Integer(group.read) }),
        ("lag", if read == UNKNOWN { Value::Null } else { Value::Integer(added.wrapping_sub(read)) }),
    ]))
}

pub(super) fn describe_groups(context: &mut Context<'_>) -> Outcome {
    let (mut stream, mut replies, mut budget) = (open(context)?, Vec::new(), Budget::default());
    for rank in 0..stream.group_count() {
        let group = stream.group_at(context, rank)?;
        budget.take(context, 2 * DESCRIPTION_BYTES + group.name.len())?;
        let mut pairs = map([
            ("name", Value::Bulk(group.name.clone())),
            ("consumers", length(group.consumer_count())),
            ("pending", length(group.pending_count())),
        ]);
        pairs.extend(progress(context, &mut stream, &group)?);
        replies.push(Value::Map(pairs));
    }
    Ok(Value::Array(replies))
}

pub(super) fn describe_consumers(context: &mut Context<'_>) -> Outcome {
    let (mut stream, mut replies, mut budget) = (open(context)?, Vec::new(), Budget::default());
    let group = stream.group(context, &context.args[3])?.ok_or_else(|| no_group(context.args))?;
    for rank in 0..group.consumer_count() {
        let consumer = group.consumer_at(context, stream.body(), rank)?;
        let owned = group.owned_ranks(context, stream.body(), &consumer.name)?;
        budget.take(context, DESCRIPTION_BYTES + consumer.name.len())?;
        replies.push(Value::Map(map([
            ("name", Value::Bulk(consumer.name)),
            ("pending", length(owned.end - owned.start)),
            ("idle", Value::Integer(context.now_ms().saturating_sub(consumer.seen_ms).max(0))),
        ])));
    }
    Ok(Value::Array(replies))
}

pub(super) fn describe_stream(context: &mut Context<'_>) -> Outcome {
    let mut stream = open(context)?;
    let count = match &context.args[3..] {
        [] => None,
        [full] if is_word(full, b"full") => Some(10),
        [full, option, count] if is_word(full, b"full") && is_word(option, b"count") => Some(
            u64::try_from(integer_argument(count)?)
                .map_or(10, |count| if count == 0 { u64::MAX } else { count }),
        ),
        _ => return Err(subcommand_syntax(context.args)),
    };
    let ends = stream.ends(context)?;
    let nodes = ends.as_ref().map_or(0, |(first, last)| u64::from(last.node.wrapping_sub(first.node)) + 1);
    let nodes = nodes.min(stream.len());
    let mut pairs = map([
        ("length", length(stream.len())),
        ("radix-tree-keys", length(nodes)),
        ("radix-tree-nodes", length(nodes + 1)),
        ("last-generated-id", stream.counters.last.reply()),
        ("max-deleted-entry-id", stream.counters.deleted.reply()),
        ("entries-added", Value::Integer(stream.counters.added.cast_signed())),
        ("recorded-first-entry-id", stream.first_id(context)?.reply()),
    ]);
    let budget = &mut Budget::default();
    if let Some(count) = count {
        let entries = stream.entries(context, limited(0..stream.len(), count, false), false)?;
        let entries = entries_reply(context, &entries, budget)?;
        let groups =
            (0..stream.group_count()).map(|rank| full_group(context, &mut stream, rank, count, budget));
        pairs
            .extend(map([("entries", entries), ("groups", Value::Array(groups.collect::<Result<_, _>>()?))]));
    } else {
        let (first, last) = match ends {
            Some((first, last)) => {
                (first.single_reply(context, budget)?, last.single_reply(context, budget)?)
            }
            None => (Value::Null, Value::Null),
        };
        pairs.extend(map([
            ("groups", length(stream.group_count())),
            ("first-entry", first),
            ("last-entry", last),
        ]));
    }
    Ok(Value::Map(pairs))
}

/// Describes a group for XINFO STREAM FULL, with at most `count` entries in each list of pending ones.
fn full_group(
    context: &mut Context<'_>,
    stream: &mut Stream,
    rank: u64,
    count: u64,
    budget: &mut Budget,
) -> Outcome {
    let group = stream.group_at(context, rank)?;
    budget.take(context, 2 * DESCRIPTION_BYTES + group.name.len())?;
    let mut pairs = map([("name", Value::Bulk(group.name.clone()))]);
    pairs.extend(progress(context, stream, &group)?);
    let mut list =
        |context: &mut Context<'_>, stream: &mut Stream, ranks: Range<u64>, consumer: Option<&[u8]>| {
            budget.take(context, DESCRIPTION_BYTES + consumer.map_or(0, <[u8]>::len))?;
            let mut replies = Vec::new();
            let mut entries = group.pending_iter(consumer.is_some(), limited(ranks.clone(), count, false));
            while let Some(pending) = entries.next(context, stream.body())? {
                budget.take(context, DESCRIPTION_BYTES + pending.consumer.len())?;
                let mut parts = vec![pending.id.reply()];
                parts.extend(consumer.is_none().then_some(Value::Bulk(pending.consumer)));
                parts.extend([context.time_of(pending.time_ms), pending.deliveries].map(Value::Integer));
                replies.push(Value::Array(parts));
            }
            Ok::<_, Halt>(map([
                ("pel-count", length(ranks.end - ranks.start)),
                ("pending", Value::Array(replies)),
            ]))
        };
    pairs.extend(list(context, stream, 0..group.pending_count(), None)?);
    let mut consumers = Vec::new();
    for rank in 0..group.consumer_count() {
        let consumer = group.consumer_at(context, stream.body(), rank)?;
        let owned = group.owned_ranks(context, stream.body(), &consumer.name)?;
        let seen = Value::Integer(context.time_of(consumer.seen_ms));
        let mut pairs = map([("name", Value::Bulk(consumer.name.clone())), ("seen-time", seen)]);
        pairs.extend(list(context, stream, owned, Some(&consumer.name))?);
        consumers.push(Value::Map(pairs));
    }
    pairs.extend(map([("consumers", Value::Array(consumers))]));
    Ok(Value::Map(pairs))
}

pub(super) fn help(context: &mut Context<'_>) -> Outcome {
    Ok(stream_help(context.spec.name.trim_end_matches("|help")))
}

/// Returns the reply of the subcommand HELP of `xgroup` or `xinfo`, which has no key.
pub fn stream_help(command: &str) -> Value {
    let lines: &[&'static str] = if command == "xgroup" {
        &[
            "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
            "CREATE <key> <groupname> <id|$> [option]",
            "    Create a new consumer group. Options are:",
            "    * MKSTREAM",
            "      Create the empty stream if it does not exist.",
            "    * ENTRIESREAD entries_read",
            "      Set the group's entries_read counter (internal use).",
            "CREATECONSUMER <key> <groupname> <consumer>",
            "    Create a new consumer in the specified group.",
            "DELCONSUMER <key> <groupname> <consumer>",
            "    Remove the specified consumer.",
            "DESTROY <key> <groupname>",
            "    Remove the specified group.",
            "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
            "    Set the current group ID and entries_read counter.",
        ]
    } else {
        &[
            "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
            "CONSUMERS <key> <groupname>",
            "    Show consumers of <groupname>.",
            "GROUPS <key>",
            "    Show the stream consumer groups.",
            "STREAM <key> [FULL [COUNT <count>]",
            "    Show information about the stream.",
        ]
    };
    help_reply(lines)
}
