//! An io_uring with its requests in flight; for the reads of values and the writes of the log.
//!
//! The kernel may hold completions back until the thread's next system call, so the thread must not wait without one.
//!
//! Invariant: the memory of a request is kept until the kernel has reported its end.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::time::Duration;

use io_uring::{IoUring, squeue};

use crate::width::{u64_of, usize_of};

/// Pause while the kernel has no memory for requests.
pub const BUSY_PAUSE: Duration = Duration::from_millis(1);

/// Call [`Queue::push`] for each request, then [`Queue::submit`], and later [`Queue::pop`]. Dropping the queue waits for
/// its requests.
pub struct Queue<R> {
    uring: IoUring,
    /// Each request has one entry in the ring or in the kernel, so the ring never overflows.
    slots: Vec<Option<R>>,
    free_slots: Vec<usize>,
}

impl<R> Queue<R> {
    /// Creates a queue for `depth` requests.
    pub fn new(depth: u32) -> io::Result<Queue<R>> {
        if crate::host::uring::obstacle().is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // The cooperative mode saves an interrupt per completion. Linux has it from version 5.19 on.
        let uring = IoUring::builder().setup_coop_taskrun().build(depth).or_else(|_| IoUring::new(depth))?;
        // A seccomp profile may allow the creation of a ring, but not its use.
        uring.submit()?;
        let depth = usize_of(depth);
        Ok(Queue { uring, slots: (0..depth).map(|_| None).collect(), free_slots: (0..depth).collect() })
    }

    /// Returns an eventfd that the kernel writes to after completions.
    pub fn notifier(&self) -> io::Result<OwnedFd> {
        // SAFETY: the call gets no memory.
        let fd @ 0.. = (unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) }) else {
            return Err(io::Error::last_os_error());
        };
        // SAFETY: the descriptor was just opened and has no other owner.
        let notifier = unsafe { OwnedFd::from_raw_fd(fd) };
        self.uring.submitter().register_eventfd(fd)?;
        Ok(notifier)
    }

    /// Registers memory with the kernel.
    ///
    /// # Safety
    /// A request that names the index of a buffer must own that buffer.
    pub unsafe fn register(&self, buffers: &[libc::iovec]) -> io::Result<()> {
        // SAFETY: the kernel uses a registered buffer only for a request that names its index.
        unsafe { self.uring.submitter().register_buffers(buffers) }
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
        !self.uring.completion().is_empty()
    }

    /// Adds a request. There must be room.
    ///
    /// # Safety
    /// `request` must own the memory to which `entry` refers, and that memory must not move with it.
    pub unsafe fn push(&mut self, entry: squeue::Entry, request: R) {
        let slot = self.free_slots.pop().expect("the caller has checked the room");
        self.slots[slot] = Some(request);
        // SAFETY: the slot keeps the memory until the completion of this entry is popped; see also `drop`.
        unsafe { self.uring.submission().push(&entry.user_data(u64_of(slot))) }
            .expect("an entry for each slot");
    }

    /// Starts the requests that were pushed, without waiting. Returns false if the kernel is busy: the next call then
    /// starts the rest. After an error, drop the queue.
    pub fn submit(&mut self) -> io::Result<bool> {
        Ok(self.uring.submission().is_empty() || self.enter(0)? && self.uring.submission().is_empty())
    }

    /// Returns a request that has ended, with the number of bytes that it has transferred. Makes no system call.
    pub fn pop(&mut self) -> Option<(R, io::Result<usize>)> {
        let entry = self.uring.completion().next()?;
        let (slot, count) = (usize_of(entry.user_data()), entry.result());
        self.free_slots.push(slot);
        let request = self.slots[slot].take().expect("each request has one completion");
        Some((request, usize::try_from(count).map_err(|_| io::Error::from_raw_os_error(-count))))
    }

    /// Like [`Queue::submit`], and blocks until there is something to pop. A request must be in flight.
    pub(super) fn wait(&mut self) -> io::Result<()> {
        while !self.enter(1)? && !self.has_completions() {
            std::thread::sleep(BUSY_PAUSE);
        }
        Ok(())
    }

    /// Submits, and waits for a number of completions. Returns false if the kernel is busy.
    fn enter(&self, completions: usize) -> io::Result<bool> {
        loop {
            let Err(error) = self.uring.submit_and_wait(completions) else { return Ok(true) };
            match error.raw_os_error() {
                Some(libc::EINTR) => {}
                Some(libc::EAGAIN | libc::EBUSY | libc::ENOMEM) => return Ok(false),
                _ => return Err(error),
            }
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
