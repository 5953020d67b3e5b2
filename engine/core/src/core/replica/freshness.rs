//! Age of a replica's state, for reads without a consistency guarantee.

use raft::{Index, Nanos};

use super::Replica;

/// Time within which a leader that sends entries states its commit index again.
const REPEAT_MAX: Nanos = Nanos::from_millis(1_000);

/// Freshness of a replica: the time of the latest message from the leader at which it was up to date.
#[derive(Default)]
pub(crate) struct Freshness {
    /// A commit index from the leader, and the time of that message. It is kept until it is applied.
    reported: Option<(Index, Nanos)>,
    /// The highest commit index that the leader ever sent. A heartbeat contains no higher index than this
    /// replica is known to have.
    pub(super) known: Index,
    /// The highest commit index of the last [`REPEAT_MAX`], and the time at which it no longer counts.
    recent: (Index, Nanos),
    up_to_date: Option<Nanos>,
}

impl Freshness {
    /// Notes that the leader, which may be this replica, was at the commit index `commit` at `now`, when
    /// `applied` was applied here.
    pub(crate) fn on_commit_index(&mut self, commit: Index, applied: Index, now: Nanos) {
        self.known = self.known.max(commit);
        if commit >= self.recent.0 || now >= self.recent.1 {
            self.recent = (commit, now.saturating_add(REPEAT_MAX));
        }
        if let Some((reported, at)) = self.reported {
            if reported > applied {
                return;
            }
            self.up_to_date = Some(at);
        }
        self.reported = Some((self.known, now));
    }

    /// Notes that the leader has reported no newer commit index until `at`. It would have woken a hibernating replica for one.
    pub fn complete(&mut self, applied: Index, at: Nanos) {
        if self.known <= applied {
            self.up_to_date = self.up_to_date.max(Some(at));
        }
    }

    /// Returns the milliseconds since the replica was last known to be up to date; `u64::MAX` if it never
    /// was.
    pub(super) fn at(&self, now: Nanos) -> u64 {
        self.up_to_date.map_or(u64::MAX, |at| now.since(at).0 / 1_000_000)
    }

    /// Panics unless the awaited index came from the leader.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(
            self.reported.is_none_or(|(index, _)| index <= self.known),
            "a replica awaits only an index that its leader has sent"
        );
    }
}

impl Replica {
    /// Returns the time for which the replica has known of a committed entry that it has not applied. The entry may not
    /// be in its log yet.
    pub(crate) fn lag(&self, now: Nanos) -> Nanos {
        // An index past the log counts only while the leader repeats it: one wrong message must not have a lasting effect.
        let (recent, until) = self.freshness.recent;
        let committed = self.raft.committed().max(if now < until { recent } else { Index::ZERO });
        let lacking =
            self.freshness.reported.filter(|(index, _)| *index > self.raft.applied() && *index <= committed);
        lacking.map_or(Nanos::ZERO, |(_, at)| now.since(at)).max(self.apply.backlog.age(now))
    }
}
