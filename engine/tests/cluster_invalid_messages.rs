//! A broken node, a process that impersonates one, and garbage on every port: no node ends, no invalid state
//! is kept, and well-behaved clients are served.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::map::encode_map;
use net::peer::{AppendResult, GroupBody, GroupMessage, MapChange, PeerEntry, ShardReport};
use net::protocol::{Answer, Mutation, Op, WriteConsistency};
use raft::Checksum;

use crate::harness::{Cluster, FakePeer, MIB, Settings, Wire, key_in, until};

/// Time within which nodes agree again after invalid messages.
const SOON: Duration = Duration::from_secs(30);
/// Upper bound for terms and epochs that a cluster reaches in a test, or that a single message may cause.
const SANE_MAX: u64 = 1 << 42;

/// Writes to every shard.
#[track_caller]
fn takes_writes(cluster: &Cluster) {
    // While a node still accepts a flood of connections, one of them may displace a client that has not sent its hello yet.
    let map = until("a client to get in", SOON, || {
        Wire::connect(cluster.node(1).binary, None)
            .map(|(_, hello)| hello.map)
            .map_err(|error| error.to_string())
    });
    for shard in 1..=cluster.settings.shards {
        let key = key_in(&map, shard, "after-");
        until("a shard to take writes", SOON, || {
            let leader = *cluster.leaders()?.get(&shard).ok_or("no leader")?;
            let (mut wire, _) =
                Wire::connect(cluster.node(leader).binary, None).map_err(|error| error.to_string())?;
            let mutation = Mutation::Put { key: key.clone(), value: "v".into(), ttl_ms: None };
            let op =
                Op::Write { session: None, consistency: WriteConsistency::Strong, mutations: vec![mutation] };
            match wire.call(shard, op) {
                Ok(Answer::Written { .. }) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

const EXTREMES: [u64; 8] = [0, 1, 3, 1 << 32, 1 << 40, 1 << 62, u64::MAX >> 1, u64::MAX];

/// Returns messages of every kind about position `at`.
fn bodies(at: u64, node: u64) -> Vec<GroupBody> {
    let entry = |index: u64| PeerEntry {
        term: at,
        index,
        kind: 0,
        data: Bytes::from_static(b"nonsense"),
        checksum: Checksum::UNKNOWN,
    };
    let report = ShardReport {
        shard: u32::try_from(at).unwrap_or(u32::MAX),
        term: at,
        index: at,
        leader: node,
        voters: vec![node, at],
        ..ShardReport::default()
    };
    vec![
        GroupBody::PreVote { last_index: at, last_term: at, committed: (at, at), witnesses: [at].into() },
        GroupBody::PreVoteResponse { granted: true },
        GroupBody::Vote { last_index: at, last_term: at, transfer: false },
        GroupBody::VoteResponse { granted: true },
        GroupBody::Append { prev_index: at, prev_term: at, entries: Vec::new(), commit: at, round: at },
        GroupBody::Append {
            prev_index: at >> 1,
            prev_term: at,
            entries: vec![entry((at >> 1) + 1)],
            commit: at,
            round: 1,
        },
        GroupBody::AppendResponse { result: AppendResult::Accepted { match_index: at }, round: at },
        GroupBody::AppendResponse {
            result: AppendResult::Rejected { rejected_index: at, hint_index: at, hint_term: at },
            round: at,
        },
        GroupBody::Heartbeat { commit: at, round: at },
        GroupBody::HeartbeatResponse { round: at },
        GroupBody::ReadIndex { context: at },
        GroupBody::ReadIndexResponse { context: at, index: Some(at) },
        GroupBody::TimeoutNow,
        GroupBody::Join,
        GroupBody::Invite,
        GroupBody::Gone { index: at },
        GroupBody::Reports(vec![report]),
        GroupBody::MapEpoch { epoch: at, takes_changes: false },
        GroupBody::MapChanges(vec![MapChange { digest: at, change: Bytes::from_static(b"\xC8{}") }]),
        GroupBody::Sleep { commit: at },
    ]
}

/// Returns maps that no log produced: truncated ones, and complete ones with high epochs.
fn maps(cluster: &Cluster) -> Vec<GroupBody> {
    let valid = cluster.map();
    let mut alone = net::map::ClusterMap { epoch: 1 << 40, ..valid.clone() };
    alone.nodes.truncate(1);
    let mut gaps = net::map::ClusterMap { epoch: 1 << 41, ..valid.clone() };
    gaps.shards.truncate(2);
    let mut huge = net::map::ClusterMap { epoch: 77, ..valid.clone() };
    huge.nodes[0].cores = u32::MAX;
    let later = net::map::ClusterMap { epoch: 1 << 50, ..valid };
    let cut = encode_map(&later);
    let mut maps: Vec<Bytes> = [&alone, &gaps, &huge, &later].map(encode_map).to_vec();
    maps.push(cut.slice(..cut.len() / 2));
    maps.push(Bytes::new());
    maps.into_iter().map(|map| GroupBody::Map { map }).collect()
}

#[test]
fn invalid_messages_of_every_kind_end_no_node_and_have_no_lasting_effect() {
    let mut cluster = Cluster::start(Settings::default());
    takes_writes(&cluster);
    let maps = maps(&cluster);
    for (node, to) in [(1, 2), (2, 3), (3, 1), (2, 1)] {
        for term in EXTREMES {
            // Each impersonation needs a new connection, because the real node reconnects immediately.
            let hello = until("a node to say who it is", SOON, || {
                FakePeer::imitate(cluster.node(node), "tested", to).map_err(|error| error.to_string())
            });
            let Ok(mut fake_peer) = FakePeer::dial(cluster.node(to).peer, &hello) else { continue };
            if fake_peer.wait_accepted().is_err() {
                continue;
            }
            let mut messages = Vec::new();
            for group in 0..=cluster.settings.shards + 1 {
                let all = EXTREMES.into_iter().flat_map(|at| bodies(at, node));
                messages.extend(all.map(|body| GroupMessage {
                    group,
                    from: node,
                    to,
                    term,
                    body,
                    time_ms: None,
                }));
            }
            let of_maps = maps.iter().cloned();
            messages.extend(of_maps.map(|body| GroupMessage {
                group: 0,
                from: node,
                to,
                term: 0,
                body,
                time_ms: None,
            }));
            // Send the messages in chunks, so that many arrive before the real node is back.
            for piece in messages.chunks(64) {
                if fake_peer.send(piece).is_err() {
                    break;
                }
            }
        }
    }
    takes_writes(&cluster);
    // Without the id of the node's data directory, no process can take the place of a connected node.
    until("an impostor to be refused", SOON, || {
        let hello = FakePeer::hello(2, "tested");
        let mut impostor = FakePeer::dial(cluster.node(1).peer, &hello).map_err(|error| error.to_string())?;
        impostor.wait_accepted().err().map(drop).ok_or_else(|| "it was accepted".to_owned())
    });
    assert!(cluster.map().epoch < 77, "no map but that of the log");
    for (id, status) in cluster.statuses() {
        for replica in status.shards() {
            assert!(replica.term < SANE_MAX, "node {id}: {replica:?}");
        }
    }
    cluster.kill_all();
    cluster.start_until_led();
    takes_writes(&cluster);
    for node in cluster.nodes() {
        assert_eq!(node.says("fatal"), 0, "node {} ended itself", node.id);
    }
}

#[test]
fn invalid_data_at_every_port_fill_neither_memory_nor_the_log() {
    let cluster = Cluster::start(Settings::single(2));
    let node = cluster.node(1);
    let (memory, log) = (node.resident_bytes(), node.log_bytes());
    let mut random = 0x9E37_79B9_7F4A_7C15_u64;
    let noise: Vec<u8> = (0..64 << 10)
        .map(|_| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            random.to_be_bytes()[0]
        })
        .collect();
    let pieces: [&[u8]; 5] = [
        &noise,
        b"GET / HTTP/1.1\r\nhost: x\r\n\r\n",
        b"*1000000\r\n$1000000000\r\n",
        b"RK\x01\x01\xff\xff\xff\xff",
        b"\r\n\r\n\0\0\0\0",
    ];
    for _ in 0..20 {
        for port in [node.binary, node.peer, node.resp, node.resp_cluster, node.http] {
            for piece in pieces {
                let mut stream = TcpStream::connect(port).expect("the node takes connections");
                // The node may already have closed the connection.
                let _ = stream.write_all(piece);
            }
        }
    }
    // Rejected handshakes, each with a different long text.
    for number in 0..50 {
        let hello = FakePeer::hello(1, &format!("{number}{}", "x".repeat(200 << 10)));
        let foreign = FakePeer::dial(node.peer, &hello).expect("the node takes connections");
        foreign.wait_closed().expect("the node closes");
    }
    takes_writes(&cluster);
    let (grown, reported) = (node.resident_bytes().saturating_sub(memory), node.log_bytes() - log);
    assert!(grown < 128 * MIB, "{grown} bytes of memory");
    assert!(reported < 64 << 10, "{reported} bytes of log");
}

#[test]
fn silent_redis_clients_close_no_port() {
    let settings = Settings { connections_max: 64, ..Settings::single(1) };
    let cluster = Cluster::start(settings);
    let node = cluster.node(1);
    let mut silent = Vec::new();
    for _ in 0..200 {
        silent.push(TcpStream::connect(node.resp).expect("the kernel takes connections"));
    }
    let begun = Instant::now();
    for path in ["/health", "/ready", "/metrics"] {
        crate::client::probe(node.http, path, 200).unwrap_or_else(|error| panic!("{path}: {error}"));
    }
    takes_writes(&cluster);
    until("a Redis client to be served", SOON, || {
        let mut client = TcpStream::connect(node.resp).map_err(|error| error.to_string())?;
        client.set_read_timeout(Some(Duration::from_secs(5))).map_err(|error| error.to_string())?;
        let mut answer = [0; 7];
        let asked = client.write_all(b"PING\r\n").and_then(|()| client.read_exact(&mut answer));
        match asked {
            Ok(()) if answer == *b"+PONG\r\n" => Ok(()),
            other => Err(format!("{other:?}: {}", String::from_utf8_lossy(&answer))),
        }
    });
    println!("served {:?} after the last of them came", begun.elapsed());
    drop(silent);
}

#[test]
fn the_first_request_before_the_password_is_bounded_too() {
    let settings = Settings { resp: "password = \"secret\"", ..Settings::single(1) };
    let cluster = crate::cluster_security::start_with_password(settings);
    let mut foreign = TcpStream::connect(cluster.node(1).resp).expect("the node takes connections");
    foreign.set_read_timeout(Some(Duration::from_secs(5))).expect("a timeout can be set");
    foreign.write_all(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$900000\r\n").expect("the node reads");
    let mut answer = String::new();
    foreign.read_to_string(&mut answer).expect("the node answers and closes");
    assert!(answer.contains("unauthenticated bulk length"), "{answer}");
}
