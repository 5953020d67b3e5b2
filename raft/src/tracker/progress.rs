//! The leader's view of one follower, which decides what it may send.
//!
//! ```text
//!            accept                    snapshot needed
//!   Probe ───────────▶ Replicate ─────────────────────▶ Snapshot ──▶ Replicate   the follower has reached the start of the log
//!     ▲ ◀─────────────── │  reject, unreachable            │
//!     └──────────────────────────────────────────────────-─┘ not sent; or sent, but the follower rejects an append
//! ```

use super::inflights::Inflights;
use crate::entry::Entry;
use crate::status::{PeerState, PeerStatus};
use crate::types::{FetchId, Index, NodeId, Round};

/// Modes of sending to a follower.
#[derive(Clone, Debug)]
pub(crate) enum Flow {
    /// The position where the logs agree is unknown, so appends go one at a time. `sent` is the round of the
    /// one in flight.
    Probe { sent: Option<Round> },
    /// The logs agree up to `next_index - 1`, as far as the leader knows, so appends are pipelined.
    Replicate { inflights: Inflights },
    /// The log no longer holds what the follower needs.
    Snapshot(Awaited),
}

/// The progress of a snapshot for a follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Awaited {
    /// True if the caller does not know yet that the follower needs a snapshot.
    report_due: bool,
    /// True if the follower has received all of the snapshot. It may take a while to install it, so from time
    /// to time an empty append at the end of the log asks whether it has.
    sent: bool,
    /// The entry before the last such append.
    asked: Option<Index>,
}

/// The limits of the pipeline to one follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) messages_max: usize,
    pub(crate) bytes_max: u64,
}

/// An append that could be sent now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AppendDue {
    /// An append with the entries from `next_index` on, if there are any.
    Entries,
    /// An empty append, to learn whether earlier appends were lost.
    Check,
}

/// The leader's view of one follower.
///
/// Invariants: `match_index < next_index`; in Replicate every inflight append ends in `(match_index, next_index)`.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    pub(crate) node: NodeId,
    pub(crate) learner: bool,
    /// The last entry known to be durable on the follower. Falls only if the follower has lost entries that
    /// it acknowledged.
    pub(crate) match_index: Index,
    /// The newest round when `match_index` last rose. A refusal in a later round shows that the follower lost
    /// entries that it had acknowledged.
    pub(crate) matched_round: Round,
    /// The last entry that the follower had acknowledged when it turned out to have lost entries.
    lost_to: Index,
    /// The next entry to send.
    pub(crate) next_index: Index,
    pub(crate) flow: Flow,
    /// The newest round that the follower echoed in this term.
    pub(crate) acked_round: Round,
    /// The leader's tick at which the follower was last heard.
    pub(crate) heard_tick: u64,
    /// The commit index that the follower last received, as far as its log reached.
    pub(crate) sent_commit: Index,
    pub(crate) heartbeat_due: bool,
    /// In Replicate: true if acknowledgements are missing, and an empty append should find out why.
    check_due: bool,
    /// True after the storage failed; the leader asks again at the next tick.
    pub(crate) stalled: bool,
    /// The read from disk in progress for this follower.
    pub(crate) fetch: Option<FetchId>,
    /// The entries of that read, to be sent next if they begin at `next_index`.
    pub(crate) fetched: Vec<Entry>,
    /// `match_index` and `acked_round` at the last heartbeat.
    at_heartbeat: (Index, Round),
}

impl Progress {
    pub(crate) fn new(node: NodeId, learner: bool, last: Index, heard_tick: u64) -> Progress {
        Progress {
            node,
            learner,
            match_index: Index::ZERO,
            matched_round: Round::NONE,
            lost_to: Index::ZERO,
            next_index: last.next(),
            flow: Flow::Probe { sent: None },
            acked_round: Round::NONE,
            heard_tick,
            sent_commit: Index::ZERO,
            heartbeat_due: false,
            check_due: false,
            stalled: false,
            fetch: None,
            fetched: Vec::new(),
            at_heartbeat: (Index::ZERO, Round::NONE),
        }
    }

    // State changes

    pub(crate) fn become_probe(&mut self, next_index: Index) {
        self.next_index = next_index.max(self.match_index.next());
        self.become_flow(Flow::Probe { sent: None });
    }

    pub(crate) fn become_replicate(&mut self) {
        self.next_index = self.match_index.next();
        self.become_flow(Flow::Replicate { inflights: Inflights::default() });
    }

    pub(crate) fn become_snapshot(&mut self) {
        self.become_flow(Flow::Snapshot(Awaited { report_due: true, sent: false, asked: None }));
    }

    /// Notes the end of a snapshot transfer. After a failure, the snapshot is requested again at the next
    /// tick, if the log still lacks what the follower needs.
    pub(crate) fn on_snapshot_sent(&mut self, sent: bool) {
        match &mut self.flow {
            Flow::Snapshot(awaited) if sent => *awaited = Awaited { report_due: false, sent, asked: None },
            Flow::Snapshot(_) => {
                self.become_probe(self.match_index.next());
                self.stalled = true;
            }
            Flow::Probe { .. } | Flow::Replicate { .. } => {}
        }
    }

    fn become_flow(&mut self, flow: Flow) {
        self.flow = flow;
        self.check_due = false;
        self.stalled = false;
        self.fetch = None;
        self.fetched = Vec::new();
    }

    // Answers of the follower

    /// Notes that the follower durably holds everything up to `match_index`. `first` is the first entry of
    /// the leader's log. Returns true if `match_index` rose.
    pub(crate) fn accept(&mut self, match_index: Index, first: Index) -> bool {
        let advanced = match_index > self.match_index;
        self.match_index = self.match_index.max(match_index);
        self.next_index = self.next_index.max(self.match_index.next());
        match &mut self.flow {
            Flow::Probe { .. } if match_index == self.match_index => self.become_replicate(),
            Flow::Probe { .. } => {}
            Flow::Replicate { inflights } => inflights.free_to(self.match_index),
            Flow::Snapshot(_) if self.match_index.next() >= first => self.become_replicate(),
            Flow::Snapshot(_) => {}
        }
        advanced
    }

    /// Notes that the follower refused an append after `rejected`. The logs agree at `agree_max` at the
    /// latest. Does nothing if later answers have overtaken this one.
    pub(crate) fn reject(&mut self, rejected: Index, agree_max: Index) {
        match self.flow {
            // Even an empty log agrees with the start of every other log, so this replica has no members yet.
            // The entries do not contain the founding members, so it needs a snapshot.
            Flow::Probe { .. } if rejected == Index::ZERO && self.match_index == Index::ZERO => {
                self.become_snapshot();
            }
            Flow::Snapshot(Awaited { asked, .. }) if asked == Some(rejected) => {
                self.become_probe(rejected.min(agree_max.next()));
            }
            Flow::Replicate { .. } if rejected > self.match_index => {
                self.become_probe(self.match_index.next())
            }
            Flow::Probe { .. } if rejected == self.next_index.prev() && rejected > self.match_index => {
                self.become_probe(rejected.min(agree_max.next()));
            }
            _ => {}
        }
    }

    /// Handles a follower that refuses entries it had acknowledged: its disk lost writes, or is an old copy.
    /// The leader sends everything again from where the logs can agree, and earlier acknowledgements no
    /// longer count.
    pub(crate) fn on_entries_lost(&mut self, agree_max: Index) {
        self.lost_to = self.acknowledged();
        self.match_index = Index::ZERO;
        self.sent_commit = Index::ZERO;
        self.become_probe(agree_max.next());
    }

    /// Returns the newest entry that the follower ever acknowledged in this term. A follower that lost this
    /// entry must learn of it: see `raft/lost_entries`.
    pub(crate) fn acknowledged(&self) -> Index {
        self.match_index.max(self.lost_to)
    }

    // Timers

    /// Notes that a heartbeat is due, and detects lost appends: a follower that echoes rounds but has not
    /// acknowledged its entries has not received them, or waits for its disk.
    pub(crate) fn on_heartbeat_due(&mut self) {
        self.heartbeat_due = true;
        let (match_before, round_before) = self.at_heartbeat;
        self.at_heartbeat = (self.match_index, self.acked_round);
        match &mut self.flow {
            Flow::Probe { sent } => {
                if sent.is_some_and(|round| self.acked_round > round) {
                    *sent = None;
                }
            }
            Flow::Replicate { .. } => {
                let outstanding = self.match_index.next() < self.next_index;
                let still = self.match_index == match_before && self.acked_round > round_before;
                self.check_due = outstanding && still;
            }
            Flow::Snapshot(awaited) => self.check_due = awaited.sent,
        }
    }

    // Sending

    pub(crate) fn append_due(&self, last: Index, window: Window) -> Option<AppendDue> {
        let behind = self.next_index <= last;
        let readable = !self.stalled && self.fetch.is_none();
        match &self.flow {
            Flow::Probe { sent: None } if readable => Some(AppendDue::Entries),
            Flow::Replicate { inflights } if behind && readable && !full(inflights, window) => {
                Some(AppendDue::Entries)
            }
            Flow::Replicate { .. } | Flow::Snapshot(_) if self.check_due => Some(AppendDue::Check),
            _ => None,
        }
    }

    /// True if the follower should learn about `committed` although there is nothing else to send. While
    /// appends are in flight, the next append or the answer to the last one is early enough; so the number of
    /// messages does not double under load.
    #[inline]
    pub(crate) fn commit_due(&self, last: Index, committed: Index) -> bool {
        match &self.flow {
            Flow::Replicate { inflights } => {
                inflights.is_empty()
                    && self.next_index > last
                    && self.sent_commit < self.match_index.min(committed)
            }
            _ => false,
        }
    }

    /// Returns the entry before an append to be sent now.
    pub(crate) fn append_after(&self, last: Index) -> Index {
        match &self.flow {
            Flow::Snapshot(_) => last,
            Flow::Probe { .. } | Flow::Replicate { .. } => self.next_index.prev(),
        }
    }

    /// Requests the snapshot again if the follower has not received it: the request may have been forgotten.
    pub(crate) fn repeat_snapshot_report(&mut self) {
        if let Flow::Snapshot(awaited) = &mut self.flow {
            awaited.report_due = !awaited.sent;
        }
    }

    pub(crate) fn take_snapshot_report(&mut self) -> bool {
        match &mut self.flow {
            Flow::Snapshot(awaited) => std::mem::take(&mut awaited.report_due),
            _ => false,
        }
    }

    pub(crate) fn snapshot_report_due(&self) -> bool {
        matches!(self.flow, Flow::Snapshot(Awaited { report_due: true, .. }))
    }

    /// Notes a sent append with entries up to `last_sent` (none if that is before `next_index`).
    pub(crate) fn on_append_sent(&mut self, last_sent: Index, bytes: u64, commit: Index, round: Round) {
        let has_entries = last_sent >= self.next_index;
        match &mut self.flow {
            Flow::Probe { sent } => *sent = Some(round),
            Flow::Replicate { inflights } if has_entries => {
                inflights.push(last_sent, bytes);
                self.next_index = last_sent.next();
            }
            Flow::Replicate { .. } => self.check_due = false,
            Flow::Snapshot(awaited) => {
                assert!(awaited.sent, "an append to a follower that awaits a snapshot");
                awaited.asked = Some(last_sent);
                self.check_due = false;
            }
        }
        if !matches!(self.flow, Flow::Snapshot(_)) {
            self.sent_commit = self.sent_commit.max(commit.min(last_sent));
        }
    }

    // Getters

    pub(crate) fn status(&self, active: bool) -> PeerStatus {
        let (state, messages, bytes) = match &self.flow {
            Flow::Probe { sent } => (PeerState::Probe, usize::from(sent.is_some()), 0),
            Flow::Replicate { inflights } => (PeerState::Replicate, inflights.len(), inflights.bytes()),
            Flow::Snapshot(_) => (PeerState::Snapshot, 0, 0),
        };
        PeerStatus {
            node: self.node,
            learner: self.learner,
            state,
            match_index: self.match_index,
            next_index: self.next_index,
            inflight_messages: messages,
            inflight_bytes: bytes,
            acked_round: self.acked_round,
            active,
        }
    }
}

fn full(inflights: &Inflights, window: Window) -> bool {
    inflights.len() >= window.messages_max || inflights.bytes() >= window.bytes_max
}
