use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use resp::Value;

use super::*;
use crate::head;
use crate::memory::Memory;
use crate::tree::use_tiny_pages;

fn args(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.replace('~', "\0").into()).collect()
}

fn random_line(below: &mut impl FnMut(u64) -> i64) -> String {
    let [key, other] = [(); 2].map(|()| ["a", "b", "c"][below(3) as usize]);
    let (byte, bit, one) = (below(3000), below(24_000), below(2));
    let text = ["x", "~", "\u{7f}y~"][below(3) as usize].repeat(below(300) as usize);
    let (unit, span) = [("BYTE", 3500), ("BIT", 28_000)][below(2) as usize];
    let range = format!("{} {}", below(2 * span) - span as i64, below(2 * span) - span as i64);
    match below(22) {
        0 | 1 => format!("SETBIT {key} {bit} {one}"),
        2 | 3 => format!("SETRANGE {key} {byte} {text}"),
        4 => format!("APPEND {key} {text}"),
        5 => format!(
            "BITFIELD {key} INCRBY i{} {bit} -77 GET u9 {bit} SET u63 #{} 5",
            1 + below(64),
            below(400)
        ),
        6 => format!("BITFIELD {key} GET i64 {bit} OVERFLOW FAIL INCRBY u2 {bit} 9"),
        7 => format!("BITOP {} {key} {other} c", ["AND", "OR", "XOR"][below(3) as usize]),
        8 => format!("BITOP NOT {key} {other}"),
        9 => format!("BITCOUNT {key} {range} {unit}"),
        10 | 11 => format!("BITPOS {key} {one} {range} {unit}"),
        12 => format!("BITPOS {key} {one} {}", below(3500)),
        13 => format!("GETRANGE {key} {range}"),
        14 => format!("GETBIT {key} {bit}"),
        15 => format!("BITFIELD_RO {key} GET u33 {bit}"),
        16 => format!(
            "{} {key}",
            ["STRLEN", "TYPE", "BITCOUNT", "DUMP", "INCR", "PTTL", "LLEN"][below(7) as usize]
        ),
        17 => format!("GETEX {key} PX {}", 1000 + byte),
        18 => format!("MGET {key} {other}"),
        19 => format!("COPY {key} {other} REPLACE"),
        20 => format!("SET {key} {text} GET KEEPTTL"),
        _ => format!("GETDEL {key}"),
    }
}

#[test]
fn paged_strings_reply_as_whole_ones_do() {
    let mut heads = 0;
    for seed in 0..20 {
        if seed == 10 {
            use_tiny_pages();
        }
        let (mut random, mut whole, mut paged) =
            (SplitMix64::seed_from_u64(seed), Memory::new(), Memory::new());
        (whole.level, whole.value_bytes_max) = (feature_level::Level(7), 1 << 20);
        paged.value_bytes_max = 2000;
        for _ in 0..1500 {
            let line = random_line(&mut |bound| (random.next_u64() % bound) as i64);
            let expected = crate::execute(&mut whole, 0, &args(&line)).unwrap();
            whole.commit();
            assert_eq!(paged.run(0, &args(&line)), expected, "seed {seed}: {line}");
        }
        paged.collect();
        let entries = Vec::from_iter(paged.entries().map(|(_, key, entry)| (key.clone(), entry.clone())));
        let rows: u64 = entries.iter().map(|(_, entry)| head::verify(&mut paged, entry).unwrap()).sum();
        assert_eq!(rows, paged.row_count() as u64);
        for (key, entry) in entries.iter().filter(|(_, entry)| entry.kind() == Kind::Paged) {
            let data = whole.get(0, key).unwrap().unwrap().data;
            let assembled = assemble(&mut paged, entry).unwrap().map(|it| it.data);
            assert_eq!(assembled, (data.len() <= 2000).then_some(data));
            heads += 1;
        }
    }
    assert!(heads > 20, "{heads}");
}

#[test]
fn sparse_bitmap_reaches_the_last_offset_and_stays_small() {
    let mut memory = Memory::new();
    for (line, reply) in [
        ("SETBIT a 4294967295 1", 0),
        ("SETBIT b 100000000 1", 0),
        ("BITOP OR c a b", 512 << 20),
        ("BITCOUNT c", 2),
        ("BITPOS c 1 20000000", 4_294_967_295),
        ("GETBIT c 100000000", 1),
        ("STRLEN b", 12_500_001),
    ] {
        assert_eq!(memory.line(line), Value::Integer(reply), "{line}");
    }
    assert!(memory.row_count() == 0 && memory.entries().all(|(.., entry)| entry.data.len() < 400));
    for line in
        ["SETBIT a 4294967296 1", "APPEND a x", "SETRANGE d 536870912 x", "BITFIELD a SET u8 4294967295 1"]
    {
        assert!(matches!(memory.line(line), Value::Error(_)), "{line}");
    }
    assert_eq!(memory.line("OBJECT ENCODING a"), Value::bulk("raw"));
}

#[test]
fn pieces_of_an_export_rebuild_the_string() {
    let (mut memory, mut copy) = (Memory::new(), Memory::new());
    for line in [
        format!("SETRANGE a 77 {}", "xy~".repeat(200_000)),
        "SETBIT a 9000000 1".into(),
        "SETBIT a 20000000 0".into(),
    ] {
        memory.run(0, &args(&line));
    }
    let (mut cursor, mut pieces) = (Bytes::from("0"), 0);
    while pieces == 0 || cursor != "0" {
        let Value::Array(parts) = memory.run(0, &["RINGKV.EXPORT".into(), "a".into(), cursor]) else {
            panic!("a piece")
        };
        let [Value::Bulk(next), _, _, Value::Array(commands)] = &parts[..] else { panic!("{parts:?}") };
        for command in commands {
            let Value::Array(words) = command else { panic!("a command") };
            let word =
                |word: &Value| if let Value::Bulk(word) = word { word.clone() } else { panic!("a word") };
            copy.run(0, &Vec::from_iter(words.iter().map(word)));
        }
        (cursor, pieces) = (next.clone(), pieces + 1);
    }
    assert!(pieces == 3 && copy.line("GET a") == memory.line("GET a"), "{pieces}");
}
