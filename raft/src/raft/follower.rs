//! Appends and heartbeats from the leader (thesis §3.5).

use super::Raft;
use crate::entry::Entry;
use crate::message::{AppendResult, MessageBody};
use crate::mutation::mutated;
use crate::storage::LogStorage;
use crate::types::{Index, NodeId, Round, Term};

impl<S: LogStorage> Raft<S> {
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        (prev_index, prev_term): (Index, Term),
        entries: Vec<Entry>,
        commit: Index,
        round: Round,
    ) {
        if self.installing.is_some() {
            return;
        }
        // A replica without members needs a snapshot: entries hold only the changes of the membership, not
        // the first members.
        if self.membership.is_empty() {
            let result = AppendResult::Rejected {
                rejected_index: prev_index,
                hint_index: Index::ZERO,
                hint_term: Term::ZERO,
            };
            return self.respond(from, MessageBody::AppendResponse { result, round });
        }
        let mut entries = entries;
        let committed = self.log.committed();
        let matched = prev_index.max(committed);
        if prev_index < committed {
            // The message is late or repeated. Every later leader's log holds the entries committed here
            // (thesis §3.6.3).
            entries.retain(|entry| entry.index > committed);
        } else if !self.log.matches(prev_index, prev_term) {
            return self.reject(from, prev_index, prev_term, round);
        }
        let match_index = entries.last().map_or(matched, |entry| entry.index);
        self.log.append(entries);
        self.log.commit_to(commit.min(match_index));
        self.accept(from, match_index, round);
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, round: Round) {
        if commit > self.log.last_index() && !mutated!(BelieveAnyCommit) {
            return self.on_commit_past_log(from, commit, round);
        }
        self.commit_as_reported(commit);
        self.echo(from, round);
    }

    /// Advances the commit index to one that the leader has sent without entries. The leader assumes that both
    /// logs agree up to there, because this node has acknowledged those entries. An old copy of the disk may have
    /// other, uncommitted entries at these indexes. The logs do agree if this one ends with an entry of the
    /// leader's term.
    pub(super) fn commit_as_reported(&mut self, commit: Index) {
        if self.log.last_term() == self.term {
            self.log.commit_to(commit);
        }
    }

    pub(super) fn echo(&mut self, from: NodeId, round: Round) {
        if round != Round::NONE {
            self.respond(from, MessageBody::HeartbeatResponse { round });
        }
    }

    /// Acknowledges everything up to `match_index` once it is on disk. One acknowledgement answers several
    /// appends between two Readys.
    pub(super) fn accept(&mut self, to: NodeId, match_index: Index, round: Round) {
        if match_index <= self.log.flushed() && self.is_term_durable() {
            let result = AppendResult::Accepted { match_index };
            return self.send(to, MessageBody::AppendResponse { result, round });
        }
        let (mut match_index, mut round) = (match_index, round);
        if let Some(last) = self.output.persisted_messages.last()
            && last.to == to
            && last.term == self.term
            && let MessageBody::AppendResponse { result, round: before } = last.body
            && let AppendResult::Accepted { match_index: matched } = result
        {
            match_index = match_index.max(matched);
            round = round.max(before);
            self.output.persisted_messages.pop();
        }
        let result = AppendResult::Accepted { match_index };
        self.send_persisted(to, MessageBody::AppendResponse { result, round });
    }

    /// Rejects an append and returns the last index at which the logs can agree. Entries of later terms than
    /// the leader's entry there are certainly not shared, so one rejection skips all of them (thesis §3.5,
    /// end).
    fn reject(&mut self, to: NodeId, prev_index: Index, prev_term: Term, round: Round) {
        let (hint_index, hint_term) = self.log.conflict_by_term(prev_index, prev_term);
        let result = AppendResult::Rejected { rejected_index: prev_index, hint_index, hint_term };
        self.respond(to, MessageBody::AppendResponse { result, round });
    }
}
