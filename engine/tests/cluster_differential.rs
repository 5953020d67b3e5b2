//! Sends the same random commands to RingKV and to a real Redis and compares every answer and every error
//! text: individually and pipelined, in transactions, in both versions of the protocol, and for invalid
//! bytes.

use std::process::Command;

use crate::harness::{Cluster, Settings};

const TOOL: &str = "../tools/verify/redis-differential";

#[test]
fn every_answer_is_that_of_redis() {
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::default() });
    cluster.wait_for_preferred_leaders();
    // Another seed tries other commands. A reported difference names the episode that reproduces it.
    let seed = std::env::var("RINGKV_DIFFERENTIAL_SEED").unwrap_or_else(|_| "1".to_owned());
    let mut command = Command::new(TOOL);
    command.args(["--subject", &cluster.node(1).resp.to_string(), "--seed", &seed, "--commands", "60000"]);
    command.args(["--one-shard", &cluster.node(1).resp_one_shard.to_string()]);
    command.args(["--cluster", &cluster.node(1).resp_cluster.to_string()]);
    let output = command.output().expect("the tool starts");
    let (reported, complaints) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{reported}\n{complaints}");
}
