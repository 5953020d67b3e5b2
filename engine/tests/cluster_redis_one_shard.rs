//! The one-shard Redis port, and collections on the other ports, in a real cluster.

use std::collections::BTreeSet;
use std::net::TcpListener;

use bytes::BytesMut;
use net::resp::{Value, Version, encode};

use crate::harness::{Cluster, Redis, SOON, Settings, Topology, cut_at, keys_of, until};

fn settings() -> Settings {
    Settings { shards: 2, one_shard: true, request_timeout_ms: 15_000, ..Settings::steady() }
}

/// Sends commands as one pipeline, and compares the start of each reply in RESP2, with spaces for line breaks.
#[track_caller]
fn check(client: &mut Redis, steps: &[(&str, &str)]) {
    let replies = client.ask_all(&steps.iter().map(|(command, _)| *command).collect::<Vec<_>>());
    for ((command, expected), reply) in steps.iter().zip(replies) {
        let mut written = BytesMut::new();
        encode(&reply, Version::Resp2, &mut written);
        let written = String::from_utf8_lossy(&written).replace("\r\n", " ");
        assert!(written.starts_with(&format!("{expected} ")), "{command}: {written}");
    }
}

/// Returns the keys of a whole scan.
fn scan(client: &mut Redis, options: &str) -> BTreeSet<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), BTreeSet::new());
    loop {
        let page = client.ask(&format!("SCAN {cursor} {options}"));
        let Value::Array(page) = &page else { panic!("{page:?}") };
        let [Value::Bulk(next), found] = &page[..] else { panic!("{page:?}") };
        keys.extend(keys_of(found));
        cursor = String::from_utf8_lossy(next).into_owned();
        if cursor == "0" {
            return keys;
        }
    }
}

#[test]
fn one_shard_databases_take_any_keys_and_are_apart_from_the_others() {
    let cluster = Cluster::start(settings());
    for node in cluster.nodes() {
        let (mut one, mut plain) =
            (Redis::when_serving(node.resp_one_shard, 0), Redis::when_serving(node.resp, 0));
        check(&mut plain, &[("SET a sharded", "+OK"), ("RPUSH list x", ":1"), ("GET list", "-WRONGTYPE")]);
        let Value::Error(error) = plain.ask("RENAME a b") else { panic!("two slots") };
        assert!(error.contains(&node.resp_one_shard.port().to_string()), "{error}");
        check(
            &mut one,
            &[
                ("GET a", "$-1"),
                ("MSET a 1 b 2", "+OK"),
                ("RENAME a c", "+OK"),
                ("ZADD z 1.5 m", ":1"),
                ("ZRANGE z 0 -1 WITHSCORES", "*2 $1 m $3 1.5"),
                ("LPOP none 2", "*-1"),
                ("WATCH b z", "+OK"),
                ("MULTI", "+OK"),
                ("ZPOPMIN z 1", "+QUEUED"),
                ("PUBLISH news hi", "+QUEUED"),
                ("DBSIZE", "+QUEUED"),
                ("KEYS c*", "+QUEUED"),
                ("EXEC", "*4 *2 $1 m $3 1.5 :0 :2 *1 $1 c"),
                ("MOVE none 1", ":0"),
                ("COPY b b DB 16", "-ERR"),
                ("SWAPDB 0 1", "-ERR SWAPDB is not"),
                ("SELECT 15", "+OK"),
                ("RANDOMKEY", "$-1"),
                ("SADD s 1", ":1"),
                ("RANDOMKEY", "$1 s"),
                ("WATCH s", "+OK"),
                ("FLUSHDB", "+OK"),
                ("MULTI", "+OK"),
                ("EXEC", "*-1"),
                ("SELECT 0", "+OK"),
                ("DBSIZE", ":2"),
            ],
        );
        until("INFO to count the keys of its port", SOON, || match one.ask("INFO keyspace") {
            Value::Bulk(text) if text == "# Keyspace\r\ndb0:keys=2,expires=0,avg_ttl=0\r\n" => Ok(()),
            other => Err(format!("{other:?}")),
        });
        assert_eq!(scan(&mut plain, "COUNT 1 TYPE list"), ["list".to_owned()].into());
        assert_eq!(scan(&mut plain, "TYPE string"), ["a".to_owned()].into());
        check(
            &mut plain,
            &[("MOVE list 1", ":1"), ("FLUSHALL", "+OK"), ("SELECT 1", "+OK"), ("DBSIZE", ":0")],
        );
        check(&mut plain, &[("SET kept 1", "+OK")]);
        check(&mut one, &[("DBSIZE", ":2"), ("FLUSHALL", "+OK"), ("KEYS *", "*0")]);
        check(&mut plain, &[("DEL kept", ":1")]);
    }
}

#[test]
fn pipelined_pops_share_entries_and_survive_an_early_end() {
    let cluster = Cluster::start(Settings { shards: 1, ..settings() });
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let committed = || cluster.node(leader).status().expect("it runs").shard(1).expect("it leads").committed;
    for address in [cluster.node(leader).resp, cluster.node(leader % 3 + 1).resp_one_shard] {
        let (mut client, before) = (Redis::when_serving(address, 0), committed());
        client.ask_each((0..500).map(|number| format!("RPUSH queue {number}")));
        let popped = client.ask_each((0..500).map(|_| "LPOP queue".to_owned()));
        assert_eq!(popped, (0..500).map(|number| Value::bulk(number.to_string())).collect::<Vec<_>>());
        assert!(committed() - before < 100, "{} entries", committed() - before);
        // Together, these replies exceed the limit of a program.
        let element = |number: u32| format!("{number}{}", "e".repeat(300_000));
        client.ask_each((0..12).map(|number| format!("RPUSH queue {}", element(number))));
        let popped = client.ask_each((0..4).map(|_| "LPOP queue 3".to_owned()));
        let three =
            |first: u32| Value::Array((first..first + 3).map(|it| Value::bulk(element(it))).collect());
        assert!(popped == [0, 3, 6, 9].map(three));
    }
}

#[test]
fn collections_survive_a_split_a_move_and_a_restart() {
    let mut cluster = Cluster::start(Settings { shards: 1, replicas: 2, ..settings() });
    let member = |number: u32| format!("{number:0100}");
    let places = |cluster: &Cluster, node: u64| {
        let node = cluster.node(node);
        // The split separates the two one-shard databases.
        [(node.resp_one_shard, 0), (node.resp_one_shard, 12), (node.resp, 0)].map(|(address, database)| {
            let mut client = Redis::when_serving(address, 0);
            assert_eq!(client.ask(&format!("SELECT {database}")), Value::OK);
            client
        })
    };
    let add = |cluster: &Cluster, node: u64, round: u32| {
        for mut client in places(cluster, node) {
            let commands = (round * 200..(round + 1) * 200).flat_map(|number| {
                let member = member(number);
                [
                    format!("HSET hash {member} {number}"),
                    format!("SADD set {member}"),
                    format!("ZADD zset {number} {member}"),
                    format!("SET string{number} {member}"),
                ]
            });
            client.ask_each(commands);
            let numbers = || round * 200..(round + 1) * 200;
            client.ask_each(numbers().map(|it| format!("XADD stream 1-{it} field {}", member(it))));
            client.ask_each(numbers().map(|it| format!("RPUSH list {}", member(it))));
        }
    };
    add(&cluster, 1, 0);
    cut_at(&cluster, 12 * 1024);
    add(&cluster, 2, 1);
    let placed = cluster.map().shard(1).expect("the first shard").plan.placed.clone();
    let others = (1..=3).filter(|node| *node != placed[0]).collect();
    Topology::at(cluster.endpoints()).place(1, &others, SOON);
    add(&cluster, 3, 2);
    cluster.kill_all();
    cluster.start_until_led();
    for mut client in places(&cluster, 1) {
        let lengths = ["HLEN hash", "SCARD set", "ZCARD zset", "XLEN stream", "LLEN list"];
        check(&mut client, &lengths.map(|command| (command, ":600")));
        let all = Value::Array((0..600).map(|number| Value::bulk(member(number))).collect());
        assert!(client.ask_all(&["LRANGE list 0 -1", "ZRANGE zset 0 -1"]) == [all.clone(), all]);
        assert_eq!(keys_of(&client.ask("HKEYS hash")), keys_of(&client.ask("SMEMBERS set")));
        assert_eq!((scan(&mut client, "COUNT 50").len(), keys_of(&client.ask("KEYS *")).len()), (605, 605));
        check(&mut client, &[("DBSIZE", ":605"), ("FLUSHDB", "+OK"), ("DBSIZE", ":0")]);
    }
}

#[test]
fn node_starts_while_its_one_shard_port_is_in_use() {
    let mut cluster = Cluster::prepare(Settings { nodes: 1, ..settings() });
    let _other = TcpListener::bind(cluster.node(1).resp_one_shard).expect("the port is free");
    cluster.start_all();
    let Value::Error(error) = Redis::when_serving(cluster.node(1).resp, 0).ask("RENAME a b") else {
        panic!("two slots")
    };
    assert!(!error.contains(&cluster.node(1).resp_one_shard.port().to_string()), "{error}");
    assert_eq!(cluster.node(1).wait_to_say("starts without its Redis port", 1), 1);
    cluster.node(1).wait_to_say("is for HTTP", 1);
    let node = cluster.node(1);
    assert_eq!(node.says(&format!("redis://{} serves the namespaces", node.resp)), 1);
    assert_eq!(node.says("redis://"), 1, "the other address is that of the other process");
}
