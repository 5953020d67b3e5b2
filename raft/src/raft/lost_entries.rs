//! Entries that this node acknowledged and then lost.
//!
//! A leader reports entries as committed to a follower only if the follower has acknowledged them. So a
//! commit index past the end of the log means one of two things: the sender is broken or not a leader, or
//! this node has lost entries that it acknowledged, because its disk lost writes or its data directory is an
//! old copy. One message does not show which of the two it is.
//!
//! ```text
//!   heartbeat, commit past the log ──▶ ReadIndex, with a random number ──▶ answered by a leader that a quorum has just
//!                                                                          confirmed: this node lost those entries
//! ```
//!
//! Until the answer arrives, the node only follows the sender. A node that lost entries votes as if it still had them and does
//! not stand for election, so that no leader without them can be elected. The loss is part of the hard state,
//! so this also holds after a restart. The node refuses the next heartbeat. The refusal contains the end
//! of the log, and the leader sends the entries again (`Progress::on_entries_lost`).

use rand_xoshiro::rand_core::Rng;

use super::Raft;
use crate::message::{AppendResult, MessageBody};
use crate::storage::LogStorage;
use crate::types::{Index, NodeId, Round, Term};

/// Entries that this node may have acknowledged and lost.
#[derive(Debug, Default)]
pub(super) struct LostEntries {
    /// The pending question: its number, and the commit index in doubt.
    asked: Option<(u64, Index)>,
    /// The newest entry that a confirmed leader knows as acknowledged by this node, and that leader's term.
    pub(super) lost: Option<(Term, Index)>,
    /// The end of the log as last reported to the leader.
    reported_last: Option<Index>,
}

impl LostEntries {
    /// Restores what the hard state says.
    pub(super) fn recovered(lost: Option<(Term, Index)>) -> LostEntries {
        LostEntries { lost, ..LostEntries::default() }
    }
}

impl<S: LogStorage> Raft<S> {
    /// Handles a commit index past the end of the log: the leader believes that this node has acknowledged
    /// those entries.
    pub(super) fn on_commit_past_log(&mut self, from: NodeId, commit: Index, round: Round) {
        if self.lost_entries.lost.is_none_or(|(_, index)| index < commit) {
            // Without a lease, the leader sends another heartbeat before it answers. A new number would void each answer.
            let pending = self.lost_entries.asked.filter(|(_, asked)| *asked == commit);
            let context = pending.map_or_else(|| self.rng.next_u64(), |(context, _)| context);
            self.lost_entries.asked = Some((context, commit));
            self.respond(from, MessageBody::ReadIndex { context });
            return self.echo(from, round);
        }
        let last = self.log.last_index();
        let grows = self.lost_entries.reported_last.replace(last).is_some_and(|reported| reported < last);
        if grows || self.installing.is_some() {
            // The missing entries are arriving.
            return self.echo(from, round);
        }
        let (hint_index, hint_term) = (last, self.log.last_term());
        let result = AppendResult::Rejected { rejected_index: last.next(), hint_index, hint_term };
        // Only after the loss is on disk: the leader no longer counts these entries from then on.
        self.send_persisted(from, MessageBody::AppendResponse { result, round });
    }

    /// Handles the answer to the pending question. Returns false if the answer belongs to something else.
    pub(super) fn settle_claim(&mut self, context: u64, index: Option<Index>) -> bool {
        let Some((_, commit)) = self.lost_entries.asked.filter(|(asked, _)| *asked == context) else {
            return false;
        };
        self.lost_entries.asked = None;
        if index.is_some_and(|index| index >= commit) {
            self.lost_entries.lost = Some((self.term, commit));
            // The node may also have lost its vote in this term. A vote for the leader prevents a second one.
            self.vote = self.vote.or(self.leader);
        }
        true
    }

    pub(super) fn lost(&self) -> Option<(Term, Index)> {
        // The index alone is not enough: an old copy may end with uncommitted entries of an earlier term.
        let flushed = self.log.flushed();
        self.lost_entries.lost.filter(|lost| *lost > (self.log.term(flushed).unwrap_or(Term::ZERO), flushed))
    }

    /// Returns the newest entry that this node acknowledged and lost, until the leader has sent it again.
    pub(crate) fn lost_up_to(&self) -> Option<Index> {
        self.lost().map(|(_, index)| index)
    }

    /// True if a log that ends with this entry holds everything that this node is known to have acknowledged.
    pub(super) fn may_be_led_by(&self, last_index: Index, last_term: Term) -> bool {
        let holds_lost = self.lost().is_none_or(|(term, index)| (last_term, last_index) >= (term, index));
        holds_lost && self.log.is_up_to_date(last_index, last_term)
    }
}
