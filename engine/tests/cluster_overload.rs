//! Overload: a node refuses requests immediately, its memory stays bounded, and it works again when the flood
//! is over.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine_node::width::usize_of;
use net::protocol::{Answer, Mutation, Op, ReadConsistency, Refusal, WriteConsistency};
use net::resp::Value;

use crate::harness::{Cluster, Incoming, MIB, Redis, Settings, Signal, Wire, raise_open_files, until};

/// Limit on a node's memory: its caches and queues with the settings of these tests, plus a reserve.
const RESIDENT_MAX: u64 = 400 * MIB;
const VALUE_BYTES: usize = 64 << 10;
const SOON: Duration = Duration::from_secs(30);

fn put(key: String, value: Bytes, consistency: WriteConsistency) -> Op {
    let mutations = vec![Mutation::Put { key: key.into(), value, ttl_ms: None }];
    Op::Write { session: None, consistency, mutations }
}

fn small() -> Settings {
    Settings {
        shards: 1,
        inflight_bytes_max: 4 * MIB,
        connection_bytes_max: 2 * MIB,
        peer_bytes_max: 8 * MIB,
        ..Settings::steady()
    }
}

#[track_caller]
fn all_stay_small(cluster: &Cluster) {
    for node in cluster.nodes() {
        let (now, peak) = (node.resident_bytes() / MIB, node.resident_peak_bytes() / MIB);
        println!("node {}: {now} MiB in use, {peak} MiB at most", node.id);
        assert!(peak <= RESIDENT_MAX / MIB, "node {} had {peak} MiB in use", node.id);
    }
}

/// Results of many requests.
#[derive(Debug, Default)]
struct Tally {
    written: usize,
    busy: usize,
    refused: usize,
}

impl Tally {
    /// Reads `count` replies, each within `limit`.
    fn read(wire: &mut Wire, count: usize, limit: Duration) -> Tally {
        let mut tally = Tally::default();
        for _ in 0..count {
            match wire.receive(limit).expect("every request is answered") {
                Incoming::Reply(reply) => match reply.result {
                    Ok(_) => tally.written += 1,
                    Err(Refusal::Busy { .. }) => tally.busy += 1,
                    Err(_) => tally.refused += 1,
                },
                other => panic!("instead of a reply came {other:?}"),
            }
        }
        tally
    }
}

/// Sends `count` eventual writes as fast as the socket accepts them, while another thread reads the answers.
fn flood(cluster: &Cluster, node: u64, flooder: usize, count: usize) -> Tally {
    let mut wire = cluster.node(node).wire();
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    let frames: Vec<_> = (0..count)
        .map(|number| put(format!("flood-{flooder}-{number}"), value.clone(), WriteConsistency::Eventual))
        .collect();
    let mut sender = wire.split().expect("a descriptor to spare");
    thread::scope(|scope| {
        scope.spawn(move || {
            for op in frames {
                sender.send(1, op).expect("the node reads on");
            }
        });
        Tally::read(&mut wire, count, Duration::from_secs(20))
    })
}

#[test]
fn a_leader_without_a_majority_answers_busy_and_recovers() {
    let cluster = Cluster::start(small());
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for follower in &followers {
        cluster.node(*follower).signal(Signal::Stop);
    }
    // 400 × 64 KiB, of which 4 MiB may be in flight.
    let tally = flood(&cluster, leader, 0, 400);
    println!("{tally:?}");
    let admitted_max = usize_of(4 * MIB) / VALUE_BYTES + 1;
    assert!(tally.busy > 0, "no request was refused as busy: {tally:?}");
    assert!(tally.written <= admitted_max, "more was admitted than limits.inflight_bytes_max: {tally:?}");
    all_stay_small(&cluster);
    for follower in &followers {
        cluster.node(*follower).signal(Signal::Continue);
    }
    cluster.wire_to_leader(1, SOON);
    cluster.wait_until_all_caught_up(Duration::from_secs(20));
    all_stay_small(&cluster);
}

#[test]
fn clients_faster_than_the_disks_do_not_fill_the_memory() {
    const FLOODERS: usize = 8;
    const REQUESTS: usize = 2_000;
    let cluster = Cluster::start(small());
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let tallies: Vec<Tally> = thread::scope(|scope| {
        let flooders: Vec<_> = (0..FLOODERS)
            .map(|flooder| {
                let cluster = &cluster;
                scope.spawn(move || flood(cluster, leader, flooder, REQUESTS))
            })
            .collect();
        flooders.into_iter().map(|flooder| flooder.join().expect("a flooder gets all its answers")).collect()
    });
    println!("{tallies:?}");
    let total = |field: fn(&Tally) -> usize| tallies.iter().map(field).sum::<usize>();
    assert!(total(|tally| tally.written) > 0, "under a flood some work is done: {tallies:?}");
    all_stay_small(&cluster);
    cluster.wire_to_leader(1, SOON);
    cluster.wait_until_all_caught_up(Duration::from_secs(30));
    all_stay_small(&cluster);
}

#[test]
fn burst_of_long_commands_is_executed_or_refused_but_never_unknown() {
    const MEMBERS: usize = 40_000;
    let cluster =
        Cluster::start(Settings { nodes: 1, shards: 1, request_timeout_ms: 5_000, ..Settings::steady() });
    let address = cluster.node(1).resp;
    let members: String = (0..MEMBERS).map(|number| format!(" member-{number}")).collect();
    until("the set", SOON, || match Redis::connect(address).ask(&format!("SADD {{t}}set{members}")) {
        Value::Integer(_) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let transaction = ["MULTI", "SUNIONSTORE {t}copy {t}set {t}none", "INCR {t}count", "EXEC"];
    let clients = Vec::from_iter((0..400).map(|_| Redis::connect(address)));
    let replies: Vec<Value> = thread::scope(|scope| {
        let ask = |mut client: Redis| scope.spawn(move || client.ask_all(&transaction).remove(3));
        Vec::from_iter(clients.into_iter().map(ask))
            .into_iter()
            .map(|it| it.join().expect("a reply"))
            .collect()
    });
    let (executed, refused): (Vec<Value>, Vec<Value>) =
        replies.into_iter().partition(|it| matches!(it, Value::Array(_)));
    for reply in refused {
        assert!(matches!(&reply, Value::Error(text) if text.starts_with("TRYAGAIN")), "{reply:?}");
    }
    assert_eq!(Redis::connect(address).ask("GET {t}count"), Value::Bulk(executed.len().to_string().into()));
}

#[test]
fn clients_that_never_read_affect_no_other_client() {
    const CLIENTS: usize = 24;
    const REQUESTS: usize = 500;
    let cluster = Cluster::start(small());
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let mut other_client = cluster.node(leader).wire();
    let large = Bytes::from(vec![9; usize_of(MIB)]);
    let written = other_client.call(1, put("large".to_owned(), large.clone(), WriteConsistency::Strong));
    assert!(written.is_ok(), "{written:?}");
    let get = Op::Get { key: "large".into(), consistency: ReadConsistency::Linearizable };
    // Each client requests half a gigabyte and reads nothing of it.
    let mut slow_reader: Vec<Wire> = (0..CLIENTS).map(|_| cluster.node(leader).wire()).collect();
    let ask = |wire: &mut Wire| {
        for _ in 0..REQUESTS {
            wire.send(1, get.clone()).expect("requests are short");
        }
    };
    // One client asks before the others, whose reads may fill the shard's queue while they wait for a majority.
    let mut late = slow_reader.pop().expect("many");
    ask(&mut late);
    assert!(other_client.call(1, get.clone()).is_ok());
    slow_reader.iter_mut().for_each(ask);
    for number in 0..200 {
        let written = other_client.call(1, put(format!("k{number}"), "v".into(), WriteConsistency::Strong));
        assert!(written.is_ok(), "{written:?}");
    }
    let read = other_client.call(1, get.clone());
    assert!(
        matches!(read, Ok(Answer::Value { value: Some(value), .. }) if value.data == large),
        "others read on"
    );
    all_stay_small(&cluster);
    // That client reads after all, and gets an answer to every request.
    let tally = Tally::read(&mut late, REQUESTS, SOON);
    assert!(tally.written > 0 && tally.refused == 0, "{tally:?}");
    drop(slow_reader);
    all_stay_small(&cluster);
}

#[test]
fn a_thousand_idle_connections_cost_little() {
    const CONNECTIONS: usize = 1_000;
    /// Limit on the memory that an idle connection costs a node.
    const IDLE_BYTES_MAX: u64 = 48 << 10;
    raise_open_files();
    let cluster = Cluster::start(small());
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let node = cluster.node(leader);
    let before = node.resident_bytes();
    let mut idle: Vec<Wire> = (0..CONNECTIONS).map(|_| cluster.node(leader).wire()).collect();
    let cost = node.resident_bytes().saturating_sub(before);
    println!("{} KiB for each of {CONNECTIONS} idle connections", cost / 1024 / 1_000);
    assert!(cost <= IDLE_BYTES_MAX * 1_000, "idle connections cost {} MiB", cost / MIB);
    // A slow client would be noticed here: all clients are served, including the idle ones.
    let busy = AtomicBool::new(true);
    let slowest = thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let mut wire = cluster.node(leader).wire();
            let mut slowest = Duration::ZERO;
            while busy.load(Ordering::Relaxed) {
                let started = Instant::now();
                let written = wire.call(1, put("k".to_owned(), "v".into(), WriteConsistency::Strong));
                assert!(written.is_ok(), "{written:?}");
                slowest = slowest.max(started.elapsed());
            }
            slowest
        });
        for wire in &mut idle {
            let answer =
                wire.call(1, Op::Exists { key: "k".into(), consistency: ReadConsistency::Linearizable });
            assert!(matches!(answer, Ok(Answer::Exists { .. })), "{answer:?}");
        }
        busy.store(false, Ordering::Relaxed);
        worker.join().expect("the worker's writes succeed")
    });
    println!("slowest write beside them: {slowest:?}");
}
