//! Lists. The elements are the keys of one tree, in the order of the list.

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, complaint, integer_argument, is_word, syntax};
use crate::elements::{self, Budget, keys, length, length_of, multi_pop, positive, ranks, timeout};
use crate::execute::{Context, Outcome, commands};
use crate::head::Collection;
use crate::held::VALUE;
use crate::table::wrong_arity;
use crate::{Event, Kind};

commands! {
    "lpush" | "rpush" | "lpushx" | "rpushx" => lpush,
    "lpop" | "rpop" => lpop,
    "blpop" | "brpop" => blpop,
    "lmpop" | "blmpop" => lmpop,
    "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => lmove,
    "llen" => length_of(Kind::List),
    "lindex" => lindex,
    "lset" => lset,
    "lrange" => lrange,
    "ltrim" => ltrim,
    "linsert" => linsert,
    "lrem" => lrem,
    "lpos" => lpos,
}

/// An end of a list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Left,
    Right,
}

impl End {
    fn right_if(is_right: bool) -> End {
        if is_right { End::Right } else { End::Left }
    }

    fn pushed(self) -> Event {
        if self == End::Left { Event::Lpush } else { Event::Rpush }
    }

    fn popped(self) -> Event {
        if self == End::Left { Event::Lpop } else { Event::Rpop }
    }

    fn parse(argument: &[u8]) -> Result<End, Halt> {
        let is_right = is_word(argument, b"right");
        if is_right || is_word(argument, b"left") { Ok(End::right_if(is_right)) } else { Err(syntax()) }
    }
}

pub(crate) fn push(
    context: &mut Context<'_>,
    list: &mut Collection,
    end: End,
    element: &[u8],
) -> Result<(), Halt> {
    context.check_length(element.len())?;
    let rank = if end == End::Left { 0 } else { list.len() };
    list.trees[0].insert_at(context, &mut list.body, rank, element, &[])
}

fn pop_one(context: &mut Context<'_>, list: &mut Collection, end: End) -> Result<Bytes, Halt> {
    let rank = if end == End::Left { 0 } else { list.len() - 1 };
    let element = list.trees[0].at(context, &mut list.body, rank)?;
    list.trees[0].remove_range(context, &mut list.body, rank..rank + 1)?;
    Ok(element.key)
}

/// Removes up to `count` elements, saves the list, and returns them.
fn pop_many(context: &mut Context<'_>, key: &[u8], mut list: Collection, end: End, count: u64) -> Outcome {
    let ranks = if end == End::Left { 0..count } else { list.len().saturating_sub(count)..list.len() };
    let popped = elements::some(context, &mut list, ranks.clone(), end == End::Right)?;
    if count > 0 {
        list.trees[0].remove_range(context, &mut list.body, ranks)?;
        list.save_with(context, key, &[end.popped()])?;
    }
    keys(context, popped).map(Value::Array)
}

/// Returns the list under the first argument.
fn open(context: &mut Context<'_>) -> Result<Option<Collection>, Halt> {
    Collection::open(context, &context.args[1], Kind::List)
}

/// Returns the first of the keys that exists, with its list.
fn open_first<'k>(
    context: &mut Context<'_>,
    keys: &'k [Bytes],
) -> Result<Option<(&'k Bytes, Collection)>, Halt> {
    for key in keys {
        if let Some(list) = Collection::open(context, key, Kind::List)? {
            return Ok(Some((key, list)));
        }
    }
    Ok(None)
}

/// LPUSH, RPUSH, LPUSHX and RPUSHX.
fn lpush(context: &mut Context<'_>) -> Outcome {
    let name = &context.spec.name;
    let mut list = match open(context)? {
        Some(list) => list,
        None if name.ends_with('x') => return Ok(length(0)),
        None => Collection::new(Kind::List),
    };
    for element in &context.args[2..] {
        push(context, &mut list, End::right_if(name.starts_with('r')), element)?;
    }
    let len = list.len();
    list.save(context, &context.args[1])?;
    Ok(length(len))
}

/// LPOP and RPOP.
fn lpop(context: &mut Context<'_>) -> Outcome {
    let (key, end) = (&context.args[1], End::right_if(context.spec.name == "rpop"));
    let count = match &context.args[2..] {
        [] => None,
        [count] => Some(positive(count, None)?),
        _ => return Err(complaint(wrong_arity(context.spec))),
    };
    match (open(context)?, count) {
        (None, None) => Ok(Value::Null),
        (None, Some(_)) => Ok(Value::NullArray),
        (Some(list), Some(count)) => pop_many(context, key, list, end, count),
        (Some(mut list), None) => {
            let element = pop_one(context, &mut list, end)?;
            list.save(context, key)?;
            Ok(Value::Bulk(element))
        }
    }
}

/// BLPOP and BRPOP. Like all blocking commands, they do not wait here.
fn blpop(context: &mut Context<'_>) -> Outcome {
    let (seconds, keys) = context.args[1..].split_last().ok_or(syntax())?;
    timeout(seconds)?;
    let Some((key, mut list)) = open_first(context, keys)? else {
        return Ok(Value::NullArray);
    };
    let end = End::right_if(context.spec.name == "brpop");
    let element = pop_one(context, &mut list, end)?;
    list.save_with(context, key, &[end.popped()])?;
    Ok(Value::Array(vec![Value::Bulk(key.clone()), Value::Bulk(element)]))
}

/// LMPOP and BLMPOP.
fn lmpop(context: &mut Context<'_>) -> Outcome {
    let blocks = context.spec.name == "blmpop";
    let (keys, is_right, count) = multi_pop(&context.args[1 + usize::from(blocks)..], [b"left", b"right"])?;
    if blocks {
        timeout(&context.args[1])?;
    }
    let Some((key, list)) = open_first(context, keys)? else {
        return Ok(Value::NullArray);
    };
    let popped = pop_many(context, key, list, End::right_if(is_right), count)?;
    Ok(Value::Array(vec![Value::Bulk(key.clone()), popped]))
}

/// LMOVE, RPOPLPUSH and their blocking forms.
fn lmove(context: &mut Context<'_>) -> Outcome {
    let (args, name) = (context.args, &context.spec.name);
    let (from, to) = match name.ends_with("move") {
        true => (End::parse(&args[3])?, End::parse(&args[4])?),
        false => (End::Right, End::Left),
    };
    if name.starts_with('b') {
        timeout(&args[args.len() - 1])?;
    }
    let Some(mut source) = open(context)? else {
        return Ok(Value::Null);
    };
    let element = pop_one(context, &mut source, from)?;
    if args[1] == args[2] {
        push(context, &mut source, to, &element)?;
    } else {
        let mut destination = Collection::open_or_new(context, &args[2], Kind::List)?;
        push(context, &mut destination, to, &element)?;
        destination.save(context, &args[2])?;
    }
    context.notify(&args[2], to.pushed());
    source.save_with(context, &args[1], &[from.popped()])?;
    Ok(Value::Bulk(element))
}

/// Returns the rank for an index, if the list has it.
fn rank(list: &Collection, index: &[u8]) -> Result<Option<u64>, Halt> {
    let index = integer_argument(index)?;
    Ok(ranks(index, index, list.len()).next())
}

fn lindex(context: &mut Context<'_>) -> Outcome {
    let Some(mut list) = open(context)? else {
        return Ok(Value::Null);
    };
    match rank(&list, &context.args[2])? {
        Some(rank) => Ok(Value::Bulk(list.trees[0].at(context, &mut list.body, rank)?.key)),
        None => Ok(Value::Null),
    }
}

fn lset(context: &mut Context<'_>) -> Outcome {
    let args = context.args;
    let mut list = open(context)?.ok_or(complaint("ERR no such key"))?;
    let rank = rank(&list, &args[2])?.ok_or(complaint("ERR index out of range"))?;
    context.check_length(args[3].len())?;
    list.trees[0].replace_at(context, &mut list.body, rank, &args[3], &[])?;
    list.save(context, &args[1])?;
    Ok(Value::OK)
}

fn lrange(context: &mut Context<'_>) -> Outcome {
    let (start, stop) = (integer_argument(&context.args[2])?, integer_argument(&context.args[3])?);
    let mut list = Collection::open_or_new(context, &context.args[1], Kind::List)?;
    let ranks = ranks(start, stop, list.len());
    let elements = elements::some(context, &mut list, ranks, false)?;
    keys(context, elements).map(Value::Array)
}

fn ltrim(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let (start, stop) = (integer_argument(&context.args[2])?, integer_argument(&context.args[3])?);
    let Some(mut list) = open(context)? else {
        return Ok(Value::OK);
    };
    let kept = ranks(start, stop, list.len());
    if kept.is_empty() {
        context.notify_change(key);
        context.remove(key)?;
        return Ok(Value::OK);
    }
    list.trees[0].remove_range(context, &mut list.body, kept.end..u64::MAX)?;
    list.trees[0].remove_range(context, &mut list.body, 0..kept.start)?;
    // Saved even if nothing was removed: in Redis, too, that aborts a transaction that watches the key.
    list.save(context, key)?;
    Ok(Value::OK)
}

fn linsert(context: &mut Context<'_>) -> Outcome {
    let args = context.args;
    let is_after = is_word(&args[2], b"after");
    if !is_after && !is_word(&args[2], b"before") {
        return Err(syntax());
    }
    let Some(mut list) = open(context)? else {
        return Ok(length(0));
    };
    let Some(pivot) = list.trees[0].iter(0..u64::MAX, false).find(context, &mut list.body, &args[3])? else {
        return Ok(Value::Integer(-1));
    };
    context.check_length(args[4].len())?;
    list.trees[0].insert_at(context, &mut list.body, pivot + u64::from(is_after), &args[4], &[])?;
    let len = list.len();
    list.save(context, &args[1])?;
    Ok(length(len))
}

fn lrem(context: &mut Context<'_>) -> Outcome {
    let (args, count) = (context.args, integer_argument(&context.args[2])?);
    let Some(mut list) = open(context)? else {
        return Ok(length(0));
    };
    let mut cursor = list.trees[0].iter(0..u64::MAX, count < 0);
    let (mut found, mut budget) = (Vec::new(), Budget::default());
    while (count == 0 || (found.len() as u64) < count.unsigned_abs())
        && let Some(rank) = cursor.find(context, &mut list.body, &args[3])?
    {
        budget.take_with(context, 0, 2 * size_of::<u64>())?;
        found.push(rank);
    }
    found.sort_unstable();
    for run in found.chunk_by(|a, b| a + 1 == *b).rev() {
        list.trees[0].remove_range(context, &mut list.body, run[0]..run[0] + run.len() as u64)?;
    }
    if !found.is_empty() {
        list.save(context, &args[1])?;
    }
    Ok(length(found.len() as u64))
}

fn lpos(context: &mut Context<'_>) -> Outcome {
    let (mut rank, mut count, mut compared_max) = (1, None, 0);
    for option in context.args[3..].chunks(2) {
        match option {
            [name, number] if is_word(name, b"rank") => {
                rank = integer_argument(number)?;
                if rank == 0 {
                    let text = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                                or use negative to start from the end of the list";
                    return Err(complaint(text));
                }
            }
            [name, number] if is_word(name, b"count") => {
                count = Some(positive(number, Some("ERR COUNT can't be negative"))?);
            }
            [name, number] if is_word(name, b"maxlen") => {
                compared_max = positive(number, Some("ERR MAXLEN can't be negative"))?;
            }
            _ => return Err(syntax()),
        }
    }
    let mut list = Collection::open_or_new(context, &context.args[1], Kind::List)?;
    let len = list.len();
    let compared = if compared_max == 0 { len } else { len.min(compared_max) };
    let mut cursor = list.trees[0].iter(if rank < 0 { len - compared..len } else { 0..compared }, rank < 0);
    let (mut found, mut matches, mut budget) = (Vec::new(), 0, Budget::default());
    while (count == Some(0) || (found.len() as u64) < count.unwrap_or(1))
        && let Some(index) = cursor.find(context, &mut list.body, &context.args[2])?
    {
        matches += 1;
        if matches >= rank.unsigned_abs() {
            budget.take_with(context, 0, 2 * VALUE)?;
            found.push(length(index));
        }
    }
    Ok(if count.is_some() { Value::Array(found) } else { found.pop().unwrap_or(Value::Null) })
}
