//! Hibernation: a group in which nothing happens sends nothing and runs no timers, so that many idle groups
//! cost nothing.
//!
//! A leader whose followers hold every entry asks them to hibernate and stops its heartbeats. The followers stop their
//! election timers, and the caller must notice when the leader's machine is gone. Any message, proposal or
//! read wakes a node. A follower that wakes by itself wakes its leader, whose heartbeats wake all others.
//!
//! Correctness does not depend on hibernation: leases and vote holds still expire by time.

use super::{Raft, State};
use crate::message::{AppendResult, Message, MessageBody};
use crate::storage::LogStorage;
use crate::tracker::Flow;
use crate::types::{Index, NodeId, Round};

impl<S: LogStorage> Raft<S> {
    /// True on a leader that has nothing left to do for any member.
    pub(crate) fn can_hibernate(&self) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        let last = self.log.last_index();
        let at_rest = self.log.committed() == last
            && self.log.applied() == last
            && self.log.flushed() == last
            && leader.first_of_term <= last;
        let idle = leader.transfer.is_none()
            && !self.retires()
            && leader.reads.len() == 0
            && !self.membership.is_joint();
        let active = self.peers().all(|peer| peer.active);
        let current = leader.tracker.iter().all(|peer| {
            let replicates = matches!(&peer.flow, Flow::Replicate { inflights } if inflights.is_empty());
            replicates && peer.match_index == last && peer.sent_commit >= last
        });
        !self.dormant && at_rest && idle && active && current
    }

    pub(crate) fn hibernate(&mut self) -> bool {
        if !self.can_hibernate() {
            return false;
        }
        let commit = self.log.committed();
        let State::Leader(leader) = &mut self.state else { unreachable!("only a leader can") };
        let mut followers = Vec::new();
        for peer in leader.tracker.iter_mut() {
            peer.heartbeat_due = false;
            followers.push(peer.node);
        }
        followers.into_iter().for_each(|node| self.send(node, MessageBody::Sleep { commit }));
        self.dormant = true;
        true
    }

    /// Handles the message of a leader that hibernates. A follower that holds every entry up to `commit`
    /// hibernates too. Any other follower continues as after a heartbeat, and in time starts an election or
    /// asks the leader.
    pub(super) fn on_sleep(&mut self, from: NodeId, commit: Index) {
        if commit > self.log.last_index() {
            return self.on_commit_past_log(from, commit, Round::NONE);
        }
        self.commit_as_reported(commit);
        let complete = [self.log.committed(), self.log.flushed(), self.log.last_index()] == [commit; 3];
        self.dormant = complete && self.installing.is_none() && self.forwarded.len() == 0;
    }

    /// Wakes the node, unless the message is only a late answer. Returns true if the message is to be
    /// processed. A hibernating node does not answer a pre-vote, because the leader may only be hibernating
    /// too; the candidate asks again after the leader had time to send heartbeats.
    pub(super) fn wake_by(&mut self, message: &Message) -> bool {
        let echo = match &message.body {
            MessageBody::Sleep { .. } => true,
            MessageBody::HeartbeatResponse { round } => *round != Round::NONE,
            MessageBody::AppendResponse { result, .. } => matches!(result, AppendResult::Accepted { .. }),
            _ => false,
        };
        let asleep = self.dormant;
        if !echo {
            self.wake(Some(message.from));
        }
        !(asleep && matches!(message.body, MessageBody::PreVote { .. }))
    }

    /// Treats all members as inactive until they answer: they may have failed while the group hibernated or
    /// this node stood still.
    pub(super) fn doubt_members(&mut self) {
        let State::Leader(leader) = &mut self.state else { return };
        leader.woken_tick = Some(leader.tick);
        let long_ago = leader.tick.saturating_sub(u64::from(self.config.election_ticks));
        leader.tracker.iter_mut().for_each(|peer| peer.heard_tick = long_ago);
    }

    /// True on a leader that hibernates, or woke so recently that its members may not have answered yet.
    /// Until they do, the active members are unknown.
    pub(crate) fn is_waking(&self) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        let limit = u64::from(self.config.election_ticks.div_ceil(2));
        self.dormant || leader.woken_tick.is_some_and(|woken| leader.tick < woken + limit)
    }

    /// Wakes the node. A follower restarts its election timer as if it had just heard the leader; a leader
    /// sends heartbeats. Does nothing unless the node hibernates.
    pub(crate) fn wake(&mut self, by: Option<NodeId>) {
        if !std::mem::take(&mut self.dormant) {
            return;
        }
        if let State::Leader(leader) = &mut self.state {
            leader.rounds.open(self.timers.now);
            leader.grant_check_interval();
            leader.tracker.iter_mut().for_each(|peer| peer.heartbeat_due = true);
            self.doubt_members();
            return;
        }
        self.reset_election_timer();
        if let Some(leader) = self.leader.filter(|leader| by != Some(*leader)) {
            self.respond(leader, MessageBody::HeartbeatResponse { round: Round::NONE });
        }
    }
}
