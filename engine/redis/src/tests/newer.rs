//! The commands and options that are newer than Redis 7.0, and keyspace notifications.

use feature_level::Level;
use resp::Value;

use super::collections::check;
use crate::memory::Memory;

#[test]
fn replies_are_those_of_valkey() {
    check(
        &mut Memory::new(),
        "SET s 1 IFEQ 1 => $-1
         MSETEX 2 s 1 t 2 NX PX 50 => :1
         MSETEX 2 s 1 u 2 XX => :0
         MSETEX 1 t 3 KEEPTTL => :1
         PTTL t => :50
         SET s 2 IFEQ 1 PX 9 => +OK
         SET s 3 IFEQ 1 GET => 2
         SET s 3 IFEQ 2 NX => -ERR syntax error
         DELIFEQ s 1 => :0
         DELIFEQ s 2 => :1
         ZADD z 1.5 a => :1
         ZREVRANK z a WITHSCORE => *2 :0 1.5
         ZRANK z b WITHSCORE => *-1
         XADD x 1 f v => 1-0
         XADD x 2 f w => 2-0
         XREAD STREAMS x none + + => *1 *2 x *1 *2 2-0 *2 f w
         HSETEX h FXX FIELDS 1 a 1 => :0
         HSETEX h FNX EX 9 FIELDS 1 a 1 => :1
         HSETEX n XX EX abc FIELDS 1 a 1 => :0
         HSETEX n NX FXX FIELDS 1 a 1 => :0
         HSETEX n NX FNX FIELDS 1 a 1 => :1
         HSETEX n NX FIELDS 1 b 1 => :0
         HSETEX n XX FNX FIELDS 1 b 1 => :1
         HSETEX n XX FNX FIELDS 1 b 1 => :0
         HSETEX n NX XX FIELDS 1 b 1 => -ERR syntax error
         HSETEX n FNX FXX FIELDS 1 b 1 => -ERR syntax error
         HGETEX h PERSIST FIELDS 2 a b => *2 1 $-1
         HEXPIRE h 0 FIELDS 2 a a => *2 :2 :-2
         HTTL h FIELDS 2 a => -ERR syntax error",
    );
}

#[test]
fn older_entries_keep_their_errors() {
    let mut memory = Memory::new();
    memory.level = Level(6);
    for (line, error) in [
        ("SET s 1 IFEQ 1", "ERR syntax error"),
        ("ZRANK z a WITHSCORE", "ERR wrong number of arguments for 'zrank' command"),
        ("XREAD STREAMS x +", "ERR Invalid stream ID specified as stream command argument"),
        ("DELIFEQ s 1", "ERR DELIFEQ is available as soon as all nodes of the cluster are upgraded"),
    ] {
        assert_eq!(memory.line(line), Value::error(error));
    }
}

#[test]
fn commands_report_the_events_of_redis() {
    let script = "SET s 1 EX 9: set s, expire s; SET s 2 KEEPTTL: set s; SETNX s 1: ; DECR s: incrby s; PERSIST s: persist s; \
        RENAME s t: rename_from s, rename_to t; COPY t s: copy_to s; MOVE t 1: move_from t, move_to t; \
        SETBIT s 2 1: ; BITFIELD s OVERFLOW FAIL INCRBY u2 99 9: ; BITFIELD s SET u1 0 1 SET u1 0 0: setbit s; \
        SET s 1 PXAT 1: del s; SET s 1 PXAT 1: ; RPUSH l a: rpush l; LMOVE l l LEFT LEFT: lpush l, lpop l; \
        SORT l ALPHA STORE o: sortstore o; RPOPLPUSH l m: lpush m, rpop l, del l; LTRIM m 1 0: ltrim m, del m; \
        SADD a 1: sadd a; SMOVE a b 1: srem a, del a, sadd b; SINTERSTORE o a b: del o; ZUNIONSTORE o 1 a: ; \
        ZADD z INCR 1 a: zincr z; ZMPOP 1 z MAX: zpopmax z, del z; XADD x MAXLEN 0 1 f v: xadd x, xtrim x; \
        XGROUP CREATE x g 0: xgroup-create x; XREADGROUP GROUP g c STREAMS x 0: xgroup-createconsumer x; \
        XREADGROUP GROUP g c STREAMS x 0: ; HSETEX h PX 1 FIELDS 1 a 1: hset h, hexpire h; \
        HPERSIST h FIELDS 1 a: hpersist h; HEXPIRE h 0 FIELDS 1 a: hexpired h, del h; DEL b none: del b; FLUSHDB: ";
    let mut memory = Memory::new();
    for (line, expected) in script.split("; ").map(|step| step.split_once(": ").unwrap()) {
        memory.events = Some(Vec::new());
        memory.is_one_shard = line == "FLUSHDB";
        assert!(!matches!(memory.line(line), Value::Error(_)), "{line}");
        let events = memory.events.iter().flatten();
        let events: Vec<_> =
            events.map(|(_, key, event)| format!("{} {}", event.name(), key.escape_ascii())).collect();
        assert_eq!(events.join(", "), expected, "{line}");
    }
}
