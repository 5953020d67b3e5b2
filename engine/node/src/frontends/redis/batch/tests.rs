use super::*;
use crate::frontends::redis::action::{Shape, Touches};

const LONGEST: Longest = Longest { key_bytes: 100, value_bytes: 10_000 };
const LINEARIZABLE: ReadConsistency = ReadConsistency::Linearizable;

fn call(op: Op, shape: Shape, key: &str) -> Call {
    let touches = Touches { write: op.is_write(), slots: Slots::Key(7, key.to_owned().into()) };
    Call { shard: 3, slot: 7, namespace: 0, op, shape, touches }
}

fn get(key: &'static str) -> Call {
    call(Op::Get { key: key.into(), consistency: LINEARIZABLE }, Shape::Value, key)
}

fn write(mutation: Mutation) -> Call {
    let key = String::from_utf8(mutation.key().to_vec()).unwrap();
    let op = Op::Write { session: None, consistency: WriteConsistency::Strong, mutations: vec![mutation] };
    call(op, Shape::Stored, &key)
}

fn put(value: &str, ttl_ms: Option<u64>) -> Call {
    write(Mutation::Put { key: "k".into(), value: value.to_owned().into(), ttl_ms })
}

fn delete() -> Call {
    write(Mutation::Delete { key: "k".into() })
}

fn program(line: &str) -> Call {
    let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
    let spec = crate::machine::redis::table::lookup(&args[0]).expect("a command");
    let consistency = match super::super::data::is_write(spec) {
        true => Access::Write(WriteConsistency::Strong),
        false => Access::Read(LINEARIZABLE),
    };
    call(Op::Execute { program: Program::single(7, 0, args), consistency }, Shape::Program, "k")
}

/// Its level has no marks.
const PLAIN: Planner =
    Planner { longest: LONGEST, level: level::USERS, reads_max: usize::MAX, reply_bytes: 1 };

/// Returns the number of calls in the first request, and its form.
fn plan(planner: Planner, calls: &[Call]) -> (usize, Form) {
    match planner.plan(calls.iter()) {
        Plan::Request(count, form) => (count, form),
        Plan::Mixed(count, ..) => (count, Form::Mixed),
    }
}

fn first(calls: &[Call]) -> usize {
    plan(PLAIN, calls).0
}

fn times(count: usize, line: &str) -> Vec<Call> {
    (0..count).map(|_| program(line)).collect()
}

fn lines(op: Op) -> Vec<String> {
    let Op::Execute { program, .. } = op else { panic!("{op:?}") };
    let line = |args: &[Bytes]| {
        args.iter().map(|it| String::from_utf8(it.to_vec()).unwrap()).collect::<Vec<_>>().join(" ")
    };
    program.commands.iter().map(|command| line(&command.args)).collect()
}

#[test]
fn puts_and_deletes_become_one_write() {
    let merged = combine([put("1", None), delete(), put("2", Some(5))].iter());
    let Op::Write { session: None, consistency: WriteConsistency::Strong, mutations } = merged else {
        panic!()
    };
    let values: Vec<Option<Bytes>> = (mutations.iter())
        .map(|it| if let Mutation::Put { value, .. } = it { Some(value.clone()) } else { None })
        .collect();
    assert_eq!(values, [Some("1".into()), None, Some("2".into())]);
}

#[test]
fn anything_else_becomes_a_program_of_the_same_commands() {
    let exists = call(Op::Exists { key: "k".into(), consistency: LINEARIZABLE }, Shape::Exists, "k");
    let calls = [get("k"), put("1", None), put("2", Some(9)), delete(), exists, program("INCRBY k 4")];
    let merged = combine(calls.iter());
    assert!(matches!(merged, Op::Execute { consistency: Access::Write(WriteConsistency::Strong), .. }));
    assert_eq!(lines(merged), ["GET k", "SET k 1", "SET k 2 PX 9", "DEL k", "EXISTS k", "INCRBY k 4"]);
}

#[test]
fn puts_in_two_namespaces_become_a_program() {
    let other = Call { namespace: 4, ..put("2", None) };
    let Op::Execute { program, .. } = combine([put("1", None), other].iter()) else { panic!() };
    assert_eq!(program.commands.iter().map(|it| it.namespace).collect::<Vec<_>>(), [0, 4]);
}

#[test]
fn reads_of_one_consistency_become_a_program_that_only_reads() {
    let follower =
        || call(Op::Get { key: "k".into(), consistency: ReadConsistency::Follower }, Shape::Value, "k");
    let calls = [get("a"), get("b"), program("DUMP k"), program("MGET a b"), follower()];
    assert_eq!([usize::MAX, 2, 0].map(|reads_max| plan(Planner { reads_max, ..PLAIN }, &calls).0), [4, 2, 1]);
    assert!(matches!(
        combine(calls[..4].iter()),
        Op::Execute { consistency: Access::Read(LINEARIZABLE), .. }
    ));
    let calls = [follower(), follower(), put("1", None)];
    assert_eq!(first(&calls), 2, "another node may answer them");
    let merged = combine(calls[..2].iter());
    assert!(matches!(merged, Op::Execute { consistency: Access::Read(ReadConsistency::Follower), .. }));
    assert_eq!(first(&[put("1", None), put("2", None), get("k")]), 2, "the read needs no log entry");
}

#[test]
fn a_batch_respects_the_limit_on_replies() {
    assert_eq!(first(&[put("1", None), get("k"), program("TTL k"), program("INCR k")]), 4);
    // Two values of the maximum size, plus overhead, exceed the reply limit of a program.
    for second in [get("j"), program("GETDEL k"), program("GETRANGE k 0 -1"), program("SET k v GET")] {
        assert_eq!(first(&[get("k"), put("1", None), second, delete()]), 2);
    }
    assert_eq!(first(&[put("1", None), program("MGET a b"), delete()]), 1);
    let read_back: Vec<Call> = (0..10).flat_map(|_| [put("1", None), get("k")]).collect();
    assert_eq!(first(&read_back), 19, "the length of a value that was just written is known");
    assert_eq!(first(&times(50, "INCR k")), 39, "short replies add up");
}

#[test]
fn a_batch_respects_the_limit_on_writes() {
    for line in ["APPEND k x", "SETBIT k 1 1", "EXPIRE k 10", "SETRANGE k 1 x"] {
        assert_eq!(first(&times(7, line)), 6, "{line}");
    }
    let long = "v".repeat(3_000);
    assert_eq!(first(&[put(&long, None), put(&long, None), put(&long, None), put(&long, None)]), 3);
}

#[test]
fn a_program_respects_the_limit_on_lookups() {
    let longest = Longest { key_bytes: 100, value_bytes: 8 << 20 };
    let of_key = |mut call: Call, key: usize| {
        call.touches.slots = Slots::Key(7, key.to_string().into());
        call
    };
    let first = |calls: Vec<Call>| plan(Planner { longest, ..PLAIN }, &calls).0;
    assert_eq!(first((0..300).map(|key| of_key(program("INCR k"), key)).collect()), 64);
    assert_eq!(first(times(300, "INCR k")), COMMANDS_MAX, "one key is read once");
    assert_eq!(first((0..300).map(|key| of_key(put("1", None), key)).collect()), COMMANDS_MAX);
    assert_eq!(first(times(300, "MSET a 1 b 2")), COMMANDS_MAX);
}

#[test]
fn commands_without_a_known_cost_join_no_writes() {
    assert_eq!(first(&[put(&"v".repeat(10_001), None), delete()]), 1);
    for line in ["BITFIELD k SET u8 0 1", "DUMP k", "RESTORE k 0 x", "LCS k k"] {
        assert_eq!(first(&[program(line), delete()]), 1, "{line}");
        assert_eq!(first(&[delete(), program(line), delete()]), 1, "{line}");
    }
}

#[test]
fn a_marked_batch_takes_many_reads_between_writes() {
    let mixed: Vec<Call> = (0..10).flat_map(|_| [get("j"), put("1", None)]).collect();
    let marking = Planner { level: level::BATCHES, ..PLAIN };
    assert_eq!((first(&mixed), plan(marking, &mixed)), (2, (20, Form::Marked)));
    let mut merged = combine(mixed[..2].iter());
    mark(&mut merged);
    assert_eq!(lines(merged), ["RINGKV.BATCH j", "GET j", "SET k 1"]);
    assert_eq!(plan(marking, &[put("1", None), delete()]), (2, Form::Whole), "a plain write has no mark");
    assert_eq!(plan(marking, &[get("j"), delete(), program("MGET a b"), delete()]), (2, Form::Whole));
}

#[test]
fn mixed_batch_has_a_read_between_writes() {
    let mixed = |calls: &[Call], reads_max| Planner { reads_max, ..PLAIN }.mixed(calls.iter());
    let calls = [delete(), get("a"), program("INCR n"), program("HGET h f"), delete(), get("b")];
    assert_eq!([9, 2, 0].map(|reads_max| mixed(&calls, reads_max)), [6, 5, 3]);
    assert_eq!(mixed(&[delete(), get("a"), get("b")], 9), 0);
    assert_eq!(mixed(&[get("a"), delete(), delete(), get("b")], 9), 0);
    assert_eq!(mixed(&[delete(), get("a"), get("b"), delete()], 1), 0);
    assert_eq!(mixed(&[delete(), get("a"), put(&"v".repeat(10_000), None)], 9), 0);
}

#[test]
fn form_follows_the_kinds_of_calls() {
    let plan = |calls: &[Call]| plan(Planner { level: level::NEWEST, ..PLAIN }, calls);
    assert_eq!(plan(&[put("1", None), delete(), get("a")]), (2, Form::Whole));
    assert_eq!(plan(&[get("a"), get("b"), delete()]), (2, Form::Whole));
    assert_eq!(plan(&[get("a"), get("b"), get("c"), delete()]), (3, Form::Marked));
    assert_eq!(plan(&[delete(), program("INCR k")]), (2, Form::Marked));
    assert_eq!(plan(&times(50, "LPUSH k x")), (50, Form::Marked), "the shard ends it at a limit");
    assert_eq!(plan(&[delete(), get("a"), delete()]), (3, Form::Mixed));
    assert_eq!(plan(&[delete(), get("k"), delete()]), (3, Form::Marked), "the read depends on the write");
}
