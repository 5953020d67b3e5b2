//! Transactions across shards on real nodes: their history under faults, the outage after a crash, and limits.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use net::resp::Value;

use crate::harness::{
    Cluster, Lists, MIB, Redis, SOON, Settings, TransactionLoad, Transactor, await_no_locks, cut_at,
    error_of, extent, insist, key_in, shard_of, time_limit, until,
};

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
        insist(|| client.audit()).expect("the port serves");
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
fn checker_finds_an_anomaly_if_clients_omit_multi() {
    let (cluster, lists) = (start(Settings::steady()), Lists::start());
    let ports = ports(&cluster);
    let run = |seed| {
        let mut client = Transactor::new(ports.clone(), seed);
        client.omits_multi = true;
        (0..TRANSFERS).for_each(|_| drop(lists.use_some(&mut client)));
    };
    let anomaly = until("an anomaly", SOON, || {
        std::thread::scope(|scope| (0..CLIENTS).for_each(|seed| drop(scope.spawn(move || run(seed)))));
        lists.check().map_or_else(Ok, |count| Err(format!("{count} transactions have none")))
    });
    println!("{anomaly}");
    // On a busy machine, a pipeline may also be refused in part.
    let kinds = ["cycle: ", "internal inconsistency", "value of a failed transaction"];
    assert!(kinds.iter().any(|kind| anomaly.starts_with(kind)), "{anomaly}");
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

/// Returns a command with an argument for each of `count` numbers.
fn numbered(start: &str, count: usize, each: impl Fn(usize) -> String) -> String {
    (0..count).fold(start.to_owned(), |line, number| line + " " + &each(number))
}

fn exec(client: &mut Redis, commands: &[&str]) -> Value {
    client.ask_all(&[&["MULTI"], commands, &["EXEC"]].concat()).pop().expect("the reply of EXEC")
}

/// Returns a client that waits for as long as a node may.
fn patient(port: SocketAddr) -> Redis {
    let client = Redis::connect(port);
    client.stream.set_read_timeout(Some(2 * SOON)).expect("a socket");
    client
}

#[test]
fn transaction_across_shards_waits_for_a_long_command() {
    const TIMEOUT_MS: u64 = 1_000;
    const UNION: &str = "ZUNIONSTORE {b}union 3 {b}set {b}set {b}set";
    let cluster = start(Settings { nodes: 1, request_timeout_ms: TIMEOUT_MS, ..Settings::steady() });
    let (mut client, mut members) = (patient(cluster.node(1).resp), 0);
    // The set grows until the command outlasts the timeout on this machine.
    loop {
        for _ in 0..=members / 2_000 {
            let add = numbered("SADD {b}set", 1_000, |number| format!("m{}", members + number));
            client.ask_until(&add, SOON, |it| matches!(it, Value::Integer(_)));
            members += 1_000;
        }
        let begun = Instant::now();
        assert_eq!(client.ask(UNION), Value::Integer(members as i64));
        if begun.elapsed() > Duration::from_millis(2 * TIMEOUT_MS) {
            break;
        }
    }
    // The shard of `b` is the first one, so it prepares its part.
    let expected = [members as i64, 1, 1].map(Value::Integer);
    assert_eq!(exec(&mut client, &[UNION, "INCR c", "INCR a"]), Value::Array(expected.into()));
    assert_eq!(client.ask("EXISTS {b}union a c"), Value::Integer(3));
    assert_eq!(await_no_locks(&cluster), Ok(()));
}

#[test]
fn limit_on_arguments_is_the_same_through_every_node() {
    let settings =
        Settings { shards: 1, value_bytes_max: 2 * MIB, request_timeout_ms: 60_000, ..Settings::steady() };
    let cluster = start(Settings { segment_bytes: 16 * MIB, ..settings });
    let delete = numbered("DEL", 70_000, |number| format!("k{number}"));
    let add = numbered("SADD set", 140_000, |number| number.to_string());
    for port in ports(&cluster) {
        let mut client = patient(port);
        assert_eq!(client.ask("MSET k0 1 k69999 1"), Value::OK);
        assert_eq!(exec(&mut client, &[&delete]), Value::Array(vec![Value::Integer(2)]));
        assert!(error_of(client.ask(&add)).contains("at most 131072 arguments"));
        assert_eq!(client.ask("EXISTS set"), Value::Integer(0));
    }
}

#[test]
fn large_mset_is_atomic_in_its_shard_or_has_no_effect() {
    const KEYS: usize = 20_000;
    let cluster = start(Settings { nodes: 1, shards: 1, request_timeout_ms: 60_000, ..Settings::steady() });
    let (mut writer, mut reader) = (patient(cluster.node(1).resp), patient(cluster.node(1).resp));
    for prefix in ["{one-slot}", "many-slots-"] {
        writer.send(&[&numbered("MSET", KEYS, |number| format!("{prefix}{number} 1"))]);
        let look = format!("EXISTS {prefix}0 {prefix}{}", KEYS - 1);
        let seen = until("a key", SOON, || match reader.ask(&look) {
            Value::Integer(0) => Err("none".to_owned()),
            seen => Ok(seen),
        });
        assert_eq!((seen, writer.read()), (Value::Integer(2), Some(Value::OK)));
    }
    let value = "v".repeat(400 << 10);
    assert!(error_of(writer.ask(&format!("MSET a {value} b {value} c {value}"))).contains("value_bytes_max"));
    assert_eq!(writer.ask("EXISTS a b c"), Value::Integer(0));
}
