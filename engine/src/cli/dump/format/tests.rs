use super::*;
use proptest::prelude::*;
use std::io::Cursor;

const HEADER: Header = Header { created_ms: 1_700_000_000_000, keeps_expiry: true };

fn origin() -> Origin {
    Origin {
        identity: Some(ClusterIdentity::new(0, 0, [u64::MAX])),
        nodes: vec!["host:7051".to_owned()],
        lost: 1,
    }
}

fn written(records: &[Record]) -> Vec<u8> {
    let mut writer = Writer::new(Vec::new(), HEADER).unwrap();
    records.iter().for_each(|record| writer.push(record).unwrap());
    let (count, bytes) = writer.finish(&origin()).unwrap();
    assert_eq!(count, u64_of(records.len()));
    bytes
}

fn read(bytes: &[u8]) -> Result<Vec<Record>, FormatError> {
    let mut reader = Reader::new(bytes)?;
    let mut records = Vec::new();
    while let Some(block) = reader.next_block()? {
        records.extend(block);
    }
    Ok(records)
}

fn record(at: u8, length: usize) -> Record {
    Record::string(Database::sharded(at % 3), u64::from(at), vec![at].into(), vec![at; length].into())
}

#[test]
fn only_collections_and_other_spaces_need_format_2() {
    let strings = written(&[record(1, 1)]);
    let record_of_release = [&[1, 1, 0, 0, 0, 0, 0, 0, 0][..], &[1, 0, 0, 0, 1, 0, 0, 0], &[1, 1]].concat();
    assert_eq!((&strings[..8], strings[HEADER_BYTES]), (&b"RINGKVD1"[..], 1));
    assert!(strings[HEADER_BYTES + BLOCK_HEADER_BYTES..].starts_with(&record_of_release));
    let piece = |ends| Record { kind: Kind::Stream, ends, ..record(2, 600_000) };
    let one_shard = Record { database: Database { space: Space::OneShard, namespace: 15 }, ..record(4, 1) };
    let records = [record(1, 1), piece(Export::FIRST), piece(Export::LAST), record(3, 1), one_shard];
    assert_eq!(read(&written(&records)).unwrap(), records);
}

#[test]
fn records_round_trip() {
    assert_eq!(read(&written(&[])).unwrap(), []);
    // The third record has a separate block.
    let records = [record(1, 0), record(2, 700_000), record(3, 3_000_000), record(4, 10)];
    let bytes = written(&records);
    assert_eq!(read(&bytes).unwrap(), records);
    assert_eq!(Reader::new(&bytes[..]).unwrap().header(), HEADER);
}

#[test]
fn origin_is_read_unless_the_dump_is_of_an_earlier_release() {
    let origin_of = |bytes: &[u8]| {
        let mut reader = Reader::new(bytes).unwrap();
        assert_eq!(reader.next_block().unwrap(), None);
        reader.origin().cloned()
    };
    let mut bytes = written(&[]);
    assert_eq!(origin_of(&bytes), Some(origin()));
    bytes.truncate(HEADER_BYTES + BLOCK_HEADER_BYTES + 8);
    assert!(matches!(read(&bytes), Err(FormatError::Truncated { .. })));
    bytes[MAGIC.len()..][..4].copy_from_slice(&KEEPS_EXPIRY.to_le_bytes());
    let crc = crc32c::crc32c(&bytes[..HEADER_BYTES - 4]);
    bytes[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(origin_of(&bytes), None);
}

#[test]
fn reading_resumes_at_any_block() {
    let records: Vec<Record> = (0..10).map(|at| record(at, 400_000)).collect();
    let bytes = written(&records);
    let mut reader = Reader::new(Cursor::new(&bytes)).unwrap();
    let mut positions = vec![reader.position()];
    while reader.next_block().unwrap().is_some() {
        positions.push(reader.position());
    }
    assert!(positions.len() > 4, "{positions:?}");
    for position in positions {
        let mut reader = Reader::new(Cursor::new(&bytes)).unwrap();
        reader.go_on(position).unwrap();
        let mut rest = Vec::new();
        while let Some(block) = reader.next_block().unwrap() {
            rest.extend(block);
        }
        assert_eq!(rest, records[usize::try_from(position.1).unwrap()..]);
    }
}

#[test]
fn a_truncated_dump_is_detected() {
    let bytes = written(&[record(1, 10), record(2, 1_500_000)]);
    for length in [24, 30, 33, 40, 100, bytes.len() - 20, bytes.len() - 17, bytes.len() - 1] {
        let error = read(&bytes[..length]).unwrap_err();
        assert!(matches!(error, FormatError::Truncated { .. }), "at {length}");
        assert!(error.to_string().contains(&format!("truncated at byte {length}:")), "{error}");
    }
    for length in 0..24 {
        assert!(matches!(read(&bytes[..length]), Err(FormatError::NotADump)), "at {length}");
    }
}

#[test]
fn a_second_dump_is_noticed() {
    let bytes = written(&[record(1, 10)]);
    let error = read(&bytes.repeat(2)).unwrap_err();
    assert!(
        matches!(error, FormatError::Concatenated { offset } if offset == u64_of(bytes.len())),
        "{error}"
    );
    let padded = [bytes, vec![0; 512]].concat();
    assert_eq!(read(&padded).unwrap(), [record(1, 10)]);
}

#[test]
fn a_missing_block_is_noticed() {
    let blocks: Vec<Record> = (1..4).map(|at| record(at, 2_000_000)).collect();
    let bytes = written(&blocks);
    let one = BLOCK_HEADER_BYTES + RECORD_META_BYTES + 1 + 2_000_000;
    let cut = [&bytes[..HEADER_BYTES + one], &bytes[HEADER_BYTES + 2 * one..]].concat();
    assert!(matches!(read(&cut), Err(FormatError::Damaged { .. })));
}

#[test]
fn an_announced_length_costs_nothing() {
    let mut bytes = written(&[])[..HEADER_BYTES].to_vec();
    bytes.push(RECORDS);
    bytes.extend(BLOCK_BYTES_MAX.to_le_bytes());
    bytes.extend([0; 4]);
    assert!(matches!(read(&bytes), Err(FormatError::Truncated { .. })));
    let at = HEADER_BYTES + 1;
    bytes[at..at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
    assert!(matches!(read(&bytes), Err(FormatError::Damaged { .. })));
}

proptest! {
    #[test]
    fn a_flipped_bit_is_noticed(at in 0_usize..10_000, bit in 0..8_u32) {
        let records = [record(1, 10), record(2, 100), record(3, 0)];
        let mut bytes = written(&records);
        let at = at % bytes.len();
        bytes[at] ^= 1 << bit;
        prop_assert!(read(&bytes).is_err(), "byte {at}");
    }

    #[test]
    fn any_bytes_are_read_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), headed: bool) {
        let mut all = if headed { written(&[])[..HEADER_BYTES].to_vec() } else { Vec::new() };
        all.extend(bytes);
        let _ = read(&all);
    }
}
