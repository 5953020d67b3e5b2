//! Damage of stored values and tables, on any replica at any time, and the scrubber that finds it.
//!
//! The damage stays through restarts, splits and changes of members, until the product repairs it. Here it spares the last copy,
//! which `loss` takes: one other voter that is to stay has the value, or intact tables. The operator may then remove that voter, so
//! the product must notice that the remaining ones need it.
//!
//! The answers of replicas that lag, and answers that arrive after their key has changed, are checked apart from any damage.

use std::sync::Arc;

use bytes::Bytes;
use net::frame::FrameDecoder;
use net::peer::repair::{self, Repair};

use super::loss::{FAILS_ALONE, lost_key};
use super::oracle::{Verdict, value_files, violated};
use super::plan::SECOND;
use super::rng::Rng;
use super::store::SimEngine;
use super::trace::note;
use super::world::{Place, World, index_of};
use crate::cluster::replica_id;
use crate::core::{Event, ReplicaId};
use crate::machine::command::StoredKey;
use crate::machine::split;
use crate::store::values::ValueStore;
use crate::store::values::repair::{Held, find};
use crate::store::{EngineRepair, StorageEngine};

/// Chance, in parts per million, that the damage is in the tables, and that the scrubber verifies a replica in a step.
const IN_TABLES: u64 = 30_000;
const SCRUBS: u64 = 20_000;

const SUPPLIED: &str = "a repair gets the value of its key";

/// The value for a repair, with the pointer that was found damaged.
pub struct LateAnswer {
    held: Held,
    pointer: Bytes,
    due_at: u64,
}

impl LateAnswer {
    /// Offers the value if its key has lost the pointer. A correct repair then changes nothing; the engine checks any
    /// pointer that a wrong one stores.
    fn deliver(self, engine: &SimEngine) {
        let (findings, key) = (engine.findings(), &self.held.key);
        let has_changed = engine.stored_value(key).is_ok_and(|now| now.as_ref() != Some(&self.pointer));
        if has_changed && findings.count() == 0 {
            findings.note(key, &self.pointer, false);
            engine.restore_values(std::slice::from_ref(&self.held)).expect("a simulated engine always can");
            findings.remove(key, &self.pointer, false);
        }
    }
}

/// Checks that no other replica would supply a wrong value for one of the keys of an engine. Returns the right one. Changes
/// nothing.
fn check_supplies(engine: &SimEngine, others: &[Arc<SimEngine>], rng: &mut Rng) -> Option<Held> {
    let (key, _) = engine.pick_value(rng).filter(|_| engine.is_intact())?;
    let applied = engine.applied().ok()?.index;
    let own = find(engine, &Held { key, first: applied, last: applied, value: Bytes::new() }).ok()??;
    let supplied = others.iter().filter(|it| it.is_intact()).filter_map(|it| find(it.as_ref(), &own).ok()?);
    for Held { key, first, last, .. } in supplied.filter(|held| held.value != own.value) {
        let (key, wanted) = (key.escape_ascii(), own.first..=own.last);
        let detail = format!("{key} after the entries {wanted:?} would get its value of {first}..={last}");
        value_files::report(SUPPLIED, detail);
    }
    Some(own)
}

/// True if `other` has given a key to a child, and `own` has yet to. What `other` has left of that key is no copy: the trim
/// removes it, and the child's copy may be damaged.
fn has_split_off(other: &SimEngine, own: &SimEngine, key: &[u8]) -> bool {
    let Ok(slot) = StoredKey::parse(key).map(StoredKey::owner_slot) else { return false };
    let lacks = |engine| matches!(split::read(engine), Ok(Ok(Some(domain))) if !domain.slots.contains(slot));
    lacks(other) && !lacks(own)
}

impl World {
    /// Lets the data of a node rot, and its scrubber work.
    pub(super) fn rot(&mut self, node: usize) {
        let chance = self.setup.plan.store.values.rot;
        for (replica, engine) in self.engines_of(node) {
            engine.end_scrub();
            if chance == 0 {
                continue;
            }
            if self.healed || self.streams.values.chance(SCRUBS) {
                engine.verify_all();
            }
            let others = self.sources(node, replica.shard);
            let own = check_supplies(&engine, &others, &mut Rng::new(self.now, "supplies"));
            self.answer_late((node, replica.shard), &engine, own);
            self.lose_early(node, replica.shard, &engine);
            let rng = &mut self.streams.values;
            if !self.healed && rng.chance(chance) {
                let mut sources = others.iter().filter(|other| other.has_intact_tables());
                if rng.chance(IN_TABLES) && sources.clone().next().is_some() {
                    note!(self.now, self.nodes[node].id, 0, "damage tables", shard = replica.shard);
                    engine.damage_tables(rng);
                } else if let Some((key, value)) = engine.pick_value(rng)
                    && sources.any(|other| other.keeps(&key, &value) && !has_split_off(other, &engine, &key))
                {
                    note!(self.now, self.nodes[node].id, 0, "damage a value", shard = replica.shard);
                    self.counts.values_damaged += 1;
                    engine.damage_value(&key);
                }
            }
        }
    }

    /// Checks that a removed replica, whose engine is about to be deleted, has nothing that all voters need.
    pub(super) fn check_deletion(&self, shard: u32, deleted: &SimEngine) -> Verdict {
        let Some(voters) = self.conf_state(shard).map(|conf| conf.voters) else { return Ok(()) };
        let engines = Vec::from_iter(voters.iter().filter_map(|voter| self.engine_of(shard, *voter)));
        // A voter that is down, or whose start has met damage, may have been the intact one at the decision.
        let all_run = voters.iter().all(|voter| {
            let node = &self.nodes[index_of(replica_id::node_of(voter.0))];
            let slot = &node.cores[node.core_of(shard)];
            self.member(shard, *voter).is_some()
                && !node.misreads
                && !slot.unopenable.contains(&(shard, replica_id::generation_of(voter.0)))
        });
        let Some((first, others)) = engines.split_first().filter(|_| all_run) else { return Ok(()) };
        let is_lost = |lost: &(Bytes, Bytes)| others.iter().all(|it| it.damaged_values().contains(lost));
        let last = first
            .damaged_values()
            .into_iter()
            .find(|it| is_lost(it) && it.0 != lost_key() && deleted.keeps(&it.0, &it.1));
        let what = match last {
            Some((key, _)) => format!("the value of {}", key.escape_ascii()),
            None if deleted.has_intact_tables()
                && !first.has_intact_tables()
                && !others.iter().any(|it| it.has_intact_tables()) =>
            {
                "the tables".to_owned()
            }
            None => return Ok(()),
        };
        violated(
            "no last intact copy is deleted",
            format!("shard {shard} loses {what}; its voters are {voters:?}"),
        )
    }

    /// True if some replica on another node needs this node's data for a repair.
    pub(super) fn has_last_copy(&self, node: usize) -> bool {
        let mut others = (0..self.nodes.len()).filter(|other| *other != node);
        others.any(|other| {
            let mut engines = self.nodes[other].cores.iter().flat_map(|slot| &slot.engines);
            engines.any(|((shard, _), engine)| {
                if engine.is_intact() {
                    return false;
                }
                let mut sources = self.sources(other, *shard);
                let own = Vec::from_iter(self.nodes[node].cores.iter().flat_map(|it| it.engines.values()));
                sources.retain(|it| it.has_intact_tables() && !own.iter().any(|own| Arc::ptr_eq(own, it)));
                let is_kept = |(key, value): &(Bytes, Bytes)| sources.iter().any(|it| it.keeps(key, value));
                sources.is_empty() || !engine.damaged_values().iter().all(is_kept)
            })
        })
    }

    /// Delivers the late answer of a replica if it is due, and then sends the `next` one.
    fn answer_late(&mut self, to: (usize, u32), engine: &SimEngine, next: Option<Held>) {
        if self.late_answers.get(&to).is_some_and(|answer| self.now < answer.due_at) {
            return;
        }
        if let Some(answer) = self.late_answers.remove(&to) {
            answer.deliver(engine);
        }
        if let Some(held) = next
            && let Ok(Some(pointer)) = engine.stored_value(&held.key)
        {
            self.late_answers.insert(to, LateAnswer { held, pointer, due_at: self.now + SECOND });
        }
    }

    fn engines_of(&self, node: usize) -> Vec<(ReplicaId, Arc<SimEngine>)> {
        let hosted = self.nodes[node].cores.iter().flat_map(|slot| &slot.hosted);
        let mut all = Vec::from_iter(hosted.map(|(id, hosted)| (*id, hosted.engine.clone())));
        all.sort_unstable_by_key(|(id, _)| (id.shard, id.incarnation));
        all
    }

    /// Returns the engines of the running voters on other nodes that nobody has decided to remove. No product can help it if
    /// the copy that it has just verified is damaged while the others are deleted.
    fn sources(&self, node: usize, shard: u32) -> Vec<Arc<SimEngine>> {
        let conf = self.conf_state(shard).filter(|_| !self.oracle.has_open_change(shard)).unwrap_or_default();
        // The child of a split that this node has yet to apply inherits the damage, and only the voters of that time found it.
        let applied = self.replica_on(node, shard).and_then(|it| it.engine.applied().ok());
        let split = applied.and_then(|applied| self.oracle.shared.commits.split_from(shard, applied.index));
        let founds = |voter: &&raft::NodeId| {
            self.member(shard, **voter).zip(split).is_none_or(|(it, split)| it.members.promoted_at.0 <= split)
        };
        let stays = |voter: &&raft::NodeId| {
            let id = replica_id::node_of(voter.0);
            let maps = self.nodes.iter().filter(|it| it.up).filter_map(|it| it.map.as_deref()?.shard(shard));
            let mut placements = maps.map(|info| &info.plan.placed).chain(self.wanted.get(&shard));
            let may_discard = self
                .member(shard, **voter)
                .is_some_and(|it| it.repair.seeks_room(&it.apply) || it.engine.applied().is_err());
            index_of(id) != node && !may_discard && placements.all(|placed| placed.contains(&id))
        };
        conf.voters
            .iter()
            .filter(stays)
            .filter(founds)
            .filter_map(|voter| self.engine_of(shard, *voter))
            .collect()
    }

    /// Returns the engine of a member, if it runs.
    pub(super) fn engine_of(&self, shard: u32, id: raft::NodeId) -> Option<Arc<SimEngine>> {
        let node = &self.nodes[index_of(replica_id::node_of(id.0))];
        let slot = &node.cores[node.core_of(shard)];
        Some(slot.hosted.get(&self.member(shard, id)?.id)?.engine.clone())
    }

    /// Returns a replica whose damage is not repaired yet.
    pub(super) fn unrepaired(&self) -> Option<String> {
        (0..self.nodes.len()).find_map(|node| {
            let is_member = |id: &ReplicaId| {
                self.newest_map().node(self.nodes[node].id).is_some() && id.shard < self.oracle.shards()
            };
            let damaged = |(id, engine): &(ReplicaId, Arc<SimEngine>)| {
                // Damage below a young value is gone with the next flush.
                is_member(id) && (engine.is_damaged() || !engine.verify_all())
            };
            let (replica, _) = self.engines_of(node).into_iter().find(damaged)?;
            Some(format!("node {} has damaged data of shard {}", self.nodes[node].id, replica.shard))
        })
    }

    /// Hands a repair message to a core, through the codec.
    pub(super) fn deliver_repair(&mut self, place: Place, node: u64, sent: &Repair) {
        let (mut out, mut decoder) = (bytes::BytesMut::new(), FrameDecoder::new(0, u32::MAX));
        repair::encode(sent, u32::MAX, &mut out).expect("it fits a frame");
        decoder.feed(&out);
        let frame = decoder.next_frame().ok().flatten().expect("a frame of our own");
        let repair = repair::decode(&frame).ok().flatten().expect("a message of our own");
        if let repair::Body::Renounce(held) = &repair.body
            && held.key != lost_key()
        {
            value_files::report(FAILS_ALONE, format!("the replicas give {} up", held.key.escape_ascii()));
        }
        let kind = match repair.body {
            repair::Body::Wanted(_) => "values?",
            repair::Body::Values(_) => "values",
            repair::Body::Unfit(_) => "unfit",
            repair::Body::Compared { .. } => "compared",
            repair::Body::Verify { .. } => "intact?",
            repair::Body::Intact { .. } => "intact",
            repair::Body::HasSplit { .. } => "has split",
            repair::Body::Renounce(_) => "renounce?",
            repair::Body::Renounced(_) => "renounced",
            repair::Body::WantsCopy { .. } => "copy?",
            repair::Body::NoCopy => "no copy",
            repair::Body::Scrub => "scrub",
            repair::Body::WantedSpan(_) => "span?",
            repair::Body::Span(_) => "span",
            repair::Body::WantedEntry { .. } => "entry?",
            repair::Body::Entry { .. } => "entry",
            repair::Body::NewerLog { .. } => "newer log",
        };
        note!(self.now, self.nodes[place.node].id, 0, kind, group = repair.shard, from = node);
        self.push(place, Event::Repair { node, repair: Box::new(repair) });
    }
}
