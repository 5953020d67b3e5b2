//! The io_uring for the batches of a core's log. Unlike the rings of glommio, it takes a write at once, and reports its end
//! while the executor [waits in epoll](net::transport::readiness::wait_directly).

use std::cell::RefCell;
use std::io;
use std::os::fd::AsRawFd;
use std::rc::Rc;

use glommio::io::DmaBuffer;
use net::transport::readiness::Notifier;
use net::transport::runtime;
use wal::disk::Transfer;

use crate::host;
use crate::host::ring::{BUSY_PAUSE, Kind, Operation, Queue};
use crate::width::u64_of;

/// The highest `wal.inflight_max`.
const DEPTH: u32 = 64;
/// The buffers that are registered, which spares the kernel pinning their pages for each write. Further and larger batches
/// use other memory.
const BUFFERS: u16 = 3;
const BUFFER_BYTES: usize = 1 << 20;

pub(super) struct LogRing {
    queue: RefCell<Queue<Write>>,
    /// The registered buffers that are not in use.
    spares: RefCell<Vec<Buffer>>,
}

struct Buffer {
    memory: DmaBuffer,
    /// Its index in the kernel, if it is registered.
    index: Option<u16>,
}

struct Write {
    buffer: Buffer,
    ended: flume::Sender<(Buffer, io::Result<usize>)>,
}

impl LogRing {
    /// Creates the ring of one of a node's `cores`, and starts the task that reaps it.
    pub fn start(cores: u32) -> io::Result<Rc<LogRing>> {
        let mut queue = Queue::on_uring(DEPTH)?;
        let notifier = Notifier::watch(queue.notifier()?)?;
        // With a low limit, the buffers could take the locked memory that further rings need.
        let spares = if host::may_register_buffers(cores) { register(&queue) } else { Vec::new() };
        let ring = Rc::new(LogRing { queue: RefCell::new(queue), spares: RefCell::new(spares) });
        runtime::spawn(ring.clone().reap(notifier)).detach();
        Ok(ring)
    }

    /// Writes `bytes`, which `fill` provides, to a file. The offset and the length are whole blocks.
    pub async fn write(
        &self,
        file: &impl AsRawFd,
        offset: u64,
        bytes: usize,
        fill: impl FnOnce(&mut [u8]),
    ) -> io::Result<()> {
        // The messages of this turn leave first, because a commit must also wait for a follower's write.
        runtime::yield_now().await;
        let spare = self.spares.borrow_mut().pop_if(|_| bytes <= BUFFER_BYTES);
        let mut buffer =
            spare.unwrap_or_else(|| Buffer { memory: glommio::allocate_dma_buffer(bytes), index: None });
        fill(&mut buffer.memory.as_bytes_mut()[..bytes]);
        let mut transfer = Transfer::new(bytes);
        while let Some(part) = transfer.next_part() {
            let count;
            (buffer, count) = self.write_part(file, offset + u64_of(part.start), buffer, part).await?;
            transfer.advance(count).await?;
        }
        self.spares.borrow_mut().extend(buffer.index.map(|_| buffer));
        transfer.finish_write()
    }

    /// Makes one request. Returns the buffer, and the kernel's answer: the number of bytes written.
    async fn write_part(
        &self,
        file: &impl AsRawFd,
        offset: u64,
        mut buffer: Buffer,
        part: std::ops::Range<usize>,
    ) -> io::Result<(Buffer, io::Result<usize>)> {
        let length = u32::try_from(part.len()).map_err(io::Error::other)?;
        let (file, start) = (file.as_raw_fd(), buffer.memory.as_bytes_mut()[part].as_mut_ptr());
        let operation =
            Operation { kind: Kind::Write { buffer_index: buffer.index }, file, offset, start, length };
        let (ended, result) = flume::bounded(1);
        // SAFETY: the write owns its buffer, which is on the heap.
        unsafe { self.queue.borrow_mut().push(&operation, Write { buffer, ended }) };
        while !self.queue.borrow_mut().submit()? {
            runtime::sleep(BUSY_PAUSE).await;
        }
        result.recv_async().await.map_err(io::Error::other)
    }

    async fn reap(self: Rc<Self>, mut notifier: Notifier) {
        loop {
            notifier.wait().await;
            while let Some((Write { buffer, ended }, count)) = self.queue.borrow_mut().pop() {
                let _ = ended.send((buffer, count));
            }
        }
    }
}

/// Returns registered buffers; none if the kernel refuses them.
fn register(queue: &Queue<Write>) -> Vec<Buffer> {
    let buffer = |index| Buffer { memory: glommio::allocate_dma_buffer(BUFFER_BYTES), index: Some(index) };
    let mut buffers: Vec<Buffer> = (0..BUFFERS).map(buffer).collect();
    let place = |it: &mut Buffer| libc::iovec {
        iov_base: it.memory.as_bytes_mut().as_mut_ptr().cast(),
        iov_len: BUFFER_BYTES,
    };
    let places: Vec<_> = buffers.iter_mut().map(place).collect();
    // SAFETY: a write names only the index of its own buffer.
    unsafe { queue.register(&places) }.map_or(Vec::new(), |()| buffers)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use wal::BLOCK_BYTES;

    use super::*;
    use crate::driver::executor::{run_client, together};

    #[test]
    fn concurrent_writes_of_any_size_reach_their_places() {
        const ROOM: usize = 2 * BUFFER_BYTES;
        let bytes_of = |number: u8| [BLOCK_BYTES, BUFFER_BYTES, ROOM][usize::from(number) % 3];
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let file = temporary.reopen().unwrap();
        let work = async move || {
            let shared = Rc::new((LogRing::start(1).unwrap(), file));
            let write = |number: u8| {
                let (shared, offset) = (shared.clone(), u64_of(usize::from(number) * ROOM));
                async move {
                    shared
                        .0
                        .write(&shared.1, offset, bytes_of(number), |it| it.fill(number + 1))
                        .await
                        .unwrap()
                }
            };
            together((0..6).map(write)).await;
            together((6..12).map(write)).await;
        };
        run_client(work).unwrap();
        let part = |number| [vec![number + 1; bytes_of(number)], vec![0; ROOM - bytes_of(number)]].concat();
        assert!(std::fs::read(temporary.path()).unwrap() == (0..12).flat_map(part).collect::<Vec<_>>());
    }

    #[test]
    fn the_ring_takes_all_batches_that_a_log_may_have_in_flight() {
        let is_valid = |depth: u32| {
            wal::WalConfig { inflight_max: depth.try_into().unwrap(), ..wal::WalConfig::new(1, 0) }
                .validate()
                .is_ok()
        };
        assert!(is_valid(DEPTH) && !is_valid(DEPTH + 1));
    }

    #[test]
    fn a_failed_write_returns_its_error() {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let read_only = File::open(temporary.path()).unwrap();
        let work =
            async move || LogRing::start(1).unwrap().write(&read_only, 0, BLOCK_BYTES, |it| it.fill(1)).await;
        assert_eq!(run_client(work).unwrap().unwrap_err().raw_os_error(), Some(libc::EBADF));
    }
}
