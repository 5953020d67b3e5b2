//! The commands of one Redis connection take effect in their order, on the leader and through another node.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Barrier, Mutex};
use std::thread;

use bytes::Bytes;
use net::protocol::{AdminOp, Answer, Op};
use net::resp::Value;

use crate::harness::{Cluster, Node, Redis, SOON, Settings, cut_at, get_op, read_log, until};

fn start(shards: u32, cores: u32) -> Cluster {
    start_with(Settings { shards, cores, ..Settings::default() })
}

pub fn start_with(settings: Settings) -> Cluster {
    // On a busy machine, short timeouts would cause elections and unknown outcomes.
    let raft = "election_timeout_ms = 3000\nslow_write_ms = 0";
    let cluster = Cluster::start(Settings { raft, request_timeout_ms: 15_000, ..settings });
    cluster.wait_for_preferred_leaders();
    cluster
}

/// Returns the leader of shard 1, and a node that forwards its commands.
fn leader_and_other(cluster: &Cluster) -> [&Node; 2] {
    let leader = cluster.wait_until_all_shards_have_leaders()[&1];
    [cluster.node(leader), cluster.node(leader % 3 + 1)]
}

fn bulk(text: &str) -> Value {
    Value::Bulk(Bytes::copy_from_slice(text.as_bytes()))
}

/// Returns a stored number; 0 for a missing key.
#[track_caller]
pub fn number(value: &Value) -> i64 {
    match value {
        Value::Null => 0,
        Value::Integer(number) => *number,
        Value::Bulk(text) => String::from_utf8_lossy(text).parse().expect("a number"),
        other => panic!("not a number: {other:?}"),
    }
}

/// Runs `work` while another thread repeats `step`.
pub fn beside<T>(mut step: impl FnMut() + Send, work: impl FnOnce() -> T) -> T {
    /// Also stops the thread if `work` panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                step();
            }
        });
        work()
    })
}

#[test]
fn a_slow_read_sees_no_later_write_of_its_pipeline() {
    let cluster = start(1, 1);
    for node in leader_and_other(&cluster) {
        let mut client = Redis::connect(node.resp);
        // A read of so many keys goes to a reader thread, where it waits for the other client's counting.
        let keys: Vec<String> = (0..2_000).map(|key| format!("{{k}}{key}")).collect();
        assert_eq!(client.ask(&format!("MSET {} 1", keys.join(" 1 "))), Value::OK);
        let slow = format!("MGET k {}", keys[..100].join(" "));
        let mut counting: Vec<Redis> = (0..8).map(|_| Redis::connect(node.resp)).collect();
        let count = || {
            counting.iter_mut().for_each(|it| it.send(&["DBSIZE"]));
            counting.iter_mut().for_each(|it| drop(it.read()));
        };
        beside(count, || {
            for round in 0..60 {
                assert_eq!(client.ask("SET k v"), Value::OK);
                let replies = client.ask_all(&[&slow, "GET k", "DEL k"]);
                let Value::Array(values) = &replies[0] else { panic!("{replies:?}") };
                assert_eq!(values[0], bulk("v"), "round {round}");
                assert_eq!(replies[1..], [bulk("v"), Value::Integer(1)], "round {round}");
            }
        });
    }
}

#[test]
fn reads_never_go_back_in_time() {
    let cluster = start(1, 1);
    let [leader, other] = leader_and_other(&cluster);
    let mut writer = Redis::connect(leader.resp);
    let mut written = 0;
    let write = || {
        written += 1;
        assert_eq!(writer.ask(&format!("MSET a {written} b {written}")), Value::OK);
    };
    // The first read goes to a reader thread; the leader can answer the others at once.
    let slow = format!("MGET{}", " a".repeat(100));
    beside(write, || {
        for node in [leader, other] {
            let mut client = Redis::connect(node.resp);
            for _ in 0..500 {
                let replies = client.ask_all(&[&slow, "GET a", "GETRANGE b 0 -1", "GET b", "GET a"]);
                let first = |reply: &Value| match reply {
                    Value::Array(values) => number(&values[0]),
                    Value::Bulk(text) if text.is_empty() => 0,
                    value => number(value),
                };
                let seen: Vec<i64> = replies.iter().map(first).collect();
                assert!(seen.is_sorted(), "{seen:?}");
            }
        }
    });
}

#[test]
fn a_read_follows_an_earlier_write_of_another_key() {
    const ROUNDS: usize = 100;
    let cluster = start(1, 1);
    for node in leader_and_other(&cluster) {
        let together = Barrier::new(2);
        let run = |own: &str, other: &str| -> Vec<Value> {
            let mut client = Redis::connect(node.resp);
            let round = |round| {
                together.wait();
                let id = node.id;
                let commands = [format!("SET {own}{id}-{round} 1"), format!("GET {other}{id}-{round}")];
                client.ask_each(&commands).remove(1)
            };
            (0..ROUNDS).map(round).collect()
        };
        let (one, other) = thread::scope(|scope| {
            let other = scope.spawn(|| run("b", "a"));
            (run("a", "b"), other.join().expect("no panic"))
        });
        let blind = one.iter().zip(&other).filter(|(one, other)| number(one) + number(other) == 0).count();
        assert_eq!(blind, 0, "rounds of {ROUNDS} in which neither client saw the write of the other");
    }
}

/// Returns a function that reads the version of a key, which is the index of its log entry.
fn versions_at(leader: &Node) -> impl FnMut(&str) -> u64 {
    let mut wire = leader.wire();
    move |key: &str| {
        let get = get_op(key.to_owned());
        match wire.call(1, get) {
            Ok(Answer::Value { value: Some(value), .. }) => value.version,
            other => panic!("{key}: {other:?}"),
        }
    }
}

#[test]
fn writes_reach_the_log_in_their_order_and_share_entries() {
    let cluster = start(1, 1);
    let [leader, other] = leader_and_other(&cluster);
    let mut version = versions_at(leader);
    for node in [leader, other] {
        let mut client = Redis::connect(node.resp);
        client.ask_all(&["SET a 1", "SET b 1", "SET a 2"]);
        assert!(version("b") <= version("a"));
        client.ask_all(&[
            "INCR a",
            "SET b 1",
            "BITFIELD c INCRBY u8 0 1",
            "MSET d 1 e 1",
            "SET a 2",
            "SET f 1",
        ]);
        assert!(["b", "c", "d", "a", "f"].map(&mut version).is_sorted());
        for command in ["SET key# 1", "INCR key#", "MSET key# 1 other# 1"] {
            let commands: Vec<String> =
                (0..1_000).map(|key| command.replace('#', &key.to_string())).collect();
            assert!(!client.ask_each(&commands).iter().any(|reply| matches!(reply, Value::Error(_))));
            let entries = version("key999") - version("key0");
            assert!(entries < 100, "1,000 times {command} took {entries} entries");
        }
    }
}

#[test]
fn reads_between_writes_share_entries_whatever_their_length() {
    let cluster = start(1, 1);
    let [leader, other] = leader_and_other(&cluster);
    let mut version = versions_at(leader);
    for node in [leader, other] {
        let (mut client, long) = (Redis::connect(node.resp), "v".repeat(400_000));
        client.ask_all(&["SET short 1", &format!("SET long {long}"), "DEL count"]);
        let mixed: Vec<String> =
            (0..500).flat_map(|key| [format!("SET key{key} 1"), "GET short".to_owned()]).collect();
        until("the writes to share entries", SOON, || {
            assert!(client.ask_each(&mixed).chunks(2).all(|pair| pair == [Value::OK, bulk("1")]));
            let entries = version("key499") - version("key0");
            if entries < 100 { Ok(()) } else { Err(format!("{entries} entries")) }
        });
        // The shard ends these batches early. Each command is executed once.
        let replies = client.ask_all(&["INCR count", "GET long"].repeat(12));
        assert!(
            (1..).zip(replies.chunks(2)).all(|(count, pair)| pair == [Value::Integer(count), bulk(&long)])
        );
    }
}

#[test]
fn a_pipeline_with_an_invalid_request_gets_its_replies() {
    let cluster = start(1, 1);
    let (mut client, long) = (Redis::connect(cluster.node(1).resp), "v".repeat(400_000));
    client.ask(&format!("SET long {long}"));
    client.stream.set_write_timeout(Some(std::time::Duration::from_secs(20))).expect("a socket");
    let too_long = format!("SET other {}", "v".repeat(30_000_000));
    client.send(&[vec!["GET long"; 40], vec![too_long.as_str()]].concat());
    assert!((0..40).all(|_| client.read() == Some(bulk(&long))));
    assert!(matches!(client.read(), Some(Value::Error(_))));
}

#[test]
fn each_command_of_a_batch_gets_its_own_reply() {
    let cluster = start(1, 1);
    for node in leader_and_other(&cluster) {
        let mut client = Redis::connect(node.resp);
        let long = "v".repeat(900_000);
        assert_eq!(client.ask_all(&[&format!("SET long {long}"), "SET short 1", "GET short"])[2], bulk("1"));
        // These replies do not fit into one program.
        let replies =
            client.ask_all(&["GETRANGE long 0 -1", "STRLEN long", "GET long", "GET short"].repeat(4));
        let expected = [bulk(&long), Value::Integer(900_000), bulk(&long), bulk("1")];
        assert!(replies.chunks(4).all(|replies| replies == expected));
        let refused = format!("SET {} 1", "k".repeat(66_000));
        let replies = client.ask_all(&["BITFIELD c GET u8 0", "SET a 1", &refused, "INCR a", "GET a"]);
        assert!(matches!(&replies[2], Value::Error(text) if text.contains("key_bytes_max")), "{replies:?}");
        assert_eq!([&replies[1], &replies[3], &replies[4]], [&Value::OK, &Value::Integer(2), &bulk("2")]);
    }
}

#[test]
fn the_order_holds_during_leadership_transfers_and_splits() {
    let cluster = start(1, 2);
    // The keys with the tag stay in one shard; the others make batches span the halves of a split.
    let tagged: Vec<String> = (0..20).map(|key| format!("{{tag}}{key}")).collect();
    let mut writers: Vec<Redis> = cluster.nodes().iter().map(|node| Redis::connect(node.resp)).collect();
    let rounds = Mutex::new(0);
    let write = || {
        let round = *rounds.lock().expect("no panic") + 1;
        let of_key = |(at, key)| [format!("SET {key} {round}"), format!("SET spread{at} {round}")];
        let mut commands: Vec<String> = tagged.iter().enumerate().flat_map(of_key).collect();
        commands.extend((0..20).map(|at| format!("GET spread{at}")));
        let replies = writers[round % 3].ask_each(&commands);
        assert!(replies[..40].iter().all(|reply| *reply == Value::OK), "{replies:?}");
        assert!(replies[40..].iter().all(|reply| *reply == bulk(&round.to_string())), "{round}: {replies:?}");
        *rounds.lock().expect("no panic") = round;
    };
    let mut reader = Redis::connect(cluster.node(2).resp);
    let all = format!("MGET {}", tagged.join(" "));
    let read = || {
        let reply = reader.ask(&all);
        let Value::Array(values) = &reply else { panic!("{reply:?}") };
        let seen: Vec<i64> = values.iter().rev().map(number).collect();
        assert!(seen.is_sorted(), "a later write is visible without an earlier one: {seen:?}");
    };
    let more_rounds = || {
        let before = *rounds.lock().expect("no panic");
        until("more pipelines", SOON, || match *rounds.lock().expect("no panic") - before {
            6.. => Ok(()),
            count => Err(format!("{count} so far")),
        });
    };
    let disturb = || {
        for _ in 0..4 {
            more_rounds();
            let [leader, other] = leader_and_other(&cluster);
            let mut wire = leader.wire();
            // The shard may be returning to its preferred leader just now, which serves the purpose too.
            let _ = wire.call(1, Op::Admin(AdminOp::TransferLeader { node: Some(other.id) }));
        }
        for slot in [16_383, 8_191] {
            more_rounds();
            cut_at(&cluster, slot);
        }
        more_rounds();
    };
    beside(write, || beside(read, disturb));
}

/// Starts one shard. Returns the Redis ports of its leader and those of another node that forward, once they serve.
fn start_all_ports() -> (Cluster, [SocketAddr; 5]) {
    let cluster = start_with(Settings { shards: 1, cores: 1, one_shard: true, ..Settings::default() });
    let [leader, other] = leader_and_other(&cluster);
    let ports = [leader.resp, other.resp, leader.resp_cluster, leader.resp_one_shard, other.resp_one_shard];
    for address in ports {
        Redis::when_serving(address, 0);
    }
    (cluster, ports)
}

#[test]
fn reads_stay_out_of_the_log_on_all_ports() {
    const ROUNDS: usize = 5;
    let (mut cluster, ports) = start_all_ports();
    let pipelines = ["SET one# 1; GET read#; SET two# 1", "HGET read# field; INCR three#"];
    for (port, address) in ports.into_iter().enumerate() {
        let mut client = Redis::connect(address);
        for round in 0..ROUNDS {
            for pipeline in pipelines {
                let pipeline = pipeline.replace('#', &format!("-{port}-{round}"));
                let replies = client.ask_all(&pipeline.split("; ").collect::<Vec<_>>());
                assert_eq!(replies[replies.len() - 2], Value::Null, "{pipeline}: {replies:?}");
            }
        }
    }
    let leader = leader_and_other(&cluster)[0].id;
    cluster.kill_all();
    let log = read_log(&cluster, leader, 0, 1).payloads;
    let entry_of = |key: &str| log.iter().position(|entry| String::from_utf8_lossy(entry).contains(key));
    for port in 0..ports.len() {
        // A round may meet an entry of the leader itself that is not applied yet.
        let is_early = |round: usize| {
            let [one, two, read] =
                ["one", "two", "read"].map(|key| entry_of(&format!("{key}-{port}-{round}")));
            one.is_some() && one == two && read.is_none()
        };
        assert!((0..ROUNDS).any(is_early), "port {port} has logged a read, or has sent the writes apart");
    }
}

#[test]
fn reads_between_writes_keep_their_place_on_all_ports() {
    let (_cluster, ports) = start_all_ports();
    for (port, address) in ports.into_iter().enumerate() {
        let together = Barrier::new(2);
        let run = |own: &str, theirs: &str| -> Vec<Vec<Value>> {
            let mut client = Redis::connect(address);
            let round = |round: i64| {
                let (set, get) = (format!("SET {own}{port} {round}"), format!("GET {own}{port}"));
                let commands =
                    ["DEL x".to_owned(), get, set, format!("GET {theirs}{port}"), "DEL x".to_owned()];
                together.wait();
                client.ask_each(&commands)
            };
            (1..=50).map(round).collect()
        };
        let (one, two) = thread::scope(|scope| {
            let two = scope.spawn(|| run("b", "a"));
            (run("a", "b"), two.join().expect("no panic"))
        });
        for (round, (one, two)) in (1_i64..).zip(one.iter().zip(&two)) {
            assert_eq!([number(&one[1]), number(&two[1])], [round - 1; 2], "a read has seen a later write");
            assert_eq!(number(&one[3]).max(number(&two[3])), round, "neither has seen the other's write");
        }
    }
}

#[test]
fn the_writes_of_a_client_that_has_left_are_executed() {
    let cluster = start(1, 1);
    let [leader, _] = leader_and_other(&cluster);
    // Each of these needs a request of its own, and the first reply makes the client's host reset the connection.
    let commands = "BITFIELD count INCRBY u8 0 1\r\n".repeat(20);
    Redis::connect(leader.resp).stream.write_all(commands.as_bytes()).expect("the node reads");
    let mut client = Redis::connect(leader.resp);
    until("all increments", SOON, || match client.ask("BITFIELD_RO count GET u8 0") {
        Value::Array(values) if values == [Value::Integer(20)] => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_failed_transaction_selects_no_database() {
    let cluster = start(1, 1);
    for node in leader_and_other(&cluster) {
        let (mut client, mut other) = (Redis::connect(node.resp), Redis::connect(node.resp));
        client.ask("WATCH k");
        other.ask("SET k theirs");
        let transaction = ["MULTI", "SELECT 1", "SET k mine", "EXEC", "GET k"];
        assert_eq!(client.ask_all(&transaction)[4], bulk("theirs"));
        assert_eq!(client.ask_all(&transaction)[4], bulk("mine"));
        assert_eq!(other.ask("GET k"), bulk("theirs"));
    }
}

#[test]
fn a_slow_reader_gets_all_replies_before_quit() {
    let cluster = start(1, 1);
    let [node, _] = leader_and_other(&cluster);
    let (mut client, mut other) = (Redis::connect(node.resp), Redis::connect(node.resp));
    other.ask("SETRANGE k 99999 x");
    client.send(&[&["GET k"; 100][..], &["QUIT"]].concat());
    // This takes longer than the time limit for closing a connection.
    other.ask("BLPOP none 7");
    let replies: Vec<_> = std::iter::from_fn(|| client.read()).collect();
    assert_eq!((replies.len(), replies.last()), (101, Some(&Value::OK)));
}
