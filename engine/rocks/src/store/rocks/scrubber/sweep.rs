//! Verifies the values of a range of keys in the order of their files, for a pass in a hurry.
//!
//! In the order of the keys, each value costs a random read, and each step opens most files again. A **sweep** lists many
//! values first, so that a step opens few files, and neighbours share a read.
//!
//! It takes no lease, so a file may be gone or reused. A value that fails is therefore only a suspect, until it has been
//! read again through its key.

use crate::store::StoreError;
use crate::store::rocks::live::Live;
use crate::store::rocks::value_files::first_run;
use crate::store::values::{Extent, FileId, ValueStore};
use crate::width::u64_of;

/// Limits on the keys of a sweep, whose extents then take 12 MiB, and on their bytes in the tables.
const KEYS_MAX: usize = 512 << 10;
const LISTED_BYTES_MAX: usize = 64 << 20;
/// Limit on the bytes of its values, because damage is noted only at its end.
const VALUE_BYTES_MAX: u64 = 2 << 30;
/// Limit on the reads of one step.
const STEP_BYTES: u64 = 8 << 20;
/// Values share a read if so few bytes lie between them, which cost about as much as another read.
const GAP_BYTES_MAX: usize = 16 << 10;

pub(super) struct Sweep {
    /// The first key after the range; `None` if there is none.
    end: Option<Vec<u8>>,
    /// In the order of the files: the suspects, other values that were read, and those that are left.
    extents: Vec<Extent>,
    suspects: usize,
    read: usize,
}

fn place(extent: &Extent) -> (FileId, u32) {
    (extent.file, extent.offset)
}

/// Shows the stored records from `start` on to `visit`, until that returns false. Returns the key that it has refused.
fn walk(
    live: &Live,
    start: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> bool,
) -> Result<Option<Vec<u8>>, StoreError> {
    let mut cursor = live.cursor_at(start);
    while cursor.item().is_some_and(|(key, stored)| visit(key, stored)) {
        cursor.next();
    }
    cursor.status().map_err(|error| live.table_failure(error.into_string()))?;
    Ok(cursor.key().map(<[u8]>::to_vec))
}

impl Sweep {
    /// Lists the values from the key `start` on. Also returns the number of bytes that this has read.
    pub fn begin(live: &Live, start: &[u8]) -> Result<(Sweep, u64), StoreError> {
        let (mut extents, mut keys, mut bytes, mut value_bytes) = (Vec::new(), 0, 0, 0);
        let end = walk(live, start, |key, stored| {
            let fits = keys < KEYS_MAX && bytes < LISTED_BYTES_MAX && value_bytes < VALUE_BYTES_MAX;
            if fits {
                (keys, bytes) = (keys + 1, bytes + key.len() + stored.len());
                if let Some(pointer) = live.pointer(key, stored) {
                    value_bytes += u64::from(pointer.extent.bytes);
                    extents.push(pointer.extent);
                }
            }
            fits
        })?;
        extents.sort_unstable_by_key(place);
        Ok((Sweep { end, extents, suspects: 0, read: 0 }, u64_of(bytes)))
    }

    pub fn is_read(&self) -> bool {
        self.read == self.extents.len()
    }

    /// Reads some values. Returns their bytes.
    pub fn step(&mut self, live: &Live) -> u64 {
        let (mut runs, mut next, mut read_bytes) = (Vec::new(), self.read, 0);
        while next < self.extents.len() && read_bytes < STEP_BYTES {
            let (count, bytes) = first_run(&self.extents[next..], GAP_BYTES_MAX);
            runs.push(&self.extents[next..next + count]);
            (next, read_bytes) = (next + count, read_bytes + u64_of(bytes));
        }
        let mut suspects = live.own_reader().failing(&runs);
        let bytes = self.extents[self.read..next].iter().map(|extent| u64::from(extent.bytes)).sum();
        suspects.sort_unstable_by_key(place);
        self.extents[self.suspects..][..suspects.len()].copy_from_slice(&suspects);
        (self.suspects, self.read) = (self.suspects + suspects.len(), next);
        bytes
    }

    /// True if `next` is the first key after the range.
    pub fn ends_at(&self, next: Option<&[u8]>) -> bool {
        self.end.as_deref() == next
    }

    /// Notes the suspects from the key `start` on that are damaged, also if others cannot be read. Returns the next key, which
    /// lies within the range if it `may_wait` for the repair of those that are noted.
    pub fn end(&self, live: &Live, start: &[u8], may_wait: bool) -> Result<Option<Vec<u8>>, StoreError> {
        let suspects = &self.extents[..self.suspects];
        if suspects.is_empty() {
            return Ok(self.end.clone());
        }
        let (_lease, reader, mut result) = (live.leases().take(), live.own_reader(), Ok(()));
        let is_suspect = |extent: &Extent| suspects.binary_search_by_key(&place(extent), place).is_ok();
        let mut next = self.end.clone();
        walk(live, start, |key, stored| {
            if self.end.as_deref().is_some_and(|end| key >= end) {
                return false;
            }
            if let Some(extent) = live.pointer(key, stored).map(|it| it.extent).filter(is_suspect) {
                if may_wait && live.findings().is_crowded() {
                    next = Some(key.to_vec());
                    return false;
                }
                match reader.read_one(extent) {
                    Ok(Some(_)) => {}
                    Ok(None) => drop(live.damaged(key, stored, false)),
                    Err(error) => result = Err(error),
                }
            }
            true
        })?;
        result.map(|()| next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::EngineRepair;
    use crate::store::rocks::logging::Logging;

    #[test]
    fn neighbours_share_a_read() {
        let replica = Logging::new();
        let (mut near, other) = (replica.put(0..100, 1), replica.put(100..101, 1));
        near.sort_unstable_by_key(place);
        let first_read = |extents: &[Extent]| first_run(extents, GAP_BYTES_MAX);
        assert_eq!(first_read(&near), (26, 253_000));
        assert_eq!(first_read(&[near[0], near[3]]), (1, 3000));
        assert_eq!(first_read(&[near[0], other[0]]), (1, 3000));
    }

    #[test]
    fn file_that_cannot_be_opened_hides_no_damage() {
        let replica = Logging::new();
        let (closed, places) = (replica.put(0..3, 1), replica.put(3..6, 1));
        replica.damage(places[1]);
        let path = replica.database().join(closed[0].file.name());
        std::fs::remove_file(&path).and_then(|()| std::os::unix::fs::symlink(&path, &path)).unwrap();
        let live = replica.engine.live().unwrap();
        let mut sweep = Sweep::begin(&live, &[0]).unwrap().0;
        assert_eq!(sweep.step(&live), 6 * 3000);
        assert!(matches!(sweep.end(&live, &[0], true), Err(StoreError::Io { .. })));
        let wanted = replica.engine.wanted_values().unwrap().values;
        assert!(wanted.iter().any(|it| it.key == Logging::key(4)));
    }

    #[test]
    fn only_damaged_values_that_are_still_stored_are_noted() {
        let replica = Logging::new();
        let places = replica.put(0..2000, 1);
        [3, 700, 1999].into_iter().for_each(|number| replica.damage(places[number]));
        // The last value of the file is cut, so the read that it shares fails as a whole.
        let file = std::fs::File::options().write(true).open(replica.database().join(places[0].file.name()));
        file.unwrap().set_len(u64::from(places[0].offset) + 1).unwrap();
        let live = replica.engine.live().unwrap();
        let (mut sweep, mut bytes) = (Sweep::begin(&live, &[0]).unwrap().0, Vec::new());
        while !sweep.is_read() {
            bytes.push(sweep.step(&live));
        }
        assert_eq!((bytes.len(), bytes.iter().sum::<u64>()), (3, 2000 * 3000));
        replica.put(700..701, 2);
        assert_eq!(sweep.end(&live, &[0], true).unwrap(), None);
        let wanted = replica.engine.wanted_values().unwrap().values;
        let mut keys = Vec::from_iter(wanted.into_iter().map(|it| it.key.to_vec()));
        keys.sort_unstable();
        assert_eq!(keys, [0, 3, 1999].map(Logging::key));
    }
}
