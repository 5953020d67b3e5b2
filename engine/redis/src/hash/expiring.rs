//! The commands on the expiry of fields, and the others that name their fields after `FIELDS`. Where Redis and Valkey
//! differ, they follow Valkey 9.1.

use bytes::Bytes;
use resp::Value;

use super::{get, insert, open, remove, times, values};
use crate::arguments::{Halt, complaint, count, integer_argument, is_word, syntax};
use crate::execute::{Context, Outcome, commands};
use crate::expiry::{Conditions, Unit, instant_ms, time_reply};
use crate::head::Collection;
use crate::strings::Options;
use crate::table::wrong_arity;
use crate::{Event, Kind};

commands! {
    "hexpire" => expire(Unit::Seconds),
    "hpexpire" => expire(Unit::Milliseconds),
    "hexpireat" => expire(Unit::SecondsSinceEpoch),
    "hpexpireat" => expire(Unit::MillisecondsSinceEpoch),
    "httl" => ttl(Unit::Seconds),
    "hpttl" => ttl(Unit::Milliseconds),
    "hexpiretime" => ttl(Unit::SecondsSinceEpoch),
    "hpexpiretime" => ttl(Unit::MillisecondsSinceEpoch),
    "hpersist" => persist,
    "hgetex" => getex,
    "hgetdel" => getdel,
    "hsetex" => setex,
    "ringkv.hrestore" => restore,
    "ringkv.purge" => purge,
}

const WRONG_COUNT: &str = "ERR numfields should be greater than 0 and match the provided number of fields";
const NO_FIELD: Value = Value::Integer(-2);

/// Returns the options before `FIELDS`, and the arguments after it.
fn split(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), Halt> {
    let at = args[..args.len() - 1].iter().position(|arg| is_word(arg, b"fields"));
    at.map(|at| (&args[..at], &args[at + 1..])).ok_or(complaint(WRONG_COUNT))
}

/// Returns the arguments after a number of fields, each of which takes `width` of them.
fn counted<'a>(args: &'a [Bytes], width: i64, error: &'static str) -> Result<&'a [Bytes], Halt> {
    let wanted = integer_argument(&args[0])?.checked_mul(width).and_then(|it| usize::try_from(it).ok());
    Some(&args[1..]).filter(|rest| !rest.is_empty() && wanted == Some(rest.len())).ok_or(complaint(error))
}

/// Returns the fields of a command without options.
fn only_fields<'a>(context: &Context<'a>, error: &'static str) -> Result<&'a [Bytes], Halt> {
    if is_word(&context.args[2], b"fields") { counted(&context.args[3..], 1, error) } else { Err(syntax()) }
}

/// Returns the expiry of a field that exists; 0 for none.
fn expiry_of(context: &mut Context<'_>, hash: &mut Collection, field: &[u8]) -> Result<Option<u64>, Halt> {
    super::contains(context, hash, field)?.then(|| times::get(context, hash, field)).transpose()
}

/// Gives a field that exists an expiry, or removes the field if that has passed. Returns the event.
fn expire_field(
    context: &mut Context<'_>,
    hash: &mut Collection,
    field: &[u8],
    expiry_ms: u64,
) -> Result<Event, Halt> {
    if context.keyspace.has_expired(expiry_ms)? {
        return remove(context, hash, field).map(|_| Event::Hexpired);
    }
    times::set(context, hash, field, expiry_ms).map(|_| Event::Hexpire)
}

/// Saves the hash if there is an event.
fn save(context: &mut Context<'_>, hash: Collection, event: Option<Event>) -> Result<(), Halt> {
    event.map_or(Ok(()), |event| hash.save_with(context, &context.args[1], &[event]))
}

fn expire(context: &mut Context<'_>, unit: Unit) -> Outcome {
    let (options, rest) = split(&context.args[3..])?;
    let (conditions, fields) = (Conditions::parse(options)?, counted(rest, 1, WRONG_COUNT)?);
    let expiry_ms = instant_ms(context, unit, &context.args[2], 0)?;
    let (mut hash, mut event, mut replies) = (open(context, fields)?, None, Vec::new());
    for field in fields {
        replies.push(match expiry_of(context, &mut hash, field)? {
            None => NO_FIELD,
            Some(present_ms) if !conditions.allow(expiry_ms.cast_signed(), present_ms) => count(0),
            Some(_) => {
                event = Some(expire_field(context, &mut hash, field, expiry_ms)?);
                count(if event == Some(Event::Hexpired) { 2 } else { 1 })
            }
        });
    }
    save(context, hash, event).map(|()| Value::Array(replies))
}

fn ttl(context: &mut Context<'_>, unit: Unit) -> Outcome {
    let fields = only_fields(context, crate::arguments::SYNTAX)?;
    let mut hash = open(context, fields)?;
    let reply = |field: &Bytes| {
        Ok(expiry_of(context, &mut hash, field)?.map_or(NO_FIELD, |it| time_reply(context, unit, it)))
    };
    fields.iter().map(reply).collect::<Result<_, _>>().map(Value::Array)
}

fn persist(context: &mut Context<'_>) -> Outcome {
    let fields = only_fields(context, WRONG_COUNT)?;
    let (mut hash, mut event, mut replies) = (open(context, fields)?, None, Vec::new());
    for field in fields {
        replies.push(match expiry_of(context, &mut hash, field)? {
            None => NO_FIELD,
            Some(0) => Value::Integer(-1),
            Some(_) => {
                event = Some(Event::Hpersist);
                times::set(context, &mut hash, field, 0).map(|_| count(1))?
            }
        });
    }
    save(context, hash, event).map(|()| Value::Array(replies))
}

fn getex(context: &mut Context<'_>) -> Outcome {
    let (options, rest) = split(&context.args[2..])?;
    let (options, fields) = (Options::parse(options, &["persist"])?, counted(rest, 1, WRONG_COUNT)?);
    let (mut hash, mut event) = (open(context, fields)?, None);
    let expiry_ms = options.expiry.map(|(unit, text)| instant_ms(context, unit, text, 0)).transpose()?;
    let reply = values(context, fields, |context, field| {
        let value = get(context, &mut hash, field)?;
        if let (Some(_), Some(expiry_ms)) = (&value, expiry_ms) {
            event = Some(expire_field(context, &mut hash, field, expiry_ms)?);
        } else if options.persist && times::set(context, &mut hash, field, 0)? != 0 {
            event = Some(Event::Hpersist);
        }
        Ok(value)
    })?;
    save(context, hash, event).map(|()| reply)
}

fn getdel(context: &mut Context<'_>) -> Outcome {
    let fields = only_fields(context, WRONG_COUNT)?;
    let (mut hash, mut event) = (open(context, fields)?, None);
    let reply = values(context, fields, |context, field| {
        let value = get(context, &mut hash, field)?;
        if value.is_some() {
            event = remove(context, &mut hash, field).map(|_| Some(Event::Hdel))?;
        }
        Ok(value)
    })?;
    save(context, hash, event).map(|()| reply)
}

fn setex(context: &mut Context<'_>) -> Outcome {
    let (options, rest) = split(&context.args[2..])?;
    let known = ["fnx", "fxx", "keepttl", "nx", "xx"];
    let has_key_conditions = context.keyspace.level().has_hsetex_key_conditions();
    let options = Options::parse(options, if has_key_conditions { &known } else { &known[..3] })?;
    let (pairs, _) = counted(rest, 2, WRONG_COUNT)?.as_chunks();
    let mut hash = open(context, pairs.iter().map(|[field, _]| field))?;
    // The entry of a hash expires with its last field, so a hash that is not new has a visible one.
    let exists = hash.len() > 0;
    if (options.only_new && exists) || (options.only_existing && !exists) {
        return Ok(count(0));
    }
    let expiry_ms = options.expiry.map(|(unit, text)| instant_ms(context, unit, text, 0)).transpose()?;
    if options.only_new_fields || options.only_existing_fields {
        for [field, _] in pairs {
            if super::contains(context, &mut hash, field)? == options.only_new_fields {
                return Ok(count(0));
            }
        }
    }
    let mut events: &[Event] = &[Event::Hset];
    for [field, value] in pairs {
        insert(context, &mut hash, field, value)?;
        if let Some(expiry_ms) = expiry_ms {
            events = match expire_field(context, &mut hash, field, expiry_ms)? {
                Event::Hexpired => &[Event::Hset, Event::Hexpire, Event::Hexpired],
                _ => &[Event::Hset, Event::Hexpire],
            };
        } else if !options.keep_ttl {
            times::set(context, &mut hash, field, 0)?;
        }
    }
    hash.save_with(context, &context.args[1], events).map(|()| count(1))
}

/// Stores fields, each with its value and its expiry as a time of day (0 for none). Returns true if all are new.
pub(crate) fn insert_timed(
    context: &mut Context<'_>,
    hash: &mut Collection,
    args: &[Bytes],
) -> Result<bool, Halt> {
    let (fields, []) = args.as_chunks() else { return Err(complaint(wrong_arity(context.spec))) };
    let mut are_new = true;
    for [field, value, time] in fields {
        let expiry_ms = match integer_argument(time)? {
            0 => 0,
            time_ms => context.expiry_at(time_ms).max(1).cast_unsigned(),
        };
        are_new &= insert(context, hash, field, value)?;
        times::set(context, hash, field, expiry_ms)?;
    }
    Ok(are_new)
}

/// `RINGKV.HRESTORE key field value time...`: adds a piece of a hash. No field expires before `RINGKV.PURGE`, which must
/// follow the last piece. The key would otherwise change, or even vanish, while it is being loaded.
fn restore(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let mut hash = Collection::open_or_new(context, key, Kind::Hash)?;
    insert_timed(context, &mut hash, &context.args[2..])?;
    times::suspend(&mut hash);
    hash.save(context, key).map(|()| Value::OK)
}

/// `RINGKV.PURGE key`: removes some expired fields. If more remain, the head still has a time that has passed.
fn purge(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    if let Some(entry) = context.get_any(key)?.filter(|entry| entry.kind() == Kind::Hash) {
        let mut hash = Collection::decode(context, &entry)?;
        if times::purge(context, &mut hash)? {
            hash.save(context, key)?;
        }
    }
    Ok(Value::OK)
}
