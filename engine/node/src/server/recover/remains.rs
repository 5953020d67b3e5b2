//! Finds out what is left of the replicas of a stopped node, without changing them.
//!
//! Opening a state machine writes to its directory. So a copy is opened, which consists of hard links to the
//! files that never change.
//!
//! A copy has no log: it writes the large values of replayed entries to value files of its own, and nothing collects its
//! files. So it depends on no file of the original for which it has no name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use net::map::{ClusterMap, META_SHARD, SlotRange};
use raft::confchange::changed;
use raft::{ConfState, Entry, EntryKind, NodeId};
use wal::StreamId;

use super::logs::CoreLog;
use super::replay::{known, replay};
use super::salvage::WorkingCopy;
use super::skips::Skips;
use super::unrecovered::Damaged;
use super::{RecoverError, ServeError, io_error, join, parts};
use crate::cluster::level::Level;
use crate::cluster::recovery::{Commits, Piece, ReplicaReport};
use crate::cluster::{placement, replica_id};
use crate::convert;
use crate::data_dir::contents::DRAFT;
use crate::data_dir::replica_dirs::{ReplicaDirError, ReplicaDirs, engine_error};
use crate::data_dir::replica_owner;
use crate::host::{files, space};
use crate::machine::command::{ClockOffset, SplitEntry, time_of};
use crate::machine::repair::{Gaps, Origin};
use crate::machine::{Domain, Machine, SplitPlan};
use crate::store::values::FileId;
use crate::store::{RocksEngine, RocksShared, StoreError};

/// What is left of a replica.
pub(super) struct Remains {
    /// Its core.
    pub core: u32,
    /// The directory of its storage engine. `None` if there is none, or it cannot be opened: then the log has
    /// all entries.
    pub store: Option<PathBuf>,
    /// The way in which a copy of `store` must be opened.
    pub state: State,
    /// The last entry in `store`.
    pub stored: u64,
    /// The facts for the plan.
    pub report: ReplicaReport,
}

/// What the logs of a node have for the replicas of other nodes.
#[derive(Default)]
pub(super) struct InLogs {
    pub commits: Commits,
    pub pieces: Vec<Piece>,
}

/// The condition of a storage engine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Intact,
    /// Parts may be unreadable: see [`Machine::open_damaged`].
    Damaged,
    /// It cannot be opened: see [`RocksEngine::repair`].
    NeedsRepair,
}

impl State {
    /// Describes the damage of a replica.
    fn problem(self, shard: u32, core: u32, parts: u64) -> Option<String> {
        let damage = match self {
            State::Intact => return None,
            State::Damaged => format!("has damaged parts: {parts}"),
            State::NeedsRepair => {
                "is damaged: it was rebuilt from its tables, so any key may be missing or older".to_owned()
            }
        };
        Some(format!("the data of shard {shard} on core {core} {damage}; check the disk"))
    }
}

/// A replica directory, or a stream of the log without one.
struct Place {
    shard: u32,
    generation: u64,
    folder: Option<PathBuf>,
    /// True if the node had found the replica damaged, or removed it.
    is_sealed: bool,
}

impl Place {
    fn stream(&self) -> StreamId {
        StreamId(replica_id::stream_id(self.shard, self.generation))
    }

    /// Returns the directory of its storage engine, if there is one.
    fn store(&self) -> Option<PathBuf> {
        self.folder.as_ref().map(|folder| folder.join("store")).filter(|store| store.is_dir())
    }
}

/// Replaces `folder` with a replica's directory that has a copy of the storage engine in `store`, if any.
pub(super) fn copy_store(store: Option<&Path>, folder: &Path) -> std::io::Result<()> {
    files::remove(folder)?;
    files::ensure_dir(folder)?;
    // Tables and blob files never change once they are written. Nor do the values in a value file that has two names.
    let is_final =
        |name: &str| name.ends_with(".sst") || name.ends_with(".blob") || FileId::of_name(name).is_some();
    store.map_or(Ok(()), |store| files::copy_all(store, &folder.join("store"), is_final))
}

/// Copies the storage engine in `store`, if any, and opens the copy as the replica `(shard, generation)` of the
/// core's draft directory. Waits if the disk is full. Also returns the number of parts that a repair has lost.
pub(super) fn open_copy(
    store: Option<&Path>,
    core: &Path,
    shared: Option<&RocksShared>,
    (shard, generation): (u32, u64),
    founders: &ConfState,
    state: State,
) -> Result<(Machine, u64), ReplicaDirError> {
    let drafts = ReplicaDirs::new(core.join(DRAFT), shared.cloned());
    let folder = drafts.replica(shard, generation);
    space::wait_for_room("copying a state machine", || -> Result<_, ReplicaDirError> {
        copy_store(store, &folder).map_err(|error| {
            let why = format!("cannot copy it to {}: {error}", folder.display());
            if files::is_damage(&error) {
                ReplicaDirError::Damaged(why)
            } else {
                ReplicaDirError::Refused(why)
            }
        })?;
        let lost_parts = match shared.filter(|_| state == State::NeedsRepair) {
            // The manifest counts as a part.
            Some(shared) => {
                RocksEngine::repair(&folder.join("store"), shared).map_err(engine_error)?.parts + 1
            }
            None => 0,
        };
        let machine = match state {
            State::Intact => drafts.open_without_log(shard, generation, founders.clone()),
            State::Damaged | State::NeedsRepair => drafts.open_damaged(shard, generation, founders.clone()),
        };
        Ok((machine?, lost_parts))
    })
}

/// Reads all of a copy, and adds its damaged parts to those that its repair has lost.
fn count_damage((machine, lost_parts): (Machine, u64)) -> Result<(Machine, u64), ReplicaDirError> {
    match machine.engine().salvage(None) {
        Ok(parts) => Ok((machine, lost_parts + parts)),
        Err(error @ StoreError::Corrupt { .. }) => Err(ReplicaDirError::Damaged(error.to_string())),
        Err(error) => Err(ReplicaDirError::Refused(error.to_string())),
    }
}

/// The data of one core. Methods fail if the host prevents them, or if a newer version has written the data: this says
/// nothing about their condition.
pub(super) struct CoreData<'a> {
    pub core: u32,
    pub folder: PathBuf,
    pub log: Option<&'a CoreLog>,
    pub shared: Option<&'a RocksShared>,
    /// True if a recovery made the data and the node has not started since: then its replicas have no logs yet.
    pub is_recovered: bool,
    /// True if the data may be an old copy, which lacks entries that the node has acknowledged.
    pub is_set_back: bool,
    /// The highest feature level that this version supports.
    pub supported: Level,
    /// The entries that no replay may apply, by shard and index.
    pub skips: &'a [(u32, u64)],
    /// Called with a shard before its data are read, which may take long.
    pub on_read: &'a dyn Fn(u32),
}

/// A copy of a replica's state machine.
struct Opened {
    /// The directory of the original; `None` if the log has all entries and is used instead.
    store: Option<PathBuf>,
    state: State,
    machine: Machine,
    /// Number of damaged parts, which cannot be read.
    damaged_parts: u64,
}

impl CoreData<'_> {
    /// Examines all replicas of the core, including those that were set aside. Adds the reasons why data cannot be used
    /// to `problems`, and the directories of replicas that cannot be read completely to `damaged`.
    pub fn examine(
        &self,
        map: &ClusterMap,
        problems: &mut Vec<String>,
        (damaged, in_logs): (&mut Vec<Damaged>, &mut InLogs),
    ) -> Result<Vec<Remains>, RecoverError> {
        let places = self.places().map_err(io_error(&self.folder))?;
        let remains = places.iter().map(|place| self.examine_one(place, map, problems, in_logs));
        let remains = remains.collect::<Result<Vec<_>, _>>();
        self.remove_copies()?;
        let remains = remains?;
        for (place, remains) in places.into_iter().zip(&remains) {
            let is_verified =
                remains.as_ref().is_some_and(|it| it.state == State::Intact && it.store.is_some());
            if !is_verified && place.store().is_some() {
                damaged.extend(place.folder.map(|folder| Damaged { shard: place.shard, folder }));
            }
        }
        Ok(remains.into_iter().flatten().collect())
    }

    /// Returns the newest cluster map in the core's replicas of the meta shard, if there is any.
    pub fn cluster_map(&self) -> Result<Option<ClusterMap>, RecoverError> {
        let places = self.places().map_err(io_error(&self.folder))?;
        let metas = places.iter().filter(|place| place.shard == META_SHARD);
        let maps = metas.map(|place| self.map_in(place)).collect::<Result<Vec<_>, _>>();
        self.remove_copies()?;
        Ok(maps?.into_iter().flatten().max_by_key(|map| map.epoch))
    }

    fn map_in(&self, place: &Place) -> Result<Option<ClusterMap>, RecoverError> {
        let opened = self.open(place, &ConfState::default(), &mut Vec::new())?;
        let Some(Opened { machine, .. }) = opened else { return Ok(None) };
        let mut end = End::of(&machine, None);
        end.follow(self.log, place.stream(), self.supported)?;
        let mut copy = WorkingCopy { machine, salvage: None };
        if replay(&mut copy, self.log, place.stream(), end.last.1, self.supported, &mut Skips::default())
            .is_err()
        {
            return Ok(None);
        }
        Ok(copy.machine.topology().map(|topology| ClusterMap::clone(topology.map())))
    }

    fn remove_copies(&self) -> Result<(), RecoverError> {
        files::remove(&self.folder.join(DRAFT)).map_err(io_error(&self.folder))
    }

    fn places(&self) -> std::io::Result<Vec<Place>> {
        let replica_dirs = ReplicaDirs::new(self.folder.clone(), None);
        let mut places = Vec::new();
        for (shard, generation) in replica_dirs.replicas()? {
            let folder = Some(replica_dirs.replica(shard, generation));
            places.push(Place { shard, generation, folder, is_sealed: false });
        }
        for (name, (shard, generation)) in replica_dirs.asides()? {
            places.push(Place { shard, generation, folder: Some(self.folder.join(name)), is_sealed: true });
        }
        let known: BTreeSet<(u32, u64)> =
            places.iter().map(|place| (place.shard, place.generation)).collect();
        let streams = self.log.into_iter().flat_map(CoreLog::streams);
        let streams =
            streams.map(|stream| replica_id::of_stream(stream.0)).filter(|held| !known.contains(held));
        places.extend(streams.map(|(shard, generation)| Place {
            shard,
            generation,
            folder: None,
            is_sealed: false,
        }));
        Ok(places)
    }

    /// Opens a copy of a replica's state machine, and reads all of it. Returns `None` if nothing of the replica can be
    /// used. Fails if it is not this node's.
    fn open(
        &self,
        place: &Place,
        founders: &ConfState,
        problems: &mut Vec<String>,
    ) -> Result<Option<Opened>, RecoverError> {
        let Place { shard, generation, .. } = *place;
        let stream = place.stream();
        if let Some(folder) = &place.folder {
            replica_owner::check(folder, &self.folder.join("wal"), shard)
                .map_err(|why| RecoverError::Shard { shard, why })?;
        }
        let has_all_entries = self.log.is_some_and(|log| log.first_index(stream) == 1);
        let store = place.store();
        let open =
            |store, state| open_copy(store, &self.folder, self.shared, (shard, generation), founders, state);
        let read = |state| open(store.as_deref(), state).and_then(count_damage);
        if store.is_some() {
            (self.on_read)(shard);
        }
        let (mut opened, mut state) = (read(State::Damaged), State::Damaged);
        let can_replay = has_all_entries && self.log.is_some_and(|log| log.last_index(stream) > 0);
        // A rebuild is the last resort. An older cluster map could have wrong slots.
        if let Err(ReplicaDirError::Damaged(why)) = &opened
            && !can_replay
            && shard != META_SHARD
        {
            problems
                .push(format!("the database of shard {shard} on core {} cannot be opened: {why}", self.core));
            (opened, state) = (read(State::NeedsRepair), State::NeedsRepair);
        }
        let opened = opened.and_then(|(machine, damaged_parts)| {
            let in_log = self.log.filter(|log| log.is_intact(stream)).map_or(0, |log| log.last_index(stream));
            if damaged_parts > 0 && has_all_entries && in_log >= machine.applied().index {
                let why =
                    format!("damaged parts: {damaged_parts}; the log has all entries and is used instead");
                return Err(ReplicaDirError::Damaged(why));
            }
            Ok((machine, damaged_parts))
        });
        let failed = |why: String| io_error(&self.folder)(std::io::Error::other(why));
        let (store, machine, damaged_parts) = match opened {
            Ok((machine, damaged_parts)) => (store, machine, damaged_parts),
            Err(ReplicaDirError::Refused(why)) => return Err(failed(why)),
            Err(ReplicaDirError::Damaged(why)) => {
                problems
                    .push(format!("the data of shard {shard} on core {} cannot be used: {why}", self.core));
                if !has_all_entries {
                    return Ok(None);
                }
                (None, open(None, State::Intact).map_err(|error| failed(error.to_string()))?.0, 0)
            }
        };
        let state = if damaged_parts > 0 { state } else { State::Intact };
        problems.extend(state.problem(shard, self.core, damaged_parts));
        // The log may be ahead of the saved map.
        let level = machine.topology().map(|topology| topology.map().level).unwrap_or_default();
        if level > self.supported {
            return Err(ServeError::Level { level, supported: self.supported }.into());
        }
        Ok(Some(Opened { store, state, machine, damaged_parts }))
    }

    /// Returns the term and index of the last entry up to `last` that may have changed the data.
    fn last_write(&self, stream: StreamId, last: (u64, u64)) -> (u64, u64) {
        let Some(log) = self.log.filter(|log| log.first_index(stream) <= last.1) else { return last };
        for index in (log.first_index(stream)..=last.1).rev() {
            match log.read(stream, index).into_iter().next().filter(|entry| entry.index == index) {
                Some(entry) if join::may_write(&entry.payload) => return (entry.term, entry.index),
                Some(_) => {}
                None => return last,
            }
        }
        log.base(stream).unwrap_or(last)
    }

    /// Returns `None` if nothing of the replica can be used.
    fn examine_one(
        &self,
        place: &Place,
        map: &ClusterMap,
        problems: &mut Vec<String>,
        in_logs: &mut InLogs,
    ) -> Result<Option<Remains>, RecoverError> {
        let Place { shard, generation, .. } = *place;
        let stream = place.stream();
        let founders = placement::founders(map, shard);
        let opened = self.open(place, &founders, problems)?;
        let Some(Opened { store, state, machine, damaged_parts }) = opened else {
            return self.add_piece(place, 0, true, in_logs).map(|_| None);
        };
        // A replica without a record of its slots has applied no split, however many the map has.
        let held_slots =
            machine.domain().map(|domain| domain.slots).or_else(|| placement::founding_slots(map, shard));
        let mut end = End::of(&machine, held_slots);
        let is_complete = end.follow(self.log, stream, self.supported)?;
        let has_log = self.log.is_some_and(|log| log.streams().contains(&stream));
        let is_intact = match self.is_recovered && !has_log {
            true => !place.is_sealed,
            false => is_complete && !place.is_sealed && self.log.is_some_and(|log| log.is_intact(stream)),
        };
        let lost = self.log.and_then(|log| log.lost(stream)).filter(|lost| *lost > end.last);
        problems.extend(lost.map(|(_, index)| {
            format!("the replica of shard {shard} has lost entries that it had acknowledged, up to {index}")
        }));
        let is_intact = is_intact && lost.is_none() && !self.is_set_back;
        parts::note_stored(&mut in_logs.commits, &machine);
        let (applied, terms) = (machine.applied(), self.read_log(stream, end.last, &mut in_logs.commits));
        drop(machine);
        if self.log.is_some_and(|log| log.first_index(stream) > applied.index + 1) {
            problems.push(format!(
                "the data of shard {shard} on core {} is missing, or older than its log: it ends at entry {}",
                self.core, applied.index
            ));
        }
        let mut report = ReplicaReport {
            shard,
            generation,
            last_write: self.last_write(stream, end.last),
            held_slots,
            is_intact,
            damaged_parts: if state == State::NeedsRepair { ReplicaReport::REBUILT } else { damaged_parts },
            ..ReplicaReport::default()
        };
        end.describe(&mut report);
        let log_end =
            self.add_piece(place, end.last.1, !is_complete || state == State::NeedsRepair, in_logs)?;
        report.tip.damaged_end = log_end.filter(|_| !place.is_sealed && !self.is_set_back);
        if state != State::Intact && shard != META_SHARD {
            let found = self.gaps_after_replay((store.as_deref(), state), &report, &founders);
            let failed = |why| problems.push(format!("no other copy can supplement shard {shard}: {why}"));
            let gaps = found.map_err(failed).unwrap_or_default();
            // A rebuild that has lost the position gives it the term 0.
            report.has_all_tables = gaps.origin == Origin::Rebuilt && applied.term != 0;
            (report.wanted, report.terms) = (gaps.wanted(), terms);
        }
        Ok(Some(Remains { core: self.core, store, state, stored: applied.index, report }))
    }

    /// Adds a damaged log from its replica's `last` entry on, or all of a log that `lacks_data` to which it can be applied, and the
    /// commits in it. Returns the end of that piece.
    fn add_piece(
        &self,
        place: &Place,
        last: u64,
        lacks_data: bool,
        InLogs { commits, pieces }: &mut InLogs,
    ) -> Result<Option<(u64, u64)>, RecoverError> {
        let stream = place.stream();
        let has_piece = |log: &&CoreLog| log.is_damaged(stream) || (lacks_data && log.last_index(stream) > 0);
        let Some(log) = self.log.filter(has_piece).filter(|_| place.shard != META_SHARD) else {
            return Ok(None);
        };
        let entries = if lacks_data { log.read_newest(stream) } else { log.read_remains(stream, last) };
        let entries = known(entries, stream, self.supported)?;
        entries
            .iter()
            .filter(|entry| entry.index.0 > last)
            .for_each(|entry| parts::note_entry(commits, entry));
        let (entries, end) = (entries.iter().map(join::piece_entry).collect(), log.end(stream));
        pieces.push(Piece { shard: place.shard, base: log.base(stream), entries, end });
        Ok(end)
    }

    /// Returns what a damaged replica lacks at the end of its log. Only the replay shows which keys depend on the damaged ones.
    fn gaps_after_replay(
        &self,
        store: (Option<&Path>, State),
        report: &ReplicaReport,
        founders: &ConfState,
    ) -> Result<Gaps, String> {
        let stream = StreamId(replica_id::stream_id(report.shard, report.generation));
        space::wait_for_room("examining a damaged shard", || {
            let held = (report.shard, report.generation);
            let mut copy = WorkingCopy::open(store, &self.folder, self.shared, held, founders)?;
            let mut skips = Skips::of(report.shard, self.skips);
            replay(&mut copy, self.log, stream, report.last.1, self.supported, &mut skips)?;
            copy.end_log()?;
            Ok(copy.salvage.map(|it| it.gaps().clone()).unwrap_or_default())
        })
    }

    /// Reads a stream up to its `last` entry, and adds the commits in it. Returns each term with its first index.
    fn read_log(&self, stream: StreamId, last: (u64, u64), commits: &mut Commits) -> Vec<(u64, u64)> {
        let (mut terms, mut next) = (Vec::new(), self.log.map_or(1, |log| log.first_index(stream)));
        while let Some(read) = self.log.map(|log| log.read(stream, next)).filter(|it| !it.is_empty()) {
            for entry in read.into_iter().map(convert::raft_entry) {
                next = entry.index.0 + 1;
                // An installed snapshot may be newer than the log.
                if entry.index.0 <= last.1 {
                    terms.push((entry.term.0, entry.index.0));
                    terms.dedup_by_key(|(term, _)| *term);
                    parts::note_entry(commits, &entry);
                }
            }
        }
        terms.push(last);
        terms.dedup_by_key(|(term, _)| *term);
        terms
    }
}

/// The end of a replica's log, and what is known there.
pub(super) struct End {
    /// Term and index of the last entry.
    pub last: (u64, u64),
    members: ConfState,
    slots: Option<SlotRange>,
    /// The shard's time at the last write, and its difference to the wall clocks.
    clock_ms: u64,
    ahead_ms: i64,
}

impl End {
    fn of(machine: &Machine, slots: Option<SlotRange>) -> End {
        let (applied, times) = (machine.applied(), machine.times());
        End {
            last: (applied.term, applied.index),
            members: machine.conf_state().clone(),
            slots,
            clock_ms: times.clock_ms,
            ahead_ms: times.ahead_ms,
        }
    }

    pub(crate) fn of_report(ReplicaReport { last, voters, slots, tip, .. }: &ReplicaReport) -> End {
        let [voters, voters_outgoing, learners] = [&voters[0], &voters[1], &tip.learners]
            .map(|ids| Vec::from_iter(ids.iter().copied().map(NodeId)));
        let members = ConfState { voters, learners, voters_outgoing };
        End { last: *last, members, slots: *slots, clock_ms: tip.clock_ms, ahead_ms: tip.ahead_ms }
    }

    /// Writes what it knows into a report.
    pub fn describe(&self, report: &mut ReplicaReport) {
        let ids = |members: &Vec<NodeId>| Vec::from_iter(members.iter().map(|id| id.0));
        (report.last, report.slots) = (self.last, self.slots);
        report.written_ms = self.clock_ms.saturating_add_signed(self.ahead_ms.saturating_neg());
        report.voters = [&self.members.voters, &self.members.voters_outgoing].map(ids);
        report.tip.learners = ids(&self.members.learners);
        (report.tip.clock_ms, report.tip.ahead_ms) = (self.clock_ms, self.ahead_ms);
    }

    /// Follows the log from the end of the state machine to its own end. Returns false if the log is not the
    /// continuation of the state machine.
    ///
    /// # Errors
    /// If this version does not know an entry.
    fn follow(
        &mut self,
        log: Option<&CoreLog>,
        stream: StreamId,
        supported: Level,
    ) -> Result<bool, RecoverError> {
        let Some(log) = log else { return Ok(false) };
        let (term, applied) = self.last;
        match log.term(stream, applied) {
            // A repair may not know the term.
            Some(held) if term == 0 => self.last.0 = held,
            // An installed snapshot may be newer than the log.
            Some(held) if held != term => return Ok(true),
            _ => {}
        }
        if log.first_index(stream) > applied + 1 {
            return Ok(false);
        }
        loop {
            let entries = known(log.read(stream, self.last.1 + 1), stream, supported)?;
            if entries.is_empty() {
                return Ok(self.last.1 >= log.last_index(stream));
            }
            entries.iter().for_each(|entry| self.pass(entry));
        }
    }

    pub fn pass(&mut self, entry: &Entry) {
        self.last = (entry.term.0, entry.index.0);
        if entry.kind == EntryKind::ConfChange {
            // A change that does not fit has no effect. Only the report depends on it.
            self.members = changed(&self.members, &entry.data).unwrap_or_else(|_| self.members.clone());
        } else if let Some(split) = SplitEntry::decode(&entry.data) {
            let recorded = self.slots.map(|slots| Domain { slots, is_trimmed: false });
            let plan = SplitPlan::of(split, recorded, &self.members);
            self.slots = plan.map_or(self.slots, |plan| Some(plan.kept));
        } else if let Some(ClockOffset { ahead_ms }) = ClockOffset::decode(&entry.data) {
            self.ahead_ms = ahead_ms;
        } else if let Some(time_ms) = time_of(&entry.data) {
            self.clock_ms = self.clock_ms.max(time_ms);
        }
    }
}
