//! Tests of what is kept for a node that is absent, and of its return.

use raft::LogStorage;

use super::*;
use crate::cluster::backlog::CatchUp;
use crate::cluster::backup::wire::{Ask, Told};
use crate::cluster::backup::{Mode, Registration};
use crate::core::{Arrival, ReceivedSnapshot};
use crate::width::usize_of;

const KEY: &str = "k";
const MIB: u64 = 1 << 20;

/// Carries out a read on a disk with these writes.
pub(super) fn read(written: &[wal::WriteBatch], plan: &wal::ReadPlan) -> Vec<raft::Entry> {
    let read = |extent: &wal::ReadExtent| {
        let (start, end) = (usize_of(extent.offset_bytes), usize_of(extent.offset_bytes) + extent.len_bytes);
        let mut file = Vec::new();
        for batch in written.iter().filter(|batch| batch.segment == extent.segment) {
            let at = usize_of(batch.offset_bytes);
            if at < end && at + batch.len_bytes > start {
                file.resize(file.len().max(at + batch.len_bytes), 0);
                batch.encode_into(&mut file[at..at + batch.len_bytes]);
            }
        }
        file[start..end].to_vec()
    };
    let entries = plan.decode(&Vec::from_iter(plan.extents().iter().map(read))).unwrap();
    entries.into_iter().map(crate::convert::raft_entry).collect()
}

/// Returns a cluster with short logs, whose shards seem to have `data_bytes` each.
fn started(data_bytes: u64) -> Cluster {
    let settings = Settings { log_bytes_max: 256 << 10, wal_retain_bytes: 4 * MIB, ..Settings::default() };
    let mut cluster = Cluster::with(settings);
    for node in &mut cluster.nodes {
        let history = node.core.history_mut();
        (history.bytes_max, history.data_bytes) =
            (64 * MIB, (0..=SHARDS).map(|shard| (shard, data_bytes)).collect());
    }
    cluster.pass(20_000);
    cluster
}

/// Writes about so many MiB to one shard.
fn write(cluster: &mut Cluster, mib: u64) {
    for round in 0..mib * 128 {
        assert!(cluster.do_at_leader(KEY, put(KEY, &format!("{round:8192}"))).is_ok());
        cluster.pass(if round % 4 == 0 { 50 } else { 0 });
    }
    cluster.pass(500);
}

/// Returns the largest log and the largest history of the nodes that are connected.
fn sizes(cluster: &Cluster) -> (u64, u64) {
    let nodes = cluster.nodes.iter().filter(|node| !cluster.cut.contains(&node.core.config.node));
    let wals = nodes.map(|node| node.core.log.wal.borrow());
    wals.fold((0, 0), |(log, history), wal| (wal.used_bytes().max(log), wal.history_bytes().max(history)))
}

/// Lets a node catch up, and returns the number of its snapshots.
fn bring_back(cluster: &mut Cluster, node: u64) -> u64 {
    cluster.cut.clear();
    cluster.pass(5_000);
    assert!(cluster.read_at(node, KEY, 200).is_some());
    assert!(sizes(cluster).1 <= MIB, "only followers of idle shards still keep a segment");
    cluster.pass(30_000);
    assert_eq!(sizes(cluster).1, 0);
    cluster.node(node).core.counters.snapshots_installed
}

#[test]
fn healthy_cluster_keeps_no_history() {
    let mut cluster = started(100 * MIB);
    for _ in 0..10 {
        write(&mut cluster, 1);
        assert_eq!(sizes(&cluster).1, 0);
    }
}

#[test]
fn node_that_returns_gets_only_entries() {
    for was_leader in [false, true] {
        let mut cluster = started(100 * MIB);
        let leader = cluster.leader_of(KEY);
        let away = if was_leader { leader } else { leader % 3 + 1 };
        cluster.lose(away);
        write(&mut cluster, 10);
        let (log, history) = sizes(&cluster);
        assert!(log <= 5 * MIB && history >= 8 * MIB, "{log} and {history} bytes");
        assert_eq!(bring_back(&mut cluster, away), 0);
    }
}

#[test]
fn follower_that_becomes_the_leader_has_the_history_too() {
    let mut cluster = started(100 * MIB);
    let leader = cluster.leader_of(KEY);
    let (away, next) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.lose(away);
    write(&mut cluster, 8);
    cluster.node(leader).events.push_back(Event::Shutdown);
    cluster.pass_until("the next leader", 3_000, |cluster| cluster.leader(shard_of(KEY)) == Some(next));
    cluster.cut.clear();
    cluster.pass(5_000);
    let [own, other] = [away, next].map(|node| cluster.node(node).shard(shard_of(KEY)).unwrap().applied);
    assert_eq!(own, other);
    assert_eq!(cluster.node(away).core.counters.snapshots_installed, 0);
}

#[test]
fn history_keeps_a_leadership_only_until_its_member_seems_dead() {
    let mut cluster = started(100 * MIB);
    let (shard, preferred) = (shard_of(KEY), cluster.leader_of(KEY));
    let (away, other) = (preferred % 3 + 1, (preferred + 1) % 3 + 1);
    cluster.lose(away);
    write(&mut cluster, 8);
    cluster.do_at_shard(shard, Op::Admin(AdminOp::TransferLeader { node: Some(other) })).unwrap();
    cluster.pass(300_000);
    assert_eq!(cluster.leader(shard), Some(other));
    cluster.pass_until("the leadership returns", 320_000, |cluster| cluster.leader(shard) == Some(preferred));
    assert_eq!(bring_back(&mut cluster, away), 0, "the preferred node has the history too");
}

#[test]
fn history_ends_when_a_snapshot_is_cheaper() {
    for was_leader in [false, true] {
        let mut cluster = started(6 * MIB);
        let leader = cluster.leader_of(KEY);
        let away = if was_leader { leader } else { leader % 3 + 1 };
        cluster.lose(away);
        write(&mut cluster, 12);
        // Idle shards keep the one segment with their entries.
        assert!(sizes(&cluster).1 <= MIB, "{:?}", sizes(&cluster));
        assert_eq!(bring_back(&mut cluster, away), 1);
    }
}

#[test]
fn history_gives_way_to_its_budget_and_to_a_full_disk() {
    let mut cluster = started(100 * MIB);
    let away = cluster.leader_of(KEY) % 3 + 1;
    cluster.lose(away);
    write(&mut cluster, 10);
    cluster.nodes.iter_mut().for_each(|node| node.core.history_mut().bytes_max = 3 * MIB);
    cluster.pass(250);
    assert!(sizes(&cluster).1 <= 3 * MIB);

    let mut cluster = started(100 * MIB);
    cluster.lose(away);
    write(&mut cluster, 10);
    cluster.nodes.iter_mut().for_each(|node| node.events.push_back(Event::DiskFull(true)));
    cluster.pass(300);
    assert_eq!(sizes(&cluster).1, 0);
}

#[test]
fn node_that_waits_for_a_snapshot_is_listed_and_gets_no_leadership() {
    let mut cluster = started(MIB);
    let preferred = Vec::from_iter((0..=SHARDS).map(|shard| cluster.leader(shard).unwrap()));
    let busy = cluster.leader_of(KEY);
    let away = *preferred.iter().find(|node| **node != busy).unwrap();
    cluster.lose(away);
    write(&mut cluster, 4);
    (cluster.holds_offers, cluster.cut) = (true, Vec::new());
    cluster.pass(15_000);
    assert!((0..=SHARDS).all(|shard| cluster.leader(shard) != Some(away)));
    let listed = |cluster: &mut Cluster| {
        let status = serde_json::from_slice(&cluster.node(busy).core.status_json()).unwrap();
        CatchUp::of([status].iter())
    };
    assert_eq!(listed(&mut cluster), [CatchUp { node: away, bytes_left: MIB, bytes_per_s: 0 }]);

    let (from, replica, offer) = cluster.held_offers.pop().unwrap();
    for second in 1..=20 {
        cluster.node(busy).core.history_mut().unsent_bytes =
            [((offer.shard, offer.to), MIB - second * 1000)].into();
        cluster.pass(1_000);
    }
    let [CatchUp { bytes_left, bytes_per_s, .. }] = listed(&mut cluster)[..] else { panic!("one node") };
    assert!(bytes_left == MIB - 20_000 && (800..=1000).contains(&bytes_per_s), "{bytes_left}, {bytes_per_s}");
    cluster.send_snapshot(from, replica, offer);
    cluster.pass_until("the leaderships return", 15_000, |cluster| {
        (0..=SHARDS).map(|shard| cluster.leader(shard)).eq(preferred.iter().copied().map(Some))
    });
    assert_eq!(listed(&mut cluster), []);
}

#[test]
fn transfer_outlasts_a_change_of_the_leader() {
    for is_complete in [true, false] {
        let mut cluster = started(4 * MIB);
        let (sender, shard) = (cluster.leader_of(KEY), shard_of(KEY));
        let (away, next) = (sender % 3 + 1, (sender + 1) % 3 + 1);
        cluster.lose(away);
        write(&mut cluster, 8);
        (cluster.holds_offers, cluster.cut) = (true, Vec::new());
        cluster.pass(15_000);
        let (_, replica, offer) = cluster.held_offers.pop().unwrap();
        let (meta, place) = cluster.node(sender).checkpoint(replica);
        let arrival = Arrival { shard, term: offer.term, index: meta.index.0 };
        cluster.node(away).core.handle(Event::SnapshotOffered(arrival));
        write(&mut cluster, 1);
        cluster.node(sender).events.push_back(Event::Shutdown);
        cluster.pass_until("the next leader", 3_000, |cluster| cluster.leader(shard) == Some(next));
        cluster.node(sender).core.history_mut().unsent_bytes = [((shard, offer.to), MIB)].into();
        write(&mut cluster, 2);
        cluster.pass(20_000);
        assert!(cluster.held_offers.is_empty(), "{:?}", cluster.held_offers);
        let listed = cluster.node(sender).core.history.progress.nodes();
        assert_eq!(Vec::from_iter(listed.iter().map(|it| (it.node, it.bytes_left))), [(away, MIB)]);
        if is_complete {
            let snapshot = ReceivedSnapshot { shard, meta, place };
            let (from, to, term) = (offer.from, offer.to, offer.term);
            cluster.node(away).core.handle(Event::SnapshotReceived { from, to, term, snapshot });
        }
        cluster.node(away).core.handle(Event::SnapshotEnded(arrival));
        cluster.pass(5_000);
        let [own, other] = [away, next].map(|node| cluster.node(node).shard(shard).unwrap().applied);
        assert_eq!((own == other, cluster.held_offers.is_empty()), (is_complete, is_complete));
    }
}

#[test]
fn writes_slow_down_for_a_snapshot_only_while_it_moves() {
    let mut cluster = started(MIB);
    let sender = cluster.leader_of(KEY);
    let (away, other) = (sender % 3 + 1, (sender + 1) % 3 + 1);
    cluster.lose(away);
    write(&mut cluster, 4);
    (cluster.holds_offers, cluster.cut) = (true, Vec::new());
    cluster.pass(15_000);
    let (_, _, offer) = cluster.held_offers.pop().unwrap();
    cluster.node(sender).core.history_mut().bytes_max = 96 * MIB;
    // The sender follows the shard of this key, whose entries fill the same segments.
    let second = (0..100).map(|it| it.to_string()).find(|key| cluster.leader_of(key) == other).unwrap();
    // The clients offer more than the budget.
    for tick in 0..260 {
        let unsent = [((offer.shard, offer.to), (280 - tick) * MIB)];
        cluster.node(sender).core.history_mut().unsent_bytes = unsent.into();
        for (node, key) in [(sender, KEY), (other, second.as_str())].repeat(4) {
            cluster.ask(node, put(key, &"x".repeat(60 << 10)), key);
        }
        cluster.pass(50);
    }
    let first = cluster.replica(sender, offer.shard).log().first_index();
    assert!(first.0 <= offer.index_min + 1, "the log continues from the snapshot");
    let slowing =
        |cluster: &mut Cluster| [sender, other].map(|it| cluster.node(it).core.throttle.is_active());
    assert_eq!(slowing(&mut cluster), [true; 2]);
    cluster.pass(9_000);
    assert_eq!(slowing(&mut cluster), [false; 2], "the transfer has stalled");
}

#[test]
fn follower_that_applies_nothing_keeps_logging_up_to_a_limit() {
    let mut cluster = Cluster::with(Settings { wal_retain_bytes: 6 * MIB, ..Settings::default() }).settled();
    let leader = cluster.leader_of(KEY);
    let (slow, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.hold_batches(&[slow]);
    write(&mut cluster, 4);
    cluster.cut.push(other);
    assert!(cluster.do_at_leader(KEY, put(KEY, "commits need it now")).is_ok());
    assert!(cluster.node(slow).core.lane.queued_bytes < 2 * MIB);
    cluster.cut.clear();
    write(&mut cluster, 4);
    assert!(cluster.node(slow).core.counters.appends_dropped > 0);
    cluster.apply_held(&[slow]);
    bring_back(&mut cluster, slow);
}

/// Registers a backup that has stored all entries of a key's shard. Returns its request for further ones.
fn follow(cluster: &mut Cluster, key: &str) -> impl Fn(u64) -> Ask + use<> {
    cluster.raise_level(FLOOR);
    let process = Registration::new(Mode::Continuous, 1, 1);
    let owner = operate(cluster, &Registration::op(Some(process))).unwrap().epoch;
    cluster.pass(500);
    let ask = move |after| Ask::Log { after, stored: Some(after), owner, restorable_ms: 0 };
    let stored = committed(cluster, key);
    cluster.do_at_shard(shard_of(key), ask(stored).op(shard_of(key))).unwrap();
    ask
}

fn committed(cluster: &mut Cluster, key: &str) -> u64 {
    let leader = cluster.leader_of(key);
    cluster.replica(leader, shard_of(key)).raft.committed().0
}

#[test]
fn new_leader_of_a_quiet_shard_has_the_entries_of_the_backup() {
    let quiet = (0..100).map(|it| it.to_string()).find(|key| shard_of(key) != shard_of(KEY)).unwrap();
    let shard = shard_of(&quiet);
    // In the second case, entries have left the log before there is a backup.
    for mib_before in [0, 6] {
        let mut cluster = started(100 * MIB);
        write(&mut cluster, mib_before);
        let (ask, stored) = (follow(&mut cluster, &quiet), committed(&mut cluster, &quiet));
        for _ in 0..6 {
            cluster.do_at_leader(&quiet, put(&quiet, "v")).unwrap();
            write(&mut cluster, 1);
        }
        let old = cluster.leader_of(&quiet);
        cluster.lose(old);
        cluster.pass(6_000);
        let told = Told::of(cluster.do_at_shard(shard, ask(stored).op(shard)).unwrap());
        assert!(matches!(told, Some(Told::Log { entries: Some(entries), .. }) if !entries.is_empty()));

        cluster.cut.clear();
        cluster.pass(5_000);
        let stored = committed(&mut cluster, &quiet);
        cluster.do_at_shard(shard, ask(stored).op(shard)).unwrap();
        cluster.pass(1_000);
        let has_history = |node: &super::cluster::Node| node.core.shards.replica(shard).log().has_history();
        assert!(!cluster.nodes.iter().any(has_history), "the followers hear what the backup has stored");
    }
}

#[test]
fn node_without_a_replica_tells_the_backup_that_it_lacks_the_entries() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() });
    let (shard, other) = (shard_of(KEY), cluster.leader_of(KEY) % 3 + 1);
    let [of_node, of_leader] = [None, Some(0)].map(|stored| {
        let id = cluster.ask_shard(
            other,
            Ask::Log { after: 0, stored, owner: 1, restorable_ms: 0 }.op(shard),
            shard,
        );
        cluster.settle();
        cluster.answer(other, id).expect("answered")
    });
    assert!(matches!(of_node.map(Told::of), Ok(Some(Told::Log { entries: None, .. }))));
    assert!(of_leader.is_err());
}
