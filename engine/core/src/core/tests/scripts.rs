//! Tests of scripts on a whole cluster. The tests run the tasks themselves, so they choose what happens in between.

mod expiry;
mod large;
mod reads;

use std::time::Duration;

use net::protocol::Watched;
use net::resp::Version;

use super::*;
use crate::access::User;
use crate::scripting::request::{self, LACKS_TEXT};
use crate::scripting::{Done, Runner, Task, library};

/// The shard of slot 0, which has the first one-shard database and the library.
const SHARD: u32 = 1;
const COUNT: &str = "local n = (redis.call('get', 'n') or 0) + 1; redis.call('set', 'n', n); return n";
const READ: &str = "return redis.call('get', 'n')";
const ENDLESS: &str = "redis.call('set', 'n', 'endless'); while true do end";

struct Scene {
    cluster: Cluster,
    leader: u64,
    runner: Runner,
}

fn command(args: &[&str]) -> ProgramCommand {
    ProgramCommand { namespace: 0, args: args.iter().map(|arg| bytes(arg)).collect() }
}

/// Returns a program of the first one-shard database.
fn program(directive: Option<ProgramCommand>, commands: &[&[&str]]) -> Program {
    let commands =
        Space::OneShard.directive().into_iter().chain(directive).chain(commands.iter().map(|it| command(it)));
    Program { slot: 0, watched: Vec::new(), commands: commands.collect() }
}

fn scripts(is_pipeline: bool, commands: &[&[&str]]) -> Program {
    program(Some(request::caller(None, Version::Resp2, is_pipeline)), commands)
}

fn eval(text: &str) -> Program {
    scripts(false, &[&["EVAL", text, "0"]])
}

fn is_error(reply: &Value, words: &str) -> bool {
    matches!(reply, Value::Error(text) if text.contains(words))
}

impl Scene {
    fn new() -> Scene {
        let runner = Runner::new(Duration::from_millis(200), 32 << 20, Box::new(|_, _| 3));
        Scene { runner, ..Scene::at_level(FLOOR) }
    }

    fn at_level(level: Level) -> Scene {
        let cluster = Cluster::at_level(level).settled();
        let leader = cluster.leader(SHARD).expect("a leader");
        Scene { cluster, leader, runner: Runner::new(Duration::from_secs(60), 32 << 20, Box::new(|_, _| 3)) }
    }

    fn ask(&mut self, program: Program) -> RequestId {
        let id = self.cluster.ask_shard(self.leader, Op::Execute { program, consistency: WRITE }, SHARD);
        self.cluster.settle();
        id
    }

    fn task(&mut self) -> Option<Task> {
        self.cluster.node(self.leader).core.take_script_tasks().next()
    }

    fn run(&mut self) -> Option<Done> {
        self.task().map(|task| self.runner.run(task, &|| Duration::ZERO))
    }

    fn finish(&mut self, done: Done) {
        self.cluster.node(self.leader).core.on_scripts_done(done);
        self.cluster.settle();
    }

    /// Runs tasks until there are no more, and returns their number.
    fn run_all(&mut self) -> usize {
        std::iter::from_fn(|| self.run().map(|done| self.finish(done))).count()
    }

    fn answer(&mut self, id: RequestId) -> Option<Result<Answer, Refusal>> {
        self.cluster.answer(self.leader, id)
    }

    fn replies(&mut self, id: RequestId) -> Vec<Value> {
        replies(self.answer(id).expect("answered"))
    }

    fn call(&mut self, program: Program) -> Vec<Value> {
        let id = self.ask(program);
        self.run_all();
        self.replies(id)
    }

    fn plain(&mut self, args: &[&str]) -> Value {
        self.call(program(None, &[args])).remove(0)
    }

    fn log_end(&mut self) -> u64 {
        self.cluster.replica(self.leader, SHARD).raft.last_index().0
    }
}

#[test]
fn flush_waits_for_a_running_script() {
    let mut scene = Scene::at_level(FLOOR);
    let script = scene.ask(eval(COUNT));
    let flush =
        scene.ask(Program { slot: 1, watched: Vec::new(), commands: vec![command(&["RINGKV.FLUSH"])] });
    assert!(scene.answer(flush).is_none());
    scene.run_all();
    assert_eq!(scene.replies(script), [Value::Integer(1)]);
    assert!(matches!(scene.replies(flush)[..], [Value::Integer(_)]));
}

#[test]
fn later_writes_do_not_overtake_a_waiting_flush() {
    let mut scene = Scene::at_level(FLOOR);
    let key = key_in(SHARD);
    let slot = net::slot::slot_of(key.as_bytes());
    let sharded = |args: &[&str]| Program { slot, watched: Vec::new(), commands: vec![command(args)] };
    scene.ask(eval(COUNT));
    let flush = scene.ask(sharded(&["RINGKV.FLUSH"]));
    let write = scene.ask(sharded(&["INCR", key.as_str()]));
    assert!(scene.answer(write).is_none());
    scene.run_all();
    assert!(matches!(scene.replies(flush)[..], [Value::Integer(_)]));
    assert_eq!(scene.replies(write), [Value::Integer(1)]);
    assert_eq!(scene.call(sharded(&["INCR", key.as_str()])), [Value::Integer(2)]);
}

#[test]
fn scripts_build_on_uncommitted_ones_and_answer_after_the_commit() {
    let mut scene = Scene::new();
    scene.cluster.stop_disks();
    let push =
        "for i = 1, 300 do redis.call('rpush', 'list', i) end; return redis.call('lindex', 'list', -301)";
    let ids = [COUNT, COUNT, READ, push, push].map(|text| {
        let id = scene.ask(eval(text));
        scene.cluster.pass(100);
        assert_eq!(scene.run_all(), 1, "it does not wait for the commit");
        id
    });
    assert!(ids.iter().all(|id| scene.answer(*id).is_none()));
    scene.cluster.start_disks();
    assert_eq!(scene.run_all(), 0, "no watch has failed");
    let expected = [Value::Integer(1), Value::Integer(2), Value::bulk("2"), Value::Null, Value::bulk("300")];
    assert_eq!(ids.map(|id| scene.replies(id).remove(0)), expected);
    assert_eq!(scene.plain(&["LLEN", "list"]), Value::Integer(600));
}

#[test]
fn scripts_gather_while_more_of_them_wait_for_their_commit() {
    let mut scene = Scene::new();
    scene.cluster.stop_disks();
    let runs = [(); 8].map(|()| {
        scene.ask(eval(COUNT));
        scene.run_all()
    });
    assert_eq!(runs, [1, 1, 0, 1, 0, 0, 0, 1]);
    let id = scene.ask(eval(COUNT));
    scene.cluster.pass(100);
    assert_eq!(scene.run_all(), 1, "a slow commit delays them only briefly");
    scene.cluster.start_disks();
    assert_eq!(scene.replies(id), [Value::Integer(9)]);
}

#[test]
fn plain_write_waits_for_the_running_batch_only() {
    let mut scene = Scene::new();
    let first = scene.ask(eval(COUNT));
    let done = scene.run().expect("a task");
    let (later, held) = (scene.ask(eval(COUNT)), scene.ask(program(None, &[&["INCRBY", "n", "10"]])));
    let other = key_in(SHARD);
    assert_eq!(
        replies(scene.cluster.do_at_shard(SHARD, execute(&other, WRITE, &[&["INCR", &other]]))).len(),
        1
    );
    assert!(scene.answer(held).is_none());
    scene.finish(done);
    assert_eq!(scene.run_all(), 1);
    assert_eq!([first, held, later].map(|id| scene.replies(id).remove(0)), [1, 11, 12].map(Value::Integer));
}

#[test]
fn script_waits_for_earlier_writes() {
    let mut scene = Scene::new();
    scene.cluster.stop_disks();
    scene.ask(program(None, &[&["SET", "n", "7"]]));
    let id = scene.ask(eval(READ));
    assert!(scene.task().is_none());
    scene.cluster.start_disks();
    let log_end = scene.log_end();
    scene.run_all();
    assert_eq!(
        (scene.replies(id), scene.log_end()),
        (vec![Value::bulk("7")], log_end),
        "a read needs no entry"
    );
}

#[test]
fn script_runs_again_if_its_key_expires_meanwhile() {
    for (text, expected) in [(COUNT, Value::Integer(1)), (READ, Value::Null)] {
        let mut scene = Scene::new();
        scene.plain(&["SET", "n", "7", "PX", "100"]);
        let id = scene.ask(eval(text));
        let done = scene.run().expect("a task");
        scene.cluster.pass(200);
        scene.finish(done);
        assert_eq!(scene.run_all(), 1);
        assert_eq!(scene.replies(id), [expected]);
    }
}

#[test]
fn retry_gets_the_first_reply_and_spoils_no_later_script() {
    let mut scene = Scene::new();
    let since = Some(scene.log_end());
    let stamped = |text: &str, sequence: u64, retry: bool| {
        let mut program = eval(text);
        program.set_stamp(SessionStamp { client: 9, sequence, acked_below: 1, since, retry });
        program
    };
    let lock = "return redis.call('set', 'lock', 'mine', 'nx')";
    assert_eq!(scene.call(stamped(lock, 1, false)), [Value::OK]);
    assert_eq!(scene.call(stamped(lock, 1, true)), [Value::OK], "although it writes nothing this time");
    assert_eq!(scene.call(stamped(COUNT, 2, false)), [Value::Integer(1)]);
    scene.cluster.stop_disks();
    let ids = [stamped(COUNT, 2, true), eval(READ), stamped(COUNT, 3, false)].map(|program| {
        let id = scene.ask(program);
        scene.run_all();
        id
    });
    scene.cluster.start_disks();
    scene.run_all();
    assert_eq!(
        ids.map(|id| scene.replies(id).remove(0)),
        [Value::Integer(1), Value::bulk("1"), Value::Integer(2)]
    );

    // A retry joins an attempt that still runs.
    let (first, second) = (scene.ask(stamped(COUNT, 4, false)), scene.ask(stamped(COUNT, 4, true)));
    assert_eq!((scene.run_all(), scene.answer(first)), (1, Some(Err(Refusal::Timeout))));
    assert_eq!(scene.replies(second), [Value::Integer(3)]);
}

#[test]
fn deposed_leader_does_not_answer_a_read_from_its_old_state() {
    let mut scene = Scene::new();
    let id = scene.ask(eval(READ));
    let done = scene.run().expect("a task");
    let held = scene.ask(program(None, &[&["INCR", "n"]]));
    scene.cluster.cut.push(scene.leader);
    scene.cluster.pass_until("a new leader", 5_000, |cluster| cluster.leader(SHARD).is_some());
    scene.finish(done);
    scene.cluster.pass(3_000);
    assert!(matches!(scene.answer(id), Some(Err(Refusal::NotLeader { .. } | Refusal::Timeout))));
    assert!(matches!(scene.answer(held), Some(Err(Refusal::NotLeader { .. } | Refusal::Timeout))));
}

#[test]
fn set_of_keys_is_read_only_from_the_applied_state() {
    let mut scene = Scene::new();
    scene.cluster.stop_disks();
    scene.ask(eval(COUNT));
    let id = scene.ask(eval("redis.call('set', 'own', 1); return redis.call('dbsize')"));
    scene.run_all();
    scene.cluster.start_disks();
    assert_eq!(scene.run_all(), 1);
    assert_eq!(scene.replies(id), [Value::Integer(2)]);
}

#[test]
fn script_runs_again_if_a_listed_key_is_removed_meanwhile() {
    for later in ["redis.call('exists', 'n')", "#redis.call('keys', '*')"] {
        let text = format!("local n = #redis.call('keys', '*'); redis.call('time'); return n - {later}");
        // The key expires when the runner reads the time, once at each such place. One of them is `TIME`.
        let mut repeats = 0;
        for moment in 0.. {
            let mut scene = Scene::new();
            scene.plain(&["SET", "n", "7", "PX", "100"]);
            let id = scene.ask(eval(&text));
            let task = scene.task().expect("a task");
            let (cluster, calls) = (std::cell::RefCell::new(&mut scene.cluster), std::cell::Cell::new(0));
            let elapsed = || {
                if calls.replace(calls.get() + 1) == moment {
                    cluster.borrow_mut().pass(500);
                }
                Duration::ZERO
            };
            let mut runner = Runner::new(Duration::from_secs(60), 32 << 20, Box::new(|_, _| 0));
            let done = runner.run(task, &elapsed);
            if calls.get() <= moment {
                break;
            }
            scene.finish(done);
            repeats += scene.run_all();
            assert_eq!(scene.replies(id), [Value::Integer(0)], "{later}, moment {moment}");
        }
        assert!(repeats > 0, "{later}");
    }
}

#[test]
fn failed_script_keeps_its_writes_but_a_stopped_one_does_not() {
    let mut scene = Scene::new();
    assert!(is_error(&scene.call(eval("redis.call('set', 'n', 5); error('own')"))[0], "own"));
    let large =
        "redis.call('set', 'n', 0); for i = 1, 1e9 do redis.call('set', i, string.rep('x', 10000)) end";
    for (text, words) in [(ENDLESS, "time"), (large, "no effect")] {
        let replies = scene.call(scripts(false, &[&["INCR", "n"], &["EVAL", text, "0"]]));
        assert!(replies.len() == 2 && replies.iter().all(|reply| is_error(reply, words)), "{replies:?}");
    }
    let count: &[&str] = &["EVAL", COUNT, "0"];
    let replies = scene.call(scripts(true, &[count, &["EVAL", ENDLESS, "0"], count]));
    assert!(
        matches!(&replies[..], [Value::Integer(6), Value::Error(_)]),
        "a pipeline ends there: {replies:?}"
    );
    assert_eq!(scene.plain(&["GET", "n"]), Value::bulk("6"));
}

#[test]
fn abandoned_task_fails_one_script_and_repeats_the_others() {
    let mut scene = Scene::new();
    scene.cluster.stop_disks();
    scene.ask(program(None, &[&["SET", "n", "0"]]));
    let ids = [COUNT, ENDLESS, COUNT].map(|text| scene.ask(eval(text)));
    scene.cluster.start_disks();
    let task = scene.task().expect("a task");
    scene.finish(Done::abandoned(SHARD, task.first_version, 1, Value::error("ERR stuck")));
    let late = scene.runner.run(task, &|| Duration::ZERO);
    scene.finish(late);
    scene.run_all();
    let expected = [Value::Integer(1), Value::error("ERR stuck"), Value::Integer(2)];
    assert_eq!(ids.map(|id| scene.replies(id).remove(0)), expected);
}

#[test]
fn slow_script_fails_for_certain_before_its_request_times_out() {
    let mut scene = Scene::new();
    let id = scene.ask(eval(ENDLESS));
    scene.task().expect("a task").control.note_slow();
    scene.cluster.pass(1_700);
    assert!(scene.answer(id).is_none());
    scene.cluster.pass(200);
    assert!(is_error(&scene.replies(id)[0], "no effect"));
    assert_eq!(scene.call(eval(COUNT)), [Value::Integer(1)]);
}

#[test]
fn killed_script_has_no_effect_even_if_it_has_ended() {
    for is_pipeline in [false, true] {
        let mut scene = Scene::new();
        let id = scene.ask(scripts(is_pipeline, &[&["EVAL", COUNT, "0"]]));
        let task = scene.task().expect("a task");
        task.control.note_slow();
        let done = scene.runner.run(task, &|| Duration::ZERO);
        let (later, kill) = (scene.ask(eval(COUNT)), scene.ask(scripts(false, &[&["SCRIPT", "KILL"]])));
        assert_eq!(scene.replies(kill), [Value::OK]);
        scene.finish(done);
        assert!(is_error(&scene.replies(id)[0], "killed"));
        scene.run_all();
        assert_eq!(scene.replies(later), [Value::Integer(1)]);
    }
}

#[test]
fn script_with_a_misplaced_session_is_refused_before_it_runs() {
    let mut scene = Scene::new();
    let (mut program, since) = (eval(COUNT), Some(scene.log_end()));
    program.set_stamp(SessionStamp { client: 9, sequence: 1, acked_below: 1, since, retry: false });
    program.commands.swap(0, 2);
    let id = scene.ask(program);
    assert_eq!(scene.run_all(), 0);
    assert!(matches!(scene.answer(id), Some(Err(Refusal::Invalid { .. }))));
}

#[test]
fn script_without_a_position_is_refused_before_it_runs() {
    let mut scene = Scene::new();
    let mut program = eval(COUNT);
    program.set_stamp(SessionStamp { client: 9, sequence: 1, acked_below: 1, since: Some(0), retry: false });
    let id = scene.ask(program);
    assert_eq!(scene.run_all(), 0);
    assert!(matches!(scene.answer(id), Some(Err(Refusal::PositionRequired { .. }))));
}

#[test]
fn stopped_script_needs_neither_a_majority_nor_an_entry() {
    let mut scene = Scene::new();
    let (id, log_end) = (scene.ask(eval(ENDLESS)), scene.log_end());
    let done = scene.run().expect("a task");
    scene.cluster.cut.push(scene.leader);
    scene.finish(done);
    assert!(is_error(&scene.replies(id)[0], "time"));
    assert_eq!(scene.log_end(), log_end);
}

#[test]
fn transaction_with_a_script_obeys_its_watches() {
    let mut scene = Scene::new();
    let watching = |version| Program {
        watched: vec![Watched { namespace: 0, key: bytes("n"), version }],
        ..eval(COUNT)
    };
    assert_eq!(scene.call(watching(0)), [Value::Integer(1)]);
    let id = scene.ask(watching(0));
    assert_eq!(scene.run_all(), 1);
    assert!(matches!(scene.answer(id), Some(Ok(Answer::Executed { replies: None, .. }))));
}

#[test]
fn script_is_confined_to_its_rights_and_its_slot() {
    let mut scene = Scene::new();
    let user = User::parse("on >secret ~own* +@all -del").expect("valid rules");
    let caller = request::caller(Some(&user), Version::Resp2, false);
    assert!(!caller.args[1].contains(&b'#'), "no password travels");
    for (call, words) in
        [("'set', 'n', 1", "keys"), ("'del', 'own'", "command"), ("'publish', 'c', 1", "channel")]
    {
        let text = format!("return redis.call({call})");
        let reply = scene.call(program(Some(caller.clone()), &[&["EVAL", &text, "0"]])).remove(0);
        assert!(is_error(&reply, "The user executing") && is_error(&reply, words), "{reply:?}");
    }
    assert_eq!(scene.call(eval("return redis.call('publish', 'c', 1)")), [Value::Integer(3)]);

    let mut sharded = eval("redis.call('set', '', 1); return redis.pcall('get', 'other')");
    sharded.commands.remove(0);
    assert!(is_error(&scene.call(sharded)[0], "same slot"));
    assert_eq!(value(scene.cluster.do_at_shard(SHARD, get("", ReadConsistency::Linearizable))), None);

    let consistency = Access::Read(ReadConsistency::Linearizable);
    let id = scene.cluster.ask_shard(scene.leader, Op::Execute { program: eval(COUNT), consistency }, SHARD);
    scene.cluster.settle();
    scene.run_all();
    assert!(is_error(&scene.replies(id)[0], "read-only"));
}

#[test]
fn leader_asks_for_a_text_that_it_lacks() {
    let mut scene = Scene::new();
    let sha = script::Sha::of(COUNT.as_bytes()).to_string();
    let mut program = scripts(false, &[&["INCR", "n"], &["EVALSHA", &sha, "0"]]);
    let id = scene.ask(program.clone());
    scene.run_all();
    assert!(
        matches!(scene.answer(id), Some(Ok(Answer::Executed { replies: Some(it), .. })) if it == LACKS_TEXT)
    );
    request::add_texts(&mut program, [bytes(COUNT)]);
    assert_eq!(scene.call(program), [1, 2].map(Value::Integer));
}

#[test]
fn time_counts_microseconds_and_never_repeats() {
    let mut scene = Scene::new();
    let mut time_after = |elapsed_us: u64| {
        let id = scene.ask(eval("local time = redis.call('time'); return time[1] * 1e6 + time[2]"));
        let task = scene.task().expect("a task");
        // Any thread may get the next task.
        let mut runner = Runner::new(Duration::from_secs(60), 32 << 20, Box::new(|_, _| 0));
        scene.finish(runner.run(task, &|| Duration::from_micros(elapsed_us)));
        match scene.replies(id).remove(0) {
            Value::Integer(time) => time,
            other => panic!("{other:?}"),
        }
    };
    let first = time_after(0);
    assert_eq!([0, 250, 0, 1500].map(|elapsed_us| time_after(elapsed_us) - first), [1, 250, 251, 1500]);
}

#[test]
fn library_command_that_fails_changes_nothing() {
    let mut scene = Scene::new();
    let mut function = |args: &[&str]| {
        scene
            .call(library::program(["FUNCTION"].iter().chain(args).map(|arg| bytes(arg)).collect()))
            .remove(0)
    };
    let code = |library: &str, name: &str| {
        format!("#!lua name={library}\nredis.register_function('{name}', function() end)")
    };
    assert_eq!(function(&["LOAD", &code("a", "one")]), Value::bulk("a"));
    assert_eq!(function(&["LOAD", &code("b", "two")]), Value::bulk("b"));
    let listed = function(&["LIST", "WITHCODE"]);
    assert!(is_error(&function(&["LOAD", "REPLACE", &code("b", "ONE")]), "Function ONE already exists"));
    assert_eq!(function(&["LIST", "WITHCODE"]), listed);
    assert_eq!(function(&["DELETE", "a"]), Value::OK);
    assert_eq!(function(&["LOAD", "REPLACE", &code("b", "ONE")]), Value::bulk("b"));
}

#[test]
fn first_write_of_a_script_decides_on_full_disks() {
    let mut scene = Scene::new();
    assert_eq!(scene.plain(&["SET", "job", "1"]), Value::OK);
    scene.cluster.nodes.iter_mut().for_each(|node| node.events.push_back(Event::DiskFull(true)));
    scene.cluster.pass(1_000);
    scene.leader = scene.cluster.leader(SHARD).expect("a leader");

    let id = scene.ask(eval("redis.call('set', 'result', 1); return redis.call('del', 'job')"));
    scene.run_all();
    let refused = scene.answer(id);
    assert!(matches!(refused, Some(Err(Refusal::DiskFull { .. }))), "{refused:?}");
    assert_eq!(scene.plain(&["GET", "result"]), Value::Null);

    let deletes_first = "local n = redis.call('del', 'job'); redis.call('set', 'result', 2); return n";
    // A script does not decide for the commands after it.
    let stores = ["EVAL", "return redis.call('set', 'other', 1)", "0"];
    for (is_pipeline, second) in [(true, stores), (false, stores), (false, ["SET", "other", "1"])] {
        let id = scene.ask(scripts(is_pipeline, &[&["EVAL", deletes_first, "0"], &second]));
        scene.run_all();
        let refused = scene.answer(id);
        assert!(matches!(refused, Some(Err(Refusal::DiskFull { .. }))), "{second:?}: {refused:?}");
    }
    assert_eq!(scene.call(eval(deletes_first)), [Value::Integer(1)]);
    assert_eq!(scene.plain(&["GET", "result"]), Value::bulk("2"));
}

#[test]
fn queue_is_bounded_and_drains() {
    let mut scene = Scene::new();
    let long = "x".repeat(50 << 10);
    let ids: Vec<RequestId> =
        (0..30).map(|_| scene.ask(scripts(false, &[&["EVAL", "return 1", "0", &long]]))).collect();
    assert!(matches!(scene.answer(ids[29]), Some(Err(Refusal::Busy { .. }))));
    scene.run_all();
    assert_eq!(scene.replies(ids[15]), [Value::Integer(1)]);
    assert_eq!(scene.call(eval("return 2")), [Value::Integer(2)]);
}
