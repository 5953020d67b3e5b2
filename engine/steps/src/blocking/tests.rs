use bytes::BytesMut;
use net::protocol::Program;
use net::resp::{Version, encode};

use super::*;
use crate::machine::redis::table;

/// One waiter, and the shard that answers it.
struct Scene {
    shard: Memory,
    waiter: Waiter,
    /// Number of programs that would have been log entries.
    writes: usize,
}

pub(super) fn block(line: &str) -> Result<Option<Block>, Value> {
    let args: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    Block::parse(table::resolve(&args).unwrap(), &args, Space::Sharded, 0)
}

pub(super) fn bulks(words: &[&'static str]) -> Value {
    Value::Array(words.iter().map(|word| Value::bulk(*word)).collect())
}

pub(super) fn execute(shard: &mut Memory, program: &Program) -> Bytes {
    let mut replies = BytesMut::new();
    for command in &program.commands {
        encode(&shard.run(0, &command.args), Version::Resp3, &mut replies);
    }
    replies.freeze()
}

/// True if a leader would end this wait.
pub(super) fn has_changed(shard: &mut Memory, wait: &Program) -> bool {
    let mut version = |key: &Bytes| shard.run(0, &["RINGKV.VERSION".into(), key.clone()]);
    wait.watched.iter().any(|it| version(&it.key) != Value::Integer(it.version.try_into().unwrap()))
}

impl Scene {
    fn new(before: &[&str], line: &str) -> Scene {
        let waiter = Waiter::new(block(line).unwrap().unwrap(), Habit::default(), 7);
        let mut scene = Scene { shard: Memory::new(), waiter, writes: 0 };
        scene.others(before);
        scene
    }

    /// Begins the next command of the same connection.
    fn again(&mut self, line: &str) {
        self.waiter = Waiter::new(block(line).unwrap().unwrap(), self.waiter.habit(), 8);
        self.writes = 0;
    }

    fn others(&mut self, lines: &[&str]) {
        for line in lines {
            assert!(!matches!(self.shard.line(line), Value::Error(_)), "{line}");
        }
    }

    fn execute(&mut self, program: &Program) -> Option<Bytes> {
        Some(execute(&mut self.shard, program))
    }

    /// Runs the waiter until it ends, or waits for keys that have not changed.
    fn run(&mut self) -> Option<Next> {
        for _ in 0..10 {
            let replies = match self.waiter.next(100) {
                Next::Read(program) if !program.watched.is_empty() => {
                    if !has_changed(&mut self.shard, &program) {
                        return None;
                    }
                    None
                }
                Next::Read(program) => self.execute(&program),
                Next::Write(program) => {
                    self.writes += 1;
                    self.execute(&program)
                }
                end => return Some(end),
            };
            self.waiter.on_replies(replies);
        }
        panic!("the waiter spins");
    }

    /// Wakes the waiter, and lets its pop take effect only after an interruption.
    fn interrupt_pop(&mut self, why: Interruption) -> Option<Next> {
        self.waiter.on_replies(None);
        let Next::Write(pop) = self.waiter.next(100) else { panic!("no pop") };
        self.waiter.interrupt(why);
        let replies = self.execute(&pop);
        self.waiter.on_replies(replies);
        self.run()
    }

    fn error(&mut self) -> String {
        match self.run() {
            Some(Next::Reply(Value::Error(text))) => text,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn arguments_give_the_timeout_or_an_error() {
    let timeout = |line| block(line).unwrap().map(|block| block.timeout.map(|it| it.as_millis()));
    assert_eq!(timeout("BLPOP a 0"), Some(None));
    assert_eq!(timeout("BLPOP a 1e-12"), Some(Some(1)));
    assert_eq!(timeout("BZMPOP 1.5 1 a MIN COUNT 9"), Some(Some(1500)));
    assert_eq!(timeout("XREADGROUP GROUP block 1 BLOCK 20 STREAMS a >"), Some(Some(20)));
    assert_eq!(timeout("XREADGROUP GROUP block 1 STREAMS block >"), None);
    for line in ["BLPOP a -1", "BLMOVE a b UP LEFT 0", "BLMPOP 0 5 a LEFT"] {
        assert!(block(line).is_err(), "{line}");
    }
}

#[test]
fn empty_queue_costs_no_write() {
    let mut scene = Scene::new(&[], "BLPOP a b 0");
    assert_eq!((scene.run(), scene.writes), (None, 0));
    scene.others(&["RPUSH b x"]);
    assert_eq!((scene.run(), scene.writes), (Some(Next::Reply(bulks(&["b", "x"]))), 1));
    scene.again("BLPOP a b 0");
    assert_eq!((scene.run(), scene.writes), (None, 0));
}

#[test]
fn backlog_is_popped_without_a_look() {
    let mut scene = Scene::new(&["RPUSH a x y"], "BLPOP a 0");
    scene.run().unwrap();
    scene.again("BLPOP a 0");
    assert!(matches!(scene.waiter.next(100), Next::Write(_)));
}

#[test]
fn waiter_that_loses_the_element_keeps_its_place() {
    let mut scene = Scene::new(&[], "BRPOP a 0");
    scene.run();
    let first = scene.waiter.next(100);
    scene.waiter.on_replies(None);
    assert_eq!((scene.run(), scene.waiter.next(100)), (None, first));
}

#[test]
fn timeout_takes_what_is_there_and_never_abandons_a_pop() {
    let mut scene = Scene::new(&["RPUSH a x"], "BLPOP a 1");
    scene.waiter.interrupt(Interruption::Timeout);
    assert_eq!(scene.run(), Some(Next::Reply(bulks(&["a", "x"]))));
    for why in [Interruption::Timeout, Interruption::Unblocked, Interruption::Stopping] {
        let mut scene = Scene::new(&[], "BLPOP a 1");
        scene.run();
        scene.others(&["RPUSH a x"]);
        assert_eq!(scene.interrupt_pop(why), Some(Next::Reply(bulks(&["a", "x"]))));
    }
    let mut scene = Scene::new(&[], "BLPOP a 1");
    scene.run();
    assert_eq!(scene.interrupt_pop(Interruption::Timeout), Some(Next::Reply(Value::NullArray)));
}

#[test]
fn elements_of_a_client_that_has_left_are_restored() {
    let (list, set) =
        (("RPUSH a x y z", "LRANGE a 0 -1"), ("ZADD a -inf x 0.1 y 3e300 z", "ZRANGE a 0 -1 WITHSCORES"));
    for (line, (fill, show)) in [
        ("BLPOP a 0", list),
        ("BRPOP a 0", list),
        ("BLMPOP 0 2 b a LEFT COUNT 2", list),
        ("BLMPOP 0 1 a right COUNT 2", list),
        ("BZPOPMIN a 0", set),
        ("BZMPOP 0 1 a MAX COUNT 2", set),
    ] {
        let mut scene = Scene::new(&[], line);
        scene.run();
        scene.others(&[fill]);
        let before = scene.shard.line(show);
        assert_eq!(scene.interrupt_pop(Interruption::Gone), Some(Next::Leave));
        assert_eq!((scene.shard.line(show), scene.writes), (before, 1), "{line}");
    }
}

#[test]
fn other_type_is_an_error_only_at_the_start_or_as_a_destination() {
    assert!(Scene::new(&["SET a 1"], "BLPOP a b 0").error().starts_with("WRONGTYPE"));
    let mut scene = Scene::new(&[], "BLMPOP 0 2 a b LEFT");
    for line in ["SET c 1", "SET a 1"] {
        scene.others(&[line]);
        assert_eq!(scene.run(), None);
    }
    scene.others(&["RPUSH b x"]);
    assert_eq!(scene.run(), Some(Next::Reply(Value::Array(vec![Value::bulk("b"), bulks(&["x"])]))));
    let mut scene = Scene::new(&["SET b 1"], "BRPOPLPUSH a b 0");
    assert_eq!(scene.run(), None);
    scene.others(&["RPUSH a x"]);
    assert!(scene.error().starts_with("WRONGTYPE") && scene.writes == 1);
}

#[test]
fn failure_ends_only_a_command_that_has_not_blocked_or_may_have_popped() {
    let mut scene = Scene::new(&[], "BLPOP a 0");
    scene.waiter.on_failure(Value::error("CLUSTERDOWN"), true);
    assert_eq!(scene.error(), "CLUSTERDOWN");
    scene.again("BLPOP a 0");
    scene.run();
    scene.waiter.on_failure(Value::error("CLUSTERDOWN"), true);
    assert_eq!(scene.run(), None);
    scene.waiter.on_failure(Value::error("INDETERMINATE"), false);
    assert_eq!(scene.error(), "INDETERMINATE");
}

#[test]
fn dollar_means_the_last_id_at_the_start() {
    let mut scene = Scene::new(&["XADD s 1 f old"], "XREAD BLOCK 0 STREAMS t s $ $");
    assert_eq!(scene.run(), None);
    scene.others(&["XADD s 2 f new", "XADD s 3 f newer"]);
    let expected = scene.shard.line("XREAD STREAMS s 1");
    assert_eq!((scene.run(), scene.writes), (Some(Next::Reply(expected)), 0));
}

#[test]
fn known_consumer_waits_without_a_write() {
    let line = "XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
    let mut scene = Scene::new(&["XGROUP CREATE s g $ MKSTREAM"], line);
    assert_eq!((scene.run(), scene.writes), (None, 1));
    scene.others(&["XADD s 1 f v"]);
    assert!(matches!(scene.run(), Some(Next::Reply(Value::Map(_)))));
    scene.again(line);
    scene.others(&["XACK s g 1"]);
    assert_eq!((scene.run(), scene.writes), (None, 0));
    // The group is behind the last id, but there is no entry.
    scene.others(&["XADD s 2 f v", "XDEL s 2"]);
    assert_eq!((scene.run(), scene.writes), (None, 1));
    scene.others(&["XGROUP DESTROY s g"]);
    assert!(scene.error().starts_with("NOGROUP the consumer group this client was blocked on"));
}

#[test]
fn consumer_concerns_only_its_own_group() {
    let line = "XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
    let mut scene = Scene::new(&["XGROUP CREATE s g $ MKSTREAM", "XGROUP CREATE s other $"], line);
    assert_eq!(scene.run(), None);
    let Next::Read(wait) = scene.waiter.next(100) else { panic!("no wait") };
    assert!(wait.commands[0].args[3].starts_with(b"group:"));
    scene.waiter.on_replies(None);
    assert!(matches!(scene.waiter.next(100), Next::Read(it) if it.commands[0].args[0] == "RINGKV.GROUP"));
    scene.others(&["XADD s 1 f v"]);
    assert!(matches!(scene.run(), Some(Next::Reply(Value::Map(_)))));
}

#[test]
fn failed_push_back_is_reported() {
    for expected in [None, Some("WRONGTYPE"), Some("OOM")] {
        let mut scene = Scene::new(&[], "BLPOP a 0");
        scene.run();
        scene.others(&["RPUSH a x"]);
        scene.waiter.on_replies(None);
        let Next::Write(pop) = scene.waiter.next(100) else { panic!("no pop") };
        scene.waiter.interrupt(Interruption::Gone);
        let replies = scene.execute(&pop);
        scene.waiter.on_replies(replies);
        match expected {
            Some("WRONGTYPE") => scene.others(&["SET a 1"]),
            Some(error) => scene.waiter.on_failure(Value::error(error), false),
            None => scene.waiter.on_failure(Value::error("CLUSTERDOWN"), true),
        }
        assert_eq!(scene.run(), Some(Next::Leave));
        assert_eq!(scene.waiter.restore_error().and_then(|text| text.split(' ').next()), expected);
    }
}
