use proptest::prelude::*;

use super::*;
use crate::machine::command::StoredKeyBuf;
use crate::store::{Applied, MemEngine, Write, WriteSet};

/// An engine that the test writes to directly.
struct Store<E> {
    engine: E,
    index: u64,
}

impl<E: StorageEngine> Store<E> {
    fn new(engine: E) -> Store<E> {
        Store { engine, index: 0 }
    }

    fn write(&mut self, writes: &[Write<'_>]) {
        self.index += 1;
        let applied = Applied { index: self.index, term: 1 };
        self.engine.apply(&WriteSet { shared: &[], applied, writes }).expect("apply");
    }

    fn put(&mut self, slot: u16, key: &[u8], expiry_ms: u64, value_bytes: usize) {
        let value = [&Record::header(0, expiry_ms, 1)[..], &vec![7; value_bytes]].concat();
        self.write(&[Write::Put { key: StoredKeyBuf::new(0, slot, key).as_bytes(), value: &value }]);
    }

    fn remove(&mut self, slot: u16, key: &[u8]) {
        self.write(&[Write::Delete { key: StoredKeyBuf::new(0, slot, key).as_bytes() }]);
    }

    /// Reads one page from the shard that owns the slot. `shards` are the first slots of the shards.
    fn page(&self, from: HashPosition, shards: &[u16], now_ms: u64, limit: usize) -> HashPage {
        let last = shards.iter().find(|first| **first > from.slot).map_or(SLOT_COUNT - 1, |first| first - 1);
        scan_by_hash((&self.engine, &Beyond::None), 0, from, last, now_ms, limit, None).expect("a page")
    }
}

#[test]
fn a_position_is_a_number_and_back() {
    assert_eq!(HashPosition::default().cursor(), 0);
    for slot in [0, 1, 9999, SLOT_COUNT - 1] {
        for hash in [0, 1, hash_of(b"key"), (1 << HASH_BITS) - 1] {
            let position = HashPosition { slot, hash };
            assert!(position.cursor() < 1 << 53);
            assert_eq!(HashPosition::of_cursor(position.cursor()), Some(position));
            assert_eq!(HashPosition::of_wire(&position.wire()), Some(position));
        }
    }
    assert_eq!(HashPosition::of_cursor(1 << 53), None);
    assert_eq!(HashPosition::of_cursor(u64::MAX), None);
    assert_eq!(HashPosition::of_wire(b"\x3f\xff12345678"), None, "a slot and a key");
    assert_eq!(HashPosition::of_wire(b"\xbf"), None);
}

/// Cursors outlive the process that created them.
#[test]
fn the_hash_of_a_key_never_changes() {
    assert_eq!([hash_of(b""), hash_of(b"key:1")], [65_651_723_961, 427_830_519_104]);
}

#[test]
fn a_large_slot_takes_few_pages() {
    let mut store = Store::new(MemEngine::new());
    let names: Vec<Vec<u8>> = (0..20_000_u32).map(|number| number.to_be_bytes().to_vec()).collect();
    names.iter().for_each(|name| store.put(5, name, 0, 1));
    let (mut at, mut pages, mut seen) = (Some(HashPosition::default()), 0, Vec::new());
    while let Some(from) = at {
        let page = store.page(from, &[], 1, 10);
        assert!(page.keys.len() < 5000, "{}", page.keys.len());
        seen.extend(page.keys);
        pages += 1;
        at = page.next;
    }
    seen.sort();
    assert!(seen == names, "each key once");
    assert!(pages <= 2 * PAGES_PER_SLOT + 1, "{pages} pages");
}

#[derive(Clone, Debug)]
enum Step {
    Put(u16),
    Remove(u16),
    /// Removes the keys of the last page.
    RemoveReturned,
    /// Splits and merges shards: they now begin at these slots.
    Shards(Vec<u16>),
    Page(usize),
}

/// Uses only few slots, so that they hold many keys and shard boundaries separate neighbors.
fn slot_of_number(number: u16) -> u16 {
    number % 4 * 3
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..2000_u16).prop_map(Step::Put),
        3 => (0..2000_u16).prop_map(Step::Remove),
        1 => Just(Step::RemoveReturned),
        1 => proptest::collection::btree_set(1..12_u16, 0..4).prop_map(|it| Step::Shards(it.into_iter().collect())),
        4 => (1..40_usize).prop_map(Step::Page),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// A scan ends and returns each key that existed all the time exactly once, whatever is written, removed
    /// and split between the pages.
    #[test]
    fn a_scan_returns_all_unchanged_keys(
        staying in proptest::collection::btree_set(2000..4000_u16, 0..300),
        steps in proptest::collection::vec(step(), 1..200),
    ) {
        let mut store = Store::new(MemEngine::new());
        let name = |number: u16| number.to_be_bytes();
        staying.iter().for_each(|number| store.put(slot_of_number(*number), &name(*number), 0, 1));
        let (mut at, mut shards) = (Some(HashPosition::default()), Vec::new());
        let (mut returned, mut last) = (Vec::<u16>::new(), Vec::<u16>::new());
        let end = std::iter::repeat_n(Step::Page(1), 200);
        for step in steps.into_iter().chain(end) {
            match step {
                Step::Put(number) => store.put(slot_of_number(number), &name(number), 0, 1),
                Step::Remove(number) => store.remove(slot_of_number(number), &name(number)),
                Step::RemoveReturned => {
                    for number in std::mem::take(&mut last) {
                        if !staying.contains(&number) {
                            store.remove(slot_of_number(number), &name(number));
                        }
                    }
                }
                Step::Shards(first) => shards = first,
                Step::Page(limit) => {
                    let Some(from) = at else { break };
                    // The client returns the position as a cursor.
                    let from = HashPosition::of_cursor(from.cursor()).expect("a cursor");
                    let page = store.page(from, &shards, 1, limit);
                    prop_assert!(page.next.is_none_or(|next| next > from));
                    last = page.keys.iter().map(|key| u16::from_be_bytes(key[..].try_into().unwrap())).collect();
                    returned.extend(last.iter().filter(|number| staying.contains(number)));
                    at = page.next;
                }
            }
        }
        prop_assert!(at.is_none(), "the scan ends");
        returned.sort_unstable();
        prop_assert_eq!(returned, staying.into_iter().collect::<Vec<_>>());
    }
}
