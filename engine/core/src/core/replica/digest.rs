//! Comparison of the data of a shard's replicas, one part at a time.
//!
//! The leader proposes an entry that names the first key of a part. Each replica has the same state when it applies
//! that entry, so each gets the same digest of the part, and the same end. The replicas compute it in the background,
//! from a view of that state, and send it to the leader, which compares. The next part begins where the last one ended.
//!
//! A replica that comes from a snapshot has the faults of its source. So it does not help to outvote one of a better **standing**,
//! until a round has found all members equal.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::{Index, Nanos, NodeId, Term};

use super::{ApplyQueue, Health, Members, Raft};
use crate::cluster::replica_id;
use crate::machine::Bare;
use crate::machine::digest::Digest;

/// Time for which a leader waits for the digests of other replicas. A replica may be down, or far behind.
const ANSWER_MAX: Nanos = Nanos::from_millis(20_000);

/// The comparisons of one shard.
#[derive(Debug, Default)]
pub struct Digests {
    /// True if there may be entries whose effects were not compared yet.
    pub(super) is_due: bool,
    /// The first key of the last part in the log. A new leader begins there, or elections could keep it from the later parts.
    pub(super) logged: Bytes,
    /// True if the current round has begun with the first part, under this leader.
    is_whole: bool,
    /// The term in which this replica compares as leader, and the time from which on the next round may begin.
    led: Option<Term>,
    next_round: Nanos,
    /// The first key of the next part; `None` if no round is in progress.
    next: Option<Bytes>,
    /// The part that is being compared.
    part: Option<Part>,
    /// The members that have not answered in time, by Raft id. The leader does not wait for them until a digest of them
    /// arrives.
    unanswered: BTreeSet<u64>,
    /// The nodes whose data differed in the current round, and in the last complete one.
    found: BTreeSet<u64>,
    found_before: BTreeSet<u64>,
    has_ended_round: bool,
    /// True while all members have had equal digests in the current round, and none has got a snapshot.
    is_unanimous: bool,
    /// The standings that this replica has learned since its start.
    standings: BTreeMap<u64, Standing>,
}

/// How independent the data of a member are of the others, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Copied,
    /// It is no founder, so it was copied at some time.
    Unknown,
    Confirmed,
}

/// A part that is being compared.
#[derive(Debug)]
struct Part {
    /// The entry after which the replicas are compared.
    index: Index,
    first: Bytes,
    since: Nanos,
    /// The digests, by Raft id of the replica.
    hashes: BTreeMap<u64, u64>,
    own: Option<Digest>,
}

/// A difference between replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The entry after which the replicas differed.
    pub index: Index,
    /// The hash on each node.
    pub hashes: BTreeMap<u64, u64>,
    /// The nodes that differ from the majority; all nodes if there is none.
    pub nodes: Vec<u64>,
}

impl Health<'_> {
    /// Returns the nodes with replicas whose data differ from those of the others, as far as this leader knows.
    pub fn differing(&self) -> Vec<u64> {
        match self.raft.is_leader() && self.members.has_others() {
            true => self.digests.found.union(&self.digests.found_before).copied().collect(),
            false => Vec::new(),
        }
    }

    /// Returns whether a member's data agree with those of the majority, if this leader knows that.
    pub(crate) fn agrees(&self, id: NodeId) -> Option<bool> {
        let (differing, digests) = (self.differing(), self.digests);
        if differing.contains(&replica_id::node_of(id.0)) {
            return (2 * differing.len() < self.members.nodes().len()).then_some(false);
        }
        let is_compared =
            self.raft.is_leader() && digests.led == Some(self.raft.term()) && digests.has_ended_round;
        (is_compared && !digests.unanswered.contains(&id.0)).then_some(true)
    }
}

impl Digests {
    /// Notes that a member has got a snapshot.
    pub(crate) fn note_copied(&mut self, id: u64) {
        self.standings.insert(id, Standing::Copied);
        (self.is_unanimous, self.is_due) = (false, true);
    }

    fn standing(&self, id: u64) -> Standing {
        let is_founder = replica_id::generation_of(id) == replica_id::FOUNDING;
        self.standings.get(&id).copied().unwrap_or(if is_founder {
            Standing::Confirmed
        } else {
            Standing::Unknown
        })
    }

    /// Compares the digests of the current part, if all that this leader waits for have arrived or the time for that is
    /// over. Returns the number of digests, and the difference if there is one.
    pub fn compare(
        &mut self,
        members: impl Iterator<Item = u64>,
        now: Nanos,
    ) -> Option<(usize, Option<Difference>)> {
        let part = self.part.as_ref()?;
        let missing: BTreeSet<u64> = members.filter(|id| !part.hashes.contains_key(id)).collect();
        let is_complete = part.own.is_some() && missing.is_subset(&self.unanswered);
        if !is_complete && now.since(part.since) < ANSWER_MAX {
            return None;
        }
        let part = self.part.take().expect("just seen");
        let difference = difference(&part, |id| self.standing(id));
        assert!(difference.as_ref().is_none_or(|it| !it.nodes.is_empty()), "a difference names a node");
        self.is_unanimous &= missing.is_empty() && difference.is_none();
        self.found.extend(difference.iter().flat_map(|it| &it.nodes));
        match part.own.filter(|_| part.hashes.len() > 1 || missing.is_empty()) {
            Some(Digest { next, .. }) => {
                if next.is_none() {
                    (self.found_before, self.has_ended_round) =
                        (std::mem::take(&mut self.found), self.is_whole);
                }
                if next.is_none() && self.is_unanimous {
                    self.standings = part.hashes.keys().map(|id| (*id, Standing::Confirmed)).collect();
                }
                (self.next, self.unanswered) = (next, missing);
            }
            // The end of the part is not known: this replica has not applied the entry in time, or dropped the digest.
            // Or no other replica has answered, so nothing was compared. The round continues with the same part.
            None => self.next = Some(part.first),
        }
        Some((part.hashes.len(), difference))
    }

    /// True if the digest after an entry is of use: as far as this replica can tell, the leader waits for it. A replica
    /// that catches up, or replays its log, applies many entries whose parts were compared long ago.
    pub fn is_wanted(&self, raft: &Raft, apply: &ApplyQueue, index: Index) -> bool {
        if raft.is_leader() {
            return self.part.as_ref().is_some_and(|part| part.index == index);
        }
        // The leader proposes a part when it no longer waits for the one before.
        raft.leader().is_some() && !apply.has_digest_entry()
    }

    /// Returns the first key of the part that this leader should propose now; `None` if it is not time for one.
    pub fn next_part(&self, raft: &Raft, members: &Members, now: Nanos) -> Option<Bytes> {
        if !members.has_others() {
            return None;
        }
        if self.led != Some(raft.term()) {
            return Some(self.logged.clone());
        }
        let begins = self.is_due && now >= self.next_round;
        let next = self.next.clone().or_else(|| begins.then(Bytes::new));
        next.filter(|_| self.part.is_none())
    }

    /// Proposes the part that begins with `first`. `interval` is the time between the beginnings of two rounds. Returns
    /// false if that failed: the leadership is about to end, or the leader is busy.
    pub fn propose(&mut self, raft: &mut Raft, first: Bytes, interval: Nanos, now: Nanos) -> bool {
        let term = raft.term();
        if self.led != Some(term) {
            let standings = std::mem::take(&mut self.standings);
            *self = Digests { is_due: true, led: Some(term), standings, ..Digests::default() };
        }
        assert!(self.part.is_none(), "one part is compared at a time");
        let Ok((_, index)) = raft.propose(Bare::Digest(&first).encode()) else { return false };
        if first.is_empty() {
            (self.is_due, self.next_round) = (false, now.saturating_add(interval));
            (self.is_unanimous, self.is_whole) = (true, true);
        }
        self.next = None;
        self.part = Some(Part { index, first, since: now, hashes: BTreeMap::new(), own: None });
        true
    }

    /// Takes note of this replica's digest.
    pub(crate) fn on_own_digest(&mut self, raft: &Raft, digest: Digest) {
        let id = raft.id().0;
        if let Some(part) = self.part.as_mut().filter(|part| part.index == digest.index) {
            part.hashes.insert(id, digest.hash);
            part.own = Some(digest);
        }
    }

    /// Takes note of another replica's digest.
    pub(crate) fn on_digest(&mut self, from: u64, index: u64, hash: u64) {
        self.unanswered.remove(&from);
        if let Some(part) = self.part.as_mut().filter(|part| part.index.0 == index) {
            part.hashes.insert(from, hash);
        }
    }

    /// Panics unless the part that is being compared belongs to a round.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let Some(part) = &self.part else { return };
        assert!(self.led.is_some(), "only a leader compares");
        assert!(self.next.is_none(), "the next part begins where this one ends");
        assert!(
            part.own.as_ref().is_none_or(|own| own.index == part.index),
            "all digests of a part describe the same state"
        );
    }
}

fn difference(part: &Part, standing: impl Fn(u64) -> Standing) -> Option<Difference> {
    let count = |hash: &u64| part.hashes.values().filter(|other| *other == hash).count();
    let common = part.hashes.values().copied().max_by_key(count)?;
    let best = part.hashes.iter().filter(|(_, hash)| **hash != common).map(|(id, _)| standing(*id)).max()?;
    let votes = part.hashes.iter().filter(|(id, hash)| **hash == common && standing(**id) >= best);
    let is_majority = 2 * votes.count() > part.hashes.len();
    let differs = |(_, hash): &(&u64, &u64)| **hash != common || !is_majority;
    let node = |id: &u64| replica_id::node_of(*id);
    Some(Difference {
        index: part.index,
        hashes: part.hashes.iter().map(|(id, hash)| (node(id), *hash)).collect(),
        nodes: part.hashes.iter().filter(differs).map(|(id, _)| node(id)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares a part at a time in seconds, with digests of these replicas; replica 1 leads.
    fn compare(digests: &mut Digests, answered: &[u64], seconds: u64) -> Option<usize> {
        let (index, first) = (Index(9), Bytes::from_static(b"m"));
        let own = Digest { index, hash: 7, next: Some(Bytes::from_static(b"n")) };
        let own = answered.contains(&1).then_some(own);
        let hashes = answered.iter().map(|id| (*id, 7)).collect();
        digests.part = Some(Part { index, first, since: Nanos(0), hashes, own });
        digests.compare(1..=3, Nanos::from_millis(1_000 * seconds)).map(|(count, _)| count)
    }

    #[test]
    fn a_member_that_has_not_answered_is_not_waited_for_again() {
        let mut digests = Digests::default();
        assert_eq!(compare(&mut digests, &[1, 2], 19), None);
        assert_eq!(compare(&mut digests, &[1, 2], 20), Some(2));
        assert_eq!(compare(&mut digests, &[1, 2], 1), Some(2), "replica 3 has not answered before");
        assert_eq!(compare(&mut digests, &[1, 3], 1), None, "replica 2 has");
        assert_eq!(compare(&mut digests, &[1, 2, 3], 1), Some(3));
        assert_eq!(compare(&mut digests, &[1, 2], 1), None, "replica 3 answers again");
    }

    #[test]
    fn a_round_continues_with_the_same_part_if_the_leader_was_too_slow() {
        let mut digests = Digests::default();
        assert_eq!(compare(&mut digests, &[2, 3], 19), None);
        assert_eq!(compare(&mut digests, &[2, 3], 20), Some(2));
        assert_eq!((digests.next.as_deref(), digests.is_due), (Some(&b"m"[..]), false));
        assert_eq!(compare(&mut digests, &[1, 2, 3], 1), Some(3));
        assert_eq!(digests.next.as_deref(), Some(&b"n"[..]));
    }

    #[test]
    fn copy_confirms_its_source_only_after_a_round_of_equal_digests() {
        let ids = [1, 2, replica_id::raft_id(3, 77)];
        let round = |digests: &mut Digests, hashes: [u64; 3]| {
            let (index, own) = (Index(9), Some(Digest { index: Index(9), hash: hashes[0], next: None }));
            let hashes = ids.into_iter().zip(hashes).collect();
            digests.part = Some(Part { index, first: Bytes::new(), since: Nanos::ZERO, hashes, own });
            digests.is_unanimous = true;
            digests.compare(ids.into_iter(), Nanos::ZERO).unwrap().1.map_or(Vec::new(), |it| it.nodes)
        };
        let mut digests = Digests::default();
        assert_eq!(round(&mut digests, [5, 6, 5]), [1, 2, 3]);
        assert_eq!(round(&mut digests, [5, 5, 6]), [3]);
        assert!(round(&mut digests, [5, 5, 5]).is_empty());
        assert_eq!(round(&mut digests, [5, 6, 5]), [2]);
        digests.note_copied(2);
        assert_eq!(round(&mut digests, [5, 5, 6]), [1, 2, 3]);
    }

    #[test]
    fn the_minority_is_named() {
        let compare = |hashes: &[u64]| {
            let hashes = (1..).zip(hashes.iter().copied()).collect();
            let part = Part { index: Index(9), first: Bytes::new(), since: Nanos::ZERO, hashes, own: None };
            difference(&part, |_| Standing::Unknown).map(|it| it.nodes)
        };
        assert_eq!(compare(&[5, 5, 5]), None);
        assert_eq!(compare(&[]), None);
        assert_eq!(compare(&[5, 6, 5]), Some(vec![2]));
        assert_eq!(compare(&[5, 6]), Some(vec![1, 2]));
        assert_eq!(compare(&[5, 6, 7]), Some(vec![1, 2, 3]));
    }
}
