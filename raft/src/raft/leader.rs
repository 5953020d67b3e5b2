//! The leader: proposals, acknowledgements, commit and check-quorum (thesis §3.5, §3.6.2, §6.2).

use std::collections::VecDeque;

use bytes::Bytes;
use checksum::Checksum;

use super::transfer::Transfer;
use super::{Raft, State};
use crate::entry::{Entry, EntryKind};
use crate::error::ProposeError;
use crate::lease::Rounds;
use crate::message::AppendResult;
use crate::mutation::mutated;
use crate::read_index::PendingReads;
use crate::status::PeerStatus;
use crate::storage::LogStorage;
use crate::tracker::{Membership, Tracker};
use crate::types::{Index, Nanos, NodeId, Round};

/// State that a node keeps while it leads a term.
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) tracker: Tracker,
    pub(super) rounds: Rounds,
    pub(super) reads: PendingReads,
    pub(super) transfer: Option<Transfer>,
    /// True after a `TimeoutNow` was sent in this term. The message may arrive at any later time, and the
    /// election that it starts ignores leases, so this leader can no longer use its lease.
    pub(super) lease_forfeited: bool,
    /// The lease counts only from a round after this one: this node may have stood still, unnoticed by its
    /// clock, after it opened this round.
    pub(super) lease_after: Round,
    /// Ticks since the election.
    pub(super) tick: u64,
    /// The tick of the last wake-up. The active members are unknown until they answer.
    pub(super) woken_tick: Option<u64>,
    heartbeat_ticks: u32,
    check_ticks: u32,
    /// The newest round at the last quorum check.
    check_round: Round,
    /// The first entry of this term.
    pub(super) first_of_term: Index,
    /// The last possible membership change, or the first entry of the term. The next change must wait until
    /// this entry is applied.
    pub(super) pending_change: Index,
    pub(super) uncommitted: Uncommitted,
    /// True while the commit index must not advance.
    holds_commit: bool,
}

impl Leader {
    pub(super) fn new(own: NodeId, membership: &Membership, last: Index, now: Nanos) -> Leader {
        let rounds = Rounds::new(now);
        Leader {
            tracker: Tracker::new(own, membership, last),
            check_round: rounds.current(),
            rounds,
            reads: PendingReads::default(),
            transfer: None,
            lease_forfeited: false,
            lease_after: Round::NONE,
            tick: 0,
            woken_tick: None,
            heartbeat_ticks: 0,
            check_ticks: 0,
            first_of_term: last.next(),
            pending_change: last.next(),
            uncommitted: Uncommitted::new(last.next()),
            holds_commit: false,
        }
    }

    /// Starts a new interval of check-quorum, because the voters changed or were not asked.
    pub(super) fn grant_check_interval(&mut self) {
        self.check_ticks = 0;
        self.check_round = self.rounds.current();
    }

    /// Returns the newest round that a quorum echoed; the leader itself echoes at once.
    pub(super) fn quorum_round(&self, own: NodeId, membership: &Membership) -> Round {
        let echoed = |node| match node == own {
            true => self.rounds.current(),
            false => self.tracker.get(node).map_or(Round::NONE, |peer| peer.acked_round),
        };
        membership.voters.agreed(echoed).unwrap_or(Round::NONE)
    }

    /// Returns the time at which that round was opened.
    pub(super) fn quorum_opened_at(&self, own: NodeId, membership: &Membership) -> Option<Nanos> {
        self.rounds.opened_at(self.quorum_round(own, membership))
    }

    pub(super) fn peers(&self, election_ticks: u32) -> impl Iterator<Item = PeerStatus> {
        self.tracker.iter().map(move |peer| {
            let active = peer.heard_tick + u64::from(election_ticks) > self.tick;
            peer.status(active && peer.acked_round > Round::NONE)
        })
    }

    pub(super) fn uncommitted_bytes(&self) -> u64 {
        self.uncommitted.bytes
    }

    pub(super) fn transferring_to(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.to)
    }
}

/// The sizes of the proposals that are not committed, for admission control.
///
/// Invariant: `sizes` holds the sizes of the entries from `first` on, and `bytes` their sum.
#[derive(Debug)]
pub(super) struct Uncommitted {
    first: Index,
    sizes: VecDeque<u64>,
    bytes: u64,
}

impl Uncommitted {
    fn new(first: Index) -> Uncommitted {
        Uncommitted { first, sizes: VecDeque::new(), bytes: 0 }
    }

    fn admits(&self, size: u64, bytes_max: u64) -> bool {
        self.bytes == 0 || self.bytes.saturating_add(size) <= bytes_max
    }

    pub(super) fn push(&mut self, size: u64) {
        self.sizes.push_back(size);
        self.bytes += size;
    }

    fn commit_to(&mut self, index: Index) {
        while self.first <= index
            && let Some(size) = self.sizes.pop_front()
        {
            self.first = self.first.next();
            self.bytes -= size;
        }
    }
}

impl<S: LogStorage> Raft<S> {
    // Commands

    pub(crate) fn propose(&mut self, data: Bytes, checksum: Checksum) -> Result<Index, ProposeError> {
        let retires = self.retires();
        let State::Leader(leader) = &mut self.state else {
            return Err(ProposeError::NotLeader { leader: self.leader });
        };
        if retires {
            return Err(ProposeError::NotLeader { leader: None });
        }
        if let Some(to) = leader.transferring_to() {
            return Err(ProposeError::Transferring { to });
        }
        let index = self.log.last_index().next();
        let entry = Entry { term: self.term, index, kind: EntryKind::Normal, checksum, data };
        let size = entry.size_bytes();
        if !leader.uncommitted.admits(size, self.config.uncommitted_bytes_max) {
            return Err(ProposeError::Busy);
        }
        leader.uncommitted.push(size);
        self.log.push(entry);
        self.wake(None);
        Ok(index)
    }

    /// Appends an empty entry: the first of the term, or one after a membership change. No limit applies to it,
    /// because committing it also commits everything before it (thesis §3.6.2).
    pub(super) fn append_noop(&mut self) {
        let State::Leader(leader) = &mut self.state else { unreachable!("only a leader appends") };
        // The size is not charged: otherwise an idle new leader would refuse a proposal larger than the
        // limit.
        leader.uncommitted.push(0);
        self.log.push(Entry {
            term: self.term,
            index: self.log.last_index().next(),
            kind: EntryKind::Noop,
            data: Bytes::new(),
            checksum: Checksum::UNKNOWN,
        });
    }

    pub(crate) fn hold_commit(&mut self, holds: bool) {
        let State::Leader(leader) = &mut self.state else { return };
        leader.holds_commit = holds;
        self.advance_commit();
    }

    // Inputs

    pub(super) fn on_append_response(&mut self, from: NodeId, result: AppendResult, round: Round) {
        self.on_round_echoed(from, round);
        let State::Leader(leader) = &mut self.state else { return };
        let current = leader.rounds.current();
        let Some(peer) = leader.tracker.get_mut(from) else { return };
        match result {
            AppendResult::Accepted { match_index } => {
                if peer.accept(match_index, self.log.storage.first_index()) {
                    peer.matched_round = current;
                    self.advance_commit();
                    self.pursue_transfer(from);
                }
            }
            AppendResult::Rejected { rejected_index, hint_index, hint_term } => {
                let (agree_max, _) = self.log.conflict_by_term(hint_index, hint_term);
                let acknowledged = peer.match_index > Index::ZERO && rejected_index <= peer.match_index;
                if acknowledged && round > peer.matched_round {
                    peer.on_entries_lost(agree_max);
                } else {
                    peer.reject(rejected_index, agree_max);
                }
            }
        }
    }

    pub(super) fn on_round_echoed(&mut self, from: NodeId, round: Round) {
        let State::Leader(leader) = &mut self.state else { return };
        let Some(peer) = leader.tracker.get_mut(from) else { return };
        peer.heard_tick = leader.tick;
        if round <= peer.acked_round {
            return;
        }
        peer.acked_round = round;
        let quorum = leader.quorum_round(self.config.id, &self.membership);
        leader.rounds.forget_before(quorum);
        self.release_reads();
    }

    pub(crate) fn report_unreachable(&mut self, node: NodeId) {
        let State::Leader(leader) = &mut self.state else { return };
        if let Some(peer) = leader.tracker.get_mut(node)
            && matches!(peer.flow, crate::tracker::Flow::Replicate { .. })
        {
            peer.become_probe(peer.match_index.next());
            self.wake(None);
        }
    }

    /// Commits the entries that a quorum holds on disk, if they are of this term. An entry of an earlier term
    /// may still be replaced although a quorum holds it, until an entry of this term is committed after it
    /// (thesis §3.6.2, figure 3.7). The leader's own disk counts like any other; the other disks may be
    /// faster.
    pub(super) fn advance_commit(&mut self) {
        let State::Leader(leader) = &mut self.state else { return };
        let (own, flushed) = (self.config.id, self.log.flushed());
        let held = |node| match node == own {
            true => flushed,
            false => leader.tracker.get(node).map_or(Index::ZERO, |peer| peer.match_index),
        };
        let agreed = match mutated!(LearnerCounts) {
            true => agreed_with_learners(&self.membership, held),
            false => self.membership.voters.agreed(held),
        };
        let Some(quorum) = agreed else { return };
        let of_term = quorum >= leader.first_of_term || mutated!(CommitOldTerm);
        if !of_term || leader.holds_commit || !self.log.commit_to(quorum) {
            return;
        }
        leader.uncommitted.commit_to(quorum);
        self.release_reads();
        self.pursue_retirement();
    }

    pub(super) fn tick_leader(&mut self) {
        let State::Leader(leader) = &mut self.state else { return };
        leader.tick += 1;
        leader.rounds.open(self.timers.now);
        for peer in leader.tracker.iter_mut() {
            peer.stalled = false;
        }
        leader.heartbeat_ticks += 1;
        if leader.heartbeat_ticks >= self.config.heartbeat_ticks {
            leader.heartbeat_ticks = 0;
            for peer in leader.tracker.iter_mut() {
                peer.on_heartbeat_due();
            }
        }
        leader.check_ticks += 1;
        if leader.check_ticks >= self.config.election_ticks {
            leader.check_ticks = 0;
            self.check_quorum();
        }
        self.expire_reads();
        self.tick_transfer();
        self.leave_joint();
    }

    /// Steps down if no quorum has answered since the last check, one election timeout ago, so that clients
    /// look for another leader (thesis §6.2).
    fn check_quorum(&mut self) {
        let State::Leader(leader) = &mut self.state else { return };
        let alive = leader.quorum_round(self.config.id, &self.membership) >= leader.check_round;
        leader.check_round = leader.rounds.current();
        for peer in leader.tracker.iter_mut() {
            peer.repeat_snapshot_report();
        }
        if !alive && self.config.check_quorum {
            self.become_follower(self.term, None);
        }
    }
}

/// Returns the index that as many nodes as a majority of the voters hold, including learners: a deliberate
/// fault, see `mutation`.
fn agreed_with_learners(membership: &Membership, held: impl Fn(NodeId) -> Index) -> Option<Index> {
    let mut values: Vec<Index> = membership.members().map(held).collect();
    values.sort_unstable_by(|a, b| b.cmp(a));
    values.get(membership.voters.incoming.quorum() - 1).copied()
}
