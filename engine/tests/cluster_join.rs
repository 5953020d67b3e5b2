//! Nodes that join a running cluster, and nodes that come back with other addresses or another disk.

use std::fs;
use std::time::Duration;

use bytes::Bytes;
use engine_node::data_dir::map_file;
use net::map::{ClusterMap, NodeInfo};
use net::protocol::ClusterOp;

use crate::harness::{
    Cluster, Redis, Settings, Signal, Topology, Wire, move_to, text_of, until, with_client,
};

/// Time within which a node has joined, or a change of its entry is in every map.
const SOON: Duration = Duration::from_secs(30);
/// Time within which all shards have moved, on two busy CPUs.
const MOVED: Duration = Duration::from_secs(90);

fn settings() -> Settings {
    Settings { nodes: 3, shards: 4, ..Settings::default() }
}

/// Returns the cluster map that a node reports.
fn map_of(cluster: &Cluster, node: u64) -> Result<ClusterMap, String> {
    let reported = Wire::connect(cluster.node(node).binary, None);
    reported.map(|(_, hello)| hello.map).map_err(|error| format!("node {node}: {error}"))
}

fn entry(map: &ClusterMap, node: u64) -> Result<&NodeInfo, String> {
    map.node(node).ok_or_else(|| format!("node {node} is not in the map of epoch {}", map.epoch))
}

/// Waits until all `running` nodes know the current addresses of `node`.
fn wait_until_known(cluster: &Cluster, node: u64, running: &[u64]) {
    let (binary, peer) = (cluster.node(node).binary.to_string(), cluster.node(node).peer.to_string());
    until("all nodes to know where a node is", SOON, || {
        for reporter in running {
            let map = map_of(cluster, *reporter)?;
            let known = entry(&map, node)?;
            if (&known.binary_addr, &known.peer_addr) != (&binary, &peer) {
                return Err(format!("node {reporter} thinks node {node} is at {}", known.binary_addr));
            }
        }
        Ok(())
    });
}

/// Writes and reads keys in many slots through a single node.
fn serves_everything(cluster: &Cluster, node: u64, round: u32) {
    let endpoint = vec![cluster.node(node).binary.to_string()];
    with_client(endpoint, async move |client| {
        for key in 0..40 {
            let value = Bytes::from(format!("{round}-key-{key}"));
            let key = Bytes::from(format!("key-{key}"));
            client.put(key.clone(), value.clone()).await.expect("a write");
            let found = client.get(key).await.expect("a read").expect("the key that was written");
            assert_eq!(found.data, value);
        }
    });
}

#[test]
fn a_map_of_another_cluster_at_an_old_address_is_ignored() {
    let mut cluster = Cluster::start(settings());
    let before = map_of(&cluster, 3).expect("it runs");
    cluster.node_mut(1).kill();
    cluster.node_mut(2).kill();
    let foreign = cluster.add_node();
    let address = cluster.node(1).addresses();
    cluster.node_mut(foreign).set_addresses(address);
    cluster.configure(foreign, &[foreign]);
    cluster.node(foreign).edit_config("\"tested\"", "\"another\"");
    cluster.node_mut(foreign).founds = true;
    cluster.node_mut(foreign).start();
    // The other cluster's map is newer.
    let topology = Topology::at(vec![address.binary.to_string()]);
    until("the other cluster", SOON, || topology.account());
    topology.change(&move_to(1, &[foreign].into()));
    cluster.node(3).wait_to_say_within("ignoring a newer cluster map from a client port", 1, SOON);
    assert_eq!(map_of(&cluster, 3).expect("it runs").nodes, before.nodes);
    cluster.node_mut(foreign).kill();
    cluster.node_mut(1).start();
    cluster.node_mut(2).start();
    until("the cluster to be whole", SOON, || map_of(&cluster, 1).and_then(|_| map_of(&cluster, 2)));
    serves_everything(&cluster, 3, 1);
}

#[test]
fn a_new_node_joins_serves_and_restarts() {
    let mut cluster = Cluster::start(settings());
    serves_everything(&cluster, 1, 0);
    let joined = cluster.join_node();
    wait_until_known(&cluster, joined, &[1, 2, 3, joined]);
    serves_everything(&cluster, joined, 1);
    let reply = text_of(Redis::connect(cluster.node(joined).resp).ask("GET key-7"));
    assert!(reply.contains("1-key-7"), "{reply:?}");

    // The node restarts with its saved map and finds the others without help.
    cluster.node_mut(joined).kill();
    cluster.node_mut(joined).start();
    wait_until_known(&cluster, joined, &[joined]);
    serves_everything(&cluster, joined, 2);
    // The same with `--join`, which a member does not need.
    cluster.node_mut(joined).kill();
    let others = vec![cluster.node(2).binary.to_string()];
    cluster.node_mut(joined).start_joining(&others);
    assert_eq!(cluster.node(joined).wait_to_say_within("so it ignores --join", 1, SOON), 1);
    serves_everything(&cluster, joined, 3);
}

#[test]
fn nodes_may_restart_with_other_addresses() {
    let mut cluster = Cluster::start(Settings { cores: 2, ..settings() });
    let joined = cluster.join_node();
    let all = [1, 2, 3, joined];
    wait_until_known(&cluster, joined, &all);
    // A founder and a node that joined: only their own entries change.
    for node in [2, joined] {
        cluster.node_mut(node).kill();
        cluster.readdress(node);
        let listed = if node == joined { vec![node] } else { vec![1, 2, 3] };
        cluster.configure(node, &listed);
        cluster.node_mut(node).start();
        wait_until_known(&cluster, node, &all);
        serves_everything(&cluster, node, 1);
    }
    cluster.wait_until_all_shards_have_leaders();

    // All nodes move at once, so only their configurations show the new addresses.
    let epoch = map_of(&cluster, 1).expect("node 1 runs").epoch;
    cluster.kill_all();
    all.iter().for_each(|node| cluster.readdress(*node));
    for node in all {
        cluster.configure(node, &all);
        cluster.node_mut(node).start();
    }
    for node in all {
        wait_until_known(&cluster, node, &all);
    }
    // Clients get the new addresses even before the cluster has decided on them.
    until("the saved map to have all new addresses", SOON, || {
        let saved = map_file::read(&cluster.node(1).data_dir()).expect("an intact map").expect("a saved map");
        let is_current =
            saved.nodes.iter().all(|node| node.peer_addr == cluster.node(node.id).peer.to_string());
        is_current.then_some(()).ok_or(format!("{:?}", saved.nodes))
    });
    assert!(map_of(&cluster, 1).expect("node 1 runs").epoch > epoch);
    all.iter().for_each(|node| serves_everything(&cluster, *node, 2));
}

#[test]
fn a_node_that_cannot_join_gets_the_reason() {
    let mut cluster = Cluster::start(settings());
    let binary = vec![cluster.node(1).binary.to_string()];
    // The id of another cluster.
    let foreign = cluster.add_node();
    let path = cluster.node(foreign).config_path();
    let valid = fs::read_to_string(&path).expect("the configuration is there");
    cluster.node(foreign).edit_config("id = \"tested\"", "id = \"other\"");
    ends_with(&mut cluster, foreign, &binary, "belongs to cluster `other`, this node to `tested`");
    // The id of a running node.
    fs::write(&path, valid.replace("id = 4\n", "id = 2\n")).expect("the test folder is writable");
    fs::remove_dir_all(cluster.node(foreign).data_dir()).expect("it was made");
    ends_with(&mut cluster, foreign, &binary, "another process already runs as node 2");
    // If the joining node skips this check, the leader of the meta shard refuses the request.
    let known = entry(&map_of(&cluster, 1).expect("node 1 runs"), 2).expect("a founder").clone();
    let duplicate = NodeInfo { store: 99, peer_addr: "127.0.0.1:1".to_owned(), ..known };
    let refused = with_client(cluster.endpoints(), async move |client| {
        client.cluster(ClusterOp::Join { node: duplicate }).await.expect_err("node 2 runs").to_string()
    });
    assert!(refused.contains("give the new node another node.id"), "{refused}");
    // If no node answers, the joining node waits, reports that, and joins once a node answers.
    fs::write(&path, valid).expect("the test folder is writable");
    fs::remove_dir_all(cluster.node(foreign).data_dir()).expect("it was made");
    [1, 2, 3].iter().for_each(|node| cluster.node(*node).signal(Signal::Stop));
    cluster.node_mut(foreign).start_joining(&binary);
    cluster.node(foreign).wait_to_say_within("cannot join the cluster yet, trying again", 1, SOON);
    [1, 2, 3].iter().for_each(|node| cluster.node(*node).signal(Signal::Continue));
    wait_until_known(&cluster, foreign, &[1, 2, 3, foreign]);
    serves_everything(&cluster, foreign, 1);
}

fn ends_with(cluster: &mut Cluster, node: u64, through: &[String], words: &str) {
    cluster.node_mut(node).start_joining(through);
    let status = cluster.node_mut(node).wait_exit(SOON);
    let log = cluster.node(node).log();
    assert!(!status.success() && log.contains(words), "{status}: {log}");
    let map = map_of(cluster, 1).expect("node 1 runs");
    assert_eq!(map.nodes.len(), 3, "{map:?}");
}

#[test]
fn a_node_without_its_map_gets_it_again() {
    let mut cluster = Cluster::start(settings());
    let joined = cluster.join_node();
    wait_until_known(&cluster, joined, &[1, 2, 3, joined]);
    cluster.node_mut(joined).kill();
    let path = cluster.node(joined).data_dir().join("cluster.map");
    let mut map = fs::read(&path).expect("a node that has joined has a map");
    map[20] ^= 1;
    fs::write(&path, map).expect("the test folder is writable");
    fs::write(path.with_extension("map.twin"), "damaged").expect("the test folder is writable");
    cluster.node_mut(joined).start();
    let status = cluster.node_mut(joined).wait_exit(SOON);
    let log = cluster.node(joined).log();
    assert!(
        !status.success() && log.contains("cluster.map is damaged") && log.contains("--join ADDR"),
        "{log}"
    );
    let others = vec![cluster.node(3).binary.to_string()];
    cluster.node_mut(joined).start_joining(&others);
    serves_everything(&cluster, joined, 1);
    // When all shards accept writes again, every node can read all keys.
    with_client(cluster.endpoints(), async |client| {
        assert!(client.get("key-1").await.expect("a read").is_some());
    });
}

/// Waits until no shard is moving and `node` has at least `wanted` replicas.
fn wait_until_settled(cluster: &Cluster, node: u64, wanted: u32) {
    until("shards to be where they are to be", MOVED, || {
        let account = with_client(cluster.endpoints(), async |client| {
            client.cluster(ClusterOp::Map { epoch: None }).await
        });
        let account = account.map_err(|error| error.to_string())?;
        let has = account.replicas.get(&node).copied().unwrap_or(0);
        if account.moving.is_empty() && account.waiting.is_empty() && has >= wanted {
            return Ok(());
        }
        Err(format!("node {node} has {has} replicas; {:?}, {:?}", account.moving, account.waiting))
    });
}

#[test]
fn a_joined_node_that_has_lost_its_disk_gets_its_replicas_back() {
    let mut cluster = Cluster::start(settings());
    let others = cluster.endpoints();
    serves_everything(&cluster, 1, 1);
    let joined = cluster.join_node();
    wait_until_settled(&cluster, joined, 1);
    cluster.node_mut(joined).kill();
    cluster.node_mut(joined).wipe();
    cluster.node_mut(joined).start_joining(&others);
    wait_until_known(&cluster, joined, &[1, 2, 3, joined]);
    assert_eq!(cluster.node(joined).wait_to_say("this data directory replaces a lost one", 1), 1);
    wait_until_settled(&cluster, joined, 1);
    until("its replicas to have got their data back", MOVED, || {
        let status = cluster.node(joined).status().map_err(|error| error.to_string())?;
        let leaders = cluster.statuses();
        for replica in status.shards() {
            let leader = leaders.get(&replica.leader).and_then(|leader| leader.shard(replica.shard));
            let committed = leader.ok_or(format!("no leader of shard {}", replica.shard))?.committed;
            if committed == 0 || replica.applied < committed {
                return Err(format!("shard {}: {} of {committed}", replica.shard, replica.applied));
            }
        }
        Ok(())
    });
    serves_everything(&cluster, joined, 2);
}

#[test]
fn a_removed_node_is_informed_and_may_rejoin() {
    let mut cluster = Cluster::start(settings());
    let others = cluster.endpoints();
    let joined = cluster.join_node();
    wait_until_settled(&cluster, joined, 1);
    with_client(others.clone(), async move |client| {
        let leave = ClusterOp::Leave { node: joined, stay: false, dry_run: false };
        client.cluster(leave).await.expect("three nodes are enough");
    });
    for reporter in [1, joined] {
        until("a node to leave every map, its own too", MOVED, || {
            match map_of(&cluster, reporter)?.node(joined) {
                Some(_) => Err(format!("node {reporter} still knows it")),
                None => Ok(()),
            }
        });
    }
    serves_everything(&cluster, 1, 1);
    let reply = text_of(Redis::connect(cluster.node(joined).resp).ask("GET key-7"));
    assert!(reply.contains("1-key-7"), "it still forwards requests: {reply:?}");
    // A node reports a new map before it has saved it.
    until("the node to save the map without itself", SOON, || {
        match map_file::read(&cluster.node(joined).data_dir()).map_err(|error| error.to_string())? {
            Some(map) if map.node(joined).is_none() => Ok(()),
            _ => Err("it has not yet".to_owned()),
        }
    });
    cluster.node_mut(joined).kill();
    cluster.node_mut(joined).start();
    let status = cluster.node_mut(joined).wait_exit(SOON);
    let log = cluster.node(joined).log();
    assert!(!status.success() && log.contains("was removed from the cluster"), "{log}");
    cluster.node_mut(joined).start_joining(&others);
    wait_until_known(&cluster, joined, &[1, 2, 3, joined]);
    wait_until_settled(&cluster, joined, 1);
    serves_everything(&cluster, joined, 2);
}
