//! Long replies on every path, and what clients and operators see of a limit.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use net::resp::Value;

use crate::harness::{Cluster, Redis, SOON, Settings};

/// More than a frame between nodes, and than the replies that a batch of entries usually returns.
const JOBS: usize = 40;
const JOB_BYTES: usize = 1_000_000;

/// Sends inline commands, and compares the bytes of their replies.
#[track_caller]
fn expect(address: SocketAddr, commands: &str, expected: &str) {
    let mut stream = TcpStream::connect(address).expect("the port is open");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
    stream.write_all(format!("{commands}\r\nQUIT\r\n").as_bytes()).expect("the node reads");
    let mut replies = String::new();
    stream.read_to_string(&mut replies).expect("the replies");
    assert!(replies.strip_suffix("+OK\r\n") == Some(expected), "{commands}: {replies:.200}");
}

/// Starts a cluster with one shard.
fn start(nodes: u64) -> Cluster {
    let settings = Settings { nodes, shards: 1, one_shard: true, ..Settings::steady() };
    Cluster::start(Settings { request_timeout_ms: 15_000, ..settings })
}

#[test]
fn long_replies_arrive_on_every_path() {
    let cluster = start(2);
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let (leader, other) = (cluster.node(leader), cluster.node(leader % 2 + 1));
    let job = "x".repeat(JOB_BYTES);
    let all = format!("*{JOBS}\r\n{}", format!("${JOB_BYTES}\r\n{job}\r\n").repeat(JOBS));
    for address in [leader.resp, leader.resp_one_shard] {
        let mut client = Redis::connect(address);
        (0..JOBS).for_each(|_| drop(client.ask(&format!("RPUSH jobs {job}"))));
    }
    for address in [leader.resp_cluster, leader.resp_one_shard, other.resp] {
        expect(address, "LRANGE jobs 0 -1", &all);
    }
    let transaction = "MULTI\r\nLRANGE jobs 0 -1\r\nDEL jobs\r\nEXEC";
    for address in [leader.resp, other.resp_one_shard] {
        expect(address, transaction, &format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n{all}:1\r\n"));
    }
    // RESP2 has no pairs.
    assert_eq!(Redis::connect(other.resp).ask(&format!("ZADD z 1.5 {job}")), Value::Integer(1));
    let (range, pair) = ("ZRANGE z 0 -1 WITHSCORES", format!("*2\r\n${JOB_BYTES}\r\n{job}\r\n$3\r\n1.5\r\n"));
    let replies = format!("{pair}+OK\r\n+QUEUED\r\n*1\r\n{pair}");
    expect(other.resp, &format!("{range}\r\nMULTI\r\n{range}\r\nEXEC"), &replies);
}

#[test]
fn a_limit_discards_a_transaction_and_shows_in_the_log_and_the_metrics() {
    let cluster = start(1);
    let node = cluster.node(1);
    let mut client = Redis::connect(node.resp);
    let mut error_of = |commands: &[&str]| match client.ask_all(commands).pop() {
        Some(Value::Error(text)) => text,
        other => panic!("{commands:?}: {other:?}"),
    };
    let error = error_of(&[
        "SADD {t}set x",
        "MULTI",
        "SELECT 1",
        "INCR {t}n",
        "SETRANGE {t}s 9000 x",
        "LCS {t}s {t}s",
        "EXEC",
    ]);
    assert!(error.starts_with("EXECABORT") && error.contains("'lcs': Insufficient memory"), "{error}");
    assert!(error_of(&["SRANDMEMBER {t}set -1000000000"]).contains("bytes of memory"));
    let reports = [&["MULTI", "INCR {t}n"][..], &["INFO server"; 200], &["EXEC"]].concat();
    assert!(error_of(&reports).starts_with("EXECABORT"));
    assert!(error_of(&["EVAL return(string.rep('x',2^29)) 0"]).contains("memory limit"));
    // The commands of a pipeline share a program, but not their fate.
    let replies = client.ask_all(&["INCR {t}n", "SETRANGE {t}s 9000 x", "LCS {t}s {t}s", "INCR {t}n"]);
    assert!(
        matches!(&replies[2], Value::Error(text) if text.starts_with("ERR Insufficient memory")),
        "{replies:?}"
    );
    assert_eq!(replies[3], Value::Integer(2));
    let series = |operation| format!(r#"{{protocol="redis",operation="{operation}",reason="limit"}}"#);
    let count = |operation| node.metric(&format!("ringkv_request_errors_total{}", series(operation)));
    assert_eq!([count("write").expect("a series"), count("read").expect("a series")], [3, 2]);
    assert_eq!(node.wait_to_say_within("'lcs': Insufficient memory", 1, SOON), 1);
}
