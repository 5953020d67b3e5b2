use std::collections::BTreeSet;

use super::*;

const BEGINNINGS: [&[u8]; 7] = [b"a", b"b:", b"c", b"{t}", b"{t}\xff", b"{t~", b"{}"];
const WHOLE: &[u16] = &[16383];
const SPLIT: &[u16] = &[4095, 8191, 8192, 16383];

/// Returns keys in the order of a scan.
fn keys() -> Vec<Bytes> {
    let numbered = |beginning| (0..60).map(move |at: u32| [beginning, at.to_string().as_bytes()].concat());
    let mut keys: Vec<Bytes> = BEGINNINGS.into_iter().flat_map(numbered).map(Bytes::from).collect();
    keys.sort_by_key(|key| (slot_of(key), key.clone()));
    keys
}

fn those(keys: &[Bytes], is_wanted: impl Fn(&Bytes) -> bool) -> Vec<Bytes> {
    keys.iter().filter(|key| is_wanted(key)).cloned().collect()
}

/// Scans to the end. `shards` gives for each request the last slots of the shards: in the client's map, and in the replicas
/// that answer. Returns the keys and the number of requests.
fn scan(
    keys: &[Bytes],
    mut cursor: Cursor,
    limit: u32,
    shards: impl Fn(usize) -> (&'static [u16], &'static [u16]),
) -> (Vec<Bytes>, usize) {
    let stored: BTreeSet<Bytes> = keys.iter().map(|key| position(slot_of(key), key)).collect();
    let (mut found, mut requests) = (Vec::new(), 0);
    while let Some((slot, op)) = cursor.request(limit, ReadConsistency::Stale, true) {
        let Op::Scan { start, end, .. } = op else { panic!("a scan") };
        let ((listed, served), limit) = (shards(requests), limit as usize);
        let last = |ends: &[u16]| *ends.iter().find(|end| **end >= slot).unwrap();
        let is_wanted =
            |at: &&Bytes| slot_of_position(at) <= last(served) && end.as_ref().is_none_or(|end| *at < end);
        let page: Vec<_> = stored.range(start..).take_while(is_wanted).take(limit).collect();
        let next = page.get(limit - 1).map(|at| [&at[..], &[0]].concat().into());
        let value = crate::Value { data: Bytes::new(), version: 1 };
        let items = page.iter().map(|at| ScanItem { key: at.slice(2..), value: value.clone() }).collect();
        let items = cursor.advance(Answer::Scan { items, next, freshness: None }, last(listed)).unwrap();
        found.extend(items.into_iter().map(|item| item.key));
        requests += 1;
    }
    (found, requests)
}

#[test]
fn each_key_is_returned_once_if_replicas_lag_behind_splits() {
    let keys = keys();
    for prefix in BEGINNINGS.into_iter().chain([&b""[..], b"{t", b"b:7", b"none"]) {
        let expected = those(&keys, |key| key.starts_with(prefix));
        for (limit, served) in [(1, SPLIT), (7, SPLIT), (7, WHOLE), (1000, &[8191, 16383])] {
            let found = scan(&keys, Cursor::of_prefix(prefix.into()), limit, |_| (SPLIT, served)).0;
            assert_eq!(found, expected, "{prefix:?}, {limit}");
        }
    }
}

#[test]
fn each_key_is_returned_once_if_shards_split_during_any_request() {
    let keys = keys();
    for split_at in 0..12 {
        let since = |request, first| if request >= first { SPLIT } else { WHOLE };
        let shards = |request| (since(request, split_at), since(request, split_at + 1));
        assert_eq!(scan(&keys, Cursor::of_prefix(Bytes::new()), 40, shards).0, keys, "{split_at}");
    }
}

#[test]
fn scan_of_slots_ends_at_the_last_one() {
    let (keys, tagged) = (keys(), slot_of(b"t"));
    for slots in [(0, 4095), (3000, 9000), (tagged, tagged), (16383, 16383)] {
        let expected = those(&keys, |key| SlotRange::from(slots).contains(slot_of(key)));
        assert_eq!(scan(&keys, Cursor::of_slots(slots), 7, |_| (SPLIT, WHOLE)).0, expected, "{slots:?}");
    }
}

#[test]
fn scan_continues_at_any_position() {
    let keys = keys();
    for prefix in [&b""[..], b"b:", b"{t}", b"{t}3"] {
        for from in keys.iter().step_by(13) {
            let mut cursor = Cursor::of_prefix(prefix.into());
            cursor.seek(slot_of(from), from);
            let is_wanted =
                |key: &Bytes| key.starts_with(prefix) && (slot_of(key), key) >= (slot_of(from), from);
            assert_eq!(scan(&keys, cursor, 50, |_| (SPLIT, SPLIT)).0, those(&keys, is_wanted), "{from:?}");
        }
    }
}

#[test]
fn other_keys_of_a_slot_are_skipped() {
    let keys: Vec<Bytes> = (0..3000).map(|at| format!("{at:04}{{t}}").into()).collect();
    let (found, requests) = scan(&keys, Cursor::of_prefix("150".into()), 20, |_| (WHOLE, WHOLE));
    assert_eq!((found.len(), requests), (10, 3));
    let tagged = scan(&keys, Cursor::of_prefix("1500{t}".into()), 20, |_| (SPLIT, SPLIT));
    assert_eq!(tagged, (vec!["1500{t}".into()], 1));
}

#[test]
fn other_answers_do_not_move_a_cursor() {
    let mut cursor = Cursor::of_slots((5, 9));
    assert_eq!((cursor.advance(Answer::Counted { count: 1 }, 9), cursor.slot()), (None, Some(5)));
    let mut cursor = DatabaseCursor(Some(7));
    let page = |next: &'static str, key| Value::Array(vec![Value::bulk(next), Value::Array(vec![key])]);
    for reply in [Value::Null, page("x", Value::bulk("a")), page("9", Value::Null)] {
        assert_eq!((cursor.advance(&reply), cursor), (None, DatabaseCursor(Some(7))));
    }
}

#[test]
fn database_scan_ends_at_cursor_zero() {
    let page =
        |next: &'static str| Value::Array(vec![Value::bulk(next), Value::Array(vec![Value::bulk("a")])]);
    let mut cursor = DatabaseCursor::START;
    assert_eq!(cursor.command(5).unwrap(), ["SCAN", "0", "COUNT", "5"]);
    assert_eq!(cursor.advance(&page("17")).unwrap(), ["a"]);
    assert_eq!(cursor.command(5).unwrap()[1], "17");
    assert_eq!(cursor.advance(&page("0")).unwrap(), ["a"]);
    assert_eq!(cursor.command(5), None);
}
