//! Requests in flight, for the reads of values and the writes of the log. They are in an io_uring; without one, reads are in
//! [Linux AIO](super::aio).
//!
//! The kernel may hold completions back until the thread's next system call, so the thread must not wait without one.
//!
//! Invariant: the memory of a request is kept until the kernel has reported its end.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use io_uring::{IoUring, opcode, squeue, types};

use super::aio::Aio;
use crate::host::uring;
use crate::width::{u64_of, usize_of};

/// Pause while the kernel has no memory for requests.
pub const BUSY_PAUSE: Duration = Duration::from_millis(1);

/// A transfer between memory and a file.
pub struct Operation {
    pub kind: Kind,
    pub file: RawFd,
    pub offset: u64,
    pub start: *mut u8,
    pub length: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Does not wait for room in the disk's queue, so it may read little or nothing.
    Read,
    /// Waits, or fails if only a thread that must not do so could.
    RepeatedRead,
    /// From a [registered](Queue::register) buffer, or from other memory.
    Write { buffer_index: Option<u16> },
}

/// Whether the thread may be blocked while it submits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    Allowed,
    Never,
}

/// Call [`Queue::push`] for each request, then [`Queue::submit`], and later [`Queue::pop`]. Dropping the queue waits for
/// its requests.
pub struct Queue<R> {
    kernel: Kernel,
    /// Each request has one entry in the ring or in the kernel, so the ring never overflows.
    slots: Vec<Option<R>>,
    free_slots: Vec<usize>,
}

enum Kernel {
    Uring(IoUring),
    Aio(Aio),
}

impl<R> Queue<R> {
    /// Creates a queue for `depth` reads.
    pub fn for_reads(depth: u32, waiting: Waiting) -> io::Result<Queue<R>> {
        if uring::obstacle().is_some() { Queue::on_aio(depth, waiting) } else { Queue::on_uring(depth) }
    }

    /// Creates a queue for `depth` requests of any kind.
    pub fn on_uring(depth: u32) -> io::Result<Queue<R>> {
        if uring::obstacle().is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // The cooperative mode saves an interrupt per completion. Linux has it from version 5.19 on.
        let uring = IoUring::builder().setup_coop_taskrun().build(depth).or_else(|_| IoUring::new(depth))?;
        // A seccomp profile may allow the creation of a ring, but not its use.
        uring.submit()?;
        Ok(Queue::on(Kernel::Uring(uring), depth))
    }

    pub(super) fn on_aio(depth: u32, waiting: Waiting) -> io::Result<Queue<R>> {
        Ok(Queue::on(Kernel::Aio(Aio::new(depth, waiting)?), depth))
    }

    fn on(kernel: Kernel, depth: u32) -> Queue<R> {
        let depth = usize_of(depth);
        Queue { kernel, slots: (0..depth).map(|_| None).collect(), free_slots: (0..depth).collect() }
    }

    /// Returns an eventfd that the kernel writes to after completions.
    pub fn notifier(&mut self) -> io::Result<OwnedFd> {
        // SAFETY: the call gets no memory.
        let fd @ 0.. = (unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) }) else {
            return Err(io::Error::last_os_error());
        };
        // SAFETY: the descriptor was just opened and has no other owner.
        let notifier = unsafe { OwnedFd::from_raw_fd(fd) };
        match &mut self.kernel {
            Kernel::Uring(uring) => uring.submitter().register_eventfd(fd)?,
            Kernel::Aio(aio) => aio.notifier = Some(notifier.try_clone()?),
        }
        Ok(notifier)
    }

    /// Registers memory with the kernel.
    ///
    /// # Safety
    /// A request that names the index of a buffer must own that buffer.
    pub unsafe fn register(&self, buffers: &[libc::iovec]) -> io::Result<()> {
        let Kernel::Uring(uring) = &self.kernel else { return Err(io::ErrorKind::Unsupported.into()) };
        // SAFETY: the kernel uses a registered buffer only for a request that names its index.
        unsafe { uring.submitter().register_buffers(buffers) }
    }

    /// Returns the number of requests that may still be pushed.
    pub fn room(&self) -> usize {
        self.free_slots.len()
    }

    /// True if no request is in flight.
    pub fn is_idle(&self) -> bool {
        self.free_slots.len() == self.slots.len()
    }

    /// True if there is something to pop.
    pub fn has_completions(&mut self) -> bool {
        let is_idle = self.is_idle();
        match &mut self.kernel {
            Kernel::Uring(uring) => !uring.completion().is_empty(),
            Kernel::Aio(aio) => {
                if aio.ended.is_empty() && !is_idle {
                    aio.collect(false).expect("the same call has succeeded before");
                }
                !aio.ended.is_empty()
            }
        }
    }

    /// Adds a request. There must be room.
    ///
    /// # Safety
    /// `request` must own the memory to which `operation` refers, and that memory must not move with it.
    pub unsafe fn push(&mut self, operation: &Operation, request: R) {
        let slot = self.free_slots.pop().expect("the caller has checked the room");
        self.slots[slot] = Some(request);
        match &mut self.kernel {
            Kernel::Uring(uring) => {
                // SAFETY: the slot keeps the memory until the completion of this entry is popped; see also `drop`.
                unsafe { uring.submission().push(&entry(operation).user_data(u64_of(slot))) }
                    .expect("an entry for each slot")
            }
            Kernel::Aio(aio) => aio.push(operation, u64_of(slot)),
        }
    }

    /// Starts the requests that were pushed, without waiting for their ends. Returns false if the kernel is busy: the next
    /// call then starts the rest. After an error, drop the queue.
    pub fn submit(&mut self) -> io::Result<bool> {
        Ok(match &mut self.kernel {
            Kernel::Uring(uring) => {
                uring.submission().is_empty() || enter(uring, 0)? && uring.submission().is_empty()
            }
            Kernel::Aio(aio) => aio.submit(),
        })
    }

    /// Returns a request that has ended, with the number of bytes that it has transferred.
    pub fn pop(&mut self) -> Option<(R, io::Result<usize>)> {
        if matches!(self.kernel, Kernel::Aio(_)) && !self.has_completions() {
            return None;
        }
        let (slot, count) = match &mut self.kernel {
            Kernel::Uring(uring) => uring.completion().next().map(|it| (it.user_data(), it.result()))?,
            Kernel::Aio(aio) => aio.ended.pop_front()?,
        };
        self.free_slots.push(usize_of(slot));
        let request = self.slots[usize_of(slot)].take().expect("each request has one completion");
        Some((request, usize::try_from(count).map_err(|_| io::Error::from_raw_os_error(-count))))
    }

    /// Like [`Queue::submit`], and blocks until there is something to pop. A request must be in flight.
    pub(super) fn wait(&mut self) -> io::Result<()> {
        loop {
            let has_waited = match &mut self.kernel {
                Kernel::Uring(uring) => enter(uring, 1)?,
                Kernel::Aio(aio) => {
                    aio.submit() && aio.ended.is_empty() && aio.collect(true).map(|()| true)?
                }
            };
            if self.has_completions() {
                return Ok(());
            }
            if !has_waited {
                std::thread::sleep(BUSY_PAUSE);
            }
        }
    }
}

fn entry(operation: &Operation) -> squeue::Entry {
    let &Operation { kind, file, offset, start, length } = operation;
    let (file, read) =
        (types::Fd(file), |file| opcode::Read::new(file, start, length).offset(offset).build());
    match kind {
        Kind::Read => read(file),
        // A thread of the kernel waits.
        Kind::RepeatedRead => read(file).flags(squeue::Flags::ASYNC),
        Kind::Write { buffer_index: None } => opcode::Write::new(file, start, length).offset(offset).build(),
        Kind::Write { buffer_index: Some(index) } => {
            opcode::WriteFixed::new(file, start, length, index).offset(offset).build()
        }
    }
}

/// Submits, and waits for a number of completions. Returns false if the kernel is busy.
fn enter(uring: &IoUring, completions: usize) -> io::Result<bool> {
    loop {
        let Err(error) = uring.submit_and_wait(completions) else { return Ok(true) };
        match error.raw_os_error() {
            Some(libc::EINTR) => {}
            Some(libc::EAGAIN | libc::EBUSY | libc::ENOMEM) => return Ok(false),
            _ => return Err(error),
        }
    }
}

impl<R> Drop for Queue<R> {
    fn drop(&mut self) {
        while !self.is_idle() {
            if self.pop().is_none() && self.wait().is_err() {
                // The kernel may use the memory even after the ring is closed.
                std::mem::take(&mut self.slots).leak();
                return;
            }
        }
    }
}
