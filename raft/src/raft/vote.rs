//! Granting and refusing votes (thesis §3.4, §3.6.1, §9.6).

use super::Raft;
use crate::message::{Message, MessageBody};
use crate::mutation::mutated;
use crate::storage::LogStorage;
use crate::types::{Index, NodeId, Term};

/// Number of election timeouts without a leader after which a learner reports its log to the voters.
const LEARNER_PATIENCE_ELECTIONS: u32 = 4;

impl<S: LogStorage> Raft<S> {
    /// Answers a pre-vote. While this node hears a leader, it does not answer a candidate at all: the answer
    /// may change soon, and the candidate asks again.
    pub(super) fn on_pre_vote(&mut self, from: NodeId, term: Term, last_index: Index, last_term: Term) {
        if self.is_sticky() {
            return;
        }
        // The sender knows of a promotion that this node has missed. If the sender is in doubt, it waits for a pre-vote of each
        // witness, and a learner would never send one.
        let patience_ticks = self.config.election_ticks.saturating_mul(LEARNER_PATIENCE_ELECTIONS);
        if self.timers.elapsed_ticks >= patience_ticks && !self.membership.voters.contains(self.config.id) {
            self.announce_log(Some(from));
        }
        let free = term > self.term || self.may_vote_for(from);
        let granted = free && self.may_be_led_by(last_index, last_term);
        if granted {
            self.yield_to(from, last_index, last_term);
        }
        // A grant names the candidate's term and promises nothing, so it does not wait for the disk. A
        // refusal contains our own term.
        let term = if granted { term } else { self.term };
        let body = MessageBody::PreVoteResponse { granted };
        self.output.messages.push(Message { from: self.config.id, to: from, term, body });
    }

    /// Votes for `from` in this term, if nothing forbids it. The answer is sent once the vote is on disk.
    pub(super) fn on_vote(&mut self, from: NodeId, last_index: Index, last_term: Term, transfer: bool) {
        if !transfer && self.is_sticky() {
            return;
        }
        let free = self.may_vote_for(from) || mutated!(VoteTwice);
        let granted = free && self.may_be_led_by(last_index, last_term);
        if granted {
            self.vote = Some(from);
            self.timers.elapsed_ticks = 0;
        }
        let body = MessageBody::VoteResponse { granted };
        if granted && self.durable_ballot != (self.term, self.vote) {
            self.send_persisted(from, body);
        } else {
            self.respond(from, body);
        }
    }

    fn may_vote_for(&self, candidate: NodeId) -> bool {
        self.vote == Some(candidate) || (self.vote.is_none() && self.leader.is_none())
    }
}
