//! The limits of level 7, beside those of level 6.

use super::*;

const MIB: usize = 1 << 20;
/// The limit on memory of the smallest nodes.
const SMALL: usize = 64 * MIB;

/// Returns a program of level 7 with this limit on memory.
fn limited(memory_bytes_max: usize, lines: &str) -> Request {
    let limits = StampedLimits { value_bytes_max: 2 << 20, memory_bytes_max };
    Request { level: Level(7), value_bytes_max: limits.encode(Level(7)), ..one_shard(lines) }
}

fn small(lines: &str) -> Request {
    limited(SMALL, lines)
}

fn usual(lines: &str) -> Request {
    limited(512 * MIB, lines)
}

/// Returns a command with `count` further arguments.
fn with(start: &str, count: usize, argument: impl Fn(usize) -> String) -> String {
    (0..count).fold(start.to_owned(), |line, number| line + " " + &argument(number))
}

/// Returns a machine with a list `jobs` of this many MiB.
fn with_jobs(mib: usize) -> Machine {
    let (mut machine, push) = (machine(), usual(&format!("RPUSH jobs {}", "x".repeat(MIB))));
    (0..mib).for_each(|_| drop(push.apply(&mut machine)));
    machine
}

fn count(reply: &Value) -> usize {
    match reply {
        Value::Array(values) | Value::Set(values) => values.len(),
        Value::Map(streams) => streams.iter().map(|(_, entries)| count(entries)).sum(),
        Value::Integer(number) => usize::try_from(*number).expect("a count"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_transaction_that_meets_a_limit_has_no_effect() {
    let mut machine = with_jobs(30);
    small("SET from 10; SETRANGE text 2000000 x; SADD set x").apply(&mut machine);
    let data = |machine: &Machine| records(machine, &[1], &[OWNER_TAG + 1]);
    let before = data(&machine);
    for (middle, why) in [
        ("LRANGE jobs 0 -1", "'lrange': the replies are longer than 16777216 bytes"),
        ("SRANDMEMBER set -9223372036854775807", "may use at most 67108864 bytes of memory"),
        ("COPY jobs a; COPY jobs b", "may change at most 50331648 bytes"),
        (&["BITCOUNT text"; 600].join("; "), "may process at most"),
        ("SETRANGE text 3000000 x", "string exceeds maximum"),
        ("SETBIT text 30000000 1", "bit offset"),
        ("BITFIELD text SET u8 30000000 1", "bit offset"),
        ("LCS text from", "LCS exceeds"),
    ] {
        let request = small(&format!("DECRBY from 10; PUBLISH c m; {middle}; DEL jobs; INCRBY to 10"));
        let replies = request.replies(&mut machine);
        assert!(matches!(&replies[0], Value::Error(text) if text.contains(why)), "{:?}", replies[0]);
        assert!(replies.iter().all(|reply| is_error(reply, "EXECABORT")));
        assert_eq!(replies.len(), request.program.commands.len() - 1);
        assert!(data(&machine) == before && machine.take_report().messages.is_empty(), "{why}");
    }
    // Redis refuses these too, and executes the rest.
    let replies = small("SETRANGE text 600000000 x; LLEN from; DECR from").replies(&mut machine);
    assert!(is_error(&replies[0], "ERR string exceeds") && replies[2] == Value::Integer(9), "{replies:?}");
    let replies = one_shard("LRANGE jobs 0 -1; DEL jobs").replies(&mut machine);
    assert!(is_error(&replies[0], "ERR the replies are longer than 2097152 bytes in total"));
    assert_eq!(replies[1], Value::Integer(1), "level 6 keeps its meaning");
}

#[test]
fn a_limit_fails_only_its_own_command_of_a_pipeline() {
    let mut machine = with_jobs(20);
    assert!(is_error(&small("LPOP jobs 20").replies(&mut machine)[0], "ERR the replies are longer"));
    assert_eq!(small("RINGKV.BATCH k; INCR n; LPOP jobs 20; INCR n").replies(&mut machine).len(), 2);
    let replies = small("RINGKV.BATCH k; LPOP jobs 20; INCR n; LLEN jobs").replies(&mut machine);
    assert!(is_error(&replies[1], "ERR the replies are longer"));
    assert_eq!(replies[2..], [2, 20].map(Value::Integer));
}

#[test]
fn long_replies_are_returned_and_remembered() {
    let mut machine = with_jobs(80);
    let pop = |client| Request { session: stamp(client, 1, 0), ..usual("LPOP jobs 40") };
    // The retry of the first pop comes after the second one has stored its reply.
    for client in [1, 2, 1] {
        assert_eq!(count(&pop(client).replies(&mut machine)[0]), 40);
    }
}

#[test]
fn rewrites_and_lookups_of_ordinary_transactions_fit() {
    let mut machine = machine();
    let bits =
        with("SETBIT bitmap 10000000 1;", 100, |bit| format!("SETBIT bitmap {bit} 1;")) + " BITCOUNT bitmap";
    assert_eq!(small(&bits).replies(&mut machine).pop(), Some(Value::Integer(101)));
    usual(&with("HSET hash", 30_000, |number| format!("{number:015} v"))).apply(&mut machine);
    let gets = with("INCR n;", 60_000, |number| format!("HGET hash {:015};", number / 2)) + " INCR n";
    assert_eq!(small(&gets).replies(&mut machine).pop(), Some(Value::Integer(2)));
}

#[test]
fn exists_stops_at_the_limit_on_work() {
    let mut machine = machine();
    small("SETRANGE a 2000000 x; SETRANGE b 2000000 x").apply(&mut machine);
    let line = with("EXISTS", 2000, |_| "a b".to_owned());
    assert!(is_error(&small(&line).replies(&mut machine)[0], "ERR a command or transaction may process"));
    assert_eq!(one_shard(&line).replies(&mut machine), [Value::Integer(4000)]);
}

#[test]
fn walks_may_exceed_the_memory() {
    let mut machine = with_jobs(80);
    let job = "x".repeat(MIB);
    usual(&with("HSET wide", 80, |number| format!("{number} {job}"))).apply(&mut machine);
    let lines = format!(
        "HKEYS wide; HRANDFIELD wide 80; LPOS jobs {job} RANK 80; LREM jobs 79 {job}; LTRIM jobs 0 0"
    );
    assert_eq!(
        small(&lines).replies(&mut machine)[..4].iter().map(count).collect::<Vec<_>>(),
        [80, 80, 79, 79]
    );
}

#[test]
fn algebra_of_large_sorted_sets_fits() {
    let mut machine = machine();
    for (key, members) in [("all", 300_000), ("some", 100_000)] {
        for first in (0..members).step_by(2_000) {
            let add = with(&format!("ZADD {key}"), 2_000, |number| format!("{0} m{0:014}", first + number));
            one_shard(&add).apply(&mut machine);
        }
    }
    for (line, members) in [("ZINTERSTORE both 2 all some", 100_000), ("ZDIFF 2 some all", 0)] {
        // Level 6 looks the members up in the order of their scores, and reads each page many times.
        assert!(is_error(&one_shard(line).replies(&mut machine)[0], "ERR one command may read"), "{line}");
        assert_eq!(count(&usual(line).replies(&mut machine)[0]), members, "{line}");
    }
}

#[test]
fn a_consumer_gets_a_long_backlog_in_parts() {
    let (mut machine, value) = (machine(), "x".repeat(100_000));
    let adds = with("XGROUP CREATE s g 0 MKSTREAM;", 200, |_| format!("XADD s * f {value};")) + " XLEN s";
    usual(&adds).apply(&mut machine);
    let mut read = |line| count(&small(line).replies(&mut machine)[0]);
    assert_eq!(read("XREAD STREAMS s s 0 0"), 41);
    assert_eq!([(); 5].map(|()| read("XREADGROUP GROUP g c STREAMS s >")), [41, 41, 41, 41, 36]);
    assert_eq!(read("XREADGROUP GROUP g c STREAMS s s 0 0"), 42, "each history has an entry");
    assert_eq!(count(&usual("XPENDING s g - + 999").replies(&mut machine)[0]), 200);
}

#[test]
fn entries_carry_their_limits() {
    for (level, value_bytes_max, memory_bytes_max) in
        [(Level(6), u32::MAX, 512 * MIB), (Level(7), 64 << 20, 992 * MIB)]
    {
        let limits = StampedLimits { value_bytes_max, memory_bytes_max };
        let entry = Request { level, value_bytes_max: limits.encode(level), ..sharded("GET k") }.entry(1);
        let program = decode(&entry.payload).expect("intact").program.expect("a program");
        assert_eq!((program.value_bytes_max, program.memory_bytes_max), (value_bytes_max, memory_bytes_max));
    }
}

#[test]
fn bitop_needs_memory_only_for_one_source_and_its_result() {
    let (mut machine, text) = (machine(), "x".repeat(MIB / 8));
    let mut run = |level, lines: &str| Request { level: Level(level), ..small(lines) }.replies(&mut machine);
    run(9, &format!("SET s0 {text}"));
    (1..31).for_each(|number| drop(run(9, &format!("COPY s0 s{number}"))));
    let bitop = with("BITOP OR all", 31 * 17, |number| format!("s{}", number % 31)) + "; GET all";
    let expected = [Value::Integer(128 << 10), Value::bulk(text.clone())];
    assert!(is_error(&run(8, &bitop)[0], "EXECABORT"));
    assert!(run(9, &bitop) == expected);
    for paged in [30..31, 0..30] {
        paged.for_each(|number| drop(run(9, &format!("SETBIT s{number} 1 1"))));
        assert!(run(9, &bitop) == expected);
    }
}
