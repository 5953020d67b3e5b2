//! Handles the signals that supervisors send, on a separate thread, so that they interrupt no other thread.
//!
//! | signal | effect |
//! |---|---|
//! | SIGTERM, SIGINT | orderly stop; repeated signals have no further effect |
//! | SIGHUP | reload the configuration |
//! | SIGQUIT | the process ends at once, as in a crash; the next start replays the log |
//! | SIGUSR1, SIGUSR2 | ignored: sent by log rotation and some supervisors |
//! | SIGPIPE | ignored: a failed write returns an error instead |

use std::io;
use std::mem::MaybeUninit;
use std::ptr;
use std::thread;
use std::time::{Duration, Instant};

use crate::host::fatal;
use crate::host::signals::Blocked;

const TAKEN: [libc::c_int; 6] =
    [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGQUIT, libc::SIGUSR1, libc::SIGUSR2];

/// Blocks the signals that the node handles, in this thread and in all threads that it starts later. Call it before starting
/// any other thread.
pub(super) fn block() -> Blocked {
    Blocked::new(&TAKEN)
}

/// Calls `stop` at the first request to end, and ends the process if stopping takes longer than the
/// duration that `stop` returned. Calls `reload` at each SIGHUP.
pub(super) fn watch(
    signals: Blocked,
    stop: impl FnOnce() -> Duration + Send + 'static,
    mut reload: impl FnMut() + Send + 'static,
) -> io::Result<()> {
    let mut stop = Some(stop);
    let mut deadline: Option<Instant> = None;
    let wait = move || loop {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        match signals.next(left) {
            Some(libc::SIGHUP) => reload(),
            Some(signal @ libc::SIGQUIT) => {
                tracing::warn!("received SIGQUIT: stopping at once; the next start replays the log");
                end_by(signal);
            }
            Some(signal @ (libc::SIGTERM | libc::SIGINT)) => match stop.take() {
                Some(stop) => {
                    tracing::info!(signal, "received a signal to stop; shutting down");
                    deadline = Some(Instant::now() + stop());
                }
                None => tracing::info!(
                    signal,
                    seconds_max = left.unwrap_or_default().as_secs_f64().ceil(),
                    "already shutting down; send SIGQUIT to stop at once"
                ),
            },
            Some(signal) => tracing::info!(signal, "this signal has no effect"),
            None if left.is_some_and(|left| left.is_zero()) => {
                tracing::warn!("stopped before all data was flushed; the next start replays the log");
                fatal::leave();
            }
            None => {}
        }
    };
    thread::Builder::new().name("signals".to_owned()).spawn(wait).map(drop)
}

/// Ends the process with a signal, so that the parent process sees which one.
fn end_by(signal: libc::c_int) -> ! {
    crate::host::logging::flush(fatal::LAST_WORDS_MAX);
    // SAFETY: the set is initialised by the first call; the default action of the signal ends the process.
    unsafe {
        let mut set = MaybeUninit::uninit();
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), signal);
        // A shell starts background jobs with SIGQUIT ignored.
        libc::signal(signal, libc::SIG_DFL);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, set.as_ptr(), ptr::null_mut());
        libc::raise(signal);
    }
    std::process::abort()
}
