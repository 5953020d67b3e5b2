//! Flipped bits in the log, the snapshots and the small files.

use std::fs;
use std::path::PathBuf;

use net::protocol::{Op, ReadConsistency, Refusal};

use super::data::{Data, alone, crash, files, key, resume, start, stop, wait_for};
use crate::harness::{
    Cluster, LEADERS_STAY, Node, SOON, Said, Settings, files_below, flip_byte, shard_of, until,
};

/// The number of a key that occurs in one entry.
const RARE: u64 = 987_654;
const RELEASED: &str = "the log no longer needs its damaged segments";

/// Damages the entry of a key, but not its value. Returns the segment and the offset.
pub(super) fn flip_entry(node: &Node, number: u64) -> (PathBuf, usize) {
    let name = key(number);
    let (path, offset) = until("the entry to be in the log", SOON, || {
        let find = |(path, _): (PathBuf, _)| {
            let at = fs::read(&path).ok()?.windows(name.len()).position(|it| it == name.as_bytes())?;
            Some((path, at))
        };
        files(node, "wal").into_iter().find_map(find).ok_or_else(|| "no segment has it".to_owned())
    });
    flip_byte(&path, offset as u64, 1);
    (path, offset)
}

#[test]
fn scrub_heals_the_log_and_the_small_files_of_a_single_node() {
    let (mut cluster, mut data) = start(Settings { shards: 1, ..alone() });
    data.put([RARE]);
    data.put(0..10);
    let node = cluster.node(1);
    flip_entry(node, RARE);
    let small = ["IDENTITY", "cluster.map", "core-0/wal/OWNER"].map(|name| node.data_dir().join(name));
    small.iter().for_each(|path| flip_byte(path, 0, 1));
    cluster.run(0, "admin scrub --wait");
    wait_for("the release", 1.., || node.says(RELEASED) as u64);
    until("the map to be saved", SOON, || match fs::read(&small[1]) {
        Ok(bytes) if bytes.starts_with(b"RINGKMAP") => Ok(()),
        _ => Err("it is damaged".to_owned()),
    });
    crash(&mut cluster);
    data.check();
}

#[test]
fn shard_shrinks_only_onto_an_intact_log() {
    let (mut cluster, mut data) = start(Settings { shards: 1, ..Settings::default() });
    data.put([RARE]);
    cluster.wait_until_all_caught_up(SOON);
    data.put(0..10);
    cluster.wait_until_all_caught_up(SOON);
    cluster.nodes().iter().for_each(|node| drop(flip_entry(node, RARE)));
    cluster.run(0, "admin replicas 1 --yes --wait");
    let kept = cluster.map().shard(1).expect("the shard").plan.placed[0];
    assert!(cluster.node(kept).wait_to_say(RELEASED, 1) >= 1);
    cluster.kill_all();
    cluster.start_all();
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
    cluster.run(0, "admin scrub --wait");
    flip_byte(&find().expect("an intact snapshot stays"), 0, 1);
    cluster.run(0, "admin scrub --wait");
    assert_eq!(find(), None);
    data.check();
}

#[test]
fn each_start_names_the_shard_of_a_damaged_log() {
    let (mut cluster, mut data) = start(alone());
    let map = cluster.map();
    let shard = shard_of(&map, key(RARE).as_bytes());
    data.put([RARE]);
    // A later batch proves that the entry was flushed.
    data.put((0..200).find(|number| shard_of(&map, key(*number).as_bytes()) != shard));
    cluster.kill_all();
    flip_entry(cluster.node(1), RARE);
    for _ in 0..2 {
        let before = cluster.node(1).log_bytes();
        cluster.node_mut(1).start();
        let node = cluster.node(1);
        until("the node to serve", SOON, || node.status().map_err(|error| error.to_string()));
        until("the log to name the shard", SOON, || {
            let log = node.log_from(before);
            let line = log.lines().find(|line| line.contains("the log is damaged and may have lost"));
            let is_named = line.is_some_and(|line| line.contains(&format!("[{shard}]")));
            if is_named { Ok(()) } else { Err(log) }
        });
        cluster.kill_all();
    }
}

/// Runs a single node with a damaged entry of the rare key, until its log has freed that segment. The other keys of that
/// shard are only in the log. Returns the stopped node, and the place of the damage in the kept log.
fn outlive_damage() -> (Cluster, Data, PathBuf, usize) {
    let (mut cluster, mut data) = start(Settings { retained_segments: 4, ..alone() });
    let map = cluster.map();
    let shard = shard_of(&map, key(RARE).as_bytes());
    let (own, others): (Vec<u64>, Vec<u64>) =
        (0..200).partition(|number| shard_of(&map, key(*number).as_bytes()) == shard);
    data.put(own[..5].iter().copied());
    data.put([RARE]);
    // A later batch proves that the entry was flushed.
    data.put([others[0]]);
    cluster.kill_all();
    let (segment, offset) = flip_entry(cluster.node(1), RARE);
    let unrelated = format!("lost-shard-{shard}-00000000abc");
    fs::create_dir(cluster.node(1).data_dir().join("core-0").join(&unrelated)).expect("created");

    // The second start finds no damage in the log.
    for starts in 1..=2 {
        cluster.node_mut(1).start();
        let node = cluster.node(1);
        until("the node to serve", SOON, || node.status().map_err(|error| error.to_string()));
        assert_eq!(node.wait_to_say("because its only replica is damaged", starts), starts);
        data.reconnect(&cluster);
        wait_for("the log to free the segment", 0..1, || {
            data.put(others.iter().copied());
            u64::from(segment.exists())
        });
        let mut wire = node.wire();
        for consistency in [ReadConsistency::Linearizable, ReadConsistency::Follower, ReadConsistency::Stale]
        {
            let read = wire.call(shard, Op::Get { key: key(own[0]).into(), consistency });
            assert!(matches!(read, Err(Refusal::NotLeader { .. })), "{read:?}");
        }
        let Said { code, out, .. } = cluster.try_run("status");
        assert!(code != Some(0) && out.contains(&format!("shard {shard} has lost all")), "{out}");
        cluster.kill_all();
    }
    assert!(!cluster.node(1).wal_dir(0).join(unrelated).exists(), "the log has lost nothing of it");
    let kept = cluster.node(1).wal_dir(0).join(format!("lost-shard-{shard}"));
    (cluster, data, kept.join(segment.file_name().expect("a file")), offset)
}

#[test]
fn recovery_reads_the_segments_that_a_damaged_log_has_freed() {
    let (mut cluster, mut data, kept, _) = outlive_damage();
    assert!(cluster.node(1).run(1, "recover --yes").out.contains("is damaged at offset"));
    assert!(!kept.exists(), "it belongs to the former data");
    resume(&mut cluster, 1);
    data.reconnect(&cluster);
    data.expected.insert(key(RARE), None);
    data.check();
}

#[test]
fn replica_returns_if_its_freed_segments_are_intact_after_all() {
    let (mut cluster, mut data, kept, offset) = outlive_damage();
    flip_byte(&kept, offset as u64, 1);
    resume(&mut cluster, 1);
    assert!(!kept.exists(), "it would lack the next votes");
    crash(&mut cluster);
    data.reconnect(&cluster);
    data.check();
}

#[test]
fn replicas_with_different_damaged_entries_repair_each_other() {
    let (mut cluster, mut data) = start(Settings { shards: 1, ..Settings::default() });
    // Each has an entry of its own. The last one shows where the logs end.
    (RARE + 1..=RARE + 4).for_each(|number| data.put([number]));
    cluster.wait_until_all_caught_up(SOON);
    data.put([0]);
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    (1..=3).for_each(|node| drop(flip_entry(cluster.node(node), RARE + node)));
    cluster.start_all();
    for node in cluster.nodes() {
        assert_eq!(node.wait_to_say("the damaged log of this replica is complete again", 1), 1);
    }
    data.check();
    crash(&mut cluster);
    data.check();
    assert!(cluster.nodes().iter().all(|node| node.says("creating a new replica") == 0));
}

#[test]
fn leader_sends_a_snapshot_instead_of_a_damaged_entry() {
    let (mut cluster, mut data) = start(Settings { shards: 1, raft: LEADERS_STAY, ..Settings::default() });
    stop(&mut cluster, 3);
    data.put([RARE]);
    // More than the cache of the log holds.
    data.put(0..1200);
    for node in [1, 2] {
        flip_entry(cluster.node(node), RARE);
    }
    cluster.node_mut(3).start();
    cluster.wait_until_all_caught_up(SOON);
    let said = |what: &str| cluster.nodes().iter().map(|node| node.says(what) as u64).sum::<u64>();
    wait_for("the snapshot", 1.., || said("installed a snapshot"));
    wait_for("the leader's reason", 1.., || said("entries of the log are damaged"));
    wait_for("the release", 1.., || said(RELEASED));
    assert!((1..=3).all(|node| cluster.node_mut(node).is_running()));
    data.check();
}

#[test]
fn replica_keeps_its_vote_without_its_database_and_one_roster() {
    let (mut cluster, mut data) = start(Settings { shards: 1, ..Settings::default() });
    data.put(0..10);
    let folder = cluster.node(2).data_dir().join("core-0/shard-1");
    // Each copy is damaged once, so the scrub must have repaired the first.
    flip_byte(&folder.join("MEMBERS.twin"), 25, 1);
    cluster.run(0, "admin scrub --wait");
    cluster.node(2).wait_to_say("a file was damaged, and is written again", 1);
    flip_byte(&folder.join("MEMBERS"), 25, 1);
    [3, 2].into_iter().for_each(|node| stop(&mut cluster, node));
    for (path, _) in files_below(&folder.join("store")) {
        // A value file may be a segment of the log too, which must stay intact.
        fs::remove_file(&path).and_then(|()| fs::write(&path, "damaged")).expect("written");
    }
    cluster.node_mut(2).start();
    data.put(10..20);
    data.check();
}
