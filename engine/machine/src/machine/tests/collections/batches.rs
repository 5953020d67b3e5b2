//! Batch boundaries and restarts change nothing, and a batch writes a hot collection once.

use proptest::prelude::*;

use super::*;

const KEYS: [&str; 3] = ["{t}a", "{t}b", "{t}c"];

#[derive(Clone, Debug)]
enum Step {
    /// The commands, and how many sequences its session goes back.
    Program(Space, String, u64),
    Put(&'static str),
    Delete(&'static str),
    /// Collects the first body of each of the last entries, garbage or not.
    Collect,
}

fn line() -> impl Strategy<Value = String> {
    let key = || prop::sample::select(&KEYS[..]);
    (0..14, key(), key(), 1..200_usize).prop_map(|(kind, key, other, number)| match kind {
        0..3 => push(key, number),
        3 => format!("LPOP {key} {number}"),
        4 => (0..number).fold(format!("SADD {key}"), |line, member| format!("{line} {member:090}x")),
        5 => format!("SPOP {key} {number}"),
        6 => format!("SUNIONSTORE {key} {other}"),
        7 => format!("RENAME {key} {other}"),
        8 => format!("COPY {key} {other} REPLACE"),
        9 => format!("PEXPIRE {key} {number}"),
        10 => format!("DEL {key}"),
        11 => format!("SET {key} x"),
        12 => format!("LRANGE {key} 0 -1"),
        _ => "SCAN 0 COUNT 1".to_owned(),
    })
}

fn step() -> impl Strategy<Value = Step> {
    let space = prop::sample::select(vec![Space::Sharded, Space::OneShard]);
    let program = (space, prop::collection::vec(line(), 1..4), 0..2_u64);
    prop_oneof![
        10 => program.prop_map(|(space, lines, back)| Step::Program(space, lines.join("; "), back)),
        1 => prop::sample::select(&KEYS[..]).prop_map(Step::Put),
        1 => prop::sample::select(&KEYS[..]).prop_map(Step::Delete),
        2 => Just(Step::Collect),
    ]
}

fn entry_of(index: u64, step: &Step) -> MachineEntry {
    let (time_ms, place) = (10 * index, place_of("t"));
    match step {
        Step::Program(space, lines, back) => {
            let (sequence, acked_below) = (index - back, index.saturating_sub(3));
            let session = Some(Session { client: 1, sequence, acked_below, since: Some(0) });
            Request { session, time_ms, value_bytes_max: 9000, ..Request::new(*space, 0, lines) }.entry(index)
        }
        Step::Put(key) => entry(
            index,
            time_ms,
            None,
            &[Mutation::Put { place, key: key.as_bytes(), value: NewValue::plain(b"x") }],
        ),
        Step::Delete(key) => entry(index, time_ms, None, &[Mutation::Delete { place, key: key.as_bytes() }]),
        Step::Collect => {
            let bodies =
                (1..index).flat_map(|index| [0, place.slot].map(|slot| BodyId { slot, index, ordinal: 0 }));
            normal(index, encode_collect(&bodies.collect::<Vec<_>>()))
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn replicas_agree_and_no_row_outlives_its_key(
        steps in prop::collection::vec(step(), 1..90),
        batch in 2..40_usize,
    ) {
        let entries: Vec<_> = (1..).zip(&steps).map(|(index, step)| entry_of(index, step)).collect();
        let [mut single, mut batched, mut follower] = [(); 3].map(|()| machine());
        let (mut expected, mut found) = (Vec::new(), Vec::new());
        for entry in entries.chunks(1) {
            expected.extend(single.apply(entry).expect("apply").outcomes);
            single = Machine::open(Arc::clone(single.engine()), founders()).expect("a machine");
        }
        for entries in entries.chunks(batch) {
            found.extend(batched.apply(entries).expect("apply").outcomes);
        }
        let unwanted = entries.iter().map(|entry| MachineEntry { want_outcome: false, ..entry.clone() });
        follower.apply(&unwanted.collect::<Vec<_>>()).expect("apply");
        prop_assert!(expected == found);
        let state = |machine: &Machine| records(machine, &[], &[u8::MAX]);
        prop_assert!(state(&single) == state(&batched) && state(&single) == state(&follower));
        prop_assert!(verify_collections(batched.engine().as_ref()).expect("verified").is_empty());
        for request in [sharded, one_shard] {
            // Expired heads are not visible to DEL.
            request("MSET {t}a x {t}b x {t}c x").apply(&mut batched);
        }
        let garbage = walk(&batched);
        collect(&mut batched, garbage);
        prop_assert_eq!(rows(&batched), 0);
    }
}

#[test]
fn a_batch_writes_and_reports_a_hot_collection_once() {
    let mut machine = machine();
    machine.report_writes(true);
    let entries: Vec<_> = (1..=50).map(|index| sharded(&push("k", 10)).entry(index)).collect();
    machine.apply(&entries).expect("apply");
    let key = Bytes::copy_from_slice(StoredKeyBuf::in_space(Space::Sharded, 0, b"k").as_bytes());
    assert_eq!(
        machine.take_report().written,
        [Written { key: key.clone(), version: 50, length: 500, added: 0 }]
    );
    machine.apply(&[sharded("LPOP k").entry(51), sharded("DEL k").entry(52)]).expect("apply");
    assert_eq!(machine.take_report().written, [Written { key, version: 0, length: 0, added: 0 }]);
}
