//! Each time that a backup lists restores to one instant of the clients' history, whatever has failed in the meantime.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use net::blocking::Client;
use net::protocol::{Access, Program, ReadConsistency, WriteConsistency};
use net::resp::{Value, decode_value};
use net::slot::{SLOT_COUNT, slot_of};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::harness::{
    Cluster, Operator, S3, S3_SECRET, SOON, Said, Settings, Topology, cut_at, extent, files_below, move_to,
    now_ms, patient_client, until, until_option,
};

const WRITERS: usize = 3;
/// Number of keys of each writer. In each round it changes them in turn, and they lie in several shards.
const KEYS: usize = 12;
/// A restore has every write that was acknowledged this long before the time that it reports.
const LAG_MS_MAX: u64 = 5000;
/// The agreed time of the nodes may be this far behind the clock.
const SKEW_MS_MAX: u64 = 1000;
/// An outage in which a backup process tries to store an object.
const OUTAGE: Duration = Duration::from_secs(4);
/// More objects than fit into a page of a listing, or into one request to delete.
const MANY_OBJECTS: u64 = 1100;

struct Write {
    begun_ms: u64,
    acknowledged_ms: u64,
}

/// Clients that begin each write after their last one was acknowledged. No write may fail.
struct Writers {
    is_done: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Write>>>,
}

/// The result of a restore.
#[derive(Debug)]
struct Restored {
    /// The time and the number of shards that the command has reported.
    ms: u64,
    shards: u64,
    /// By writer: the number of its first writes that the node has.
    counts: Vec<usize>,
}

fn execute(client: &Client, access: Access, command: &str) -> Value {
    let args = Vec::from_iter(command.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())));
    let executed = client.execute(Program::single(slot_of(&args[1]), 0, args), access);
    let mut replies =
        executed.unwrap_or_else(|error| panic!("{command}: {error}")).expect("no key is watched");
    decode_value(&mut replies).expect("a valid reply").expect("a whole reply")
}

/// Executes the next write of a writer. Two of three writes would show if a restore applied them twice.
fn write(client: &Client, writer: usize, count: usize) -> Write {
    let (key, round, begun_ms) = (count % KEYS, count / KEYS + 1, now_ms());
    let command = match key % 3 {
        0 => format!("RPUSH w{writer}-{key} {round}"),
        1 => format!("INCR w{writer}-{key}"),
        _ => format!("SET w{writer}-{key} {round}"),
    };
    let reply = execute(client, Access::Write(WriteConsistency::Strong), &command);
    let expected = Value::Integer(round.try_into().expect("few rounds"));
    assert!(reply == Value::OK || reply == expected, "{command}: {reply:?}");
    Write { begun_ms, acknowledged_ms: now_ms() }
}

/// Returns the number of writes that a key has had.
fn rounds_of(client: &Client, writer: usize, key: usize) -> usize {
    let command = match key % 3 {
        0 => format!("LRANGE w{writer}-{key} 0 -1"),
        _ => format!("GET w{writer}-{key}"),
    };
    match execute(client, Access::Read(ReadConsistency::Linearizable), &command) {
        Value::Null => 0,
        Value::Bulk(round) => String::from_utf8_lossy(&round).parse().expect("a number"),
        Value::Array(rounds) => {
            let expected = Vec::from_iter((1..=rounds.len()).map(|round| Value::bulk(round.to_string())));
            assert_eq!(rounds, expected, "{command}");
            rounds.len()
        }
        other => panic!("{command}: {other:?}"),
    }
}

impl Writers {
    fn start(cluster: &Cluster) -> Writers {
        let is_done = Arc::new(AtomicBool::new(false));
        let start = |writer: usize| {
            let (client, is_done) = (patient_client(cluster), Arc::clone(&is_done));
            thread::spawn(move || {
                let mut writes = Vec::new();
                while !is_done.load(Ordering::Relaxed) {
                    writes.push(write(&client, writer, writes.len()));
                    // The other processes need the CPUs too.
                    thread::sleep(Duration::from_millis(2));
                }
                writes
            })
        };
        let threads = (0..WRITERS).map(start).collect();
        Writers { is_done, threads }
    }

    /// Returns the writes of each writer.
    fn finish(self) -> Vec<Vec<Write>> {
        self.is_done.store(true, Ordering::Relaxed);
        self.threads.into_iter().map(|thread| thread.join().expect("no write has failed")).collect()
    }
}

impl Restored {
    /// Restores a time into one node, and checks that no write is there without all earlier ones of its writer.
    fn at(operator: &Operator, cluster: &Cluster, asked_ms: u64) -> Restored {
        let (node, report) = operator.restore_beside(cluster, &until_option(asked_ms));
        let [ms, shards] = ["ms", "shards"].map(|name| report[name].as_u64().expect("a number"));
        assert!(ms <= asked_ms, "{report} is after {asked_ms}");
        let client = patient_client(&node);
        let count_of = |writer: usize| {
            let found = Vec::from_iter((0..KEYS).map(|key| rounds_of(&client, writer, key)));
            let count: usize = found.iter().sum();
            let expected = Vec::from_iter((0..KEYS).map(|key| count.saturating_sub(key).div_ceil(KEYS)));
            assert_eq!(found, expected, "the keys of writer {writer} at {ms}");
            count
        };
        let counts = (0..WRITERS).map(count_of).collect();
        Restored { ms, shards, counts }
    }

    /// Restores both ends of each listed interval.
    fn ends(operator: &Operator, cluster: &Cluster) -> Vec<Restored> {
        let ends: BTreeSet<u64> =
            operator.intervals().into_iter().flat_map(|(from, to)| [from, to]).collect();
        assert!(!ends.is_empty(), "nothing is restorable");
        let restored = Vec::from_iter(ends.iter().map(|ms| Restored::at(operator, cluster, *ms)));
        assert!(restored.iter().map(|it| it.ms).eq(ends), "an end is no instant: {restored:?}");
        restored
    }

    /// Checks that the writers had all come this far at one instant, and that the reported time is near it.
    fn check(&self, history: &[Vec<Write>]) {
        // The instant is after the begin of each restored write, and before the acknowledgement of any other one.
        let (mut from_ms, mut until_ms) = (0, u64::MAX);
        for (writes, count) in history.iter().zip(&self.counts) {
            let (restored, later) = writes.split_at(*count);
            from_ms = restored.last().map_or(0, |write| write.begun_ms).max(from_ms);
            until_ms = later.first().map_or(u64::MAX, |write| write.acknowledged_ms).min(until_ms);
        }
        assert!(from_ms <= until_ms, "{self:?} has a write from {from_ms}, but lacks one from {until_ms}");
        assert!(from_ms <= self.ms + SKEW_MS_MAX, "{self:?} has a write from {from_ms}");
        assert!(until_ms >= self.ms - LAG_MS_MAX, "{self:?} lacks a write from {until_ms}");
    }
}

/// Moves the first shard from its preferred leader to the one of four nodes that does not have it.
fn move_first_shard(cluster: &Cluster) {
    let topology = Topology::at(cluster.endpoints());
    let map = until("the cluster map", SOON, || topology.account()?.map.ok_or_else(String::new));
    let leader = map.shard(1).expect("it is listed").plan.placed[0];
    let nodes: BTreeSet<u64> = (1..=4).filter(|node| *node != leader).collect();
    // A node that has just started may not have been heard yet.
    until("the move", SOON, || topology.ask(move_to(1, &nodes)).map_err(|error| error.to_string()));
    topology.groups().wait_for_voters(1, &nodes, SOON);
}

#[test]
fn random_times_restore_to_instants_after_kills_splits_and_moves() {
    let mut cluster = Cluster::start(Settings { nodes: 4, replicas: 3, shards: 3, ..Settings::default() });
    let operator = Operator::of(&cluster);
    let writers = Writers::start(&cluster);
    let mut backup = operator.start_backup("");
    for node in (1..=4).cycle().take(extent(1, 8)) {
        cluster.node_mut(node).kill();
        operator.wait_for_present();
        cluster.node_mut(node).start();
        cluster.wait_until_caught_up(node, SOON);
        cut_at(&cluster, SLOT_COUNT - 1);
        operator.wait_for_present();
        move_first_shard(&cluster);
        backup.kill();
        backup = operator.start_backup("");
        operator.wait_for_present();
    }
    let history = writers.finish();
    operator.wait_for_present();
    backup.kill();
    cluster.kill_all();
    operator.run(0, "backup verify URL --key key").has("objects are intact");

    let intervals = operator.intervals();
    let newest = Restored::at(&operator, &cluster, intervals.last().expect("an interval").1);
    assert_eq!(newest.counts, Vec::from_iter(history.iter().map(Vec::len)));
    assert!(newest.shards > 3, "a child is missing: {newest:?}");
    let mut random = SplitMix64::seed_from_u64(now_ms());
    for (from_ms, until_ms) in intervals.iter().copied().cycle().take(extent(4, 100)) {
        let asked_ms = from_ms + random.next_u64() % (until_ms - from_ms + 1);
        Restored::at(&operator, &cluster, asked_ms).check(&history);
    }
}

/// Lists and prunes a backup whose bases need more than one page of a listing.
fn prune_many_objects(operator: &Operator, s3: &S3) {
    // These are the names of bases that a killed process has left unfinished.
    for number in 0..MANY_OBJECTS {
        let part = s3.folder().join(format!("base/000000000000-0-{number}-000000"));
        fs::write(part, "rows").expect("the test folder is writable");
    }
    until("the server to list what its folder has", SOON, || {
        let mut of_folder = operator.command("backup list --output json");
        of_folder.arg(s3.folder());
        let expected = Said::of(of_folder, 0).json();
        let listed = operator.run(0, "backup list URL --output json").json();
        if listed == expected { Ok(()) } else { Err(format!("{listed} instead of {expected}")) }
    });
    let pruned = operator.run(0, "backup prune URL --keep 1s --yes --output json").json();
    assert!(pruned["objects"].as_u64() >= Some(MANY_OBJECTS), "{pruned}");
    let left = files_below(&s3.folder());
    assert!(left.iter().all(|(path, _)| !path.to_string_lossy().contains("base/000000000000-")));
}

#[test]
fn backup_in_s3_lists_only_what_restores_after_outages_kills_and_pruning() {
    let cluster = Cluster::start(Settings::single(2));
    let Some(mut s3) = S3::start() else { return };
    let mut operator = Operator::of(&cluster);
    operator.use_s3(s3.address);
    let writers = Writers::start(&cluster);

    // The first process is killed during an outage. The server stops between two uploads, so it leaves no part of one.
    let backup = operator.start_backup("");
    s3.stop();
    thread::sleep(OUTAGE);
    let mut logs = backup.kill();
    s3.resume();
    // The second one outlasts an outage.
    let backup = operator.start_backup("");
    s3.stop();
    thread::sleep(extent(OUTAGE, Duration::from_secs(300)));
    s3.resume();
    operator.wait_for_present();
    logs += &backup.kill();
    let mut restored = Restored::ends(&operator, &cluster);
    // The wait has left a mark, which would keep its instant.
    let listed = operator.run(0, "backup list URL --output json").json();
    for mark in listed["marks"].as_array().expect("a list") {
        operator.run(0, &format!("backup unmark URL {}", mark["name"].as_str().expect("a name")));
    }

    // The third one renews its bases, and prunes the old ones.
    let (first_ms, backup) = (restored[0].ms, operator.start_backup("--keep 1s --yes"));
    operator.wait_for_intervals("the oldest instant to be pruned", |intervals| {
        intervals.first().is_some_and(|(from_ms, _)| *from_ms > first_ms)
    });
    logs += &backup.kill();
    let history = writers.finish();
    prune_many_objects(&operator, &s3);
    operator.run(0, "backup verify URL --key key").has("objects are intact");
    restored.extend(Restored::ends(&operator, &cluster));
    restored.iter().for_each(|restored| restored.check(&history));

    let key = fs::read_to_string(operator.path("key")).expect("the key file");
    assert!(!logs.contains(S3_SECRET) && !logs.contains(key.lines().last().expect("a key")), "{logs}");
    let mut wrong = operator.command("backup list URL");
    wrong.env("AWS_SECRET_ACCESS_KEY", format!("{S3_SECRET}-wrong"));
    Said::of(wrong, 3).has("403");
}
