//! The cores of a node start at different times, and the first one accepts connections at once.

use std::fs;
use std::io::Write;
use std::net::TcpStream;

use net::resp::Value;

use crate::harness::{Cluster, Node, Redis, SOON, Settings, until};

const CORES: u32 = 4;

fn start() -> Cluster {
    Cluster::start(Settings { nodes: 1, cores: CORES, shards: 7, ..Settings::default() })
}

/// Connects a Redis client and an HTTP client for each core as soon as the ports are open, which is before any core
/// serves.
fn connect_early(node: &Node) -> (Vec<Redis>, Vec<TcpStream>) {
    let connect = |address| {
        until("the port to be open", SOON, || TcpStream::connect(address).map_err(|error| error.to_string()))
    };
    drop(connect(node.resp));
    let redis = (0..CORES).map(|_| Redis::connect(node.resp)).collect();
    let mut http: Vec<TcpStream> = (0..CORES).map(|_| connect(node.http)).collect();
    // The node may have closed the connection already.
    http.iter_mut().for_each(|stream| drop(stream.write_all(b"GET /health HTTP/1.1\r\n\r\n")));
    (redis, http)
}

#[test]
fn a_node_with_several_cores_starts_while_clients_connect() {
    let mut cluster = start();
    let node = cluster.node_mut(1);
    for round in 0..4 {
        if round % 2 == 0 {
            node.kill();
        } else {
            assert!(node.stop(SOON).success());
        }
        // The kernel closes the listeners of a process with io_uring some time after its end.
        until("the port to be closed", SOON, || TcpStream::connect(node.resp).err().ok_or_else(String::new));
        node.start();
        let (redis, _http) = connect_early(node);
        for mut client in redis {
            assert_eq!(client.ask("PING"), Value::Simple("PONG".into()));
        }
        assert!(node.is_running());
    }
}

#[test]
fn a_core_that_cannot_start_ends_the_node_with_its_error() {
    let mut cluster = start();
    let node = cluster.node_mut(1);
    node.kill();
    let log = node.wal_dir(CORES - 1);
    fs::rename(&log, log.with_extension("away")).expect("the core has a log");
    for round in 1..=3 {
        node.start();
        let status = node.wait_exit(SOON);
        assert!(status.code().is_some_and(|code| code != 0), "{status}");
        assert_eq!(node.says("its log is missing"), round);
    }
}
