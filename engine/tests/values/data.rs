//! Large values that a test writes and checks, and the files in which a node keeps them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{File, Metadata};
use std::io::Write;
use std::ops::RangeBounds;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;

use bytes::Bytes;
use net::blocking::Client;
use net::resp::Value;

use crate::harness::{
    Cluster, Node, Redis, SOON, Settings, encode_command, files_below, noise, patient_client, until,
};

/// Size of each value.
pub const VALUE_BYTES: u64 = 16 << 10;
pub const MOVED_BYTES: &str = "ringkv_value_moved_bytes_total";
/// Number of requests in flight.
const THREADS: usize = 16;

/// Returns the settings of a single node with small files.
pub fn alone() -> Settings {
    Settings { nodes: 1, shards: 2, ..Settings::small_files() }
}

/// Starts a cluster, and waits until it uses value files.
pub fn start(settings: Settings) -> (Cluster, Data) {
    let cluster = Cluster::start(settings);
    let data = Data::of(&cluster);
    (cluster, data)
}

/// Stops a node in an orderly way, which flushes all values.
pub fn stop(cluster: &mut Cluster, node: u64) {
    assert!(cluster.node_mut(node).stop(SOON).success());
}

/// Starts a node again, with empty caches.
pub fn resume(cluster: &mut Cluster, node: u64) {
    cluster.node_mut(node).start();
    cluster.wait_until_caught_up(node, SOON);
}

/// Stops a single node and starts it again, so that its values are in files and in no cache.
pub fn reopen(cluster: &mut Cluster) {
    stop(cluster, 1);
    resume(cluster, 1);
}

/// Kills all nodes and starts them again.
pub fn crash(cluster: &mut Cluster) {
    cluster.kill_all();
    cluster.start_until_led();
}

/// Returns the files of a node that have this extension, once for each name.
pub fn files(node: &Node, extension: &str) -> Vec<(PathBuf, Metadata)> {
    let mut all = files_below(&node.data_dir());
    all.retain(|(path, _)| path.extension().is_some_and(|found| found == extension));
    all
}

/// Overwrites a few bytes of a file in place, so that a node which has it open reads them too.
pub fn damage_at(path: &Path, offset: u64) {
    let file = File::options().write(true).open(path).expect("a file");
    file.write_all_at(b"damage", offset).and_then(|()| file.sync_all()).expect("written");
}

/// Returns the sizes of these files by inode.
pub fn inodes(node: &Node, extension: &str) -> BTreeMap<u64, u64> {
    files(node, extension).into_iter().map(|(_, about)| (about.ino(), about.len())).collect()
}

/// Returns the size of a node's value files.
pub fn value_file_bytes(node: &Node) -> u64 {
    inodes(node, "val").values().sum()
}

/// Waits until `measure` returns a number in the range.
#[track_caller]
pub fn wait_for(what: &str, range: impl RangeBounds<u64> + Debug, mut measure: impl FnMut() -> u64) {
    until(what, SOON, || match measure() {
        found if range.contains(&found) => Ok(()),
        found => Err(format!("{found} is not in {range:?}")),
    });
}

/// Sends a pipeline of Redis commands with any bytes as arguments, and returns the replies.
pub fn pipeline(redis: &mut Redis, commands: &[Vec<&[u8]>]) -> Vec<Value> {
    let request = Vec::from_iter(commands.iter().map(|words| encode_command(words))).concat();
    redis.stream.write_all(&request).expect("the node reads");
    commands.iter().map(|_| redis.read().expect("the connection stays open")).collect()
}

pub fn key(number: u64) -> String {
    format!("key-{number}")
}

/// The keys of a test, and the values that they must have.
pub struct Data {
    pub client: Client,
    /// `None` for a key that was deleted.
    pub expected: BTreeMap<String, Option<Bytes>>,
    last_token: u64,
}

impl Data {
    pub fn of(cluster: &Cluster) -> Data {
        Data { client: patient_client(cluster), expected: BTreeMap::new(), last_token: 0 }
    }

    /// Replaces the client, which would not follow a cluster through a recovery.
    pub fn reconnect(&mut self, cluster: &Cluster) {
        self.client = Data::of(cluster).client;
    }

    /// Returns new values for these keys, which the caller must write.
    pub fn draw(&mut self, numbers: impl IntoIterator<Item = u64>) -> Vec<(String, Bytes)> {
        let draw = |number| {
            self.last_token += 1;
            let bytes = usize::try_from(VALUE_BYTES).expect("small");
            let mut value = noise(self.last_token, bytes);
            // Every other value can be compressed. Its beginning stays as it is even then, so a test can find it.
            if self.last_token.is_multiple_of(2) {
                let text = value[..128].iter().flat_map(|byte| format!("{byte:02x}").into_bytes());
                value = text.chain(value[128..136].iter().copied().cycle()).take(bytes).collect();
            }
            self.expected.insert(key(number), Some(value.clone()));
            (key(number), value)
        };
        numbers.into_iter().map(draw).collect()
    }

    /// Writes new values. The keys must differ from each other.
    pub fn put(&mut self, numbers: impl IntoIterator<Item = u64>) {
        let pairs = self.draw(numbers);
        in_parallel(&pairs, |(key, value)| {
            self.client.put(key.clone(), value.clone()).expect("the cluster takes writes");
        });
    }

    /// Overwrites about a tenth of the first `keys` keys, at random, so that every file keeps some survivors.
    pub fn overwrite_some(&mut self, keys: u64) {
        let dice = noise(!self.last_token, usize::try_from(keys).expect("few keys"));
        self.put((0..keys).zip(dice).filter(|(_, die)| *die < 26).map(|(number, _)| number));
    }

    /// Overwrites keys until the node's collector has moved more values.
    pub fn overwrite_until_moved(&mut self, keys: u64, node: &Node) {
        let moved = || node.metric(MOVED_BYTES).expect("the node runs");
        wait_for("the collector to move values", moved() + 1.., || {
            self.overwrite_some(keys);
            moved()
        });
    }

    pub fn delete(&mut self, keys: impl IntoIterator<Item = String>) {
        let keys: Vec<String> = keys.into_iter().collect();
        in_parallel(&keys, |key| assert!(self.client.delete(key.clone()).expect("the cluster deletes")));
        self.expected.extend(keys.into_iter().map(|key| (key, None)));
    }

    /// Returns the size of all values.
    pub fn bytes(&self) -> u64 {
        self.expected.values().flatten().map(|value| value.len() as u64).sum()
    }

    /// Reads and compares every key.
    pub fn check(&self) {
        in_parallel(&self.expected.iter().collect::<Vec<_>>(), |(key, expected)| {
            let found = self.client.get((*key).clone()).expect("the cluster answers").map(|value| value.data);
            assert!(found == **expected, "{key} has a wrong value of {:?} bytes", found.map(|it| it.len()));
        });
    }
}

fn in_parallel<T: Sync>(items: &[T], work: impl Fn(&T) + Sync) {
    thread::scope(|scope| {
        for part in items.chunks(items.len().div_ceil(THREADS).max(1)) {
            scope.spawn(|| part.iter().for_each(&work));
        }
    });
}
