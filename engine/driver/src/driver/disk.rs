//! The core's log on real files. Each batch, segment task or read is a task of its own, so that several are
//! in flight.
//!
//! A new segment is filled with zeros at low load, because that makes each later write faster. Under heavy load it is only
//! allocated, because the zeros would double the bytes that the log writes.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use net::transport::runtime;
use raft::{Entry, FetchId, LogReadError};
use wal::disk::real::RealRead;
use wal::disk::{Fill, RealDisk};
use wal::{ReadPlan, SegmentTask, WriteBatch};

use super::inbox::Inbox;
use super::log_ring::LogRing;
use crate::config::Config;
use crate::convert;
use crate::core::{Event, ReplicaId};
use crate::host::fatal::{self, Reason};
use crate::width::u64_of;

/// The files of the log, and the inbox for completions.
#[derive(Clone)]
pub(super) struct Disk {
    disk: RealDisk,
    dir: PathBuf,
    inbox: Rc<Inbox>,
    /// Without it, `disk` writes the batches: it has a thread for that, or the kernel has refused the ring.
    ring: Option<Rc<LogRing>>,
    writing: Rc<Cell<usize>>,
    /// Number of operations in progress that use glommio's I/O.
    in_glommio: Rc<Cell<usize>>,
    load: Rc<RefCell<Load>>,
    /// Time at which the last failure of a segment task was logged.
    logged_at: Rc<Cell<Option<Instant>>>,
}

/// Time between two log messages about failed segment tasks.
const LOG_PAUSE: Duration = Duration::from_secs(30);
/// Number of failed reads after which the data counts as lost, and the pause between them.
const READ_ATTEMPTS: u32 = 4;
const READ_PAUSE: Duration = Duration::from_secs(1);
/// Period for which the log's writes are counted, and the bytes from which that is heavy load.
const LOAD_PERIOD: Duration = Duration::from_secs(1);
const HEAVY_BYTES_MIN: u64 = 8 << 20;
/// Batches up to this size are not counted. A single client can reach the rate of heavy load with them, and they lose the
/// most on a segment without zeros.
const SMALL_BATCH_BYTES_MAX: u64 = 8 << 10;

impl Disk {
    pub fn new(disk: RealDisk, dir: PathBuf, inbox: Rc<Inbox>, config: &Config) -> Disk {
        let warn = |error: &io::Error| {
            tracing::warn!(%error, "cannot create an io_uring for the log, so writes take more CPU time; check the limits \
                on locked memory and open files");
        };
        let wants_ring = matches!(disk, RealDisk::Direct(_));
        let ring = wants_ring.then(|| LogRing::start(config.cores()).inspect_err(warn).ok()).flatten();
        let load = Rc::new(RefCell::new(Load::new(Instant::now())));
        Disk {
            disk,
            dir,
            inbox,
            ring,
            writing: Rc::default(),
            in_glommio: Rc::default(),
            load,
            logged_at: Rc::default(),
        }
    }

    /// True if log writes are in flight.
    pub fn is_writing(&self) -> bool {
        self.writing.get() > 0
    }

    /// True while an operation depends on glommio's event loop.
    pub(crate) fn needs_glommio(&self) -> bool {
        self.in_glommio.get() > 0
    }

    async fn in_glommio<T>(&self, operation: impl Future<Output = T>) -> T {
        self.in_glommio.update(|count| count + 1);
        let result = operation.await;
        self.in_glommio.update(|count| count - 1);
        result
    }

    /// Writes a batch. A failure ends the process, because the content of the disk is then unknown:
    /// acknowledging later writes would lose data.
    pub fn write(&self, batch: WriteBatch) {
        let this = self.clone();
        self.writing.set(self.writing.get() + 1);
        self.load.borrow_mut().count(u64_of(batch.len_bytes), Instant::now());
        runtime::spawn(async move {
            let id = batch.id;
            let written = this.write_batch(batch).await;
            this.writing.set(this.writing.get() - 1);
            match written {
                Ok(()) => this.inbox.push(Event::WalWritten { batch: id }),
                Err(source) => fatal::abort(Reason::WalWrite { dir: this.dir, source }),
            }
        })
        .detach();
    }

    async fn write_batch(&self, batch: WriteBatch) -> io::Result<()> {
        let (RealDisk::Direct(disk), Some(ring)) = (&self.disk, &self.ring) else {
            return self.in_glommio(self.disk.write(batch)).await;
        };
        let (file, id, offset) = (disk.file(batch.segment)?, batch.id, batch.offset_bytes);
        let written = ring.write(&*file, offset, batch.len_bytes, move |room| batch.encode_into(room)).await;
        written.map_err(|error| {
            io::Error::new(error.kind(), format!("writing {id} at offset {offset}: {error}"))
        })
    }

    /// Creates, recycles or deletes a segment. Creating a segment in advance may fail on a full disk. No
    /// acknowledged write depends on it, and the core decides what to try next.
    pub fn segment(&self, task: SegmentTask) {
        let this = self.clone();
        let fill = self.load.borrow_mut().fill(Instant::now());
        runtime::spawn(async move {
            let error = match this.in_glommio(this.disk.run_segment_task_as(&task, fill)).await {
                Ok(done) => return this.inbox.push(Event::SegmentDone { task: done }),
                Err(error) => error,
            };
            if this.logged_at.get().is_none_or(|at| at.elapsed() >= LOG_PAUSE) {
                this.logged_at.set(Some(Instant::now()));
                tracing::error!(dir = %this.dir.display(), %error,
                    "cannot create a log segment, trying again; free space on the disk of the log, or writes stop when \
                     the existing segments are full");
            }
            this.inbox.push(Event::SegmentFailed { task });
        })
        .detach();
    }

    /// Reads entries from the log.
    pub fn read(&self, replica: ReplicaId, fetch: FetchId, plan: ReadPlan) {
        let this = self.clone();
        runtime::spawn(async move {
            let result = this.fetch(&plan).await;
            this.inbox.push(Event::EntriesRead { replica, fetch, result });
        })
        .detach();
    }

    /// Reads the extents of a plan. Returns no buffers if their data is lost, and an error if another attempt may succeed.
    pub(crate) async fn read_or_lose(&self, plan: &ReadPlan) -> Result<Vec<RealRead>, LogReadError> {
        for attempt in 0..READ_ATTEMPTS {
            if attempt > 0 {
                runtime::sleep(READ_PAUSE).await;
            }
            let error = match self.in_glommio(self.disk.read(plan)).await {
                Ok(buffers) => return Ok(buffers),
                // A scrub may read a segment while it is freed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => error,
            };
            tracing::warn!(dir = %self.dir.display(), %error, "cannot read the log; check the disk");
            let passing = [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EAGAIN, libc::EINTR];
            if error.raw_os_error().is_some_and(|code| passing.contains(&code)) {
                return Err(LogReadError::Unavailable);
            }
        }
        Ok(Vec::new())
    }

    async fn fetch(&self, plan: &ReadPlan) -> Result<Vec<Entry>, LogReadError> {
        let corrupt = match plan.decode(&self.read_or_lose(plan).await?) {
            Ok(entries) => return Ok(entries.into_iter().map(convert::raft_entry).collect()),
            Err(corrupt) => corrupt,
        };
        tracing::error!(dir = %self.dir.display(), error = %corrupt,
            "entries of the log are damaged; other replicas or a snapshot must replace them; check the disk");
        plan.extents().iter().for_each(|extent| self.inbox.push(Event::DamagedSegment(extent.segment)));
        Err(LogReadError::Compacted)
    }
}

/// The bytes that the log wrote in the current [`LOAD_PERIOD`] and in the one before it.
struct Load {
    period_start: Instant,
    bytes: u64,
    bytes_before: u64,
}

impl Load {
    fn new(now: Instant) -> Load {
        Load { period_start: now, bytes: 0, bytes_before: 0 }
    }

    fn count(&mut self, bytes: u64, now: Instant) {
        let elapsed = now.duration_since(self.period_start);
        if elapsed >= 2 * LOAD_PERIOD {
            *self = Load::new(now);
        } else if elapsed >= LOAD_PERIOD {
            *self = Load { bytes_before: self.bytes, ..Load::new(self.period_start + LOAD_PERIOD) };
        }
        if bytes > SMALL_BATCH_BYTES_MAX {
            self.bytes += bytes;
        }
    }

    /// Chooses how to prepare a new segment. A burst counts at once, without waiting for the end of its period.
    fn fill(&mut self, now: Instant) -> Fill {
        self.count(0, now);
        if self.bytes.max(self.bytes_before) >= HEAVY_BYTES_MIN { Fill::Allocate } else { Fill::Zeros }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_get_zeros_except_under_heavy_load() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut load = Load::new(start);
        for millis in (0..10_000).step_by(100) {
            load.count(HEAVY_BYTES_MIN / 12, at(millis));
            assert_eq!(load.fill(at(millis)), Fill::Zeros, "steady low load, at {millis} ms");
        }
        load.count(HEAVY_BYTES_MIN, at(10_100));
        assert_eq!(load.fill(at(10_100)), Fill::Allocate, "a burst");
        assert_eq!(load.fill(at(11_900)), Fill::Allocate, "a pause");
        assert_eq!(load.fill(at(12_000)), Fill::Zeros, "idle");
        load.count(HEAVY_BYTES_MIN, at(12_100));
        assert_eq!(load.fill(at(60_000)), Fill::Zeros, "long after a burst");
        (0..4000).for_each(|_| load.count(SMALL_BATCH_BYTES_MAX, at(60_500)));
        assert_eq!(load.fill(at(60_500)), Fill::Zeros, "many small batches");
    }
}
