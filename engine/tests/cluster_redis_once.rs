//! Every writing Redis command takes effect exactly once and gets its first reply, while leaders fail.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use net::resp::Value;

use crate::harness::{Cluster, Redis, Settings, Signal, extent, read_log, until};

const SHARD: u32 = 1;
const WORKERS: usize = 12;
const COLD_KEYS: u32 = 100;
const SOON: Duration = Duration::from_secs(30);

/// Counts, and passes long values through a string and a list, until `stop`. Returns the counts that it got.
fn work(address: SocketAddr, worker: usize, rounds: &AtomicUsize, stop: &AtomicBool) -> Vec<i64> {
    let (mut redis, mut counts) = (Redis::connect(address), Vec::new());
    while !stop.load(Ordering::Relaxed) {
        let count = redis.ask("INCR count");
        let Value::Integer(count) = count else { panic!("INCR: {count:?}") };
        counts.push(count);
        let value = format!("{count:0100}");
        assert_eq!(redis.ask(&format!("SET string-{worker} {value}")), Value::OK);
        assert_eq!(redis.ask(&format!("GETDEL string-{worker}")), Value::bulk(value.clone()));
        assert_eq!(redis.ask(&format!("RPUSH list-{worker} {value} last")), Value::Integer(2));
        assert_eq!(redis.ask(&format!("LPOP list-{worker}")), Value::bulk(value));
        assert_eq!(redis.ask(&format!("DEL list-{worker}")), Value::Integer(1));
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    counts
}

/// Stops the workers, also if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs workers on a node before, during and after a fault. Returns all counts that they got.
fn counts_around(address: SocketAddr, fault: impl FnOnce()) -> Vec<i64> {
    let (rounds, stop) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    let progress = || {
        let wanted = rounds.load(Ordering::Relaxed) + 10 * WORKERS;
        until("the workers to go on", Duration::from_secs(20), || match rounds.load(Ordering::Relaxed) {
            done if done >= wanted => Ok(()),
            done => Err(format!("{done} of {wanted} rounds")),
        });
    };
    thread::scope(|scope| {
        let stopping = Stop(stop);
        let workers: Vec<_> =
            (0..WORKERS).map(|worker| scope.spawn(move || work(address, worker, rounds, stop))).collect();
        progress();
        fault();
        progress();
        drop(stopping);
        workers.into_iter().flat_map(|worker| worker.join().expect("every reply is right")).collect()
    })
}

#[test]
fn writes_in_flight_take_effect_once_when_their_leader_fails() {
    let mut cluster =
        Cluster::start(Settings { shards: 1, request_timeout_ms: 15_000, ..Settings::default() });
    let mut counts = Vec::new();
    for _ in 0..extent(1, 2) {
        // The workers use another node than the leader, which is killed.
        let leader = cluster.wait_for_preferred_leaders()[&SHARD];
        let other = leader % 3 + 1;
        counts.extend(counts_around(cluster.node(other).resp, || cluster.node_mut(leader).kill()));
        cluster.node_mut(leader).start();

        // The workers use the leader, which is frozen until another node has taken its place.
        let leader = cluster.wait_for_preferred_leaders()[&SHARD];
        let other = cluster.node(leader % 3 + 1);
        counts.extend(counts_around(cluster.node(leader).resp, || {
            cluster.node(leader).signal(Signal::Stop);
            let elsewhere = Redis::connect(other.resp).ask("SET elsewhere 1");
            cluster.node(leader).signal(Signal::Continue);
            assert_eq!(elsewhere, Value::OK);
        }));
    }
    counts.sort_unstable();
    assert!(counts.iter().copied().eq((1..).take(counts.len())), "a count is missing or was given twice");
    assert_eq!(Redis::connect(cluster.node(1).resp).ask("GET count"), Value::bulk(counts.len().to_string()));
}

/// Updates a hash of over 1 KiB, a counter and a sorted set for each of many numbers. Rounds count from 1.
fn update_all(cluster: &Cluster, round: i64) {
    let mut redis = Redis::connect(cluster.node(1).resp);
    for key in 0..COLD_KEYS {
        let long = if round == 1 { format!(" one {key:0600} two {key:0600}") } else { String::new() };
        let commands = [
            format!("HSET hash-{key} round round-{round}{long}"),
            format!("INCR count-{key}"),
            format!("ZADD scores-{key} {key} member-{round}"),
        ];
        let replies = redis.ask_each(commands.iter());
        assert_eq!(replies, [if round == 1 { 3 } else { 0 }, round, 1].map(Value::Integer), "{key}");
    }
}

#[test]
fn computed_updates_survive_restarts_and_a_crash_of_all_nodes() {
    let settings = Settings { shards: 1, request_timeout_ms: 15_000, ..Settings::default() };
    let mut cluster = Cluster::start(Settings { compare_interval_s: Some(1), ..settings });
    update_all(&cluster, 1);
    // An orderly stop stores all young values, and the caches begin empty.
    for node in 1..=3 {
        assert!(cluster.node_mut(node).stop(SOON).success());
        cluster.node_mut(node).start();
        cluster.wait_until_caught_up(node, SOON);
    }
    update_all(&cluster, 2);
    cluster.kill_all();
    let has_whole_hash = (1..=3).flat_map(|node| read_log(&cluster, node, 0, SHARD).payloads).any(|entry| {
        let text = String::from_utf8_lossy(&entry);
        entry.len() > 1200 && text.contains("RINGKV.COMPUTED") && text.contains("round-2")
    });
    assert!(has_whole_hash, "no update of a stored hash was computed");

    cluster.start_until_led();
    let mut redis = Redis::connect(cluster.node(2).resp);
    for key in 0..COLD_KEYS {
        let commands = [
            format!("HMGET hash-{key} round two"),
            format!("GET count-{key}"),
            format!("ZCARD scores-{key}"),
        ];
        let fields = Value::Array(vec![Value::bulk("round-2"), Value::bulk(format!("{key:0600}"))]);
        let replies = redis.ask_each(commands.iter());
        assert_eq!(replies, [fields, Value::bulk("2"), Value::Integer(2)], "{key}");
    }
    until("the replicas to be compared", SOON, || {
        assert_eq!(redis.ask("SET other 1"), Value::OK);
        let cores: Vec<_> = cluster.statuses().into_values().flat_map(|status| status.cores).collect();
        assert!(cores.iter().all(|core| core.counters.digest_differences == 0), "{cores:?}");
        match cores.iter().map(|core| core.counters.digests_compared).sum::<u64>() {
            2.. => Ok(()),
            compared => Err(format!("{compared} comparisons")),
        }
    });
}
