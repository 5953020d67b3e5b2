//! A large value is written once, garbage stays within its limit, and the space of removed values returns.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;

use net::ClientError;
use net::protocol::{Mutation, Refusal, WriteConsistency};
use net::resp::Value;

use super::damage::{append, flip, is_healed, settings};
use super::data::{
    Data, VALUE_BYTES, alone, crash, damage_at, files, inodes, key, pipeline, resume, start, stop,
    value_file_bytes, wait_for,
};
use crate::harness::{Cluster, MIB, Redis, SOON, Settings, SmallDisk, bytes_below, noise, until};

/// Limit on the files of a node beside its value files: the log of eight segments, spares, and tables.
const OTHER_BYTES_MAX: u64 = 20 * MIB;

fn core_bytes(cluster: &Cluster) -> u64 {
    bytes_below(&[cluster.node(1).data_dir().join("core-0")])
}

/// Starts a cluster whose first node has a small disk at a place. Returns `None`, with a message, if this machine does not
/// support that.
fn start_on_disk(settings: Settings, place: &str, bytes: u64) -> Option<(Cluster, Data, SmallDisk)> {
    let mut cluster = Cluster::prepare(settings);
    let disk = SmallDisk::mount(&cluster.node(1).config_path().with_file_name("").join(place), bytes);
    let disk = disk
        .inspect_err(|why| eprintln!("SKIPPED, for the test needs a file system of its own: {why}"))
        .ok()?;
    cluster.start_until_led();
    cluster.wait_until_all_caught_up(SOON);
    let data = Data::of(&cluster);
    Some((cluster, data, disk))
}

#[test]
fn puts_batches_and_pipelines_leave_their_values_in_the_log() {
    // All values fit into the segment that is being written, so the log keeps its name of it.
    let (mut cluster, mut data) = start(Settings { shards: 1, segment_bytes: 8 * MIB, ..alone() });
    data.put(0..80);
    for some in data.draw(80..160).chunks(8) {
        let puts =
            some.iter().cloned().map(|(key, value)| Mutation::Put { key: key.into(), value, ttl_ms: None });
        data.client.batch(puts.collect(), WriteConsistency::Strong).expect("the node takes writes");
    }
    let mut redis = Redis::connect(cluster.node(1).resp);
    for some in data.draw(160..240).chunks(16) {
        let sets: Vec<_> = some.iter().map(|(key, value)| vec![&b"SET"[..], key.as_bytes(), value]).collect();
        assert_eq!(pipeline(&mut redis, &sets), vec![Value::OK; sets.len()]);
    }
    stop(&mut cluster, 1);
    let [values, segments, blobs, tables] =
        ["val", "wal", "blob", "sst"].map(|it| inodes(cluster.node(1), it));
    assert!(
        values.len() == 1 && values.keys().all(|it| segments.contains_key(it)),
        "{values:?}, {segments:?}"
    );
    assert!(blobs.is_empty() && tables.values().sum::<u64>() < data.bytes() / 10, "{blobs:?}, {tables:?}");
    resume(&mut cluster, 1);
    data.check();
}

#[test]
fn results_of_append_get_a_value_file() {
    let (mut cluster, mut data) = start(alone());
    let mut redis = Redis::connect(cluster.node(1).resp);
    // No command has enough bytes to stay in the log.
    for round in 0..8 {
        let (keys, tail): (Vec<_>, _) = ((0..50).map(key).collect(), noise(round, 700));
        let appends: Vec<_> = keys.iter().map(|key| vec![&b"APPEND"[..], key.as_bytes(), &tail]).collect();
        assert!(pipeline(&mut redis, &appends).iter().all(|reply| matches!(reply, Value::Integer(_))));
        for key in keys {
            let value = data.expected.entry(key).or_default();
            *value = Some([value.take().unwrap_or_default(), tail.clone()].concat().into());
        }
    }
    stop(&mut cluster, 1);
    let node = cluster.node(1);
    assert!(value_file_bytes(node) >= data.bytes() && files(node, "blob").is_empty());
    resume(&mut cluster, 1);
    data.check();
}

#[test]
fn a_log_on_another_disk_has_its_values_copied() {
    let Some((mut cluster, mut data, _disk)) = start_on_disk(alone(), "data/core-0/wal", 64 * MIB) else {
        return;
    };
    data.put(0..400);
    data.overwrite_until_moved(400, cluster.node(1));
    crash(&mut cluster);
    data.check();
    assert!(files(cluster.node(1), "blob").is_empty());
}

#[test]
fn overwrites_stay_within_the_limit_and_reuse_files() {
    const KEYS: u64 = 1000;
    let (mut cluster, mut data) = start(alone());
    data.put(0..KEYS);
    let (node, live) = (cluster.node(1), data.bytes());
    // An open file keeps its inode number, so a segment with the same number is the same file.
    let (mut outside_log, mut is_reused) = (BTreeMap::new(), false);
    let mut round = || {
        data.overwrite_some(KEYS);
        let segments = inodes(node, "wal");
        is_reused |= segments.keys().any(|inode| outside_log.contains_key(inode));
        let opened = files(node, "val").into_iter().filter_map(|(path, _)| File::open(path).ok());
        let opened: Vec<_> = opened.map(|file| (file.metadata().expect("it is open").ino(), file)).collect();
        let segments = inodes(node, "wal");
        outside_log.extend(opened.into_iter().filter(|(inode, _)| !segments.contains_key(inode)));
        if is_reused { Ok(()) } else { Err(format!("none of {} did", outside_log.len())) }
    };
    for _ in 0..40 {
        round().ok();
    }
    // These rounds write about as much garbage as is allowed, so the collector may not have freed a file yet.
    until("a value file to become a segment", SOON, round);
    // A file without live values may be reused before anything is moved.
    data.overwrite_until_moved(KEYS, node);
    // Under load, 16 segments of garbage are allowed however little data there are.
    wait_for("the limit to be kept under load", ..=live + 16 * MIB + OTHER_BYTES_MAX, || {
        data.overwrite_some(KEYS / 10);
        core_bytes(&cluster)
    });
    crash(&mut cluster);
    data.check();
    // The segments that the log still has cannot be freed.
    wait_for("the limit to be kept without load", ..=live * 3 / 2, || {
        let (values, segments) = (inodes(cluster.node(1), "val"), inodes(cluster.node(1), "wal"));
        values.iter().filter(|(inode, _)| !segments.contains_key(inode)).map(|(_, bytes)| bytes).sum()
    });
    data.check();
}

/// Fills a node, removes all keys, and waits until nothing is left of their values.
fn space_returns_after(remove: impl FnOnce(&mut Data, &mut Redis)) {
    let (cluster, mut data) = start(alone());
    let node = cluster.node(1);
    data.put(0..2000);
    wait_for("the values to be in files", data.bytes() * 9 / 10.., || value_file_bytes(node));
    // The node keeps the files open that it has read.
    data.check();
    remove(&mut data, &mut Redis::connect(node.resp));
    wait_for("the value files to go", 0..=0, || value_file_bytes(node));
    let is_value_file = |path: &std::path::Path| path.to_string_lossy().contains(".val");
    wait_for("the value files to be closed", 0..=0, || node.open_files(is_value_file).len() as u64);
    wait_for("the space to return", ..=OTHER_BYTES_MAX, || core_bytes(&cluster));
    data.expected.values_mut().for_each(|value| *value = None);
    data.check();
}

#[test]
fn space_returns_after_deletes() {
    space_returns_after(|data, _| data.delete((0..2000).map(key)));
}

#[test]
fn space_returns_after_flushall() {
    space_returns_after(|_, redis| assert_eq!(redis.ask("FLUSHALL"), Value::OK));
}

#[test]
fn space_returns_after_expiry() {
    space_returns_after(|data, redis| {
        let keys: Vec<&String> = data.expected.keys().collect();
        for some in keys.chunks(100) {
            let commands: Vec<_> =
                some.iter().map(|key| vec![&b"PEXPIRE"[..], key.as_bytes(), b"300"]).collect();
            assert_eq!(pipeline(redis, &commands), vec![Value::Integer(1); some.len()]);
        }
    });
}

/// Writes new keys, from number `first` on, until the disk is full. Returns the next number.
fn fill_disk(data: &mut Data, first: u64) -> u64 {
    let mut next = first;
    loop {
        let pairs = data.draw(next..next + 16);
        let mut results = Vec::new();
        std::thread::scope(|scope| {
            let put = |(key, value): &(String, bytes::Bytes)| data.client.put(key.clone(), value.clone());
            let threads: Vec<_> = pairs.iter().map(|pair| scope.spawn(move || put(pair))).collect();
            results.extend(threads.into_iter().map(|thread| thread.join().expect("no panic")));
        });
        next += 16;
        let mut is_full = false;
        for ((key, _), result) in pairs.into_iter().zip(results) {
            match result {
                Ok(_) => {}
                Err(ClientError::Refused(Refusal::DiskFull { .. })) => {
                    data.expected.insert(key, None);
                    is_full = true;
                }
                Err(error) => panic!("{key} should be taken, or refused for the disk: {error}"),
            }
        }
        if is_full {
            return next;
        }
    }
}

#[test]
fn a_disk_full_of_values_takes_deletes_and_gives_their_space_back() {
    let Some((mut cluster, mut data, _disk)) = start_on_disk(alone(), "data", 160 * MIB) else { return };
    let mut next = fill_disk(&mut data, 0);
    let fitted = data.bytes();
    assert!(fitted > 4000 * VALUE_BYTES, "only {fitted} bytes fitted");
    // Every file keeps survivors, so no space returns unless the collector finds room for them.
    let stored = data.expected.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| key.clone());
    let removed: Vec<String> = stored.enumerate().filter(|(at, _)| at % 4 != 0).map(|(_, key)| key).collect();
    data.delete(removed);
    wait_for("the files to shrink", ..=fitted / 2, || value_file_bytes(cluster.node(1)));
    until("most of the space to be usable again", SOON, || {
        next = fill_disk(&mut data, next);
        if data.bytes() >= fitted * 7 / 10 { Ok(()) } else { Err(format!("{} of {fitted}", data.bytes())) }
    });
    crash(&mut cluster);
    data.check();
}

#[test]
fn disk_of_a_core_keeps_the_reserve() {
    let Some((cluster, mut data, _disk)) = start_on_disk(alone(), "data/core-0", 96 * MIB) else { return };
    fill_disk(&mut data, 0);
    let node = cluster.node(1);
    assert!(node.metric("ringkv_disk_reserve_bytes").expect("it runs") < 96 * MIB / 5);
    node.wait_to_say("the disk is nearly full", 1);
    assert!(!node.data_dir().join("ballast").exists());
    data.delete((0..100).map(key));
    data.check();
}

#[test]
fn garbage_gives_way_to_a_snapshot() {
    const KEYS: u64 = 3000;
    let settings = Settings {
        shards: 1,
        raft: "slow_write_ms = 0\nlog_bytes_max = 2097152",
        storage: "replay_bytes = 1048576\nhistory_percent = 0",
        ..Settings::small_files()
    };
    // A received snapshot must leave room for the log.
    let log_bytes = settings.retained_segments * settings.segment_bytes;
    let Some((mut cluster, mut data, disk)) = start_on_disk(settings, "data", 256 * MIB) else { return };
    data.put(0..KEYS);
    data.put((0..KEYS).step_by(2));
    cluster.wait_until_all_caught_up(SOON);
    stop(&mut cluster, 1);
    let held =
        until("a leader", SOON, || data.client.describe_shard(1).map_err(|it| it.to_string())).last_index;
    wait_for("the log to pass the stopped node", held + 2.., || {
        data.put(0..100);
        data.client.describe_shard(1).map_or(0, |shard| shard.first_index)
    });
    // The snapshot needs two thirds of the garbage, which is within all limits.
    disk.fill_except(data.bytes() + log_bytes - data.bytes() / 3);
    resume(&mut cluster, 1);
    let node = cluster.node(1);
    node.wait_to_say("not enough disk space for the snapshot", 1);
    node.wait_to_say("installed a snapshot", 1);
    data.check();
}

#[test]
fn halted_follower_without_room_gives_its_database_up_for_a_copy() {
    let settings = Settings { storage: "replay_bytes = 1048576\nhistory_percent = 0", ..settings(3) };
    let log_bytes = settings.retained_segments * settings.segment_bytes;
    let Some((mut cluster, mut data, disk)) = start_on_disk(settings, "data", 192 * MIB) else { return };
    data.put(0..4000);
    cluster.wait_until_all_caught_up(SOON);
    stop(&mut cluster, 1);
    flip(cluster.node(1), &data, [0]);
    let shard = until("a leader", SOON, || data.client.describe_shard(1).map_err(|it| it.to_string()));
    append(&mut Redis::connect(cluster.node(shard.node).resp), &mut data, 0);
    data.put(1..5);
    // A stop flushes, so the former value is gone.
    [2, 3].into_iter().for_each(|node| stop(&mut cluster, node));
    // A short disk makes the node free its ballast and its spare segments.
    disk.fill_except(log_bytes + data.bytes() / 6);
    cluster.start_all();
    // How much that frees depends on the state of its log.
    cluster.node(1).wait_to_say("cannot apply an entry", 1);
    disk.fill_except(log_bytes + data.bytes() / 6);
    for line in ["no room for a snapshot beside the data", "installed a snapshot"] {
        wait_for(line, 1.., || cluster.node(1).says(line) as u64);
    }
    is_healed(&mut cluster, &data);
}

#[test]
fn follower_with_a_damaged_table_and_without_room_gives_its_database_up_for_a_copy() {
    const VALUES: u64 = 35_000;
    const BYTES: usize = 400;
    let settings = Settings { storage: "replay_bytes = 1048576\nhistory_percent = 0", ..settings(3) };
    let log_bytes = settings.retained_segments * settings.segment_bytes;
    let Some((mut cluster, data, disk)) = start_on_disk(settings, "data", 256 * MIB) else { return };
    // Such values stay in the tables, so a rebuild of those needs even more room than a copy.
    let small = |number: u64| (format!("{{small}}{number}"), noise(number, BYTES));
    for first in (0..VALUES).step_by(500) {
        let puts = (first..first + 500).map(small).map(|(key, value)| Mutation::Put {
            key: key.into(),
            value,
            ttl_ms: None,
        });
        data.client.batch(puts.collect(), WriteConsistency::Strong).expect("the cluster takes writes");
    }
    cluster.wait_until_all_caught_up(SOON);
    stop(&mut cluster, 1);
    let tables = files(cluster.node(1), "sst").into_iter();
    let (path, about) = tables.max_by_key(|(_, about)| about.len()).expect("the shard has a table");
    damage_at(&path, about.len() / 2);
    // The node would release its ballast, and find room for the copy.
    std::fs::remove_file(cluster.node(1).data_dir().join("ballast")).expect("the disk had room for it");
    // A short disk makes the node free its spare segments.
    disk.fill_except(log_bytes + 4 * MIB);
    resume(&mut cluster, 1);
    disk.fill_except(log_bytes + 4 * MIB);
    data.client.scrub(1).expect("the scrub begins");
    for line in ["no room for a snapshot beside the data", "installed a snapshot"] {
        wait_for(line, 1.., || cluster.node(1).says(line) as u64);
    }
    is_healed(&mut cluster, &data);
    stop(&mut cluster, 2);
    for (key, value) in (0..VALUES).step_by(97).map(small) {
        assert_eq!(data.client.get(key).expect("a majority runs").map(|it| it.data), Some(value));
    }
}

#[test]
fn kept_snapshots_take_the_size_of_their_shards() {
    let settings = Settings { shards: 4, ..alone() };
    // Snapshots copy their values only while half of the disk is free.
    let Some((cluster, mut data, _disk)) = start_on_disk(settings, "data", 512 * MIB) else { return };
    data.put(0..600);
    for shard in 1..=4 {
        data.client.take_snapshot(shard).expect("the snapshot begins");
        data.put(0..600);
    }
    let (node, live) = (cluster.node(1), data.bytes());
    // With links to the files of its time, each snapshot would keep the values of all shards.
    wait_for("the replaced files to go", ..=live * 3, || value_file_bytes(node));
    wait_for("the size of the snapshots", live..=live * 5 / 4, || {
        node.metric("ringkv_snapshot_bytes").expect("it runs")
    });
}
