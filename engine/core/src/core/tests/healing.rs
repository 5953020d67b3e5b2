//! Tests of replicas that cannot apply an entry. The simulator tests their repair.

use net::peer::repair::{Body, Repair};

use super::*;
use crate::cluster::backup::wire::{Ask, Told};
use crate::cluster::backup::{Mode, Registration};
use crate::cluster::stop_check::replicas_in;
use crate::core::{ShardStatus, Transfer};
use crate::machine::command::StoredKeyBuf;
use crate::store::{MemEngine, StorageEngine, Write, WriteSet};

/// Makes the record of the key `k` unreadable on a node.
pub(super) fn damage(cluster: &mut Cluster, node: u64) {
    let engine = &cluster.replica(node, shard_of("k")).engine;
    let key = StoredKeyBuf::new(0, slot_of(b"k"), b"k");
    let items = engine.scan(&[], &[0xff], usize::MAX, usize::MAX).unwrap().items;
    let mut writes: Vec<_> = items.iter().map(|(key, value)| Write::Put { key, value }).collect();
    writes.push(Write::Put { key: key.as_bytes(), value: b"junk" });
    // A write would advance the applied position.
    let (copy, folder) = (MemEngine::new(), tempfile::tempdir().unwrap());
    copy.apply(&WriteSet { shared: &[], applied: engine.applied().unwrap(), writes: &writes }).unwrap();
    let place = folder.path().join("copy");
    copy.create_checkpoint(&place).unwrap();
    engine.install_checkpoint(&place).unwrap();
}

/// Returns a write that needs the value of `k`, and also puts `{k}other`.
pub(super) fn swap(consistency: WriteConsistency) -> Op {
    let mutations = vec![
        Mutation::Put { key: bytes("{k}other"), value: bytes("v"), ttl_ms: None },
        Mutation::CompareAndSwap { key: bytes("k"), expected: Expected::Absent, new: Some(bytes("v")) },
    ];
    Op::Write { session: None, consistency, mutations }
}

/// Checks that the leader gives up on a swap, says so, and continues.
fn gives_up(cluster: &mut Cluster, consistency: WriteConsistency) {
    let leader = cluster.leader_of("k");
    damage(cluster, leader);
    let id = cluster.ask(leader, swap(consistency), "k");
    cluster.pass(5_000);
    let answer = cluster.answer(leader, id);
    assert!(matches!(answer, Some(Err(Refusal::Conflict { .. }))), "{answer:?}");
    assert_eq!(cluster.read("{k}other"), None);
    cluster.do_at_leader("k", put("k", "new")).unwrap();
    assert_eq!(cluster.read("k").unwrap(), "new");
}

#[test]
fn single_replica_acknowledges_no_write_that_it_gives_up_on() {
    for consistency in [WriteConsistency::Strong, WriteConsistency::Leader, WriteConsistency::Eventual] {
        gives_up(&mut Cluster::with(Settings { nodes: 1, ..Settings::default() }), consistency);
    }
}

#[test]
fn halted_single_voter_removes_a_learner_without_data() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() }).with_level(FLOOR);
    let (shard, leader) = (shard_of("k"), cluster.leader_of("k"));
    cluster.holds_offers = true;
    cluster.do_at_leader("k", put("k", "v")).unwrap();
    cluster.pass(1_000);
    let now = cluster.now;
    let replica = cluster.replica(leader, shard);
    replica.engine.flush().unwrap();
    replica.on_durable(replica.raft.applied(), now);
    replica.compact_to(replica.raft.applied());
    operate(&mut cluster, &ClusterOp::Move { shard, nodes: vec![leader % 3 + 1], dry_run: false }).unwrap();
    cluster.pass_until("the learner needs a snapshot", 30_000, |cluster| !cluster.held_offers.is_empty());
    gives_up(&mut cluster, WriteConsistency::Strong);
}

#[test]
fn halted_follower_leaves_entries_in_the_log() {
    let mut cluster = Cluster::new().settled();
    cluster.loses_repairs = true;
    let follower = cluster.leader_of("k") % 3 + 1;
    damage(&mut cluster, follower);
    cluster.do_at_leader("k", swap(WriteConsistency::Strong)).unwrap();
    cluster.pass(500);
    for _ in 0..20 {
        cluster.do_at_leader("k", put("{k}other", "v")).unwrap();
        cluster.pass(200);
    }
    cluster.pass(500);
    let replica = cluster.replica(follower, shard_of("k"));
    assert!(replica.apply.is_halted());
    assert!(replica.raft.committed().distance_from(replica.apply.entries.back().unwrap().index) >= 20);
    assert_eq!(replica.members.index, replica.raft.committed(), "it follows the changes of members");
}

#[test]
fn halted_single_voter_gives_up_when_its_silent_learner_is_moved_away() {
    let mut cluster = Cluster::with(Settings { replicas: 1, ..Settings::default() }).with_level(FLOOR);
    let process = Registration::new(Mode::Continuous, 1, 1);
    let owner = operate(&mut cluster, &Registration::op(Some(process))).unwrap().epoch;
    let (shard, leader) = (shard_of("k"), cluster.leader_of("k"));
    let learner = (1..=3).find(|node| *node != leader && Some(*node) != cluster.leader(0)).unwrap();
    cluster.do_at_leader("k", put("k", "v")).unwrap();
    operate(&mut cluster, &ClusterOp::Move { shard, nodes: vec![learner], dry_run: false }).unwrap();
    cluster.pass_until("the shard has a learner", 30_000, |cluster| {
        !cluster.replica(leader, shard).members.conf.learners.is_empty()
    });
    cluster.cut = vec![learner];
    let after = cluster.replica(leader, shard).raft.committed().0;
    let shipped = |cluster: &mut Cluster| {
        let ask = Ask::Log { after, stored: Some(after), owner, restorable_ms: 0 };
        match Told::of(cluster.do_at_shard(shard, ask.op(shard)).unwrap()) {
            Some(Told::Log { entries, .. }) => entries,
            other => panic!("{other:?}"),
        }
    };
    damage(&mut cluster, leader);
    cluster.ask(leader, swap(WriteConsistency::Strong), "k");
    cluster.pass(5_000);
    let is_halted = |cluster: &mut Cluster| cluster.replica(leader, shard).apply.is_halted();
    assert!(is_halted(&mut cluster), "the learner may still have the value");
    assert_eq!(shipped(&mut cluster), Some(Vec::new()), "a restore would execute the entry");
    operate(&mut cluster, &ClusterOp::Move { shard, nodes: vec![leader], dry_run: false }).unwrap();
    cluster.pass_until("the replica gives up", 30_000, |cluster| !is_halted(cluster));
    assert_eq!(shipped(&mut cluster), None, "the backup needs a new base");
    assert_eq!(cluster.read("{k}other"), None);
}

#[test]
fn halted_followers_found_the_child_without_data() {
    let mut cluster = Cluster::at_level(FLOOR).settled();
    let (shard, leader, child) = (shard_of("k"), cluster.leader_of("k"), SHARDS + 1);
    let followers = Vec::from_iter((1..=3).filter(|node| *node != leader));
    for node in &followers {
        damage(&mut cluster, *node);
        cluster.hold_batches(&[*node]);
    }
    cluster.do_at_leader("k", swap(WriteConsistency::Strong)).unwrap();
    let meta_leader = cluster.leader(META_SHARD).unwrap();
    let split = Op::Cluster(ClusterOp::Split { shard, at: None, dry_run: false });
    cluster.ask_shard(meta_leader, split, META_SHARD);
    // The followers meet their damage only when the leader has passed the split.
    let pass_others = |cluster: &mut Cluster, node: u64| {
        let held = cluster.node(node).held_batches.take().unwrap_or_default();
        let (own, others): (Vec<_>, Vec<_>) = held.into_iter().partition(|it| it.replica.shard == shard);
        cluster.node(node).held_batches = Some(own);
        cluster.node(node).perform(Effect::Apply(others));
    };
    cluster.pass_until("the leader has a child", 20_000, |cluster| {
        followers.iter().for_each(|node| pass_others(cluster, *node));
        super::split::report_intact(cluster, shard);
        cluster.node(leader).shard(child).is_some()
    });
    for node in &followers {
        cluster.apply_held(&[*node]);
    }
    cluster.pass_until("all replicas of both shards apply", 60_000, |cluster| {
        let follows =
            |status: ShardStatus| !status.halted && status.applied > 0 && status.applied == status.committed;
        cluster
            .nodes
            .iter()
            .all(|node| [shard, child].into_iter().all(|it| node.shard(it).is_some_and(follows)))
    });
}

#[test]
fn status_shows_a_copy_as_a_repair_until_several_have_failed() {
    let mut cluster = Cluster::new();
    cluster.holds_offers = true;
    cluster.pass(20_000);
    let (shard, leader) = (shard_of("k"), cluster.leader_of("k"));
    let follower = leader % 3 + 1;
    let from = cluster.replica(follower, shard).raft.id().0;
    let id = cluster.replica(leader, shard).id;
    let is_repairing = |core: &crate::core::Core| {
        let status: serde_json::Value = serde_json::from_slice(&core.status_json()).unwrap();
        replicas_in(&status).any(|(_, it)| it["soundness"]["is_repairing"] == true)
    };
    for attempt in 0..6 {
        cluster.do_at_leader("k", put("k", "v")).unwrap();
        let core = &mut cluster.node(leader).core;
        let repair = Repair { shard, from, body: Body::WantsCopy { index: 0 } };
        core.heal(|healer, shards, parts| healer.on_message(follower, repair, shards, parts));
        assert_eq!(is_repairing(core), attempt < 5, "{attempt}");
        core.heal(|healer, shards, parts| healer.on_sent((id, from), Transfer::Broken, shards, parts));
        assert!(!is_repairing(core));
        cluster.pass(1_500);
    }
}
