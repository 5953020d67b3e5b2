//! Real files without io_uring: `pwrite`, then `fdatasync`, on a separate thread; with O_DIRECT, or through the page cache.
//!
//! This disk is for hosts without io_uring, for file systems that refuse O_DIRECT (in memory, some network and overlay
//! ones), and for tracing each write of the log as a system call. It needs no particular executor. It uses the same files in the
//! same format as [`DmaDisk`](super::dma::DmaDisk), so either disk opens what the other wrote.
//!
//! Invariants: a batch is reported only after an `fdatasync` of its file that began when all of the batch was
//! written. After a failed write or sync, every later one fails too, because a second sync could report
//! success for data that the first one lost.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use super::folder::{self, Folder, OpenError};
use super::transfer::SECTOR_BYTES;
use super::unfinished::{self, Fill};
use super::unreadable::read_again;
use crate::batch::WriteBatch;
use crate::config::WalConfig;
use crate::pool::SegmentTask;
use crate::read::{ReadExtent, ReadPlan};
use crate::recovery::{Recovered, Recovery, SegmentFile};
use crate::segment::{SegmentHeader, file_name, parse_file_name, parse_unfinished_name, unfinished_name};
use crate::types::{BLOCK_BYTES, SegmentId};
use crate::width::{len_of, to_u64};

/// Number of zeros written at once while filling a segment.
const FILL_BYTES: usize = 1 << 20;

/// Open segments by id, shared by the threads.
type OpenFiles = BTreeMap<SegmentId, Arc<File>>;

/// The folder of one core's WAL. Clones refer to the same disk; several tasks of one executor may call its
/// methods concurrently.
#[derive(Debug, Clone)]
pub struct BlockingDisk {
    inner: Rc<Inner>,
}

#[derive(Debug)]
struct Inner {
    folder: Folder,
    /// Open segments, by id.
    files: RefCell<OpenFiles>,
    writer: Worker<WriteJob>,
    file_worker: Worker<Job>,
    reader: Worker<Job>,
    /// Held until all threads have ended; keeps a second process out.
    _lock: File,
}

/// A thread and its queue of jobs. Dropping it waits until all jobs are done.
struct Worker<J> {
    jobs: Option<flume::Sender<J>>,
    thread: Option<JoinHandle<()>>,
}

impl<J> std::fmt::Debug for Worker<J> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.thread.fmt(f)
    }
}

impl<J: Send + 'static> Worker<J> {
    fn start(name: &str, work: impl FnOnce(flume::Receiver<J>) + Send + 'static) -> io::Result<Self> {
        let (jobs, receiver) = flume::unbounded();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || work(receiver))?;
        Ok(Self { jobs: Some(jobs), thread: Some(thread) })
    }

    fn send(&self, job: J) -> io::Result<()> {
        let jobs = self.jobs.as_ref().expect("there until it is dropped");
        jobs.send(job).map_err(|_| thread_gone())
    }
}

type Job = Box<dyn FnOnce() + Send>;

impl Worker<Job> {
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (done, answer) = flume::bounded(1);
        self.send(Box::new(move || drop(done.send(work()))))?;
        answer.recv_async().await.map_err(|_| thread_gone())?
    }
}

impl<J> Drop for Worker<J> {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // A thread that panicked has ended, too.
            let _ = thread.join();
        }
    }
}

#[derive(Debug)]
struct WriteJob {
    file: Arc<File>,
    batch: WriteBatch,
    done: flume::Sender<io::Result<()>>,
}

impl BlockingDisk {
    /// Opens a folder, creates it if it does not exist, and recovers the log in it. Blocks meanwhile.
    pub fn open(dir: &Path, config: &WalConfig, is_direct: bool) -> Result<(Self, Recovered), OpenError> {
        let (folder, lock) = folder::claim(dir, config, is_direct)?;
        let (files, segments) = folder.open_segments()?;
        let mut recovery = Recovery::new(config, segments)?;
        while let Some(request) = recovery.poll_read() {
            let (segment, offset, len) = (request.segment, request.offset_bytes, request.len_bytes);
            let bytes = folder.file_to_read(&files, segment).and_then(|file| read_at(&file, offset, len));
            let bytes = bytes.or_else(|error| read_again(&folder.dir, request, error, &mut recovery));
            recovery.on_read(&bytes.map_err(|source| folder.failed(segment, offset, source))?)?;
        }
        let recovered = recovery.finish(folder::random().map_err(|source| folder.broken(source))?)?;
        // The data that was read may be in the page cache only. It counts as flushed from now on, so it must
        // be synced.
        for segment in recovered.segments() {
            let synced = folder.file_to_read(&files, segment).and_then(|file| file.sync_data());
            synced.map_err(|source| folder.failed(segment, 0, source))?;
        }
        let writes = folder.clone();
        let writer = Worker::start("wal-write", move |jobs| write_jobs(&writes, &jobs));
        let writer = writer.map_err(|source| folder.broken(source))?;
        let start = |name| {
            Worker::<Job>::start(name, |jobs| jobs.iter().for_each(|job| job()))
                .map_err(|source| folder.broken(source))
        };
        let (file_worker, reader) = (start("wal-files")?, start("wal-read")?);
        let inner = Inner { folder, files: RefCell::new(files), writer, file_worker, reader, _lock: lock };
        Ok((Self { inner: Rc::new(inner) }, recovered))
    }

    /// Writes a batch; returns when all of it is durable. An error is fatal: the state of the disk is then
    /// unknown.
    pub async fn write(&self, batch: WriteBatch) -> io::Result<()> {
        let file = self.inner.folder.file(&self.inner.files.borrow(), batch.segment)?;
        let (done, answer) = flume::bounded(1);
        self.inner.writer.send(WriteJob { file, batch, done })?;
        answer.recv_async().await.map_err(|_| thread_gone())?
    }

    /// See [`RealDisk::run_segment_task_as`](super::RealDisk::run_segment_task_as).
    pub async fn run_segment_task_as(&self, task: &SegmentTask, fill: Fill) -> io::Result<SegmentTask> {
        if let SegmentTask::Recycle { old: gone, .. } | SegmentTask::Delete { id: gone } = task {
            self.inner.files.borrow_mut().remove(gone);
        }
        let (folder, own) = (self.inner.folder.clone(), task.clone());
        match (self.inner.file_worker.run(move || folder.run(&own, fill)).await?, task) {
            (Some(file), SegmentTask::Create { header } | SegmentTask::Recycle { header, .. }) => {
                self.inner.folder.keep_open(&mut self.inner.files.borrow_mut(), header.id, file);
            }
            (None, SegmentTask::Recycle { old, .. }) => return Ok(SegmentTask::Delete { id: *old }),
            _ => {}
        }
        Ok(task.clone())
    }

    /// Reads the extents of a plan: one buffer per extent, for [`ReadPlan::decode`].
    pub async fn read(&self, plan: &ReadPlan) -> io::Result<Vec<Vec<u8>>> {
        let (folder, files) = (self.inner.folder.clone(), self.inner.files.borrow().clone());
        let extents = plan.extents().to_vec();
        let read = move || {
            let read = |extent: &ReadExtent| {
                let file = folder.file_to_read(&files, extent.segment)?;
                read_at(&file, extent.offset_bytes, extent.len_bytes)
            };
            extents.iter().map(read).collect()
        };
        self.inner.reader.run(read).await
    }

    /// Returns the absolute path of the folder.
    pub fn dir(&self) -> &Path {
        &self.inner.folder.dir
    }
}

fn thread_gone() -> io::Error {
    io::Error::other("the I/O thread of the log ended")
}

/// The writing thread: writes all waiting batches, then syncs them together.
fn write_jobs(folder: &Folder, jobs: &flume::Receiver<WriteJob>) {
    let mut buffer = Vec::new();
    let mut failed: Option<io::Error> = None;
    while let Ok(first) = jobs.recv() {
        let mut written: BTreeMap<SegmentId, Vec<WriteJob>> = BTreeMap::new();
        for job in std::iter::once(first).chain(jobs.try_iter()) {
            if failed.is_none() {
                failed = write_one(folder, &job, &mut buffer).err();
            }
            match &failed {
                None => written.entry(job.batch.segment).or_default().push(job),
                Some(err) => answer(&job, Err(again(err))),
            }
        }
        for (segment, jobs) in written {
            if failed.is_none() {
                let path = folder.path(&file_name(segment));
                let synced = jobs[0].file.sync_data();
                failed = synced.err().map(|err| describe(&err, &format!("{}: syncing", path.display())));
            }
            for job in &jobs {
                answer(job, failed.as_ref().map_or(Ok(()), |err| Err(again(err))));
            }
        }
    }
}

fn write_one(folder: &Folder, job: &WriteJob, buffer: &mut Vec<u8>) -> io::Result<()> {
    let batch = &job.batch;
    let bytes = aligned(buffer, batch.len_bytes);
    batch.encode_into(bytes);
    job.file.write_all_at(bytes, batch.offset_bytes).map_err(|err| {
        let path = folder.path(&file_name(batch.segment));
        describe(&err, &format!("{}: writing {} at offset {}", path.display(), batch.id, batch.offset_bytes))
    })
}

fn answer(job: &WriteJob, result: io::Result<()>) {
    // If the executor is gone, the result has no receiver, so the write is never reported as durable.
    let _ = job.done.send(result);
}

/// Copies an error for the other writes that it affects: whichever of them is reported first must explain
/// what happened.
fn again(err: &io::Error) -> io::Error {
    io::Error::new(err.kind(), err.to_string())
}

/// Adds the place to an error of the same kind.
fn describe(err: &io::Error, place: &str) -> io::Error {
    io::Error::new(err.kind(), format!("{place}: {err}"))
}

impl Folder {
    fn run(&self, task: &SegmentTask, fill: Fill) -> io::Result<Option<Arc<File>>> {
        match task {
            SegmentTask::Create { header } => {
                self.create(header, fill).and_then(|()| self.name(header)).map(Some)
            }
            SegmentTask::Recycle { old, header } => {
                unfinished::recycle(&self.dir, *old, header.id)?.then(|| self.name(header)).transpose()
            }
            SegmentTask::Delete { id } => unfinished::delete(&self.dir, *id).map(|()| None),
        }
    }

    /// Makes the file of a new segment, under its unfinished name.
    fn create(&self, header: &SegmentHeader, fill: Fill) -> io::Result<()> {
        let path = self.path(&unfinished_name(header.id));
        let result = match unfinished::create(&self.dir, header, fill) {
            Ok(true) => self.open(&path).and_then(|file| write_zeros(&file, header.segment_bytes)),
            ready => ready.map(drop),
        };
        if result.is_err() {
            // Give the space back: on a full disk, other files may need it more.
            folder::remove(&path)?;
        }
        result
    }

    /// Writes the header of an unfinished file, and gives it its final name. Each step is durable before the next, so
    /// that a file called `.wal` always has its own valid header.
    fn name(&self, header: &SegmentHeader) -> io::Result<Arc<File>> {
        let unfinished = self.path(&unfinished_name(header.id));
        let (file, mut buffer) = (self.open(&unfinished)?, Vec::new());
        let block = aligned(&mut buffer, BLOCK_BYTES);
        block.copy_from_slice(&header.encode());
        file.write_all_at(block, 0)?;
        file.sync_data()?;
        std::fs::rename(unfinished, self.path(&file_name(header.id)))?;
        folder::sync(&self.dir)?;
        Ok(Arc::new(file))
    }

    /// Opens every segment and removes the unfinished files that a crash left.
    fn open_segments(&self) -> Result<(OpenFiles, Vec<SegmentFile>), OpenError> {
        let (mut files, mut segments) = (OpenFiles::new(), Vec::new());
        for name in folder::names(&self.dir).map_err(|source| self.broken(source))? {
            let path = self.path(&name);
            if parse_unfinished_name(&name).is_some() {
                std::fs::remove_file(&path).map_err(|source| OpenError::File { path, offset: 0, source })?;
                continue;
            }
            let Some(id) = parse_file_name(&name) else { continue };
            let opened = self.open(&path).and_then(|file| {
                folder::await_former_writes(&file)?;
                // After a failed sync, the page cache may have data that count as written, but never reached the disk.
                // SAFETY: the descriptor is open for the whole call, which takes no pointer.
                unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
                Ok((file.metadata()?.len(), file))
            });
            let (bytes, file) = opened.map_err(|source| self.failed(id, 0, source))?;
            self.keep_open(&mut files, id, Arc::new(file));
            segments.push(SegmentFile { id, bytes });
        }
        Ok((files, segments))
    }

    fn file_to_read(&self, files: &OpenFiles, segment: SegmentId) -> io::Result<Arc<File>> {
        files
            .get(&segment)
            .cloned()
            .map_or_else(|| self.options().open(self.path(&file_name(segment))).map(Arc::new), Ok)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        self.options().write(true).open(path)
    }

    fn options(&self) -> OpenOptions {
        File::options().read(true).custom_flags(if self.is_direct { libc::O_DIRECT } else { 0 }).clone()
    }
}

/// Returns a part of `buffer` that suits direct I/O. The buffer grows as needed.
fn aligned(buffer: &mut Vec<u8>, len: usize) -> &mut [u8] {
    buffer.resize(buffer.len().max(len + BLOCK_BYTES), 0);
    let start = buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
    &mut buffer[start..start + len]
}

/// Fills a file with zeros that are really written.
fn write_zeros(file: &File, bytes: u64) -> io::Result<()> {
    let mut buffer = Vec::new();
    let zeros = aligned(&mut buffer, FILL_BYTES.min(len_of(bytes)));
    let mut at = 0;
    while at < bytes {
        let len = zeros.len().min(len_of(bytes - at));
        file.write_all_at(&zeros[..len], at)?;
        at += to_u64(len);
    }
    file.sync_data()
}

/// Reads up to `len` bytes at `offset`; fewer where the file ends.
pub(super) fn read_at(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut buffer = Vec::new();
    let (bytes, mut at) = (aligned(&mut buffer, len), 0);
    // Only the end of the file stops a read within a sector, and a direct read could not continue there.
    while at < len && (at == 0 || (offset + to_u64(at)).is_multiple_of(to_u64(SECTOR_BYTES))) {
        match file.read_at(&mut bytes[at..], offset + to_u64(at)) {
            Ok(0) => break,
            Ok(n) => at += n,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    Ok(bytes[..at].to_vec())
}
