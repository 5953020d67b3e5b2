//! Membership changes (thesis §4), and the removal of a leader.
//!
//! A configuration takes effect when it is applied. Only one change is in progress at a time: a leader
//! proposes the next one after it has applied everything up to the last one. A new leader first applies the
//! first entry of its term, because it cannot know which changes lie before. `log/conf_entries` explains why
//! that is safe. The leader itself proposes the change that leaves a joint configuration.
//!
//! A removed node may delete its data, and with it its vote. But a remaining node that crashes may come back
//! with the previous configuration, without knowing that the change is committed, and need that vote. So
//! after a change the leader appends an empty entry. When the new configuration has committed this entry, a
//! quorum of it knows *on disk* that the change is committed, because the commit index is written with the
//! entry. Only then does a leader [dismiss](Raft::dismisses) the removed nodes, and only then does a removed
//! leader ask the best remaining voter to stand for election. Until then it leads without counting itself.
//! (Thesis §4.2.2 has it step down earlier, when the change is committed; there a configuration takes effect
//! when it is appended.)

use checksum::Checksum;

use super::{Raft, State};
use crate::confchange::{ConfChange, changed, changed_by};
use crate::entry::{ConfState, Entry, EntryKind};
use crate::error::ProposeConfError;
use crate::message::MessageBody;
use crate::quorum::VoteResult;
use crate::status::{PeerState, PeerStatus};
use crate::storage::LogStorage;
use crate::tracker::Membership;
use crate::types::{Index, NodeId, Round, Term};

impl<S: LogStorage> Raft<S> {
    // Proposing

    pub(crate) fn propose_conf_change(&mut self, change: &ConfChange) -> Result<Index, ProposeConfError> {
        let State::Leader(leader) = &self.state else {
            return Err(ProposeConfError::NotLeader { leader: self.leader });
        };
        if self.retires() {
            return Err(ProposeConfError::NotLeader { leader: None });
        }
        if let Some(to) = leader.transferring_to() {
            return Err(ProposeConfError::Transferring { to });
        }
        if self.log.applied() < leader.pending_change {
            return Err(ProposeConfError::InFlight { index: leader.pending_change });
        }
        let current = self.conf_state();
        let next = changed_by(&current, change)?;
        if next == current {
            return Err(ProposeConfError::NoEffect);
        }
        let next = Membership::new(&next).expect("a change keeps the configuration sound");
        if next.voters.incoming.vote_result(|voter| Some(self.is_current(voter))) != VoteResult::Won {
            return Err(ProposeConfError::NoQuorum);
        }
        self.wake(None);
        Ok(self.append_conf_change(change))
    }

    pub(crate) fn is_changing(&self) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        self.membership.is_joint() || self.log.applied() < leader.pending_change
    }

    /// True for this node, and for a peer that was heard recently and has the last change on disk. A new voter without it
    /// does not know that the group may need it, so its owner may still discard it.
    fn is_current(&self, node: NodeId) -> bool {
        node == self.config.id
            || self
                .peers()
                .any(|peer| peer.node == node && peer.active && peer.match_index >= self.changed_at)
    }

    fn append_conf_change(&mut self, change: &ConfChange) -> Index {
        let index = self.log.last_index().next();
        let data = change.encode_after(self.log.applied());
        let State::Leader(leader) = &mut self.state else { unreachable!("only a leader appends") };
        // The size is not charged: a change is rare, and must be accepted even at the limit.
        leader.uncommitted.push(0);
        leader.pending_change = index;
        self.log.push(Entry {
            term: self.term,
            index,
            kind: EntryKind::ConfChange,
            data,
            checksum: Checksum::UNKNOWN,
        });
        index
    }

    /// Leaves a joint configuration as soon as possible. Called at every tick and after every apply.
    pub(super) fn leave_joint(&mut self) {
        let State::Leader(leader) = &self.state else { return };
        let free = leader.transfer.is_none() && self.log.applied() >= leader.pending_change;
        if self.membership.is_joint() && free {
            self.wake(None);
            self.append_conf_change(&ConfChange::leave());
        }
    }

    // Applying

    pub(crate) fn apply_conf_change(&mut self, entry: &Entry) -> ConfState {
        assert_eq!(
            self.output.changes_handed_out.pop_front(),
            Some(entry.index),
            "changes are applied in order"
        );
        let state = changed(&self.conf_state(), &entry.data)
            .unwrap_or_else(|error| panic!("entry {}, a committed membership change: {error}", entry.index));
        self.enter_configuration(&state, entry.index);
        self.conf_state()
    }

    /// Makes `state` the configuration that this node uses for everything.
    pub(super) fn enter_configuration(&mut self, state: &ConfState, index: Index) {
        let own = self.config.id;
        self.membership = Membership::new(state).expect("a sound configuration");
        self.changed_at = index;
        let stands = self.is_promotable();
        match &mut self.state {
            State::PreCandidate(_) | State::Candidate(_) if !stands => {
                self.become_follower(self.term, None);
            }
            State::Follower | State::PreCandidate(_) | State::Candidate(_) => {}
            State::Leader(leader) => {
                let left = leader.tracker.follow(own, &self.membership, self.log.last_index(), leader.tick);
                leader.grant_check_interval();
                if leader.transferring_to().is_some_and(|to| !self.membership.voters.contains(to)) {
                    leader.transfer = None;
                }
                if !self.membership.is_joint() {
                    self.append_noop();
                }
                // Removed nodes that hold the change learn that it is committed; the others have to ask.
                for peer in left.iter().filter(|peer| peer.match_index >= index) {
                    self.send(peer.node, MessageBody::Heartbeat { commit: index, round: Round::NONE });
                }
                self.advance_commit();
                self.release_reads();
                self.pursue_retirement();
            }
        }
    }

    /// Takes the commit index of a candidate whose voters differ from ours. If the leader was lost just after it committed a
    /// change, the node with the longest log may not know of that, and would wait for the votes of a former quorum for ever.
    pub(super) fn learn_of_change(
        &mut self,
        asked: Term,
        (term, index): (Term, Index),
        witnesses: &[NodeId],
    ) {
        let voters = &self.membership.voters;
        let differs = voters.voters().any(|voter| !witnesses.contains(&voter))
            || witnesses.iter().any(|witness| !voters.contains(*witness));
        let is_news = index > self.log.committed() && self.log.matches(index, term);
        // A node in doubt needs the voters that the change removes: they may have committed entries after it.
        let is_busy = self.is_in_doubt() || self.is_leader() || self.is_sticky() || self.installing.is_some();
        if !differs || !is_news || is_busy {
            return;
        }
        // Enter the candidate's term first: a leader of an earlier term may lack the entries that are committed here next.
        if asked > self.term.next() {
            self.become_follower(Term(asked.0 - 1), None);
        }
        self.log.commit_to(index);
    }

    // Removed nodes

    /// True on a leader that is not a voter of the applied configuration.
    pub(super) fn retires(&self) -> bool {
        self.is_leader() && !self.membership.voters.contains(self.config.id)
    }

    /// True if a quorum of the current configuration knows on disk that this configuration is committed.
    fn is_sealed(&self) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        self.log.committed() > self.changed_at && self.log.committed() >= leader.first_of_term
    }

    pub(crate) fn dismisses(&self, node: NodeId) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        let latest = self.log.applied() >= leader.pending_change && !self.membership.is_joint();
        let sealed = latest && self.is_sealed();
        let is_outside = node != self.config.id && !self.membership.contains(node);
        // A later leader may have added the node again. The node then ignores the dismissal where safety
        // depends on it (see below), but without this check the group could keep a member that is gone.
        is_outside && sealed && self.was_recently_followed()
    }

    /// True if this node may trust a dismissal by a leader of `term`. A deposed leader that does not know it
    /// yet may dismiss a node that a later leader has added. Entries that the node acknowledged count for the
    /// later leader only once the node holds an entry of that leader's term (thesis §3.6.2).
    pub(crate) fn believes_dismissal(&self, term: Term) -> bool {
        !self.is_leader() && term >= self.log.last_term()
    }

    /// Makes a removed leader hand over as soon as the others no longer need it.
    pub(super) fn pursue_retirement(&mut self) {
        if self.retires() && self.is_sealed() {
            if let Some(successor) = self.best_successor(|_| true) {
                self.send(successor, MessageBody::TimeoutNow);
            }
            self.become_follower(self.term, None);
        }
    }

    /// Returns the voter with the longest log among the other voters that were heard recently and are `fit`.
    pub(crate) fn best_successor(&self, fit: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let fit = |peer: &PeerStatus| {
            fit(peer.node)
                && peer.active
                && peer.state == PeerState::Replicate
                && self.membership.voters.incoming.contains(peer.node)
        };
        let rank = |peer: &PeerStatus| (peer.match_index, std::cmp::Reverse(peer.node));
        self.peers().filter(fit).max_by_key(rank).map(|peer| peer.node)
    }
}
