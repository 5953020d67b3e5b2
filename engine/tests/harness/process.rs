//! A program that runs beside the nodes, such as a backup process.

use std::process::{Child, Command};
use std::{fs, io};

use tempfile::NamedTempFile;

use super::deadline::{SOON, until};
use super::node::{Signal, supervised};

/// A process. It is killed when this is dropped, or when the thread that started it ends.
pub struct Process {
    child: Child,
    log: NamedTempFile,
}

impl Process {
    /// Starts a command.
    pub fn start(command: Command) -> Process {
        let log = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).expect("the test folder is writable");
        Process { child: supervised(command, log.path()).spawn().expect("the program starts"), log }
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        signal.send(self.child.id());
    }

    /// Returns all that it has written.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap_or_default()
    }

    /// Waits until it has written `what`.
    #[track_caller]
    pub fn wait_to_say(&self, what: &str) {
        until(&format!("the process to say {what:?}"), SOON, || {
            let log = self.log();
            if log.contains(what) { Ok(()) } else { Err(log) }
        });
    }

    /// Waits for it to end by itself, and returns its exit code.
    #[track_caller]
    pub fn wait_exit(&mut self) -> Option<i32> {
        let status = until("the process to end", SOON, || {
            self.child.try_wait().expect("a child can be waited for").ok_or_else(|| self.log())
        });
        status.code()
    }

    /// Kills it without warning, and returns all that it has written.
    ///
    /// # Panics
    /// If it has ended before.
    #[track_caller]
    pub fn kill(mut self) -> String {
        assert_eq!(self.child.try_wait().expect("a child can be waited for"), None, "it has ended");
        self.log()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
        eprintln!("---- process {} ----\n{}", self.child.id(), self.log());
    }
}

/// Sends a signal to a process, or with a negative id to a group, that the test has started and not waited for.
#[track_caller]
pub fn send_signal(pid: i32, number: libc::c_int) {
    // SAFETY: kill(2) touches no memory.
    assert_eq!(unsafe { libc::kill(pid, number) }, 0, "{}", io::Error::last_os_error());
}

/// Raises this process's limit on open files as far as allowed, and returns it.
pub fn raise_open_files() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the calls read and write the one struct, which outlives them.
    unsafe {
        assert_eq!(libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit), 0);
        limit.rlim_cur = limit.rlim_max;
        assert_eq!(libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit), 0);
    }
    limit.rlim_max
}
