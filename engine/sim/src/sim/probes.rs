//! Compares what the nodes would answer to `/ready` with the real state of the cluster, in both directions: while some nodes
//! are down, and while one catches up. The network is intact, so a node can know the truth.

use super::oracle::{Verdict, violated};
use super::plan::{MS, SECOND};
use super::trace::note;
use super::world::{World, index_of};
use crate::cluster::replica_id::node_of;
use crate::core::{Core, Reach};
use crate::width::usize_of;

/// Time within which the probes must show the real state.
const BOUND: u64 = 30 * SECOND;
/// Time for which a starting node is cut off: longer than it waits for a shard without a leader.
const CUT: u64 = 7 * SECOND;

/// What a shard had committed before a node started.
struct Missed {
    shard: u32,
    /// The term of its leader.
    term: u64,
    index: u64,
}

impl World {
    /// Takes some nodes of a recovered cluster down, and starts them again.
    pub(super) fn check_probes(&mut self) -> Verdict {
        let members = self.running_members();
        let first = members[self.streams.crash.index(members.len())];
        let mut down = vec![first];
        down.extend(members.iter().filter(|node| **node != first && self.streams.crash.below(4) == 0));
        down.iter().for_each(|node| self.crash(*node));
        self.workload.assigned = self.workload.last_operations();
        self.begin_workload();
        self.run_until(self.now + 2 * SECOND)?;
        self.run_until_solved(
            self.now + BOUND,
            250 * MS,
            "probes show which shards serve",
            World::wrong_probe,
        )?;
        let missed = self.missed_by(first);
        // Reports from before this moment are no longer on their way when the node starts.
        self.run_until(self.now + 100 * MS)?;
        for node in down {
            if !self.nodes[node].up {
                self.start_node(node)?;
            }
        }
        self.watch_start(first, &missed)
    }

    /// Checks that a node has what it missed when it is first ready. Half of the time, it loses its network early on.
    fn watch_start(&mut self, node: usize, missed: &[Missed]) -> Verdict {
        let cut_at = self.now + self.streams.crash.below(300 * MS);
        let phases =
            [(false, cut_at), (self.streams.crash.coin(), cut_at + CUT), (false, cut_at + CUT + BOUND)];
        for (is_cut, end) in phases {
            self.isolate(node, is_cut);
            let mut reach = None;
            while reach.is_none() && self.now < end {
                self.run_until(self.now + MS)?;
                reach = self.ready_within(node);
            }
            if let Some(reach) = reach {
                self.isolate(node, false);
                let mut served = missed.iter().filter(|it| !reach.unserved.contains(&it.shard));
                let lacking = served.find_map(|it| self.lacks(node, it));
                return lacking.map_or(Ok(()), |detail| violated("a ready node has caught up", detail));
            }
        }
        // The recovery that follows fails if the node should be ready.
        Ok(())
    }

    pub(super) fn isolate(&mut self, node: usize, is_cut: bool) {
        note!(self.now, self.nodes[node].id, 0, "isolate", is_cut = u64::from(is_cut));
        for other in 0..self.nodes.len() {
            self.network.cut(&[(node, other), (other, node)], is_cut);
        }
    }

    /// Returns the progress of the shards that count on the vote of a node.
    fn missed_by(&self, node: usize) -> Vec<Missed> {
        let missed = |shard| {
            let leader = self.replica_on(self.leader_of(shard)?, shard)?;
            let votes = leader.members.conf.voters.iter().any(|id| node_of(id.0) == self.nodes[node].id);
            votes.then(|| Missed { shard, term: leader.raft.term().0, index: leader.members.index.0 })
        };
        (0..self.oracle.shards()).filter_map(missed).collect()
    }

    /// Describes what a voter lacks. A new leader may report a lower commit index at first, so the term must be the same.
    fn lacks(&self, node: usize, missed: &Missed) -> Option<String> {
        let Missed { shard, term, index } = *missed;
        let (own, leader) = (self.replica_on(node, shard)?, self.replica_on(self.leader_of(shard)?, shard)?);
        let is_same = leader.raft.term().0 == term && self.oracle.last_conf_change(shard) <= index;
        let (id, applied) = (self.nodes[node].id, own.raft.applied().0);
        (is_same && applied < index).then(|| {
            format!("node {id} is ready with {applied} entries of shard {shard}, which had {index} before its start")
        })
    }

    /// Returns what the first core of a node reaches, if it is ready.
    fn ready_within(&self, node: usize) -> Option<Reach> {
        let core = self.nodes[node].cores[0].running.as_ref()?;
        let reach = core.catching_up().is_none().then(|| self.reach_of(node, core))?;
        reach.obstacle().is_none().then_some(reach)
    }

    fn reach_of(&self, node: usize, core: &Core) -> Reach {
        core.reach(|other| self.nodes[index_of(other)].up && !self.network.is_cut(node, index_of(other)))
    }

    /// Returns a difference between the real state and what a core of a running node reports.
    pub(super) fn wrong_probe(&self) -> Option<String> {
        let serving: Vec<Option<u64>> =
            (0..self.oracle.shards()).map(|shard| self.serving_leader(shard)).collect();
        self.running_members().into_iter().find_map(|node| {
            let id = self.nodes[node].id;
            self.nodes[node].running().find_map(|core| {
                let (reach, shards) = (self.reach_of(node, core), core.known_map().shards.iter());
                let mut found = shards
                    .map(|it| (it.id, core.leader_of(it.id).filter(|_| !reach.unserved.contains(&it.id))));
                let is_wrong = |(shard, leader): &(u32, _)| {
                    serving[usize_of(*shard)] != *leader && !self.is_changing(*shard)
                };
                if let Some((shard, leader)) = found.find(is_wrong) {
                    let (real, known) = (serving[usize_of(shard)], core.leader_of(shard));
                    return Some(format!(
                        "node {id} reports the leader {leader:?} of shard {shard}; it is {real:?}. It knows {known:?}, and {reach:?}"
                    ));
                }
                let why = core.catching_up().filter(|_| reach.obstacle().is_none())?;
                Some(format!("node {id} is not ready: {why}"))
            })
        })
    }

    /// Returns the node that leads a shard, if a majority of the voters runs.
    fn serving_leader(&self, shard: u32) -> Option<u64> {
        let (leader, conf) = (self.leader_of(shard)?, self.conf_state(shard)?);
        let voters = crate::cluster::placement::voter_nodes(&conf);
        let running = voters.iter().filter(|node| self.nodes[index_of(**node)].up).count();
        (2 * running > voters.len()).then_some(self.nodes[leader].id)
    }

    /// True during a change of a shard's members. Reports do not say which majorities it needs then.
    fn is_changing(&self, shard: u32) -> bool {
        self.replicas_of(shard).any(|replica| replica.members.is_joint())
            || self.oracle.has_open_change(shard)
    }

    /// Returns the running nodes that belong to the cluster.
    pub(super) fn running_members(&self) -> Vec<usize> {
        let nodes = self.newest_map().nodes.iter().map(|node| index_of(node.id));
        nodes.filter(|node| self.nodes[*node].up).collect()
    }
}
