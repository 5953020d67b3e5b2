//! A node whose disk is known to be an old copy: it may have forgotten any vote and any acknowledgement.
//!
//! Suppose that nodes 1 and 3 have committed an entry, and node 3 is set back while node 1 is down. Nodes 2 and 3 would
//! elect a leader without the entry, and no heartbeat would show the loss first. So a node in doubt counts for no quorum,
//! until one of these gives it a bound on what it has forgotten:
//!
//! | evidence | the node may have acknowledged |
//! |---|---|
//! | a read index, which a quorum without this node has confirmed | the entries up to that index |
//! | the pre-votes of its own witnesses and those of the newest log, in the newest term | the entries of the newest of their logs |
//! | in a group of even size, granted pre-votes of all others but one | the entries of its own log |
//!
//! The second row lets a group continue in which several nodes were set back. The *witnesses* of a log are the members
//! whose quorum must store the next entry before that entry is committed. The voters that the node in doubt knows are not
//! enough: it may have forgotten that one of them was replaced, and that it has committed entries with the new voter alone.
//! Once the doubt has ended, the rules of `lost_entries` apply.
//!
//! Invariant: the doubt is part of the hard state, so a restart does not end it.

use std::collections::{BTreeMap, BTreeSet};

use rand_xoshiro::rand_core::Rng;

use super::Raft;
use crate::confchange::{ConfChange, ConfChangeStep};
use crate::entry::EntryKind;
use crate::message::{Message, MessageBody};
use crate::storage::LogStorage;
use crate::types::{Index, NodeId, Term};

/// The newest lost entry of a node in doubt. No log reaches its term, and earlier releases ignore its index.
pub(super) const UNKNOWN: (Term, Index) = (Term(u64::MAX), Index::ZERO);
const READ_BYTES: u64 = 1 << 20;

/// The evidence that a node in doubt has collected.
#[derive(Debug, Default)]
pub(super) struct Doubt {
    /// The number of its question to the leader.
    context: Option<u64>,
    /// The log that each node has reported in its last pre-vote.
    logs: BTreeMap<NodeId, Report>,
    /// The voters that would vote for the log which this node has announced, in which term. So they are not in doubt.
    grants: BTreeMap<NodeId, Term>,
}

/// The log of another node.
#[derive(Debug)]
struct Report {
    /// The sender's term.
    term: Term,
    last: (Term, Index),
    witnesses: Box<[NodeId]>,
}

impl<S: LogStorage> Raft<S> {
    pub(crate) fn doubt_log(&mut self) {
        if self.is_leader() {
            return;
        }
        self.become_follower(self.term, self.leader);
        self.lost_entries = super::LostEntries::recovered(Some(UNKNOWN));
        self.compare_logs();
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.lost_entries.lost == Some(UNKNOWN)
    }

    /// Takes the evidence in a message. Returns true if the message is to be processed as usual.
    pub(super) fn pass_doubt(&mut self, message: &Message) -> bool {
        if !self.is_in_doubt() {
            return true;
        }
        match message.body {
            // An answer would confirm the sender, which may have a successor that this node has elected.
            MessageBody::Append { .. } | MessageBody::Heartbeat { .. } | MessageBody::Sleep { .. } => {
                self.hear_leader(message.from);
                let context = *self.doubt.context.get_or_insert_with(|| self.rng.next_u64());
                self.respond(message.from, MessageBody::ReadIndex { context });
                return false;
            }
            MessageBody::ReadIndexResponse { context, index: Some(index) }
                if self.doubt.context == Some(context) && self.leader == Some(message.from) =>
            {
                self.end_doubt((self.term, index), message.from);
                return false;
            }
            MessageBody::PreVote { last_index, last_term, ref witnesses, .. } => {
                // A pre-vote names the term after the sender's.
                let (term, last) = (Term(message.term.0 - 1), (last_term, last_index));
                self.doubt.logs.insert(message.from, Report { term, last, witnesses: witnesses.clone() });
                self.compare_logs();
            }
            MessageBody::PreVoteResponse { granted: true } => {
                self.doubt.grants.insert(message.from, message.term);
                self.count_grants();
            }
            _ => {}
        }
        true
    }

    /// Sends the end of the log to the other witnesses, in place of an election in which this node must not stand. Those
    /// that are in doubt need it, and so may an `asker` that this node does not know as a member.
    pub(super) fn announce_log(&mut self, asker: Option<NodeId>) {
        self.reset_election_timer();
        // A sole voter gets no message that would end its doubt.
        if self.is_in_doubt() && self.membership.voters.is_only(self.config.id) {
            self.compare_logs();
        }
        let (from, term, body) = (self.config.id, self.term.next(), self.pre_vote());
        let mut receivers = self.awaited();
        receivers.extend(asker);
        for to in receivers {
            self.output.messages.push(Message { from, to, term, body: body.clone() });
        }
    }

    /// Returns the witnesses of this node's log. They are right only if the node has applied all changes that it knows as
    /// committed; the log then holds at most one more (see `log/conf_entries`).
    pub(super) fn witnesses(&self) -> BTreeSet<NodeId> {
        let voters = &self.membership.voters;
        // An outgoing voter has ended if its successor on that host is heard, and each quorum includes an incoming voter.
        let is_replaced = |voter: &NodeId| {
            let is_on_its_host = |other: &NodeId| (other.0 ^ voter.0) & self.config.host_mask == 0;
            !voters.incoming.contains(*voter) && voters.incoming.voters().iter().any(is_on_its_host)
        };
        let mut witnesses: BTreeSet<NodeId> = voters.voters().filter(|voter| !is_replaced(voter)).collect();
        // The pending change may add a voter. With three or five voters, every new quorum still has a majority of the present
        // ones, so only other groups need the new voter as a witness.
        if !self.membership.is_joint()
            && (witnesses.len() == 1 || witnesses.len().is_multiple_of(2))
            && self.log.may_hold_change()
        {
            let added = |step| if let ConfChangeStep::AddVoter(node) = step { Some(node) } else { None };
            match self.unapplied_changes() {
                Some(changes) => {
                    witnesses.extend(changes.into_iter().flat_map(|it| it.steps).filter_map(added))
                }
                None => witnesses.extend(&self.membership.learners),
            }
        }
        witnesses
    }

    /// Returns the newest log that another node has reported, if it is newer than this node's.
    fn newer_log(&self) -> Option<&Report> {
        let newest =
            self.doubt.logs.values().max_by_key(|report| (report.last, !report.witnesses.is_empty()));
        newest.filter(|report| report.last > (self.log.last_term(), self.log.last_index()))
    }

    /// Returns the other nodes whose logs end the doubt.
    fn awaited(&self) -> BTreeSet<NodeId> {
        let mut awaited = self.witnesses();
        awaited.extend(self.newer_log().iter().flat_map(|report| &report.witnesses));
        awaited.remove(&self.config.id);
        awaited
    }

    /// Ends the doubt if a group of even size lacks only one other voter. Any two of its majorities share two voters, so one of
    /// them would have refused if this node had forgotten a committed entry. That holds only while the members are the same.
    fn count_grants(&mut self) {
        let (own, conf) = (self.config.id, self.membership.voters.voters().count());
        let grants = |voter: &NodeId| self.doubt.grants.get(voter) == Some(&self.term.next());
        let granted = self.membership.voters.voters().filter(grants).count();
        let is_even = conf >= 4 && conf % 2 == 0 && !self.membership.is_joint();
        let holds_no_change = || self.unapplied_changes().is_some_and(|changes| changes.is_empty());
        if is_even && self.membership.voters.contains(own) && granted >= conf - 2 && holds_no_change() {
            // The others also grant a term in which they have elected this node before.
            self.become_follower(self.term.next(), None);
            self.end_doubt((self.log.last_term(), self.log.last_index()), own);
        }
    }

    /// Returns the changes of the members among the entries that are not applied yet, if those can be read now.
    fn unapplied_changes(&self) -> Option<Vec<ConfChange>> {
        let (mut next, mut changes) = (self.log.applied().next(), Vec::new());
        while next <= self.log.last_index() {
            let entries = self.log.entries(next, READ_BYTES).ok()?;
            for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
                changes.push(ConfChange::decode(&entry.data).ok()?);
            }
            next = entries.last().map_or(next, |entry| entry.index).next();
        }
        Some(changes)
    }

    /// Ends the doubt if all witnesses have sent the ends of their logs.
    fn compare_logs(&mut self) {
        // After a crash, a node begins with the voters of its state machine, which may be far behind the log.
        if self.log.may_hold_unapplied_change()
            || self.newer_log().is_some_and(|log| log.witnesses.is_empty())
        {
            return;
        }
        let (own, logs) = (self.config.id, &self.doubt.logs);
        let term = logs.values().map(|log| log.term).fold(self.term, Term::max);
        // A late message of an earlier term says nothing about the entries that its sender has got since.
        let is_known = |witness| logs.get(&witness).is_some_and(|log| log.term == term);
        if !self.membership.voters.contains(own) || !self.awaited().into_iter().all(is_known) {
            return;
        }
        let newest = logs.values().map(|log| log.last).max().unwrap_or((Term::ZERO, Index::ZERO));
        if term > self.term {
            self.become_follower(term, None);
        }
        self.end_doubt(newest, own);
    }

    /// Continues with this bound on the lost entries. The node may have forgotten its vote in this term, so it gives the
    /// vote to `node`, which prevents a second one.
    fn end_doubt(&mut self, lost: (Term, Index), node: NodeId) {
        self.doubt = Doubt::default();
        self.lost_entries.lost = Some(lost);
        self.vote = self.vote.or(Some(node));
    }
}
