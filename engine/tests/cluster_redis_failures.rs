//! Redis connections while a shard cannot serve: only a prefix of a pipeline takes effect, and no reply invites a harmful retry.

use std::net::SocketAddr;

use net::map::META_SHARD;
use net::resp::Value;

use crate::harness::{Cluster, LEADERS_STAY, Redis, SOON, Settings, error_of, key_in, until};

/// Two nodes with one replica of each shard. One of them is stopped.
struct Scene {
    cluster: Cluster,
    running: u64,
    /// A key and a one-shard database of the running node, and of the other one.
    keys: [String; 2],
    databases: [u16; 2],
}

impl Scene {
    fn start() -> Scene {
        let settings = Settings { nodes: 2, replicas: 1, one_shard: true, ..Settings::default() };
        let mut cluster =
            Cluster::start(Settings { raft: LEADERS_STAY, request_timeout_ms: 4_000, ..settings });
        let (leaders, map) = (cluster.wait_until_all_shards_have_leaders(), cluster.map());
        let running = leaders[&META_SHARD];
        let shards = [running, 3 - running].map(|node| *leaders.iter().rfind(|it| *it.1 == node).unwrap().0);
        let keys = shards.map(|shard| String::from_utf8_lossy(&key_in(&map, shard, "key")).into_owned());
        let databases = shards.map(|shard| map.shard(shard).and_then(|it| it.slots).unwrap().first / 1024);
        cluster.node_mut(3 - running).kill();
        Scene { cluster, running, keys, databases }
    }

    fn plain(&self) -> SocketAddr {
        self.cluster.node(self.running).resp
    }
}

fn word_of(reply: &Value) -> &str {
    if let Value::Error(text) = reply { text.split(' ').next().unwrap_or_default() } else { "done" }
}

/// Sends a pipeline on a new connection. Returns the first word of each error, and whether the connection is closed then.
fn send(address: SocketAddr, commands: &[&str]) -> (String, bool) {
    let mut client = Redis::connect(address);
    let words = Vec::from_iter(client.ask_all(commands).iter().map(word_of)).join(" ");
    client.send(&["ECHO open"]);
    (words, client.read().is_none())
}

#[test]
fn nothing_behind_a_refusal_takes_effect() {
    let scene = Scene::start();
    let (plain, one_shard) = (scene.plain(), scene.cluster.node(scene.running).resp_one_shard);
    let ([near, far], [here, there]) = (&scene.keys, scene.databases.map(|it| format!("SELECT {it}")));
    let (get_far, push_near) = (format!("GET {far}"), format!("LPUSH {{{near}}}list a"));
    let (set_far, incr_near) = (format!("SET {far} 1"), format!("INCR {{{near}}}count"));
    let expect = |address, commands: &[&str], words: &str, is_closed| {
        assert_eq!(send(address, commands), (words.to_owned(), is_closed), "{commands:?}");
    };
    // Until the node has noticed the end of the other one, a write has an unknown outcome.
    assert_eq!(send(plain, &[&get_far]), ("CLUSTERDOWN".to_owned(), false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            expect(plain, &[&set_far, &push_near, "CONFIG SET hz 20"], "CLUSTERDOWN TRYAGAIN TRYAGAIN", true)
        });
        scope.spawn(|| expect(plain, &[&format!("WATCH {far}"), &push_near], "CLUSTERDOWN TRYAGAIN", true));
        scope.spawn(|| expect(plain, &[&set_far, &incr_near], "CLUSTERDOWN TRYAGAIN", true));
        scope.spawn(|| expect(plain, &[&format!("MSET {near} 1 {far} 1")], "CLUSTERDOWN", false));
        scope.spawn(|| expect(plain, &[&incr_near, &set_far], "CLUSTERDOWN CLUSTERDOWN", true));
        scope.spawn(|| {
            let commands = [&incr_near[..], &set_far, &incr_near];
            expect(plain, &commands, "CLUSTERDOWN CLUSTERDOWN CLUSTERDOWN", true);
        });
        scope.spawn(|| expect(plain, &["ECHO a", "LPOP", &set_far], "done ERR CLUSTERDOWN", false));
        scope.spawn(|| {
            let commands = [&here, "INCR a", &there, "INCR a", &here, "INCR a"];
            expect(one_shard, &commands, "done done done CLUSTERDOWN done TRYAGAIN", true);
        });
        // A missing reply would make go-redis send everything again. The pipeline exceeds the buffers of its socket.
        scope.spawn(|| {
            let set = format!("SET b {}", "v".repeat(1_000));
            let commands = [vec![&there[..], "INCR a", &here], vec![&set[..]; 20_000]].concat();
            let (words, is_closed) = send(one_shard, &commands);
            assert!(is_closed && words == format!("done CLUSTERDOWN done{}", " TRYAGAIN".repeat(20_000)));
        });
    });
    let reads = [&format!("LLEN {{{near}}}list"), &format!("EXISTS {near} {{{near}}}count"), "CONFIG GET hz"];
    let hz = Value::Array(vec![Value::bulk("hz"), Value::bulk("10")]);
    assert_eq!(Redis::connect(plain).ask_all(&reads), [Value::Integer(0), Value::Integer(0), hz]);
    let values = Value::Array(vec![Value::bulk("1"), Value::Null]);
    assert_eq!(Redis::connect(one_shard).ask_all(&[&here, "MGET a b"])[1], values);
    // A node that is down refuses `PING` by itself.
    Redis::connect(plain).ask_until("PING", SOON, |reply| matches!(reply, Value::Error(_)));
    expect(plain, &["PING", &push_near], "CLUSTERDOWN TRYAGAIN", true);
    expect(plain, &["ECHO a", "PING"], "done CLUSTERDOWN", false);
}

#[test]
fn exec_executes_nothing_after_a_refused_watch() {
    let mut scene = Scene::start();
    let (mut client, far) = (Redis::connect(scene.plain()), scene.keys[1].clone());
    assert!(error_of(client.ask(&format!("WATCH {far}"))).starts_with("CLUSTERDOWN"));
    scene.cluster.node_mut(3 - scene.running).start();
    until("the shard to serve", SOON, || match client.ask(&format!("GET {far}")) {
        Value::Null => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let transaction = ["MULTI", &format!("INCR {far}"), "EXEC"];
    assert!(error_of(client.ask_all(&transaction).remove(2)).starts_with("EXECABORT"));
    assert_eq!(client.ask_all(&transaction)[2], Value::Array(vec![Value::Integer(1)]));
}
