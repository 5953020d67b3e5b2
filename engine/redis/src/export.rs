//! `RINGKV.EXPORT key cursor`: returns a piece of a collection as commands that rebuild it, for `ringkv dump`.
//!
//! The reply has the next cursor, the version of the key, its expiry as a time of day (0 for none), and the commands. The
//! first cursor and the one after the last piece are `0`. Pieces of different versions of a list may not fit together.

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, WRONG_TYPE, complaint, decimal};
use crate::elements::{self, Scan, hashed_page, length};
use crate::execute::{Context, Outcome, commands};
use crate::hash::times;
use crate::head::Collection;
use crate::held::{ALLOCATION, VALUE};
use crate::paged::Paged;
use crate::tree::Element;
use crate::{Kind, rdb, stream, zset};

/// A piece ends when it has reached one of these.
const PIECE_ELEMENTS: usize = 1024;
const PIECE_BYTES: usize = 256 << 10;

commands! {
    "ringkv.export" => export,
}

fn export(context: &mut Context<'_>) -> Outcome {
    let (key, cursor) = (&context.args[1], &context.args[2]);
    let Some(entry) = context.get_any(key)? else {
        return Ok(Value::Null);
    };
    if entry.kind() == Kind::String {
        return Err(complaint(WRONG_TYPE));
    }
    let mut collection = Collection::decode(context, &entry)?;
    let (next, commands) = match collection.kind {
        Kind::SortedSet => zset::export(context, key, &mut collection, cursor)?,
        Kind::Stream => stream::export(context, key, &mut collection, cursor)?,
        Kind::Paged => {
            let offset = usize::try_from(Scan::cursor(cursor)?).unwrap_or(usize::MAX);
            let (next, commands) = Paged::decode(context, &entry)?.export(context, key, offset)?;
            (next.to_string().into(), commands)
        }
        kind => {
            let (next, elements) = piece(context, &mut collection, Scan::cursor(cursor)?)?;
            let args = match collection.has_times() {
                true => timed_command(context, &mut collection, elements)?,
                false => command(kind, key, elements),
            };
            (next.to_string().into(), Vec::from_iter((args.len() > 2).then_some(args)))
        }
    };
    let expiry_ms = time_of_day(context, collection.expiry_ms);
    // Each argument may have an allocation, and is in a growing vector and in the reply.
    context.hold(commands.iter().map(Vec::len).sum::<usize>() * (ALLOCATION + 3 * VALUE))?;
    let command = |args: Vec<Bytes>| Value::Array(args.into_iter().map(Value::Bulk).collect());
    let commands = Value::Array(commands.into_iter().map(command).collect());
    Ok(Value::Array(vec![Value::Bulk(next), length(entry.version), Value::Integer(expiry_ms), commands]))
}

/// Returns the next cursor, and elements of a list, a hash or a set.
fn piece(
    context: &mut Context<'_>,
    collection: &mut Collection,
    cursor: u64,
) -> Result<(u64, Vec<Element>), Halt> {
    let (tree, body) = (&collection.trees[0], &mut collection.body);
    if collection.kind != Kind::List {
        return match collection.is_large {
            true => hashed_page(context, body, tree, cursor, (PIECE_ELEMENTS, PIECE_BYTES)),
            false => Ok((0, elements::all(context, collection)?)),
        };
    }
    let (mut rest, mut piece, mut bytes) = (tree.iter(cursor..u64::MAX, false), Vec::new(), 0);
    while let Some(element) = rest.next_to_keep(context, body)? {
        bytes += element.key.len();
        if piece.len() == PIECE_ELEMENTS || (bytes > PIECE_BYTES && !piece.is_empty()) {
            return Ok((cursor + piece.len() as u64, piece));
        }
        piece.push(element);
    }
    Ok((0, piece))
}

fn command(kind: Kind, key: &Bytes, elements: Vec<Element>) -> Vec<Bytes> {
    let name = match kind {
        Kind::Hash => "HSET",
        Kind::Set => "SADD",
        _ => "RPUSH",
    };
    let mut args = vec![name.into(), key.clone()];
    for element in elements {
        args.push(element.key);
        args.extend((kind == Kind::Hash).then_some(element.value));
    }
    args
}

/// Expired fields are included, and go when the hash has been loaded.
fn timed_command(
    context: &mut Context<'_>,
    hash: &mut Collection,
    fields: Vec<Element>,
) -> Result<Vec<Bytes>, Halt> {
    let mut args = vec![rdb::HRESTORE.into(), context.args[1].clone()];
    for Element { key, value } in fields {
        let expiry_ms = times::get(context, hash, &key)?;
        args.extend([key, value, decimal(time_of_day(context, expiry_ms))]);
    }
    Ok(args)
}

fn time_of_day(context: &Context<'_>, expiry_ms: u64) -> i64 {
    if expiry_ms == 0 { 0 } else { context.time_of(expiry_ms.cast_signed()).max(1) }
}
