use super::*;
use crate::machine::redis::table::CommandFlags;
use crate::pipeline::Shape;

const LONGEST: Longest = Longest { key_bytes: 100, value_bytes: 10_000 };
const LINEARIZABLE: ReadConsistency = ReadConsistency::Linearizable;

fn call(op: Op, shape: Shape) -> Call {
    Call::new((3, 7), 0, op, shape)
}

fn get(key: &'static str) -> Call {
    call(Op::Get { key: key.into(), consistency: LINEARIZABLE }, Shape::Value)
}

fn write(mutation: Mutation) -> Call {
    let op = Op::Write { session: None, consistency: WriteConsistency::Strong, mutations: vec![mutation] };
    call(op, Shape::Stored)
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
    let consistency = match spec.flags.contains(CommandFlags::WRITE) {
        true => Access::Write(WriteConsistency::Strong),
        false => Access::Read(LINEARIZABLE),
    };
    call(Op::Execute { program: Program::single(7, 0, args), consistency }, Shape::Program)
}

const PLAIN: Planner = Planner { longest: LONGEST, reads_max: usize::MAX, reply_bytes: 1 };

/// Returns the number of calls in the first request, and its form.
fn plan(planner: Planner, calls: &[Call]) -> (usize, Form) {
    match planner.plan(calls.iter()) {
        Plan::Request(count, form) => (count, form),
        Plan::Mixed(mixed, _) => (mixed.count(), Form::Mixed),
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
    let exists = call(Op::Exists { key: "k".into(), consistency: LINEARIZABLE }, Shape::Exists);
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
    let follower = || call(Op::Get { key: "k".into(), consistency: ReadConsistency::Follower }, Shape::Value);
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
fn a_batch_respects_the_limits_on_its_size() {
    let long = "v".repeat(3_000);
    assert_eq!(first(&[put(&long, None), put(&long, None), put(&long, None), put(&long, None)]), 3);
    assert_eq!(first(&[put(&"v".repeat(10_001), None), delete()]), 1);
    assert_eq!(first(&times(300, "INCR k")), COMMANDS_MAX);
    assert_eq!(first(&Vec::from_iter((0..300).map(|_| put("1", None)))), COMMANDS_MAX);
}

#[test]
fn mark_names_the_first_key() {
    let mut merged = combine([get("j"), put("1", None)].iter());
    mark(&mut merged);
    assert_eq!(lines(merged), ["RINGKV.BATCH j", "GET j", "SET k 1"]);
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
    let plan = |calls: &[Call]| plan(PLAIN, calls);
    assert_eq!(plan(&[put("1", None), delete(), get("a")]), (2, Form::Whole));
    assert_eq!(plan(&[get("a"), get("b"), delete()]), (2, Form::Whole));
    assert_eq!(plan(&[get("a"), get("b"), get("c"), delete()]), (3, Form::Marked));
    assert_eq!(plan(&[delete(), program("INCR k")]), (2, Form::Marked));
    assert_eq!(plan(&times(50, "LPUSH k x")), (50, Form::Marked), "the shard ends it at a limit");
    assert_eq!(plan(&[delete(), get("a"), delete()]), (3, Form::Mixed));
    assert_eq!(plan(&[delete(), get("k"), delete()]), (3, Form::Marked), "the read depends on the write");
}
