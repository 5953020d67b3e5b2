//! Verifies the files of a core that belong to no storage engine: its log with the history, the small files, and its snapshots.
//!
//! A pass begins on request, and whenever the time of day enters another half of `storage.scrub_interval_s`. So restarts do not
//! put it off, although no position is saved.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use net::transport::runtime;

use super::{Driver, Transfers, snapshots};
use crate::data_dir::identity::DataDir;
use crate::data_dir::snapshot::PinnedSnapshot;
use crate::host::background::{self, Rest};
use crate::host::files;
use crate::store::ValueFileStats;
use crate::width::u64_of;

/// Time between two looks for a request.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause after a read of the log has failed for another reason than damage.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Least pause after a read.
const READ_REST: Rest = Rest::new(1, Duration::from_secs(10));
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
    pub(crate) fn add_to(&self, mut stats: ValueFileStats) -> ValueFileStats {
        let oldest = crate::lock(&self.verified_at).values().min().copied();
        stats.scrub_age_s = stats.scrub_age_s.max(oldest.map_or(0, |at| at.elapsed().as_secs()));
        stats.scrubbed_bytes += self.bytes.load(Ordering::Relaxed);
        stats
    }
}

impl Driver {
    /// Runs the passes of this core.
    pub(super) async fn keep_scrubbing(self: Rc<Self>) {
        self.core.borrow_mut().scrub.is_served = true;
        let mut begun = (self.scrub_period(), Instant::now());
        loop {
            crate::lock(&self.mesh.node.scrubs.verified_at).insert(self.mesh.core, begun.1);
            while !self.take_scrub_request() && self.scrub_period() == begun.0 {
                runtime::sleep(PAUSE).await;
            }
            begun = (self.scrub_period(), Instant::now());
            self.scrub_log().await;
            self.scrub_small_files().await;
            self.scrub_snapshots().await;
            self.core.borrow_mut().scrub.is_hurried = false;
        }
    }

    /// Returns the number of the current half of the interval.
    fn scrub_period(&self) -> Option<u64> {
        let half_s = self.config.storage.scrub_interval_s.div_ceil(2);
        let phase = (self.config.node.id % PHASES * 23 + u64::from(self.mesh.core)) % PHASES;
        let now_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        (now_s + half_s / PHASES * phase).checked_div(half_s)
    }

    fn take_scrub_request(&self) -> bool {
        let scrub = &mut self.core.borrow_mut().scrub;
        scrub.is_hurried = std::mem::take(&mut scrub.is_requested);
        scrub.is_hurried
    }

    /// Pauses after a read, so that `all_bytes` take a quarter of the interval. For an operator, the pause is as long as the read.
    async fn pause_scrub(&self, begun: Instant, bytes: u64, all_bytes: u64) {
        self.mesh.node.scrubs.bytes.fetch_add(bytes, Ordering::Relaxed);
        let quarter_s = (self.config.storage.scrub_interval_s / 4).max(1);
        let bytes_per_s = (all_bytes / quarter_s).max(BYTES_PER_S_MIN);
        let due = begun + Duration::from_millis(bytes * 1000 / bytes_per_s);
        runtime::sleep(READ_REST.after(begun.elapsed())).await;
        while Instant::now() < due && !self.core.borrow().scrub.is_busy() {
            runtime::sleep(PAUSE.min(due.saturating_duration_since(Instant::now()))).await;
        }
    }

    async fn scrub_log(&self) {
        let log = self.core.borrow().scrub.wal.clone();
        let (mut pass, all_bytes) = (log.borrow().begin_scrub(), log.borrow().disk_bytes());
        loop {
            let (plan, begun) = (log.borrow().plan_scrub(&mut pass), Instant::now());
            let Some(plan) = plan else { return };
            let read = self.disk.read_or_lose(&plan).await;
            let Ok(buffers) = read else {
                runtime::sleep(RETRY_PAUSE).await;
                continue;
            };
            let found = log.borrow().on_scrubbed(&mut pass, buffers.first().map_or(&[][..], AsRef::as_ref));
            drop(buffers);
            if let Some((segment, offset, why)) = found {
                tracing::error!(core = self.mesh.core, file = %wal::file_name(segment), offset, why,
                    "a segment of the log is damaged; releasing it; check the disk");
                self.core.borrow_mut().scrub.note_damaged(segment);
            }
            self.pause_scrub(begun, u64_of(plan.extents()[0].len_bytes), all_bytes).await;
        }
    }

    async fn scrub_small_files(self: &Rc<Self>) {
        let (core, data) = (self.mesh.core, self.data.clone());
        let held = Vec::from_iter(self.store.snapshot_stores.all().iter().map(|(shard, it)| (*shard, it.0)));
        let replica_dirs = self.store.replica_dirs();
        let work = move || {
            held.into_iter().for_each(|held| replica_dirs.repair_roster(held, false));
            repair_files(&data, core);
            core == 0 && data.is_map_damaged()
        };
        if self.on_scrub_thread(work).await == Some(true) {
            tracing::error!("the saved cluster map is damaged; writing it again; check the disk");
            self.save_map_again();
        }
    }

    /// Deletes the kept snapshots that are damaged. A transfer verifies the others. None is pinned during the pauses.
    async fn scrub_snapshots(&self) {
        let mut kept = Vec::new();
        for store in self.store.snapshot_stores.each() {
            kept.extend(store.kept_manifests().into_iter().map(|manifest| (store.clone(), manifest)));
        }
        let all_bytes: u64 = kept.iter().map(|(_, manifest)| manifest.bytes()).sum();
        for (store, manifest) in kept {
            for (number, file) in manifest.files.iter().enumerate() {
                let Some(snapshot) = store.lend((manifest.meta.index, manifest.meta.term)) else { break };
                let (store, transfers, begun) = (store.clone(), self.transfers.clone(), Instant::now());
                let work = move || {
                    if is_intact(&snapshot, number, &transfers).map_or_else(|it| is_damage(&it), |it| !it) {
                        snapshots::discard_if_damaged(&store, &snapshot);
                    }
                };
                self.on_scrub_thread(work).await;
                self.pause_scrub(begun, file.bytes, all_bytes).await;
            }
        }
    }

    async fn on_scrub_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = flume::bounded(1);
        if let Err(error) =
            background::spawn(format!("scrub-{}", self.mesh.core), move || _ = done.send(work()))
        {
            tracing::warn!(%error, "cannot verify a file: starting a thread failed");
        }
        result.recv_async().await.ok()
    }
}

fn repair_files(data: &DataDir, core: u32) {
    match data.repair_files(core) {
        Ok(repaired) => repaired.iter().for_each(|path| {
            tracing::error!(path = %path.display(), "a file was damaged, and is written again; check the disk");
        }),
        Err(error) => {
            tracing::warn!(core, %error, "cannot verify the files IDENTITY and OWNER; check the disk")
        }
    }
}

fn is_intact(snapshot: &PinnedSnapshot, file: usize, transfers: &Transfers) -> io::Result<bool> {
    // The snapshot may have been deleted, and taken again with other files.
    let Some(listed) = snapshot.manifest().files.get(file) else { return Ok(true) };
    let (mut reader, mut buffer, mut crc32c) = (snapshot.read(file, 0)?, vec![0; READ_BYTES], 0);
    while let bytes @ 1.. = reader.read(&mut buffer)? {
        crc32c = crc32c::crc32c_append(crc32c, &buffer[..bytes]);
        transfers.pace_reading(bytes);
    }
    Ok(crc32c == listed.crc32c)
}

/// False for the errors of a host that is short of resources, and of a replica that is being removed.
fn is_damage(error: &io::Error) -> bool {
    files::is_damage(error) || matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
}
