//! Commands for expiry times.

use resp::Value;

use crate::arguments::{Halt, complaint, integer_argument, is_word, word};
use crate::execute::{Context, Outcome, commands};
use crate::head::{Collection, key_expiry};
use crate::table::printable;
use crate::{Entry, Event, Kind};

commands! {
    "expire" | "pexpire" | "expireat" | "pexpireat" => expire,
    "ttl" => ttl(Unit::Seconds),
    "pttl" => ttl(Unit::Milliseconds),
    "expiretime" => ttl(Unit::SecondsSinceEpoch),
    "pexpiretime" => ttl(Unit::MillisecondsSinceEpoch),
    "persist" => persist,
}

/// Unit of an expiry in a command or a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Seconds,
    Milliseconds,
    SecondsSinceEpoch,
    MillisecondsSinceEpoch,
}

/// Returns the expiry to store. Numbers below `given_min` are errors; times in the past are not.
pub(crate) fn instant_ms(
    context: &Context<'_>,
    unit: Unit,
    text: &[u8],
    given_min: i64,
) -> Result<u64, Halt> {
    let invalid = || complaint(format!("ERR invalid expire time in '{}' command", context.spec.name));
    let given = integer_argument(text)?;
    if given < given_min {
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
        Unit::SecondsSinceEpoch | Unit::MillisecondsSinceEpoch => context.expiry_at(milliseconds),
    };
    // At least 1, because 0 means that there is no expiry.
    Ok(instant.max(1).cast_unsigned())
}

/// Returns a stored expiry as a reply; -1 for none.
pub(crate) fn time_reply(context: &Context<'_>, unit: Unit, expiry_ms: u64) -> Value {
    let Some(when) = present(expiry_ms) else { return Value::Integer(-1) };
    let milliseconds = match unit {
        Unit::SecondsSinceEpoch | Unit::MillisecondsSinceEpoch => context.time_of(when),
        Unit::Seconds | Unit::Milliseconds => (when - context.now_ms()).max(0),
    };
    Value::Integer(match unit {
        Unit::Milliseconds | Unit::MillisecondsSinceEpoch => milliseconds,
        // Rounds half up. The division comes first, because adding could overflow.
        Unit::Seconds | Unit::SecondsSinceEpoch => {
            milliseconds / 1000 + i64::from(milliseconds % 1000 >= 500)
        }
    })
}

/// Conditions under which EXPIRE has an effect.
#[derive(Default)]
pub(crate) struct Conditions {
    none_yet: bool,
    some_already: bool,
    later: bool,
    sooner: bool,
}

impl Conditions {
    pub(crate) fn parse(options: &[bytes::Bytes]) -> Result<Conditions, Halt> {
        let mut conditions = Conditions::default();
        for option in options {
            let names: [(&[u8], &mut bool); 4] = [
                (b"nx", &mut conditions.none_yet),
                (b"xx", &mut conditions.some_already),
                (b"gt", &mut conditions.later),
                (b"lt", &mut conditions.sooner),
            ];
            let Some((_, condition)) = names.into_iter().find(|(name, _)| is_word(option, name)) else {
                let shown = printable(word(option), option.len());
                return Err(complaint(format!("ERR Unsupported option {shown}")));
            };
            *condition = true;
        }
        if conditions.none_yet && (conditions.some_already || conditions.later || conditions.sooner) {
            let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
            return Err(complaint(text));
        }
        if conditions.later && conditions.sooner {
            return Err(complaint("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// True if an expiry at `when` takes effect, given the current one. A key without an expiry lasts
    /// forever.
    pub(crate) fn allow(&self, when: i64, present_ms: u64) -> bool {
        match present(present_ms) {
            None => !self.some_already && !self.later,
            Some(present) => {
                !self.none_yet && (!self.later || when > present) && (!self.sooner || when < present)
            }
        }
    }
}

fn present(expiry_ms: u64) -> Option<i64> {
    (expiry_ms != 0).then(|| i64::try_from(expiry_ms).unwrap_or(i64::MAX))
}

/// Like [`Context::describe`], for the first argument. A hash has its head, which knows the expiry of the key itself.
fn describe(context: &mut Context<'_>) -> Result<Option<(usize, Entry)>, Halt> {
    let key = &context.args[1];
    match context.describe(key)? {
        Some((bytes, entry)) if entry.kind() == Kind::Hash && context.is_economical() => {
            Ok(context.get_any(key)?.map(|entry| (bytes, entry)))
        }
        found => Ok(found),
    }
}

/// Gives the key that was described an expiry in the future, or none.
fn put(context: &mut Context<'_>, bytes: usize, entry: Entry, expiry_ms: u64) -> Result<(), Halt> {
    let key = &context.args[1];
    let hash = (entry.kind() == Kind::Hash && context.is_economical()).then(|| Collection::parse(&entry));
    match hash.flatten().filter(Collection::has_times) {
        Some(hash) => {
            let event = if expiry_ms == 0 { Event::Persist } else { Event::Expire };
            Collection { expiry_ms, ..hash }.save_with(context, key, &[event])
        }
        None => context.put_expiry(key, bytes, Entry { expiry_ms, ..entry }),
    }
}

/// Returns the expiry of the key that was described. Below level 7, replicas may differ in whether they have its head.
fn own_ms(context: &Context<'_>, entry: &Entry) -> u64 {
    if context.is_economical() { key_expiry(entry) } else { entry.expiry_ms }
}

/// EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT. An expiry in the past removes the key.
fn expire(context: &mut Context<'_>) -> Outcome {
    let conditions = Conditions::parse(&context.args[3..])?;
    let name = context.spec.name.as_str();
    let invalid = || complaint(format!("ERR invalid expire time in '{name}' command"));
    let given = integer_argument(&context.args[2])?;
    let in_seconds = !name.starts_with('p');
    let milliseconds = if in_seconds { given.checked_mul(1000).ok_or_else(invalid)? } else { given };
    let when = match name.ends_with("at") {
        true => context.expiry_at(milliseconds),
        false => milliseconds.checked_add(context.now_ms()).ok_or_else(invalid)?,
    };
    let Some((bytes, entry)) = describe(context)? else {
        return Ok(Value::Integer(0));
    };
    if !conditions.allow(when, own_ms(context, &entry)) {
        return Ok(Value::Integer(0));
    }
    match u64::try_from(when) {
        Ok(when) if when > context.keyspace.now_ms() => put(context, bytes, entry, when)?,
        _ => context.remove(&context.args[1])?,
    }
    Ok(Value::Integer(1))
}

fn ttl(context: &mut Context<'_>, unit: Unit) -> Outcome {
    Ok(describe(context)?
        .map_or(Value::Integer(-2), |(_, entry)| time_reply(context, unit, own_ms(context, &entry))))
}

fn persist(context: &mut Context<'_>) -> Outcome {
    match describe(context)? {
        Some((bytes, entry)) if own_ms(context, &entry) != 0 => {
            put(context, bytes, entry, 0).map(|()| Value::Integer(1))
        }
        _ => Ok(Value::Integer(0)),
    }
}
