//! Everything that copies or compares a replica resolves its pointers.

use super::data::{Data, MOVED_BYTES, alone, crash, key, resume, start, stop, value_file_bytes, wait_for};
use crate::cluster_dump;
use crate::harness::{Cluster, MIB, SOON, Settings, Topology, cut_at, shard_of, until};

fn three_nodes() -> Settings {
    Settings { shards: 1, raft: "slow_write_ms = 0\nlog_bytes_max = 2097152", ..Settings::small_files() }
}

/// Returns the size of the values of a shard.
fn shard_bytes(cluster: &Cluster, data: &Data, shard: u32) -> u64 {
    let map = cluster.map();
    let own = data.expected.iter().filter(|(key, _)| shard_of(&map, key.as_bytes()) == shard);
    own.filter_map(|(_, value)| value.as_ref()).map(|value| value.len() as u64).sum()
}

#[test]
fn a_snapshot_contains_only_the_values_of_its_shard() {
    let (mut cluster, mut data) = start(Settings { nodes: 2, replicas: 1, shards: 8, ..alone() });
    // Each file has the values of four shards, and garbage.
    data.put(0..1000);
    data.put(0..500);
    let source = cluster.map().shard(1).expect("a user shard").plan.placed[0];
    let target = 3 - source;
    let topology = Topology::at(cluster.endpoints());
    topology.groups().compact_beyond(1, 1, SOON);
    topology.place(1, &[target].into(), SOON);
    let sent = until("the snapshot to be logged", SOON, || {
        let log = cluster.node(target).log();
        let line =
            log.lines().find(|line| line.contains("received a snapshot") && line.contains(" shard=1 "));
        let sent = line.and_then(|line| line.split_once(" bytes=")?.1.split(' ').next()?.parse::<u64>().ok());
        sent.ok_or_else(|| format!("no snapshot in:\n{log}"))
    });
    let own = shard_bytes(&cluster, &data, 1);
    assert!((own / 2..own * 5 / 4).contains(&sent), "{sent} bytes were sent for {own} bytes of values");
    crash(&mut cluster);
    data.check();
}

#[test]
fn the_halves_of_a_split_share_their_files_across_cores() {
    // With the short timeout, the halves delete each other's keys early.
    let (mut cluster, mut data) =
        start(Settings { shards: 1, cores: 2, request_timeout_ms: 1000, ..alone() });
    data.put(0..1500);
    cut_at(&cluster, 16_000);
    cluster.settings.shards = 2;
    cluster.wait_until_all_shards_have_leaders();
    // The first core, which this map is from, may get it last.
    wait_for("the map to list both halves", 3..=3, || cluster.map().shards.len() as u64);
    let node = cluster.node(1);
    for (core, shard) in [(1, 1), (0, 2)] {
        assert!(node.data_dir().join(format!("core-{core}/shard-{shard}")).exists());
        let (own, metric) =
            (shard_bytes(&cluster, &data, shard), format!("ringkv_store_blob_bytes{{shard=\"{shard}\"}}"));
        wait_for("a half to need only its own values", own..own * 11 / 10, || {
            node.metric(&metric).unwrap_or(0)
        });
    }
    wait_for("each value to be on disk once", ..data.bytes() * 13 / 10, || value_file_bytes(node));
    data.check();

    // The child's values survive in files that the log of the other core has written.
    let map = cluster.map();
    data.delete((0..1500).map(key).filter(|key| shard_of(&map, key.as_bytes()) == 1));
    wait_for("the parent's space to return", ..data.bytes() * 3 / 2 + 2 * MIB, || value_file_bytes(node));
    data.put(0..300);
    crash(&mut cluster);
    data.check();
}

#[test]
fn a_dump_keeps_its_values_while_the_collector_moves_them() {
    const KEYS: u64 = 1000;
    let (cluster, mut data) = start(Settings { shards: 1, ..alone() });
    data.put(0..KEYS);
    let expected = data.expected.clone();
    let (dump, first) = cluster_dump::blocked(&cluster, &["dump"]);
    (0..2).for_each(|_| data.overwrite_until_moved(KEYS, cluster.node(1)));
    let rest = cluster_dump::succeeded(dump.wait_with_output().expect("it ends"));
    let dumped = cluster_dump::parse(&[vec![first], rest].concat());
    let dumped = dumped.into_iter().map(|((_, key), (value, _))| (key, Some(value.into())));
    assert!(dumped.eq(expected), "the dump is not the state at its start");
    data.check();
}

#[test]
fn digests_agree_while_the_collectors_move_values() {
    const KEYS: u64 = 100;
    let (cluster, mut data) = start(Settings { compare_interval_s: Some(1), ..three_nodes() });
    // The other keys make sure that there are survivors.
    data.put(0..KEYS);
    let mut next = KEYS;
    let mut overwrite = || {
        data.put((0..KEYS / 2).chain([next]));
        next += 1;
    };
    wait_for("the collector to move values", 1.., || {
        overwrite();
        cluster.node(1).metric(MOVED_BYTES).expect("the node runs")
    });
    let compared = || {
        let cores: Vec<_> = cluster.statuses().into_values().flat_map(|status| status.cores).collect();
        assert!(cores.iter().all(|core| core.counters.digest_differences == 0), "{cores:?}");
        cores.iter().map(|core| core.counters.digests_compared).sum::<u64>()
    };
    // The meta shard is compared too.
    wait_for("the replicas to be compared", compared() + 6.., || {
        overwrite();
        compared()
    });
    data.check();
}

#[test]
fn recover_keeps_the_values_of_the_last_disk() {
    const KEYS: u64 = 400;
    let (mut cluster, mut data) = start(Settings { shards: 2, cores: 2, ..three_nodes() });
    data.put(0..KEYS);
    data.put(0..KEYS / 2);
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    [2, 3].into_iter().for_each(|node| cluster.node_mut(node).wipe());
    cluster.node(1).run(0, "recover --yes");
    resume(&mut cluster, 1);
    data.reconnect(&cluster);
    data.check();

    // The recovered replicas need nothing of the former ones, and the new logs number their segments from the start.
    cluster.node(1).run(0, "recover --yes --delete-former");
    data.put(KEYS / 4..KEYS * 3 / 4);
    stop(&mut cluster, 1);
    resume(&mut cluster, 1);
    data.check();
}
