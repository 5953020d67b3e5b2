//! Hashes. A small one keeps its fields in the order of insertion, as Redis does, and is searched from the start. A large
//! one is a hashed tree.

pub(crate) mod expiring;
pub(crate) mod times;

use bytes::Bytes;
use resp::Value;

use crate::Kind;
use crate::arguments::{Halt, complaint, count, decimal, integer, integer_argument};
use crate::elements::{self, Budget, keys, length, pick, random_count, random_ranks, scan};
use crate::execute::{Context, Outcome, commands};
use crate::extended::{Extended, Parsed};
use crate::head::Collection;
use crate::held::{VALUE, detached};
use crate::table::wrong_arity;
use crate::tree::{Element, Shape, Tree, hashed_key, unhashed};

/// Redis' default limits for the encoding `listpack`.
const SMALL_FIELDS_MAX: u64 = 512;
const SMALL_BYTES_MAX: usize = 64;

commands! {
    "hset" | "hmset" => hset,
    "hsetnx" => hsetnx,
    "hget" => hget,
    "hmget" => hmget,
    "hexists" => hexists,
    "hstrlen" => hstrlen,
    "hdel" => hdel,
    "hlen" => hlen,
    "hgetall" | "hkeys" | "hvals" => hgetall,
    "hincrby" => hincrby,
    "hincrbyfloat" => hincrbyfloat,
    "hrandfield" => hrandfield,
    "hscan" => scan(Kind::Hash),
}

/// Stores the value of a field, and returns true if the field is new.
pub(crate) fn insert(
    context: &mut Context<'_>,
    hash: &mut Collection,
    field: &[u8],
    value: &[u8],
) -> Result<bool, Halt> {
    let longer = field.len().max(value.len());
    context.check_length(longer)?;
    if !hash.is_large && longer <= SMALL_BYTES_MAX {
        let len = hash.len();
        if let Some(rank) = find(context, hash, field)? {
            return hash.trees[0].replace_at(context, &mut hash.body, rank, field, value).map(|()| false);
        } else if len < SMALL_FIELDS_MAX {
            return hash.trees[0].insert_at(context, &mut hash.body, len, field, value).map(|()| true);
        }
    }
    make_large(context, hash)?;
    hash.trees[0].put(context, &mut hash.body, &hashed_key(field), value)
}

/// Moves the elements of a small hash or set into a hashed tree.
pub(crate) fn make_large(context: &mut Context<'_>, collection: &mut Collection) -> Result<(), Halt> {
    if collection.is_large {
        return Ok(());
    }
    let elements = elements::all(context, collection)?;
    collection.trees[0].clear(context, &mut collection.body)?;
    (collection.trees[0], collection.is_large) = (Tree::new(Shape::Hashed), true);
    for Element { key, value } in elements {
        collection.trees[0].put(context, &mut collection.body, &hashed_key(&key), &value)?;
    }
    Ok(())
}

/// Returns the rank of a field in a small hash.
fn find(context: &mut Context<'_>, hash: &mut Collection, field: &[u8]) -> Result<Option<u64>, Halt> {
    hash.trees[0].iter(0..u64::MAX, false).find(context, &mut hash.body, field)
}

/// Returns the value of a field.
pub(crate) fn get(
    context: &mut Context<'_>,
    hash: &mut Collection,
    field: &[u8],
) -> Result<Option<Bytes>, Halt> {
    if hash.is_large {
        return hash.trees[0].get(context, &mut hash.body, &hashed_key(field));
    }
    let rank = find(context, hash, field)?;
    rank.map(|rank| Ok(hash.trees[0].at(context, &mut hash.body, rank)?.value)).transpose()
}

fn contains(context: &mut Context<'_>, hash: &mut Collection, field: &[u8]) -> Result<bool, Halt> {
    match hash.is_large {
        true => hash.trees[0].contains(context, &mut hash.body, &hashed_key(field)),
        false => Ok(find(context, hash, field)?.is_some()),
    }
}

/// Removes a field with its expiry, and returns true if it existed.
fn remove(context: &mut Context<'_>, hash: &mut Collection, field: &[u8]) -> Result<bool, Halt> {
    if hash.is_large {
        times::set(context, hash, field, 0)?;
        return hash.trees[0].remove(context, &mut hash.body, &hashed_key(field));
    }
    let Some(rank) = find(context, hash, field)? else { return Ok(false) };
    hash.trees[0].remove_range(context, &mut hash.body, rank..rank + 1).map(|()| true)
}

/// Returns the hash under the first argument, or an empty one. It lacks those of the `fields` that have expired.
fn open<'f>(
    context: &mut Context<'_>,
    fields: impl IntoIterator<Item = &'f Bytes>,
) -> Result<Collection, Halt> {
    let mut hash = Collection::open_or_new(context, &context.args[1], Kind::Hash)?;
    times::reap(context, &mut hash, fields)?;
    Ok(hash)
}

/// Returns the hash under the first argument, and the value of the field in the second.
fn open_field(context: &mut Context<'_>) -> Result<(Collection, Option<Bytes>), Halt> {
    let mut hash = open(context, [&context.args[2]])?;
    let value = get(context, &mut hash, &context.args[2])?;
    Ok((hash, value))
}

/// Stores the field in the second argument over its `former` value, and saves the hash.
fn save_field(
    context: &mut Context<'_>,
    mut hash: Collection,
    value: &[u8],
    former: Option<&[u8]>,
) -> Result<(), Halt> {
    let field = &context.args[2];
    if hash.is_large {
        context.check_length(field.len().max(value.len()))?;
        hash.trees[0].put_over(context, &mut hash.body, &hashed_key(field), value, former)?;
    } else {
        insert(context, &mut hash, field, value)?;
    }
    hash.save(context, &context.args[1])
}

/// HSET and HMSET.
fn hset(context: &mut Context<'_>) -> Outcome {
    let (pairs, []) = context.args[2..].as_chunks() else {
        return Err(complaint(wrong_arity(context.spec)));
    };
    let (mut hash, mut added) = (open(context, pairs.iter().map(|[field, _]| field))?, 0);
    for [field, value] in pairs {
        added += usize::from(insert(context, &mut hash, field, value)?);
        if hash.has_times() {
            times::set(context, &mut hash, field, 0)?;
        }
    }
    hash.save(context, &context.args[1])?;
    Ok(if context.spec.name == "hset" { count(added) } else { Value::OK })
}

fn hsetnx(context: &mut Context<'_>) -> Outcome {
    let (hash, None) = open_field(context)? else {
        return Ok(count(0));
    };
    save_field(context, hash, &context.args[3], None)?;
    Ok(count(1))
}

fn hget(context: &mut Context<'_>) -> Outcome {
    Ok(open_field(context)?.1.map_or(Value::Null, Value::Bulk))
}

fn hmget(context: &mut Context<'_>) -> Outcome {
    let fields = &context.args[2..];
    let mut hash = open(context, fields)?;
    values(context, fields, |context, field| get(context, &mut hash, field))
}

/// Returns the values that `read` finds for the fields, as a reply.
fn values(
    context: &mut Context<'_>,
    fields: &[Bytes],
    mut read: impl FnMut(&mut Context<'_>, &[u8]) -> Result<Option<Bytes>, Halt>,
) -> Outcome {
    let (mut budget, mut values) = (Budget::default(), Vec::new());
    for field in fields {
        let value = read(context, field)?;
        let bytes = value.as_ref().map_or(0, Bytes::len);
        budget.take_with(context, bytes, bytes)?;
        values.push(value.map(detached).map_or(Value::Null, Value::Bulk));
    }
    Ok(Value::Array(values))
}

fn hexists(context: &mut Context<'_>) -> Outcome {
    let field = &context.args[2];
    let mut hash = open(context, [field])?;
    Ok(count(contains(context, &mut hash, field)?.into()))
}

fn hlen(context: &mut Context<'_>) -> Outcome {
    let mut hash = open(context, [])?;
    times::visible_len(context, &mut hash).map(length)
}

fn hstrlen(context: &mut Context<'_>) -> Outcome {
    Ok(count(open_field(context)?.1.map_or(0, |value| value.len())))
}

fn hdel(context: &mut Context<'_>) -> Outcome {
    let fields = &context.args[2..];
    let (mut hash, mut removed) = (open(context, fields)?, 0);
    for field in fields {
        removed += usize::from(remove(context, &mut hash, field)?);
    }
    if removed > 0 {
        hash.save(context, &context.args[1])?;
    }
    Ok(count(removed))
}

/// HGETALL, HKEYS and HVALS.
fn hgetall(context: &mut Context<'_>) -> Outcome {
    let mut hash = open(context, [])?;
    let name = context.spec.name.as_str();
    if name == "hkeys" && hash.is_large && context.is_economical() {
        return names(context, &mut hash);
    }
    let fields = elements::all(context, &mut hash)?;
    let fields = times::visible(context, &mut hash, fields)?;
    context.hold(fields.len() * 2 * VALUE)?;
    Ok(match name {
        "hkeys" => Value::Array(fields.into_iter().map(|field| Value::Bulk(field.key)).collect()),
        "hvals" => Value::Array(fields.into_iter().map(|field| Value::Bulk(field.value)).collect()),
        _ => Value::Map(fields.into_iter().map(|it| (Value::Bulk(it.key), Value::Bulk(it.value))).collect()),
    })
}

/// Returns the fields of a large hash, without reading or keeping its values.
fn names(context: &mut Context<'_>, hash: &mut Collection) -> Outcome {
    let tree = hash.trees[0].clone();
    let (mut cursor, mut budget) = (tree.iter(0..u64::MAX, false), Budget::default());
    let mut names = Vec::with_capacity(context.hold_each(hash.len(), VALUE)?);
    while let Some(key) = cursor.next_key(context, &mut hash.body)? {
        let field = unhashed(&key);
        if !times::is_expired(context, hash, &field)? {
            names.push(Value::Bulk(budget.keep(context, field, 0)?));
        }
    }
    Ok(Value::Array(names))
}

fn hincrby(context: &mut Context<'_>) -> Outcome {
    let increment = integer_argument(&context.args[3])?;
    let (hash, text) = open_field(context)?;
    let former = text.as_deref().map_or(Some(0), integer);
    let former = former.ok_or(complaint("ERR hash value is not an integer"))?;
    let sum = former.checked_add(increment).ok_or(complaint("ERR increment or decrement would overflow"))?;
    save_field(context, hash, &decimal(sum), text.as_deref())?;
    Ok(Value::Integer(sum))
}

fn hincrbyfloat(context: &mut Context<'_>) -> Outcome {
    let increment = Extended::parse(&context.args[3]).ok_or(complaint("ERR value is not a valid float"))?;
    let Parsed::Finite(increment) = increment else {
        return Err(complaint("ERR value is NaN or Infinity"));
    };
    let (hash, text) = open_field(context)?;
    let former = text.as_deref().map_or(Some(Parsed::Finite(Extended::ZERO)), Extended::parse);
    let sum = match former.ok_or(complaint("ERR hash value is not a float"))? {
        Parsed::Finite(former) => former.plus(increment),
        _ => None,
    };
    let sum = sum.ok_or(complaint("ERR increment would produce NaN or Infinity"))?.to_decimal();
    save_field(context, hash, sum.as_bytes(), text.as_deref())?;
    Ok(Value::bulk(sum))
}

fn hrandfield(context: &mut Context<'_>) -> Outcome {
    let options = &context.args[2..];
    let (count, with_values) =
        if options.is_empty() { (1, false) } else { random_count(options, b"withvalues")? };
    let mut hash = open(context, [])?;
    let len = times::visible_len(context, &mut hash)?;
    let mut ranks = random_ranks(context, len, count)?;
    times::to_ranks(context, &mut hash, len, &mut ranks)?;
    let fields = pick(context, &mut hash, &ranks, with_values)?;
    let pair = |field: Element| Value::Array(vec![Value::Bulk(field.key), Value::Bulk(field.value)]);
    Ok(match with_values {
        true => {
            context.hold(fields.len() * 3 * VALUE)?;
            Value::Array(fields.map(pair).collect())
        }
        false if options.is_empty() => keys(context, fields)?.pop().unwrap_or(Value::Null),
        false => Value::Array(keys(context, fields)?),
    })
}
