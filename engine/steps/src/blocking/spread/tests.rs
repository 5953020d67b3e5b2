use std::collections::BTreeMap;

use super::*;
use crate::blocking::tests::{block, bulks, execute, has_changed};
use crate::machine::redis::memory::Memory;

/// One command, and a keyspace that stands for all shards. The keys `a`, `b` and `c` have different slots.
struct Scene {
    keys: Memory,
    spread: Spread,
    /// The reads in flight, by part.
    reads: BTreeMap<usize, Program>,
    /// The part whose reads get no answer.
    silent: Option<usize>,
    /// The parts whose waits were removed from their leaders.
    cancelled: Vec<usize>,
    writes: usize,
}

impl Scene {
    fn new(before: &[&str], line: &str) -> Scene {
        Scene::with_shards(before, line, &u32::from)
    }

    fn with_shards(before: &[&str], line: &str, shard_of: &dyn Fn(u16) -> u32) -> Scene {
        let spread = Spread::new(block(line).unwrap().unwrap().spread().unwrap(), 7, shard_of);
        let (reads, cancelled) = Default::default();
        let mut scene = Scene { keys: Memory::new(), spread, reads, silent: None, cancelled, writes: 0 };
        scene.others(before);
        scene
    }

    fn blocked(line: &str) -> Scene {
        let mut scene = Scene::new(&[], line);
        assert_eq!((scene.run(), scene.spread.has_blocked()), (None, true));
        scene
    }

    fn others(&mut self, lines: &[&str]) {
        for line in lines {
            assert!(!matches!(self.keys.line(line), Value::Error(_)), "{line}");
        }
    }

    /// Answers reads, those of later parts first, until the command writes, ends or gets no answer.
    fn read(&mut self) -> Option<Order> {
        for _ in 0..30 {
            for order in self.spread.next(100) {
                match order {
                    Order::Read(part, program) => assert!(self.reads.insert(part, program).is_none()),
                    Order::Cancel(part, program) => {
                        assert_eq!(self.reads.remove(&part).unwrap().watched.is_empty(), program.is_none());
                        self.cancelled.extend(program.map(|_| part));
                    }
                    last => {
                        assert!(
                            self.reads.is_empty()
                                && self.spread.is_writing == matches!(last, Order::Write(..))
                        );
                        return Some(last);
                    }
                }
            }
            assert!(!self.reads.is_empty(), "the command hangs");
            let (&part, _) = self.reads.iter().rfind(|(part, read)| {
                self.silent != Some(**part) && (read.watched.is_empty() || has_changed(&mut self.keys, read))
            })?;
            let read = self.reads.remove(&part).unwrap();
            self.spread.on_replies(part, read.watched.is_empty().then(|| execute(&mut self.keys, &read)));
        }
        panic!("the command spins");
    }

    fn write(&mut self, order: Option<Order>) {
        let Some(Order::Write(part, program)) = order else { panic!("no write: {order:?}") };
        assert_eq!(self.spread.next(100), []);
        let mut keys = crate::machine::transaction::keys_of(&program.commands[0].args);
        assert!(keys.all(|key| slot_of(key) == program.slot), "{program:?}");
        self.writes += 1;
        self.spread.on_replies(part, Some(execute(&mut self.keys, &program)));
    }

    /// Runs the command until it ends or gets no answer.
    fn run(&mut self) -> Option<Order> {
        loop {
            match self.read() {
                write @ Some(Order::Write(..)) => self.write(write),
                other => return other,
            }
        }
    }

    fn fail(&mut self, part: usize) {
        self.reads.remove(&part).unwrap();
        self.spread.on_failure(part, Value::error("CLUSTERDOWN"), true);
    }
}

/// Puts `a` and `c` into one shard, and `b` into another.
fn b_apart(slot: u16) -> u32 {
    u32::from(slot == slot_of(b"b"))
}

fn reply(words: &[&'static str]) -> Option<Order> {
    Some(Order::End(Some(bulks(words))))
}

fn is_error(order: Option<Order>, word: &str) -> bool {
    matches!(order, Some(Order::End(Some(Value::Error(text)))) if text.starts_with(word))
}

#[test]
fn pop_across_slots_equals_the_command_on_one_keyspace() {
    let commands = [
        ("BLPOP a b {a}x c 0", "RPUSH K x y z"),
        ("BRPOP c {a}x a c b 0", "RPUSH K x y z"),
        ("BLMPOP 0 4 b a {a}x c RIGHT COUNT 2", "RPUSH K x y z"),
        ("BZPOPMIN a b {a}x c 0", "ZADD K 1 x 2 y"),
        ("BZPOPMAX c b {a}x a 0", "ZADD K 1 x 2 y"),
        ("BZMPOP 0 5 a a b c {a}x MAX COUNT 5", "ZADD K 1 x 2 y"),
    ];
    let maps: [fn(u16) -> u32; 3] = [u32::from, b_apart, |_| 0];
    for ((line, fill), case) in commands.iter().flat_map(|it| (3..3 * 81).map(move |case| (it, case))) {
        let (mut scene, states) = (Scene::with_shards(&[], line, &maps[case % 3]), case / 3);
        for (key, digit) in [("a", 1), ("b", 3), ("c", 9), ("{a}x", 27)] {
            scene.others(&[&["DEL K", fill, "SET K 1"][states / digit % 3].replace('K', key)]);
        }
        let mut expected = scene.keys.clone();
        assert_eq!(scene.run(), Some(Order::End(Some(expected.line(line)))), "{line}, {states}");
        assert!(scene.keys.entries().eq(expected.entries()) && scene.writes == 1, "{line}, {states}");
    }
}

#[test]
fn spread_waits_once_for_each_key_without_a_write() {
    let mut scene = Scene::blocked("BLPOP a {a}x b a b 0");
    let watched = Vec::from_iter(scene.reads.values().map(|wait| (wait.slot, wait.watched.len())));
    assert_eq!((watched, scene.writes), (vec![(slot_of(b"a"), 2), (slot_of(b"b"), 1)], 0));
    scene.others(&["SET a 1"]);
    assert_eq!(scene.run(), None);
    scene.others(&["RPUSH b x"]);
    assert_eq!(scene.run(), reply(&["b", "x"]));
}

#[test]
fn keys_of_one_shard_share_a_wait_and_keep_their_order() {
    for (pushed, first) in [(&["c"][..], "c"), (&["c", "b"], "b"), (&["c", "b", "a"], "a")] {
        let mut scene = Scene::with_shards(&[], "BLPOP a b c 0", &b_apart);
        assert_eq!(scene.run(), None);
        assert_eq!(Vec::from_iter(scene.reads.values().map(|wait| wait.watched.len())), [2, 1]);
        pushed.iter().for_each(|key| scene.others(&[&format!("RPUSH {key} x")]));
        assert_eq!((scene.run(), scene.writes), (reply(&[first, "x"]), 1));
    }
}

#[test]
fn shard_that_is_down_delays_only_the_later_keys_of_another_part() {
    let mut scene = Scene::with_shards(&[], "BLPOP a b c 0", &b_apart);
    assert_eq!(scene.run(), None);
    scene.silent = Some(1);
    scene.others(&["RPUSH c x"]);
    assert_eq!(scene.run(), None);
    scene.fail(1);
    assert_eq!(scene.run(), None);
    scene.others(&["RPUSH a y"]);
    scene.fail(1);
    assert_eq!(scene.run(), reply(&["a", "y"]));
}

#[test]
fn split_divides_a_part_once_the_map_has_it() {
    let mut scene = Scene::with_shards(&[], "BLPOP a b c 0", &|_| 0);
    let undivided: fn(u16) -> u32 = |_| 0;
    let maps = [(undivided, 1), (b_apart as fn(u16) -> u32, 2)];
    assert_eq!(scene.run(), None);
    for (shard_of, parts) in maps {
        scene.reads.clear();
        scene.spread.on_split(0, Value::error("TRYAGAIN"), &shard_of);
        assert_eq!((scene.run(), scene.reads.len()), (None, parts));
    }
    scene.others(&["SET a 1", "RPUSH c x", "RPUSH b y"]);
    assert_eq!(scene.run(), reply(&["b", "y"]));
}

#[test]
fn refused_waits_pause_ever_longer_and_end_a_command_with_many_keys() {
    let mut scene = Scene::blocked("BLPOP a b 0");
    let refuse = |_| {
        let pause = scene.spread.pause(0).as_millis();
        scene.fail(0);
        assert_eq!(scene.run(), None);
        pause
    };
    assert_eq!([(); 7].map(refuse), [50, 100, 200, 400, 800, 1600, 1600]);
    scene.reads.remove(&0);
    scene.spread.on_replies(0, Some("+TIMEOUT\r\n".into()));
    assert_eq!(scene.spread.pause(0).as_millis(), 50);
    let mut scene = Scene::with_shards(&[], "BLPOP a b c d e f g h i 0", &|_| 0);
    for _ in 0..3 {
        assert_eq!(scene.run(), None);
        scene.fail(0);
    }
    assert!(is_error(scene.run(), "CLUSTERDOWN"));
}

#[test]
fn woken_spread_cancels_its_waits_and_prefers_an_earlier_key() {
    let mut scene = Scene::blocked("BLPOP a b c 0");
    scene.others(&["RPUSH a x", "RPUSH b y"]);
    assert_eq!(scene.run(), reply(&["a", "x"]));
    assert_eq!((scene.cancelled, scene.keys.line("LLEN b")), (vec![0, 2], Value::Integer(1)));
}

#[test]
fn spread_that_loses_the_element_tries_the_next_key_or_keeps_its_places() {
    let mut scene = Scene::blocked("BLPOP a b c 0");
    let waits = scene.reads.clone();
    for (meanwhile, expected) in [("DEL c", None), ("RPUSH c y", reply(&["c", "y"]))] {
        assert_eq!(scene.reads, waits);
        scene.others(&["RPUSH b x"]);
        let pop = scene.read();
        scene.others(&["LPOP b", meanwhile]);
        scene.write(pop);
        assert_eq!(scene.run(), expected);
    }
}

#[test]
fn interrupted_spread_takes_what_is_there_and_never_abandons_a_pop() {
    let mut scene = Scene::new(&["RPUSH c x"], "BLPOP a b c 1");
    scene.spread.interrupt(Interruption::Timeout);
    assert_eq!(scene.run(), reply(&["c", "x"]));
    let mut scene = Scene::blocked("BLPOP a b 1");
    scene.spread.interrupt(Interruption::Timeout);
    assert_eq!((scene.run(), scene.cancelled), (Some(Order::End(Some(Value::NullArray))), vec![0, 1]));
    for (why, expected, left) in [
        (Interruption::Timeout, reply(&["b", "x"]), &["y"][..]),
        (Interruption::Unblocked, reply(&["b", "x"]), &["y"]),
        (Interruption::Gone, Some(Order::End(None)), &["x", "y"]),
    ] {
        let mut scene = Scene::blocked("BLPOP a b 1");
        scene.others(&["RPUSH b x y"]);
        let pop = scene.read();
        scene.spread.interrupt(why);
        scene.write(pop);
        if why == Interruption::Gone {
            assert!(matches!(scene.read(), Some(Order::Write(1, _))));
            scene.spread.on_failure(1, Value::error("CLUSTERDOWN"), true);
        }
        assert_eq!((scene.run(), scene.keys.line("LRANGE b 0 -1")), (expected, bulks(left)));
    }
}

#[test]
fn shard_that_is_down_delays_only_later_keys() {
    for (key, is_served) in [("a", true), ("c", false)] {
        let mut scene = Scene::new(&[&format!("RPUSH {key} x")], "BLPOP a b c 0");
        scene.silent = Some(1);
        assert_eq!(scene.run(), reply(&[key, "x"]).filter(|_| is_served));
        if !is_served {
            scene.fail(1);
            assert!(is_error(scene.run(), "CLUSTERDOWN"));
        }
    }
    let mut scene = Scene::blocked("BLPOP a b c 0");
    scene.silent = Some(1);
    scene.fail(1);
    scene.others(&["RPUSH c x"]);
    assert_eq!(scene.run(), None);
    scene.others(&["RPUSH a y"]);
    scene.fail(1);
    assert_eq!(scene.run(), reply(&["a", "y"]));
}

#[test]
fn pop_with_an_unknown_outcome_ends_the_spread() {
    let mut scene = Scene::blocked("BLPOP a b 0");
    scene.others(&["RPUSH b x"]);
    assert!(matches!(scene.read(), Some(Order::Write(1, _))));
    scene.others(&["RPUSH a y"]);
    scene.spread.on_failure(1, Value::error("INDETERMINATE"), false);
    assert!(is_error(scene.run(), "INDETERMINATE"));
}

#[test]
fn only_pops_with_few_enough_keys_spread() {
    for line in ["BLMOVE a b LEFT LEFT 0", "BRPOPLPUSH a b 0", "XREAD BLOCK 0 STREAMS a b 0 0"] {
        assert!(!block(line).unwrap().unwrap().may_spread(), "{line}");
    }
    let spread = |pairs| block(&format!("BLPOP {}0", "a b ".repeat(pairs))).unwrap().unwrap().spread();
    assert!(spread(512).is_ok());
    assert!(matches!(spread(513), Err(Value::Error(text)) if text.contains("at most 1024 keys")));
}
