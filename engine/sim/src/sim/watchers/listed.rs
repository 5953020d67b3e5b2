//! Checks a listing: its items come in order, each was present at some time during the listing, and no key is missing that
//! was present all the time.

use std::collections::BTreeSet;

use net::keys::list::List;
use net::keys::listing::Place;
use net::keys::{Database, Item};
use net::slot::slot_of;

use crate::sim::oracle::{Change, KeyChanges, Verdict, violated};

const PRESENT: &str = "a listing shows the present keys";

/// What a listing has returned so far.
pub(super) struct Listed {
    pub database: Database,
    /// The request for its first page.
    pub first: List,
    /// The number of changes before it began.
    begun: usize,
    places: BTreeSet<Place>,
}

impl Listed {
    pub fn new(database: Database, first: List, changes: &KeyChanges) -> Listed {
        Listed { database, first, begun: changes.all.len(), places: BTreeSet::new() }
    }

    pub fn on_item(&mut self, item: &Item, changes: &KeyChanges) -> Verdict {
        let item = &changes.canonical(item.clone());
        let (place, last) = (self.place_of(item), self.places.last());
        if !self.first.range.contains(&item.key) || last >= Some(&place) {
            let detail = format!("{:?} has returned {place:?} after {last:?}", self.first);
            return violated("a listing has each key once, in order", detail);
        }
        self.places.insert(place);
        let all = changes.of_key(self.database, &item.key);
        let possible = self.since_start(&all);
        if !possible.iter().any(|change| change.item(self.first.has_values).as_ref() == Some(item)) {
            return violated(PRESENT, format!("it has returned {item:?}, but the key had {possible:?}"));
        }
        Ok(())
    }

    pub(crate) fn on_end(&self, changes: &KeyChanges) -> Verdict {
        for all in changes.of_range(self.database, &self.first.range) {
            let possible = self.since_start(&all);
            if possible[0].number < self.begun
                && possible.iter().all(|change| changes.is_alive(change))
                && possible[0].item(false).is_some_and(|item| !self.places.contains(&self.place_of(&item)))
            {
                return violated(PRESENT, format!("{:?} has left out {:?}", self.first, possible[0]));
            }
        }
        Ok(())
    }

    fn place_of(&self, item: &Item) -> Place {
        (if self.first.is_sorted { 0 } else { slot_of(&item.key) }, item.key.clone())
    }

    /// Returns the changes of a key from the last one before the listing on.
    fn since_start<'a>(&self, all: &'a [&'a Change]) -> &'a [&'a Change] {
        &all[all.partition_point(|change| change.number < self.begun).saturating_sub(1)..]
    }
}
