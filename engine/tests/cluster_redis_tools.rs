//! The commands without keys that administration tools and current clients send.

use net::resp::Value;

use crate::harness::{Cluster, Redis, SOON, Settings, until};

/// Returns the command in the next line of a monitor.
fn next_command(monitor: &mut Redis) -> String {
    let Some(Value::Simple(line)) = monitor.read() else { panic!("no line") };
    line.split_once("] ").expect("a client and a command").1.to_owned()
}

#[test]
fn monitor_follows_all_cores_and_ports_until_it_is_reset_or_loses_its_permission() {
    let cluster = Cluster::start(Settings { nodes: 1, cores: 2, one_shard: true, ..Settings::default() });
    let node = cluster.node(1);
    let mut clients = [node.resp, node.resp, node.resp_cluster, node.resp_one_shard].map(Redis::connect);
    assert_eq!(clients[0].ask("ACL SETUSER ops on >secret +monitor"), Value::OK);
    let [mut monitor, mut limited] = [node.resp; 2].map(Redis::connect);
    assert_eq!(monitor.ask("MONITOR"), Value::OK);
    for (number, client) in clients.iter_mut().enumerate() {
        assert_eq!(client.ask(&format!("SET k {number}")), Value::OK);
        assert_eq!(next_command(&mut monitor), format!(r#""SET" "k" "{number}""#));
    }
    assert_eq!(limited.ask_all(&["AUTH ops secret", "MONITOR"]), [Value::OK; 2]);
    assert_eq!(next_command(&mut monitor), r#""AUTH" "(redacted)" "(redacted)""#);
    assert_eq!(monitor.ask("RESET"), Value::Simple("RESET".into()));
    assert_eq!(next_command(&mut limited), r#""RESET""#);
    clients[1].ask("GET k");
    assert_eq!(next_command(&mut limited), r#""GET" "(redacted)""#);
    assert_eq!(clients[0].ask("ACL SETUSER ops -monitor"), Value::OK);
    assert_eq!(monitor.ask("ECHO a"), Value::bulk("a"));
    assert_eq!(limited.read(), None);
}

#[test]
fn monitor_that_does_not_read_is_closed() {
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let [mut monitor, mut client] = [cluster.node(1).resp; 2].map(Redis::connect);
    assert_eq!(monitor.ask("MONITOR"), Value::OK);
    let command = format!("COMMAND INFO{}", format!(" {}", "\x01".repeat(128)).repeat(30));
    until("the monitor to be closed", SOON, || {
        client.ask_all(&[command.as_str(); 500]);
        let list = format!("{:?}", client.ask("CLIENT LIST"));
        if list.contains("cmd=monitor") { Err(list) } else { Ok(()) }
    });
}

#[test]
fn waitaof_counts_the_disks_that_have_the_writes() {
    let mut cluster = Cluster::start(Settings::default());
    let mut redis = Redis::connect(cluster.node(1).resp);
    let counts = |local, replicas| Value::Array(vec![Value::Integer(local), Value::Integer(replicas)]);
    assert_eq!(redis.ask_all(&["SET k 1", "WAITAOF 1 2 0"]), [Value::OK, counts(1, 2)]);
    assert!(matches!(redis.ask("WAITAOF 2 0 0"), Value::Error(_)));
    cluster.node_mut(3).kill();
    until("one follower to have a write", SOON, || match redis.ask_all(&["SET k 2", "WAITAOF 1 2 200"]) {
        replies if replies == [Value::OK, counts(1, 1)] => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn tools_and_scripts_learn_about_the_cluster() {
    let cluster = Cluster::start(Settings::default());
    let mut subscriber = Redis::connect(cluster.node(2).resp);
    let mut redis = Redis::connect(cluster.node(1).resp);
    subscriber.ask_until("SUBSCRIBE news", SOON, |it| matches!(it, Value::Array(_)));
    let one = Value::Array(vec![Value::bulk("news"), Value::Integer(1)]);
    until("a script to count the subscriber", SOON, || {
        match redis.ask("EVAL return(redis.call('PUBSUB','NUMSUB','news')) 0") {
            reply if reply == one => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(redis.ask("EVAL return(redis.call('COMMAND','COUNT')) 0"), redis.ask("COMMAND COUNT"));
    assert_eq!(redis.ask_all(&["MODULE LIST", "LATENCY LATEST"]), vec![Value::Array(Vec::new()); 2]);
    let stats = redis.ask("MEMORY STATS");
    assert!(
        matches!(&stats, Value::Array(fields) if matches!(fields[3], Value::Integer(1_000_000..))),
        "{stats:?}"
    );
    let links = Redis::connect(cluster.node(1).resp_cluster).ask("CLUSTER LINKS");
    assert!(matches!(&links, Value::Array(links) if links.len() == 2), "{links:?}");
}
