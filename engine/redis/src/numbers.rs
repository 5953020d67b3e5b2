//! INCR and related commands.

use resp::Value;

use crate::arguments::{Halt, complaint, decimal, integer_argument};
use crate::execute::{Context, Outcome, commands};
use crate::extended::{Extended, Parsed};
use crate::keyspace::{ENCODING_TEXT, Entry};
use feature_level as level;

commands! {
    "incr" | "decr" | "incrby" | "decrby" => incr,
    "incrbyfloat" => incrbyfloat,
}

/// INCR, DECR, INCRBY and DECRBY.
fn incr(context: &mut Context<'_>) -> Outcome {
    let increment = match context.spec.name.as_str() {
        "incr" if context.keyspace.level() >= level::FUTURE => 2,
        "incr" => 1,
        "decr" => -1,
        "incrby" => integer_argument(&context.args[2])?,
        _ => integer_argument(&context.args[2])?
            .checked_neg()
            .ok_or(complaint("ERR decrement would overflow"))?,
    };
    let key = &context.args[1];
    let entry = context.get(key)?;
    let former = entry.as_ref().map_or(Ok(0), |entry| integer_argument(&entry.data))?;
    let Some(sum) = former.checked_add(increment) else {
        return Err(complaint("ERR increment or decrement would overflow"));
    };
    let expiry_ms = entry.map_or(0, |entry| entry.expiry_ms);
    context.put(key, Entry { data: decimal(sum), expiry_ms, ..Entry::default() })?;
    Ok(Value::Integer(sum))
}

fn incrbyfloat(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let entry = context.get(key)?;
    let former = entry.as_ref().map_or(Ok(Parsed::Finite(Extended::ZERO)), |entry| float(&entry.data))?;
    let increment = float(&context.args[2])?;
    let sum = match (former, increment) {
        (Parsed::Finite(former), Parsed::Finite(increment)) => former.plus(increment),
        _ => None,
    };
    let Some(sum) = sum else {
        return Err(complaint("ERR increment would produce NaN or Infinity"));
    };
    let data = bytes::Bytes::from(sum.to_decimal());
    let expiry_ms = entry.map_or(0, |entry| entry.expiry_ms);
    context.put(key, Entry { data: data.clone(), flags: ENCODING_TEXT, expiry_ms, ..Entry::default() })?;
    Ok(Value::Bulk(data))
}

fn float(text: &[u8]) -> Result<Parsed, Halt> {
    Extended::parse(text).ok_or(complaint("ERR value is not a valid float"))
}
