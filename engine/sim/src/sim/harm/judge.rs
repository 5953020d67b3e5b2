//! Judges a run whose losses may have ended shards. Every shard must serve again, unless it is **doomed**:
//!
//! - it has no majority of intact logs. The replica with the newest log decides whose logs count, because only its election is
//!   certain to succeed;
//! - or no voter has intact data and a log that the others can continue.
//!
//! With a doomed shard, clients cannot finish their work, so the run ends after the check of their history.

use raft::testing::checker::Violation;
use raft::{LogStorage, NodeId, PeerState};

use crate::cluster::replica_id::{self, FOUNDING};
use crate::core::replica::Replica;
use crate::sim::convergence::RECOVERS;
use crate::sim::full_disks::SERVES_BESIDE_FULL_DISK;
use crate::sim::loss::FAILS_ALONE;
use crate::sim::oracle::Verdict;
use crate::sim::plan::{MS, SECOND};
use crate::sim::trace::note;
use crate::sim::world::World;

/// Time for which doomed shards may show what they do wrong, and in which the others must serve.
const WATCHED: u64 = 10 * SECOND;
const BOUND: u64 = 60 * SECOND;
const SURVIVES: &str = "a shard with a majority of logs survives";

impl World {
    /// Ends the faults of a run, and makes the demands that its losses allow.
    pub(in crate::sim) fn end_run(&mut self) -> Verdict {
        // The end of the faults may restart such a node.
        let has_bad_sector = (0..self.nodes.len()).any(|node| self.has_bad_sector(node));
        if (self.setup.losses.is_at_risk || has_bad_sector) && self.outlives_shards()? {
            return self.end_early();
        }
        self.end_early_loss()?;
        self.fill_disks()?;
        self.converge()
    }

    /// Ends a run whose clients cannot finish their work.
    fn end_early(&mut self) -> Verdict {
        self.abandon_operations();
        self.check_histories()
    }

    /// Returns the verdict on a run that has failed. It need not recover if a value [has no proof](Self::has_unproven_copy), or
    /// a lost one [may have been used](Self::may_have_used_lost_value).
    pub(in crate::sim) fn excuse(&mut self, violation: Violation) -> Verdict {
        if ![RECOVERS, SURVIVES, SERVES_BESIDE_FULL_DISK, FAILS_ALONE].contains(&violation.property)
            || !(self.has_unproven_copy() || self.may_have_used_lost_value())
        {
            return Err(violation);
        }
        note!(self.now, 0, 0, "no proof");
        self.end_early()
    }

    /// True if only replicas that are stuck at an earlier entry have the data of a damaged value, and nothing shows that these
    /// are still its data: a row has no version, and a string gets a new one with its expiry time or name.
    fn has_unproven_copy(&self) -> bool {
        (0..self.oracle.shards()).any(|shard| {
            let all = Vec::from_iter(
                self.replicas_of(shard).filter_map(|it| Some((it, self.engine_of(shard, it.raft.id())?))),
            );
            let Some((newest, engine)) =
                all.iter().max_by_key(|(replica, _)| replica.apply.position(&replica.raft))
            else {
                return false;
            };
            let is_stuck = |it: &Replica| {
                it.apply.is_halted()
                    || self.replicas_of(shard).any(|leader| {
                        leader
                            .raft
                            .peers()
                            .any(|peer| peer.node == it.raft.id() && peer.state == PeerState::Snapshot)
                    })
            };
            let wanted = newest.engine.wanted_values().unwrap_or_default().values;
            engine.damaged_values().iter().any(|(key, value)| {
                let Some(held) = wanted.iter().find(|held| held.key == key) else { return false };
                let mut holders = all.iter().filter(|(_, other)| other.has_data_of(value)).peekable();
                holders.peek().is_some()
                    && holders.all(|(it, _)| is_stuck(it) && it.apply.position(&it.raft).0 < held.first)
            })
        })
    }

    /// Waits until each shard serves or is doomed. Returns true if any is.
    fn outlives_shards(&mut self) -> Result<bool, Violation> {
        note!(self.now, 0, 0, "heal");
        self.heal()?;
        self.run_until(self.now + WATCHED)?;
        self.workload.resting = true;
        self.run_until_solved(self.now + BOUND, 250 * MS, SURVIVES, |world| {
            let doomed = world.doomed();
            let mut others = (0..world.oracle.shards()).filter(|shard| !doomed.contains(shard));
            others.find(|shard| !world.serves(*shard)).map(|shard| format!("shard {shard} does not serve"))
        })?;
        let doomed = self.doomed();
        doomed.iter().for_each(|shard| note!(self.now, 0, 0, "doomed", shard = *shard));
        Ok(!doomed.is_empty())
    }

    fn serves(&self, shard: u32) -> bool {
        let leader = self.leader_of(shard).and_then(|node| self.replica_on(node, shard));
        leader.is_some_and(|leader| leader.knows_its_log() && !leader.apply.is_halted())
    }

    fn doomed(&self) -> Vec<u32> {
        let mut doomed = Vec::new();
        for shard in 0..self.oracle.shards() {
            // A doomed parent may never make the other replicas of its child.
            let may_be_orphan = shard > self.setup.plan.shards && !doomed.is_empty();
            if !self.has_logs(shard, may_be_orphan) || !self.has_data(shard) {
                doomed.push(shard);
            }
        }
        doomed
    }

    fn has_logs(&self, shard: u32, may_be_orphan: bool) -> bool {
        // A voter is also missing if it has passed its split with a snapshot, or was removed by entries that are lost now. That
        // excuses a shard only beside a voter that a fault has taken or damaged.
        let is_taken = |id: NodeId| {
            self.member(shard, id).is_none() && self.setup.losses.harmed.contains(&replica_id::node_of(id.0))
        };
        let mut voters = self.replicas_of(shard).filter(|it| it.members.is_voter());
        let has_loss = voters.any(|it| it.repair.has_gap() || it.members.iter().any(is_taken));
        let is_intact = |id: &&NodeId| match self.member(shard, **id) {
            Some(replica) => replica.raft.lost_up_to().is_none() && !replica.repair.has_gap(),
            None if may_be_orphan && replica_id::generation_of(id.0) == FOUNDING => false,
            None => !has_loss && !is_taken(**id),
        };
        let is_majority =
            |ids: &[NodeId]| ids.is_empty() || 2 * ids.iter().filter(is_intact).count() > ids.len();
        let has_majority = |replica: &Replica| {
            is_majority(&replica.members.conf.voters) && is_majority(&replica.members.conf.voters_outgoing)
        };
        // A removed replica may be the only one that still knows the present members.
        self.newest_voters(shard).any(has_majority)
            && self.replicas_of(shard).max_by_key(|replica| replica.members.index).is_some_and(has_majority)
    }

    /// Returns the replicas with the newest log, among those that know themselves as voters.
    fn newest_voters(&self, shard: u32) -> impl Iterator<Item = &Replica> {
        let end = |replica: &Replica| {
            let last = replica.raft.last_index();
            (replica.log().term(last).ok(), last)
        };
        let voters = move || self.replicas_of(shard).filter(|replica| replica.members.is_voter());
        let newest = voters().map(end).max();
        voters().filter(move |replica| Some(end(replica)) == newest)
    }

    fn has_data(&self, shard: u32) -> bool {
        let engine = |replica: &Replica| self.engine_of(shard, replica.raft.id());
        let Some(newest) = self.newest_voters(shard).next() else { return false };
        let voters = Vec::from_iter(newest.members.conf.voters.iter().map(|id| self.member(shard, *id)));
        // Replicas that all have their databases repair each other.
        let are_open = voters.iter().all(|voter| voter.is_some_and(|it| engine(it).is_some()));
        if are_open && !self.setup.losses.has_hit_last_copy {
            return true;
        }
        let is_intact = |replica: &Replica| engine(replica).is_some_and(|it| it.is_intact());
        // A leader without intact data can send no snapshot.
        let can_follow = |replica: &Replica, leader: &Replica| {
            let base = leader.log().first_index().prev();
            base <= replica.raft.committed() || replica.log().term(base) == leader.log().term(base)
        };
        let voters = || voters.iter().flatten().copied();
        voters().any(|source| {
            is_intact(source) && voters().all(|other| is_intact(other) || can_follow(source, other))
        })
    }
}
