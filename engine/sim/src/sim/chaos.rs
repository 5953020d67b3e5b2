//! Starts and ends faults according to the plan. Each fault schedules its next occurrence when it happens.

use super::oracle::Verdict;
use super::plan::MS;
use super::trace::note;
use super::world::{Happening, World};
use crate::core::ConnectionId;
use net::protocol::{AdminOp, Op, Request};
use net::types::RequestId;
use wal::disk::sim::SimDisk;

/// Faults, their ends, and operator actions.
#[derive(Clone, Debug)]
pub enum Chaos {
    /// One node or all nodes crash.
    Crash,
    /// A node restarts.
    Restart(usize),
    /// A newly elected leader crashes or is cut off.
    Strike(usize),
    /// All nodes lose power.
    Blackout,
    /// Some directions between nodes are cut.
    Partition,
    /// These directions work again.
    Reconnect(Vec<(usize, usize)>),
    /// A disk becomes slow.
    SlowDisk,
    /// The disk is fast again.
    FastDisk(usize, usize),
    /// A disk becomes full.
    FullDisk,
    /// The disk has free space again.
    FreeDisk(usize, usize),
    /// A node's data directory is copied, or replaced by its copy.
    OldDisk,
    /// A clock jumps.
    Jump,
    /// The wall clocks of one node or of all nodes are wrong by hours or days.
    Misset,
    /// The wall clocks of these nodes are corrected by the milliseconds that they were ahead.
    SetRight(Vec<usize>, i64),
    /// An executor stalls.
    Pause,
    /// A virtual machine is paused and loses its connections.
    Freeze,
    /// A state machine flushes its data.
    Flush,
    /// An operator changes the members of a shard.
    Members,
    /// An operator changes the cluster: its nodes, or the placement of a shard.
    Operator,
    /// An operator splits a shard.
    Split,
    /// A node asks to join.
    Join(usize),
    /// An operator transfers a leadership.
    Transfer,
    /// An operator transfers the leadership of this shard.
    TransferOf(u32),
    /// An operator requests a snapshot or a compaction.
    Maintain,
    /// The clients pause.
    Lull,
    /// The clients continue.
    Rush,
    /// One of the seed's faults happens out of turn.
    Any,
}

/// Connection id of operators; no client uses it.
pub(super) const ADMIN: ConnectionId = ConnectionId(u64::MAX);

impl World {
    /// Schedules the first occurrence of each fault.
    pub(super) fn begin_chaos(&mut self) {
        for chaos in self.faults() {
            self.plan_next(chaos);
        }
        self.plan_joins();
    }

    /// Returns the faults of this seed that recur.
    fn faults(&self) -> Vec<Chaos> {
        use Chaos::{
            Crash, Flush, Freeze, FullDisk, Jump, Lull, Maintain, Members, Misset, Operator, Partition,
            Pause, SlowDisk, Split, Transfer,
        };
        let all = [
            Crash, Partition, SlowDisk, FullDisk, Jump, Pause, Flush, Members, Transfer, Maintain, Lull,
            Operator, Split, Freeze, Misset,
        ];
        all.into_iter().chain([Chaos::OldDisk]).filter(|chaos| self.interval(chaos) > 0).collect()
    }

    fn interval(&self, chaos: &Chaos) -> u64 {
        let plan = &self.setup.plan;
        match chaos {
            Chaos::Crash => plan.crashes.interval,
            Chaos::Partition => plan.network.partition,
            Chaos::SlowDisk => plan.disk.slow,
            Chaos::FullDisk => plan.disk.full,
            Chaos::OldDisk if self.setup.overload.is_none() => self.setup.losses.old_disks.interval,
            Chaos::Jump => plan.time.jump,
            Chaos::Pause => plan.time.pause,
            Chaos::Freeze => plan.time.freeze,
            Chaos::Misset => plan.time.misset,
            Chaos::Flush => plan.store.flush,
            Chaos::Members => plan.members.change,
            Chaos::Operator => plan.members.operator,
            Chaos::Split => plan.members.split,
            Chaos::Transfer => plan.members.transfer,
            Chaos::Maintain => plan.members.maintain,
            Chaos::Lull => plan.workload.lull,
            Chaos::Restart(_)
            | Chaos::Join(_)
            | Chaos::Strike(_)
            | Chaos::TransferOf(_)
            | Chaos::Blackout
            | Chaos::OldDisk
            | Chaos::SetRight(..)
            | Chaos::Reconnect(_)
            | Chaos::FastDisk(..)
            | Chaos::FreeDisk(..)
            | Chaos::Any
            | Chaos::Rush => 0,
        }
    }

    fn plan_next(&mut self, chaos: Chaos) {
        let interval = self.interval(&chaos);
        if interval > 0 {
            let stream = match chaos {
                Chaos::Split => &mut self.streams.splits,
                Chaos::Freeze => &mut self.streams.freezes,
                Chaos::Misset => &mut self.streams.missets,
                _ => &mut self.streams.crash,
            };
            let delay = stream.around(interval);
            self.after(delay, Happening::Chaos(chaos));
        }
    }

    /// Starts or ends a fault.
    pub(super) fn on_chaos(&mut self, chaos: Chaos) -> Verdict {
        // After the repair there are no new faults, but a node that does not know its role in the cluster yet
        // keeps asking.
        if self.healed && !matches!(chaos, Chaos::Restart(_) | Chaos::Join(_) | Chaos::SetRight(..)) {
            return Ok(());
        }
        self.cause(&chaos)?;
        self.plan_next(chaos);
        Ok(())
    }

    fn cause(&mut self, chaos: &Chaos) -> Verdict {
        match chaos {
            Chaos::Any => {
                let faults = self.faults();
                let chosen = faults.get(self.streams.crash.index(faults.len().max(1)));
                return chosen.map_or(Ok(()), |chaos| self.cause(chaos));
            }
            Chaos::Crash => self.crash_some(),
            Chaos::Restart(node) => {
                if !self.nodes[*node].up {
                    self.start_node(*node)?;
                }
            }
            Chaos::Strike(node) => self.strike(*node),
            Chaos::Blackout => self.crash_nodes(true, None),
            Chaos::Partition => self.partition(),
            Chaos::Reconnect(ways) => {
                for (from, to) in ways {
                    note!(self.now, self.nodes[*from].id, 0, "open", to = self.nodes[*to].id);
                }
                self.network.cut(ways, false);
            }
            Chaos::SlowDisk => self.slow_disk(),
            Chaos::FastDisk(node, core) => self.repair_disk(*node, *core, |disk| disk.set_slow(1)),
            Chaos::FullDisk => {
                let (node, core) = self.some_core();
                note!(self.now, self.nodes[node].id, core, "full disk");
                self.nodes[node].cores[core].disk.set_full(true);
                if !std::mem::take(&mut self.setup.losses.has_lasting_full_disk) {
                    self.ends_after(3_000 * MS, Chaos::FreeDisk(node, core));
                }
            }
            Chaos::FreeDisk(node, core) => self.repair_disk(*node, *core, |disk| disk.set_full(false)),
            Chaos::Jump => {
                let node = self.streams.clock.index(self.nodes.len());
                let max = self.setup.plan.time.skew_ms.max(1_000);
                let by = self.nodes[node].clock.jump(&mut self.streams.clock, max);
                note!(self.now, self.nodes[node].id, 0, "clock set", by_ms = by.unsigned_abs());
            }
            Chaos::OldDisk => self.copy_or_set_back(),
            Chaos::Pause => self.pause(),
            Chaos::Freeze => self.freeze(),
            Chaos::Misset => self.set_clocks_wrong(),
            Chaos::SetRight(nodes, by_ms) => self.set_clocks_right(nodes, *by_ms),
            Chaos::Flush => self.flush_some(),
            Chaos::Members => self.change_members(),
            Chaos::Operator => self.operate_somehow(),
            Chaos::Split => self.split_some_shard(),
            Chaos::Join(node) => return self.join(*node),
            Chaos::Transfer => {
                let node = self.streams.members.coin().then(|| self.some_node_id());
                self.admin(AdminOp::TransferLeader { node });
            }
            Chaos::TransferOf(shard) => self.admin_of(*shard, AdminOp::TransferLeader { node: None }),
            Chaos::Maintain => {
                let op = if self.streams.members.coin() { AdminOp::TakeSnapshot } else { AdminOp::Compact };
                self.admin(op);
            }
            Chaos::Lull => {
                self.workload.resting = true;
                self.ends_after(4_000 * MS, Chaos::Rush);
            }
            Chaos::Rush => self.rush(),
        }
        Ok(())
    }

    /// Ends a fault of a disk, if the node still has that core.
    fn repair_disk(&mut self, node: usize, core: usize, repair: fn(&mut SimDisk)) {
        self.nodes[node].cores.get_mut(core).into_iter().for_each(|slot| repair(&mut slot.disk));
    }

    fn slow_disk(&mut self) {
        let (node, core) = self.some_core();
        let factor = self.streams.crash.between(2, self.setup.plan.disk.slow_factor.max(2));
        note!(self.now, self.nodes[node].id, core, "slow disk", by = factor);
        self.nodes[node].cores[core].disk.set_slow(factor);
        self.ends_after(2_000 * MS, Chaos::FastDisk(node, core));
    }

    fn ends_after(&mut self, mean: u64, end: Chaos) {
        let delay = self.streams.crash.around(mean);
        self.after(delay, Happening::Chaos(end));
    }

    /// Returns a node, preferably the leader of some shard: its faults have the largest effect.
    fn some_node(&mut self) -> usize {
        let shard = self.streams.crash.below_u32(self.oracle.shards());
        let leader = self.leader_of(shard);
        let any = self.streams.crash.index(self.nodes.len());
        leader.filter(|_| self.streams.crash.chance(600_000)).unwrap_or(any)
    }

    fn some_core(&mut self) -> (usize, usize) {
        let node = self.some_node();
        (node, self.streams.crash.index(self.nodes[node].cores.len()))
    }

    pub(super) fn some_node_id(&mut self) -> u64 {
        let node = self.streams.members.index(self.nodes.len());
        self.nodes[node].id
    }

    fn crash_some(&mut self) {
        let all = self.streams.crash.chance(self.setup.plan.crashes.all);
        let one = self.some_node();
        self.crash_nodes(all, Some(one));
    }

    /// Crashes all nodes, or only the `chosen` one, which may also lose its data.
    fn crash_nodes(&mut self, all: bool, chosen: Option<usize>) {
        for node in 0..self.nodes.len() {
            if self.nodes[node].up && (all || chosen == Some(node)) {
                let is_chosen = chosen == Some(node) && self.may_lose(node);
                self.crash(node);
                self.harm(node, is_chosen);
                self.ends_after(self.setup.plan.crashes.down, Chaos::Restart(node));
            }
        }
    }

    /// Called when a node was elected. Faults are effective at this moment, because few other disks hold what
    /// the node writes.
    pub(super) fn on_elected(&mut self, node: usize) {
        if !self.healed && self.streams.crash.chance(self.setup.plan.crashes.elected) {
            let delay = self.streams.crash.below(30 * MS);
            self.after(delay, Happening::Chaos(Chaos::Strike(node)));
        }
    }

    /// Called when a membership change was committed, while few replicas know that.
    pub(super) fn on_conf_change(&mut self) {
        if !self.healed && self.streams.crash.chance(self.setup.plan.crashes.elected / 3) {
            let delay = self.streams.crash.below(20 * MS);
            self.after(delay, Happening::Chaos(Chaos::Blackout));
        }
    }

    fn strike(&mut self, node: usize) {
        if self.nodes[node].up && self.streams.crash.coin() {
            self.crash(node);
            self.ends_after(self.setup.plan.crashes.down, Chaos::Restart(node));
            return;
        }
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let mut ways: Vec<_> = others.clone().map(|to| (node, to)).collect();
        if self.streams.crash.coin() {
            ways.extend(others.map(|from| (from, node)));
        }
        note!(self.now, self.nodes[node].id, 0, "not heard");
        self.network.cut(&ways, true);
        self.ends_after(self.setup.plan.network.partition_length, Chaos::Reconnect(ways));
    }

    /// Crashes a node; everything that was not on its disks is lost.
    pub(super) fn crash(&mut self, node: usize) {
        note!(self.now, self.nodes[node].id, 0, "crash");
        self.counts.crashes += 1;
        self.end_set_back(node);
        self.nodes[node].crash(&mut self.streams.disk);
        self.oracle.forget(self.nodes[node].id);
        self.check_rescue(node);
        self.keep_bad_sectors(node);
    }

    fn partition(&mut self) {
        self.counts.partitions += 1;
        let one = self.some_node();
        let rng = &mut self.streams.crash;
        let nodes = self.nodes.len();
        // Each partition separates one node, or two random groups, or a single link.
        let mut side = vec![false; nodes];
        match rng.below(4) {
            0 | 1 => side[one] = true,
            2 => side.iter_mut().for_each(|on| *on = rng.coin()),
            _ => {}
        }
        let link = (one, rng.index(nodes));
        let is_link = side.iter().all(|on| !on);
        let one_way = self.setup.plan.network.one_way && rng.coin();
        let mut ways = Vec::new();
        for from in 0..nodes {
            for to in 0..nodes {
                let severed = match (is_link, one_way) {
                    (true, true) => (from, to) == link,
                    (true, false) => (from, to) == link || (to, from) == link,
                    (false, true) => side[from] && !side[to],
                    (false, false) => side[from] != side[to],
                };
                if severed && from != to {
                    ways.push((from, to));
                }
            }
        }
        for (from, to) in &ways {
            note!(self.now, self.nodes[*from].id, 0, "cut", to = self.nodes[*to].id);
        }
        self.network.cut(&ways, true);
        if !(is_link && std::mem::take(&mut self.setup.losses.has_lasting_cut)) {
            self.ends_after(self.setup.plan.network.partition_length, Chaos::Reconnect(ways));
        }
    }

    fn pause(&mut self) {
        let (node, core) = self.some_core();
        let length = self.streams.crash.around(self.setup.plan.time.pause_length);
        let whole = self.streams.crash.coin();
        for (at, slot) in self.nodes[node].cores.iter_mut().enumerate() {
            if whole || at == core {
                slot.paused_until = slot.paused_until.max(self.now + length);
            }
        }
        note!(self.now, self.nodes[node].id, 0, "pause", ms = length / MS);
    }

    /// Pauses the host of a leader, if there is one. Its peers close their connections in the meantime, and
    /// new ones take a moment. So for a while after the pause, no node can report to it what has happened.
    fn freeze(&mut self) {
        let shard = self.streams.freezes.below_u32(self.oracle.shards());
        let leader = self.leader_of(shard);
        let node = leader.unwrap_or_else(|| self.streams.freezes.index(self.nodes.len()));
        let length = self.streams.freezes.between(200 * MS, 3_000 * MS);
        let others =
            (0..self.nodes.len()).filter(|other| *other != node && !self.network.is_cut(node, *other));
        let ways: Vec<_> = others.flat_map(|other| [(node, other), (other, node)]).collect();
        note!(self.now, self.nodes[node].id, 0, "freeze", ms = length / MS);
        let added = self.nodes[node].clock.pause(self.now, length);
        if self.setup.plan.time.hides_freezes {
            let by_ms = -i64::try_from(added / MS).expect("a few seconds");
            self.nodes[node].clock.shift(by_ms);
            let unnoticed = self.streams.freezes.between(0, 5_000 * MS);
            self.after(length + unnoticed, Happening::Chaos(Chaos::SetRight(vec![node], by_ms)));
        }
        self.workload.expiring.frozen += length;
        for slot in &mut self.nodes[node].cores {
            slot.paused_until = slot.paused_until.max(self.now + length);
        }
        self.network.cut(&ways, true);
        let dialling = self.streams.freezes.between(0, 600 * MS);
        self.after(length + dialling, Happening::Chaos(Chaos::Reconnect(ways)));
    }

    fn set_clocks_wrong(&mut self) {
        let rng = &mut self.streams.missets;
        let hours = i64::try_from(rng.between(1, 72)).expect("few hours");
        let by_ms = if rng.chance(300_000) { -hours } else { hours } * 3_600_000;
        let one = rng.index(self.nodes.len());
        let nodes = if rng.chance(400_000) { (0..self.nodes.len()).collect() } else { vec![one] };
        let length = rng.between(200 * MS, 8_000 * MS);
        for node in &nodes {
            note!(self.now, self.nodes[*node].id, 0, "clock wrong", hours = hours.unsigned_abs());
            self.nodes[*node].clock.shift(by_ms);
        }
        self.clocks_were_wrong = true;
        self.after(length, Happening::Chaos(Chaos::SetRight(nodes, by_ms)));
    }

    fn set_clocks_right(&mut self, nodes: &[usize], by_ms: i64) {
        for node in nodes {
            note!(self.now, self.nodes[*node].id, 0, "clock right");
            self.nodes[*node].clock.shift(-by_ms);
        }
    }

    fn flush_some(&mut self) {
        use crate::store::StorageEngine;
        for slot in self.nodes.iter().filter(|node| node.up).flat_map(|node| &node.cores) {
            for engine in slot.engines.values() {
                if self.streams.store.coin() {
                    engine.flush().expect("a simulated engine always can");
                }
            }
        }
    }

    pub(super) fn rush(&mut self) {
        self.workload.resting = false;
        self.begin_workload();
    }

    /// Sends an operator request to the leader of some shard.
    fn admin(&mut self, op: AdminOp) {
        let shard = self.streams.members.below_u32(self.oracle.shards());
        self.admin_of(shard, op);
    }

    fn admin_of(&mut self, shard: u32, op: AdminOp) {
        let leader = self.leader_of(shard);
        let node = leader.unwrap_or_else(|| self.streams.members.index(self.nodes.len()));
        if !self.nodes[node].up {
            return;
        }
        let core = self.nodes[node].core_of(shard);
        note!(self.now, self.nodes[node].id, core, "admin", shard = shard, op = op_number(op));
        let request = Request { id: RequestId(u64::MAX), shard, epoch: 1, namespace: 0, op: Op::Admin(op) };
        self.push_request(node, ADMIN, request);
    }

    /// Returns the node that considers itself the leader of a shard.
    pub(super) fn leader_of(&self, shard: u32) -> Option<usize> {
        let leads = |node: &usize| self.replica_on(*node, shard).is_some_and(|it| it.raft.is_leader());
        (0..self.nodes.len()).find(leads)
    }
}

fn op_number(op: AdminOp) -> u64 {
    match op {
        AdminOp::TransferLeader { node } => 300 + node.unwrap_or(0),
        AdminOp::TakeSnapshot => 400,
        AdminOp::Compact => 500,
        AdminOp::Describe => 600,
    }
}
