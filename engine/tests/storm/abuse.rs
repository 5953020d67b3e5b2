//! Connections that are not normal clients: many idle ones, garbage, and a process that behaves like a peer.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use net::peer::{
    GroupBody, GroupMessage, PEER_VERSIONS, PeerEncoder, PeerEntry, PeerHello, Purpose, StoreInfo,
};
use net::version::Level;
use raft::Checksum;

use super::load::spawn;
use super::random::Random;
use super::site::DESCRIPTORS;
use crate::harness::Node;

/// Limit on the time for connecting to a port.
const DIAL_MAX: Duration = Duration::from_millis(200);
/// Number of connections held open: more than the node may have open files.
const CROWD: u64 = DESCRIPTORS + 1000;

fn ports(node: &Node) -> Vec<SocketAddr> {
    vec![node.binary, node.resp, node.resp_cluster, node.http]
}

fn dial(address: SocketAddr) -> Option<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, DIAL_MAX).ok()?;
    stream.set_write_timeout(Some(DIAL_MAX)).ok()?;
    Some(stream)
}

/// Opens connections to all client ports and keeps them open.
pub fn crowd(node: &Node, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
    let (ports, stop) = (ports(node), Arc::clone(stop));
    spawn("crowd", move || {
        let mut held = Vec::new();
        for port in ports.iter().cycle() {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            match dial(*port) {
                Some(connection) if (held.len() as u64) < CROWD => held.push(connection),
                _ => thread::sleep(Duration::from_millis(20)),
            }
        }
    })
}

/// Sends random bytes and truncated requests to all ports.
pub fn garbage(node: &Node, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
    let mut ports = ports(node);
    ports.push(node.peer);
    let (stop, mut random) = (Arc::clone(stop), Random::new(node.id));
    spawn("garbage", move || {
        let mut left_open = Vec::new();
        for port in ports.iter().cycle() {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let Some(mut connection) = dial(*port) else { continue };
            // The node may have closed the connection before it had read everything.
            let _ = connection.write_all(&nonsense(&mut random));
            // Close most of the connections immediately; keep some open without sending more.
            if random.below(4) == 0 && left_open.len() < 100 {
                left_open.push(connection);
            }
            thread::sleep(Duration::from_millis(2));
        }
    })
}

fn nonsense(random: &mut Random) -> Vec<u8> {
    let noise = |random: &mut Random| -> Vec<u8> {
        let length = random.below(4096);
        (0..length).map(|_| u8::try_from(random.below(256)).expect("a byte")).collect()
    };
    let beginning: &[u8] = match random.below(8) {
        0 => b"GET /v1/kv/x HTTP/1.1\r\nhost: half",
        1 => b"PUT /v1/kv/x HTTP/1.1\r\ncontent-length: 999999999999\r\n\r\n",
        2 => b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$1000000\r\nhalf",
        3 => b"*1000000000\r\n$-5\r\n",
        4 => b"RK\x01\x01",
        5 => b"RK\x01\x06",
        6 => b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        _ => b"",
    };
    let mut bytes = beginning.to_vec();
    if random.below(2) == 0 {
        bytes.extend(noise(random));
    }
    bytes
}

/// Connects as an unknown node or in the name of another one, and sends invalid messages.
pub fn foreign(node: &Node, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
    let (address, to, stop) = (node.peer, node.id, Arc::clone(stop));
    let mut random = Random::new(node.id);
    spawn("foreign", move || {
        while !stop.load(Ordering::Relaxed) {
            if let Some(mut connection) = dial(address) {
                // The node may have closed the connection before it had read everything.
                let _ = connection.write_all(&absurd(to, &mut random));
                thread::sleep(Duration::from_millis(20));
            }
        }
    })
}

fn absurd(to: u64, random: &mut Random) -> BytesMut {
    let hello = PeerHello {
        versions: PEER_VERSIONS,
        // The id of an unknown node or of one of the others.
        node: if random.below(2) == 0 { 90 + random.below(10) } else { 1 + to % 3 },
        core: 0,
        cluster_id: "tested".to_owned(),
        wants_core: 0,
        purpose: Purpose::Messages,
        store: StoreInfo { store: random.below(u64::MAX), settled: true, ..StoreInfo::default() },
        vote_hold_ms: 0,
        level: Level(u16::MAX),
        relay_to: None,
        run: None,
    };
    let huge = 1 << (20 + random.below(42));
    let body = match random.below(6) {
        0 => GroupBody::Heartbeat { commit: huge, round: 1 },
        1 => GroupBody::Vote { last_index: huge, last_term: huge, transfer: true },
        2 => GroupBody::TimeoutNow,
        3 => GroupBody::MapEpoch { epoch: huge, takes_changes: true },
        4 => GroupBody::Gone { index: huge },
        _ => {
            let entry = PeerEntry {
                term: huge,
                index: 2,
                kind: 0,
                data: Bytes::from_static(b"?"),
                checksum: Checksum::UNKNOWN,
            };
            GroupBody::Append { prev_index: 1, prev_term: 1, entries: vec![entry], commit: huge, round: 1 }
        }
    };
    let group = u32::try_from(random.below(5)).expect("few shards");
    let term = if random.below(2) == 0 { huge } else { 1 + random.below(5) };
    let message = GroupMessage { group, from: 1 + to % 3, to, term, body, time_ms: None };
    let mut bytes = BytesMut::new();
    let mut encoder = PeerEncoder::new(1 << 20, 1 << 24);
    encoder.hello(&hello, &mut bytes).expect("a hello is short");
    encoder.messages(&[message], &mut bytes).expect("a message is short");
    bytes
}
