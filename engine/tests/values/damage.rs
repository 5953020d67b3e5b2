//! Flipped bits in the files of real nodes.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use net::resp::Value;

use super::data::{Data, VALUE_BYTES, alone, damage_at, files, key, pipeline, start, stop, wait_for};
use crate::cluster_dump;
use crate::harness::{Cluster, Groups, Node, Redis, SOON, Settings, until, voters};

const KEYS: u64 = 60;
const COPIED: &str = "installed a snapshot";
const HALTED: &str = "stops before it until its data is repaired";

/// The comparison of replicas would find damage first.
pub(super) fn settings(nodes: u64) -> Settings {
    let raft = "election_timeout_ms = 1000\nslow_write_ms = 0";
    Settings { nodes, shards: 1, compare_interval_s: Some(0), raft, compression: None, ..alone() }
}

/// Starts a cluster whose values are all in files, and stops it.
pub(super) fn stopped(nodes: u64) -> (Cluster, Data) {
    stopped_after(settings(nodes), |_, _| ())
}

/// Like [`stopped`], and lets `first` write before the other values.
pub(super) fn stopped_after(settings: Settings, first: impl FnOnce(&Cluster, &mut Data)) -> (Cluster, Data) {
    let nodes = settings.nodes;
    let (mut cluster, mut data) = start(settings);
    first(&cluster, &mut data);
    data.put(0..KEYS);
    let compressed =
        |node: &Node| node.metric("ringkv_compression_output_bytes_total").is_ok_and(|it| it > 0);
    assert!(cluster.nodes().iter().any(compressed), "the damage must meet compressed values too");
    cluster.wait_until_all_caught_up(SOON);
    (1..=nodes).for_each(|node| stop(&mut cluster, node));
    (cluster, data)
}

pub(super) fn restart(cluster: &mut Cluster) {
    cluster.start_until_led();
    cluster.wait_until_all_caught_up(SOON);
}

/// Flips a bit in the values of some keys, on a node that is stopped.
pub(super) fn flip(node: &Node, data: &Data, numbers: impl IntoIterator<Item = u64>) {
    let mut left =
        Vec::from_iter(numbers.into_iter().map(|it| data.expected[&key(it)].clone().expect("a value")));
    for (path, _) in files(node, "val") {
        let mut bytes = fs::read(&path).expect("a file");
        left.retain(|value| {
            let at =
                (0..bytes.len() - 64).find(|at| bytes[*at] == value[0] && bytes[*at..][..64] == value[..64]);
            at.map(|at| bytes[at + 100] ^= 4).is_none()
        });
        // The file may be a segment of the log too, whose damage would seal the replica.
        fs::remove_file(&path).and_then(|()| fs::write(&path, bytes)).expect("written");
    }
    assert!(left.is_empty(), "{} values are in no file", left.len());
}

fn scrub(cluster: &Cluster) -> (Option<i32>, String) {
    cluster.try_run("admin scrub --wait").outcome()
}

/// Repeats a command until it exits with `code` and says all these words.
#[track_caller]
pub(super) fn wait_for_outcome(cluster: &Cluster, line: &str, code: i32, words: &[&str]) {
    until(&format!("`{line}` to exit with {code} and say {words:?}"), SOON, || {
        match cluster.try_run(line).outcome() {
            (found, said) if found == Some(code) && words.iter().all(|it| said.contains(it)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn largest_table(node: &Node) -> (PathBuf, fs::Metadata) {
    let own = files(node, "sst").into_iter().filter(|(path, _)| path.iter().any(|part| part == "shard-1"));
    own.max_by_key(|(_, about)| about.len()).expect("the shard has a table")
}

/// Writes the key `hash`, whose pages are large enough for a value file.
pub(super) fn set_paged_hash(cluster: &Cluster) {
    let mut redis = leader(cluster);
    for number in 0..20 {
        assert_eq!(redis.ask(&format!("HSET hash {number} {}", "x".repeat(900))), Value::Integer(1));
    }
}

pub(super) fn leader(cluster: &Cluster) -> Redis {
    Redis::connect(cluster.node(cluster.wait_for_preferred_leaders()[&1]).resp)
}

pub(super) fn append(redis: &mut Redis, data: &mut Data, number: u64) {
    let value = data.expected.get_mut(&key(number)).expect("a key");
    *value = value.as_ref().map(|value| [value, &b"!"[..]].concat().into());
    let reply = pipeline(redis, &[vec![b"APPEND", key(number).as_bytes(), b"!"]]);
    assert!(matches!(reply[..], [Value::Integer(_)]), "{reply:?}");
}

/// Checks that no process has ended, that no replica was replaced, and that nothing is damaged.
pub(super) fn is_healed(cluster: &mut Cluster, data: &Data) {
    let (code, said) = scrub(cluster);
    assert!(code == Some(0) && said.contains("verified 6 replicas"), "{said}");
    let (code, said) = scrub(cluster);
    assert!(code == Some(0) && said.contains("repaired 0 values"), "{said}");
    cluster.wait_until_all_caught_up(SOON);
    Groups::at(cluster.endpoints()).wait("the founders to vote", 1, SOON, |shard| {
        (voters(shard) == [(1, 1), (2, 2), (3, 3)].into()).then_some(())
    });
    assert!((1..=3).all(|node| cluster.node_mut(node).is_running()));
    data.check();
}

#[test]
fn damage_on_all_nodes_is_repaired_while_the_shard_serves() {
    let (mut cluster, mut data) = stopped(3);
    // Each node has damage in two thirds of the keys, so every value has one intact copy.
    for node in 1..=3 {
        flip(cluster.node(node), &data, (0..KEYS).filter(|number| number % 3 != node - 1));
    }
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    (0..6).for_each(|number| append(&mut redis, &mut data, number));
    data.delete((6..12).map(key));
    data.check();
    is_healed(&mut cluster, &data);
    for node in cluster.nodes() {
        let metric = |name: &str| node.metric(name).expect("it runs");
        wait_for(&format!("a repair or a copy on node {}", node.id), 1.., || {
            metric("ringkv_repaired_values_total") + node.says(COPIED) as u64
        });
        wait_for("no damaged values", 0..=0, || metric("ringkv_damaged_values"));
    }
}

#[test]
fn script_waits_for_the_repair_of_the_value_that_it_reads() {
    let (mut cluster, data) = stopped(3);
    // Whichever node leads, it lacks two of these values.
    for node in 1..=3 {
        flip(cluster.node(node), &data, (0..3).filter(|number| *number != node - 1));
    }
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    for key in (0..3).map(key) {
        let script = vec![&b"EVAL"[..], b"return redis.call('GET', KEYS[1])", b"1", key.as_bytes()];
        let expected = Value::Bulk(data.expected[&key].clone().expect("a value"));
        assert_eq!(pipeline(&mut redis, &[script]), [expected]);
    }
}

#[test]
fn halted_replica_whose_value_is_gone_gets_a_copy() {
    let (mut cluster, mut data) = stopped(3);
    flip(cluster.node(3), &data, [0]);
    let resume = |cluster: &mut Cluster| [1, 2].into_iter().for_each(|node| cluster.node_mut(node).start());
    resume(&mut cluster);
    until("the two nodes to serve", SOON, || data.client.get(key(1)).map_err(|error| error.to_string()));
    let leader = data.client.describe_shard(1).expect("the shard is led").node;
    append(&mut Redis::connect(cluster.node(leader).resp), &mut data, 0);
    data.put(1..5);
    // A stop flushes.
    [1, 2].into_iter().for_each(|node| stop(&mut cluster, node));
    resume(&mut cluster);
    cluster.node_mut(3).start();
    wait_for("the copy", 1.., || cluster.node(3).says(COPIED) as u64);
    cluster.node(3).wait_to_say(HALTED, 1);
    is_healed(&mut cluster, &data);
}

#[test]
fn damaged_table_of_a_leader_is_replaced_without_a_restart() {
    let (mut cluster, mut data) = stopped(3);
    restart(&mut cluster);
    let damaged = cluster.wait_for_preferred_leaders()[&1];
    damage_at(&largest_table(cluster.node(damaged)).0, 50);
    data.client.scrub(1).expect("the scrub begins");
    wait_for("the copy", 1.., || {
        data.put(0..3);
        cluster.node(damaged).says(COPIED) as u64
    });
    is_healed(&mut cluster, &data);
    assert_eq!(cluster.wait_for_preferred_leaders()[&1], damaged);
}

#[test]
fn damaged_table_of_an_idle_follower_needs_one_copy() {
    let (mut cluster, data) = stopped(3);
    restart(&mut cluster);
    let follower = cluster.wait_for_preferred_leaders()[&1] % 3 + 1;
    cluster.wait_until_all_caught_up(SOON);
    let node = cluster.node(follower);
    damage_at(&largest_table(node).0, 50);
    data.client.scrub(1).expect("the scrub begins");
    wait_for("the copy", 1.., || node.says(COPIED) as u64);
    assert_eq!(node.says("cannot install"), 0);
    is_healed(&mut cluster, &data);
}

#[test]
fn tables_that_are_damaged_on_all_nodes_are_rebuilt() {
    let small =
        Vec::from_iter((0..6_000).map(|number| (format!("small-{number}"), format!("{number:x}-{number}"))));
    let (mut cluster, mut data) = stopped_after(settings(3), |cluster, _| {
        let sets = small.iter().map(|(key, value)| vec![&b"SET"[..], key.as_bytes(), value.as_bytes()]);
        pipeline(&mut leader(cluster), &Vec::from_iter(sets));
    });
    for node in cluster.nodes() {
        let (path, about) = largest_table(node);
        let mut bytes = fs::read(&path).expect("a table");
        bytes[usize::try_from(about.len() * node.id / 4).expect("small")] ^= 4;
        fs::write(path, bytes).expect("written");
        flip(node, &data, [KEYS - node.id]);
    }
    restart(&mut cluster);
    data.client.scrub(1).expect("the scrub begins");
    for node in cluster.nodes() {
        wait_for("new tables", 1.., || {
            data.put(0..3);
            (node.says("rebuilt the damaged tables") + node.says(COPIED)) as u64
        });
    }
    is_healed(&mut cluster, &data);
    for node in cluster.nodes() {
        assert_eq!(node.says("are not verified yet"), 0);
    }
    let gets = small.iter().map(|(key, _)| vec![&b"GET"[..], key.as_bytes()]);
    let expected = small.iter().map(|(_, value)| Value::Bulk(value.clone().into()));
    assert!(pipeline(&mut leader(&cluster), &Vec::from_iter(gets)).into_iter().eq(expected));
}

#[test]
fn single_node_serves_its_intact_keys_and_names_the_lost_ones() {
    let (mut cluster, mut data) = stopped(1);
    flip(cluster.node(1), &data, 0..3);
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    let is_error = |reply: Value, words: &str| format!("{reply:?}").contains(words);
    assert!(is_error(redis.ask("GET key-0"), "damaged"));
    assert!(is_error(redis.ask("APPEND key-0 more"), "had no effect"));
    let replies = redis.ask_all(&["EXISTS key-0"]).into_iter().chain([redis.ask("TTL key-0")]);
    assert_eq!(Vec::from_iter(replies), [Value::Integer(1), Value::Integer(-1)]);
    assert!(matches!(redis.ask("KEYS *"), Value::Array(keys) if keys.len() as u64 == KEYS));
    append(&mut redis, &mut data, 3);
    let (code, said) = scrub(&cluster);
    assert!(code == Some(1) && said.contains("shard 1: node 1 has 3 damaged values"), "{said}");
    for number in 0..3 {
        cluster.node(1).wait_to_say(&format!("key={}", key(number)), 1);
    }
    let first = data.client.describe_shard(1).expect("the shard is led").first_index;
    assert!(first > 2, "a later replica must not get the failed entry");

    cluster.kill_all();
    restart(&mut cluster);
    data.delete((0..2).map(key));
    data.put(2..3);
    data.check();
    assert_eq!(scrub(&cluster).0, Some(0));
}

#[test]
fn lost_value_is_named_and_a_scrub_leaves_out_a_node_that_is_down() {
    let (mut cluster, mut data) =
        stopped_after(Settings { request_timeout_ms: 2_000, ..settings(3) }, |_, _| ());
    (1..=3).for_each(|node| flip(cluster.node(node), &data, [0]));
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    let is_named = |text: &str| text.starts_with("ERR") && text.contains("no reachable replica");
    redis.ask_until("GET key-0", SOON, |it| matches!(it, Value::Error(text) if is_named(text)));
    data.put(0..1);
    data.check();
    cluster.wait_until_all_caught_up(SOON);

    stop(&mut cluster, 3);
    let words = ["verified 4 replicas", "node 3 does not answer"];
    wait_for_outcome(&cluster, "admin scrub --wait --timeout 3", 1, &words);
}

#[test]
fn damaged_values_expire_on_all_nodes() {
    // The keys must outlive the stop. A slow machine starts again with a longer time.
    let stopped_in_time = [15_u64, 60].into_iter().find_map(|seconds| {
        let (mut set_at, ttl) = (Instant::now(), seconds.to_string());
        let prepared = stopped_after(settings(3), |cluster, data| {
            let mut redis = leader(cluster);
            set_at = Instant::now();
            for (key, value) in data.draw(KEYS..KEYS + 3) {
                let set = vec![&b"SET"[..], key.as_bytes(), &value, b"EX", ttl.as_bytes()];
                assert_eq!(pipeline(&mut redis, &[set]), [Value::OK]);
            }
        });
        (set_at.elapsed() < Duration::from_secs(seconds)).then_some(prepared)
    });
    let (mut cluster, mut data) = stopped_in_time.expect("the nodes stop before the keys expire");
    (1..=3).for_each(|node| flip(cluster.node(node), &data, [KEYS + node - 1]));
    restart(&mut cluster);
    for node in cluster.nodes() {
        wait_for("the keys to be removed", KEYS..=KEYS, || node.metric("ringkv_shard_keys").unwrap_or(0));
        assert_eq!(node.says(HALTED), 0);
    }
    data.expected.extend((KEYS..KEYS + 3).map(|number| (key(number), None)));
    is_healed(&mut cluster, &data);
}

#[test]
fn dump_succeeds_with_damage_on_all_nodes() {
    let (mut cluster, data) = stopped(3);
    (1..=3).for_each(|node| flip(cluster.node(node), &data, [node]));
    restart(&mut cluster);
    let (dump, first) = cluster_dump::blocked(&cluster, &["dump"]);
    let rest = cluster_dump::succeeded(dump.wait_with_output().expect("it ends"));
    let dumped = cluster_dump::parse(&[vec![first], rest].concat());
    let dumped = dumped.into_iter().map(|((_, key), (value, _))| (key, Some(value.into())));
    assert!(dumped.eq(data.expected.clone()), "the dump has other values");
}

#[test]
fn single_node_changes_and_deletes_damaged_keys() {
    let (mut cluster, data) = stopped(1);
    flip(cluster.node(1), &data, 0..4);
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    assert_eq!(redis.ask("STRLEN key-0"), Value::Integer(VALUE_BYTES.cast_signed()));
    assert_eq!(redis.ask("SET key-0 other NX"), Value::Null);
    assert_eq!(redis.ask("DEL key-1 key-2"), Value::Integer(2));
    assert_eq!(redis.ask("EXPIRE key-0 1000"), Value::Integer(1));
    assert_eq!(redis.ask("RENAME key-3 {key-3}other"), Value::OK);
    assert_eq!(cluster.node(1).says(HALTED), 0, "these need no value");
    for command in ["GETEX key-0 EX 2000", "COPY key-0 {key-0}other", "APPEND {key-3}other x"] {
        assert!(format!("{:?}", redis.ask(command)).contains("had no effect"), "{command}");
    }
    assert_eq!(redis.ask("FLUSHALL"), Value::OK);
    assert_eq!(redis.ask("KEYS *"), Value::Array(Vec::new()));
    assert_eq!(scrub(&cluster).0, Some(0));
}

#[test]
fn idle_node_finds_damage_within_its_interval() {
    let settings = Settings { storage: "scrub_interval_s = 2", ..settings(1) };
    let (mut cluster, data) = stopped_after(settings, |_, _| ());
    flip(cluster.node(1), &data, [0]);
    restart(&mut cluster);
    let metric = |name| cluster.node(1).metric(name).expect("it runs");
    wait_for("the damage to be found", 1..=1, || metric("ringkv_damaged_values"));
    // Passes continue.
    wait_for("three passes", 3 * data.bytes().., || metric("ringkv_scrubbed_bytes_total"));
    wait_for("a recent pass", ..=2, || metric("ringkv_scrub_age_seconds"));
    let (code, said) = cluster.try_run("status").outcome();
    assert!(code == Some(1) && said.contains("node 1 is damaged"), "{said}");
}

#[test]
fn single_node_reports_missing_files_and_deletes_their_keys() {
    let (mut cluster, _) = stopped_after(settings(1), |cluster, _| set_paged_hash(cluster));
    files(cluster.node(1), "val").into_iter().for_each(|(path, _)| fs::remove_file(path).expect("a file"));
    restart(&mut cluster);
    wait_for_outcome(&cluster, "status", 1, &["node 1 is damaged"]);
    let mut redis = leader(&cluster);
    assert!(matches!(redis.ask("HSET hash 0 other"), Value::Error(_)), "its page is lost");
    assert_eq!(redis.ask("FLUSHALL"), Value::OK);
    wait_for_outcome(&cluster, "admin scrub --wait", 0, &[]);
}

#[test]
fn single_node_lists_and_deletes_collections_whose_heads_are_lost() {
    let (mut cluster, _) = stopped_after(settings(1), |cluster, _| {
        let mut redis = leader(cluster);
        // Some of these sizes give a head that is too large for a table, with a body or without.
        for count in 1..=40 {
            let fields = Vec::from_iter((0..count * 3).map(|field| format!("{field} {field:050}")));
            let reply = redis.ask(&format!("HSET {{h}}{count} {}", fields.join(" ")));
            assert_eq!(reply, Value::Integer(count * 3));
        }
    });
    files(cluster.node(1), "val").into_iter().for_each(|(path, _)| fs::remove_file(path).expect("a file"));
    restart(&mut cluster);
    let mut redis = leader(&cluster);
    // HLEN reads only the head.
    let lost = (1..=40).find(|count| matches!(redis.ask(&format!("HLEN {{h}}{count}")), Value::Error(_)));
    let lost = lost.expect("a head was in a value file");
    assert!(matches!(redis.ask("KEYS *"), Value::Array(keys) if keys.len() as u64 == KEYS + 40));
    assert!(matches!(redis.ask("SCAN 0 COUNT 1000"), Value::Array(_)));
    assert_eq!(redis.ask(&format!("TYPE {{h}}{lost}")), Value::Simple("hash".into()));
    assert_eq!(redis.ask(&format!("DEL {{h}}{lost} {{h}}none")), Value::Integer(1));
    assert_eq!(redis.ask("FLUSHALL"), Value::OK);
    assert_eq!(redis.ask("KEYS *"), Value::Array(Vec::new()));
    wait_for_outcome(&cluster, "admin scrub --wait", 0, &[]);
}
