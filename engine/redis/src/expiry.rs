//! Commands for expiry times.

use resp::Value;

use crate::arguments::{Halt, complaint, integer_argument, is_word, word};
use crate::execute::{Context, Outcome, commands};
use crate::keyspace::Entry;
use crate::table::printable;

commands! {
    "expire" | "pexpire" | "expireat" | "pexpireat" => expire,
    "ttl" | "pttl" | "expiretime" | "pexpiretime" => ttl,
    "persist" => persist,
}

/// Conditions under which EXPIRE has an effect.
#[derive(Default)]
struct Conditions {
    none_yet: bool,
    some_already: bool,
    later: bool,
    sooner: bool,
}

impl Conditions {
    fn parse(options: &[bytes::Bytes]) -> Result<Conditions, Halt> {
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
    fn allow(&self, when: i64, present: Option<i64>) -> bool {
        match present {
            None => !self.some_already && !self.later,
            Some(present) => {
                !self.none_yet && (!self.later || when > present) && (!self.sooner || when < present)
            }
        }
    }
}

fn present(entry: &Entry) -> Option<i64> {
    (entry.expiry_ms != 0).then(|| i64::try_from(entry.expiry_ms).unwrap_or(i64::MAX))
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
    let key = &context.args[1];
    let Some((bytes, entry)) = context.describe(key)? else {
        return Ok(Value::Integer(0));
    };
    if !conditions.allow(when, present(&entry)) {
        return Ok(Value::Integer(0));
    }
    match u64::try_from(when) {
        Ok(when) if when > context.keyspace.now_ms() => {
            context.put_expiry(key, bytes, Entry { expiry_ms: when, ..entry })?
        }
        _ => context.delete(key)?,
    }
    Ok(Value::Integer(1))
}

/// TTL, PTTL, EXPIRETIME and PEXPIRETIME.
fn ttl(context: &mut Context<'_>) -> Outcome {
    let Some((_, entry)) = context.describe(&context.args[1])? else {
        return Ok(Value::Integer(-2));
    };
    let Some(when) = present(&entry) else {
        return Ok(Value::Integer(-1));
    };
    let name = context.spec.name.as_str();
    let milliseconds = match name.ends_with("time") {
        true => context.time_of(when),
        false => (when - context.now_ms()).max(0),
    };
    let in_milliseconds = name.starts_with('p');
    // Rounds half up. The division comes first, because adding could overflow.
    let seconds = milliseconds / 1000 + i64::from(milliseconds % 1000 >= 500);
    Ok(Value::Integer(if in_milliseconds { milliseconds } else { seconds }))
}

fn persist(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    match context.describe(key)? {
        Some((bytes, entry)) if entry.expiry_ms != 0 => {
            context.put_expiry(key, bytes, Entry { expiry_ms: 0, ..entry })?;
            Ok(Value::Integer(1))
        }
        _ => Ok(Value::Integer(0)),
    }
}
