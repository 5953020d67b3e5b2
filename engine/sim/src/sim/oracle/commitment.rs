//! Checks that committed entries never change, and that they were on the disks of a majority before any
//! replica considered them committed.

use std::collections::BTreeMap;

use raft::testing::checker::Violation;
use raft::{ConfState, Entry, NodeId, Term};

use super::violated;
use crate::cluster::replica_id;
use crate::width::{u64_of, usize_of};

/// Committed entries of one shard, and the replicas that have flushed each entry.
#[derive(Default)]
pub struct Commitment {
    /// The index after which the log begins.
    start: u64,
    /// Term of each committed entry.
    terms: Vec<Term>,
    /// For each index: the replicas that flushed an entry, and its term.
    flushes: Vec<Vec<(u64, Term)>>,
    /// By node: the number of entries that it has committed as the only voter.
    pub alone: BTreeMap<u64, u64>,
}

impl Commitment {
    /// Returns the state for a log that begins after `start`.
    pub fn after(start: u64) -> Commitment {
        Commitment { start, ..Commitment::default() }
    }

    fn at(&self, index: u64) -> usize {
        usize_of(index - self.start - 1)
    }

    /// Returns the state for a child shard that the last committed entry split off: its log continues from
    /// there.
    pub(crate) fn of_cut_off(&self) -> Commitment {
        Commitment { start: self.start, terms: self.terms.clone(), ..Commitment::default() }
    }

    /// Returns the index of the last committed entry.
    pub fn last(&self) -> u64 {
        self.start + u64_of(self.terms.len())
    }

    /// Records that a replica has the entry on its disk.
    pub fn flushed(&mut self, index: u64, raft_id: u64, term: Term) {
        let at = self.at(index);
        if self.flushes.len() <= at {
            self.flushes.resize_with(at + 1, Vec::new);
        }
        self.flushes[at].push((raft_id, term));
    }

    /// Checks an entry that a replica considers committed: a majority of one of `confs` must have it on disk.
    /// Returns true if this replica is the first.
    pub fn observe(&mut self, raft_id: u64, entry: &Entry, confs: &[&ConfState]) -> Result<bool, Violation> {
        let index = entry.index.0;
        if let Some(term) = self.terms.get(self.at(index)) {
            if *term != entry.term {
                let detail = format!(
                    "replica {raft_id} has entry {index} of term {} committed; it was of term {term}",
                    entry.term
                );
                violated("committed never changes", detail)?;
            }
            return Ok(false);
        }
        if index != self.last() + 1 {
            let detail =
                format!("replica {raft_id} commits {index}, and {} was the last so far", self.last());
            violated("committed never changes", detail)?;
        }
        if !confs.iter().any(|conf| self.majority_has(entry, conf)) {
            let holders = self.flushes.get(self.at(index));
            let detail = format!(
                "replica {raft_id} commits {index} of term {}; on disk it is at {holders:?}, the members are {confs:?}",
                entry.term
            );
            violated("committed is flushed on a majority", detail)?;
        }
        if confs.iter().any(|conf| conf.voters == [NodeId(raft_id)]) {
            *self.alone.entry(replica_id::node_of(raft_id)).or_default() += 1;
        }
        self.terms.push(entry.term);
        Ok(true)
    }

    fn majority_has(&self, entry: &Entry, conf: &ConfState) -> bool {
        let holders = self.flushes.get(self.at(entry.index.0)).map_or(&[][..], Vec::as_slice);
        let has = |voter: &&NodeId| holders.contains(&(voter.0, entry.term));
        let majority = |voters: &[NodeId]| voters.iter().filter(has).count() > voters.len() / 2;
        majority(&conf.voters) && (conf.voters_outgoing.is_empty() || majority(&conf.voters_outgoing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::Checksum;
    use raft::{EntryKind, Index};

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index: Index(index),
            term: Term(term),
            kind: EntryKind::Noop,
            data: bytes::Bytes::new(),
            checksum: Checksum::UNKNOWN,
        }
    }

    fn three() -> ConfState {
        ConfState { voters: [1, 2, 3].map(NodeId).into_iter().collect(), ..ConfState::default() }
    }

    #[test]
    fn a_commit_needs_a_majority_on_disk() {
        let mut commitment = Commitment::default();
        commitment.flushed(1, 1, Term(1));
        commitment.flushed(1, 2, Term(2));
        assert!(commitment.observe(1, &entry(1, 1), &[&three()]).is_err());
        commitment.flushed(1, 3, Term(1));
        assert!(commitment.observe(1, &entry(1, 1), &[&three()]).unwrap());
        assert!(!commitment.observe(2, &entry(1, 1), &[&three()]).unwrap());
        assert!(commitment.observe(2, &entry(1, 2), &[&three()]).is_err(), "another entry at the same index");
        assert!(commitment.observe(1, &entry(3, 1), &[&three()]).is_err(), "a hole");
    }

    #[test]
    fn both_majorities_count_in_a_joint_configuration() {
        let outgoing = [4, 5, 6].map(NodeId).into_iter().collect();
        let joint = ConfState { voters_outgoing: outgoing, ..three() };
        let mut commitment = Commitment::default();
        for id in [1, 2, 3, 4] {
            commitment.flushed(1, id, Term(1));
        }
        assert!(commitment.observe(1, &entry(1, 1), &[&joint]).is_err());
        commitment.flushed(1, 5, Term(1));
        assert!(commitment.observe(1, &entry(1, 1), &[&joint]).unwrap());
    }
}
