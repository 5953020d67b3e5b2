//! Watches the free disk space of a node and manages the reserve and the ballast file.
//!
//! ```text
//!   ├──────────── used ────────────┼──── free ────┼─ ballast ─┤
//!                                  ├───── room ───────────────┤   room < reserve: writes that add data are refused
//! ```
//!
//! The reserve is the space a node needs to keep working without such writes: to flush memtables, log
//! deletes, compact, and start. Part of the reserve is occupied by a file without content, the ballast. If
//! the disk fills up anyway (other programs write to it, too), the node deletes the ballast, and recreates it
//! once there is space again. The ballast counts as free, so its presence does not affect whether writes are
//! accepted.
//!
//! If cores have file systems of their own, the smallest one determines the reserve, and the fullest one the room.
//! There is no ballast then, because it would free nothing on them.

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::{background, files};
use crate::config::Config;

/// Time between two checks.
const LOOK_PAUSE: Duration = Duration::from_millis(200);
/// Time between two checks while the free space is less than `CLOSE_RESERVES` reserves: the data written in
/// between must be a small part of the reserve.
const CLOSE_LOOK_PAUSE: Duration = Duration::from_millis(20);
const CLOSE_RESERVES: u64 = 4;
/// Name of the ballast file in the data directory.
const BALLAST: &str = "ballast";
/// The reserve is at most the size of the file system divided by this.
const RESERVE_PART_MAX: u64 = 5;
/// Extra reserve for compacting a large store: the size of the file system divided by this, up to
/// `COMPACTION_BYTES_MAX`.
const COMPACTION_PART: u64 = 100;
const COMPACTION_BYTES_MAX: u64 = 16 << 30;
/// Writes are accepted again when the room exceeds the reserve by this part of it.
const MARGIN_PART: u64 = 16;
/// Space for reopening every database at a start. The ballast holds this, some log segments and the write buffer.
const START_BYTES: u64 = 64 << 20;

/// Returns the size of the smallest file system with data of the node.
pub fn disk_bytes(config: &Config) -> io::Result<u64> {
    let totals = cores_elsewhere(config).into_iter().filter_map(|core| Some(files::space(&core).ok()?.total));
    Ok(totals.fold(files::space(&config.node.data_dir)?.total, u64::min))
}

fn core_dirs(config: &Config) -> impl Iterator<Item = PathBuf> {
    (0..config.cores()).map(move |core| config.node.data_dir.join(format!("core-{core}")))
}

/// Returns the directories of the cores that have other file systems than the data directory.
fn cores_elsewhere(config: &Config) -> Vec<PathBuf> {
    let device = |path: &Path| fs::metadata(path).ok().map(|about| about.dev());
    let own = device(&config.node.data_dir);
    core_dirs(config).filter(|core| device(core).is_some_and(|it| Some(it) != own)).collect()
}

/// Returns how many bytes must stay free on the data directory's file system, which has `total` bytes.
pub fn reserve_bytes(config: &Config, total: u64) -> u64 {
    let asked = config.storage.free_bytes_min;
    if asked > 0 {
        return asked.min(total / 2);
    }
    let spares = config.wal.segment_bytes * u64::try_from(config.wal.pool_min).unwrap_or(u64::MAX).min(64);
    let of_a_core = spares.saturating_add(config.limits.inflight_bytes_max);
    let memtables = 2 * config.storage.write_buffer_bytes;
    let wanted = memtables.saturating_add(u64::from(config.cores()).saturating_mul(of_a_core));
    let compaction = (total / COMPACTION_PART).min(COMPACTION_BYTES_MAX);
    wanted.saturating_add(compaction).min(total / RESERVE_PART_MAX)
}

/// Returns the limit on writes that are not flushed. On a small file system it is lower than configured: the log can
/// only shrink after a flush, so the reserve must have room for one.
pub fn write_buffer_bytes(config: &Config, total: u64) -> u64 {
    config.storage.write_buffer_bytes.min((reserve_bytes(config, total) / 3).max(8 << 20))
}

/// Decides at each check whether to refuse writes that add data, and what to do with the ballast.
#[derive(Clone, Copy, Debug)]
struct Gauge {
    reserve: u64,
    /// Size of the ballast, a part of `reserve`.
    ballast: u64,
    /// Delete the ballast below this much free space: one new segment for each core's log.
    low: u64,
    is_full: bool,
}

/// Action on the ballast file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ballast {
    Leave,
    Make,
    Remove,
}

impl Gauge {
    fn new(config: &Config, total: u64) -> Gauge {
        let reserve = reserve_bytes(config, total);
        let segments = config.wal.segment_bytes * u64::from(config.cores());
        let start = 2 * segments + START_BYTES + write_buffer_bytes(config, total);
        // Less than what remains free after the ballast is created; otherwise it would be deleted and created
        // in turn.
        let low = segments.max(reserve / 8).min(reserve / 2);
        Gauge { reserve, ballast: start.min(reserve / 2), low, is_full: false }
    }

    /// Room at which writes are accepted again. More than the reserve, to avoid flapping.
    fn enough(&self) -> u64 {
        self.reserve + self.reserve / MARGIN_PART
    }

    fn look(&mut self, free: u64, ballast: u64) -> Ballast {
        let room = free.saturating_add(ballast);
        let enough = if self.is_full { self.enough() } else { self.reserve };
        self.is_full = room < enough;
        match ballast {
            0 if free >= self.enough() && self.ballast > 0 => Ballast::Make,
            0 => Ballast::Leave,
            _ if free < self.low => Ballast::Remove,
            _ => Ballast::Leave,
        }
    }
}

/// Free space of a node, as last measured. Clones share the values.
#[derive(Clone, Default)]
pub struct Space {
    seen: Arc<Seen>,
}

#[derive(Default)]
struct Seen {
    is_full: AtomicBool,
    data_free: AtomicU64,
    log_free: AtomicU64,
    reserve: AtomicU64,
    ballast: AtomicU64,
    wanted: AtomicU64,
}

impl Space {
    /// Measures once, frees space for the start if necessary, then starts a thread that keeps measuring until the result
    /// and its clones are dropped.
    pub fn watch(config: &Config) -> io::Result<Space> {
        let space = Space::default();
        let data = config.node.data_dir.clone();
        let (mut gauge, elsewhere) = (Gauge::new(config, disk_bytes(config)?), cores_elsewhere(config));
        if !elsewhere.is_empty() {
            gauge.ballast = 0;
            release_reserve(config)?;
        }
        let mut watch = Watch {
            gauge,
            ballast: data.join(BALLAST),
            logs: core_dirs(config).map(|core| core.join("wal")).collect(),
            elsewhere,
            data,
            space: space.clone(),
        };
        watch.space.seen.reserve.store(watch.gauge.reserve, Ordering::Relaxed);
        watch.remove_hollow_ballast();
        watch.look();
        background::spawn("space".to_owned(), move || {
            loop {
                std::thread::sleep(watch.pause());
                if Arc::strong_count(&watch.space.seen) == 1 {
                    break;
                }
                watch.look();
            }
        })?;
        Ok(space)
    }

    /// True if writes that add data must be refused.
    pub fn is_full(&self) -> bool {
        self.seen.is_full.load(Ordering::Relaxed)
    }

    /// True if the logs may keep all their spare segments. The space that these take does not change the answer, given
    /// the last one.
    pub fn is_ample(&self, config: &Config, was_ample: bool) -> bool {
        let logs = config.wal.retain_bytes.saturating_mul(u64::from(config.cores()));
        let wanted = logs.saturating_mul(if was_ample { 2 } else { 6 });
        self.log_free_bytes().saturating_sub(2 * self.reserve_bytes()) > wanted
    }

    /// Returns the free bytes on the data directory's file system, or on that of a core if it has less room.
    pub fn data_free_bytes(&self) -> u64 {
        self.seen.data_free.load(Ordering::Relaxed)
    }

    /// Returns the free bytes on the logs' file system; the lowest value if the logs are on several.
    pub fn log_free_bytes(&self) -> u64 {
        self.seen.log_free.load(Ordering::Relaxed)
    }

    /// Returns how many bytes must stay free.
    pub fn reserve_bytes(&self) -> u64 {
        self.seen.reserve.load(Ordering::Relaxed)
    }

    /// Returns the free bytes below which writes are refused: the part of the reserve that the ballast does not occupy.
    pub fn free_bytes_min(&self) -> u64 {
        self.reserve_bytes().saturating_sub(self.seen.ballast.load(Ordering::Relaxed))
    }

    /// Returns the bytes that writes may still take.
    pub fn room_bytes(&self) -> u64 {
        self.data_free_bytes().saturating_sub(self.free_bytes_min())
    }

    /// True if files that only save work must give way: writes have room for less than one reserve.
    pub fn is_scarce(&self) -> bool {
        self.is_full() || self.room_bytes() < self.reserve_bytes()
    }

    /// Takes the place of a measurement in tests.
    pub fn assume(&self, free_bytes: u64, reserve_bytes: u64) {
        self.seen.data_free.store(free_bytes, Ordering::Relaxed);
        self.seen.reserve.store(reserve_bytes, Ordering::Relaxed);
    }

    /// Notes the free bytes that a refused snapshot waits for; 0 if there is none.
    pub fn set_wanted_bytes(&self, bytes: u64) {
        self.seen.wanted.store(bytes, Ordering::Relaxed);
    }

    /// See [`Self::set_wanted_bytes`].
    pub fn wanted_bytes(&self) -> u64 {
        self.seen.wanted.load(Ordering::Relaxed)
    }

    /// Returns the disk space that the history of each core may take now. What they have taken is no longer free, so all
    /// together stop at `storage.history_percent` of the room that there would be without them. They leave `wanted_bytes`
    /// to a snapshot, unless that could not fit anyway.
    pub fn history_bytes_max(&self, config: &Config, wanted_bytes: u64) -> u64 {
        let room = self.room_bytes().min(self.log_free_bytes().saturating_sub(self.free_bytes_min()));
        let percent = config.storage.history_percent;
        let share = |room: u64| (room / (100 - percent.min(99))).saturating_mul(percent);
        let could_fit = wanted_bytes <= room.saturating_add(share(room));
        share(if could_fit { room.saturating_sub(wanted_bytes) } else { room }) / u64::from(config.cores())
    }
}

/// Releases the disk space that is reserved for emergencies. The next start reserves it again.
pub fn release_reserve(config: &Config) -> io::Result<()> {
    files::remove_file(&config.node.data_dir.join(BALLAST))
}

/// Time between two attempts after an error caused by a full disk, and the number of attempts per log line.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const LOG_TRIES: u32 = 120;

/// Number of threads that wait for disk space. A file system can refuse writes although it reports free
/// space, for example when inodes, metadata space or quotas run out.
static WAITING: AtomicU64 = AtomicU64::new(0);

/// True if an error means a full disk or an exhausted quota. RocksDB reports this only in the error text.
pub fn is_lacking(error: &impl Display) -> bool {
    let text = error.to_string();
    text.contains("No space left on device") || text.contains("Disk quota exceeded")
}

/// Sleeps before the next attempt after an error caused by a full disk, and logs the error from time to time.
pub fn pause_for_room(what: &str, error: &impl Display, tries: u32) {
    if tries % LOG_TRIES == 1 {
        tracing::error!(what, %error, "the disk is full; waiting for free space; free some disk space");
    }
    std::thread::sleep(RETRY_PAUSE);
}

/// Retries an operation until it no longer fails for lack of disk space. Blocks, so call it only on threads
/// that the node can do without while the disk is full, and only for operations that have no effect when they
/// fail.
pub fn wait_for_room<T, E: Display>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let mut tries = 0;
    loop {
        match attempt() {
            Err(error) if is_lacking(&error) => {
                tries += 1;
                if tries == 1 {
                    WAITING.fetch_add(1, Ordering::Relaxed);
                }
                pause_for_room(what, &error, tries);
            }
            result => {
                if tries > 0 {
                    WAITING.fetch_sub(1, Ordering::Relaxed);
                    tracing::info!(what, "the disk has free space again");
                }
                return result;
            }
        }
    }
}

struct Watch {
    gauge: Gauge,
    data: PathBuf,
    logs: Vec<PathBuf>,
    elsewhere: Vec<PathBuf>,
    ballast: PathBuf,
    space: Space,
}

impl Watch {
    /// Returns the time until the next check.
    fn pause(&self) -> Duration {
        let is_close = self.space.data_free_bytes() < self.gauge.reserve.saturating_mul(CLOSE_RESERVES);
        if is_close { CLOSE_LOOK_PAUSE } else { LOOK_PAUSE }
    }

    /// Deletes a ballast with holes, so that it is made again. A copy has them in place of blocks that were never written.
    fn remove_hollow_ballast(&self) {
        if fs::metadata(&self.ballast).is_ok_and(|file| occupied_bytes(&file) < file.len())
            && let Err(error) = files::remove_file(&self.ballast)
        {
            let path = self.ballast.display();
            tracing::warn!(%path, %error, "the file reserves no disk space, and cannot be replaced; delete it");
        }
    }

    fn look(&mut self) {
        // If the file system cannot be queried, keep the last values.
        let Ok(space) = files::space(&self.data) else { return };
        let ballast = fs::metadata(&self.ballast).map_or(0, |file| occupied_bytes(&file));
        let others = self.elsewhere.iter().filter_map(|core| Some(files::space(core).ok()?.free));
        let free = others.fold(space.free, u64::min);
        let seen = &self.space.seen;
        seen.data_free.store(free, Ordering::Relaxed);
        let logs = self.logs.iter().filter_map(|log| Some(files::space(log).ok()?.free));
        seen.log_free.store(logs.min().unwrap_or(space.free), Ordering::Relaxed);
        let was_full = self.gauge.is_full;
        seen.ballast.store(ballast, Ordering::Relaxed);
        let order = self.gauge.look(free, ballast);
        // A leader that cannot apply must hand over its leadership, just as if the disk were reported full.
        let is_waiting = WAITING.load(Ordering::Relaxed) > 0;
        seen.is_full.store(self.gauge.is_full || is_waiting, Ordering::Relaxed);
        let (free_mib, reserve_mib) = (free >> 20, self.gauge.reserve >> 20);
        let data_dir = self.data.display();
        match (was_full, self.gauge.is_full) {
            (false, true) => tracing::error!(%data_dir, free_mib, reserve_mib,
                "the disk is nearly full; a shard refuses writes that add data when the disks of at least half of its \
                 nodes are; delete keys, free disk space, or add nodes"),
            (true, false) => {
                tracing::info!(%data_dir, free_mib, "the disk has free space again; all writes are accepted")
            }
            _ => {}
        }
        self.handle_ballast(order);
    }

    fn handle_ballast(&mut self, order: Ballast) {
        let path = self.ballast.display();
        match order {
            Ballast::Leave => {}
            Ballast::Make => {
                if let Err(error) = make(&self.ballast, self.gauge.ballast) {
                    tracing::warn!(%path, %error, "cannot reserve disk space for emergencies");
                    // The file system may lack fallocate(2): do not retry at every check.
                    self.gauge.ballast = 0;
                }
            }
            Ballast::Remove => match fs::remove_file(&self.ballast) {
                Ok(()) => {
                    tracing::error!(%path,
                        "the disk is full; released the reserved disk space; free some space now, or the node will \
                         refuse deletes too");
                }
                Err(error) => {
                    tracing::error!(%path, %error, "the disk is full, and the reserved disk space cannot be released")
                }
            },
        }
    }
}

/// Returns the disk space of a file. It is less than its length if the file has holes.
pub fn occupied_bytes(file: &fs::Metadata) -> u64 {
    (file.blocks() * 512).min(file.len())
}

/// Creates a file that occupies `bytes` of disk space.
fn make(path: &Path, bytes: u64) -> io::Result<()> {
    let draft = path.with_extension("draft");
    let allocate = || {
        let file = File::create(&draft)?;
        let length = libc::off_t::try_from(bytes).map_err(io::Error::other)?;
        // SAFETY: the file is open for the whole call, which touches no memory.
        if unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, length) } != 0 {
            return Err(io::Error::last_os_error());
        }
        if occupied_bytes(&file.metadata()?) < bytes {
            return Err(io::Error::other("the file system does not allocate space in advance"));
        }
        fs::rename(&draft, path)
    };
    allocate().inspect_err(|_| {
        // Free the blocks that were already allocated.
        let _ = fs::remove_file(&draft);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn refusals_begin_at_the_reserve_and_end_above_it_whether_or_not_the_ballast_is_there() {
        let mut gauge = Gauge { reserve: 80 * MIB, ballast: 40 * MIB, low: 10 * MIB, is_full: false };
        assert_eq!(gauge.look(200 * MIB, 0), Ballast::Make);
        assert_eq!(gauge.look(160 * MIB, 40 * MIB), Ballast::Leave);
        gauge.look(41 * MIB, 40 * MIB);
        assert!(!gauge.is_full);
        gauge.look(39 * MIB, 40 * MIB);
        assert!(gauge.is_full);
        assert_eq!(gauge.look(9 * MIB, 40 * MIB), Ballast::Remove);
        assert_eq!(gauge.look(49 * MIB, 0), Ballast::Leave);
        assert!(gauge.is_full, "the space of the ballast is no room for data");
        gauge.look(84 * MIB, 0);
        assert!(gauge.is_full);
        assert_eq!(gauge.look(85 * MIB, 0), Ballast::Make);
        assert!(!gauge.is_full);
        assert_eq!(gauge.look(45 * MIB, 40 * MIB), Ballast::Leave);
        assert!(!gauge.is_full, "making the ballast changes nothing");
    }

    #[test]
    fn the_reserve_fits_the_file_system() {
        let mut config =
            Config::parse(include_str!("../../../../ringkv.toml"), Path::new("ringkv.toml")).unwrap();
        assert_eq!(reserve_bytes(&config, 400 * MIB), 80 * MIB);
        let large = reserve_bytes(&config, 1 << 40);
        assert!(large > 10 << 30 && large < 12 << 30, "{large}");
        config.storage.free_bytes_min = 30 * MIB;
        assert_eq!(reserve_bytes(&config, 400 * MIB), 30 * MIB);
    }

    #[test]
    fn only_failures_by_lack_of_space_are_retried() {
        let mut attempts = 0;
        let result = wait_for_room("a test", || {
            attempts += 1;
            if attempts < 3 { Err(io::Error::from_raw_os_error(libc::ENOSPC)) } else { Ok(attempts) }
        });
        assert_eq!(result.unwrap(), 3);
        let result: io::Result<()> = wait_for_room("a test", || Err(io::Error::from_raw_os_error(libc::EIO)));
        assert!(result.is_err());
    }

    #[test]
    fn a_ballast_with_holes_is_allocated_again() {
        let folder = tempfile::tempdir().unwrap();
        let mut config =
            Config::parse(include_str!("../../../../ringkv.toml"), Path::new("ringkv.toml")).unwrap();
        (config.node.data_dir, config.storage.free_bytes_min) = (folder.path().to_owned(), 2 * MIB);
        let path = folder.path().join(BALLAST);
        File::create(&path).unwrap().set_len(MIB).unwrap();
        Space::watch(&config).unwrap();
        assert!(fs::metadata(&path).unwrap().blocks() * 512 >= MIB);
    }

    #[test]
    fn the_ballast_takes_up_space() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(BALLAST);
        make(&path, MIB).unwrap();
        let file = fs::metadata(&path).unwrap();
        assert_eq!(file.len(), MIB);
        assert!(file.blocks() * 512 >= MIB);
        assert!(make(&path, 1 << 60).is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "an incomplete file is removed");
    }
}
