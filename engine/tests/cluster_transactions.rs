//! Transactions across shards on real nodes: their history under faults, the outage after a crash, and limits.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use net::resp::Value;

use crate::harness::{
    Cluster, Redis, Settings, TransactionLoad, Transactor, await_no_locks, cut_at, extent, insist, key_in,
    shard_of, time_limit, until,
};

const SOON: Duration = Duration::from_secs(60);
const CLIENTS: u64 = 8;
/// Committed transfers in each state of the cluster.
const TRANSFERS: u64 = 100;
/// Time within which the keys of a dead coordinator serve again.
const OUTAGE_MAX: Duration = Duration::from_secs(5);

/// Starts a cluster, and waits until each node executes transactions across shards.
fn start(settings: Settings) -> Cluster {
    let cluster = Cluster::start(settings);
    for port in ports(&cluster) {
        let mut client = Transactor::new(vec![port], 0);
        insist(|| client.audit()).expect("the feature level rises");
    }
    cluster
}

fn ports(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes().iter().map(|node| node.resp).collect()
}

#[test]
fn transactions_are_strictly_serializable_through_a_kill_and_a_split() {
    let mut cluster = start(Settings::default());
    let load = TransactionLoad::start(&ports(&cluster), CLIENTS);
    for round in 0..extent(1, 3) {
        let node = u64::from(round) + 1;
        load.wait_for_transfers(TRANSFERS);
        cluster.node_mut(node).kill();
        load.wait_for_transfers(TRANSFERS);
        cluster.node_mut(node).start();
        cluster.wait_until_caught_up(node, SOON);
        cut_at(&cluster, 4096 * round + 4095);
    }
    load.wait_for_transfers(TRANSFERS);
    load.finish(&cluster);
}

#[test]
fn checker_finds_a_cycle_if_transactions_are_split() {
    let cluster = start(Settings { resp: "split_transactions = true", ..Settings::steady() });
    let load = TransactionLoad::start(&ports(&cluster), CLIENTS);
    let anomaly = until("an anomaly", SOON, || {
        load.wait_for_transfers(TRANSFERS);
        load.lists().check().map_or_else(Ok, |count| Err(format!("{count} transactions have none")))
    });
    println!("{anomaly}");
    assert!(anomaly.starts_with("cycle: "), "{anomaly}");
}

#[test]
fn keys_serve_again_after_a_kill_of_their_coordinator() {
    let mut cluster = start(Settings::default());
    // The leader of the lowest slots coordinates the most transactions.
    let map = cluster.map();
    let home = map.shards.iter().find(|it| it.slots.is_some_and(|slots| slots.contains(0)));
    let node = cluster.wait_for_preferred_leaders()[&home.expect("every slot has a shard").id];
    let load = TransactionLoad::start(&[cluster.node(node).resp], CLIENTS);
    load.wait_for_transfers(TRANSFERS);
    let mut client = Transactor::new(vec![cluster.node(node % 3 + 1).resp], 0);
    let killed = Instant::now();
    cluster.node_mut(node).kill();
    insist(|| client.audit_by_writing()).expect("all accounts can be written");
    insist(|| load.lists().read_all(&mut client)).expect("all lists can be read");
    let outage = killed.elapsed();
    println!("all keys serve {outage:.2?} after the kill of their coordinator");
    assert!(outage <= time_limit(OUTAGE_MAX), "{outage:?}");
    cluster.node_mut(node).start();
    load.wait_for_transfers(TRANSFERS);
    load.finish(&cluster);
}

#[test]
fn transaction_at_a_limit_changes_no_shard_and_names_the_limit() {
    let cluster = start(Settings::steady());
    let map = cluster.map();
    let key = |shard, prefix| String::from_utf8_lossy(&key_in(&map, shard, prefix)).into_owned();
    let counters = Vec::from_iter((1..=cluster.settings.shards).map(|shard| key(shard, "counter-")));
    let increments = Vec::from_iter(counters.iter().map(|key| format!("INCR {key}")));
    let mut client = Redis::connect(cluster.node(1).resp);
    let transact = |client: &mut Redis, more: &[String]| {
        let commands = increments.iter().chain(more).map(String::as_str);
        client.ask_all(&Vec::from_iter(["MULTI"].into_iter().chain(commands).chain(["EXEC"])))
    };
    let value_bytes_max = cluster.settings.value_bytes_max;
    let half = "x".repeat(usize::try_from(value_bytes_max / 2).expect("a small value"));
    // The limit is met in the home of the transaction, and in each other shard.
    for counter in &counters {
        let text = key(shard_of(&map, counter.as_bytes()), "text-");
        let while_running = [format!("SETRANGE {text} 9000 x"), format!("LCS {text} {text}")];
        let while_queued = [format!("SET {text} {half}"), format!("APPEND {text} {half}")];
        let limits = ["'lcs': Insufficient memory".to_owned(), format!("{value_bytes_max} bytes")];
        for (commands, limit) in [while_running, while_queued].iter().zip(limits) {
            let replies = transact(&mut client, commands);
            let is_aborted = matches!(replies.last(), Some(Value::Error(it)) if it.starts_with("EXECABORT"));
            let is_named =
                replies.iter().any(|reply| matches!(reply, Value::Error(it) if it.contains(&limit)));
            assert!(is_aborted && is_named, "{limit}: {replies:?}");
            assert_eq!(client.ask(&format!("EXISTS {text} {}", counters.join(" "))), Value::Integer(0));
        }
    }
    let ones = Value::Array(vec![Value::Integer(1); counters.len()]);
    assert_eq!(transact(&mut client, &[]).pop(), Some(ones));
    assert_eq!(await_no_locks(&cluster), Ok(()));
}
