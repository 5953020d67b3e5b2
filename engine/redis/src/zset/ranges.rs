//! The commands on ranges of a sorted set, and the pops. Each converts its range to ranks first.

use std::ops::Range;

use bytes::Bytes;
use resp::Value;

use super::{BY_SCORE, Scored, SortedSet, ordered_key, reply, score, store};
use crate::Event;
use crate::arguments::{Halt, complaint, integer_argument, is_word, syntax, word};
use crate::elements::{length, multi_pop, positive, ranks, timeout};
use crate::execute::{Context, Outcome};

#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Member,
}

impl By {
    fn of_command(name: &str) -> By {
        match name {
            _ if name.ends_with("byscore") || name == "zcount" => By::Score,
            _ if name.contains("lex") => By::Member,
            _ => By::Rank,
        }
    }
}

/// A place between two members. `true` means after the given score or member.
enum Edge<'a> {
    Start,
    Score(f64, bool),
    Member(&'a [u8], bool),
    End,
}

impl<'a> Edge<'a> {
    fn parse(by: By, text: &'a [u8], is_upper: bool) -> Result<Edge<'a>, Halt> {
        let excluded = text.strip_prefix(b"(");
        let is_after = is_upper != excluded.is_some();
        if by == By::Score {
            let score = score::parse_loosely(excluded.unwrap_or(text));
            return Ok(Edge::Score(score.ok_or(complaint("ERR min or max is not a float"))?, is_after));
        }
        match word(text) {
            b"-" => Ok(Edge::Start),
            b"+" => Ok(Edge::End),
            [b'(' | b'[', ..] => Ok(Edge::Member(&text[1..], is_after)),
            _ => Err(complaint("ERR min or max not valid string range item")),
        }
    }

    fn rank(&self, context: &mut Context<'_>, set: &mut SortedSet) -> Result<u64, Halt> {
        let (member, is_after) = match *self {
            _ if set.len() == 0 => return Ok(0),
            Edge::Start => return Ok(0),
            Edge::End => return Ok(set.len()),
            Edge::Score(score, is_after) => return set.rank_of_score(context, score, is_after),
            Edge::Member(member, is_after) => (member, is_after),
        };
        let score = set.at(context, 0)?.score;
        if set.at(context, set.len() - 1)?.score == score {
            let found =
                set.0.trees[BY_SCORE].search(context, &mut set.0.body, &ordered_key(score, member))?;
            return Ok(found.map_or_else(|rank| rank, |rank| rank + u64::from(is_after)));
        }
        // With different scores, the result is useful only if the members ascend with them.
        let (mut low, mut high) = (0, set.len());
        while low < high {
            let middle = low.midpoint(high);
            let found = set.at(context, middle)?.member;
            if &found[..] < member || (is_after && found == member) {
                low = middle + 1
            } else {
                high = middle
            }
        }
        Ok(low)
    }
}

enum Bounds<'a> {
    Indexes(i64, i64),
    Edges(Edge<'a>, Edge<'a>),
}

impl<'a> Bounds<'a> {
    fn parse(by: By, low: &'a [u8], high: &'a [u8]) -> Result<Bounds<'a>, Halt> {
        Ok(match by {
            By::Rank => Bounds::Indexes(integer_argument(low)?, integer_argument(high)?),
            _ => Bounds::Edges(Edge::parse(by, low, false)?, Edge::parse(by, high, true)?),
        })
    }

    fn ranks(&self, context: &mut Context<'_>, set: &mut SortedSet) -> Result<Range<u64>, Halt> {
        let Range { start, end } = match self {
            Bounds::Indexes(start, stop) => ranks(*start, *stop, set.len()),
            Bounds::Edges(low, high) => low.rank(context, set)?..high.rank(context, set)?,
        };
        Ok(if start < end { start..end } else { 0..0 })
    }
}

/// Opens the key of `command key low high`, and finds the range.
fn open_range(context: &mut Context<'_>) -> Result<(SortedSet, Range<u64>), Halt> {
    let args = context.args;
    let bounds = Bounds::parse(By::of_command(&context.spec.name), &args[2], &args[3])?;
    let mut set = SortedSet::open(context, &args[1])?;
    let ranks = bounds.ranks(context, &mut set)?;
    Ok((set, ranks))
}

pub(super) fn count_range(context: &mut Context<'_>) -> Outcome {
    let (_, ranks) = open_range(context)?;
    Ok(length(ranks.end - ranks.start))
}

pub(super) fn remove_range(context: &mut Context<'_>) -> Outcome {
    let (set, ranks) = open_range(context)?;
    set.remove_and_save(context, &context.args[1], ranks.clone())?;
    Ok(length(ranks.end - ranks.start))
}

struct Options {
    by: By,
    reverse: bool,
    with_scores: bool,
    offset: i64,
    /// Negative for all.
    count: i64,
}

impl Options {
    fn parse(name: &str, mut rest: &[Bytes]) -> Result<Options, Halt> {
        let (by, reverse) = (By::of_command(name), name.starts_with("zrev"));
        let mut options = Options { by, reverse, with_scores: false, offset: 0, count: -1 };
        let is_general = matches!(name, "zrange" | "zrangestore");
        while let [option, after @ ..] = rest {
            rest = after;
            match after {
                _ if name != "zrangestore" && is_word(option, b"withscores") => options.with_scores = true,
                [offset, count, after @ ..] if is_word(option, b"limit") => {
                    (options.offset, options.count) = (integer_argument(offset)?, integer_argument(count)?);
                    rest = after;
                }
                _ if is_general && !options.reverse && is_word(option, b"rev") => options.reverse = true,
                _ if is_general && options.by == By::Rank && is_word(option, b"bylex") => {
                    options.by = By::Member
                }
                _ if is_general && options.by == By::Rank && is_word(option, b"byscore") => {
                    options.by = By::Score
                }
                _ => return Err(syntax()),
            }
        }
        match options.by {
            By::Rank if options.count != -1 => Err(complaint(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            )),
            By::Member if options.with_scores => {
                Err(complaint("ERR syntax error, WITHSCORES not supported in combination with BYLEX"))
            }
            _ => Ok(options),
        }
    }
}

pub(super) fn range(context: &mut Context<'_>) -> Outcome {
    let stores = context.spec.name == "zrangestore";
    let args = &context.args[1 + usize::from(stores)..];
    let options = Options::parse(&context.spec.name, &args[3..])?;
    let is_swapped = usize::from(options.reverse && options.by != By::Rank);
    let bounds = Bounds::parse(options.by, &args[1 + is_swapped], &args[2 - is_swapped])?;
    let mut set = SortedSet::open(context, &args[0])?;
    let Range { start, end } = bounds.ranks(context, &mut set)?;
    // A negative offset skips everything, and a negative count takes everything.
    let skipped = options.offset.cast_unsigned().min(end - start);
    let taken = options.count.cast_unsigned().min(end - start - skipped);
    let ranks = match (options.by, options.reverse) {
        (By::Rank, false) => start..end,
        (By::Rank, true) => set.len() - end..set.len() - start,
        (_, false) => start + skipped..start + skipped + taken,
        (_, true) => end - skipped - taken..end - skipped,
    };
    let members = set.range(context, ranks, options.reverse)?;
    if stores {
        store(context, &context.args[1], members)
    } else {
        reply(context, members, options.with_scores)
    }
}

/// Pops from the first of the keys that exists, and returns that key too.
fn take(
    context: &mut Context<'_>,
    keys: &[Bytes],
    is_highest: bool,
    count: u64,
) -> Result<Option<(Value, Vec<Scored>)>, Halt> {
    for key in keys {
        let mut set = SortedSet::open(context, key)?;
        if set.len() > 0 {
            let count = count.min(set.len());
            let ranks = if is_highest { set.len() - count..set.len() } else { 0..count };
            let members = set.range(context, ranks.clone(), is_highest)?;
            context.event = Some(if is_highest { Event::Zpopmax } else { Event::Zpopmin });
            set.remove_and_save(context, key, ranks)?;
            return Ok(Some((Value::Bulk(key.clone()), members)));
        }
    }
    Ok(None)
}

pub(super) fn pop(context: &mut Context<'_>) -> Outcome {
    let count = match &context.args[2..] {
        [] => None,
        [count] => Some(positive(count, None)?),
        _ => return Err(syntax()),
    };
    let taken = take(context, &context.args[1..2], context.spec.name == "zpopmax", count.unwrap_or(1))?;
    Ok(match taken {
        Some((_, mut members)) if count.is_none() => members.remove(0).reply(true),
        Some((_, members)) => reply(context, members, true)?,
        None => Value::Array(Vec::new()),
    })
}

pub(super) fn pop_first_of(context: &mut Context<'_>) -> Outcome {
    let (keys, seconds) = context.args[1..].split_at(context.args.len() - 2);
    timeout(&seconds[0])?;
    Ok(take(context, keys, context.spec.name == "bzpopmax", 1)?.map_or(
        Value::NullArray,
        |(key, mut members)| {
            let Scored { member, score } = members.remove(0);
            Value::Array(vec![key, Value::Bulk(member), Value::Double(score)])
        },
    ))
}

pub(super) fn pop_many(context: &mut Context<'_>) -> Outcome {
    let blocks = context.spec.name == "bzmpop";
    let (keys, is_highest, count) = multi_pop(&context.args[1 + usize::from(blocks)..], [b"min", b"max"])?;
    if blocks {
        timeout(&context.args[1])?;
    }
    let Some((key, members)) = take(context, keys, is_highest, count)? else { return Ok(Value::NullArray) };
    Ok(Value::Array(vec![key, reply(context, members, true)?]))
}
