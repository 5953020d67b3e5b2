//! A node that has missed the removal of a user must not let that user in, nor answer from its old users.

use std::fs;
use std::net::TcpStream;

use engine_node::data_dir::map_file;
use net::Login;
use net::map::META_SHARD;
use net::protocol::{ClientHello, ClusterOp, Op, PROTOCOL_VERSIONS, Refusal};
use net::resp::Value;

use crate::client::Http;
use crate::harness::{
    Cluster, Incoming, Node, Redis, Relay, SOON, Said, Settings, Signal, Topology, Wire, command, until,
};

const LOGIN: &str = "AUTH former secret";
const COMMANDS: [&str; 2] = ["SET k by-former", "ACL SETUSER former on >secret ~* +@all"];

fn edit_config(node: &Node, edit: impl FnOnce(&str) -> String) {
    let config = fs::read_to_string(node.config_path()).unwrap();
    fs::write(node.config_path(), edit(&config)).unwrap();
}

/// Starts all nodes, and waits until the cluster accepts changes of its map.
fn start_all(cluster: &mut Cluster) -> Topology {
    cluster.start_until_led();
    let topology = Topology::at(cluster.endpoints());
    until("the cluster to answer", SOON, || topology.account());
    topology
}

/// Starts a cluster in which only node 1 has replicas, and all nodes have saved the user `former`. Also returns the last
/// node.
fn start(nodes: u64) -> (Cluster, u64) {
    let settings =
        Settings { nodes, shards: 1, replicas: 1, request_timeout_ms: 3_000, ..Settings::default() };
    let mut cluster = Cluster::prepare(settings);
    cluster.share_secret();
    let topology = start_all(&mut cluster);
    (0..=1).for_each(|shard| drop(topology.place(shard, &[1].into(), SOON)));
    succeed(&cluster, 1, COMMANDS[1]);
    cluster.nodes().iter().for_each(wait_until_former_is_saved);
    (cluster, nodes)
}

/// Starts three nodes that have saved the user `former`. Node 3 leads the meta shard, and the others reach its peer port
/// through the relay. `raft` is an additional line of its section `[raft]`.
fn start_with_relay(raft: &str) -> (Cluster, Relay) {
    // A cluster secret does not work through a relay.
    let mut cluster =
        Cluster::prepare(Settings { shards: 1, request_timeout_ms: 1_500, ..Settings::default() });
    let real = cluster.node(3).peer;
    let relay = Relay::before(real);
    for node in cluster.nodes() {
        edit_config(node, |config| {
            // The last occurrence is the one in the list of nodes: node 3 itself keeps its listen address.
            let (before, after) = config.rsplit_once(&real.to_string()).expect("node 3 is listed");
            format!("{before}{}{after}", relay.address)
        });
    }
    edit_config(cluster.node(3), |config| config.replace("[raft]\n", &format!("[raft]\n{raft}\n")));
    // The first node of a placement is the preferred leader.
    start_all(&mut cluster).change(&ClusterOp::Move {
        shard: META_SHARD,
        nodes: vec![3, 1, 2],
        dry_run: false,
    });
    wait_for_leader(&cluster, &[3]);
    succeed(&cluster, 3, COMMANDS[1]);
    cluster.nodes().iter().for_each(wait_until_former_is_saved);
    wait_for_leader(&cluster, &[3]);
    (cluster, relay)
}

fn wait_until_former_is_saved(node: &Node) {
    until("a node to save the user", SOON, || {
        let saved = map_file::read(&node.data_dir()).unwrap();
        saved
            .filter(|map| map.users.contains_key("former"))
            .map(drop)
            .ok_or_else(|| format!("node {}", node.id))
    });
}

/// Returns whether a node believes that it leads the meta shard.
fn leads(node: &Node) -> Result<bool, String> {
    let status = node.status().map_err(|error| error.to_string())?;
    Ok(status.shard(META_SHARD).is_some_and(|replica| replica.role == "leader"))
}

/// Waits until one of these nodes leads the meta shard, and returns it.
fn wait_for_leader(cluster: &Cluster, nodes: &[u64]) -> u64 {
    until("a leader of the meta shard", SOON, || {
        let leader = nodes.iter().copied().find(|node| leads(cluster.node(*node)) == Ok(true));
        leader.ok_or_else(|| format!("none of {nodes:?} leads"))
    })
}

/// Connects to the Redis port of a node that may be starting.
fn connect(node: &Node) -> Redis {
    until("the port to be open", SOON, || TcpStream::connect(node.resp).map_err(|error| error.to_string()));
    Redis::connect(node.resp)
}

/// Starts a node that was just killed, and connects once it serves. Before that, the port of the former process may still
/// accept a connection, and reset it.
fn start_again(node: &mut Node) -> Redis {
    let logged = node.log_bytes();
    node.start();
    until("the node to serve", SOON, || {
        let log = node.log_from(logged);
        if log.contains("the node is serving") { Ok(()) } else { Err(log) }
    });
    Redis::connect(node.resp)
}

/// Returns a connection of the user `former`.
fn log_in(node: &Node) -> Redis {
    let mut former = connect(node);
    assert_eq!(former.ask(LOGIN), Value::OK);
    former
}

/// Repeats a command of the user `default` until it succeeds.
fn succeed(cluster: &Cluster, node: u64, command: &str) -> Value {
    until(command, SOON, || match Redis::connect(cluster.node(node).resp).ask(command) {
        Value::Error(error) => Err(format!("{error:?}")),
        reply => Ok(reply),
    })
}

/// Removes the user `former` while these nodes do not answer.
fn remove_without(cluster: &Cluster, node: u64, absent: &str) {
    until("the removal to name the absent nodes", SOON, || {
        match Redis::connect(cluster.node(node).resp).ask("ACL DELUSER former") {
            Value::Error(why) if why.contains(&format!("not confirmed by node {absent}.")) => Ok(()),
            Value::Error(why) => Err(why),
            reply => panic!("the removal has succeeded: {reply:?}"),
        }
    });
}

/// Returns the reply to a login of the user `former`.
fn try_login(node: &Node) -> Option<Value> {
    let mut client = connect(node);
    client.send(&[LOGIN]);
    client.read()
}

/// Reads the replies to [`COMMANDS`], and checks that they had no effect.
fn assert_refused(cluster: &Cluster, mut former: Redis) {
    let replies: Vec<Value> = COMMANDS.iter().map_while(|_| former.read()).collect();
    assert!(!replies.contains(&Value::OK), "{replies:?}");
    assert_eq!(succeed(cluster, 1, "EXISTS k"), Value::Integer(0));
    assert_eq!(succeed(cluster, 1, "ACL DELUSER former"), Value::Integer(0));
}

#[test]
fn a_removed_user_does_not_get_in_through_a_node_that_starts() {
    let (mut cluster, node) = start(2);
    cluster.node_mut(node).kill();
    remove_without(&cluster, 1, "2");
    // The kernel closes the listeners of a process with io_uring some time after its end.
    let port = cluster.node(node).resp;
    until("the port to be closed", SOON, || TcpStream::connect(port).err().ok_or_else(String::new));
    // The login arrives before the new map can reach it.
    cluster.node(1).signal(Signal::Stop);
    cluster.node_mut(node).start();
    let mut former = connect(cluster.node(node));
    former.send(&[LOGIN]);
    cluster.node(1).signal(Signal::Continue);
    assert!(matches!(former.read(), Some(Value::Error(_))), "the node has used its saved users");
    assert_eq!(succeed(&cluster, 1, "ACL DELUSER former"), Value::Integer(0));
    assert_eq!(succeed(&cluster, node, "SET other v"), Value::OK);
}

#[test]
fn a_removed_user_does_not_get_in_through_a_node_that_has_left() {
    let (cluster, node) = start(2);
    let mut former = log_in(cluster.node(node));
    let topology = Topology::at(vec![cluster.node(1).binary.to_string()]);
    topology.change(&ClusterOp::Leave { node, stay: false, dry_run: false });
    topology.wait_until_settled(&[1].into(), SOON, |_| {});
    assert_eq!(succeed(&cluster, 1, "ACL DELUSER former"), Value::Integer(1));
    former.send(&COMMANDS);
    assert_refused(&cluster, former);
}

#[test]
fn a_leader_that_is_cut_off_does_not_answer_from_its_old_users() {
    // With this timeout, node 3 does not notice during the test that it has lost its majority.
    let (cluster, relay) = start_with_relay("election_timeout_ms = 600000");
    let old = cluster.node(3);
    let (mut operator, mut former) = (connect(old), log_in(old));
    let mut wire = old.wire();
    relay.cut();
    let successor = wait_for_leader(&cluster, &[1, 2]);
    succeed(&cluster, successor, "ACL SETUSER added on >secret");
    remove_without(&cluster, successor, "3");
    assert_eq!(leads(old), Ok(true), "two nodes believe that they lead");

    operator.send(&["ACL DELUSER added"]);
    former.send(&[COMMANDS[1]]);
    let ops = [ClusterOp::Users, ClusterOp::RemoveUser { name: "added".to_owned() }];
    let [list, remove] = ops.map(|op| wire.send(META_SHARD, Op::Cluster(op)).unwrap());
    let listed = wire.reply_to(list, SOON).unwrap();
    // The other requests may wait until the node learns of its successor, and may be forwarded to it.
    relay.restore();
    let removed = operator.read().unwrap();
    assert!(matches!(removed, Value::Error(_) | Value::Integer(1)), "ACL DELUSER added: {removed:?}");
    for answer in [listed, wire.reply_to(remove, SOON).unwrap()] {
        assert!(!matches!(answer, Ok(_) | Err(Refusal::Conflict { .. })), "{answer:?}");
    }
    assert_ne!(former.read(), Some(Value::OK), "the removed user has added itself again");
    cluster.wait_until_all_caught_up(SOON);
    assert_eq!(succeed(&cluster, 3, "ACL DELUSER former"), Value::Integer(0));
}

#[test]
fn a_removed_user_changes_no_users_through_a_leader_that_was_cut_off() {
    let (cluster, relay) = start_with_relay("");
    let mut former = log_in(cluster.node(3));
    relay.cut();
    let successor = wait_for_leader(&cluster, &[1, 2]);
    remove_without(&cluster, successor, "3");
    // From then on it forwards requests, and it still reaches the client ports of the others.
    until("node 3 to step down", SOON, || match leads(cluster.node(3))? {
        true => Err("it leads".to_owned()),
        false => Ok(()),
    });
    former.send(&[COMMANDS[1]]);
    assert_ne!(former.read(), Some(Value::OK), "the removed user has added itself again");

    relay.restore();
    cluster.wait_until_all_caught_up(SOON);
    assert_eq!(succeed(&cluster, 3, "ACL DELUSER former"), Value::Integer(0));
}

#[test]
fn a_removed_user_does_not_get_in_through_a_replaced_node_that_restarts() {
    let (mut cluster, node) = start(4);
    // A node takes a whole map at once only if two others have it.
    let outdated = [2, 3];
    outdated.iter().for_each(|id| cluster.node_mut(*id).kill());
    remove_without(&cluster, 1, "2, 3");
    cluster.node_mut(1).kill();
    cluster.node_mut(node).kill();
    cluster.node_mut(node).wipe();
    // The only map that the empty node can get is that of the nodes that have missed the removal.
    outdated.iter().for_each(|id| cluster.node_mut(*id).start());
    cluster.node_mut(node).start();
    wait_until_former_is_saved(cluster.node(node));
    assert_ne!(try_login(cluster.node(node)), Some(Value::OK), "before the restart");
    cluster.node_mut(node).kill();
    assert_ne!(start_again(cluster.node_mut(node)).ask(LOGIN), Value::OK, "after the restart");

    cluster.node_mut(1).start();
    assert_eq!(succeed(&cluster, node, "SET other v"), Value::OK);
    assert_ne!(connect(cluster.node(node)).ask(LOGIN), Value::OK, "with the current users");

    // Once it has saved current users, it shows its state to them like any other node, also without a leader.
    let mark = cluster.node(node).data_dir().join("USERS_UNKNOWN");
    until("the node to trust its saved map", SOON, || match mark.exists() {
        true => Err(format!("{} exists", mark.display())),
        false => Ok(()),
    });
    cluster.kill_all();
    start_again(cluster.node_mut(node));
    cluster.node(node).status().expect("the user `default` may ask for the state");
}

#[test]
fn add_and_remove_warn_while_no_login_is_needed() {
    let (cluster, _) = start(1);
    let warns = |line: &str| cluster.run(0, line).error.contains("ringkv user set default off");
    assert!(warns("user add app --can read,write") && warns("user remove app"));
    assert!(!warns("user set default resetkeys"));
    assert!(!warns("user add app --can read,write") && !warns("user remove app"));
}

#[test]
fn a_removed_user_does_not_get_in_through_nodes_that_run_without_the_meta_shard() {
    let (mut cluster, _) = start(3);
    let topology = Topology::at(cluster.endpoints());
    topology.place(1, &[1, 2, 3].into(), SOON);
    [2, 3].into_iter().for_each(|id| cluster.node_mut(id).kill());
    let endpoint = cluster.node(1).binary.to_string();
    let ringkv = |line: &str| Said::run(command(line.split(' ')).args(["--endpoints", &endpoint]));
    assert_eq!(ringkv("user add other --can read").code, Some(0), "a new user takes nothing away");
    // A repetition has no effect, and must not succeed either.
    for line in ["user set former off", "user set former off", "user remove former", "user remove former"] {
        let Said { code, error, .. } = ringkv(line);
        assert!(code != Some(0) && error.contains("not confirmed by node 2, 3"), "{line}: {error}");
    }
    cluster.node_mut(1).kill();
    [2, 3].into_iter().for_each(|id| drop(start_again(cluster.node_mut(id))));

    // Each attempt waits for the request timeout. Together they outlast the wait for a leader of the meta shard.
    let node = cluster.node(2);
    let status = Http::connect(node.http, SOON)
        .request("GET", "/v1/kv/k", &[("authorization", "Bearer former:secret")], b"")
        .status;
    assert_eq!(status, 503);
    assert!(matches!(try_login(node), Some(Value::Error(why)) if why.starts_with("LOADING")));
    let (mut wire, login) =
        (Wire::dial(node.binary).unwrap(), Login { user: "former".into(), password: "secret".into() });
    wire.send_hello(&ClientHello { versions: PROTOCOL_VERSIONS, wants_core: None, login: Some(login) })
        .unwrap();
    assert!(
        matches!(wire.receive(SOON), Ok(Incoming::Error(report)) if report.message.contains("accepts no login"))
    );

    cluster.node_mut(1).start();
    assert_eq!(succeed(&cluster, 2, "ACL DELUSER former"), Value::Integer(0));
    assert_ne!(try_login(cluster.node(2)), Some(Value::OK));
}
