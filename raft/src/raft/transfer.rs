//! Leadership transfer (thesis §3.10).
//!
//! The leader accepts no more proposals, waits until the target holds the whole log on disk, and asks it to
//! stand for election at once. If the target does not take over within an election timeout, the leader
//! continues, but without a lease for the rest of the term (see `Leader::lease_forfeited`).

use super::{Raft, State};
use crate::error::TransferError;
use crate::message::MessageBody;
use crate::storage::LogStorage;
use crate::types::NodeId;

/// A transfer in progress.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    elapsed_ticks: u32,
}

impl<S: LogStorage> Raft<S> {
    pub(crate) fn transfer_leader(&mut self, to: NodeId) -> Result<(), TransferError> {
        let State::Leader(leader) = &mut self.state else {
            return Err(TransferError::NotLeader { leader: self.leader });
        };
        if to == self.config.id {
            return Err(TransferError::AlreadyLeader);
        }
        // A voter that is about to be removed is not worth a transfer.
        if !self.membership.voters.incoming.contains(to) {
            return Err(TransferError::NotVoter { node: to });
        }
        if let Some(to) = leader.transferring_to() {
            return Err(TransferError::InProgress { to });
        }
        leader.transfer = Some(Transfer { to, elapsed_ticks: 0 });
        self.wake(None);
        self.pursue_transfer(to);
        Ok(())
    }

    pub(crate) fn is_transferring(&self) -> bool {
        matches!(&self.state, State::Leader(leader) if leader.transfer.is_some())
    }

    /// Tells `node` to stand for election if it is the target and holds the whole log.
    pub(super) fn pursue_transfer(&mut self, node: NodeId) {
        let last = self.log.last_index();
        let State::Leader(leader) = &mut self.state else { return };
        let ready = leader.tracker.get(node).is_some_and(|peer| peer.match_index == last);
        if leader.transferring_to() == Some(node) && ready {
            leader.lease_forfeited = true;
            self.send(node, MessageBody::TimeoutNow);
        }
    }

    /// Repeats the request, which may have been lost, and gives up after an election timeout.
    pub(super) fn tick_transfer(&mut self) {
        let State::Leader(leader) = &mut self.state else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        transfer.elapsed_ticks += 1;
        let (to, elapsed) = (transfer.to, transfer.elapsed_ticks);
        if elapsed >= self.config.election_ticks {
            leader.transfer = None;
        } else if elapsed.is_multiple_of(self.config.heartbeat_ticks) {
            self.pursue_transfer(to);
        }
    }

    /// Handles the leader's request to take over.
    pub(super) fn on_timeout_now(&mut self, from: NodeId) {
        if self.leader == Some(from) && matches!(self.state, State::Follower) && self.is_promotable() {
            self.start_election(true);
        }
    }
}
