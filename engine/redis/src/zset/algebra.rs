//! Unions, intersections and differences of sorted sets. The members of a plain set have the score 1.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Scored, SortedSet, reply, score, sort, store};
use crate::arguments::{Halt, WRONG_TYPE, complaint, integer_argument, is_word, syntax};
use crate::elements::{self, Budget, length, positive};
use crate::execute::{Context, Outcome};
use crate::head::Collection;
use crate::held::VALUE;
use crate::tree::hash;
use crate::{Kind, set};

/// The work of looking a member up in a source, in bytes.
const LOOKUP_WORK: usize = 64;

enum Members {
    Sorted(SortedSet),
    Plain(Collection),
}

struct Source {
    members: Members,
    weight: f64,
}

impl Source {
    fn open(context: &mut Context<'_>, key: &[u8]) -> Result<Source, Halt> {
        let collection = match context.get_any(key)? {
            None => Collection::new(Kind::SortedSet),
            Some(entry) if matches!(entry.kind(), Kind::Set | Kind::SortedSet) => {
                Collection::decode(context, &entry)?
            }
            Some(_) => return Err(complaint(WRONG_TYPE)),
        };
        let members = if collection.kind == Kind::Set {
            Members::Plain(collection)
        } else {
            Members::Sorted(SortedSet(collection))
        };
        Ok(Source { members, weight: 1.0 })
    }

    fn len(&self) -> u64 {
        match &self.members {
            Members::Sorted(SortedSet(collection)) | Members::Plain(collection) => collection.len(),
        }
    }

    /// Returns the weighted score of a member, which may be NaN.
    fn score(&mut self, context: &mut Context<'_>, member: &[u8]) -> Result<Option<f64>, Halt> {
        context.work(LOOKUP_WORK + member.len())?;
        let score = match &mut self.members {
            Members::Sorted(sorted) => sorted.score(context, member)?,
            Members::Plain(plain) => set::contains(context, plain, member)?.then_some(1.0),
        };
        Ok(score.map(|score| score * self.weight))
    }

    /// Passes the members with their weighted scores to `visit`, as long as it returns true.
    fn walk(
        &mut self,
        context: &mut Context<'_>,
        mut visit: impl FnMut(&mut Context<'_>, Scored) -> Result<bool, Halt>,
    ) -> Result<(), Halt> {
        let weight = self.weight;
        let mut visit = |context: &mut Context<'_>, Scored { member, score }| {
            context.work(LOOKUP_WORK + member.len())?;
            visit(context, Scored { member, score: zero_if_nan(score * weight) })
        };
        match &mut self.members {
            Members::Sorted(sorted) if context.is_economical() => sorted.walk_by_hash(context, visit)?,
            Members::Sorted(sorted) => sorted.walk(context, 0..sorted.len(), visit)?,
            Members::Plain(plain) => {
                let (mut cursor, kind, is_large) =
                    (plain.trees[0].iter(0..u64::MAX, false), plain.kind, plain.is_large);
                while let Some(element) = cursor.next(context, &mut plain.body)?
                    && let member = elements::plain(element, kind, is_large).key
                    && visit(context, Scored { member, score: 1.0 })?
                {}
            }
        }
        let (Members::Sorted(SortedSet(collection)) | Members::Plain(collection)) = &mut self.members;
        collection.body.forget_pages(context)
    }
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

struct Options {
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    /// Of ZINTERCARD; 0 for none.
    limit: u64,
}

impl Options {
    fn parse(name: &str, mut rest: &[Bytes], sources: &mut [Source]) -> Result<Options, Halt> {
        let mut options =
            Options { aggregate: |sum, score| zero_if_nan(sum + score), with_scores: false, limit: 0 };
        let counts = name == "zintercard";
        let has_weights = !counts && !name.starts_with("zdiff");
        while let [option, after @ ..] = rest {
            let mut used = 1;
            if has_weights && after.len() >= sources.len() && is_word(option, b"weights") {
                for (source, weight) in sources.iter_mut().zip(after) {
                    source.weight =
                        score::parse(weight).ok_or(complaint("ERR weight value is not a float"))?;
                }
                used = sources.len();
            } else if has_weights && !after.is_empty() && is_word(option, b"aggregate") {
                options.aggregate = match &after[0] {
                    name if is_word(name, b"sum") => |sum, score| zero_if_nan(sum + score),
                    name if is_word(name, b"min") => |least, score| if score < least { score } else { least },
                    name if is_word(name, b"max") => |most, score| if score > most { score } else { most },
                    _ => return Err(syntax()),
                };
            } else if !counts && !name.ends_with("store") && is_word(option, b"withscores") {
                (options.with_scores, used) = (true, 0);
            } else if counts && !after.is_empty() && is_word(option, b"limit") {
                options.limit = positive(&after[0], Some("ERR LIMIT can't be negative"))?;
            } else {
                return Err(syntax());
            }
            rest = &after[used..];
        }
        Ok(options)
    }
}

pub(super) fn combine(context: &mut Context<'_>) -> Outcome {
    let name = context.spec.name.as_str();
    let stores = name.ends_with("store");
    let args = &context.args[1 + usize::from(stores)..];
    let Ok(count @ 1..) = usize::try_from(integer_argument(&args[0])?) else {
        return Err(complaint(format!("ERR at least 1 input key is needed for '{name}' command")));
    };
    let (keys, rest) = args[1..].split_at_checked(count).ok_or_else(syntax)?;
    let mut sources = keys.iter().map(|key| Source::open(context, key)).collect::<Result<Vec<_>, _>>()?;
    let options = Options::parse(name, rest, &mut sources)?;
    let is_difference = name.starts_with("zdiff");
    if !is_difference {
        // An intersection walks the smallest. The order also decides how sums are rounded.
        sources.sort_by_key(Source::len);
    }
    if name == "zintercard" {
        let mut found = 0;
        filter(context, &mut sources, Some(options.aggregate), |_, _| {
            found += 1;
            Ok(found != options.limit)
        })?;
        return Ok(length(found));
    }
    let (mut members, mut budget) = (Vec::new(), Budget::default());
    if name.starts_with("zunion") {
        members = union(context, &mut sources, options.aggregate)?;
    } else {
        filter(context, &mut sources, (!is_difference).then_some(options.aggregate), |context, scored| {
            members.push(Scored { member: budget.keep(context, scored.member, 2 * VALUE)?, ..scored });
            Ok(true)
        })?;
    }
    sort(&mut members);
    if stores {
        store(context, &context.args[1], members)
    } else {
        reply(context, members, options.with_scores)
    }
}

/// Visits the members of the first source that are in all others, or without `aggregate` in none of them.
fn filter(
    context: &mut Context<'_>,
    sources: &mut [Source],
    aggregate: Option<fn(f64, f64) -> f64>,
    mut visit: impl FnMut(&mut Context<'_>, Scored) -> Result<bool, Halt>,
) -> Result<(), Halt> {
    let (first, others) = sources.split_at_mut(1);
    first[0].walk(context, |context, mut scored| {
        for other in others.iter_mut() {
            match (other.score(context, &scored.member)?, aggregate) {
                (Some(score), Some(aggregate)) => scored.score = aggregate(scored.score, score),
                (None, None) => {}
                _ => return Ok(true),
            }
        }
        visit(context, scored)
    })
}

fn union(
    context: &mut Context<'_>,
    sources: &mut [Source],
    aggregate: fn(f64, f64) -> f64,
) -> Result<Vec<Scored>, Halt> {
    let (mut scores, mut budget) = (BTreeMap::new(), Budget::default());
    for source in sources {
        source.walk(context, |context, Scored { member, score }| {
            // In the order of the walk, consecutive members are in the same nodes of the map.
            let key = (hash(&member), member);
            match scores.get_mut(&key) {
                Some(known) => *known = aggregate(*known, score),
                // Its place in the map takes twice its size, and it needs one in the result.
                None => _ = scores.insert((key.0, budget.keep(context, key.1, 4 * VALUE)?), score),
            }
            Ok(true)
        })?;
    }
    let members: Vec<_> = scores.into_iter().map(|((_, member), score)| Scored { member, score }).collect();
    context.release(members.len() * 3 * VALUE).map(|()| members)
}
