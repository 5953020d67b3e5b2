//! Redis clients as they are: those that connect in the first second, all at once, with large commands, with a
//! transaction around each pipeline, or with INFO every second. Each test is a case that users of similar
//! stores have reported.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use net::resp::Value;

use crate::harness::{
    Cluster, MIB, Redis, Settings, encode_command, key_in, noise, patient_client, text_of, until,
};

/// Settings like those of the shipped configuration.
pub fn as_shipped() -> Settings {
    Settings {
        value_bytes_max: 16 * MIB,
        segment_bytes: 64 * MIB,
        inflight_bytes_max: 64 * MIB,
        connection_bytes_max: 16 * MIB,
        peer_bytes_max: 64 * MIB,
        // Large commands take long on a busy machine.
        request_timeout_ms: 15_000,
        ..Settings::default()
    }
}

/// Returns the number of slots with an owner in a reply to `CLUSTER NODES`.
fn owned_slots(nodes: &str) -> u32 {
    let ranges = nodes.lines().flat_map(|line| line.split(' ').skip(8));
    let width = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        last.parse::<u32>().expect("a slot") - first.parse::<u32>().expect("a slot") + 1
    };
    ranges.map(width).sum()
}

#[test]
fn every_slot_has_an_owner_from_the_first_answer_on() {
    let mut cluster = Cluster::prepare(Settings { shards: 16, ..Settings::default() });
    cluster.start_all();
    for node in cluster.nodes() {
        let stream = until("a node to open its port", Duration::from_secs(30), || {
            TcpStream::connect(node.resp_cluster).map_err(|error| error.to_string())
        });
        drop(stream);
        let mut client = Redis::connect(node.resp_cluster);
        for _ in 0..20 {
            let nodes = text_of(client.ask("CLUSTER NODES"));
            assert_eq!(owned_slots(&nodes), 16384, "{nodes}");
            let Value::Array(slots) = client.ask("CLUSTER SLOTS") else { panic!() };
            assert_eq!(slots.len(), 16);
        }
    }
    cluster.wait_until_all_shards_have_leaders();
    // A node that has stopped is not reported as well.
    cluster.node_mut(3).kill();
    let mut client = Redis::connect(cluster.node(1).resp_cluster);
    until("the other nodes to notice", Duration::from_secs(20), || {
        let nodes = text_of(client.ask("CLUSTER NODES"));
        assert_eq!(owned_slots(&nodes), 16384, "{nodes}");
        let gone = nodes.lines().filter(|line| line.contains("master,fail") && line.contains("disconnected"));
        if gone.count() == 1 { Ok(()) } else { Err(nodes) }
    });
}

#[test]
fn a_thousand_clients_at_once_are_served_at_once() {
    let cluster = Cluster::start(Settings::default());
    let node = cluster.node(1);
    for (port, request) in [
        (node.resp, "PING\r\n"),
        (node.resp_cluster, "PING\r\n"),
        (node.http, "GET /health HTTP/1.1\r\nhost: node\r\n\r\n"),
    ] {
        let repeated = connect_all(port, request, 1000);
        assert_eq!(repeated, 0, "{port}: the kernel ignored packets, and these clients waited for a second");
    }
}

/// Opens connections at the same time and sends a request on each. Returns the number of clients that had to
/// repeat a packet. The kernel ignores packets of new connections while too many wait to be accepted.
fn connect_all(port: SocketAddr, request: &str, count: usize) -> usize {
    let all_started = Barrier::new(count);
    std::thread::scope(|scope| {
        let connect = |_| {
            scope.spawn(|| {
                all_started.wait();
                let mut stream = TcpStream::connect(port).expect("the port is open");
                stream.write_all(request.as_bytes()).expect("the node reads");
                let received = stream.read(&mut [0; 1024]).expect("a reply");
                assert!(received > 0, "the node closed the connection");
                (repeated_packets(&stream), stream)
            })
        };
        let connecting: Vec<_> = (0..count).map(connect).collect();
        let open: Vec<_> = connecting.into_iter().map(|it| it.join().expect("a reply")).collect();
        open.iter().filter(|(repeated, _)| *repeated > 0).count()
    })
}

/// Returns the number of packets that the kernel has sent again on a connection, including the first one.
fn repeated_packets(stream: &TcpStream) -> u32 {
    // SAFETY: all fields are integers, so zeros are valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).expect("a small structure");
    // SAFETY: getsockopt(2) writes at most `length` bytes to `info`, and both outlive the call.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    info.tcpi_total_retrans
}

/// Sends one command with long arguments, and returns the reply.
fn ask_long(port: SocketAddr, args: &[&[u8]]) -> Value {
    let mut client = Redis::connect(port);
    client.stream.write_all(&encode_command(args)).expect("the node reads");
    client.read().expect("an answer before the end")
}

#[test]
fn large_commands_are_executed_or_the_limit_is_named() {
    let cluster = Cluster::start(as_shipped());
    cluster.wait_for_preferred_leaders();
    let (plain, value) = (cluster.node(1).resp, vec![b'v'; 4 << 20]);
    // Two such values fit into the one step of a shard.
    let (map, shards) = (cluster.map(), 1..=cluster.settings.shards);
    let keys = shards.flat_map(|shard| ["long", "wide"].map(|prefix| key_in(&map, shard, prefix)));
    let keys: Vec<String> = keys.map(|key| String::from_utf8_lossy(&key).into_owned()).collect();
    let mset = |keys: &[String]| {
        let pairs = keys.iter().flat_map(|key| [key.as_bytes(), &value[..]]);
        ask_long(plain, &std::iter::once(&b"MSET"[..]).chain(pairs).collect::<Vec<_>>())
    };
    assert_eq!(mset(&keys), Value::OK);
    let mut client = Redis::connect(plain);
    for key in &keys {
        assert_eq!(client.ask(&format!("STRLEN {key}")), Value::Integer(4 << 20), "{key}");
    }
    let together: Vec<String> = keys.iter().map(|key| format!("{{a}}{key}")).collect();
    let refused = text_of(mset(&together));
    assert!(refused.starts_with("ERR ") && refused.contains("limits.value_bytes_max"), "{refused}");
    let many: Vec<String> = (0..15).map(|number| format!("many{number}")).collect();
    let refused = text_of(mset(&many));
    assert!(refused.contains("too big request") && refused.contains("50331648"), "{refused}");

    assert_eq!(client.ask("MULTI"), Value::OK);
    let commands: Vec<String> = (0..41_000).map(|number| format!("SET {{t}}{number} {number}")).collect();
    for commands in commands.chunks(1000) {
        let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
        let queued = client.ask_all(&commands);
        assert!(queued.iter().all(|reply| *reply == Value::Simple("QUEUED".into())));
    }
    match client.ask("EXEC") {
        Value::Array(replies) => {
            assert_eq!((replies.len(), replies.iter().all(|reply| *reply == Value::OK)), (41_000, true));
        }
        other => panic!("the transaction was not executed: {other:?}"),
    }
}

#[test]
fn longest_value_passes_every_node_and_interface() {
    let cluster = Cluster::start(Settings { one_shard: true, shards: 2, ..as_shipped() });
    let (value, client) = (noise(1, 16 << 20), patient_client(&cluster));
    let stored = Value::bulk(value.clone());
    for (node, next) in [(1, 2), (2, 3), (3, 1)].map(|(one, next)| (cluster.node(one), cluster.node(next))) {
        let key = format!("k{}", node.id);
        for (to, from) in [(node.resp_one_shard, next.resp_one_shard), (node.resp, next.resp)] {
            assert_eq!(ask_long(to, &[b"SET", key.as_bytes(), &value, b"EX", b"600"]), Value::OK);
            assert!(ask_long(from, &[b"GET", key.as_bytes()]) == stored);
        }
    }
    client.put("binary", value.clone()).expect("a write");
    assert!(client.get("binary").expect("a read").expect("a value").data == value);
}

#[test]
fn info_does_not_depend_on_the_number_of_keys() {
    let cluster = Cluster::start(Settings { shards: 16, ..as_shipped() });
    cluster.wait_for_preferred_leaders();
    let mut client = Redis::connect(cluster.node(1).resp);
    let number = |info: &str| -> u64 {
        let line = info.lines().find_map(|line| line.strip_prefix("db0:keys="));
        line.and_then(|line| line.split(',').next()).map_or(0, |keys| keys.parse().expect("a number"))
    };
    let mut wait_for = |keys: u64| {
        // The node counts its own replicas. If a count misses keys, the next one follows after 50 times its duration.
        cluster.wait_until_caught_up(1, Duration::from_secs(30));
        until("INFO to count the keys", Duration::from_secs(180), || {
            let found = number(&text_of(client.ask("INFO")));
            if found == keys { Ok(()) } else { Err(format!("{found} keys instead of {keys}")) }
        });
    };
    let mut writer = Redis::connect(cluster.node(2).resp);
    assert_eq!(writer.ask("SET one 1"), Value::OK);
    wait_for(1);
    let info = text_of(writer.ask("INFO server"));
    assert!(info.contains("redis_mode:standalone"), "{info}");
    let requests = || cluster.node(1).status().expect("it runs").cores[0].counters.requests;
    let requests_per_count = u64::from(cluster.settings.shards);

    const KEYS: u64 = 300_000;
    for first in (0..KEYS).step_by(10_000) {
        let pairs: Vec<String> = (first..first + 10_000).map(|key| format!("key:{key} v")).collect();
        assert_eq!(writer.ask(&format!("MSET {}", pairs.join(" "))), Value::OK);
    }
    wait_for(KEYS + 1);
    let time_a_count = |_| {
        let begun = Instant::now();
        assert_eq!(client.ask("DBSIZE"), Value::Integer(i64::try_from(KEYS + 1).expect("few")));
        begun.elapsed()
    };
    let count_time = (0..3).map(time_a_count).min().expect("three");
    // A count of so many keys is followed by a pause of 50 times its length, however often clients ask.
    let (before, begun) = (requests(), Instant::now());
    while begun.elapsed() < 15 * count_time {
        assert_eq!(number(&text_of(client.ask("INFO"))), KEYS + 1);
    }
    let counts = (requests() - before) / requests_per_count;
    assert!(counts <= 3, "INFO has read all keys {counts} times");
    // INFO waits at most 20 ms for a count. So on a machine that needs longer, it does not show the newest key.
    let has_not_waited = (1..=20).any(|added| {
        assert_eq!(writer.ask(&format!("SET added:{added} v")), Value::OK);
        cluster.wait_until_caught_up(1, Duration::from_secs(30));
        let begun = Instant::now();
        number(&text_of(client.ask("INFO"))) < KEYS + 1 + added || begun.elapsed() < Duration::from_millis(30)
    });
    assert!(has_not_waited, "every INFO has waited for a long count");
}

#[test]
fn a_pipeline_in_a_transaction_has_the_same_replies_through_every_node() {
    let pipeline = ["MULTI", "SET foo 1", "SET bar 2", "INCR foo", "MGET foo bar", "EXEC"];
    let bulk = |text: &'static str| Value::Bulk(text.into());
    let cluster = Cluster::start(Settings::default());
    for node in cluster.nodes() {
        let mut client = Redis::connect(node.resp);
        client.ask("FLUSHALL");
        let reply = client.ask_all(&pipeline).pop().expect("six replies");
        let read = Value::Array(vec![bulk("2"), bulk("2")]);
        assert_eq!(reply, Value::Array(vec![Value::OK, Value::OK, Value::Integer(2), read]));
    }
}

#[test]
fn strings_of_newer_servers_are_restored() {
    let cluster = Cluster::start(Settings::default());
    // DUMP of `ABC` by Kvrocks, in version 12 of the format.
    let newer = b"\x00\x03ABC\x0c\x00\x8a\x95H\n\x1a\xf2\x0eO";
    assert_eq!(ask_long(cluster.node(1).resp, &[b"RESTORE", b"key", b"0", newer]), Value::OK);
    let mut client = Redis::connect(cluster.node(2).resp);
    assert_eq!(client.ask("GET key"), Value::Bulk("ABC".into()));
    assert!(text_of(client.ask("RESTORE other 0 1234567890abcdef")).starts_with("ERR DUMP payload version"));
}

#[test]
fn a_client_that_reads_late_gets_all_replies() {
    let cluster = Cluster::start(as_shipped());
    cluster.wait_for_preferred_leaders();
    let mut client = Redis::connect(cluster.node(1).resp);
    assert_eq!(client.ask(&format!("SET key {}", "v".repeat(1000))), Value::OK);
    // The replies to this pipeline fit the limit on unread ones, which docs/redis.md names.
    let pipeline = "GET key\r\n".repeat(15_000);
    client.stream.write_all(pipeline.as_bytes()).expect("the node reads before its replies are read");
    let mut received = 0;
    let mut buffer = vec![0; 1 << 20];
    while received < 15_000 * 1009 {
        received += client.stream.read(&mut buffer).expect("all replies");
    }
    assert_eq!(received, 15_000 * 1009);
}
