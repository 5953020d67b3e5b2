//! All forms of GET and SET, and commands that work on parts of a value.

use bytes::Bytes;
use resp::Value;

use crate::Event;
use crate::arguments::{Halt, WRONG_TYPE, complaint, count, integer, integer_argument, is_word, syntax};
use crate::execute::{Context, Outcome, REPLY_BYTES_MAX, commands};
use crate::expiry::{Unit, instant_ms};
use crate::head::key_expiry;
use crate::keyspace::{ENCODING_RAW, Entry, Kind};
use crate::paged::{Paged, Text};

commands! {
    "get" => get,
    "set" => set,
    "setnx" => setnx,
    "setex" | "psetex" => setex,
    "getset" => getset,
    "getdel" => getdel,
    "delifeq" => delifeq,
    "getex" => getex,
    "mget" => mget,
    "mset" => mset,
    "msetnx" => msetnx,
    "msetex" => msetex,
    "append" => append,
    "strlen" => strlen,
    "getrange" | "substr" => getrange,
    "setrange" => setrange,
}

/// The options of SET and of similar commands.
#[derive(Default)]
pub(crate) struct Options<'a> {
    pub(crate) only_new: bool,
    pub(crate) only_existing: bool,
    pub(crate) only_new_fields: bool,
    pub(crate) only_existing_fields: bool,
    only_equal: Option<&'a Bytes>,
    get: bool,
    pub(crate) keep_ttl: bool,
    pub(crate) persist: bool,
    pub(crate) expiry: Option<(Unit, &'a Bytes)>,
}

impl<'a> Options<'a> {
    /// Parses an expiry, and the options with the `known` names. As in Redis, an option may be repeated, but not combined
    /// with a contradicting one.
    pub(crate) fn parse(mut rest: &'a [Bytes], known: &[&str]) -> Result<Options<'a>, Halt> {
        let mut options = Options::default();
        while let Some(option) = rest.split_off_first() {
            match known.iter().copied().find(|name| is_word(option, name.as_bytes())) {
                Some("nx") => options.only_new = true,
                Some("xx") => options.only_existing = true,
                Some("fnx") => options.only_new_fields = true,
                Some("fxx") => options.only_existing_fields = true,
                Some("ifeq") if options.only_equal.is_none() => {
                    options.only_equal = Some(rest.split_off_first().ok_or(syntax())?);
                }
                Some("get") => options.get = true,
                Some("keepttl") => options.keep_ttl = true,
                Some("persist") => options.persist = true,
                _ => {
                    let unit =
                        unit(option).filter(|&unit| options.expiry.is_none_or(|(other, _)| other == unit));
                    options.expiry = Some(unit.zip(rest.split_off_first()).ok_or(syntax())?);
                }
            }
        }
        let conditions = u8::from(options.only_new)
            + u8::from(options.only_existing)
            + u8::from(options.only_equal.is_some());
        let contradicts = conditions > 1
            || (options.only_new_fields && options.only_existing_fields)
            || (options.expiry.is_some() && (options.keep_ttl || options.persist));
        if contradicts { Err(syntax()) } else { Ok(options) }
    }

    /// Returns the expiry to store; 0 for none.
    fn expiry_ms(&self, context: &Context<'_>) -> Result<u64, Halt> {
        self.expiry.map_or(Ok(0), |(unit, text)| instant_ms(context, unit, text, 1))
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

/// Stores a string with a new expiry, or with none for 0.
fn put_expiring(context: &mut Context<'_>, key: &[u8], value: &Bytes, expiry_ms: u64) -> Result<(), Halt> {
    context.put(key, Entry { data: value.clone(), expiry_ms, ..Entry::default() })?;
    if expiry_ms != 0 && expiry_ms > context.keyspace.now_ms() {
        context.notify(key, Event::Expire);
    }
    Ok(())
}

/// Returns the expiry that KEEPTTL keeps of a key that was described. That of a hash is in its head.
fn kept_ms(context: &mut Context<'_>, key: &[u8], former: Option<&Entry>) -> Result<u64, Halt> {
    Ok(match former {
        Some(entry) if entry.kind() == Kind::Hash && context.is_economical() => {
            context.get_any(key)?.as_ref().map_or(0, key_expiry)
        }
        _ => former.map_or(0, |entry| entry.expiry_ms),
    })
}

fn bulk_or_null(entry: Option<Entry>) -> Value {
    entry.map_or(Value::Null, |entry| Value::Bulk(entry.data))
}

fn get(context: &mut Context<'_>) -> Outcome {
    Ok(bulk_or_null(context.get(&context.args[1])?))
}

fn set(context: &mut Context<'_>) -> Outcome {
    let (key, value) = (&context.args[1], &context.args[2]);
    let known = &["ifeq", "nx", "xx", "get", "keepttl"][usize::from(!context.has_newer_options())..];
    let options = Options::parse(&context.args[3..], known)?;
    let expiry_ms = options.expiry_ms(context)?;
    let former = if options.get || options.only_equal.is_some() {
        context.get(key)?
    } else if options.only_new || options.only_existing || options.keep_ttl {
        context.describe(key)?.map(|(_, entry)| entry)
    } else {
        None
    };
    let differs = options.only_equal.is_some_and(|wanted| former.as_ref().is_none_or(|it| it.data != wanted));
    let refused =
        differs || (options.only_new && former.is_some()) || (options.only_existing && former.is_none());
    if !refused && options.keep_ttl {
        let expiry_ms = kept_ms(context, key, former.as_ref())?;
        context.put(key, Entry { data: value.clone(), expiry_ms, ..Entry::default() })?;
    } else if !refused {
        put_expiring(context, key, value, expiry_ms)?;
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
    let expiry_ms = instant_ms(context, unit, &context.args[2], 1)?;
    put_expiring(context, &context.args[1], &context.args[3], expiry_ms)?;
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
        context.remove(key)?;
    }
    Ok(bulk_or_null(former))
}

fn delifeq(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let is_equal = context.get(key)?.is_some_and(|entry| entry.data == context.args[2]);
    if is_equal {
        context.remove(key)?;
    }
    Ok(count(is_equal.into()))
}

fn getex(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let options = Options::parse(&context.args[2..], &["persist"])?;
    let Some(entry) = context.get_text(key)? else {
        return Ok(Value::Null);
    };
    let expiry = match options.expiry {
        Some(_) => options.expiry_ms(context)?,
        None if options.persist => 0,
        None => entry.expiry_ms,
    };
    let reply = bulk_or_null(context.whole(Some(entry.clone()))?);
    if expiry != entry.expiry_ms {
        context.put_expiry(key, entry.data.len(), Entry { expiry_ms: expiry, ..entry })?;
    } else if options.expiry.is_some() {
        context.notify(key, Event::Expire);
    }
    Ok(reply)
}

fn mget(context: &mut Context<'_>) -> Outcome {
    let keys = &context.args[1..];
    let mut values = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        let value = context.get_whole(key)?.filter(|entry| entry.kind() == Kind::String);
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

fn msetex(context: &mut Context<'_>) -> Outcome {
    let number = integer(&context.args[1]).filter(|number| (1..=i32::MAX.into()).contains(number));
    let number = number.ok_or(complaint("ERR invalid numkeys value or out of range"))?;
    let (pairs, options) = context.args[2..].split_at_checked(2 * number as usize).ok_or(syntax())?;
    let (pairs, options) = (pairs.as_chunks().0, Options::parse(options, &["nx", "xx", "keepttl"])?);
    let (expiry_ms, mut kept) = (options.expiry_ms(context)?, Vec::new());
    for [key, value] in pairs {
        context.check_length(value.len())?;
        if (options.only_new || options.only_existing) && context.exists(key)? == options.only_new {
            return Ok(count(0));
        }
        if options.keep_ttl {
            let former = context.describe(key)?.map(|(_, entry)| entry);
            kept.push(kept_ms(context, key, former.as_ref())?);
        }
    }
    for (index, [key, value]) in pairs.iter().enumerate() {
        match kept.get(index) {
            Some(&expiry_ms) => {
                context.put(key, Entry { data: value.clone(), expiry_ms, ..Entry::default() })?
            }
            None => put_expiring(context, key, value, expiry_ms)?,
        }
    }
    Ok(count(1))
}

fn append(context: &mut Context<'_>) -> Outcome {
    let (key, addition) = (&context.args[1], &context.args[2]);
    let Some(entry) = context.get_text(key)? else {
        context.put(key, Entry { data: addition.clone(), ..Entry::default() })?;
        return Ok(count(addition.len()));
    };
    let former = Text::of(context, entry.clone())?.len();
    let bytes = former + addition.len();
    if let Some(paged) = Paged::to_edit(context, Some(&entry), bytes)? {
        return put_range(context, paged, former, addition);
    }
    context.check_length(bytes)?;
    let mut data = Vec::with_capacity(bytes);
    data.extend_from_slice(&entry.data);
    data.extend_from_slice(addition);
    context.put(key, Entry { data: data.into(), flags: ENCODING_RAW, ..entry })?;
    Ok(count(bytes))
}

/// Writes into a paged string, and replies with its length. As in Redis, the same bytes count as a change too.
fn put_range(context: &mut Context<'_>, mut paged: Paged, offset: usize, data: &[u8]) -> Outcome {
    paged.write(context, offset, data)?;
    paged.is_changed = true;
    let length = paged.len;
    paged.save(context, &context.args[1]).map(|()| count(length))
}

fn strlen(context: &mut Context<'_>) -> Outcome {
    match context.describe(&context.args[1])? {
        Some((_, entry)) if entry.kind() == Kind::Paged => {
            Ok(count(Text::open(context, &context.args[1])?.len()))
        }
        Some((_, entry)) if entry.kind() != Kind::String => Err(complaint(WRONG_TYPE)),
        found => Ok(count(found.map_or(0, |(bytes, _)| bytes))),
    }
}

/// GETRANGE and SUBSTR.
fn getrange(context: &mut Context<'_>) -> Outcome {
    let start = integer_argument(&context.args[2])?;
    let end = integer_argument(&context.args[3])?;
    let mut text = Text::open(context, &context.args[1])?;
    let range = if start < 0 && end < 0 && start > end { None } else { clamp(start, end, text.len()) };
    Ok(Value::Bulk(text.read(context, range.map_or(0..0, |(first, last)| first..last + 1))?))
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
    let entry = context.get_text(key)?;
    let length = Text::of(context, entry.clone().unwrap_or_default())?.len();
    if patch.is_empty() {
        return Ok(count(length));
    }
    let end = offset.saturating_add(patch.len());
    if let Some(paged) = Paged::to_edit(context, entry.as_ref(), end)? {
        return put_range(context, paged, offset, patch);
    }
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
