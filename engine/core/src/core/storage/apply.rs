//! The apply lane: it passes committed entries to the core's apply threads, in tasks that contain the entries
//! of many replicas. At most two short tasks are in flight. Entries accumulate in the meantime, so the batches grow
//! with the load, and each costs one wake-up. The batches of a long task may complete one by one, in any order.
//!
//! Each replica with a backlog gets a slice of time, so the backlog of one shard delays another by one round at most.

use raft::Nanos;

use crate::core::cluster::ClusterState;
use crate::core::cluster::levels;
use crate::core::local::{Local, local};
use crate::core::overload::pace::Backlogs;
use crate::core::replica::{LargeValues, Replica};
use crate::core::shards::Shards;
use crate::core::{Applied, ApplyBatch, Core, CoreConfig, Effect, Engine, Event, Stages};

/// The state of the apply lane.
#[derive(Debug, Default)]
pub(crate) struct Lane {
    /// Bytes of entries that were proposed here and are not applied, over all replicas.
    pub proposed_bytes: u64,
    /// Bytes of entries that are committed but not applied, over all replicas.
    pub queued_bytes: u64,
    /// Number of expired keys that replicas have removed as leaders.
    pub expired_keys: u64,
    /// The tasks in flight, oldest first. Each has at least one replica of its own.
    tasks: Vec<Task>,
    /// The duration of the task that is being completed, if the driver has measured it.
    took: Option<Nanos>,
    /// The shard at which the next task starts to collect entries, so that no replica starves.
    next_shard: u32,
}

#[derive(Debug)]
struct Task {
    number: u64,
    begun: Nanos,
    /// Number of batches that are not applied yet.
    batches: usize,
}

impl Lane {
    fn has_room(&self, now: Nanos) -> bool {
        self.tasks.iter().rev().nth(TASKS_MAX - 1).is_none_or(|task| now.since(task.begun) >= APPLY_PATIENCE)
    }

    /// Counts a batch as applied. Returns the start of its task, if that is complete.
    fn end_batch(&mut self, number: u64) -> Option<Nanos> {
        let place = self.tasks.iter().position(|task| task.number == number).expect("a task was in progress");
        self.tasks[place].batches -= 1;
        (self.tasks[place].batches == 0).then(|| self.tasks.remove(place).begun)
    }

    /// Takes the entries for the next task from the replicas.
    fn collect_batches(
        &mut self,
        (large, may_gather): (LargeValues, bool),
        backlogs: &Backlogs,
        stages: &mut Stages,
        cluster: &ClusterState,
        local: &mut Local<'_>,
    ) -> Vec<ApplyBatch> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let shards = local.shards.numbers();
        let first = self.next_shard;
        let has_uncommitted = may_gather && local.shards.hosted().any(Replica::has_uncommitted);
        for shard in (first..shards.end).chain(0..first) {
            let Some(replica) = local.shards.get_mut(shard) else { continue };
            if !replica.apply.is_ready() || (may_gather && replica.gathers(has_uncommitted, local.now)) {
                continue;
            }
            if bytes >= TASK_BYTES_MAX {
                self.next_shard = shard;
                break;
            }
            let since = replica.apply.since;
            let slice = backlogs.part_of(ROUND, replica, local.now).max(SLICE_MIN);
            if let Some(mut batch) =
                replica.take_batch((TASK_BYTES_MAX - bytes, slice), local.config.level, large, local.now)
            {
                replica.apply.note_batch();
                batch.task = local.counters.apply_tasks;
                stages.queue.record(since, local.now);
                bytes += batch.bytes;
                batches.push(batch);
            } else if replica.apply.meets_unknown_entry() {
                self.queued_bytes -= levels::halt(replica);
                cluster.follow_priority(shard, local);
            }
        }
        batches
    }

    /// True if there is room for gathered entries. Otherwise they are applied at once.
    fn may_gather(&self, config: &CoreConfig) -> bool {
        self.queued_bytes < GATHERED_BYTES_MAX.min(config.inflight_bytes_max / GATHERED_PART)
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, shards: &Shards) {
        assert!(
            self.tasks.is_sorted_by_key(|task| (task.begun, task.number)),
            "the oldest task is the first"
        );
        assert!(self.tasks.iter().all(|task| task.batches > 0), "a task ends with its last batch");
        let busy = shards.hosted().filter(|replica| replica.apply.is_busy()).count();
        assert!(
            busy <= self.tasks.iter().map(|task| task.batches).sum(),
            "a busy replica has a batch in flight"
        );
        let has_work = shards.hosted().any(|replica| replica.apply.is_ready());
        assert!(self.queued_bytes > 0 || !has_work, "the lane knows of all entries that wait for it");
        let counted = shards.hosted().filter(|it| !it.apply.is_parked()).flat_map(|it| &it.apply.entries);
        let bytes: usize = counted.map(|entry| entry.data.len()).sum();
        assert!(self.queued_bytes >= crate::width::u64_of(bytes), "queued entries count for the limit");
    }
}

/// Time after which the entries of other shards no longer wait for a task.
pub const APPLY_PATIENCE: Nanos = Nanos::from_millis(20);
/// The expected time in which all replicas of a core get a slice, unless that would make the slices too short to be
/// efficient.
const ROUND: Nanos = Nanos::from_millis(60);
const SLICE_MIN: Nanos = Nanos::from_millis(1);
const TASKS_MAX: usize = 2;
const TASK_BYTES_MAX: u64 = 4 << 20;
/// Limit on the entries that all replicas of a core gather.
const GATHERED_BYTES_MAX: u64 = 2 << 20;
/// Gathered entries count as writes in flight, so they may use only 1/N of that limit.
const GATHERED_PART: u64 = 16;
/// The changes that a core keeps for watchers take 1/N of that limit, in addition to it.
pub(crate) const CHANGES_PART: u64 = 2;

impl Core {
    /// Passes tasks to the apply thread while there is room and work.
    pub(crate) fn feed_lane(&mut self) {
        // An idle core must not check a thousand replicas in every turn.
        while self.lane.queued_bytes > 0 && self.lane.has_room(self.now) {
            let large = match self.log.is_confined || self.disks.has_no_room(&self.log) {
                true => LargeValues::Copied,
                false => LargeValues::InLog,
            };
            let may_gather = self.shutdown.is_none() && self.lane.may_gather(&self.config);
            let mut batches = self.lane.collect_batches(
                (large, may_gather),
                &self.backlogs,
                &mut self.stages,
                &self.cluster,
                &mut local!(self),
            );
            if batches.is_empty() {
                return;
            }
            for batch in &mut batches {
                batch.digest.take_if(|_| !self.comparison.begin_digest());
            }
            let number = self.counters.apply_tasks;
            self.lane.tasks.push(Task { number, begun: self.now, batches: batches.len() });
            self.counters.apply_tasks += 1;
            self.effects.push(Effect::Apply(batches));
        }
    }

    /// Handles the completion of a task that the driver has run itself. The core's time stands still during a turn, so
    /// the core cannot measure such a task.
    pub fn handle_applied(&mut self, event: Event, took: Nanos) {
        assert!(matches!(event, Event::Applied(_)), "the duration belongs to a task of the lane");
        self.lane.took = Some(took);
        self.handle(event);
    }

    /// Handles the completion of a task, or of some of its batches.
    pub(crate) fn on_applied(&mut self, done: Vec<Applied>) {
        let (took, clock) = (self.lane.took.take(), self.clock());
        for mut applied in done {
            if let Some(begun) = self.lane.end_batch(applied.task) {
                self.stages.apply.record(begun, took.map_or(self.now, |took| begun.saturating_add(took)));
            }
            assert!(self.lane.queued_bytes >= applied.bytes, "a batch counts until it is applied");
            self.lane.queued_bytes -= applied.bytes;
            let shard = applied.replica.shard;
            if let Some((split, made)) = applied.has_split {
                tracing::info!(shard, into = split.into, made, "split the shard");
                self.creation.on_split(shard, split.into, split.make, made, self.clock(), &mut local!(self));
            }
            if let Some(task) = applied.digest.take() {
                self.effects.push(Effect::Digest { replica: applied.replica, task });
            }
            let Some(replica) = self.shards.current_mut(applied.replica) else { continue };
            if applied.report.expired > 0 && replica.raft.is_leader() {
                self.lane.expired_keys += applied.report.expired;
            }
            let changes = std::mem::take(&mut applied.changes);
            let (id, messages) = (applied.replica, std::mem::take(&mut applied.report.messages));
            if !messages.is_empty() {
                replica.apply.published_at = Some(self.now);
            }
            let (slots, was_untrimmed) = (replica.slots, replica.splits.is_untrimmed);
            let (halted, listed) = (applied.halted.take(), std::mem::take(&mut applied.report.changes));
            self.lane.proposed_bytes -= replica.on_applied(applied, clock, &mut self.outputs);
            let is_troubled = halted.is_some() || replica.apply.halt.is_some();
            if is_troubled {
                self.lane.queued_bytes -= replica.follow_halt(halted, self.now);
            }
            self.backlogs.recount(replica);
            self.cluster.shard_reports.due |= replica.slots != slots;
            if was_untrimmed && !replica.splits.is_untrimmed {
                tracing::info!(shard, "deleted the keys that moved to the new shard");
                self.effects.push(Effect::Reclaim { shard, engine: Engine(replica.engine.clone()) });
            }
            if !listed.bytes.is_empty() {
                let bytes_max = self.config.inflight_bytes_max / CHANGES_PART;
                self.polls.keep_changes(id, &listed, &mut self.shards, bytes_max, self.now);
            }
            if !messages.is_empty() {
                self.polls.keep_messages(id, messages, &mut self.shards, self.now, &mut self.outputs);
            }
            self.pass_outputs();
            if !changes.is_empty() {
                self.cluster.on_changes(&changes, &mut local!(self));
            }
            if is_troubled {
                self.cluster.follow_priority(shard, &mut local!(self));
                self.heal(|healer, shards, parts| healer.advance(shard, shards, parts));
            }
            self.shards.touch(shard);
        }
    }
}
