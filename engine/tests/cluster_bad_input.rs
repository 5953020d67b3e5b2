//! Mistakes of clients, operators and disks: each error is reported precisely and affects no other client.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine_node::width::{u64_of, usize_of};
use net::protocol::{
    Answer, ClientHello, ErrorCode, Mutation, Op, Oversize, PROTOCOL_VERSIONS, Refusal, WriteConsistency,
};
use net::types::RequestId;
use net::version::Versions;

use crate::harness::{
    Cluster, Forge, Groups, Incoming, MIB, Node, Settings, Wire, assert_kept, flip_byte, get_op, key_in,
    put_op, until, value_of, voters, with_client,
};

/// Time within which an answer arrives on loopback.
const SOON: Duration = Duration::from_secs(5);
/// Deadline for conditions that take many steps.
const AT_LAST: Duration = Duration::from_secs(60);
/// Time within which a node that cannot start reports the reason and exits.
const EXIT: Duration = Duration::from_secs(15);

/// Checks that another client can still write and read.
#[track_caller]
fn still_works(other_client: &mut Wire) {
    assert!(matches!(other_client.call(1, put_op("k", "v")), Ok(Answer::Written { .. })));
    assert!(matches!(other_client.call(1, get_op("k")), Ok(Answer::Value { value: Some(_), .. })));
}

/// Checks that the node reports the error and then closes the connection.
#[track_caller]
fn gets_error_and_closes(wire: &mut Wire, code: ErrorCode, why: &str) {
    match wire.receive(SOON).expect("an answer") {
        Incoming::Error(report) => {
            assert_eq!(report.code, code, "{report}");
            assert!(report.message.contains(why), "`{why}` is not in `{}`", report.message);
        }
        other => panic!("instead of an error about `{why}` came {other:?}"),
    }
    assert!(matches!(wire.receive(SOON), Ok(Incoming::Closed)), "the connection is closed after an error");
}

type Spoiled = (&'static str, fn(&[u8]) -> Vec<u8>);

const BROKEN_FRAMES: [Spoiled; 6] = [
    ("not a RingKV frame", |_| b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec()),
    ("frame version 9", |frame| Forge::new(frame).set(2, 9).bytes()),
    ("header checksum", |frame| Forge::new(frame).claim_payload(77).bytes()),
    ("over the limit", |frame| Forge::new(frame).claim_payload(u32::MAX).sealed().bytes()),
    ("unknown frame flags", |frame| Forge::new(frame).set(4, 1).sealed().bytes()),
    ("body checksum", |frame| Forge::new(frame).corrupt_body().bytes()),
];

#[test]
fn invalid_frames_close_only_their_connection() {
    let cluster = Cluster::start(Settings::single(1));
    let node = cluster.node(1);
    let mut other_client = node.wire();
    let (_, valid) = other_client.encode(1, 0, get_op("some key"));
    for (why, damage) in BROKEN_FRAMES {
        let mut fresh = Wire::dial(node.binary).expect("the node accepts");
        fresh.send_bytes(&damage(&valid)).expect("bytes can be sent");
        gets_error_and_closes(&mut fresh, ErrorCode::BadFrame, why);
        let mut greeted = node.wire();
        greeted.send_bytes(&damage(&valid)).expect("bytes can be sent");
        gets_error_and_closes(&mut greeted, ErrorCode::BadFrame, why);
        still_works(&mut other_client);
    }
    // The peer port behaves in the same way.
    for (why, damage) in BROKEN_FRAMES {
        let mut wire = Wire::dial(node.peer).expect("the node accepts");
        wire.send_bytes(&damage(&valid)).expect("bytes can be sent");
        gets_error_and_closes(&mut wire, ErrorCode::BadFrame, why);
    }
    // Half a frame without the rest, and a sudden end.
    let mut half = node.wire();
    half.send_bytes(&valid[..valid.len() / 2]).expect("bytes can be sent");
    drop(half);
    still_works(&mut other_client);
}

#[test]
fn invalid_requests_are_refused_and_the_connection_stays_open() {
    let cluster = Cluster::start(Settings::single(1));
    let mut wire = cluster.node(1).wire();
    let refused = |wire: &mut Wire, id: RequestId, why: &str| match wire.reply_to(id, SOON).expect("a reply")
    {
        Err(Refusal::Invalid { why: reported }) => {
            assert!(reported.contains(why), "`{why}` is not in `{reported}`")
        }
        other => panic!("instead of a refusal about `{why}` came {other:?}"),
    };
    let (id, valid) = wire.encode(1, 0, get_op("some key"));
    wire.send_bytes(&Forge::new(&valid).set(3, 99).sealed().bytes()).expect("bytes can be sent");
    refused(&mut wire, id, "unknown frame type 99");
    let (id, valid) = wire.encode(1, 0, put_op("k", "v"));
    wire.send_bytes(&Forge::new(&valid).damage_metadata().sealed().bytes()).expect("bytes can be sent");
    refused(&mut wire, id, "metadata does not verify");
    // The metadata claims more payload than the frame contains.
    let (id, valid) = wire.encode(1, 0, put_op("k", "a value of some length"));
    let short = &valid[..valid.len() - 4];
    let payload = u32::from_le_bytes(valid[20..24].try_into().expect("four bytes"));
    let forged = Forge::new(short).claim_payload(payload - 4).sealed().bytes();
    wire.send_bytes(&forged).expect("bytes can be sent");
    refused(&mut wire, id, "payload");
    let nothing = Op::Write { session: None, consistency: WriteConsistency::Strong, mutations: Vec::new() };
    let id = wire.send(1, nothing).expect("the node takes requests");
    refused(&mut wire, id, "mutation");
    still_works(&mut wire);
}

#[test]
fn invalid_hellos_get_the_reason() {
    let cluster = Cluster::start(Settings { connections_max: 20, ..Settings::single(1) });
    let node = cluster.node(1);
    let greet = |hello: ClientHello| {
        let mut wire = Wire::dial(node.binary).expect("the node accepts");
        wire.send_hello(&hello).expect("bytes can be sent");
        wire
    };
    let versions = PROTOCOL_VERSIONS;
    let mut newer = greet(ClientHello { versions: Versions::only(99), wants_core: None, login: None });
    gets_error_and_closes(&mut newer, ErrorCode::UnsupportedVersion, "protocol version 99");
    let mut early = Wire::dial(node.binary).expect("the node accepts");
    early.send(1, get_op("k")).expect("bytes can be sent");
    gets_error_and_closes(&mut early, ErrorCode::BadMessage, "ClientHello");
    let mut twice = node.wire();
    twice.send_hello(&ClientHello { versions, wants_core: None, login: None }).expect("bytes can be sent");
    gets_error_and_closes(&mut twice, ErrorCode::BadMessage, "ClientHello");

    let mut connections: Vec<Wire> = Vec::new();
    let mut refused = until("the node to be full", AT_LAST, || match Wire::connect(node.binary, None) {
        Ok((connection, _)) if connections.len() < 20 => {
            connections.push(connection);
            Err(format!("{} connections are still accepted", connections.len()))
        }
        Ok(_) => panic!("more than limits.connections_max connections were accepted"),
        Err(_) => Ok(greet(ClientHello { versions, wants_core: None, login: None })),
    });
    gets_error_and_closes(&mut refused, ErrorCode::TooManyConnections, "limits.connections_max");
    still_works(&mut connections[0]);
    connections.truncate(1);
    until("room for another connection", AT_LAST, || {
        Wire::connect(node.binary, None).map(drop).map_err(|error| error.to_string())
    });
}

#[test]
fn keys_values_and_batches_over_the_limit_are_refused_by_name() {
    let cluster = Cluster::start(Settings::single(1));
    let (mut wire, hello) = Wire::connect(cluster.node(1).binary, None).expect("the node runs");
    assert_eq!(u64::from(hello.value_bytes_max), MIB, "the hello contains the limits");
    let key_max = usize_of(hello.key_bytes_max);
    let value_max = usize_of(hello.value_bytes_max);
    let too_large = |result: Result<Answer, Refusal>, expected: Oversize| match result {
        Err(Refusal::TooLarge { what, .. }) => assert_eq!(what, expected),
        other => panic!("instead of a refusal as too large came {other:?}"),
    };
    too_large(wire.call(1, put_op(vec![b'k'; key_max + 1], "v")), Oversize::Key);
    too_large(wire.call(1, get_op(vec![b'k'; key_max + 1])), Oversize::Key);
    too_large(wire.call(1, put_op("k", vec![0; value_max + 1])), Oversize::Value);
    let mutation =
        |number: u32| Mutation::Put { key: format!("k{number}").into(), value: "v".into(), ttl_ms: None };
    let batch = |mutations| Op::Write { session: None, consistency: WriteConsistency::Strong, mutations };
    too_large(wire.call(1, batch((0..1_025).map(mutation).collect())), Oversize::Batch);
    let half = |number: u32| Mutation::Put {
        key: format!("k{number}").into(),
        value: vec![0; value_max].into(),
        ttl_ms: None,
    };
    too_large(wire.call(1, batch((0..3).map(half).collect())), Oversize::Request);
    assert!(
        wire.call(1, put_op(vec![b'k'; key_max], vec![0; value_max])).is_ok(),
        "what is just within goes through"
    );
    assert!(wire.call(1, batch((0..1_024).map(mutation).collect())).is_ok(), "a full batch goes through");
    still_works(&mut wire);
}

#[test]
fn configuration_errors_name_the_key() {
    let mut cluster = Cluster::prepare(Settings::single(1));
    let node = cluster.node_mut(1);
    let valid = fs::read_to_string(node.config_path()).expect("the configuration is there");
    let restore = |node: &Node| fs::write(node.config_path(), &valid).expect("the test folder is writable");
    let wrong: [(&str, &str, &[&str]); 6] = [
        ("[storage]\n", "[storage]\ncompaction = \"max\"\n", &["unknown field `compaction`", "line"]),
        ("pool_min = 2", "pool_min = \"two\"", &["pool_min", "invalid type"]),
        ("pool_min = 2", "pool_min = 9", &["wal.pool_min"]),
        ("[node]\nid = 1", "[node]\nid = 7", &["node.id", "[[cluster.nodes]]"]),
        ("level = \"info\"", "level = \"lou=d=er\"", &["log.level"]),
        ("cores = 1\n\n[listen]", "cores = 1\ncpus = [9999]\n\n[listen]", &["CPU 9999"]),
    ];
    for (from, to, words) in wrong {
        node.edit_config(from, to);
        node.fails_to_start(EXIT, |_| {}, words);
        restore(node);
    }
    fs::remove_file(node.config_path()).expect("the configuration is there");
    node.fails_to_start(EXIT, |_| {}, &["cannot read the configuration", "--config"]);
    restore(node);
    cluster.start_until_led();
}

#[test]
fn a_data_directory_of_another_configuration_is_not_changed() {
    let mut cluster = Cluster::start(Settings { nodes: 3, ..Settings::default() });
    let data = cluster.node(1).data_dir();
    // Start node 2 with the data directory of node 1, first while node 1 runs, then after its end.
    cluster.node_mut(2).kill();
    let own = cluster.node(2).data_dir();
    cluster.node(2).edit_config(&format!("{own:?}"), &format!("{data:?}"));
    cluster.node_mut(2).fails_to_start(EXIT, |_| {}, &["in use by another ringkv process", "node.data_dir"]);
    cluster.node_mut(1).kill();
    cluster.node_mut(2).fails_to_start(EXIT, |_| {}, &["created with node.id = 1", "has node.id = 2"]);
    cluster.node(2).edit_config(&format!("{data:?}"), &format!("{own:?}"));
    let changed: [(&str, &str, &str); 2] = [
        ("id = \"tested\"", "id = \"other\"", "created with cluster.id = tested"),
        ("shards = 4", "shards = 8", "created with cluster.shards = 4"),
    ];
    for (from, to, words) in changed {
        cluster.node(1).edit_config(from, to);
        cluster.node_mut(1).fails_to_start(EXIT, |_| {}, &[words]);
        cluster.node(1).edit_config(to, from);
    }
    cluster.node_mut(1).start();
    cluster.node_mut(2).start();
    cluster.wait_until_all_shards_have_leaders();
}

#[test]
fn a_node_of_another_cluster_is_refused() {
    let mut cluster = Cluster::start(Settings::default());
    cluster.node_mut(3).kill();
    cluster.node_mut(3).wipe();
    cluster.node(3).edit_config("id = \"tested\"", "id = \"other\"");
    cluster.node_mut(3).start();
    until("the foreign node to be refused", Duration::from_secs(20), || {
        let logs: String = cluster.nodes().iter().map(Node::log).collect();
        let refused = logs.contains("belongs to cluster `tested`, this node to `other`")
            || logs.contains("belongs to cluster `other`, this node to `tested`");
        refused.then_some(()).ok_or_else(|| "no refusal in the logs".to_owned())
    });
    let leaders = until("the two others to lead everything", Duration::from_secs(20), || {
        let statuses = cluster.statuses();
        let leads = |node: u64, shard| {
            statuses.get(&node)?.shard(shard).filter(|it| it.role == "leader").map(|_| node)
        };
        let leaders: Option<Vec<u64>> = (0..=4).map(|shard| leads(1, shard).or(leads(2, shard))).collect();
        leaders.ok_or_else(|| format!("{statuses:?}"))
    });
    assert_eq!(leaders.len(), 5);
    // The node cannot know whether its cluster exists. So it waits, and reports which nodes it waits for.
    cluster.node(3).wait_to_say_within(
        "waiting for these nodes to report whether the cluster already exists",
        1,
        AT_LAST,
    );
    assert!(cluster.node(3).status().is_err(), "it does not serve");
}

#[test]
fn a_cluster_starts_when_all_its_nodes_run() {
    let mut cluster = Cluster::prepare(Settings::default());
    cluster.node_mut(1).start();
    cluster.node_mut(2).start();
    for node in 1..=2 {
        until("a node to say for whom it waits", Duration::from_secs(20), || {
            let log = cluster.node(node).log();
            let says = log.contains("nodes=[3]") && log.contains("waiting for these nodes");
            says.then_some(()).ok_or(log)
        });
    }
    // A node that is stopped while it waits ends in order, and waits again after a restart.
    assert_eq!(cluster.node_mut(2).stop(EXIT).code(), Some(0));
    cluster.node_mut(2).start();
    cluster.node_mut(3).start();
    cluster.wait_until_all_shards_have_leaders();
    // From now on, a majority is enough.
    cluster.kill_all();
    cluster.node_mut(1).start();
    cluster.node_mut(3).start();
    until("the two to lead everything", Duration::from_secs(20), || cluster.leaders());
}

#[test]
fn the_error_for_a_port_in_use_names_the_key() {
    let mut cluster = Cluster::prepare(Settings::single(1));
    let node = cluster.node_mut(1);
    let listener = TcpListener::bind(node.binary).expect("the port is free");
    node.fails_to_start(EXIT, |_| {}, &["listen.binary", "another process uses this port"]);
    drop(listener);
    let listener = TcpListener::bind(node.peer).expect("the port is free");
    node.fails_to_start(EXIT, |_| {}, &["listen.peer", "another process uses this port"]);
    drop(listener);
    cluster.start_until_led();
}

/// Returns the log file and the offset that contain the given bytes.
fn find_in_log(dir: &Path, wanted: &[u8]) -> Option<(PathBuf, u64)> {
    fs::read_dir(dir).expect("a node has a log").flatten().find_map(|entry| {
        let mut bytes = Vec::new();
        fs::File::open(entry.path())
            .and_then(|mut file| file.read_to_end(&mut bytes))
            .expect("a log can be read");
        let at = bytes.windows(wanted.len()).position(|window| window == wanted)?;
        Some((entry.path(), u64_of(at)))
    })
}

/// Writes a value to shard 1 that can be found in the logs, and then many others. Returns the others.
fn write_marked(cluster: &Cluster, marker: &Bytes) -> Vec<(Bytes, u64)> {
    let (key, marker) = (key_in(&cluster.map(), 1, "marked-"), marker.clone());
    with_client(cluster.endpoints(), async move |client| {
        client.put(key, marker).await.expect("the cluster takes writes");
        let mut written = Vec::new();
        for token in 2..400 {
            let key = Bytes::from(format!("after-{token}"));
            client.put(key.clone(), value_of(token)).await.expect("the cluster takes writes");
            written.push((key, token));
        }
        written
    })
}

/// Kills a node, so that its start needs all entries, and flips a byte of the marked value in its log. Returns the name of the file and a function
/// that undoes the damage.
fn damage_log(cluster: &mut Cluster, node: u64, marker: &Bytes) -> (String, impl FnOnce() + use<>) {
    cluster.node_mut(node).kill();
    let (file, at) =
        find_in_log(&cluster.node(node).wal_dir(0), marker).expect("the node has the value in its log");
    flip_byte(&file, at, 0x10);
    let name = file.file_name().and_then(|name| name.to_str()).expect("a plain name").to_owned();
    (name, move || flip_byte(&file, at, 0x10))
}

fn marker() -> Bytes {
    let mut marker = BytesMut::from(&b"a value to be found again: "[..]);
    marker.extend_from_slice(&value_of(1));
    marker.freeze()
}

#[test]
fn a_damaged_database_without_a_roster_is_replaced_and_healed_by_the_others() {
    let mut cluster = Cluster::start(Settings::default());
    let written = write_marked(&cluster, &marker());
    cluster.wait_until_all_caught_up(Duration::from_secs(10));
    cluster.node_mut(2).stop(EXIT);
    let store = cluster.node(2).data_dir().join("core-0/shard-1/store");
    let database =
        fs::read_dir(&store).expect("the replica has a database").flatten().next().expect("one").path();
    let manifest = fs::read_dir(database).expect("a database is a folder").flatten();
    let manifest =
        manifest.map(|entry| entry.path()).find(|path| path.to_string_lossy().contains("MANIFEST"));
    flip_byte(&manifest.expect("a database has a manifest"), 12, 0x10);
    crate::cluster_start::remove_roster(store.parent().expect("a replica"));
    cluster.node_mut(2).start();
    let groups = Groups::at(cluster.endpoints());
    groups.wait("the damaged replica to be replaced", 1, Duration::from_secs(30), |shard| {
        voters(shard).get(&2).copied().filter(|raft_id| *raft_id != 2 && !shard.joint)
    });
    assert_eq!(cluster.node(2).wait_to_say("the data of a replica is damaged", 1), 1);
    cluster.wait_until_caught_up(2, Duration::from_secs(20));
    cluster.node_mut(3).kill();
    cluster.wait_until_all_shards_have_leaders();
    assert_kept(cluster.endpoints(), written);
}

#[test]
fn node_without_others_starts_if_it_does_not_need_the_damaged_record() {
    // A larger value would stay in the log, which would then be needed.
    let marker = || marker().slice(..100);
    let mut cluster = Cluster::start(Settings::single(1));
    let written = write_marked(&cluster, &marker());
    // A stop flushes the state machines.
    cluster.node_mut(1).stop(EXIT);
    let (file, at) = find_in_log(&cluster.node(1).wal_dir(0), &marker()).expect("the log has the value");
    flip_byte(&file, at, 0x10);
    for _ in 0..2 {
        cluster.node_mut(1).start();
        cluster.wait_until_all_shards_have_leaders();
        assert_kept(cluster.endpoints(), written.clone());
        let key = key_in(&cluster.map(), 1, "marked-");
        let found =
            with_client(cluster.endpoints(), async move |client| client.get(key).await.expect("a read"));
        assert_eq!(found.map(|value| value.data), Some(marker()));
        cluster.node(1).wait_to_say("that this replica no longer needs", 1);
        cluster.node_mut(1).kill();
    }
}

#[test]
fn a_node_without_others_does_not_start_on_a_damaged_log() {
    let mut cluster = Cluster::start(Settings::single(1));
    let written = write_marked(&cluster, &marker());
    let (name, undo) = damage_log(&mut cluster, 1, &marker());
    cluster.node_mut(1).fails_to_start(EXIT, |_| {}, &[&name, "damaged at offset", "acknowledged records"]);
    undo();
    cluster.node_mut(1).start();
    cluster.wait_until_all_shards_have_leaders();
    assert_kept(cluster.endpoints(), written);
}
