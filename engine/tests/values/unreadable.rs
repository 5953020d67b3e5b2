//! A value that no replica can read stops no listing, watch, dump or backup of other keys.

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use net::protocol::{Answer, Op, ReadConsistency, Refusal};
use net::resp::Value;

use super::damage::{append, flip, leader, restart, settings, stopped, stopped_after};
use super::data::{Data, files, key, pipeline, stop};
use crate::cluster_dump;
use crate::harness::{Cluster, Operator, Process, SOON, Said, Settings, noise, until};

const LOST: &str = "ERR the value of the key is lost";

#[track_caller]
fn is_lost(cluster: &Cluster, command: &str) {
    let reply = leader(cluster).ask(command);
    assert!(matches!(&reply, Value::Error(text) if text.starts_with(LOST)), "{command}: {reply:?}");
}

/// Checks that a dump and the listings name these keys, and have all others. Removes them from `data`.
fn all_but(operator: &Operator, cluster: &Cluster, data: &mut Data, lost: &[u64]) {
    let run = |line: &str| Said::of(operator.command_at(cluster, line), i32::from(!lost.is_empty()));
    data.expected.retain(|name, _| lost.iter().all(|number| key(*number) != *name));
    let dumped = run("dump dump --force --timeout 30");
    let found = cluster_dump::parse(&fs::read(operator.path("dump")).expect("a dump"));
    let found = found.into_iter().map(|((_, key), (value, _))| (key, Some(Bytes::from(value))));
    assert!(found.eq(data.expected.clone()), "the dump has other keys or values");
    let listings = ["", "--sorted", "key-"].map(|how| run(&format!("scan --values --timeout 30 {how}")));
    for listed in &listings {
        assert_eq!(listed.out.lines().count(), data.expected.len() + lost.len());
        let marked = BTreeSet::from_iter(
            listed.out.lines().filter_map(|it| Some(it.strip_suffix("\t(lost)")?.to_owned())),
        );
        assert_eq!(marked, lost.iter().copied().map(key).collect());
    }
    for said in listings.iter().chain([&dumped]) {
        lost.iter().for_each(|number| _ = said.has(&format!("the key '{}'", key(*number))));
    }
}

/// Restores the newest instant, and compares all keys that are not lost.
fn restored(operator: &Operator, cluster: &Cluster, data: &mut Data) -> Cluster {
    let (restored, _) = operator.restore_beside(cluster, "");
    data.reconnect(&restored);
    data.check();
    restored
}

#[test]
fn backup_of_a_single_node_continues_without_a_damaged_value() {
    let (mut cluster, mut data) = stopped(1);
    flip(cluster.node(1), &data, [0, 1, 2, 3]);
    restart(&mut cluster);
    let operator = Operator::of(&cluster);
    let backup = operator.start_backup("");
    backup.wait_to_say("the key 'key-0' of namespace 0");
    all_but(&operator, &cluster, &mut data, &[0, 1, 2, 3]);
    let got = operator.run(3, "backup get URL --key key --all --dump got");
    got.has("dumped to got").has("no replica could read the key 'key-");
    operator.run(1, "load got --dry-run").has("the dump lacks 4 keys");
    let mut redis = leader(&cluster);
    assert!(matches!(redis.ask("APPEND key-0 x"), Value::Error(_)));
    data.put(4..5);
    operator.wait_for_present();
    // These need no value, so they succeed in the cluster, and must do the same in a restore.
    let writes = ["PEXPIREAT key-1 4000000000000", "RENAME key-2 {key-2}new", "DEL key-3", "SET key-0 new"];
    let replies = redis.ask_all(&writes);
    assert!(!replies.iter().any(|it| matches!(it, Value::Error(_))), "{replies:?}");
    operator.wait_for_present();
    operator.run(0, "backup verify URL --key key");
    let first = restored(&operator, &cluster, &mut data);
    let reads = ["GET key-0", "EXISTS key-1", "EXISTS key-2", "EXISTS {key-2}new", "EXISTS key-3"];
    assert_eq!(leader(&first).ask_all(&reads), redis.ask_all(&reads));

    // The restored cluster has stored the loss, so a command fails there, and in a restore of its own backup.
    let operator = Operator::of(&first);
    let _backup = operator.start_backup("");
    ["GET key-1", "APPEND key-1 x", "APPEND {key-2}new x"]
        .iter()
        .for_each(|command| is_lost(&first, command));
    operator.wait_for_present();
    is_lost(&restored(&operator, &first, &mut data), "GET key-1");
}

#[test]
fn restore_refuses_entries_that_have_read_a_value_which_the_base_lacks() {
    let (mut cluster, mut data) = stopped(1);
    let intact = Vec::from_iter(files(cluster.node(1), "val").into_iter().map(|(it, _)| (fs::read(&it), it)));
    flip(cluster.node(1), &data, [0]);
    restart(&mut cluster);
    let operator = Operator::of(&cluster);
    let _backup = operator.start_backup("");
    operator.run(0, "backup mark URL before");
    // The disk recovers.
    intact.into_iter().for_each(|(bytes, path)| fs::write(path, bytes.expect("a file")).expect("written"));
    append(&mut leader(&cluster), &mut data, 0);
    operator.wait_for_present();
    let target = cluster.prepare_beside(Settings::single(1));
    operator.restore(target.node(1), 3, "URL --key key").has("needs a value that no replica could read");
    let verified = operator.run(1, "backup verify URL --key key");
    verified.has("needs a value that no replica could read").has("only with --partial, without shard 1");
    assert!(verified.out.contains("\nrestorable: "), "the instants before the write: {}", verified.out);
    assert_eq!(operator.restore_beside(&cluster, "--partial").1["lost_shards"], serde_json::json!([1]));
    is_lost(&operator.restore_beside(&cluster, "--until before").0, "GET key-0");
}

#[test]
fn only_values_that_all_replicas_lack_are_left_out() {
    let (mut cluster, mut data) =
        stopped_after(Settings { request_timeout_ms: 2_000, ..settings(3) }, |_, _| ());
    (1..=3).for_each(|node| flip(cluster.node(node), &data, [0, 1]));
    (1..=2).for_each(|node| flip(cluster.node(node), &data, [2]));
    restart(&mut cluster);
    let operator = Operator::of(&cluster);
    // The replicas agree on the loss of this value. No write needs the other one.
    until("a marker", SOON, || match leader(&cluster).ask("APPEND key-0 x") {
        Value::Error(text) if text.starts_with(LOST) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    all_but(&operator, &cluster, &mut data, &[0, 1]);
    let said = operator.run(0, "backup create URL --key key");
    assert_eq!(said.error.matches("no replica can read").count(), 2, "{}", said.error);
    is_lost(&restored(&operator, &cluster, &mut data), "GET key-1");
}

#[test]
fn dump_and_base_wait_for_the_node_that_has_a_value() {
    let mut operator = None;
    let (mut cluster, mut data) =
        stopped_after(settings(3), |cluster, _| operator = Some(Operator::of(cluster)));
    let operator = operator.expect("it was made");
    (1..=2).for_each(|node| flip(cluster.node(node), &data, [0]));
    (1..=2).for_each(|node| cluster.node_mut(node).start());
    cluster.wait_until_all_shards_have_leaders();
    let mut backup = Process::start(operator.command("backup create URL --key key --timeout 2"));
    backup.wait_to_say("it belongs to the key 'key-0'");
    operator.run(3, "dump dump --timeout 1").has("the key 'key-0'");
    cluster.node_mut(3).start();
    assert_eq!(backup.wait_exit(), Some(0));
    all_but(&operator, &cluster, &mut data, &[]);
    restored(&operator, &cluster, &mut data);
}

#[test]
fn watches_and_scans_pass_a_damaged_value() {
    let (mut cluster, data) = stopped(1);
    flip(cluster.node(1), &data, [0]);
    restart(&mut cluster);
    let operator = Operator::of(&cluster);
    let line = "watch key- --prefix --values --initial --limit 62";
    let mut watch = Process::start(operator.command(line));
    watch.wait_to_say("synced");
    assert_eq!(leader(&cluster).ask("EXPIRE key-0 5000"), Value::Integer(1));
    data.client.put("key-last", "intact").expect("a write");
    assert_eq!(watch.wait_exit(), Some(0));
    assert_eq!(
        (watch.log().matches("key-0\t(lost)").count(), watch.log().contains("key-last\tintact")),
        (2, true)
    );

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = ringkv::Client::connect(&*cluster.endpoints()[0]).await.expect("it runs");
        let mut scan = client.scan_prefix("key-");
        for _ in 0..60 {
            assert!(scan.try_next().await.expect("an intact key").is_some());
        }
        assert!(scan.try_next().await.is_err_and(|error| error.to_string().contains("'key-0' is lost")));
        assert!(scan.try_next().await.expect("the end").is_none());
    });

    // The answer to a plain scan cannot mark a key, so its page ends there.
    let mut wire = cluster.node(1).wire();
    let consistency = ReadConsistency::Linearizable;
    let mut scan =
        |start| wire.call(1, Op::Scan { start, end: None, limit: 100, consistency, keys_only: false });
    let Ok(Answer::Scan { items, next: Some(next), .. }) = scan(Bytes::new()) else { panic!("no page") };
    assert!(matches!(scan(next), Err(Refusal::Conflict { why }) if why.contains("the key 'key-0'")));
    let after = [&net::slot::slot_of(b"key-0").to_be_bytes()[..], b"key-0\0"].concat();
    let Ok(Answer::Scan { items: rest, .. }) = scan(after.into()) else { panic!("no page") };
    assert_eq!(items.len() + rest.len(), 60);
}

#[test]
fn dump_has_no_piece_of_a_collection_with_a_damaged_page() {
    let (mut cluster, mut data) = stopped(1);
    restart(&mut cluster);
    let elements = Vec::from_iter((1000..3000).map(|seed| noise(seed, 3000)));
    for chunk in elements.chunks(50) {
        let words = [&b"RPUSH"[..], b"list"].into_iter().chain(chunk.iter().map(|it| &it[..]));
        assert!(matches!(pipeline(&mut leader(&cluster), &[words.collect()])[..], [Value::Integer(_)]));
    }
    stop(&mut cluster, 1);
    data.expected.insert(key(1000), elements.get(1990).cloned());
    flip(cluster.node(1), &data, [1000]);
    data.expected.remove(&key(1000));
    restart(&mut cluster);
    let operator = Operator::of(&cluster);
    let piped = operator.command("dump").output().expect("it runs");
    assert!(String::from_utf8_lossy(&piped.stderr).contains("lacks the key 'list' of namespace 0"));
    assert_eq!((piped.status.code(), cluster_dump::parse(&piped.stdout).len()), (Some(1), 60));
    operator.run(0, "backup create URL --key key").has("the key 'list' of namespace 0");
    let restored = restored(&operator, &cluster, &mut data);
    is_lost(&restored, "LINDEX list 1990");
    assert_eq!(leader(&restored).ask("LINDEX list 0"), Value::Bulk(elements[0].clone()));
}
