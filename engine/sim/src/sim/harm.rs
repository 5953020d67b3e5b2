//! Disks that lose flushed data: erased nodes, damage in a log, and databases that cannot be opened.
//!
//! A **reckless** run loses any disk at any time, and `judge` finds out which shards can survive that. In the others, a group
//! loses one log at a time, so that all demands at the end of a run apply. Databases are lost at any start in both.

mod judge;
mod sectors;

use std::collections::BTreeSet;

use raft::{ConfState, NodeId, Term};
use wal::disk::sim::SimDisk;
use wal::{Recovered, SegmentId, StreamId, Wal, WalConfig};

use super::files::lock;
use super::holes::pick_record;
use super::old_disks::OldDisks;
use super::oracle::value_files;
use super::rng::Rng;
use super::trace::note;
use super::world::World;
use crate::cluster::level;
use crate::cluster::replica_id;
use crate::data_dir::identity::Stage;
use crate::data_dir::start_plan::Held;
use crate::store::StorageEngine;
use crate::width::u64_of;

/// The losses of a run.
pub struct Losses {
    pub is_reckless: bool,
    /// Chances, in parts per million: that a crash in a reckless run damages a log, and that a database cannot be opened.
    damage: u64,
    unopenable: u64,
    /// Likewise, that a read of the log meets new damage.
    sectors: u64,
    sector_rng: Rng,
    /// True if a halted replica has no room for a copy beside its database, also after the faults.
    pub has_small_disks: bool,
    /// The time at which the value is written that all replicas lose among the faults.
    pub value_lost_at: Option<u64>,
    /// The term of a write that needs a lost value, if a node has restarted before the write had its answer.
    pub restarted_in: Option<Term>,
    /// True if the next full disk, and the next cut of a single link, last as long as the other faults.
    pub has_lasting_full_disk: bool,
    pub has_lasting_cut: bool,
    pub old_disks: OldDisks,
    /// The nodes whose replicas may have lost their votes.
    harmed: BTreeSet<u64>,
    /// True after a loss that a shard may be unable to survive.
    is_at_risk: bool,
    /// True if one of them may have hit the last copy of a value that is damaged elsewhere.
    has_hit_last_copy: bool,
    rng: Rng,
}

impl Losses {
    pub fn draw(seed: u64) -> Losses {
        let mut rng = Rng::new(seed, "losses");
        let (damage, unopenable) = (rng.between(100_000, 700_000), rng.between(20_000, 300_000));
        let mut sector_rng = Rng::new(seed, "sectors");
        let is_reckless = rng.chance(200_000);
        let unopenable = if rng.chance(250_000) { unopenable } else { 0 };
        // This draw once chose a feature level. The recorded seeds need it.
        rng.below(9);
        Losses {
            sectors: *sector_rng.pick(&[0, 0, 0, 0, 1_000, 20_000]),
            has_small_disks: sector_rng.chance(250_000),
            value_lost_at: sector_rng.chance(300_000).then(|| sector_rng.below(20 * super::SECOND)),
            restarted_in: None,
            has_lasting_full_disk: sector_rng.chance(100_000),
            has_lasting_cut: sector_rng.chance(100_000),
            sector_rng,
            is_reckless,
            damage,
            unopenable,
            old_disks: OldDisks::draw(seed),
            harmed: BTreeSet::new(),
            is_at_risk: false,
            has_hit_last_copy: false,
            rng,
        }
    }
}

impl World {
    /// True if a node may lose its data now. Unless the run is reckless: every group has a leader, no group relies on a replica
    /// that was lost before or is damaged, all groups have and keep a majority without this node, also on the nodes where they are
    /// placed, and all other nodes know the current members durably. (A node that has just committed the removal of a lost replica may be the only
    /// one to know it. Without that node, the others would rely on two lost replicas.)
    pub(super) fn may_lose(&self, node: usize) -> bool {
        if self.setup.losses.is_reckless {
            return true;
        }
        let id = self.nodes[node].id;
        !self.has_last_copy(node)
            && !self.is_any_set_back()
            && (0..self.nodes.len()).all(|other| other == node || !self.has_bad_sector(other))
            && (0..self.oracle.shards()).all(|shard| {
                let Some(conf_state) = self.conf_state(shard) else { return false };
                if !self.is_known_for_good(shard, &conf_state, id) || self.oracle.has_open_change(shard) {
                    return false;
                }
                let nodes = |voters: &[NodeId]| voters.iter().map(|id| replica_id::node_of(id.0)).collect();
                let placed = self.newest_map().shard(shard).map(|info| info.plan.placed.clone());
                let groups: [Vec<u64>; 4] = [
                    nodes(&conf_state.voters),
                    nodes(&conf_state.voters_outgoing),
                    placed.unwrap_or_default(),
                    self.wanted.get(&shard).cloned().unwrap_or_default(),
                ];
                let outlives = |nodes: &Vec<u64>| {
                    let left = nodes.iter().filter(|node| **node != id).count();
                    nodes.is_empty() || left > nodes.len() / 2
                };
                let is_cut = self.replicas_of(shard).any(|replica| replica.raft.lost_up_to().is_some());
                !is_cut
                    && self.lost_voters(shard, &conf_state).next().is_none()
                    && groups.iter().all(outlives)
            })
    }

    /// True if an operator who knows what was lost would move a shard to these nodes: not to fewer than three
    /// while one of them has lost its replica and has no new one, because the others may then be too few.
    pub(super) fn may_place(&self, shard: u32, nodes: &[u64]) -> bool {
        self.setup.losses.is_reckless
            || nodes.len() > 2
            || self.conf_state(shard).is_some_and(|conf_state| {
                let mut lost = self.lost_voters(shard, &conf_state);
                lost.all(|voter| !nodes.contains(&replica_id::node_of(voter.0)))
            })
    }

    /// Returns the voters of a group whose data are lost.
    fn lost_voters<'a>(&self, shard: u32, conf_state: &'a ConfState) -> impl Iterator<Item = &'a NodeId> {
        let voters = conf_state.voters.iter().chain(&conf_state.voters_outgoing);
        voters.filter(move |voter| self.lost.contains(&(shard, voter.0)))
    }

    /// True if all voters, except those of one node, have durably applied the current configuration.
    fn is_known_for_good(&self, shard: u32, conf_state: &ConfState, except: u64) -> bool {
        let changed_at = self.oracle.last_conf_change(shard);
        let mut voters = conf_state.voters.iter().chain(&conf_state.voters_outgoing);
        voters.all(|voter| {
            replica_id::node_of(voter.0) == except
                || self.member(shard, *voter).is_some_and(|replica| {
                    let durable = replica.engine.applied_durable().map_or(0, |applied| applied.index);
                    replica.raft.conf_state() == *conf_state && changed_at <= durable
                })
        })
    }

    /// Returns the members of a group according to its leader.
    pub(super) fn conf_state(&self, shard: u32) -> Option<ConfState> {
        let leaders = self.replicas_of(shard).filter(|replica| replica.raft.is_leader());
        leaders.max_by_key(|leader| leader.raft.term()).map(|leader| leader.raft.conf_state())
    }

    /// Sometimes destroys data of a node that has just crashed. Without `is_chosen`, only a reckless run does.
    pub(super) fn harm(&mut self, node: usize, is_chosen: bool) {
        let (losses, disk) = (&mut self.setup.losses, &self.setup.plan.disk);
        let is_hit = losses.is_reckless && losses.rng.chance(losses.damage);
        let is_erased = is_chosen && self.streams.disk.chance(disk.wipe);
        let is_damaged = is_hit || (is_chosen && !is_erased && self.streams.disk.chance(disk.damage));
        // Founders that are all empty would found another cluster.
        let remembers =
            |other: usize| self.is_founder(other) && self.nodes[other].directory.stage != Stage::New;
        if is_erased && (0..self.nodes.len()).any(|other| other != node && remembers(other)) {
            self.wipe(node);
        } else if is_damaged {
            let core = self.streams.disk.index(self.nodes[node].cores.len());
            self.damage(node, core, damage_somewhere);
        }
    }

    /// Destroys all data of a node that is down.
    pub(super) fn wipe(&mut self, node: usize) {
        note!(self.now, self.nodes[node].id, 0, "wipe");
        self.counts.wiped += 1;
        let (id, cores) = (self.nodes[node].id, &self.nodes[node].cores);
        let held = cores.iter().flat_map(|slot| slot.engines.keys());
        self.lost.extend(held.map(|(shard, generation)| (*shard, replica_id::raft_id(id, *generation))));
        self.note_harm(node);
        self.nodes[node].wipe(&self.setup.plan, &mut self.streams.disk);
    }

    /// Notes that an old copy of a node lacks some of its replicas. The controller may already be shrinking their shards.
    pub(super) fn note_forgotten(&mut self, node: usize) {
        self.setup.losses.harmed.insert(self.nodes[node].id);
        self.setup.losses.is_at_risk = true;
    }

    pub(super) fn note_harm(&mut self, node: usize) {
        self.setup.losses.has_hit_last_copy |= self.has_last_copy(node);
        let losses = &mut self.setup.losses;
        losses.harmed.insert(self.nodes[node].id);
        losses.is_at_risk |= losses.is_reckless;
    }

    /// Sometimes damages databases of a starting node, for good.
    pub(super) fn damage_databases(&mut self, node: usize) {
        for core in 0..self.nodes[node].cores.len() {
            for held in Vec::from_iter(self.nodes[node].cores[core].engines.keys().copied()) {
                self.damage_database((node, core), held);
            }
        }
    }

    /// Sometimes damages a database that is about to be opened. Returns true if it did.
    pub(super) fn damage_database(&mut self, (node, core): (usize, usize), held: Held) -> bool {
        let (losses, place, node) = (&mut self.setup.losses, node, &mut self.nodes[node]);
        let slot = &mut node.cores[core];
        let is_used = slot.engines[&held].applied().is_ok_and(|applied| applied.index > 0);
        if self.healed || !is_used || !losses.rng.chance(losses.unopenable) {
            return false;
        }
        note!(self.now, node.id, core, "damage a database", shard = held.0);
        slot.unopenable.insert(held);
        losses.is_at_risk = true;
        // With a saved map below the floor, and without other members, the replica is sealed.
        let is_old = node.map.as_ref().is_none_or(|map| map.level < level::FLOOR);
        if is_old || !slot.rosters.get(&held).is_some_and(|roster| roster.has_others(node.id)) {
            losses.harmed.insert(node.id);
        }
        self.setup.losses.has_hit_last_copy |= self.has_last_copy(place);
        true
    }

    /// Damages flushed data of a log, and checks that a recovery notices it. No recovery can tell damage at the very end from a
    /// write that was in progress at the crash, which is why a log at rest is sealed.
    fn damage(
        &mut self,
        node: usize,
        core: usize,
        hit: impl FnOnce(&mut SimDisk, &Recovered, &mut Rng) -> Option<SegmentId>,
    ) {
        let id = self.nodes[node].id;
        let config = self.setup.wal_config(id, u32::try_from(core).expect("few cores"));
        let mut disk = self.nodes[node].cores[core].disk.clone();
        let whole = disk.clone().recover(&config).expect("the log is this core's");
        let Some(segment) = hit(&mut disk, &whole, &mut self.streams.disk) else { return };
        let found = disk.clone().recover(&config).expect("damage refuses no start");
        if found.end_lsn() < whole.end_lsn() {
            return;
        }
        note!(self.now, id, core, "damage", segment = segment.0);
        if let Some(stream) = overlooked(&config, whole, found) {
            value_files::report("a recovery notices damage", format!("node {id} overlooks that of {stream}"));
        }
        self.counts.damaged += 1;
        self.nodes[node].cores[core].disk = disk;
        lock(&self.nodes[node].cores[core].segments).note_damage(segment);
        self.note_harm(node);
    }
}

/// Damages a segment of a disk, if it has any.
fn damage_somewhere(disk: &mut SimDisk, log: &Recovered, rng: &mut Rng) -> Option<SegmentId> {
    if rng.coin()
        && let Some((segment, record)) = pick_record(disk, log, rng)
    {
        disk.flip_bit(segment, record.offset, 0);
        return Some(segment);
    }
    let files: Vec<_> = disk.files().map(|(segment, bytes)| (segment, bytes.len())).collect();
    let (segment, len) = *(!files.is_empty()).then(|| rng.pick(&files))?;
    match rng.below(4) {
        // A node without any segment refuses to start, like one whose disk is not mounted.
        0 if files.len() > 1 => disk.lose_file(segment),
        1 => disk.misdirect(segment, rng.index(len), rng.index(len)),
        _ => {
            for _ in 0..rng.between(1, 16) {
                let (offset, bit) = (u64_of(rng.index(len)), rng.below(8));
                disk.flip_bit(segment, offset, u8::try_from(bit).expect("below 8"));
            }
        }
    }
    Some(segment)
}

/// Returns a stream of the `whole` log that has changed, although the recovery after the damage does not report it.
fn overlooked(config: &WalConfig, whole: Recovered, found: Recovered) -> Option<StreamId> {
    let known: BTreeSet<StreamId> =
        found.damage.iter().flat_map(|damage| damage.streams.iter().copied()).collect();
    let may_hide = found.damage.iter().any(|damage| damage.may_hide_streams);
    let (whole, found) = (Wal::new(config.clone(), whole), Wal::new(config.clone(), found));
    let is_noticed = |stream: &StreamId| match found.contains(*stream) {
        true => {
            found.last_index(*stream) == whole.last_index(*stream)
                && found.state(*stream) == whole.state(*stream)
        }
        false => may_hide || known.contains(stream),
    };
    whole.streams().find(|stream| !is_noticed(stream))
}
