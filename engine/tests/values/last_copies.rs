//! Damage that nobody has noticed when a shard shrinks or is split, and values that no replica has any more.

use std::fs;

use net::resp::Value;

use super::damage::{
    append, flip, is_healed, leader, restart, set_paged_hash, settings, stopped, stopped_after,
};
use super::data::{damage_at, files, key, wait_for};
use crate::harness::{Redis, SOON, Settings, until};

/// Repeats a command until it fails because its value is lost.
fn is_lost(redis: &mut Redis, command: &str) {
    until("the error of a lost value", SOON, || match redis.ask(command) {
        Value::Error(text) if text.starts_with("ERR the value of the key is lost") => Ok(()),
        Value::Error(text) => Err(text),
        other => panic!("{command} has got {other:?}"),
    });
}

#[test]
fn last_replica_is_repaired_before_the_others_are_deleted() {
    let (mut cluster, data) = stopped(3);
    (1..=3).for_each(|node| flip(cluster.node(node), &data, 10 * node..10 * node + 5));
    restart(&mut cluster);
    cluster.run(0, "admin replicas 1 --yes --wait");
    data.check();
}

#[test]
fn three_of_four_replicas_are_repaired_before_the_fourth_is_deleted() {
    let (mut cluster, data) = stopped_after(settings(4), |_, _| ());
    (1..=3).for_each(|node| flip(cluster.node(node), &data, 0..5));
    restart(&mut cluster);
    cluster.run(0, "admin move 1 1,2,3 --yes");
    data.check();
}

#[test]
fn write_that_needs_a_lost_value_fails_alone() {
    let (mut cluster, mut data) =
        stopped_after(Settings { request_timeout_ms: 2_000, ..settings(3) }, |_, _| ());
    (1..=3).for_each(|node| flip(cluster.node(node), &data, [0, 1]));
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    for command in
        ["APPEND key-0 x", "GET key-0", "STRLEN key-0", "COPY key-0 {key-0}other", "APPEND key-1 x"]
    {
        is_lost(&mut redis, command);
    }
    append(&mut leader(&cluster), &mut data, 2);
    assert_eq!(redis.ask("EXISTS key-0 {key-0}other"), Value::Integer(1));

    cluster.kill_all();
    restart(&mut cluster);
    is_lost(&mut leader(&cluster), "GET key-1");
    data.put(0..1);
    data.delete([key(1)]);
    is_healed(&mut cluster, &data);
}

#[test]
fn collection_with_a_lost_page_fails_alone() {
    let (mut cluster, mut data) =
        stopped_after(Settings { request_timeout_ms: 2_000, ..settings(3) }, |cluster, _| {
            set_paged_hash(cluster)
        });
    let all = cluster.nodes().iter().flat_map(|node| files(node, "val"));
    all.for_each(|(path, _)| fs::remove_file(path).expect("a file"));
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    is_lost(&mut redis, "HSET hash 0 other");
    assert_eq!(redis.ask("DEL hash"), Value::Integer(1));
    assert_eq!(redis.ask("HSET hash 0 other"), Value::Integer(1));
    data.expected.clear();
    data.put(0..3);
    data.check();
}

#[test]
fn split_completes_although_the_followers_cannot_copy_their_tables() {
    split_with_damaged_tables(2, |bytes| bytes - 6);
}

#[test]
fn split_completes_although_a_follower_cannot_read_its_sessions() {
    split_with_damaged_tables(1, |_| 10);
}

/// Damages each table of some followers at a place that depends on its size, and splits their shard.
fn split_with_damaged_tables(followers: usize, place: fn(u64) -> u64) {
    let (mut cluster, mut data) = stopped(3);
    restart(&mut cluster);
    let first = cluster.wait_for_preferred_leaders()[&1];
    for node in cluster.nodes().iter().filter(|node| node.id != first).take(followers) {
        let tables =
            files(node, "sst").into_iter().filter(|(path, _)| path.iter().any(|part| part == "shard-1"));
        // The open database has read its footers, and its first blocks.
        for (path, about) in tables {
            damage_at(&path, place(about.len()));
        }
    }
    cluster.run(0, "admin split 1 --wait");
    data.check();
    data.put(0..20);
    cluster.wait_until_all_caught_up(SOON);
    assert!((1..=3).all(|node| cluster.node_mut(node).is_running()));
}

#[test]
fn single_node_splits_a_shard_whose_values_are_lost() {
    let (mut cluster, mut data) = stopped(1);
    flip(cluster.node(1), &data, 0..data.expected.len() as u64);
    restart(&mut cluster);
    cluster.run(0, "admin split 1 --wait");
    wait_for("both halves to be trimmed", 2.., || cluster.node(1).says("deleted the keys that moved") as u64);
    data.put(0..data.expected.len() as u64);
    data.check();
}
