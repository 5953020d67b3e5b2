//! All forms of GET and SET, and commands that work on parts of a value.

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, WRONG_TYPE, complaint, count, integer_argument, is_word, syntax};
use crate::execute::{Context, Outcome, REPLY_BYTES_MAX, commands};
use crate::keyspace::{ENCODING_RAW, Entry, Kind};

commands! {
    "get" => get,
    "set" => set,
    "setnx" => setnx,
    "setex" | "psetex" => setex,
    "getset" => getset,
    "getdel" => getdel,
    "getex" => getex,
    "mget" => mget,
    "mset" => mset,
    "msetnx" => msetnx,
    "append" => append,
    "strlen" => strlen,
    "getrange" | "substr" => getrange,
    "setrange" => setrange,
}

/// Unit of an expiry option.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Seconds,
    Milliseconds,
    SecondsSinceEpoch,
    MillisecondsSinceEpoch,
}

/// The options of SET and GETEX.
#[derive(Default)]
struct Options<'a> {
    only_new: bool,
    only_existing: bool,
    get: bool,
    keep_ttl: bool,
    persist: bool,
    expiry: Option<(Unit, &'a Bytes)>,
}

impl<'a> Options<'a> {
    /// Parses the options after the fixed arguments, of SET if `is_set`, otherwise of GETEX. As in Redis, an
    /// option may be repeated, but not combined with a contradicting one.
    fn parse(mut rest: &'a [Bytes], is_set: bool) -> Result<Options<'a>, Halt> {
        let mut options = Options::default();
        while let Some(option) = rest.split_off_first() {
            let is = |name: &[u8]| is_word(option, name);
            if is_set && is(b"nx") && !options.only_existing {
                options.only_new = true;
            } else if is_set && is(b"xx") && !options.only_new {
                options.only_existing = true;
            } else if is_set && is(b"get") {
                options.get = true;
            } else if is_set && is(b"keepttl") && options.expiry.is_none() {
                options.keep_ttl = true;
            } else if !is_set && is(b"persist") && options.expiry.is_none() {
                options.persist = true;
            } else {
                let unit = unit(option).ok_or(syntax())?;
                let value = rest.split_off_first().ok_or(syntax())?;
                let contradicted = options.expiry.is_some_and(|(other, _)| other != unit);
                if options.keep_ttl || options.persist || contradicted {
                    return Err(syntax());
                }
                options.expiry = Some((unit, value));
            }
        }
        Ok(options)
    }
}

fn unit(option: &[u8]) -> Option<Unit> {
    let units: [(&[u8], Unit); 4] = [
        (b"ex", Unit::Seconds),
        (b"px", Unit::Milliseconds),
        (b"exat", Unit::SecondsSinceEpoch),
        (b"pxat", Unit::MillisecondsSinceEpoch),
    ];
    units.into_iter().find(|(name, _)| is_word(option, name)).map(|(_, unit)| unit)
}

/// Returns the expiry time in milliseconds since the Unix epoch. Zero and negative numbers are errors; times
/// in the past are not.
fn expiry_ms(context: &Context<'_>, unit: Unit, text: &[u8]) -> Result<u64, Halt> {
    let invalid = || complaint(format!("ERR invalid expire time in '{}' command", context.spec.name));
    let given = integer_argument(text)?;
    if given <= 0 {
        return Err(invalid());
    }
    let milliseconds = match unit {
        Unit::Seconds | Unit::SecondsSinceEpoch => given.checked_mul(1000).ok_or_else(invalid)?,
        Unit::Milliseconds | Unit::MillisecondsSinceEpoch => given,
    };
    let instant = match unit {
        Unit::Seconds | Unit::Milliseconds => {
            milliseconds.checked_add(context.now_ms()).ok_or_else(invalid)?
        }
        // At least 1, because 0 means that the key never expires.
        Unit::SecondsSinceEpoch | Unit::MillisecondsSinceEpoch => context.expiry_at(milliseconds).max(1),
    };
    u64::try_from(instant).map_err(|_| invalid())
}

fn bulk_or_null(entry: Option<Entry>) -> Value {
    entry.map_or(Value::Null, |entry| Value::Bulk(entry.data))
}

fn get(context: &mut Context<'_>) -> Outcome {
    Ok(bulk_or_null(context.get(&context.args[1])?))
}

fn set(context: &mut Context<'_>) -> Outcome {
    let (key, value) = (&context.args[1], &context.args[2]);
    let options = Options::parse(&context.args[3..], true)?;
    let expiry = match options.expiry {
        Some((unit, text)) => expiry_ms(context, unit, text)?,
        None => 0,
    };
    let looks = options.get || options.only_new || options.only_existing || options.keep_ttl;
    let former = match looks {
        true if options.get => context.get(key)?,
        true => context.describe(key)?.map(|(_, entry)| entry),
        false => None,
    };
    let refused = (options.only_new && former.is_some()) || (options.only_existing && former.is_none());
    if !refused {
        let kept = former.as_ref().map_or(0, |entry| entry.expiry_ms);
        let expiry = if options.keep_ttl { kept } else { expiry };
        context.put(key, Entry { data: value.clone(), expiry_ms: expiry, ..Entry::default() })?;
    }
    Ok(match (options.get, refused) {
        (true, _) => bulk_or_null(former),
        (false, true) => Value::Null,
        (false, false) => Value::OK,
    })
}

fn setnx(context: &mut Context<'_>) -> Outcome {
    let (key, value) = (&context.args[1], &context.args[2]);
    if context.exists(key)? {
        return Ok(Value::Integer(0));
    }
    context.put(key, Entry { data: value.clone(), ..Entry::default() })?;
    Ok(Value::Integer(1))
}

/// SETEX and PSETEX.
fn setex(context: &mut Context<'_>) -> Outcome {
    let unit = if context.spec.name == "setex" { Unit::Seconds } else { Unit::Milliseconds };
    let expiry_ms = expiry_ms(context, unit, &context.args[2])?;
    let value = context.args[3].clone();
    context.put(&context.args[1], Entry { data: value, expiry_ms, ..Entry::default() })?;
    Ok(Value::OK)
}

fn getset(context: &mut Context<'_>) -> Outcome {
    let (key, value) = (&context.args[1], &context.args[2]);
    let former = context.get(key)?;
    context.put(key, Entry { data: value.clone(), ..Entry::default() })?;
    Ok(bulk_or_null(former))
}

fn getdel(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let former = context.get(key)?;
    if former.is_some() {
        context.delete(key)?;
    }
    Ok(bulk_or_null(former))
}

fn getex(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let options = Options::parse(&context.args[2..], false)?;
    let Some(entry) = context.get(key)? else {
        return Ok(Value::Null);
    };
    let expiry = match options.expiry {
        Some((unit, text)) => expiry_ms(context, unit, text)?,
        None if options.persist => 0,
        None => entry.expiry_ms,
    };
    if expiry != entry.expiry_ms {
        context.put_expiry(key, entry.data.len(), Entry { expiry_ms: expiry, ..entry.clone() })?;
    }
    Ok(Value::Bulk(entry.data))
}

fn mget(context: &mut Context<'_>) -> Outcome {
    let keys = &context.args[1..];
    let mut values = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        let value = context.get_any(key)?.filter(|entry| entry.kind() == Kind::String);
        bytes += value.as_ref().map_or(0, |entry| entry.data.len());
        if bytes > REPLY_BYTES_MAX && keys.len() > 1 && context.keyspace.memory_bytes_max().is_none() {
            return Err(crate::held::too_long());
        }
        values.push(bulk_or_null(value));
    }
    Ok(Value::Array(values))
}

/// Returns the alternating keys and values of MSET and MSETNX.
fn pairs<'a>(context: &Context<'a>) -> Result<&'a [Bytes], Halt> {
    let pairs = &context.args[1..];
    if !pairs.len().is_multiple_of(2) {
        let name = &context.spec.name;
        return Err(complaint(format!("ERR wrong number of arguments for '{name}' command")));
    }
    Ok(pairs)
}

fn put_pairs(context: &mut Context<'_>, pairs: &[Bytes], done: Value) -> Outcome {
    for value in pairs.iter().skip(1).step_by(2) {
        context.check_length(value.len())?;
    }
    for pair in pairs.chunks_exact(2) {
        context.put(&pair[0], Entry { data: pair[1].clone(), ..Entry::default() })?;
    }
    Ok(done)
}

fn mset(context: &mut Context<'_>) -> Outcome {
    let pairs = pairs(context)?;
    put_pairs(context, pairs, Value::OK)
}

fn msetnx(context: &mut Context<'_>) -> Outcome {
    let pairs = pairs(context)?;
    for key in pairs.iter().step_by(2) {
        if context.exists(key)? {
            return Ok(Value::Integer(0));
        }
    }
    put_pairs(context, pairs, Value::Integer(1))
}

fn append(context: &mut Context<'_>) -> Outcome {
    let (key, addition) = (&context.args[1], &context.args[2]);
    let Some(entry) = context.get(key)? else {
        context.put(key, Entry { data: addition.clone(), ..Entry::default() })?;
        return Ok(count(addition.len()));
    };
    let bytes = entry.data.len() + addition.len();
    context.check_length(bytes)?;
    let mut data = Vec::with_capacity(bytes);
    data.extend_from_slice(&entry.data);
    data.extend_from_slice(addition);
    context.put(key, Entry { data: data.into(), flags: ENCODING_RAW, ..entry })?;
    Ok(count(bytes))
}

fn strlen(context: &mut Context<'_>) -> Outcome {
    match context.describe(&context.args[1])? {
        Some((_, entry)) if entry.kind() != Kind::String => Err(complaint(WRONG_TYPE)),
        found => Ok(count(found.map_or(0, |(bytes, _)| bytes))),
    }
}

/// GETRANGE and SUBSTR.
fn getrange(context: &mut Context<'_>) -> Outcome {
    let start = integer_argument(&context.args[2])?;
    let end = integer_argument(&context.args[3])?;
    let data = context.get(&context.args[1])?.map_or(Bytes::new(), |entry| entry.data);
    let range = if start < 0 && end < 0 && start > end { None } else { clamp(start, end, data.len()) };
    Ok(Value::Bulk(range.map_or(Bytes::new(), |(first, last)| data.slice(first..=last))))
}

/// Converts a range with inclusive ends, in which negative positions count from the end, to positions in a
/// value of the given length. Returns `None` if the range is empty.
pub(crate) fn clamp(start: i64, end: i64, length: usize) -> Option<(usize, usize)> {
    let total = i64::try_from(length).expect("lengths are below 2^63");
    let from_end = |position: i64| if position < 0 { total.wrapping_add(position) } else { position };
    let first = from_end(start).max(0);
    let last = from_end(end).max(0).min(total - 1);
    if first > last {
        return None;
    }
    Some((usize::try_from(first).ok()?, usize::try_from(last).ok()?))
}

fn setrange(context: &mut Context<'_>) -> Outcome {
    let (key, patch) = (&context.args[1], &context.args[3]);
    let offset = integer_argument(&context.args[2])?;
    let Ok(offset) = usize::try_from(offset) else {
        return Err(complaint("ERR offset is out of range"));
    };
    let entry = context.get(key)?;
    let length = entry.as_ref().map_or(0, |entry| entry.data.len());
    if patch.is_empty() {
        return Ok(count(length));
    }
    let end = offset.saturating_add(patch.len());
    context.check_length(end)?;
    let entry = entry.unwrap_or_default();
    let mut data = Vec::with_capacity(end.max(length));
    data.extend_from_slice(&entry.data);
    data.resize(end.max(length), 0);
    data[offset..end].copy_from_slice(patch);
    let length = data.len();
    context.put(key, Entry { data: data.into(), flags: ENCODING_RAW, ..entry })?;
    Ok(count(length))
}
