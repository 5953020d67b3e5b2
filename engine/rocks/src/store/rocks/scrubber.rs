//! The thread that verifies the stored data of a node: all blocks of a database's tables, then all live values, past the
//! caches. Damaged values go to the [repair](crate::store::values::repair).
//!
//! A *pass* over a database is due half an interval after the last one began, and the passes of the node are paced to take
//! the other half. So no byte stays unverified for longer than the interval. After a sign of damage, and on request, a pass
//! begins at once, pauses only as long as it works, and reads in the order of the files: see [`sweep`]. A flush verifies the
//! values that a rename may have moved behind a pass. If the list of damaged values fills up, the pass follows their repair.
//!
//! Invariant: if a requested pass ends without damage, all that was applied before the request is intact on the disk.
//!
//! The file `SCRUBBED` in the directory of a database keeps the position over restarts:
//!
//! ```text
//! start of the last complete pass u64 | start of this pass u64, or 0 | next key        seconds since 1970, little-endian
//! ```

mod sweep;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io, thread};

use self::sweep::Sweep;
use super::config::ValueFileStats;
use super::live::Live;
use super::members::{Member, Members};
use crate::host::background::{self, Work};
use crate::host::files;
use crate::store::StoreError;
use crate::store::values::ValueStore;
use crate::width::u64_of;

const FILE: &str = "SCRUBBED";
/// Longest pause of the thread.
const PAUSE: Duration = Duration::from_millis(250);
/// Time between two saves of a position.
const SAVE_PAUSE: Duration = Duration::from_secs(60);
const BYTES_PER_S_MIN: u64 = 1 << 20;
/// A pass after damage that stays, and a step after an error, wait for this time, or so many times the work of the last one.
const REPEAT_PAUSE: (Duration, u32) = (Duration::from_secs(2), 10);
/// A pass waits for room among the findings until nothing was repaired for this time, and looks again after this pause.
const REPAIR_WAIT: (Duration, Duration) = (Duration::from_secs(5), Duration::from_millis(20));
/// A step counts as at most this much work. The longest one verifies all tables of a database.
const STEP_MAX: Duration = Duration::from_secs(60);

/// The scrubber of a node.
pub(super) struct Scrubber {
    members: Members,
    /// 0: no routine passes.
    pub interval_s: AtomicU64,
    verified_bytes: AtomicU64,
    repaired_values: AtomicU64,
}

/// The progress in one database.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Position {
    verified_s: u64,
    /// The start of the pass in progress, and its next key; empty before the tables are verified.
    pass: Option<(u64, Vec<u8>)>,
}

impl Position {
    fn encode(&self) -> Vec<u8> {
        let (begun_s, next) = self.pass.as_ref().map_or((0, &[][..]), |(begun_s, next)| (*begun_s, next));
        [&self.verified_s.to_le_bytes()[..], &begun_s.to_le_bytes(), next].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Position> {
        let (verified_s, rest) = bytes.split_first_chunk()?;
        let (begun_s, next) = rest.split_first_chunk()?;
        let begun_s = u64::from_le_bytes(*begun_s);
        let pass = (begun_s > 0).then(|| (begun_s, next.to_vec()));
        Some(Position { verified_s: u64::from_le_bytes(*verified_s), pass })
    }
}

/// The thread's state for one database.
struct Scrub {
    member: Arc<Member>,
    position: Position,
    /// In a hurry: the values from the next key on, while they are read.
    sweep: Option<Sweep>,
    /// While the sweep waits for the repair: the number of repaired values, and the time since which it has not changed.
    waits: Option<(u64, Instant)>,
    /// The number of repaired values when the last pass in a hurry began.
    repaired: u64,
    /// True if the pass begins with a flush.
    flushes: bool,
    /// The position in the file, and the last time at which that was current.
    saved: (Option<Position>, Instant),
    /// The work of the last pass that was not routine, and the earliest time at which damage causes another.
    worked: Work,
    repeat_at: Instant,
    /// The earliest time of the next step.
    step_at: Instant,
}

fn repeat_after(work: Duration) -> Instant {
    Instant::now() + work.saturating_mul(REPEAT_PAUSE.1).max(REPEAT_PAUSE.0)
}

pub(super) fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(1, |time| time.as_secs().max(1))
}

impl Scrub {
    fn open(member: &Arc<Member>, live: &Live, now_s: u64) -> Scrub {
        let saved = fs::read(live.database().path().join(FILE)).ok().and_then(|it| Position::decode(&it));
        // A new database, or a snapshot that was just verified.
        let position = saved.clone().unwrap_or(Position { verified_s: now_s, pass: None });
        live.damage().verified_s = Some(position.verified_s);
        let now = Instant::now();
        Scrub {
            member: Arc::clone(member),
            position,
            sweep: None,
            waits: None,
            repaired: 0,
            flushes: false,
            saved: (saved, now),
            worked: Work::new(STEP_MAX),
            repeat_at: now,
            step_at: now,
        }
    }

    /// Begins a pass if one is due. Returns true if the pass in progress must not wait.
    fn plan(&mut self, live: &Live, interval_s: u64, now_s: u64) -> bool {
        let mut damage = live.damage();
        let (repaired, left) = (live.findings().repaired(), live.findings().count());
        // Only damage that stays must not cause one pass after the other.
        let may_repeat = Instant::now() >= self.repeat_at || (left == 0 && repaired > self.repaired);
        let is_suspect = damage.is_suspect && may_repeat;
        if !damage.is_hurried && (damage.is_requested || is_suspect) {
            damage.is_checking = std::mem::take(&mut damage.is_suspect) || left > 0;
            (self.repaired, self.flushes) = (repaired, damage.is_requested);
            // The disk may be readable again, and the log names all keys once more.
            if damage.is_requested {
                live.findings().clear();
            }
            (damage.is_requested, damage.is_hurried) = (false, true);
            (self.position.pass, self.worked) = (Some((now_s, Vec::new())), Work::new(STEP_MAX));
        } else if interval_s == 0 && !damage.is_hurried {
            self.position.pass = None;
        } else if self.position.pass.is_none() && now_s.abs_diff(self.position.verified_s) >= interval_s / 2 {
            self.position.pass = Some((now_s, Vec::new()));
        }
        damage.is_hurried
    }

    /// Takes a step of the pass in progress. Returns the number of bytes that it has read.
    fn step(&mut self, live: &Live) -> u64 {
        let Some((begun_s, next)) = self.position.pass.take() else { return 0 };
        let begun = Instant::now();
        let is_hurried = live.damage().is_hurried;
        // A young value may be damaged in the log, where its pointer will lead. If the flush fails, the log keeps its entry.
        if std::mem::take(&mut self.flushes) {
            let _ = live.begin_flush();
        }
        let step = match next.is_empty() {
            true => live.scrub_tables().map(|bytes| (Some(vec![0]), bytes)),
            false if is_hurried => self.continue_sweep(live, &next),
            false => live.scrub_values(&next),
        };
        let took = self.worked.count(begun.elapsed());
        match step {
            Ok((Some(next), bytes)) => {
                self.position.pass = Some((begun_s, next));
                bytes
            }
            Ok((None, bytes)) => {
                // A sign of damage may be newer than the check of the tables.
                let mut damage = live.damage();
                damage.in_tables &= damage.is_suspect;
                drop(damage);
                self.end(live, begun_s);
                bytes
            }
            // All of the data is replaced, so the rest does not matter.
            Err(StoreError::Corrupt { .. }) => {
                if let Err(error) = live.repair_manifest() {
                    tracing::warn!(%error, "cannot replace the manifest of a damaged database");
                }
                self.end(live, begun_s);
                0
            }
            Err(error) => {
                if !matches!(error, StoreError::Destroyed { .. }) {
                    tracing::warn!(%error, "cannot verify the data of a replica; trying again");
                }
                self.step_at = repeat_after(took);
                self.position.pass = Some((begun_s, next));
                0
            }
        }
    }

    /// Like [`Live::scrub_values`]. The next key stays `start` until the sweep has read all its values.
    fn continue_sweep(&mut self, live: &Live, start: &[u8]) -> Result<(Option<Vec<u8>>, u64), StoreError> {
        let (mut sweep, mut bytes) = match self.sweep.take() {
            Some(sweep) => (sweep, 0),
            None => Sweep::begin(live, start)?,
        };
        bytes += sweep.step(live);
        let mut next = Some(start.to_vec());
        if sweep.is_read() {
            let repaired = live.findings().repaired();
            let waits = self.waits.take().filter(|waits| waits.0 == repaired);
            let since = waits.map_or_else(Instant::now, |waits| waits.1);
            next = sweep.end(live, start, since.elapsed() < REPAIR_WAIT.0)?;
            if sweep.ends_at(next.as_deref()) {
                return Ok((next, bytes));
            }
            self.waits = Some((repaired, since));
        }
        self.sweep = Some(sweep);
        Ok((next, bytes))
    }

    fn end(&mut self, live: &Live, begun_s: u64) {
        live.note_verifying(&[], &[]);
        let mut damage = live.damage();
        if std::mem::take(&mut damage.is_hurried) {
            self.repeat_at = repeat_after(self.worked.total());
        }
        (damage.is_checking, damage.verified_s, damage.passes) = (false, Some(begun_s), damage.passes + 1);
        drop(damage);
        self.position.verified_s = begun_s;
        self.save(live);
    }

    fn save(&mut self, live: &Live) {
        // After an error, a restart repeats some work.
        if self.saved.0.as_ref() != Some(&self.position)
            && files::replace(&live.database().path().join(FILE), &self.position.encode()).is_ok()
        {
            self.saved.0 = Some(self.position.clone());
        }
        self.saved.1 = Instant::now();
    }
}

/// The state of the thread.
struct Worker {
    scrubs: Vec<Scrub>,
    /// The time of the next step of a routine pass.
    routine_at: Instant,
}

impl Scrubber {
    /// Starts the thread. It ends soon after the result is dropped.
    pub(super) fn start(members: Members) -> io::Result<Arc<Scrubber>> {
        let (interval_s, verified_bytes, repaired_values) = Default::default();
        let scrubber = Arc::new(Scrubber { members, interval_s, verified_bytes, repaired_values });
        let weak: Weak<Scrubber> = Arc::downgrade(&scrubber);
        background::spawn("store-scrub".to_owned(), move || {
            let mut worker = Worker { scrubs: Vec::new(), routine_at: Instant::now() };
            while let Some(pause) = weak.upgrade().map(|scrubber| worker.work(&scrubber, now_s())) {
                thread::sleep(pause);
            }
        })?;
        Ok(scrubber)
    }

    pub(super) fn note_repaired(&self, count: usize) {
        self.repaired_values.fetch_add(u64_of(count), Ordering::Relaxed);
    }

    /// Adds the figures about damage to `stats`. Does not wait for a disk.
    pub(super) fn stats(&self, stats: ValueFileStats) -> ValueFileStats {
        let (members, now_s) = (self.members.all(), now_s());
        let soundness = |live: &Live| live.log().map(|_| live.soundness(now_s));
        let all = Vec::from_iter(members.iter().filter_map(|member| member.with(soundness)?));
        ValueFileStats {
            damaged_values: all.iter().map(|it| it.damaged_values).sum(),
            repaired_values: self.repaired_values.load(Ordering::Relaxed),
            scrub_interval_s: self.interval_s.load(Ordering::Relaxed),
            scrub_age_s: all.iter().filter_map(|it| it.scrub_age_s).max().unwrap_or(0),
            scrubbed_bytes: self.verified_bytes.load(Ordering::Relaxed),
            ..stats
        }
    }
}

impl Worker {
    /// Takes at most one step. Returns the pause after it.
    fn work(&mut self, scrubber: &Scrubber, now_s: u64) -> Duration {
        self.follow(&scrubber.members, now_s);
        let (interval_s, mut hurried) = (scrubber.interval_s.load(Ordering::Relaxed), Vec::new());
        for (number, scrub) in self.scrubs.iter_mut().enumerate() {
            Arc::clone(&scrub.member).with(|live| {
                hurried.extend(scrub.plan(live, interval_s, now_s).then_some(number));
                live.tidy_note();
                super::rebuild::tidy(live, Instant::now());
                if scrub.saved.1.elapsed() >= SAVE_PAUSE {
                    scrub.save(live);
                }
            });
        }
        let begun = Instant::now();
        let next_key = |number: &usize| {
            let scrub = &self.scrubs[*number];
            scrub.position.pass.as_ref().filter(|_| begun >= scrub.step_at).map(|(_, next)| next)
        };
        let is_due = |number: &usize| next_key(number).is_some();
        // The tables of all come first: their damage needs the longer repair.
        let is_at_values = |number: &usize| next_key(number).is_some_and(|next| !next.is_empty());
        // A sweep ends before another begins, because it takes memory.
        let rank = |number: &usize| (is_at_values(number), self.scrubs[*number].sweep.is_none());
        let hurried = hurried.into_iter().filter(is_due).min_by_key(rank);
        let oldest =
            (0..self.scrubs.len()).filter(is_due).min_by_key(|it| self.scrubs[*it].position.verified_s);
        let Some(number) = hurried.or(oldest.filter(|_| begun >= self.routine_at)) else {
            return oldest.map_or(PAUSE, |_| (self.routine_at - begun).min(PAUSE));
        };
        let scrub = &mut self.scrubs[number];
        let bytes = Arc::clone(&scrub.member).with(|live| scrub.step(live)).unwrap_or(0);
        scrubber.verified_bytes.fetch_add(bytes, Ordering::Relaxed);
        let pause_min = if scrub.waits.is_some() { REPAIR_WAIT.1 } else { Duration::ZERO };
        if hurried.is_none() {
            self.routine_at = begun + Duration::from_micros(bytes * 1_000_000 / self.bytes_per_s(interval_s));
        }
        begun.elapsed().clamp(pause_min, PAUSE)
    }

    /// Follows the databases that serve.
    fn follow(&mut self, members: &Members, now_s: u64) {
        let serves = |member: &Member| member.with(|live| live.log().is_some()) == Some(true);
        self.scrubs.retain(|scrub| serves(&scrub.member));
        for member in members.all() {
            let is_new = |live: &Live| live.log().is_some() && live.damage().verified_s.is_none();
            let scrub = member.with(|live| is_new(live).then(|| Scrub::open(&member, live, now_s)));
            self.scrubs.extend(scrub.flatten());
        }
    }

    /// Returns the rate at which all databases are read within half of the interval. Tables are read twice.
    fn bytes_per_s(&self, interval_s: u64) -> u64 {
        let bytes = |live: &Live| {
            live.stats()
                .map_or(0, |it| 2 * (it.table_bytes + it.blob_bytes) - live.value_bytes().min(it.blob_bytes))
        };
        let all: u64 = self.scrubs.iter().filter_map(|scrub| scrub.member.with(bytes)).sum();
        (all / (interval_s / 2).max(1)).max(BYTES_PER_S_MIN)
    }
}

#[cfg(test)]
mod tests;
