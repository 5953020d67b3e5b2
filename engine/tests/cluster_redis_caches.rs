//! The places of invalidations and messages among the replies. The expected lines are those of Valkey 9.1.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use net::resp::Value;

use crate::cluster_redis_tracking::{start, tracking};
use crate::harness::{Cluster, Redis, SOON, Signal, Topology, until};

/// Returns the strings and numbers of a reply, separated by spaces.
fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Simple(text) => text.to_string(),
        Value::Error(text) => text.clone(),
        Value::Integer(number) => number.to_string(),
        Value::Array(values) | Value::Push(values) => values.iter().map(text).collect::<Vec<_>>().join(" "),
        other => format!("{other:?}"),
    }
}

fn read(client: &mut Redis) -> String {
    client.read().as_ref().map_or_else(|| "closed".to_owned(), text)
}

/// Sends a pipeline, and returns everything that comes before the reply to a `PING` behind it.
fn exchange(client: &mut Redis, commands: &[&str]) -> String {
    client.send(&[commands, &["PING"]].concat());
    let lines = std::iter::repeat_with(|| text(&client.read().expect("the connection stays open")));
    lines.take_while(|line| !line.to_lowercase().starts_with("pong")).collect::<Vec<_>>().join(", ")
}

/// Returns the three ports for the keys `{b}…`, of which only the cluster port is at their leader.
fn ports(cluster: &Cluster) -> [SocketAddr; 3] {
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let other = cluster.node(leader % 3 + 1);
    [other.resp_one_shard, other.resp, cluster.node(leader).resp_cluster]
}

fn transfer(cluster: &Cluster, shard: u32, node: u64) {
    let topology = Topology::at(cluster.endpoints());
    until("the transfer", SOON, || {
        let moved =
            topology.groups().ask(async move |client| client.transfer_leader(shard, Some(node)).await);
        moved.map_err(|error| error.to_string())
    });
}

#[test]
fn own_write_invalidates_just_behind_its_reply() {
    let cluster = start(3);
    for port in ports(&cluster) {
        let mut client = tracking(port, "");
        let mut check = |commands: &[&str], expected: &str| {
            assert_eq!(exchange(&mut client, commands), expected, "{port}")
        };
        check(&["FLUSHDB"], "OK, invalidate Null");
        check(&["SET {b}k 0"], "OK");
        for round in 0..20 {
            check(&["GET {b}k"], &round.to_string());
            check(&[&format!("SET {{b}}k {}", round + 1)], "OK, invalidate {b}k");
        }
        check(&["GET {b}k", "INCR {b}k", "GET {b}k"], "20, 21, invalidate {b}k, 21");
        check(&["SET {b}k 1 NX"], "Null");
        check(
            &["MULTI", "SET {b}k 1", "SET {b}unread 1", "EXEC"],
            "OK, QUEUED, QUEUED, OK OK, invalidate {b}k",
        );
        check(&["GET {b}k"], "1");
        check(&["EVAL return(redis.call('incr','{b}k')) 1 {b}other"], "2, invalidate {b}k");
        check(&["RPUSH {b}list a", "LLEN {b}list"], "1, 1");
        // Its invalidation may come first.
        let popped = exchange(&mut client, &["BLPOP {b}list 0"]);
        assert_eq!(BTreeSet::from_iter(popped.split(", ")), ["{b}list a", "invalidate {b}list"].into());

        let mut receiver = Redis::connect(port);
        let id = text(&receiver.ask("CLIENT ID"));
        receiver.ask("SUBSCRIBE __redis__:invalidate");
        let (mut redirecting, mut broadcast) =
            (tracking(port, &format!("REDIRECT {id}")), tracking(port, "BCAST"));
        for _ in 0..20 {
            assert_eq!(exchange(&mut broadcast, &["SET {b}all 1"]), "OK, invalidate {b}all");
        }
        for _ in 0..20 {
            redirecting.ask_all(&["GET {b}r", "SET {b}r 1"]);
            assert_eq!(exchange(&mut receiver, &[]), "message __redis__:invalidate {b}r");
        }
    }
}

#[test]
fn transaction_across_shards_is_an_own_write() {
    let cluster = start(3);
    let (port, writes) = (cluster.node(1).resp, ["MULTI", "SET a 1", "SET b 1", "SET c 1", "EXEC"]);
    for (options, pushes) in [("", ", invalidate a, invalidate b, invalidate c"), ("NOLOOP", "")] {
        let mut client = tracking(port, options);
        for _ in 0..10 {
            client.ask("MGET a b c");
            assert_eq!(
                exchange(&mut client, &writes),
                format!("OK, QUEUED, QUEUED, QUEUED, OK OK OK{pushes}")
            );
            client.ask("MGET a b c");
            assert_eq!(exchange(&mut client, &["MSET a 2 b 2 c 2"]), format!("OK{pushes}"));
        }
    }
}

#[test]
fn noloop_covers_scripts_and_transactions_but_no_other_write() {
    let cluster = start(3);
    // The lock of valkey-go answers each invalidation with such a script.
    let extend = "EVAL redis.call('pexpire',KEYS[1],90000);return(redis.call('get',KEYS[1])) 1 {b}lock";
    for port in ports(&cluster) {
        for options in ["OPTOUT NOLOOP", "BCAST NOLOOP"] {
            let mut other = Redis::connect(port);
            other.ask("SET {b}lock 0");
            let mut client = tracking(port, options);
            // A broadcast may still name that write.
            exchange(&mut client, &["SET {b}lock 0"]);
            for round in 0..10 {
                assert_eq!(
                    exchange(&mut client, &[extend; 2]),
                    format!("{round}, {round}"),
                    "{port} {options}"
                );
                assert_eq!(exchange(&mut client, &["MULTI", extend, "EXEC"]), format!("OK, QUEUED, {round}"));
                assert_eq!(
                    exchange(&mut client, &["MULTI", "INCRBY {b}lock 0", "EXEC"]),
                    format!("OK, QUEUED, {round}")
                );
                // The answer to a script that only reads has the index of the other client's entry.
                other.send(&["INCR {b}lock"]);
                client.send(&["EVAL return(#redis.call('get',KEYS[1])>0) 1 {b}lock"]);
                let mut lines = [read(&mut client), read(&mut client)];
                lines.sort();
                assert_eq!(lines, ["1", "invalidate {b}lock"]);
                other.read();
            }
        }
    }
}

#[test]
fn lost_leader_gets_keys_named_and_ends_a_broadcast() {
    let cluster = start(3);
    let leader = cluster.node(cluster.wait_for_preferred_leaders()[&1]);
    let (near, third) = (cluster.node(leader.id % 3 + 1), cluster.node((leader.id + 1) % 3 + 1));
    let keys = Vec::from_iter((0..200).map(|number| format!("key{number}")));
    let (mut client, mut broadcast) =
        (tracking(near.resp_one_shard, ""), tracking(near.resp_one_shard, "BCAST"));
    client.ask_each(keys.iter().map(|key| format!("GET {key}")));
    [leader, third].iter().for_each(|node| node.signal(Signal::Stop));
    let named = BTreeSet::from_iter(keys.iter().map(|_| read(&mut client)));
    assert_eq!(named, keys.iter().map(|key| format!("invalidate {key}")).collect());
    assert_eq!(read(&mut broadcast), "closed");
}

#[test]
fn write_at_the_successor_of_a_moved_or_frozen_leader_invalidates() {
    let cluster = start(3);
    let leader = cluster.node(cluster.wait_for_preferred_leaders()[&1]);
    let (near, next) = (cluster.node(leader.id % 3 + 1), cluster.node((leader.id + 1) % 3 + 1));
    let (mut client, mut writer) = (tracking(near.resp_one_shard, ""), Redis::connect(near.resp_one_shard));
    exchange(&mut client, &["GET moved"]);
    transfer(&cluster, 1, next.id);
    writer.insist("SET moved 1");
    assert_eq!(read(&mut client), "invalidate moved");
    transfer(&cluster, 1, leader.id);
    // A slow transfer counts as a gap, which may invalidate the key at once.
    while exchange(&mut client, &["GET frozen"]) != "Null" {}
    leader.signal(Signal::Stop);
    writer.insist("SET frozen 1");
    assert_eq!(read(&mut client), "invalidate frozen");
}

#[test]
fn broadcast_begins_in_a_transaction_and_ends_after_its_replies() {
    let cluster = start(1);
    let port = cluster.node(1).resp_one_shard;
    let [mut admin, mut client] = [(); 2].map(|()| Redis::connect(port));
    assert_eq!(admin.insist("ACL SETUSER app on >secret +@all ~*"), Value::OK);
    let redirect = format!("CLIENT TRACKING ON BCAST REDIRECT {}", text(&admin.ask("CLIENT ID")));
    let begun = exchange(&mut client, &["AUTH app secret", "MULTI", &redirect, "EXEC", "INCR n"]);
    assert_eq!(begun, "OK, OK, QUEUED, OK, 1");
    // The node may no longer name the keys of other databases to this user.
    assert_eq!(admin.ask("ACL SETUSER app db=0"), Value::OK);
    client.send(&["INCR n"]);
    assert_eq!([read(&mut client), read(&mut client)], ["2", "closed"]);
    assert_eq!(text(&admin.ask("PING")), "PONG");
}

#[test]
fn large_flush_names_the_keys_and_sends_null_to_a_broadcast() {
    let cluster = start(1);
    let port = cluster.node(1).resp_one_shard;
    let mut writer = Redis::connect(port);
    writer.ask(&(0..1500).fold("MSET".to_owned(), |line, number| format!("{line} key{number} v")));
    let (mut client, mut broadcast) = (tracking(port, ""), tracking(port, "BCAST PREFIX later"));
    client.ask("GET key1");
    writer.ask("FLUSHDB");
    assert_eq!([read(&mut client), read(&mut broadcast)], ["invalidate key1", "invalidate Null"]);
    assert_eq!(exchange(&mut broadcast, &["SET later 1"]), "OK, invalidate later");
}

#[test]
fn refusal_of_a_broadcast_gives_its_reason() {
    let cluster = start(1);
    let [mut admin, mut limited] = [(); 2].map(|()| Redis::connect(cluster.node(1).resp_one_shard));
    assert_eq!(admin.insist("ACL SETUSER jobs on >secret +@all ~* db=1"), Value::OK);
    let replies = limited.ask_all(&["AUTH jobs secret", "CLIENT TRACKING ON BCAST PREFIX a:"]);
    assert!(text(&replies[1]).starts_with("NOPERM BCAST needs access to all databases"), "{replies:?}");
    assert!(text(&admin.ask("ACL LOG")).contains("client|tracking bcast"));
}

#[test]
fn end_of_a_subscription_follows_the_committed_messages() {
    let cluster = start(3);
    let [away, home] = [1, 2].map(|node| cluster.node(node));
    assert_eq!(Redis::connect(home.resp).insist("CONFIG SET notify-keyspace-events E$"), Value::OK);
    for (port, publishing) in [(away.resp_one_shard, home.resp_one_shard), (away.resp, home.resp)] {
        let (mut client, mut publisher) = (Redis::connect(port), Redis::connect(publishing));
        for (begin, write, end, expected) in [
            ("SUBSCRIBE c", "PUBLISH c m", "UNSUBSCRIBE", "message c m, unsubscribe c 0"),
            ("PSUBSCRIBE c*", "PUBLISH c m", "PUNSUBSCRIBE c*", "pmessage c* c m, punsubscribe c* 0"),
            ("SSUBSCRIBE c", "SPUBLISH c m", "SUNSUBSCRIBE c", "smessage c m, sunsubscribe c 0"),
            ("SUBSCRIBE c", "PUBLISH c m", "RESET", "message c m, RESET"),
            ("SUBSCRIBE __keyevent@0__:set", "SET k v", "RESET", "message __keyevent@0__:set k, RESET"),
        ] {
            for _ in 0..20 {
                client.ask(begin);
                publisher.ask(write);
                assert_eq!(exchange(&mut client, &[end]), expected, "{port}");
            }
        }
    }
}

#[test]
fn notifications_begin_on_all_nodes_with_the_reply_to_their_setting() {
    let cluster = start(3);
    let (mut subscriber, mut writer) =
        (Redis::connect(cluster.node(1).resp), Redis::connect(cluster.node(2).resp));
    subscriber.ask("SUBSCRIBE __keyevent@0__:set");
    for round in 0..5 {
        writer.ask_all(&["CONFIG SET notify-keyspace-events E$", &format!("SET {round} v")]);
        assert_eq!(read(&mut subscriber), format!("message __keyevent@0__:set {round}"));
        writer.ask("CONFIG SET notify-keyspace-events E");
    }
}

#[test]
fn moved_leader_ends_only_the_notifications_of_the_cluster_port() {
    let cluster = start(3);
    let leader = cluster.node(cluster.wait_for_preferred_leaders()[&1]);
    let mut writer = Redis::connect(leader.resp);
    assert_eq!(writer.insist("CONFIG SET notify-keyspace-events E$"), Value::OK);
    let [mut plain, mut led, mut other] =
        [leader.resp, leader.resp_cluster, leader.resp_cluster].map(Redis::connect);
    for (client, channel) in
        [(&mut plain, "__keyevent@0__:set"), (&mut led, "__keyevent@0__:set"), (&mut other, "news")]
    {
        client.ask(&format!("SUBSCRIBE {channel}"));
    }
    writer.ask("SET {b}1 v");
    assert_eq!([read(&mut plain), read(&mut led)], ["message __keyevent@0__:set {b}1"; 2]);
    transfer(&cluster, 1, leader.id % 3 + 1);
    assert_eq!(read(&mut led), "closed");
    writer.ask_all(&["SET {b}2 v", "PUBLISH news m"]);
    assert_eq!([read(&mut plain), read(&mut other)], ["message __keyevent@0__:set {b}2", "message news m"]);
}
