//! What many tests do with a [`Cluster`].

use net::map::ShardInfo;
use net::protocol::ShardDescription;

use super::cluster::Node;
use super::*;
use crate::core::ApplyBatch;
use crate::core::replica::Replica;

impl Cluster {
    pub fn with_level(mut self, level: Level) -> Cluster {
        self.raise_level(level);
        self
    }

    /// Waits until every shard has its preferred leader. From then on, no leadership moves by itself.
    pub fn settled(mut self) -> Cluster {
        self.pass(20_000);
        self
    }

    pub fn replica(&mut self, node: u64, shard: u32) -> &mut Replica {
        self.node(node).core.shards.replica_mut(shard)
    }

    /// Sends a request to a replica, which must have answered after so many milliseconds.
    pub fn call(&mut self, (node, shard): (u64, u32), op: Op, millis: u64) -> Result<Answer, Refusal> {
        let id = self.ask_shard(node, op, shard);
        if millis == 0 {
            self.settle()
        } else {
            self.pass(millis)
        }
        self.answer(node, id).expect("answered")
    }

    /// Reads a key at its leader.
    pub fn read(&mut self, key: &str) -> Option<String> {
        value(self.do_at_leader(key, get(key, ReadConsistency::Linearizable)))
    }

    /// Reads a key at any replica.
    pub fn read_at(&mut self, node: u64, key: &str, millis: u64) -> Option<String> {
        value(self.call((node, shard_of(key)), get(key, ReadConsistency::Follower), millis))
    }

    pub fn describe(&mut self, shard: u32) -> ShardDescription {
        match self.do_at_shard(shard, Op::Admin(AdminOp::Describe)) {
            Ok(Answer::Shard(description)) => description,
            other => panic!("not a description: {other:?}"),
        }
    }

    pub fn transfer(&mut self, shard: u32, to: u64) {
        self.do_at_shard(shard, Op::Admin(AdminOp::TransferLeader { node: Some(to) })).unwrap();
        self.pass_until("a new leader", 300, |cluster| cluster.leader(shard) == Some(to));
    }

    /// Cuts a node off, and waits until the others lead all shards.
    pub fn lose(&mut self, node: u64) {
        self.cut.push(node);
        self.pass_until("new leaders", 10_000, |it| (0..=SHARDS).all(|shard| it.leader(shard).is_some()));
    }

    pub fn stop_disks(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.disk_works = false);
    }

    pub fn start_disks(&mut self) {
        self.nodes.iter_mut().for_each(Node::release_writes);
        self.settle();
    }

    /// Lets these nodes apply nothing until [`Self::apply_held`].
    pub fn hold_batches(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.node(*node).held_batches = Some(Vec::new()));
    }

    pub fn apply_held(&mut self, nodes: &[u64]) {
        for node in nodes {
            let batches = self.node(*node).held_batches.take().unwrap();
            self.node(*node).perform(Effect::Apply(batches));
        }
    }

    /// Runs the only node until it has nothing left to do, and returns the batches that it wants applied.
    pub fn run_until_apply(&mut self) -> Vec<ApplyBatch> {
        let (node, mut taken) = (self.node(1), Vec::new());
        while let Some(event) = node.events.pop_front() {
            node.core.handle(event);
            for effect in node.core.settle() {
                match effect {
                    Effect::WriteWal(batch) => node.events.push_back(Event::WalWritten { batch: batch.id }),
                    Effect::Apply(batches) => taken.extend(batches),
                    other => panic!("{other:?}"),
                }
            }
        }
        taken
    }
}

impl Node {
    /// Returns the shard of a slot, according to this node's map.
    pub fn shard_with(&self, slot: u16) -> &ShardInfo {
        let mut shards = self.core.known_map().shards.iter();
        shards
            .find(|shard| shard.slots.is_some_and(|slots| slots.contains(slot)))
            .expect("each slot has a shard")
    }
}
