//! The data directories, dumps and backups that earlier releases wrote open with every key.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use engine_node::config::Config;
use net::blocking::Client;
use net::protocol::{Access, Program, ReadConsistency};
use net::resp::Value;
use net::slot::slot_of;
use serde::Deserialize;

use super::{done, releases};
use crate::harness::{
    Cluster, Node, RINGKV, Redis, SOON, Said, Settings, Topology, cut_at, files_below, move_to,
    patient_client, repository, until, voters,
};

const SELECT_REDIS_NAMESPACE: &str = "SELECT 7";
const INSTALLED: &str = "installed a snapshot";
/// Limit on the change of an expiry time. A dump derives it from the time to live.
const EXPIRY_ERROR_MAX_MS: u64 = 60_000;

/// The contents of an archive or a dump, according to `tools/release/record-release`.
#[derive(Deserialize)]
struct Listing {
    keys: Vec<Key>,
    users: Vec<User>,
    #[serde(default)]
    replies: Vec<Reply>,
}

/// A Redis command that reads a collection, a script or a value file, and the reply of the release.
#[derive(Deserialize)]
struct Reply {
    one_shard: bool,
    command: String,
    reply: String,
}

#[derive(Deserialize)]
struct Key {
    namespace: u8,
    key_hex: String,
    /// The value is this text, repeated up to `bytes`.
    unit: String,
    bytes: usize,
    version: u64,
    expires_at_ms: Option<u64>,
}

#[derive(Deserialize)]
struct User {
    name: String,
    password: String,
}

impl Key {
    fn key(&self) -> Bytes {
        hex::decode(&self.key_hex).expect("hexadecimal").into()
    }

    fn value(&self) -> Vec<u8> {
        self.unit.bytes().cycle().take(self.bytes).collect()
    }
}

fn listing(path: &Path) -> Listing {
    let listing: Listing = serde_json::from_slice(&fs::read(path).expect("a file")).expect("a listing");
    assert!(!listing.keys.is_empty(), "{} lists no keys", path.display());
    listing
}

pub(super) fn unpack(archive: &Path, into: &Path) {
    eprintln!("opening {}", archive.display());
    Said::run(Command::new("tar").args(["--no-same-owner", "-mxJf"]).arg(archive).arg("-C").arg(into))
        .exits(0);
}

fn directory_of(cluster: &Cluster, node: u64) -> PathBuf {
    cluster.node(node).config_path().with_file_name("")
}

/// Starts the nodes of an archive with their own configurations.
fn start(archive: &Path) -> (Cluster, Listing) {
    let mut cluster = Cluster::prepare(Settings::default());
    let root = directory_of(&cluster, 1).join("..");
    unpack(archive, &root);
    for id in 1..=3 {
        let dir = directory_of(&cluster, id);
        let node = cluster.node_mut(id);
        let config = Config::load(&node.config_path()).expect("a valid configuration");
        let listen = config.listen;
        let mut addresses = node.addresses();
        addresses.binary = listen.binary.to_string().parse().expect("an IP address");
        addresses.resp = listen.resp.expect("a Redis port").to_string().parse().expect("an IP address");
        if let Some(address) = listen.resp_one_shard {
            addresses.resp_one_shard = address.to_string().parse().expect("an IP address");
        }
        node.set_addresses(addresses);
        node.start_with(|command| {
            command.current_dir(dir);
        });
    }
    let topology = Topology::at(cluster.endpoints());
    until("the nodes to answer", SOON, || match cluster.statuses().len() {
        3 => topology.account(),
        count => Err(format!("{count} nodes answer")),
    });
    (cluster, listing(&root.join("keys.json")))
}

/// Returns the keys of all namespaces that exist in a listing, or that are the first or last of a range.
fn scan(client: &Client, keys: &[Key]) -> BTreeSet<(u8, Bytes)> {
    let namespaces: BTreeSet<u8> = keys.iter().map(|key| key.namespace).chain([0, 15, 16, 255]).collect();
    let mut found = BTreeSet::new();
    for shard in client.fetch_cluster_map().expect("the map").shards.iter().filter(|it| it.slots.is_some()) {
        for namespace in &namespaces {
            let client = client.with_namespace(*namespace);
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let page = client.scan_keys(shard.id, start, None, 100, ReadConsistency::Linearizable);
                let page = page.unwrap_or_else(|error| panic!("namespace {namespace}: {error}"));
                found.extend(page.items.into_iter().map(|item| (*namespace, item.key)));
                next = page.next;
            }
        }
    }
    found
}

fn expiry_of(client: &Client, key: &Key) -> Option<u64> {
    let program = Program::single(slot_of(&key.key()), key.namespace, vec!["PEXPIRETIME".into(), key.key()]);
    let replies = client.execute(program, Access::Read(ReadConsistency::Linearizable)).expect("an answer");
    match net::resp::decode_value(&mut replies.expect("nothing is watched")) {
        Ok(Some(Value::Integer(time))) => u64::try_from(time).ok(),
        other => panic!("{other:?}"),
    }
}

/// Checks that the cluster has these keys and no others, with their values and expiry times. Returns their versions.
fn check_keys(client: &Client, keys: &[Key]) -> Vec<u64> {
    let check = |key: &Key| {
        let name = format!("{:?} in namespace {}", key.key(), key.namespace);
        let found = client.with_namespace(key.namespace).get(key.key());
        let found = found.unwrap_or_else(|error| panic!("{name}: {error}"));
        let found = found.unwrap_or_else(|| panic!("{name} is missing"));
        assert!(found.data == key.value(), "{name} has another value, of {} bytes", found.data.len());
        match (expiry_of(client, key), key.expires_at_ms) {
            (Some(found), Some(stored)) if found.abs_diff(stored) <= EXPIRY_ERROR_MAX_MS => {}
            (found, stored) => assert_eq!(found, stored, "the expiry time of {name}"),
        }
        found.version
    };
    let versions = keys.iter().map(check).collect();
    assert_eq!(scan(client, keys), keys.iter().map(|key| (key.namespace, key.key())).collect());
    versions
}

/// Checks that the first node gives the replies that the release gave.
fn check_replies(cluster: &Cluster, replies: &[Reply]) {
    if replies.is_empty() {
        return;
    }
    let mut ports = [cluster.node(1).resp, cluster.node(1).resp_one_shard].map(Redis::connect);
    for Reply { one_shard, command, reply } in replies {
        let expected = net::resp::decode_value(&mut Bytes::from(reply.clone())).expect("a reply");
        let found = ports[usize::from(*one_shard)].ask_all(&[SELECT_REDIS_NAMESPACE, command]).pop();
        assert_eq!(found, expected, "{command}; on the one-shard port: {one_shard}");
    }
}

fn check_users(cluster: &Cluster, users: &[User]) {
    for User { name, password } in users {
        let mut redis = Redis::connect(cluster.node(1).resp);
        let replies = redis.ask_all(&[&format!("AUTH {name} {password}"), "EXISTS key-2-1", "DEL key-2-1"]);
        assert!(
            matches!(replies[1..], [Value::Integer(1), Value::Error(_)]),
            "{name} may only read: {replies:?}"
        );
    }
}

/// Checks that every replica has opened its own data. The cluster would hide a loss by copying that of the others.
fn check_replicas(cluster: &Cluster) {
    for node in cluster.nodes() {
        let log = node.log();
        let is_bad = |line: &&str| ["ERROR", "damage", "set aside"].iter().any(|word| line.contains(word));
        assert_eq!(log.lines().find(is_bad), None, "node {}", node.id);
    }
}

/// Checks that the stored keys can be changed, dumped and deleted.
fn check_changes(cluster: &Cluster, client: &Client, keys: &[Key]) {
    done(cluster, "dump all.dump --all");
    let one_per_namespace: BTreeMap<u8, &Key> = keys.iter().map(|key| (key.namespace, key)).collect();
    for (namespace, key) in one_per_namespace {
        let client = client.with_namespace(namespace);
        assert!(client.put(key.key(), "new").expect("a write") > key.version);
        assert_eq!(client.get(key.key()).expect("a read").expect("a value").data, "new");
        assert!(client.delete(key.key()).expect("a write"));
    }
    let flushed = Redis::connect(cluster.node(1).resp).ask("FLUSHALL");
    assert_eq!(scan(client, keys), BTreeSet::new(), "after FLUSHALL answered {flushed:?}");
    done(cluster, "load all.dump");
    check_keys(client, keys);
}

/// Waits until no other test runs an archive. The addresses are part of the stored data, and the same in all archives.
fn reserve_addresses() -> fs::File {
    let turn =
        fs::File::create(concat!(env!("CARGO_TARGET_TMPDIR"), "/stored.lock")).expect("it is writable");
    turn.lock().expect("a lock");
    turn
}

fn open_all(name: &str) {
    let _turn = reserve_addresses();
    for release in releases() {
        let (cluster, Listing { keys, users, replies }) = start(&release.join(format!("{name}.tar.xz")));
        let client = patient_client(&cluster);
        assert_eq!(check_keys(&client, &keys), keys.iter().map(|key| key.version).collect::<Vec<_>>());
        check_replies(&cluster, &replies);
        check_users(&cluster, &users);
        check_changes(&cluster, &client, &keys);
        check_replies(&cluster, &replies);
        check_replicas(&cluster);
    }
}

#[test]
fn stopped_nodes_open_with_rocksdb() {
    open_all("rocksdb-stopped");
}

#[test]
fn killed_nodes_open_with_rocksdb() {
    open_all("rocksdb-killed");
}

#[test]
fn stopped_nodes_open_with_the_memory_engine() {
    open_all("memory-stopped");
}

#[test]
fn killed_nodes_open_with_the_memory_engine() {
    open_all("memory-killed");
}

/// True if the replica of a user shard has a blob file of RocksDB.
fn has_blob_files(node: &Node) -> bool {
    files_below(&node.data_dir()).iter().any(|(path, _)| {
        path.extension().is_some_and(|it| it == "blob") && path.iter().all(|part| part != "shard-0")
    })
}

/// Moves a shard to this node alone. The controller refuses while it has not heard from the node.
fn move_alone_to(topology: &Topology, shard: u32, node: u64) {
    let nodes = BTreeSet::from([node]);
    until("the move", SOON, || topology.ask(move_to(shard, &nodes)).map_err(|error| error.to_string()));
    topology.groups().wait_for_voters(shard, &nodes, SOON);
}

/// Releases before value files kept all large values in blob files.
#[test]
fn blob_files_are_split_and_sent_in_snapshots() {
    let _turn = reserve_addresses();
    for release in ["7c12e20", "186ca53"] {
        let release = repository().join("engine/tests/releases").join(release);
        let (mut cluster, Listing { keys, .. }) = start(&release.join("rocksdb-stopped.tar.xz"));
        let versions = Vec::from_iter(keys.iter().map(|key| key.version));
        let topology = Topology::at(cluster.endpoints());
        assert!(cluster.nodes().iter().all(has_blob_files));

        cut_at(&cluster, topology.map().shard(1).and_then(|it| it.slots).expect("a user shard").last);
        let map = topology.wait_until_settled(&[1, 2, 3].into(), SOON, |_| {});
        assert_eq!(check_keys(&patient_client(&cluster), &keys), versions, "after the split");

        // With one replica and a compacted log, a shard can reach another node only as a snapshot.
        let shards = Vec::from_iter(map.shards.iter().filter(|it| it.slots.is_some()).map(|it| it.id));
        for shard in &shards {
            move_alone_to(&topology, *shard, 1);
            topology.groups().compact_beyond(*shard, 1, SOON);
        }
        let former = topology.groups().wait_for_voters(0, &[1, 2, 3].into(), SOON)[&3];
        let (dir, node) = (directory_of(&cluster, 3), cluster.node_mut(3));
        node.kill();
        node.wipe();
        let installed = node.says(INSTALLED);
        node.start_with(|command| {
            command.current_dir(dir);
        });
        topology.groups().wait("the emptied node to vote", 0, SOON, |meta| {
            voters(meta).get(&3).copied().filter(|id| *id != former)
        });
        shards.iter().for_each(|shard| move_alone_to(&topology, *shard, 3));
        cluster.node(3).wait_to_say(INSTALLED, installed + shards.len());
        assert!(has_blob_files(cluster.node(3)));
        assert_eq!(check_keys(&patient_client(&cluster), &keys), versions, "from the snapshots");
    }
}

#[test]
fn dumps_are_loaded() {
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::single(2) });
    let (client, dir) = (patient_client(&cluster), directory_of(&cluster, 1));
    for release in releases() {
        unpack(&release.join("dumps.tar.xz"), &dir);
        for name in ["all", "single"] {
            done(&cluster, &format!("load {name}.dump"));
            let Listing { keys, replies, .. } = listing(&dir.join(format!("{name}.json")));
            let versions = check_keys(&client, &keys);
            assert!(
                versions.iter().min() > keys.iter().map(|key| &key.version).max(),
                "versions have fallen"
            );
            check_replies(&cluster, &replies);
            Redis::connect(cluster.node(1).resp).ask("FLUSHALL");
        }
    }
}

#[test]
fn backups_are_restored() {
    // The first backup is older than any release that has them.
    let first = repository().join("engine/tests/releases/backup-format-1.tar.xz");
    let recorded = releases().into_iter().map(|it| it.join("backup.tar.xz")).filter(|it| it.exists());
    for archive in recorded.chain([first]) {
        let mut cluster = Cluster::prepare(Settings { one_shard: true, ..Settings::single(1) });
        let dir = directory_of(&cluster, 1);
        unpack(&archive, &dir);
        for line in ["backup verify store --key key", "restore store --key key --config ringkv.toml"] {
            Said::run(Command::new(RINGKV).args(line.split(' ')).current_dir(&dir)).exits(0);
        }
        cluster.start_until_led();
        let (client, Listing { keys, users, replies }) =
            (patient_client(&cluster), listing(&dir.join("keys.json")));
        assert_eq!(check_keys(&client, &keys), Vec::from_iter(keys.iter().map(|key| key.version)));
        check_replies(&cluster, &replies);
        check_users(&cluster, &users);
        check_changes(&cluster, &client, &keys);
    }
}
