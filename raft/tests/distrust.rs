//! Messages that no correct node sends, and a disk that is older than the node's last run.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::testing::Cluster;
use raft::{
    ConfChange, ConfChangeStep, ConfState, Config, Index, MemStorage, Message, MessageBody, NodeId, RawNode,
    Role, Round, StepError, Term,
};

use crate::node::*;

fn refuses(node: &mut RawNode<MemStorage>, from: u64, term: u64, body: MessageBody) -> StepError {
    let before = (node.term(), node.committed(), node.leader());
    let error = node.step(Message { from: NodeId(from), to: NodeId(1), term: Term(term), body }, NOW);
    assert_eq!((node.term(), node.committed(), node.leader()), before, "a refused message changes nothing");
    error.expect_err("an absurd message")
}

fn heartbeat(commit: u64, round: u64) -> MessageBody {
    MessageBody::Heartbeat { commit: Index(commit), round: Round(round) }
}

#[test]
fn a_term_that_no_election_leads_to_is_not_entered() {
    for term in [(1 << 32) + 3, 1 << 40, (1 << 63) - 1, u64::MAX] {
        let mut node = node(3, &[1, 1], 2);
        for body in [heartbeat(0, 1), vote(2, 1), REFUSED, append((2, 1), &[], 2), MessageBody::TimeoutNow] {
            let error = refuses(&mut node, 2, term, body);
            assert!(matches!(error, StepError::TermTooFar { .. } | StepError::Malformed { .. }), "{error}");
        }
        assert!(sync(&mut node).is_empty(), "nothing is said or written");
    }
}

#[test]
fn nodes_with_distant_terms_converge() {
    // This node accepted two jumps of the term.
    let far = 2 << 32;
    let mut ahead = node(3, &[1, 1], far);
    let mut term = 2;
    for _ in 0..4 {
        step(&mut ahead, 2, term, heartbeat(0, 1));
        let [answer] = &sync(&mut ahead)[..] else { panic!("one answer") };
        assert!(answer.term.0 - term <= 1 << 32, "the other accepts the step");
        term = answer.term.0;
    }
    assert_eq!(term, far);
    // A node that is much too far ahead does not end the leaderships of the others forever.
    let mut lost = node(3, &[1, 1], (1 << 63) - 1);
    step(&mut lost, 2, 2, heartbeat(0, 1));
    assert!(sync(&mut lost).is_empty());
    // If all nodes are that far ahead, the group continues from there.
    elect(&mut lost, &[2]);
    assert_eq!(lost.term(), Term(1 << 63));
}

#[test]
fn a_new_node_accepts_a_distant_term_from_two_nodes() {
    let conf_state = ConfState { voters: vec![NodeId(2), NodeId(3)], ..ConfState::default() };
    let mut node = start(MemStorage::new(), conf_state, (0, 0), 0);
    let far = (1 << 63) + 9;
    assert!(matches!(refuses(&mut node, 2, far, heartbeat(0, 1)), StepError::TermTooFar { .. }));
    step(&mut node, 2, far, heartbeat(0, 2));
    assert_eq!((node.term(), node.leader()), (Term(far), Some(NodeId(2))));
}

#[test]
fn a_commit_past_the_log_needs_a_leader_that_a_quorum_follows() {
    let mut node = node(3, &[1, 1], 1);
    step(&mut node, 2, 1, heartbeat(9, 1));
    let asked = |node: &mut RawNode<MemStorage>| {
        let sent = bodies(sync(node));
        sent.iter().find_map(|body| match body {
            MessageBody::ReadIndex { context } => Some(*context),
            _ => None,
        })
    };
    let context = asked(&mut node).expect("a question to the leader");
    assert_eq!((node.committed(), node.lost_up_to()), (Index(0), None), "nothing changes meanwhile");
    // The answer belongs to another question, or the leader has not committed the entry.
    for (context, index) in [(context ^ 1, Some(Index(9))), (context, Some(Index(2)))] {
        step(&mut node, 2, 1, MessageBody::ReadIndexResponse { context, index });
        assert_eq!(node.lost_up_to(), None);
    }
    step(&mut node, 2, 1, heartbeat(9, 2));
    let context = asked(&mut node).expect("another question");
    step(&mut node, 2, 1, MessageBody::ReadIndexResponse { context, index: Some(Index(9)) });
    assert_eq!(node.lost_up_to(), Some(Index(9)));
    node.campaign();
    assert_eq!(node.role(), Role::Follower, "it must not lead");
    // The node votes as if it still had the entries that it acknowledged.
    for (term, last, answer) in [(2, 5, REFUSED), (3, 9, GRANTED)] {
        step(&mut node, 3, term, vote(last, 1));
        assert_eq!(bodies(sync(&mut node)), [answer]);
    }
}

fn group() -> Cluster {
    let configs = (1..=3).map(|id| Config::new(NodeId(id))).collect();
    let voters = (1..=3).map(NodeId).collect();
    let mut cluster = Cluster::new(configs, ConfState { voters, ..ConfState::default() }, BTreeMap::new(), 1);
    cluster.campaign(NodeId(1));
    cluster.settle();
    cluster
}

fn write(cluster: &mut Cluster, count: u32) {
    for number in 0..count {
        cluster.propose(NodeId(1), Bytes::from(format!("command {number}"))).unwrap();
        cluster.settle();
    }
}

#[test]
fn an_old_copy_of_a_disk_is_brought_up_to_date() {
    let (one, three) = (NodeId(1), NodeId(3));
    let mut cluster = group();
    write(&mut cluster, 5);
    let old = cluster.host(three).disk.clone();
    write(&mut cluster, 20);
    cluster.tick_all(3);
    set_back(&mut cluster, three, old);
    cluster.node_mut(one).report_unreachable(three);
    cluster.tick_all(10);
    assert_eq!(cluster.log(three), cluster.log(one));
    assert_eq!((cluster.node(three).lost_up_to(), cluster.leader()), (None, Some(one)));
    assert_eq!(cluster.node(three).applied(), cluster.node(one).applied());
}

#[test]
fn an_old_copy_from_an_earlier_term_is_brought_up_to_date() {
    let (one, three) = (NodeId(1), NodeId(3));
    let mut cluster = group();
    let old = cluster.host(three).disk.clone();
    cluster.crash(one, 0, false);
    cluster.start(one);
    cluster.isolate(three);
    cluster.tick_all(60);
    cluster.cut.clear();
    cluster.tick_all(10);
    let leader = cluster.leader().expect("elected without node 3");
    set_back(&mut cluster, three, old);
    cluster.node_mut(leader).report_unreachable(three);
    cluster.tick_all(10);
    assert_eq!(cluster.log(three), cluster.log(leader));
}

#[test]
fn nodes_in_doubt_elect_no_leader_without_the_entries_that_they_forgot() {
    let (one, two, three) = (NodeId(1), NodeId(2), NodeId(3));
    for set_back in [&[three][..], &[two, three], &[one, two, three]] {
        let mut cluster = group();
        let old = cluster.host(three).disk.clone();
        cluster.isolate(two);
        write(&mut cluster, 5);
        let committed = cluster.log(one);
        [one, two, three].into_iter().for_each(|id| cluster.crash(id, 0, false));
        cluster.host_mut(three).disk = old;
        cluster.cut.clear();
        let start = |cluster: &mut Cluster, id| {
            cluster.start(id);
            if set_back.contains(&id) {
                cluster.node_mut(id).doubt_log();
            }
        };
        [two, three].into_iter().for_each(|id| start(&mut cluster, id));
        cluster.tick_all(30);
        cluster.crash(three, 0, false);
        cluster.start(three);
        cluster.tick_all(60);
        assert_eq!(cluster.leader(), None, "what is acknowledged is only on node 1");
        start(&mut cluster, one);
        cluster.tick_all(90);
        assert_eq!(cluster.leader(), Some(one), "{set_back:?}");
        assert!(cluster.log(three).len() > committed.len() && cluster.log(three) == cluster.log(one));
    }
}

#[test]
fn a_founder_in_doubt_waits_for_the_voters_that_its_log_adds() {
    let (one, two, three) = (NodeId(1), NodeId(2), NodeId(3));
    for added in [&[][..], &[two, three]] {
        let founding = ConfState { voters: vec![one], ..ConfState::default() };
        let mut cluster =
            Cluster::new([one, two, three].map(Config::new).into(), founding, BTreeMap::new(), 1);
        cluster.campaign(one);
        cluster.settle();
        for id in added {
            cluster.start(*id);
            for step in [ConfChangeStep::AddLearner(*id), ConfChangeStep::AddVoter(*id)] {
                cluster.change(one, &ConfChange::one(step)).unwrap();
                cluster.tick_all(3);
            }
        }
        write(&mut cluster, 2);
        added.iter().chain([&one]).for_each(|id| cluster.crash(*id, 0, false));
        // Its state machine has only the founder.
        cluster.start(one);
        cluster.node_mut(one).doubt_log();
        cluster.tick_all(90);
        assert_eq!(cluster.node(one).is_in_doubt(), !added.is_empty());
        added.iter().for_each(|id| cluster.start(*id));
        cluster.tick_all(90);
        assert!(cluster.leader().is_some() && !cluster.node(one).is_in_doubt());
    }
}

#[test]
fn a_node_in_doubt_confirms_no_leader_and_gives_no_second_vote() {
    let mut node = node(3, &[1, 1], 1);
    node.doubt_log();
    step(&mut node, 2, 2, append((2, 1), &[entry(3, 2)], 2));
    step(&mut node, 2, 2, heartbeat(2, 1));
    let sent = bodies(sync(&mut node));
    let [MessageBody::ReadIndex { context }, MessageBody::ReadIndex { .. }] = sent[..] else {
        panic!("{sent:?}")
    };
    step(&mut node, 2, 2, MessageBody::ReadIndexResponse { context, index: Some(Index(9)) });
    assert_eq!((node.is_in_doubt(), node.lost_up_to()), (false, Some(Index(9))));
    assert_eq!(node.status().vote, Some(NodeId(2)));
}

#[test]
fn an_old_copy_of_a_disk_elects_no_leader_without_the_acknowledged_entries() {
    let (one, two, three) = (NodeId(1), NodeId(2), NodeId(3));
    let mut cluster = group();
    cluster.tick_all(2);
    let old = cluster.host(three).disk.clone();
    cluster.isolate(two);
    write(&mut cluster, 5);
    set_back(&mut cluster, three, old);
    // The leader runs long enough to send its commit index, but not to send the entries again.
    for _ in 0..8 {
        for id in [one, three] {
            cluster.tick(id);
        }
        for _ in 0..6 {
            for id in [one, three] {
                cluster.drain(id);
                while cluster.flush(id) {}
            }
            for message in std::mem::take(&mut cluster.wire) {
                if !matches!(message.body, MessageBody::Append { .. }) {
                    cluster.deliver(message).unwrap();
                }
            }
        }
    }
    assert!(cluster.node(three).lost_up_to().is_some());
    cluster.crash(one, 0, false);
    // Node 3 still knows after a restart that it lost entries.
    cluster.crash(three, 0, false);
    cluster.start(three);
    cluster.cut.clear();
    cluster.tick_all(60);
    assert_eq!(cluster.leader(), None, "what is acknowledged is only on node 1");
    cluster.start(one);
    cluster.tick_all(60);
    assert!(cluster.leader().is_some());
    assert_eq!(cluster.log(three), cluster.log(one));
}

#[test]
fn an_old_copy_of_a_disk_commits_nothing_that_the_others_never_held() {
    let (one, two) = (NodeId(1), NodeId(2));
    let mut cluster = group();
    cluster.isolate(one);
    write(&mut cluster, 5);
    let old = cluster.host(one).disk.clone();
    // The others continue from the entry before.
    cluster.tick_all(30);
    cluster.campaign(two);
    cluster.settle();
    cluster.cut.clear();
    cluster.tick_all(30);
    let leader = cluster.leader().expect("elected without node 1");
    assert!(leader != one && cluster.log(one) == cluster.log(leader));
    set_back(&mut cluster, one, old);
    cluster.node_mut(leader).report_unreachable(one);
    cluster.tick_all(10);
    assert_eq!(cluster.log(one), cluster.log(leader));
}

#[test]
fn a_refusal_that_was_long_under_way_is_no_loss() {
    let mut node = new_leader();
    let last = node.last_index();
    step(&mut node, 2, 1, accepted(last.0));
    step(&mut node, 2, 1, rejected(last.0, (0, 0)));
    let peer = node.peers().find(|peer| peer.node == NodeId(2)).unwrap();
    assert_eq!(peer.match_index, last);
}

#[test]
fn doubt_ends_under_a_leader_that_needs_this_node_to_commit() {
    let (one, two, three) = (NodeId(1), NodeId(2), NodeId(3));
    let mut cluster = group();
    // Node 2 can vote, but waits for a snapshot that never comes.
    cluster.auto_snapshots = false;
    cluster.isolate(two);
    write(&mut cluster, 5);
    cluster.compact(one, Index(u64::MAX));
    [one, two].into_iter().for_each(|id| cluster.crash(id, 0, false));
    cluster.node_mut(three).doubt_log();
    cluster.cut.clear();
    [one, two].into_iter().for_each(|id| cluster.start(id));
    cluster.campaign(one);
    cluster.tick_all(5);
    assert_eq!((cluster.leader(), cluster.node(three).is_in_doubt()), (Some(one), true));
    cluster.tick_all(30);
    assert!(!cluster.node(three).is_in_doubt());
    assert_eq!(cluster.node(three).committed(), cluster.node(one).last_index());
}
