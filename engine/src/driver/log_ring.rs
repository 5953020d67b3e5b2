//! The io_uring for the batches of a core's log. Unlike the rings of glommio, it takes a write at once, and reports its end
//! while the executor [waits in epoll](net::transport::readiness::wait_directly).
//!
//! Invariant: a buffer is kept until the kernel has reported the end of its write.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::time::Duration;

use foldhash::HashMap;
use glommio::io::DmaBuffer;
use io_uring::{IoUring, opcode, types};
use net::transport::readiness::Notifier;

use crate::host::ring;

/// The highest `wal.inflight_max`.
const DEPTH: u32 = 64;
/// Pause while the kernel has no memory for a request.
const BUSY_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct LogRing {
    uring: RefCell<IoUring>,
    /// The writes in flight, by number.
    writes: RefCell<HashMap<u64, Write>>,
    count: Cell<u64>,
}

struct Write {
    _buffer: Rc<DmaBuffer>,
    result: flume::Sender<i32>,
}

impl LogRing {
    /// Creates the ring, and starts the task that reaps it.
    pub fn start() -> io::Result<Rc<LogRing>> {
        let uring = ring::open(DEPTH, false)?;
        let notifier = Notifier::watch(ring::notifier_of(&uring)?)?;
        let ring =
            Rc::new(LogRing { uring: RefCell::new(uring), writes: RefCell::default(), count: Cell::new(0) });
        glommio::spawn_local(ring.clone().reap(notifier)).detach();
        Ok(ring)
    }

    /// Writes a buffer to a file, which must stay open meanwhile. Returns the number of bytes written.
    pub async fn write(&self, file: RawFd, buffer: Rc<DmaBuffer>, offset: u64) -> io::Result<usize> {
        // The messages of this turn leave first, because the followers have the longer way.
        glommio::executor().yield_now().await;
        let number = self.count.replace(self.count.get() + 1);
        let length = u32::try_from(buffer.len()).map_err(io::Error::other)?;
        let entry =
            opcode::Write::new(types::Fd(file), buffer.as_bytes().as_ptr(), length).offset(offset).build();
        let (result, ended) = flume::bounded(1);
        self.writes.borrow_mut().insert(number, Write { _buffer: buffer, result });
        // SAFETY: `writes` keeps the buffer until the completion of this entry is reaped.
        unsafe { self.uring.borrow_mut().submission().push(&entry.user_data(number)) }
            .map_err(io::Error::other)?;
        while !self.submit()? {
            glommio::timer::sleep(BUSY_PAUSE).await;
        }
        let count = ended.recv_async().await.map_err(io::Error::other)?;
        usize::try_from(count).map_err(|_| io::Error::from_raw_os_error(-count))
    }

    /// Returns true if the kernel has taken all writes.
    fn submit(&self) -> io::Result<bool> {
        let mut uring = self.uring.borrow_mut();
        ring::enter(&uring, 0)?;
        Ok(uring.submission().is_empty())
    }

    async fn reap(self: Rc<Self>, mut notifier: Notifier) {
        loop {
            notifier.wait().await;
            for entry in self.uring.borrow_mut().completion() {
                let write = self.writes.borrow_mut().remove(&entry.user_data());
                let _ = write.expect("each write has one completion").result.send(entry.result());
            }
        }
    }
}
