//! The number of keys in a range, from a [tally](crate::store::tally) where there is one.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Live;
use crate::store::StoreError;
use crate::store::rocks::keys::{View, skip_perf_counts};
use crate::store::values::ValueStore;
use crate::store::values::ledger::Ledger;

/// Limit on the time for which the lookups of tallies delay a flush. Tallies that need longer end.
const SETTLE_TIME_MAX: Duration = Duration::from_millis(200);

impl Live {
    pub fn count_keys(this: &Arc<Self>, keys: Range<&[u8]>) -> Result<u64, StoreError> {
        if this.tallies.are_used()
            && let Some(count) = this.tallies.count(keys.clone(), &mut this.is_stored(&this.ledger()))
        {
            return Ok(count);
        }
        let mut ticket = None;
        let scanned = View::with(this, || ticket = this.tallies.begin(keys.clone())).count(keys);
        if let Some(ticket) = ticket {
            this.tallies.finish(&ticket, scanned.as_ref().ok().copied());
        }
        scanned
    }

    /// Settles the tallies, so that little is left for the next flush or count.
    pub(crate) fn settle_tallies(&self) {
        if self.tallies.are_used() {
            self.tallies.settle(&mut self.is_stored(&self.ledger()));
        }
    }

    /// Returns the lookup for tallies. The locked ledger keeps the stored keys as they are.
    pub(super) fn is_stored<'a>(&'a self, _: &'a Ledger) -> impl FnMut(&[u8]) -> Option<bool> {
        skip_perf_counts();
        let begun = Instant::now();
        move |key| {
            let found = (begun.elapsed() < SETTLE_TIME_MAX)
                .then(|| self.database().get_pinned_opt(key, &self.read_all));
            // The scan that follows an error reports it.
            Some(found?.ok()?.is_some())
        }
    }
}
