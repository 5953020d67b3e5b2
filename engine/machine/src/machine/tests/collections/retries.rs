//! Sessions of programs.

use super::*;

fn in_session(client: u64, sequence: u64, acked_below: u64, request: Request) -> Request {
    Request { session: Some(Session { client, sequence, acked_below, since: Some(1) }), ..request }
}

fn stored_replies(machine: &Machine) -> usize {
    records(machine, &[META_TAG, b'p'], &[META_TAG, b'q']).len()
}

fn reopen(machine: &Machine) -> Machine {
    Machine::open(Arc::clone(machine.engine()), founders()).expect("a machine")
}

#[test]
fn a_retry_gets_the_first_replies_also_after_a_restart_and_a_split() {
    let folder = tempfile::tempdir().unwrap();
    let mut parent = machine();
    sharded(&push("a", 9)).apply(&mut parent);
    let requests =
        [(1, "INCR {a}n"), (2, "LPOP a; PUBLISH a m")].map(|(at, it)| in_session(7, at, 1, sharded(it)));
    let entries: Vec<_> = requests.iter().cycle().zip(2..6).map(|(it, index)| it.entry(index)).collect();
    let outcomes = parent.apply(&entries).expect("apply").outcomes;
    let first = [outcomes[0].1.clone(), outcomes[1].1.clone()];
    assert_eq!([&outcomes[2].1, &outcomes[3].1], first.each_ref());
    assert_eq!((parent.take_report().messages.len(), stored_replies(&parent)), (1, 1));
    let mut parent = reopen(&parent);
    assert_eq!(requests.each_ref().map(|it| it.apply(&mut parent)), first);
    let mut child = split::cut(&mut parent, folder.path());
    assert_eq!(requests.each_ref().map(|it| it.apply(&mut child)), first);
    assert_eq!(in_session(7, 3, 3, sharded("PUBLISH a m")).apply(&mut parent), Outcome::WrongShard);
    let replies = in_session(7, 3, 3, sharded("LLEN a; GET {a}n")).replies(&mut child);
    assert_eq!((replies, stored_replies(&child)), (vec![Value::Integer(8), Value::bulk("1")], 0));
    child.sessions.check_invariants();
}

#[test]
fn a_failed_watch_is_not_remembered() {
    let mut machine = machine();
    sharded("SET k 1").apply(&mut machine);
    let watching = |version| {
        let mut request = in_session(7, 1, 1, sharded("INCR k"));
        request.program.watched.push(Watched { namespace: 0, key: "k".into(), version });
        request
    };
    assert_eq!(watching(9).apply(&mut machine), Outcome::Executed(None));
    for _ in 0..2 {
        assert_eq!(watching(1).replies(&mut machine), [Value::Integer(2)]);
    }
}

#[test]
fn a_late_copy_of_a_failed_watch_for_absence_has_no_effect() {
    let watching = |is_script: bool, versions: &[u64]| {
        let mut request = in_session(7, 1, 1, sharded("SET k late"));
        request.program.commands.splice(..0, is_script.then(|| scripted((1, 0, "+OK\r\n".into()))));
        let watched = |&version: &u64| Watched { namespace: 0, key: "k".into(), version };
        request.program.watched = versions.iter().map(watched).collect();
        Request { level: Level(8), ..request }
    };
    let after = |first: Request, late: Request| {
        let mut machine = machine();
        sharded("SET k 1").apply(&mut machine);
        assert_eq!(first.apply(&mut machine), Outcome::Executed(None));
        sharded("DEL k").apply(&mut machine);
        let mut machine = reopen(&machine);
        (late.apply(&mut machine), sharded("EXISTS k").replies(&mut machine) == [Value::Integer(1)])
    };
    assert_eq!(after(watching(false, &[0]), watching(false, &[0])), (Outcome::Executed(None), false));
    let refused = watching(true, &[0, crate::machine::NEVER]);
    assert_eq!(after(refused, watching(true, &[0])), (Outcome::SessionExpired, false));
    assert!(after(watching(true, &[0]), watching(true, &[0])).1, "the leader runs a script again");
    let released = || Request { level: Level(7), ..watching(false, &[0]) };
    assert!(after(released(), released()).1, "an entry of a released level keeps its meaning");
}

#[test]
fn the_oldest_replies_go_when_a_shard_has_too_many() {
    let mut machine = machine();
    sharded("SETRANGE k 1000000 x").apply(&mut machine);
    let request = |client| in_session(client, 1, 1, sharded("GET k; INCR {k}n"));
    for client in 1..=70 {
        request(client).apply(&mut machine);
        machine = reopen(&machine);
    }
    machine.sessions.check_invariants();
    assert!((48..68).contains(&stored_replies(&machine)));
    assert_eq!(request(1).apply(&mut machine), Outcome::SessionExpired);
    assert_eq!(request(60).replies(&mut machine)[1], Value::Integer(60));
    assert_eq!(sharded("GET {k}n").replies(&mut machine), [Value::bulk("70")]);
}

#[test]
fn a_forgotten_session_takes_its_replies_along() {
    let limits = SessionLimits { sessions_kept: 1, forget_every: 2, ..SessionLimits::STANDARD };
    let mut machine =
        Machine::open_with_limits(Arc::new(MemEngine::new()), founders(), limits).expect("open");
    sharded(&push("k", 9)).apply(&mut machine);
    let pop = in_session(7, 1, 1, sharded("LPOP k"));
    pop.apply(&mut machine);
    assert_eq!(stored_replies(&machine), 1);
    (1..9)
        .for_each(|sequence| drop(in_session(8, sequence, sequence, sharded("INCR n")).apply(&mut machine)));
    assert_eq!((stored_replies(&machine), pop.apply(&mut machine)), (0, Outcome::SessionExpired));
}
