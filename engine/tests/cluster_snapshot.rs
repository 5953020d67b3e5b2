//! A replica that is far behind or has lost all data recovers from a snapshot while its shard serves. Nodes
//! that die in the meantime cause no loss of acknowledged writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use crate::harness;
use crate::harness::{
    Cluster, Groups, LEADERS_STAY, Load, LoadConfig, MIB, Settings, bytes_below, files_below,
    put_in_parallel, until, value_of, with_client,
};

/// Log lines of a node.
const INSTALLED: &str = "installed a snapshot";
const RECEIVED: &str = "received a snapshot";
/// Time within which a shard of a few megabytes has recovered, on two busy CPUs.
const RECOVERY_MAX: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(20);

fn groups(cluster: &Cluster) -> Groups {
    Groups::at(cluster.endpoints())
}

fn filling(number: u64) -> Vec<u8> {
    vec![u8::try_from(number % 251).expect("below 256"); 32 << 10]
}

/// Writes `count` values of 32 KiB, several at a time; the keys start with `prefix`.
fn fill(cluster: &Cluster, prefix: &'static str, count: u64) {
    let pair = move |number| (format!("{prefix}-{number}").into(), filling(number).into());
    put_in_parallel(cluster.endpoints(), 8, count, pair);
}

/// Checks that everything written by [`fill`] can be read.
fn is_filled(cluster: &Cluster, prefix: &'static str, count: u64) {
    let wrong = with_client(cluster.endpoints(), async move |client| {
        for number in 0..count {
            match client.get(format!("{prefix}-{number}")).await {
                Ok(Some(found)) if found.data == filling(number) => {}
                other => {
                    return Some(format!(
                        "{prefix}-{number} is {:?}",
                        other.map(|it| it.map(|it| it.version))
                    ));
                }
            }
        }
        None
    });
    assert_eq!(wrong, None);
}

/// Waits until the node has a voter in every group again, under a new name.
fn wait_for_successors(cluster: &Cluster, node: u64) {
    for shard in 0..=cluster.settings.shards {
        groups(cluster).wait_for_successor(shard, node, node, RECOVERY_MAX);
    }
}

/// Compacts the logs of all user shards, so that no replica can get all entries from them.
fn compact(cluster: &Cluster) {
    let groups = groups(cluster);
    for shard in 1..=cluster.settings.shards {
        // Only the leader that is asked flushes its state machine, and a new leader drops nothing before all
        // followers have answered it. So ask again, as `ringkv admin compact --wait` does.
        until("the log to be compacted", SOON, || {
            groups.ask(async move |client| client.compact(shard).await).expect("the leader compacts");
            harness::within(Duration::from_secs(2), || {
                let described = groups.describe(shard)?;
                if described.first_index > 1 { Ok(()) } else { Err(format!("{described:?}")) }
            })
        });
    }
}

/// Returns the directories of partly received snapshots, over all replicas of a node.
fn incoming(data: &Path) -> Vec<PathBuf> {
    let folders =
        |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let replicas = folders(data.join("core-0"));
    replicas.flat_map(|replica| folders(replica.join("incoming")).collect::<Vec<_>>()).collect()
}

fn a_wiped_node_recovers_under_load(engine: &'static str) {
    let mut cluster = Cluster::start(Settings {
        engine,
        shards: 3,
        snapshot: "keep = 1",
        compression: None,
        ..Settings::default()
    });
    fill(&cluster, "before", 200);
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_until_writes_flow(load.now(), SOON);
    load.wait_for_operations(300, SOON);
    cluster.wait_for_preferred_leaders();
    compact(&cluster);
    cluster.node_mut(2).restart_wiped();
    // The node gets a new replica in every group while the others serve. The data come from a snapshot,
    // except in the groups that the node led: their new leaders may still have the whole log.
    load.wait_for_operations(300, SOON);
    wait_for_successors(&cluster, 2);
    cluster.node(2).wait_to_say(INSTALLED, 1);
    assert_eq!(cluster.node(2).wait_to_say("this data directory replaces the lost one", 1), 1);
    load.wait_for_operations(300, SOON);
    cluster.wait_until_caught_up(2, RECOVERY_MAX);
    load.finish_without(Load::failed).check(cluster.endpoints());
    is_filled(&cluster, "before", 200);
    // The recovered node counts towards a majority: without another node, all data are there and writes are
    // accepted.
    cluster.node_mut(3).kill();
    cluster.wait_until_all_shards_have_leaders();
    is_filled(&cluster, "before", 200);
}

#[test]
fn a_wiped_node_recovers_under_load_on_rocksdb() {
    a_wiped_node_recovers_under_load("rocksdb");
}

#[test]
fn a_wiped_node_recovers_under_load_in_memory() {
    a_wiped_node_recovers_under_load("memory");
}

/// Inverts some bytes of a value from [`fill`] in the largest file of the databases of a shard.
fn damage(cluster: &Cluster, node: u64, shard: u32) {
    let store = cluster.node(node).data_dir().join(format!("core-0/shard-{shard}/store/db-00000001"));
    let (largest, _) =
        files_below(&store).into_iter().max_by_key(|(_, about)| about.len()).expect("it has files");
    let mut bytes = fs::read(&largest).expect("a file");
    // A value file also contains headers of the log, and zeros.
    let is_value = |block: &&mut [u8]| block[0] != 0 && block.iter().all(|byte| *byte == block[0]);
    let block = bytes.chunks_mut(4096).find(is_value).expect("the file has values");
    block[..64].iter_mut().for_each(|byte| *byte = !*byte);
    // The file may be a segment of the log too, whose damage the next start would find.
    fs::remove_file(&largest).and_then(|()| fs::write(&largest, bytes)).expect("written");
}

#[test]
fn damaged_data_is_repaired_before_it_is_sent() {
    // The comparison of replicas would find the damage first.
    let compare_interval_s = Some(0);
    let mut cluster =
        Cluster::start(Settings { shards: 1, compare_interval_s, raft: LEADERS_STAY, ..Settings::default() });
    fill(&cluster, "before", 200);
    let damaged = cluster.wait_for_preferred_leaders()[&1];
    let [intact, wiped] = [damaged % 3 + 1, (damaged + 1) % 3 + 1];
    restart(&mut cluster, damaged, |cluster| damage(cluster, damaged, 1));
    assert_eq!(cluster.wait_for_preferred_leaders()[&1], damaged);
    compact(&cluster);
    cluster.node_mut(wiped).restart_wiped();
    wait_for_successors(&cluster, wiped);
    cluster.node(damaged).wait_to_say("repaired damaged values", 1);
    // A follower that has not applied the end of the change still needs a majority of the old voters.
    cluster.wait_until_all_caught_up(RECOVERY_MAX);
    cluster.node_mut(intact).kill();
    cluster.wait_until_all_shards_have_leaders();
    is_filled(&cluster, "before", 200);
}

/// Restarts a node in an orderly way, and does something meanwhile.
fn restart(cluster: &mut Cluster, node: u64, meanwhile: impl FnOnce(&Cluster)) {
    cluster.node_mut(node).stop(SOON);
    meanwhile(cluster);
    cluster.node_mut(node).start();
    cluster.wait_until_caught_up(node, RECOVERY_MAX);
}

fn a_node_that_was_away_too_long_gets_a_snapshot(engine: &'static str) {
    const LOG_MAX: u64 = 2 * MIB;
    let mut cluster = Cluster::start(Settings {
        engine,
        shards: 1,
        segment_bytes: 4 * MIB,
        raft: "log_bytes_max = 2097152",
        storage: "history_percent = 0",
        ..Settings::default()
    });
    fill(&cluster, "before", 20);
    cluster.wait_until_all_caught_up(SOON);
    cluster.node_mut(3).kill();
    // Ten times the limit on a shard's log.
    fill(&cluster, "away", 640);
    let kept = groups(&cluster).wait("the log to be compacted", 1, SOON, |shard| {
        // The log may exceed the limit by a quarter between two checks, and by the entries since the last
        // flush of the state machine.
        (shard.log_bytes <= 2 * LOG_MAX).then_some(shard.log_bytes)
    });
    println!("the leader keeps {kept} bytes of log for a replica that is away");
    cluster.node_mut(3).start();
    cluster.node(3).wait_to_say_within(INSTALLED, 1, RECOVERY_MAX);
    cluster.wait_until_caught_up(3, RECOVERY_MAX);
    cluster.node_mut(1).kill();
    cluster.wait_until_all_shards_have_leaders();
    is_filled(&cluster, "before", 20);
    is_filled(&cluster, "away", 640);
}

#[test]
fn a_node_that_missed_less_than_the_data_gets_no_snapshot() {
    let raft = "slow_write_ms = 0\nlog_bytes_max = 1048576";
    let mut cluster = Cluster::start(Settings { shards: 1, raft, ..Settings::small_files() });
    fill(&cluster, "before", 640);
    // The nodes look at the size of their data every few seconds.
    until("the size to be known", SOON, || {
        let sizes = [1, 2].map(|node| cluster.node(node).metric("ringkv_store_blob_bytes{shard=\"1\"}"));
        if sizes.iter().all(|size| size.as_ref().is_ok_and(|bytes| *bytes > 16 * MIB)) {
            Ok(())
        } else {
            Err(format!("{sizes:?}"))
        }
    });
    restart(&mut cluster, 3, |cluster| fill(cluster, "away", 320));
    assert_eq!(cluster.node(3).says(INSTALLED), 0);
    cluster.node_mut(1).kill();
    cluster.wait_until_all_shards_have_leaders();
    is_filled(&cluster, "away", 320);
}

#[test]
fn a_node_that_was_away_too_long_gets_a_snapshot_on_rocksdb() {
    a_node_that_was_away_too_long_gets_a_snapshot("rocksdb");
}

#[test]
fn a_node_that_was_away_too_long_gets_a_snapshot_in_memory() {
    a_node_that_was_away_too_long_gets_a_snapshot("memory");
}

/// Starts a cluster with one shard of 16 MiB, whose transfer takes about eight seconds, and restarts one node
/// without its data.
fn slow_transfer() -> (Cluster, u64) {
    let mut cluster = Cluster::start(Settings {
        shards: 1,
        snapshot: "send_bytes_per_s = 2097152",
        raft: LEADERS_STAY,
        ..Settings::default()
    });
    fill(&cluster, "big", 512);
    let leader = cluster.wait_for_preferred_leaders()[&1];
    compact(&cluster);
    let wiped = [1, 2, 3].into_iter().find(|node| *node != leader).expect("three nodes");
    cluster.node_mut(wiped).restart_wiped();
    wait_for_part(&cluster, wiped);
    (cluster, wiped)
}

/// Waits until part of the snapshot has arrived.
fn wait_for_part(cluster: &Cluster, node: u64) {
    let data = cluster.node(node).data_dir();
    until("a part of the snapshot to arrive", RECOVERY_MAX, || {
        let bytes = bytes_below(&incoming(&data));
        if bytes >= 3 * MIB { Ok(()) } else { Err(format!("{bytes} bytes")) }
    });
}

/// Checks that the node without data has recovered, and that no partly received snapshot remains.
fn is_recovered(cluster: &Cluster, node: u64) {
    cluster.wait_until_caught_up(node, RECOVERY_MAX);
    wait_for_successors(cluster, node);
    is_filled(cluster, "big", 512);
    let data = cluster.node(node).data_dir();
    until("nothing to be left of the transfer", SOON, || match incoming(&data) {
        left if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    });
}

#[test]
fn a_killed_receiver_resumes_its_transfer() {
    let (mut cluster, wiped) = slow_transfer();
    let installed = cluster.node(wiped).says(INSTALLED);
    cluster.node_mut(wiped).kill();
    cluster.node_mut(wiped).start();
    is_recovered(&cluster, wiped);
    cluster.node(wiped).wait_to_say(INSTALLED, installed + 1);
    let log = cluster.node(wiped).log();
    let received = log.lines().filter(|line| line.contains(RECEIVED) && line.contains("shard=1"));
    let resumed: Vec<&str> = received.filter(|line| !line.contains("resumed_bytes=0")).collect();
    assert!(!resumed.is_empty(), "what had arrived was sent again:\n{log}");
}

#[test]
fn the_recovery_survives_a_killed_sender() {
    let (mut cluster, wiped) = slow_transfer();
    let sender = groups(&cluster).wait("the shard to be led", 1, SOON, |shard| {
        shard.members.iter().find(|member| member.is_leader).map(|member| member.node)
    });
    cluster.node_mut(sender).kill();
    // One replica is down and one is empty: the group has no majority until the sender is back.
    cluster.node_mut(sender).start();
    is_recovered(&cluster, wiped);
}

#[test]
fn a_snapshot_on_demand_is_taken_and_only_so_many_are_kept() {
    let cluster = Cluster::start(Settings {
        shards: 1,
        snapshot: "keep = 2",
        raft: LEADERS_STAY,
        ..Settings::default()
    });
    let leader = cluster.wait_for_preferred_leaders()[&1];
    for round in 0..4u64 {
        with_client(cluster.endpoints(), async move |client| {
            for token in 0..20 {
                let key = Bytes::from(format!("round-{round}-{token}"));
                client.put(key, value_of(token)).await.expect("the cluster takes writes");
            }
        });
        let taken = groups(&cluster).ask(async move |client| client.take_snapshot(1).await);
        let index = taken.expect("the leader takes a snapshot").index.expect("it says which");
        groups(&cluster).wait("the snapshot to be there", 1, SOON, |shard| {
            shard.snapshot.as_ref().filter(|snapshot| snapshot.index >= index).map(drop)
        });
    }
    let kept = fs::read_dir(cluster.node(leader).data_dir().join("core-0/shard-1/snapshots"))
        .expect("the leader has snapshots")
        .count();
    assert_eq!(kept, 2);
}
