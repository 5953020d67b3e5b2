//! Sorted sets, and their commands on single members.
//!
//! ```text
//!   tree 0   score, member  ->              the order; scores are stored so that they sort as bytes
//!   tree 1   hash, member   ->  score       lookups and ZSCAN
//! ```

mod algebra;
mod ranges;
pub(crate) mod score;

use std::ops::Range;

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, complaint, is_word, syntax};
use crate::elements::{
    SCAN_BYTES_MAX, Scan, hashed_page, length, length_of, pick, random_count, random_ranks, scan_reply,
};
use crate::execute::{Context, Outcome, commands};
use crate::head::{Collection, damaged};
use crate::held::{ALLOCATION, ELEMENT, VALUE, detached};
use crate::prefetch::loading;
use crate::table::wrong_arity;
use crate::tree::{Batch, Element, ShortBytes, hashed_key, joined, stored_hash, unhashed};
use crate::{Event, Kind};
use algebra::combine;
use ranges::{count_range, pop, pop_first_of, pop_many, range, remove_range};

commands! {
    "zadd" | "zincrby" => add,
    "zrem" => remove,
    "zcard" => length_of(Kind::SortedSet),
    "zscore" | "zmscore" => scores,
    "zrank" | "zrevrank" => rank,
    "zscan" => scan,
    "zrandmember" => random,
    "zrange" | "zrangestore" | "zrevrange" | "zrangebyscore" | "zrevrangebyscore" | "zrangebylex"
        | "zrevrangebylex" => range,
    "zcount" | "zlexcount" => count_range,
    "zremrangebyrank" | "zremrangebyscore" | "zremrangebylex" => remove_range,
    "zpopmin" | "zpopmax" => pop,
    "bzpopmin" | "bzpopmax" => pop_first_of,
    "zmpop" | "bzmpop" => pop_many,
    "zunion" | "zunionstore" | "zinter" | "zinterstore" | "zintercard" | "zdiff" | "zdiffstore" => combine,
}

const BY_SCORE: usize = 0;
const BY_MEMBER: usize = 1;
/// Redis keeps a sorted set in a listpack up to these limits, which shows in OBJECT ENCODING and ZSCAN.
const SMALL_MEMBERS_MAX: u64 = 128;
const SMALL_MEMBER_BYTES_MAX: usize = 64;
/// The removal of more members than this sorts them by hash, with this much memory at a time. Both decide which rows it
/// builds, so they belong to the feature level.
const UNSORTED_REMOVALS_MAX: u64 = 256;
const SORTED_REMOVALS_BYTES: usize = 4 << 20;

/// A member with its score.
pub(crate) struct Scored {
    pub(crate) member: Bytes,
    pub(crate) score: f64,
}

impl Scored {
    /// Decodes an element of the tree by score.
    pub(crate) fn decode(context: &mut Context<'_>, element: Element) -> Result<Scored, Halt> {
        let score = stored_score(context, &element.key)?;
        Ok(Scored { member: element.key.slice(score::BYTES..), score })
    }

    fn reply(self, with_score: bool) -> Value {
        let member = Value::Bulk(self.member);
        if with_score { Value::Array(vec![member, Value::Double(self.score)]) } else { member }
    }
}

fn stored_score(context: &mut Context<'_>, bytes: &[u8]) -> Result<f64, Halt> {
    score::decode(bytes).ok_or_else(|| damaged(context, "a score"))
}

fn ordered_key(score: f64, member: &[u8]) -> ShortBytes {
    joined([&score::order(score).to_be_bytes(), member])
}

fn reply(context: &mut Context<'_>, members: Vec<Scored>, with_scores: bool) -> Outcome {
    context.hold(members.len() * if with_scores { 3 * VALUE } else { VALUE })?;
    Ok(Value::Array(members.into_iter().map(|scored| scored.reply(with_scores)).collect()))
}

/// Puts distinct members into the order of a sorted set.
fn sort(members: &mut [Scored]) {
    members
        .sort_unstable_by(|a, b| (score::order(a.score), &a.member).cmp(&(score::order(b.score), &b.member)));
}

/// An open sorted set. Changes take effect when its collection is saved.
pub(crate) struct SortedSet(pub(crate) Collection);

impl SortedSet {
    /// Opens a key. An absent one gives an empty set.
    pub(crate) fn open(context: &mut Context<'_>, key: &[u8]) -> Result<SortedSet, Halt> {
        Collection::open_or_new(context, key, Kind::SortedSet).map(SortedSet)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len()
    }

    pub(crate) fn score(&mut self, context: &mut Context<'_>, member: &[u8]) -> Result<Option<f64>, Halt> {
        let found = self.0.trees[BY_MEMBER].get(context, &mut self.0.body, &hashed_key(member))?;
        found.map(|bytes| stored_score(context, &bytes)).transpose()
    }

    /// Gives a member a score; `former` is its current one. That tells what both trees have, so neither change needs a
    /// lookup, and `ZADD` reads only one path.
    pub(crate) fn set(
        &mut self,
        context: &mut Context<'_>,
        member: &[u8],
        score: f64,
        former: Option<f64>,
    ) -> Result<(), Halt> {
        context.check_length(member.len())?;
        let Collection { trees, body, is_large, .. } = &mut self.0;
        let key = ordered_key(score, member);
        match former {
            Some(former) => trees[BY_SCORE].replace_key(context, body, &ordered_key(former, member), &key)?,
            None => _ = trees[BY_SCORE].change(context, body, &key, Some(&[]), Some(false))?,
        }
        let (score, exists) = (Some(&key[..score::BYTES]), Some(former.is_some()));
        trees[BY_MEMBER].change(context, body, &hashed_key(member), score, exists)?;
        *is_large |= trees[BY_SCORE].len() > SMALL_MEMBERS_MAX || member.len() > SMALL_MEMBER_BYTES_MAX;
        Ok(())
    }

    /// Returns the number of members with a score below this one, or with `is_after` up to this one.
    pub(crate) fn rank_of_score(
        &mut self,
        context: &mut Context<'_>,
        score: f64,
        is_after: bool,
    ) -> Result<u64, Halt> {
        let key = (score::order(score) + u64::from(is_after)).to_be_bytes();
        self.0.trees[BY_SCORE].rank(context, &mut self.0.body, &key)
    }

    fn at(&mut self, context: &mut Context<'_>, rank: u64) -> Result<Scored, Halt> {
        let element = self.0.trees[BY_SCORE].at(context, &mut self.0.body, rank)?;
        Scored::decode(context, element)
    }

    /// Passes members to `visit` in order, as long as it returns true.
    pub(crate) fn walk(
        &mut self,
        context: &mut Context<'_>,
        ranks: Range<u64>,
        mut visit: impl FnMut(&mut Context<'_>, Scored) -> Result<bool, Halt>,
    ) -> Result<(), Halt> {
        let mut elements = self.0.trees[BY_SCORE].iter(ranks, false);
        while let Some(element) = elements.next(context, &mut self.0.body)? {
            let scored = Scored::decode(context, element)?;
            if !visit(context, scored)? {
                break;
            }
        }
        Ok(())
    }

    /// Like [`Self::walk`] over all members, in the order of their hashes. Lookups of these members in other sets then
    /// read each page once.
    fn walk_by_hash(
        &mut self,
        context: &mut Context<'_>,
        mut visit: impl FnMut(&mut Context<'_>, Scored) -> Result<bool, Halt>,
    ) -> Result<(), Halt> {
        let mut elements = self.0.trees[BY_MEMBER].iter(0..u64::MAX, false);
        while let Some(Element { key, value }) = elements.next(context, &mut self.0.body)? {
            let scored = Scored { member: unhashed(&key), score: stored_score(context, &value)? };
            if !visit(context, scored)? {
                break;
            }
        }
        Ok(())
    }

    /// Fills an empty set with distinct members.
    fn fill(&mut self, context: &mut Context<'_>, mut members: Vec<Scored>) -> Result<(), Halt> {
        let Collection { trees, body, is_large, .. } = &mut self.0;
        *is_large = members.len() as u64 > SMALL_MEMBERS_MAX
            || members.iter().any(|it| it.member.len() > SMALL_MEMBER_BYTES_MAX);
        sort(&mut members);
        let by_score = || loading(&members, |it| &it.member[..]);
        trees[BY_SCORE].fill(context, body, by_score().map(|it| (ordered_key(it.score, &it.member), b"")))?;
        context.hold(members.len() * 2 * size_of::<u64>())?;
        let mut by_hash: Vec<(u64, &Scored)> = Vec::with_capacity(members.len());
        by_hash.extend(by_score().map(|it| (stored_hash(&it.member), it)));
        by_hash.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| a.1.member.cmp(&b.1.member)));
        let element =
            |(_, it): &(u64, &Scored)| (hashed_key(&it.member), score::order(it.score).to_be_bytes());
        trees[BY_MEMBER].fill(context, body, loading(&by_hash, |(_, it)| &it.member[..]).map(element))
    }

    fn range(
        &mut self,
        context: &mut Context<'_>,
        ranks: Range<u64>,
        reverse: bool,
    ) -> Result<Vec<Scored>, Halt> {
        let elements = self.0.trees[BY_SCORE].range(context, &mut self.0.body, ranks, reverse)?;
        let mut members = Vec::with_capacity(context.hold_each(elements.len() as u64, VALUE)?);
        for element in elements {
            members.push(Scored::decode(context, element)?);
        }
        context.release(members.len() * ELEMENT).map(|()| members)
    }

    /// Removes a range, and saves the set under its key.
    fn remove_and_save(
        mut self,
        context: &mut Context<'_>,
        key: &[u8],
        ranks: Range<u64>,
    ) -> Result<(), Halt> {
        if ranks.is_empty() {
            return Ok(());
        }
        if ranks == (0..self.len()) {
            context.notify_change(key);
            return context.remove(key);
        }
        if ranks.end - ranks.start > UNSORTED_REMOVALS_MAX && context.is_economical() {
            self.remove_by_hash(context, ranks.clone())?;
        } else {
            let (by_score, by_member) = self.0.trees.split_at_mut(BY_MEMBER);
            let mut elements = by_score[0].iter(ranks.clone(), false);
            while let Some(element) = elements.next(context, &mut self.0.body)? {
                let member = Scored::decode(context, element)?.member;
                by_member[0].change(context, &mut self.0.body, &hashed_key(&member), None, Some(true))?;
            }
        }
        self.0.trees[BY_SCORE].remove_range(context, &mut self.0.body, ranks)?;
        self.0.save(context, key)
    }

    /// Removes the members at these ranks from the tree by member, in its order. Consecutive changes then share their pages.
    fn remove_by_hash(&mut self, context: &mut Context<'_>, ranks: Range<u64>) -> Result<(), Halt> {
        let Collection { trees, body, .. } = &mut self.0;
        let (by_score, by_member) = trees.split_at_mut(BY_MEMBER);
        let (mut elements, mut batch) = (by_score[0].iter(ranks, false), Batch::new(&mut by_member[0]));
        loop {
            let (mut members, mut held_bytes) = (Vec::<(u64, Bytes)>::new(), 0);
            while held_bytes < SORTED_REMOVALS_BYTES
                && let Some(element) = elements.next(context, body)?
            {
                let member = Scored::decode(context, element)?.member;
                let bytes = member.len() + ALLOCATION + 2 * VALUE;
                context.hold(bytes)?;
                held_bytes += bytes;
                members.push((stored_hash(&member), detached(member)));
            }
            if members.is_empty() {
                return batch.flush(context, body);
            }
            members.sort_unstable();
            for (_, member) in members {
                batch.change(context, body, &hashed_key(&member), None, Some(score::BYTES))?;
            }
            context.release(held_bytes)?;
        }
    }
}

/// Replaces a key with a sorted set of these distinct members, and replies with their number.
pub(crate) fn store(context: &mut Context<'_>, key: &[u8], members: Vec<Scored>) -> Outcome {
    let mut set = SortedSet(Collection::new(Kind::SortedSet));
    if context.is_economical() {
        set.fill(context, members)?;
    } else {
        for Scored { member, score } in members {
            let former = set.score(context, &member)?;
            set.set(context, &member, score, former)?;
        }
    }
    let stored = length(set.len());
    if set.len() > 0 || !context.is_economical() || context.exists(key)? {
        set.0.store(context, key)?;
    }
    Ok(stored)
}

/// Returns the next piece of RINGKV.EXPORT. The cursor is that of ZSCAN, so members that stay are exported.
pub(crate) fn export(
    context: &mut Context<'_>,
    key: &Bytes,
    set: &mut Collection,
    cursor: &[u8],
) -> Result<(Bytes, Vec<Vec<Bytes>>), Halt> {
    let cursor = Scan::cursor(cursor)?;
    let (next, elements) =
        hashed_page(context, &mut set.body, &set.trees[BY_MEMBER], cursor, (1024, SCAN_BYTES_MAX))?;
    let mut command = vec![Bytes::from("ZADD"), key.clone()];
    for element in elements {
        command.extend([score::exact_text(stored_score(context, &element.value)?), element.key]);
    }
    Ok((next.to_string().into(), if command.len() > 2 { vec![command] } else { Vec::new() }))
}

/// The options of ZADD.
#[derive(Clone, Copy, Default)]
pub(crate) struct AddOptions {
    pub(crate) only_new: bool,
    pub(crate) only_existing: bool,
    pub(crate) counts_changes: bool,
    only_greater: bool,
    only_less: bool,
    increments: bool,
}

impl AddOptions {
    /// Takes an option, if the argument is one. GEOADD knows only the first three.
    pub(crate) fn take(&mut self, argument: &[u8], known: usize) -> bool {
        let options: [(&[u8], _); 6] = [
            (b"nx", &mut self.only_new),
            (b"xx", &mut self.only_existing),
            (b"ch", &mut self.counts_changes),
            (b"gt", &mut self.only_greater),
            (b"lt", &mut self.only_less),
            (b"incr", &mut self.increments),
        ];
        let found = options.into_iter().take(known).find(|(name, _)| is_word(argument, name));
        found.map(|(_, option)| *option = true).is_some()
    }
}

fn add(context: &mut Context<'_>) -> Outcome {
    let mut options = AddOptions { increments: context.spec.name == "zincrby", ..AddOptions::default() };
    let taken = context.args[2..].iter().take_while(|argument| options.take(argument, 6)).count();
    let (pairs @ [_, ..], []) = context.args[2 + taken..].as_chunks::<2>() else {
        return Err(syntax());
    };
    if options.only_new && options.only_existing {
        return Err(complaint("ERR XX and NX options at the same time are not compatible"));
    }
    if u8::from(options.only_new) + u8::from(options.only_greater) + u8::from(options.only_less) > 1 {
        return Err(complaint("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if options.increments && pairs.len() > 1 {
        return Err(complaint("ERR INCR option supports a single increment-element pair"));
    }
    let members = pairs.iter().map(|[score, member]| Ok((score::argument(score)?, &member[..])));
    add_members(context, options, members.collect::<Result<_, Halt>>()?)
}

/// Adds members to the command's first key, and replies as ZADD does.
pub(crate) fn add_members(
    context: &mut Context<'_>,
    options: AddOptions,
    members: Vec<(f64, &[u8])>,
) -> Outcome {
    let key = &context.args[1];
    let mut set = SortedSet::open(context, key)?;
    let (mut added, mut changed, mut last) = (0, 0, Value::Null);
    for (mut score, member) in members {
        let former = set.score(context, member)?;
        if if former.is_some() { options.only_new } else { options.only_existing } {
            continue;
        }
        if let Some(former) = former {
            if options.increments {
                score += former;
            }
            if score.is_nan() {
                return Err(complaint("ERR resulting score is not a number (NaN)"));
            }
            if (options.only_less && score >= former) || (options.only_greater && score <= former) {
                continue;
            }
        }
        last = Value::Double(score);
        if former != Some(score) {
            set.set(context, member, score, former)?;
            added += u64::from(former.is_none());
            changed += 1;
        }
    }
    if changed > 0 {
        set.0.save_with(context, key, &[if options.increments { Event::Zincr } else { Event::Zadd }])?;
    }
    Ok(if options.increments { last } else { length(if options.counts_changes { changed } else { added }) })
}

fn remove(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let mut set = SortedSet::open(context, key)?;
    let mut removed = 0;
    for member in &context.args[2..] {
        if let Some(score) = set.score(context, member)? {
            for (tree, key) in [(BY_SCORE, ordered_key(score, member)), (BY_MEMBER, hashed_key(member))] {
                set.0.trees[tree].change(context, &mut set.0.body, &key, None, Some(true))?;
            }
            removed += 1;
        }
    }
    if removed > 0 {
        set.0.save(context, key)?;
    }
    Ok(length(removed))
}

fn scores(context: &mut Context<'_>) -> Outcome {
    let mut set = SortedSet::open(context, &context.args[1])?;
    let mut scores = Vec::new();
    for member in &context.args[2..] {
        scores.push(set.score(context, member)?.map_or(Value::Null, Value::Double));
    }
    Ok(if context.spec.name == "zscore" { scores.remove(0) } else { Value::Array(scores) })
}

fn rank(context: &mut Context<'_>) -> Outcome {
    let member = &context.args[2];
    let with_score = match &context.args[3..] {
        [] => false,
        [option] if context.has_newer_options() => {
            is_word(option, b"withscore").then_some(true).ok_or(syntax())?
        }
        _ => return Err(complaint(wrong_arity(context.spec))),
    };
    let mut set = SortedSet::open(context, &context.args[1])?;
    let Some(score) = set.score(context, member)? else { return Ok(Value::Null) };
    let rank = set.0.trees[BY_SCORE].rank(context, &mut set.0.body, &ordered_key(score, member))?;
    let rank = length(if context.spec.name == "zrank" { rank } else { set.len().saturating_sub(rank + 1) });
    Ok(if with_score { Value::Array(vec![rank, Value::Double(score)]) } else { rank })
}

fn scan(context: &mut Context<'_>) -> Outcome {
    let cursor = Scan::cursor(&context.args[2])?;
    let mut set = SortedSet::open(context, &context.args[1])?;
    if set.len() == 0 {
        return Ok(scan_reply(0, Vec::new()));
    }
    let scan = Scan::parse(context, &context.args[3..])?;
    let (next, members) = if set.0.is_large {
        let limits = (scan.count, SCAN_BYTES_MAX);
        let (next, page) = hashed_page(context, &mut set.0.body, &set.0.trees[BY_MEMBER], cursor, limits)?;
        let decode = |element: Element| {
            Ok(Scored { score: stored_score(context, &element.value)?, member: element.key })
        };
        (next, page.into_iter().map(decode).collect::<Result<_, Halt>>()?)
    } else {
        (0, set.range(context, 0..set.len(), false)?)
    };
    let mut found = Vec::new();
    for Scored { member, score } in members {
        if scan.matches(context, &member)? {
            found.extend([Value::Bulk(member), Value::bulk(resp::double(score))]);
        }
    }
    Ok(scan_reply(next, found))
}

fn random(context: &mut Context<'_>) -> Outcome {
    let options = &context.args[2..];
    let (count, with_scores) =
        if options.is_empty() { (1, false) } else { random_count(options, b"withscores")? };
    let mut set = SortedSet::open(context, &context.args[1])?;
    let mut members = Vec::new();
    if u64::try_from(count).is_ok_and(|count| count >= set.len()) {
        members = set.range(context, 0..set.len(), true)?;
    } else if set.len() > 0 {
        let ranks = random_ranks(context, set.len(), count)?;
        members.reserve_exact(context.hold_each(ranks.len() as u64, VALUE)?);
        for element in pick(context, &mut set.0, &ranks, false)? {
            members.push(Scored::decode(context, element)?);
        }
    }
    if options.is_empty() {
        return Ok(members.pop().map_or(Value::Null, |scored| scored.reply(false)));
    }
    reply(context, members, with_scores)
}

#[cfg(test)]
mod tests;
