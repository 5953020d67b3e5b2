//! Empty, superseded and foreign data directories: none of them serves as a second cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use engine_node::data_dir::roster::Rosters;
use engine_node::data_dir::runs::Record;
use engine_node::data_dir::{map_file, permission};
use net::protocol::ClusterOp;
use net::resp::Value;

use super::addresses::{client_of, grow, grow_from_one_node, has, place_all, put};
use super::copies::set_back;
use crate::harness::{
    Cluster, Node, Process, RINGKV, Redis, SOON, Said, Secured, Settings, Signal, Topology, copy, until,
};

const WAITS: &str = "the data directory is empty: waiting";

fn small(nodes: u64) -> Settings {
    Settings { nodes, shards: 1, ..Settings::default() }
}

/// Starts a node, and checks that it ends before it serves.
#[track_caller]
fn is_refused(node: &mut Node, why: &str) {
    let log = node.fails_to_start(SOON, |_| {}, &[why]);
    assert!(!log.contains("the node is serving"), "{log}");
}

/// Starts a node, and checks that it refuses to go on.
#[track_caller]
fn ends_after_start(node: &mut Node) {
    node.start();
    assert_eq!(node.wait_exit(SOON).code(), Some(3));
}

/// Gives a node an empty disk, and starts it without `--join`.
fn start_empty(node: &mut Node) {
    if node.is_started() {
        node.kill();
    }
    node.wipe();
    node.start();
}

/// Starts nodes again whenever they end, as a supervisor does.
fn start_until_serving(cluster: &mut Cluster, nodes: &[u64]) {
    until("the nodes to return", SOON, || {
        for id in nodes {
            let node = cluster.node_mut(*id);
            if node.is_started() && !node.is_running() {
                node.kill();
            }
            if !node.is_started() {
                node.start();
            }
        }
        nodes.iter().try_for_each(|id| cluster.node(*id).status().map(drop).map_err(|it| it.to_string()))
    });
}

/// Waits until `candidate` stands for election, while `old` is in doubt.
fn wait_for_doubt(cluster: &Cluster, old: u64, candidate: u64) {
    until("a node to stand for election", SOON, || {
        let statuses = cluster.statuses();
        let why = statuses.get(&old).and_then(|it| it.cores[0].catching_up.clone()).unwrap_or_default();
        let stands = statuses.get(&candidate).is_some_and(|it| it.shards().all(|it| it.role != "follower"));
        (stands && why.contains("old copy")).then_some(()).ok_or(why)
    });
}

#[test]
fn founding_takes_one_permission_and_uses_it_up() {
    let mut cluster = Cluster::prepare(small(3));
    cluster.node_mut(1).founds = false;
    (1..=3).for_each(|id| cluster.node_mut(id).start());
    for node in cluster.nodes() {
        node.wait_to_say("ringkv found --config", 1);
        assert!(node.status().is_err());
    }
    cluster.node(2).run(0, "found");
    put(&client_of(&cluster, 1), "k");
    cluster.wait_until_all_caught_up(SOON);
    cluster.node(2).run(1, "found").has("has the data of a node");
    assert_eq!(permission::read(&cluster.node(2).data_dir()), None);
    assert_eq!(fs::metadata(cluster.node(2).data_dir()).unwrap().permissions().mode() & 0o777, 0o700);

    // No disk is mounted.
    cluster.kill_all();
    let said = [1, 2, 3].map(|id| cluster.node(id).says(WAITS));
    (1..=3).for_each(|id| start_empty(cluster.node_mut(id)));
    for (node, said) in cluster.nodes().iter().zip(said) {
        node.wait_to_say(WAITS, said + 1);
        assert_eq!(node.says("the node is serving"), 1);
    }
}

/// Checks that the Redis ports and the binary port of a waiting node say `why` it does not serve.
fn refuses_clients(node: &Node, why: &str) {
    for port in [node.resp, node.resp_cluster] {
        let mut redis = Redis::connect(port);
        redis.send(&["SET k early", "SET k later"]);
        let reply = redis.read();
        let is_told = |error: &str| error.starts_with("LOADING ") && error.contains(why);
        assert!(matches!(&reply, Some(Value::Error(error)) if is_told(error)), "{reply:?}");
        assert_eq!(redis.read(), None);
    }
    let mut command = Command::new(RINGKV);
    command.args(["get", "k", "--profile", "none", "--endpoints", &node.binary.to_string()]);
    until("the binary port to say why", SOON, || {
        let said = String::from_utf8_lossy(&command.output().unwrap().stderr).into_owned();
        (said.contains(why) && !said.contains("--endpoints takes")).then_some(()).ok_or(said)
    });
}

#[test]
fn waiting_node_refuses_clients_and_never_executes_their_requests() {
    let mut cluster = Cluster::prepare(small(3));
    cluster.node_mut(1).founds = false;
    (1..=3).for_each(|id| cluster.node_mut(id).start());
    cluster.node(1).wait_to_say(WAITS, 1);
    Redis::connect(cluster.node(1).resp).send(&["SET k abandoned"]);
    refuses_clients(cluster.node(1), "ringkv found");
    cluster.node(2).run(0, "found");
    let client = client_of(&cluster, 1);
    put(&client, "other");
    let count = until("the Redis port to serve", SOON, || {
        match Redis::connect(cluster.node(1).resp).ask("EXISTS k") {
            Value::Integer(count) => Ok(count),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(count, 0);
}

#[test]
fn joining_node_refuses_clients() {
    let mut cluster = Cluster::prepare(small(3));
    let stopped = cluster.node(1).binary.to_string();
    cluster.node_mut(2).start_joining(&[stopped]);
    cluster.node(2).wait_to_say("joining the cluster", 1);
    refuses_clients(cluster.node(2), "joining the cluster through");
}

#[test]
fn empty_node_is_found_by_any_member() {
    let mut cluster = grow_from_one_node();
    put(&client_of(&cluster, 2), "k");
    // Its configuration lists no other node, and it has the lowest id.
    start_empty(cluster.node_mut(1));
    assert!(has(&client_of(&cluster, 1), "k"));
    // Until then, the next lost disk would take the majority.
    until("node 1 to vote again", SOON, || {
        let status = cluster.node(1).status().map_err(|error| error.to_string())?;
        status.cores[0].catching_up.clone().map_or(Ok(()), Err)
    });

    // No node runs at the address that it is told to join.
    cluster.node_mut(3).kill();
    cluster.node_mut(3).wipe();
    let own = cluster.node(3).binary.to_string();
    cluster.node_mut(3).start_joining(&[own]);
    assert!(has(&client_of(&cluster, 3), "k"));
}

#[test]
fn empty_node_finds_the_successors_of_the_listed_nodes() {
    let mut cluster = Cluster::start(Settings { replicas: 3, ..small(3) });
    put(&client_of(&cluster, 2), "k");
    let topology = Topology::at(vec![cluster.node(2).binary.to_string()]);
    for node in [1, 3] {
        let joined = cluster.join_node();
        drop(client_of(&cluster, joined));
        until("the node to leave", SOON, || {
            let _ = topology.ask(ClusterOp::Leave { node, stay: false, dry_run: false });
            let map = topology.account()?.map.ok_or("no map")?;
            map.node(node).map_or(Ok(()), |_| Err("it is a member".to_owned()))
        });
        cluster.node_mut(node).kill();
    }
    [1, 3, 2].iter().for_each(|id| start_empty(cluster.node_mut(*id)));
    assert!(has(&client_of(&cluster, 2), "k"));
    for node in [1, 3].map(|id| cluster.node(id)) {
        node.wait_to_say("a removed or new node needs --join", 1);
        assert_eq!([node.says("creating the cluster"), node.says("the node is serving")], [1, 1]);
    }
}

#[test]
fn second_founder_stops_when_its_cluster_returns() {
    let mut cluster = grow_from_one_node();
    put(&client_of(&cluster, 2), "k");
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    cluster.node_mut(1).founds = true;
    start_empty(cluster.node_mut(1));
    put(&client_of(&cluster, 1), "elsewhere");
    [2, 3].iter().for_each(|id| cluster.node_mut(*id).start());
    assert_eq!(cluster.node_mut(1).wait_exit(SOON).code(), Some(3));
    is_refused(cluster.node_mut(1), "it holds a second cluster");

    // A founder that listens does not get so far.
    cluster.node_mut(1).wipe();
    assert!(has(&client_of(&cluster, 2), "k"));
    cluster.node(1).run(0, "found");
    cluster.node_mut(1).start();
    assert!(has(&client_of(&cluster, 1), "k"));
}

#[test]
fn disk_of_a_single_node_serves_again_after_a_start_in_the_wrong_machine() {
    let mut cluster = grow_from_one_node();
    let mut single = Cluster::start_prepared(cluster.prepare_beside(small(1)));
    put(&client_of(&single, 1), "single");
    single.kill_all();
    let (right, wrong) = (single.node(1).data_dir(), cluster.node(1).data_dir());
    let node = cluster.node_mut(1);
    node.kill();
    fs::remove_dir_all(&wrong).unwrap();
    fs::rename(&right, &wrong).unwrap();
    ends_after_start(node);
    is_refused(node, "it serves there again");

    fs::rename(&wrong, &right).unwrap();
    single.node_mut(1).start();
    assert!(has(&client_of(&single, 1), "single"));
}

#[test]
fn nodes_from_before_a_recovery_stop_until_it_is_undone() {
    let mut cluster = Cluster::start(small(3));
    put(&client_of(&cluster, 1), "before");
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    cluster.node(3).run(0, "recover --yes");
    cluster.node_mut(3).start();
    put(&client_of(&cluster, 3), "after");
    for id in [1, 2] {
        ends_after_start(cluster.node_mut(id));
    }
    cluster.node_mut(3).kill();
    [1, 2].iter().for_each(|id| is_refused(cluster.node_mut(*id), "from before the cluster was recovered"));

    cluster.node(3).run(0, "recover --undo");
    cluster.node_mut(3).start();
    cluster.node(3).wait_to_say("the node is serving", 3);
    start_until_serving(&mut cluster, &[1, 2]);
    assert!(has(&client_of(&cluster, 1), "before") && !has(&client_of(&cluster, 1), "after"));
}

#[test]
fn recovery_at_a_new_address_supersedes_only_after_a_confirmed_move() {
    let mut cluster = Cluster::start(small(3));
    put(&client_of(&cluster, 1), "k");
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    // The copy has an address of its own, and knows the originals of the other two nodes.
    let mut moved = cluster.prepare_beside(small(3));
    [1, 2].iter().for_each(|id| moved.node_mut(*id).set_addresses(cluster.node(*id).addresses()));
    moved.configure(3, &[1, 2, 3]);
    copy(&cluster.node(3).data_dir(), &moved.node(3).data_dir());
    moved.node(3).run(0, "recover --yes");
    is_refused(moved.node_mut(3), "ringkv data move");
    moved.node(3).run(0, "data move");
    moved.node_mut(3).start();
    put(&client_of(&moved, 3), "after");
    for id in [1, 2] {
        ends_after_start(cluster.node_mut(id));
        cluster.node(id).wait_to_say("is superseded", 1);
    }

    // They hear of the undoing too, although they do not know the address.
    moved.node_mut(3).kill();
    moved.node(3).run(0, "recover --undo");
    moved.node_mut(3).start();
    moved.node(3).wait_to_say("the node is serving", 2);
    start_until_serving(&mut cluster, &[1, 2]);
    assert!(has(&client_of(&cluster, 1), "k") && !has(&client_of(&cluster, 1), "after"));
}

#[test]
fn copy_from_the_time_as_sole_voter_stops() {
    let mut cluster = Cluster::start(Settings { replicas: 1, ..small(1) });
    let (data, old) = (cluster.node(1).data_dir(), cluster.node(1).data_dir().with_extension("old"));
    let topology = Topology::at(cluster.endpoints());
    place_all(&topology, &[1]);
    cluster.join_node();
    cluster.node(2).wait_to_say("the node is serving", 1);
    until("node 1 to save the map", SOON, || {
        map_file::read(&data).unwrap().filter(|map| map.nodes.len() == 2).ok_or_else(String::new)
    });
    cluster.node_mut(1).kill();
    copy(&data, &old);
    // A directory that has only moved continues.
    set_back(&data, &old);
    cluster.node_mut(1).start();
    put(&client_of(&cluster, 1), "alone");
    place_all(&topology, &[1, 2]);
    put(&client_of(&cluster, 1), "together");
    until("node 2 to record its vote", SOON, || {
        let sole = Rosters::read(&old).sole_votes(1);
        Rosters::read(&cluster.node(2).data_dir())
            .have_later_voters(1, &sole)
            .then_some(())
            .ok_or_else(String::new)
    });
    cluster.kill_all();

    // The map is ahead of the groups, and the runs show nothing, as in a copy from the last moment before the change.
    for name in ["cluster.map", "cluster.map.twin", "RUNS", "RUNS.twin", "core-0/wal/RUN"] {
        let _ = fs::copy(data.join(name), old.join(name));
    }
    set_back(&data, &old);
    cluster.node_mut(1).start();
    cluster.node(1).wait_to_say("has the only voter of a shard", 1);
    cluster.node_mut(2).start();
    assert_eq!(cluster.node_mut(1).wait_exit(SOON).code(), Some(3));
    cluster.node(1).wait_to_say("served a shard alone", 1);
    assert_eq!(cluster.node(1).says("the node is serving"), 2);
}

#[test]
fn node_that_is_restored_twice_elects_no_leader_without_its_writes() {
    let mut cluster = Cluster::prepare(small(3));
    let plan = cluster.node(1).config_path().with_file_name("plan");
    let restore = |node: &Node, option: &str| {
        let mut command = Command::new(RINGKV);
        command.args(["restore", "--empty", option]).arg(&plan).arg("--config").arg(node.config_path());
        Said::of(command, 0);
    };
    restore(cluster.node(1), "--write-plan");
    cluster.nodes().iter().for_each(|node| restore(node, "--plan"));
    cluster.start_all();
    cluster.nodes().iter().for_each(|node| _ = node.wait_to_say("the node has caught up", 1));
    until("node 2 to record that", SOON, || {
        (!Record::read(&cluster.node(2).data_dir()).is_set_back).then_some(()).ok_or_else(String::new)
    });
    cluster.node_mut(2).kill();
    put(&client_of(&cluster, 1), "only on 1 and 3");
    cluster.kill_all();
    cluster.node_mut(3).wipe();
    restore(cluster.node(3), "--plan");
    [2, 3].iter().for_each(|id| cluster.node_mut(*id).start());
    wait_for_doubt(&cluster, 3, 2);
    cluster.node_mut(1).start();
    assert!(has(&client_of(&cluster, 3), "only on 1 and 3"));
    cluster.wait_until_all_caught_up(SOON);
}

#[test]
fn copy_from_the_time_alone_stops() {
    let mut cluster = Cluster::start(small(1));
    let (data, old) = (cluster.node(1).data_dir(), cluster.node(1).data_dir().with_extension("old"));
    cluster.node_mut(1).kill();
    copy(&data, &old);
    // A single node continues on a copy.
    set_back(&data, &old);
    cluster.node_mut(1).start();
    put(&client_of(&cluster, 1), "alone");
    let mut cluster = grow(cluster);
    cluster.node_mut(1).kill();
    set_back(&data, &old);
    is_refused(cluster.node_mut(1), "from a time when this node served a shard alone");
    // Without its stamp, a copy looks like the snapshot of a disk. Under load, the call may come after the start.
    set_back(&data, &old);
    fs::remove_file(cluster.node(1).wal_dir(0).join("STAMP")).unwrap();
    ends_after_start(cluster.node_mut(1));
    start_empty(cluster.node_mut(1));
    assert!(has(&client_of(&cluster, 1), "alone"));
}

#[test]
fn copy_that_is_seconds_old_starts_in_doubt() {
    let mut cluster = Cluster::start(small(3));
    let (data, old) = (cluster.node(2).data_dir(), cluster.node(2).data_dir().with_extension("old"));
    cluster.node_mut(3).kill();
    cluster.node(2).signal(Signal::Stop);
    copy(&data, &old);
    cluster.node(2).signal(Signal::Continue);
    put(&client_of(&cluster, 1), "only on 1 and 2");
    cluster.kill_all();
    set_back(&data, &old);
    [2, 3].iter().for_each(|id| cluster.node_mut(*id).start());
    wait_for_doubt(&cluster, 2, 3);
    cluster.node_mut(1).start();
    assert!(has(&client_of(&cluster, 3), "only on 1 and 2"));
}

#[test]
fn shard_directory_of_another_node_is_refused() {
    for engine in ["rocksdb", "memory"] {
        let mut cluster = Cluster::start(Settings { engine, ..small(2) });
        let [one, two] = [1, 2].map(|id| cluster.node(id).data_dir().join("core-0/shard-1"));
        until("the feature level to allow the name", SOON, || {
            let is_named =
                engine == "rocksdb" || fs::read(one.join("store/OWNER")).is_ok_and(|it| !it.is_empty());
            is_named.then_some(()).ok_or_else(String::new)
        });
        cluster.kill_all();
        for part in ["store", ""] {
            set_back(&two.join(part), &one.join(part));
            cluster.node(2).run(3, "recover --yes").has("directories or mounts were swapped");
            is_refused(cluster.node_mut(2), "directories or mounts were swapped");
        }
    }
}

#[test]
fn memory_engine_has_no_new_file_while_the_node_can_go_back() {
    let mut cluster = Cluster::start(Settings { engine: "memory", level_max: Some(8), ..small(1) });
    cluster.kill_all();
    cluster.start_all();
    put(&client_of(&cluster, 1), "k");
    let replica = cluster.node(1).data_dir().join("core-0/shard-1");
    assert!(replica.join("OWNER").exists() && !replica.join("store/OWNER").exists());
}

#[test]
fn original_is_forked_only_with_consent() {
    let mut cluster = Cluster::start(small(1));
    put(&client_of(&cluster, 1), "k");
    cluster.kill_all();
    cluster.node(1).edit_config("\"tested\"", "\"staging\"");
    cluster.node(1).run(3, "data fork").has("--yes");
    cluster.node(1).run(0, "data fork --yes");
    cluster.node_mut(1).start();
    assert!(has(&client_of(&cluster, 1), "k"));
}

#[test]
fn serve_data_founds_only_at_its_first_start() {
    let home = Secured::prepare();
    let serve_with = |account: &str, words: &str| {
        let mut command = Command::new(RINGKV);
        command.args(["serve", "--shards=1", "--cores=1", "--no-pin", "--data"]).arg(home.path("store"));
        command.arg(format!("--node=1={}1", home.network)).env_clear().env("HOME", home.path(account));
        let process = Process::start(command);
        process.wait_to_say(words);
        process
    };
    let serve = |words: &str| serve_with("", words);
    // As in the container image, the record would lie on the volume.
    serve_with("store", WAITS);
    home.run("rm -r store");
    serve("the node is serving");
    for emptied in ["store/data", "store/*"] {
        home.run(&format!("rm -r {emptied}"));
        serve(WAITS);
    }
    home.run("rm -r store");
    let first = serve("the node is serving");

    // Once the cluster has another node, the deletion of the directory does not end it.
    let mut join = Command::new(RINGKV);
    join.args(["serve", "--cores=1", "--no-pin", "--data"]).arg(home.path("second")).env_clear();
    join.args([format!("--node=2={}2", home.network), format!("--join={}1:7051", home.network)]);
    let second = Process::start(join);
    until("the record", SOON, || home.try_run("grep -x member .local/state/ringkv/used-????????"));
    drop((first, second));
    home.run("rm -r store");
    serve(WAITS);
}
