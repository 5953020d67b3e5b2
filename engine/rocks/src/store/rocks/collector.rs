//! The thread that collects the garbage in a node's [value files](crate::store::values). It surveys the files, and
//! carries out the [`Plan`] of each round. The passes of several replicas run in parallel.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use super::config::{ValueFileStats, ValuesConfig};
use super::live::Live;
use super::members::{Member, Members};
use super::tidy::lock;
use super::value_files;
use crate::host::background::{self, Rest, Work};
use crate::host::space::Space;
use crate::host::{PASSES_PER_STORE_THREAD, files};
use crate::store::StoreError;
use crate::store::values::pass::Stride;
use crate::store::values::plan::{self, FileUse, Outlook, Plan, Situation};
use crate::store::values::{self, FileId, ValueStore};
use crate::store::young::Young;
use crate::width::{u64_of, usize_of};

/// The least and the longest time between two surveys, and that time as a multiple of what a survey takes.
const LOOK_PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(60));
const LOOK_PAUSE_FACTOR: u32 = 100;
/// The node is idle after this time without a write.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The first count waits this long, because the node may still replay its log.
const START_PAUSE: Duration = Duration::from_secs(4);
/// Pause of a round that is ahead of the writes.
const PACE_PAUSE: Duration = Duration::from_millis(20);
/// Pause after a failed round.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// A step takes some tens of milliseconds. Smaller ones would read too few values of each file to fill the disk's queue.
const STRIDE: Stride = Stride { keys: 32 << 10, bytes: 4 << 20, pointers: 512 };
/// A step counts as at most this much work. Rests are multiples of a round's work, and garbage grows during them.
const STEP_MAX: Duration = Duration::from_secs(1);
/// The pause after a part of a deleted file was freed.
const FREEING_REST: Rest = Rest::new(2, PACE_PAUSE);
/// Writes are never slowed down while they have room for this many times the reserve.
const AMPLE_RESERVES: u64 = 2;
/// The budget does not see young values that were stored for a count, so this many bytes of them cause a flush.
const UNFLUSHED_BYTES_MAX: usize = 1 << 20;

/// The collector of a node.
pub(super) struct Collector {
    config: ValuesConfig,
    members: Members,
    /// The number of the node's threads for flushes.
    threads: usize,
    /// Locked during a round.
    history: Mutex<History>,
    /// Locked while files are released. A replica decides from a file's number of names whether to truncate or reuse it,
    /// so no other pass may drop a name meanwhile.
    releasing: Mutex<()>,
    /// Number of threads that wait for a round: it does not pause then.
    waiting: AtomicUsize,
    /// Size of all writes that flushes have stored.
    stored_bytes: AtomicU64,
    spares_max: AtomicUsize,
    /// The state of the node's disks, if it is watched.
    pub(super) space: OnceLock<Space>,
    stats: Mutex<ValueFileStats>,
    outlook: Mutex<Outlook>,
    /// See [`Survey::has_copies`].
    has_copies: AtomicBool,
}

/// What the next round must know of the time before.
struct History {
    started: Instant,
    /// The end of the last round, the time that it worked, and the stored bytes at its start.
    round: (Instant, Duration, u64),
    /// The number of writes of all databases, and when it last changed.
    writes: (u64, Instant),
    /// The last time at which the young values were stored for a count.
    young_stored: Instant,
    /// The least and the greatest headroom that the last round under writes leaves to the next. A large round right after
    /// a small one would begin too close to the limit.
    headroom_bytes: (u64, u64),
}

impl History {
    fn note_round(&mut self, plan: &Plan, worked: Duration, stored_bytes: u64, written_bytes: u64) {
        self.round = (Instant::now(), worked, stored_bytes);
        if plan.headroom_bytes > 0 {
            self.headroom_bytes = (plan.next_headroom_bytes(written_bytes), 2 * plan.headroom_bytes);
        }
    }
}

/// The reasons for a round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// Time has passed.
    Routine,
    /// A caller wants the space of removed keys now.
    Reclaim,
    /// The same, because writes are refused for lack of space.
    FullDisk,
}

/// A database in a survey.
struct Surveyed {
    member: Arc<Member>,
    files: Vec<FileId>,
    is_unknown: bool,
    is_outdated: bool,
}

/// The value files of the node.
#[derive(Default)]
struct Survey {
    databases: Vec<Surveyed>,
    /// All copies of a file count as one large file, so the collector empties them as it does any sparse file.
    files: BTreeMap<FileId, FileUse>,
    /// The inodes of the value files, and whether each was examined.
    inodes: BTreeMap<(FileId, u64), bool>,
    /// The devices and inodes of the files in the logs.
    in_logs: BTreeSet<(u64, u64)>,
    logs: BTreeSet<PathBuf>,
    /// For each file, the number of its users besides the present state of the databases: snapshots, views, sealed replicas.
    other_users: BTreeMap<FileId, u64>,
    /// The file system with the least free space.
    space: Option<files::Space>,
    /// Size of the young values that stay in the log.
    logged_bytes: u64,
    /// For each database with value files, the size of its catalog's live records.
    catalogs: Vec<Option<u64>>,
    /// The time that grows with the number of files, without waits for flushes and deletions.
    took: Duration,
}

/// The progress of a round, shared by its passes.
struct Round<'a> {
    plan: &'a Plan,
    begun: Instant,
    /// The stored bytes at its start, with the young values that stay in the log.
    written_bytes: u64,
    /// The latest number of stored bytes, with the time at which it changed.
    last_stored: (u64, Instant),
    copied_bytes: u64,
    worked: Work,
}

impl Collector {
    /// Starts the thread. It ends soon after the result is dropped.
    pub(super) fn start(
        config: ValuesConfig,
        threads: usize,
        members: Members,
    ) -> io::Result<Arc<Collector>> {
        let now = Instant::now();
        let collector = Arc::new(Collector {
            config,
            members,
            threads,
            releasing: Mutex::default(),
            history: Mutex::new(History {
                started: now,
                round: (now, Duration::ZERO, 0),
                writes: (0, now),
                young_stored: now,
                headroom_bytes: (0, u64::MAX),
            }),
            waiting: AtomicUsize::new(0),
            stored_bytes: AtomicU64::new(0),
            spares_max: AtomicUsize::new(1),
            space: OnceLock::new(),
            stats: Mutex::default(),
            outlook: Mutex::default(),
            has_copies: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&collector);
        thread::Builder::new().name("store-collect".to_owned()).spawn(move || {
            // Rounds pace themselves. At a lower priority they would fall behind the writes when the CPUs are busy.
            background::give_way(0);
            while let Some(pause) = weak.upgrade().map(|collector| collector.look(Occasion::Routine)) {
                thread::sleep(pause.unwrap_or_else(|error| {
                    // A full disk is reported elsewhere.
                    if !matches!(error, StoreError::NoSpace { .. }) {
                        tracing::warn!(%error, "cannot reclaim the disk space of replaced values; check the disk");
                    }
                    FAILURE_PAUSE
                }));
            }
        })?;
        Ok(collector)
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        self.config.segment_bytes
    }

    /// Returns how many emptied files may wait for each log.
    pub(super) fn spares_max(&self) -> usize {
        self.spares_max.load(Ordering::Relaxed)
    }

    /// Notes the size of the writes that a flush has stored.
    pub(super) fn note_stored(&self, bytes: usize) {
        self.stored_bytes.fetch_add(u64_of(bytes), Ordering::Relaxed);
    }

    pub(super) fn stats(&self) -> ValueFileStats {
        *lock(&self.stats)
    }

    /// True if the last survey has found a file in several copies.
    pub(super) fn has_copies(&self) -> bool {
        self.has_copies.load(Ordering::Relaxed)
    }

    /// True if writes are refused for lack of space.
    pub(super) fn is_full(&self) -> bool {
        self.space.get().is_some_and(Space::is_full)
    }

    /// See [`Outlook::write_bytes_per_s`].
    pub(super) fn write_bytes_per_s(&self) -> Option<u64> {
        lock(&self.outlook).write_bytes_per_s(self.space.get()?.room_bytes())
    }

    /// Counts and collects on the calling thread, without pauses.
    pub(super) fn collect(&self, occasion: Occasion) -> Result<(), StoreError> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        // The first round counts, and the second one moves what that has shown.
        let collected = self.look(occasion).and_then(|_| self.look(occasion));
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        collected.map(drop)
    }

    /// Surveys the files, and runs a round if one is due. Returns the time until the next look.
    fn look(&self, occasion: Occasion) -> Result<Duration, StoreError> {
        let mut history = lock(&self.history);
        let members = self.members.all();
        // Reads may have kept files at the end of the last pass.
        members.iter().for_each(|member| self.release(member, false));
        let writes = members
            .iter()
            .filter_map(|member| member.with(|live| live.log().map(|_| live.writes())))
            .flatten()
            .sum();
        if history.writes.0 != writes {
            history.writes = (writes, Instant::now());
        }
        let is_behind = self.write_bytes_per_s().is_some();
        store_young(&members, &mut history, is_behind);
        let (begun, mut survey) = (Instant::now(), Survey::of(members));
        let pause = survey.took.saturating_mul(LOOK_PAUSE_FACTOR).clamp(LOOK_PAUSE.0, LOOK_PAUSE.1);
        let (is_routine, situation) =
            (occasion == Occasion::Routine, self.situation(occasion, &survey, &history));
        let plan = self.plan(&mut survey, &situation, history.round.1);
        let is_behind = is_behind || self.write_bytes_per_s().is_some();
        let is_urgent = (is_behind || situation.is_full) && !plan.victims.is_empty();
        self.limit_spares(&survey, usize_of(situation.spares_max(&plan)).div_ceil(survey.logs.len().max(1)));
        let ((ended, worked, stored_before), stored_bytes) =
            (history.round, self.stored_bytes.load(Ordering::Relaxed));
        let counts = !is_routine
            || is_behind
            || !plan.victims.is_empty()
            || plan.is_count_due(situation.is_idle, stored_bytes - stored_before, ended.elapsed(), worked);
        let has_started = !is_routine || history.started.elapsed() >= START_PAUSE;
        let round = Mutex::new(Round {
            plan: &plan,
            begun,
            written_bytes: stored_bytes + survey.logged_bytes,
            last_stored: (stored_bytes, begun),
            copied_bytes: 0,
            worked: Work::new(STEP_MAX),
        });
        let due = survey.databases.iter().filter_map(|database| {
            let victims = if counts { self.victims(database, &survey, &plan) } else { BTreeSet::new() };
            let is_due = if database.is_unknown { has_started } else { counts && database.is_outdated };
            (is_due || !victims.is_empty()).then_some((&database.member, victims))
        });
        let result = Mutex::new(Ok(if is_urgent { PACE_PAUSE } else { pause }));
        // Each pass needs room for a new file before it frees any.
        let threads = if situation.is_full { 1 } else { PASSES_PER_STORE_THREAD * self.threads };
        background::for_each(threads, due.collect(), |(member, victims)| {
            match self.pass(member, victims, &round) {
                Ok(()) | Err(StoreError::Destroyed { .. }) => {}
                // The other databases may still free files.
                Err(error) => *lock(&result) = Err(error),
            }
        });
        let worked = lock(&round).worked.total();
        if !worked.is_zero() {
            let written_bytes = self.written_bytes().saturating_sub(stored_bytes + survey.logged_bytes);
            let Plan { headroom_bytes, excess_bytes, move_bytes, .. } = plan;
            tracing::debug!(
                headroom_bytes,
                excess_bytes,
                move_bytes,
                written_bytes,
                ?worked,
                "a round has ended"
            );
            history.note_round(&plan, worked, stored_bytes, written_bytes);
            lock(&self.stats).rounds += 1;
        }
        result.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    fn situation(&self, occasion: Occasion, survey: &Survey, history: &History) -> Situation {
        let is_full = occasion == Occasion::FullDisk || self.is_full();
        let headroom_min_bytes = plan::headroom_min_bytes(&survey.catalogs, self.config.segment_bytes);
        Situation {
            headroom_min_bytes: headroom_min_bytes
                .max(history.headroom_bytes.0)
                .min(history.headroom_bytes.1),
            space_percent: self.config.space_percent,
            segment_bytes: self.config.segment_bytes,
            is_idle: occasion != Occasion::Routine || is_full || history.writes.1.elapsed() >= IDLE_AFTER,
            is_full,
            reserve_bytes: self.space.get().map_or(0, Space::free_bytes_min),
            wanted_bytes: self.space.get().map_or(0, Space::wanted_bytes),
            disk_free_bytes: survey.space.map_or(u64::MAX, |space| space.free),
            disk_bytes: survey.space.map_or(u64::MAX, |space| space.total),
        }
    }

    /// Plans a round, and publishes what the survey has shown. The last round worked for `took`.
    fn plan(&self, survey: &mut Survey, situation: &Situation, took: Duration) -> Plan {
        // While half of the reserve is left, a round may make copies that free nothing yet: the next snapshot will not
        // need the old files.
        let half_reserve = self.space.get().map_or(u64::MAX, |space| space.reserve_bytes() / 2);
        if situation.is_full && situation.disk_free_bytes <= half_reserve {
            survey.hold_shared_files();
        }
        for database in survey.databases.iter().filter(|_| self.space.get().is_some_and(Space::is_scarce)) {
            database.member.with(|live| live.ledger().discard_catalog());
        }
        let uses: Vec<FileUse> = survey.files.values().copied().collect();
        self.publish(survey);
        let has_copies = survey.has_copies();
        if !self.has_copies.swap(has_copies, Ordering::Relaxed) && has_copies {
            tracing::warn!(
                "value files take too much space, because the data directory was copied without its hard links; the \
                 copies count as garbage, and are collected; next time use `cp -a` or `rsync -aH`"
            );
        }
        let plan = Plan::of(&uses, situation);
        let garbage_bytes = plan.garbage_bytes + survey.logged_bytes;
        let outlook = |space: &Space| {
            let (room_bytes, ample_bytes) = (space.room_bytes(), AMPLE_RESERVES * space.reserve_bytes());
            Outlook { garbage_bytes, room_bytes, ample_bytes, segment_bytes: situation.segment_bytes, took }
        };
        let has_values = garbage_bytes > 0 || !uses.is_empty();
        *lock(&self.outlook) = self.space.get().filter(|_| has_values).map(outlook).unwrap_or_default();
        plan
    }

    /// Returns the files that a database must empty.
    fn victims(&self, database: &Surveyed, survey: &Survey, plan: &Plan) -> BTreeSet<FileId> {
        let own = || database.files.iter().filter_map(|file| survey.files.get(file));
        let free = own().filter(|file| !file.is_held);
        let mut small = plan::small_files(free.map(|file| (file.id, file.bytes)), self.config.segment_bytes);
        // A pass without room for its copies would free no file at all.
        let mut room =
            survey.space.map_or(u64::MAX, |space| (space.free / 2).saturating_sub(plan.move_bytes));
        small.retain(|file| {
            room.checked_sub(survey.files[file].live_bytes()).map(|rest| room = rest).is_some()
        });
        own().map(|file| file.id).filter(|file| plan.victims.contains(file)).chain(small).collect()
    }

    fn pass(
        &self,
        member: &Member,
        victims: BTreeSet<FileId>,
        round: &Mutex<Round<'_>>,
    ) -> Result<(), StoreError> {
        // Emptying a file ends with a flush. With the young values, that takes the place of a regular one, and the values
        // that they have replaced are not moved. After an error they stay in memory, and the next flush reports it.
        let is_busy = lock(round).plan.headroom_bytes > 0;
        if is_busy && !victims.is_empty() {
            let _ =
                member.with(|live| (live.young_bytes(Young::logged_bytes) > 0).then(|| live.store_young()));
        }
        let Some((mut pass, _loan)) = member.with(|live| live.begin_pass(victims)) else { return Ok(()) };
        loop {
            let begun = Instant::now();
            let step = |live: &Live| live.log().is_some().then(|| pass.step(live, STRIDE));
            let Some(progress) = member.with(step).flatten() else { return Ok(()) };
            let took = lock(round).worked.count(begun.elapsed());
            let progress = progress.inspect_err(|_| _ = member.with(|live| live.ledger().note_change()))?;
            if progress.is_done {
                member.with(|live| live.publish(&live.ledger()));
                let is_late = lock(round).plan.is_late();
                self.release(member, is_late);
                return Ok(());
            }
            lock(round).copied_bytes += progress.copied_bytes;
            lock(&self.stats).moved_bytes += progress.copied_bytes;
            if progress.copied_bytes > 0 {
                self.pace(round, took);
            }
        }
    }

    /// Returns the stored bytes, with the young values that stay in the log.
    fn written_bytes(&self) -> u64 {
        let logged = |member: &Arc<Member>| member.with(|live| live.young_bytes(Young::logged_bytes));
        let logged_bytes: usize = self.members.all().iter().filter_map(logged).sum();
        self.stored_bytes.load(Ordering::Relaxed) + u64_of(logged_bytes)
    }

    /// Pauses while the round is ahead of the writes. Without writes, it leaves half of the time to reads.
    fn pace(&self, round: &Mutex<Round<'_>>, step: Duration) {
        while self.waiting.load(Ordering::Relaxed) == 0 && self.write_bytes_per_s().is_none() {
            let written_bytes = self.written_bytes();
            let mut round = lock(round);
            let stored_bytes = self.stored_bytes.load(Ordering::Relaxed);
            if round.last_stored.0 != stored_bytes {
                round.last_stored = (stored_bytes, Instant::now());
            }
            if round.plan.headroom_bytes == 0 || round.last_stored.1.elapsed() >= IDLE_AFTER {
                drop(round);
                return thread::sleep(step);
            }
            let written_bytes = written_bytes.saturating_sub(round.written_bytes);
            if !round.plan.is_ahead(round.copied_bytes, written_bytes, round.begun.elapsed()) {
                return;
            }
            drop(round);
            thread::sleep(PACE_PAUSE);
        }
    }

    /// Drops the names of the files that a database has emptied.
    fn release(&self, member: &Member, is_late: bool) {
        let _releasing = lock(&self.releasing);
        let next = |live: &Live| {
            let is_released = live.has_pointers() && live.log().is_some() && values::release_file(live);
            is_released.then(|| live.take_unlinked())
        };
        let pause = |took: Duration| {
            if !is_late && self.waiting.load(Ordering::Relaxed) == 0 && self.spares_max() > 0 {
                thread::sleep(FREEING_REST.after(took));
            }
        };
        while let Some(unlinked) = member.with(next).flatten() {
            // If this fails, closing the file frees the rest at once.
            let _ = unlinked.map(|file| value_files::free(&file, pause));
        }
    }

    /// Deletes the spares of the logs when they are no longer wanted.
    fn limit_spares(&self, survey: &Survey, count: usize) {
        if survey.logs.is_empty() || self.spares_max.swap(count, Ordering::Relaxed) == 0 || count > 0 {
            return;
        }
        for log in &survey.logs {
            if let Err(error) = wal::disk::spares::clear(log) {
                tracing::warn!(path = %log.display(), %error, "cannot delete the spare files of a log");
            }
        }
    }

    fn publish(&self, survey: &Survey) {
        let unknown = survey.databases.iter().filter(|database| database.is_unknown);
        let uncounted: BTreeSet<&FileId> = unknown.flat_map(|database| &database.files).collect();
        let live_bytes =
            |file: &FileUse| if uncounted.contains(&file.id) { file.bytes } else { file.live_bytes() };
        let mut stats = lock(&self.stats);
        stats.files = u64_of(survey.files.len());
        stats.file_bytes = survey.files.values().map(|file| file.bytes).sum();
        stats.live_bytes = survey.files.values().map(live_bytes).sum();
        stats.held_bytes = survey.files.values().filter(|file| file.is_held).map(|file| file.bytes).sum();
    }
}

/// Stores young values, so that a count finds the values that they have replaced: from time to time, and the large ones at
/// once while the collector `is_behind`.
fn store_young(members: &[Arc<Member>], history: &mut History, is_behind: bool) {
    let is_due =
        plan::are_young_due(history.writes.1.elapsed(), history.young_stored.elapsed(), history.round.1);
    if is_due {
        history.young_stored = Instant::now();
    }
    let may_hide_garbage = |live: &Live| {
        (is_due && live.value_bytes() > 0 && live.young_bytes(Young::bytes) > 0)
            || (is_behind && live.young_bytes(Young::logged_bytes) > 0)
    };
    for member in members {
        let store = |live: &Live| {
            let bytes = live.young_bytes(Young::bytes).max(live.young_bytes(Young::backlog_bytes));
            if member.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes < UNFLUSHED_BYTES_MAX {
                return live.store_young();
            }
            live.begin_flush().map(|()| member.unflushed_bytes.store(0, Ordering::Relaxed))
        };
        // After an error the values stay in memory, and the next flush reports it.
        let _ = member.with(|live| (live.log().is_some() && may_hide_garbage(live)).then(|| store(live)));
    }
}

impl Survey {
    fn of(mut members: Vec<Arc<Member>>) -> Survey {
        members.sort_unstable_by_key(|member| member.phase);
        let mut survey = Survey::default();
        for member in &members {
            member.with(|live| live.log().map(|log| survey.add_log(log)));
        }
        for member in &members {
            member.with(|live| live.log().map(|_| survey.add(member, live)));
        }
        survey
    }

    /// True if replicas have copies of a file instead of links to it.
    fn has_copies(&self) -> bool {
        self.inodes.keys().zip(self.inodes.keys().skip(1)).any(|(one, next)| one.0 == next.0)
    }

    /// Marks the files as held that emptying would not free now.
    fn hold_shared_files(&mut self) {
        for (id, file) in &mut self.files {
            file.is_held |= self.other_users.get(id).is_some_and(|users| *users > 0);
        }
    }

    fn add_log(&mut self, log: &Path) {
        if !self.logs.contains(log) {
            self.logs.insert(log.to_owned());
            let device = fs::metadata(log).map_or(0, |about| about.dev());
            let entries = fs::read_dir(log).into_iter().flatten().flatten();
            self.in_logs.extend(entries.map(|entry| (device, entry.ino())));
        }
    }

    fn add(&mut self, member: &Arc<Member>, live: &Live) {
        self.logged_bytes += u64_of(live.young_bytes(Young::logged_bytes));
        if !live.has_pointers() {
            return;
        }
        self.space = self.space.into_iter().chain(live.space().ok()).min_by_key(|space| space.free);
        let ledger = live.ledger();
        let (needs, is_unknown, is_outdated) =
            (Vec::from_iter(ledger.files()), ledger.is_unknown(), ledger.is_outdated());
        let pinned = BTreeSet::from_iter(ledger.pinned());
        self.catalogs.extend((!needs.is_empty()).then_some(ledger.catalog_bytes()));
        drop(ledger);
        let begun = Instant::now();
        let inodes = live.inodes();
        inodes.iter().for_each(|(id, inode)| _ = self.inodes.entry((*id, *inode)).or_default());
        for &(id, need) in &needs {
            let unused = FileUse { id, bytes: 0, counted_bytes: 0, added_bytes: 0, is_held: false };
            let file = self.files.entry(id).or_insert(unused);
            let is_new =
                inodes.get(&id).is_some_and(|inode| self.inodes.insert((id, *inode), true) != Some(true));
            if is_new && let Some(found) = live.examine(id) {
                *self.other_users.entry(id).or_default() += found.nlink();
                file.bytes += found.len();
                file.is_held |= found.nlink() > 1 && self.in_logs.contains(&(found.dev(), found.ino()));
            }
            if !pinned.contains(&id) {
                self.other_users.entry(id).and_modify(|users| *users = users.saturating_sub(1));
            }
            file.counted_bytes += need.counted;
            file.added_bytes += need.added;
            file.is_held |= is_unknown || live.cannot_empty(id);
        }
        self.took += begun.elapsed();
        let files = needs.into_iter().map(|(id, _)| id).collect();
        self.databases.push(Surveyed { member: Arc::clone(member), files, is_unknown, is_outdated });
    }
}
