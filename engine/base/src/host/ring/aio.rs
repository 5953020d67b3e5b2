//! Reads through Linux AIO, for hosts that forbid io_uring; containers allow it.
//!
//! Unlike io_uring, it has no threads: whatever a request must wait for before it reaches the disk, the submitting thread waits
//! for. An executor therefore asks the kernel to refuse such requests, and leaves them to its reader threads.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use super::queue::{Kind, Operation, Waiting};
use crate::width::{u64_of, usize_of};

/// `IOCB_CMD_PREAD` and `IOCB_FLAG_RESFD` of `linux/aio_abi.h`.
const READ: u16 = 0;
const NOTIFY: u32 = 1;

/// `struct io_event`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    slot: u64,
    _request: u64,
    result: i64,
    _unused: i64,
}

/// A context of the kernel. Its owner limits the requests to its depth.
pub(super) struct Aio {
    context: libc::c_ulong,
    waiting: Waiting,
    /// The eventfd that is written to after completions.
    pub notifier: Option<OwnedFd>,
    unsent: Vec<libc::iocb>,
    /// Room for the kernel's events.
    events: Vec<Event>,
    /// The slots of the requests that have ended, with their counts or negative error numbers.
    pub ended: VecDeque<(u64, i32)>,
}

impl Aio {
    pub fn new(depth: u32, waiting: Waiting) -> io::Result<Aio> {
        let mut context: libc::c_ulong = 0;
        // SAFETY: the call writes only the context.
        checked(unsafe { libc::syscall(libc::SYS_io_setup, depth, &raw mut context) })?;
        let events = vec![Event::default(); usize_of(depth)];
        let mut aio =
            Aio { context, waiting, notifier: None, unsent: Vec::new(), events, ended: VecDeque::new() };
        // A seccomp profile may allow the creation of a context, but not its use.
        aio.send().and_then(|_| aio.collect(false)).map(|()| aio)
    }

    pub fn push(&mut self, operation: &Operation, slot: u64) {
        assert!(!matches!(operation.kind, Kind::Write { .. }), "a thread writes the log");
        let may_wait = self.waiting == Waiting::Allowed;
        if operation.kind == Kind::RepeatedRead && !may_wait {
            return self.fail(slot, libc::EOPNOTSUPP);
        }
        // SAFETY: the structure consists of integers.
        let mut request: libc::iocb = unsafe { std::mem::zeroed() };
        request.aio_data = slot;
        request.aio_lio_opcode = READ;
        request.aio_rw_flags = if may_wait { 0 } else { libc::RWF_NOWAIT };
        request.aio_fildes = operation.file.cast_unsigned();
        request.aio_buf = u64_of(operation.start.expose_provenance());
        request.aio_nbytes = operation.length.into();
        request.aio_offset = operation.offset.cast_signed();
        if let Some(notifier) = &self.notifier {
            (request.aio_flags, request.aio_resfd) = (NOTIFY, notifier.as_raw_fd().cast_unsigned());
        }
        self.unsent.push(request);
    }

    /// Starts the requests that were pushed. Returns false if the kernel is busy.
    pub fn submit(&mut self) -> bool {
        while !self.unsent.is_empty() {
            // An error is that of the first request.
            match self.send().map_err(|error| error.raw_os_error().unwrap_or(libc::EIO)) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(libc::EAGAIN | libc::ENOMEM) => return false,
                Err(code) => {
                    let refused = self.unsent.remove(0);
                    self.fail(refused.aio_data, code);
                }
            }
        }
        true
    }

    /// Adds the kernel's events to `ended`. With `blocks`, waits for one, or for a signal.
    pub fn collect(&mut self, blocks: bool) -> io::Result<()> {
        let no_time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        let limit = if blocks { std::ptr::null() } else { &raw const no_time };
        let (least, most, room) = (usize::from(blocks), self.events.len(), self.events.as_mut_ptr());
        // SAFETY: the call writes at most `most` events, and reads the time limit.
        match checked(unsafe {
            libc::syscall(libc::SYS_io_getevents, self.context, least, most, room, limit)
        }) {
            Ok(count) => self.ended.extend(self.events[..count].iter().map(|event| {
                (event.slot, i32::try_from(event.result).expect("Linux transfers less than 2 GiB at once"))
            })),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the number of requests that the kernel has taken.
    fn send(&mut self) -> io::Result<usize> {
        let requests = Vec::from_iter(self.unsent.iter_mut().map(std::ptr::from_mut));
        // SAFETY: the kernel copies the requests; `Queue::push` states who keeps their memory.
        checked(unsafe {
            libc::syscall(libc::SYS_io_submit, self.context, requests.len(), requests.as_ptr())
        })
    }

    /// Ends a request that the kernel does not have.
    fn fail(&mut self, slot: u64, code: libc::c_int) {
        self.ended.push_back((slot, -code));
        if let Some(notifier) = &self.notifier {
            // SAFETY: the call takes no pointer.
            unsafe { libc::eventfd_write(notifier.as_raw_fd(), 1) };
        }
    }
}

impl Drop for Aio {
    fn drop(&mut self) {
        // SAFETY: the call takes no pointer, and nothing else uses the context.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}

fn checked(result: libc::c_long) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
