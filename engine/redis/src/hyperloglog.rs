//! PFADD, PFCOUNT and PFMERGE, on strings in Redis' format.
//!
//! PFCOUNT is a read: it uses a count that Redis has cached in the value, but stores none.

mod sketch;

use resp::Value;

use self::sketch::{REGISTERS, Sketch, estimate};
use crate::arguments::{Halt, complaint, is_word, word};
use crate::execute::{Context, Outcome, commands};
use crate::keyspace::{ENCODING_RAW, Entry};

commands! {
    "pfadd" => add,
    "pfcount" => count,
    "pfmerge" => merge,
    "pfdebug" => debug,
}

/// Returns the sketch under a key, and its expiry.
fn load(context: &mut Context<'_>, key: &[u8]) -> Result<Option<(Sketch, u64)>, Halt> {
    let Some(entry) = context.get_to_work_through(key)? else { return Ok(None) };
    Ok(Some((Sketch::parse(&entry.data).map_err(complaint)?, entry.expiry_ms)))
}

fn store(context: &mut Context<'_>, key: &[u8], sketch: Sketch, expiry_ms: u64) -> Result<(), Halt> {
    context.put(key, Entry { data: sketch.into_bytes().into(), flags: ENCODING_RAW, expiry_ms, version: 0 })
}

fn add(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let found = load(context, key)?;
    let mut is_changed = found.is_none();
    let (mut sketch, expiry_ms) = found.unwrap_or_else(|| (Sketch::new(), 0));
    for element in &context.args[2..] {
        context.work(sketch.search_bytes() / 2)?;
        is_changed |= sketch.add(element);
    }
    if is_changed {
        sketch.forget_count();
        store(context, key, sketch, expiry_ms)?;
    }
    Ok(Value::Integer(is_changed.into()))
}

/// Returns the highest value of each register among all keys of the command, and whether one of them is dense.
fn union(context: &mut Context<'_>) -> Result<(Vec<u8>, bool), Halt> {
    let (mut registers, mut has_dense) = (vec![0; REGISTERS], false);
    for key in &context.args[1..] {
        if let Some((sketch, _)) = load(context, key)? {
            has_dense |= !sketch.is_sparse();
            sketch.for_each(|index, value| registers[index] = value.max(registers[index]));
        }
    }
    Ok((registers, has_dense))
}

fn count(context: &mut Context<'_>) -> Outcome {
    if let [_, key] = context.args {
        return Ok(Value::Integer(load(context, key)?.map_or(0, |(sketch, _)| sketch.count())));
    }
    let mut histogram = [0; 64];
    union(context)?.0.into_iter().for_each(|value| histogram[usize::from(value)] += 1);
    Ok(Value::Integer(estimate(histogram)))
}

fn merge(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let (registers, has_dense) = union(context)?;
    let (mut sketch, expiry_ms) = load(context, key)?.unwrap_or_else(|| (Sketch::new(), 0));
    if has_dense {
        sketch.make_dense();
    }
    for (index, value) in registers.into_iter().enumerate().filter(|&(_, value)| value != 0) {
        context.work(sketch.search_bytes() / 2)?;
        sketch.raise(index, value);
    }
    sketch.forget_count();
    store(context, key, sketch, expiry_ms)?;
    Ok(Value::OK)
}

fn debug(context: &mut Context<'_>) -> Outcome {
    let (action, key) = (&context.args[1], &context.args[2]);
    let (mut sketch, expiry_ms) =
        load(context, key)?.ok_or(complaint("ERR The specified key does not exist"))?;
    let was_sparse = sketch.is_sparse();
    context.hold(REGISTERS * crate::held::VALUE)?;
    let reply = if is_word(action, b"encoding") {
        return Ok(Value::Simple(if was_sparse { "sparse" } else { "dense" }.into()));
    } else if is_word(action, b"decode") {
        if !was_sparse {
            return Err(complaint("ERR HLL encoding is not sparse"));
        }
        let runs = sketch.runs().map(|run| match (run.value, run.bytes) {
            (0, 1) => format!("z:{}", run.length),
            (0, _) => format!("Z:{}", run.length),
            (value, _) => format!("v:{value},{}", run.length),
        });
        return Ok(Value::bulk(runs.collect::<Vec<_>>().join(" ")));
    } else if is_word(action, b"todense") {
        Value::Integer(was_sparse.into())
    } else if is_word(action, b"getreg") {
        let mut registers = vec![Value::Integer(0); REGISTERS];
        sketch.for_each(|index, value| registers[index] = Value::Integer(value.into()));
        Value::Array(registers)
    } else {
        let action = String::from_utf8_lossy(word(action));
        return Err(complaint(format!("ERR Unknown PFDEBUG subcommand '{action}'")));
    };
    if was_sparse {
        sketch.make_dense();
        store(context, key, sketch, expiry_ms)?;
    }
    Ok(reply)
}
