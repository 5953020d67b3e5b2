//! What clients put into `MULTI` besides commands on keys, and watches of many keys. The replies are those of Valkey 9.1.

use net::resp::Value;

use crate::harness::{Cluster, Redis, Settings, error_of};

/// A script without spaces, and its hash.
const SCRIPT: &str = "return(redis.call('INCR',KEYS[1]))";
const SHA: &str = "6a935716be7afd629d740d55c8ec5faf2298e9d5";

fn start() -> Cluster {
    Cluster::start(Settings { one_shard: true, ..Settings::single(4) })
}

fn exec(client: &mut Redis, commands: &[&str]) -> Value {
    client.ask_all(&[&["MULTI"], commands, &["EXEC"]].concat()).pop().expect("the reply of EXEC")
}

fn array<const LENGTH: usize>(values: [Value; LENGTH]) -> Value {
    Value::Array(values.into())
}

#[test]
fn local_commands_run_only_if_their_transaction_does() {
    let cluster = start();
    let node = cluster.node(1);
    for address in [node.resp, node.resp_cluster, node.resp_one_shard] {
        let [mut client, mut other] = [address; 2].map(Redis::connect);
        let Value::Integer(id) = other.ask("CLIENT ID") else { panic!("an id") };
        let (kill, load) = (format!("CLIENT KILL ID {id}"), format!("SCRIPT LOAD {SCRIPT}"));
        let commands = ["CLIENT SETNAME me", &kill, "SET k mine", &load, "CLIENT GETNAME"];
        client.ask_all(&["SCRIPT FLUSH", "WATCH k"]);
        other.ask("SET k theirs");
        assert_eq!(exec(&mut client, &commands), Value::NullArray);
        assert_eq!(client.ask("CLIENT GETNAME"), Value::Null);
        assert_eq!(other.ask(&format!("SCRIPT EXISTS {SHA}")), array([Value::Integer(0)]));
        let replies = array([Value::OK, Value::Integer(1), Value::OK, Value::bulk(SHA), Value::bulk("me")]);
        assert_eq!((exec(&mut client, &commands), other.read()), (replies, None));
    }
}

#[test]
fn transaction_loads_and_flushes_scripts() {
    let cluster = start();
    let node = cluster.node(1);
    let (load, exists) = (format!("SCRIPT LOAD {SCRIPT}"), format!("SCRIPT EXISTS {SHA}"));
    for (key, address) in [node.resp, node.resp_cluster, node.resp_one_shard].into_iter().enumerate() {
        let (mut client, call) = (Redis::connect(address), format!("EVALSHA {SHA} 1 {key}"));
        let commands = [&call, &load, &call, &call, &exists, "SCRIPT FLUSH", &call, "WAIT 1 0"];
        let [zero, one, two] = [0, 1, 2].map(Value::Integer);
        let lacks = || Value::error("NOSCRIPT No matching script. Please use EVAL.");
        let replies = [lacks(), Value::bulk(SHA), one.clone(), two, array([one]), Value::OK, lacks(), zero];
        assert_eq!(exec(&mut client, &commands), array(replies));
        assert_eq!(client.ask(&call), lacks());
    }
}

#[test]
fn transaction_flushes_a_one_shard_database_atomically() {
    // The time of a script follows the request timeout.
    let cluster =
        Cluster::start(Settings { one_shard: true, request_timeout_ms: 20_000, ..Settings::single(4) });
    let mut client = Redis::connect(cluster.node(1).resp_one_shard);
    let pairs = String::from_iter((0..5_000).map(|key| format!(" key{key} 1")));
    client.ask_all(&["SELECT 1", "SET kept 1", "SELECT 0", &format!("MSET{pairs}"), "HSET hash f v"]);
    // A page of this slot has more keys than one call of a Lua function takes.
    for part in 0..7 {
        let pairs = String::from_iter((0..10_000).map(|key| format!(" {{q}}{part}:{key} 1")));
        assert_eq!(client.ask(&format!("MSET{pairs}")), Value::OK);
    }
    // The script that flushes must not need further permissions.
    let login = ["ACL SETUSER app on >secret ~* +@all -eval -scan -del", "AUTH app secret"];
    assert_eq!(client.ask_all(&login), [Value::OK; 2]);
    let replies = array([Value::OK, Value::OK, Value::OK, Value::Integer(1)]);
    assert_eq!(exec(&mut client, &["SET before 1", "FLUSHDB ASYNC", "SET after 1", "DBSIZE"]), replies);
    assert!(error_of(exec(&mut client, &["FLUSHALL", "SET other 1"])).starts_with("EXECABORT"));
    assert_eq!(client.ask("KEYS *"), array([Value::bulk("after")]));
    assert_eq!(exec(&mut client, &["SELECT 1", "GET kept"]), array([Value::OK, Value::bulk("1")]));
    assert_eq!(exec(&mut client, &["FLUSHALL"]), array([Value::OK]));
    assert_eq!(client.ask("DBSIZE"), Value::Integer(0));
}

#[test]
fn each_of_many_watched_keys_guards_its_transaction() {
    let cluster = start();
    let node = cluster.node(1);
    for (address, tag) in [(node.resp, ""), (node.resp_cluster, "{t}"), (node.resp_one_shard, "")] {
        let [mut client, mut other] = [address; 2].map(Redis::connect);
        let keys = Vec::from_iter((0..20_000).map(|key| format!("{tag}key{key}")));
        let (watch, set) = (format!("WATCH {}", keys.join(" ")), format!("SET {tag}done 1"));
        for changed in [Some(0), Some(12_345), None] {
            assert_eq!(client.ask(&watch), Value::OK);
            changed.into_iter().for_each(|key: usize| drop(other.ask(&format!("INCR {}", keys[key]))));
            let reply = changed.map_or(array([Value::OK]), |_| Value::NullArray);
            assert_eq!(exec(&mut client, &[&set]), reply, "{changed:?}");
        }
    }
}
