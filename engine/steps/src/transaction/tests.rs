//! Coordinators with the state machines of four shards, each with a quarter of the slots. The simulator adds leaders and faults.

use std::cell::Cell;
use std::sync::Arc;

use net::map::SlotRange;
use net::protocol::{ProgramCommand, ReadConsistency, SessionStamp, Watched};
use net::slot::slot_of;
use raft::{ConfState, EntryKind};

use super::*;
use crate::cluster::level;
use crate::convert;
use crate::machine::command::{Stamp, encode_request};
use crate::machine::transaction::Open;
use crate::machine::{Machine, MachineEntry, StampedLimits, directive};
use crate::store::MemEngine;

/// The keys `b`, `c`, `d` and `a` lie in the shards 0, 1, 2 and 3.
fn shard_of(slot: u16) -> u32 {
    u32::from(slot / 4096)
}

fn program(lines: &str) -> Program {
    let command = |line: &str| ProgramCommand {
        namespace: 0,
        args: line.split(' ').map(|word| Bytes::from(word.to_owned())).collect(),
    };
    let commands = Vec::from_iter(lines.split("; ").map(command));
    Program { slot: slot_of(&commands[0].args[1]), watched: Vec::new(), commands }
}

fn coordinator(mut program: Program, stamp: Option<SessionStamp>) -> Coordinator {
    program.commands.insert(0, directive::new(directive::TRANSACTION, []));
    stamp.into_iter().for_each(|stamp| program.set_stamp(stamp));
    Coordinator::new(Plan::new(&program).unwrap(), 0)
}

fn step_of(program: &Program) -> Step {
    Step::of(program).unwrap()
}

struct Shards {
    machines: Vec<Machine>,
    now_ms: u64,
    draws: Cell<u64>,
}

impl Shards {
    fn new() -> Shards {
        let open = |_| Machine::open(Arc::new(MemEngine::new()), ConfState::default()).unwrap();
        Shards { machines: (0..4).map(open).collect(), now_ms: 1_000, draws: Cell::new(1) }
    }

    fn draw(&self) -> u64 {
        self.draws.replace(self.draws.get() + 1)
    }

    fn stamp(&self) -> SessionStamp {
        SessionStamp { client: self.draw(), sequence: 1, acked_below: 1, since: Some(0), retry: false }
    }

    fn apply(&mut self, mut program: Program) -> StepResult {
        program.set_stamp(program.stamp().unwrap_or_else(|| self.stamp()));
        let shard = program.slot / 4096;
        let machine = &mut self.machines[usize::from(shard)];
        let (index, slots) =
            (machine.applied().index + 1, SlotRange { first: shard * 4096, last: shard * 4096 + 4095 });
        let value_bytes_max =
            StampedLimits { value_bytes_max: 1 << 20, memory_bytes_max: 64 << 20 }.encode(level::NEWEST);
        let stamp = Stamp {
            time_ms: self.now_ms,
            version: index,
            level: level::NEWEST,
            compresses: true,
            value_bytes_max,
        };
        let payload = encode_request(stamp, program.stamp().map(convert::session), slots, &program);
        let entry = MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: true };
        convert::outcome(index, machine.apply(&[entry]).unwrap().outcomes.remove(0).1)
    }

    fn say(&mut self, lines: &str) -> String {
        text(&self.apply(program(lines)))
    }

    fn next(&self, coordinator: &mut Coordinator) -> Vec<Program> {
        let outlook = Outlook {
            shard_of: &shard_of,
            new_id: &|| self.draw().into(),
            wall_ms: self.now_ms,
            is_late: false,
        };
        match coordinator.next(&outlook) {
            Next::Send(programs) => programs,
            Next::Pause => self.next(coordinator),
            Next::Forget(attempt) => vec![forgetting(attempt, &[])],
            Next::Done => Vec::new(),
        }
    }

    /// Runs the next round, and returns its programs.
    fn round(&mut self, coordinator: &mut Coordinator) -> Vec<Program> {
        let programs = self.next(coordinator);
        if !programs.is_empty() {
            coordinator.on_results(programs.iter().map(|program| self.apply(program.clone())).collect());
        }
        programs
    }

    /// Runs the remaining rounds, and returns the answers.
    fn run(&mut self, mut coordinator: Coordinator) -> String {
        while !self.round(&mut coordinator).is_empty() {}
        match coordinator.take_outcome() {
            Some(Outcome::Answers(answers)) => Vec::from_iter(answers.iter().map(text)).join(" | "),
            other => format!("{other:?}"),
        }
    }

    fn transact(&mut self, lines: &str) -> String {
        self.run(coordinator(program(lines), None))
    }

    fn open(&self, shard: usize) -> Open {
        Open::load(self.machines[shard].engine().as_ref()).unwrap()
    }

    /// Does what the leaders do with old parts and decisions.
    fn resolve(&mut self) {
        for shard in 0..4 {
            let open = self.open(shard);
            let parts = open.parts.values().map(|part| Coordinator::of_part(part));
            parts
                .chain(open.decisions.values().map(|it| Coordinator::of_decision(it)))
                .for_each(|it| _ = self.run(it));
        }
        assert!(self.is_clean());
    }

    fn is_clean(&self) -> bool {
        (0..4).map(|shard| self.open(shard)).all(|open| open.parts.is_empty() && open.decisions.is_empty())
    }
}

fn text(result: &StepResult) -> String {
    match result {
        Ok(Answer::Executed { replies: Some(all), .. }) => {
            String::from_utf8_lossy(all).trim().replace("\r\n", " ")
        }
        Ok(_) => "failed".to_owned(),
        Err(_) => "refused".to_owned(),
    }
}

#[test]
fn replies_keep_the_order_of_the_commands() {
    let mut shards = Shards::new();
    assert_eq!(["b", "c", "d", "a"].map(|key| shard_of(slot_of(key.as_bytes()))), [0, 1, 2, 3]);
    let replies =
        shards.transact("MSET a 1 b 2 c 3; INCR b; MGET c a d b; LPUSH a x; EXISTS a a d b; DEL b c d");
    let wrong_type = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    assert_eq!(replies, format!("+OK :3 *4 $1 3 $1 1 _ $1 3 {wrong_type} :3 :2"));
    assert!(shards.transact("MSET a 5 b 6 c").starts_with("-ERR wrong number of arguments"));
    assert_eq!(shards.transact("MGET a b c"), "*3 $1 1 _ _");
    assert!(shards.is_clean());
}

#[test]
fn failed_check_in_any_shard_leaves_no_effect() {
    let mut shards = Shards::new();
    shards.transact("MSET a 1 b 1");
    for key in ["a", "b"] {
        let mut watching = program("INCR a; INCR b");
        watching.watched.push(Watched { namespace: 0, key: key.into(), version: 0 });
        assert_eq!(shards.run(coordinator(watching, None)), "failed");
        assert_eq!(shards.transact(&format!("RINGKV.IF {key} VALUE != 1; INCR a; INCR b")), "failed");
    }
    assert_eq!(
        shards.transact("RINGKV.IF c VALUE != 1; INCR a; INCR b"),
        "failed",
        "a missing key has no value"
    );
    let conditions = "RINGKV.IF b VALUE < 2; RINGKV.IF a VERSION > 0; RINGKV.IF c VERSION = 0";
    assert_eq!(shards.transact(&format!("{conditions}; INCR a; INCR b")), ":2 :2");
    assert!(shards.is_clean());
}

#[test]
fn commands_that_cannot_be_split_are_refused() {
    for lines in [
        "RENAME a b",
        "EVAL x 1 a",
        "SORT a BY w*",
        "GET a; RINGKV.IF a VALUE = 1",
        "RINGKV.IF a SIZE = 1",
        "MSET a 1 b 1; RINGKV.VERSION b",
    ] {
        assert!(matches!(Plan::new(&program(lines)), Err(Refusal::Invalid { .. })), "{lines}");
    }
}

#[test]
fn part_is_finished_as_it_was_prepared() {
    let mut shards = Shards::new();
    shards.say("SADD b 1 2 3 4 5 6 7 8 9");
    shards.say("SET {b}n 7 PX 100");
    let mut transaction = coordinator(program("SPOP b; INCR {b}n; PERSIST {b}n; SET a x"), None);
    shards.round(&mut transaction);
    // The key expires, sweeps come, and the machine starts again.
    shards.now_ms += 5_000;
    (0..200).for_each(|_| assert_eq!(shards.say("SET {b}other 1"), "+OK"));
    shards.machines[0] = Machine::open(shards.machines[0].engine().clone(), ConfState::default()).unwrap();
    assert_eq!(shards.say("DEL b"), "refused");
    let replies = shards.run(transaction);
    let popped =
        replies.strip_prefix("$1 ").and_then(|rest| rest.strip_suffix(" :8 :1 +OK")).expect(&replies);
    assert_eq!(shards.say(&format!("SISMEMBER b {popped}; SCARD b; GET {{b}}n")), ":0 :8 $1 8");
}

#[test]
fn coordinator_may_vanish_after_any_round() {
    for (rounds, expected) in [(1, "_ _ _"), (2, "$1 1 $1 1 $1 1"), (3, "$1 1 $1 1 $1 1")] {
        let (mut shards, mut transaction) =
            (Shards::new(), coordinator(program("INCR a; INCR b; INCR c"), None));
        (0..rounds).for_each(|_| _ = shards.round(&mut transaction));
        assert!(!shards.is_clean());
        shards.resolve();
        assert_eq!(shards.transact("GET a; GET b; GET c"), expected);
    }
}

#[test]
fn slow_coordinator_begins_again_behind_the_fence() {
    let (mut shards, mut transaction) = (Shards::new(), coordinator(program("INCR a; INCR b"), None));
    shards.round(&mut transaction);
    shards.resolve();
    shards.say("INCR b");
    assert_eq!(shards.run(transaction), ":1 :2");
    assert_eq!(shards.transact("MGET a b"), "*2 $1 1 $1 2");
}

#[test]
fn long_transaction_gets_the_time_that_it_has_needed_and_answers_after_its_finish() {
    let (mut shards, mut transaction) = (Shards::new(), coordinator(program("INCR a; INCR b"), None));
    transaction.plan.is_long = true;
    assert!(step_of(&shards.round(&mut transaction)[0]).attempt.patience_ms < 2_000);
    shards.now_ms += 20_000;
    shards.resolve();
    let steps = [(); 5].map(|()| step_of(&shards.round(&mut transaction)[0]));
    assert_eq!((steps[3].kind, steps[4].kind), (Kind::Prepare, Kind::Decide));
    assert!(steps[3].attempt.patience_ms > 40_000);
    assert_eq!(transaction.take_outcome(), None);
    assert_eq!(shards.run(transaction), ":1 :1");
}

#[test]
fn prepare_without_an_answer_leaves_no_doubt() {
    let mut transaction = coordinator(program("INCR a; INCR b"), None);
    Shards::new().next(&mut transaction);
    transaction.on_results(vec![Err(Refusal::Timeout)]);
    let refusal = Refusal::Unavailable { why: NOT_IN_TIME.to_owned() };
    assert_eq!(transaction.take_outcome(), Some(Outcome::Answers(vec![Err(refusal)])));
}

#[test]
fn steps_have_one_command_for_its_keys_and_retries_understand_either_form() {
    let lines =
        "MSET {a}1 1 {b}1 2 {a}2 3 {b}2 4; MGET {b}2 {a}2 {b}3 {a}1 {b}1; DEL {a}1 {b}1 {a}2 {b}2 {b}3";
    for (is_first_old, decided) in [(false, 3), (true, 6)] {
        let mut shards = Shards::new();
        let stamp = Some(shards.stamp());
        let mut first = coordinator(program(lines), stamp);
        first.plan.has_old_coordinators = is_first_old;
        let counts = [(); 2].map(|()| directive::split(&shards.round(&mut first)[0]).1.len());
        assert_eq!(counts, [3, decided]);
        for transaction in [first, coordinator(program(lines), stamp)] {
            assert_eq!(shards.run(transaction), "+OK *5 $1 4 $1 3 _ $1 1 $1 2 :4");
        }
    }
}

#[test]
fn unknown_decision_is_asked_for() {
    for arrives in [true, false] {
        let (mut shards, mut transaction) = (Shards::new(), coordinator(program("INCR a; INCR b"), None));
        shards.round(&mut transaction);
        let decision = shards.next(&mut transaction).remove(0);
        if arrives {
            shards.apply(decision.clone()).unwrap();
        }
        transaction.on_results(vec![Err(Refusal::Timeout)]);
        assert_eq!(transaction.take_outcome(), Some(Outcome::Answers(vec![Err(Refusal::Timeout)])));
        shards.run(transaction);
        if !arrives {
            assert_eq!(text(&shards.apply(decision)), "failed", "it comes too late");
        }
        assert_eq!(shards.transact("EXISTS a b"), if arrives { ":2" } else { ":0" });
    }
}

#[test]
fn retry_gets_the_first_answer_although_its_condition_fails() {
    let mut shards = Shards::new();
    let stamp = Some(shards.stamp());
    for lines in ["RINGKV.IF c VERSION = 0; INCR a; INCR c; INCR b"; 2] {
        let retry = Program { slot: slot_of(b"d"), ..program(lines) };
        assert_eq!(shards.run(coordinator(retry, stamp)), ":1 :1 :1");
    }
    let stamp = Some(shards.stamp());
    (0..2).for_each(|_| assert_eq!(shards.run(coordinator(program("INCR c; INCR a"), stamp)), ":2 :2"));
    assert_eq!(shards.transact("MGET a b c"), "*3 $1 2 $1 1 $1 2");
    assert!(shards.is_clean());
}

#[test]
fn stamp_that_is_used_twice_gets_the_first_replies() {
    let mut shards = Shards::new();
    let stamp = Some(shards.stamp());
    assert_eq!(shards.run(coordinator(program("GET a; GET b"), stamp)), "_ _");
    assert_eq!(shards.run(coordinator(program("MGET a b"), stamp)), "*2 _ _");
    assert!(shards.is_clean());
}

#[test]
fn prepare_is_refused_for_a_locked_key_that_it_only_names() {
    let mut shards = Shards::new();
    let mut first = coordinator(program("SET {b}to 1; SET a 1"), None);
    shards.round(&mut first);
    let second = shards.next(&mut coordinator(program("LMOVE {b}empty {b}to LEFT LEFT; SET a 2"), None));
    assert_eq!(text(&shards.apply(second[0].clone())), "refused");
    assert_eq!(shards.run(first), "+OK +OK");
}

#[test]
fn replies_of_all_parts_share_one_limit() {
    let mut shards = Shards::new();
    let keys = Vec::from_iter((0..16).map(|at| format!("{{{}}}{at}", ["b", "c", "d", "a"][at % 4])));
    keys.iter().for_each(|key| _ = shards.say(&format!("SETRANGE {key} 100000 x")));
    let mut reading = coordinator(program(&format!("MGET {}", keys.join(" "))), None);
    let share = |program: &Program| u32::from_le_bytes(step_of(program).note[..4].try_into().unwrap());
    let mut prepares = shards.next(&mut reading);
    assert_eq!(Vec::from_iter(prepares.iter().map(share)), [(128 << 20) / 4; 4]);
    let starve = |program: &mut Program| {
        program.commands[0] = Step { note: vec![1, 0, 0, 0].into(), ..step_of(program) }.directive();
    };
    starve(&mut prepares[1]);
    reading.on_results(prepares.into_iter().map(|it| shards.apply(it)).collect());
    // The others are dropped, and the next attempt gives each part all that is left.
    let [_, first] = [(); 2].map(|()| shards.round(&mut reading));
    let mut second = shards.next(&mut reading);
    assert!(share(&first[0]) == 128 << 20 && share(&second[0]) < (128 << 20) - 400_000);
    starve(&mut second[0]);
    reading.on_results(vec![shards.apply(second.remove(0))]);
    let answer = shards.run(reading);
    assert!(answer.starts_with("-EXECABORT") && answer.contains("128 MiB") && shards.is_clean(), "{answer}");
}

#[test]
fn hot_slot_becomes_the_home_and_decisions_are_forgotten_together() {
    let (mut shards, mut recent, mut attempts) = (Shards::new(), RecentSlots::default(), Vec::new());
    for other in ["a", "c", "d", "a", "c"] {
        let mut plan = Plan::new(&program(&format!("INCR b; INCR {other}"))).unwrap();
        recent.note(&plan);
        plan.prefer_home(|slot| recent.is_hot(*slot));
        let mut coordinator = Coordinator::new(plan, 0);
        let [_, decision, _] = [(); 3].map(|()| shards.round(&mut coordinator));
        attempts.push(step_of(&decision[0]).attempt);
    }
    assert_eq!(Vec::from_iter(attempts.iter().map(|it| shard_of(it.home))), [3, 1, 2, 0, 0]);
    assert_eq!(shards.open(0).decisions.len(), 2);
    shards.apply(forgetting(attempts[3], &attempts[4..])).unwrap();
    assert!(shards.open(0).decisions.is_empty());
}

#[test]
fn replies_that_a_session_cannot_keep_discard_the_transaction() {
    let mut shards = Shards::new();
    let mut transaction = coordinator(program("INCR a; INCR b"), Some(shards.stamp()));
    shards.round(&mut transaction);
    transaction.on_results(vec![Err(Refusal::TooLarge { what: Oversize::Request, limit: 1 })]);
    let answer = shards.run(transaction);
    assert!(answer.starts_with("-EXECABORT") && answer.contains("limits.value_bytes_max"), "{answer}");
    assert_eq!(shards.transact("MGET a b"), "*2 _ _");
}

#[test]
fn steps_wait_for_locks_only_in_the_order_of_slots() {
    let mut shards = Shards::new();
    let mut transaction = coordinator(program("INCR c; INCR a; INCR d; INCR b"), Some(shards.stamp()));
    let at_once = shards.next(&mut transaction);
    assert_eq!(Vec::from_iter(at_once.iter().map(|it| step_of(it).waits)), [false; 3]);
    let mut results = Vec::from_iter(at_once[..2].iter().map(|program| shards.apply(program.clone())));
    results.push(Err(Refusal::Conflict { why: LOCKED.to_owned() }));
    transaction.on_results(results);
    assert_eq!(shards.round(&mut transaction).len(), 2, "the other parts are dropped first");
    assert!(shards.is_clean());
    for shard in 0..4 {
        let [prepare] = &shards.round(&mut transaction)[..] else { panic!("one at a time") };
        assert_eq!(
            (shard_of(prepare.slot), step_of(prepare).kind, step_of(prepare).waits),
            (shard, Kind::Prepare, true)
        );
    }
    assert_eq!(shards.run(transaction), ":1 :1 :1 :1");
}

#[test]
fn members_share_an_attempt_unless_one_is_refused() {
    let joined = || {
        let plans = ["INCR a; INCR b", "INCR b; MGET a b"].map(|lines| Plan::new(&program(lines)).unwrap());
        Coordinator::new(plans.into_iter().reduce(Plan::joined).unwrap(), 0)
    };
    let mut shards = Shards::new();
    assert_eq!(shards.run(joined()), ":1 :1 | :2 *2 $1 1 $1 2");
    assert_eq!(shards.machines[0].applied().index, 2, "one prepare and one finish");
    let mut refused = joined();
    shards.next(&mut refused);
    refused.on_results(vec![Err(Refusal::DiskFull { why: String::new() })]);
    assert_eq!(refused.take_outcome(), Some(Outcome::Separately));
}

#[test]
fn wide_attempts_wait_only_for_older_wide_ones_and_end_in_order() {
    let mut shards = Shards::new();
    let mut first_steps = |lines| {
        shards.now_ms += 1;
        Vec::from_iter(shards.next(&mut coordinator(program(lines), None)).iter().map(step_of))
    };
    let [narrow, older, younger] =
        ["INCR a; INCR b", "MSET a 1 b 1 c 1", "MSET a 2 b 2 d 2"].map(&mut first_steps);
    assert_eq!([narrow.len(), older.len()], [1, 3]);
    assert!(may_wait_for(younger[0].attempt, &older[0]));
    assert!(!may_wait_for(older[0].attempt, &younger[0]) && !may_wait_for(younger[0].attempt, &narrow[0]));
    let mut transaction = coordinator(program("MSET a 1 b 1 c 1"), None);
    let counts = [(); 5].map(|()| {
        let count = shards.next(&mut transaction).len();
        transaction.on_results(vec![Err(Refusal::Conflict { why: LOCKED.to_owned() }); count]);
        count
    });
    assert_eq!(counts, [3, 3, 3, 3, 1]);
}

#[test]
fn reading_whose_keys_keep_changing_makes_one_wide_attempt() {
    let mut shards = Shards::new();
    let mut reading = Reading::new(Plan::new(&program("MGET a b c")).unwrap(), ReadConsistency::Linearizable);
    let mut progress = reading.begin(&shard_of);
    while let Progress::Send(programs, _) = progress {
        let results = programs.into_iter().map(|it| shards.apply(it)).collect();
        shards.say("INCR a");
        progress = reading.on_results(results, &shard_of);
    }
    let Progress::Lock(plan) = progress else { panic!("{progress:?}") };
    let mut transaction = Coordinator::new(plan, 0);
    let counts = [(); 2].map(|()| {
        let count = shards.next(&mut transaction).len();
        transaction.on_results(vec![Err(Refusal::Conflict { why: LOCKED.to_owned() }); count]);
        count
    });
    assert_eq!(counts, [3, 1]);
}

#[test]
fn reading_repeats_after_a_change_and_locks_at_last() {
    for (changes, expected) in [(0, "*2 _ _"), (2, "*2 $1 2 _"), (3, "lock")] {
        let mut shards = Shards::new();
        let mut reading =
            Reading::new(Plan::new(&program("MGET a b")).unwrap(), ReadConsistency::Linearizable);
        let (mut progress, mut consistencies) = (reading.begin(&shard_of), Vec::new());
        while let Progress::Send(programs, consistency) = progress {
            let results = programs.into_iter().map(|it| shards.apply(it)).collect();
            if consistencies.len() % 2 == 0 && consistencies.len() < 2 * changes {
                shards.say("INCR a");
            }
            consistencies.push(consistency);
            progress = reading.on_results(results, &shard_of);
        }
        assert_eq!(
            if let Progress::Done(result) = &progress { text(result) } else { "lock".to_owned() },
            expected
        );
        assert!(consistencies[1..].iter().all(|it| *it == ReadConsistency::Linearizable));
    }
}

#[test]
fn move_whose_value_cannot_be_stored_keeps_its_source() {
    let mut shards = Shards::new();
    let mut send = |op| {
        let net::protocol::Op::Execute { program, .. } = op else { panic!("{op:?}") };
        let mut transaction = Coordinator::new(Plan::new(&program).unwrap(), 0);
        while !shards.round(&mut transaction).is_empty() {}
        let Some(Outcome::Answers(mut answers)) = transaction.take_outcome() else { panic!() };
        answers.remove(0).unwrap()
    };
    let mut set = program("SET k v");
    set.commands.insert(0, directive::new(directive::ONE_SHARD, []));
    send(net::protocol::Op::Execute {
        program: set,
        consistency: net::protocol::Access::Read(ReadConsistency::Stale),
    });
    let transfer = Transfer::of(0, &["MOVE", "k", "9"].map(Bytes::from)).unwrap();
    let write = transfer.on_read(send(transfer.read())).unwrap();
    let mut damaged = write.clone();
    let net::protocol::Op::Execute { program, .. } = &mut damaged else { panic!() };
    program.commands.last_mut().unwrap().args[3] = "no dump".into();
    assert!(
        matches!(Transfer::on_written(send(damaged)), Some(Value::Error(text)) if text.starts_with("ERR "))
    );
    assert_eq!(Transfer::on_written(send(write.clone())), Some(Value::Integer(1)));
    assert_eq!(Transfer::on_written(send(write)), None);
}
