//! Keys with a time to live, in the checked history.
//!
//! Each key is written once, with a time to live of seconds or hours, and then read on all nodes. Its expiry
//! appears in the history as a delete without a client, at any time from the end of its time to live. So the
//! history checker finds keys that expired too early, and keys that came back after they were read as absent.
//! This module finds keys that stay too long.

use std::collections::BTreeMap;

use bytes::Bytes;
use net::map::META_SHARD;
use net::protocol::{Mutation, ReadConsistency};
use raft::NodeId;

use super::history::{Action, Answer, End, Record};
use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan, SECOND};
use super::rng::Rng;
use super::workload::{Operation, Workload, read};
use super::world::{Place, World};
use crate::core::replica::Replica;

/// Number of keys that are read.
const KEYS: usize = 12;
/// Tolerance for early expiry: boot clocks differ in rate, and the shard's time follows wall clocks within
/// this distance.
const EARLY_MAX: u64 = 600 * MS;
/// Tolerance for late expiry: a new leader may continue from a stamp that took long to arrive.
const LATE_MAX: u64 = 12 * SECOND;

/// Keys with a time to live.
pub struct Expiring {
    rng: Rng,
    /// Share of the operations on such keys, in parts per million.
    share: u64,
    keys: Vec<Key>,
    /// Number of the names that were used.
    pub named: u64,
    /// Total time for which boot clocks were stopped, over all nodes: the maximum by which keys live longer.
    pub frozen: u64,
    /// Times at which no quorum of a shard knew its time, and whether wall clocks had been wrong by hours
    /// before. The shard's leader then takes the time from them.
    lost: Vec<(u64, bool)>,
    /// True if wall clocks are off by more than the shard's time tolerates.
    is_skewed: bool,
    /// The time to live of every key, and the start of its write once that has ended.
    written: BTreeMap<Bytes, (u64, Option<u64>)>,
    overdue: Option<String>,
}

struct Key {
    name: Bytes,
    shard: u32,
    ttl: u64,
    /// Time at which its write was acknowledged.
    stored_at: Option<u64>,
}

impl Expiring {
    /// Starts without keys.
    pub fn new(plan: &Plan, rng: Rng) -> Expiring {
        Expiring {
            rng,
            share: plan.workload.expiring,
            keys: Vec::new(),
            named: 0,
            frozen: 0,
            lost: Vec::new(),
            is_skewed: plan.time.skew_ms > 100
                || plan.time.jump > 0
                || (plan.time.freeze > 0 && plan.time.hides_freezes),
            written: BTreeMap::new(),
            overdue: None,
        }
    }

    /// Adds a key that is about to be written. It replaces another one if there are many.
    fn add(&mut self, name: Bytes, shard: u32, ttl: u64) {
        if self.keys.len() == KEYS {
            let gone = self.rng.index(KEYS);
            self.keys.swap_remove(gone);
        }
        self.written.insert(name.clone(), (ttl, None));
        self.keys.push(Key { name, shard, ttl, stored_at: None });
    }

    /// Records the end of an operation on a key.
    pub fn observe(&mut self, key: &[u8], action: Action, invoked: u64, end: End) {
        // The key may have been replaced while its write was in progress.
        if let (Action::Put(_), Some((_, began))) = (action, self.written.get_mut(key)) {
            *began = Some(invoked);
        }
        let Some(known) = self.keys.iter_mut().find(|it| it.name == key) else { return };
        match (action, end) {
            (Action::Put(_), End::Ok { at, .. }) => known.stored_at = Some(at),
            (Action::Get, End::Ok { at, answer: Answer::Found(Some(_)), .. }) => {
                let Some(stored_at) = known.stored_at else { return };
                // A leader that takes the time from a wrong wall clock may continue from the last stamp, however
                // old it is. But that is not older than the key's own stamp, so a key lives at most for its
                // time to live after the last such moment.
                let lost = self.lost.iter().rev().map(|(lost, _)| *lost).find(|lost| *lost <= at);
                let since = stored_at.max(lost.unwrap_or(0));
                let latest = since + known.ttl + known.ttl / 20 + LATE_MAX + self.frozen;
                if invoked > latest {
                    let late = (invoked - latest) / MS;
                    self.overdue = Some(format!("{:?} is {late} ms overdue and still read", known.name));
                }
            }
            _ => {}
        }
    }

    /// Returns the expiries of all written keys as records for the history.
    pub fn expiries(&mut self) -> impl Iterator<Item = Record> {
        let (lost, is_skewed) = (&self.lost, self.is_skewed);
        let written = std::mem::take(&mut self.written).into_iter();
        written.filter_map(move |(key, (ttl, began))| {
            let began = began?;
            let lives =
                if is_skewed && ttl < 60 * SECOND { 0 } else { (ttl - ttl / 20).saturating_sub(EARLY_MAX) };
            // A leader that takes the time from a wrong wall clock may let every key expire.
            let misled = lost.iter().find(|(at, were_wrong)| *were_wrong && *at >= began);
            let invoked = misled.map_or(began + lives, |(at, _)| (*at).min(began + lives));
            let key = String::from_utf8_lossy(&key).into_owned();
            Some(Record { key, client: u32::MAX, invoked, action: Action::Delete, end: End::Indeterminate })
        })
    }

    /// Fails if a key was still read after its latest expiry.
    pub fn check(&self) -> Verdict {
        self.overdue.as_ref().map_or(Ok(()), |detail| violated("keys expire in time", detail.clone()))
    }
}

impl World {
    /// Takes note of the shards led by a core whose time no quorum knows. Their leaders may take it from the wall
    /// clocks, and no others.
    pub(super) fn note_lost_time(&mut self, place: Place) {
        let running = self.nodes[place.node].cores[place.core].running.as_ref();
        let leads = |replica: &&Replica| replica.id.shard != META_SHARD && replica.raft.is_leader();
        let mut clueless = running.into_iter().flat_map(|core| core.replicas()).filter(leads);
        let is_lost = clueless.any(|replica| {
            let (shard, state) = (replica.id.shard, &replica.members.conf);
            let knows_time = |id: NodeId| self.member(shard, id).is_some_and(|it| it.clock.is_known());
            let is_lost = |voters: &Vec<NodeId>| {
                let unknowing = voters.iter().filter(|id| !knows_time(**id)).count();
                voters.is_empty() || unknowing > voters.len() / 2
            };
            !replica.clock.is_known() && is_lost(&state.voters) && is_lost(&state.voters_outgoing)
        });
        if is_lost {
            self.workload.expiring.lost.push((self.now, self.clocks_were_wrong));
        }
    }
}

impl Workload {
    /// Sometimes returns an operation on a key with a time to live.
    pub(crate) fn make_up_expiring(&mut self) -> Option<Operation> {
        let of = &mut self.expiring;
        if of.share == 0 || !of.rng.chance(of.share) {
            return None;
        }
        if of.keys.is_empty() || of.rng.chance(150_000) {
            return Some(self.put_expiring_key());
        }
        let position = of.rng.index(of.keys.len());
        let consistency =
            if of.rng.coin() { ReadConsistency::Linearizable } else { ReadConsistency::Follower };
        let key = &of.keys[position];
        Some(read(key.shard, key.name.clone(), consistency))
    }

    fn put_expiring_key(&mut self) -> Operation {
        let shard = 1 + self.expiring.rng.below_u32(self.shards);
        let other = self.some_name(shard);
        let (number, value) = self.new_value();
        let of = &mut self.expiring;
        of.named += 1;
        let name = Bytes::from([b"{", &other[..], b"}x", of.named.to_string().as_bytes()].concat());
        let ttl_ms =
            if of.rng.coin() { of.rng.between(1_000, 3_000) } else { of.rng.between(1, 20) * 3_600_000 };
        of.add(name.clone(), shard, ttl_ms * MS);
        let put = Mutation::Put { key: name.clone(), value, ttl_ms: Some(ttl_ms) };
        self.write(shard, vec![put], vec![(name, Action::Put(number))])
    }

    /// Returns reads of all these keys.
    pub(crate) fn last_expiring_reads(&self) -> impl Iterator<Item = Operation> {
        let both = [ReadConsistency::Follower, ReadConsistency::Linearizable];
        let keys = self.expiring.keys.iter();
        keys.flat_map(move |key| both.map(|consistency| read(key.shard, key.name.clone(), consistency)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_is_replaced_during_its_write_expires_all_the_same() {
        let mut expiring = Expiring::new(&Plan::new(1, SECOND), Rng::new(1, "expiring"));
        let names: Vec<Bytes> = (0..3 * KEYS).map(|key| Bytes::from(key.to_string())).collect();
        names.iter().for_each(|name| expiring.add(name.clone(), 1, SECOND));
        for name in &names {
            expiring.observe(name, Action::Put(1), 7, End::Indeterminate);
        }
        assert_eq!(expiring.expiries().count(), names.len());
    }
}
