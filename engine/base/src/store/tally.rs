//! Numbers of keys that follow the writes, so that only the first count of a range reads its keys.
//!
//! A put does not read, so it does not know whether its key is new. A **tally** takes that from the young values. If they
//! lack the key, the tally assumes a new one, and notes it as **unsettled**. The engine soon looks it up among the
//! stored keys. A tally ends when its lookups would cost more than a scan, or after a long time without a count. So writes pay only
//! while someone counts.
//!
//! Invariants:
//! - The stored state of an unsettled key is that from before its write. So the engine settles all tallies between freezing a
//!   table and storing it, and stores no table while it settles or counts.
//! - Unsettled keys are young, so the write buffer limits their memory.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use raft::mutation::Mutation;

use super::Write;
use super::young::{Key, Young};

/// A lookup costs about as much as a scan of this many keys.
const SCANNED_PER_LOOKUP: u64 = 16;
/// Number of lookups between two counts that every tally may make.
const LOOKUPS_MIN: u64 = 1 << 12;
/// A tally ends when it was settled so often without a count.
const IDLE_ROUNDS_MAX: u32 = 1 << 12;
const TALLIES_MAX: usize = 1 << 12;

/// Says whether a key is stored, whatever the young values have. `None` ends the tally.
pub type IsStored<'a> = dyn FnMut(&[u8]) -> Option<bool> + 'a;

/// The tallies of an engine.
#[derive(Debug, Default)]
pub struct Tallies {
    /// False while there is none, so that a write takes no further lock.
    is_used: AtomicBool,
    /// Locked after the young values, and never during disk I/O.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// By the starts of their ranges, which do not overlap.
    all: BTreeMap<Key, Tally>,
    last_id: u64,
}

#[derive(Debug)]
struct Tally {
    id: u64,
    end: Key,
    /// The number of keys at the beginning; `None` while they are scanned.
    scanned: Option<u64>,
    /// The change since then.
    added: i64,
    unsettled: Vec<Key>,
    /// The numbers of unsettled keys, and of calls of [`Tallies::settle`], since the last count.
    lookups: u64,
    idle_rounds: u32,
}

/// Names a tally whose keys are being scanned.
#[derive(Debug)]
pub struct Ticket(Key, u64);

impl State {
    /// Returns the tally of a key, and its start.
    fn of_key(&mut self, key: &[u8]) -> Option<(&Key, &mut Tally)> {
        let last = self.all.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        last.filter(|(_, tally)| *key < tally.end[..])
    }

    fn end_overlapping(&mut self, keys: Range<&[u8]>) {
        let before = self.all.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(keys.end))).rev();
        let overlapping = before.take_while(|(_, tally)| *keys.start < tally.end[..]);
        for start in Vec::from_iter(overlapping.map(|(start, _)| start.clone())) {
            self.all.remove(&start);
        }
    }

    fn end_at(&mut self, key: &[u8]) {
        self.end_overlapping(key..&[key, &[0]].concat());
    }

    /// Notes whether a key has existed before a write, if the young values knew that, and whether it exists now.
    fn note(&mut self, key: &[u8], before: Option<bool>, after: bool) {
        let Some((_, tally)) = self.of_key(key) else { return };
        tally.added += i64::from(after) - i64::from(before == Some(true));
        if before.is_some() || Mutation::TallyAssumesNewKey.is_active() {
            return;
        }
        let lookups_max = tally
            .scanned
            .map_or(u64::MAX, |keys| keys.saturating_add_signed(tally.added) / SCANNED_PER_LOOKUP);
        tally.lookups += 1;
        if tally.lookups > lookups_max.max(LOOKUPS_MIN) {
            return self.end_at(key);
        }
        tally.unsettled.push(Key::from_slice(key));
    }
}

impl Tallies {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets `apply` write these keys into the young values, and follows that.
    pub fn follow<'a>(
        &self,
        young: &mut Young,
        keys: impl Iterator<Item = &'a [u8]>,
        apply: impl FnOnce(&mut Young),
    ) {
        if !self.are_used() {
            return apply(young);
        }
        let mut state = self.state();
        let counted = keys.filter(|key| state.of_key(key).is_some());
        let before = BTreeMap::from_iter(counted.map(|key| (key, young.exists(key))));
        apply(young);
        for (key, before) in before {
            if let Some(after) = young.exists(key) {
                state.note(key, before, after);
            }
        }
        self.is_used.store(!state.all.is_empty(), Ordering::Relaxed);
    }

    /// Ends the tallies that these writes have changed without passing the young values.
    pub fn bypass(&self, writes: &[Write<'_>]) {
        let mut state = self.state();
        for write in writes {
            match *write {
                Write::Put { key, .. } | Write::Delete { key } => state.end_at(key),
                Write::DeleteRange { start, end } => state.end_overlapping(start..end),
            }
        }
    }

    /// Begins a tally, unless its range is being scanned already. The caller holds the lock of the young values, takes a view
    /// before it releases that, and passes the view's number of keys to [`Self::finish`].
    pub fn begin(&self, keys: Range<&[u8]>) -> Option<Ticket> {
        let (mut state, start) = (self.state(), Key::from_slice(keys.start));
        if keys.is_empty() || state.all.get(&start).is_some_and(|it| it.scanned.is_none()) {
            return None;
        }
        let (id, end) = (state.last_id + 1, Key::from_slice(keys.end));
        state.end_overlapping(keys);
        if state.all.len() == TALLIES_MAX {
            state.all.clear();
        }
        state.last_id = id;
        state.all.insert(
            start.clone(),
            Tally { id, end, scanned: None, added: 0, unsettled: Vec::new(), lookups: 0, idle_rounds: 0 },
        );
        self.is_used.store(true, Ordering::Relaxed);
        Some(Ticket(start, id))
    }

    /// Takes the result of a scan; `None` if it has failed.
    pub fn finish(&self, ticket: &Ticket, scanned: Option<u64>) {
        self.change(ticket, scanned, |tally, scanned| tally.scanned = Some(scanned));
    }

    /// Passes a result to a tally that has not ended meanwhile, or ends it without one.
    fn change<T>(&self, Ticket(start, id): &Ticket, result: Option<T>, change: impl FnOnce(&mut Tally, T)) {
        let mut state = self.state();
        match (state.all.get_mut(start).filter(|tally| tally.id == *id), result) {
            (Some(tally), Some(result)) => change(tally, result),
            (Some(_), None) => state.end_at(start),
            (None, _) => {}
        }
    }

    /// True unless there is certainly no tally.
    pub fn are_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Returns the number of keys in a range, if it has a tally.
    pub fn count(&self, keys: Range<&[u8]>, is_stored: &mut IsStored<'_>) -> Option<u64> {
        let mut state = self.state();
        let tally = state.all.get_mut(keys.start).filter(|tally| tally.end[..] == *keys.end)?;
        (tally.lookups, tally.idle_rounds) = (0, 0);
        self.settle_at(state, keys.start, is_stored)
    }

    /// Looks all unsettled keys up.
    pub fn settle(&self, is_stored: &mut IsStored<'_>) {
        let mut state = self.state();
        state.all.values_mut().for_each(|tally| tally.idle_rounds += 1);
        state.all.retain(|_, tally| tally.idle_rounds <= IDLE_ROUNDS_MAX);
        let unsettled = state.all.iter().filter(|(_, tally)| !tally.unsettled.is_empty());
        let starts = Vec::from_iter(unsettled.map(|(start, _)| start.clone()));
        drop(state);
        for start in starts {
            self.settle_at(self.state(), &start, is_stored);
        }
    }

    /// Returns the number of keys as of the time at which `state` was locked.
    fn settle_at(
        &self,
        mut state: MutexGuard<'_, State>,
        start: &[u8],
        is_stored: &mut IsStored<'_>,
    ) -> Option<u64> {
        let tally = state.all.get_mut(start)?;
        let (unsettled, Tally { id, scanned, added, .. }) = (std::mem::take(&mut tally.unsettled), &*tally);
        let (id, scanned, added) = (*id, *scanned, *added);
        drop(state);
        let stored = unsettled.iter().try_fold(0, |sum, key| Some(sum + i64::from(is_stored(key)?)));
        self.change(&Ticket(Key::from_slice(start), id), stored, |tally, stored| tally.added -= stored);
        scanned?.checked_add_signed(added - stored?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Applied, WriteSet};

    const ALL: Range<&[u8]> = &[1]..&[2];

    fn put(tallies: &Tallies, young: &mut Young, number: u64) {
        let key = [&[1][..], &number.to_be_bytes()].concat();
        let set = WriteSet {
            applied: Applied::default(),
            writes: &[Write::Put { key: &key, value: b"v" }],
            shared: &[],
        };
        tallies.follow(young, [&key[..]].into_iter(), |young| young.apply(&set, &[]));
    }

    #[test]
    fn a_count_looks_up_only_the_keys_that_have_become_young() {
        let (tallies, mut young, mut lookups) = (Tallies::default(), Young::default(), 0);
        let ticket = tallies.begin(ALL).unwrap();
        put(&tallies, &mut young, 0);
        assert!(tallies.begin(ALL).is_none(), "a second scan does not replace the first");
        tallies.finish(&ticket, Some(1000));
        (0..300).for_each(|number| put(&tallies, &mut young, number % 10));
        let mut is_stored = |key: &[u8]| {
            lookups += 1;
            Some(key[8] < 3)
        };
        assert_eq!([(); 2].map(|()| tallies.count(ALL, &mut is_stored)), [Some(1007); 2]);
        assert_eq!(lookups, 10);
    }

    #[test]
    fn a_tally_ends_without_counts_or_after_a_failed_lookup() {
        for (writes, is_stored, count) in
            [(LOOKUPS_MIN, Some(true), Some(7)), (LOOKUPS_MIN + 1, Some(true), None), (1, None, None)]
        {
            let (tallies, mut young) = (Tallies::default(), Young::default());
            tallies.finish(&tallies.begin(ALL).unwrap(), Some(7));
            (0..writes).for_each(|number| put(&tallies, &mut young, number));
            tallies.settle(&mut |_| is_stored);
            assert_eq!(tallies.count(ALL, &mut |_| unreachable!()), count);
            (0..=IDLE_ROUNDS_MAX).for_each(|_| tallies.settle(&mut |_| unreachable!()));
            assert_eq!(tallies.count(ALL, &mut |_| unreachable!()), None);
        }
    }
}
