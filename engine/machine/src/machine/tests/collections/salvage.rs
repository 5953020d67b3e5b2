//! Logs that are applied to a state which lacks keys, and the supplements of other copies.

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::*;
use crate::machine::repair::supplement::{Merge, supply};
use crate::machine::repair::{Gaps, Origin, Salvage};
use crate::machine::transaction::{Attempt, Kind as StepKind, Prepared, Step};
use crate::store::values::stand_in;

const FIRST: &str = "MSET n 100 text a kept 5";

fn stored_key(key: &str) -> Vec<u8> {
    StoredKeyBuf::in_space(Space::OneShard, 0, key.as_bytes()).as_bytes().to_vec()
}

fn request(lines: &str) -> Request {
    Request { level: Level(8), ..one_shard(lines) }
}

/// Returns a state after these programs.
fn state(programs: &[&str]) -> Machine {
    let mut machine = machine();
    programs.iter().for_each(|lines| drop(request(lines).apply(&mut machine)));
    machine
}

/// A copy of a state without some of its records, which were in unreadable ranges.
struct Damaged(Machine, Salvage);

impl Damaged {
    fn of(intact: &Machine, missing: &[Vec<u8>]) -> Damaged {
        let copy = |dropped: &[Repair]| {
            let mut left = records(intact, &[0], &[u8::MAX]);
            left.retain(|(key, _)| {
                !missing.iter().any(|it| *it == key[..]) && dropped.iter().all(|it| it.0 != *key)
            });
            let writes = Vec::from_iter(left.iter().map(|(key, value)| Write::Put { key, value }));
            let engine = Arc::new(MemEngine::new());
            engine
                .apply(&WriteSet { applied: intact.applied(), writes: &writes, shared: &[] })
                .expect("written");
            Machine::open(engine, founders()).expect("a machine")
        };
        let ranges = missing.iter().map(|key| (key.clone()..[&key[..], &[0]].concat(), 0));
        let gaps = Gaps::new(Origin::Rebuilt, intact.applied().index, ranges.collect());
        let (mut salvage, dropped) =
            (Salvage::new(gaps, copy(&[]).engine().clone()), std::cell::RefCell::new(vec![]));
        let write = |repairs: &[Repair]| {
            dropped.borrow_mut().extend(repairs.iter().filter(|it| it.1.is_none()).cloned());
            Ok(())
        };
        salvage.prepare(copy(&[]), &write).expect("prepared");
        Damaged(copy(&dropped.take()), salvage)
    }

    fn without(keys: &[&str]) -> Damaged {
        Damaged::of(&state(&[FIRST]), &Vec::from_iter(keys.iter().copied().map(stored_key)))
    }

    fn apply(&mut self, request: &Request) {
        let entry = request.entry(self.0.applied().index + 1);
        self.1.apply(&mut self.0, &entry).expect("applied");
    }

    fn supplement_for(&self, other: &Damaged) -> Vec<u8> {
        let (mut out, own) = (Vec::new(), (self.0.engine().as_ref(), Some(&self.1)));
        supply(own, self.0.applied().index, &other.1.gaps().wanted(), &mut out).expect("written");
        out
    }

    fn finish(mut self, supplements: &[Vec<u8>]) -> Machine {
        self.1.end_log(&self.0).expect("readable");
        let engine = self.0.engine().clone();
        let (gaps, open) =
            (self.1.finish(self.0).expect("marked"), || Machine::open(engine.clone(), founders()));
        let (machine, original) = (open().expect("a machine"), MemEngine::new());
        let mut merge = Merge::new(&machine, &original, gaps);
        supplements.iter().for_each(|bytes| assert!(merge.add(&mut &bytes[..]).expect("merged")));
        merge.finish().expect("marked");
        open().expect("a machine")
    }
}

/// Returns the strings under some keys: `?` for a lost value, and `-` for none.
fn values(machine: &Machine, keys: &str) -> String {
    let value = |key| match machine.engine().get(&stored_key(key), ReadTier::All).expect("readable") {
        Lookup::Found(record) if stand_in::is_lost(&record) => "?".to_owned(),
        Lookup::Found(record) => {
            String::from_utf8_lossy(Record::parse(&record).expect("a record").value()).into()
        }
        _ => "-".to_owned(),
    };
    Vec::from_iter(keys.split(' ').map(value)).join(" ")
}

#[test]
fn writes_that_depend_on_a_missing_key_leave_lost_values() {
    for (lines, expected) in [
        ("INCR n; INCR kept; SET new 1", "? ? ?"),
        ("APPEND n 0", "? 5 -"),
        ("SETNX n 1", "? 5 -"),
        ("SET n 1 NX", "? 5 -"),
        ("SET n 1 XX", "? 5 -"),
        ("MSETNX n 1 new 1", "? 5 ?"),
        ("RPUSH n element", "? 5 -"),
        ("RENAME n new; INCR new", "? 5 ?"),
        ("RENAMENX kept n", "? ? -"),
        ("RENAME absent n", "? 5 -"),
        ("COPY n new", "- 5 ?"),
        ("BITOP OR new n kept", "- 5 ?"),
        ("INCR n; SET n 7; INCR n", "? 5 -"),
        ("RINGKV.BATCH n; INCR n; SET n 7; INCR n", "8 5 -"),
        ("DEL n; INCR n", "1 5 -"),
        ("RENAME kept n", "5 - -"),
        ("RENAME absent n; INCR n", "? 5 -"),
        ("INCR n; RENAME absent n", "? 5 -"),
        ("SET n 7; RENAME n new", "- 5 7"),
    ] {
        let mut damaged = Damaged::without(&["n"]);
        damaged.apply(&request(lines));
        assert_eq!(values(&damaged.finish(&[]), "n kept new"), expected, "{lines}");
    }
}

#[test]
fn missing_value_may_have_ended_a_pipeline() {
    let mut intact = state(&[FIRST, &format!("SET large {}", "x".repeat(20_000))]);
    let mut damaged = Damaged::of(&intact, &[stored_key("large")]);
    // The batch ends behind the large reply, so its sender passes the rest again.
    for lines in ["RINGKV.BATCH n; INCR kept; GETDEL large; INCR n", "RINGKV.BATCH n; INCR n"] {
        let request = Request { value_bytes_max: 10_000, ..request(lines) };
        request.apply(&mut intact);
        damaged.apply(&request);
    }
    assert_eq!([values(&intact, "kept n"), values(&damaged.finish(&[]), "kept n")], ["6 101", "6 ?"]);
}

#[test]
fn missing_value_may_have_been_lost_before() {
    // The batch ends before the lost value, so its sender passes the rest again.
    let (ended, rest) = ("RINGKV.BATCH n; INCR kept; INCR n; INCR new", "RINGKV.BATCH n; INCR n; INCR new");
    for (log, expected) in [
        (vec![ended, rest], ["6 1 a", "6 ? a"]),
        (vec!["INCR kept; INCR n"], ["5 - a", "? - a"]),
        (vec!["RINGKV.BATCH n; RINGKV.MULTI 2; INCR n; INCR kept; INCR new"], ["5 - a", "? ? a"]),
        // Neither a first step nor a key that only the replay has lost ends a batch.
        (vec![rest], ["5 1 a", "5 1 a"]),
        (vec![ended, rest, "RINGKV.BATCH n; INCR kept; INCR new; SET text b"], ["7 2 b", "7 ? b"]),
    ] {
        let mut intact = state_with_lost(&["n"]);
        let mut damaged = Damaged::of(&intact, &[stored_key("n")]);
        for request in log.iter().copied().map(request) {
            request.apply(&mut intact);
            damaged.apply(&request);
        }
        let keys = "kept new text";
        assert_eq!([values(&intact, keys), values(&damaged.finish(&[]), keys)], expected, "{log:?}");
    }
}

/// Returns a state in which the values of these keys are lost.
fn state_with_lost(keys: &[&str]) -> Machine {
    let mut earlier = Damaged::without(keys);
    keys.iter().for_each(|key| earlier.apply(&request(&format!("APPEND {key} 0"))));
    earlier.finish(&[])
}

#[test]
fn undone_write_may_have_left_a_lost_value() {
    let mut intact = state_with_lost(&["n", "text"]);
    let mut damaged = Damaged::of(&intact, &[stored_key("n"), stored_key("text")]);
    let log = [
        "SET n 7; INCR text",
        "RINGKV.BATCH n; INCR kept; INCR n; INCR new",
        "RINGKV.BATCH n; INCR n; INCR new",
    ];
    for request in log.map(request) {
        request.apply(&mut intact);
        damaged.apply(&request);
    }
    assert_eq!([values(&intact, "kept new"), values(&damaged.finish(&[]), "kept new")], ["6 1", "6 ?"]);
}

#[test]
fn step_that_only_the_replay_halts_loses_its_keys() {
    for kind in [StepKind::Prepare, StepKind::Decide] {
        let mut damaged = Damaged::of(&state_with_lost(&["n"]), &[stored_key("text")]);
        let mut watching = request("SET n 7");
        watching.program.watched.push(Watched { namespace: 0, key: "text".into(), version: 1 });
        damaged.apply(&watching);
        let session =
            Some(Session { client: 7, sequence: 1, acked_below: 1, since: Some(damaged.0.applied().index) });
        let mut step = Request { session, ..request("INCR n; INCR kept") };
        let attempt = Attempt { id: 9, ..Attempt::default() };
        step.program.commands.insert(0, Step::new(kind, attempt, Vec::new()).directive());
        damaged.apply(&step);
        assert_eq!(values(&damaged.finish(&[]), "n kept"), "? ?", "{kind:?}");
    }
}

#[test]
fn only_commands_that_a_limit_may_have_stopped_lose_their_keys() {
    for (lines, expected) in [
        ("RINGKV.BATCH n; INCR n; INCR kept; SET new 1", "? 6 1"),
        ("RINGKV.BATCH n; INCR kept; GET n; SET new 1", "- 6 ?"),
        ("RINGKV.BATCH n; INCR kept; RINGKV.MULTI 2; SET new 1; APPEND n 0", "? 6 ?"),
        ("RINGKV.BATCH n; RINGKV.MULTI 2; INCR kept; SET new 1; APPEND n 0", "? 6 1"),
        ("RINGKV.BATCH n; SET n 7; GET n; SET new 1", "7 5 1"),
        ("INCR kept; GET n; SET new 1", "- ? ?"),
    ] {
        let mut damaged = Damaged::without(&["n"]);
        damaged.apply(&request(lines));
        assert_eq!(values(&damaged.finish(&[]), "n kept new"), expected, "{lines}");
    }
}

#[test]
fn command_behind_the_end_of_a_batch_does_not_end_the_doubt() {
    let intact = state(&[FIRST, &format!("SET large {}", "x".repeat(20_000))]);
    let mut damaged = Damaged::of(&intact, &[stored_key("n")]);
    damaged.apply(&request("INCR n"));
    damaged.apply(&Request { value_bytes_max: 10_000, ..request("RINGKV.BATCH n; GET large; DEL n") });
    assert_eq!(values(&damaged.finish(&[]), "n"), "?");
}

#[test]
fn write_with_a_condition_on_a_missing_key_loses_all_its_keys() {
    let mut watching = request("SET new 1; SET kept 6");
    watching.program.watched.push(Watched { namespace: 0, key: "n".into(), version: 1 });
    let mut damaged = Damaged::without(&["n"]);
    damaged.apply(&watching);
    assert_eq!(values(&damaged.finish(&[]), "kept new text"), "? ? a");

    let mut intact = machine();
    one(&mut intact, put("lock", "first"));
    let key = StoredKeyBuf::new(0, PLACE.slot, b"lock").as_bytes().to_vec();
    let Damaged(mut machine, mut salvage) = Damaged::of(&intact, std::slice::from_ref(&key));
    salvage
        .apply(&mut machine, &entry(2, 1, None, &[swap("lock", Expected::Absent, Some("second"))]))
        .unwrap();
    assert!(salvage.gaps().lost_keys().eq([&key[..]]));
}

#[test]
fn flush_ends_the_doubt_and_a_retry_does_not() {
    let mut damaged = Damaged::without(&["n"]);
    ["INCR n", "RINGKV.FLUSH", "INCR n"].into_iter().for_each(|lines| damaged.apply(&request(lines)));
    assert_eq!(values(&damaged.finish(&[]), "n kept"), "1 -");

    let (mut intact, delete) = (machine(), Request { session: stamp(7, 1, 1), ..request("DEL n") });
    delete.apply(&mut intact);
    request(FIRST).apply(&mut intact);
    let mut damaged = Damaged::of(&intact, &[stored_key("n")]);
    [delete, request("INCR n")].iter().for_each(|request| damaged.apply(request));
    assert_eq!(values(&damaged.finish(&[]), "n"), "?");
}

#[test]
fn parts_of_transactions_compute_nothing_from_a_missing_key() {
    let attempt = Attempt { id: 9, ..Attempt::default() };
    let step = |step: Step, sequence, lines| {
        let session = Some(Session { client: 7, sequence, acked_below: 1, since: Some(1) });
        let mut request = Request { session, ..request(lines) };
        request.program.commands.insert(0, step.directive());
        request
    };
    for is_finished in [false, true] {
        let mut damaged = Damaged::without(&["n"]);
        let prepare = step(Step::new(StepKind::Prepare, attempt, Vec::new()), 1, "INCR n; INCR kept");
        damaged.apply(&prepare);
        if is_finished {
            let parts = vec![Prepared { slot: prepare.program.slot, index: 2 }];
            let mut finish = step(Step::new(StepKind::Finish, attempt, parts), 2, "GET n");
            finish.program.commands.truncate(1);
            damaged.apply(&finish);
        }
        assert_eq!(values(&damaged.finish(&[]), "n kept"), if is_finished { "? 6" } else { "? 5" });
    }
}

#[test]
fn supplement_fills_only_keys_that_have_not_changed_since() {
    let log = ["INCR n", "APPEND text b"].map(request);
    for (entries, expected) in [(2, "101 ab -"), (1, "101 ? -"), (0, "? ? -")] {
        let (mut source, mut donor) = (Damaged::without(&["n", "text", "kept"]), Damaged::without(&[]));
        log.iter().for_each(|request| source.apply(request));
        source.apply(&request("DEL kept"));
        log[..entries].iter().for_each(|request| donor.apply(request));
        let supplement = donor.supplement_for(&source);
        assert_eq!(values(&source.finish(&[supplement]), "n text kept"), expected);
    }
}

#[test]
fn copies_that_lack_different_rows_complete_a_collection() {
    let mut intact = state(&[&push("list", 500)]);
    let rows = records(&intact, &[ROW_TAG], &[OWNER_TAG]);
    let without = |row: usize| Damaged::of(&intact, &[rows[row].0.to_vec()]);
    let merged = |row| without(0).finish(&[without(row).supplement_for(&without(0))]);
    assert_eq!(values(&merged(0), "list"), "?");
    let (mut whole, read) = (merged(1), request("LRANGE list 0 -1"));
    assert_eq!(read.replies(&mut whole), read.replies(&mut intact));
}

const KEYS: [&str; 6] = ["a", "b", "c", "d", "large", "new"];

fn pick<T: Copy>(rng: &mut Xoshiro256PlusPlus, all: &[T]) -> T {
    all[usize::try_from(rng.next_u32()).expect("small") % all.len()]
}

/// Returns a transaction or a part of a pipeline. The reply with the large value ends such a part.
fn random_request(rng: &mut Xoshiro256PlusPlus) -> Request {
    let commands = [
        "INCR K",
        "INCR K",
        "APPEND K 1",
        "SET K 7",
        "SET K 8 NX",
        "SET K 9 XX",
        "DEL K",
        "GET K",
        "GETDEL K",
        "GETSET K 3",
        "RENAME K L",
        "COPY K L",
        "COPY K L REPLACE",
        "MSET K 1 L 2",
        "MSETNX K 1 L 2",
    ];
    let is_batch = pick(rng, &[false, true]);
    let mut lines = Vec::from_iter(is_batch.then(|| "RINGKV.BATCH a".to_owned()));
    for _ in 0..pick(rng, &[1, 2, 4]) {
        let length = if is_batch { pick(rng, &[1, 1, 2]) } else { 1 };
        lines.extend((length > 1).then(|| format!("RINGKV.MULTI {length}")));
        for _ in 0..length {
            let line = pick(rng, &commands).replace(" K", &format!(" {}", pick(rng, &KEYS)));
            lines.push(line.replace(" L", &format!(" {}", pick(rng, &KEYS))));
        }
    }
    Request { value_bytes_max: 10_000, ..request(&lines.join("; ")) }
}

#[test]
fn recovery_from_random_copies_gives_the_right_value_or_a_lost_one() {
    let first = format!("MSET a 1 b 2 c 3 d 4 large {}", "x".repeat(9_700));
    for seed in 0..1000 {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let (mut intact, log) = (state(&[&first]), [(); 4].map(|()| random_request(rng)));
        // The source comes first, and has the whole log.
        let copies = Vec::from_iter((0..pick(rng, &[1, 2, 3])).map(|number| {
            let missing =
                Vec::from_iter(KEYS[..5].iter().copied().filter(|_| pick(rng, &[false, false, true])));
            (missing, if number == 0 { log.len() } else { pick(rng, &[0, 2, 4, 4]) })
        }));
        let mut damaged = Vec::from_iter(copies.iter().map(|(missing, entries)| {
            let mut copy = Damaged::of(&intact, &Vec::from_iter(missing.iter().copied().map(stored_key)));
            log[..*entries].iter().for_each(|request| copy.apply(request));
            copy
        }));
        let source = damaged.remove(0);
        let supplements = Vec::from_iter(damaged.iter().map(|donor| donor.supplement_for(&source)));
        let recovered = source.finish(&supplements);
        log.iter().for_each(|request| drop(request.apply(&mut intact)));
        let has_whole_copy =
            copies.iter().any(|(missing, entries)| missing.is_empty() && *entries == log.len());
        for key in KEYS {
            let (found, right) = (values(&recovered, key), values(&intact, key));
            // A rebuilt copy cannot prove that a key is absent.
            let may_be_lost = found == "?" && (!has_whole_copy || right == "-");
            let is_nameless = found == "-" && copies.iter().all(|(missing, _)| missing.contains(&key));
            assert!(
                found == right || may_be_lost || is_nameless,
                "seed {seed}, {key}: {found:.20}, not {right:.20}"
            );
        }
    }
}
