//! Verifies the files of a core that belong to no storage engine: its log with the history, the small files, and its snapshots.
//!
//! A pass begins on request, and whenever the time of day enters another half of `storage.scrub_interval_s`. So restarts do not
//! put it off, although no position is saved.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use super::snapshot_stores::SnapshotStores;
use super::{Driver, snapshots};
use crate::data_dir::identity::DataDir;
use crate::data_dir::snapshot::PinnedSnapshot;
use crate::host::background;
use crate::store::ValueFileStats;
use crate::width::u64_of;

/// Time between two looks for a request.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause after a read of the log has failed for another reason than damage.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
const BYTES_PER_S_MIN: u64 = 1 << 20;
const READ_BYTES: usize = 1 << 20;
/// The passes of different nodes and cores begin at one of so many times.
const PHASES: u64 = 61;

/// The figures of all cores.
#[derive(Default)]
pub(super) struct Scrubs {
    bytes: AtomicU64,
    /// By core: the beginning of its last complete pass, or else its start.
    verified_at: Mutex<BTreeMap<u32, Instant>>,
}

impl Scrubs {
    /// Adds the figures to those of the storage engines.
    pub fn add_to(&self, mut stats: ValueFileStats) -> ValueFileStats {
        let oldest = crate::lock(&self.verified_at).values().min().copied();
        stats.scrub_age_s = stats.scrub_age_s.max(oldest.map_or(0, |at| at.elapsed().as_secs()));
        stats.scrubbed_bytes += self.bytes.load(Ordering::Relaxed);
        stats
    }

    fn count(&self, bytes: usize) {
        self.bytes.fetch_add(u64_of(bytes), Ordering::Relaxed);
    }
}

impl Driver {
    /// Runs the passes of this core.
    pub(super) async fn keep_scrubbing(self: Rc<Self>) {
        let mut begun = (self.scrub_period(), Instant::now());
        loop {
            crate::lock(&self.mesh.node.scrubs.verified_at).insert(self.mesh.core, begun.1);
            while !self.take_scrub_request() && self.scrub_period() == begun.0 {
                glommio::timer::sleep(PAUSE).await;
            }
            begun = (self.scrub_period(), Instant::now());
            self.scrub_log().await;
            self.scrub_files().await;
            self.core.borrow_mut().scrub.is_hurried = false;
        }
    }

    /// Returns the number of the current half of the interval.
    fn scrub_period(&self) -> Option<u64> {
        let half_s = self.config.added().scrub_interval_s.div_ceil(2);
        let phase = (self.config.node.id % PHASES * 23 + u64::from(self.mesh.core)) % PHASES;
        let now_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        (now_s + half_s / PHASES * phase).checked_div(half_s)
    }

    fn take_scrub_request(&self) -> bool {
        let scrub = &mut self.core.borrow_mut().scrub;
        scrub.is_hurried = std::mem::take(&mut scrub.is_requested);
        scrub.is_hurried
    }

    /// Verifies the log within a quarter of the interval. For an operator, it pauses only as long as it works.
    async fn scrub_log(&self) {
        let log = self.core.borrow().scrub.wal.clone();
        let quarter_s = (self.config.added().scrub_interval_s / 4).max(1);
        let bytes_per_s = (log.borrow().disk_bytes() / quarter_s).max(BYTES_PER_S_MIN);
        let mut pass = log.borrow().begin_scrub();
        loop {
            let (plan, begun) = (log.borrow().plan_scrub(&mut pass), Instant::now());
            let Some(plan) = plan else { return };
            let read = self.disk.read_or_lose(&plan).await;
            let Ok(buffers) = read else {
                glommio::timer::sleep(RETRY_PAUSE).await;
                continue;
            };
            let bytes: &[u8] = buffers.first().map_or(&[][..], AsRef::as_ref);
            let found = log.borrow().on_scrubbed(&mut pass, bytes);
            if let Some((segment, offset, why)) = found {
                tracing::error!(core = self.mesh.core, file = %wal::file_name(segment), offset, why,
                    "a segment of the log is damaged; releasing it; check the disk");
                self.core.borrow_mut().scrub.note_damaged(segment);
            }
            self.mesh.node.scrubs.count(bytes.len());
            let routine = Duration::from_micros(u64_of(bytes.len()) * 1_000_000 / bytes_per_s);
            drop(buffers);
            let is_hurried = self.core.borrow().scrub.is_busy();
            glommio::timer::sleep(if is_hurried { begun.elapsed() } else { routine }).await;
        }
    }

    /// Verifies the other files, on a thread of its own.
    async fn scrub_files(self: &Rc<Self>) {
        let (core, data, node) = (self.mesh.core, self.data.clone(), self.mesh.node.clone());
        let (stores, transfers) = (self.store.snapshot_stores.clone(), self.transfers.clone());
        // The channel closes when the work is done.
        let (damaged_map, reports) = flume::unbounded();
        let work = move || {
            repair_files(&data, core);
            if core == 0 && data.is_map_damaged() {
                let _ = damaged_map.send(());
            }
            verify_snapshots(&stores, &|bytes| {
                node.scrubs.count(bytes);
                transfers.pace_reading(bytes);
            });
            drop(damaged_map);
        };
        if let Err(error) = background::spawn(format!("scrub-{core}"), work) {
            tracing::warn!(%error, "cannot verify the snapshots: starting a thread failed");
        }
        while reports.recv_async().await.is_ok() {
            tracing::error!("the saved cluster map is damaged; writing it again; check the disk");
            self.save_map_again();
        }
    }
}

fn repair_files(data: &DataDir, core: u32) {
    match data.repair_files(core) {
        Ok(repaired) => repaired.iter().for_each(|path| {
            tracing::error!(path = %path.display(), "a file was damaged, and is written again; check the disk");
        }),
        Err(error) => tracing::warn!(core, %error, "cannot verify the files IDENTITY and OWNER; check the disk"),
    }
}

/// Deletes the damaged snapshots. Calls `pace` with the number of bytes after each read.
fn verify_snapshots(stores: &SnapshotStores, pace: &dyn Fn(usize)) {
    for store in stores.each() {
        for meta in store.list() {
            let Some(snapshot) = store.lend((meta.index, meta.term)) else { continue };
            let mut files = 0..snapshot.manifest().files.len();
            if !files.all(|file| is_intact(&snapshot, file, pace).unwrap_or(false)) {
                snapshots::discard_if_damaged(&store, &snapshot);
            }
        }
    }
}

fn is_intact(snapshot: &PinnedSnapshot, file: usize, pace: &dyn Fn(usize)) -> io::Result<bool> {
    let (mut reader, mut buffer, mut crc32c) = (snapshot.read(file, 0)?, vec![0; READ_BYTES], 0);
    while let bytes @ 1.. = reader.read(&mut buffer)? {
        crc32c = crc32c::crc32c_append(crc32c, &buffer[..bytes]);
        pace(bytes);
    }
    Ok(crc32c == snapshot.manifest().files[file].crc32c)
}
