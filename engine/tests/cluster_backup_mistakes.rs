//! Backups after ordinary mistakes: lost and damaged objects, forgotten options, and machines that are reset.

use std::fs;
use std::path::Path;

use net::resp::Value;
use serde_json::Value as Json;

use crate::cluster_backup::{change, objects, read};
use crate::harness::{Cluster, Node, Operator, Process, Said, Settings, copy, until_option};

/// The two keys are in different shards.
const BOTH: &str = "GET bar; GET foo";

fn single_node() -> (Cluster, Operator) {
    let cluster = Cluster::start(Settings::single(2));
    let operator = Operator::of(&cluster);
    (cluster, operator)
}

/// Increments both keys, and returns the instant of a backup after that.
fn round(cluster: &Cluster, operator: &Operator, options: &str) -> u64 {
    read(cluster.node(1).resp, BOTH);
    change(cluster.node(1).resp, "INCR bar; INCR foo");
    let created = operator.run(0, &format!("backup create URL --key key --output json {options}")).json();
    created["restorable_ms"].as_u64().expect("a time")
}

fn count(count: usize) -> Value {
    Value::bulk(count.to_string())
}

/// Restores into an empty directory. Returns the report, or else the refusal.
fn try_restore(operator: &Operator, target: &Node, options: &str) -> Result<Json, String> {
    let _ = fs::remove_dir_all(target.data_dir());
    let mut command = operator.command(&format!("restore URL --key key --output json {options} --config"));
    let output = command.arg(target.config_path()).output().expect("the command runs");
    serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn restored_keys(target: &mut Cluster) -> Vec<Value> {
    target.start_all();
    let keys = read(target.node(1).resp, BOTH);
    target.kill_all();
    keys
}

/// Checks that `verify` predicts the restore of each instant, and that these are true. Returns which ones are restorable,
/// and `?` if `verify` has found no problem.
fn check_instants(operator: &Operator, target: &mut Cluster, instants: &[u64]) -> String {
    let output = operator.command("backup verify URL --key key --output json").output().expect("it runs");
    let report: Json = serde_json::from_slice(&output.stdout).expect("a report");
    assert_eq!(output.status.success(), report["problems"][0].is_null(), "{report}");
    let has = |ms: u64, it: &Json| it["from_ms"].as_u64() <= Some(ms) && Some(ms) <= it["until_ms"].as_u64();
    let outcomes = (1..).zip(instants).map(|(round, ms)| {
        let is_intact = report["intervals"].as_array().expect("a list").iter().any(|it| has(*ms, it));
        match try_restore(operator, target.node(1), &until_option(*ms)) {
            Ok(restored) => {
                assert!(is_intact && restored["ms"] == *ms, "{restored} despite {report}");
                assert_eq!(restored_keys(target), [count(round), count(round)]);
                'y'
            }
            Err(why) => {
                assert!(!is_intact && why.contains("with --until: "), "{why} despite {report}");
                '-'
            }
        }
    });
    outcomes.chain(output.status.success().then_some('?')).collect()
}

/// Runs `check` without an object, and then with a flipped bit in its last section.
fn without_and_damaged<T>(object: &Path, mut check: impl FnMut() -> T) -> [T; 2] {
    let intact = fs::read(object).expect("an object");
    fs::remove_file(object).expect("it is ours");
    let without = check();
    let mut changed = intact.clone();
    changed[intact.len() - 20] ^= 1;
    fs::write(object, changed).expect("it is ours");
    let damaged = check();
    fs::write(object, intact).expect("it is ours");
    [without, damaged]
}

#[test]
fn verify_predicts_each_restore_without_each_object() {
    let (cluster, operator) = single_node();
    let instants = ["", "", "", "--full"].map(|options| round(&cluster, &operator, options));
    let mut target = cluster.prepare_beside(cluster.settings.clone());
    let found = Vec::from_iter(objects(&operator.path("store")).iter().map(|object| {
        without_and_damaged(object, || check_instants(&operator, &mut target, &instants)).join(" ")
    }));
    // The first log object has a cut, but no entries. Without the last one, the backup is as before its upload.
    let bases = ["---y ---y", "---y ---y", "yyy- yyy-", "yyy- yyy-"];
    let logs = ["-yyy -yyy", "y--y y--y", "yy-y yy-y", "yyy-? yyy-"];
    assert_eq!(found, [&bases[..], &logs, &["yyyy yyyy"]].concat());
}

#[test]
fn restore_takes_an_earlier_base_or_the_intact_shards() {
    let (cluster, operator) = single_node();
    round(&cluster, &operator, "");
    let first = objects(&operator.path("store/base"));
    // The next process misses this part, and copies its shard again.
    fs::rename(&first[0], operator.path("aside")).expect("it is ours");
    round(&cluster, &operator, "");
    fs::rename(operator.path("aside"), &first[0]).expect("it is ours");
    let renewed = objects(&operator.path("store/base")).pop().expect("a base");
    fs::write(renewed, "damage").expect("it is ours");
    let mut target = cluster.prepare_beside(cluster.settings.clone());
    operator.restore(target.node(1), 0, "URL --key key").has("using other objects");
    assert_eq!(restored_keys(&mut target), [count(2), count(2)]);

    fs::remove_file(&first[0]).expect("it is ours");
    operator.run(1, "backup verify URL --key key").has("restorable only with --partial, without shard 1");
    let partial = try_restore(&operator, target.node(1), "--partial").expect("one shard is intact");
    assert_eq!(partial["lost_shards"], serde_json::json!([1]));
    assert_eq!(restored_keys(&mut target), [Value::Null, count(2)]);
    operator.run(0, "backup get URL --key key foo --dry-run").has("1 keys as of");

    assert!(try_restore(&operator, target.node(1), "").is_err_and(|why| why.contains("With --partial")));
    round(&cluster, &operator, "--full");
    operator.restore(target.node(1), 0, "URL --key key").has("planning the restore again");
    assert_eq!(restored_keys(&mut target), [count(3), count(3)]);
}

#[test]
fn retention_is_stored_and_only_consent_shortens_it() {
    let (cluster, operator) = single_node();
    let first_ms = ["", "--full", "--full"].map(|options| round(&cluster, &operator, options))[0];
    let keep_ms = || operator.run(0, "backup list URL --output json").json()["keep_ms"].as_u64();
    operator.run(0, "backup prune URL").has("has no retention yet").has("deleted 0 objects");
    operator.run(1, "backup prune URL --keep 0s").has("use --yes");
    assert!(operator.start_backup("").kill().contains("keeps all instants"));
    operator.run(0, "backup prune URL --keep 90d").has("deleted 0 objects");
    operator
        .run(1, "backup prune URL --keep 3m")
        .has("keeps 90 days of instants, and --keep shortens that to 3 minutes");
    for options in ["--full", "--keep 0s"] {
        assert!(operator.start_backup(options).kill().contains("keeps the instants of the last 90 days"));
    }
    assert_eq!((keep_ms(), operator.intervals()[0].0), (Some(90 * 86_400_000), first_ms));
    operator
        .start_backup("--keep 0s --yes")
        .wait_to_say("because the backup keeps the instants of the last 0 seconds");
    assert!(keep_ms() == Some(0) && operator.intervals()[0].0 > first_ms);
}

#[test]
fn retention_deletes_a_marked_instant_only_after_unmark() {
    let (cluster, operator) = single_node();
    let mut backup = operator.start_backup("");
    change(cluster.node(1).resp, "INCR bar; INCR foo");
    operator.run(0, "backup mark URL before");
    operator.run(0, "backup stop");
    backup.wait_exit();
    let [between_ms, newest_ms] = ["--full"; 2].map(|options| round(&cluster, &operator, options));
    let has =
        |ms: u64| operator.intervals().iter().any(|(from_ms, until_ms)| (*from_ms..=*until_ms).contains(&ms));
    operator.run(0, "backup prune URL --keep 0s --yes").has("and the marked ones");
    assert_eq!([between_ms, newest_ms].map(has), [false, true]);
    operator.run(0, "backup verify URL --key key").has("objects are intact");
    let (restored, _) = operator.restore_beside(&cluster, "--until before");
    assert_eq!(read(restored.node(1).resp, BOTH), [count(1), count(1)]);

    let marked_ms = operator.intervals()[0].0;
    operator.run(0, "backup unmark URL before");
    operator.run(1, "backup unmark URL before").has("has no mark");
    operator.run(0, "backup verify URL --key key").has("objects are intact");
    operator.run(0, "backup prune URL");
    assert_eq!([marked_ms, newest_ms].map(has), [false, true]);
}

#[test]
fn backup_without_the_last_writes_is_stopped_only_with_consent() {
    let (_cluster, operator) = single_node();
    let backup = operator.start_backup("");
    operator.wait_for_present();
    backup.kill();
    operator.run(0, "set last write");
    operator.run(1, "backup stop").has("has not stored the last writes").has("use --yes");
    operator.run(0, "status").has("continuous backup");
    operator.run(0, "backup stop --yes");
    operator.run(1, "backup mark URL after").has("no continuous backup");
}

fn replace_with_copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    copy(from, to);
}

/// Starts the backup process of the previous release, if `RINGKV_OLD_BIN` names that.
fn start_earlier_backup(operator: &mut Operator) -> Process {
    let own = operator.program.clone();
    operator.program = std::env::var_os("RINGKV_OLD_BIN").map_or(own.clone(), Into::into);
    let process = operator.start_backup("");
    operator.program = own;
    process
}

#[test]
fn earlier_backup_is_continued_without_new_bases() {
    let (cluster, mut operator) = single_node();
    let backup = start_earlier_backup(&mut operator);
    change(cluster.node(1).resp, "INCR bar; INCR foo");
    operator.run(0, "backup mark URL before");
    backup.kill();
    change(cluster.node(1).resp, "INCR bar; INCR foo");
    let _backup = operator.start_backup("");
    operator.wait_for_present();
    operator.run(0, "backup verify URL --key key");
    assert_eq!(objects(&operator.path("store/base")).len(), 2);
    for (options, rounds) in [("--until before", 1), ("", 2)] {
        let (restored, _) = operator.restore_beside(&cluster, options);
        assert_eq!(read(restored.node(1).resp, BOTH), [count(rounds), count(rounds)]);
    }
}

#[test]
fn backup_refuses_a_cluster_that_was_reset_until_it_gets_new_bases() {
    // The snapshot is taken during the life of the last process, or before it.
    for restarts in [false, true] {
        let (mut cluster, mut operator) = single_node();
        let (address, data, snapshot) =
            (cluster.node(1).resp, cluster.node(1).data_dir(), operator.path("snapshot"));
        let mut backup = start_earlier_backup(&mut operator);
        cluster.kill_all();
        replace_with_copy(&data, &snapshot);
        cluster.start_all();
        read(address, BOTH);
        if restarts {
            backup.kill();
            backup = start_earlier_backup(&mut operator);
        }
        change(address, "SET bar abandoned; SET foo abandoned");
        operator.run(0, "backup mark URL abandoned");
        backup.kill();
        cluster.kill_all();
        replace_with_copy(&snapshot, &data);
        cluster.start_all();
        read(address, BOTH);
        (0..10).for_each(|_| change(address, "INCR bar; INCR foo"));
        for _ in 0..3 {
            Said::of(operator.command("backup run URL --key key"), 3).has("does not continue the history");
        }
        operator.start_backup("--full").kill();
        operator.run(0, "backup verify URL --key key");
        let list = operator.run(0, "backup list URL --output json").json();
        assert_eq!(
            operator.intervals().len() + list["history_ends_ms"].as_array().expect("a list").len(),
            2,
            "{list}"
        );
        for (options, value) in [("", count(10)), ("--until abandoned", Value::bulk("abandoned"))] {
            let (restored, _) = operator.restore_beside(&cluster, options);
            assert_eq!(read(restored.node(1).resp, BOTH), [value.clone(), value]);
        }
    }
}
