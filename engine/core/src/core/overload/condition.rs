//! Condition of a core's disks: a log that is slow or cannot grow, damaged data, and file systems that are nearly full.
//! A core that is behind in applying entries (`pace`), lacks many (`startup`) or shuts down reports that like a slow log.
//!
//! Cores that share shards report a bad condition to each other, repeatedly while it lasts. Two rules
//! follow:
//!
//! - the condition is a part of a voter's rank as a leader (`leaders`);
//! - a leader refuses writes that add data while fewer than a majority of its voters have room for them.
//!   Deletes, reads and Raft's own entries continue, in the space that is reserved for them. One full disk of
//!   three stops no shard: its replica falls behind, as if its node were down, and catches up when there is
//!   room.

use net::peer::Condition;
use net::protocol::{Access, Mutation, Op, Refusal, Request};
use raft::NodeId;
use raft::mutation::Mutation as Fault;

use crate::cluster::replica_id;
use crate::core::cluster::clocks::Clocks;
use crate::core::cluster::facts::Facts;
use crate::core::groups::handover::Shutdown;
use crate::core::replica::Replica;
use crate::core::replica::healing::Fitness;
use crate::core::storage::log::Log;
use crate::core::{Cause, Core, Pressure};
use crate::machine::directive;
use crate::machine::redis::table;

/// Refusal of a write that would add data.
pub(crate) const DISK_FULL: &str = "the disks of the shard's replicas are nearly full; delete keys, free disk space on the \
     nodes, or add nodes (reads and deletes still work)";

/// State of a core's disks.
#[derive(Default)]
pub(crate) struct Disks {
    /// True if the file systems of this node are nearly full.
    pub are_full: bool,
    /// True if those of any node were nearly full at the last check.
    pub some_are_full: bool,
    /// True if that is so, or a leader of this core is halted.
    refuse_some: bool,
    /// Number of ticks for which the log could not grow or this node was full.
    pub full_ticks: u32,
    /// The pressure of this core at the last tick.
    pressure: Pressure,
}

/// Returns the [`Conditions`] of a core. They borrow nothing of its [`Local`](crate::core::local::Local).
macro_rules! conditions {
    ($core:ident) => {
        $crate::core::overload::condition::Conditions {
            own: $core.condition(),
            clocks: &$core.cluster.clocks,
            shutdown: $core.shutdown.as_ref(),
            facts: $core.cluster.facts(&$core.config, $core.now),
        }
    };
}
pub(crate) use conditions;

impl Core {
    /// Returns the condition that this core reports.
    pub(crate) fn condition(&self) -> Condition {
        let log_is_slow = self.log.is_slow
            || self.log.is_full()
            || self.backlogs.is_behind(self.now)
            || self.throttle.compaction > Pressure::NONE
            || self.lack.is_lacking
            || self.shutdown.is_some();
        Condition { log_is_slow, disk_is_full: self.disks.has_no_room(&self.log) }
    }

    pub(crate) fn tick_condition(&mut self) {
        let condition = self.condition();
        self.disks.some_are_full = condition.disk_is_full || self.cluster.peers.is_some_disk_full(self.now);
        self.disks.refuse_some = self.disks.some_are_full || self.healer.has_halted_leader;
        let due = self.disks.full_ticks == 1 || self.cluster.clocks.every(self.config.raft.heartbeat_ticks);
        let pressure = self.throttle.own().0;
        let has_changed = std::mem::replace(&mut self.disks.pressure, pressure) != pressure;
        if has_changed || (due && (condition.is_troubled() || pressure > Pressure::NONE)) {
            // A report of nothing cannot be sent, so the end of a pressure is reported as the least one.
            let pressure = if has_changed { pressure.max(Pressure::LEAST) } else { pressure };
            self.cluster.peers.send_condition(condition, pressure, self.now, &mut self.effects);
        }
        self.throttle.tick(&conditions!(self), self.backlogs.asked, &self.shards);
    }

    /// Refuses a write that adds data while fewer than a majority of the voters have room, and any write to a halted leader.
    pub(crate) fn admit_data(&self, request: &Request) -> Result<(), Refusal> {
        // The usual case must cost nothing.
        if !self.disks.refuse_some {
            return Ok(());
        }
        let shard = request.shard;
        let Some(replica) = self.shards.get(shard) else { return Ok(()) };
        let writes =
            matches!(request.op, Op::Write { .. } | Op::Execute { consistency: Access::Write(_), .. });
        if writes
            && replica.raft.is_leader()
            && replica.health().fitness_of(replica.raft.id(), self.now) == Fitness::Halted
        {
            return Err(Refusal::Unavailable {
                why: "the shard's leader has halted at an entry that it cannot apply".to_owned(),
            });
        }
        if !self.disks.some_are_full
            || !replica.raft.is_leader()
            || !adds_data(&request.op)
            || Fault::FillDisks.is_active()
        {
            return Ok(());
        }
        let (members, conditions) = (&replica.members.conf, conditions!(self));
        let has_majority = |voters: &[NodeId]| {
            let full = voters.iter().filter(|id| conditions.of(**id, shard).disk_is_full).count();
            2 * full < voters.len() || voters.is_empty()
        };
        if has_majority(&members.voters) && has_majority(&members.voters_outgoing) {
            return Ok(());
        }
        Err(Refusal::DiskFull { why: DISK_FULL.to_owned() })
    }
}

impl Disks {
    /// True if this node has no room for more data.
    pub(crate) fn has_no_room(&self, log: &Log) -> bool {
        self.are_full || log.is_full()
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        assert!(self.refuse_some || !self.some_are_full, "writes are checked while a disk is full");
    }
}

/// The basis on which a core chooses among the replicas of a group.
pub(crate) struct Conditions<'a> {
    /// This core's condition, as reported to other cores.
    pub own: Condition,
    pub clocks: &'a Clocks,
    pub shutdown: Option<&'a Shutdown>,
    pub facts: Facts<'a>,
}

impl Conditions<'_> {
    /// Returns the last known condition of the core that hosts a replica.
    pub fn of(&self, id: NodeId, shard: u32) -> Condition {
        match replica_id::node_of(id.0) {
            node if node == self.facts.config.node => self.own,
            node => self.facts.peers.condition_of(node, shard, self.facts.now),
        }
    }

    /// Returns the highest pressure in the fastest majority of a shard's voters, given this core's `own`. One slow node
    /// slows no shard, as one full disk stops none.
    pub(crate) fn pressure_of_majority(
        &self,
        replica: &Replica,
        own: (Pressure, Cause),
    ) -> (Pressure, Cause) {
        let (shard, voters) = (replica.id.shard, &replica.members.conf.voters);
        let pressure_of = |id: NodeId| match replica_id::node_of(id.0) {
            node if node == self.facts.config.node => own,
            node => {
                // A report has no room for the cause. But only compactions also make a core unfit to lead.
                let cause = if self.of(id, shard).log_is_slow { Cause::Compaction } else { Cause::Collector };
                (self.facts.peers.pressure_of(node, shard, self.facts.now), cause)
            }
        };
        let with_room = voters.iter().filter(|id| !self.of(**id, shard).disk_is_full);
        let mut pressures: Vec<_> = with_room.map(|id| pressure_of(*id)).collect();
        pressures.sort_unstable();
        // Without a majority that has room, writes are refused.
        pressures.get(voters.len() / 2).copied().unwrap_or_default()
    }
}

/// True if a request may store data: a value, or a command that Redis refuses when its memory is full.
pub(crate) fn adds_data(op: &Op) -> bool {
    let stores = |mutation: &Mutation| match mutation {
        Mutation::Put { .. } => true,
        Mutation::Delete { .. } => false,
        Mutation::CompareAndSwap { new, .. } => new.is_some(),
    };
    match op {
        Op::Write { mutations, .. } => mutations.iter().any(stores),
        Op::Execute { program, consistency: Access::Write(_) } => {
            directive::split(program).1.iter().any(|command| table::adds_data(&command.args))
        }
        _ => false,
    }
}
