//! The log of one core, and what waits for it: promises that may leave once they are on disk, and the deletion of
//! removed replicas.
//!
//! Invariants:
//! - a promise (vote, append acknowledgement, own vote toward commit) is sent only after the log position it
//!   depends on is flushed;
//! - a log that cannot grow keeps room for votes, terms, and the records that free its segments.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::mem::{replace, take};
use std::rc::Rc;

use raft::mutation::Mutation;
use raft::{Message, Nanos, Ready, ReadyId};
use wal::{BatchId, Lsn, SegmentTask, StreamId, Wal};

use super::pacing::Pacing;
use crate::convert;
use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::{CoreConfig, Effect, ReplicaId};
use crate::width::u64_of;

/// Pause after a failed segment task.
const SEGMENT_PAUSE: Nanos = Nanos::from_millis(500);
/// Period for which the log's writes are counted, and the bytes up to which the log counts as idle.
const IDLE_PERIOD: Nanos = Nanos::from_millis(250);
const IDLE_BYTES_MAX: u64 = 16 << 10;
/// Time after a restart in which the log does not count as idle. It writes nothing until there are leaders, but replays
/// and elections need the disk, and the load is about to return.
const RESTART_PAUSE: Nanos = Nanos::from_millis(10_000);
/// The state of a replica is written again after so many entries. A start can do without a damaged record only if a later one
/// shows the term and the vote.
const STATE_ENTRIES: u64 = 16;
/// Number of stalls that are remembered. A write that outlasts more of them is slow in any case.
const STALLS_MAX: usize = 64;

/// The log of one core.
pub(crate) struct Log {
    /// Shared with the replicas' view of it ([`WalLog`](crate::core::replica::WalLog)).
    pub wal: Rc<RefCell<Wal>>,
    /// In the order of their log positions.
    unflushed: VecDeque<(Lsn, Unflushed)>,
    /// Deletions that wait until the log says that the replicas were removed, in the order of their positions.
    removals: VecDeque<(Lsn, Effect)>,
    /// The end of the log when it was last sealed.
    sealed: Lsn,
    watch: WriteWatch,
    pub pacing: Pacing,
    /// True if writes were slow, or the log could not grow, at the last check.
    pub is_slow: bool,
    /// True if that was so even without the time in which the core did not run.
    pub is_disk_slow: bool,
    /// True if no further segment can be created.
    pub is_confined: bool,
    /// Time of the next segment task after a failure.
    segments_due: Nanos,
    /// Bytes of entries that were accepted in this turn and are not in the log yet.
    accepted_bytes: u64,
    /// True if so many committed entries wait to be applied that followers should take no more.
    pub is_backed_up: bool,
    /// True if the disk has room for all spare segments.
    pub has_ample_space: bool,
    /// Start of the current [`IDLE_PERIOD`], and the end of the log at that time.
    period: (Nanos, Lsn),
    /// Time from which spares may be prepared; set at the first tick.
    prepare_from: Option<Nanos>,
    /// The last check during a rewrite (`core::storage::stuck`). Until then, records did not wait because the disk is slow.
    rewriting_at: Nanos,
}

/// A `Ready` whose log records are not flushed yet.
pub(crate) struct Unflushed {
    pub replica: ReplicaId,
    pub ready: ReadyId,
    /// Time at which it began to wait.
    pub since: Nanos,
    /// Messages that promise what the records say.
    pub messages: Vec<Message>,
}

impl Log {
    pub fn new(wal: Wal) -> Log {
        Log {
            wal: Rc::new(RefCell::new(wal)),
            unflushed: VecDeque::new(),
            removals: VecDeque::new(),
            sealed: Lsn::default(),
            watch: WriteWatch::default(),
            pacing: Pacing::default(),
            is_slow: false,
            is_disk_slow: false,
            is_confined: false,
            segments_due: Nanos::ZERO,
            accepted_bytes: 0,
            is_backed_up: false,
            has_ample_space: false,
            period: (Nanos::ZERO, Lsn::default()),
            prepare_from: None,
            rewriting_at: Nanos::ZERO,
        }
    }

    /// Appends the entries and the hard state of a `Ready`. Returns the position of the last record, if there is any.
    pub fn append(&mut self, stream: StreamId, ready: &mut Ready) -> Option<Lsn> {
        let mut wal = self.wal.borrow_mut();
        let mut lsn = ready.truncate_from.map(|from| wal.truncate_suffix(stream, from.0));
        let entries: Vec<wal::Entry> = take(&mut ready.entries).into_iter().map(convert::wal_entry).collect();
        if !entries.is_empty() {
            lsn = Some(wal.append(stream, &entries));
        }
        // A new commit index alone is not worth a write: a restarted replica learns it from the leader.
        if let Some(hard_state) = ready.hard_state.filter(|_| ready.must_sync || !entries.is_empty()) {
            lsn = Some(wal.set_state(stream, convert::stream_state(hard_state)));
        } else if entries.iter().any(|entry| entry.index.is_multiple_of(STATE_ENTRIES))
            && let Some(state) = wal.state(stream)
        {
            lsn = Some(wal.set_state(stream, state));
        }
        lsn
    }

    /// Queues a `Ready` until its log position is flushed. A `Ready` that wrote nothing waits for those before
    /// it; if there are none, it is returned.
    pub(crate) fn await_flush(&mut self, lsn: Option<Lsn>, waiting: Unflushed) -> Option<Unflushed> {
        match lsn.or_else(|| self.unflushed.back().map(|(lsn, _)| *lsn)) {
            Some(lsn) if !Mutation::AckBeforeFlush.is_active() => {
                self.unflushed.push_back((lsn, waiting));
                None
            }
            _ => Some(waiting),
        }
    }

    /// Notes that the core has not run for `length`, until `now`. It cannot know when writes ended meanwhile.
    pub(crate) fn note_stall(&mut self, length: Nanos, now: Nanos) {
        if self.watch.stalls.len() == STALLS_MAX {
            self.watch.stalls.pop_front();
        }
        self.watch.stalls.push_back((now, length));
    }

    /// Notes that a batch is on disk. Returns the time that the disk took.
    pub fn on_written(&mut self, batch: BatchId, now: Nanos) -> Option<Nanos> {
        self.wal.borrow_mut().on_written(batch);
        let (begun, took) = self.watch.end(batch, now)?;
        self.pacing.on_written(begun, now);
        Some(took)
    }

    /// Removes the first `Ready` whose log position is flushed.
    pub(crate) fn pop_flushed(&mut self) -> Option<Unflushed> {
        let flushed = self.wal.borrow().flushed_lsn();
        self.unflushed.pop_front_if(|(lsn, _)| *lsn <= flushed).map(|(_, waiting)| waiting)
    }

    /// Carries out `deletion` once the log is flushed up to `lsn`, where it says that a replica was removed.
    pub(crate) fn delete_after(&mut self, lsn: Lsn, deletion: Effect) {
        assert!(
            self.removals.back().is_none_or(|(last, _)| *last <= lsn),
            "deletions wait in the order of the log"
        );
        self.removals.push_back((lsn, deletion));
    }

    /// Removes the deletions whose log position is flushed.
    pub(crate) fn due_deletions(&mut self) -> impl Iterator<Item = Effect> {
        let flushed = self.wal.borrow().flushed_lsn();
        let due = self.removals.partition_point(|(lsn, _)| *lsn <= flushed);
        self.removals.drain(..due).map(|(_, deletion)| deletion)
    }

    /// Starts the writes and segment tasks that are due.
    #[inline]
    pub fn write(&mut self, now: Nanos, effects: &mut Vec<Effect>) {
        let mut wal = self.wal.borrow_mut();
        self.accepted_bytes = 0;
        while now >= self.segments_due
            && let Some(task) = wal.poll_segment_task()
        {
            effects.push(Effect::Segment(task));
        }
        // The log also counts a batch that it withholds after a restart. No write would end a pause for that one.
        while !self.pacing.holds(wal.queued_bytes(), !self.watch.under_way.is_empty(), now)
            && let Some(batch) = wal.poll_write()
        {
            self.watch.begin(batch.id, now);
            effects.push(Effect::WriteWal(batch));
        }
        self.watch.note_room(!wal.lacks_segment(), now);
    }

    /// True if nothing is being written, or waits for it.
    pub fn is_idle(&self) -> bool {
        let wal = self.wal.borrow();
        wal.inflight() == 0 && !wal.has_queued()
    }

    /// Records in an idle log that all of it is flushed. Without such a record, damage to the last batch
    /// cannot be distinguished from a write that was torn by a crash.
    pub(crate) fn seal_if_idle(&mut self) {
        let flushed = self.wal.borrow().flushed_lsn();
        if self.is_idle() && flushed > self.sealed {
            self.sealed = flushed;
            self.wal.borrow_mut().seal();
        } else if self.is_idle() {
            // The seal may have ended one purge and begun the next.
            self.wal.borrow_mut().hasten_purge();
        }
    }

    /// Lets an idle log create spare segments, until it can grow to `bytes`. Filling a new segment with zeros
    /// under load would double the bytes that the log writes.
    pub(crate) fn prepare_if_idle(&mut self, now: Nanos, bytes: u64) {
        let mut wal = self.wal.borrow_mut();
        let prepare_from = *self.prepare_from.get_or_insert_with(|| {
            // A new log has one segment at most.
            let is_restart = wal.used_bytes() > wal.config().segment_bytes;
            if is_restart { now.saturating_add(RESTART_PAUSE) } else { now }
        });
        let is_idle = now >= prepare_from && wal.end_lsn().0 - self.period.1.0 <= IDLE_BYTES_MAX;
        if !is_idle || now.since(self.period.0) >= IDLE_PERIOD {
            self.period = (now, wal.end_lsn());
            // A full log still needs its spares, and one segment while the oldest is released.
            let bytes = bytes.saturating_add(u64_of(wal.config().pool_min + 1) * wal.config().segment_bytes);
            wal.prepare_spares(if is_idle && self.has_ample_space && !self.is_confined { bytes } else { 0 });
        }
    }

    /// Checks whether writes take longer than `limit` (zero: no limit), and logs a warning when that begins.
    pub fn check(&mut self, now: Nanos, limit: Nanos) -> Slowness {
        if self.wal.borrow().rewriting().is_some() {
            self.rewriting_at = now;
        }
        // A disk may complete each write in time, and still fall further and further behind. On a full disk, records wait
        // for another reason.
        let oldest = self.unflushed.front().filter(|_| !self.is_confined && self.watch.stuck_since.is_none());
        let waiting_since = oldest.map(|(_, waiting)| waiting.since.max(self.rewriting_at));
        let backlog = waiting_since.map_or(Nanos::ZERO, |since| now.since(since));
        let (slowest, stuck) = (self.watch.slowest(now).max(backlog), self.watch.stuck_for(now));
        let over = |time: Nanos| limit > Nanos::ZERO && time >= limit;
        let found = Slowness { is_slow: over(slowest), is_stuck: over(stuck) };
        let was_slow = replace(&mut self.is_slow, found.is_slow || found.is_stuck);
        let is_disk_slow = over(self.watch.slowest_of_disk(waiting_since, now)) && self.is_slow;
        let was_disk_slow = replace(&mut self.is_disk_slow, is_disk_slow);
        if (self.is_slow && !was_slow) || (is_disk_slow && !was_disk_slow) {
            self.warn(found, slowest.max(stuck).0 / 1_000_000);
        }
        found
    }

    fn warn(&self, found: Slowness, millis: u64) {
        match found.is_stuck {
            true if self.is_confined => tracing::error!(
                millis,
                "the log cannot grow because its disk is full; other replicas, if any, take over; free space \
                 on the disk of the log"
            ),
            _ if !self.is_disk_slow => tracing::warn!(
                millis,
                "writes wait because this core did not run; other replicas, if any, take over; check the free \
                 CPU time of the host, the CPU limit of the process, and swapping"
            ),
            true => tracing::warn!(
                millis,
                "creating a log segment is slow; other replicas, if any, take over; check the disk of the log"
            ),
            false => tracing::warn!(
                millis,
                "writes to the log are slow; other replicas, if any, take over; check the disk of the log"
            ),
        }
    }

    // ---- Full disks ----------------------------------------------------------------------------------------------

    /// Handles a segment that was created, recycled or deleted. A `Recycle` ends as a `Delete` if replicas keep the
    /// file; that frees no space and gives no spare, so a confined log stays confined.
    pub(crate) fn on_segment_done(&mut self, task: SegmentTask) {
        let is_new = matches!(task, SegmentTask::Create { .. });
        let mut wal = self.wal.borrow_mut();
        wal.on_segment_task_done(task);
        if self.is_confined && is_new {
            tracing::info!("created a log segment: the disk of the log has free space again");
        }
        // If there are enough spare segments, none is created. The next creation will show whether there is
        // room.
        self.is_confined &= !is_new && wal.spare_segments() < wal.config().pool_min;
    }

    /// Handles a segment that could not be created because the disk of the log is full. From now on the log
    /// uses only its existing segments: state machines are flushed and old entries dropped as soon as that
    /// frees a segment (`core::storage::compaction`).
    pub(crate) fn on_segment_failed(&mut self, task: SegmentTask, now: Nanos) {
        self.wal.borrow_mut().on_segment_task_failed(task);
        self.is_confined = true;
        self.segments_due = now.saturating_add(SEGMENT_PAUSE);
    }

    /// True if the log may take this many more bytes of entries.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        !self.is_confined || self.wal.borrow().has_room_for(self.accepted_bytes + bytes)
    }

    /// Checks the committed entries that wait in the log. They cannot be dropped, and a restart reads them. A replica that
    /// waits for a repair does not count: it must not stop the others.
    pub(crate) fn count_unapplied(&mut self, shards: &Shards, config: &CoreConfig, is_full: bool) {
        let bytes_max =
            (2 * config.inflight_bytes_max).max(if is_full { 0 } else { config.wal_retain_bytes });
        self.is_backed_up = self.wal.borrow().used_bytes() > bytes_max
            && shards.hosted().map(Replica::unapplied_bytes).sum::<u64>() > bytes_max;
    }

    /// Counts entries that this turn will append.
    pub fn accept(&mut self, bytes: u64) {
        self.accepted_bytes += bytes;
    }

    /// True if the log cannot grow and uses its last spare segments.
    pub fn is_full(&self) -> bool {
        let wal = self.wal.borrow();
        let is_last = 2 * wal.spare_segments() < wal.config().pool_min;
        self.is_confined && is_last && !Mutation::LeadWhenStuck.is_active()
    }

    /// Returns true if a follower may take this many more bytes of entries. One that applies them more slowly than it
    /// receives them leaves them in its log, so that commits do not wait for it. It refuses entries only when that has no
    /// room. So the leader's window closes, and memory stays bounded.
    pub(crate) fn takes_entries(&self, bytes: u64, unapplied_bytes: u64, config: &CoreConfig) -> bool {
        let queued_bytes = unapplied_bytes.max(self.wal.borrow().queued_bytes());
        queued_bytes <= 2 * config.inflight_bytes_max && !self.is_backed_up && self.has_room_for(bytes)
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        assert!(
            self.unflushed.iter().is_sorted_by_key(|(lsn, _)| *lsn),
            "promises wait in the order of the log"
        );
        assert_eq!(self.accepted_bytes, 0, "a turn appends the entries that it has accepted");
        assert!(self.is_slow || !self.is_disk_slow, "a slow disk makes the log slow");
        let WriteWatch { under_way, stalls, .. } = &self.watch;
        assert!(under_way.iter().is_sorted_by_key(|(_, begun)| *begun), "the oldest write is the first");
        assert!(
            stalls.len() <= STALLS_MAX && stalls.iter().is_sorted(),
            "the latest stalls are kept, in order"
        );
        let wal = self.wal.borrow();
        assert!(self.sealed <= wal.flushed_lsn(), "a seal covers only what is flushed");
        assert!(
            self.removals.iter().all(|(lsn, _)| *lsn <= wal.end_lsn()),
            "a deletion waits for a record that exists"
        );
    }
}

/// The result of a check of the log's speed.
#[derive(Clone, Copy)]
pub(crate) struct Slowness {
    /// True if a write took too long.
    pub is_slow: bool,
    /// True if the log had no segment to write to for too long.
    pub is_stuck: bool,
}

/// The writes in flight, with their start times.
#[derive(Default)]
struct WriteWatch {
    under_way: VecDeque<(BatchId, Nanos)>,
    /// The longest write that completed since the last check.
    slowest: Nanos,
    /// The same without the stalls.
    slowest_of_disk: Nanos,
    /// The latest times in which the core did not run, oldest first: their end and length.
    stalls: VecDeque<(Nanos, Nanos)>,
    /// Start of the time for which the log has had no segment to write to.
    stuck_since: Option<Nanos>,
}

impl WriteWatch {
    fn begin(&mut self, batch: BatchId, now: Nanos) {
        self.under_way.push_back((batch, now));
    }

    /// Removes a write, and returns its start and the time that the disk took.
    fn end(&mut self, batch: BatchId, now: Nanos) -> Option<(Nanos, Nanos)> {
        // Batches complete nearly in order, so this checks only the first few.
        let position = self.under_way.iter().position(|(id, _)| *id == batch)?;
        let (_, begun) = self.under_way.remove(position)?;
        self.slowest = self.slowest.max(now.since(begun));
        let took = self.without_stalls(begun, now);
        self.slowest_of_disk = self.slowest_of_disk.max(took);
        Some((begun, took))
    }

    /// Returns the time since `begun` in which the core has run.
    fn without_stalls(&self, begun: Nanos, now: Nanos) -> Nanos {
        let stalls = self.stalls.iter().rev().take_while(|(end, _)| *end > begun);
        stalls.fold(now.since(begun), |rest, (_, length)| rest.since(*length))
    }

    /// Returns the longest wait for the disk since the last check, without the stalls. `waiting_since` is the start of the
    /// oldest wait for a record.
    fn slowest_of_disk(&mut self, waiting_since: Option<Nanos>, now: Nanos) -> Nanos {
        let starts = [waiting_since, self.under_way.front().map(|(_, begun)| *begun), self.stuck_since];
        let waiting =
            starts.into_iter().flatten().min().map_or(Nanos::ZERO, |at| self.without_stalls(at, now));
        take(&mut self.slowest_of_disk).max(waiting)
    }

    /// Notes whether the log has a segment to write to.
    fn note_room(&mut self, has_room: bool, now: Nanos) {
        self.stuck_since = if has_room { None } else { self.stuck_since.or(Some(now)) };
    }

    /// Returns the longest duration of any write since the last check, including the current duration of
    /// those in flight.
    fn slowest(&mut self, now: Nanos) -> Nanos {
        let waiting = self.under_way.front().map_or(Nanos::ZERO, |(_, begun)| now.since(*begun));
        take(&mut self.slowest).max(waiting)
    }

    /// Returns the time for which the log has not been able to grow.
    fn stuck_for(&self, now: Nanos) -> Nanos {
        self.stuck_since
            .filter(|_| !Mutation::LeadWhenStuck.is_active())
            .map_or(Nanos::ZERO, |at| now.since(at))
    }
}
