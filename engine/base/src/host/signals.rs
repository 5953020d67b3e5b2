//! Receives signals by waiting for them, so that they interrupt no thread and need no handler.

use std::mem::MaybeUninit;
use std::ptr;
use std::time::Duration;

/// Signals that are blocked in the thread that created this value, and in all threads that it starts later.
pub struct Blocked {
    set: libc::sigset_t,
}

impl Blocked {
    /// Blocks the signals. Call it before starting any other thread.
    pub fn new(signals: &[libc::c_int]) -> Blocked {
        let mut set = MaybeUninit::uninit();
        // SAFETY: the set is initialised by the first call and lives through all of them.
        let set = unsafe {
            libc::sigemptyset(set.as_mut_ptr());
            for &signal in signals {
                libc::sigaddset(set.as_mut_ptr(), signal);
            }
            libc::pthread_sigmask(libc::SIG_BLOCK, set.as_ptr(), ptr::null_mut());
            set.assume_init()
        };
        Blocked { set }
    }

    /// Returns the next signal; `None` after `limit` or if the wait was interrupted.
    pub fn next(&self, limit: Option<Duration>) -> Option<libc::c_int> {
        let limit = limit.map(|limit| libc::timespec {
            tv_sec: limit.as_secs().try_into().unwrap_or(libc::time_t::MAX),
            tv_nsec: limit.subsec_nanos().into(),
        });
        let limit = limit.as_ref().map_or(ptr::null(), ptr::from_ref);
        // SAFETY: the set and the limit are initialised, and the kernel accepts a null pointer for the result.
        let signal = unsafe { libc::sigtimedwait(&raw const self.set, ptr::null_mut(), limit) };
        (signal > 0).then_some(signal)
    }
}

/// True if the process ignores the signal, as it does SIGHUP under `nohup`.
pub fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: all-zero is a valid value of the structure. Without a new action, the call only writes the current one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
