//! Examples for the machine. `reference` compares it with a reference machine on random logs.

mod bundles;
mod collections;
mod compression;
mod expiry;
mod programs;
mod reference;
mod removals;
mod sessions;
mod split;
mod topology;

use raft::{ConfChange, ConfChangeStep, NodeId};

use super::command::{
    Expected, KeyPlace, META_TAG, Mutation, NewValue, Record, Session, StoredKeyBuf, encode, encode_removal,
};
use super::*;
use crate::cluster::level::Level;
use crate::store::{Lookup, MemEngine, ReadTier};

const PLACE: KeyPlace = KeyPlace { namespace: 0, slot: 42 };

/// The founding membership of every test's group.
fn founders() -> ConfState {
    ConfState { voters: [1, 2, 3].map(NodeId).to_vec(), ..ConfState::default() }
}

fn machine() -> Machine {
    Machine::open(Arc::new(MemEngine::new()), founders()).expect("a machine")
}

fn put<'a>(key: &'a str, data: &'a str) -> Mutation<'a> {
    Mutation::Put { place: PLACE, key: key.as_bytes(), value: NewValue::plain(data.as_bytes()) }
}

fn put_until<'a>(key: &'a str, data: &'a str, expiry_ms: u64) -> Mutation<'a> {
    let value = NewValue { data: data.as_bytes(), flags: 0, expiry_ms };
    Mutation::Put { place: PLACE, key: key.as_bytes(), value }
}

fn delete(key: &str) -> Mutation<'_> {
    Mutation::Delete { place: PLACE, key: key.as_bytes() }
}

fn swap<'a>(key: &'a str, expected: Expected<'a>, new: Option<&'a str>) -> Mutation<'a> {
    let new = new.map(|data| NewValue::plain(data.as_bytes()));
    Mutation::CompareAndSwap { place: PLACE, key: key.as_bytes(), expected, new }
}

fn stamp(client: u64, sequence: u64, acked_below: u64) -> Option<Session> {
    Some(Session { client, sequence, acked_below, since: None })
}

fn entry(index: u64, time_ms: u64, session: Option<Session>, mutations: &[Mutation<'_>]) -> MachineEntry {
    normal(index, encode(time_ms, index, session, mutations))
}

fn normal(index: u64, payload: Bytes) -> MachineEntry {
    MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: true }
}

/// Applies the entry with the next index, and returns its outcome.
fn next(machine: &mut Machine, entry: impl FnOnce(u64) -> MachineEntry) -> Outcome {
    let entry = entry(machine.applied().index + 1);
    machine.apply(&[entry]).expect("apply").outcomes.remove(0).1
}

fn place_of(key: &str) -> KeyPlace {
    KeyPlace { namespace: 0, slot: net::slot::slot_of(key.as_bytes()) }
}

/// Reads a page of a namespace, from a position to the end of a slot.
fn scan_values(
    machine: &Machine,
    (namespace, start, last): (u8, &ScanPosition, u16),
    now_ms: u64,
    limit: usize,
    bytes_max: usize,
) -> ScanValues {
    let (from, end) =
        (StoredKeyBuf::new(namespace, start.slot, &start.key), command::slot_range_end(namespace, last));
    let page = machine.engine().scan(from.as_bytes(), &end, limit, bytes_max).expect("scan");
    ScanValues::of(page, start, now_ms, bytes_max).expect("intact records")
}

fn records(machine: &Machine, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
    machine.engine().scan(start, end, usize::MAX, usize::MAX).expect("scan").items
}

/// Applies one command and returns its outcome.
fn run(machine: &mut Machine, time_ms: u64, session: Option<Session>, mutations: &[Mutation<'_>]) -> Outcome {
    let index = machine.applied().index + 1;
    let batch = machine.apply(&[entry(index, time_ms, session, mutations)]).expect("apply");
    assert_eq!(batch.applied, Applied { index, term: 1 });
    assert_eq!(batch.outcomes.len(), 1);
    assert_eq!(batch.outcomes[0].0, index);
    batch.outcomes.into_iter().next().expect("one outcome").1
}

fn one(machine: &mut Machine, mutation: Mutation<'_>) -> MutationOutcome {
    match run(machine, 1, None, &[mutation]) {
        Outcome::One(outcome) => outcome,
        other => panic!("one mutation gave {other:?}"),
    }
}

fn read(machine: &Machine, key: &str, now_ms: u64) -> Option<(String, u64)> {
    let engine = machine.engine().as_ref();
    match read_value(engine, 0, 42, key.as_bytes(), now_ms, ReadTier::All).expect("read") {
        ReadValue::Found(value) => {
            Some((String::from_utf8(value.data.to_vec()).expect("text"), value.version))
        }
        ReadValue::Missing => None,
        ReadValue::NotInMemory => panic!("a read of every tier answers"),
    }
}

#[test]
fn puts_and_deletes_return_their_outcomes() {
    let mut machine = machine();
    assert_eq!(one(&mut machine, put("a", "1")), MutationOutcome::Put { version: 1 });
    assert_eq!(one(&mut machine, put("a", "2")), MutationOutcome::Put { version: 2 });
    assert_eq!(read(&machine, "a", 1), Some(("2".to_owned(), 2)));
    assert_eq!(one(&mut machine, delete("a")), MutationOutcome::Deleted { existed: true });
    assert_eq!(one(&mut machine, delete("a")), MutationOutcome::Deleted { existed: false });
    assert_eq!(read(&machine, "a", 1), None);
}

#[test]
fn a_swap_needs_the_expected_value() {
    let mut machine = machine();
    let refused = |current| MutationOutcome::NotSwapped { current };
    assert_eq!(one(&mut machine, swap("a", Expected::Version(0), Some("x"))), refused(None));
    assert_eq!(one(&mut machine, swap("a", Expected::Value(b""), Some("x"))), refused(None));
    let swapped = |version| MutationOutcome::Swapped { version };
    assert_eq!(one(&mut machine, swap("a", Expected::Absent, Some("1"))), swapped(3));
    assert_eq!(one(&mut machine, swap("a", Expected::Absent, Some("x"))), refused(Some(3)));
    assert_eq!(one(&mut machine, swap("a", Expected::Version(2), Some("x"))), refused(Some(3)));
    assert_eq!(one(&mut machine, swap("a", Expected::Value(b"2"), Some("x"))), refused(Some(3)));
    assert_eq!(read(&machine, "a", 1), Some(("1".to_owned(), 3)));
    assert_eq!(one(&mut machine, swap("a", Expected::Version(3), Some("2"))), swapped(7));
    assert_eq!(one(&mut machine, swap("a", Expected::Value(b"2"), None)), swapped(8));
    assert_eq!(read(&machine, "a", 1), None);
}

#[test]
fn a_batch_is_all_or_nothing_and_sees_itself() {
    let mut machine = machine();
    let both = run(&mut machine, 1, None, &[put("a", "1"), swap("a", Expected::Version(1), Some("2"))]);
    let expected = [MutationOutcome::Put { version: 1 }, MutationOutcome::Swapped { version: 1 }];
    assert_eq!(both.mutations(), expected);
    let mutations = [put("b", "x"), delete("a"), swap("a", Expected::Version(1), Some("3")), put("c", "x")];
    let refused = run(&mut machine, 1, None, &mutations);
    let none = MutationOutcome::NotApplied;
    assert_eq!(refused.mutations(), [none, none, MutationOutcome::NotSwapped { current: None }, none]);
    assert_eq!(read(&machine, "a", 1), Some(("2".to_owned(), 1)));
    assert_eq!((read(&machine, "b", 1), read(&machine, "c", 1)), (None, None));
    assert_eq!(run(&mut machine, 1, None, &[]).mutations(), []);
}

#[test]
fn entries_of_one_batch_see_each_other_and_a_refused_one_leaves_no_trace() {
    let mut machine = machine();
    one(&mut machine, put("a", "0"));
    let entries = [
        entry(2, 1, None, &[put("a", "1")]),
        entry(3, 1, None, &[put("a", "x"), delete("a"), swap("a", Expected::Version(1), None)]),
        entry(4, 1, None, &[swap("a", Expected::Value(b"1"), Some("2"))]),
        entry(5, 1, None, &[delete("b")]),
        entry(6, 1, None, &[put("b", "1"), delete("b"), delete("b")]),
    ];
    let outcomes = machine.apply(&entries).expect("apply").outcomes;
    let deleted = |existed| MutationOutcome::Deleted { existed };
    assert_eq!(outcomes[1].1.mutations()[2], MutationOutcome::NotSwapped { current: None });
    assert_eq!(outcomes[2].1, Outcome::One(MutationOutcome::Swapped { version: 4 }));
    assert_eq!(outcomes[3].1, Outcome::One(deleted(false)));
    assert_eq!(outcomes[4].1.mutations()[1..], [deleted(true), deleted(false)]);
    assert_eq!(read(&machine, "a", 1), Some(("2".to_owned(), 4)));
    assert_eq!(read(&machine, "b", 1), None);
}

#[test]
fn expiry_follows_the_entries_clock_which_never_runs_back() {
    let mut machine = machine();
    run(&mut machine, 100, None, &[put_until("a", "1", 200)]);
    assert_eq!(read(&machine, "a", 199), Some(("1".to_owned(), 1)));
    assert_eq!(read(&machine, "a", 200), None);
    let present = run(&mut machine, 199, None, &[swap("a", Expected::Absent, Some("x"))]);
    assert_eq!(present.mutations(), [MutationOutcome::NotSwapped { current: Some(1) }]);
    run(&mut machine, 250, None, &[put("b", "1")]);
    // A new leader's clock is behind: expired values stay expired.
    let deleted = run(&mut machine, 150, None, &[delete("a")]);
    assert_eq!(deleted.mutations(), [MutationOutcome::Deleted { existed: false }]);
    assert_eq!(machine.clock_ms(), 250);
    run(&mut machine, 150, None, &[put_until("c", "1", 240)]);
    let mut machine = Machine::open(Arc::clone(machine.engine()), founders()).expect("a restart");
    assert_eq!(machine.clock_ms(), 250);
    let swapped = run(&mut machine, 160, None, &[swap("c", Expected::Absent, Some("2"))]);
    assert_eq!(swapped.mutations(), [MutationOutcome::Swapped { version: 6 }]);
}

#[test]
fn expired_values_are_removed_but_not_newer_ones() {
    let mut machine = machine();
    run(&mut machine, 100, None, &[put_until("gone", "1", 200), put_until("kept", "1", 200)]);
    run(&mut machine, 100, None, &[put_until("refused", "1", 110), swap("none", Expected::Version(9), None)]);
    run(&mut machine, 150, None, &[put_until("kept", "2", 900), put_until("swapped", "1", 160)]);
    run(&mut machine, 170, None, &[swap("swapped", Expected::Absent, Some("2"))]);
    let stored = |machine: &Machine| {
        let page = machine.engine().scan(&[], &[0xff], usize::MAX, usize::MAX).expect("scan");
        let is_due = |key: &Bytes| key.starts_with(&[META_TAG, b'e']);
        let due = page.items.iter().filter(|(key, _)| is_due(key)).count();
        let data = page.items.iter().filter(|(key, _)| key[0] != META_TAG);
        let names = data.map(|(key, _)| String::from_utf8_lossy(&key[4..]).into_owned());
        (names.collect::<Vec<_>>(), due)
    };
    assert_eq!(stored(&machine), (["gone", "kept", "swapped"].map(str::to_owned).to_vec(), 4));
    // Expired values are removed only at the entries that the log determines, also after a restart.
    let mut machine = Machine::open(Arc::clone(machine.engine()), founders()).expect("a restart");
    for index in 5..=SWEEP_EVERY {
        assert_eq!(stored(&machine).1, 4, "before entry {index}");
        run(&mut machine, 500, None, &[put("other", "1")]);
    }
    assert_eq!(stored(&machine), (["kept", "other", "swapped"].map(str::to_owned).to_vec(), 1));
    assert_eq!(read(&machine, "kept", 500), Some(("2".to_owned(), 3)));
    assert_eq!(read(&machine, "swapped", 500), Some(("2".to_owned(), 4)));
    assert_eq!(
        one(&mut machine, swap("gone", Expected::Absent, Some("3"))),
        MutationOutcome::Swapped { version: SWEEP_EVERY + 1 }
    );
    // More values are due than one sweep removes: the next sweeps continue.
    for index in machine.applied().index + 1..=3 * SWEEP_EVERY {
        let keys: Vec<String> = (0..4).map(|at| format!("many{index}-{at}")).collect();
        let puts: Vec<_> = keys.iter().map(|key| put_until(key, "1", 600)).collect();
        run(&mut machine, 500, None, &puts);
    }
    for round in 0..6 {
        let many = stored(&machine).1;
        assert!(many <= 1 || round < 5, "{many} left in round {round}");
        for _ in 0..SWEEP_EVERY {
            run(&mut machine, 800, None, &[]);
        }
    }
    assert_eq!(stored(&machine), (["gone", "kept", "other", "swapped"].map(str::to_owned).to_vec(), 1));
}

#[test]
fn a_removal_entry_removes_due_values() {
    let mut machine = machine();
    let removal = |index, time_ms| {
        let payload = encode_removal(time_ms, index);
        MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: false }
    };
    let stored = |machine: &Machine, key: &str| {
        let key = StoredKeyBuf::new(PLACE.namespace, PLACE.slot, key.as_bytes());
        matches!(machine.engine().get(key.as_bytes(), ReadTier::All), Ok(Lookup::Found(_)))
    };
    run(&mut machine, 100, None, &[put_until("a", "1", 200), put_until("b", "1", 900), put("c", "1")]);
    assert_eq!(machine.times(), Times { clock_ms: 100, ahead_ms: 0, due_ms: 200, version_lead: 0 });
    machine.apply(&[removal(2, 199)]).expect("apply");
    assert!(stored(&machine, "a"), "not before it is due");
    machine.apply(&[removal(3, 200)]).expect("apply");
    assert!(!stored(&machine, "a") && stored(&machine, "b") && stored(&machine, "c"));
    assert_eq!(
        machine.times(),
        Times { clock_ms: 200, ahead_ms: 0, due_ms: 960, version_lead: 0 },
        "rounded up"
    );
    // The removal entry is in one batch with the write to remove, and the next leader's clock is behind.
    let late = entry(4, 950, None, &[put_until("d", "1", 970)]);
    machine.apply(&[late, removal(5, 990), removal(6, 100)]).expect("apply");
    assert!(!stored(&machine, "d") && !stored(&machine, "b") && stored(&machine, "c"));
    assert_eq!(machine.times(), Times { clock_ms: 990, ahead_ms: 0, due_ms: u64::MAX, version_lead: 0 });
}

#[test]
fn a_retry_is_answered_and_not_applied_also_after_a_restart() {
    let mut machine = machine();
    let first = run(&mut machine, 1, stamp(9, 1, 0), &[swap("a", Expected::Absent, Some("1"))]);
    run(&mut machine, 1, None, &[delete("a")]);
    let again =
        |machine: &mut Machine| run(machine, 1, stamp(9, 1, 0), &[swap("a", Expected::Absent, Some("1"))]);
    assert_eq!(again(&mut machine), first);
    assert_eq!(read(&machine, "a", 1), None, "the retry changed nothing");
    let mut machine = Machine::open(Arc::clone(machine.engine()), founders()).expect("a restart");
    assert_eq!(machine.session_count(), 1);
    assert_eq!(again(&mut machine), first);
    // The outcomes of refused writes and of whole batches are remembered as well.
    let batch = [put("b", "1"), swap("none", Expected::Version(7), None)];
    let refused = run(&mut machine, 1, stamp(9, 2, 0), &batch);
    assert_eq!(run(&mut machine, 1, stamp(9, 2, 0), &[put("b", "other")]), refused);
    assert_eq!(read(&machine, "b", 1), None);
}

#[test]
fn a_retry_within_one_batch_is_recognised() {
    let mut machine = machine();
    let entries = [
        entry(1, 1, stamp(9, 1, 0), &[put("a", "1")]),
        entry(2, 1, stamp(9, 1, 0), &[put("a", "1")]),
        entry(3, 1, stamp(8, 1, 0), &[put("b", "1")]),
    ];
    let outcomes = machine.apply(&entries).expect("apply").outcomes;
    assert_eq!(outcomes[0].1, outcomes[1].1);
    assert_eq!(outcomes[2].1, Outcome::One(MutationOutcome::Put { version: 3 }));
    assert_eq!(read(&machine, "a", 1), Some(("1".to_owned(), 1)));
}

#[test]
fn an_acknowledged_sequence_is_forgotten_and_then_refused() {
    let mut machine = machine();
    run(&mut machine, 1, stamp(9, 1, 0), &[put("a", "1")]);
    run(&mut machine, 1, stamp(9, 3, 3), &[put("a", "3")]);
    assert_eq!(run(&mut machine, 1, stamp(9, 1, 0), &[put("a", "late")]), Outcome::SessionExpired);
    assert_eq!(run(&mut machine, 1, stamp(9, 2, 0), &[put("a", "late")]), Outcome::SessionExpired);
    assert_eq!(read(&machine, "a", 1), Some(("3".to_owned(), 2)));
    let fresh = run(&mut machine, 1, stamp(9, 4, 3), &[put("a", "4")]);
    assert_eq!(fresh, Outcome::One(MutationOutcome::Put { version: 5 }));
}

#[test]
fn empty_payloads_move_the_position_and_gaps_are_allowed() {
    let mut machine = machine();
    let empty = |index| MachineEntry {
        index,
        term: 4,
        kind: EntryKind::Noop,
        payload: Bytes::new(),
        want_outcome: true,
    };
    let batch = machine.apply(&[empty(3), empty(7)]).expect("apply");
    assert_eq!(batch.applied, Applied { index: 7, term: 4 });
    assert!(batch.outcomes.iter().all(|(_, outcome)| outcome.mutations().is_empty()));
    assert_eq!(machine.engine().applied().expect("applied"), Applied { index: 7, term: 4 });
    assert_eq!(machine.apply(&[]).expect("apply").applied, Applied { index: 7, term: 4 });
}

#[test]
#[should_panic(expected = "comes after entry")]
fn an_entry_is_not_applied_twice() {
    let mut machine = machine();
    let entry = entry(1, 1, None, &[put("a", "1")]);
    let _ = machine.apply(&[entry.clone(), entry]);
}

#[test]
fn an_invalid_entry_is_an_error_and_changes_nothing() {
    let mut machine = machine();
    let good = entry(1, 1, None, &[put("a", "1")]);
    let garbage = MachineEntry { payload: Bytes::from_static(b"garbage"), ..entry(2, 1, None, &[]) };
    let error = machine.apply(&[good.clone(), garbage]).expect_err("garbage");
    assert!(matches!(error, ApplyError::Decode { index: 2, .. }), "{error}");
    assert_eq!(machine.engine().applied().expect("applied"), Applied::default());
    let mut machine = Machine::open(Arc::clone(machine.engine()), founders()).expect("a machine");
    let other_version = MachineEntry { index: 2, ..good };
    let error = machine.apply(&[other_version]).expect_err("a version that is not the index");
    assert!(matches!(error, ApplyError::Version { index: 2, version: 1 }), "{error}");
}

#[test]
fn damaged_records_of_the_machine_are_named() {
    let write = |key: &[u8], value: &[u8]| {
        let engine = Arc::new(MemEngine::new());
        let writes = [Write::Put { key, value }];
        engine
            .apply(&WriteSet { shared: &[], applied: Applied { index: 1, term: 1 }, writes: &writes })
            .expect("apply");
        engine
    };
    let open = |engine| Machine::open(engine, founders()).map(drop).expect_err("damaged");
    assert!(matches!(open(write(&clock::KEY, b"123")), MachineOpenError::Clock { bytes: 3 }));
    let session = super::command::session_key(5);
    assert!(matches!(
        open(write(&session, b"\x09")),
        MachineOpenError::Session(SessionCorrupt { client: 5, .. })
    ));
    let key = super::command::StoredKeyBuf::new(0, 42, b"a");
    let mut machine = Machine::open(write(key.as_bytes(), b"short"), founders()).expect("a machine");
    let error = machine.apply(&[entry(2, 1, None, &[delete("a")])]).expect_err("a damaged record");
    assert!(matches!(error, ApplyError::StoredRecord { index: 2, .. }), "{error}");
}

#[test]
fn scans_skip_expired_keys_and_continue_where_they_stopped() {
    let mut machine = machine();
    for (slot, key, expiry_ms) in
        [(5, "a", 0), (5, "b", 50), (5, "c", 0), (6, "", 0), (7, "z", 0), (8, "beyond", 0)]
    {
        let place = KeyPlace { namespace: 1, slot };
        let value = NewValue { data: b"v", flags: 3, expiry_ms };
        run(&mut machine, 1, stamp(1, 1, 1), &[]);
        run(&mut machine, 1, None, &[Mutation::Put { place, key: key.as_bytes(), value }]);
    }
    for limit in 1..8 {
        let mut found = Vec::new();
        let mut start = ScanPosition { slot: 5, key: Bytes::new() };
        loop {
            let page = scan_values(&machine, (1, &start, 7), 60, limit, 1 << 20);
            assert!(page.items.len() <= limit);
            found.extend(page.items.iter().map(|item| (item.slot, item.key.clone(), item.value.flags)));
            match page.next {
                Some(next) => start = next,
                None => break,
            }
        }
        let expected = [(5, "a"), (5, "c"), (6, ""), (7, "z")];
        assert_eq!(found, expected.map(|(slot, key)| (slot, Bytes::from(key), 3)), "limit {limit}");
    }
}

fn membership_change(index: u64, steps: &[ConfChangeStep]) -> MachineEntry {
    let payload = ConfChange { steps: steps.to_vec() }.encode();
    MachineEntry { index, term: 1, kind: EntryKind::ConfChange, payload, want_outcome: true }
}

#[test]
fn the_membership_is_the_initial_one_until_a_change_and_survives_a_restart() {
    let engine: Arc<dyn StorageEngine> = Arc::new(MemEngine::new());
    let open = |initial| Machine::open(Arc::clone(&engine), initial).expect("a machine");
    assert_eq!(open(founders()).conf_state(), &founders());
    let mut machine = open(founders());
    run(&mut machine, 1, None, &[put("a", "1")]);
    // After the first write, the stored membership counts, not the one given to `open`.
    let mut machine = open(ConfState::default());
    assert_eq!(machine.conf_state(), &founders());
    let learner = NodeId((9 << 20) | 4);
    let batch = machine
        .apply(&[
            entry(2, 1, None, &[put("a", "2")]),
            membership_change(3, &[ConfChangeStep::AddLearner(learner)]),
            entry(4, 1, None, &[put("a", "3")]),
        ])
        .expect("apply");
    assert_eq!(batch.outcomes.len(), 3);
    assert_eq!(machine.conf_state(), &ConfState { learners: vec![learner], ..founders() });
    // Replacing a voter goes through a joint configuration; an empty change leaves it.
    let steps = [ConfChangeStep::AddVoter(learner), ConfChangeStep::Remove(NodeId(3))];
    machine.apply(&[membership_change(5, &steps)]).expect("apply");
    let joint = open(ConfState::default());
    assert_eq!(joint.conf_state().voters_outgoing, founders().voters);
    assert_eq!(joint.conf_state(), machine.conf_state());
    machine.apply(&[membership_change(6, &[])]).expect("apply");
    let voters = vec![NodeId(1), NodeId(2), learner];
    let left = ConfState { voters, ..ConfState::default() };
    assert_eq!(open(ConfState::default()).conf_state(), &left);
    assert_eq!(read(&machine, "a", 1), Some(("3".to_owned(), 4)));
}

#[test]
fn a_membership_change_that_does_not_fit_is_an_error_and_changes_nothing() {
    let mut machine = machine();
    let garbage = MachineEntry { payload: Bytes::from_static(b"garbage"), ..membership_change(1, &[]) };
    let error = machine.apply(&[garbage]).expect_err("garbage");
    assert!(matches!(error, ApplyError::ConfChange { index: 1, .. }), "{error}");
    assert_eq!(machine.engine().applied().expect("applied"), Applied::default());
    let writes = [Write::Put { key: &membership::KEY, value: b"\x09" }];
    let applied = Applied { index: 1, term: 1 };
    machine.engine().apply(&WriteSet { shared: &[], applied, writes: &writes }).expect("apply");
    let error = Machine::open(Arc::clone(machine.engine()), founders()).map(drop).expect_err("damaged");
    assert!(matches!(error, MachineOpenError::ConfState(_)), "{error}");
}

#[test]
fn only_entries_that_read_nothing_are_applied_in_memory() {
    let mut machine = machine();
    let lasting = entry(1, 10, stamp(7, 1, 1), &[put_until("b", "2", 100)]);
    let is_quick =
        |time_ms, next| machine.applies_in_memory(&[lasting.clone(), entry(2, time_ms, None, &[next])]);
    assert!(is_quick(99, put("c", "3")));
    assert!(!is_quick(100, put("c", "3")), "the removal of an expired value reads it");
    assert!(!is_quick(10, delete("a")) && !is_quick(10, swap("a", Expected::Absent, None)));
    for (last, puts) in [(put("d", "4"), Some(2)), (delete("a"), None)] {
        let several = entry(1, 10, stamp(7, 1, 1), &[put("c", "3"), last]);
        assert_eq!(command::only_puts(&several.payload), puts);
        assert_eq!(machine.applies_in_memory(&[several]), puts.is_some());
    }
    machine.apply(&[lasting]).expect("apply");
    assert!(!machine.applies_in_memory(&[entry(2, 1000, None, &[put("c", "3")])]));
}

/// Refuses one entry, and is needed up to it.
struct Refuses(u64);

impl ReplayGuard for Refuses {
    fn run(&mut self, entries: &[MachineEntry], apply: &mut ApplyRun<'_>) -> Result<usize, ApplyError> {
        if entries[0].index == self.0 {
            return Err(StoreError::corrupt("", "").into());
        }
        apply(&entries[..1])
    }

    fn ends_at(&mut self, applied: u64) -> bool {
        applied >= self.0
    }

    fn on_stop(&mut self) {}
}

#[test]
fn refused_entry_is_neither_applied_nor_given_up_on() {
    let entries = [1, 2, 3].map(|index| entry(index, 10, None, &[delete("k")]));
    let mut machine = machine();
    machine.replay_guard = Some(Box::new(Refuses(2)));
    let (batch, error) = machine.apply_some(&entries, None);
    assert_eq!((batch.applied.index, batch.outcomes.len()), (1, 1));
    assert!(error.is_some_and(|error| error.halts()));
    let ((batch, error), has_failed) = machine.give_up(&entries[1], None, true);
    assert!(batch.applied.index == 1 && error.is_some() && !has_failed);
}
