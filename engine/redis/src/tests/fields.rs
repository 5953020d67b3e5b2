//! The expiry of a hash's fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use resp::Value;

use super::collections::check;
use crate::memory::Memory;
use crate::tree::use_tiny_pages;
use crate::{Keyspace, head};

fn items(reply: Value) -> Vec<Value> {
    if let Value::Array(items) = reply { items } else { panic!("{reply:?}") }
}

fn bytes(value: Value) -> Bytes {
    if let Value::Bulk(bytes) = value { bytes } else { panic!("{value:?}") }
}

fn sorted(values: Vec<Value>) -> Vec<Bytes> {
    let mut names: Vec<Bytes> = values.into_iter().map(bytes).collect();
    names.sort();
    names
}

fn due_ms(memory: &mut Memory, key: &str) -> u64 {
    memory.get(0, key.as_bytes()).unwrap().map_or(0, |entry| head::field_expiry_in(&entry.data))
}

#[test]
fn expired_fields_are_invisible_before_they_are_purged() {
    let memory = &mut Memory::new();
    check(
        memory,
        "HSET h a 1 b 2 c 3 d 4 => :4
         HPEXPIREAT h 100 FIELDS 4 a b c x => *4 :1 :1 :1 :-2
         HPEXPIREAT h 200 LT FIELDS 1 a => *1 :0
         HINCRBY h a 1 => :2
         HPTTL h FIELDS 3 a d x => *3 :99 :-1 :-2
         RPUSH l h => :1",
    );
    memory.now_ms = 100;
    check(
        memory,
        "HLEN h => :1
         HGETALL h => *2 d 4
         HSCAN h 0 NOVALUES => *2 0 *1 d
         HMGET h a d => *2 $-1 4
         HRANDFIELD h -2 => *2 d d
         SORT l BY nosort GET *->a => *1 $-1
         HPERSIST h FIELDS 1 a => *1 :-2
         HDEL h a => :0
         HINCRBY h a 5 => :5
         HSET h b 1 => :1
         HTTL h FIELDS 2 a b => *2 :-1 :-1
         HGETDEL h FIELDS 3 a b d => *3 5 1 4
         EXISTS h => :0",
    );
}

#[test]
fn a_key_ends_with_its_last_field_and_keeps_its_own_expiry() {
    let memory = &mut Memory::new();
    check(
        memory,
        "HSETEX h PXAT 100 FIELDS 1 a 1 => :1
         PTTL h => :-1
         PERSIST h => :0
         PEXPIREAT h 500 NX => :1
         RENAME h g => +OK
         COPY g kept => :1
         COPY g text => :1
         SET text x KEEPTTL => +OK
         HPERSIST kept FIELDS 1 a => *1 :1
         PEXPIRETIME g => :500",
    );
    assert_eq!((due_ms(memory, "g"), due_ms(memory, "kept")), (100, 0));
    memory.now_ms = 100;
    check(memory, "EXISTS g => :0\nDBSIZE => :2\nPEXPIRETIME kept => :500\nPEXPIRETIME text => :500");
}

#[test]
fn dumps_and_exports_keep_the_times() {
    let memory = &mut Memory::new();
    check(
        memory,
        "HSET h a 1 b 2 c 3 => :3\nHPEXPIREAT h 9 FIELDS 1 a => *1 :1\nHPEXPIREAT h 50 FIELDS 1 b => *1 :1",
    );
    memory.now_ms = 10;
    let payload = bytes(memory.line("DUMP h"));
    for (key, payload) in [("plain", payload.clone()), ("converted", crate::in_known_version(payload))] {
        assert_eq!(memory.run(0, &["RESTORE".into(), key.into(), "0".into(), payload]), Value::OK);
    }
    for command in items(items(memory.line("RINGKV.EXPORT h 0")).remove(3)) {
        let mut args: Vec<Bytes> = items(command).into_iter().map(bytes).collect();
        args[1] = "loaded".into();
        assert_eq!(memory.run(0, &args), Value::OK);
    }
    check(memory, "PEXPIRE loaded 1000 => :1");
    assert_eq!(due_ms(memory, "loaded"), 0, "nothing expires during a load");
    check(memory, "RINGKV.PURGE loaded => +OK");
    for key in ["plain", "converted", "loaded"] {
        check(memory, &format!("HPEXPIRETIME {key} FIELDS 3 a b c => *3 :-2 :50 :-1"));
        assert_eq!(due_ms(memory, key), 50);
    }
}

#[test]
fn a_purge_is_bounded_and_writes_only_if_it_must() {
    let memory = &mut Memory::new();
    let pairs: String = (0..2500).map(|number| format!(" f{number} v")).collect();
    check(memory, &format!("HSETEX h PXAT 5 FIELDS 2500{pairs} => :1\nHSET h z z => :1\nSET s x => +OK"));
    let version = memory.line("RINGKV.VERSION h");
    check(memory, "RINGKV.PURGE h => +OK\nRINGKV.PURGE s => +OK\nRINGKV.PURGE none => +OK");
    assert_eq!(memory.line("RINGKV.VERSION h"), version);
    memory.now_ms = 5;
    for (stored, due) in [(1501, 5), (501, 5), (1, 0)] {
        check(memory, "RINGKV.PURGE h => +OK\nHLEN h => :1");
        assert_eq!(
            (head::length(&memory.get(0, b"h").unwrap().unwrap()), due_ms(memory, "h")),
            (stored, due)
        );
    }
}

#[test]
fn random_commands_agree_with_a_model() {
    use_tiny_pages();
    let (mut memory, mut model) = (Memory::new(), BTreeMap::<Bytes, u64>::new());
    let mut random = SplitMix64::seed_from_u64(5);
    for step in 0..4000 {
        let mut below = |bound: u64| random.next_u64() % bound;
        let number = below(300);
        let field = format!("f{number}{}", "-".repeat(if number % 50 == 0 { 1100 } else { 0 }));
        let (name, time) = (Bytes::from(field.clone()), memory.now_ms + 1 + below(600));
        let line = match below(if step < 3000 { 100 } else { 25 }) {
            0 => "RINGKV.PURGE h".to_owned(),
            1..10 => {
                model.remove(&name);
                format!("HDEL h {field}")
            }
            10..25 => {
                model.entry(name).and_modify(|expiry| *expiry = time);
                format!("HPEXPIREAT h {time} FIELDS 1 {field}")
            }
            25..45 => {
                model.insert(name, u64::MAX);
                format!("HSET h {field} v")
            }
            _ => {
                model.insert(name, time);
                format!("HSETEX h PXAT {time} FIELDS 1 {field} v")
            }
        };
        assert!(!matches!(memory.line(&line), Value::Error(_)), "{line}");
        memory.now_ms += 1;
        model.retain(|_, expiry| *expiry > memory.now_ms);
        assert_eq!(memory.line("HLEN h"), Value::Integer(model.len() as i64));
        if step % 10 == 0 {
            let all: Vec<Bytes> = model.keys().cloned().collect();
            assert_eq!(sorted(items(memory.line("HKEYS h"))), all);
            assert_eq!(sorted(items(memory.line("HRANDFIELD h 1000"))), all);
            let some = sorted(items(memory.line("HRANDFIELD h 3")));
            assert!(some.is_sorted_by(|a, b| a < b) && some.iter().all(|name| model.contains_key(name)));
            memory.collect();
            let entry = memory.get(0, b"h").unwrap();
            assert_eq!(entry.is_none(), model.is_empty());
            let rows = entry.map_or(0, |entry| head::verify(&mut memory, &entry).unwrap());
            assert_eq!(rows, memory.row_count() as u64);
        }
    }
}
