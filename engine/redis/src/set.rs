//! Sets. A small set of integers keeps them in ascending order, as Redis does. Any other is a hashed tree.

use std::collections::BTreeSet;

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, complaint, count, decimal, integer, is_word, syntax};
use crate::elements::{self, Budget, above_zero, keys, length, length_of, pick, positive, scan};
use crate::execute::{Context, Outcome, commands};
use crate::hash::make_large;
use crate::head::Collection;
use crate::held::{ALLOCATION, VALUE};
use crate::tree::{Batch, Shape, ShortBytes, Tree, hash, hashed_key, stored_hash};
use crate::{Event, Kind};

/// Redis' default limit for the encoding `intset`.
const SMALL_MEMBERS_MAX: u64 = 512;

commands! {
    "sadd" | "srem" => sadd,
    "sismember" | "smismember" => sismember,
    "scard" => length_of(Kind::Set),
    "smembers" => smembers,
    "smove" => smove,
    "spop" => spop,
    "srandmember" => srandmember,
    "sinter" | "sunion" | "sdiff" | "sinterstore" | "sunionstore" | "sdiffstore" => combine,
    "sintercard" => sintercard,
    "sscan" => scan(Kind::Set),
}

/// Returns the key of a member in the tree; `None` if a small set cannot hold it.
fn key_of(set: &Collection, member: &[u8]) -> Option<ShortBytes> {
    // With the sign bit inverted, the order of the bytes is that of the numbers.
    if set.is_large {
        Some(hashed_key(member))
    } else {
        Some((integer(member)? ^ i64::MIN).to_be_bytes()[..].into())
    }
}

/// Returns the member for a key of a small set.
pub(crate) fn integer_member(key: &[u8]) -> Bytes {
    decimal(i64::from_be_bytes(key.try_into().unwrap_or_default()) ^ i64::MIN)
}

/// Adds a member, and returns true if it is new.
pub(crate) fn insert(context: &mut Context<'_>, set: &mut Collection, member: &[u8]) -> Result<bool, Halt> {
    context.check_length(member.len())?;
    let Some(key) = key_of(set, member) else {
        make_large(context, set)?;
        return insert(context, set, member);
    };
    if set.trees[0].contains(context, &mut set.body, &key)? {
        return Ok(false);
    }
    set.trees[0].change(context, &mut set.body, &key, Some(&[]), Some(false))?;
    if set.len() > SMALL_MEMBERS_MAX {
        make_large(context, set)?;
    }
    Ok(true)
}

pub(crate) fn contains(context: &mut Context<'_>, set: &mut Collection, member: &[u8]) -> Result<bool, Halt> {
    key_of(set, member).map_or(Ok(false), |key| set.trees[0].contains(context, &mut set.body, &key))
}

fn remove(context: &mut Context<'_>, set: &mut Collection, member: &[u8]) -> Result<bool, Halt> {
    key_of(set, member).map_or(Ok(false), |key| set.trees[0].remove(context, &mut set.body, &key))
}

/// Returns the set under a key, or an empty one.
fn open(context: &mut Context<'_>, key: &[u8]) -> Result<Collection, Halt> {
    Collection::open_or_new(context, key, Kind::Set)
}

fn members(context: &mut Context<'_>, set: &mut Collection) -> Outcome {
    let members = elements::all(context, set)?;
    keys(context, members).map(Value::Set)
}

/// SADD and SREM.
fn sadd(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let change = if context.spec.name == "sadd" { insert } else { remove };
    let (mut set, mut changed) = (open(context, key)?, 0);
    for member in &context.args[2..] {
        changed += usize::from(change(context, &mut set, member)?);
    }
    if changed > 0 {
        set.save(context, key)?;
    }
    Ok(count(changed))
}

/// SISMEMBER and SMISMEMBER.
fn sismember(context: &mut Context<'_>) -> Outcome {
    let (args, is_one) = (context.args, context.spec.name == "sismember");
    let mut set = open(context, &args[1])?;
    let mut answer = |member: &Bytes| Ok(count(contains(context, &mut set, member)?.into()));
    if is_one {
        answer(&args[2])
    } else {
        args[2..].iter().map(answer).collect::<Result<_, _>>().map(Value::Array)
    }
}

fn smembers(context: &mut Context<'_>) -> Outcome {
    let mut set = open(context, &context.args[1])?;
    members(context, &mut set)
}

fn smove(context: &mut Context<'_>) -> Outcome {
    let (from, to, member) = (&context.args[1], &context.args[2], &context.args[3]);
    let Some(mut source) = Collection::open(context, from, Kind::Set)? else {
        return Ok(count(0));
    };
    let mut destination = open(context, to)?;
    let is_member = remove(context, &mut source, member)?;
    if is_member && from != to {
        let is_new = insert(context, &mut destination, member)?;
        if is_new {
            destination.save(context, to)?;
        }
        source.save_with(context, from, &[Event::Srem])?;
        if is_new {
            context.notify(to, Event::Sadd);
        }
    }
    Ok(count(is_member.into()))
}

fn spop(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let count = match &context.args[2..] {
        [] => None,
        [count] => Some(positive(count, None)?),
        _ => return Err(syntax()),
    };
    let mut set = open(context, key)?;
    // All replicas must choose the same members, and so must a script and its log entry.
    let seed = hash(key) ^ hash(&context.now_ms().to_le_bytes()) ^ set.len();
    let ranks = elements::seeded_ranks(context, seed, set.len(), count.unwrap_or(1).cast_signed())?;
    let mut popped = Vec::with_capacity(context.hold_each(ranks.len() as u64, VALUE)?);
    let members = pick(context, &mut set, &ranks, false)?;
    if set.is_large && context.is_economical() {
        let mut batch = Batch::new(&mut set.trees[0]);
        for member in members {
            batch.change(context, &mut set.body, &hashed_key(&member.key), None, Some(0))?;
            popped.push(Value::Bulk(member.key));
        }
        batch.flush(context, &mut set.body)?;
    } else {
        for member in members {
            remove(context, &mut set, &member.key)?;
            popped.push(Value::Bulk(member.key));
        }
    }
    if !ranks.is_empty() {
        set.save(context, key)?;
    }
    Ok(if count.is_some() { Value::Set(popped) } else { popped.pop().unwrap_or(Value::Null) })
}

fn srandmember(context: &mut Context<'_>) -> Outcome {
    let count = match &context.args[2..] {
        [] => None,
        count @ [_] => Some(elements::random_count(count, b"")?.0),
        _ => return Err(syntax()),
    };
    let mut set = open(context, &context.args[1])?;
    let ranks = elements::random_ranks(context, set.len(), count.unwrap_or(1))?;
    let chosen = pick(context, &mut set, &ranks, false)?;
    let mut chosen = keys(context, chosen)?;
    Ok(if count.is_some() { Value::Array(chosen) } else { chosen.pop().unwrap_or(Value::Null) })
}

fn open_all(context: &mut Context<'_>, keys: &[Bytes]) -> Result<Vec<Collection>, Halt> {
    keys.iter().map(|key| open(context, key)).collect()
}

/// Passes members of the first set to `each`, until it returns false: those that all other sets have if `in_others`,
/// otherwise those that none has.
fn filter(
    context: &mut Context<'_>,
    sets: &mut [Collection],
    in_others: bool,
    mut each: impl FnMut(&mut Context<'_>, Bytes) -> Result<bool, Halt>,
) -> Result<(), Halt> {
    if in_others {
        sets.sort_by_key(Collection::len);
    }
    let (first, others) = sets.split_first_mut().ok_or(syntax())?;
    let mut members = first.trees[0].iter(0..u64::MAX, false);
    'members: while let Some(member) = members.next(context, &mut first.body)? {
        let member = elements::plain(member, Kind::Set, first.is_large);
        for other in others.iter_mut() {
            context.work(member.key.len() + size_of::<u64>())?;
            if contains(context, other, &member.key)? != in_others {
                continue 'members;
            }
        }
        if !each(context, member.key)? {
            break;
        }
    }
    first.body.forget_pages(context)
}

/// SINTER, SUNION, SDIFF and their forms that store the result.
fn combine(context: &mut Context<'_>) -> Outcome {
    let (args, name) = (context.args, context.spec.name.as_str());
    let stores = name.ends_with("store");
    let mut sets = open_all(context, &args[1 + usize::from(stores)..])?;
    let (mut result, mut listed, mut budget) = (Collection::new(Kind::Set), Vec::new(), Budget::default());
    let (mut hashed, is_economical) = (BTreeSet::<(u64, Bytes)>::new(), context.is_economical());
    let mut add = |context: &mut Context<'_>, member: Bytes| {
        if name == "sinter" {
            listed.push(Value::Bulk(budget.keep(context, member, 2 * VALUE)?));
        } else if is_economical {
            // Its place in the tree takes twice its size, and it may become a part of the reply.
            if hashed.insert((stored_hash(&member), Bytes::copy_from_slice(&member))) {
                budget.take_with(context, member.len(), member.len() + ALLOCATION + 3 * VALUE)?;
            }
        } else if insert(context, &mut result, &member)? {
            budget.take_with(context, member.len(), 0)?;
        }
        Ok(true)
    };
    if name.starts_with("sunion") {
        sets.chunks_mut(1).try_for_each(|set| filter(context, set, false, &mut add))?;
    } else {
        filter(context, &mut sets, name.starts_with("sinter"), add)?;
    }
    if hashed.len() as u64 <= SMALL_MEMBERS_MAX {
        hashed.iter().try_for_each(|(_, member)| insert(context, &mut result, member).map(drop))?;
    } else if stores {
        (result.trees[0], result.is_large) = (Tree::new(Shape::Hashed), true);
        let elements = hashed.into_iter().map(|(_, member)| (hashed_key(&member), b""));
        result.trees[0].fill(context, &mut result.body, elements)?;
    } else {
        return Ok(Value::Set(hashed.into_iter().map(|(_, member)| Value::Bulk(member)).collect()));
    }
    if !stores {
        return if name == "sinter" { Ok(Value::Set(listed)) } else { members(context, &mut result) };
    }
    let len = result.len();
    if len > 0 || context.exists(&args[1])? {
        result.store(context, &args[1])?;
    }
    Ok(length(len))
}

fn sintercard(context: &mut Context<'_>) -> Outcome {
    let number = above_zero(&context.args[1], "ERR numkeys should be greater than 0")?;
    let Some((keys, options)) = context.args[2..].split_at_checked(number as usize) else {
        return Err(complaint("ERR Number of keys can't be greater than number of args"));
    };
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, number] if is_word(name, b"limit") => {
                limit = positive(number, Some("ERR LIMIT can't be negative"))?;
            }
            _ => return Err(syntax()),
        }
    }
    let (mut sets, mut common) = (open_all(context, keys)?, 0);
    filter(context, &mut sets, true, |_, _| {
        common += 1;
        Ok(common != limit)
    })?;
    Ok(length(common))
}
