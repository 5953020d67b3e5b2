//! A consumer group: its position, its consumers, and the entries that they have not acknowledged.
//!
//! ```text
//!   extra    last delivered id | entries read i64
//!   tree 0   id                               ->  time i64 | deliveries i64 | consumer
//!   tree 1   length u32 | consumer | id       ->                 the same entries, by consumer
//!   tree 2   consumer                         ->  time when last seen i64
//! ```
//!
//! Times are those of the shard, so idle times do not jump when a wall clock does.

use std::ops::Range;

use bytes::{Buf, Bytes};

use super::id::Id;
use super::{GROUP_TREE, Stream};
use crate::Event;
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;
use crate::held::detached;
use crate::tree::{Batch, Body, Bundle, Cursor, Element, Shape, Tree};

const BY_ID: usize = 0;
const BY_CONSUMER: usize = 1;
const CONSUMERS: usize = 2;
/// Work for each byte of a consumer's name that is stored. The copies stay in memory until the command ends, and below
/// feature level 7 only the limit on work bounds them.
const NAME_WORK: usize = 4;
/// The memory of an open group besides its value: its trees, and the leaf that they point to.
const GROUP_BYTES: usize = 4608;
/// The work of reading a pending entry or a consumer, besides its bytes.
const READ_WORK: usize = 64;
/// A [run](Group::pending_run) ends when it has taken this much work. That bounds its memory, which is not counted.
const RUN_WORK: usize = 32 << 10;
/// The length of the time and the deliveries in the value of a pending entry.
const NUMBERS_BYTES: usize = 16;
/// The number of entries read, if it is not known.
pub(super) const UNKNOWN: i64 = -1;

const OWNED: &str = "the pending entries of a consumer";

/// An entry that was delivered and not acknowledged.
#[derive(Clone)]
pub(super) struct Pending {
    pub(super) id: Id,
    pub(super) consumer: Bytes,
    pub(super) time_ms: i64,
    pub(super) deliveries: i64,
}

impl Pending {
    fn decode(context: &mut Context<'_>, id: Id, mut value: Bytes) -> Result<Pending, Halt> {
        let numbers = value.try_get_i64().ok().zip(value.try_get_i64().ok());
        let (time_ms, deliveries) = numbers.ok_or_else(|| damaged(context, "a pending entry"))?;
        Ok(Pending { id, consumer: value, time_ms, deliveries })
    }

    fn encode(&self) -> Vec<u8> {
        [&self.time_ms.to_be_bytes()[..], &self.deliveries.to_be_bytes(), &self.consumer].concat()
    }

    pub(super) fn idle_ms(&self, context: &Context<'_>) -> i64 {
        context.now_ms().saturating_sub(self.time_ms).max(0)
    }
}

/// A change of a pending entry whose consumer so far is known.
pub(super) struct Change {
    pub(super) id: Id,
    pub(super) former: Bytes,
    /// `None` removes the entry.
    pub(super) new: Option<Pending>,
}

/// Reads pending entries in the order of their ranks.
pub(super) struct PendingCursor<'g> {
    group: &'g Group,
    is_by_consumer: bool,
    elements: Cursor<'g>,
}

impl PendingCursor<'_> {
    pub(super) fn next(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
    ) -> Result<Option<Pending>, Halt> {
        if !context.is_economical() {
            self.elements.forget_leaf();
        }
        let Some(element) = self.elements.next(context, body)? else { return Ok(None) };
        self.group.pending_of(context, body, self.is_by_consumer, element).map(Some)
    }

    /// Like [`Self::next`], but does not look a consumer's entry up by its id.
    pub(super) fn next_id(&mut self, context: &mut Context<'_>, body: &mut Body) -> Result<Option<Id>, Halt> {
        if !context.is_economical() {
            return Ok(self.next(context, body)?.map(|pending| pending.id));
        }
        let Some(key) = self.elements.next_key(context, body)? else { return Ok(None) };
        context.work(READ_WORK + key.len())?;
        Id::of_key(&key).map(Some).ok_or_else(|| damaged(context, OWNED))
    }
}

pub(super) struct Consumer {
    pub(super) name: Bytes,
    pub(super) seen_ms: i64,
}

/// An open group. Its rows are in the body of its stream, and changes take effect with [`Stream::put_group`].
pub(super) struct Group {
    pub(super) name: Bytes,
    pub(super) last: Id,
    /// The entries that were ever added up to `last`, or [`UNKNOWN`].
    pub(super) read: i64,
    trees: Vec<Tree>,
    has_new_consumer: bool,
}

impl Group {
    pub(super) fn new(name: Bytes, last: Id, read: i64) -> Group {
        Group { name, last, read, trees: vec![Tree::new(Shape::Ordered); 3], has_new_consumer: false }
    }

    fn decode(context: &mut Context<'_>, name: Bytes, value: &Bytes) -> Result<Group, Halt> {
        let Bundle { trees, extra } = Bundle::decode(context, value)?;
        let mut extra = &extra[..];
        match (Id::take(&mut extra), extra.try_get_i64(), trees.len()) {
            (Some(last), Ok(read), 3) => Ok(Group { name, last, read, trees, has_new_consumer: false }),
            _ => Err(damaged(context, "a consumer group")),
        }
    }

    pub(super) fn pending_count(&self) -> u64 {
        self.trees[BY_ID].len()
    }

    pub(super) fn consumer_count(&self) -> u64 {
        self.trees[CONSUMERS].len()
    }

    pub(super) fn pending(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        id: Id,
    ) -> Result<Option<Pending>, Halt> {
        self.trees[BY_ID]
            .get(context, body, &id.key())?
            .map(|value| Pending::decode(context, id, value))
            .transpose()
    }

    /// Returns the ranks of the pending entries from one id to another: among all, or among those by consumer.
    pub(super) fn pending_ranks(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        consumer: Option<&[u8]>,
        (first, last): (Id, Id),
    ) -> Result<Range<u64>, Halt> {
        let tree = &self.trees[if consumer.is_some() { BY_CONSUMER } else { BY_ID }];
        let key = |id: Id| consumer.map_or_else(|| id.key().to_vec(), |consumer| owned_key(consumer, id));
        let start = tree.rank(context, body, &key(first))?;
        let end = tree.search(context, body, &key(last))?.map_or_else(|rank| rank, |rank| rank + 1);
        Ok(start..end.max(start))
    }

    /// Returns the ranks of all pending entries of a consumer.
    pub(super) fn owned_ranks(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        consumer: &[u8],
    ) -> Result<Range<u64>, Halt> {
        self.pending_ranks(context, body, Some(consumer), (Id::MIN, Id::MAX))
    }

    /// Returns the pending entry with a rank of [`Group::pending_ranks`].
    pub(super) fn pending_at(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        is_by_consumer: bool,
        rank: u64,
    ) -> Result<Pending, Halt> {
        let element = self.trees[if is_by_consumer { BY_CONSUMER } else { BY_ID }].at(context, body, rank)?;
        self.pending_of(context, body, is_by_consumer, element)
    }

    /// Returns a cursor over ranks of [`Group::pending_ranks`].
    pub(super) fn pending_iter(&self, is_by_consumer: bool, ranks: Range<u64>) -> PendingCursor<'_> {
        let elements = self.trees[if is_by_consumer { BY_CONSUMER } else { BY_ID }].iter(ranks, false);
        PendingCursor { group: self, is_by_consumer, elements }
    }

    /// Returns the first pending entries at these ranks: at least one if there is any, and at most a few hundred.
    pub(super) fn pending_run(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
    ) -> Result<Vec<Pending>, Halt> {
        let (mut elements, mut run, mut work) = (self.trees[BY_ID].iter(ranks, false), Vec::new(), 0);
        while work < RUN_WORK
            && let Some(element) = elements.next(context, body)?
        {
            work += READ_WORK + element.key.len() + element.value.len();
            run.push(self.pending_of(context, body, false, element)?);
        }
        Ok(run)
    }

    fn pending_of(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        is_by_consumer: bool,
        Element { key, value }: Element,
    ) -> Result<Pending, Halt> {
        context.work(READ_WORK + key.len() + value.len())?;
        let found = match Id::of_key(&key) {
            Some(id) if is_by_consumer => self.pending(context, body, id)?,
            Some(id) => Some(Pending::decode(context, id, value)?),
            None => None,
        };
        let found = found.ok_or_else(|| damaged(context, OWNED))?;
        Ok(Pending { consumer: detached(found.consumer), ..found })
    }

    /// Stores a pending entry, which may have belonged to another consumer. Its consumer must exist.
    pub(super) fn put_pending(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        new: &Pending,
    ) -> Result<(), Halt> {
        context.work(2 * NAME_WORK * new.consumer.len())?;
        let former = self.pending(context, body, new.id)?.map(|former| former.consumer);
        if former.as_ref() != Some(&new.consumer) {
            if let Some(former) = former {
                self.trees[BY_CONSUMER].remove(context, body, &owned_key(&former, new.id))?;
            }
            self.trees[BY_CONSUMER].put(context, body, &owned_key(&new.consumer, new.id), &[])?;
        }
        self.trees[BY_ID].put(context, body, &new.id.key(), &new.encode()).map(drop)
    }

    /// Makes changes whose ids ascend. This needs no lookups, and builds other rows than [`Self::put_pending`].
    pub(super) fn change_pending(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        mut changes: Vec<Change>,
    ) -> Result<(), Halt> {
        let mut batch = Batch::new(&mut self.trees[BY_ID]);
        for Change { id, former, new } in &changes {
            context.work(2 * NAME_WORK * new.as_ref().map_or(0, |new| new.consumer.len()))?;
            let value = new.as_ref().map(Pending::encode);
            batch.change(context, body, &id.key(), value.as_deref(), Some(NUMBERS_BYTES + former.len()))?;
        }
        batch.flush(context, body)?;
        changes.retain(|Change { former, new, .. }| new.as_ref().is_none_or(|new| new.consumer != former));
        let mut batch = Batch::new(&mut self.trees[BY_CONSUMER]);
        for new in changes.iter().filter_map(|change| change.new.as_ref()) {
            batch.change(context, body, &owned_key(&new.consumer, new.id), Some(&[]), None)?;
        }
        changes.sort_by(|one, other| one.former.cmp(&other.former));
        for Change { id, former, .. } in &changes {
            batch.change(context, body, &owned_key(former, *id), None, Some(0))?;
        }
        batch.flush(context, body)
    }

    /// Returns true if the entry was pending.
    pub(super) fn remove_pending(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        id: Id,
    ) -> Result<bool, Halt> {
        let Some(pending) = self.pending(context, body, id)? else { return Ok(false) };
        self.trees[BY_CONSUMER].remove(context, body, &owned_key(&pending.consumer, id))?;
        self.trees[BY_ID].remove(context, body, &id.key())
    }

    /// Returns the number of consumers whose names are below this one, as `Ok` if it exists.
    pub(super) fn find_consumer(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        name: &[u8],
    ) -> Result<Result<u64, u64>, Halt> {
        self.trees[CONSUMERS].search(context, body, name)
    }

    pub(super) fn consumer_at(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        rank: u64,
    ) -> Result<Consumer, Halt> {
        let Element { key, mut value } = self.trees[CONSUMERS].at(context, body, rank)?;
        context.work(READ_WORK + key.len())?;
        let seen_ms = value.try_get_i64().map_err(|_| damaged(context, "a consumer"))?;
        Ok(Consumer { name: detached(key), seen_ms })
    }

    /// Like [`Self::see`], for a consumer that has found nothing. Returns true if that has changed the group.
    pub(super) fn see_polling(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        name: &[u8],
    ) -> Result<bool, Halt> {
        /// A shorter idle time stays, because each reset is a write.
        const PAUSE_MS: i64 = 1000;
        if !context.keyspace.level().sees_polling_consumers() {
            return Ok(false);
        }
        let now_ms = context.now_ms();
        if let Some(mut value) = self.trees[CONSUMERS].get(context, body, name)? {
            let seen_ms = value.try_get_i64().map_err(|_| damaged(context, "a consumer"))?;
            if now_ms.saturating_sub(seen_ms) < PAUSE_MS {
                return Ok(false);
            }
        }
        self.see(context, body, name, now_ms).map(|()| true)
    }

    /// Creates a consumer, or records when it was last seen.
    pub(super) fn see(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        name: &[u8],
        time_ms: i64,
    ) -> Result<(), Halt> {
        context.check_length(name.len())?;
        context.work(NAME_WORK * name.len())?;
        self.has_new_consumer |= self.trees[CONSUMERS].put(context, body, name, &time_ms.to_be_bytes())?;
        Ok(())
    }

    /// Removes a consumer, and returns the number of its pending entries, if it existed.
    pub(super) fn remove_consumer(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        name: &[u8],
    ) -> Result<Option<u64>, Halt> {
        let ranks = self.owned_ranks(context, body, name)?;
        if context.is_economical() {
            let (by_id, by_consumer) = self.trees.split_at_mut(BY_CONSUMER);
            let (mut owned, mut batch) =
                (by_consumer[0].iter(ranks.clone(), false), Batch::new(&mut by_id[0]));
            while let Some(key) = owned.next_key(context, body)? {
                context.work(READ_WORK + key.len())?;
                let id = Id::of_key(&key).ok_or_else(|| damaged(context, OWNED))?;
                batch.change(context, body, &id.key(), None, Some(NUMBERS_BYTES + name.len()))?;
            }
            batch.flush(context, body)?;
        } else {
            for rank in ranks.clone() {
                let id = self.pending_at(context, body, true, rank)?.id;
                self.trees[BY_ID].remove(context, body, &id.key())?;
            }
        }
        self.trees[BY_CONSUMER].remove_range(context, body, ranks.clone())?;
        Ok(self.trees[CONSUMERS].remove(context, body, name)?.then_some(ranks.end - ranks.start))
    }
}

fn owned_key(consumer: &[u8], id: Id) -> Vec<u8> {
    [&(consumer.len() as u32).to_be_bytes()[..], consumer, &id.key()].concat()
}

impl Stream {
    pub(super) fn body(&mut self) -> &mut Body {
        &mut self.collection.body
    }

    pub(super) fn group_count(&self) -> u64 {
        self.collection.trees[GROUP_TREE].len()
    }

    pub(super) fn group(&mut self, context: &mut Context<'_>, name: &Bytes) -> Result<Option<Group>, Halt> {
        let found = self.collection.trees[GROUP_TREE].get(context, &mut self.collection.body, name)?;
        context.hold(found.as_ref().map_or(0, |value| value.len() + GROUP_BYTES))?;
        found.map(|value| Group::decode(context, name.clone(), &value)).transpose()
    }

    pub(super) fn group_at(&mut self, context: &mut Context<'_>, rank: u64) -> Result<Group, Halt> {
        let element = self.collection.trees[GROUP_TREE].at(context, &mut self.collection.body, rank)?;
        Group::decode(context, detached(element.key), &element.value)
    }

    pub(super) fn put_group(&mut self, context: &mut Context<'_>, group: Group) -> Result<(), Halt> {
        context.check_length(group.name.len())?;
        // Reads and claims have no event of their own.
        context.event = context.spec.event.or(group.has_new_consumer.then_some(Event::XgroupCreateconsumer));
        let extra = [&group.last.key()[..], &group.read.to_be_bytes()].concat().into();
        let value = Bundle { trees: group.trees, extra }.encode();
        self.collection.trees[GROUP_TREE]
            .put(context, &mut self.collection.body, &group.name, &value)
            .map(drop)
    }

    pub(super) fn remove_group(&mut self, context: &mut Context<'_>, mut group: Group) -> Result<(), Halt> {
        group.trees.iter_mut().try_for_each(|tree| tree.clear(context, &mut self.collection.body))?;
        self.collection.trees[GROUP_TREE].remove(context, &mut self.collection.body, &group.name).map(drop)
    }

    /// True if XDEL may have left a gap at or after an id; `first` is the id of the first entry.
    pub(super) fn has_gap_from(&self, first: Id, id: Id) -> bool {
        let deleted = self.counters.deleted;
        self.len() > 0 && deleted != Id::MIN && first.max(id) <= deleted
    }

    /// Returns the entries that were ever added up to an id, where the counters tell, and otherwise [`UNKNOWN`].
    pub(super) fn added_up_to(&self, first: Id, id: Id) -> i64 {
        let (added, last) = (self.counters.added, self.counters.last);
        if added == 0 || id == last || (self.len() == 0 && id < last) {
            added.cast_signed()
        } else if id < last && id <= first && !self.has_gap_from(first, first) {
            added.wrapping_sub(self.len()).wrapping_add((id == first).into()).cast_signed()
        } else {
            UNKNOWN
        }
    }
}
