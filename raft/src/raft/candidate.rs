//! Pre-elections and elections (thesis §3.4, §9.6).

use super::{Raft, State};
use crate::message::{Message, MessageBody};
use crate::quorum::VoteResult;
use crate::storage::LogStorage;
use crate::types::{Index, NodeId, Term};

/// The votes of one (pre-)election.
///
/// Invariant: one vote per voter, which never changes.
#[derive(Debug)]
pub(super) struct Ballot {
    votes: Vec<(NodeId, bool)>,
    /// True if the leader asked for this election.
    transfer: bool,
    /// The number of elapsed ticks until which a rival may start its election first.
    yields_until: Option<u32>,
}

impl Ballot {
    pub(super) fn new(transfer: bool) -> Ballot {
        Ballot { votes: Vec::new(), transfer, yields_until: None }
    }

    fn record(&mut self, voter: NodeId, granted: bool) {
        if self.of(voter).is_none() {
            self.votes.push((voter, granted));
        }
    }

    fn of(&self, voter: NodeId) -> Option<bool> {
        self.votes.iter().find(|(node, _)| *node == voter).map(|(_, granted)| *granted)
    }
}

impl<S: LogStorage> Raft<S> {
    /// Starts an election now, unless that could break a lease: a node that has just heard a leader must not
    /// vote for another, nor for itself.
    pub(crate) fn campaign(&mut self) {
        self.wake(self.leader);
        let held = self.config.lease && self.holds_its_vote();
        if !self.is_leader() && self.is_promotable() && !held {
            self.start_campaign();
        }
    }

    pub(super) fn start_campaign(&mut self) {
        // A removed node that the others may not need must not disturb them with new terms (thesis §4.2.3).
        if !self.config.pre_vote && self.membership.contains(self.config.id) {
            return self.start_election(false);
        }
        self.become_pre_candidate();
        self.record_vote(self.config.id, true);
        self.ask_for_votes();
        self.conclude_pre_vote();
    }

    /// Enters a new term as candidate. This node's own vote counts once it is on disk.
    pub(super) fn start_election(&mut self, transfer: bool) {
        self.become_candidate(transfer);
        self.ask_for_votes();
    }

    /// Breaks the tie with a rival whose pre-vote this node has granted. If both started an election, they could split the
    /// votes and lose a whole timeout. So the one with the older log, or else with the higher id, waits for a heartbeat
    /// interval. It waits only once, because the rival may be unable to win.
    pub(super) fn yield_to(&mut self, rival: NodeId, last_index: Index, last_term: Term) {
        let is_ahead = (last_term, last_index) > (self.log.last_term(), self.log.last_index());
        if let State::PreCandidate(ballot) = &mut self.state
            && (is_ahead || rival < self.config.id)
        {
            ballot.yields_until.get_or_insert(self.timers.before_timeout(self.config.heartbeat_ticks));
        }
    }

    pub(super) fn on_pre_vote_response(&mut self, from: NodeId, term: Term, granted: bool) {
        // A grant names the next term; a grant of another term answers an earlier pre-vote.
        let current = !granted || term == self.term.next();
        if current && matches!(self.state, State::PreCandidate(_)) {
            self.record_vote(from, granted);
            self.conclude_pre_vote();
        }
    }

    pub(super) fn on_vote_response(&mut self, from: NodeId, granted: bool) {
        if matches!(self.state, State::Candidate(_)) {
            self.record_vote(from, granted);
            self.conclude_vote();
        }
    }

    /// Counts this node's own vote once it is durable.
    pub(super) fn count_own_vote(&mut self) {
        if self.durable_ballot == (self.term, Some(self.config.id)) {
            self.record_vote(self.config.id, true);
            self.conclude_vote();
        }
    }

    /// Ends the wait for a rival, and asks the voters again that did not answer: a message was lost, or they heard a leader
    /// until now.
    pub(super) fn tick_ballot(&mut self) {
        if let State::PreCandidate(ballot) = &self.state
            && ballot.yields_until == Some(self.timers.elapsed_ticks)
        {
            self.conclude_pre_vote();
        }
        let elapsed = self.timers.elapsed_ticks;
        if elapsed > 0 && elapsed.is_multiple_of(self.config.heartbeat_ticks) {
            self.ask_for_votes();
        }
    }

    fn record_vote(&mut self, voter: NodeId, granted: bool) {
        let known = voter == self.config.id || self.membership.voters.contains(voter);
        if let State::PreCandidate(ballot) | State::Candidate(ballot) = &mut self.state
            && known
        {
            ballot.record(voter, granted);
        }
    }

    pub(super) fn pre_vote(&self) -> MessageBody {
        let (log, commit) = (&self.log, self.log.committed());
        // After a crash, the applied configuration may be far behind the log. The witnesses are then unknown.
        let is_behind = log.may_hold_unapplied_change() || !self.output.changes_handed_out.is_empty();
        MessageBody::PreVote {
            last_index: log.last_index(),
            last_term: log.last_term(),
            committed: log.term(commit).map_or((Term::ZERO, Index::ZERO), |term| (term, commit)),
            witnesses: self.witnesses().into_iter().filter(|_| !is_behind).collect(),
        }
    }

    fn ask_for_votes(&mut self) {
        let (last_index, last_term) = (self.log.last_index(), self.log.last_term());
        let (ballot, term, body) = match &self.state {
            State::PreCandidate(ballot) => (ballot, self.term.next(), self.pre_vote()),
            State::Candidate(ballot) => {
                (ballot, self.term, MessageBody::Vote { last_index, last_term, transfer: ballot.transfer })
            }
            State::Follower | State::Leader(_) => return,
        };
        let from = self.config.id;
        for to in self.membership.voters.voters().filter(|node| *node != from && ballot.of(*node).is_none()) {
            self.output.messages.push(Message { from, to, term, body: body.clone() });
        }
    }

    fn conclude_pre_vote(&mut self) {
        let State::PreCandidate(ballot) = &self.state else { return };
        match self.membership.voters.vote_result(|voter| ballot.of(voter)) {
            VoteResult::Won if ballot.yields_until.is_some_and(|until| self.timers.elapsed_ticks < until) => {
            }
            VoteResult::Won => self.start_election(false),
            VoteResult::Lost => self.become_follower(self.term, None),
            VoteResult::Pending => {}
        }
    }

    /// Ends the election if it is decided. A candidate needs its own vote on disk even if a quorum of others
    /// voted for it. Otherwise this could happen: the node leads the term, sends entry 5 and crashes with
    /// nothing written; it restarts in the old term and stands again, the others repeat their votes for it,
    /// and it leads the same term with another entry 5.
    fn conclude_vote(&mut self) {
        let State::Candidate(ballot) = &self.state else { return };
        let own = ballot.of(self.config.id) == Some(true);
        match self.membership.voters.vote_result(|voter| ballot.of(voter)) {
            VoteResult::Won if own => self.become_leader(),
            VoteResult::Lost => self.become_follower(self.term, None),
            VoteResult::Won | VoteResult::Pending => {}
        }
    }
}
