//! Decides which replicas a core starts with, from the contents of its log and its directories.
//!
//! A replica is held if its stream is in the log. Invariants:
//! - a replica keeps its name if it knows its vote, the end of its log and its members. It then gets its missing entries
//!   (`core/damage/lost/refilling.rs`) or data (`core/replica/absent.rs`) from the others;
//! - any other replica that may have lost records or data never takes part in its group again in this state: it is
//!   *sealed*, and its shard gets an empty replica under a new name, which has made no promises and asks the
//!   group to add it;
//! - a sealed replica keeps its stream and its directory, because the fault may lie in the host or in the
//!   program, and then it affects all nodes at once. Every start checks it again, until a successor holds any
//!   entry ([`Found::second_looks`]). If its log is intact, it is then used again, even with damaged blocks of data: its
//!   group may need its vote;
//! - a blank stream of a founding replica without a directory was created for a child shard whose split a
//!   crash interrupted. It stays unchanged: the entry that creates the directory will be applied again;
//! - no directory that may contain data is deleted: directories that belong to no replica are set aside.

use std::collections::{BTreeMap, BTreeSet};

use raft::{ConfChange, ConfChangeStep, ConfState, EntryKind, NodeId};
use wal::{ReadPlan, Recovered, Remains, StreamId, Wal};

use super::identity::Stage;
use crate::cluster::replica_id::{self, FOUNDING};
use crate::machine::Machine;
use crate::store::Applied;

/// A replica of this core: shard and generation.
pub type Held = (u32, u64);

/// Contents of a core's log and directories.
#[derive(Clone, Debug)]
pub struct Found {
    pub stage: Stage,
    /// All shards that this core hosts.
    pub shards: Vec<u32>,
    /// The shards of these that the initial placement puts on this node.
    pub placed: Vec<u32>,
    /// Replicas with intact streams.
    pub streams: Vec<Held>,
    /// Replicas of `streams` whose streams were created but never used.
    pub blank: Vec<Held>,
    /// Replicas of `streams` that never had an entry: no group relies on them.
    pub empty: Vec<Held>,
    /// Replicas of `streams` whose first entries were compacted away: without a directory they are
    /// incomplete.
    pub compacted: Vec<Held>,
    /// Replicas whose streams may have lost records.
    pub damaged: Vec<Held>,
    /// True if the log is damaged so badly that streams may be missing from both lists.
    pub hidden: bool,
    /// Replicas that have a directory.
    pub folders: Vec<Held>,
    /// Sealed replicas: their directories are set aside.
    pub sealed: Vec<Held>,
    /// Replicas of `sealed` whose directories are empty.
    pub bare: Vec<Held>,
}

/// Actions at the start of a core.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Generation of each shard's replica. The streams of founding replicas may not exist yet.
    pub held: BTreeMap<u32, u64>,
    /// Shards that get an empty replica.
    pub fresh: BTreeSet<u32>,
    /// Streams to remove: of replicas that were replaced before they were used, or that can never be
    /// restored.
    pub forgotten: Vec<Held>,
    /// Lost replicas that must be sealed.
    pub lost: BTreeSet<Held>,
    /// Directories of replicas that were removed or never used: set them aside if they contain data.
    pub unclaimed: Vec<Held>,
    /// Held replicas without the directory that contains the data missing from their logs.
    pub missing: Vec<Held>,
}

/// Sealed replicas of a shard that may be intact after all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecondLook {
    /// The sealed replicas.
    pub sealed: Vec<Held>,
    /// Their successors, which hold nothing yet: they are removed if one of the sealed replicas is intact.
    pub successors: Vec<Held>,
}

/// Facts about a sealed replica whose log continues where its state machine ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Whole {
    /// True if its state or its log makes it a voter. A replaced voter never learns of its removal.
    votes: bool,
    /// Its newest entry: in the log, or in the state machine if a snapshot has taken that further.
    term: u64,
    index: u64,
}

impl Whole {
    /// Returns the facts about a replica of this node, given the position and the members in its state machine.
    pub fn of(
        node: u64,
        (shard, generation): Held,
        wal: &Wal,
        applied: Applied,
        members: &ConfState,
    ) -> Whole {
        let stream = StreamId(replica_id::stream_id(shard, generation));
        let (own, last) = (NodeId(replica_id::raft_id(node, generation)), wal.last_index(stream));
        let promotes = |entry: &wal::Entry| {
            entry.kind == u8::from(EntryKind::ConfChange)
                && ConfChange::decode(&entry.payload)
                    .is_ok_and(|it| it.steps.contains(&ConfChangeStep::AddVoter(own)))
        };
        // A crash may have undone the applying of a promotion. A learner is promoted as soon as it has caught up, so a log
        // that is too long for the memory probably has one.
        let may_promote = |index| {
            wal.entries(stream, index, index + 1, u64::MAX).ok().is_none_or(|it| it.iter().any(promotes))
        };
        let votes = members.voters.contains(&own) || (applied.index + 1..=last).any(may_promote);
        let (term, index) = (wal.term(stream, last).unwrap_or(0), last).max((applied.term, applied.index));
        Whole { votes, term, index }
    }
}

impl SecondLook {
    /// Returns the replica to restore: a voter if possible, and of these the one with the newest entry, because a group promotes
    /// a successor only after it has overtaken its predecessor. `examine` returns `None` for a replica that is not intact.
    pub fn choose(&self, mut examine: impl FnMut(Held) -> Option<Whole>) -> Option<Held> {
        let whole = self.sealed.iter().filter_map(|held| Some((examine(*held)?, *held)));
        whole.max().map(|(_, held)| held)
    }

    /// Like [`Self::choose`], but returns no replica that one which is not intact may have replaced. The group would ignore it,
    /// and once it held new entries, no start would look at the real member again.
    pub fn choose_unreplaced(
        &self,
        found: &Found,
        wal: &Wal,
        mut examine: impl FnMut(Held) -> Option<Whole>,
    ) -> Option<Held> {
        let mut intact = Vec::new();
        let chosen = self.choose(|held| examine(held).inspect(|_| intact.push(held)))?;
        let end = |(shard, generation): Held| {
            let stream = StreamId(replica_id::stream_id(shard, generation));
            let last = wal.last_index(stream);
            wal.contains(stream).then(|| (wal.term(stream, last).unwrap_or(0), last))
        };
        // A founding replica has no predecessor. Without its log, any other may have overtaken the chosen one.
        let may_be_newer = |other: &Held| {
            other.0 == chosen.0 && other.1 != FOUNDING && end(*other).is_none_or(|it| Some(it) > end(chosen))
        };
        let hidden = found.folders.iter().filter(|held| found.hidden && !found.streams.contains(held));
        let others = found.sealed.iter().chain(&found.damaged).chain(hidden);
        // An empty directory has nothing that could be used later.
        let mut unreadable = others.filter(|other| !intact.contains(other) && !found.bare.contains(other));
        if unreadable.any(may_be_newer) {
            tracing::warn!(
                shard = chosen.0,
                "a replica that was set aside is intact, but stays there, because a damaged one may have replaced it; \
                 `ringkv data restore` uses it nevertheless"
            );
            return None;
        }
        Some(chosen)
    }
}

/// Returns the remains of a replica's damaged log, if it should refill them. `machine` is its state machine, and `read` reads the log.
pub fn remains(
    recovered: &Recovered,
    (node, (shard, generation)): (u64, Held),
    machine: &Machine,
    read: impl FnMut(&ReadPlan) -> Option<Vec<wal::Entry>>,
) -> Option<Remains> {
    let (stream, applied) = (StreamId(replica_id::stream_id(shard, generation)), machine.applied());
    let mut members = machine.conf_state().voters.iter().chain(&machine.conf_state().learners);
    if members.all(|id| replica_id::node_of(id.0) == node) {
        return None;
    }
    // During a split, it could lead without the entries from which the others make the child (`core/groups/split.rs`).
    let is_splitting = machine.domain().is_some_and(|domain| !domain.is_trimmed);
    recovered
        .remains(stream, (applied.index, applied.term), read)
        .filter(|it| !(is_splitting && it.is_shortened))
}

impl Found {
    /// Collects the facts from a recovered log. The caller adds those about the directories.
    pub fn in_log(stage: Stage, recovered: &Recovered) -> Found {
        let held = |stream: StreamId| replica_id::of_stream(stream.0);
        let damage = recovered.damage.iter();
        let damaged: Vec<Held> = damage.flat_map(|damage| damage.streams.iter().copied()).map(held).collect();
        let whole: Vec<StreamId> =
            recovered.streams().filter(|stream| !damaged.contains(&held(*stream))).collect();
        let those = |wanted: &dyn Fn(StreamId) -> bool| -> Vec<Held> {
            whole.iter().copied().filter(|stream| wanted(*stream)).map(held).collect()
        };
        Found {
            stage,
            shards: Vec::new(),
            placed: Vec::new(),
            streams: those(&|_| true),
            blank: those(&|stream| recovered.is_blank(stream)),
            empty: those(&|stream| recovered.extent(stream) == (0, 0)),
            compacted: those(&|stream| recovered.extent(stream).0 > 0),
            damaged,
            hidden: recovered.damage.iter().any(|damage| damage.may_hide_streams),
            folders: Vec::new(),
            sealed: Vec::new(),
            bare: Vec::new(),
        }
    }

    /// True if a stream belongs to a child shard whose replica has not been created yet.
    fn awaits_split(&self, held: Held) -> bool {
        let waits = self.stage == Stage::Running && held.1 == FOUNDING;
        waits && self.blank.contains(&held) && !self.folders.contains(&held)
    }

    /// Returns the replicas with streams that are not sealed.
    pub fn active(&self) -> impl Iterator<Item = Held> {
        self.streams.iter().copied().filter(|held| !self.sealed.contains(held))
    }

    /// Returns all active replicas of shards that have more than one. All of them must be sealed; then the
    /// best one is restored.
    pub fn duplicates(&self) -> Vec<Held> {
        let others = |held: Held| self.active().filter(move |other| other.0 == held.0 && *other != held);
        let is_duplicate =
            |held: &Held| !self.awaits_split(*held) && others(*held).any(|other| !self.awaits_split(other));
        self.active().filter(is_duplicate).collect()
    }

    /// Returns the damaged replicas that could refill their logs: those that have a directory, and are the only ones of their shards.
    pub fn refillable(&self) -> Vec<Held> {
        let in_use = |held: &&Held| self.folders.contains(held) && !self.sealed.contains(held);
        let is_only = |held: &&Held| {
            let mut others = self.active().chain(self.folders.iter().copied());
            others.all(|other| other.0 != held.0 || other == **held)
        };
        self.damaged.iter().filter(in_use).filter(is_only).copied().collect()
    }

    /// Records that a damaged replica refills its log, and so is held.
    pub fn refill(&mut self, held: Held) {
        self.damaged.retain(|other| *other != held);
        self.streams.push(held);
    }

    /// Records that a replica was sealed.
    pub fn seal(&mut self, held: Held) {
        self.sealed.push(held);
        self.folders.retain(|other| *other != held);
    }

    /// Returns the sealed replicas that must be checked again. Once a successor holds an entry, its group may
    /// rely on it. From then on only the successor matters: either it becomes a voter and the sealed replica
    /// is deleted, or it is lost itself.
    pub fn second_looks(&self) -> Vec<SecondLook> {
        let sealed =
            self.streams.iter().filter(|held| self.sealed.contains(held) && !self.empty.contains(held));
        let mut by_shard: BTreeMap<u32, Vec<Held>> = BTreeMap::new();
        sealed.for_each(|held| by_shard.entry(held.0).or_default().push(*held));
        let looks = by_shard.into_iter().map(|(shard, sealed)| SecondLook {
            sealed,
            successors: self.active().filter(|other| other.0 == shard).collect(),
        });
        looks.filter(|look| look.successors.iter().all(|held| self.empty.contains(held))).collect()
    }

    /// Records that a sealed replica was restored: it has its directory again, and its successors' streams
    /// were removed.
    pub fn take_back(&mut self, whole: Held, successors: &[Held]) {
        self.streams.retain(|held| !successors.contains(held));
        self.sealed.retain(|held| *held != whole);
        self.folders.push(whole);
    }
}

impl Plan {
    pub fn of(found: &Found) -> Plan {
        let mut plan = Plan::default();
        let awaits_split = |held: &Held| found.awaits_split(*held);
        for held in found.active() {
            let (shard, generation) = held;
            let mut others = found.active().filter(|other| other.0 == shard && other.1 != generation);
            if awaits_split(&held) {
                // A replica that a leader asked for has replaced it, but the removal of this stream was lost
                // in a crash.
                if others.next().is_some() {
                    plan.forgotten.push(held);
                }
            } else {
                let before = plan.held.insert(shard, generation);
                assert_eq!(before, None, "duplicates of shard {shard} are sealed before");
            }
        }
        // If a stream lay entirely in the damaged part of the log, only its directory is left.
        let is_held = |plan: &Plan, held: &Held| plan.held.get(&held.0) == Some(&held.1);
        let hidden = found.folders.iter().filter(|held| found.hidden && !is_held(&plan, held));
        let lost: Vec<Held> = found.damaged.iter().chain(hidden).copied().collect();
        plan.lost.extend(lost.into_iter().filter(|held| !found.sealed.contains(held)));
        let sealed = found.streams.iter().chain(&found.damaged).filter(|held| found.sealed.contains(held));
        let lost = plan.lost.iter().chain(sealed).map(|(shard, _)| *shard);
        plan.fresh = lost.filter(|shard| !plan.held.contains_key(shard)).collect();
        // A new directory that replaces a lost one does not know which replicas the lost one had. Superfluous
        // replicas are removed by their groups.
        let begun = if found.stage == Stage::Replacing { &found.shards } else { &found.placed };
        for &shard in begun {
            if plan.held.contains_key(&shard) || found.stage == Stage::Running {
                continue;
            }
            let is_founder = match found.stage {
                Stage::Founding => !found.hidden && !plan.fresh.contains(&shard),
                stage => stage == Stage::Recovered,
            };
            if is_founder {
                plan.held.insert(shard, FOUNDING);
            } else {
                plan.fresh.insert(shard);
            }
        }
        let unclaimed =
            found.folders.iter().filter(|held| !is_held(&plan, held) && !plan.lost.contains(held));
        plan.unclaimed = unclaimed.copied().collect();
        let lacks_folder = |held: &Held| is_held(&plan, held) && !found.folders.contains(held);
        // The logs of recovered replicas begin after the data in their directories.
        let recovered = plan.held.iter().filter(|_| found.stage == Stage::Recovered);
        let recovered = recovered.map(|(shard, generation)| (*shard, *generation));
        let incomplete: BTreeSet<Held> = found.compacted.iter().copied().chain(recovered).collect();
        plan.missing = incomplete.into_iter().filter(lacks_folder).collect();
        // Neither their logs nor their directories are complete.
        let gone = |held: &&Held| found.sealed.contains(held) && found.bare.contains(held);
        plan.forgotten.extend(found.compacted.iter().filter(gone));
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(stage: Stage) -> Found {
        Found {
            stage,
            shards: vec![0, 2, 4],
            placed: vec![0, 2],
            streams: vec![],
            blank: vec![],
            empty: vec![],
            compacted: vec![],
            damaged: vec![],
            hidden: false,
            folders: vec![],
            sealed: vec![],
            bare: vec![],
        }
    }

    #[test]
    fn founders_create_missing_replicas_only_at_the_first_start() {
        let founding = Plan::of(&Found { streams: vec![(2, 0)], ..found(Stage::Founding) });
        assert_eq!(founding, Plan { held: [(0, 0), (2, 0)].into(), ..Plan::default() });
        let running = Plan::of(&Found { streams: vec![(2, 0)], ..found(Stage::Running) });
        assert_eq!(running, Plan { held: [(2, 0)].into(), ..Plan::default() });
    }

    #[test]
    fn recovered_replicas_need_their_directories() {
        let recovered = Found { folders: vec![(0, 0)], ..found(Stage::Recovered) };
        let held = Plan { held: [(0, 0), (2, 0)].into(), ..Plan::default() };
        assert_eq!(Plan::of(&recovered), Plan { missing: vec![(2, 0)], ..held });
        let complete = Found { folders: vec![(0, 0), (2, 0)], ..recovered };
        let held = Plan { held: [(0, 0), (2, 0)].into(), ..Plan::default() };
        assert_eq!(Plan::of(&complete), held);
        // A crash during the first start.
        let again = Found { streams: vec![(0, 0)], compacted: vec![(0, 0)], ..complete };
        assert_eq!(Plan::of(&again), held);
    }

    #[test]
    fn a_replacement_creates_new_replicas_and_keeps_those_it_has_created() {
        let begun = Found { streams: vec![(2, 77)], folders: vec![(2, 77)], ..found(Stage::Replacing) };
        let expected = Plan { held: [(2, 77)].into(), fresh: [0, 4].into(), ..Plan::default() };
        assert_eq!(Plan::of(&begun), expected);
    }

    #[test]
    fn a_directory_without_a_stream_is_listed() {
        let folders = vec![(0, 0), (0, 5), (2, 9)];
        let plan = Plan::of(&Found { streams: vec![(0, 5)], folders, ..found(Stage::Running) });
        let expected = Plan { held: [(0, 5)].into(), unclaimed: vec![(0, 0), (2, 9)], ..Plan::default() };
        assert_eq!(plan, expected);
    }

    #[test]
    fn a_damaged_stream_is_sealed_and_replaced() {
        let damage = Found {
            streams: vec![(0, 0)],
            damaged: vec![(2, 0)],
            folders: vec![(0, 0), (2, 0)],
            ..found(Stage::Running)
        };
        let expected =
            Plan { held: [(0, 0)].into(), fresh: [2].into(), lost: [(2, 0)].into(), ..Plan::default() };
        assert_eq!(Plan::of(&damage), expected);
        // A crash happened before a successor existed.
        let alone = Found { folders: vec![(0, 0)], sealed: vec![(2, 0)], ..damage.clone() };
        let expected = Plan { held: [(0, 0)].into(), fresh: [2].into(), ..Plan::default() };
        assert_eq!(Plan::of(&alone), expected);
        // At the next start the damage is still in the log: do not replace the successor again.
        let streams = vec![(0, 0), (2, 6)];
        let again = Found { folders: streams.clone(), streams, sealed: vec![(2, 0)], ..damage };
        assert_eq!(Plan::of(&again), Plan { held: [(0, 0), (2, 6)].into(), ..Plan::default() });
    }

    #[test]
    fn a_replica_without_a_trace_in_the_log_is_replaced() {
        let damage = Found { hidden: true, folders: vec![(0, 0)], placed: vec![0], ..found(Stage::Running) };
        let expected = Plan { fresh: [0].into(), lost: [(0, 0)].into(), ..Plan::default() };
        assert_eq!(Plan::of(&damage), expected);
        assert_eq!(Plan::of(&Found { stage: Stage::Founding, ..damage.clone() }), expected);
        let harmless = Found { hidden: false, ..damage };
        assert_eq!(Plan::of(&harmless), Plan { unclaimed: vec![(0, 0)], ..Plan::default() });
    }

    #[test]
    fn a_stream_that_waits_for_its_replica_is_left_alone() {
        let waits = Found {
            streams: vec![(0, 0), (2, 0)],
            blank: vec![(2, 0)],
            folders: vec![(0, 0)],
            ..found(Stage::Running)
        };
        assert_eq!(Plan::of(&waits), Plan { held: [(0, 0)].into(), ..Plan::default() });
        // The directory exists, so the replica does, too.
        let made = Found { folders: vec![(0, 0), (2, 0)], ..waits.clone() };
        assert_eq!(Plan::of(&made), Plan { held: [(0, 0), (2, 0)].into(), ..Plan::default() });
        let invited = Found { streams: vec![(2, 0), (2, 7)], folders: vec![(2, 7)], ..waits };
        let expected = Plan { held: [(2, 7)].into(), forgotten: vec![(2, 0)], ..Plan::default() };
        assert_eq!(Plan::of(&invited), expected);
    }

    #[test]
    fn a_missing_directory_with_needed_data_is_reported() {
        let streams = vec![(0, 0), (2, 0)];
        let lost = Found { streams, folders: vec![(0, 0)], ..found(Stage::Running) };
        let held = Plan { held: [(0, 0), (2, 0)].into(), ..Plan::default() };
        assert_eq!(Plan::of(&lost), held, "the log holds everything from the first entry on");
        let compacted = Found { compacted: vec![(0, 0), (2, 0)], ..lost };
        assert_eq!(Plan::of(&compacted), Plan { missing: vec![(2, 0)], ..held });
    }

    #[test]
    fn of_two_replicas_of_a_shard_the_better_one_is_used() {
        let both = vec![(0, 0), (0, 7)];
        let streams = vec![(0, 0), (0, 7), (2, 0)];
        let mut found = Found { folders: streams.clone(), streams, ..found(Stage::Running) };
        assert_eq!(found.duplicates(), both);
        both.iter().for_each(|held| found.seal(*held));
        assert_eq!(found.duplicates(), []);
        assert_eq!(found.second_looks(), [SecondLook { sealed: both, successors: vec![] }]);
        let neither = Plan { held: [(2, 0)].into(), fresh: [0].into(), ..Plan::default() };
        assert_eq!(Plan::of(&found), neither);
        found.take_back((0, 7), &[]);
        assert_eq!(Plan::of(&found), Plan { held: [(0, 7), (2, 0)].into(), ..Plan::default() });
    }

    #[test]
    fn the_log_of_a_replica_that_cannot_be_restored_is_removed() {
        let streams = vec![(0, 0), (2, 0)];
        let sealed = Found { streams, sealed: vec![(0, 0), (2, 0)], ..found(Stage::Running) };
        let given_up = Found { bare: vec![(0, 0), (2, 0)], compacted: vec![(2, 0)], ..sealed };
        let expected = Plan { fresh: [0, 2].into(), forgotten: vec![(2, 0)], ..Plan::default() };
        assert_eq!(Plan::of(&given_up), expected);
    }

    #[test]
    fn a_sealed_replica_is_checked_again_until_its_successor_has_data() {
        let streams = vec![(0, 0), (2, 0), (2, 7)];
        let folders = vec![(0, 0), (2, 7)];
        let sealed = Found { streams, folders, sealed: vec![(2, 0)], ..found(Stage::Running) };
        assert_eq!(sealed.second_looks(), []);
        let mut restorable = Found { empty: vec![(2, 7)], ..sealed };
        let [look] = &restorable.second_looks()[..] else { panic!("one replica is sealed") };
        assert_eq!(look, &SecondLook { sealed: vec![(2, 0)], successors: vec![(2, 7)] });
        // The replica is still damaged, so its successor stays.
        assert_eq!(Plan::of(&restorable).held, [(0, 0), (2, 7)].into());
        restorable.take_back((2, 0), &look.successors);
        let expected = Plan { held: [(0, 0), (2, 0)].into(), unclaimed: vec![(2, 7)], ..Plan::default() };
        assert_eq!(Plan::of(&restorable), expected);
    }

    #[test]
    fn voter_is_not_restored_if_an_unreadable_replica_may_have_replaced_it() {
        let (old, new) = ((2, 0), (2, 7));
        let stream = |held: Held| StreamId(replica_id::stream_id(held.0, held.1));
        let choose = |intact: Held, found: &Found| {
            let mut wal = Wal::new(wal::WalConfig::new(1, 0), Recovered::empty(1));
            for held in &found.streams {
                _ = wal.reset(stream(*held), 10 + held.1, 1);
            }
            let examine = |held: (u32, u64)| {
                (held == intact).then_some(Whole { votes: true, term: 1, index: 10 + held.1 })
            };
            found.second_looks()[0].choose_unreplaced(found, &wal, examine)
        };
        let both = Found { streams: vec![old, new], sealed: vec![old, new], ..found(Stage::Running) };
        assert_eq!((choose(old, &both), choose(new, &both)), (None, Some(new)));
        let alone = Found { streams: vec![old], sealed: vec![old], ..both.clone() };
        assert_eq!(choose(old, &alone), Some(old));
        assert_eq!(
            choose(old, &Found { sealed: vec![old, new], bare: vec![new], ..alone.clone() }),
            Some(old)
        );
        assert_eq!(choose(old, &Found { damaged: vec![new], ..alone.clone() }), None);
        assert_eq!(choose(old, &Found { hidden: true, folders: vec![new], ..alone }), None);
        assert_eq!(choose(new, &Found { streams: vec![new], ..both }), Some(new));
    }

    #[test]
    fn of_several_sealed_replicas_the_newest_voter_is_restored() {
        let look = SecondLook { sealed: vec![(2, 0), (2, 5), (2, 9)], successors: vec![] };
        // Each intact replica has a generation, a term, an applied index, and the index of its promotion. Its log has two more entries.
        let choose = |intact: &[[u64; 4]]| {
            look.choose(|held| {
                let &[generation, term, index, promoted] = intact.iter().find(|it| it[0] == held.1)?;
                let (stream, own) = (
                    StreamId(replica_id::stream_id(2, generation)),
                    NodeId(replica_id::raft_id(1, generation)),
                );
                let mut wal = Wal::new(wal::WalConfig::new(1, 0), Recovered::empty(1));
                wal.reset(stream, index, term);
                for index in index + 1..=index + 2 {
                    let step = ConfChangeStep::AddVoter(if index == promoted { own } else { NodeId(7) });
                    let payload = ConfChange::one(step).encode();
                    let (kind, checksum) = (EntryKind::ConfChange.into(), wal::Checksum::of(&payload));
                    wal.append(stream, &[wal::Entry { index, term, kind, payload, checksum }]);
                }
                let voters = (promoted <= index).then_some(own).into_iter().collect();
                Some(Whole::of(
                    1,
                    held,
                    &wal,
                    Applied { index, term },
                    &ConfState { voters, ..ConfState::default() },
                ))
            })
        };
        let (founder, learner) = ([0, 1, 10, 0], [9, 1, 30, 99]);
        assert_eq!(choose(&[]), None);
        assert_eq!(choose(&[founder, [5, 1, 20, 15], learner]), Some((2, 5)));
        assert_eq!(choose(&[founder, learner]), Some((2, 0)));
        assert_eq!(choose(&[learner]), Some((2, 9)));
        assert_eq!(choose(&[founder, [9, 1, 30, 32]]), Some((2, 9)), "only its log has the promotion");
        assert_eq!(choose(&[[5, 3, 20, 1], [9, 2, 30, 1]]), Some((2, 5)), "terms count first");
    }
}
