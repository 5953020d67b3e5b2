//! The decisions of a backup process, as a function of (state, event). Times are milliseconds of a monotonic clock.
//!
//! Call order: [`Shipper::new`]; then [`Shipper::settle`] after any inputs, and at least every 50 ms. Each [`Effect::Call`] gets
//! one [`Shipper::on_reply`], if necessary after a time limit. Each [`Effect::Put`] is repeated until [`Shipper::on_stored`].
//!
//! Invariants:
//! - leaders hear of an entry as stored only when its log object and all earlier ones are durable;
//! - a log object has only cuts that its chains reach, and a chain has only a base that is durable;
//! - memory is bounded: while objects wait to be stored, no entries are fetched, and the nodes keep them.

mod bases;
mod cutter;
mod renewal;
mod tail;

use std::collections::{BTreeSet, VecDeque};
use std::mem::take;

use engine_base::width::{u64_of, usize_of};
use engine_machine::cluster::backup::Registration;
use engine_machine::cluster::backup::wire::{Ask, Told};
use engine_machine::machine::command::SplitEntry;
use net::ClientError;
use net::map::ClusterMap;
use net::protocol::{Answer, Op, Refusal};
use raft::mutation::Mutation;
use raft::{Entry, EntryKind};

use crate::catalog::PAUSE_MS_MAX;
use crate::header::{Chain, Cut, Header, Shard, anchor_in};
use crate::names::LogName;
use crate::section::{MAIN, Object, Section, entry_bytes};
use bases::Job;
pub use cutter::CUT_MS_MAX;
use cutter::Cutter;
use tail::{Found, Tail};

/// Limit on the log objects that are being stored.
pub(crate) const PUTS_MAX: usize = 4;
/// Limit on the requests for entries in flight.
const POLLS_MAX: usize = 16;
/// Limit on the cuts that wait for a log object. Beyond it, they are thinned out evenly.
const CUTS_MAX: usize = 512;
/// Time after a log object from which the next one is due if there is a cut for it. Without one, it is due after twice that.
const OBJECT_MS: u64 = 3000;
/// The same if nothing has changed, and no command waits.
const IDLE_OBJECT_MS: u64 = 35_000;
const MAP_PAUSE_MS: u64 = 250;

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The sizes at which a log object, and a part of a base, are complete.
    pub object_bytes: u64,
    pub part_bytes: u64,
    pub page_rows: u32,
    /// The limits on the age at which a base is renewed, and the entries that justify it before the upper one.
    pub renewal_ms: (u64, u64),
    pub renewal_bytes_min: u64,
    /// The limit on the rate of all bases, if the operator has set one.
    pub base_bytes_per_s: Option<u64>,
}

impl Settings {
    pub const STANDARD: Settings = Settings {
        object_bytes: 32 << 20,
        part_bytes: 16 << 20,
        page_rows: 10_000,
        renewal_ms: (10 * 60_000, 7 * 24 * 3_600_000),
        renewal_bytes_min: 256 << 20,
        base_bytes_per_s: None,
    };
}

/// Where a process begins.
pub struct Start {
    pub owner: u64,
    /// The map in which it has registered, with the users.
    pub map: ClusterMap,
    /// See [`Catalog::next`](crate::catalog::Catalog::next).
    pub sequence: u64,
    pub follows: u64,
    pub last: Option<Header>,
    /// The time of the backup's last cut; 0 if there is none.
    pub restorable_ms: u64,
}

#[derive(Debug)]
pub enum Effect {
    Call(Call),
    Put { id: PutId, object: Object },
    Notice(Notice),
}

#[derive(Clone, Debug)]
pub struct Call {
    pub id: CallId,
    pub route: Route,
    pub op: Op,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// As the consistency of the request demands.
    Shard(u32),
    Node(u64),
    AnyNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallId {
    /// It needs a connection on which it does not wait behind entries and rows.
    Cut {
        attempt: u64,
        shard: u32,
    },
    Log(u32),
    Base(u64),
    Close,
    Map,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutId {
    Log(u64),
    Part(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A log object is durable, and so are all earlier ones.
    Stored(LogName),
    BaseStored {
        shard: u32,
        bytes: u64,
    },
    BaseFailed {
        shard: u32,
        why: String,
    },
    /// A base lacks the value of the key with this description, because no replica can read it.
    ValueLost(String),
    /// No replica has the next entry of this shard. No later instant is restorable until it has a new base.
    Gap(u32),
    /// The log of this shard does not continue the stored one. The process must end.
    OtherHistory(u32),
    /// The cluster refuses this process, which must end.
    Refused(Refusal),
}

/// A log object that is not known to be durable with all earlier ones.
#[derive(Debug)]
struct Upload {
    name: LogName,
    /// From shard 1 on: the last entry.
    lasts: Vec<Option<u64>>,
    /// `None` once it is being stored.
    object: Option<Object>,
    is_stored: bool,
}

pub struct Shipper {
    settings: Settings,
    owner: u64,
    follows: u64,
    map: ClusterMap,
    /// The highest epoch that a node has reported, and the time of the next request for the map; `None` during one.
    heard_epoch: u64,
    map_due_at: Option<u64>,
    /// The header of the next log object, apart from its cuts and what it takes from the map.
    header: Header,
    /// One for each shard of the header.
    tails: Vec<Tail>,
    cutter: Cutter,
    /// From shard 1 on: the last entry at the beginning of the last attempt at a cut.
    lasts_at_cut: Vec<Option<u64>>,
    /// The cuts that are in no log object yet. The entries of the first `fetched_cuts` have arrived.
    cuts: VecDeque<Cut>,
    fetched_cuts: usize,
    jobs: Vec<Job>,
    bases_begun: u64,
    /// The time at which the rate of bases allows the next one.
    base_due_at: u64,
    /// Parts of failed bases that are still being stored.
    abandoned_puts: u32,
    /// The next log object: its sequence, the size of its entries, and whether it has any or a new base.
    sequence: u64,
    open_bytes: u64,
    is_changed: bool,
    /// The time at which the last one was closed, and the last cut in those of this process.
    closed_at: u64,
    closed_cut: Option<Cut>,
    /// See [`Registration::asked_ms`].
    asked_ms: u64,
    uploads: VecDeque<Upload>,
    /// True once this process has stored a log object.
    has_stored: bool,
    restorable_ms: u64,
    effects: Vec<Effect>,
}

impl Shipper {
    pub fn new(settings: Settings, start: Start, now: u64) -> Shipper {
        let Start { owner, map, sequence, follows, last, restorable_ms } = start;
        let first = || Header { shards: vec![Shard::default(); map.shards.len() - 1], ..Header::default() };
        let header = Header { cuts: Vec::new(), ..last.unwrap_or_else(first) };
        Shipper {
            settings,
            owner,
            follows,
            heard_epoch: map.epoch,
            asked_ms: Registration::of(&map).map_or(0, |(it, _)| asked_ms(&it)),
            map,
            map_due_at: Some(now),
            tails: header.shards.iter().map(|shard| Tail::after(shard.last)).collect(),
            header,
            cutter: Cutter::after(restorable_ms),
            lasts_at_cut: Vec::new(),
            cuts: VecDeque::new(),
            fetched_cuts: 0,
            jobs: Vec::new(),
            bases_begun: 0,
            base_due_at: now,
            abandoned_puts: 0,
            sequence,
            open_bytes: 0,
            is_changed: false,
            closed_at: now,
            closed_cut: None,
            uploads: VecDeque::new(),
            has_stored: false,
            restorable_ms,
            effects: Vec::new(),
        }
    }

    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    pub fn asked_ms(&self) -> u64 {
        self.asked_ms
    }

    /// Lets the next [`Self::settle`] store the cuts of an idle cluster, as for a process that is about to end.
    pub fn hurry(&mut self) {
        self.asked_ms = u64::MAX;
    }

    /// Returns the number of shards with a base, that of all shards, and the bytes of the bases that are being read.
    pub fn progress(&self) -> (usize, usize, u64) {
        let with_base =
            self.header.shards.iter().filter(|it| it.chain.is_some() || it.newer.is_some()).count();
        (with_base, self.header.shards.len(), self.jobs.iter().map(|job| job.base.bytes).sum())
    }

    pub fn on_reply(&mut self, id: CallId, reply: Result<Answer, ClientError>, now: u64) {
        if let Err(ClientError::Refused(refusal)) = &reply {
            let is_fenced = matches!((id, refusal), (CallId::Log(_), Refusal::Conflict { .. }));
            if is_fenced || matches!(refusal, Refusal::Denied { .. } | Refusal::Invalid { .. }) {
                self.effects.push(Effect::Notice(Notice::Refused(refusal.clone())));
            }
        }
        match id {
            CallId::Cut { attempt, shard } => {
                let cut = self.cutter.on_reply(
                    (attempt, shard),
                    reply.ok().and_then(Told::of),
                    now,
                    &mut self.effects,
                );
                cut.into_iter().for_each(|cut| self.add_cut(cut, now));
            }
            CallId::Log(shard) => self.on_log(shard, reply.ok().and_then(Told::of), now),
            CallId::Base(number) => {
                let Some(at) = self.jobs.iter().position(|job| job.base.name.number == number) else {
                    return;
                };
                if let Err(why) = self.jobs[at].on_reply(reply, &self.settings, now, &mut self.effects) {
                    let shard = self.jobs[at].shard;
                    self.end_base(shard, now);
                    self.effects.push(Effect::Notice(Notice::BaseFailed { shard, why }));
                }
            }
            CallId::Map => {
                self.map_due_at = Some(now + MAP_PAUSE_MS);
                // A node hides all users, and so the registration, from a client that has just lost its permission.
                if let Ok(Answer::ClusterMap(map)) = reply
                    && map.epoch >= self.map.epoch
                    && let Some((registration, _)) = Registration::of(&map)
                {
                    let [new, old] = [&map, &self.map]
                        .map(|it| net::map::Settings { backup: None, ..(*it.settings).clone() });
                    self.is_changed |= new != old || map.users != self.map.users;
                    (self.map, self.asked_ms) = (map, asked_ms(&registration));
                }
            }
            CallId::Close => {}
        }
    }

    pub fn on_stored(&mut self, id: PutId) {
        match id {
            PutId::Part(number) => {
                match self.jobs.iter_mut().find(|job| job.base.name.number == number) {
                    Some(job) => job.puts -= 1,
                    None => self.abandoned_puts -= 1,
                }
                for Job { shard, base, due_at, .. } in self.jobs.extract_if(.., |job| job.is_complete()) {
                    self.base_due_at = due_at.unwrap_or(0);
                    (self.header.shards[usize_of(shard - 1)].newer, self.is_changed) = (Some(base), true);
                    self.tails[usize_of(shard - 1)].base_pause_ms = 0;
                    self.effects.push(Effect::Notice(Notice::BaseStored { shard, bytes: base.bytes }));
                }
            }
            PutId::Log(sequence) => {
                self.uploads.iter_mut().for_each(|it| it.is_stored |= it.name.sequence == sequence);
                while let Some(Upload { name, lasts, .. }) = self.uploads.pop_front_if(|it| it.is_stored) {
                    note_stored(&mut self.tails, &lasts);
                    (self.has_stored, self.restorable_ms) = (true, self.restorable_ms.max(name.last_ms));
                    self.effects.push(Effect::Notice(Notice::Stored(name)));
                }
            }
        }
    }

    /// Does what is due, and returns all effects since the last call.
    pub fn settle(&mut self, now: u64) -> Vec<Effect> {
        // A shard without a leader would make each attempt hold all others for the whole time.
        if self.cutter.is_due(now) && self.tails.iter().all(|tail| tail.answered_at >= self.cutter.failed_at)
        {
            let shards = u32::try_from(self.map.shards.len() - 1).expect("shards are numbered in 20 bits");
            self.cutter.begin(shards, now, &mut self.effects);
            self.lasts_at_cut = self.header.shards.iter().map(|shard| shard.last).collect();
        }
        self.count_fetched_cuts();
        if self.uploads.len() < PUTS_MAX && self.is_object_due(now) {
            self.close_object(now);
        }
        // A reader takes the first object of a process for its beginning, so no other one may be stored before it.
        let allowed = if self.has_stored { PUTS_MAX } else { 1 };
        for Upload { name, object, .. } in self.uploads.iter_mut().take(allowed) {
            self.effects
                .extend(object.take().map(|object| Effect::Put { id: PutId::Log(name.sequence), object }));
        }
        self.poll_logs(now);
        self.begin_base(now);
        self.effects.extend(self.jobs.iter_mut().filter_map(|job| job.poll(&self.settings, now)));
        if self.map_due_at.take_if(|at| now >= *at && self.heard_epoch > self.map.epoch).is_some() {
            self.effects.push(Effect::Call(Call {
                id: CallId::Map,
                route: Route::AnyNode,
                op: Op::ClusterMap,
            }));
        }
        take(&mut self.effects)
    }

    /// Panics unless every invariant holds. The simulator calls it after each [`Self::settle`].
    pub fn check_invariants(&self) {
        assert_eq!(self.tails.len(), self.header.shards.len(), "each shard has a tail");
        assert!(self.cuts.iter().is_sorted_by_key(|cut| cut.wall_ms), "the cuts are in order");
        for (at, (tail, shard)) in self.tails.iter().zip(&self.header.shards).enumerate() {
            let ends =
                (0..).zip(tail.entries.iter().rev()).all(|(back, it)| Some(it.index.0 + back) == shard.last);
            assert!(ends, "the entries of a shard lead to its last one without a gap");
            let jobs = self.jobs.iter().filter(|job| usize_of(job.shard) == at + 1).count();
            assert!(jobs + usize::from(shard.newer.is_some()) <= 1, "a shard gets one base at a time");
        }
        let open_bytes: usize = self.tails.iter().flat_map(|tail| &tail.entries).map(entry_bytes).sum();
        assert_eq!(u64_of(open_bytes), self.open_bytes, "the size of the next object counts its entries");
        let follow =
            (1..).zip(self.uploads.iter().rev()).all(|(back, it)| it.name.sequence + back == self.sequence);
        assert!(follow, "the log objects have no gap");
    }

    fn add_cut(&mut self, cut: Cut, now: u64) {
        let is_lower = |shard: u32, last: &Option<u64>| {
            *last > cut.shards.get(usize_of(shard - 1)).map(|(index, _)| *index)
        };
        if let Some((shard, _)) = (1..).zip(&self.lasts_at_cut).find(|(it, last)| is_lower(*it, last)) {
            return self.effects.push(Effect::Notice(Notice::OtherHistory(shard)));
        }
        for ((tail, shard), (index, _)) in self.tails.iter_mut().zip(&self.header.shards).zip(&cut.shards) {
            if shard.last < Some(*index) {
                tail.due_at = tail.due_at.min(now);
            }
        }
        if self.cuts.len() >= CUTS_MAX {
            // With a power of two, each step is made of whole earlier ones.
            let step_ms =
                (cut.wall_ms - self.cuts[0].wall_ms).div_ceil(u64_of(CUTS_MAX / 2)).next_power_of_two();
            let mut cuts = Vec::from(take(&mut self.cuts));
            cuts.dedup_by_key(|cut| cut.wall_ms / step_ms);
            (self.cuts, self.fetched_cuts) = (cuts.into(), 0);
        }
        self.cuts.push_back(cut);
    }

    /// Also begins to follow the children of splits. Only a cut proves that the last split entry for a child was fetched:
    /// earlier ones may have had no effect.
    fn count_fetched_cuts(&mut self) {
        while let Some(cut) = self.cuts.get(self.fetched_cuts)
            && self.tails.iter().zip(&self.header.shards).all(|(tail, shard)| tail.doubt(shard).is_none())
        {
            let mut shards = self.header.shards.iter().zip(&cut.shards);
            if shards.any(|(shard, (index, _))| shard.last.is_some_and(|last| last < *index)) {
                return;
            }
            let Some((child, _)) = cut.indexes().nth(self.header.shards.len()) else {
                self.fetched_cuts += 1;
                continue;
            };
            let chain = self.header.children.remove(&child);
            let last = chain.as_ref().map(Chain::start);
            self.header.shards.push(Shard { last, chain, ..Shard::default() });
            self.tails.push(Tail::after(last));
        }
    }

    fn is_object_due(&self, now: u64) -> bool {
        let (age_ms, (with_base, shards, _)) = (now - self.closed_at, self.progress());
        let pause_ms = match (&self.closed_cut, self.cuts.range(..self.fetched_cuts).next_back()) {
            (_, None) => u64::MAX,
            // `create` ends with the first restorable cut.
            (None, _) => 0,
            (Some(closed), Some(cut))
                if !self.is_changed && cut.shards == closed.shards && closed.wall_ms > self.asked_ms =>
            {
                IDLE_OBJECT_MS
            }
            _ => OBJECT_MS,
        };
        self.open_bytes >= self.settings.object_bytes
            || (with_base == shards && age_ms >= pause_ms)
            || (self.is_changed && age_ms >= 2 * OBJECT_MS)
    }

    fn close_object(&mut self, now: u64) {
        // All times between the cuts of one object count as restorable.
        let is_pause = |at: &usize| self.cuts[*at].wall_ms - self.cuts[at - 1].wall_ms > PAUSE_MS_MAX;
        let count = (1..self.fetched_cuts).find(is_pause).unwrap_or(self.fetched_cuts);
        let mut cuts = Vec::from_iter(self.cuts.drain(..count));
        self.fetched_cuts -= count;
        for (position, Shard { chain, newer, .. }) in self.header.shards.iter_mut().enumerate() {
            let first = cuts.first().and_then(|cut| cut.shards.get(position)).map(|(index, _)| *index);
            if let Some(base) = newer.take_if(|base| chain.is_none() || Some(base.index) <= first) {
                *chain = Some(Chain { base, parents: Vec::new() });
            }
        }
        cuts.retain(|cut| self.header.reaches(cut));
        self.closed_cut = cuts.last().cloned().or(self.closed_cut.take());
        let time = |cut: Option<&Cut>| cut.map_or(0, |cut| cut.wall_ms);
        let (first_ms, last_ms) = (time(cuts.first()), time(cuts.last()));
        let name = LogName {
            sequence: self.sequence,
            owner: self.owner,
            follows: self.follows,
            needs: self.needs(),
            first_ms,
            last_ms,
        };
        let (epoch, level, users) = (self.map.epoch, self.map.level, self.map.entries().into());
        let header = Header { epoch, level, users, cuts, ..self.header.clone() };
        let lasts: Vec<_> = header.shards.iter().map(|shard| shard.last).collect();
        let entries = (1..).zip(&mut self.tails).filter(|(_, tail)| !tail.entries.is_empty());
        let entries = entries.map(|(shard, tail)| (shard, Section::Entries(take(&mut tail.entries))));
        let sections = [(MAIN, Section::Header(Box::new(header)))].into_iter().chain(entries).collect();
        if Mutation::StoredBeforeDurable.is_active() {
            note_stored(&mut self.tails, &lasts);
        }
        let object = Some(Object { name: name.to_string(), sections });
        self.uploads.push_back(Upload { name, lasts, object, is_stored: false });
        (self.sequence, self.open_bytes, self.is_changed) = (self.sequence + 1, 0, false);
        if self.fetched_cuts == 0 {
            self.closed_at = now;
        }
    }

    /// Returns [`LogName::needs`] of the next log object.
    fn needs(&self) -> u64 {
        let Header { shards, children, .. } = &self.header;
        let chains = shards.iter().flat_map(|shard| &shard.chain).chain(children.values());
        let chains = chains.filter(|chain| chain.parents.is_empty() || !Mutation::PruneParent.is_active());
        let later = shards.iter().flat_map(|shard| &shard.newer).chain(self.jobs.iter().map(|job| &job.base));
        chains
            .map(|chain| &chain.base)
            .chain(later)
            .map(|base| base.name.sequence)
            .fold(self.sequence, u64::min)
    }

    fn poll_logs(&mut self, now: u64) {
        let has_room = self.uploads.len() < PUTS_MAX && self.open_bytes < self.settings.object_bytes;
        let free = POLLS_MAX - self.tails.iter().filter(|tail| tail.is_asking()).count();
        // While the store is merely slow, a request without entries would only delay the next one with them.
        let is_due = |tail: &Tail| {
            let is_fresh = tail.answered_at.is_some_and(|at| now < at + OBJECT_MS);
            !tail.is_asking() && now >= tail.due_at && (has_room || !is_fresh)
        };
        let mut due = Vec::from_iter((1..).zip(&mut self.tails).filter(|(_, tail)| is_due(tail)));
        due.sort_by_key(|(_, tail)| tail.due_at);
        for (shard, tail) in due.into_iter().take(free) {
            let (route, after, stored) =
                tail.ask(shard, &self.header.shards[usize_of(shard - 1)], has_room, now);
            let op =
                Ask::Log { after, stored, owner: self.owner, restorable_ms: self.restorable_ms }.op(shard);
            self.effects.push(Effect::Call(Call { id: CallId::Log(shard), route, op }));
        }
    }

    fn on_log(&mut self, shard: u32, told: Option<Told>, now: u64) {
        if let Some(Told::Log { epoch, .. }) = told {
            self.heard_epoch = self.heard_epoch.max(epoch);
        }
        let at = usize_of(shard - 1);
        // Only the plan changes with the epoch, so the list of replicas may lack newer ones.
        let mut replicas = BTreeSet::new();
        if let Some(info) = self.map.shard(shard) {
            replicas.extend(info.replicas.iter().map(|it| it.node).chain(info.plan.placed.iter().copied()));
        }
        match self.tails[at].on_reply(told, &self.header.shards[at], Vec::from_iter(replicas), now) {
            Found::Entries(entries) => {
                let anchor = &mut self.header.shards[at].anchor;
                *anchor = anchor_in(&entries).or(*anchor);
                entries.into_iter().for_each(|entry| self.add_entry(shard, entry));
            }
            Found::OtherHistory => self.effects.push(Effect::Notice(Notice::OtherHistory(shard))),
            Found::Position(index) => self.header.shards[at].last = Some(index),
            Found::Gap => {
                // The entries of a section have no gap, and the cuts so far need the old chain.
                if self.is_changed || self.fetched_cuts > 0 {
                    self.close_object(now);
                }
                self.header.shards[at] = Shard::default();
                self.header
                    .children
                    .retain(|_, chain| chain.parents.last().is_none_or(|(it, _)| *it != shard));
                self.end_base(shard, now);
                self.effects.push(Effect::Notice(Notice::Gap(shard)));
            }
        }
    }

    fn add_entry(&mut self, shard: u32, entry: Entry) {
        let (at, index, bytes) = (usize_of(shard - 1), entry.index.0, u64_of(entry_bytes(&entry)));
        if entry.kind == EntryKind::Normal
            && let Some(SplitEntry::Split { into, .. }) = SplitEntry::decode(&entry.data)
            && self.header.shard(into).is_none()
            && let Some(mut chain) =
                self.header.shards[at].chain.clone().filter(|chain| chain.start() < index)
        {
            chain.parents.push((shard, index));
            self.header.children.insert(into, chain);
        }
        (self.header.shards[at].last, self.is_changed) = (Some(index), true);
        self.header.log_bytes += bytes;
        self.open_bytes += bytes;
        self.tails[at].entries.push(entry);
    }
}

/// Nodes of release 574f591a cannot pass a command's request on, so one may be waiting at any time.
fn asked_ms(registration: &Registration) -> u64 {
    registration.checked_ms.map_or(u64::MAX, |_| registration.asked_ms)
}

fn note_stored(tails: &mut [Tail], lasts: &[Option<u64>]) {
    for (tail, last) in tails.iter_mut().zip(lasts) {
        tail.stored = tail.stored.max(last.unwrap_or(0));
    }
}

#[cfg(test)]
mod tests;
