//! Bundles: each put has its own session and its own outcome, and sessions are forgotten alike on every replica.

use proptest::prelude::*;

use super::sessions::{SMALL, open, sent_since};
use super::*;
use crate::machine::command::{NewPut, encode_bundle};

fn new_put(key: &str, session: Option<Session>) -> NewPut<'_> {
    NewPut { session, place: PLACE, key: key.as_bytes(), value: key.as_bytes(), expiry_ms: 0 }
}

fn bundle(index: u64, puts: &[NewPut<'_>]) -> MachineEntry {
    normal(index, encode_bundle(1, index, Level(5), false, puts).0)
}

fn run_bundle(machine: &mut Machine, puts: &[NewPut<'_>]) -> Vec<Outcome> {
    let outcomes = machine.apply(&[bundle(machine.applied().index + 1, puts)]).expect("apply").outcomes;
    outcomes.into_iter().map(|(_, outcome)| outcome).collect()
}

fn written(version: u64) -> Outcome {
    Outcome::One(MutationOutcome::Put { version })
}

fn small() -> Machine {
    open(&(Arc::new(MemEngine::new()) as Arc<dyn StorageEngine>))
}

#[test]
fn each_put_of_a_bundle_takes_effect_once() {
    let mut machine = machine();
    let puts = [new_put("a", stamp(1, 1, 1)), new_put("b", stamp(1, 2, 1)), new_put("c", stamp(2, 1, 1))];
    assert_eq!(run_bundle(&mut machine, &puts), vec![written(1); 3]);
    run(&mut machine, 1, None, &[put("b", "newer"), put("c", "newer")]);
    let mut machine = Machine::open(machine.engine().clone(), founders()).expect("a machine");
    assert_eq!(run(&mut machine, 1, stamp(1, 2, 1), &[put("b", "b")]), written(1));
    assert_eq!(run_bundle(&mut machine, &[puts[2], new_put("d", None)]), [written(1), written(4)]);
    let found = ["a", "b", "c", "d"].map(|key| read(&machine, key, 1).expect("a value"));
    assert_eq!(
        found,
        [("a", 1), ("newer", 2), ("newer", 2), ("d", 4)].map(|(data, at)| (data.to_owned(), at))
    );
}

#[test]
fn a_bundled_value_expires() {
    let mut machine = machine();
    let entries = [bundle(1, &[new_put("a", None), NewPut { expiry_ms: 500, ..new_put("b", None) }])];
    assert!(machine.applies_in_memory(&entries));
    let late = entry(2, 1000, None, &[put("c", "1")]);
    assert!(!machine.applies_in_memory(&[entries[0].clone(), late]), "the removal reads the key");
    machine.apply(&entries).expect("apply");
    assert_eq!((read(&machine, "b", 499).is_some(), read(&machine, "b", 500)), (true, None));
    assert!(machine.times().due_ms < u64::MAX);
}

#[test]
fn expired_values_are_removed_as_fast_as_bundles_write_them() {
    for size in [3, 16, 128] {
        let mut machine = machine();
        for index in 1..=200 {
            let keys: Vec<_> = (0..size).map(|number| format!("{index}-{number}")).collect();
            let puts: Vec<_> = keys.iter().map(|key| NewPut { expiry_ms: 1, ..new_put(key, None) }).collect();
            run_bundle(&mut machine, &puts);
        }
        let stored =
            count_stored(machine.engine().as_ref(), 0, SlotRange { first: 42, last: 42 }).expect("a count");
        assert!(stored <= 128, "{stored} values are left of bundles of {size}");
    }
}

#[test]
fn bundles_keep_the_limit_on_sessions() {
    let mut machine = Machine::open_with_limits(
        Arc::new(MemEngine::new()),
        founders(),
        SessionLimits { shard_outcomes_max: 1000, ..SMALL },
    )
    .expect("a machine");
    for index in 0..20 {
        let sessions = (0..3).map(|client| sent_since(index, 3 * index + client, 1));
        let puts: Vec<_> =
            ["a", "b", "c"].into_iter().zip(sessions).map(|(key, it)| new_put(key, it)).collect();
        let (recall, outcomes) = (machine.recall(), run_bundle(&mut machine, &puts));
        assert!(recall.room <= SMALL.sessions_kept + 8);
        assert_eq!(outcomes, vec![written(index + 1); 3]);
        machine.sessions.check_invariants();
    }
    assert_eq!(run_bundle(&mut machine, &[new_put("a", sent_since(0, 0, 1))]), [Outcome::SessionExpired]);
}

proptest! {
    /// One replica restarts before every entry, and the other one never.
    #[test]
    fn restarts_do_not_change_what_is_forgotten(log in prop::collection::vec(prop::collection::vec(0..24_u64, 1..5), 1..40)) {
        let (mut steady, mut restarted) = (small(), small());
        for (sequence, clients) in (1..).zip(&log) {
            let recall = steady.recall();
            let sessions = (0..).zip(clients).map(|(at, client)| Session {
                client: *client,
                sequence: 4 * sequence + at,
                acked_below: 4 * sequence,
                since: Some(recall.since),
            });
            let puts: Vec<_> = ["a", "b", "c", "d"].into_iter().zip(sessions).map(|(key, it)| new_put(key, Some(it))).collect();
            restarted = open(restarted.engine());
            let outcomes = run_bundle(&mut steady, &puts);
            prop_assert_eq!(&outcomes, &run_bundle(&mut restarted, &puts));
            // The leader answers these before they are applied.
            prop_assert!(outcomes.iter().take(recall.room).all(|outcome| *outcome == written(sequence)), "{:?}", outcomes);
            let all = |machine: &Machine| machine.engine().scan(&[], &[0xff], usize::MAX, usize::MAX).expect("scan").items;
            prop_assert_eq!(all(&steady), all(&restarted));
        }
    }
}
