//! Scripts whose keys expire while they run.

use super::*;

const KEYS: &str = "for i = 1, 200 do redis.call('set', 'p:' .. i, i, 'px', i * 25) end";
const COUNT_KEYS: &str = "local n = 0 for i = 1, 200 do n = n + redis.call('exists', 'p:' .. i) end return n";
const DELETE_KEYS: &str = "local n = 0
    for _, key in ipairs(redis.call('keys', 'p:*')) do n = n + redis.call('del', key) end
    return n";

impl Scene {
    /// Returns a scene in which a key expires every 25 ms, for five seconds.
    fn with_expiring_keys() -> Scene {
        let mut scene = Scene::at_level(FLOOR);
        scene.call(eval(KEYS));
        scene
    }

    /// Lets a script lose a run, and returns the task in which it runs alone.
    fn lose_a_run(&mut self, text: &str) -> (RequestId, Task) {
        let id = self.ask(eval(text));
        let (task, calls) = (self.task().expect("a task"), std::cell::Cell::new(0));
        let done = self.runner.run(task, &|| Duration::from_millis(calls.replace(calls.get() + 5)));
        assert!(calls.get() < 100, "it ends when the first key has expired");
        self.finish(done);
        (id, self.task().filter(|task| task.conditions.is_time_stopped).expect("a task that runs alone"))
    }

    fn ask_exists(&mut self, key: &str) -> RequestId {
        let (program, consistency) =
            (program(None, &[&["EXISTS", key]]), Access::Read(ReadConsistency::Linearizable));
        let id = self.cluster.ask_shard(self.leader, Op::Execute { program, consistency }, SHARD);
        self.cluster.settle();
        id
    }
}

#[test]
fn script_over_expiring_keys_needs_three_runs_at_most() {
    let large = format!("for i = 1, 9 do redis.call('set', i, ('x'):rep(5e4)) end {COUNT_KEYS}");
    for text in [COUNT_KEYS, DELETE_KEYS, &large] {
        let mut scene = Scene::with_expiring_keys();
        let (id, mut runs) = (scene.ask(eval(text)), 0);
        while let Some(done) = scene.run() {
            runs += 1;
            scene.cluster.pass(100);
            scene.finish(done);
        }
        assert!(runs <= 3, "{runs} runs of {text}");
        assert_eq!(scene.replies(id), [Value::Integer(200 - 4 * (runs - 1))], "{text}");
    }
}

#[test]
fn script_does_not_revive_a_field() {
    let mut scene = Scene::at_level(FLOOR);
    scene.plain(&["HSET", "h", "f", "1", "other", "2"]);
    scene.plain(&["HPEXPIRE", "h", "10", "FIELDS", "1", "f"]);
    let id = scene.ask(eval("redis.call('hpersist', 'h', 'fields', 1, 'f')"));
    let done = scene.run().expect("a task");
    // The field expires between two ticks, so no purge changes the version of its hash.
    scene.cluster.now = scene.cluster.now.saturating_add(Nanos::from_millis(20));
    let key = key_in(SHARD);
    scene.cluster.do_at_shard(SHARD, execute(&key, WRITE, &[&["INCR", &key]])).unwrap();
    scene.finish(done);
    scene.run_all();
    assert_eq!((scene.replies(id), scene.plain(&["HGET", "h", "f"])), (vec![Value::Null], Value::Null));
}

#[test]
fn script_does_not_take_a_purge_for_the_write_of_a_failed_one() {
    // A sweep comes before each entry with so many commands.
    let busy = "for i = 1, 40 do redis.call('incr', 'n') end";
    let add = ("redis.call('hincrby', 'h', 'n', 1)", "redis.call('hget', 'h', 'n')");
    // This one fails through another hash, and does not read the one that it replaces.
    let replace = ("redis.call('exists', 'g') redis.call('set', 'h', 1)", "redis.pcall('get', 'h')");
    for (write, read) in [add, replace] {
        let mut scene = Scene::at_level(FLOOR);
        for key in ["g", "h"] {
            scene.plain(&["HSET", key, "n", "0"]);
            scene.plain(&["HSETEX", key, "PX", "10", "FIELDS", "1", "f", "1"]);
        }
        scene.cluster.now = scene.cluster.now.saturating_add(Nanos::from_millis(20));
        scene.cluster.stop_disks();
        scene.ask(program(None, &[&["SET", "n", "0"]]));
        scene.ask(eval(&format!("{busy} {write}")));
        let id = scene.ask(eval(&format!("redis.call('set', 'mark', 1) return {read} == '1'")));
        scene.cluster.start_disks();
        scene.run_all();
        let has_seen_write = scene.replies(id) == [Value::Integer(1)];
        let [Value::Integer(written), Value::Integer(marked)] =
            ["h", "mark"].map(|key| scene.plain(&["RINGKV.VERSION", key]))
        else {
            panic!("versions are integers")
        };
        assert_eq!(has_seen_write, written < marked, "{write}");
    }
}

#[test]
fn scripts_without_expiring_fields_share_one_batch() {
    // A sweep may come before each entry. The scripts read pages and a key that the earlier ones have written unread.
    let text = "for i = 1, 300 do redis.call('rpush', 'list', i) end redis.call('set', ARGV[1], 1)
        return {redis.call('lindex', 'list', -301), redis.call('get', ARGV[1] - 1)}";
    let mut scene = Scene::at_level(level::NEWEST);
    let ids = ["1", "2", "3", "4"].map(|number| scene.ask(scripts(false, &[&["EVAL", text, "0", number]])));
    assert_eq!(scene.run_all(), 2, "the first has begun alone");
    assert_eq!(scene.replies(ids[3]), [Value::Array(vec![Value::bulk("300"), Value::bulk("1")])]);
}

#[test]
fn script_runs_again_if_a_purge_removes_rows_that_it_reads() {
    let (text, mut repeats) =
        ("redis.call('hlen', 'h') redis.call('time') return #redis.call('hvals', 'h')", 0);
    // The purge comes when the runner reads the time, once at each such place. One of them is `TIME`.
    for moment in 0.. {
        let mut scene = Scene::at_level(FLOOR);
        scene.plain(&["HSET", "h", "stays", "1"]);
        scene.plain(&["HSETEX", "h", "PX", "10", "FIELDS", "1", "f", &"x".repeat(2_000)]);
        scene.cluster.now = scene.cluster.now.saturating_add(Nanos::from_millis(20));
        scene.plain(&["SET", "n", "0"]);
        let id = scene.ask(eval(text));
        let (task, calls) = (scene.task().expect("a task"), std::cell::Cell::new(0));
        let cluster = std::cell::RefCell::new(&mut scene.cluster);
        let done = scene.runner.run(task, &|| {
            if calls.replace(calls.get() + 1) == moment {
                cluster.borrow_mut().pass(200);
            }
            Duration::ZERO
        });
        if calls.get() <= moment {
            break;
        }
        scene.finish(done);
        repeats += scene.run_all();
        assert_eq!(scene.replies(id), [Value::Integer(1)], "moment {moment}");
    }
    assert!(repeats > 0);
}

#[test]
fn script_needs_four_runs_at_most_behind_many_expired_fields() {
    let mut scene = Scene::at_level(FLOOR);
    scene.call(eval(
        "for i = 1, 9000 do redis.call('hsetex', 'h', 'px', i == 1 and 50 or 150, 'fields', 1, i, i) end
         redis.call('hset', 'h', 'stays', 1)",
    ));
    let count = "for i = 1, 40 do redis.call('incr', 'n') end return redis.call('hlen', 'h')";
    let (id, mut runs) = (scene.ask(eval(count)), 0);
    while let Some(done) = scene.run() {
        runs += 1;
        scene.cluster.stop_disks();
        scene.cluster.pass(100);
        scene.finish(done);
        scene.cluster.start_disks();
    }
    assert_eq!((runs, scene.replies(id)), (4, vec![Value::Integer(1)]));
}

#[test]
fn no_client_sees_an_expiry_before_a_script_that_runs_alone() {
    let mut scene = Scene::with_expiring_keys();
    let (id, task) = scene.lose_a_run(&format!("redis.call('set', 'n', 1) {COUNT_KEYS}"));
    scene.cluster.pass(500);
    let key = key_in(SHARD);
    let lock =
        scene.cluster.ask(scene.leader, execute(&key, WRITE, &[&["SET", &key, "1", "PX", "300"]]), &key);
    let (expired, alive) = (scene.ask_exists("p:1"), scene.ask_exists("p:200"));
    assert_eq!(scene.replies(alive), [Value::Integer(1)]);
    assert!(scene.answer(expired).is_none() && scene.answer(lock).is_none());
    let done = scene.runner.run(task, &|| Duration::ZERO);
    scene.finish(done);
    let expected = [Value::Integer(200), Value::Integer(0), Value::OK];
    assert_eq!([id, expired, lock].map(|id| scene.replies(id).remove(0)), expected);
    let left = replies(scene.cluster.do_at_shard(SHARD, execute(&key, WRITE, &[&["PTTL", &key]])));
    assert_eq!(left, [Value::Integer(300)], "a held write gets its whole time to live");
}

#[test]
fn time_passes_again_however_a_script_ends() {
    let abandon = |scene: &mut Scene, task: Task| {
        scene.finish(Done::abandoned(SHARD, task.first_version, 0, Value::error("ERR stuck")));
    };
    let depose = |scene: &mut Scene, _: Task| {
        scene.cluster.cut.push(scene.leader);
        scene.cluster.pass(3_000);
        scene.cluster.cut.clear();
        let leader = scene.leader;
        scene.cluster.pass_until("it leads again", 60_000, |cluster| cluster.leader(SHARD) == Some(leader));
        scene.cluster.pass(3_000);
    };
    for end in [abandon, depose] {
        let mut scene = Scene::with_expiring_keys();
        let (_, task) = scene.lose_a_run(COUNT_KEYS);
        end(&mut scene, task);
        scene.plain(&["SET", "n", "1", "PX", "40"]);
        scene.cluster.pass(50);
        let id = scene.ask_exists("n");
        assert_eq!(scene.replies(id), [Value::Integer(0)]);
    }
}
