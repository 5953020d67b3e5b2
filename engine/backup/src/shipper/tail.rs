//! Follows the log of one shard.
//!
//! A cluster that was reset to a snapshot has other entries at the same indexes. So after each interruption, the tail asks for
//! its anchor again, and takes no further entry before it has compared that. A leader that was set back to before the anchor
//! still has the entry at its index, because it has never heard of it as stored.

use engine_machine::cluster::backup::wire::{AFTER_ALL, Told};
use raft::{Entry, Term};

use super::Route;
use crate::header::Shard;

/// Pauses before the next request. A busy shard's entries must still be in its leader's memory; a cut reveals those of an idle one.
const BUSY_PAUSE_MS: u64 = 50;
const IDLE_PAUSE_MS: u64 = 1000;
const FAILED_PAUSE_MS: u64 = 250;
/// Time without an answer that counts as an interruption.
const SILENCE_MS: u64 = 5000;
/// Limit on the wait for a silent replica that alone may have the next entry. No later instant becomes restorable meanwhile,
/// so a node that is gone must not stop the backup for good.
const SEARCH_MS_MAX: u64 = 600_000;

#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The entries for the next log object.
    pub entries: Vec<Entry>,
    /// The last entry that the leader need not keep.
    pub stored: u64,
    /// The time of the next request.
    pub due_at: u64,
    /// The time of the leader's last answer.
    pub answered_at: Option<u64>,
    /// The time before which no base is begun, and the pause after the last failed one.
    pub base_due_at: u64,
    pub base_pause_ms: u64,
    /// The `after` of the request in flight.
    asked: Option<u64>,
    /// While the leader lacks the next entry: the nodes that may have it, and whether one has had entries.
    others: Vec<u64>,
    has_progressed: bool,
    /// True if one of them has not said whether it has the entry.
    is_undecided: bool,
    /// The time at which the leader first said that it lacks the entry.
    missing_since: Option<u64>,
    /// False until the anchor is compared, and the term of the last entry since then.
    is_sure: bool,
    term: Option<Term>,
}

/// The result of a request.
pub(super) enum Found {
    /// The next entries, if there are any.
    Entries(Vec<Entry>),
    /// The shard is followed from this entry on.
    Position(u64),
    /// Each replica has said that it lacks the next entry, or was silent for too long.
    Gap,
    /// The leader has another entry in the place of the anchor.
    OtherHistory,
}

impl Tail {
    pub fn after(last: Option<u64>) -> Tail {
        Tail { stored: last.unwrap_or(0), ..Tail::default() }
    }

    pub fn is_asking(&self) -> bool {
        self.asked.is_some()
    }

    /// Returns the anchor if that must be compared.
    pub fn doubt(&self, known: &Shard) -> Option<(u64, u32)> {
        known.anchor.filter(|_| !self.is_sure)
    }

    /// Begins a request, and returns its route, its `after` and its `stored`. Without room, it only reminds the leader.
    pub fn ask(&mut self, shard: u32, known: &Shard, has_room: bool, now: u64) -> (Route, u64, Option<u64>) {
        let last = known.last;
        self.is_sure &= !self.others.is_empty() || self.answered_at.is_some_and(|at| now <= at + SILENCE_MS);
        if let Some((index, _)) = self.doubt(known) {
            let after = *self.asked.insert(index.saturating_sub(1));
            return (Route::Shard(shard), after, Some(self.stored.min(after)));
        }
        if !has_room {
            self.others.clear();
        }
        let after = *self.asked.insert(last.filter(|_| has_room).unwrap_or(AFTER_ALL));
        match self.others.last() {
            Some(node) => (Route::Node(*node), after, None),
            None => (Route::Shard(shard), after, Some(last.map_or(AFTER_ALL, |_| self.stored))),
        }
    }

    /// Handles an answer, or a failure. `replicas` are the nodes of the shard.
    pub fn on_reply(&mut self, told: Option<Told>, known: &Shard, replicas: Vec<u64>, now: u64) -> Found {
        let after = self.asked.take().expect("each request has one reply");
        let follow = |entries: &Vec<Entry>| {
            (1..).zip(entries).all(|(count, it)| after.checked_add(count) == Some(it.index.0))
        };
        let told = match told {
            Some(Told::Log { entries, committed, .. }) if entries.iter().all(follow) => {
                Some((entries, committed))
            }
            _ => None,
        };
        let is_of_leader = self.others.is_empty();
        if told.is_some() && is_of_leader {
            self.answered_at = Some(now);
        }
        self.due_at = now;
        let last = known.last;
        if let Some((_, checksum)) = self.doubt(known) {
            return self.compare(told.map(|(entries, _)| entries), checksum);
        }
        // A node that has restarted has a new term.
        let continues = told.as_ref().is_some_and(|(entries, committed)| {
            let term = entries.iter().flatten().next().map(|entry| entry.term);
            Some(*committed) >= last && term.zip(self.term).is_none_or(|(new, old)| new == old)
        });
        self.is_sure = continues || !is_of_leader;
        match told {
            _ if self.doubt(known).is_some() => self.due_at += BUSY_PAUSE_MS,
            Some((Some(entries), committed)) if !entries.is_empty() => {
                (self.has_progressed, self.is_sure, self.missing_since) = (true, true, None);
                self.term = entries.last().map(|entry| entry.term);
                if entries.last().is_some_and(|last| last.index.0 >= committed) {
                    self.due_at += BUSY_PAUSE_MS;
                    self.others.clear();
                }
                return Found::Entries(entries);
            }
            _ if !is_of_leader => {
                self.others.pop();
                // A failed call is no answer, and neither is that of a replica that has not applied the entry yet.
                self.is_undecided |= !matches!(told, Some((None, _)));
                if self.others.is_empty() && !self.has_progressed {
                    return self.end_search(now);
                }
            }
            Some((_, committed)) if last.is_none() => {
                self.stored = committed;
                return Found::Position(committed);
            }
            // A replica that has got a snapshot lacks the entries before it.
            Some((None, _)) => {
                self.missing_since.get_or_insert(now);
                // The map may not list the replicas of a new shard yet.
                (self.is_undecided, self.has_progressed) = (replicas.is_empty(), false);
                self.others = replicas;
                if self.others.is_empty() {
                    return self.end_search(now);
                }
            }
            Some((Some(_), committed)) if Some(committed) > last => self.due_at += FAILED_PAUSE_MS,
            Some((Some(_), _)) => self.due_at += IDLE_PAUSE_MS,
            None => self.due_at += FAILED_PAUSE_MS,
        }
        Found::Entries(Vec::new())
    }

    /// Ends a round in which no replica has sent the next entry. Another round begins at the leader, which keeps the later
    /// entries and reports a newer map.
    fn end_search(&mut self, now: u64) -> Found {
        if self.is_undecided && self.missing_since.is_some_and(|since| now < since + SEARCH_MS_MAX) {
            self.due_at += IDLE_PAUSE_MS;
            return Found::Entries(Vec::new());
        }
        self.missing_since = None;
        Found::Gap
    }

    /// Handles the answer to the request for the anchor.
    fn compare(&mut self, told: Option<Option<Vec<Entry>>>, checksum: u32) -> Found {
        match told.as_ref().map(Option::as_deref) {
            Some(Some([entry, ..])) if crc32c::crc32c(&entry.data) != checksum => return Found::OtherHistory,
            // A new leader may not have applied it yet. If its log ends earlier, the next cut shows that.
            None | Some(Some([])) => self.due_at += FAILED_PAUSE_MS,
            Some(_) => (self.is_sure, self.term) = (true, None),
        }
        Found::Entries(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use raft::{Checksum, EntryKind, Index};

    use super::*;

    fn told(entries: Option<Vec<Entry>>) -> Option<Told> {
        Some(Told::Log { entries, committed: 9, epoch: 1 })
    }

    /// Asks the leader and all replicas, of which only node 3 may have the entry after 5. Returns the first result.
    fn search(tail: &mut Tail, replicas: &[u64], of_third: Option<Told>, now: u64) -> Option<Found> {
        let known = Shard { last: Some(5), ..Shard::default() };
        (0..=replicas.len()).find_map(|_| {
            let (route, ..) = tail.ask(1, &known, true, now);
            let answer = if route == Route::Node(3) { of_third.clone() } else { told(None) };
            let found = tail.on_reply(answer, &known, replicas.to_vec(), now);
            Some(found).filter(|found| !matches!(found, Found::Entries(entries) if entries.is_empty()))
        })
    }

    #[test]
    fn silent_replica_is_awaited() {
        let mut tail = Tail::after(Some(5));
        for now in (0..60_000).step_by(10_000) {
            assert!(search(&mut tail, &[1, 2, 3], None, now).is_none());
            assert!(search(&mut tail, &[3, 1, 2], told(Some(Vec::new())), now).is_none());
            assert!(search(&mut tail, &[], None, now).is_none());
            assert!(tail.due_at > now);
        }
        let (data, checksum) = (bytes::Bytes::new(), Checksum::UNKNOWN);
        let entry = Entry { term: Term(1), index: Index(6), kind: EntryKind::Noop, data, checksum };
        let found = search(&mut tail, &[1, 2, 3], told(Some(vec![entry])), 60_000);
        assert!(matches!(found, Some(Found::Entries(_))));
    }

    #[test]
    fn search_ends_when_the_silent_replica_answers_or_is_gone() {
        for (replicas, of_third, now) in
            [(&[1, 2, 3], told(None), 1), (&[1, 2, 4], None, 1), (&[1, 2, 3], None, SEARCH_MS_MAX)]
        {
            let mut tail = Tail::after(Some(5));
            assert!(search(&mut tail, &[1, 2, 3], None, 0).is_none());
            assert!(matches!(search(&mut tail, replicas, of_third, now), Some(Found::Gap)));
        }
    }
}
