//! Compactions that fall behind.

use std::time::Duration;

use net::resp::Value;

use crate::harness::{Cluster, Held, MIB, Node, Redis, Settings, until};

const SLOWING: &str = "ringkv_slowing_writes{cause=\"compaction\"}";
const SOON: Duration = Duration::from_secs(120);

/// Overwrites 2,000 keys with values that lie in the tables, and returns the replies that are errors.
fn write(client: &mut Redis) -> Vec<Value> {
    let lines = Vec::from_iter((0..2_000).map(|key| format!("SET {key} {key:0400}")));
    let replies = client.ask_each(lines.iter());
    replies.into_iter().filter(|reply| *reply != Value::OK).collect()
}

fn start(nodes: u64) -> Cluster {
    Cluster::start(Settings { nodes, shards: 1, write_buffer_bytes: 8 * MIB, ..Settings::steady() })
}

fn tables(node: &Node) -> u64 {
    node.metric("ringkv_store_level0_files{shard=\"1\"}").unwrap()
}

#[test]
fn writes_slow_down_until_compactions_have_caught_up() {
    let cluster = start(1);
    let (node, mut client) = (cluster.node(1), Redis::connect(cluster.node(1).resp));
    let held = Held::of(node);
    until("writes to slow down", SOON, || match (write(&mut client), node.metric(SLOWING).unwrap()) {
        (_, 1) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // The node refreshes this metric only every few seconds.
    until("40 to 79 tables", SOON, || match tables(node) {
        40..80 => Ok(()),
        other => Err(format!("{other} tables")),
    });
    drop(held);
    until("the compactions", SOON, || match (tables(node), node.metric(SLOWING).unwrap()) {
        (..40, 0) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(write(&mut client), []);
}

#[test]
fn only_node_with_late_compactions_merges_its_flushes_and_slows_nobody() {
    let cluster = start(3);
    let late = cluster.wait_for_preferred_leaders()[&1];
    let (node, mut client) = (cluster.node(late), Redis::connect(cluster.node(late % 3 + 1).resp));
    let (_held, mut most) = (Held::of(node), 0);
    until("a merge", SOON, || {
        write(&mut client);
        let now = tables(node);
        most = most.max(now);
        if most > 40 && now < most / 2 { Ok(()) } else { Err(format!("{now} tables, and at most {most}")) }
    });
    assert!(cluster.nodes().iter().all(|node| node.metric(SLOWING).unwrap() == 0));
}
