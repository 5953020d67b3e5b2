//! Copies of data directories: clones with other addresses, forks, and nodes that are set back.

use std::fs;
use std::path::Path;

use engine_node::data_dir::runs::Record;
use net::resp::Value;

use super::addresses::{client_of, has, put};
use crate::harness::{Cluster, Node, Operator, Redis, SOON, Said, Settings, Signal, copy, until};

const ALL: [u64; 3] = [1, 2, 3];
/// What an original logs about a clone.
const SIGHTING: &str = "a copy of the data directory of node";

fn settings() -> Settings {
    Settings { shards: 2, ..Settings::default() }
}

/// Replaces a directory with an earlier copy of it.
pub(super) fn set_back(dir: &Path, old: &Path) {
    fs::remove_dir_all(dir).unwrap();
    copy(old, dir);
}

/// Waits until a node has recorded that its log has the mark of this start, or of a later one.
fn wait_for_mark(node: &Node, start: u64) {
    until("the log to be marked", SOON, || {
        let record = Record::read(&node.data_dir());
        let is_marked =
            record.number >= start && record.marks.get(&0).is_some_and(|mark| mark.1 == record.number);
        (is_marked && !record.is_set_back).then_some(()).ok_or(format!("{record:?}"))
    });
}

/// Returns a stopped cluster with the key `before`, and copies of its nodes whose configurations have only new addresses.
fn cloned() -> (Cluster, Cluster) {
    let mut cluster = Cluster::start(settings());
    put(&client_of(&cluster, 1), "before");
    wait_for_mark(cluster.node(3), 1);
    cluster.kill_all();
    let clones = cluster.prepare_beside(settings());
    ALL.iter().for_each(|id| copy(&cluster.node(*id).data_dir(), &clones.node(*id).data_dir()));
    (cluster, clones)
}

#[track_caller]
fn is_refused(clone: &mut Node, why: &str) {
    clone.fails_to_start(SOON, |_| {}, &["is a copy", why, "ringkv data fork"]);
}

/// Checks that every node has the addresses of this cluster in its map, and the first key, but not the second.
#[track_caller]
fn is_apart(cluster: &Cluster, nodes: &[u64], own: &'static str, foreign: &'static str) {
    for client in nodes.iter().map(|id| client_of(cluster, *id)) {
        assert!(has(&client, "before") && has(&client, own) && !has(&client, foreign));
        for known in client.cluster_map().nodes {
            assert_eq!(known.binary_addr, cluster.node(known.id).binary.to_string());
        }
    }
}

fn set(node: &Node, key: &str) {
    assert_eq!(Redis::connect(node.resp).insist(&format!("SET {key} v")), Value::OK);
}

#[test]
fn a_running_cluster_refuses_clones() {
    let (mut cluster, mut clones) = cloned();
    cluster.start_all();
    put(&client_of(&cluster, 1), "original");
    cluster.wait_until_all_caught_up(SOON);
    for id in ALL {
        is_refused(clones.node_mut(id), "another process runs as node");
        cluster.node(id).wait_to_say(SIGHTING, 1);
    }

    // A cloned machine with the original's configuration, which listens on its own interface.
    let configure = |clones: &Cluster, id: u64, listed: [&Node; 3]| {
        let listed = listed.map(|node| (node.id, node.addresses()));
        clones.settings.config(id, &clones.node(id).data_dir(), &listed)
    };
    let unchanged = configure(&clones, 1, ALL.map(|id| cluster.node(id)));
    let own = fs::read_to_string(clones.node(1).config_path()).unwrap();
    let cut = |text: &str| text.find("[cluster]").expect("a section");
    fs::write(clones.node(1).config_path(), own[..cut(&own)].to_owned() + &unchanged[cut(&unchanged)..])
        .unwrap();
    is_refused(clones.node_mut(1), "another process runs as node");

    // The original is down.
    cluster.node_mut(3).kill();
    is_refused(clones.node_mut(3), "still runs at");
    let moved = configure(&clones, 3, [cluster.node(1), cluster.node(2), clones.node(3)]);
    fs::write(clones.node(3).config_path(), moved).unwrap();
    is_refused(clones.node_mut(3), "in a later state");
    cluster.node_mut(3).start();
    is_apart(&cluster, &ALL, "original", "clone");
}

#[test]
fn clones_that_start_first_leave_the_originals_alone() {
    let (mut cluster, mut clones) = cloned();
    // Snapshots of disks look like their originals, so two of them are a majority. Their map keeps the address of the original
    // node 3.
    ALL.iter().for_each(|id| fs::remove_file(clones.node(*id).wal_dir(0).join("STAMP")).unwrap());
    [1, 2].iter().for_each(|id| clones.node_mut(*id).start());
    put(&client_of(&clones, 1), "clone");
    // Until then, a clone that meets an original ends.
    for id in [1, 2] {
        clones.node(id).wait_to_say("registered the addresses of this node", 1);
    }
    cluster.node_mut(3).start();
    clones.node(1).wait_to_say("a node also runs at its former address", 1);
    cluster.node(3).wait_to_say(SIGHTING, 1);
    [1, 2].iter().for_each(|id| cluster.node_mut(*id).start());
    put(&client_of(&cluster, 3), "original");
    is_apart(&cluster, &ALL, "original", "clone");
}

#[test]
fn copies_of_all_nodes_start_only_after_a_confirmed_move() {
    let (_originals, mut clones) = cloned();
    for id in ALL {
        is_refused(clones.node_mut(id), "ringkv data move");
        clones.node(id).run(0, "data move");
    }
    // A copy of the confirmation does not count.
    let (dir, aside) = (clones.node(3).data_dir(), clones.node(3).data_dir().with_extension("aside"));
    fs::rename(&dir, &aside).unwrap();
    copy(&aside, &dir);
    is_refused(clones.node_mut(3), "ringkv data move");
    fs::remove_dir_all(&dir).and_then(|()| fs::rename(&aside, &dir)).unwrap();
    clones.start_all();
    assert!(has(&client_of(&clones, 1), "before"));
}

#[test]
fn forked_copies_are_a_separate_cluster() {
    let mut cluster = Cluster::start(settings());
    let (mut clones, operator) = (cluster.prepare_beside(settings()), Operator::of(&cluster));
    drop(operator.start_backup(""));
    cluster.wait_until_all_caught_up(SOON);
    // Only the last copy has the key.
    for id in ALL {
        if id == 3 {
            put(&client_of(&cluster, 1), "before");
            cluster.wait_until_caught_up(3, SOON);
        }
        cluster.node(id).signal(Signal::Stop);
        copy(&cluster.node(id).data_dir(), &clones.node(id).data_dir());
        cluster.node(id).signal(Signal::Continue);
    }
    clones.node(1).run(3, "data fork").has("set a new cluster.id");
    for clone in clones.nodes() {
        clone.edit_config("\"tested\"", "\"staging\"");
        // The command was interrupted before its last step.
        let file = clone.data_dir().join("IDENTITY");
        let identity = fs::read(&file).unwrap();
        clone.run(0, "data fork");
        fs::write(&file, identity).unwrap();
        clone.run(0, "data fork").has("now belongs to the cluster `staging`");
        clone.run(0, "data fork").has("nothing was changed");
    }
    clones.start_all();
    put(&client_of(&clones, 1), "clone");
    set(clones.node(2), "clone");
    set(cluster.node(2), "original");
    is_apart(&clones, &ALL, "clone", "original");
    is_apart(&cluster, &ALL, "original", "clone");
    assert!(clones.statuses().values().all(|status| status.shards().count() == 3), "all replicas stay");

    let backup = |cluster: &Cluster| {
        let mut status = operator.command_at(cluster, "status --output json");
        String::from_utf8(status.output().unwrap().stdout).unwrap().contains("\"continuous\"")
    };
    until("the fork to end the backup", SOON, || (!backup(&clones)).then_some(()).ok_or_else(String::new));
    assert!(backup(&cluster));
    Said::of(operator.command_at(&clones, "backup run URL --key key"), 3)
        .has("the backup of another cluster");
    cluster.kill_all();
}

#[test]
fn a_node_that_was_set_back_catches_up() {
    let (mut cluster, old) = cloned();
    cluster.start_all();
    let client = client_of(&cluster, 1);
    let old = old.node(3).data_dir();
    // All of it, the replicas with their log, only the log, only a replica, and only its database.
    for part in ["", "core-0", "core-0/wal", "core-0/shard-1", "core-0/shard-1/store"] {
        (0..20).for_each(|key| set(cluster.node(1), &format!("{key}-{part}")));
        cluster.wait_until_all_caught_up(SOON);
        wait_for_mark(cluster.node(3), 2);
        cluster.node_mut(3).kill();
        set_back(&cluster.node(3).data_dir().join(part), &old.join(part));
        cluster.node_mut(3).start();
        put(&client, "after");
        cluster.wait_until_caught_up(3, SOON);
    }
    cluster.node(3).wait_to_say("the data directory is an old copy", 1);
    cluster.node(3).wait_to_say("the log of this core is an old copy", 2);
    assert_eq!(cluster.node(3).says("invalid messages"), 0);
}

#[test]
fn a_node_that_was_set_back_elects_no_leader_without_its_forgotten_writes() {
    let (mut cluster, old) = cloned();
    cluster.start_all();
    cluster.wait_until_all_caught_up(SOON);
    until("node 2 to record the second start of node 3", SOON, || {
        let record = Record::read(&cluster.node(2).data_dir());
        record.seen.get(&3).filter(|seen| seen.number >= 2).map(drop).ok_or(format!("{record:?}"))
    });
    cluster.node_mut(2).kill();
    put(&client_of(&cluster, 1), "only on 1 and 3");
    [1, 3].iter().for_each(|id| cluster.node_mut(*id).kill());
    set_back(&cluster.node(3).data_dir(), &old.node(3).data_dir());
    [2, 3].iter().for_each(|id| cluster.node_mut(*id).start());
    until("the status to name the old copy", SOON, || {
        let status = cluster.node(3).status().map_err(|error| error.to_string())?;
        let why = status.cores[0].catching_up.clone().unwrap_or_default();
        (why.contains("old copy") && why.contains("start the other nodes")).then_some(()).ok_or(why)
    });
    until("node 2 to stand for election", SOON, || {
        let status = cluster.node(2).status().map_err(|error| error.to_string())?;
        status.shards().all(|it| it.role != "follower").then_some(()).ok_or(format!("{status:?}"))
    });
    cluster.node_mut(1).start();
    assert!(has(&client_of(&cluster, 3), "only on 1 and 3"));
    cluster.wait_until_all_caught_up(SOON);
}
