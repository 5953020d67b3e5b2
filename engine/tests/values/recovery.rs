//! `ringkv recover` with damaged copies: it takes each key from any intact copy, and computes nothing from a lost one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use net::resp::Value;

use super::super::damage::{flip, leader, restart, settings, stopped_after};
use super::super::data::{Data, files, key, start, stop, wait_for};
use super::super::log_damage::flip_entry;
use super::{compact, flip_small, flip_tables, other_replies, recover, set_small, small, tables};
use crate::harness::{Cluster, Node, Redis, SOON, Settings, key_in, until};

fn find(bytes: &[u8], text: &[u8]) -> Option<usize> {
    bytes.windows(text.len()).position(|it| it == text)
}

fn is_lost(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.contains("the value of the key is lost"))
}

/// Returns a stopped cluster whose small and large values have left the logs.
fn stopped_with_tables() -> (Cluster, Data) {
    stopped_after(settings(3), |cluster, data| {
        set_small(cluster);
        until("all logs to be compacted", SOON, || {
            // A follower drops entries only after a flush.
            data.put(0..70);
            compact(data, 1);
            let first = |node: &Node| node.status().ok()?.shard(1).map(|it| it.first_index);
            cluster.nodes().iter().all(|node| first(node) > Some(1)).then_some(()).ok_or_else(String::new)
        });
    })
}

/// Empties node 3, and recovers and starts the other two. The command must exit with `code`. Returns the plan.
fn recover_two(cluster: &mut Cluster, data: &mut Data, code: i32) -> String {
    cluster.node_mut(3).wipe();
    let reports =
        [1, 2].map(|node| cluster.node(node).data_dir().with_extension("json").display().to_string());
    for (node, path) in [1, 2].into_iter().zip(&reports) {
        recover(cluster.node(node), 0, &["--report", path]);
    }
    let [said, _] = [1, 2].map(|node| recover(cluster.node(node), code, &[&reports[0], &reports[1]]));
    [1, 2].into_iter().for_each(|node| cluster.node_mut(node).start());
    cluster.wait_until_all_shards_have_leaders();
    data.reconnect(cluster);
    said
}

/// Connects to the node that leads the shard, whether or not it is the preferred one.
fn serving(cluster: &Cluster) -> Redis {
    until("a node to answer", SOON, || {
        let all = [1, 2].into_iter().filter(|node| cluster.node(*node).status().is_ok());
        let mut all = all.map(|node| Redis::connect(cluster.node(node).resp));
        all.find_map(|mut redis| (redis.ask("GET absent") == Value::Null).then_some(redis))
            .ok_or_else(String::new)
    })
}

#[test]
fn replayed_write_of_a_damaged_key_leaves_a_lost_value() {
    let (mut cluster, _) = stopped_after(settings(1), |cluster, data| {
        set_small(cluster);
        assert_eq!(leader(cluster).ask("SET counter 100"), Value::OK);
        compact(data, 1);
    });
    restart(&mut cluster);
    let replies = leader(&cluster).ask_all(&["INCR counter", "INCR fresh"]);
    assert_eq!(replies, [101, 1].map(Value::Integer));
    cluster.kill_all();
    flip_tables(cluster.node(1), 1, |table| find(table, b"counter"));
    let report = cluster.node(1).data_dir().with_extension("json").display().to_string();
    recover(cluster.node(1), 0, &["--report", &report]);
    let [said, again] = [(); 2].map(|()| recover(cluster.node(1), 1, &[&report]));
    assert!(again.contains("already recovered") && again.contains("shard 1 may lack keys"), "{again}");
    assert!(said.contains("the value of \"counter\" in sharded database 0 is lost"), "{said}");
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    for command in ["GET counter", "INCR counter"] {
        let reply = redis.ask(command);
        assert!(is_lost(&reply), "{command}: {reply:?}");
    }
    assert_eq!([redis.ask("SETNX counter 1"), redis.ask("INCR fresh")], [0, 2].map(Value::Integer));
    assert_eq!([redis.ask("SET counter 101"), redis.ask("INCR counter")], [Value::OK, Value::Integer(102)]);
}

#[test]
fn copies_with_different_damaged_values_supplement_each_other() {
    let (mut cluster, mut data) = stopped_with_tables();
    flip(cluster.node(1), &data, [0, 2]);
    flip(cluster.node(2), &data, [1, 2]);
    let said = recover_two(&mut cluster, &mut data, 1);
    assert!(said.contains("Shard 1 takes the keys of its damaged parts from the data of node"), "{said}");
    let lost = data.client.get(key(2)).expect_err("no copy has it");
    assert!(lost.to_string().contains("is lost"), "{lost}");
    data.put([2]);
    data.check();
    until("the supplements to be deleted", SOON, || {
        let all = [1, 2].map(|node| crate::harness::files_below(&cluster.node(node).data_dir())).concat();
        let is_left = |path: &str| path.contains("/supplement-") || path.contains("/awaiting-");
        all.iter().map(|it| it.0.display().to_string()).find(|path| is_left(path)).map_or(Ok(()), Err)
    });
}

#[test]
fn recovery_succeeds_if_each_value_has_an_intact_copy() {
    let (mut cluster, mut data) = stopped_with_tables();
    flip(cluster.node(1), &data, [0]);
    flip(cluster.node(2), &data, [1]);
    recover_two(&mut cluster, &mut data, 0);
    data.check();
}

#[test]
fn logs_with_different_damaged_entries_are_joined() {
    const FIRST: u64 = 987_650;
    let (mut cluster, mut data) = start(Settings { shards: 1, ..Settings::default() });
    // Each has an entry of its own. The last batch of a log would count as torn.
    (FIRST..FIRST + 6).for_each(|number| data.put([number]));
    cluster.wait_until_all_caught_up(SOON);
    data.put([0]);
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    for (node, number) in [(1, 1), (2, 2), (1, 3), (2, 5)] {
        flip_entry(cluster.node(node), FIRST + number);
    }
    let said = recover_two(&mut cluster, &mut data, 0);
    assert!(said.contains("is damaged at offset") && !said.contains("later writes"), "{said}");
    data.check();
}

/// Returns the directory of the storage engine of shard 1.
fn store_of(node: &Node) -> PathBuf {
    let table = tables(node, "shard-1").pop().expect("a table");
    table.ancestors().find(|it| it.ends_with("store")).map(Path::to_owned).expect("it lies in one")
}

fn truncate_manifest(node: &Node) {
    let table = tables(node, "shard-1").pop().expect("a table");
    let current = fs::read_to_string(table.with_file_name("CURRENT")).expect("a database");
    let manifest =
        fs::File::options().write(true).open(table.with_file_name(current.trim())).expect("a file");
    manifest.set_len(manifest.metadata().expect("a file").len() / 2).expect("truncated");
}

/// Lets node 2 miss a write, and returns when node 1 has applied it.
fn write_without_node_2(cluster: &mut Cluster, data: &mut Data) {
    [1, 3].into_iter().for_each(|node| cluster.node_mut(node).start());
    cluster.wait_until_all_shards_have_leaders();
    data.put([1]);
    let last = data.client.describe_shard(1).expect("the shard is led").last_index;
    wait_for("node 1 to apply the write", last.., || {
        cluster.node(1).status().ok().and_then(|it| it.shard(1).map(|it| it.applied)).unwrap_or(0)
    });
}

/// Checks that a write survives which only the log of node 1 has, after `ruin` has made its database unusable.
fn log_continues_lagging_copy(ruin: impl FnOnce(&Node)) {
    let (mut cluster, mut data) = stopped_with_tables();
    write_without_node_2(&mut cluster, &mut data);
    [1, 3].into_iter().for_each(|node| cluster.node_mut(node).kill());
    ruin(cluster.node(1));
    recover_two(&mut cluster, &mut data, 0);
    data.check();
}

#[test]
fn log_of_a_missing_database_continues_a_lagging_copy() {
    log_continues_lagging_copy(|node| fs::remove_dir_all(store_of(node)).expect("removed"));
}

#[test]
fn log_of_a_rebuilt_database_continues_a_lagging_copy() {
    log_continues_lagging_copy(truncate_manifest);
}

#[test]
fn database_that_is_older_than_its_log_leaves_the_shard_incomplete() {
    let (mut cluster, mut data) = stopped_after(settings(1), |_, _| ());
    let (store, old) = (store_of(cluster.node(1)), cluster.node(1).data_dir().with_extension("old"));
    assert!(Command::new("cp").arg("-a").args([&store, &old]).status().expect("cp runs").success());
    restart(&mut cluster);
    data.put([0]);
    let written = data.client.describe_shard(1).expect("the shard is led").last_index;
    wait_for("the log to drop the write", written + 1.., || {
        data.put(1..70);
        compact(&data, 1);
        data.client.describe_shard(1).map_or(0, |it| it.first_index)
    });
    stop(&mut cluster, 1);
    fs::remove_dir_all(&store).and_then(|()| fs::rename(old, store)).expect("swapped");
    let said = recover(cluster.node(1), 1, &[]);
    assert!(said.contains("older than its log") && said.contains("shard 1 may lack keys"), "{said}");
}

#[test]
fn rebuilt_database_supplements_a_damaged_one() {
    let (mut cluster, mut data) = stopped_with_tables();
    flip(cluster.node(1), &data, [0]);
    flip_small(cluster.node(1), 777);
    truncate_manifest(cluster.node(2));
    let said = recover_two(&mut cluster, &mut data, 1);
    assert!(said.contains("The database on node 2 was rebuilt"), "{said}");
    data.check();
    assert_eq!(other_replies(&mut serving(&cluster)), []);
}

#[test]
fn lagging_copy_supplies_only_the_values_that_have_not_changed() {
    let (mut cluster, mut data) = stopped_with_tables();
    write_without_node_2(&mut cluster, &mut data);
    [1, 3].into_iter().for_each(|node| stop(&mut cluster, node));
    flip(cluster.node(1), &data, [0, 1]);
    flip_small(cluster.node(1), 777);
    recover_two(&mut cluster, &mut data, 1);
    let lost = data.client.get(key(1)).expect_err("node 2 has an older value");
    assert!(lost.to_string().contains("is lost"), "{lost}");
    data.expected.remove(&key(1));
    data.check();
    // A compaction may have rewritten the table after node 2 had stopped.
    let (name, value) = small(777);
    let reply = serving(&cluster).ask(&format!("GET {name}"));
    assert!(reply == Value::Bulk(value.into()) || is_lost(&reply), "{reply:?}");
}

#[test]
fn shard_that_has_lost_the_finish_of_a_transaction_executes_its_part() {
    let mut cluster = Cluster::start(Settings { cores: 2, ..Settings::single(2) });
    let map = cluster.map();
    let [one, other] = [1, 2].map(|shard| String::from_utf8_lossy(&key_in(&map, shard, "k")).into_owned());
    let mut redis = Redis::connect(cluster.node(1).resp);
    until("the cluster to have transactions", SOON, || {
        let replies = redis.ask_all(&["MULTI", &format!("INCR {one}"), &format!("INCR {other}"), "EXEC"]);
        matches!(replies[3], Value::Array(_)).then_some(()).ok_or_else(|| format!("{replies:?}"))
    });
    // The terms of a step follow its name, and begin with its kind and a 1.
    let step = |cluster: &Cluster, kind: u8| {
        files(cluster.node(1), "wal").into_iter().find_map(|(path, _)| {
            let bytes = fs::read(&path).ok()?;
            let is_step = |it: &[u8]| it.starts_with(b"RINGKV.STEP") && it.ends_with(&[kind, 1]);
            Some((bytes.windows(17).position(is_step)?, path, bytes))
        })
    };
    until("the home to delete its decision", SOON, || step(&cluster, 5).map(drop).ok_or_else(String::new));
    [&one, &other].iter().for_each(|key| assert_eq!(redis.ask(&format!("SET {{{key}}}later 1")), Value::OK));
    cluster.kill_all();
    let (at, path, mut bytes) = step(&cluster, 4).expect("the finish");
    bytes[at] ^= 4;
    fs::write(path, bytes).expect("written");
    recover(cluster.node(1), 1, &[]);
    restart(&mut cluster);
    let mut redis = Redis::connect(cluster.node(1).resp);
    assert_eq!(
        [one, other].map(|key| redis.ask(&format!("GET {key}"))),
        ["1"; 2].map(|it| Value::Bulk(it.into()))
    );
}
