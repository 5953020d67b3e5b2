//! Commands on collections, and the generic commands on them.

use bytes::{Bytes, BytesMut};
use resp::{Value, Version, encode};

use crate::memory::Memory;
use crate::tree::use_tiny_pages;
use crate::{Keyspace, head, resp2};

/// Runs lines of the form `command => reply`. The reply is in RESP2, without the lengths of strings.
pub(crate) fn check(memory: &mut Memory, script: &str) {
    for (line, expected) in script.lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
        let mut out = BytesMut::new();
        encode(&resp2::reshape(&args, memory.run(0, &args)), Version::Resp2, &mut out);
        let parts = std::str::from_utf8(&out).unwrap().lines();
        let parts: Vec<_> = parts.filter(|part| !part.starts_with('$') || *part == "$-1").collect();
        assert_eq!(parts.join(" "), expected, "{line}");
    }
}

/// Returns a keyspace with a list, a set and a hash of this many elements.
fn filled(count: usize) -> Memory {
    let mut memory = Memory::new();
    let words: String = (0..count).map(|number| format!(" e{number}")).collect();
    for line in
        [format!("RPUSH list{words}"), format!("SADD set{words}"), format!("HSET hash{words}{words} z z")]
    {
        assert!(matches!(memory.line(&line), Value::Integer(1..)));
    }
    memory
}

#[test]
fn replies_are_those_of_redis() {
    check(
        &mut Memory::new(),
        "RPUSH l a b c a => :4
         LPOS l a RANK -1 => :3
         LMOVE l l LEFT RIGHT => a
         LREM l -1 a => :1
         SORT l ALPHA DESC LIMIT 0 2 => *2 c b
         BLMPOP 0 2 none l RIGHT COUNT 2 => *2 l *2 a c
         BLPOP none 0 => *-1
         BLPOP l -1 => -ERR timeout is negative
         HSET h z 1 a 2 => :2
         HGETALL h => *4 z 1 a 2
         HRANDFIELD h 5 WITHVALUES => *4 z 1 a 2
         SORT l BY nosort GET # GET none* => *2 b $-1
         SADD s 3 -1 2 => :3
         SMEMBERS s => *3 -1 2 3
         OBJECT ENCODING s => intset
         SRANDMEMBER s -9223372036854775807 => -ERR the values exceed the maximum length of a reply
         LMOVE l s LEFT LEFT => -WRONGTYPE Operation against a key holding the wrong kind of value
         LLEN l => :1
         MGET l => *1 $-1
         SET l v XX => +OK
         TYPE l => +string
         KEYS h* => *1 h
         FLUSHDB => +OK
         DBSIZE => :0",
    );
}

#[test]
fn bodies_follow_their_keys() {
    use_tiny_pages();
    let mut memory = Memory::new();
    memory.is_one_shard = false;
    memory.line(&format!("RPUSH a{}", " element".repeat(200)));
    let rows = memory.row_count();
    check(
        &mut memory,
        "RENAME a b => +OK\nCOPY b c => :1\nPEXPIRE b 5 => :1\nMOVE c 1 => :1\nLINDEX b 99 => element",
    );
    let moved = memory.get(1, b"c").unwrap().unwrap();
    assert_eq!((head::length(&moved), head::verify(&mut memory, &moved)), (200, Ok(rows as u64)));
    assert_eq!(memory.row_count(), 2 * rows);
    memory.run(1, &["SET".into(), "c".into(), "v".into()]);
    memory.now_ms += 5;
    memory.collect();
    assert_eq!((memory.row_count(), memory.body_count()), (0, 0));
}

#[test]
fn export_rebuilds_collections_in_pieces() {
    let (mut source, mut target) = (filled(2500), Memory::new());
    for (key, read) in [("list", "LRANGE list 0 -1"), ("set", "SMEMBERS set"), ("hash", "HGETALL hash")] {
        let (mut cursor, mut pieces) = (Bytes::from("0"), 0);
        while pieces == 0 || cursor != "0" {
            let reply = source.run(0, &["RINGKV.EXPORT".into(), key.into(), cursor]);
            let Value::Array(reply) = reply else { panic!("{reply:?}") };
            let [Value::Bulk(next), _, _, Value::Array(commands)] = &reply[..] else { panic!("{reply:?}") };
            let [Value::Array(args)] = &commands[..] else { panic!("{commands:?}") };
            let bytes =
                |arg: &Value| if let Value::Bulk(bytes) = arg { bytes.clone() } else { panic!("{arg:?}") };
            target.run(0, &args.iter().map(bytes).collect::<Vec<_>>());
            (cursor, pieces) = (next.clone(), pieces + 1);
        }
        assert!(pieces > 1);
        assert_eq!(target.line(read), source.line(read));
    }
}

#[test]
fn a_stopped_command_is_undone() {
    let mut memory = filled(100);
    memory.work_bytes_max = 100;
    check(&mut memory, "SUNIONSTORE list set => -ERR the command processes too much data\nLLEN list => :100");
    crate::execute(&mut memory, 0, &["DEL".into(), "set".into()]).unwrap();
    memory.undo();
    check(&mut memory, "SCARD set => :100");
}

#[test]
fn memory_usage_follows_the_size_of_a_value() {
    let mut memory = Memory::new();
    check(
        &mut memory,
        "MEMORY USAGE key => $-1
         SET key value => +OK
         MEMORY USAGE key SAMPLES 0 => :8
         MEMORY USAGE key SAMPLES -1 => -ERR syntax error
         MEMORY USAGE key SAMPLES => -ERR syntax error",
    );
    memory.line(&format!("RPUSH list{}", format!(" {}", "x".repeat(100)).repeat(2000)));
    let usage = memory.line("MEMORY USAGE list");
    assert!(matches!(usage, Value::Integer(200_000..220_000)), "{usage:?}");
}

#[test]
fn an_increment_frees_the_row_of_a_long_number() {
    let mut memory = filled(2000);
    let rows = memory.rows.len();
    check(&mut memory, &format!("HSET hash long 1.{} => :1", "0".repeat(2000)));
    assert!(memory.rows.len() > rows);
    check(
        &mut memory,
        "HINCRBYFLOAT hash long 1 => 2
         HINCRBY hash long 1 => :3
         HINCRBY hash new 5 => :5
         HSETNX hash newer 6 => :1
         HMGET hash long new newer => *3 3 5 6
         HLEN hash => :1004",
    );
    assert!(memory.rows.values().all(|row| !row[1..].starts_with(b"1.000")));
}
