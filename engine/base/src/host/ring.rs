//! Reads of files through io_uring or Linux AIO: many at a time, from one thread.
//!
//! A direct read must begin and end at a multiple of the file's alignment, so it covers a little more than was asked for:
//!
//! ```text
//! file     |     ·····|··········|···       |       ·  the bytes that were asked for
//! buffer   └skip┘└───────bytes──────┘       ┘
//! ```

mod aio;
mod queue;

use std::alloc::{self, Layout};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::Arc;

use crate::width::{u64_of, usize_of};
pub use queue::{BUSY_PAUSE, Kind, Operation, Queue, Waiting};

/// Limit on the memory that a core's executor uses for reads of values: buffers, answers and waiting reads.
pub const CORE_MEMORY_BYTES: usize = 20 << 20;
/// Limits on the memory of a thread that reads ahead for commands: for the buffers of [its reads](groups), and for their keys
/// and results.
pub(crate) const AHEAD_BUFFER_BYTES: usize = 512 << 10;
pub const AHEAD_RESULT_BYTES: usize = 512 << 10;

/// Alignment of all buffers, and of direct reads if the kernel does not report one.
const PAGE_BYTES: usize = 4096;
/// Limits on the reads that [`read_all`] has in flight. A larger read is in flight alone.
const THREAD_READS_MAX: u32 = 128;
const THREAD_BYTES_MAX: usize = 4 << 20;
/// Bytes of unused buffers that a ring keeps, for each read that it may have in flight.
const SPARE_BYTES_PER_READ: usize = 2 * PAGE_BYTES;
/// Limit on one request to the kernel; a longer read takes several.
const REQUEST_BYTES_MAX: usize = 1 << 30;
/// Number of interruptions after which a read fails.
const RETRIES_MAX: u8 = 100;

/// A file that is open for reading.
#[derive(Debug)]
pub struct OpenFile {
    /// Shared with the reads in flight.
    file: Arc<File>,
    /// Reads begin and end at multiples of this; 1 with the page cache.
    alignment: usize,
}

impl OpenFile {
    /// Opens a file. With `direct`, reads bypass the page cache if the file system allows that. May block.
    pub fn open(path: &Path, direct: bool) -> io::Result<OpenFile> {
        let file = File::open(path)?;
        // SAFETY: the call gets no memory, and the descriptor is open.
        let set = |flags: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) } == 0;
        // Only the owner of a file may leave its access time as it is.
        let flags = if set(libc::O_NOATIME) { libc::O_NOATIME } else { 0 };
        let alignment =
            direct.then(|| direct_alignment(&file)).flatten().filter(|_| set(flags | libc::O_DIRECT));
        Ok(OpenFile { file: Arc::new(file), alignment: alignment.unwrap_or(1) })
    }

    pub fn descriptor(&self) -> libc::c_int {
        self.file.as_raw_fd()
    }

    /// Fills `buffer` from the page cache, and returns false if that lacks any of the bytes, or on any error. The file must
    /// not be direct.
    pub fn read_cached(&self, offset: u64, buffer: &mut [MaybeUninit<u8>]) -> bool {
        let Ok(offset) = libc::off_t::try_from(offset) else { return false };
        let room = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        // SAFETY: the call writes only to the buffer, which is borrowed exclusively.
        let count = unsafe { libc::preadv2(self.descriptor(), &raw const room, 1, offset, libc::RWF_NOWAIT) };
        usize::try_from(count) == Ok(buffer.len())
    }

    /// Reads `bytes` from `offset` on, and blocks meanwhile. Fails with `UnexpectedEof` if the file ends before.
    pub fn read(&self, offset: u64, bytes: usize) -> io::Result<impl AsRef<[u8]> + use<>> {
        let mut read = Read::new(self, offset, bytes, Buffer::new);
        loop {
            let (at, room, length) = read.rest();
            let at = libc::off_t::try_from(at).map_err(|_| io::ErrorKind::InvalidInput)?;
            // SAFETY: `room` has space for `length` bytes, and nothing else refers to them.
            let count = unsafe { libc::pread(self.file.as_raw_fd(), room.cast(), length, at) };
            if let Some(result) = read.advance(usize::try_from(count).map_err(|_| io::Error::last_os_error()))
            {
                return result.map(|()| read);
            }
        }
    }
}

/// Returns the alignment for direct reads of a file; `None` if it allows none.
fn direct_alignment(file: &File) -> Option<usize> {
    // SAFETY: the structure consists of integers.
    let mut status: libc::statx = unsafe { std::mem::zeroed() };
    let (fd, mask) = (file.as_raw_fd(), libc::STATX_DIOALIGN);
    // SAFETY: the call reads the empty path, and writes only the structure.
    let result = unsafe {
        libc::syscall(libc::SYS_statx, fd, c"".as_ptr(), libc::AT_EMPTY_PATH, mask, &raw mut status)
    };
    // Linux reports the alignment from version 6.1 on, and not for all file systems.
    if result != 0 || status.stx_mask & mask == 0 {
        return Some(PAGE_BYTES);
    }
    let (in_file, in_memory) = (usize_of(status.stx_dio_offset_align), usize_of(status.stx_dio_mem_align));
    (in_file > 0 && in_memory <= PAGE_BYTES).then_some(in_file.max(in_memory))
}

/// Receives the position of a read in a list, and its result. Returns whether to continue.
type Each<'a> = dyn FnMut(usize, io::Result<&[u8]>) -> ControlFlow<()> + 'a;

thread_local! {
    /// The ring of [`read_all`], while it is not in use.
    static IDLE_RING: Cell<Option<Ring>> = const { Cell::new(None) };
}

/// Carries out reads (file, offset, bytes), many at a time, and blocks meanwhile. Calls `each` once for each read, in any
/// order, until it breaks. Without a ring, one read follows the other.
pub fn read_all(reads: &[(&OpenFile, u64, usize)], each: &mut Each<'_>) {
    let ring = || {
        IDLE_RING.take().or_else(|| Queue::for_reads(THREAD_READS_MAX, Waiting::Allowed).map(Ring::new).ok())
    };
    if let Some(ring) = read_through((reads.len() > 1).then(ring).flatten(), reads, each) {
        IDLE_RING.set(Some(ring));
    }
}

/// Divides reads into groups whose buffers fit into `AHEAD_BUFFER_BYTES`. A larger read is alone in its group.
pub fn groups<T>(reads: &[T], bytes_of: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    let buffer_bytes = move |read: &T| bytes_of(read).next_multiple_of(PAGE_BYTES) + PAGE_BYTES;
    let mut used_bytes = 0;
    reads.chunk_by(move |last, next| {
        used_bytes += buffer_bytes(last);
        let fits = used_bytes + buffer_bytes(next) <= AHEAD_BUFFER_BYTES;
        if !fits {
            used_bytes = 0;
        }
        fits
    })
}

/// Like [`read_all`]. Returns the ring, with nothing in flight and no buffers, unless it has failed.
fn read_through(ring: Option<Ring>, reads: &[(&OpenFile, u64, usize)], each: &mut Each<'_>) -> Option<Ring> {
    let mut is_done = vec![false; reads.len()];
    if let Some(mut ring) = ring {
        let (mut next, mut bytes_in_flight, mut flow) = (0, 0, ControlFlow::Continue(()));
        loop {
            while let Some(&(file, offset, bytes)) = reads.get(next).filter(|_| flow.is_continue())
                && (ring.queue.is_idle()
                    || ring.queue.room() > 0 && bytes_in_flight + bytes <= THREAD_BYTES_MAX)
            {
                ring.push(file, offset, bytes, next);
                (next, bytes_in_flight) = (next + 1, bytes_in_flight + bytes);
            }
            if ring.queue.is_idle() {
                ring.spare_room_bytes += ring.spares.drain(..).map(|spare| spare.bytes()).sum::<usize>();
                return Some(ring);
            }
            if ring.queue.wait().is_err() {
                break;
            }
            ring.reap(|position, result| {
                bytes_in_flight -= reads[position].2;
                is_done[position] = true;
                if flow.is_continue() {
                    flow = each(position, result);
                }
            });
        }
        flow.continue_value()?;
    }
    let mut rest = reads.iter().enumerate().filter(|(position, _)| !is_done[*position]);
    let _ = rest.try_for_each(|(position, &(file, offset, bytes))| match file.read(offset, bytes) {
        Ok(data) => each(position, Ok(data.as_ref())),
        Err(error) => each(position, Err(error)),
    });
    None
}

/// Reads in flight. Call [`Ring::push`] for each, then [`Queue::submit`], and later [`Ring::reap`] and `submit` again: a
/// read may need several requests.
pub struct Ring {
    /// The reads, with their tokens.
    pub queue: Queue<(Read, usize)>,
    spares: Vec<Buffer>,
    /// Bytes that `spares` may still take.
    spare_room_bytes: usize,
}

impl Ring {
    /// Takes an idle queue.
    pub fn new(queue: Queue<(Read, usize)>) -> Ring {
        Ring { spare_room_bytes: queue.room() * SPARE_BYTES_PER_READ, queue, spares: Vec::new() }
    }

    /// Adds a read, whose result will come with `token`. There must be room.
    pub fn push(&mut self, file: &OpenFile, offset: u64, bytes: usize, token: usize) {
        let read = Read::new(file, offset, bytes, |bytes| self.buffer(bytes));
        self.request(read, token);
    }

    /// Calls `each` with the token and the result of every read that has ended.
    pub fn reap(&mut self, mut each: impl FnMut(usize, io::Result<&[u8]>)) {
        while let Some(((mut read, token), count)) = self.queue.pop() {
            let Some(result) = read.advance(count) else {
                self.request(read, token);
                continue;
            };
            each(token, result.map(|()| read.as_ref()));
            if let Some(rest) = self.spare_room_bytes.checked_sub(read.buffer.bytes()) {
                self.spare_room_bytes = rest;
                self.spares.push(read.buffer);
            }
        }
    }

    /// Queues the request for the rest of a read.
    fn request(&mut self, mut read: Read, token: usize) {
        let (offset, start, length) = read.rest();
        let length = u32::try_from(length).expect("at most REQUEST_BYTES_MAX");
        let kind = if read.is_repeated { Kind::RepeatedRead } else { Kind::Read };
        let operation = Operation { kind, file: read.file.as_raw_fd(), offset, start, length };
        // SAFETY: the read owns its buffer, which is on the heap, and its file.
        unsafe { self.queue.push(&operation, (read, token)) };
    }

    /// Returns the buffer that was used last, if its size fits. So the spares follow the size of the values.
    fn buffer(&mut self, bytes: usize) -> Buffer {
        let spare = self.spares.pop().inspect(|spare| self.spare_room_bytes += spare.bytes());
        let fits = |spare: &Buffer| (bytes..bytes + 2 * PAGE_BYTES).contains(&spare.bytes());
        spare.filter(fits).unwrap_or_else(|| Buffer::new(bytes))
    }
}

/// One read, and its progress.
pub struct Read {
    file: Arc<File>,
    alignment: usize,
    /// The position in the file of the buffer's first byte.
    start: u64,
    /// The part of the buffer that was asked for: `skip..end`.
    skip: usize,
    end: usize,
    /// Bytes at the start of the buffer that are read. Aligned, until they include `end`.
    filled: usize,
    /// True after the first request. That one [may read little or nothing](Kind::Read), and the same request would do so again.
    is_repeated: bool,
    retries: u8,
    buffer: Buffer,
}

impl Read {
    /// `buffer` returns one of at least the given size.
    fn new(file: &OpenFile, offset: u64, bytes: usize, buffer: impl FnOnce(usize) -> Buffer) -> Read {
        let (file, alignment) = (file.file.clone(), file.alignment);
        let skip = usize_of(offset % u64_of(alignment));
        let end = skip.checked_add(bytes).expect("a read fits into memory");
        let buffer = buffer(end.next_multiple_of(alignment));
        let start = offset - u64_of(skip);
        Read { file, alignment, start, skip, end, filled: 0, is_repeated: false, retries: 0, buffer }
    }

    /// Returns the next request: the position in the file, the place in the buffer, and the length.
    fn rest(&mut self) -> (u64, *mut u8, usize) {
        let aligned_end = self.end.next_multiple_of(self.alignment);
        assert!(self.filled <= aligned_end && aligned_end <= self.buffer.bytes());
        let room = self.buffer.start.as_ptr().wrapping_add(self.filled);
        (self.start + u64_of(self.filled), room, (aligned_end - self.filled).min(REQUEST_BYTES_MAX))
    }

    /// Takes the number of bytes that a request has read. Returns `None` if another request is needed.
    fn advance(&mut self, count: io::Result<usize>) -> Option<io::Result<()>> {
        let has_waited = std::mem::replace(&mut self.is_repeated, true);
        match count {
            Ok(count) if self.filled + count >= self.end => {
                self.filled += count;
                Some(Ok(()))
            }
            // Only the end of the file stops a waiting read within a block.
            Ok(count) if count < self.alignment && has_waited => {
                Some(Err(io::ErrorKind::UnexpectedEof.into()))
            }
            Ok(count) => {
                self.filled += count - count % self.alignment;
                None
            }
            Err(error) => {
                self.retries += 1;
                let passes = matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN));
                (!passes || self.retries == RETRIES_MAX).then_some(Err(error))
            }
        }
    }
}

impl AsRef<[u8]> for Read {
    fn as_ref(&self) -> &[u8] {
        assert!(self.filled >= self.end, "the read is complete");
        // SAFETY: the kernel has written these bytes, and a complete read has no request in flight.
        &(unsafe { std::slice::from_raw_parts(self.buffer.start.as_ptr(), self.end) })[self.skip..]
    }
}

/// Whole pages of memory, not initialized.
struct Buffer {
    start: NonNull<u8>,
    layout: Layout,
}

impl Buffer {
    fn new(bytes: usize) -> Buffer {
        let layout = Layout::from_size_align(bytes.max(1), PAGE_BYTES).expect("a read fits into memory");
        let layout = layout.pad_to_align();
        // SAFETY: the size is not 0.
        let start = NonNull::new(unsafe { alloc::alloc(layout) });
        Buffer { start: start.unwrap_or_else(|| alloc::handle_alloc_error(layout)), layout }
    }

    fn bytes(&self) -> usize {
        self.layout.size()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: the memory was allocated with this layout.
        unsafe { alloc::dealloc(self.start.as_ptr(), self.layout) };
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::OwnedFd;

    use super::*;

    /// Ends within a block.
    const FILE_BYTES: usize = (5 << 20) + 100;

    /// Returns a ring in io_uring, and one in Linux AIO.
    fn rings(depth: u32, waiting: Waiting) -> [Ring; 2] {
        [Queue::on_uring(depth), Queue::on_aio(depth, waiting)].map(|queue| Ring::new(queue.unwrap()))
    }

    /// Returns the contents of a file, and the file opened in both ways.
    fn files() -> (Vec<u8>, [OpenFile; 2]) {
        let pattern: Vec<u8> = (0..=250).collect();
        let mut data = pattern.repeat(FILE_BYTES / pattern.len() + 1);
        data.truncate(FILE_BYTES);
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&data).unwrap();
        (data, [true, false].map(|direct| OpenFile::open(file.path(), direct).unwrap()))
    }

    /// Returns reads of all kinds; the last three reach past the end of the file.
    fn ranges() -> Vec<(usize, usize)> {
        let mut ranges: Vec<_> = (0..100).map(|number| (number * 4133, 4096 + number)).collect();
        ranges.extend([(0, 0), (511, 2), (4096, 4096), (1, FILE_BYTES - 1), (FILE_BYTES - 1, 1)]);
        ranges.extend([(FILE_BYTES - 1, 2), (FILE_BYTES - 20_000, 30_000), (2 * FILE_BYTES, 1)]);
        ranges
    }

    fn reads(file: &OpenFile) -> Vec<(&OpenFile, u64, usize)> {
        ranges().into_iter().map(|(offset, bytes)| (file, u64_of(offset), bytes)).collect()
    }

    #[test]
    fn each_read_returns_its_bytes_once_with_and_without_a_ring() {
        let ((data, files), ranges) = (files(), ranges());
        let ways = || rings(8, Waiting::Allowed).map(Some).into_iter().chain([None]);
        for (file, ring) in files.iter().flat_map(|file| ways().map(move |ring| (file, ring))) {
            let (mut calls, has_ring) = (vec![0; ranges.len()], ring.is_some());
            let ring = read_through(ring, &reads(file), &mut |position, result| {
                let (offset, bytes) = ranges[position];
                let expected = data.get(offset..offset + bytes).ok_or(io::ErrorKind::UnexpectedEof);
                assert!(result.map_err(|error| error.kind()) == expected, "{bytes} bytes at {offset}");
                calls[position] += 1;
                ControlFlow::Continue(())
            });
            assert_eq!(calls, vec![1; ranges.len()]);
            let is_clean = |ring: Ring| {
                let spare_bytes: usize = ring.spares.iter().map(Buffer::bytes).sum();
                ring.queue.is_idle() && spare_bytes + ring.spare_room_bytes == 8 * SPARE_BYTES_PER_READ
            };
            assert_eq!(ring.map(is_clean), has_ring.then_some(true));
        }
    }

    #[test]
    fn a_break_leaves_nothing_for_the_next_call() {
        let (data, [file, _]) = files();
        let mut calls = 0;
        read_all(&reads(&file), &mut |_, _| {
            // A callback may read as well.
            read_all(&reads(&file)[..2], &mut |_, result| result.map(|_| ControlFlow::Continue(())).unwrap());
            calls += 1;
            ControlFlow::Break(())
        });
        read_all(&[(&file, 7, 3), (&file, 7, 3)], &mut |_, result| {
            assert_eq!(result.unwrap(), &data[7..10]);
            calls += 1;
            ControlFlow::Continue(())
        });
        assert_eq!(calls, 3);
    }

    #[test]
    fn a_short_read_of_the_page_cache_is_a_miss() {
        let (_, [_, file]) = files();
        for offset in [FILE_BYTES - 50, FILE_BYTES] {
            assert!(!file.read_cached(u64_of(offset), &mut [MaybeUninit::uninit(); 100]), "{offset}");
        }
    }

    #[test]
    fn groups_of_reads_fit_the_buffers_of_a_thread() {
        let lengths = |reads: &[usize]| Vec::from_iter(groups(reads, |bytes| *bytes).map(<[usize]>::len));
        assert_eq!(lengths(&[1100; 130]), [64, 64, 2]);
        assert_eq!(lengths(&[1, 1 << 20, 300 << 10, 1, 300 << 10]), [1, 1, 2, 1]);
    }

    #[test]
    fn an_idle_thread_keeps_no_buffers() {
        let (_, [file, _]) = files();
        let reads = [(&file, 0, 3), (&file, 9000, 3)];
        let [ring, _] = rings(2, Waiting::Allowed);
        let ring = read_through(Some(ring), &reads, &mut |_, _| ControlFlow::Continue(())).unwrap();
        assert_eq!((ring.spares.len(), ring.spare_room_bytes), (0, 2 * SPARE_BYTES_PER_READ));
    }

    #[test]
    fn a_read_outlives_its_file_and_signals_its_end() {
        for ring in rings(2, Waiting::Allowed) {
            let (data, [file, _]) = files();
            assert_eq!(read_alone(ring, file, 5000).unwrap(), data[5000..5100]);
        }
    }

    /// Reads 100 bytes as an executor does, after closing the file.
    fn read_alone(mut ring: Ring, file: OpenFile, offset: usize) -> io::Result<Vec<u8>> {
        let (mut notifier, mut reaped) = (File::from(ring.queue.notifier().unwrap()), None);
        ring.push(&file, u64_of(offset), 100, 42);
        drop(file);
        while reaped.is_none() {
            assert!(ring.queue.submit().unwrap());
            notifier.read_exact(&mut [0; 8]).unwrap();
            ring.reap(|token, result| reaped = Some((token, result.map(<[u8]>::to_vec))));
        }
        reaped.filter(|(token, _)| *token == 42 && ring.queue.is_idle()).unwrap().1
    }

    #[test]
    fn aio_fails_a_read_for_which_an_executor_would_wait() {
        let (empty, _writer) = io::pipe().unwrap();
        let unreadable = File::options().write(true).open("/dev/null").unwrap();
        for file in [File::from(OwnedFd::from(empty)), unreadable] {
            let [_, ring] = rings(2, Waiting::Never);
            assert!(read_alone(ring, OpenFile { file: Arc::new(file), alignment: 1 }, 0).is_err());
        }
    }

    #[test]
    fn dropping_a_ring_waits_for_its_reads() {
        let (mut pipe, mut writer) = io::pipe().unwrap();
        let file = File::from(OwnedFd::from(pipe.try_clone().unwrap()));
        let [mut ring, _] = rings(2, Waiting::Never);
        ring.push(&OpenFile { file: Arc::new(file), alignment: 1 }, 0, 3, 0);
        writer.write_all(b"firstrest").unwrap();
        drop((ring, writer));
        let mut rest = String::new();
        pipe.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "strest");
    }

    #[test]
    fn only_a_request_that_has_waited_finds_the_end_of_a_file() {
        let file = OpenFile { file: Arc::new(tempfile::tempfile().unwrap()), alignment: 4096 };
        let mut read = Read::new(&file, 0, 4096, Buffer::new);
        assert!(read.advance(Ok(1024)).is_none());
        assert!(read.is_repeated && matches!(read.rest(), (0, _, 4096)));
        assert_eq!(read.advance(Ok(1024)).unwrap().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn an_interrupted_or_short_read_continues_at_a_block() {
        let file = OpenFile { file: Arc::new(tempfile::tempfile().unwrap()), alignment: 512 };
        let error = |code| Err(io::Error::from_raw_os_error(code));
        let mut read = Read::new(&file, 1000, 4096, Buffer::new);
        assert!(matches!(read.rest(), (512, _, 4608)));
        for count in [error(libc::EINTR), Ok(1100), error(libc::EAGAIN)] {
            assert!(read.advance(count).is_none());
        }
        assert!(matches!(read.rest(), (1536, _, 3584)));
        assert!(read.advance(error(libc::EIO)).unwrap().is_err());
        assert!((0..RETRIES_MAX).any(|_| read.advance(error(libc::EAGAIN)).is_some()), "retries are limited");
    }
}
