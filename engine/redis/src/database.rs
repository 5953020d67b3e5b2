//! Commands without keys, for scripts and transactions: those on a whole one-shard database, PUBLISH, TIME, PING and ECHO.

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, complaint, is_word, syntax};
use crate::elements::{Budget, Scan, length, scan_reply};
use crate::execute::{Context, Outcome};
use crate::held::VALUE;
use crate::table::wrong_arity;
use crate::{KeyPage, Message};

/// Limit on the keys that are asked for at once.
const PAGE_KEYS_MAX: usize = 1024;

/// RANDOMKEY chooses among this many consecutive keys.
const RANDOM_KEYS_MAX: usize = 128;
/// Every number below this is a cursor, and the keys are spread over them by their hashes.
const CURSOR_END: u64 = 1 << 53;

pub(crate) fn run(context: &mut Context<'_>) -> Option<Outcome> {
    let command = match context.spec.name.as_str() {
        "publish" | "spublish" => publish,
        "keys" => keys,
        "scan" => scan,
        "dbsize" => dbsize,
        "randomkey" => randomkey,
        "flushdb" => flushdb,
        "time" => time,
        "ping" | "echo" => ping,
        _ => return None,
    };
    // The table has most of them at lower levels too, but there only the front end runs them.
    context.keyspace.level().has_redis_types().then(|| command(context))
}

/// PUBLISH and SPUBLISH. The gateway puts the number of subscribers into the reply.
fn publish(context: &mut Context<'_>) -> Outcome {
    let (channel, payload) = (context.args[1].clone(), context.args[2].clone());
    let is_sharded = context.spec.name == "spublish";
    context.collections()?.publish(Message { channel, payload, is_sharded })?;
    Ok(Value::Integer(0))
}

fn page(context: &mut Context<'_>, cursor: u64, count: usize) -> Result<KeyPage, Halt> {
    let (namespace, name) = (context.namespace, &context.spec.name);
    context.collections()?.scan(namespace, cursor, count)?.ok_or_else(|| {
        let name = name.to_uppercase();
        complaint(format!("ERR {name} in a script or a transaction needs a one-shard database"))
    })
}

/// Passes the keys of the database from a cursor on to `each`, until it returns false.
fn each_key(
    context: &mut Context<'_>,
    mut cursor: u64,
    count: usize,
    mut each: impl FnMut(&mut Context<'_>, Bytes) -> Result<bool, Halt>,
) -> Result<(), Halt> {
    loop {
        let KeyPage { keys, next } = page(context, cursor, count)?;
        for (key, _) in keys {
            if !each(context, key)? {
                return Ok(());
            }
        }
        if next == 0 {
            return Ok(());
        }
        cursor = next;
    }
}

fn keys(context: &mut Context<'_>) -> Outcome {
    let scan = Scan { count: PAGE_KEYS_MAX, pattern: context.args.get(1), kind: None, omits_values: false };
    let (mut found, mut budget) = (Vec::new(), Budget::default());
    each_key(context, 0, scan.count, |context, key| {
        if scan.matches(context, &key)? {
            found.push(Value::Bulk(budget.keep(context, key, 2 * VALUE)?));
        }
        Ok(true)
    })?;
    Ok(Value::Array(found))
}

fn scan(context: &mut Context<'_>) -> Outcome {
    let cursor = Scan::cursor(&context.args[1])?;
    let scan = Scan::parse(context, &context.args[2..])?;
    let KeyPage { keys, next } = page(context, cursor, scan.count.min(PAGE_KEYS_MAX))?;
    let mut found = Vec::new();
    for (key, kind) in keys {
        if scan.kind.is_none_or(|name| is_word(name, kind.name().as_bytes()))
            && scan.matches(context, &key)?
        {
            found.push(Value::Bulk(key));
        }
    }
    Ok(scan_reply(next, found))
}

fn dbsize(context: &mut Context<'_>) -> Outcome {
    let mut keys = 0;
    each_key(context, 0, PAGE_KEYS_MAX, |_, _| {
        keys += 1;
        Ok(true)
    })?;
    Ok(length(keys))
}

fn candidates(context: &mut Context<'_>, cursor: u64) -> Result<Vec<Bytes>, Halt> {
    let mut keys = Vec::new();
    each_key(context, cursor, RANDOM_KEYS_MAX, |_, key| {
        keys.push(key);
        Ok(keys.len() < RANDOM_KEYS_MAX)
    })?;
    Ok(keys)
}

fn randomkey(context: &mut Context<'_>) -> Outcome {
    let mut keys = candidates(context, 0)?;
    if keys.len() == RANDOM_KEYS_MAX && context.keyspace.level().picks_any_random_key() {
        let cursor = context.collections()?.entropy() % CURSOR_END;
        // After the last key, the search continues with the first.
        keys.splice(..0, candidates(context, cursor)?);
        keys.truncate(RANDOM_KEYS_MAX);
    }
    let ranks = crate::elements::random_ranks(context, keys.len() as u64, 1)?;
    Ok(ranks.first().map_or(Value::Null, |&rank| Value::Bulk(keys.swap_remove(rank as usize))))
}

fn flushdb(context: &mut Context<'_>) -> Outcome {
    match &context.args[1..] {
        [] => {}
        [mode] if is_word(mode, b"sync") || is_word(mode, b"async") => {}
        _ => return Err(syntax()),
    }
    each_key(context, 0, PAGE_KEYS_MAX, |context, key| context.delete(&key).map(|()| true))?;
    Ok(Value::OK)
}

fn time(context: &mut Context<'_>) -> Outcome {
    let now_ms = context.time_of(context.now_ms());
    let parts = [now_ms / 1000, now_ms % 1000 * 1000];
    Ok(Value::Array(parts.map(|part| Value::bulk(part.to_string())).into()))
}

/// PING and ECHO.
fn ping(context: &mut Context<'_>) -> Outcome {
    match &context.args[1..] {
        [] => Ok(Value::Simple("PONG".into())),
        [text] => Ok(Value::Bulk(text.clone())),
        _ => Err(complaint(wrong_arity(context.spec))),
    }
}
