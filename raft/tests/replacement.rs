//! Nodes in doubt while their group gets a new voter.

use std::collections::BTreeMap;

use raft::testing::Cluster;
use raft::{
    ConfChange, ConfChangeStep, ConfState, Config, HardState, Index, InitialState, MemStorage, MessageBody,
    NodeId, RawNode, Term,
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
            step(&mut node, from, 2, MessageBody::PreVote { last_index: Index(last), last_term: Term(1) });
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
