//! Doubt and lost leaders while a group gets a new voter.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::testing::Cluster;
use raft::{
    ConfChange, ConfChangeStep, ConfState, Config, HardState, Index, InitialState, MemStorage, Message,
    MessageBody, NodeId, RawNode, Round, Term,
};

use crate::node::*;

fn ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn doubt_ends_without_an_outgoing_voter_only_if_its_host_has_a_successor() {
    for (new, is_successor) in [(0x13, true), (0x14, false)] {
        let mut storage = MemStorage::new();
        storage.write(None, &[entry(1, 1)]);
        let conf_state =
            ConfState { voters: ids(&[1, 2, new]), voters_outgoing: ids(&[1, 2, 3]), learners: Vec::new() };
        let hard_state = HardState { term: Term(1), ..HardState::default() };
        let initial = InitialState { hard_state, conf_state, applied: Index::ZERO };
        let mut node = RawNode::new(Config { host_mask: 0xF, ..config(1) }, initial, storage, 1).unwrap();
        node.doubt_log();
        for (from, last) in [(2, 9), (new, 5)] {
            assert!(node.is_in_doubt());
            step(&mut node, from, 2, pre_vote(last, 1, &[1, 2, new]));
        }
        assert_eq!(node.is_in_doubt(), !is_successor);
        assert_eq!(node.lost_up_to() == Some(Index(9)), is_successor);
    }
}

#[test]
fn voter_that_has_missed_its_promotion_ends_the_doubt_of_the_others() {
    let (one, two, three) = (NodeId(1), NodeId(2), NodeId(3));
    let founding = ConfState { voters: vec![one, two], learners: vec![three], ..ConfState::default() };
    let mut cluster = Cluster::new([one, two, three].map(Config::new).to_vec(), founding, BTreeMap::new(), 1);
    cluster.campaign(one);
    cluster.tick_all(2);
    cluster.isolate(three);
    cluster.change(one, &ConfChange::one(ConfChangeStep::AddVoter(three))).unwrap();
    cluster.tick_all(2);
    for id in [one, two] {
        cluster.checkpoint(id);
        cluster.crash(id, 0, false);
        cluster.start(id);
        cluster.node_mut(id).doubt_log();
        assert!(cluster.node(id).conf_state().voters.contains(&three));
    }
    cluster.tick_all(100);
    assert_eq!(cluster.leader(), None, "node 3 may have entries that the others forgot");
    cluster.cut.clear();
    cluster.tick_all(100);
    let leader = cluster.leader().expect("all voters run");
    assert_eq!(cluster.log(three), cluster.log(leader));
}

/// Returns a group of these voters and one learner, which node 1 leads.
fn with_learner(voters: &[u64], learner: NodeId) -> Cluster {
    let founding = ConfState { voters: ids(voters), learners: vec![learner], ..ConfState::default() };
    let configs = ids(voters).into_iter().chain([learner]).map(Config::new).collect();
    let mut cluster = Cluster::new(configs, founding, BTreeMap::new(), 1);
    cluster.campaign(NodeId(1));
    cluster.tick_all(2);
    cluster
}

/// Runs the group until it is idle, and drops each message for which `is_lost` holds when it would arrive.
fn settle_without(cluster: &mut Cluster, is_lost: impl Fn(&Cluster, &Message) -> bool) {
    for _ in 0..100 {
        for id in cluster.ids() {
            cluster.drain(id);
            while cluster.flush(id) {}
        }
        for message in std::mem::take(&mut cluster.wire) {
            if !is_lost(cluster, &message) {
                cluster.deliver(message).unwrap();
            }
        }
    }
}

/// Makes node 4 a voter, in place of node 3 if that is a voter.
fn promotion(voters: &[u64]) -> ConfChange {
    let removal = voters.contains(&3).then_some(ConfChangeStep::Remove(NodeId(3)));
    ConfChange { steps: removal.into_iter().chain([ConfChangeStep::AddVoter(NodeId(4))]).collect() }
}

#[test]
fn copy_from_before_a_change_waits_for_the_new_voter() {
    let (one, two, four) = (NodeId(1), NodeId(2), NodeId(4));
    // Node 2 is cut off once it has this many entries of the change. A removed node 3 keeps running.
    for (voters, held) in
        [(&[1, 2, 3][..], 0), (&[1, 2, 3], 1), (&[1, 2, 3], 2), (&[1, 2, 3], 3), (&[1, 2], 1), (&[1, 2], 2)]
    {
        let mut cluster = with_learner(voters, four);
        let old = cluster.host(one).disk.clone();
        let end = Index(cluster.node(two).last_index().0 + held);
        let is_lost =
            |cluster: &Cluster, message: &Message| message.to == two && cluster.node(two).last_index() >= end;
        cluster.change(one, &promotion(voters)).unwrap();
        settle_without(&mut cluster, is_lost);
        let (_, written) = cluster.propose(one, Bytes::from_static(b"write")).unwrap();
        settle_without(&mut cluster, is_lost);
        assert!(cluster.node(one).committed() >= written && cluster.node(two).last_index() < written);
        let committed = cluster.log(one);

        cluster.isolate(four);
        set_back(&mut cluster, one, old);
        cluster.node_mut(one).doubt_log();
        cluster.crash(four, 0, false);
        cluster.tick_all(200);
        assert!(cluster.node(one).is_in_doubt(), "{voters:?}, {held}: only node 4 has the write");
        cluster.cut.clear();
        cluster.start(four);
        cluster.tick_all(200);
        let leader = cluster.leader().unwrap_or_else(|| panic!("{voters:?}, {held}: all voters run"));
        assert!(cluster.log(leader).starts_with(&committed));
    }
}

#[test]
fn newer_log_with_unknown_witnesses_ends_no_doubt() {
    let mut node = node(3, &[1], 1);
    node.doubt_log();
    step(&mut node, 2, 2, pre_vote(5, 1, &[1, 2, 3]));
    step(&mut node, 3, 2, pre_vote(9, 1, &[]));
    assert!(node.is_in_doubt());
    step(&mut node, 3, 2, pre_vote(9, 1, &[1, 2, 3]));
    assert_eq!((node.is_in_doubt(), node.lost_up_to()), (false, Some(Index(9))));
}

#[test]
fn voter_with_the_longest_log_learns_of_a_committed_change_from_a_candidate() {
    let (one, two, four) = (NodeId(1), NodeId(2), NodeId(4));
    let mut cluster = with_learner(&[1, 2], four);
    let (_, change) = cluster.change(one, &promotion(&[1, 2])).unwrap();
    // Node 2 gets the change and a write, but no commit index. Node 4 gets the change and its commit index.
    cluster.drain(one);
    cluster.propose(one, Bytes::from_static(b"write")).unwrap();
    settle_without(&mut cluster, |_, message| match &message.body {
        MessageBody::Append { entries, .. } if message.to == four => {
            entries.iter().any(|entry| entry.index > change)
        }
        MessageBody::Append { commit, .. } | MessageBody::Heartbeat { commit, .. } => {
            message.to == two && *commit >= change
        }
        _ => false,
    });
    let heartbeat = MessageBody::Heartbeat { commit: change, round: Round::NONE };
    cluster
        .deliver(Message { from: one, to: four, term: cluster.node(one).term(), body: heartbeat })
        .unwrap();
    cluster.crash(one, 0, false);
    cluster.settle();
    let voters = |id| cluster.node(id).conf_state().voters.len();
    assert_eq!((voters(two), voters(four)), (2, 3));
    assert!(cluster.node(two).last_index() > cluster.node(four).last_index());
    cluster.tick_all(100);
    assert_eq!(cluster.leader(), Some(two));
}

/// Returns node 1 in term 1, whose only entry is this change, which it does not know as committed.
fn holding(step: ConfChangeStep, voters: &[u64], learners: &[u64]) -> RawNode<MemStorage> {
    let mut storage = MemStorage::new();
    storage.write(None, &[change_entry(1, 1, step)]);
    let conf_state = ConfState { voters: ids(voters), learners: ids(learners), voters_outgoing: Vec::new() };
    start(storage, conf_state, (1, 0), 0)
}

#[test]
fn change_is_committed_in_the_term_of_the_candidate_and_not_in_doubt() {
    for (is_in_doubt, term, committed) in [(false, 2, 1), (true, 2, 0), (false, 3, 1)] {
        let mut node = holding(ConfChangeStep::Remove(NodeId(3)), &[1, 2, 3], &[]);
        if is_in_doubt {
            node.doubt_log();
        }
        let (last_index, last_term, witnesses) = (Index(1), Term(1), ids(&[1, 2]).into());
        let ask =
            MessageBody::PreVote { last_index, last_term, committed: (last_term, last_index), witnesses };
        step(&mut node, 2, term, ask);
        assert_eq!((node.committed(), node.term()), (Index(committed), Term(term - 1)));
    }
}

#[test]
fn doubt_waits_for_a_learner_only_if_the_log_promotes_it() {
    let (promote, remove) = (ConfChangeStep::AddVoter(NodeId(5)), ConfChangeStep::Remove(NodeId(5)));
    for voters in [&[1][..], &[1, 2], &[1, 2, 3, 4]] {
        for change in [promote, remove] {
            let mut node = holding(change, voters, &[5]);
            node.doubt_log();
            voters[1..].iter().for_each(|from| step(&mut node, *from, 2, pre_vote(0, 0, voters)));
            assert_eq!(node.is_in_doubt(), change == promote, "{voters:?}");
            step(&mut node, 5, 2, pre_vote(0, 0, &[]));
            assert!(!node.is_in_doubt());
        }
    }
}

#[test]
fn learner_that_knows_no_members_reports_its_log_to_a_node_that_asks() {
    let mut node = start(MemStorage::new(), ConfState::default(), (1, 0), 0);
    (0..100).for_each(|_| node.tick(NOW));
    step(&mut node, 2, 2, pre_vote(5, 1, &[1, 2]));
    let is_report = |sent: &Message| sent.to == NodeId(2) && matches!(sent.body, MessageBody::PreVote { .. });
    assert!(sync(&mut node).iter().any(is_report));
}
