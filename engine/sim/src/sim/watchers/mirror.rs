//! Checks the events of a watch. Once it has all its marks, each change that is committed is *pending* until the watch
//! reports it, lists a version at least as new, or begins again. It may also report earlier changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use net::keys::changes::{Event, Filter};
use net::keys::list::List;
use net::keys::{Database, Item};

use super::listed::Listed;
use crate::sim::oracle::{Change, KeyChanges, Verdict, violated};

const ORDERED: &str = "a watch reports each change once, in order";

/// What a watcher knows of its keys.
#[derive(Default)]
pub(super) struct Mirror {
    pub database: Database,
    pub filter: Filter,
    /// Set while the events are those of a listing.
    pub listed: Option<Listed>,
    /// True between `Reset` and `Synced`.
    pub is_syncing: bool,
    /// True after a reset: it must then know the keys that do not change too.
    is_whole: bool,
    /// The last event of each key.
    keys: BTreeMap<Bytes, Event>,
    /// The keys whose last event may be that of a purge, with its version.
    purged: BTreeMap<Bytes, u64>,
    /// By shard: the index of the last event.
    reached: BTreeMap<u32, u64>,
    /// The numbers of the pending changes, among the first `followed` ones.
    pending: Vec<usize>,
    followed: usize,
}

impl Mirror {
    pub fn new(database: Database, filter: Filter) -> Mirror {
        Mirror { database, filter, ..Mirror::default() }
    }

    /// Takes note that the watch has got all its marks.
    pub fn on_located(&mut self, changes: &KeyChanges) {
        (self.pending, self.followed) = (Vec::new(), changes.all.len());
    }

    /// Takes note of the request for a page.
    pub(crate) fn on_list(&mut self, changes: &KeyChanges) {
        let first = List { has_values: self.filter.has_values, ..List::of(self.filter.range()) };
        self.listed.get_or_insert_with(|| Listed::new(self.database, first, changes));
    }

    /// Takes note of the changes that were committed since the last call.
    pub fn follow(&mut self, changes: &KeyChanges) {
        let (range, new) = (self.filter.range(), &changes.all[self.followed..]);
        let own = new.iter().filter(|change| change.database == self.database && range.contains(&change.key));
        self.pending.extend(own.map(|change| change.number));
        self.followed = changes.all.len();
    }

    pub fn on_event(&mut self, mut event: Event, changes: &KeyChanges) -> Verdict {
        if let Event::Put(item) | Event::Delete(item) | Event::Expired(item) = &mut event {
            *item = changes.canonical(item.clone());
        }
        let Some(item) = event.item() else {
            self.is_syncing = event == Event::Reset;
            if self.is_syncing {
                (self.is_whole, self.keys, self.reached) = (true, BTreeMap::new(), BTreeMap::new());
                self.purged.clear();
            }
            return Ok(());
        };
        // A purge of expired fields has the version of the next entry, which may change the key once more.
        let follows_purge = self.purged.remove(&item.key) == Some(item.version);
        if let Some(change) = self.purge_of(item, changes).filter(|_| !follows_purge) {
            self.purged.insert(item.key.clone(), item.version);
            if change.item(false).as_ref() != Some(item) {
                return self.check_order(change, changes);
            }
        }
        if let Some(listed) = &mut self.listed {
            listed.on_item(item, changes)?;
            self.pending
                .retain(|it| changes.all[*it].key != item.key || changes.all[*it].index > item.version);
        } else if let Some(change) = self.check_change(&event, item, changes)? {
            self.check_order(change, changes)?;
            // The entry may have written the key again after its removal.
            if !matches!(event, Event::Expired(_) | Event::Delete(_)) || change.item(false).is_none() {
                self.pending.retain(|number| *number != change.number);
            }
        }
        match self.keys.insert(item.key.clone(), event.clone()) {
            // Only the last write of an entry has a value.
            Some(last)
                if last.item().is_some_and(|it| it.version == item.version && it.value.is_none())
                    && changes.is_repeated(item.version, &item.key) =>
            {
                Ok(())
            }
            Some(last) if rank(&last) >= rank(&event) && !follows_purge => {
                violated(ORDERED, format!("{event:?} follows {last:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the change of the entry before which a purge may have left this item.
    fn purge_of<'a>(&self, item: &Item, changes: &'a KeyChanges) -> Option<&'a Change> {
        item.collection.as_ref().filter(|kind| *kind == "hash" && self.listed.is_none())?;
        let mut all = changes.of_key(self.database, &item.key).into_iter();
        all.find(|change| change.index == item.version && change.had_expired_field)
    }

    /// Returns the change that an event reports; `None` if a program has created the key and removed it again.
    fn check_change<'a>(
        &self,
        event: &Event,
        item: &Item,
        changes: &'a KeyChanges,
    ) -> Result<Option<&'a Change>, raft::testing::checker::Violation> {
        let (all, has_values) = (changes.of_key(self.database, &item.key), self.filter.has_values);
        let (earlier, later) = all.split_at(all.partition_point(|change| change.index <= item.version));
        let change = earlier.last().copied().filter(|change| change.index == item.version);
        let left = earlier.last().and_then(|change| change.item(has_values));
        let is_true = match event {
            // The entry may have replaced this value. Then `missing` checks the last event.
            Event::Put(_) | Event::Superseded(_)
                if item.value.is_none() && changes.is_repeated(item.version, &item.key) =>
            {
                change.is_some() || left.is_none()
            }
            Event::Put(_) => change.is_some() && left.as_ref() == Some(item),
            Event::Superseded(_) => change.is_some() && left.is_some() && has_values && !later.is_empty(),
            Event::Expired(_) => change.is_some_and(|change| change.had_expired),
            _ if changes.is_rewritten(item.version, &item.key) => change.is_some() || left.is_none(),
            _ => change.is_some() && left.is_none(),
        };
        if !is_true || !self.filter.range().contains(&item.key) {
            let detail = format!("{:?} has got {event:?}; the key had {:?}", self.filter, earlier.last());
            violated("a watch reports only committed changes", detail)?;
        }
        Ok(change)
    }

    fn check_order(&mut self, change: &Change, changes: &KeyChanges) -> Verdict {
        if let Some(last) =
            self.reached.insert(change.shard, change.index).filter(|last| *last > change.index)
        {
            return violated(ORDERED, format!("{change:?} follows entry {last}"));
        }
        let mut pending = self.pending.iter().map(|number| &changes.all[*number]);
        let Some(missing) = pending.find(|pending| changes.precedes(pending, change)) else { return Ok(()) };
        let property = match missing.shard == change.shard {
            true => "no gap is silent",
            false => "a child's changes follow its parent's",
        };
        violated(property, format!("{:?} has got {change:?}, but not {missing:?}", self.filter))
    }

    /// Returns a change that it should know by now, but does not.
    pub fn missing<'a>(&self, changes: &'a KeyChanges) -> Option<&'a Change> {
        let differs = |last: &&Change| match self.keys.get(&last.key) {
            Some(Event::Put(item)) => last.item(self.filter.has_values).as_ref() != Some(item),
            Some(Event::Superseded(_)) => true,
            Some(_) => last.item(false).is_some(),
            None => self.is_whole && changes.is_alive(last),
        };
        let range = self.filter.range();
        let different = changes.of_range(self.database, &range).filter_map(|mut all| all.pop()).find(differs);
        different.or(self.pending.first().map(|number| &changes.all[*number]))
    }
}

/// Returns the place of an event among those of its key. One entry may remove a key, and then write it again.
fn rank(event: &Event) -> (Option<u64>, u8) {
    let step = match event {
        Event::Expired(_) => 0,
        Event::Delete(_) => 1,
        _ => 2,
    };
    (event.item().map(|item| item.version), step)
}
