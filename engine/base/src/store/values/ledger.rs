//! The value files of one replica: how many bytes of each it needs, and when it may drop its name of one.
//!
//! ```text
//! in use ──a count finds no pointer──▶ emptied ──no lease or pin needs it──▶ released: the name is dropped
//!    ▲                                    │
//!    └─────── a flush points into it ─────┘
//! ```
//!
//! Invariant: every file into which the replica points is in use. Its `counted + added` is at least what the pointers
//! need, once the replica has been counted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use raft::mutation::Mutation;

use super::FileId;
use super::catalog::Catalog;

/// Keeps the files into which the replica pointed at any time since the lease was taken.
pub type Lease = Arc<()>;

/// Hands out leases. A reader takes one before it looks up a pointer. Never locked during I/O.
#[derive(Debug, Default)]
pub struct Leases {
    current: Mutex<Lease>,
    /// The pins that the ledger does not know yet.
    pins: Mutex<Vec<Weak<()>>>,
    /// The pins that keep one file each.
    file_pins: Mutex<BTreeMap<FileId, Weak<()>>>,
    /// The files that any pass has begun to empty, until they are released.
    victims: Mutex<BTreeSet<FileId>>,
}

impl Leases {
    pub fn take(&self) -> Lease {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a **pin**: a lease that keeps the replica's present files, but not all later ones. It takes the place of
    /// the lease of a fixed state that is read for a long time. That lease must last until this returns.
    pub fn pin(&self) -> Lease {
        let (pin, mut pins) = (Lease::default(), self.pins.lock().unwrap_or_else(PoisonError::into_inner));
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        pin
    }

    /// Like [`Self::pin`], but keeps only one file.
    pub(crate) fn pin_file(&self, file: FileId) -> Lease {
        let mut pins = self.file_pins.lock().unwrap_or_else(PoisonError::into_inner);
        let pin = pins.get(&file).and_then(Weak::upgrade).unwrap_or_default();
        pins.insert(file, Arc::downgrade(&pin));
        pin
    }

    /// Locks the files into which no further [rename](crate::store::young::renames) should point.
    pub fn victims(&self) -> MutexGuard<'_, BTreeSet<FileId>> {
        self.victims.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what shows whether the leases since the last call have ended.
    fn renew(&self) -> Weak<()> {
        Arc::downgrade(&std::mem::take(&mut *self.current.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

/// The bytes of one file that pointers need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Need {
    /// As of the last count.
    pub counted: u64,
    /// The pointers that were stored since that count began.
    pub added: u64,
    /// No key that points into the file was written after this entry.
    pub since: u64,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Ledger {
    files: BTreeMap<FileId, Need>,
    /// The files that each count has emptied, with the leases from before its end; oldest first.
    emptied: VecDeque<(Weak<()>, BTreeSet<FileId>)>,
    /// The emptied files whose leases have ended.
    unleased: BTreeSet<FileId>,
    /// The pins, each with the files that it keeps.
    pins: Vec<(Weak<()>, BTreeSet<FileId>)>,
    /// True until the files that were found at the start are counted.
    is_unknown: bool,
    /// The number of changes of the stored state, and that number when the last count began.
    changes: u64,
    counted_changes: u64,
    /// At least the index of the stored state, and of the writes that are being stored.
    index: u64,
    pub(super) catalog: Catalog,
}

impl Ledger {
    /// Returns the ledger of a replica that has names for these files. A crash may have left some without pointers.
    pub fn open(names: impl Iterator<Item = FileId>) -> Ledger {
        let files: BTreeMap<_, _> = names.map(|file| (file, Need::default())).collect();
        Ledger { is_unknown: !files.is_empty(), files, ..Ledger::default() }
    }

    /// Completes [`Self::open`] with the index of the stored state. If that `has_pointers`, it is counted even without any file.
    pub fn at(mut self, index: u64, has_pointers: bool) -> Ledger {
        self.files.values_mut().for_each(|need| need.since = index);
        Ledger { index, is_unknown: self.is_unknown || has_pointers, ..self }
    }

    /// Completes [`Self::at`] with the [`Need::since`] that a file had in this state before the start.
    pub fn recall(&mut self, file: FileId, since: u64) {
        self.files.entry(file).and_modify(|need| need.since = since);
    }

    /// Notes that the writes up to an entry are about to be stored.
    pub fn advance(&mut self, index: u64) {
        self.index = self.index.max(index);
    }

    /// Returns an entry after which no key was written that points into the file.
    pub(super) fn since(&self, file: FileId) -> Option<u64> {
        self.files.get(&file).map(|need| need.since)
    }

    /// Returns the files in use.
    pub fn files(&self) -> impl ExactSizeIterator<Item = (FileId, Need)> + '_ {
        self.files.iter().map(|(file, need)| (*file, *need))
    }

    /// Returns all files for which the replica has a name.
    pub fn names(&self) -> impl Iterator<Item = FileId> + '_ {
        self.readable().chain(self.unleased.iter().copied())
    }

    /// Returns the files that the holder of a lease may read.
    fn readable(&self) -> impl Iterator<Item = FileId> + '_ {
        self.files.keys().chain(self.emptied.iter().flat_map(|(_, files)| files)).copied()
    }

    /// Returns the bytes that pointers need. Values that were replaced since the last count are included.
    pub fn live_bytes(&self) -> u64 {
        self.files.values().map(|need| need.counted + need.added).sum()
    }

    /// True if the bytes of the files say nothing yet.
    pub fn is_unknown(&self) -> bool {
        self.is_unknown
    }

    /// True if a count may find garbage that the last one has not.
    pub fn is_outdated(&self) -> bool {
        self.is_unknown || (self.changes != self.counted_changes && !self.files.is_empty())
    }

    /// Notes a change of the stored state, which may have replaced pointers. The next pass scans all keys, unless the
    /// [catalog](super::catalog) records the change.
    pub fn note_change(&mut self) {
        self.changes += 1;
        self.catalog.note_change();
    }

    /// Returns the size of the catalog's live records; `None` if the next pass scans all keys.
    pub fn catalog_bytes(&self) -> Option<u64> {
        self.catalog.live_bytes()
    }

    /// Frees the disk space of the catalog.
    pub fn discard_catalog(&mut self) {
        self.catalog.discard();
    }

    /// True if the replica has a name for the file. An emptied file is then in use again.
    pub(super) fn claim(&mut self, file: FileId) -> bool {
        if self.files.contains_key(&file) {
            return true;
        }
        let was_emptied =
            self.unleased.remove(&file) || self.emptied.iter_mut().any(|(_, files)| files.remove(&file));
        if was_emptied {
            self.add(file, 0);
        }
        was_emptied
    }

    /// Notes a name, and that a new pointer needs `bytes` of its file.
    pub(super) fn add(&mut self, file: FileId, bytes: u64) {
        let need = self.files.entry(file).or_default();
        (need.added, need.since) = (need.added + bytes, self.index);
    }

    /// Like [`Self::add`], for a new file with copies of stored values. None of these was written after the entry `since`.
    pub(super) fn add_copies(&mut self, file: FileId, bytes: u64, since: Option<u64>) {
        self.files.insert(file, Need { counted: 0, added: bytes, since: since.unwrap_or(self.index) });
    }

    /// Asserts that pointers into a file may be stored. A new file enters the ledger only when its contents are durable.
    pub(super) fn assert_in_use(&self, file: FileId) {
        assert!(self.files.contains_key(&file), "a new pointer leads into a durable file that is in use");
    }

    /// Panics unless every invariant holds. The simulator calls it after each flush.
    pub fn check_invariants(&self) {
        assert_eq!(
            self.names().count(),
            BTreeSet::from_iter(self.names()).len(),
            "each file is in one state"
        );
        assert!(
            self.pinned().all(|file| self.names().any(|name| name == file)),
            "a pinned file keeps its name"
        );
    }

    /// Begins a count. It may miss the pointers that are stored from now on.
    pub(super) fn begin_count(&mut self) {
        for need in self.files.values_mut() {
            need.counted += std::mem::take(&mut need.added);
        }
        self.counted_changes = self.changes;
    }

    /// Ends a count with the bytes that it has found in each file. The state that it saw must be durable.
    pub(super) fn end_count(&mut self, counts: &BTreeMap<FileId, u64>, leases: &Leases) {
        let mut emptied = BTreeSet::new();
        self.files.retain(|file, need| {
            need.counted = counts.get(file).copied().unwrap_or(0);
            let is_new = need.added > 0;
            need.counted > 0 || is_new || !emptied.insert(*file)
        });
        self.is_unknown = false;
        // Without pointers no pass is due, and the writes should cost nothing.
        if self.files.is_empty() {
            self.catalog = Catalog::default();
        }
        if !emptied.is_empty() {
            self.emptied.push_back((leases.renew(), emptied));
        }
    }

    /// Returns the files that pins keep, as of the last `Self::pop_released`.
    pub fn pinned(&self) -> impl Iterator<Item = FileId> + '_ {
        self.pins.iter().flat_map(|(_, files)| files).copied()
    }

    /// Returns a file whose name may be dropped now, and forgets it.
    pub(super) fn pop_released(&mut self, leases: &Leases) -> Option<FileId> {
        let ignores_leases = Mutation::DropFileDuringRead.is_active();
        let ended =
            self.emptied.iter().take_while(|(old, _)| old.strong_count() == 0 || ignores_leases).count();
        // A pin exists before the lease ends that it replaces, so the pins are looked at second.
        self.pins.retain(|(pin, _)| pin.strong_count() > 0);
        let new = std::mem::take(&mut *leases.pins.lock().unwrap_or_else(PoisonError::into_inner));
        for pin in new.into_iter().filter(|pin| pin.strong_count() > 0) {
            self.pins.push((pin, self.readable().collect()));
        }
        self.unleased.extend(self.emptied.drain(..ended).flat_map(|(_, files)| files));
        let mut file_pins = leases.file_pins.lock().unwrap_or_else(PoisonError::into_inner);
        file_pins.retain(|_, pin| pin.strong_count() > 0);
        let is_unpinned = |file: &FileId| {
            !file_pins.contains_key(file) && self.pins.iter().all(|(_, files)| !files.contains(file))
        };
        let file = self.unleased.extract_if(.., is_unpinned).next()?;
        assert!(!self.files.contains_key(&file), "a file that is in use keeps its name");
        leases.victims().remove(&file);
        Some(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(number: u64) -> FileId {
        FileId::from_random(number)
    }

    fn count(ledger: &mut Ledger, leases: &Leases, counts: &[(u64, u64)]) {
        ledger.end_count(&counts.iter().map(|(number, bytes)| (file(*number), *bytes)).collect(), leases);
    }

    #[test]
    fn a_pointer_that_a_count_has_missed_keeps_its_file() {
        let (mut ledger, leases) = (Ledger::open([1, 2, 3].into_iter().map(file)), Leases::default());
        assert!(ledger.is_outdated());
        ledger.begin_count();
        ledger.add(file(2), 7);
        count(&mut ledger, &leases, &[(1, 5)]);
        assert_eq!((ledger.pop_released(&leases), ledger.pop_released(&leases)), (Some(file(3)), None));
        assert_eq!((ledger.live_bytes(), ledger.is_outdated()), (12, false));
    }

    #[test]
    fn a_lease_keeps_the_files_of_all_later_counts() {
        let (mut ledger, leases) = (Ledger::open([1, 2].into_iter().map(file)), Leases::default());
        let old = leases.take();
        count(&mut ledger, &leases, &[(2, 5)]);
        count(&mut ledger, &leases, &[]);
        let _new = leases.take();
        assert_eq!((ledger.pop_released(&leases), ledger.names().count()), (None, 2));
        drop(old);
        assert_eq!(
            (ledger.pop_released(&leases), ledger.pop_released(&leases)),
            (Some(file(1)), Some(file(2)))
        );
    }

    #[test]
    fn a_pin_keeps_only_the_files_of_its_time() {
        let (mut ledger, leases) = (Ledger::open([file(1)].into_iter()), Leases::default());
        let pin = leases.pin();
        count(&mut ledger, &leases, &[]);
        assert_eq!(ledger.pop_released(&leases), None);
        ledger.add(file(2), 0);
        count(&mut ledger, &leases, &[]);
        assert_eq!((ledger.pop_released(&leases), ledger.pop_released(&leases)), (Some(file(2)), None));
        let _later = leases.pin();
        drop(pin);
        assert_eq!(ledger.pop_released(&leases), Some(file(1)));
    }

    #[test]
    fn the_pins_of_a_file_keep_only_that_file() {
        let (mut ledger, leases) = (Ledger::open([1, 2].into_iter().map(file)), Leases::default());
        let first = leases.pin_file(file(1));
        drop(leases.pin_file(file(1)));
        count(&mut ledger, &leases, &[]);
        assert_eq!((ledger.pop_released(&leases), ledger.pop_released(&leases)), (Some(file(2)), None));
        drop(first);
        assert_eq!(ledger.pop_released(&leases), Some(file(1)));
    }

    #[test]
    #[should_panic(expected = "keeps its name")]
    fn an_emptied_file_that_gets_a_pointer_without_a_claim_is_not_released() {
        let (mut ledger, leases) = (Ledger::open([file(1)].into_iter()), Leases::default());
        count(&mut ledger, &leases, &[]);
        ledger.add(file(1), 5);
        ledger.pop_released(&leases);
    }

    #[test]
    fn an_emptied_file_can_be_claimed_again() {
        let (mut ledger, leases) = (Ledger::open([file(1)].into_iter()), Leases::default());
        count(&mut ledger, &leases, &[]);
        assert!(ledger.claim(file(1)) && !ledger.claim(file(2)));
        assert_eq!((ledger.pop_released(&leases), ledger.files().len()), (None, 1));
    }
}
