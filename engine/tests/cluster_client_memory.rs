//! Slow readers and unfinished requests stay within the memory that a node has for its clients.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use net::protocol::{Answer, Op};
use net::resp::{Value, Version, encode};

use crate::client::Http;
use crate::harness::{
    Cluster, MIB, Node, Redis, SOON, Said, Settings, Signal, Wire, cut_at, encode_command, get_op, put_op,
    raise_open_files, until,
};

const VALUE_BYTES: usize = 1 << 20;
const CLOSED: &str = "closed a client connection";

/// One node with one shard. With two cores, half of the connections are on the core without the shard.
fn single() -> Settings {
    Settings { cores: 2, request_timeout_ms: 30_000, ..Settings::single(1) }
}

fn start_with_limit(settings: Settings, client_bytes_max: u64) -> Cluster {
    let mut cluster = Cluster::prepare(settings);
    for node in cluster.nodes() {
        node.edit_config("[limits]\n", &format!("[limits]\nclient_bytes_max = {client_bytes_max}\n"));
    }
    cluster.start_until_led();
    cluster
}

/// Checks the highest memory use of a node against the total that `ringkv doctor` states for it.
#[track_caller]
fn assert_within_stated_total(node: &Node) {
    let text = Said::run(&mut node.command("doctor")).out;
    let stated = text.split("may use ").nth(1).and_then(|rest| rest.split(' ').next()?.parse::<u64>().ok());
    let (stated, peak) =
        (stated.unwrap_or_else(|| panic!("no total in {text}")), node.resident_peak_bytes() / MIB);
    println!("the node has used {peak} MiB of {stated} MiB");
    assert!(peak <= stated, "the node has used {peak} MiB, but doctor states {stated} MiB");
}

fn bulk(bytes: &[u8]) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes))
}

fn encoded(value: &Value) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    encode(value, Version::Resp2, &mut bytes);
    bytes.to_vec()
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the node takes connections");
    stream.set_read_timeout(Some(SOON)).and(stream.set_write_timeout(Some(SOON))).expect("a socket");
    stream
}

#[track_caller]
fn expect(stream: &mut TcpStream, expected: &[u8]) {
    let mut reply = vec![0; expected.len()];
    stream.read_exact(&mut reply).expect("a reply");
    assert!(reply == expected, "{:?}", String::from_utf8_lossy(&reply[..reply.len().min(200)]));
}

/// Stores a value of the largest size as `large`, and returns the reply to a `GET` of it.
fn store_large(node: &Node) -> Vec<u8> {
    let (mut stream, value) = (connect(node.resp), vec![b'v'; VALUE_BYTES]);
    stream.write_all(&encode_command(&[b"SET", b"large", &value])).expect("the node reads");
    expect(&mut stream, b"+OK\r\n");
    encoded(&bulk(&value))
}

/// Well-behaved clients of all protocols, which keep their connections.
struct Others {
    redis: Redis,
    binary: Wire,
    http: Http,
}

impl Others {
    fn connect(node: &Node) -> Others {
        let redis = Redis::connect(node.resp);
        let binary = node.wire();
        Others { redis, binary, http: Http::connect(node.http, SOON) }
    }

    #[track_caller]
    fn assert_served(&mut self) {
        assert_eq!(self.redis.ask_all(&["SET other 1", "GET other"]), [Value::OK, bulk(b"1")]);
        let read = self.binary.call(1, get_op("other"));
        assert!(matches!(read, Ok(Answer::Value { value: Some(_), .. })), "{read:?}");
        let written = self.http.request("PUT", "/v1/kv/other", &[], b"2");
        assert!((200..300).contains(&written.status), "{written:?}");
        assert_eq!(self.http.get("/v1/kv/other").body, b"2");
    }
}

/// Opens a connection of one of the protocols that requests 40 long values and reads nothing.
fn slow_reader(node: &Node, number: usize) -> TcpStream {
    match number % 3 {
        0 => sent(connect(node.resp), &encode_command(&[b"GET", b"large"]).repeat(40)),
        1 => sent(connect(node.http), &b"GET /v1/kv/large HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(40)),
        _ => sent_binary(node, &vec![get_op("large"); 40], 0),
    }
}

/// Opens a connection of one of the protocols that sends a long request, or a transaction, without its end.
fn unfinished_request(node: &Node, number: usize) -> TcpStream {
    let value = vec![b'u'; VALUE_BYTES - 1_000];
    let set = encode_command(&[b"SET", b"unfinished", &value]);
    let head =
        format!("PUT /v1/kv/unfinished HTTP/1.1\r\nhost: localhost\r\ncontent-length: {VALUE_BYTES}\r\n\r\n");
    match number % 4 {
        0 => sent(connect(node.resp), &set[..set.len() - 10]),
        1 => sent(connect(node.resp), &[b"MULTI\r\n", &set[..]].concat()),
        2 => sent(connect(node.http), &[head.as_bytes(), &value].concat()),
        _ => sent_binary(node, &[put_op("unfinished", value)], 10),
    }
}

fn sent_binary(node: &Node, requests: &[Op], missing_bytes: usize) -> TcpStream {
    let mut wire = node.wire();
    let frames: Vec<u8> =
        requests.iter().map(|op| wire.encode(1, 0, op.clone()).1).collect::<Vec<_>>().concat();
    sent(wire.stream().try_clone().expect("a descriptor"), &frames[..frames.len() - missing_bytes])
}

/// Sends the bytes, unless the node closes the connection first.
fn sent(mut stream: TcpStream, bytes: &[u8]) -> TcpStream {
    stream.set_write_timeout(Some(SOON)).expect("a socket");
    if let Err(error) = stream.write_all(bytes) {
        assert!(matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{error}");
    }
    stream
}

/// Waits until the node holds almost no memory for clients.
#[track_caller]
fn wait_for_free_memory(node: &Node) {
    until("the memory to be free", SOON, || match node.metric("ringkv_client_bytes").unwrap() {
        ..MIB => Ok(()),
        bytes => Err(format!("{bytes} bytes")),
    });
}

#[test]
fn a_thousand_slow_readers_and_a_thousand_unfinished_requests_end_nothing() {
    raise_open_files();
    let mut cluster = start_with_limit(Settings { connections_max: 2_500, ..single() }, 64 * MIB);
    let node = cluster.node(1);
    let large = store_large(node);
    let mut others = Others::connect(node);
    let mut flood = Vec::new();
    for number in 0..1_000 {
        flood.push(slow_reader(node, number));
        flood.push(unfinished_request(node, number));
        if number % 100 == 0 {
            others.assert_served();
        }
    }
    others.assert_served();
    assert_within_stated_total(node);
    let closed = node.metric("ringkv_client_memory_closed_total").unwrap();
    assert!(closed > 1_000, "{closed}");
    let lines = node.wait_to_say(CLOSED, 1);
    assert!(lines < 50, "{lines} lines for {closed} connections");
    drop(flood);
    wait_for_free_memory(node);
    expect(&mut sent(connect(node.resp), b"GET large\r\n"), &large);
    assert!(cluster.node_mut(1).is_running());
}

#[test]
fn fifty_slow_readers_stay_within_the_stated_total_and_get_their_replies() {
    let cluster =
        Cluster::start(Settings { connection_bytes_max: 16 * MIB, connections_max: 100, ..single() });
    let node = cluster.node(1);
    let large = store_large(node);
    let mut readers: Vec<TcpStream> = (0..50).map(|_| slow_reader(node, 0)).collect();
    let mut others = Others::connect(node);
    let mut before = 0;
    until("the node to stop growing", SOON, || {
        (0..10).for_each(|_| others.assert_served());
        let now = node.resident_bytes();
        let grown = now.saturating_sub(std::mem::replace(&mut before, now));
        if now > 300 * MIB && grown < MIB { Ok(()) } else { Err(format!("{now} bytes")) }
    });
    assert_within_stated_total(node);
    for reader in readers.iter_mut().step_by(10) {
        (0..40).for_each(|_| expect(reader, &large));
    }
    assert_eq!(node.says(CLOSED), 0);
}

#[test]
fn replies_are_freed_as_a_slow_client_reads_them() {
    let cluster = Cluster::start(single());
    let node = cluster.node(1);
    let large = store_large(node);
    let before = node.resident_peak_bytes();
    let mut reader = sent(connect(node.resp), &encode_command(&[b"GET", b"large"]).repeat(300));
    for _ in 0..300 {
        expect(&mut reader, &large);
        std::thread::sleep(Duration::from_millis(10));
    }
    let grown = (node.resident_peak_bytes() - before) / MIB;
    assert!(grown < 64, "the node has grown by {grown} MiB");
}

#[test]
fn a_client_that_reads_only_after_it_has_sent_everything_is_answered() {
    const COUNT: usize = 3_000;
    let settings =
        Settings { raft: "election_timeout_ms = 3000", request_timeout_ms: 30_000, ..Settings::default() };
    let cluster = Cluster::start(settings);
    let value = |key: usize| format!("{key:16}").repeat(1 << 10).into_bytes();
    let pair = |number: usize| {
        let key = format!("key{number}").into_bytes();
        [encode_command(&[b"SET", &key, &value(number)]), encode_command(&[b"GET", &key])].concat()
    };
    let mut stream = connect(cluster.node(1).resp);
    stream.write_all(&(0..COUNT).map(pair).collect::<Vec<_>>().concat()).expect("the node reads everything");
    for number in 0..COUNT {
        expect(&mut stream, b"+OK\r\n");
        expect(&mut stream, &encoded(&bulk(&value(number))));
    }
}

#[test]
fn a_pipeline_beyond_the_limit_of_the_node_is_closed_with_a_log_line() {
    let cluster = start_with_limit(single(), 32 * MIB);
    let node = cluster.node(1);
    let mut others = Others::connect(node);
    let echo = encode_command(&[b"ECHO", &vec![b'e'; 64 << 10]]);
    let mut stream = connect(node.resp);
    let address = stream.local_addr().expect("a socket").to_string();
    let error =
        (0..2_000).find_map(|_| stream.write_all(&echo).err()).expect("the node does not take 125 MiB");
    assert!(matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{error}");
    until("a log line with the client and the setting", SOON, || {
        let log = node.log();
        let names_all =
            |line: &str| [CLOSED, &address, "client_bytes_max"].iter().all(|it| line.contains(it));
        if log.lines().any(names_all) { Ok(()) } else { Err(log) }
    });
    assert_eq!(node.metric("ringkv_client_memory_closed_total").unwrap(), 1);
    others.assert_served();
}

#[test]
fn idle_connections_free_the_buffers_of_their_last_requests() {
    let cluster = Cluster::start(single());
    let node = cluster.node(1);
    let value = Bytes::from(vec![b'v'; VALUE_BYTES / 2]);
    let used = |_| {
        let mut wire = node.wire();
        assert!(wire.call(1, put_op("key", value.clone())).is_ok() && wire.call(1, get_op("key")).is_ok());
        let mut redis = sent(connect(node.resp), &encode_command(&[b"ECHO", &value]));
        expect(&mut redis, &encoded(&bulk(&value)));
        (wire, redis)
    };
    let mut idle: Vec<(Wire, TcpStream)> = (0..20).map(used).collect();
    wait_for_free_memory(node);
    assert!(idle.iter_mut().all(|(wire, _)| wire.call(1, get_op("key")).is_ok()));
}

/// Returns the CPU time of all threads of a node, in nanoseconds.
fn cpu_ns(node: &Node) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("the node runs");
    let of_thread = |thread: fs::DirEntry| {
        fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok()
    };
    threads.flatten().filter_map(of_thread).sum()
}

/// Stores 40 MiB twice on a new node, in requests of `mib` MiB. Returns the microseconds of CPU time per request, for each time.
/// The total is the same for all sizes, because it decides how many segments the log must create.
fn cost_of_mset(mib: usize) -> [u64; 2] {
    const KEYS: usize = 40 << 10;
    // The part of each shard must fit into one entry.
    let settings =
        Settings { cores: 1, shards: 64, engine: "memory", inflight_bytes_max: 64 * MIB, ..single() };
    let cluster = Cluster::start(settings);
    let node = cluster.node(1);
    let request = |first: usize| {
        let pair = |key: usize| [bulk(format!("{key:05}").as_bytes()), bulk(&[b'v'; 1 << 10])];
        let pairs = (first..first + (mib << 10)).flat_map(pair);
        encoded(&Value::Array(std::iter::once(bulk(b"MSET")).chain(pairs).collect()))
    };
    let requests: Vec<_> = (0..KEYS).step_by(mib << 10).map(request).collect();
    let mut stream = connect(node.resp);
    let costs = [(); 2].map(|()| {
        let before = cpu_ns(node);
        for request in &requests {
            stream.write_all(request).expect("the node reads");
            expect(&mut stream, b"+OK\r\n");
        }
        cpu_ns(node).saturating_sub(before) / 1_000 / requests.len() as u64
    });
    let replies = Redis::connect(node.resp).ask_all(&["DBSIZE", "STRLEN 40959"]);
    assert_eq!(replies, [Value::Integer(KEYS as i64), Value::Integer(1 << 10)]);
    costs
}

/// Prints the CPU times as a benchmark. A unit test in `connection/receive.rs` counts the bytes that are copied.
#[test]
fn requests_of_4_and_40_mib_are_stored() {
    for _ in 0..3 {
        let (short, long) = (cost_of_mset(4), cost_of_mset(40));
        println!("µs of CPU time for new keys, and for the same again: 4 MiB {short:?}, 40 MiB {long:?}");
    }
}

#[test]
fn commands_that_wait_for_a_leader_keep_no_receive_buffers() {
    raise_open_files();
    let cluster = Cluster::start(Settings { nodes: 3, cores: 1, ..single() });
    (2..=3).for_each(|id| cluster.node(id).signal(Signal::Stop));
    let node = cluster.node(1);
    let (mut busy, value) = (connect(node.resp), vec![b'v'; 50 << 10]);
    let mut waiting: Vec<TcpStream> = (0..800).map(|_| connect(node.resp)).collect();
    Redis::connect(node.resp).ask_all(&["ECHO accepted"]);
    let before = node.resident_bytes();
    for number in 0..2_000 {
        let stream = &mut waiting[number % 800];
        stream
            .set_nodelay(true)
            .and_then(|()| stream.write_all(&encode_command(&[b"SET", b"k", b"v"])))
            .expect("it reads");
        // This uses up the rest of the buffer that all connections share.
        busy.write_all(&encode_command(&[b"ECHO", &value])).expect("the node reads");
        expect(&mut busy, &encoded(&bulk(&value)));
    }
    let grown = node.resident_bytes().saturating_sub(before) / MIB;
    assert!(grown < 32, "2,000 short commands take {grown} MiB");
    let read = waiting[0].set_nonblocking(true).and_then(|()| waiting[0].read(&mut [0]));
    assert!(read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "the commands did not wait");
}

#[test]
fn tracking_client_keeps_no_keys_of_refused_commands() {
    let cluster = start_with_limit(Settings { cores: 1, ..single() }, 16 * MIB);
    let node = cluster.node(1);
    let (mut client, get) = (Redis::connect(node.resp), format!("GET {}", "k".repeat(60_000)));
    until("tracking", SOON, || match client.ask_all(&["CLIENT TRACKING ON", "PING"]).remove(0) {
        Value::Error(text) => Err(text),
        _ => Ok(()),
    });
    assert_eq!(client.ask("MULTI"), Value::OK);
    let before = node.resident_peak_bytes();
    let refused = (0..2_000).filter(|_| matches!(client.ask(&get), Value::Error(_))).count();
    let grown = node.resident_peak_bytes().saturating_sub(before) / MIB;
    assert!(refused > 1_900 && grown < 16, "{refused} refusals take {grown} MiB");
}

/// Returns the number of clients whose command has found nothing, and waits.
fn blocked_clients(client: &mut Redis) -> usize {
    let Value::Bulk(info) = client.ask("INFO clients") else { panic!("no text") };
    let info = String::from_utf8_lossy(&info);
    let count = info.lines().find_map(|line| line.strip_prefix("blocked_clients:")?.parse().ok());
    count.expect("a number")
}

fn pop_from(queues: usize) -> String {
    (0..queues).fold("BRPOP".to_owned(), |line, number| format!("{line} queue:{number}")) + " 0"
}

#[test]
fn idle_workers_of_many_queues_wait_within_the_limit_or_are_refused() {
    const WORKERS: usize = 200;
    let cluster = start_with_limit(Settings { shards: 4, cores: 1, ..single() }, 32 * MIB);
    let node = cluster.node(1);
    let (mut other, pop) = (Redis::connect(node.resp), pop_from(1_024));
    other.insist("BRPOP a b 0.001");
    let before = node.resident_peak_bytes();
    let mut workers = Vec::from_iter((0..WORKERS).map(|_| Redis::connect(node.resp)));
    for worker in &mut workers {
        worker.send(&[&pop]);
        worker.stream.set_nonblocking(true).expect("a socket");
    }
    until("each worker to wait or be refused", SOON, || {
        workers.retain_mut(|worker| {
            let is_refused = worker.stream.peek(&mut [0]).is_ok();
            assert!(
                !is_refused
                    || matches!(worker.read(), Some(Value::Error(it)) if it.contains("client_bytes_max"))
            );
            !is_refused
        });
        let blocked = blocked_clients(&mut other);
        if blocked == workers.len() { Ok(()) } else { Err(format!("{blocked} of {}", workers.len())) }
    });
    let grown = (node.resident_peak_bytes() - before) / MIB;
    assert!((10..WORKERS).contains(&workers.len()) && grown < 48, "{} take {grown} MiB", workers.len());
    // Workers of few queues still have room, and those that wait are served.
    assert!(!matches!(other.ask("BRPOP a b c d 0.01"), Value::Error(_)));
    assert_eq!(
        other.ask(&format!("LPUSH queue:1023{}", " job".repeat(workers.len()))),
        Value::Integer(workers.len() as i64)
    );
    for worker in &mut workers {
        worker.stream.set_nonblocking(false).expect("a socket");
        assert_eq!(worker.read(), Some(Value::Array(vec![bulk(b"queue:1023"), bulk(b"job")])));
    }
    wait_for_free_memory(node);
}

#[test]
fn workers_of_many_queues_wait_through_a_split() {
    let cluster = Cluster::start(Settings { shards: 1, ..Settings::steady() });
    let mut other = Redis::connect(cluster.node(1).resp);
    let start = |node: &Node| {
        let mut worker = Redis::connect(node.resp);
        worker.insist("BRPOP a b 0.001");
        worker.send(&[&pop_from(100)]);
        let mut observer = Redis::connect(node.resp);
        until("the wait", SOON, || {
            if blocked_clients(&mut observer) == 1 { Ok(()) } else { Err(String::new()) }
        });
        worker
    };
    let mut workers = Vec::from_iter(cluster.nodes().iter().map(start));
    cut_at(&cluster, 8_192);
    let queues = [true, false, true].map(|is_high| {
        let names = (0..100).map(|number| format!("queue:{number}"));
        names
            .rev()
            .find(|name| (net::slot::slot_of(name.as_bytes()) > 8_191) == is_high)
            .expect("each half has one")
    });
    queues
        .iter()
        .for_each(|queue| assert!(matches!(other.ask(&format!("LPUSH {queue} job")), Value::Integer(_))));
    for worker in &mut workers {
        assert!(matches!(worker.read(), Some(Value::Array(popped)) if popped[1] == bulk(b"job")));
    }
}
