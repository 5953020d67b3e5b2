//! Nodes with many cores: their connections to each other, and Redis connections that move between the cores.

use std::time::Duration;

use net::resp::Value;

use crate::harness::{Cluster, Node, Redis, Settings, until};

const CORES: u32 = 8;

fn start(nodes: u64, settings: Settings) -> Cluster {
    Cluster::start(Settings { nodes, cores: CORES, shards: CORES, one_shard: true, ..settings })
}

fn changes_of_core(node: &Node) -> u64 {
    (0..CORES)
        .map(|core| node.metric(&format!("ringkv_requests_forwarded_total{{core=\"{core}\"}}")).unwrap())
        .sum()
}

fn sockets(node: &Node) -> usize {
    node.open_files(|path| path.to_string_lossy().starts_with("socket:")).len()
}

#[test]
fn forwarded_requests_need_few_sockets_and_none_of_the_clients() {
    // Besides these clients, each node gets 32 connections of the others, and a test's question for metrics.
    let cluster = start(3, Settings { connections_max: 16, ..Settings::steady() });
    let mut clients =
        Vec::from_iter(cluster.nodes().iter().flat_map(|node| (0..CORES).map(|_| Redis::connect(node.resp))));
    for (client, key) in clients.iter_mut().zip(0..) {
        for shard in 0..40 {
            assert_eq!(client.ask(&format!("SET {key}-{shard} 1")), Value::OK);
            assert_eq!(
                client.ask(&format!("EVAL return(redis.call('incr',KEYS[1])) 1 {key}-{shard}")),
                Value::Integer(2)
            );
        }
    }
    for node in cluster.nodes() {
        // For each core: 6 links, 12 ends of two clients' connections, and a client. Links between all cores alone would be 16.
        until("few sockets", Duration::from_secs(30), || {
            match (sockets(node), node.metric("ringkv_connections")) {
                (..=170, Ok(..=10)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

#[test]
fn connection_moves_with_its_state_in_the_middle_of_a_pipeline() {
    let cluster = start(1, Settings::steady());
    let node = cluster.node(1);
    let mut clients = Vec::from_iter((0..CORES).map(|_| Redis::connect(node.resp_one_shard)));
    for (client, key) in clients.iter_mut().zip(0..) {
        let [name, watch, incr] =
            ["CLIENT SETNAME name", "WATCH seen", "INCR count"].map(|start| format!("{start}{key}"));
        assert_eq!(client.ask_all(&["SELECT 3", &name, &watch]), [Value::OK; 3]);
        assert_eq!(client.ask_all(&[&incr[..]; 3_000]), Vec::from_iter((1..=3_000).map(Value::Integer)));
        assert_eq!(client.ask("CLIENT GETNAME"), Value::bulk(format!("name{key}")));
        let replies = client.ask_all(&[&format!("SET seen{key} 1"), "MULTI", &incr, "EXEC"]);
        assert!(!matches!(replies[3], Value::Array(_)), "the key is still watched: {replies:?}");
    }
    let before = changes_of_core(node);
    assert!(before > 0, "seven of them began on another core");
    (0..50)
        .for_each(|_| clients.iter_mut().for_each(|client| drop(client.ask_all(&["INCR all", "GET all"]))));
    assert_eq!((changes_of_core(node), clients[0].ask("GET all")), (before, Value::bulk("400")));
    assert_eq!(clients[0].ask("CLIENT KILL TYPE normal"), Value::Integer(7));
    assert!(clients[1..].iter_mut().all(|client| client.read().is_none()));
}
