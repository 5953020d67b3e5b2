//! Follows the log of one shard.

use engine_machine::cluster::backup::wire::{AFTER_ALL, Told};
use raft::Entry;

use super::Route;

/// Pauses before the next request. A busy shard's entries must still be in its leader's memory; a cut reveals those of an idle one.
const BUSY_PAUSE_MS: u64 = 50;
const IDLE_PAUSE_MS: u64 = 1000;
const FAILED_PAUSE_MS: u64 = 250;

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
}

/// The result of a request.
pub(super) enum Found {
    /// The next entries, if there are any.
    Entries(Vec<Entry>),
    /// The shard is followed from this entry on.
    Position(u64),
    /// No replica has the next entry.
    Gap,
}

impl Tail {
    pub fn after(last: Option<u64>) -> Tail {
        Tail { stored: last.unwrap_or(0), ..Tail::default() }
    }

    pub fn is_asking(&self) -> bool {
        self.asked.is_some()
    }

    /// Begins a request, and returns its route, its `after` and its `stored`. Without room, it only reminds the leader.
    pub fn ask(&mut self, shard: u32, last: Option<u64>, has_room: bool) -> (Route, u64, Option<u64>) {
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
    pub fn on_reply(&mut self, told: Option<Told>, last: Option<u64>, replicas: Vec<u64>, now: u64) -> Found {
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
        match told {
            Some((Some(entries), committed)) if !entries.is_empty() => {
                self.has_progressed = true;
                if entries.last().is_some_and(|last| last.index.0 >= committed) {
                    self.due_at += BUSY_PAUSE_MS;
                    self.others.clear();
                }
                return Found::Entries(entries);
            }
            _ if !is_of_leader => {
                self.others.pop();
                if self.others.is_empty() && !self.has_progressed {
                    return Found::Gap;
                }
            }
            Some((_, committed)) if last.is_none() => {
                self.stored = committed;
                return Found::Position(committed);
            }
            Some((None, _)) if replicas.is_empty() => return Found::Gap,
            // A replica that has got a snapshot lacks the entries before it.
            Some((None, _)) => (self.others, self.has_progressed) = (replicas, false),
            Some((Some(_), committed)) if Some(committed) > last => self.due_at += FAILED_PAUSE_MS,
            Some((Some(_), _)) => self.due_at += IDLE_PAUSE_MS,
            None => self.due_at += FAILED_PAUSE_MS,
        }
        Found::Entries(Vec::new())
    }
}
