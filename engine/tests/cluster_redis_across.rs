//! Commands, pipelines and messages of Redis clients that use several shards or databases.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::thread;

use net::resp::Value;

use crate::cluster_redis_as_they_are::as_shipped;
use crate::cluster_redis_order::{beside, number, start_with};
use crate::harness::{Cluster, Redis, Settings, error_of};

/// One key in each of four shards. The databases 0 and 9 are in different ones too.
const KEYS: [&str; 4] = ["b", "c", "d", "a"];

fn start() -> Cluster {
    let cluster = start_with(Settings { shards: 4, cores: 1, one_shard: true, ..Settings::default() });
    cluster.nodes().iter().for_each(|node| drop(Redis::when_serving(node.resp_one_shard, 0)));
    cluster
}

fn items(reply: Value) -> Vec<Value> {
    let Value::Array(items) = reply else { panic!("{reply:?}") };
    items
}

fn numbers(replies: &[Value]) -> Vec<i64> {
    replies.iter().map(number).collect()
}

fn mset(value: i64) -> String {
    format!("MSET {}", KEYS.map(|key| format!("{key} {value}")).join(" "))
}

#[test]
fn commands_on_several_keys_are_atomic() {
    let cluster = start();
    let [mut one, mut two, mut reader] = [1, 2, 3].map(|id| Redis::connect(cluster.node(id).resp));
    let (mget, exists, del) =
        ["MGET", "EXISTS", "DEL"].map(|name| format!("{name} {}", KEYS.join(" "))).into();
    let mut round = 0;
    let write = || {
        round += 1;
        assert_eq!(one.ask(&mset(round)), Value::OK);
    };
    let overwrite = || {
        assert_eq!(two.ask(&mset(-1)), Value::OK);
        assert_eq!(two.ask(&del), Value::Integer(4));
    };
    let read = || {
        for _ in 0..60 {
            let seen = numbers(&items(reader.ask(&mget)));
            assert_eq!(seen, [seen[0]; 4]);
            assert!([0, 4].contains(&number(&reader.ask(&exists))));
        }
    };
    beside(write, || beside(overwrite, read));
}

#[test]
fn large_commands_take_effect_whole_or_not_at_all() {
    let cluster = start_with(as_shipped());
    let mut client = Redis::connect(cluster.node(1).resp);
    let keys = |count: usize, rest: &str| String::from_iter((0..count).map(|key| format!(" k{key}{rest}")));
    assert!(error_of(client.ask(&format!("MSET{}", keys(70_000, " 1")))).contains("arguments"));
    let too_long = format!("MSET{} {} 1", keys(100, " 1"), "k".repeat(66_000));
    assert!(error_of(client.ask(&too_long)).contains("key_bytes_max"));
    let too_long = format!("MSET{} b {}", keys(100, " 1"), "v".repeat(17 << 20));
    assert!(error_of(client.ask(&too_long)).contains("value_bytes_max"));
    assert_eq!(error_of(client.ask("MSET a 1 b")), "ERR wrong number of arguments for 'mset' command");
    assert_eq!(client.ask("DBSIZE"), Value::Integer(0));
    assert_eq!(client.ask(&format!("MSET{}", keys(20_000, " 1"))), Value::OK);
    assert_eq!(numbers(&items(client.ask(&format!("MGET{}", keys(20_000, ""))))), [1; 20_000]);
    assert_eq!(client.ask(&format!("WATCH{}", keys(65_000, ""))), Value::OK);
    assert_eq!(client.ask(&format!("DEL{}", keys(30_000, ""))), Value::Integer(20_000));
}

/// Checks that the writes and reads of pipelines keep their order. The keys are in different shards.
fn check_order([writing, reading]: [SocketAddr; 2], keys: &[&str]) {
    let (mut writer, mut reader, mut round) = (Redis::connect(writing), Redis::connect(reading), 0);
    let write = || {
        round += 1;
        let replies = writer.ask_each(keys.iter().map(|key| format!("SET {key} {round}")));
        assert!(replies.iter().all(|reply| *reply == Value::OK), "{replies:?}");
    };
    let reads = Vec::from_iter(keys.iter().rev().map(|key| format!("GET {key}")));
    beside(write, || {
        let mut seen = vec![0];
        while seen[0] < 40 {
            seen = numbers(&reader.ask_each(&reads));
            assert!(seen.is_sorted(), "a later write is visible without an earlier one: {seen:?}");
        }
    });
}

#[test]
fn pipelines_keep_their_order_across_shards() {
    let cluster = start();
    let plain = [1, 2].map(|id| cluster.node(id).resp);
    check_order(plain, &KEYS);
    check_order(plain, &["{a}2", "{b}2"]);
    // One of the three nodes leads two shards.
    let (leaders, map) = (cluster.wait_until_all_shards_have_leaders(), cluster.map());
    let leader = |key: &str| {
        let has_key = |it: &&net::map::ShardInfo| {
            it.slots.is_some_and(|it| it.contains(net::slot::slot_of(key.as_bytes())))
        };
        leaders[&map.shards.iter().find(has_key).unwrap().id]
    };
    let mut pairs = KEYS.iter().flat_map(|one| KEYS.iter().map(move |other| (one, other)));
    let (one, other) = pairs.find(|(one, other)| one != other && leader(one) == leader(other)).unwrap();
    let keys =
        [format!("{{{one}}}3"), format!("{{{other}}}3"), format!("{{{one}}}4"), format!("{{{other}}}4")];
    check_order([cluster.node(leader(one)).resp_cluster; 2], &keys.each_ref().map(String::as_str));
}

#[test]
fn each_command_of_a_pipeline_across_shards_gets_its_own_reply() {
    let cluster = start();
    let (mut client, long) = (Redis::connect(cluster.node(1).resp), "v".repeat(900_000));
    let refused = format!("SET {} 1", "k".repeat(66_000));
    for middle in ["LPUSH b x", &refused] {
        let transaction = ["MULTI", "INCR c", "INCR d", "EXEC"];
        let lines =
            [&["DEL a b c d", "SET b 1", "INCR a", middle][..], &transaction, &["MGET a b c", "INCR a"]];
        let replies = client.ask_all(&lines.concat());
        assert!(matches!(replies[3], Value::Error(_)), "{replies:?}");
        assert_eq!(
            [numbers(&items(replies[7].clone())), numbers(&items(replies[8].clone()))],
            [vec![1; 2], vec![1; 3]]
        );
        assert_eq!(numbers(&[replies[2].clone(), replies[9].clone()]), [1, 2]);
    }
    let replies = client.ask_all(&["STRLEN a", "STRLEN b", "STRLEN c", "ZINTER 9 a", "STRLEN d"]);
    assert_eq!((error_of(replies[3].clone()), number(&replies[4])), ("ERR syntax error".to_owned(), 1));
    // These replies are far longer than the connection expects.
    client.ask(&format!("MSET a {long} b {long}"));
    let replies = client.ask_all(&["GET a", "GET b", "STRLEN a"].repeat(40));
    let long = Value::Bulk(long.into());
    assert!(replies.chunks(3).all(|it| it == [long.clone(), long.clone(), Value::Integer(900_000)]));
}

#[test]
fn messages_keep_their_order_across_channels() {
    const ROUNDS: i64 = 30;
    let cluster = start();
    let mut subscriber = Redis::connect(cluster.node(1).resp);
    subscriber.ask("PSUBSCRIBE *");
    let mut publishers = [cluster.node(2).resp, cluster.node(3).resp_cluster].map(Redis::connect);
    for round in 0..ROUNDS {
        let publish = |at: usize| format!("PUBLISH {} {}", KEYS[at], 5 * round + i64::try_from(at).unwrap());
        publishers[usize::from(round % 2 == 1)].ask_each([0, 1, 2, 3].map(publish));
        publishers[0].ask_all(&["MULTI", "INCR a", &format!("PUBLISH a {}", 5 * round + 4), "EXEC"]);
    }
    let received = Vec::from_iter((0..5 * ROUNDS).map(|_| number(&items(subscriber.read().unwrap())[3])));
    assert!(received.is_sorted(), "{received:?}");
    let leader = cluster.node(cluster.wait_until_all_shards_have_leaders()[&1]);
    let committed = || leader.status().unwrap().shard(1).unwrap().committed;
    let before = committed();
    publishers[0].ask_all(&["PUBLISH a 1"; 500]);
    assert!(committed() - before < 100, "the messages of a pipeline share their entries");
}

#[test]
fn transactions_over_several_databases_are_atomic() {
    let cluster = start();
    let [mut writer, mut reader, mut scripts] =
        [1, 2, 3].map(|id| Redis::connect(cluster.node(id).resp_one_shard));
    let both = |one: &'static str, other| ["MULTI", "SELECT 0", one, "SELECT 9", other, "EXEC"];
    let write = || assert_eq!(items(writer.ask_all(&both("INCR n", "DECR n")).remove(5)).len(), 4);
    // A script between the two halves of a transaction would see the old number after the new one.
    let run = || {
        let replies =
            scripts.ask_all(&["SELECT 9", "GET n", "SELECT 0", "EVAL return(redis.call('GET','n')) 0"]);
        assert!(number(&replies[3]) >= -number(&replies[1]), "{replies:?}");
    };
    let read = || {
        let mut seen = 0;
        while seen < 40 {
            let replies = items(reader.ask_all(&both("GET n", "GET n")).remove(5));
            seen = number(&replies[1]);
            assert_eq!(seen, -number(&replies[3]));
        }
    };
    beside(write, || beside(run, read));
    for (command, expected) in [("PING", Value::NullArray), ("KEYS *", Value::error("EXECABORT"))] {
        writer.ask_all(&["SELECT 0", "WATCH w", "SELECT 9"]);
        reader.ask_all(&["SELECT 0", "INCR w"]);
        let reply = writer.ask_all(&["MULTI", "SET x 1", command, "EXEC"]).remove(3);
        let reply = if let Value::Error(text) = reply { Value::error(&text[..9]) } else { reply };
        assert_eq!((reply, writer.ask("EXISTS x")), (expected, Value::Integer(0)));
    }
}

#[test]
fn move_and_copy_reach_another_database() {
    let cluster = start();
    let [mut client, mut subscriber, mut rival] =
        [1, 2, 3].map(|id| Redis::connect(cluster.node(id).resp_one_shard));
    client.ask_all(&[
        "SET s v EX 1000",
        "HSET h f 1 g 2",
        "HEXPIRE h 1000 FIELDS 1 f",
        "XADD x 1-1 f v",
        "SET taken 0",
    ]);
    client.ask_all(&["SELECT 9", "SET taken 9", "SELECT 0", "CONFIG SET notify-keyspace-events Eg"]);
    subscriber.ask("PSUBSCRIBE __keyevent*");
    let lines = [
        "MOVE s 9",
        "MOVE s 9",
        "MOVE taken 9",
        "COPY h taken DB 9",
        "COPY h taken DB 9 REPLACE",
        "MOVE x 1",
    ];
    assert_eq!(numbers(&client.ask_all(&lines)), [1, 0, 0, 0, 1, 1]);
    let mut events = Vec::from_iter((0..5).map(|_| format!("{:?}", items(subscriber.read().unwrap())[2])));
    events.sort();
    let expected = ["0__:move_from", "0__:move_from", "1__:move_to", "9__:copy_to", "9__:move_to"];
    assert!(events.iter().zip(expected).all(|(event, name)| event.contains(name)), "{events:?}");
    let lines = ["EXISTS s x h taken", "SELECT 1", "XLEN x", "SELECT 9", "TTL s", "HTTL taken FIELDS 2 f g"];
    let mut replies = client.ask_all(&lines);
    assert_eq!([number(&replies[0]), number(&replies[2])], [2, 1]);
    let times = numbers(&items(replies.remove(5)));
    assert!(number(&replies[4]) > 900 && times[0] > 900 && times[1] == -1, "{replies:?} {times:?}");
    assert!(
        error_of(client.ask_all(&["MULTI", "DEL s", "MOVE s 0", "EXEC"]).remove(3)).starts_with("EXECABORT")
    );

    // Two clients move one key to different databases.
    let together = Barrier::new(2);
    let race = |client: &mut Redis, to: u8| {
        client.ask("SELECT 0");
        Vec::from_iter((0..20).map(|key| {
            client.ask(&format!("SETNX race{key} 1"));
            together.wait();
            number(&client.ask(&format!("MOVE race{key} {to}")))
        }))
    };
    let (one, other) = thread::scope(|scope| {
        let other = scope.spawn(|| race(&mut rival, 5));
        (race(&mut client, 13), other.join().unwrap())
    });
    assert!(one.iter().zip(&other).all(|(one, other)| one + other == 1), "{one:?} {other:?}");
}
