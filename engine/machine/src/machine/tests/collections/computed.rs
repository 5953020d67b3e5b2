//! Computed programs: their entry has the effect and the replies of the program.

use super::*;
use crate::machine::command::COMPARED_RANGE;
use crate::machine::computed::{Records, compute, updated_keys};

const SESSION: Session = Session { client: 7, sequence: 1, acked_below: 1, since: Some(1) };

/// One program for each command that is a reason to compute, and some with several commands.
const PROGRAMS: [&str; 24] = [
    "APPEND k 7",
    "DECR k",
    "DECRBY k 3",
    "HDEL k f",
    "HINCRBY k f 3",
    "HMSET k f 3 h 4",
    "HSET k f 3 h 4",
    "HSETNX k f 3",
    "INCR k",
    "INCRBY k 3",
    "LPUSH k x y",
    "RPUSH k x y",
    "SADD k a x",
    "SREM k a",
    "ZADD k 5 a 6 x",
    "ZINCRBY k 5 a",
    "ZREM k a",
    "incr k; EXPIRE k 60; INCR k; PTTL k",
    "HSET k h 4; PEXPIRE k 60000 NX; TYPE k; HGET k f; HLEN k",
    "INCR {k}n; GET k; STRLEN k; MGET {k}n {k}absent",
    "HSET k h 4; ZADD {k}z 1 a; HSET k i 5; ZSCORE {k}z a",
    "INCRBY {k}n x; SADD k x; SISMEMBER k a",
    "RINGKV.BATCH k; RPUSH k x; INCR {k}n; LLEN k",
    // Its entry ends like that of a flush.
    "APPEND k RINGKV.FLUSH",
];

fn request(space: Space, time_ms: u64, lines: &str) -> Request {
    Request { time_ms, level: Level(7), ..Request::new(space, 3, lines) }
}

/// Returns the request that a leader would log next instead of this one.
fn results_of(machine: &Machine, request: &Request) -> Option<Request> {
    assert!(updated_keys(&request.program).is_some(), "{request:?}");
    let terms = Terms {
        space: Space::of(&request.program),
        slots: Some(request.slots),
        index: machine.applied().index + 1,
        now_ms: request.time_ms,
        ahead_ms: 0,
        level: request.level,
        value_bytes_max: 1 << 20,
    };
    let (program, _) = compute(machine.engine().as_ref(), &Records::new(), terms, &request.program)?;
    Some(Request { program, ..request.clone() })
}

fn machine_after(space: Space, lines: &str) -> Machine {
    let mut machine = machine();
    request(space, 1, lines).apply(&mut machine);
    machine
}

fn data(machine: &Machine) -> Vec<(Bytes, Bytes)> {
    records(machine, &COMPARED_RANGE.0, &COMPARED_RANGE.1)
}

#[test]
fn results_leave_the_records_and_replies_of_their_program() {
    let long_hash = format!("HSET k f 1 g {0} j {0}", "v".repeat(600));
    let values = [
        "SET {k}other 1",
        "SET k 5",
        "SET k text",
        "HSET k f 1 g 2",
        long_hash.as_str(),
        "RPUSH k a b",
        "SADD k a b",
        "ZADD k 1 a 2 b",
    ];
    let states = values.iter().flat_map(|value| {
        let expiring = format!("{value}; PEXPIRE k 1000");
        [(value.to_string(), 500), (expiring.clone(), 500), (expiring, 1001)]
    });
    for (state, time_ms) in states {
        for (space, lines) in PROGRAMS.iter().flat_map(|it| [(Space::Sharded, it), (Space::OneShard, it)]) {
            let case = format!("{lines} at {time_ms} after {state} in {space:?}");
            let [mut executed, mut stored] = [(); 2].map(|()| machine_after(space, &state));
            let program = Request { session: Some(SESSION), ..request(space, time_ms, lines) };
            let results = results_of(&stored, &program).unwrap_or_else(|| panic!("not computed: {case}"));
            assert_eq!(results.apply(&mut stored), program.apply(&mut executed), "{case}");
            // These include the session and the due records.
            let all = |machine: &Machine| records(machine, &[META_TAG], &COMPARED_RANGE.1);
            assert_eq!(all(&stored), all(&executed), "{case}");
        }
    }
}

#[test]
fn results_are_applied_in_memory_unless_something_must_be_read() {
    let program = Request { session: Some(SESSION), ..request(Space::Sharded, 1, "INCR k") };
    let mut machine = machine_after(Space::Sharded, "SET k 5");
    let results = results_of(&machine, &program).unwrap();
    assert!(machine.applies_in_memory(&[results.entry(2)]));
    assert!(!machine.applies_in_memory(&[program.entry(2)]));
    results.apply(&mut machine);
    assert!(!machine.applies_in_memory(&[results.entry(3)]), "a retry reads its replies");

    for expiring in ["HSET k f 1; PEXPIRE k 100", "HSET k f 1; HPEXPIRE k 100 FIELDS 1 f"] {
        let leader = machine_after(Space::Sharded, expiring);
        let first = results_of(&leader, &request(Space::Sharded, 1, "HSET k g 2")).unwrap().entry(2);
        // This machine learns of the expiry from the first entry.
        let follower = machine_after(Space::Sharded, "SET k 5");
        for (time_ms, is_quick) in [(50, true), (5000, false)] {
            let next =
                results_of(&follower, &request(Space::Sharded, time_ms, "INCR {k}n")).unwrap().entry(3);
            assert_eq!(
                follower.applies_in_memory(&[first.clone(), next]),
                is_quick,
                "{expiring} at {time_ms}"
            );
        }
    }
}

#[test]
fn results_that_may_displace_stored_replies_are_not_applied_in_memory() {
    let mut machine = machine_after(Space::Sharded, "SETRANGE k 1000000 x");
    let append = request(Space::Sharded, 1, &format!("APPEND {{k}}n {}", "v".repeat(4000)));
    let results = results_of(&machine, &append).unwrap();
    let is_quick = |machine: &Machine, count: u64| {
        let next = machine.applied().index + 1;
        machine.applies_in_memory(&Vec::from_iter((next..next + count).map(|index| results.entry(index))))
    };
    assert!(is_quick(&machine, 40));
    // These replies leave about 100 KB of the shard's 64 MiB.
    for client in 1..=67 {
        let session = Some(Session { client, ..SESSION });
        Request { session, ..request(Space::Sharded, 1, "GET k; INCR {k}c") }.apply(&mut machine);
    }
    assert_eq!([is_quick(&machine, 10), is_quick(&machine, 40)], [true, false]);
}

#[test]
fn hash_with_an_expired_field_is_not_computed() {
    let machine = machine_after(Space::Sharded, "HSET k f 1 g 2; HPEXPIRE k 100 FIELDS 1 f");
    let is_computed =
        |time_ms| results_of(&machine, &request(Space::Sharded, time_ms, "HSET k h 3")).is_some();
    assert_eq!([100, 101].map(is_computed), [true, false]);
}

#[test]
fn results_and_programs_of_one_batch_see_each_other() {
    let mut leader = machine_after(Space::Sharded, "HSET k f 0");
    let (increment, mut entries) = (request(Space::Sharded, 1, "HINCRBY k f 1"), Vec::new());
    for is_computed in [false, true, false, true, true, false, true] {
        let logged = if is_computed { results_of(&leader, &increment).unwrap() } else { increment.clone() };
        entries.push(logged.entry(leader.applied().index + 1));
        logged.apply(&mut leader);
    }
    let mut follower = machine_after(Space::Sharded, "HSET k f 0");
    follower.apply(&entries).expect("apply");
    assert_eq!(data(&follower), data(&leader));
    assert_eq!(request(Space::Sharded, 1, "HGET k f").replies(&mut follower), [Value::bulk("7")]);
}

#[test]
fn program_that_needs_more_than_short_records_is_not_computed() {
    let long_list = push("k", 500);
    let long_hash = (0..400).fold("HSET k".to_owned(), |line, field| format!("{line} {field} {field:0100}"));
    let expired_list = format!("{long_list}; PEXPIRE k 1000");
    let cases: [(&str, &str, &str); 8] = [
        ("writes rows", "RPUSH k a", &long_list),
        ("reads rows", &long_hash, &long_hash),
        ("has a body", &long_list, "LPUSH k x"),
        ("leaves a body without a head", &expired_list, "RPUSH k new"),
        ("removes the last element", "SADD k a", "SREM k a"),
        ("removes its key", "SET k 1", "INCR k; EXPIRE k 0"),
        ("reads a long record", "SETRANGE k 9000 x", "APPEND k y"),
        ("needs only a header", "SET {k}2 1", "INCR k; EXPIRE {k}2 10"),
    ];
    for (what, state, lines) in cases {
        let machine = machine_after(Space::Sharded, state);
        assert!(results_of(&machine, &request(Space::Sharded, 2000, lines)).is_none(), "it {what}");
    }
}

#[test]
fn only_short_plain_updates_are_candidates() {
    let keys = |request: &Request| updated_keys(&request.program).map(Iterator::count);
    assert_eq!(keys(&sharded("INCR a; GET b; HSET c f v; EXPIRE c 1")), Some(2));
    let (many, long) = (format!("SADD k{}", " a".repeat(1024)), format!("APPEND k {}", "v".repeat(64 << 10)));
    let others = ["GET k", "EXPIRE k 1", "INCR k; SET k 1", "INCR k; LRANGE k 0 9", "INCR k; RINGKV.WATCH k"];
    for lines in others.into_iter().chain(["INCR", "HSET k", "INCR k; NOPE", many.as_str(), long.as_str()]) {
        assert_eq!(keys(&sharded(lines)), None, "{lines}");
    }
    let (mut watching, mut nameless) = (sharded("INCR k"), sharded("INCR k"));
    watching.program.watched.push(Watched { namespace: 0, key: "k".into(), version: 0 });
    nameless.program.commands.push(ProgramCommand { namespace: 0, args: Vec::new() });
    for request in [watching, nameless, Request::new(Space::Library, 0, "INCR k")] {
        assert_eq!(keys(&request), None, "{request:?}");
    }
}

#[test]
fn retry_has_no_second_effect_in_either_form() {
    let program = Request { session: Some(SESSION), ..request(Space::Sharded, 1, "INCR k") };
    for forms in [[true, true], [true, false], [false, true]] {
        let mut machine = machine_after(Space::Sharded, "SET k 5");
        for is_computed in forms {
            let logged = if is_computed { results_of(&machine, &program).unwrap() } else { program.clone() };
            assert_eq!(logged.replies(&mut machine), [Value::Integer(6)], "{forms:?}");
        }
        assert_eq!(request(Space::Sharded, 1, "GET k").replies(&mut machine), [Value::bulk("6")]);
    }
}

#[test]
fn results_with_a_key_that_a_split_gave_away_have_no_effect() {
    // The parent keeps the slot of `b`, by which the program is routed.
    assert!(slot_of(b"b") < 8192 && slot_of(b"a") >= 8192);
    for session in [None, Some(SESSION)] {
        let (folder, mut parent) = (tempfile::tempdir().unwrap(), machine_after(Space::Sharded, "SET b 5"));
        let program = Request { session, ..request(Space::Sharded, 1, "INCR b; INCR a") };
        let (results, before) = (results_of(&parent, &program).unwrap(), data(&parent));
        split::cut(&mut parent, folder.path());
        assert_eq!((results.apply(&mut parent), data(&parent)), (Outcome::WrongShard, before));
    }
}

#[test]
fn results_report_the_changes_of_their_program() {
    let request = |time_ms, lines| Request { level: Level(8), ..request(Space::Sharded, time_ms, lines) };
    let pipeline = "RINGKV.BATCH k; INCR {k}n; INCR k; GET k; INCR {k}n; HSET {k}h f 1";
    for lines in PROGRAMS.into_iter().chain([pipeline]) {
        let [mut executed, mut stored] = [(); 2].map(|()| machine_after(Space::Sharded, "SET {k}n 1"));
        results_of(&stored, &request(1, lines)).unwrap().apply(&mut stored);
        request(1, lines).apply(&mut executed);
        let reported = events::reported(&mut stored);
        assert_eq!(reported, events::reported(&mut executed), "{lines}");
        assert!(lines != pipeline || reported[0] == "string {k}n, string k, string {k}n, hash {k}h");
    }
    let machine = machine_after(Space::Sharded, "SET k 1 PX 9");
    assert_eq!(
        [9, 10].map(|time_ms| results_of(&machine, &request(time_ms, "INCR k")).is_some()),
        [true, false]
    );
}
