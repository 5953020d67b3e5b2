//! Scripts and functions on a real cluster: through every node, while leaders fail, and beyond their limits.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use net::resp::Value;

use crate::harness::{Cluster, Redis, Settings, until};

/// The harness splits commands at spaces, so scripts have tabs.
fn lua(text: &str) -> String {
    text.replace(' ', "\t")
}

fn text_of(reply: Value) -> String {
    match reply {
        Value::Bulk(text) => String::from_utf8(text.to_vec()).expect("a text"),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_error(reply: Value, words: &str) {
    assert!(matches!(&reply, Value::Error(text) if text.contains(words)), "{reply:?} lacks {words}");
}

/// Connects, and waits until the node runs scripts.
fn connect(address: SocketAddr) -> Redis {
    let mut redis = Redis::connect(address);
    until("scripts to run", Duration::from_secs(20), || {
        match redis.ask(&format!("EVAL {} 0", lua("return 1"))) {
            Value::Integer(1) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    redis
}

const UNLOCK: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
const COUNT: &str = "local n = (redis.call('get', KEYS[1]) or 0) + 1 redis.call('set', KEYS[1], n) return n";

fn library(result: &str) -> String {
    format!(
        "#!lua\tname=app\n{}",
        lua(&format!("redis.register_function('f', function() return '{result}' end)"))
    )
}

#[test]
fn loaded_scripts_and_functions_work_on_every_node_and_after_a_restart() {
    let mut cluster = Cluster::start(Settings { one_shard: true, ..Settings::default() });
    let mut first = connect(cluster.node(1).resp);
    let sha = text_of(first.ask(&format!("SCRIPT LOAD {}", lua(UNLOCK))));
    assert_eq!(first.ask(&format!("FUNCTION LOAD {}", library("old"))), Value::bulk("app"));
    cluster.kill_all();
    cluster.start_until_led();
    let ports = cluster.nodes().iter().flat_map(|node| [node.resp, node.resp_one_shard]);
    let mut clients: Vec<Redis> = ports.map(connect).collect();
    for (number, redis) in clients.iter_mut().enumerate() {
        let lock = format!("SET lock{number} mine NX PX 60000");
        let unlock = |token: &str| format!("EVALSHA {sha} 1 lock{number} {token}");
        let replies = redis.ask_all(&[&lock, &unlock("other"), &lock, &unlock("mine"), &lock, "FCALL f 0"]);
        let expected =
            [Value::OK, Value::Integer(0), Value::Null, Value::Integer(1), Value::OK, Value::bulk("old")];
        assert_eq!(replies, expected);
    }
    assert_eq!(clients[0].ask(&format!("FUNCTION LOAD REPLACE {}", library("new"))), Value::bulk("app"));
    clients.iter_mut().rev().for_each(|redis| assert_eq!(redis.ask("FCALL f 0"), Value::bulk("new")));
    assert_eq!(clients[0].ask("FUNCTION DELETE app"), Value::OK);
    clients.iter_mut().rev().for_each(|redis| assert_error(redis.ask("FCALL f 0"), "Function not found"));
    assert_eq!(clients[0].ask("SCRIPT FLUSH"), Value::OK);
    let call = format!("EVALSHA {sha} 1 lock token");
    assert_error(clients[1].ask(&call), "NOSCRIPT");
    clients[4].ask_until(
        &call,
        Duration::from_secs(30),
        |it| matches!(it, Value::Error(text) if text.starts_with("NOSCRIPT")),
    );
}

#[test]
fn function_commands_succeed_on_every_node_of_the_cluster_port() {
    let cluster = Cluster::start(Settings::default());
    let mut plain: Vec<Redis> = cluster.nodes().iter().map(|node| connect(node.resp)).collect();
    let mut nodes: Vec<Redis> =
        cluster.nodes().iter().map(|node| Redis::connect(node.resp_cluster)).collect();
    let load = format!("FUNCTION LOAD {}", library("old"));
    nodes.iter_mut().for_each(|redis| assert_eq!(redis.ask(&load), Value::bulk("app")));
    assert_error(nodes[0].ask(&format!("FUNCTION LOAD {}", library("new"))), "already exists");
    assert_error(plain[0].ask(&load), "already exists");
    assert_eq!(plain[0].ask("FCALL f 0"), Value::bulk("old"));
    nodes.iter_mut().for_each(|redis| assert_eq!(redis.ask("FUNCTION DELETE app"), Value::OK));
    assert_error(plain[0].ask("FUNCTION DELETE app"), "Library not found");
}

#[test]
fn scripts_keep_their_order_in_pipelines_and_transactions() {
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::default() });
    let sha = script::Sha::of(lua(COUNT).as_bytes());
    for (number, address) in
        cluster.nodes().iter().flat_map(|node| [node.resp, node.resp_one_shard]).enumerate()
    {
        let mut redis = connect(address);
        let (eval, incr) = (format!("EVAL {} 1 n{number}", lua(COUNT)), format!("INCR n{number}"));
        let call = format!("EVALSHA {sha} 1 n{number}");
        let command = |position: i64| {
            if position == 1 {
                &eval
            } else if position % 7 == 0 {
                &incr
            } else {
                &call
            }
        };
        let commands: Vec<&str> = (1..=200).map(|position| command(position).as_str()).collect();
        assert_eq!(redis.ask_all(&commands), (1..=200).map(Value::Integer).collect::<Vec<_>>());
        let watch = format!("WATCH n{number}");
        let mut exec = |commands: &[&str]| redis.ask_all(commands).pop().expect("a reply");
        let counts = Value::Array([201, 202, 203].map(Value::Integer).into());
        assert_eq!(exec(&[&watch, "MULTI", &call, &incr, &call, "EXEC"]), counts);
        assert_eq!(exec(&[&watch, &call, "MULTI", &call, "EXEC"]), Value::NullArray);
        assert_eq!(exec(&[&incr]), Value::Integer(205));
    }
}

#[test]
fn counting_script_takes_effect_once_when_its_leader_is_killed() {
    const WORKERS: usize = 12;
    let mut cluster =
        Cluster::start(Settings { shards: 1, request_timeout_ms: 15_000, ..Settings::default() });
    let mut counts = Vec::new();
    for _ in 0..2 {
        let leader = cluster.wait_until_all_shards_have_leaders()[&1];
        let (address, calls, stop) =
            (cluster.node(leader % 3 + 1).resp, AtomicUsize::new(0), AtomicBool::new(false));
        let work = |worker: usize| {
            let (mut redis, mut counts) = (connect(address), Vec::new());
            let command = if worker == 0 { "INCR n".to_owned() } else { format!("EVAL {} 1 n", lua(COUNT)) };
            // The bound ends the workers of a test that has failed.
            while !stop.load(Ordering::Relaxed) && counts.len() < 100_000 {
                counts.push(redis.ask(&command));
                calls.fetch_add(1, Ordering::Relaxed);
            }
            counts
        };
        let progress = || {
            let wanted = calls.load(Ordering::Relaxed) + 30 * WORKERS;
            until("the workers to go on", Duration::from_secs(20), || match calls.load(Ordering::Relaxed) {
                done if done >= wanted => Ok(()),
                done => Err(format!("{done} of {wanted} calls")),
            });
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..WORKERS).map(|worker| scope.spawn(move || work(worker))).collect();
            progress();
            cluster.node_mut(leader).kill();
            progress();
            stop.store(true, Ordering::Relaxed);
            counts.extend(workers.into_iter().flat_map(|worker| worker.join().expect("it got its replies")));
        });
        cluster.node_mut(leader).start();
        cluster.wait_until_caught_up(leader, Duration::from_secs(20));
    }
    let number = |count: Value| if let Value::Integer(count) = count { count } else { panic!("{count:?}") };
    let mut counts: Vec<i64> = counts.into_iter().map(number).collect();
    counts.sort_unstable();
    assert!(counts.iter().copied().eq((1..).take(counts.len())), "every count was returned once");
    assert_eq!(connect(cluster.node(1).resp).ask("GET n"), Value::bulk(counts.len().to_string()));
}

/// Purges of the expired fields rewrite the hash between the scripts, and while they read it.
#[test]
fn transfers_by_script_balance_beside_expiring_fields() {
    const WORKERS: usize = 8;
    const TRANSFERS: usize = 200;
    let settings = Settings { one_shard: true, request_timeout_ms: 15_000, ..Settings::single(1) };
    let cluster = Cluster::start(settings);
    let address = cluster.node(1).resp_one_shard;
    let transfer = lua("redis.call('hsetex', 'h', 'px', 30, 'fields', 1, ARGV[1], ('x'):rep(500)) \
         redis.call('hset', 'h', 'n', (redis.call('hget', 'h', 'n') or 0) - 1) return redis.call('incr', KEYS[1])");
    let count = format!("EVAL {} 0", lua("return #redis.call('hvals', 'h') - redis.call('hlen', 'h')"));
    let work = |worker: usize| {
        let mut redis = connect(address);
        for credit in (1..).take(TRANSFERS) {
            let reply = redis.ask(&format!("EVAL {transfer} 1 credit{worker} {worker}.{credit}"));
            assert_eq!(reply, Value::Integer(credit));
            if worker == 0 {
                assert_eq!(redis.ask(&count), Value::Integer(0));
            }
        }
    };
    thread::scope(|scope| (0..WORKERS).for_each(|worker| drop(scope.spawn(move || work(worker)))));
    assert_eq!(connect(address).ask("HGET h n"), Value::bulk(format!("-{}", WORKERS * TRANSFERS)));
}

#[test]
fn script_moves_more_jobs_than_one_entry_holds() {
    let settings = Settings { shards: 1, one_shard: true, request_timeout_ms: 30_000, ..Settings::default() };
    let mut cluster = Cluster::start(settings);
    let fill = "for i = 1, 3000 do redis.call('zadd', 'delayed', i, i .. ('x'):rep(4000)) end return 0";
    let migrate = "local jobs = redis.call('zrangebyscore', 'delayed', '-inf', 1e9) \
                   redis.call('zremrangebyrank', 'delayed', 0, #jobs - 1) \
                   for i = 1, #jobs, 100 do redis.call('rpush', 'queue', unpack(jobs, i, i + 99)) end return jobs";
    let follower = cluster.wait_for_preferred_leaders()[&1] % 3 + 1;
    let mut redis = connect(cluster.node(follower).resp_one_shard);
    assert_eq!(redis.ask(&format!("EVAL {} 0", lua(fill))), Value::Integer(0));
    let jobs = (1..=3000).map(|job| Value::bulk(format!("{job}{}", "x".repeat(4000))));
    assert!(redis.ask(&format!("EVAL {} 0", lua(migrate))) == Value::Array(jobs.collect()));
    cluster.kill_all();
    cluster.start_until_led();
    let replies =
        connect(cluster.node(2).resp_one_shard).ask_all(&["EXISTS delayed", "LLEN queue", "RPOP queue"]);
    assert_eq!(
        replies,
        [Value::Integer(0), Value::Integer(3000), Value::bulk(format!("3000{}", "x".repeat(4000)))]
    );
}

#[test]
fn endless_and_greedy_scripts_end_without_an_effect() {
    let cluster = Cluster::start(Settings { shards: 1, ..Settings::steady() });
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let [mut redis, mut other] = [1, 2].map(|step| connect(cluster.node((leader + step - 1) % 3 + 1).resp));
    let script = |body: &str| format!("EVAL {} 1 k", lua(&format!("redis.call('set', KEYS[1], 1) {body}")));
    let endless = script("while true do pcall(function() while true do end end) end");
    redis.send(&[&endless]);
    assert_eq!(other.ask_all(&["SET other 1", "GET k"]), [Value::OK, Value::Null]);
    assert_error(redis.read().expect("a reply"), "time");

    assert_error(other.ask("SCRIPT KILL"), "NOTBUSY");
    redis.send(&[&endless]);
    other.ask_until("SCRIPT KILL", Duration::from_secs(30), |it| *it == Value::OK);
    assert_error(redis.read().expect("a reply"), "killed");

    assert_error(
        redis.ask(&script("local t = {} for i = 1, 1e9 do t[i] = string.rep('x', 1e6) .. i end")),
        "memory",
    );
    assert_error(redis.ask(&script("redis.call('get', 'other')")), "same slot");
    assert_eq!(redis.ask_all(&["GET k", &script("return 7")]), [Value::Null, Value::Integer(7)]);
    assert_eq!(cluster.leaders().expect("leaders")[&1], leader);
}

#[test]
fn scripts_have_the_rights_of_their_user_on_every_node() {
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::default() });
    for node in cluster.nodes() {
        let mut redis = connect(node.resp_one_shard);
        assert_eq!(redis.ask("ACL SETUSER app on >secret resetkeys ~app:* +@scripting +get +set"), Value::OK);
        assert_eq!(redis.ask("AUTH app secret"), Value::OK);
        let mut call =
            |args: &str| redis.ask(&format!("EVAL {} 0", lua(&format!("return redis.call({args})"))));
        assert_eq!(call("'set', 'app:k', 1"), Value::OK);
        assert_error(call("'get', 'secret'"), "can't access at least one of the keys");
        assert_error(call("'del', 'app:k'"), "can't run this command");
        assert_error(call("'publish', 'news', 1"), "The user executing the script");
    }
}
