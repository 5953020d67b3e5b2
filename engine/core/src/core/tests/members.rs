//! Tests of replicas that are added, removed and sent snapshots, on request of operators or after disks were
//! lost.

use std::collections::BTreeMap;

use net::map::NodeInfo;
use net::protocol::MemberRole;

use super::cluster::store_of;
use super::*;
use crate::core::local::local;

fn admin(cluster: &mut Cluster, shard: u32, op: AdminOp) -> Result<Answer, Refusal> {
    cluster.do_at_shard(shard, Op::Admin(op))
}

fn voters(cluster: &mut Cluster, shard: u32) -> Vec<u64> {
    let description = cluster.describe(shard);
    let voters = description.members.iter().filter(|member| member.role == MemberRole::Voter);
    let mut nodes: Vec<u64> = voters.map(|member| member.node).collect();
    nodes.sort_unstable();
    assert!(!description.joint && nodes.len() == description.members.len(), "{description:?}");
    nodes
}

fn settled(cluster: &mut Cluster, shard: u32, wanted: &[u64]) -> bool {
    if cluster.leader(shard).is_none() {
        return false;
    }
    let description = cluster.describe(shard);
    let mut nodes: Vec<u64> = description.members.iter().map(|member| member.node).collect();
    nodes.sort_unstable();
    !description.joint
        && nodes == wanted
        && description.members.iter().all(|member| member.role == MemberRole::Voter)
}

fn fill(cluster: &mut Cluster, from: usize, count: usize) {
    for number in from..from + count {
        let key = format!("key{number}");
        assert_written(cluster.do_at_leader(&key, put(&key, &format!("value{number}"))));
    }
}

fn read_all(cluster: &mut Cluster, node: u64, count: usize) {
    for number in 0..count {
        let key = format!("key{number}");
        assert_eq!(
            cluster.read_at(node, &key, 100).as_deref(),
            Some(format!("value{number}").as_str()),
            "{key} at node {node}"
        );
    }
}

/// Creates four nodes; three of them have a replica of each shard.
fn four() -> Cluster {
    Cluster::with(Settings { nodes: 4, replicas: 3, ..Settings::default() })
}

#[test]
fn a_node_that_lost_its_disk_is_rebuilt_while_the_shards_serve() {
    let mut cluster = Cluster::new();
    fill(&mut cluster, 0, 40);
    cluster.wipe(2, 77);
    cluster
        .pass_until("leaders", 10_000, |cluster| (0..=SHARDS).all(|shard| cluster.leader(shard).is_some()));
    fill(&mut cluster, 40, 20);
    cluster.pass_until("every shard has three voters", 30_000, |cluster| {
        (0..=SHARDS).all(|shard| {
            settled(cluster, shard, &[1, 2, 3])
                && cluster.describe(shard).members.iter().any(|member| {
                    member.raft_id == replica_id::raft_id(2, 77) && member.is_active && member.lag == 0
                })
        })
    });
    cluster.pass(10_000);
    read_all(&mut cluster, 2, 60);
    // Without node 1, the majority includes the new replica.
    cluster.lose(1);
    fill(&mut cluster, 60, 10);
}

#[test]
fn a_node_wiped_again_before_it_was_rebuilt_is_rebuilt_all_the_same() {
    let mut cluster = Cluster::new();
    fill(&mut cluster, 0, 20);
    cluster.wipe(3, 5);
    cluster.pass(2_050);
    cluster.wipe(3, 6);
    cluster.pass_until("every shard has three voters", 60_000, |cluster| {
        (0..=SHARDS).all(|shard| {
            settled(cluster, shard, &[1, 2, 3])
                && cluster
                    .describe(shard)
                    .members
                    .iter()
                    .any(|member| member.raft_id == replica_id::raft_id(3, 6))
        })
    });
}

#[test]
fn replica_without_members_lists_the_other_placed_nodes() {
    let mut cluster = Cluster::idle(Settings::default());
    let core = &mut cluster.node(2).core;
    core.cluster.shard_reports.reports.clear();
    core.shards.replica_mut(1).members.conf = raft::ConfState::default();
    core.cluster.follow_group(1, &mut local!(core));
    assert_eq!(
        Vec::from_iter(core.cluster.map.shards[1].replicas.iter().map(|replica| replica.node)),
        [1, 3]
    );
}

/// Node 2 has set replicas of these shards aside, which knew these commit indexes.
fn set_aside(cluster: &mut Cluster, replicas: BTreeMap<u32, u64>) {
    let core = &mut cluster.node(2).core;
    for (shard, commit) in &replicas {
        let state = wal::StreamState { commit: *commit, ..wal::StreamState::default() };
        core.log.wal.borrow_mut().set_state(wal::StreamId(replica_id::stream_id(*shard, 77)), state);
    }
    core.keep_lost(replicas.into_keys().collect());
}

#[test]
fn a_replica_that_is_set_aside_stays_until_another_one_knows_as_much() {
    let mut cluster = Cluster::new();
    let shard = shard_of("key0");
    let commit = cluster.describe(shard).committed + 10;
    set_aside(&mut cluster, [(shard, commit)].into());
    cluster.pass(5_000);
    assert!(cluster.node(2).forgotten.is_empty());
    (0..10).for_each(|_| fill(&mut cluster, 0, 1));
    cluster.pass(5_000);
    assert_eq!(cluster.node(2).forgotten, [shard]);
}

#[test]
fn replica_that_is_set_aside_stays_although_room_is_wanted_and_a_snapshot_is_offered() {
    let mut cluster = Cluster::new();
    let shard = shard_of("key0");
    // No replica reaches this commit index.
    set_aside(&mut cluster, [(shard, 1_000_000)].into());
    let core = &mut cluster.node(2).core;
    core.history_mut().is_room_wanted = true;
    core.handle(Event::SnapshotOffered(crate::core::Arrival { shard, term: 1, index: 1 }));
    cluster.pass(2_000);
    assert!(cluster.node(2).forgotten.is_empty());
}

#[test]
fn a_member_that_is_set_aside_stays_while_a_former_one_speaks_for_its_node() {
    let mut cluster = Cluster::new();
    fill(&mut cluster, 0, 20);
    let is_member = |cluster: &mut Cluster, shard: u32| {
        let id = replica_id::raft_id(2, 77);
        cluster.describe(shard).members.iter().any(|member| member.raft_id == id)
    };
    cluster.wipe(2, 77);
    cluster.pass_until("node 2 has other replicas", 60_000, |cluster| {
        (0..=SHARDS).all(|shard| settled(cluster, shard, &[1, 2, 3]) && is_member(cluster, shard))
    });
    let committed: Vec<u64> = (0..=SHARDS).map(|shard| cluster.describe(shard).committed).collect();
    // The node takes them for damaged, and runs the ones that they had replaced.
    cluster.wipe(2, replica_id::FOUNDING);
    set_aside(&mut cluster, (0..).zip(committed).collect());
    cluster.pass_until("they are replaced", 60_000, |cluster| {
        let forgotten = cluster.node(2).forgotten.clone();
        for shard in &forgotten {
            assert!(!is_member(cluster, *shard), "a member of shard {shard} is gone");
        }
        forgotten.len() > usize::try_from(SHARDS).unwrap()
    });
    assert_eq!(cluster.node(2).destroyed, []);
}

#[test]
fn a_follower_whose_entries_are_gone_gets_a_snapshot_and_follows_again() {
    let mut cluster = Cluster::with(Settings { log_bytes_max: 64 << 10, ..Settings::default() }).settled();
    cluster.lose(3);
    let large = "x".repeat(1000);
    for round in 0..300 {
        for number in 0..20 {
            let key = format!("key{number}");
            let done = cluster.do_at_leader(&key, put(&key, &format!("{round}{large}")));
            assert!(done.is_ok(), "{done:?}");
        }
        cluster.pass(50);
    }
    for shard in 1..=SHARDS {
        let description = cluster.describe(shard);
        assert!(description.log_bytes < 6 * (64 << 10), "{description:?}");
        assert!(description.first_index > 1);
    }
    cluster.cut.clear();
    cluster.pass_until("node 3 follows", 20_000, |cluster| {
        (1..=SHARDS).all(|shard| cluster.describe(shard).members.iter().all(|member| member.lag == 0))
    });
    assert!(cluster.node(3).core.status().counters.snapshots_installed > 0);
    cluster.pass(5_000);
    let read = cluster.read_at(3, "key7", 200);
    assert_eq!(read, Some(format!("299{large}")));
}

#[test]
fn a_dead_follower_never_pins_the_disk() {
    let settings = Settings { log_bytes_max: 128 << 10, wal_retain_bytes: 6 << 20, ..Settings::default() };
    let mut cluster = Cluster::with(settings);
    cluster.lose(2);
    let large = "x".repeat(8000);
    // The oldest segment contains one entry of each shard; afterwards only one shard writes.
    fill(&mut cluster, 0, 30);
    let mut most = 0;
    for round in 0..4_000 {
        assert!(cluster.do_at_leader("k", put("k", &large)).is_ok());
        if round % 4 == 0 {
            cluster.pass(50);
        }
        most = most.max(cluster.node(1).core.status().wal_disk_bytes);
        most = most.max(cluster.node(3).core.status().wal_disk_bytes);
    }
    assert!(most < 16 << 20, "32 MB were written, and {most} bytes of log kept");
}

/// Places a shard on exactly these nodes.
fn place(cluster: &mut Cluster, shard: u32, nodes: &[u64]) {
    let op = ClusterOp::Move { shard, nodes: nodes.to_vec(), dry_run: false };
    operate(cluster, &op).expect("the nodes are there");
}

#[test]
fn a_replica_moves_to_another_node_and_the_old_one_goes() {
    let mut cluster = four();
    fill(&mut cluster, 0, 40);
    let shard = shard_of("key1");
    let before = voters(&mut cluster, shard);
    let fresh = (1..=4).find(|node| !before.contains(node)).unwrap();
    place(&mut cluster, shard, &[1, 2, 3, 4]);
    cluster.pass_until("four voters", 20_000, |cluster| settled(cluster, shard, &[1, 2, 3, 4]));
    fill(&mut cluster, 40, 10);
    let leader = cluster.leader(shard).unwrap();
    let leaves = *before.iter().find(|node| **node != leader).unwrap();
    let left: Vec<u64> = (1..=4).filter(|node| *node != leaves).collect();
    place(&mut cluster, shard, &left);
    cluster.pass_until("three voters", 20_000, |cluster| settled(cluster, shard, &left));
    cluster.pass_until("the removed replica is gone", 20_000, |cluster| {
        cluster.node(leaves).destroyed.contains(&(shard, replica_id::FOUNDING))
    });
    assert!(cluster.node(leaves).shard(shard).is_none());
    fill(&mut cluster, 50, 10);
    let map = cluster.node(fresh).core.map();
    let listed: Vec<u64> =
        map.shards[usize::try_from(shard).unwrap()].replicas.iter().map(|it| it.node).collect();
    assert_eq!(listed, left);
    assert!(map.into_routing().is_ok());
    // The removed node has no data of the shard any more, so it refuses even stale reads.
    let id = cluster.ask_shard(leaves, get("key1", ReadConsistency::Stale), shard);
    cluster.settle();
    assert!(matches!(cluster.answer(leaves, id), Some(Err(Refusal::NotLeader { .. }))));
}

#[test]
fn a_group_shrinks_to_two_only_after_its_new_voter_votes() {
    let (mut cluster, shard) = (Cluster::new(), 1);
    let voters = |cluster: &mut Cluster| {
        let conf = &cluster.replica(1, shard).members.conf;
        crate::cluster::placement::voter_nodes(conf)
    };
    place(&mut cluster, shard, &[1, 3]);
    cluster.pass(20_000);
    assert!(settled(&mut cluster, shard, &[1, 3]) && cluster.leader(shard) == Some(1));
    place(&mut cluster, shard, &[1, 2]);
    cluster.pass_until("node 2 votes", 30_000, |cluster| voters(cluster).contains(&2));
    assert_eq!(voters(&mut cluster).len(), 3);
    cluster.pass_until("two voters", 30_000, |cluster| settled(cluster, shard, &[1, 2]));
}

#[test]
fn a_leader_that_is_moved_away_hands_over_and_never_leads_again() {
    let mut cluster = four();
    cluster.pass(20_000);
    let shard = 2;
    let members = voters(&mut cluster, shard);
    let fresh = (1..=4).find(|node| !members.contains(node)).unwrap();
    // First a new node takes its place, then none.
    for joins in [Some(fresh), None] {
        let before = voters(&mut cluster, shard);
        let leader = cluster.leader(shard).unwrap();
        let mut left: Vec<u64> = before.into_iter().filter(|node| *node != leader).chain(joins).collect();
        left.sort_unstable();
        place(&mut cluster, shard, &left);
        let mut has_handed_over = false;
        cluster.pass_until("the leader is gone", 40_000, |cluster| {
            let leads = cluster.leader(shard) == Some(leader);
            assert!(!has_handed_over || !leads, "node {leader} leads again");
            has_handed_over |= cluster.leader(shard).is_some() && !leads;
            settled(cluster, shard, &left) && cluster.node(leader).shard(shard).is_none()
        });
        cluster.pass(10_000);
        assert_eq!(cluster.leader(shard), Some(left[0]), "the first of its nodes leads");
    }
}

#[test]
fn what_the_group_does_not_allow_is_refused_with_the_reason() {
    let mut cluster = four();
    let shard = 1;
    let members = voters(&mut cluster, shard);
    let outside = (1..=4).find(|node| !members.contains(node)).unwrap();
    let answer = admin(&mut cluster, shard, AdminOp::TransferLeader { node: Some(outside) });
    assert!(matches!(answer, Err(Refusal::Conflict { .. })), "{answer:?}");
    for nodes in [vec![], vec![1, 9], vec![1, 1]] {
        let answer = operate(&mut cluster, &ClusterOp::Move { shard, nodes, dry_run: false });
        assert!(matches!(answer, Err(Refusal::Conflict { .. })), "{answer:?}");
    }
    let leader = cluster.leader(shard).unwrap();
    let follower = *members.iter().find(|node| **node != leader).unwrap();
    admin(&mut cluster, shard, AdminOp::TransferLeader { node: Some(follower) }).unwrap();
    cluster.pass_until("it leads", 2_000, |cluster| cluster.leader(shard) == Some(follower));
    let snapshot = admin(&mut cluster, shard, AdminOp::TakeSnapshot);
    assert!(matches!(snapshot, Ok(Answer::AdminAccepted(_))), "{snapshot:?}");
    assert!(cluster.describe(shard).snapshot.is_some());
    assert!(admin(&mut cluster, shard, AdminOp::Compact).is_ok());
}

#[test]
fn an_invitation_of_nobody_leaves_no_replica_behind() {
    let mut cluster = four();
    let shard = 1;
    let members = voters(&mut cluster, shard);
    let outside = (1..=4).find(|node| !members.contains(node)).unwrap();
    // A leader's invitation arrives late: the replica is no longer wanted.
    let body = net::peer::GroupBody::Invite;
    let message =
        net::peer::GroupMessage { group: shard, from: members[0], to: outside, term: 1, body, time_ms: None };
    let event = Event::Peer { node: members[0], core: 0, messages: vec![message] };
    cluster.node(outside).events.push_back(event);
    cluster.pass(100);
    assert!(cluster.node(outside).shard(shard).is_some(), "it was made");
    cluster.pass_until("it is gone again", 20_000, |cluster| cluster.node(outside).destroyed.len() == 1);
    cluster.pass(5_000);
    assert!(cluster.node(outside).shard(shard).is_none());
    assert_eq!(voters(&mut cluster, shard), members);
}

#[test]
fn a_name_that_is_in_use_is_given_to_nobody_else() {
    let mut cluster = Cluster::new();
    // Wait until every shard is led by its preferred leader.
    cluster.pass(20_000);
    let leader = cluster.leader(META_SHARD).expect("elected");
    let other = leader % 3 + 1;
    let join = |cluster: &mut Cluster, id: u64, store: u64| {
        let known = cluster.node(leader).core.map().node(id).cloned().expect("one of three");
        let op = Op::Cluster(ClusterOp::Join { node: NodeInfo { store, ..known } });
        loop {
            let asked = cluster.ask_shard(leader, op.clone(), META_SHARD);
            cluster.pass(200);
            // The leader is busy while the controller is changing the map.
            match cluster.answer(leader, asked).expect("answered") {
                Err(Refusal::Busy { .. }) => {}
                answer => return answer,
            }
        }
    };
    let store_in_map =
        |cluster: &mut Cluster, id: u64| cluster.node(leader).core.map().node(id).unwrap().store;
    let refused = |answer: Result<Answer, Refusal>| match answer {
        Err(Refusal::Conflict { why }) => {
            assert!(why.contains("another node.id") && why.contains("stop"), "{why}")
        }
        other => panic!("{other:?}"),
    };
    let vote_hold = Nanos::from_millis(500);
    let linked = Event::PeerLinked { node: other, vote_hold, store: store_of(other), level: Level(8) };
    cluster.node(leader).events.push_back(linked);
    cluster.settle();
    refused(join(&mut cluster, other, 7));
    // Nor is the id of the deciding node available.
    refused(join(&mut cluster, leader, 7));
    assert_eq!((store_in_map(&mut cluster, other), store_in_map(&mut cluster, leader)), (0, 0));
    // The nodes themselves may report their data directories, and operators may describe the nodes.
    for (id, store) in [(other, store_of(other)), (leader, store_of(leader)), (other, 0)] {
        let answer = join(&mut cluster, id, store);
        assert!(answer.is_ok(), "{id} {store}: {answer:?}");
    }
    assert_eq!(store_in_map(&mut cluster, other), store_of(other));
    // The connection to the node is lost, so it is not known yet whether its process has stopped.
    cluster.node(leader).events.push_back(Event::PeerLost { node: other, is_connected: false });
    cluster.settle();
    let answer = join(&mut cluster, other, 7);
    assert!(
        matches!(&answer, Err(Refusal::Unavailable { why }) if why.contains("a moment ago")),
        "{answer:?}"
    );
    cluster.cut.push(other);
    cluster.pass(1_000);
    assert!(join(&mut cluster, other, 7).is_err(), "a pause is no end");
    cluster.pass(1_500);
    assert!(join(&mut cluster, other, 7).is_ok(), "its disk was lost");
    assert_eq!(store_in_map(&mut cluster, other), 7);
}

#[test]
fn preferred_leaders_win_the_first_election_although_one_starts_late() {
    let mut cluster = Cluster::idle(Settings::default());
    cluster.node(2).asleep = true;
    cluster.pass(300);
    cluster.node(2).asleep = false;
    cluster.pass(1_500);
    for shard in 0..=SHARDS {
        assert_eq!(cluster.leader(shard), Some(u64::from(shard) % 3 + 1), "shard {shard}");
    }
}
