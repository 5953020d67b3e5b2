//! The requests that a pipeline makes of its calls. The simulator adds shards and faults.

use net::protocol::{Access, ProgramCommand, WriteConsistency};

use super::*;
use crate::machine::redis::table::{self, CommandFlags};

/// Returns a pipeline of commands, each of whose keys is the number of its shard.
fn pipeline(lines: &str) -> Pipeline {
    let mut pipeline = Pipeline::default();
    for line in lines.split("; ") {
        let args = Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned())));
        let access = match table::lookup(&args[0]).unwrap().flags.contains(CommandFlags::WRITE) {
            true => Access::Write(WriteConsistency::Strong),
            false => Access::Read(ReadConsistency::Linearizable),
        };
        let place = ((u32::from(args[1][0] - b'0'), 7), args[0] == "MSET");
        let commands = (vec![ProgramCommand { namespace: 0, args }], Vec::new());
        pipeline.push(Call::of_commands(place, (Space::Sharded, 0), commands, access));
    }
    pipeline
}

/// Returns the number of calls in the next request, and true if it is a transaction across shards.
fn next(pipeline: &mut Pipeline) -> Option<(usize, bool)> {
    let longest = Longest { key_bytes: 100, value_bytes: 1 << 20 };
    let request = pipeline.next(&Outlook {
        longest,
        room: 1 << 20,
        serves: &|_, _| true,
        has_leader: &|shard| shard != 9,
    })?;
    Some((pipeline.sent?.count, crate::machine::directive::is_transaction(&request.op)))
}

fn replies(pipeline: &mut Pipeline) -> Vec<Value> {
    std::iter::from_fn(|| pipeline.take()).map(Answered::into_value).collect()
}

#[test]
fn calls_for_several_shards_are_a_transaction_if_that_saves_rounds() {
    for (lines, first) in [
        ("INCR 1; INCR 1; INCR 2", (2, false)),
        ("INCR 1; INCR 9", (2, true)),
        ("INCR 1; INCR 2; INCR 1", (3, true)),
        ("INCR 1; STRLEN 2; INCR 3; STRLEN 1", (3, true)),
        ("STRLEN 1; STRLEN 2; STRLEN 3; INCR 1; STRLEN 2", (3, true)),
        ("MSET 1 a 2 b; INCR 1", (2, true)),
        ("INCR 1; INCR 2; SORT 3 BY x*; INCR 1", (1, false)),
    ] {
        let mut pipeline = pipeline(lines);
        assert_eq!(next(&mut pipeline), Some(first), "{lines}");
        assert_eq!(next(&mut pipeline), None, "one request is in flight");
    }
}

#[test]
fn calls_of_a_refused_transaction_go_one_by_one_until_one_fails() {
    let mut pipeline = pipeline("INCR 1; INCR 2; INCR 3; INCR 1");
    let executed = || Answer::Executed { index: 1, replies: Some(":1\r\n".into()), freshness: None };
    let refusal = Refusal::DiskFull { why: String::new() };
    assert_eq!(next(&mut pipeline), Some((4, true)));
    pipeline.on_failure(Failure::Refused(&refusal), |_| unreachable!("no call has failed yet"));
    assert_eq!(next(&mut pipeline), Some((1, false)));
    pipeline.on_answer(executed());
    for error in ["OOM full", "CLUSTERDOWN no leader"] {
        assert_eq!(next(&mut pipeline), Some((1, false)));
        pipeline.on_failure(Failure::Refused(&refusal), |_| Value::error(error));
    }
    let errors = ["OOM full", "CLUSTERDOWN no leader", NOT_EXECUTED].map(Value::error);
    assert_eq!(replies(&mut pipeline), [&[Value::Integer(1)][..], &errors].concat());
    assert!(pipeline.is_stopped() && next(&mut pipeline).is_none());
}
