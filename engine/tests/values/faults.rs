//! System calls that fail, and damaged tables that no snapshot can replace.

#[path = "recovery.rs"]
mod recovery;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use net::resp::Value;

use super::damage::{is_healed, leader, restart, settings, stopped_after, wait_for_outcome};
use super::data::{Data, files, pipeline, start, stop, wait_for};
use crate::harness::{Cluster, Node, Redis, SOON, Said, Settings, Signal, Strace, shard_of, until};

const SMALL_KEYS: usize = 6_000;

fn small(number: usize) -> (String, String) {
    (format!("small-{number}"), format!("<{number:x}-{number}>"))
}

fn set_small(cluster: &Cluster) {
    let pairs = Vec::from_iter((0..SMALL_KEYS).map(small));
    let sets = pairs.iter().map(|(key, value)| vec![&b"SET"[..], key.as_bytes(), value.as_bytes()]);
    assert!(pipeline(&mut leader(cluster), &Vec::from_iter(sets)).iter().all(|reply| *reply == Value::OK));
}

/// Returns the small keys that have another reply than their value, with that reply.
fn other_replies(redis: &mut Redis) -> Vec<(String, Value)> {
    let read = |number| {
        let (key, value) = small(number);
        let reply = redis.ask(&format!("GET {key}"));
        (reply != Value::Bulk(value.into())).then_some((key, reply))
    };
    (0..SMALL_KEYS).filter_map(read).collect()
}

fn tables(node: &Node, folder: &str) -> Vec<PathBuf> {
    let is_own =
        |path: &PathBuf| path.iter().any(|part| part == folder) && path.iter().any(|part| part == "store");
    files(node, "sst").into_iter().map(|(path, _)| path).filter(is_own).collect()
}

/// Flips a bit in each table of a shard for which `place` finds one.
fn flip_tables(node: &Node, shard: u32, place: impl Fn(&[u8]) -> Option<usize>) {
    let flip = |path: &PathBuf| {
        let mut bytes = fs::read(path).expect("a table");
        place(&bytes).inspect(|at| bytes[*at] ^= 4).map(|_| fs::write(path, bytes).expect("written"))
    };
    assert!(tables(node, &format!("shard-{shard}")).iter().filter_map(flip).count() > 0);
}

fn flip_small(node: &Node, number: usize) {
    let value = small(number).1;
    flip_tables(node, 1, |table| table.windows(value.len()).position(|it| it == value.as_bytes()));
}

fn compact(data: &Data, shard: u32) {
    until("the log to be compacted", SOON, || {
        match data.client.compact(shard).and_then(|_| data.client.describe_shard(shard)) {
            Ok(shard) if shard.first_index > 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn leader_tries_again_if_a_snapshot_fails_at_once() {
    if let Some(why) = Strace::missing() {
        return println!("SKIPPED: system calls cannot be made to fail here: {why}");
    }
    let (mut cluster, mut data) = start(settings(3));
    data.put(0..10);
    cluster.wait_until_all_caught_up(SOON);
    stop(&mut cluster, 3);
    cluster.node_mut(3).wipe();
    compact(&data, 1);
    let scratch = crate::harness::scratch();
    let no_threads =
        ["-e", "trace=clone,clone3", "-e", "inject=clone,clone3:error=EAGAIN"].map(str::to_owned);
    let pids = [1, 2].map(|node| cluster.node(node).pid());
    let strace = Strace::follow(&pids, &scratch.path().join("trace"), &no_threads);
    cluster.node_mut(3).start();
    until("a snapshot to fail", SOON, || {
        assert!([1, 2].iter().all(|node| cluster.node_mut(*node).is_running()), "a leader has ended");
        let has_failed = cluster.nodes().iter().any(|node| node.says("cannot send a snapshot") > 0);
        has_failed.then_some(()).ok_or_else(String::new)
    });
    strace.finish();
    cluster.node(3).wait_to_say("installed a snapshot", 1);
    data.check();
}

#[test]
fn snapshot_that_is_damaged_after_its_arrival_is_sent_again() {
    let (mut cluster, mut data) = start(Settings { snapshot: "send_bytes_per_s = 2097152", ..settings(3) });
    // Sessions fill several blocks before the keys, which only the state machine reads. The values slow the transfer down.
    for _ in 0..500 {
        data.reconnect(&cluster);
        data.client.put("session", "1").expect("the cluster takes writes");
    }
    data.put(0..400);
    cluster.wait_until_all_caught_up(SOON);
    stop(&mut cluster, 3);
    cluster.node_mut(3).wipe();
    compact(&data, 1);
    cluster.node_mut(3).start();
    let received = |extension| {
        let all = files(cluster.node(3), extension).into_iter();
        Vec::from_iter(all.filter(|(path, _)| path.iter().any(|part| part == "incoming")))
    };
    wait_for("the values, which follow the tables", 1.., || received("val").len() as u64);
    let with_keys = received("sst").into_iter().filter_map(|(table, _)| {
        let first_key = fs::read(&table).expect("a table").windows(4).position(|it| it == b"key-")?;
        (first_key > 10_000).then_some((table, first_key / 2))
    });
    let (oldest, at) = with_keys.min().expect("a table with sessions");
    let file = fs::File::options().write(true).open(oldest).expect("a table");
    file.write_all_at(b"damage", at as u64).expect("written");
    for line in ["a snapshot was damaged after its arrival", "installed a snapshot"] {
        cluster.node(3).wait_to_say(line, 1);
    }
    cluster.wait_until_caught_up(3, SOON);
    assert!(cluster.node_mut(3).is_running());
    data.check();
}

#[test]
fn only_replica_with_a_damaged_table_keeps_flushing_and_serving() {
    let (mut cluster, mut data) = stopped_after(settings(1), |cluster, _| set_small(cluster));
    flip_small(cluster.node(1), 777);
    restart(&mut cluster);
    // Each round causes a flush, and some flushes cause a compaction.
    (0..12).for_each(|_| data.put(0..70));
    let (code, said) = cluster.try_run("admin scrub --wait").outcome();
    assert_eq!(code, Some(1), "{said}");
    wait_for_outcome(&cluster, "status", 1, &["the only replica of shard 1 has damaged tables"]);
    stop(&mut cluster, 1);
    assert_eq!(["cannot start flushing", "cannot flush"].map(|words| cluster.node(1).says(words)), [0, 0]);
    restart(&mut cluster);
    data.check();
    let lost = other_replies(&mut leader(&cluster));
    assert!(lost.len() < 200 && lost.iter().any(|(key, _)| *key == small(777).0), "{lost:?}");
    assert!(lost.iter().all(|(_, reply)| matches!(reply, Value::Error(_))), "{lost:?}");
}

#[test]
fn restart_does_not_end_the_repair_of_tables_that_are_damaged_on_all_nodes() {
    let (mut cluster, data) = stopped_after(settings(3), |cluster, _| set_small(cluster));
    let number = |node: u64| usize::try_from(node).expect("small") * 1111;
    cluster.nodes().iter().for_each(|node| flip_small(node, number(node.id)));
    restart(&mut cluster);
    let first = cluster.wait_for_preferred_leaders()[&1];
    let append = |cluster: &Cluster, node: u64| {
        let key = small(number(node)).0;
        until("the key to be written", SOON, || {
            let mut redis = Redis::connect(cluster.node(first).resp);
            match redis.ask(&format!("SETRANGE {key} 0 !")) {
                Value::Integer(_) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    (1..=3).filter(|node| *node != first).for_each(|node| append(&cluster, node));
    cluster.nodes().iter().for_each(|node| node.signal(Signal::Terminate));
    (1..=3).for_each(|node| _ = cluster.node_mut(node).wait_exit(SOON));
    cluster.start_until_led();
    append(&cluster, first);
    is_healed(&mut cluster, &data);
    assert_eq!(other_replies(&mut leader(&cluster)).len(), 3);
}

fn recover(node: &Node, code: i32, arguments: &[&str]) -> String {
    Said::run(node.command("recover --yes").args(arguments)).exits(code).all()
}

#[test]
fn recovery_uses_what_is_left_of_databases_that_cannot_open_and_keeps_their_files() {
    let mut map = None;
    let (mut cluster, _) = stopped_after(Settings { shards: 2, cores: 1, ..settings(1) }, |cluster, data| {
        set_small(cluster);
        [1, 2].into_iter().for_each(|shard| compact(data, shard));
        map = Some(cluster.map());
    });
    // The first block has the position and the identity of a database. Without its footer, nothing of a table can be read.
    flip_tables(cluster.node(1), 1, |_| Some(10));
    flip_tables(cluster.node(1), 2, |table| Some(table.len() - 1));
    let contents =
        |paths: Vec<PathBuf>| BTreeSet::from_iter(paths.iter().map(|path| fs::read(path).expect("a table")));
    let damaged = contents(tables(cluster.node(1), "shard-2"));
    let said = recover(cluster.node(1), 1, &[]);
    restart(&mut cluster);
    let (map, lost) = (map.expect("it was read"), other_replies(&mut leader(&cluster)));
    let lost = Vec::from_iter(lost.iter().filter(|(key, _)| shard_of(&map, key.as_bytes()) == 1));
    // A key whose name another table has gets a lost value.
    let is_gone = |reply: &Value| *reply == Value::Null || format!("{reply:?}").contains("the key is lost");
    assert!(lost.len() < 300 && lost.iter().all(|(_, reply)| is_gone(reply)), "{lost:?}");
    assert!(said.contains("the damaged files of shard 2 may have keys"), "{said}");

    // They outlast another recovery, and the deletion of the former data.
    stop(&mut cluster, 1);
    fs::write(cluster.node(1).data_dir().join("IDENTITY"), "damaged").expect("a file");
    recover(cluster.node(1), 0, &[]);
    restart(&mut cluster);
    stop(&mut cluster, 1);
    recover(cluster.node(1), 0, &["--delete-former"]);
    assert!(
        contents(files(cluster.node(1), "sst").into_iter().map(|it| it.0).collect()).is_superset(&damaged)
    );
}
