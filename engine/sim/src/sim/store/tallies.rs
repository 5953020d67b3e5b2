//! Checks the tallies of a simulated engine. One covers the keys of users, as if clients counted them before each flush.

use std::ops::{Bound, Range};

use super::State;
use crate::sim::oracle::value_files::report;
use crate::store::{KeyVisitor, ROW_TAG, count_visited};

const COUNTED: Range<&[u8]> = &[1]..&[ROW_TAG];

impl State {
    /// Settles the tally and compares it with a scan, or begins one.
    pub(super) fn check_tally(&self) {
        let (items, Range { start, end }) = (&self.content.stored.items, COUNTED);
        // An empty value is that of the deliberate bug `ExtraKey`, which bypasses the young values.
        let stored = |visit: &mut KeyVisitor<'_>| {
            let all = items.range::<_, [u8]>((Bound::Included(start), Bound::Excluded(end)));
            let _ = all.filter(|(_, item)| !item.value.is_empty()).try_for_each(|(key, _)| visit(key, None));
            Ok::<(), ()>(())
        };
        let scanned = count_visited(|visit| self.content.young.visit(start, end, visit, stored)).ok();
        let tallied = self
            .tallies
            .count(COUNTED, &mut |key| Some(items.get(key).is_some_and(|it| !it.value.is_empty())));
        if tallied.is_none() {
            self.tallies.finish(&self.tallies.begin(COUNTED).expect("no scan is in progress"), scanned);
        } else if tallied != scanned {
            report(
                "a tally has the number of keys",
                format!("it has {tallied:?}, but a scan finds {scanned:?}"),
            );
        }
    }
}
