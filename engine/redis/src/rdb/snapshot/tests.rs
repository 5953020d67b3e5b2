//! Each fixture was saved by the server in its name, after the lines of `commands.txt`. The servers that can were
//! also given a library of functions, and in database 1 two hashes with an expiring field. `redis-8.8-own.rdb` is
//! the result of `own-commands.txt`.

use feature_level::Level;
use proptest::prelude::*;
use resp::Value;

use super::*;
use crate::memory::Memory;
use crate::rdb::{CHECKSUM, RdbError, collection_kind, decode_collection, in_known_version, with_footer};

/// With the number of libraries and of hashes with an expiring field.
const FIXTURES: [(&[u8], usize, usize); 6] = [
    (include_bytes!("../fixtures/redis-6.2.rdb"), 0, 0),
    (include_bytes!("../fixtures/redis-7.0.rdb"), 1, 0),
    (include_bytes!("../fixtures/redis-7.4.rdb"), 1, 2),
    (include_bytes!("../fixtures/redis-8.6.rdb"), 1, 2),
    (include_bytes!("../fixtures/redis-8.8.rdb"), 1, 2),
    (include_bytes!("../fixtures/valkey-9.1.rdb"), 1, 2),
];

fn items(file: &[u8], element_bytes_max: usize) -> Result<Vec<Item>, SnapshotError> {
    let mut items = Vec::new();
    read_snapshot(file, (element_bytes_max, element_bytes_max), |item| {
        items.push(item);
        ControlFlow::Continue(())
    })?;
    Ok(items)
}

fn load(items: &[Item]) -> Memory {
    let (mut memory, mut current) = (Memory::new(), Bytes::new());
    for item in items {
        match item {
            Item::Key { key, .. } => current = key.clone(),
            Item::Piece(piece) => {
                let reply = memory.run(0, &piece.clone().command(current.clone()));
                assert!(!matches!(reply, Value::Error(_)), "{piece:?}: {reply:?}");
            }
            _ => {}
        }
    }
    memory
}

/// Returns the expiry times of all fields that may have one.
fn times(items: &[Item]) -> Vec<i64> {
    let args = items.iter().flat_map(|item| match item {
        Item::Piece(piece) if piece.name == crate::rdb::HRESTORE => &piece.args[..],
        _ => &[],
    });
    args.skip(2).step_by(3).map(|time| crate::integer(time).unwrap()).collect()
}

fn original() -> Memory {
    let mut memory = Memory::new();
    include_str!("../fixtures/commands.txt").lines().for_each(|line| drop(memory.line(line)));
    memory
}

fn contents(memory: &mut Memory) -> Vec<Value> {
    let reads = "GET string,GET number,LRANGE list 0 -1,SMEMBERS integers,SORT set ALPHA,SORT large-set ALPHA,\
                 HGETALL hash,HGETALL large-hash,ZRANGE zset 0 -1 WITHSCORES,ZRANGE large-zset 0 -1 WITHSCORES,\
                 XRANGE stream - +,XPENDING stream group,XGROUP CREATECONSUMER stream idle carol,\
                 XINFO GROUPS empty-stream,RINGKV.LASTID stream,PFCOUNT sketch";
    let mut contents: Vec<_> = reads.split(',').map(|line| memory.line(line)).collect();
    // Redis before 7.0 does not store the entries that a group has read.
    contents[13] = Value::Boolean(matches!(&contents[13], Value::Array(groups) if groups.len() == 1));
    contents
}

#[test]
fn snapshots_of_real_servers_are_rebuilt() {
    for (file, libraries, expiring) in FIXTURES {
        let items = items(file, 1 << 20).unwrap();
        assert_eq!(contents(&mut load(&items)), contents(&mut original()));
        let count = |wanted: fn(&Item) -> bool| items.iter().filter(|item| wanted(item)).count();
        assert_eq!(count(|item| matches!(item, Item::Key { expiry_ms: Some(4_102_444_800_000), .. })), 1);
        assert_eq!(count(|item| matches!(item, Item::Function(_))), libraries);
        assert_eq!(count(|item| matches!(item, Item::Key { database: 1, .. })), expiring);
        assert_eq!(times(&items).iter().filter(|&&time| time > 1 << 40).count(), expiring);
        assert_eq!(count(|item| matches!(item, Item::End(None))), 13 + expiring);
    }
}

#[test]
fn long_elements_are_reported_and_skipped() {
    let items = items(FIXTURES[1].0, 69).unwrap();
    assert_eq!(items.iter().filter(|&item| *item == Item::End(Some(Unsupported::TooLong))).count(), 6);
}

#[test]
fn old_encodings_and_modules_are_read() {
    let file =
        b"REDIS0004\xfd\x01\0\0\0\x09\x01h\x08\x01\x01f\x01\x01v?\xff\x03\x01z\x02\x01a\x032.5\x01b\xfe\
                 \x0a\x01l\x0d\x0d\0\0\0\x0a\0\0\0\x01\0\0\xf3\xff\
                 \x07\x01m\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x02\x07\x05\x01x\0\xff";
    let items = items(file, 100).unwrap();
    let args = items
        .iter()
        .filter_map(|item| if let Item::Piece(piece) = item { Some(piece.args.join(&b' ')) } else { None });
    assert_eq!(args.collect::<Vec<_>>(), [&b"f v"[..], b"2.5 a inf b", b"2"]);
    assert!(matches!(items[0], Item::Key { expiry_ms: Some(1000), .. }));
    assert_eq!(items.last(), Some(&Item::End(Some(Unsupported::Module("ReJSON-RL".into())))));
}

/// Returns a file with these records, and without a checksum.
fn file_of(header: &str, records: &[u8]) -> Vec<u8> {
    [header.as_bytes(), records, b"\xff\0\0\0\0\0\0\0\0"].concat()
}

/// Returns how each key of a file ends.
fn ends(file: &[u8]) -> Vec<Option<Unsupported>> {
    let end = |item| if let Item::End(problem) = item { Some(problem) } else { None };
    items(file, 100).unwrap().into_iter().filter_map(end).collect()
}

#[test]
fn additions_of_redis_8_are_imported_or_named() {
    let file = include_bytes!("../fixtures/redis-8.8-own.rdb");
    let mut problems: Vec<String> = ends(file).into_iter().flatten().map(|it| format!("{it:?}")).collect();
    problems.sort();
    assert_eq!(problems, [r#"Module("array")"#, r#"Module("array")"#, r#"Module("vectorset")"#]);
    let mut memory = load(&items(file, 100).unwrap());
    assert_eq!(memory.line("XLEN once"), Value::Integer(2));
    memory.now_ms = 10_000;
    // Only the released entry has been idle since 1970.
    let Value::Array(claimed) = memory.line("XAUTOCLAIM released group alice 5000 0 JUSTID") else {
        panic!()
    };
    assert_eq!(claimed[1], Value::Array(vec![Value::bulk("1-1")]));
    assert_eq!(memory.line("XACK released group 1-1 2-1"), Value::Integer(2));
}

#[test]
fn data_that_a_module_has_attached_to_a_key_are_named() {
    let file = file_of("REDIS0013", b"\xf3\x01\x00\xf5\xc4\x28\x02\x07\0\0\x01a\x01v\0\x01b\x01v");
    assert_eq!(ends(&file), [Some(Unsupported::Module("META-KMT1".into())), None]);
}

#[test]
fn unknown_records_are_refused_but_no_versions() {
    for header in ["REDIS0015", "REDIS0079", "VALKEY081", "VALKEY999"] {
        assert_eq!(ends(&file_of(header, b"\0\x01k\x01v")), [None]);
    }
    let hash = b"\x18\x01k\0\0\0\0\0\0\0\0\x01\0\x01f\x01v";
    assert_eq!(ends(&file_of("REDIS0015", hash)), [None]);
    for (header, records, words) in [
        ("VALKEY082", &hash[..], "a value has an unknown type"),
        ("REDIS0015", b"\x1d\x01k", "a value has an unknown type"),
        ("REDIS0015", b"\xf2", "a record has an unknown type"),
        ("VALKEY080", b"\xf3", "importing slots"),
    ] {
        let error = items(&file_of(header, records), 100).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn hashes_of_release_candidates_are_imported() {
    for time in [0, 9] {
        let plain = [&b"\x16\x01a\x01"[..], &[time], b"\x01f\x01v"].concat();
        let packed = [&b"\x17\x01b\x0f\x0f\0\0\0\x03\0\x81f\x02\x81v\x02"[..], &[time], b"\x01\xff"].concat();
        let items = items(&file_of("REDIS0012", &[plain, packed].concat()), 100).unwrap();
        assert_eq!(times(&items), [i64::from(time); 2]);
    }
}

/// Returns a stream of this type with the entry 1-1, and this stated length and last id.
fn stream(code: u8, length: u8, last_ms: u8) -> Vec<u8> {
    let node = b"\x01\x10\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\
                 \x1c\x1c\0\0\0\x0a\0\x01\x01\0\x01\x01\x01\x81a\x02\0\x01\x02\x01\0\x01\0\x01\x01\x01\x04\x01\xff";
    let producers: &[u8] = if code > 21 { b"\x40\x64\x40\x64\0\0\0" } else { b"" };
    [&[code], &node[..], &[length, last_ms, 1, 1, 1, 0, 0, 1, 0], producers].concat()
}

#[test]
fn new_streams_and_wrong_counters_are_restored_only_above_level_6() {
    let at = |level: Level, payload: &[u8]| {
        collection_kind(payload, level).ok_or(RdbError::Format)?;
        decode_collection(payload, level, 100, &|_| true, &mut |_| ControlFlow::Continue(()))
    };
    assert_eq!(at(Level(6), &with_footer(stream(21, 1, 1))), Ok(()));
    for value in [stream(26, 1, 1), stream(27, 1, 1), stream(21, 3, 1), stream(21, 1, 0)] {
        let file = file_of("REDIS0014", &[&value[..1], b"\x01k", &value[1..]].concat());
        let (payload, mut restored) = (with_footer(value), Memory::new());
        assert_eq!(at(Level(6), &payload), Err(RdbError::Format));
        assert_eq!(restore(&mut restored, &"k".into(), payload), Value::OK);
        for mut memory in [restored, load(&items(&file, 100).unwrap())] {
            assert_eq!(memory.line("XLEN k"), Value::Integer(1));
            assert_eq!(memory.line("RINGKV.LASTID k"), Value::bulk("1-1"));
        }
    }
}

#[test]
fn a_type_of_valkey_is_not_restored_as_one_of_redis() {
    for (version, is_restored) in [(12_u16, true), (82, false)] {
        let mut payload = [&b"\x18\0\0\0\0\0\0\0\0\x01\0\x01f\x01v"[..], &version.to_le_bytes()].concat();
        payload.extend(CHECKSUM.checksum(&payload).to_le_bytes());
        assert_eq!(restore(&mut Memory::new(), &"k".into(), payload.into()) == Value::OK, is_restored);
    }
}

#[test]
fn truncated_and_changed_files_are_refused() {
    let file = FIXTURES[1].0;
    for at in 0..file.len() {
        assert!(items(&file[..at], 1 << 20).is_err());
        let mut changed = file.to_vec();
        changed[at] ^= 0x10;
        assert!(items(&changed, 1 << 20).is_err(), "byte {at}");
    }
    let huge = items(b"REDIS0010\0\x01k\x81\x7f\xff\xff\xff\xff\xff\xff\xffv", usize::MAX).unwrap_err();
    assert!(huge.to_string().ends_with("the data end too early"));
}

#[test]
fn only_the_mark_of_a_transfer_may_follow_the_end() {
    let file = FIXTURES[1].0;
    let with = |rest: &[u8]| items(&[file, rest].concat(), 1 << 20);
    assert!(with(&[b'f'; 40]).is_ok());
    for rest in [file, b"\n", &[b'f'; 41]] {
        assert!(matches!(with(rest), Err(SnapshotError::Trailing { offset }) if offset == file.len() as u64));
    }
}

fn dump(memory: &mut Memory, key: &Bytes) -> Bytes {
    let Value::Bulk(payload) = memory.run(0, &["DUMP".into(), key.clone()]) else {
        panic!("{key:?} is absent")
    };
    payload
}

fn restore(memory: &mut Memory, key: &Bytes, payload: Bytes) -> Value {
    memory.run(0, &["RESTORE".into(), key.clone(), "0".into(), in_known_version(payload)])
}

#[test]
fn dumps_of_all_types_are_restored() {
    let (mut source, mut copy) = (original(), Memory::new());
    for key in source.entries().map(|(_, key, _)| key.clone()).collect::<Vec<_>>() {
        assert_eq!(restore(&mut copy, &key, dump(&mut source, &key)), Value::OK);
    }
    assert_eq!(copy.line("XINFO STREAM stream FULL"), source.line("XINFO STREAM stream FULL"));
    assert_eq!(contents(&mut copy), contents(&mut source));
}

#[test]
fn restore_says_why_it_refuses_a_value() {
    let cases: [(&[u8], &str); 3] = [
        // 200 compressed bytes.
        (b"\0\xc3\x0a\x40\xc8\x02aba\xe0\xba\x01\x01ab", "value_bytes_max"),
        (b"\x01\x01\x0bhello world", "value_bytes_max"),
        // No two bytes expand to 200.
        (b"\0\xc3\x02\x40\xc8\0a", "Bad data format"),
    ];
    let mut memory = Memory::new();
    memory.value_bytes_max = 10;
    for (value, words) in cases {
        let reply = restore(&mut memory, &Bytes::from("k"), with_footer(value.to_vec()));
        assert!(matches!(&reply, Value::Error(text) if text.contains(words)), "{reply:?}");
    }
}

#[test]
fn expiring_fields_are_restored_from_level_7_on() {
    for value in [&b"\x18\x07\0\0\0\0\0\0\0\x01\x03\x01f\x01v"[..], b"\x16\x01\x01f\x01v\x09\0\0\0\0\0\0\0"] {
        let (mut memory, payload) = (Memory::new(), with_footer(value.to_vec()));
        let older = decode_collection(&payload, Level(6), 9, &|_| true, &mut |_| ControlFlow::Continue(()));
        assert_eq!(older, Err(RdbError::Unsupported(Unsupported::FieldExpiry)));
        assert_eq!(restore(&mut memory, &Bytes::from("k"), payload), Value::OK);
        assert_eq!(memory.line("HPEXPIRETIME k FIELDS 1 f"), Value::Array(vec![Value::Integer(9)]));
    }
}

fn mutated(bytes: &[u8], changes: &[(prop::sample::Index, u8)]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    changes.iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = *byte);
    bytes
}

proptest! {
    #[test]
    fn pieces_of_a_mutated_file_are_valid(fixture in 0..FIXTURES.len(), changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4)) {
        let file = FIXTURES[fixture].0;
        let unchecked = [mutated(&file[..file.len() - 8], &changes), vec![0; 8]].concat();
        // Each key gets its own keyspace, because a mutation can make two keys equal.
        for key in items(&unchecked, 1 << 20).unwrap_or_default().split(|item| matches!(item, Item::End(_))) {
            load(key);
        }
    }

    #[test]
    fn mutated_payload_is_restored_whole_or_not_at_all(
        key in prop::sample::select(vec!["stream", "list", "large-zset", "hash", "set"]),
        changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
    ) {
        let (key, mut memory) = (Bytes::from(key), Memory::new());
        let payload = dump(&mut original(), &key);
        match restore(&mut memory, &key, with_footer(mutated(&payload[..payload.len() - 10], &changes))) {
            Value::Error(text) => {
                prop_assert!(text == "ERR Bad data format" || text.starts_with("ERR cannot restore"), "{}", text);
                prop_assert_eq!(memory.entries().count(), 0);
            }
            _ => prop_assert_eq!(restore(&mut Memory::new(), &key, dump(&mut memory, &key)), Value::OK),
        }
    }
}
