//! The guarantee of an acknowledgement: a majority has written the entry through to the disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::Bytes;
use net::protocol::{Answer, Op, ReadConsistency, Refusal};

use crate::harness::{
    Cluster, Incoming, LEADERS_STAY, Settings, Signal, Wire, extent, key_in, put_op, read_log, until,
    with_client,
};

/// Time within which an answer arrives on loopback.
const SOON: Duration = Duration::from_secs(15);

/// Reads every key with the client library, which finds the leaders.
fn all_are_there(cluster: &Cluster, keys: Vec<Bytes>) {
    let missing = with_client(cluster.endpoints(), async move |client| {
        let mut missing = Vec::new();
        for some in keys.chunks(64) {
            let reads: Vec<_> = (some.iter().cloned())
                .map(|key| {
                    let client = client.clone();
                    glommio::spawn_local(async move { (client.exists(key.clone()).await, key) })
                })
                .collect();
            for read in reads {
                let (found, key) = read.await;
                if found != Ok(true) {
                    missing.push((key, found));
                }
            }
        }
        missing
    });
    assert!(
        missing.is_empty(),
        "{} acknowledged writes are not there, such as {:?}",
        missing.len(),
        missing[0]
    );
}

#[test]
fn a_minority_may_freeze_but_not_a_majority() {
    let cluster = Cluster::start(Settings {
        shards: 1,
        request_timeout_ms: 2_000,
        raft: LEADERS_STAY,
        ..Settings::default()
    });
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let [first, second] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
        panic!("three nodes")
    };
    let mut wire = cluster.node(leader).wire();
    let key = |number: u32| Bytes::from(format!("durable-{number}"));
    cluster.node(first).signal(Signal::Stop);
    let mut acknowledged = Vec::new();
    for number in 0..100 {
        // A stall of the other follower can outlast the short request timeout. The soak allows one attempt.
        until("a write with one follower", extent(SOON, Duration::ZERO), || {
            match wire.call(1, put_op(key(number), "one follower stands still")) {
                Ok(Answer::Written { .. }) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        acknowledged.push(key(number));
    }
    cluster.node(second).signal(Signal::Stop);
    let sent: Vec<_> = (100..120)
        .map(|number| {
            wire.send(1, put_op(key(number), "both stand still")).expect("the leader takes requests")
        })
        .collect();
    // Every request gets an answer, at the latest when the leader gives up, and none is acknowledged as
    // written.
    for id in sent {
        match wire.reply_to(id, Duration::from_secs(10)).expect("the leader answers") {
            Err(
                Refusal::Timeout
                | Refusal::NotLeader { .. }
                | Refusal::Busy { .. }
                | Refusal::Unavailable { .. },
            ) => {}
            other => panic!("acknowledged without a majority: {other:?}"),
        }
    }
    let read = wire.call(1, Op::Get { key: key(0), consistency: ReadConsistency::Linearizable });
    assert!(read.is_err(), "a leader without a majority must not read either: {read:?}");
    cluster.node(first).signal(Signal::Continue);
    cluster.node(second).signal(Signal::Continue);
    all_are_there(&cluster, acknowledged);
    cluster.wait_until_all_caught_up(Duration::from_secs(20));
}

#[test]
fn logs_are_open_for_direct_and_synced_writes_only() {
    let cluster = Cluster::start(Settings::steady());
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let mut wire = cluster.node(leader).wire();
    let key = key_in(&cluster.map(), 1, "direct-");
    for _ in 0..20 {
        assert!(wire.call(1, put_op(key.clone(), vec![7; 10_000])).is_ok());
    }
    for node in cluster.nodes() {
        let dir = node.wal_dir(0).canonicalize().expect("a running node has a log");
        let segments = node
            .open_files(|path| path.parent() == Some(&dir) && path.extension().is_some_and(|it| it == "wal"));
        assert!(!segments.is_empty(), "node {} has no segment open", node.id);
        for (path, flags) in segments {
            let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
            let through = flags & libc::O_DIRECT != 0 && flags & libc::O_DSYNC == libc::O_DSYNC;
            assert!(!writes || through, "{} is open for writing with flags {flags:#o}", path.display());
        }
    }
}

#[test]
fn acknowledged_writes_are_flushed_on_a_majority() {
    let cluster = Cluster::start(Settings::steady());
    let leaders = cluster.wait_for_preferred_leaders();
    let map = cluster.map();
    for shard in 1..=cluster.settings.shards {
        let mut wire = cluster.node(leaders[&shard]).wire();
        let key = key_in(&map, shard, "flushed-");
        for round in 0..25 {
            let Ok(Answer::Written { index, .. }) = wire.call(shard, put_op(key.clone(), format!("{round}")))
            else {
                panic!("the leader of shard {shard} takes writes")
            };
            let flushed: BTreeMap<u64, u64> = (cluster.statuses().iter())
                .filter_map(|(node, status)| Some((*node, status.shard(shard)?.flushed)))
                .collect();
            let holders = flushed.values().filter(|flushed| **flushed >= index).count();
            assert!(
                holders >= 2,
                "entry {index} of shard {shard} is acknowledged, and flushed are {flushed:?}"
            );
        }
    }
}

/// Returns the number of times that the first executor of a process has slept.
fn executor_sleeps(pid: u32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the node runs").flatten();
    let mut statuses = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
    // The threads that an executor starts may inherit its name. They come later.
    let status = statuses.find(|status| status.starts_with("Name:\tcore-0\n")).expect("an executor");
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.expect("Linux counts them").trim().parse().expect("a number")
}

#[test]
fn a_node_that_spins_does_not_sleep_between_writes_and_keeps_them() {
    [None, Some(libc::EPERM)].into_iter().for_each(spins);
}

fn spins(io_uring_error: Option<i32>) {
    const WRITES: u64 = 40;
    let mut cluster = Cluster::prepare(Settings { io_uring_error, ..Settings::single(1) });
    cluster.node(1).edit_config("[node]\n", "[node]\nspin_us = 1000000\n");
    cluster.start_until_led();
    let (mut wire, pid, mut keys) = (cluster.wire_to_leader(1, SOON), cluster.node(1).pid(), Vec::new());
    // Without spinning, the executor sleeps while the disk writes, and again until the next request.
    until("writes without sleeps", SOON, || {
        let before = executor_sleeps(pid);
        for _ in 0..WRITES {
            let key = Bytes::from(format!("spun-{}", keys.len()));
            assert!(wire.call(1, put_op(key.clone(), vec![7; 4096])).is_ok());
            keys.push(key);
        }
        let sleeps = executor_sleeps(pid) - before;
        if sleeps < WRITES / 2 { Ok(()) } else { Err(format!("{sleeps} sleeps")) }
    });
    cluster.kill_all();
    cluster.start_until_led();
    all_are_there(&cluster, keys);
}

/// Keeps writes in flight for `span`. Returns the keys acknowledged by its end, each with the index of its
/// entry.
fn pipeline(wire: &mut Wire, shard: u32, prefix: &str, span: Duration) -> BTreeMap<Bytes, u64> {
    const UNDER_WAY: usize = 64;
    let started = Instant::now();
    let mut sent = VecDeque::new();
    let mut acknowledged = BTreeMap::new();
    for number in 0.. {
        let key = Bytes::from(format!("{prefix}{number}."));
        sent.push_back((
            wire.send(shard, put_op(key.clone(), vec![b'v'; 600])).expect("the leader takes requests"),
            key,
        ));
        if sent.len() < UNDER_WAY {
            continue;
        }
        let (id, key) = sent.pop_front().expect("many are under way");
        // The leadership may move in the meantime. Refused writes are simply not acknowledged.
        if let Ok(Answer::Written { index, .. }) = wire.reply_to(id, SOON).expect("the node answers") {
            acknowledged.insert(key, index);
        }
        if started.elapsed() >= span {
            break;
        }
    }
    // Answers that have already arrived are acknowledgements as well.
    let mut known: BTreeMap<u64, Bytes> = sent.into_iter().map(|(id, key)| (id.0, key)).collect();
    loop {
        match wire.receive(Duration::from_micros(1)) {
            Ok(Incoming::Reply(reply)) => {
                let key = known.remove(&reply.id.0).expect("a reply to what was asked");
                if let Ok(Answer::Written { index, .. }) = reply.result {
                    acknowledged.insert(key, index);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return acknowledged,
            other => panic!("the leader answers: {other:?}"),
        }
    }
}

#[test]
fn acknowledged_writes_are_in_two_logs_after_a_crash_of_all_nodes() {
    const ROUNDS: u64 = 4;
    let mut cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    let mut everything: Vec<Bytes> = Vec::new();
    for round in 1..=ROUNDS {
        // A leader that hands over to the preferred one at this moment refuses all writes.
        let (_wire, acknowledged) = until("acknowledged writes", 4 * SOON, || {
            let mut wire = cluster.wire_to_leader(1, SOON);
            let acknowledged =
                pipeline(&mut wire, 1, &format!("round-{round}-"), Duration::from_millis(150 * round));
            if acknowledged.is_empty() {
                Err("all were refused".to_owned())
            } else {
                Ok((wire, acknowledged))
            }
        });
        cluster.kill_all();
        let mut holders: BTreeMap<&Bytes, u32> = acknowledged.keys().map(|key| (key, 0)).collect();
        for node in 1..=3 {
            let log = read_log(&cluster, node, 0, 1);
            let logged: BTreeSet<Bytes> = log.payloads.iter().flat_map(keys_within).collect();
            let holds = |key: &Bytes| logged.contains(key) || acknowledged[key] < log.first_index;
            holders.iter_mut().filter(|(key, _)| holds(key)).for_each(|(_, count)| *count += 1);
        }
        println!("round {round}: {} writes were acknowledged when all nodes died", acknowledged.len());
        let incomplete: Vec<_> = holders.iter().filter(|(_, count)| **count < 2).collect();
        assert!(
            incomplete.is_empty(),
            "{} acknowledged writes are not in two logs: {:?}",
            incomplete.len(),
            incomplete[0]
        );
        everything.extend(acknowledged.into_keys());
        cluster.start_all();
    }
    all_are_there(&cluster, everything);
}

/// Returns the keys of this test in an entry: each starts with `round-` and ends with a dot.
fn keys_within(payload: &Bytes) -> impl Iterator<Item = Bytes> {
    let starts = payload.windows(6).enumerate().filter(|(_, window)| window == b"round-");
    starts.filter_map(|(start, _)| {
        let length = payload[start..].iter().position(|byte| *byte == b'.')? + 1;
        Some(payload.slice(start..start + length))
    })
}
