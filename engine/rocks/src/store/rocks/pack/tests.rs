//! Checkpoints of a replica whose values lie in segments of a log, between bytes of other replicas.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;

use super::*;
use crate::store::conformance::contents;
use crate::store::parts::Gatherer;
use crate::store::rocks::logging::Logging;
use crate::store::{EngineValueFiles, RocksEngine, StorageEngine};

/// Returns the contents of the files with this suffix, by name.
fn files_in(folder: &Path, suffix: &str) -> BTreeMap<String, Vec<u8>> {
    let names = files::names(folder).unwrap().into_iter().filter(|name| name.ends_with(suffix));
    names.map(|name| (name.clone(), fs::read(folder.join(name)).unwrap())).collect()
}

/// Returns a replica whose live values have 30 × 3000 bytes in files.
fn filled() -> Logging {
    let replica = Logging::new();
    replica.put_unlogged(0..5, 1);
    for (keys, fill) in [(0..20, 2), (0..10, 3), (10..30, 4)] {
        replica.put(keys, fill);
    }
    replica
}

/// Returns the directory of an engine, and that of its database, which is a checkpoint of the replica.
fn checkpoint(replica: &Logging) -> (tempfile::TempDir, std::path::PathBuf) {
    let root = tempfile::tempdir().unwrap();
    let data = RocksEngine::first_database(root.path());
    replica.engine.create_checkpoint(&data).unwrap();
    (root, data)
}

#[test]
fn a_packed_checkpoint_has_only_its_own_values() {
    let (replica, other) = (filled(), tempfile::tempdir().unwrap());
    let ((root, data), parts) = (checkpoint(&replica), other.path().join("parts"));
    let (tables, expected) = (files_in(&data, ".sst"), contents(&replica.engine));
    let packed = pack(&data, &parts, &replica.shared, 20_000, &|_| ()).unwrap();
    assert_eq!((packed.len(), packed.iter().map(|file| file.bytes).sum::<u64>()), (5, 30 * 3000));
    assert_eq!(
        (files_in(&data, ".val").len(), files_in(&parts, ".val").len()),
        (0, 2),
        "two segments are needed"
    );
    let mut now = files_in(&data, ".sst");
    assert!(tables.iter().all(|(name, table)| now.remove(name).as_ref() == Some(table)) && now.len() == 1);
    assert_eq!(contents(&replica.engine), expected);

    let applied = replica.engine.applied().unwrap();
    replica.engine.destroy().unwrap();
    for file in packed {
        let mut bytes = Vec::new();
        Gatherer::open(&parts, &file.name, 0).unwrap().read_to_end(&mut bytes).unwrap();
        assert_eq!(crc32c::crc32c(&bytes), file.crc32c);
        fs::write(data.join(file.name), bytes).unwrap();
    }
    let copy = RocksEngine::open(root.path(), &replica.shared).unwrap();
    assert_eq!((contents(&copy), copy.applied().unwrap()), (expected, applied));
}

#[test]
fn values_are_listed_in_the_order_of_the_disk() {
    let replica = Logging::new();
    for key in [3, 0, 5, 1, 4, 2] {
        replica.put(key..key + 1, 1);
    }
    let ((_root, data), mut places) = (checkpoint(&replica), Vec::new());
    let mut note = |list: &List| {
        places.extend(list.parts().iter().map(|part| (part.file, part.offset)));
        Ok(())
    };
    repoint(&data, &replica.shared, 7_000, &|_| (), &mut note).unwrap();
    assert!(places.len() == 6 && places.is_sorted(), "{places:?}");
}

#[test]
fn a_damaged_table_is_not_packed() {
    let replica = filled();
    let (root, data) = checkpoint(&replica);
    for (name, mut table) in files_in(&data, ".sst") {
        table[20] ^= 1;
        fs::write(data.join(name), table).unwrap();
    }
    let error = pack(&data, &root.path().join("parts"), &replica.shared, 20_000, &|_| ()).unwrap_err();
    assert!(error.contains("Corruption"), "{error}");
}

#[test]
fn a_gathered_checkpoint_has_only_its_own_values() {
    let replica = filled();
    let (root, data) = checkpoint(&replica);
    files_in(&data, ".val").keys().for_each(|name| fs::remove_file(data.join(name)).unwrap());
    gather(&replica.database(), &data, &replica.shared).unwrap();
    assert_eq!(files_in(&data, ".val").values().map(Vec::len).collect::<Vec<_>>(), [30 * 3000]);
    assert_eq!(
        contents(&RocksEngine::open(root.path(), &replica.shared).unwrap()),
        contents(&replica.engine)
    );
}

#[test]
fn a_checkpoint_without_value_files_stays_as_it_is() {
    let replica = Logging::new();
    replica.put_unlogged(0..5, 1);
    let (root, data) = checkpoint(&replica);
    let (before, parts) = (files_in(&data, ""), root.path().join("parts"));
    assert_eq!(replica.engine.pack_checkpoint(&data, &parts, &|_| ()).unwrap(), []);
    assert!(files_in(&data, "") == before && !parts.exists());
}
