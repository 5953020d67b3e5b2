//! The commands on pending entries: XACK, XPENDING, XCLAIM and XAUTOCLAIM.

use bytes::Bytes;
use resp::Value;

use super::group::{Change, Group, Pending};
use super::id::Id;
use super::{Entry, ID_BYTES, Stream, parse_ids, quoted};
use crate::arguments::{Halt, complaint, integer, integer_argument, is_word, syntax};
use crate::elements::{Budget, length};
use crate::execute::{Context, Outcome};
use crate::held::{ALLOCATION, VALUE};

/// XAUTOCLAIM looks at this many pending entries for each one that it may claim.
const ATTEMPTS_PER_CLAIM: i64 = 10;

/// Opens the key and the group that are the first two arguments.
fn find(context: &mut Context<'_>) -> Result<Option<(Stream, Group)>, Halt> {
    let Some(mut stream) = Stream::open(context, &context.args[1])? else { return Ok(None) };
    Ok(stream.group(context, &context.args[2])?.map(|group| (stream, group)))
}

fn open(context: &mut Context<'_>) -> Result<(Stream, Group), Halt> {
    find(context)?.ok_or_else(|| {
        let (key, group) = (quoted(&context.args[1]), quoted(&context.args[2]));
        complaint(format!("NOGROUP No such key '{key}' or consumer group '{group}'"))
    })
}

fn number(text: &[u8], what: &str, command: &str) -> Result<i64, Halt> {
    integer(text).ok_or_else(|| complaint(format!("ERR Invalid {what} argument for {command}")))
}

pub(super) fn acknowledge(context: &mut Context<'_>) -> Outcome {
    let Some((mut stream, mut group)) = find(context)? else { return Ok(length(0)) };
    let mut removed = 0;
    for id in parse_ids(&context.args[3..])? {
        removed += u64::from(group.remove_pending(context, stream.body(), id)?);
    }
    if removed > 0 {
        stream.put_group(context, group)?;
        stream.save(context, &context.args[1])?;
    }
    Ok(length(removed))
}

pub(super) fn pending(context: &mut Context<'_>) -> Outcome {
    let (idle_ms, rest) = match &context.args[3..] {
        [] => return summary(context),
        rest if !(3..=6).contains(&rest.len()) => return Err(syntax()),
        [option, ms, rest @ ..] if is_word(option, b"idle") => (integer_argument(ms)?, rest),
        rest => (0, rest),
    };
    let [start, end, count, rest @ ..] = rest else { return Err(syntax()) };
    let count = usize::try_from(integer_argument(count)?).unwrap_or(0);
    let ids = (Id::parse_start(start)?, Id::parse_end(end)?);
    let consumer = rest.first().map(|name| &name[..]);
    let (mut stream, group) = open(context)?;
    let (mut replies, mut budget) = (Vec::new(), Budget::default());
    let ranks = group.pending_ranks(context, stream.body(), consumer, ids)?;
    let mut entries = group.pending_iter(consumer.is_some(), ranks);
    while replies.len() < count
        && let Some(pending) = entries.next(context, stream.body())?
    {
        let idle = pending.idle_ms(context);
        if idle >= idle_ms {
            let bytes = pending.consumer.len();
            budget.take_with(context, 128 + bytes, 6 * VALUE + ID_BYTES + ALLOCATION + bytes)?;
            let (id, consumer) = (pending.id.reply(), Value::Bulk(pending.consumer));
            replies.push(Value::Array(vec![
                id,
                consumer,
                Value::Integer(idle),
                Value::Integer(pending.deliveries),
            ]));
        }
    }
    Ok(Value::Array(replies))
}

fn summary(context: &mut Context<'_>) -> Outcome {
    let (mut stream, group) = open(context)?;
    let (body, count) = (stream.body(), group.pending_count());
    if count == 0 {
        return Ok(Value::Array(vec![length(0), Value::Null, Value::Null, Value::NullArray]));
    }
    let first = group.pending_at(context, body, false, 0)?.id;
    let last = group.pending_at(context, body, false, count - 1)?.id;
    let (mut consumers, mut budget) = (Vec::new(), Budget::default());
    for rank in 0..group.consumer_count() {
        let name = group.consumer_at(context, body, rank)?.name;
        let owned = group.owned_ranks(context, body, &name)?;
        if !owned.is_empty() {
            budget.take_with(context, 64 + name.len(), 4 * VALUE + 3 * ALLOCATION + name.len())?;
            consumers.push(Value::Array(vec![
                Value::Bulk(name),
                Value::bulk((owned.end - owned.start).to_string()),
            ]));
        }
    }
    Ok(Value::Array(vec![length(count), first.reply(), last.reply(), Value::Array(consumers)]))
}

/// An XCLAIM or XAUTOCLAIM in progress.
struct Claim {
    stream: Stream,
    group: Group,
    is_changed: bool,
    /// The changes that the group does not have yet.
    changes: Vec<Change>,
    only_ids: bool,
    time_ms: i64,
    /// Replaces the number of deliveries, unless it is negative.
    deliveries: i64,
    replies: Vec<Value>,
    budget: Budget,
}

impl Claim {
    fn open(context: &mut Context<'_>) -> Result<Claim, Halt> {
        let (stream, group) = open(context)?;
        let (time_ms, replies, budget) = (context.now_ms(), Vec::new(), Budget::default());
        Ok(Claim {
            stream,
            group,
            is_changed: false,
            changes: Vec::new(),
            only_ids: false,
            time_ms,
            deliveries: -1,
            replies,
            budget,
        })
    }

    /// Stores or removes a pending entry. If its `former` consumer is given, the change only enters `changes`.
    fn change(
        &mut self,
        context: &mut Context<'_>,
        id: Id,
        former: Option<Bytes>,
        new: Option<Pending>,
    ) -> Result<(), Halt> {
        let body = self.stream.body();
        self.is_changed |= match (former, new) {
            (Some(former), new) => {
                self.changes.push(Change { id, former, new });
                true
            }
            (None, Some(new)) => self.group.put_pending(context, body, &new).map(|()| true)?,
            (None, None) => self.group.remove_pending(context, body, id)?,
        };
        Ok(())
    }

    /// Gives an entry that has been delivered this often to the command's consumer.
    fn take(
        &mut self,
        context: &mut Context<'_>,
        entry: &Entry,
        former: Option<Bytes>,
        deliveries: i64,
    ) -> Result<(), Halt> {
        let deliveries = if self.deliveries >= 0 {
            self.deliveries
        } else {
            deliveries.wrapping_add((!self.only_ids).into())
        };
        let pending =
            Pending { id: entry.id, consumer: context.args[3].clone(), time_ms: self.time_ms, deliveries };
        self.change(context, entry.id, former, Some(pending))?;
        self.budget.take_with(context, Id::BYTES, usize::from(self.only_ids) * (2 * VALUE + ID_BYTES))?;
        self.replies.push(if self.only_ids {
            entry.id.reply()
        } else {
            entry.single_reply(context, &mut self.budget)?
        });
        Ok(())
    }

    fn finish(mut self, context: &mut Context<'_>) -> Outcome {
        let (args, now_ms) = (context.args, context.now_ms());
        if self.replies.is_empty() {
            self.is_changed |= self.group.see_polling(context, self.stream.body(), &args[3])?;
        } else {
            self.group.see(context, self.stream.body(), &args[3], now_ms)?;
        }
        if self.is_changed {
            self.stream.put_group(context, self.group)?;
            self.stream.save(context, &args[1])?;
        }
        Ok(Value::Array(self.replies))
    }

    /// Takes the options of XCLAIM, and returns true for FORCE.
    fn take_options(&mut self, context: &Context<'_>, mut rest: &[Bytes]) -> Result<bool, Halt> {
        let (now_ms, mut forces, mut last) = (context.now_ms(), false, Id::MIN);
        while let [option, after @ ..] = rest {
            rest = after;
            if is_word(option, b"force") {
                forces = true;
                continue;
            } else if is_word(option, b"justid") {
                self.only_ids = true;
                continue;
            }
            match rest.split_off_first() {
                Some(ms) if is_word(option, b"idle") => {
                    self.time_ms = now_ms.wrapping_sub(number(ms, "IDLE option", "XCLAIM")?)
                }
                Some(ms) if is_word(option, b"time") => {
                    self.time_ms = context.expiry_at(number(ms, "TIME option", "XCLAIM")?)
                }
                Some(count) if is_word(option, b"retrycount") => {
                    self.deliveries = number(count, "RETRYCOUNT option", "XCLAIM")?
                }
                Some(id) if is_word(option, b"lastid") => last = Id::parse(id)?,
                _ => {
                    return Err(complaint(format!("ERR Unrecognized XCLAIM option '{}'", quoted(option))));
                }
            }
        }
        if context.time_of(self.time_ms) < 0 || self.time_ms > now_ms {
            self.time_ms = now_ms;
        }
        if last > self.group.last {
            (self.group.last, self.is_changed) = (last, true);
        }
        Ok(forces)
    }
}

pub(super) fn claim(context: &mut Context<'_>) -> Outcome {
    let args = context.args;
    let mut claim = Claim::open(context)?;
    let idle_ms = number(&args[4], "min-idle-time", "XCLAIM")?;
    let ids: Vec<Id> = args[5..].iter().map_while(|text| Id::parse(text).ok()).collect();
    let forces = claim.take_options(context, &args[5 + ids.len()..])?;
    for id in ids {
        let Some(entry) = claim.stream.get(context, id)? else {
            // An entry that was deleted is no longer pending either.
            claim.change(context, id, None, None)?;
            continue;
        };
        match claim.group.pending(context, claim.stream.body(), id)? {
            Some(pending) if pending.idle_ms(context) >= idle_ms => {
                claim.take(context, &entry, None, pending.deliveries)?
            }
            None if forces => claim.take(context, &entry, None, 1)?,
            _ => {}
        }
    }
    claim.finish(context)
}

pub(super) fn auto_claim(context: &mut Context<'_>) -> Outcome {
    let args = context.args;
    let idle_ms = number(&args[4], "min-idle-time", "XAUTOCLAIM")?;
    let start = Id::parse_start(&args[5])?;
    let (mut count, mut only_ids, mut rest) = (100, false, &args[6..]);
    while let Some(option) = rest.split_off_first() {
        if is_word(option, b"justid") {
            only_ids = true;
        } else {
            let text = rest.split_off_first().filter(|_| is_word(option, b"count")).ok_or_else(syntax)?;
            let valid = integer(text).filter(|count| (1..=i64::MAX / 16).contains(count));
            count = valid.ok_or(complaint("ERR COUNT must be > 0"))?;
        }
    }
    let mut claim = Claim { only_ids, ..Claim::open(context)? };
    let mut rank = claim.group.pending_ranks(context, claim.stream.body(), None, (start, Id::MAX))?.start;
    let (mut attempts, mut deleted, mut next) = (count * ATTEMPTS_PER_CLAIM, Vec::new(), None);
    let is_economical = context.is_economical();
    while next.is_none() && rank < claim.group.pending_count() {
        let wanted = if is_economical { count.cast_unsigned() + 1 } else { 1 };
        for pending in claim.group.pending_run(context, claim.stream.body(), rank..rank + wanted)? {
            if attempts == 0 || count == 0 {
                next = Some(pending.id);
                break;
            }
            attempts -= 1;
            let (is_idle, former) =
                (pending.idle_ms(context) >= idle_ms, is_economical.then_some(pending.consumer));
            let Some(entry) = claim.stream.get(context, pending.id)? else {
                claim.change(context, pending.id, former, None)?;
                claim.budget.take_with(context, Id::BYTES, 2 * VALUE + ID_BYTES)?;
                deleted.push(pending.id.reply());
                count -= 1;
                continue;
            };
            rank += 1;
            if is_idle {
                claim.take(context, &entry, former, pending.deliveries)?;
                count -= 1;
            }
        }
        claim.group.change_pending(context, claim.stream.body(), std::mem::take(&mut claim.changes))?;
    }
    Ok(Value::Array(vec![next.unwrap_or(Id::MIN).reply(), claim.finish(context)?, Value::Array(deleted)]))
}
