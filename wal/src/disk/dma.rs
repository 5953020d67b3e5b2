//! Real files through glommio: O_DIRECT | O_DSYNC over preallocated extents.
//!
//! Over extents that were written before, Linux turns such a write into a single FUA write. Over merely allocated
//! ones, it also costs a journal commit; [`Fill`] chooses between the two for a new file. One batch is one
//! io_uring write from one buffer of the executor's registered arena. Give the executor
//! (`LocalExecutorBuilder::io_memory`) at least `inflight_max` times `batch_bytes_max`, or batches use
//! unregistered memory.
//!
//! Invariants: one process per folder (a lock file); everything that [`DmaDisk::open`] recovered is durable
//! when it returns, even if a killed predecessor never saw its writes complete; and no write of the
//! predecessor is still in progress, because each segment is locked, and opening it waits for its lock.
//!
//! Invariant: no read or write uses glommio's polled ring. A polled request may not wait, so the kernel repeats one that the
//! disk cannot take whole: on Linux 6.1, forever.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::path::Path;
use std::rc::Rc;

use glommio::GlommioError;
use glommio::io::{DmaFile, OpenOptions, ReadResult};

use super::folder::{self, Folder, OpenError};
use super::transfer::Transfer;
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

/// Number of zeros written at once while filling a segment: small enough not to delay a batch.
const FILL_BYTES: usize = 1 << 20;
/// Number of reads in flight during recovery, so that the disk works while records are checked.
const READS_AHEAD: usize = 4;
/// Number of extents of a plan that are read at the same time.
const EXTENTS_AT_ONCE: usize = 32;

/// Reads of consecutive extents that recovery will probably ask for.
type ReadAhead = VecDeque<(ReadExtent, glommio::Task<io::Result<DmaRead>>)>;

/// The folder of one core's WAL. Clones refer to the same disk; several tasks of one executor may call its
/// methods concurrently.
#[derive(Debug, Clone)]
pub struct DmaDisk {
    inner: Rc<Inner>,
}

#[derive(Debug)]
struct Inner {
    folder: Folder,
    /// Open segments, by id.
    files: RefCell<BTreeMap<SegmentId, Rc<DmaFile>>>,
    /// Held as long as the disk exists; keeps a second process out.
    _lock: File,
}

/// The data of one extent of a plan.
#[derive(Debug, Clone)]
pub struct DmaRead(Parts);

#[derive(Debug, Clone)]
enum Parts {
    One(ReadResult),
    /// A copy of the data of several requests.
    Joined(Vec<u8>),
}

impl AsRef<[u8]> for DmaRead {
    fn as_ref(&self) -> &[u8] {
        match &self.0 {
            Parts::One(read) => read,
            Parts::Joined(bytes) => bytes,
        }
    }
}

impl DmaDisk {
    /// Opens a folder, creates it if it does not exist, and recovers the log in it. Call this before the executor opens any
    /// other `DmaFile` on that device: glommio decides with the first one whether to poll.
    pub async fn open(dir: &Path, config: &WalConfig) -> Result<(Self, Recovered), OpenError> {
        let (folder, lock) = folder::claim(dir, config, true)?;
        let disk = Self { inner: Rc::new(Inner { folder, files: RefCell::default(), _lock: lock }) };
        let folder = &disk.inner.folder;
        // glommio polls a device unless its trial read of the first file there fails, and has no other switch. The kernel
        // refuses to read a file that is open only for writing.
        let unreadable = OpenOptions::new().write(true).dma_open(folder.path(folder::LOCK_NAME)).await;
        drop(unreadable.map_err(|source| folder.broken(plain(source)))?);
        let files = disk.open_segments().await?;
        let mut recovery = Recovery::new(config, files)?;
        let mut ahead = ReadAhead::new();
        while let Some(request) = recovery.poll_read() {
            let extent = ReadExtent {
                segment: request.segment,
                offset_bytes: request.offset_bytes,
                len_bytes: request.len_bytes,
            };
            let bytes = disk.read_ahead(extent, &mut ahead).await.or_else(|error| {
                read_again(disk.dir(), request, error, &mut recovery)
                    .map(|bytes| DmaRead(Parts::Joined(bytes)))
            });
            let bytes = bytes.map_err(|source| folder.failed(extent.segment, extent.offset_bytes, source))?;
            recovery.on_read(bytes.as_ref())?;
        }
        finish_reads(&mut ahead).await;
        let recovered = recovery.finish(folder::random().map_err(|source| folder.broken(source))?)?;
        // A write that was in progress when a process was killed may have been read from the drive's cache.
        // It counts as flushed from now on, so it must be synced.
        disk.sync_segments(recovered.segments()).await?;
        Ok((disk, recovered))
    }

    /// Writes a batch; returns when all of it is durable. An error is fatal: the state of the disk is then
    /// unknown, and a second attempt could report success for data that the first one lost.
    pub async fn write(&self, batch: WriteBatch) -> io::Result<()> {
        let file = self.file(batch.segment)?;
        let mut buffer = file.alloc_dma_buffer(batch.len_bytes);
        batch.encode_into(&mut buffer.as_bytes_mut()[..batch.len_bytes]);
        let (offset, id) = (batch.offset_bytes, batch.id);
        drop(batch);
        write_all(&file, Rc::new(buffer), offset).await.map_err(|err| {
            let path = self.inner.folder.dir.display();
            io::Error::new(err.kind(), format!("{path}: writing {id} at offset {offset}: {err}"))
        })
    }

    /// See [`RealDisk::run_segment_task_as`](super::RealDisk::run_segment_task_as).
    pub async fn run_segment_task_as(&self, task: &SegmentTask, fill: Fill) -> io::Result<SegmentTask> {
        let header = match *task {
            SegmentTask::Create { header } => {
                self.create(header, fill).await?;
                header
            }
            SegmentTask::Recycle { old, header } => {
                self.close(old).await;
                if !self.in_folder(move |dir| unfinished::recycle(dir, old, header.id)).await? {
                    return Ok(SegmentTask::Delete { id: old });
                }
                header
            }
            SegmentTask::Delete { id } => {
                self.close(id).await;
                return self.in_folder(move |dir| unfinished::delete(dir, id)).await.map(|()| task.clone());
            }
        };
        self.name(&header).await.map(|()| task.clone())
    }

    /// Reads the extents of a plan: one buffer per extent, for [`ReadPlan::decode`].
    pub async fn read(&self, plan: &ReadPlan) -> io::Result<Vec<DmaRead>> {
        let mut buffers = Vec::with_capacity(plan.extents().len());
        for extents in plan.extents().chunk_by(|one, next| one.segment == next.segment) {
            let file = self.file_to_read(extents[0].segment).await?;
            for extents in extents.chunks(EXTENTS_AT_ONCE) {
                let start =
                    |extent: &ReadExtent| glommio::spawn_local(read_extent(Rc::clone(&file), *extent));
                for read in Vec::from_iter(extents.iter().map(start)) {
                    buffers.push(read.await);
                }
            }
        }
        buffers.into_iter().collect()
    }

    /// Returns the absolute path of the folder.
    pub fn dir(&self) -> &Path {
        &self.inner.folder.dir
    }

    async fn file_to_read(&self, segment: SegmentId) -> io::Result<Rc<DmaFile>> {
        match self.file(segment) {
            Ok(file) => Ok(file),
            Err(_) => {
                DmaFile::open(self.inner.folder.path(&file_name(segment))).await.map(Rc::new).map_err(plain)
            }
        }
    }

    /// Reads an extent for recovery, and starts to read the following ones.
    async fn read_ahead(&self, extent: ReadExtent, ahead: &mut ReadAhead) -> io::Result<DmaRead> {
        if ahead.front().is_some_and(|(expected, _)| *expected != extent) {
            finish_reads(ahead).await;
        }
        // Recovery first reads only the head of each file.
        let count = if extent.offset_bytes == 0 { 1 } else { READS_AHEAD };
        for position in ahead.len()..count {
            let offset_bytes = extent.offset_bytes + to_u64(position * extent.len_bytes);
            let (disk, next) = (self.clone(), ReadExtent { offset_bytes, ..extent });
            let read = async move { read_extent(disk.file_to_read(next.segment).await?, next).await };
            ahead.push_back((next, glommio::spawn_local(read)));
        }
        ahead.pop_front().expect("at least one read was started").1.await
    }

    /// Syncs segments at the same time, so that they share the flushes of the drive's cache.
    async fn sync_segments(&self, segments: impl Iterator<Item = SegmentId>) -> Result<(), OpenError> {
        let start = |segment| {
            let disk = self.clone();
            let sync = async move { disk.file_to_read(segment).await?.fdatasync().await.map_err(plain) };
            (segment, glommio::spawn_local(sync))
        };
        let mut result = Ok(());
        for (segment, sync) in segments.map(start).collect::<Vec<_>>() {
            result = result.and(sync.await.map_err(|source| self.inner.folder.failed(segment, 0, source)));
        }
        result
    }

    /// Makes the file of a new segment, under its unfinished name.
    async fn create(&self, header: SegmentHeader, fill: Fill) -> io::Result<()> {
        let path = self.inner.folder.path(&unfinished_name(header.id));
        let result = match self.in_folder(move |dir| unfinished::create(dir, &header, fill)).await {
            Ok(true) => self.fill(&path, header.segment_bytes).await,
            ready => ready.map(drop),
        };
        if result.is_err() {
            // Give the space back: on a full disk, other files may need it more.
            self.in_folder(move |_| folder::remove(&path)).await?;
        }
        result
    }

    /// Fills a file with zeros that are really written.
    async fn fill(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let file = OpenOptions::new().read(true).write(true).dma_open(path).await.map_err(plain)?;
        let chunk = FILL_BYTES.min(len_of(bytes));
        let mut zeros = file.alloc_dma_buffer(chunk);
        zeros.as_bytes_mut().fill(0);
        let zeros = Rc::new(zeros);
        let mut at = 0;
        while at < bytes {
            let left = len_of(bytes - at);
            if left >= chunk {
                write_all(&file, Rc::clone(&zeros), at).await?;
            } else {
                let mut rest = file.alloc_dma_buffer(left);
                rest.as_bytes_mut().fill(0);
                write_all(&file, Rc::new(rest), at).await?;
            }
            at += to_u64(left.min(chunk));
        }
        file.fdatasync().await.map_err(plain)?;
        file.close().await.map_err(plain)
    }

    /// Writes the header of an unfinished file, and gives it its final name. Each step is durable before the next, so
    /// that a file called `.wal` always has its own valid header.
    async fn name(&self, header: &SegmentHeader) -> io::Result<()> {
        let file = open_durable(&self.inner.folder.path(&unfinished_name(header.id))).await?;
        folder::lock(&file, libc::LOCK_SH)?;
        let mut block = file.alloc_dma_buffer(BLOCK_BYTES);
        block.as_bytes_mut().copy_from_slice(&header.encode());
        write_all(&file, Rc::new(block), 0).await?;
        file.rename(self.inner.folder.path(&file_name(header.id))).await.map_err(plain)?;
        self.in_folder(folder::sync).await?;
        self.inner.folder.keep_open(&mut self.inner.files.borrow_mut(), header.id, Rc::new(file));
        Ok(())
    }

    /// Closes a segment before its name is removed. In the other order, closing would free its blocks on the executor.
    async fn close(&self, segment: SegmentId) {
        let file = self.inner.files.borrow_mut().remove(&segment);
        if let Some(file) = file.and_then(Rc::into_inner) {
            // All writes were durable when they completed, so an error loses nothing.
            let _ = file.close().await;
        }
    }

    /// Runs blocking work on the folder, on another thread.
    async fn in_folder<T: Send + 'static>(&self, work: impl FnOnce(&Path) -> T + Send + 'static) -> T {
        let dir = self.inner.folder.dir.clone();
        glommio::executor().spawn_blocking(move || work(&dir)).await
    }

    /// Opens every segment and removes the unfinished files that a crash left.
    async fn open_segments(&self) -> Result<Vec<SegmentFile>, OpenError> {
        let (folder, mut segments) = (&self.inner.folder, Vec::new());
        for name in folder::names(&folder.dir).map_err(|source| folder.broken(source))? {
            if parse_unfinished_name(&name).is_some() {
                let path = folder.path(&name);
                std::fs::remove_file(&path).map_err(|source| OpenError::File { path, offset: 0, source })?;
            }
            let Some(id) = parse_file_name(&name) else { continue };
            let open = async {
                let file = open_durable(&folder.path(&name)).await?;
                folder::await_former_writes(&file)?;
                let bytes = file.file_size().await.map_err(plain)?;
                io::Result::Ok((file, bytes))
            };
            let (file, bytes) = open.await.map_err(|source| folder.failed(id, 0, source))?;
            folder.keep_open(&mut self.inner.files.borrow_mut(), id, Rc::new(file));
            segments.push(SegmentFile { id, bytes });
        }
        Ok(segments)
    }

    /// Returns the file of a segment, for a caller that writes batches through an io_uring of its own. A completed write
    /// to it is durable.
    pub fn file(&self, segment: SegmentId) -> io::Result<Rc<DmaFile>> {
        self.inner.folder.file(&self.inner.files.borrow(), segment)
    }
}

async fn read_extent(file: Rc<DmaFile>, extent: ReadExtent) -> io::Result<DmaRead> {
    let (mut transfer, mut joined) = (Transfer::new(extent.len_bytes), Vec::new());
    while let Some(part) = transfer.next_part() {
        let count = match file.read_at_aligned(extent.offset_bytes + to_u64(part.start), part.len()).await {
            Ok(read) if read.len() == extent.len_bytes => return Ok(DmaRead(Parts::One(read))),
            Ok(read) => {
                joined.extend_from_slice(&read);
                Ok(read.len())
            }
            Err(err) => Err(plain(err)),
        };
        transfer.advance(count).await?;
    }
    Ok(DmaRead(Parts::Joined(joined)))
}

/// Waits for reads that are not needed, because they keep their files open and locked.
async fn finish_reads(ahead: &mut ReadAhead) {
    for (_, read) in ahead.drain(..) {
        let _ = read.await;
    }
}

async fn open_durable(path: &Path) -> io::Result<DmaFile> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).custom_flags(libc::O_DSYNC);
    options.dma_open(path).await.map_err(plain)
}

/// Writes the whole buffer, with as many requests as it takes.
async fn write_all(file: &DmaFile, buffer: Rc<glommio::io::DmaBuffer>, offset: u64) -> io::Result<()> {
    let mut transfer = Transfer::new(buffer.len());
    while let Some(part) = transfer.next_part() {
        let at = offset + to_u64(part.start);
        let count = if part.len() == buffer.len() {
            file.write_rc_at(Rc::clone(&buffer), at).await
        } else {
            let mut copy = file.alloc_dma_buffer(part.len());
            copy.as_bytes_mut().copy_from_slice(&buffer.as_bytes()[part]);
            file.write_at(copy, at).await
        };
        transfer.advance(count.map_err(plain)).await?;
    }
    transfer.finish_write()
}

/// Converts glommio's error to a system error with the same errno.
fn plain(err: GlommioError<()>) -> io::Error {
    match err {
        GlommioError::IoError(err) => err,
        GlommioError::EnhancedIoError { source, .. } => source,
        other => io::Error::other(other.to_string()),
    }
}
