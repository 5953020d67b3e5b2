//! Removed ranges, whose keys the cache cannot remove one by one.

use super::*;

#[test]
fn a_removed_range_leaves_the_cache() {
    let (_folder, store) = new_store(4 << 20);
    let get = |tier| store.get(&key(0), tier).expect("get");
    store.put(0..1, 1);
    store.flush().expect("flush");
    for tier in [ReadTier::All, ReadTier::Memory] {
        assert!(get(tier) == Lookup::Found(value(0, 1).into()));
    }
    store.write(&[Write::DeleteRange { start: &key(0), end: &key(1) }]);
    assert!(get(ReadTier::All) == Lookup::Missing, "the cache forgets a removed range");
}
