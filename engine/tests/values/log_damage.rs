//! Flipped bits in the log, the snapshots and the small files of running nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::data::{SOON, alone, crash, files, key, start, stop, wait_for};
use crate::harness::{Cluster, LEADERS_STAY, Node, Settings, files_below, until};

/// The number of a key that occurs in one entry.
const RARE: u64 = 987_654;
const RELEASED: &str = "the log no longer needs its damaged segments";

fn flip(path: &Path, offset: usize) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).expect("a file"), [0]);
    file.read_exact_at(&mut byte, offset as u64).expect("read");
    file.write_all_at(&[byte[0] ^ 1], offset as u64).and_then(|()| file.sync_data()).expect("written");
}

/// Damages the entry of the rare key, but not its value.
fn flip_entry(node: &Node) {
    let name = key(RARE);
    let (path, offset) = until("the entry to be in the log", SOON, || {
        let find = |(path, _): (PathBuf, _)| {
            let at = fs::read(&path).ok()?.windows(name.len()).position(|it| it == name.as_bytes())?;
            Some((path, at))
        };
        files(node, "wal").into_iter().find_map(find).ok_or_else(|| "no segment has it".to_owned())
    });
    flip(&path, offset);
}

fn scrub(cluster: &Cluster) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringkv"));
    command.args(["admin", "scrub", "--wait", "--endpoints", &cluster.endpoints().join(",")]);
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn scrub_heals_the_log_and_the_small_files_of_a_single_node() {
    let (mut cluster, mut data) = start(Settings { shards: 1, ..alone() });
    data.put([RARE]);
    data.put(0..10);
    let node = cluster.node(1);
    flip_entry(node);
    let small = ["IDENTITY", "cluster.map", "core-0/wal/OWNER"].map(|name| node.data_dir().join(name));
    small.iter().for_each(|path| flip(path, 0));
    scrub(&cluster);
    wait_for("the release", 1.., || node.says(RELEASED) as u64);
    until("the map to be saved", SOON, || match fs::read(&small[1]) {
        Ok(bytes) if bytes.starts_with(b"RINGKMAP") => Ok(()),
        _ => Err("it is damaged".to_owned()),
    });
    crash(&mut cluster);
    data.check();
}

#[test]
fn scrub_deletes_a_damaged_snapshot() {
    let (cluster, mut data) = start(Settings { shards: 1, ..alone() });
    data.put(0..10);
    data.client.take_snapshot(1).expect("the snapshot begins");
    wait_for("the snapshot", 1.., || {
        data.client.describe_shard(1).expect("the shard is led").snapshot.map_or(0, |it| it.index)
    });
    let node = cluster.node(1);
    // Unlike the tables, this file is not shared with the replica.
    let find = || {
        let mut paths = files_below(&node.data_dir()).into_iter().map(|(path, _)| path);
        paths.find(|path| path.ends_with("data/CURRENT"))
    };
    scrub(&cluster);
    flip(&find().expect("an intact snapshot stays"), 0);
    scrub(&cluster);
    assert_eq!(find(), None);
    data.check();
}

#[test]
fn leader_sends_a_snapshot_instead_of_a_damaged_entry() {
    let (mut cluster, mut data) = start(Settings { shards: 1, raft: LEADERS_STAY, ..Settings::default() });
    stop(&mut cluster, 3);
    data.put([RARE]);
    // More than the cache of the log holds.
    data.put(0..1200);
    [1, 2].into_iter().for_each(|node| flip_entry(cluster.node(node)));
    cluster.node_mut(3).start();
    cluster.wait_until_all_caught_up(SOON);
    let said = |what: &str| cluster.nodes().iter().map(|node| node.says(what) as u64).sum::<u64>();
    wait_for("the snapshot", 1.., || said("installed a snapshot"));
    assert!(said("sending it a snapshot instead") > 0);
    wait_for("the release", 1.., || said(RELEASED));
    assert!((1..=3).all(|node| cluster.node_mut(node).is_running()));
    data.check();
}
