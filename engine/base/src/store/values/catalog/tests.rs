//! A catalog on a file in memory.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Mutex;

use super::*;
use crate::store::values::{Extent, FileId};

const HEAD: &[u8] = b"head";

type Pointers = BTreeMap<Vec<u8>, Extent>;

#[derive(Clone, Debug, Default)]
struct Memory(Arc<Mutex<Vec<u8>>>);

impl Scratch for Memory {
    fn write(&self, offset: u64, data: &[u8]) -> bool {
        let (mut all, start) = (self.0.lock().unwrap(), usize_of(offset));
        let length = all.len().max(start + data.len());
        all.resize(length, 0);
        all[start..][..data.len()].copy_from_slice(data);
        true
    }

    fn read(&self, offset: u64, data: &mut [u8]) -> bool {
        let bytes = data.len();
        data.copy_from_slice(&self.0.lock().unwrap()[usize_of(offset)..][..bytes]);
        true
    }
}

/// A catalog, with what a scan would find.
#[derive(Default)]
struct Rig {
    catalog: Catalog,
    stored: Pointers,
    files: Vec<Memory>,
}

impl Rig {
    /// Stores pointers, or removes keys.
    fn flush(&mut self, writes: &[(Vec<u8>, Option<u32>)]) {
        let mut values = Vec::new();
        for (key, offset) in writes {
            let file = FileId::from_random(7);
            let extent = offset.map(|offset| Extent { file, offset, bytes: 1 << 20, crc32c: 9 });
            self.stored.remove(key);
            self.stored.extend(extent.map(|extent| (key.clone(), extent)));
            values.push(extent.map(|extent| Pointer { head: HEAD, extent }.stored()));
        }
        let writes = writes.iter().zip(&values).map(|((key, _), value)| match value {
            Some(value) => Write::Put { key, value },
            None => Write::Delete { key },
        });
        self.catalog.note_change();
        self.catalog.record(writes, true);
    }

    /// Runs a pass. Returns how its sweep has ended; `None` if it has scanned.
    fn pass(&mut self) -> Option<Swept> {
        let (mut sweep, mut tally) = self.catalog.begin(|| {
            self.files.push(Memory::default());
            Some(Box::new(self.files.last()?.clone()))
        });
        let (mut found, mut swept) = (Pointers::new(), None::<Swept>);
        while let Some(sweep) = sweep.as_mut().filter(|_| swept.is_none_or(|it| it == Swept::Partly)) {
            swept = Some(sweep.step(7, |key, pointer| {
                assert_eq!((found.insert(key.to_vec(), pointer.extent), pointer.head), (None, HEAD));
                if found.len().is_multiple_of(5) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            }));
        }
        if swept == Some(Swept::Damaged) {
            return swept;
        }
        assert!(swept.is_none() || found == self.stored);
        tally.take_if(|tally| {
            !self.stored.iter().all(|(key, extent)| tally.add(key, Pointer { head: HEAD, extent: *extent }))
        });
        if let (Some(tally), Some(sweep)) = (&mut tally, sweep) {
            tally.keep(sweep);
        }
        self.catalog.end(tally);
        swept
    }
}

/// Returns keys on both sides of the length from which they are long.
fn key(number: u32) -> Vec<u8> {
    let padding = [0, 10, 121, 122, 123, 300][usize_of(number % 6)];
    [&[1][..], &number.to_be_bytes(), &vec![7; padding]].concat()
}

#[test]
fn a_pass_knows_which_keys_were_not_written_since_it_began() {
    let mut rig = Rig::default();
    rig.flush(&Vec::from_iter((0..1000).map(|number| (key(number), Some(1)))));
    rig.pass();
    assert!(!rig.catalog.is_unchanged(&key(500)), "no pass is running");
    let _pass = rig.catalog.begin(|| None);
    rig.flush(&Vec::from_iter((0..100).map(|number| (key(number), (number < 50).then_some(2)))));
    let unchanged =
        |rig: &Rig, numbers: Range<u32>| numbers.filter(|it| rig.catalog.is_unchanged(&key(*it))).count();
    assert!(unchanged(&rig, 0..100) == 0 && unchanged(&rig, 100..1000) > 880);
    rig.catalog.note_change();
    assert_eq!(unchanged(&rig, 0..1000), 0);
}

#[test]
fn sweeps_find_what_a_scan_would_and_seldom_rewrite() {
    let (mut rig, mut random) = (Rig::default(), 1_u64);
    let mut below = |bound: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        u32::try_from((random >> 33) % bound).unwrap()
    };
    assert_eq!(rig.pass(), None);
    for _ in 0..100 {
        for _ in 0..below(3) {
            let count = below(800);
            let write = |_| (key(below(3000)), Some(below(1 << 30)).filter(|offset| offset % 8 < 7));
            rig.flush(&Vec::from_iter((0..count).map(write)));
        }
        assert_eq!(rig.pass(), Some(Swept::Wholly));
    }
    assert!((3..20).contains(&rig.files.len()), "{} files", rig.files.len());
}

#[test]
fn a_change_that_is_not_recorded_causes_a_scan() {
    for is_flushed_later in [false, true] {
        let mut rig = Rig::default();
        assert_eq!([rig.pass(), rig.pass()], [None, Some(Swept::Wholly)]);
        rig.catalog.note_change();
        if is_flushed_later {
            rig.flush(&[(key(0), Some(1))]);
        }
        assert_eq!(rig.catalog.live_bytes(), None);
        assert_eq!([rig.pass(), rig.pass()], [None, Some(Swept::Wholly)]);
    }
}

#[test]
fn a_damaged_block_ends_the_catalog() {
    let mut rig = Rig::default();
    rig.flush(&[(key(0), Some(1))]);
    rig.pass();
    rig.files[0].0.lock().unwrap()[8] ^= 1;
    assert_eq!([rig.pass(), rig.pass(), rig.pass()], [Some(Swept::Damaged), None, Some(Swept::Wholly)]);
}

#[test]
fn a_flood_of_writes_ends_the_catalog_for_some_scans() {
    let mut rig = Rig::default();
    rig.pass();
    rig.flush(&vec![(vec![1; 1 << 20], None); 17]);
    assert_eq!(([(); 3].map(|()| rig.pass()), rig.files.len()), ([None; 3], 1));
    assert_eq!([rig.pass(), rig.pass()], [None, Some(Swept::Wholly)]);
}

#[test]
fn keys_that_are_long_for_their_values_get_no_catalog() {
    let mut rig = Rig::default();
    rig.flush(&Vec::from_iter((1..4).map(|byte| (vec![byte; 1 << 20], Some(0)))));
    assert_eq!([rig.pass(), rig.pass()], [None, None]);
}
