//! Descriptions of a replica and its group: for operators, for the status page and for other nodes.

use net::peer::ShardReport;
use net::protocol::{MemberDescription, MemberProgress, MemberRole, ShardDescription, SnapshotDescription};
use raft::{LogStorage, NodeId, PeerState};
use serde::Serialize;

use super::{Members, Raft, Replica};
use crate::cluster::replica_id::{self, nodes_of};

/// Status of one replica.
#[derive(Clone, Debug, Serialize)]
pub struct ShardStatus {
    /// The shard; 0 is the meta shard.
    pub shard: u32,
    /// `leader`, `follower`, ….
    pub role: String,
    /// The leader that it knows; 0: none.
    pub leader: u64,
    /// Current term.
    pub term: u64,
    /// Last entry in the log.
    pub last_index: u64,
    /// Last entry known committed.
    pub committed: u64,
    /// Last entry flushed here.
    pub flushed: u64,
    /// Last entry applied here.
    pub applied: u64,
    /// Last entry that survives a crash without the log.
    pub applied_durable: u64,
    /// First entry still in the log.
    pub first_index: u64,
    /// The nodes with a replica, as known by this one.
    pub members: Vec<u64>,
    /// True if the replica hibernates.
    pub asleep: bool,
    /// True if the next entry of the log is one of a newer version, so the replica has stopped before it.
    pub halted: bool,
    /// True if the storage engine has found damage in the data of this replica.
    pub damaged: bool,
    /// On the leader: the nodes whose data differ from those of the other replicas.
    pub differing: Vec<u64>,
}

impl Members {
    fn describe(&self, raft: &Raft, id: NodeId) -> MemberDescription {
        let peer = raft.peers().find(|peer| peer.node == id);
        let match_index = peer.map_or(raft.flushed(), |peer| peer.match_index);
        let conf = &self.conf;
        let role = match (conf.voters.contains(&id), conf.voters_outgoing.contains(&id)) {
            (true, false) if self.is_joint() => MemberRole::Incoming,
            (true, _) => MemberRole::Voter,
            (false, true) => MemberRole::Outgoing,
            (false, false) => MemberRole::Learner,
        };
        MemberDescription {
            raft_id: id.0,
            node: replica_id::node_of(id.0),
            role,
            is_leader: id == raft.id(),
            is_active: peer.is_none_or(|peer| peer.active),
            match_index: match_index.0,
            lag: raft.last_index().distance_from(match_index),
            progress: match peer.map(|peer| peer.state) {
                Some(PeerState::Probe) => MemberProgress::Probe,
                Some(PeerState::Snapshot) => MemberProgress::Snapshot,
                Some(PeerState::Replicate) | None => MemberProgress::Replicate,
            },
        }
    }
}

impl Replica {
    /// Returns the status of this replica.
    pub fn status(&self) -> ShardStatus {
        let raft = &self.raft;
        ShardStatus {
            shard: self.id.shard,
            role: format!("{:?}", raft.role()).to_lowercase(),
            leader: raft.leader().map_or(0, |leader| replica_id::node_of(leader.0)),
            term: raft.term().0,
            last_index: raft.last_index().0,
            committed: raft.committed().0,
            flushed: raft.flushed().0,
            applied: raft.applied().0,
            applied_durable: self.retention.durable.0,
            first_index: self.log().first_index().0,
            members: self.members.nodes(),
            asleep: raft.is_dormant(),
            halted: self.apply.is_halted(),
            damaged: self.engine.is_damaged(),
            differing: self.health().differing(),
        }
    }

    /// Returns a leader's report about its group.
    pub fn report(&self) -> ShardReport {
        assert!(self.raft.is_leader(), "a node reports only the groups that it leads");
        let conf = &self.members.conf;
        ShardReport {
            shard: self.id.shard,
            term: self.raft.term().0,
            index: self.members.index.0,
            leader: replica_id::node_of(self.raft.id().0),
            voters: nodes_of(conf.voters.iter().chain(&conf.voters_outgoing).copied()),
            learners: nodes_of(conf.learners.iter().copied()),
            joint: self.members.is_joint(),
            slots: self.slots,
        }
    }

    /// Returns a leader's description of its group.
    pub fn describe(&self) -> ShardDescription {
        let raft = &self.raft;
        let mut members: Vec<NodeId> = Vec::new();
        for id in self.members.iter() {
            if !members.contains(&id) {
                members.push(id);
            }
        }
        ShardDescription {
            shard: self.id.shard,
            node: replica_id::node_of(raft.id().0),
            term: raft.term().0,
            members: members.into_iter().map(|id| self.members.describe(&self.raft, id)).collect(),
            joint: self.members.is_joint(),
            first_index: self.log().first_index().0,
            last_index: raft.last_index().0,
            committed: raft.committed().0,
            applied: raft.applied().0,
            applied_durable: self.retention.durable.0,
            log_bytes: self.log().bytes(),
            snapshot: self.snapshots.newest.map(|snapshot| SnapshotDescription {
                index: snapshot.index.0,
                term: snapshot.term.0,
                bytes: snapshot.bytes,
            }),
        }
    }
}
