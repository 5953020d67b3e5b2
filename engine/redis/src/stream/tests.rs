//! Tests of streams. The replies are those of Redis 7.0.15.

use super::*;
use crate::memory::Memory;
use crate::tests::collections::check;
use crate::tree::use_tiny_pages;

fn filled(count: usize) -> Memory {
    let mut memory = Memory::new();
    (1..=count).for_each(|id| drop(memory.line(&format!("XADD s {id} f v"))));
    memory
}

#[test]
fn approximate_trimming_removes_whole_nodes() {
    let script = "XTRIM s MAXLEN ~ 351 => :0
        XTRIM s MAXLEN ~ 0 LIMIT 199 => :100
        XTRIM s MAXLEN 320 => :30
        XDEL s 150 => :1
        XTRIM s MINID ~ 250 => :69
        XTRIM s MAXLEN ~ 0 => :250
        XADD s 450-* f v => 450-1
        XADD s 450 f v => -ERR The ID specified in XADD is equal or smaller than the target stream top item";
    check(&mut filled(450), script);
}

#[test]
fn copies_of_a_long_consumer_name_count_as_work() {
    let (mut memory, name) = (filled(20), "c".repeat(100_000));
    memory.line("XGROUP CREATE s g 0");
    memory.work_bytes_max = 50 * name.len();
    for streams in [format!("{}{}", " s".repeat(20), " 0".repeat(20)), " s >".to_owned()] {
        let reply = memory.line(&format!("XREADGROUP GROUP g {name} STREAMS{streams}"));
        assert!(matches!(reply, Value::Error(text) if text.contains("too much data")), "{streams}");
    }
    check(&mut memory, "XINFO CONSUMERS s g => *0");
}

#[test]
fn pending_entries_move_between_consumers() {
    let mut memory = filled(3);
    let script = "XGROUP CREATE s g 0 => +OK
        XREADGROUP GROUP g a COUNT 2 STREAMS s > => *1 *2 s *2 *2 1-0 *2 f v *2 2-0 *2 f v
        XCLAIM s g b 10 1 => *0
        XDEL s 2 => :1
        XREADGROUP GROUP g a STREAMS s 1 => *1 *2 s *1 *2 2-0 *-1";
    check(&mut memory, script);
    memory.now_ms += 10;
    let script = "XAUTOCLAIM s g b 10 - => *3 0-0 *1 *2 1-0 *2 f v *1 2-0
        XPENDING s g - + 9 => *1 *4 1-0 b :0 :2
        XPENDING s g - + 9 a => *0
        XGROUP DELCONSUMER s g b => :1
        XPENDING s g => *4 :0 $-1 $-1 *-1";
    check(&mut memory, script);
}

#[test]
fn read_without_new_entries_writes_nothing_below_level_9() {
    let mut memory = filled(1);
    memory.level = feature_level::Level(8);
    memory.line("XGROUP CREATE s g $");
    let version = memory.line("RINGKV.VERSION s");
    check(
        &mut memory,
        "XREADGROUP GROUP g a STREAMS s > => *-1\nRINGKV.LASTID s => 1-0\nRINGKV.LASTID none => 0-0",
    );
    assert_eq!(memory.line("RINGKV.VERSION s"), version);
}

#[test]
fn read_without_new_entries_shows_its_consumer_once_per_second() {
    let (mut memory, read) = (filled(1), "XREADGROUP GROUP g a STREAMS s >");
    memory.line("XGROUP CREATE s g $");
    for (passed_ms, idle_ms) in [(0, 0), (999, 999), (1, 0), (5000, 0)] {
        memory.now_ms += passed_ms;
        let version = memory.line("RINGKV.VERSION s");
        assert_eq!(memory.line(read), Value::NullArray);
        assert_eq!(memory.line("RINGKV.VERSION s") == version, idle_ms > 0);
        let Value::Array(consumers) = memory.line("XINFO CONSUMERS s g") else { panic!("a list") };
        assert!(matches!(&consumers[..], [Value::Map(fields)] if fields[2].1 == Value::Integer(idle_ms)));
    }
}

#[test]
fn export_rebuilds_a_stream_and_removal_frees_its_rows() {
    use_tiny_pages();
    let (mut source, mut copy) = (filled(1500), Memory::new());
    source.line("XGROUP CREATE s g 0");
    source.line("XGROUP CREATE s h 7");
    (0..1100).for_each(|name| drop(source.line(&format!("XREADGROUP GROUP g {name} COUNT 1 STREAMS s >"))));
    source.line("XDEL s 5");
    let (mut cursor, mut pieces) = (Bytes::from("0"), 0);
    while pieces == 0 || cursor != "0" {
        let reply = source.run(0, &["RINGKV.EXPORT".into(), "s".into(), cursor]);
        let Value::Array(parts) = reply else { panic!("{reply:?}") };
        let [Value::Bulk(next), _, _, Value::Array(commands)] = &parts[..] else { panic!("{parts:?}") };
        for command in commands {
            let Value::Array(args) = command else { panic!("{command:?}") };
            let args = args
                .iter()
                .filter_map(|arg| if let Value::Bulk(arg) = arg { Some(arg.clone()) } else { None });
            assert_eq!(copy.run(0, &args.collect::<Vec<_>>()), Value::OK);
        }
        (cursor, pieces) = (next.clone(), pieces + 1);
    }
    assert_eq!(pieces, 4);
    assert_eq!(copy.line("DUMP s"), source.line("DUMP s"));
    check(&mut copy, "XGROUP DESTROY s g => :1\nXGROUP DESTROY s h => :1\nXTRIM s MAXLEN 0 => :1499");
    assert_eq!(copy.row_count(), 0);
}
