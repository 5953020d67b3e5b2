//! Compares young values in front of a map with a map alone.

use std::collections::BTreeMap;
use std::convert::Infallible;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

type Map = BTreeMap<Bytes, Bytes>;

/// Returns keys that are stored inline, and longer ones; some belong to the state machine, and some are rows.
fn key(number: u16) -> Bytes {
    (number * 3).to_be_bytes().repeat(usize::from(1 + number % 20)).into()
}

fn store(map: &mut Map, write: Write<'_>) {
    match write {
        Write::Put { key, value } => map.insert(key.to_vec().into(), value.to_vec().into()),
        Write::Delete { key } => map.remove(key),
        Write::DeleteRange { .. } => unreachable!("no test removes a range"),
    };
}

fn compare(young: &Young, stored: &Map, model: &Map, (start, end, limit): (u16, u16, usize)) {
    let (start, end) = (key(start), key(end));
    let look = |map: &Map| map.get(&start).cloned().map_or(Lookup::Missing, Lookup::Found);
    assert_eq!(young.get(&start).unwrap_or_else(|| look(stored)), look(model));
    let is_in = |(key, _): &(&Bytes, &Bytes)| (&start..&end).contains(key);
    let keys = |visit: &mut KeyVisitor<'_>| {
        let _ = stored.iter().filter(is_in).try_for_each(|(key, _)| visit(key, None));
        Ok::<(), Infallible>(())
    };
    let load = |key: &[u8]| {
        assert_eq!(young.get(key), None, "a hidden value is not read");
        Ok(stored[key].clone())
    };
    let Ok(page) = young.scan(&start[..]..&end[..], limit, 3000, keys, load);
    assert_eq!(page, ScanPage::of(model.iter().filter(is_in), limit, 3000));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn reads_and_stored_states_match_the_model(
        steps in vec((0..600_u16, any::<bool>(), 0..300_u16, (0..600_u16, 0..600_u16, 0..200_usize)), 0..1000),
    ) {
        let (mut young, mut stored, mut states) = (Young::default(), Map::new(), vec![Map::new()]);
        let mut earlier = (young.clone(), stored.clone(), Map::new());
        for (index, (number, is_put, action, range)) in (1_u64..).zip(steps) {
            let (key, value, mut model) = (key(number), index.to_le_bytes().repeat(range.2 % 12), states[states.len() - 1].clone());
            let write = if is_put { Write::Put { key: &key, value: &value } } else { Write::Delete { key: &key } };
            young.apply(&WriteSet { applied: Applied { index, term: 1 }, writes: &[write], shared: &[] }, &[]);
            store(&mut model, write);
            states.push(model.clone());
            // A flush fails (0), has stored the table (1), or is complete (2).
            if action < 3 && let Some((table, applied)) = young.freeze() && action > 0 {
                earlier = (young.clone(), stored.clone(), model.clone());
                table.writes().for_each(|write| store(&mut stored, write));
                prop_assert_eq!(&stored, &states[usize::try_from(applied.index).unwrap()]);
                if action == 2 {
                    young.release();
                }
            }
            compare(&young, &stored, &model, range);
            compare(&earlier.0, &earlier.1, &earlier.2, range);
        }
    }
}

#[test]
fn shared_values_are_not_copied_and_overwritten_ones_are_not_stored() {
    let (mut young, shared) = (Young::default(), [Bytes::from(vec![7; 4096])]);
    let writes = [&[1; 4096], &shared[0][..]].map(|value| Write::Put { key: b"key", value });
    young.apply(&WriteSet { applied: Applied { index: 1, term: 1 }, writes: &writes, shared: &shared }, &[]);
    assert!(matches!(young.get(b"key"), Some(Lookup::Found(value)) if value.as_ptr() == shared[0].as_ptr()));
    assert!(young.freeze().unwrap().0.writes().eq([writes[1]]));
    assert!(young.bytes() > 2 * 4096);
    young.release();
    assert!(young.bytes() == 0 && young.freeze().is_none());
}

/// Sets the keys with these numbers to the index of the write set. They differ only after the bytes that sorting
/// compares first.
fn put_all(young: &mut Young, index: u8, numbers: impl Iterator<Item = u16>) {
    let (keys, value) = (Vec::from_iter(numbers.map(long_key)), [index]);
    let writes = Vec::from_iter(keys.iter().map(|key| Write::Put { key, value: &value }));
    let applied = Applied { index: index.into(), term: 1 };
    young.apply(&WriteSet { applied, writes: &writes, shared: &[] }, &[]);
}

fn long_key(number: u16) -> Bytes {
    [&[1; 16][..], &number.to_be_bytes()].concat().into()
}

#[test]
fn clones_of_a_large_table_keep_their_state() {
    let mut young = Young::default();
    put_all(&mut young, 1, (0..5000).rev().map(|number| 2 * number));
    let earlier = young.clone();
    put_all(&mut young, 2, (0..10_000).rev());
    // The later state is scanned first, so the earlier one finds keys in the shared order that it does not have.
    for (young, step, value) in [(&young, 1, [2]), (&earlier, 2, [1])] {
        let value = Bytes::copy_from_slice(&value);
        let items = Vec::from_iter((0..10_000).step_by(step).map(|number| (long_key(number), value.clone())));
        let none = |_: &mut KeyVisitor<'_>| Ok::<(), Infallible>(());
        let Ok(page) = young.scan(&[1][..]..&[2][..], usize::MAX, usize::MAX, none, |_| unreachable!());
        assert!(page.items == items && young.values() == items.len());
        assert!(items.iter().all(|(key, _)| young.get(key) == Some(Lookup::Found(value.clone()))));
        let (table, _) = young.clone().freeze().unwrap();
        assert!(table.writes().eq(items.iter().map(|(key, value)| Write::Put { key, value })));
    }
    assert_eq!(earlier.get(&long_key(1)), None);
}

#[test]
#[should_panic(expected = "agree on all ids")]
fn a_scan_notices_that_a_clone_has_got_writes() {
    let mut young = Young::default();
    put_all(&mut young, 1, 0..1);
    let mut clone = young.clone();
    put_all(&mut young, 2, 1..2);
    put_all(&mut clone, 2, 2..3);
    for young in [young, clone] {
        let Ok(()) =
            young.visit(&[1], &[2], &mut |_, _| ControlFlow::Continue(()), |_| Ok::<(), Infallible>(()));
    }
}

#[test]
fn rewritten_pages_and_heads_count_only_as_far_as_they_grow() {
    let mut young = Young::default();
    for index in 1..=100 {
        let value = vec![HEAD_KIND; 4000 + usize::try_from(index).unwrap()];
        let writes = [&[ROW_TAG, 1], &[1, 1]].map(|key| Write::Put { key, value: &value });
        young.apply(&WriteSet { applied: Applied { index, term: 1 }, writes: &writes, shared: &[] }, &[]);
    }
    assert_eq!(young.bytes(), 2 * 4100 + 101 * (WRITE_OVERHEAD_BYTES + 2));
}

#[test]
fn backlog_counts_every_entry_and_a_part_of_the_pages() {
    let (mut young, page) = (Young::default(), [1; 4096]);
    let apply = |young: &mut Young, index, key: &[u8]| {
        let writes = [Write::Put { key, value: &page }];
        young.apply(&WriteSet { applied: Applied { index, term: 1 }, writes: &writes, shared: &[] }, &[]);
    };
    apply(&mut young, 1, &[1, 1]);
    let one = young.bytes();
    assert_eq!(young.backlog_bytes(), one);
    (2..6).for_each(|row| apply(&mut young, row.into(), &[ROW_TAG, row]));
    assert_eq!((young.bytes(), young.backlog_bytes()), (5 * one, 2 * one));
    apply(&mut young, 1001, &[ROW_TAG, 2]);
    assert_eq!((young.bytes(), young.backlog_bytes()), (5 * one, 1000 * WRITE_OVERHEAD_BYTES));
}
