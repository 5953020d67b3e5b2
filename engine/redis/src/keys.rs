//! Commands that do not depend on the value of a key.

use std::cmp::Ordering;

use bytes::Bytes;
use resp::Value;

use crate::Event;
use crate::arguments::{Halt, complaint, count, help_reply, integer, integer_argument, is_word, syntax};
use crate::execute::{Context, Outcome, commands};
use crate::head::{Collection, body_of};
use crate::keyspace::{ENCODING_RAW, ENCODING_TEXT, ENCODING_UNSHARED, Entry, Kind};

/// Number of databases of a port.
pub const NAMESPACES: u8 = 16;

commands! {
    "del" | "unlink" => del,
    "exists" | "touch" => exists,
    "type" => type_of,
    "rename" | "renamenx" => rename,
    "copy" => copy,
    "move" => move_key,
    "ringkv.moveout" => move_out,
    "object|encoding" | "object|refcount" | "object|idletime" | "object|freq" => object,
    "object|help" => help,
    "memory|usage" => memory_usage,
    "memory|help" => help_with_memory,
    "ringkv.batch" | "ringkv.multi" => batch,
    "ringkv.if" => compare,
    "ringkv.version" | "ringkv.watch" => version,
}

/// DEL and UNLINK.
fn del(context: &mut Context<'_>) -> Outcome {
    if context.args.len() > 2 {
        context.keyspace.prefetch(context.namespace, &context.args[1..]);
    }
    let mut deleted = 0;
    for key in &context.args[1..] {
        if context.exists(key)? {
            context.remove(key)?;
            deleted += 1;
        }
    }
    Ok(count(deleted))
}

/// EXISTS and TOUCH, which are equivalent because the last use of a key is not recorded.
fn exists(context: &mut Context<'_>) -> Outcome {
    let mut there = 0;
    for key in &context.args[1..] {
        there += usize::from(context.exists(key)?);
    }
    Ok(count(there))
}

fn type_of(context: &mut Context<'_>) -> Outcome {
    let kind = match context.keyspace.level().has_redis_types() {
        // `exists` costs a program less than `describe`, and entries of these levels must keep their cost.
        false => context.exists(&context.args[1])?.then_some(Kind::String),
        true => context.describe(&context.args[1])?.map(|(_, entry)| entry.kind()),
    };
    let name = kind.map_or("none", Kind::name);
    Ok(Value::Simple(name.into()))
}

/// RENAME and RENAMENX.
fn rename(context: &mut Context<'_>) -> Outcome {
    let (from, to) = (&context.args[1], &context.args[2]);
    let only_new = context.spec.name == "renamenx";
    let (done, refused) =
        if only_new { (Value::Integer(1), Value::Integer(0)) } else { (Value::OK, Value::OK) };
    let Some(found) = look_up_source(context)? else {
        return Err(complaint("ERR no such key"));
    };
    if from == to || (only_new && context.exists(to)?) {
        return Ok(refused);
    }
    transfer(context, found, context.namespace, to)?;
    context.notify(from, Event::RenameFrom);
    context.notify(to, Event::RenameTo);
    Ok(done)
}

/// A value, with the length of its data if they were not read.
type Found = (Entry, Option<usize>);

/// Returns the value of the first argument, for [`transfer`].
fn look_up_source(context: &mut Context<'_>) -> Result<Option<Found>, Halt> {
    let key = &context.args[1];
    if context.keyspace.renames_unread(context.namespace, key)? {
        return Ok(context.describe(key)?.map(|(bytes, entry)| (entry, Some(bytes))));
    }
    Ok(context.get_any(key)?.map(|entry| (entry, None)))
}

/// Moves the value of the first argument to another key. The rows of a collection stay where they are.
fn transfer(context: &mut Context<'_>, found: Found, namespace: u8, to: &[u8]) -> Result<(), Halt> {
    let (from, body) = ((context.namespace, &context.args[1][..]), body_of(&found.0));
    match found {
        (entry, Some(bytes)) => {
            context.check_length(bytes)?;
            context.keyspace.put_renamed(from, (namespace, to), bytes, entry)?;
        }
        (entry, None) => context.put_in(namespace, to, entry)?,
    }
    if let Some(body) = body {
        context.collections()?.pass_body(body, namespace, to)?;
    }
    context.delete(&context.args[1])
}

/// Returns an error if another database may be in another shard. The Redis port then makes a transaction of the command.
fn check_reachable(context: &mut Context<'_>, namespace: u8) -> Result<(), Halt> {
    if namespace != context.namespace && context.keyspace.collections().is_some_and(|it| it.is_one_shard()) {
        return Err(complaint(match context.keyspace.level().spans_databases() {
            true => OTHER_DATABASE,
            false => "ERR each database of this port has its own shard, so no command can use two",
        }));
    }
    Ok(())
}

/// The error of MOVE and COPY within one shard's program, if they name another Redis database.
pub const OTHER_DATABASE: &str =
    "ERR MOVE and COPY reach another database only from the Redis port, and not in a transaction or script";
const SAME_OBJECT: &str = "ERR source and destination objects are the same";

fn move_key(context: &mut Context<'_>) -> Outcome {
    let (key, namespace) = (&context.args[1], database(&context.args[2])?);
    if namespace == context.namespace {
        return Err(complaint(SAME_OBJECT));
    }
    check_reachable(context, namespace)?;
    match look_up_source(context)? {
        Some(found) if !context.exists_in(namespace, key)? => {
            transfer(context, found, namespace, key)?;
            context.notify(key, Event::MoveFrom);
            context.keyspace.notify(namespace, key, Event::MoveTo);
            Ok(count(1))
        }
        _ => Ok(count(0)),
    }
}

fn move_out(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    if context.exists(key)? {
        context.delete(key)?;
        context.notify(key, Event::MoveFrom);
    }
    Ok(Value::OK)
}

fn copy(context: &mut Context<'_>) -> Outcome {
    let (from, to) = (&context.args[1], &context.args[2]);
    let (mut replace, mut namespace) = (false, context.namespace);
    let mut rest = &context.args[3..];
    while let Some(option) = rest.split_off_first() {
        if is_word(option, b"replace") {
            replace = true;
        } else if is_word(option, b"db") {
            namespace = database(rest.split_off_first().ok_or_else(syntax)?)?;
        } else {
            return Err(syntax());
        }
    }
    if namespace == context.namespace && from == to {
        return Err(complaint(SAME_OBJECT));
    }
    check_reachable(context, namespace)?;
    let Some(entry) = context.get_any(from)? else {
        return Ok(Value::Integer(0));
    };
    if !replace && context.exists_in(namespace, to)? {
        return Ok(Value::Integer(0));
    }
    if entry.kind() != Kind::String {
        Collection::decode(context, &entry)?.copy_to(context, namespace, to)?;
    } else {
        let flags = if is_integer(&entry) { entry.flags | ENCODING_UNSHARED } else { entry.flags };
        context.put_in(namespace, to, Entry { flags, ..entry })?;
    }
    context.keyspace.notify(namespace, to, Event::CopyTo);
    Ok(Value::Integer(1))
}

fn database(number: &Bytes) -> Result<u8, Halt> {
    let number = integer_argument(number)?;
    if i32::try_from(number).is_err() {
        let text = "ERR value is out of range, value must between -2147483648 and 2147483647";
        return Err(complaint(text));
    }
    let namespace = u8::try_from(number).ok().filter(|&namespace| namespace < NAMESPACES);
    namespace.ok_or(complaint("ERR DB index is out of range"))
}

/// True if Redis would store the value as an integer.
fn is_integer(entry: &Entry) -> bool {
    entry.kind() == Kind::String
        && entry.flags & (ENCODING_RAW | ENCODING_TEXT) == 0
        && integer(&entry.data).is_some()
}

/// Maximum length of a text that Redis stores in one allocation with its header.
const EMBEDDED_BYTES_MAX: usize = 44;

/// Returns the length of a value of any type, and the value. A string that is too long to be embedded may lack its data.
fn inspect(context: &mut Context<'_>, key: &[u8]) -> Result<Option<(usize, Entry)>, Halt> {
    if context.is_economical() {
        match context.describe(key)? {
            Some((bytes, entry)) if entry.kind() != Kind::String || bytes <= EMBEDDED_BYTES_MAX => {}
            found => return Ok(found),
        }
    }
    Ok(context.get_any(key)?.map(|entry| (entry.data.len(), entry)))
}

/// Returns the encoding that Redis would use with its default settings.
fn encoding(context: &mut Context<'_>, bytes: usize, entry: &Entry) -> Result<&'static str, Halt> {
    let (small, large) = match entry.kind() {
        Kind::String => return Ok(string_encoding(bytes, entry)),
        Kind::Paged => return Ok("raw"),
        Kind::List => return Ok("quicklist"),
        Kind::Stream => return Ok("stream"),
        Kind::Hash => ("listpack", "hashtable"),
        Kind::Set => ("intset", "hashtable"),
        Kind::SortedSet => ("listpack", "skiplist"),
    };
    Ok(if Collection::decode(context, entry)?.is_large { large } else { small })
}

fn string_encoding(bytes: usize, entry: &Entry) -> &'static str {
    if is_integer(entry) {
        return "int";
    }
    let built_in_place = entry.flags & ENCODING_RAW != 0;
    if built_in_place || bytes > EMBEDDED_BYTES_MAX { "raw" } else { "embstr" }
}

/// Returns the reference count that Redis reports: a fixed large number for small integers, which it shares.
fn reference_count(entry: &Entry) -> i64 {
    let small = integer(&entry.data).is_some_and(|number| (0..10_000).contains(&number));
    let shared = small && is_integer(entry) && entry.flags & ENCODING_UNSHARED == 0;
    if shared { i32::MAX.into() } else { 1 }
}

/// OBJECT ENCODING, REFCOUNT, IDLETIME and FREQ. The last use of a key is not recorded, so the idle time is
/// always 0.
fn object(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[2];
    let Some((bytes, entry)) = inspect(context, key)? else {
        return Ok(Value::Null);
    };
    Ok(match context.spec.name.as_str() {
        "object|encoding" => Value::Bulk(Bytes::from_static(encoding(context, bytes, &entry)?.as_bytes())),
        "object|refcount" => Value::Integer(reference_count(&entry)),
        "object|idletime" => Value::Integer(0),
        _ => Value::error(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
             switching between policies at runtime LRU and LFU data will take some time to adjust.",
        ),
    })
}

fn help(_: &mut Context<'_>) -> Outcome {
    Ok(object_help())
}

/// Returns the reply of OBJECT HELP, which has no key.
pub fn object_help() -> Value {
    help_reply(&[
        "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "ENCODING <key>",
        "    Return the kind of internal representation used in order to store the value",
        "    associated with a <key>.",
        "FREQ <key>",
        "    Return the access frequency index of the <key>. The returned integer is",
        "    proportional to the logarithm of the recent access frequency of the key.",
        "IDLETIME <key>",
        "    Return the idle time of the <key>, that is the approximated number of",
        "    seconds elapsed since the last access to the key.",
        "REFCOUNT <key>",
        "    Return the number of references of the value associated with the specified",
        "    <key>.",
    ])
}

/// MEMORY USAGE: the bytes of a key and its value. Those of a collection with pages are estimated from evenly
/// spaced elements.
fn memory_usage(context: &mut Context<'_>) -> Outcome {
    const SAMPLES_MAX: u64 = 1024;
    let mut samples = 5;
    for option in context.args[3..].chunks(2) {
        samples = match option {
            [name, number] if is_word(name, b"samples") => match integer_argument(number)? {
                0 => SAMPLES_MAX,
                number => u64::try_from(number).map_err(|_| syntax())?.min(SAMPLES_MAX),
            },
            _ => return Err(syntax()),
        };
    }
    let key = &context.args[2];
    let Some((value_bytes, entry)) = inspect(context, key)? else { return Ok(Value::Null) };
    let mut bytes = (key.len() + value_bytes) as u64;
    if body_of(&entry).is_some() {
        let Collection { trees, mut body, .. } = Collection::decode(context, &entry)?;
        for tree in trees.iter().filter(|tree| !tree.is_empty()) {
            let (samples, mut sampled) = (samples.min(tree.len()), 0);
            for sample in 0..samples {
                let element = tree.at(context, &mut body, sample * (tree.len() / samples))?;
                sampled += (element.key.len() + element.value.len()) as u64;
            }
            bytes = bytes.saturating_add(sampled.saturating_mul(tree.len()) / samples);
        }
    }
    Ok(Value::Integer(i64::try_from(bytes).unwrap_or(i64::MAX)))
}

fn help_with_memory(_: &mut Context<'_>) -> Outcome {
    Ok(memory_help())
}

/// Returns the reply of MEMORY HELP, which has no key.
pub fn memory_help() -> Value {
    help_reply(&[
        "MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "USAGE <key> [SAMPLES <count>]",
        "    Estimate the bytes of <key> and its value from <count> elements (default: 5).",
    ])
}

/// RINGKV.BATCH and RINGKV.MULTI do nothing themselves. They mark a program: see `machine::pipeline`.
fn batch(_: &mut Context<'_>) -> Outcome {
    Ok(Value::OK)
}

/// RINGKV.IF key VERSION|VALUE =|!=|<|> operand: returns 1 if the comparison is true. A missing key has the version 0. Only a string
/// has a value.
fn compare(context: &mut Context<'_>) -> Outcome {
    let [_, key, field, operator, operand] = context.args else { return Err(syntax()) };
    let wanted: &[Ordering] = match &operator[..] {
        b"=" => &[Ordering::Equal],
        b"!=" => &[Ordering::Less, Ordering::Greater],
        b"<" => &[Ordering::Less],
        b">" => &[Ordering::Greater],
        _ => return Err(syntax()),
    };
    let found = context.describe(key)?.map(|(_, entry)| entry);
    let order = if is_word(field, b"version") {
        Some(found.map_or(0, |entry| entry.version.cast_signed()).cmp(&integer_argument(operand)?))
    } else if !is_word(field, b"value") {
        return Err(syntax());
    } else if found.is_some_and(|entry| matches!(entry.kind(), Kind::String | Kind::Paged)) {
        context.get(key)?.map(|entry| entry.data.cmp(operand))
    } else {
        None
    };
    Ok(Value::Integer(order.is_some_and(|order| wanted.contains(&order)).into()))
}

/// RINGKV.VERSION and RINGKV.WATCH: return the version of a key, which WATCH remembers. For an absent key, the first
/// returns 0, and the second [`Keyspace::absence`].
fn version(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let version = match context.describe(key)? {
        Some((_, entry)) => entry.version,
        None if context.spec.name == "ringkv.version" => 0,
        None => context.keyspace.absence(context.namespace, key)?,
    };
    Ok(Value::Integer(i64::try_from(version).expect("versions are log indexes, below 2^63")))
}
