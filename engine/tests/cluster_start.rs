//! Starts with missing, swapped, changed or damaged files, on one node and on all nodes at once: they lose no
//! data, and when the cause is fixed, all data are back.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use net::protocol::{Op, ReadConsistency};

use crate::harness::{
    Cluster, Groups, Settings, Signal, assert_kept, flip_byte, key_in, until, value_of, voters, with_client,
    write_kept,
};

const EXIT: Duration = Duration::from_secs(30);
const SOON: Duration = Duration::from_secs(30);
const ALL: [u64; 3] = [1, 2, 3];

fn stop(cluster: &mut Cluster, nodes: &[u64]) {
    nodes.iter().for_each(|node| cluster.node(*node).signal(Signal::Terminate));
    for node in nodes {
        cluster.node_mut(*node).wait_exit(EXIT);
    }
}

/// Starts a node that must refuse to start and log the reason.
fn is_refused(cluster: &mut Cluster, node: u64, words: &[&str]) {
    cluster.node_mut(node).fails_to_start(EXIT, |_| {}, words);
}

fn starts_with_all(cluster: &mut Cluster, stopped: &[u64], written: &[(Bytes, u64)]) {
    stopped.iter().for_each(|node| cluster.node_mut(*node).start());
    cluster.wait_until_all_shards_have_leaders();
    cluster.wait_until_all_caught_up(SOON);
    assert_kept(cluster.endpoints(), written.to_vec());
}

fn away(path: &Path) -> PathBuf {
    path.with_extension("away")
}

#[test]
fn a_node_whose_log_is_not_mounted_does_not_start_and_loses_nothing() {
    let mut cluster = Cluster::start(Settings::default());
    let written = write_kept(cluster.endpoints(), 1..300);
    for nodes in [&ALL[1..2], &ALL[..]] {
        stop(&mut cluster, nodes);
        for node in nodes {
            let log = cluster.node(*node).wal_dir(0);
            fs::rename(&log, away(&log)).expect("the log is there");
            // An empty directory looks like a mount point without its disk.
            fs::create_dir(&log).expect("its place is free");
            let path = log.display().to_string();
            is_refused(
                &mut cluster,
                *node,
                &["its log is missing", &path, "mounted", "ringkv data accept-loss"],
            );
            fs::remove_dir(&log).expect("nothing was made there");
            is_refused(&mut cluster, *node, &["its log is missing"]);
            fs::rename(away(&log), &log).expect("nothing was made there");
        }
        starts_with_all(&mut cluster, nodes, &written);
    }
    // Move the whole directory of a core, with its replicas and its log.
    stop(&mut cluster, &ALL);
    for node in ALL {
        let core = cluster.node(node).data_dir().join("core-0");
        fs::rename(&core, away(&core)).expect("the core has a folder");
        is_refused(&mut cluster, node, &["its log is missing"]);
        fs::rename(away(&core), &core).expect("nothing was made there");
    }
    starts_with_all(&mut cluster, &ALL, &written);
}

#[test]
fn swapped_logs_are_refused() {
    let mut cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    let written = write_kept(cluster.endpoints(), 1..300);
    stop(&mut cluster, &ALL);
    let exchange = |one: &Path, other: &Path| {
        fs::rename(one, away(one)).expect("a folder");
        fs::rename(other, one).expect("a folder");
        fs::rename(away(one), other).expect("a folder");
    };
    let (first, second) = (cluster.node(1).wal_dir(0), cluster.node(1).wal_dir(1));
    exchange(&first, &second);
    is_refused(&mut cluster, 1, &["holds the log of core", "swapped"]);
    exchange(&first, &second);
    let other = cluster.node(2).wal_dir(0);
    exchange(&first, &other);
    is_refused(&mut cluster, 1, &["holds the log of core 0 of the data directory", "swapped"]);
    exchange(&first, &other);
    starts_with_all(&mut cluster, &ALL, &written);
}

#[test]
fn a_replica_with_a_missing_directory_is_not_created_again() {
    let mut cluster = Cluster::start(Settings::default());
    let written = write_kept(cluster.endpoints(), 1..300);
    let leader = cluster.wait_for_preferred_leaders()[&2];
    // From here on, the log alone does not contain all data.
    cluster.run(0, "admin compact 2 --wait");
    stop(&mut cluster, &[leader]);
    let replica = cluster.node(leader).data_dir().join("core-0/shard-2");
    fs::rename(&replica, away(&replica)).expect("the replica has a folder");
    let path = replica.display().to_string();
    is_refused(&mut cluster, leader, &["the data of shard 2 is missing from", &path, "accept-loss"]);
    assert!(!replica.exists());
    fs::rename(away(&replica), &replica).expect("nothing was made there");
    starts_with_all(&mut cluster, &[leader], &written);
}

#[test]
fn accept_loss_lets_the_other_nodes_replace_a_lost_log() {
    let mut cluster = Cluster::start(Settings::default());
    let written = write_kept(cluster.endpoints(), 1..300);
    stop(&mut cluster, &[2]);
    fs::remove_dir_all(cluster.node(2).wal_dir(0)).expect("the node has a log");
    is_refused(&mut cluster, 2, &["its log is missing"]);
    let said = cluster.node(2).run(0, "data accept-loss").out;
    assert!(said.contains("core 0: accepted the loss of the log"), "{said}");
    cluster.node_mut(2).start();
    let groups = Groups::at(cluster.endpoints());
    for shard in 0..=cluster.settings.shards {
        groups.wait("the lost replica to be replaced", shard, SOON, |shard| {
            voters(shard).get(&2).copied().filter(|raft_id| *raft_id != 2 && !shard.joint)
        });
    }
    // Directories of lost replicas are deleted when their successors vote, and not before.
    until("what was set aside to go", SOON, || match cluster.node(2).run(0, "data list").out {
        said if said.contains("no replica is set aside") => Ok(()),
        said => Err(said),
    });
    cluster.wait_until_caught_up(2, SOON);
    cluster.node_mut(3).kill();
    cluster.wait_until_all_shards_have_leaders();
    assert_kept(cluster.endpoints(), written);
}

#[test]
fn another_engine_is_refused_on_all_nodes_and_costs_nothing() {
    for (engine, other) in [("rocksdb", "memory"), ("memory", "rocksdb")] {
        let mut cluster = Cluster::start(Settings { engine, ..Settings::default() });
        let written = write_kept(cluster.endpoints(), 1..300);
        stop(&mut cluster, &ALL);
        for node in ALL {
            let path = cluster.node(node).config_path();
            let right = fs::read_to_string(&path).expect("the configuration is there");
            let wrong = right.replace(&format!("engine = \"{engine}\""), &format!("engine = \"{other}\""));
            assert_ne!(wrong, right);
            fs::write(&path, wrong).expect("the test folder is writable");
            let (found, wanted) = (format!("storage.engine = {engine}"), format!("storage.engine = {other}"));
            is_refused(&mut cluster, node, &[&found, &wanted, "[storage]"]);
            fs::write(&path, right).expect("the test folder is writable");
        }
        starts_with_all(&mut cluster, &ALL, &written);
    }
}

/// Changes a byte in the manifest of the replica's database; a second call restores it.
fn flip_manifest(replica: &Path) {
    let store = replica.join("store");
    let database = fs::read_dir(&store).expect("the replica has a database").flatten().next().expect("one");
    let files = fs::read_dir(database.path()).expect("a database is a folder").flatten();
    let is_manifest = |path: &PathBuf| path.to_string_lossy().contains("MANIFEST");
    let manifest = files.map(|entry| entry.path()).find(is_manifest).expect("a database has one");
    flip_byte(&manifest, 12, 0x10);
}

/// Every node considers its replica of a shard damaged, as after a release that cannot read the files of
/// another. Without a roster, such replicas are sealed.
#[test]
fn data_that_all_nodes_consider_damaged_are_used_again_after_the_cause_is_fixed() {
    let mut cluster = Cluster::start(Settings::default());
    let mut written = write_kept(cluster.endpoints(), 1..300);
    stop(&mut cluster, &ALL);
    let replica = |cluster: &Cluster, node, name| cluster.node(node).data_dir().join("core-0").join(name);
    ALL.iter().for_each(|node| flip_manifest(&replica(&cluster, *node, "shard-1")));
    ALL.iter().for_each(|node| remove_roster(&replica(&cluster, *node, "shard-1")));
    cluster.start_all();
    for node in ALL {
        until("a node to find its replica damaged", SOON, || {
            let status = cluster.node(node).status().map_err(|error| error.to_string())?;
            let sealed = replica(&cluster, node, "lost-shard-1").exists();
            if status.shard(1).is_some() && sealed { Ok(()) } else { Err("not yet".to_owned()) }
        });
    }
    // The other shards serve, and the log of each core receives writes in the meantime.
    until("the other shards to have leaders", SOON, || {
        let leaders = cluster.leaders();
        match leaders {
            Err(why) if why.contains("shard 1 has no leader") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let key = key_in(&cluster.map(), 2, "meanwhile-");
    until("another shard to take a write", SOON, || {
        let key = key.clone();
        let put = with_client(cluster.endpoints(), async move |client| client.put(key, value_of(7)).await);
        put.map(drop).map_err(|error| error.to_string())
    });
    written.push((key, 7));
    let said = cluster.node(1).run(0, "data list --output json").out;
    assert!(said.contains("\"name\":\"lost-shard-1\""), "{said}");

    stop(&mut cluster, &ALL);
    ALL.iter().for_each(|node| flip_manifest(&replica(&cluster, *node, "lost-shard-1")));
    // Two nodes restore their replicas automatically, the third on request.
    cluster.node(3).run(0, "data restore lost-shard-1");
    starts_with_all(&mut cluster, &ALL, &written);
    assert_eq!(cluster.node(1).wait_to_say("using it again, with its log and its vote", 1), 1);
    until("what was set aside to go", SOON, || match cluster.node(3).run(0, "data list").out {
        said if said.contains("no replica is set aside") => Ok(()),
        said => Err(said),
    });
}

#[test]
fn replicas_without_databases_keep_their_votes_and_get_copies_from_the_last_one() {
    for nodes in [&ALL[..], &ALL[..2]] {
        let mut cluster =
            Cluster::start(Settings { nodes: nodes.len() as u64, shards: 1, ..Settings::default() });
        let written = write_kept(cluster.endpoints(), 1..300);
        let replica = |cluster: &Cluster, node: &u64| cluster.node(*node).data_dir().join("core-0/shard-1");
        // From here on, the logs alone do not contain all data.
        cluster.run(0, "admin compact 1 --wait");
        stop(&mut cluster, nodes);
        nodes.iter().for_each(|node| flip_manifest(&replica(&cluster, node)));
        cluster.start_all();
        until("the replicas to elect a leader without their data", SOON, || {
            let status = cluster.node(2).status().map_err(|error| error.to_string())?;
            status.shard(1).filter(|it| it.leader != 0).map(drop).ok_or_else(|| "there is none".to_owned())
        });
        let mut wire = cluster.node(2).wire();
        let read = wire.call(1, Op::Get { key: written[0].0.clone(), consistency: ReadConsistency::Stale });
        assert!(read.is_err(), "{read:?}");

        stop(&mut cluster, nodes);
        flip_manifest(&replica(&cluster, &1));
        starts_with_all(&mut cluster, nodes, &written);
        for node in nodes {
            until("the copy", SOON, || match cluster.node(*node).metric("ringkv_shard_damaged") {
                Ok(0) => Ok(()),
                found => Err(format!("{found:?}")),
            });
            assert_eq!(cluster.node(*node).says("creating a new replica"), 0);
        }
        stop(&mut cluster, nodes);
        assert!(cluster.node(2).run(0, "data list").out.contains("no replica is set aside"));
        // The copies are whole: they replace the database that they came from.
        if nodes.len() == 2 {
            // What an operator does if there is no room for a copy.
            fs::remove_dir_all(replica(&cluster, &1).join("store")).expect("the test folder is writable");
        } else {
            flip_manifest(&replica(&cluster, &1));
        }
        starts_with_all(&mut cluster, nodes, &written);
        assert_eq!(cluster.node(1).says("creating a new replica"), 0);
    }
}

/// Leaves the directory of a replica like one of a release without rosters.
pub fn remove_roster(replica: &std::path::Path) {
    for name in engine_node::data_dir::roster::ROSTERS {
        fs::remove_file(replica.join(name)).expect("the replica has a roster");
    }
}

#[test]
fn start_repairs_the_small_files() {
    let mut cluster = Cluster::start(Settings::single(1));
    let written = write_kept(cluster.endpoints(), 1..300);
    let files = [("core-0/wal/OWNER", "core = "), ("IDENTITY", "node = "), ("cluster.map", "RINGKMAP")];
    // The first bit leaves no text. The second one names another core or node.
    for bit in [0x80, 2] {
        stop(&mut cluster, &[1]);
        for (name, before) in files {
            let path = cluster.node(1).data_dir().join(name);
            let mut bytes = fs::read(&path).expect("the node has written it");
            let at = bytes.windows(before.len()).position(|it| it == before.as_bytes()).expect("it is there");
            bytes[at + before.len()] ^= bit;
            fs::write(&path, bytes).expect("the test folder is writable");
        }
        starts_with_all(&mut cluster, &[1], &written);
    }
    assert_eq!(cluster.node(1).wait_to_say("writing it again from its twin", 4), 4);
}

#[test]
fn single_node_serves_the_shards_whose_databases_open() {
    let mut cluster = Cluster::start(Settings::single(2));
    let (mut written, map) = (write_kept(cluster.endpoints(), 1..300), cluster.map());
    stop(&mut cluster, &[1]);
    let core = cluster.node(1).data_dir().join("core-0");
    // Not even the meta shard is needed.
    [0, 1].iter().for_each(|shard| flip_manifest(&core.join(format!("shard-{shard}"))));
    cluster.node_mut(1).start();
    until("the node to serve", SOON, || cluster.node(1).status().map_err(|error| error.to_string()));
    assert_eq!(cluster.node(1).wait_to_say("because its only replica is damaged", 2), 2);
    let key = key_in(&map, 2, "meanwhile-");
    written.push((key.clone(), 7));
    with_client(cluster.endpoints(), async move |client| {
        client.put(key, value_of(7)).await.expect("the other shard takes writes");
    });
    stop(&mut cluster, &[1]);
    [0, 1].iter().for_each(|shard| flip_manifest(&core.join(format!("lost-shard-{shard}"))));
    starts_with_all(&mut cluster, &[1], &written);
}

#[test]
fn single_node_does_not_start_if_damage_hides_all_its_shards() {
    let mut cluster = Cluster::start(Settings::single(2));
    let written = write_kept(cluster.endpoints(), 1..300);
    cluster.kill_all();
    let segment = cluster.node(1).wal_dir(0).join(wal::file_name(wal::SegmentId(1)));
    let flip_header = || {
        let file = fs::OpenOptions::new().read(true).write(true).open(&segment).expect("it is there");
        let mut byte = [0];
        file.read_exact_at(&mut byte, 20).expect("within the file");
        file.write_all_at(&[byte[0] ^ 1], 20).and_then(|()| file.sync_data()).expect("written");
    };
    flip_header();
    is_refused(&mut cluster, 1, &["the segment header is damaged"]);
    flip_header();
    starts_with_all(&mut cluster, &[1], &written);
}

#[test]
fn a_start_that_hangs_says_what_it_waits_for() {
    let mut cluster = Cluster::start(Settings::single(1));
    stop(&mut cluster, &[1]);
    // A write that the disk never finishes holds this lock on its segment.
    let log = cluster.node(1).wal_dir(0);
    let mut files = fs::read_dir(&log).expect("the log exists").flatten().map(|entry| entry.path());
    let segment = files.find(|path| path.extension().is_some_and(|it| it == "wal")).expect("a segment");
    let held = fs::File::open(segment).expect("it can be read");
    held.lock_shared().expect("the file system has locks");
    cluster.node_mut(1).start();
    let words = format!(" s for reading the log in {}", log.display());
    cluster.node(1).wait_to_say_within(&words, 1, 2 * SOON);
    drop(held);
    cluster.wait_until_all_shards_have_leaders();
}
