//! Full disks cause refused requests, but no process ends and none blocks.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine_node::store::{
    Applied, RocksConfig, RocksEngine, RocksShared, StorageEngine, Write as StoreWrite, WriteSet,
};
use net::ClientError;
use net::protocol::Refusal;
use net::resp::Value;

use crate::harness::{
    Cluster, Load, LoadConfig, MIB, Redis, Settings, SmallDisk, read_back, time_limit, until, with_client,
};

const VALUE_BYTES: usize = 200 << 10;
/// More values than fit into the log on the small disk.
const LOG_VALUES: u32 = 250;

fn settings() -> Settings {
    Settings {
        shards: 2,
        value_bytes_max: MIB,
        segment_bytes: 4 * MIB,
        inflight_bytes_max: 4 * MIB,
        raft: "log_bytes_max = 16777216",
        ..Settings::default()
    }
}

/// Mounts a small file system at each path. Returns `None`, with a message, if this machine does not support
/// that.
fn mount(places: &[PathBuf], bytes: u64) -> Option<Vec<SmallDisk>> {
    let disks: Result<Vec<SmallDisk>, String> =
        places.iter().map(|place| SmallDisk::mount(place, bytes)).collect();
    disks.inspect_err(|why| eprintln!("SKIPPED, for the test needs file systems of its own: {why}")).ok()
}

fn key(number: u32) -> Bytes {
    Bytes::from(format!("filling-{number}"))
}

fn value(number: u32) -> Bytes {
    let mut value = number.to_le_bytes().to_vec();
    value.resize(VALUE_BYTES, 0x5a);
    value.into()
}

/// Writes until a write is refused. Returns the number of acknowledged writes.
fn fill_by_writing(cluster: &Cluster, from: u32) -> u32 {
    with_client(cluster.endpoints(), async move |client| {
        for number in from.. {
            match client.put(key(number), value(number)).await {
                Ok(_) => {}
                Err(ClientError::Refused(Refusal::DiskFull { why })) => {
                    assert!(why.contains("delete keys"), "{why}");
                    return number;
                }
                Err(error) => panic!("write {number} should be taken, or refused for the disk: {error}"),
            }
        }
        unreachable!("the disks are small")
    })
}

fn has(cluster: &Cluster, numbers: Vec<u32>) {
    with_client(cluster.endpoints(), async move |client| {
        for number in numbers {
            let found = client.get(key(number)).await.expect("reads continue");
            assert!(found.is_some_and(|found| found.data == value(number)), "key {number} is lost");
        }
    });
}

fn delete(cluster: &Cluster, numbers: Vec<u32>) {
    with_client(cluster.endpoints(), async move |client| {
        for number in numbers {
            client.delete(key(number)).await.expect("deletes continue");
        }
    });
}

/// Sends text and returns the first part of the answer.
fn say(address: SocketAddr, text: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the port is open");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a limit");
    stream.write_all(text.as_bytes()).expect("it listens");
    let mut answer = vec![0; 4096];
    let length = stream.read(&mut answer).expect("it answers");
    String::from_utf8_lossy(&answer[..length]).into_owned()
}

/// Repeats a write until the answer begins with `refusal`, and returns that answer. The leaders of different shards do not learn
/// at the same moment that a majority has no room. And a node that is short of space shrinks its log, which may make
/// room again; more values then use that up.
fn refused(cluster: &Cluster, address: SocketAddr, write: &str, refusal: &str) -> String {
    const UNUSED_KEYS: u32 = 1_000_000;
    let mut next = UNUSED_KEYS;
    until(refusal, Duration::from_secs(20), || {
        let answer = say(address, write);
        if answer.starts_with(refusal) {
            return Ok(answer);
        }
        next = fill_by_writing(cluster, next);
        Err(answer)
    })
}

fn writes_are_taken(cluster: &Cluster, number: u32, limit: Duration) {
    let endpoints = cluster.endpoints();
    until("writes to be taken again", limit, || {
        with_client(endpoints.clone(), async move |client| {
            client.put(key(number), value(number)).await.map(drop).map_err(|error| error.to_string())
        })
    });
}

fn all_run(cluster: &mut Cluster) {
    for id in 1..=3 {
        assert!(cluster.node_mut(id).is_running(), "node {id} has ended");
    }
}

#[test]
fn full_disks_refuse_writes_on_every_protocol_and_end_no_process() {
    let mut cluster = Cluster::prepare(settings());
    let places: Vec<PathBuf> = cluster.nodes().iter().map(|node| node.data_dir()).collect();
    let Some(disks) = mount(&places, 320 * MIB) else { return };
    cluster.start_until_led();
    let written = fill_by_writing(&cluster, 0);
    assert!(written > 500, "only {written} values fitted");

    let node = cluster.node(1);
    let redis = refused(&cluster, node.resp, "*3\r\n$3\r\nSET\r\n$4\r\nsome\r\n$5\r\nvalue\r\n", "-OOM ");
    assert!(redis.contains("disk"), "{redis}");
    assert!(say(node.resp, "*2\r\n$3\r\nDEL\r\n$4\r\nnone\r\n").starts_with(":0"));
    let loaded = say(node.resp, "SCRIPT LOAD \"return redis.call('del', KEYS[1])\"\r\n");
    let digest = loaded.strip_prefix("$40\r\n").expect(&loaded).trim();
    assert!(say(node.resp, &format!("EVALSHA {digest} 1 none\r\n")).starts_with(":0"));
    let put = "PUT /v1/kv/some HTTP/1.1\r\nhost: tested\r\ncontent-length: 5\r\n\r\nvalue";
    let http = refused(&cluster, node.http, put, "HTTP/1.1 507 ");
    assert!(http.contains("delete keys"), "{http}");
    let metrics = say(node.http, "GET /metrics HTTP/1.1\r\nhost: tested\r\n\r\n");
    assert!(metrics.contains("ringkv_disk_free_bytes{of=\"data\"}"), "{metrics}");
    has(&cluster, vec![0, written / 2, written - 1]);
    delete(&cluster, vec![0, 1, 2]);

    // Other programs use up the remaining space, and from time to time what deleted data have freed meanwhile.
    disks.iter().for_each(SmallDisk::fill);
    let mut next = Instant::now() + Duration::from_secs(3);
    until("the nodes to give their reserve up", Duration::from_secs(20), || {
        let holders: Vec<&SmallDisk> = (cluster.nodes().iter().zip(&disks))
            .filter(|(node, _)| node.data_dir().join("ballast").exists())
            .map(|(_, disk)| disk)
            .collect();
        if Instant::now() >= next {
            next = Instant::now() + Duration::from_secs(3);
            holders.iter().copied().for_each(SmallDisk::fill);
        }
        if holders.is_empty() { Ok(()) } else { Err(format!("{} nodes keep it", holders.len())) }
    });
    has(&cluster, vec![3, written / 2, written - 1]);
    delete(&cluster, vec![3]);
    all_run(&mut cluster);

    // All nodes start on full disks.
    cluster.kill_all();
    cluster.start_until_led();
    has(&cluster, vec![4, written / 2, written - 1]);
    delete(&cluster, vec![4]);
    all_run(&mut cluster);

    disks.iter().for_each(SmallDisk::free);
    // Deleted data free disk space as well, after some time.
    delete(&cluster, (5..written / 2).collect());
    writes_are_taken(&cluster, written, Duration::from_secs(60));
    has(&cluster, vec![written / 2, written - 1, written]);
    all_run(&mut cluster);
    drop(disks);
}

#[test]
fn flushall_gives_a_full_disk_its_space_back() {
    let mut cluster = Cluster::prepare(Settings { nodes: 1, shards: 4, ..settings() });
    let Some(disks) = mount(&[cluster.node(1).data_dir()], 320 * MIB) else { return };
    cluster.start_until_led();
    let first = fill_by_writing(&cluster, 0);
    assert_eq!(Redis::connect(cluster.node(1).resp).ask("FLUSHALL"), Value::OK);
    until("the shards to be empty on the disk", Duration::from_secs(25), || {
        let mut du = std::process::Command::new("du");
        // A value file counts for each shard that has a name of it.
        let sizes = du.arg("-sml").args(cluster.node(1).replica_folders(0)).output().expect("du starts");
        let sizes = String::from_utf8_lossy(&sizes.stdout).into_owned();
        let mib = sizes.lines().filter_map(|line| line.split('\t').next()?.parse::<u64>().ok());
        // RocksDB allocates some MiB in advance for each database.
        if mib.max().is_some_and(|mib| mib < 12) { Ok(()) } else { Err(sizes) }
    });
    writes_are_taken(&cluster, first, Duration::from_secs(20));
    let second = fill_by_writing(&cluster, first) - first;
    assert!(10 * second >= 8 * first, "{first} values fitted at first, and then {second}");
    cluster.kill_all();
    drop(disks);
}

#[test]
fn a_full_disk_under_one_log_stops_no_shard() {
    let mut cluster = Cluster::prepare(settings());
    // Node 2 leads shard 1.
    let Some(disks) = mount(&[cluster.node(2).wal_dir(0)], 96 * MIB) else { return };
    let disk = &disks[0];
    cluster.start_all();
    cluster.wait_for_preferred_leaders();
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_for_operations(500, Duration::from_secs(30));
    disk.fill();
    let full = load.now();
    let endpoints = cluster.endpoints();
    with_client(endpoints, async move |client| {
        for number in 0..LOG_VALUES {
            client.put(key(number % 100), value(number % 100)).await.expect("a majority has room");
        }
    });
    // A leader whose log stands still cannot read either: it does not apply what the others have committed.
    has(&cluster, (LOG_VALUES - 100..LOG_VALUES).map(|number| number % 100).collect());
    let outage = load.worst_outage(full, load.now());
    println!("longest time without a write: {outage:?}");
    assert!(outage.longest < time_limit(Duration::from_secs(3)), "{outage:?}");
    all_run(&mut cluster);
    let wrong = read_back(cluster.endpoints(), load.finish().written);
    assert!(wrong.is_empty(), "{} acknowledged writes are lost: {:?}", wrong.len(), wrong.first());
    disk.free();
    cluster.wait_until_all_caught_up(Duration::from_secs(60));
    drop(disks);
}

/// RocksDB recovers by itself, but not while flushes are scheduled.
#[test]
fn a_store_recovers_from_a_full_disk_while_flushes_are_requested() {
    let folder = tempfile::tempdir().expect("a directory");
    let place = folder.path().join("disk");
    let Some(disks) = mount(std::slice::from_ref(&place), 64 * MIB) else { return };
    let shared = RocksShared::new(RocksConfig::default()).expect("caches and threads");
    let store = RocksEngine::open(&place.join("store"), &shared).expect("an empty store");
    let write = |index: u64| {
        let writes = [StoreWrite::Put { key: b"key", value: &[7; 100_000] }];
        store.apply(&WriteSet { shared: &[], writes: &writes, applied: Applied { index, term: 1 } })
    };
    write(1).expect("room in memory");
    disks[0].fill();
    for _ in 0..20 {
        assert!(store.flush().is_err(), "the disk is full");
    }
    disks[0].free();
    until("the store to recover", Duration::from_secs(20), || {
        store.flush().map_err(|error| error.to_string())
    });
    write(2).expect("the store takes writes again");
    drop((store, shared));
    drop(disks);
}

#[test]
fn node_keeps_its_cores_if_more_would_fill_its_disk() {
    let mut cluster = Cluster::prepare(Settings { nodes: 1, ..settings() });
    let Some(disks) = mount(&[cluster.node(1).data_dir()], 320 * MIB) else { return };
    cluster = Cluster::start_prepared(cluster);
    cluster.kill_all();
    // The first segments of so many logs fit, but not their spare ones.
    cluster.node(1).set_cores(22);
    cluster.start_until_led();
    assert_eq!(cluster.node(1).says("keeps its 1 core(s) instead of 22, because the new logs need"), 1);
    writes_are_taken(&cluster, 0, Duration::from_secs(20));
    drop((cluster, disks));
}
