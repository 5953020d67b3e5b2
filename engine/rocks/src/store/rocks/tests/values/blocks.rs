//! Lookups whose caller reads the blocks of tables.

use super::*;

const KEYS: u64 = 20_000;

fn small(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(8)
}

/// Returns an engine of which nothing is cached. Key 0 has a pointer, the other even keys have small values, and key 2 is
/// deleted.
fn cold() -> (tempfile::TempDir, Logging) {
    let (folder, store) = new_store(4 << 20);
    let items = Vec::from_iter((2..KEYS).step_by(2).map(|number| (key(number), small(number))));
    store.write(&Vec::from_iter(items.iter().map(|(key, value)| Write::Put { key, value })));
    store.put(0..1, 1);
    store.flush().expect("flush");
    store.delete(2..3);
    store.empty_log();
    drop(store);
    let store = Logging::open(folder.path(), &shared(4 << 20));
    (folder, store)
}

fn block_of(store: &Logging, number: u64) -> Box<dyn ValueRead> {
    match store.engine.seek(&key(number)).expect("seek") {
        Located::InFile(read) if !read.is_value() => read,
        _ => panic!("key {number} needs no block"),
    }
}

fn data_of(read: &dyn ValueRead) -> Vec<u8> {
    let (extent, file) = (read.extent(), read.file().expect("a real file"));
    file.read(extent.offset.into(), usize_of(extent.bytes)).expect("a read").as_ref().to_vec()
}

/// Does the reads of a lookup, as an executor does.
fn follow(mut located: Located) -> Lookup {
    loop {
        match located {
            Located::Known(lookup) => return lookup,
            Located::InFile(read) => located = read.resume(&data_of(&*read)),
        }
    }
}

#[test]
fn blocks_lead_to_values_and_to_missing_keys() {
    let (_folder, store) = cold();
    assert!(matches!(store.locate(&key(5000)).expect("locate"), Located::Known(Lookup::NotInMemory)));
    drop(block_of(&store, 5000));
    for number in 1..KEYS {
        let is_stored = number % 2 == 0 && number != 2;
        let expected = if is_stored { Lookup::Found(small(number).into()) } else { Lookup::Missing };
        assert_eq!(follow(store.engine.seek(&key(number)).expect("seek")), expected, "{number}");
    }
    let cached = store.get(&key(5000), ReadTier::Memory).expect("get");
    assert_eq!(cached, Lookup::Found(small(5000).into()));

    // Only a thread opens the value file.
    assert_eq!(follow(store.engine.seek(&key(0)).expect("seek")), Lookup::NotInMemory);
    assert!(!store.engine.is_damaged());
}

#[test]
fn a_lookup_never_returns_a_later_state() {
    let (_folder, store) = cold();
    let [young, flushed] = [3000, 6000].map(|number| Located::InFile(block_of(&store, number)));
    store.delete([3000, 6000].into_iter());
    assert_eq!(follow(young), Lookup::Found(small(3000).into()));
    store.flush().expect("flush");
    assert_eq!(follow(flushed), Lookup::NotInMemory, "the lookup ends with its state");

    let (_folder, store) = cold();
    let removed = store.engine.seek_all(&[&key(9000)]).expect("seek").expect("reads").remove(0);
    store.write(&[Write::DeleteRange { start: &key(0), end: &key(KEYS) }]);
    assert_eq!(follow(removed), Lookup::NotInMemory, "the lookup ends with its state");
}

#[test]
fn wrong_bytes_are_neither_damage_nor_a_missing_key() {
    let (_folder, store) = cold();
    let mut located = Located::InFile(block_of(&store, 5000));
    while let Located::InFile(read) = located {
        located = read.resume(&vec![0; usize_of(read.extent().bytes)]);
    }
    assert_eq!(follow(located), Lookup::NotInMemory);
    assert!(!store.engine.is_damaged());
    assert_eq!(store.get(&key(5000), ReadTier::All).expect("get"), Lookup::Found(small(5000).into()));
}

#[test]
fn a_block_can_be_read_after_its_table_is_deleted() {
    let (_folder, store) = cold();
    let read = block_of(&store, 5000);
    let before = data_of(&*read);
    store.destroy().expect("destroy");
    assert_eq!(data_of(&*read), before);
    assert_eq!(follow(Located::InFile(read)), Lookup::Found(small(5000).into()));
}

/// Returns the answers of `get_many`, by the number of the key.
fn answers(engine: &RocksEngine, numbers: &[u64], need: Need) -> BTreeMap<u64, (Lookup, usize)> {
    let mut answers = BTreeMap::new();
    for numbers in numbers.chunks(200) {
        let keys = Vec::from_iter(numbers.iter().map(|number| (Key::from_vec(key(*number)), need)));
        engine.get_many(&keys, &mut |at, answer| assert!(answers.insert(numbers[at], answer).is_none()));
    }
    answers
}

/// Drops the tables from the page cache, so that their blocks go through the ring.
fn forget_tables(database: &Path) {
    for table in files(database, "sst").iter().filter_map(|path| File::open(path).ok()) {
        crate::host::files::forget_pages(&table, 0, 0);
    }
}

#[test]
fn many_keys_in_the_page_cache_all_get_their_answers() {
    check_many_keys(|_| ());
}

#[test]
fn many_keys_on_the_disk_all_get_their_answers() {
    check_many_keys(forget_tables);
}

#[test]
fn a_long_prefetch_reads_the_blocks_of_all_its_keys() {
    let (_folder, store) = cold();
    forget_tables(&store.database());
    let numbers = (4..KEYS).step_by(34);
    store.engine.prefetch(&mut numbers.clone().map(key));
    for number in numbers {
        let found = store.get(&key(number), ReadTier::Memory).expect("get");
        assert_eq!(found, Lookup::Found(small(number).into()), "{number}");
    }
}

fn check_many_keys(prepare: fn(&Path)) {
    let (_folder, store) = cold();
    store.delete(4..5);
    prepare(&store.database());
    let numbers = Vec::from_iter((1..6).chain((6..KEYS).step_by(37)));
    let found = answers(&store.engine, &numbers, Need::Whole);
    for number in numbers {
        let is_stored = number % 2 == 0 && number > 4;
        let expected = if is_stored { Lookup::Found(small(number).into()) } else { Lookup::Missing };
        assert_eq!(found[&number], (expected, 0), "{number}");
    }

    let whole = Bytes::from(value(0, 1));
    let start = (Lookup::Found(whole.slice(..20)), VALUE_BYTES - 20);
    for need in [Need::Start, Need::Head] {
        assert_eq!(answers(&store.engine, &[0], need)[&0], start, "the file of a string is not read");
    }
    assert!(answers(&store.engine, &[0], Need::Whole)[&0] == (Lookup::Found(whole.clone()), 0));
    assert!(store.get(&key(0), ReadTier::Memory).expect("get") == Lookup::Found(whole));
}

#[test]
fn keys_in_a_bad_block_get_no_answer_among_many() {
    let (folder, store) = cold();
    let database = store.database();
    drop(store);
    let bytes = |path: &PathBuf| fs::metadata(path).expect("a table").len();
    let table = files(&database, "sst").into_iter().max_by_key(bytes).expect("a table");
    let file = File::options().write(true).open(&table).expect("a table");
    file.write_all_at(&[0x55; 100], bytes(&table) / 2).expect("a write");
    file.sync_all().expect("a sync");
    // Without a log, no collector reads the table.
    let engine = RocksEngine::open(folder.path(), &shared(4 << 20)).expect("open");
    forget_tables(&database);
    let numbers = Vec::from_iter((4..KEYS).step_by(14));
    let found = answers(&engine, &numbers, Need::Whole);
    assert!(found.iter().all(|(number, answer)| *answer == (Lookup::Found(small(*number).into()), 0)));
    assert!(!engine.is_damaged());
    let left_out = Vec::from_iter(numbers.into_iter().filter(|number| !found.contains_key(number)));
    assert!(!left_out.is_empty());
    for number in left_out {
        let alone = engine.get(&key(number), ReadTier::All);
        assert!(matches!(alone, Err(StoreError::Corrupt { .. })), "{number}");
    }
}
