//! Standard output and standard error of the command line.
//!
//! The macros of the standard library panic when a write fails. The ones defined here end the process as
//! callers expect: silently if the reader of a pipe has closed it (`ringkv status | head -1`), otherwise with
//! a message and exit code 3. They also escape the characters with which a key or a name could disguise the output.

use std::fs::File;
use std::io::{self, Write};
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd;
use std::sync::atomic::{AtomicBool, Ordering};

use engine_node::host::logging::{escape, is_invisible};

/// Like the macro of the standard library, but a failed write ends the process.
macro_rules! print {
    ($($argument:tt)*) => { $crate::output::print(format!($($argument)*)) };
}
/// Like the macro of the standard library, but a failed write ends the process.
macro_rules! println {
    ($($argument:tt)*) => { $crate::output::print(format!($($argument)*) + "\n") };
}
/// Like the macro of the standard library, but a failed write is ignored, because it cannot be reported
/// anywhere.
macro_rules! eprintln {
    ($($argument:tt)*) => { drop(std::io::Write::write_all(&mut std::io::stderr(), $crate::output::visible(format!($($argument)*) + "\n").as_bytes())) };
}

/// Exit code if standard output cannot be written.
pub(crate) const FAILURE: u8 = 3;

static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Checks standard output before the standard library's start-up code, which replaces a closed descriptor
/// with /dev/null.
#[used]
#[unsafe(link_section = ".init_array")]
static LOOK: extern "C" fn() = {
    extern "C" fn look() {
        // SAFETY: fcntl(2) with F_GETFD only reads the state of the descriptor.
        IS_CLOSED.store(unsafe { libc::fcntl(libc::STDOUT_FILENO, libc::F_GETFD) } == -1, Ordering::Relaxed);
    }
    look
};

pub(crate) fn print(text: String) {
    // A failed write does not return.
    drop(Stdout.write_all(visible(text).as_bytes()));
}

/// Escapes the characters that reverse or hide text.
pub(crate) fn visible(text: String) -> String {
    if text.contains(is_invisible) { escape(&text, is_invisible) } else { text }
}

/// Standard output, unbuffered. A failed write ends the process.
pub(crate) struct Stdout;

impl Stdout {
    /// True if a write of `PIPE_BUF` bytes does not block. Waits up to `wait_ms` for that; without a limit if it is negative.
    pub(crate) fn has_room(wait_ms: libc::c_int) -> bool {
        let mut wanted = libc::pollfd { fd: libc::STDOUT_FILENO, events: libc::POLLOUT, revents: 0 };
        // SAFETY: the pointer is that of one structure, which lives through the call.
        unsafe { libc::poll(&raw mut wanted, 1, wait_ms) > 0 }
    }
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if IS_CLOSED.load(Ordering::Relaxed) {
            end(&io::Error::other("it is closed"));
        }
        // SAFETY: the standard library keeps the descriptor open, and the file is never dropped.
        let file = ManuallyDrop::new(unsafe { File::from_raw_fd(libc::STDOUT_FILENO) });
        match (&*file).write(bytes) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => end(&error),
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Ends the process because standard output cannot be written.
fn end(error: &io::Error) -> ! {
    if error.kind() == io::ErrorKind::BrokenPipe {
        // Ends the process with SIGPIPE, like other commands in a pipe.
        // SAFETY: neither call accesses memory of the process, which the signal ends.
        unsafe {
            libc::signal(libc::SIGPIPE, libc::SIG_DFL);
            libc::raise(libc::SIGPIPE);
        }
    }
    eprintln!("ringkv: cannot write to standard output: {error}");
    exit_now(FAILURE)
}

/// Ends the process without running static destructors. After an error, other threads may still use those of RocksDB.
pub(crate) fn exit_now(code: u8) -> ! {
    // SAFETY: _exit(2) does not access memory of the process.
    unsafe { libc::_exit(code.into()) }
}
