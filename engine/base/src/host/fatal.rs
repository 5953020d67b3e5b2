//! All deliberate exits of the process. A database that continues after a failed flush or a broken invariant
//! loses data. After an exit with a named reason, a restart recovers, or the operator knows what to repair.

use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;

use super::logging;

/// Reason for ending the process.
#[derive(Debug, Error)]
pub enum Reason {
    /// The log could not be written or synced. The content of the disk is now unknown, so the write is never
    /// retried.
    #[error(
        "the write-ahead log in {dir} could not be written: {source}; check the disk, then restart: recovery keeps every acknowledged write"
    )]
    WalWrite {
        /// Directory of the log.
        dir: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The state machine could not apply committed entries.
    #[error(
        "shard {shard} could not apply committed entries: {detail}; check the disk, then restart: the log replays them"
    )]
    Apply {
        /// The shard.
        shard: u32,
        /// The storage engine's message.
        detail: String,
    },
    /// A snapshot could not be installed. The state machine may have neither the old nor the new data.
    #[error("shard {shard}: a snapshot could not be installed: {detail}; check the disk, then restart")]
    Install {
        /// The shard.
        shard: u32,
        /// The cause.
        detail: String,
    },
    /// A thread of the process has ended.
    #[error(
        "the {thread} thread ended unexpectedly; restart the node, and report the messages before this one"
    )]
    ThreadGone {
        /// The name of the thread.
        thread: &'static str,
    },
}

/// Maximum time that the process waits for its final message to be written, because standard error may have
/// no reader.
pub const LAST_WORDS_MAX: Duration = Duration::from_millis(300);
/// Time after which the process is killed, even if its exit hangs.
const END_MAX_S: libc::c_uint = 3;

/// Ends the process at once, after a successful shutdown. The threads of the storage engines are still
/// running. A regular exit would release resources that they use, and could crash.
pub fn leave() -> ! {
    logging::flush(LAST_WORDS_MAX);
    // SAFETY: _exit(2) does not access memory of the process.
    unsafe { libc::_exit(0) }
}

/// Ends the process at once after an error, with `text` on standard error. Like [`leave`], it runs no exit handlers: if
/// one core cannot start, the others and their storage engines are still running.
pub fn fail_with(text: &str, exit_code: u8) -> ! {
    logging::say_last(text, LAST_WORDS_MAX);
    // SAFETY: _exit(2) does not access memory of the process.
    unsafe { libc::_exit(exit_code.into()) }
}

#[cfg(feature = "sim")]
thread_local! {
    /// True in a thread that runs a simulated cluster: `abort` panics there.
    pub static IS_SIMULATED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Ends the process at once, and reports the reason on standard error and in the log.
pub fn abort(reason: Reason) -> ! {
    // In the simulator, a node that ends itself is a failure, which must be reported with its seed.
    #[cfg(feature = "sim")]
    assert!(!IS_SIMULATED.get(), "a node aborted: {reason}");
    tracing::error!(%reason, "fatal");
    abort_with(&format!("ringkv: fatal: {reason}\n"))
}

/// Aborts the process after trying to write `text` to standard error, which never takes long.
pub fn abort_with(text: &str) -> ! {
    // SAFETY: alarm(2) does not access memory. Its signal is not blocked, and ends the process.
    unsafe { libc::alarm(END_MAX_S) };
    logging::say_last(text, LAST_WORDS_MAX);
    std::process::abort()
}
