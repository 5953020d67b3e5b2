//! Scans in the order of hashes, on RocksDB.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::machine::command::{META_TAG, Record, StoredKeyBuf};
use crate::machine::{HashPosition, scan_by_hash};
use crate::store::values::stand_in::Beyond;
use crate::store::{Applied, RocksConfig, RocksEngine, RocksShared, StorageEngine, Write, WriteSet};

#[test]
fn expired_values_are_skipped_in_memory_and_on_disk() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let shared = RocksShared::new(RocksConfig::default()).expect("the shared parts");
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    let mut applied = Applied { index: 0, term: 1 };
    let mut put = |key: &[u8], value: &[u8]| {
        applied.index += 1;
        engine
            .apply(&WriteSet { shared: &[], applied, writes: &[Write::Put { key, value }] })
            .expect("apply");
    };
    for (name, expiry_ms) in [("never", 0), ("later", 200), ("past", 50)] {
        for (size, value_bytes) in [("short", 10), ("long", 5000)] {
            let value = [&Record::header(0, expiry_ms, 1)[..], &vec![7; value_bytes]].concat();
            put(StoredKeyBuf::new(0, 7, format!("{name}:{size}").as_bytes()).as_bytes(), &value);
        }
    }
    put(&[&[META_TAG, b'e'][..], &200_u64.to_be_bytes(), b"key"].concat(), b"");
    let names = || -> BTreeSet<Bytes> {
        let page = scan_by_hash((&engine, &Beyond::None), 0, HashPosition::default(), 16_383, 100, 100, None)
            .expect("a page");
        page.keys.into_iter().collect()
    };
    let expected: BTreeSet<Bytes> =
        ["never:short", "never:long", "later:short", "later:long"].map(Bytes::from).into();
    assert_eq!(names(), expected, "from the memtable");
    engine.flush().expect("flush");
    assert_eq!(names(), expected, "from blob files");
}
