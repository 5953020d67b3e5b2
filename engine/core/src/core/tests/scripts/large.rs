//! Scripts that exceed one entry, which has 64 KiB here.

use std::sync::Arc;

use raft::ConfState;

use super::super::split::{list_child, want_split};
use super::*;
use crate::machine::Machine;
use crate::machine::staged::count_parts;

const JOBS: i64 = 1000;
/// What Laravel does with the jobs that are due.
const MIGRATE: &str = "local jobs = redis.call('zrangebyscore', 'delayed', '-inf', 1e9)
    if next(jobs) ~= nil then
        redis.call('zremrangebyrank', 'delayed', 0, #jobs - 1)
        for i = 1, #jobs, 100 do redis.call('rpush', 'queue', unpack(jobs, i, math.min(i + 99, #jobs))) end
    end
    return #jobs";
const FILL: &str = "for i = 1, 1000 do redis.call('zadd', 'delayed', i, ('x'):rep(1000) .. i) end return 1";
/// A one-shard database in the part of shard 2 that a split gives away.
const OTHER: (u32, u8) = (2, 6);

fn in_other_shard(mut program: Program) -> Op {
    program.commands.iter_mut().for_each(|command| command.namespace = OTHER.1);
    program.slot = Space::OneShard.owner_slot(OTHER.1, b"");
    Op::Execute { program, consistency: WRITE }
}

impl Scene {
    fn with_due_jobs() -> Scene {
        let mut scene = Scene::at_level(FLOOR);
        assert_eq!(scene.call(eval(FILL)), [Value::Integer(1)]);
        scene
    }

    fn stamped(&mut self, text: &str) -> (Program, Program) {
        let stamp = SessionStamp {
            client: 9,
            sequence: 1,
            acked_below: 1,
            since: Some(self.log_end()),
            retry: false,
        };
        let (mut first, mut retry) = (eval(text), eval(text));
        first.set_stamp(stamp);
        retry.set_stamp(SessionStamp { retry: true, ..stamp });
        (first, retry)
    }

    /// Runs the next task, and lets the log take only the first of its parts. The disks stay stopped.
    fn stage_some(&mut self) {
        let done = self.run().expect("a task");
        self.cluster.stop_disks();
        self.finish(done);
        for node in &mut self.cluster.nodes {
            node.release_writes();
            node.disk_works = false;
        }
        self.cluster.settle();
        assert!(self.stored_parts() > 0);
    }

    /// Returns the number of parts that all replicas of all shards store.
    fn stored_parts(&self) -> u32 {
        let machines = self.cluster.nodes.iter().flat_map(|node| node.machines.values());
        machines.map(|machine| count_parts(machine.engine().as_ref()).expect("readable")).sum()
    }

    /// Returns the numbers of delayed and of queued jobs in the state of a node.
    fn lengths_at(&mut self, node: u64) -> Vec<Value> {
        let program = program(None, &[&["ZCARD", "delayed"], &["LLEN", "queue"]]);
        let op = Op::Execute { program, consistency: Access::Read(ReadConsistency::Stale) };
        let id = self.cluster.ask_shard(node, op, SHARD);
        self.cluster.settle();
        replies(self.cluster.answer(node, id).expect("answered"))
    }

    fn progress(&mut self) -> Vec<Value> {
        let id = self.ask(request::progress(0));
        self.replies(id)
    }

    fn assert_all_moved(&mut self) {
        self.cluster.pass(200);
        for node in 1..=3 {
            assert_eq!(self.lengths_at(node), [0, JOBS].map(Value::Integer), "node {node}");
        }
        assert_eq!(self.stored_parts(), 0);
    }
}

#[test]
fn large_script_takes_effect_at_once_and_only_once() {
    let mut scene = Scene::with_due_jobs();
    let (first, retry) = scene.stamped(MIGRATE);
    let id = scene.ask(first);
    scene.stage_some();
    assert_eq!(scene.lengths_at(scene.leader), [JOBS, 0].map(Value::Integer));
    let held = scene.ask(program(None, &[&["LINDEX", "queue", "-1"]]));
    let (log_end, key) = (scene.log_end(), key_in(SHARD));
    scene.cluster.ask(scene.leader, execute(&key, WRITE, &[&["INCR", &key]]), &key);
    scene.cluster.settle();
    assert_eq!(scene.log_end(), log_end + 1, "other slots go on");
    scene.cluster.start_disks();
    assert_eq!(scene.run_all(), 0);
    assert_eq!(scene.replies(id), [Value::Integer(JOBS)]);
    assert_eq!(scene.replies(held), [Value::bulk(format!("{}{JOBS}", "x".repeat(1000)))]);
    assert_eq!(scene.call(retry), [Value::Integer(JOBS)]);
    scene.assert_all_moved();
}

#[test]
fn large_script_may_have_many_keys_one_long_command_and_a_long_reply() {
    let mut scene = Scene::at_level(FLOOR);
    let add = "for i = 1, 2000 do redis.call('hset', 'job:' .. i, 'data', i) end";
    let drain =
        "local n = 0 for i = 1, 2000 do n = n + redis.call('del', 'job:' .. i, 'logs:' .. i) end return n";
    let long = "local s = ('x'):rep(6e4) return redis.call('rpush', 'list', s, s, s)";
    let pop = "return redis.call('lpop', 'list', 3)";
    let (first, retry) = scene.stamped(add);
    assert_eq!(scene.call(first), [Value::Null]);
    assert_eq!([drain, long].map(|text| scene.call(eval(text)).remove(0)), [2000, 3].map(Value::Integer));
    assert_eq!(scene.call(eval(pop)), [Value::Array(vec![Value::bulk("x".repeat(60_000)); 3])]);
    assert_eq!(scene.call(retry), [Value::Null]);
    scene.cluster.pass(200);
    assert_eq!((scene.plain(&["DBSIZE"]), scene.stored_parts()), (Value::Integer(0), 0));
}

#[test]
fn long_reply_stays_out_of_the_log_and_a_retry_has_no_effect() {
    let mut scene = Scene::with_due_jobs();
    let (first, retry) = scene.stamped("return redis.call('zpopmin', 'delayed', 400)");
    let log_end = scene.log_end();
    assert!(matches!(&scene.call(first)[..], [Value::Array(popped)] if popped.len() == 800));
    assert_eq!(scene.log_end(), log_end + 1);
    // The retry runs too, and has a long reply of its own.
    assert!(
        matches!(&scene.call(retry)[..], [reply] if is_error(reply, "INDETERMINATE the command was executed"))
    );
    assert_eq!(scene.plain(&["ZCARD", "delayed"]), Value::Integer(JOBS - 400));
}

#[test]
fn staged_script_reports_progress_and_answers_its_retry() {
    let mut scene = Scene::with_due_jobs();
    let (first, retry) = scene.stamped(&MIGRATE.replace("return #jobs", "return jobs"));
    let first = scene.ask(first);
    assert_eq!(scene.progress(), [Value::Integer(0)]);
    scene.stage_some();
    assert_eq!(scene.progress(), [Value::Integer(1)]);
    let retry = scene.ask(retry);
    assert_eq!(scene.answer(first), Some(Err(Refusal::Timeout)));
    scene.cluster.start_disks();
    assert_eq!((scene.run_all(), scene.progress()), (0, vec![Value::Integer(0)]));
    let jobs = (1..=JOBS).map(|job| Value::bulk(format!("{}{job}", "x".repeat(1000))));
    assert_eq!(scene.replies(retry), [Value::Array(jobs.collect())]);
    scene.assert_all_moved();
}

#[test]
fn reply_counts_with_the_writes_and_not_with_the_values() {
    let mut scene = Scene::at_level(FLOOR);
    scene.runner = Runner::new(Duration::from_secs(60), 1 << 20, Box::new(|_, _| 0));
    let fill = "local t = {} for i = 1, 70 do t[i] = ('x'):rep(1e4) .. i end";
    let reply = scene.call(eval(&format!("{fill} return t")));
    assert!(matches!(&reply[..], [Value::Array(values)] if values.len() == 70));
    let reply =
        scene.call(eval(&format!("{fill} redis.call('rpush', 'list', t[1]) return {{t, t}}"))).remove(0);
    assert!(is_error(&reply, "more than 1048576 bytes"), "{reply:?}");
    assert_eq!(scene.plain(&["DBSIZE"]), Value::Integer(0));
}

#[test]
fn large_script_builds_on_uncommitted_ones() {
    let mut scene = Scene::with_due_jobs();
    scene.cluster.stop_disks();
    let ids =
        ["return redis.call('zadd', 'delayed', 0, 'first')", MIGRATE, "return redis.call('lpop', 'queue')"]
            .map(|text| scene.ask(eval(text)));
    scene.run_all();
    scene.cluster.start_disks();
    assert_eq!(scene.run_all(), 1, "only the last one is left");
    let expected = [Value::Integer(1), Value::Integer(JOBS + 1), Value::bulk("first")];
    assert_eq!(ids.map(|id| scene.replies(id).remove(0)), expected);
    scene.assert_all_moved();
}

#[test]
fn parts_survive_restarts_and_snapshots() {
    let mut scene = Scene::with_due_jobs();
    let id = scene.ask(eval(MIGRATE));
    scene.stage_some();
    let (replica, place) = (scene.cluster.replica(scene.leader, SHARD).id, tempfile::tempdir().unwrap());
    for (number, node) in scene.cluster.nodes.iter_mut().enumerate() {
        let engine = Arc::clone(node.machines[&replica].engine());
        let path = place.path().join(number.to_string());
        engine.create_checkpoint(&path).unwrap();
        engine.install_checkpoint(&path).unwrap();
        node.machines.insert(replica, Machine::open(engine, ConfState::default()).unwrap());
    }
    scene.cluster.start_disks();
    assert_eq!((scene.run_all(), scene.replies(id)), (0, vec![Value::Integer(JOBS)]));
    scene.assert_all_moved();
}

#[test]
fn next_leader_discards_the_parts() {
    let mut scene = Scene::with_due_jobs();
    let (first, retry) = scene.stamped(MIGRATE);
    let id = scene.ask(first);
    scene.stage_some();
    scene.cluster.cut.push(scene.leader);
    scene.cluster.start_disks();
    scene.cluster.pass(1_500);
    scene.cluster.cut.clear();
    scene.cluster.pass(20_000);
    assert!(matches!(scene.answer(id), Some(Err(Refusal::NotLeader { .. }))));
    scene.leader = scene.cluster.leader(SHARD).expect("a leader");
    assert_eq!(
        (scene.stored_parts(), scene.lengths_at(scene.leader)),
        (0, [JOBS, 0].map(Value::Integer).into())
    );
    assert_eq!(scene.call(retry), [Value::Integer(JOBS)]);
    scene.assert_all_moved();
}

#[test]
fn split_ends_a_large_script_and_leaves_no_parts() {
    let mut scene = Scene::at_level(FLOOR);
    scene.leader = scene.cluster.leader(OTHER.0).expect("a leader");
    let id = scene.cluster.ask_shard(scene.leader, in_other_shard(eval(FILL)), OTHER.0);
    scene.cluster.settle();
    scene.stage_some();
    want_split(&mut scene.cluster);
    scene.cluster.pass(100);
    scene.cluster.start_disks();
    scene.cluster.pass(2_000);
    list_child(&mut scene.cluster);
    scene.cluster.pass(2_000);
    assert!(matches!(scene.answer(id), Some(Err(Refusal::Unavailable { .. }))));
    let keys = scene.cluster.do_at_shard(SHARDS + 1, in_other_shard(program(None, &[&["DBSIZE"]])));
    assert_eq!((replies(keys), scene.stored_parts()), (vec![Value::Integer(0)], 0));
}

#[test]
fn large_script_waits_for_the_permit_of_its_core() {
    let mut scene = Scene::with_due_jobs();
    let id = scene.ask(eval(MIGRATE));
    let task = scene.task().expect("a task");
    let other = task.permit.handle();
    assert!(other.take());
    let done = scene.runner.run(task, &|| Duration::ZERO);
    scene.finish(done);
    assert_eq!((scene.run_all(), scene.plain(&["LLEN", "queue"])), (0, Value::Integer(0)));
    let later = other.handle();
    drop(other);
    scene.cluster.settle();
    assert_eq!((scene.run_all(), scene.replies(id)), (1, vec![Value::Integer(JOBS)]));
    assert!(later.take());
}

#[test]
fn script_beyond_its_memory_has_no_effect() {
    let mut scene = Scene::at_level(FLOOR);
    scene.runner = Runner::new(Duration::from_secs(60), 1 << 20, Box::new(|_, _| 0));
    let log_end = scene.log_end();
    for body in ["redis.call('hset', 'h', 'f', ('x'):rep(1000) .. i)", "redis.call('exists', i)"] {
        let reply = scene.call(eval(&format!("for i = 1, 1e9 do {body} end"))).remove(0);
        assert!(is_error(&reply, "more than 1048576 bytes"), "{reply:?}");
    }
    assert_eq!(scene.log_end(), log_end);
}

#[test]
fn trial_runs_a_short_script_and_returns_any_other_without_effect() {
    let mut scene = Scene::at_level(FLOOR);
    let (mut trials, many_signs) = (Runner::for_trials(Box::new(|_, _| 0)), "x = x + 1 ".repeat(3000));
    let long = [
        "for i = 1, 3000 do redis.call('exists', i) end".to_owned(),
        "local text = ('x'):rep(8e6)".to_owned(),
        "redis.call('dbsize')".to_owned(),
        format!("local x = 0 {many_signs}"),
    ];
    for (count, body) in (1..).zip(long) {
        let id = scene.ask(eval(&format!("local n = redis.call('incr', 'n') {body} return n")));
        let task =
            trials.try_run(scene.task().expect("a task"), &|| Duration::ZERO).err().expect("not short");
        let done = scene.runner.run(*task, &|| Duration::ZERO);
        scene.finish(done);
        scene.run_all();
        assert_eq!(scene.replies(id), [Value::Integer(count)]);
    }
    // On a busy machine, even a short script may miss the time limit.
    let id = scene.ask(eval(COUNT));
    let mut tried = Err(Box::new(scene.task().expect("a task")));
    for _ in 0..100 {
        tried = tried.or_else(|task| trials.try_run(*task, &|| Duration::ZERO));
    }
    let Ok(done) = tried else { panic!("the script is short") };
    scene.finish(done);
    assert_eq!(scene.replies(id), [Value::Integer(5)]);
}
