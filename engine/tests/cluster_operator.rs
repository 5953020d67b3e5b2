//! The short form of `tools/operator`: each of its steps once.

use crate::harness::RINGKV;
use std::process::Command;

fn play(start: &str, steps: &str) {
    let mut command = Command::new("../tools/operator");
    command.env("RINGKV_BIN", RINGKV);
    command.args(["--out", &format!("{}/operator-{start}", env!("CARGO_TARGET_TMPDIR"))]);
    let status = command.args(["--seed", "1", "--start", start, "--steps", steps]).status();
    assert!(status.expect("the script starts").success());
}

#[test]
fn an_operator_grows_and_repairs_a_cluster() {
    play("one", "outdated,lost-disk,replace,restart,foreign,recover,full-disk");
}

#[test]
fn an_operator_runs_each_command() {
    let admin = "admin-move,admin-rebalance,admin-replicas,admin-split,admin-set,admin-join";
    let upkeep = "admin-transfer-leader,admin-snapshot,admin-compact,admin-scrub";
    play("three", &format!("join,{admin},{upkeep},leave,dump,backup,redis"));
}
