//! Unmodified Redis clients: redis-py, its cluster client and coredis call every supported command, and count
//! while a node dies; ioredis, node-redis and redis-rb do what applications do. The results are compared with a
//! real Redis and a real Redis Cluster.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use crate::harness::{Cluster, Settings};

const TOOL: &str = "../tools/verify/redis-clients";

/// Runs the clients, and stops and starts nodes on their request. Returns their other output, which lists the
/// differences.
fn run_clients(cluster: &mut Cluster, client: &str) -> (bool, Vec<String>) {
    let mut command = Command::new(TOOL);
    command.args(["--plain", &cluster.address_list(|node| node.resp)]);
    command.args(["--cluster", &cluster.address_list(|node| node.resp_cluster)]);
    command.args(["--only", client, "--control-pipe"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("the tool starts");
    let mut orders = child.stdin.take().expect("a pipe was asked for");
    let mut differences = Vec::new();
    for line in BufReader::new(child.stdout.take().expect("a pipe was asked for")).lines() {
        let line = line.expect("the tool prints text");
        let node = |id: &str| id.parse().expect("the number of a node");
        match line.split_once(' ') {
            Some(("kill", id)) => cluster.node_mut(node(id)).kill(),
            Some(("restart", id)) => cluster.node_mut(node(id)).start(),
            _ => {
                differences.push(line);
                continue;
            }
        }
        writeln!(orders, "done").expect("the tool waits for this");
    }
    (child.wait().expect("a child can be waited for").success(), differences)
}

fn clients_cannot_tell(client: &str) {
    let mut cluster = Cluster::start(Settings { shards: 6, ..Settings::default() });
    cluster.wait_for_preferred_leaders();
    let (well, differences) = run_clients(&mut cluster, client);
    assert!(well, "{client} (the reason is above, if it is not here): {differences:#?}");
}

#[test]
fn redis_py_gets_the_same_results_as_from_redis() {
    clients_cannot_tell("redis-py");
}

#[test]
fn clients_of_other_languages_get_the_same_results_as_from_redis() {
    clients_cannot_tell("others");
}

#[test]
fn coredis_gets_the_same_results_as_from_redis() {
    clients_cannot_tell("coredis");
}
