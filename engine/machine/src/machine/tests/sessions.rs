//! Forgetting sessions: a forgotten write must never count as new.

use super::*;

pub(super) const SMALL: SessionLimits =
    SessionLimits { sessions_kept: 2, session_writes_max: 3, shard_outcomes_max: 8, forget_every: 4 };

pub(super) fn open(engine: &Arc<dyn StorageEngine>) -> Machine {
    Machine::open_with_limits(Arc::clone(engine), founders(), SMALL).expect("a machine")
}

pub(super) fn sent_since(since: u64, client: u64, sequence: u64) -> Option<Session> {
    Some(Session { client, sequence, acked_below: sequence, since: Some(since) })
}

/// Lets other clients write until the machine has forgotten all earlier sessions.
fn crowd(machine: &mut Machine) {
    for client in 100..116 {
        let since = machine.applied().index;
        run(machine, 1, sent_since(since, client, 1), &[put("crowd", "1")]);
    }
}

#[test]
fn a_retry_after_its_session_was_forgotten_undoes_nothing() {
    let engine: Arc<dyn StorageEngine> = Arc::new(MemEngine::new());
    let mut machine = open(&engine);
    let first = sent_since(0, 1, 1);
    run(&mut machine, 1, first, &[put("k", "old")]);
    run(&mut machine, 1, sent_since(1, 2, 1), &[put("k", "new")]);
    assert_eq!(
        run(&mut machine, 1, first, &[put("k", "old")]),
        Outcome::One(MutationOutcome::Put { version: 1 })
    );
    crowd(&mut machine);
    for _ in 0..2 {
        assert_eq!(run(&mut machine, 1, first, &[put("k", "old")]), Outcome::SessionExpired);
        assert_eq!(read(&machine, "k", 1), Some(("new".to_owned(), 2)));
        machine = open(&engine);
    }
    // The client's next write names a newer position. An older write that is still in transit must not be
    // accepted after it.
    let now = machine.applied().index;
    let next = Some(Session { client: 1, sequence: 3, acked_below: 1, since: Some(now) });
    assert!(matches!(run(&mut machine, 1, next, &[put("a", "3")]), Outcome::One(_)));
    let late = Some(Session { client: 1, sequence: 2, acked_below: 1, since: Some(0) });
    assert_eq!(run(&mut machine, 1, late, &[put("k", "late")]), Outcome::SessionExpired);
}

#[test]
fn a_retried_lock_of_a_forgotten_session_is_not_reported_as_lost() {
    let mut machine = open(&(Arc::new(MemEngine::new()) as Arc<dyn StorageEngine>));
    let take = [swap("lock", Expected::Absent, Some("me"))];
    let taken = run(&mut machine, 1, sent_since(0, 1, 1), &take);
    assert_eq!(taken, Outcome::One(MutationOutcome::Swapped { version: 1 }));
    crowd(&mut machine);
    assert_eq!(run(&mut machine, 1, sent_since(0, 1, 1), &take), Outcome::SessionExpired, "not: it is taken");
}

#[test]
fn writes_that_the_leader_may_acknowledge_early_are_never_refused() {
    let mut machine = open(&(Arc::new(MemEngine::new()) as Arc<dyn StorageEngine>));
    run(&mut machine, 1, None, &[]);
    for client in 0..200 {
        let recall = machine.recall();
        let engine: Arc<dyn StorageEngine> = Arc::new(copy_of(&machine));
        let mut copy = open(&engine);
        // Other clients write as much as `recall` allows, followed by a client that is new or forgotten.
        let others = recall.until - copy.applied().index - 1;
        for _ in 0..others.min(u64::try_from(recall.room).expect("small").saturating_sub(1)) {
            let since = copy.applied().index;
            run(&mut copy, 1, sent_since(since, 1_000 + since, 1), &[put("x", "1")]);
        }
        let outcome = run(&mut copy, 1, sent_since(recall.since, client / 2, client + 1), &[put("a", "1")]);
        let is_told = matches!(outcome, Outcome::One(_));
        assert!(is_told || recall.room == 0, "client {client}: {outcome:?} in spite of {recall:?}");
        let mutations = vec![put("b", "1"); usize::try_from(client % 3 + 1).expect("small")];
        let since = machine.applied().index;
        run(&mut machine, 1, sent_since(since, client, 1), &mutations);
    }
}

/// Returns an engine with the same content as the machine's.
fn copy_of(machine: &Machine) -> MemEngine {
    let copy = MemEngine::new();
    let all = machine.engine().scan(&[], &[0xff], usize::MAX, usize::MAX).expect("scan").items;
    let writes: Vec<_> = all.iter().map(|(key, value)| Write::Put { key, value }).collect();
    copy.apply(&WriteSet { shared: &[], applied: machine.applied(), writes: &writes }).expect("apply");
    copy
}

#[test]
fn outcomes_and_sessions_are_bounded() {
    let engine: Arc<dyn StorageEngine> = Arc::new(MemEngine::new());
    let mut machine = open(&engine);
    for sequence in 1..=4 {
        run(&mut machine, 1, stamp(1, sequence, 0), &[put("a", "1")]);
    }
    // The lowest of four sequences was forgotten, so its outcome is unknown.
    assert_eq!(run(&mut machine, 1, stamp(1, 1, 0), &[put("a", "late")]), Outcome::SessionExpired);
    assert_eq!(
        run(&mut machine, 1, stamp(1, 2, 0), &[put("a", "late")]),
        Outcome::One(MutationOutcome::Put { version: 2 })
    );
    // The writes of other clients evict the session from memory and from the engine.
    crowd(&mut machine);
    assert!(machine.session_count() <= SMALL.sessions_kept + 8);
    assert_eq!(
        engine.get(&crate::machine::command::session_key(1), ReadTier::All).expect("get"),
        Lookup::Missing
    );
    // Batches with more outcomes than a shard remembers evict all other sessions at once, and are remembered
    // themselves.
    let batch = vec![put("d", "1"); 9];
    let first = run(&mut machine, 1, stamp(3, 2, 0), &batch);
    assert_eq!(machine.session_count(), 1);
    assert_eq!(run(&mut machine, 1, stamp(3, 2, 0), &[put("d", "late")]), first);
    assert_eq!(open(&engine).session_count(), 1);
}

#[test]
fn entries_and_records_of_older_versions_are_supported() {
    let mut machine = open(&(Arc::new(MemEngine::new()) as Arc<dyn StorageEngine>));
    run(&mut machine, 1, stamp(1, 1, 0), &[put("a", "1")]);
    crowd(&mut machine);
    let again = run(&mut machine, 1, stamp(1, 1, 0), &[put("a", "2")]);
    assert_eq!(again, Outcome::One(MutationOutcome::Put { version: 18 }), "it does not say how old it is");
}
