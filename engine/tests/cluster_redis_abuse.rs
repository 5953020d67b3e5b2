//! Misbehaving clients on the Redis port: memory stays bounded, other clients are not affected, and errors
//! are clear.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::{Cluster, MIB, Node, Settings, encode_command, raise_open_files, time_limit, until};

/// Time within which a well-behaved client gets an answer, whatever the others do.
const SOON: Duration = Duration::from_secs(20);
/// Limit on the memory that one flood adds to a node: its queues, and what the allocator keeps.
const GROWTH_MAX: u64 = 160 * MIB;

/// A connection to the Redis port.
struct Redis {
    reader: BufReader<TcpStream>,
}

impl Redis {
    fn connect(address: SocketAddr) -> Redis {
        let stream = TcpStream::connect(address).expect("the node takes connections");
        stream.set_read_timeout(Some(SOON)).expect("a timeout can be set");
        stream.set_nodelay(true).expect("an option can be set");
        Redis { reader: BufReader::new(stream) }
    }

    fn stream(&self) -> &TcpStream {
        self.reader.get_ref()
    }

    fn send(&self, bytes: impl AsRef<[u8]>) {
        self.stream().write_all(bytes.as_ref()).expect("the node reads");
    }

    /// Reads the next line without its end; empty if the node has closed the connection.
    fn line(&mut self) -> String {
        let mut line = String::new();
        self.reader.read_line(&mut line).expect("an answer comes soon");
        line.trim_end().to_owned()
    }

    /// Reads everything until the node closes the connection.
    fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        match self.reader.read_to_end(&mut rest) {
            Ok(_) => {}
            // The node closed the connection before it had read everything.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
            Err(error) => panic!("the node neither answers nor closes: {error}"),
        }
        String::from_utf8_lossy(&rest).into_owned()
    }

    #[track_caller]
    fn expect(&mut self, request: &str, answer: &[&str]) {
        self.send(format!("{request}\r\n"));
        for line in answer {
            assert_eq!(self.line(), *line, "{request}");
        }
    }
}

/// Checks that another client is served quickly in every shard.
#[track_caller]
fn assert_others_are_served(node: &Node) {
    let mut other = Redis::connect(node.resp);
    let began = Instant::now();
    for number in 0..20 {
        other.expect(&format!("SET other{number} {number}"), &["+OK"]);
        other.expect(
            &format!("GET other{number}"),
            &[&format!("${}", number.to_string().len()), &number.to_string()],
        );
    }
    let took = began.elapsed();
    assert!(took < time_limit(Duration::from_secs(10)), "another client's 40 commands took {took:?}");
}

#[track_caller]
fn stays_small(cluster: &Cluster, before: &[u64]) {
    for (node, before) in cluster.nodes().iter().zip(before) {
        let grown = node.resident_bytes().saturating_sub(*before);
        println!("node {}: {} MiB more than before", node.id, grown / MIB);
        assert!(grown < GROWTH_MAX, "node {} has {} MiB more in use", node.id, grown / MIB);
    }
}

fn resident(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes().iter().map(Node::resident_bytes).collect()
}

fn started() -> Cluster {
    // On a busy machine, a flood may cause an election, which the commands must outlast.
    let cluster = Cluster::start(Settings { request_timeout_ms: 15_000, ..Settings::default() });
    cluster.wait_for_preferred_leaders();
    assert_others_are_served(cluster.node(1));
    cluster
}

#[test]
fn announced_data_that_is_never_sent_uses_no_memory() {
    let cluster = started();
    let node = cluster.node(1);
    let before = resident(&cluster);
    let mut client = Redis::connect(node.resp);
    client.send("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1073741824\r\n");
    assert_eq!(
        client.rest(),
        "-ERR Protocol error: invalid bulk length\r\n",
        "a gigabyte is refused with an error"
    );
    let mut client = Redis::connect(node.resp);
    client.send("*2147483647\r\n");
    assert_eq!(client.rest(), "-ERR Protocol error: invalid multibulk length\r\n");
    // The node waits for an announced value of allowed length, but does not allocate memory for it.
    let waiting: Vec<Redis> = (0..500)
        .map(|_| {
            let connection = Redis::connect(node.resp);
            connection.send("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\nonly the beginning");
            connection
        })
        .collect();
    assert_others_are_served(node);
    stays_small(&cluster, &before);
    drop(waiting);
    assert_others_are_served(node);
}

#[test]
fn a_hundred_thousand_commands_in_one_pipeline_are_answered_in_order() {
    const COUNT: usize = 100_000;
    let cluster = started();
    let before = resident(&cluster);
    let mut client = Redis::connect(cluster.node(1).resp);
    let sender = client.stream().try_clone().expect("a descriptor to spare");
    // Sends without waiting for any answer; the node may stop reading in the meantime.
    let sending = thread::spawn(move || {
        let increment = encode_command(&[b"INCR", b"pipelined"]);
        let all = increment.repeat(COUNT);
        (&sender).write_all(&all).expect("the node reads in the end");
    });
    for number in 1..=COUNT {
        assert_eq!(client.line(), format!(":{number}"));
    }
    sending.join().expect("the sender does not panic");
    stays_small(&cluster, &before);
    assert_others_are_served(cluster.node(2));
}

#[test]
fn a_client_that_never_reads_affects_no_other_client() {
    let cluster = started();
    let node = cluster.node(1);
    let value = vec![b'x'; 512 << 10];
    let mut client = Redis::connect(node.resp);
    client.send(encode_command(&[b"SET", b"large", &value]));
    assert_eq!(client.line(), "+OK");
    let before = resident(&cluster);
    // Five connections request ten gigabytes of answers.
    let request = encode_command(&[b"GET", b"large"]).repeat(4000);
    let slow_reader: Vec<Redis> = (0..5).map(|_| Redis::connect(node.resp)).collect();
    for connection in &slow_reader {
        connection.stream().set_nonblocking(true).expect("an option can be set");
        // The node may already have stopped reading.
        let _ = connection.stream().write(&request);
    }
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        assert_others_are_served(node);
        stays_small(&cluster, &before);
    }
    drop(slow_reader);
    assert_others_are_served(node);
}

#[test]
fn ten_thousand_idle_connections_cost_little() {
    const COUNT: usize = 10_000;
    let allowed = raise_open_files();
    assert!(allowed > 12_000, "only {allowed} descriptors are allowed here: ulimit -n");
    let cluster = started();
    let node = cluster.node(1);
    let before = resident(&cluster);
    let mut idle: Vec<Redis> = Vec::with_capacity(COUNT);
    for number in 0..COUNT {
        let mut connection = Redis::connect(node.resp);
        if number % 10 == 0 {
            connection.expect("PING", &["+PONG"]);
        }
        idle.push(connection);
    }
    assert_others_are_served(node);
    stays_small(&cluster, &before);
    // The idle connections still work.
    for connection in idle.iter_mut().step_by(500) {
        connection.expect("PING", &["+PONG"]);
    }
    drop(idle);
    until("the connections to be gone", SOON, || {
        assert_others_are_served(node);
        let open = node.open_files(|path| path.to_string_lossy().starts_with("socket:")).len();
        if open < 500 { Ok(()) } else { Err(format!("{open} sockets are open")) }
    });
}

#[test]
fn half_closed_sockets_and_typed_commands_are_answered() {
    let cluster = started();
    let node = cluster.node(1);
    let mut client = Redis::connect(node.resp);
    client.send("SET typed \"a b\\x21\"\r\nGET typed\r\n\r\nNOSUCH x\r\nPING\r\n");
    client.stream().shutdown(Shutdown::Write).expect("a socket can be half closed");
    let answers =
        "+OK\r\n$4\r\na b!\r\n-ERR unknown command 'NOSUCH', with args beginning with: 'x' \r\n+PONG\r\n";
    assert_eq!(client.rest(), answers, "everything is answered, then the node closes");
    // The client closes in the middle of a command, or immediately.
    for bytes in ["*2\r\n$3\r\nGET\r\n$10\r\nabc", "*1\r\n", "\"never ends", ""] {
        let mut client = Redis::connect(node.resp);
        client.send(bytes);
        client.stream().shutdown(Shutdown::Write).expect("a socket can be half closed");
        assert_eq!(client.rest(), "", "{bytes:?}");
    }
    // A client that leaves without waiting for the answers.
    for _ in 0..200 {
        Redis::connect(node.resp).send(encode_command(&[b"INCR", b"left"]).repeat(20));
    }
    assert_others_are_served(node);
}
