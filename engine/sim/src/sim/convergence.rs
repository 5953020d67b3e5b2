//! The end of every run: all faults are repaired, and then the cluster must recover within a limit of
//! simulated time. Every shard must accept writes, all replicas must reach the same state, and every key is
//! read once more. Then the rows of deleted collections must go, and the collectors must free the garbage in value files.

use super::oracle::{Verdict, value_files};
use super::plan::{MS, SECOND};
use super::trace::note;
use super::world::World;
use crate::cluster::level;
use crate::cluster::replica_id::node_of;
use crate::store::StorageEngine;

/// Time that a cluster has for its recovery after the last fault.
const BOUND: u64 = 60 * SECOND;
pub(super) const RECOVERS: &str = "a repaired cluster recovers";

impl World {
    /// Repairs everything and waits until the cluster has recovered.
    pub(super) fn converge(&mut self) -> Verdict {
        note!(self.now, 0, 0, "heal");
        self.heal()?;
        self.recover()?;
        self.await_dump()?;
        self.await_watchers()?;
        self.await_backup()?;
        if self.streams.crash.below(4) == 0 {
            self.check_probes()?;
            self.recover()?;
        }
        self.lose_value()?;
        self.grow()?;
        self.check_histories()?;
        self.await_empty_bodies()?;
        self.await_collection()?;
        self.break_links()
    }

    pub(super) fn check_histories(&mut self) -> Verdict {
        self.workload.check_history()?;
        self.check_serial_order()
    }

    pub(super) fn recover(&mut self) -> Verdict {
        let deadline = self.now + BOUND;
        self.workload.resting = true;
        self.queues.is_ending = true;
        self.transactions.needs_audit = true;
        self.workload.assigned = self.workload.last_operations();
        self.begin_workload();
        self.run_until(self.now + 250 * MS)?;
        self.run_until_solved(deadline, 250 * MS, RECOVERS, World::find_problem)
    }

    /// Waits until no node has more value files than an idle one may have.
    fn await_collection(&mut self) -> Verdict {
        let garbage = |world: &World| {
            world.nodes.iter().fold(None, |found, node| {
                let engines = node.open_engines();
                engines.iter().for_each(|engine| engine.flush().expect("a simulated engine always can"));
                let garbage = value_files::garbage(&engines, &world.setup.plan.store.values);
                found.or(garbage.map(|garbage| format!("node {}: {garbage}", node.id)))
            })
        };
        self.run_until_solved(self.now + BOUND, 500 * MS, value_files::COLLECTED, garbage)?;
        self.nodes.iter().flat_map(|node| node.open_engines()).for_each(|engine| engine.check());
        Ok(())
    }

    pub(super) fn heal(&mut self) -> Verdict {
        self.healed = true;
        self.network.heal();
        // Only faults are repaired: the machines stay as slow as they are, but clients wait longer for them.
        self.workload.settings.patience = 3 * SECOND;
        let (fastest, slowest) = self.setup.plan.store.apply;
        self.setup.plan.store.apply = (fastest, slowest.min(10 * MS));
        self.tell_of_disks(false);
        for node in 0..self.nodes.len() {
            self.nodes[node].is_full = false;
            // A pause runs out: the core's next turn is already scheduled for its end.
            for slot in &mut self.nodes[node].cores {
                slot.cost = 1;
                slot.disk.set_slow(1);
                slot.disk.set_full(false);
            }
            if self.nodes[node].up && (self.nodes[node].misreads || self.nodes[node].level < level::NEWEST) {
                // Replace a program that misreads data, and complete upgrades.
                self.crash(node);
            }
            if !self.nodes[node].up && (self.is_founder(node) || self.nodes[node].has_joined) {
                self.start_node(node)?;
            }
        }
        Ok(())
    }

    /// Returns the first problem found.
    fn find_problem(&self) -> Option<String> {
        if !self.workload.assigned.is_empty() || !self.workload.clients.iter().all(|client| client.is_idle())
        {
            return Some("clients wait for answers".to_owned());
        }
        if !self.queues.are_empty() {
            return Some("applications still have keys".to_owned());
        }
        let of_shard = (0..self.oracle.shards()).find_map(|shard| self.problem_of_shard(shard));
        let of_shard = of_shard.or_else(|| self.unrepaired()).or_else(|| self.open_transaction());
        of_shard.or_else(|| self.misplaced()).or_else(|| self.wrong_probe()).or_else(|| self.doubted_users())
    }

    fn problem_of_shard(&self, shard: u32) -> Option<String> {
        let Some(leader) = self.leader_of(shard) else { return Some(format!("shard {shard} has no leader")) };
        let replica_of = |node: usize| self.replica_on(node, shard);
        let leading = replica_of(leader).expect("it leads");
        let (committed, last) = (leading.raft.committed(), leading.raft.last_index());
        if committed != last {
            return Some(format!("shard {shard} has entries up to {last}, committed up to {committed}"));
        }
        let conf_state = leading.raft.conf_state();
        if !conf_state.voters_outgoing.is_empty() {
            return Some(format!("shard {shard} stays in a joint configuration: {conf_state:?}"));
        }
        for id in conf_state.voters.iter().chain(&conf_state.learners) {
            let Some(replica) = self.member(shard, *id) else {
                let node = node_of(id.0);
                return Some(format!("shard {shard} counts on {id}, which node {node} does not have"));
            };
            if self.lost.contains(&(shard, id.0)) {
                return Some(format!("shard {shard} counts on {id}, whose data are lost"));
            }
            if replica.raft.applied() != committed {
                let applied = replica.raft.applied();
                return Some(format!(
                    "shard {shard} is committed up to {committed}, {id} has applied {applied}"
                ));
            }
        }
        let is_member =
            |id: &raft::NodeId| conf_state.voters.contains(id) || conf_state.learners.contains(id);
        let map = self.newest_map();
        let belongs = |node: &usize| map.node(self.nodes[*node].id).is_some();
        let outsiders =
            (0..self.nodes.len()).filter(belongs).filter_map(replica_of).map(|replica| replica.raft.id());
        outsiders.filter(|id| !is_member(id)).map(|id| format!("{id} is no member of shard {shard}")).next()
    }
}
