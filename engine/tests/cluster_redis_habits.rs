//! What users and tools of Redis take for granted: `WATCH`, `INFO`, `ACL` rules and the `CLUSTER` replies.

use std::collections::BTreeSet;
use std::time::Duration;

use net::protocol::ClusterOp;
use net::resp::Value;

use crate::harness::{Cluster, MIB, Redis, SOON, Settings, Topology, text_of, until, with_client};

fn one_node() -> Cluster {
    Cluster::start(Settings { request_timeout_ms: 15_000, ..Settings::single(2) })
}

fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        other => panic!("{other:?}"),
    }
}

/// Ends a transaction with this command; returns false if a watched key has changed.
fn commits(redis: &mut Redis, command: &str) -> bool {
    match redis.ask_all(&["MULTI", command, "EXEC"]).remove(2) {
        Value::Array(_) => true,
        Value::Null | Value::NullArray => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn watch_notices_an_absent_key_that_was_created_and_removed() {
    let cluster = one_node();
    let (mut watcher, mut other) =
        (Redis::connect(cluster.node(1).resp), Redis::connect(cluster.node(1).resp));
    let ways: [(&[&str], bool); 7] = [
        (&["SET job 1", "DEL job"], false),
        (&["SET job 1", "GETDEL job"], false),
        (&["MULTI", "SET job 1", "DEL job", "EXEC"], false),
        (&["SET job 1 PX 1"], false),
        (&["SET job 1", "FLUSHALL"], false),
        (&["DEL job", "FLUSHALL"], true),
        (&["SET {job}2 1", "DEL {job}2", "SELECT 1", "SET job 1", "DEL job", "SELECT 0"], true),
    ];
    for (commands, expected) in ways {
        for last in ["SET {job}done 1", "GET {job}done"] {
            assert_eq!(watcher.ask("WATCH job"), Value::OK);
            for command in commands {
                other.insist(command);
            }
            other.ask_until("EXISTS job", SOON, |it| *it == Value::Integer(0));
            assert_eq!(commits(&mut watcher, last), expected, "{last} after {commands:?}");
        }
    }
}

#[test]
fn watch_of_an_absent_key_outlasts_a_split_and_restarts() {
    let mut cluster =
        Cluster::start(Settings { shards: 1, request_timeout_ms: 15_000, ..Settings::default() });
    let connect = |cluster: &Cluster| Redis::connect(cluster.node(1).resp);
    // The child of the split gets foo, and the parent keeps bar.
    let cases = [("foo", false), ("bar", false), ("{foo}untouched", true), ("{bar}untouched", true)];
    let mut watchers = cases.map(|(key, _)| {
        let mut watcher = connect(&cluster);
        watcher.insist(&format!("WATCH {key}"));
        watcher
    });
    let mut other = connect(&cluster);
    other.insist("MSET foo 1 bar 1");
    other.insist("DEL foo bar");
    let topology = Topology::at(cluster.endpoints());
    until("the split to begin", SOON, || {
        topology
            .ask(ClusterOp::Split { shard: 1, at: None, dry_run: false })
            .map_err(|error| error.to_string())
    });
    until("the split to end", SOON, || match cluster.map().shards.len() {
        3 => Ok(()),
        count => Err(format!("there are {count} shards")),
    });
    cluster.settings.shards = 2;
    cluster.wait_until_all_caught_up(SOON);
    for id in [2, 3] {
        cluster.node_mut(id).kill();
        cluster.node_mut(id).start();
    }
    cluster.wait_until_all_caught_up(SOON);
    for (watcher, (key, expected)) in watchers.iter_mut().zip(cases) {
        other.insist(&format!("GET {key}"));
        assert_eq!(commits(watcher, &format!("GET {key}")), expected, "{key}");
    }
}

#[test]
fn a_read_that_waits_for_a_reader_thread_sees_no_later_write() {
    // A single node commits the write sooner than its reader threads get to the read.
    let cluster = Cluster::start(Settings { request_timeout_ms: 15_000, ..Settings::single(1) });
    let connect = || Redis::connect(cluster.node(1).resp);
    let (mut redis, mut counting) = (connect(), [(); 8].map(|()| connect()));
    let keys: Vec<String> = (0..5_000).map(|number| format!("{{k}}{number}")).collect();
    for some in keys.chunks(1_000) {
        assert_eq!(redis.ask(&format!("MSET {} 1", some.join(" 1 "))), Value::OK);
    }
    let (slow, value) = (format!("MGET k {}", keys[..100].join(" ")), Value::Bulk("v".into()));
    let mut overtaken = 0;
    for _ in 0..60 {
        assert_eq!(redis.ask("SET k v"), Value::OK);
        for other in &mut counting {
            other.send(&["DBSIZE"]);
        }
        let mut replies = redis.ask_all(&[&slow, "GET k", "DEL k"]);
        overtaken += u32::from(items(replies.remove(0))[0] != value);
        assert_eq!(replies, [value.clone(), Value::Integer(1)]);
        assert!(counting.iter_mut().all(|other| matches!(other.read(), Some(Value::Integer(_)))));
    }
    assert_eq!(overtaken, 0, "rounds in which MGET saw the later DEL");
}

#[test]
fn namespaces_beyond_the_redis_databases_work_and_are_flushed() {
    let cluster = one_node();
    let address = cluster.node(1).resp;
    with_client(cluster.endpoints(), async move |client| {
        let clients = [0, 15, 16, 200, 255].map(|namespace| client.with_namespace(namespace));
        for client in &clients {
            for key in ["foo", "bar", "gone"] {
                client.put(key, "v").await.expect("put");
            }
            client.delete("gone").await.expect("delete");
            assert!(client.get("foo").await.expect("get").is_some());
            assert!(client.get("gone").await.expect("get").is_none());
        }
        assert_eq!(Redis::connect(address).ask("FLUSHALL"), Value::OK);
        for client in &clients {
            for key in ["foo", "bar"] {
                assert!(client.get(key).await.expect("get").is_none(), "{key} in {}", client.namespace());
            }
        }
    });
}

#[test]
fn info_counts_the_keys_that_expire() {
    let mut cluster = one_node();
    let mut redis = Redis::connect(cluster.node(1).resp);
    let long = "x".repeat(8000);
    for number in 0..30 {
        let (value, ttl) =
            (if number < 15 { "v" } else { &long }, if number % 3 == 0 { " EX 1000" } else { "" });
        assert_eq!(redis.ask(&format!("SET key{number} {value}{ttl}")), Value::OK);
    }
    redis.ask_all(&["SELECT 7", "SET a v"]);
    let counted = |redis: &mut Redis| {
        let ttl_ms: u64 = until("INFO to count the keys", SOON, || {
            let info = text_of(redis.ask("INFO keyspace"));
            let ttl_ms = info.lines().find_map(|line| line.strip_prefix("db0:keys=30,expires=10,avg_ttl="));
            let ttl_ms = ttl_ms.filter(|_| info.contains("db7:keys=1,expires=0,avg_ttl=0"));
            ttl_ms.and_then(|text| text.parse().ok()).ok_or(info.clone())
        });
        assert!((500_000..=1_000_000).contains(&ttl_ms), "{ttl_ms}");
    };
    counted(&mut redis);
    // After a stop, the long values are stored apart from their keys.
    cluster.node_mut(1).stop(SOON);
    cluster.node_mut(1).start();
    cluster.wait_until_all_shards_have_leaders();
    counted(&mut Redis::connect(cluster.node(1).resp));
}

#[test]
fn rules_and_parameters_of_redis_are_accepted_but_typing_errors_are_not() {
    let cluster = one_node();
    let mut redis = Redis::connect(cluster.node(1).resp);
    let rules = "on >secret ~* +@all -shutdown -client|kill -SCRIPT|FLUSH -@json +hgetall -flushall";
    assert_eq!(redis.ask(&format!("ACL SETUSER app {rules}")), Value::OK);
    for rule in ["-flushal", "-client|kil", "-@dangerus", "-shutdown|now", "-"] {
        let error = text_of(redis.ask(&format!("ACL SETUSER app {rule}")));
        assert!(error.contains("Unknown command or category"), "{rule}: {error}");
    }
    for name in
        ["notify-keyspace-events", "slave-read-only", "cluster-require-full-coverage", "slowlog-max-len"]
    {
        assert_eq!(items(redis.ask(&format!("CONFIG GET {name}"))).len(), 2, "{name}");
    }
    let info = text_of(redis.ask("INFO"));
    for field in ["run_id", "used_memory_peak", "instantaneous_ops_per_sec", "evicted_keys"] {
        assert!(info.contains(&format!("\n{field}:")), "{field}: {info}");
    }
    assert_eq!(redis.ask_all(&["AUTH app secret", "SET a 1", "CLIENT SETNAME a"]), [Value::OK; 3]);
    assert!(text_of(redis.ask("FLUSHALL")).starts_with("NOPERM"));
}

#[test]
fn a_node_without_a_majority_fails_the_checks_of_proxies() {
    let mut cluster = Cluster::start(Settings { shards: 2, ..Settings::default() });
    let address = cluster.node(3).resp;
    let becomes = |ping: &str, role: &str| {
        until(ping, SOON, || {
            let mut redis = Redis::connect(address);
            let found = (text_of(redis.ask("PING")), text_of(redis.ask("INFO replication")));
            if found.0.starts_with(ping) && found.1.contains(role) {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        });
    };
    becomes("PONG", "role:master");
    cluster.node_mut(1).kill();
    cluster.node_mut(2).kill();
    becomes("CLUSTERDOWN", "role:none");
    cluster.node_mut(1).start();
    becomes("PONG", "role:master");
}

#[test]
fn cluster_shards_lists_each_owner_once() {
    let cluster = Cluster::start(Settings { shards: 7, ..Settings::default() });
    let mut redis = Redis::connect(cluster.node(1).resp_cluster);
    let (mut owners, mut slots) = (BTreeSet::new(), 0);
    for entry in items(redis.ask("CLUSTER SHARDS")) {
        let [_, ranges, _, nodes] = items(entry).try_into().expect("slots and nodes");
        let owner = text_of(items(items(nodes).remove(0)).remove(1));
        assert!(owners.insert(owner), "an owner has two entries");
        for range in items(ranges).chunks(2) {
            let [Value::Integer(first), Value::Integer(last)] = range else { panic!("{range:?}") };
            slots += last - first + 1;
        }
    }
    assert_eq!(slots, 16384);
}

#[test]
fn the_nodes_of_cluster_slots_end_with_a_map_in_resp3() {
    let cluster = one_node();
    let mut redis = Redis::connect(cluster.node(1).resp_cluster);
    redis.ask("HELLO 3");
    let owner = items(items(redis.ask("CLUSTER SLOTS")).remove(0)).remove(2);
    assert_eq!(items(owner)[3], Value::Map(Vec::new()));
}

#[test]
fn a_transaction_of_reports_takes_limited_memory() {
    let cluster = one_node();
    let mut redis = Redis::connect(cluster.node(1).resp);
    let before = cluster.node(1).resident_peak_bytes();
    redis.ask_all(&[&["MULTI"][..], &["COMMAND"; 1000]].concat());
    redis.send(&["EXEC"]);
    redis.stream.peek(&mut [0]).expect("the reply begins");
    let grown = cluster.node(1).resident_peak_bytes() - before;
    assert!(grown < 100 * MIB, "{} MiB", grown / MIB);
    let replies = items(redis.read().expect("a reply"));
    assert!(matches!((&replies[0], &replies[999]), (Value::Array(_), Value::Error(_))));
}

#[test]
fn documentation_of_many_commands_takes_limited_memory() {
    let cluster = one_node();
    let mut redis = Redis::connect(cluster.node(1).resp);
    let before = cluster.node(1).resident_peak_bytes();
    redis.send(&[&format!("COMMAND DOCS{}", " set".repeat(15_000))]);
    redis.stream.peek(&mut [0]).expect("the reply begins");
    let grown = cluster.node(1).resident_peak_bytes() - before;
    assert!(grown < 50 * MIB, "{} MiB", grown / MIB);
    assert!(text_of(redis.read().expect("a reply")).contains("512 command names"));
}

#[test]
fn a_slow_pattern_lets_other_clients_go_on() {
    let cluster = Cluster::start(Settings::single(1));
    let (mut slow, mut other) = (Redis::connect(cluster.node(1).resp), Redis::connect(cluster.node(1).resp));
    let key = format!("{}z", "a".repeat(1000));
    assert_eq!(slow.ask(&format!("SET {key} v")), Value::OK);
    let pattern = format!("*[{}]", "z".repeat(60_000));
    for command in [format!("KEYS {pattern}"), format!("SCAN 0 MATCH {pattern}")] {
        // The match pauses 200 times. On a busy machine the other client may miss most pauses, so it has many tries.
        until("commands to be answered during a match", SOON, || {
            slow.send(&[&command]);
            std::thread::scope(|scope| {
                let matching = scope.spawn(|| slow.read().expect("a reply"));
                let mut answered = 0;
                while !matching.is_finished() {
                    assert_eq!(text_of(other.ask("PING")), "PONG");
                    answered += 1;
                    std::thread::sleep(Duration::from_millis(1));
                }
                assert!(format!("{:?}", matching.join().expect("a reply")).contains(&key));
                if answered >= 25 { Ok(()) } else { Err(format!("only {answered} were")) }
            })
        });
    }
    assert!(text_of(slow.ask(&format!("KEYS {}", "*".repeat(200_000)))).contains("at most 131072 bytes"));
}

#[test]
fn too_long_argument_gets_the_name_of_the_limit_from_every_node() {
    let cluster = Cluster::start(Settings { shards: 1, request_timeout_ms: 15_000, ..Settings::default() });
    let long = "x".repeat(usize::try_from(3 * MIB).expect("small"));
    for node in cluster.nodes() {
        let mut redis = Redis::connect(node.resp);
        redis.insist("RPUSH list a");
        for command in ["RESTORE k 0", "SET k", "GET", "PUBLISH c", "EVAL return 0", "SCRIPT LOAD"] {
            let error = text_of(redis.ask(&format!("{command} {long}")));
            assert!(error.starts_with("ERR") && error.contains("_bytes_max"), "{command}: {error}");
        }
        assert_eq!(redis.ask("EXISTS k"), Value::Integer(0));
    }
}
