//! The memory of the Redis commands that the threads of a node execute.
//!
//! Each thread may use `FREE_BYTES` without asking. Beyond that, all share a pool of an eighth of the [`limit`]. One
//! command at a time may be *large*: it leaves the pool, and may grow up to the limit. A command that finds the pool empty
//! and another command large waits.
//!
//! Invariants:
//! - The large command never waits, so all make progress.
//! - Only time depends on this module. Whether a command exceeds a limit depends on the command alone.

use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// The memory that needs no lease, and the step in which a lease changes.
pub(crate) const FREE_BYTES: usize = 1 << 20;
/// The limit with the default configuration.
pub const DEFAULT_BYTES: usize = 512 << 20;
/// The limit has up to this many steps of this size, so that it takes five bits of a log entry.
pub const STEP_BYTES: usize = 32 << 20;
pub const STEPS_MAX: usize = 31;
/// The limit, divided by these, gives the size of the pool and the limit on the replies of a program.
pub(crate) const POOL_PART: usize = 8;
pub const REPLIES_PART: usize = 4;
/// If no command becomes large for this time, a waiting one does. A script thread that was abandoned may never end its lease.
const WAIT_MAX: Duration = Duration::from_secs(60);

static LIMIT: OnceLock<usize> = OnceLock::new();
static OF_PROCESS: Pool = Pool::new();

/// Sets the limit of this process. Only the first call has an effect.
pub fn set_limit(bytes: usize) {
    LIMIT.get_or_init(|| bytes);
}

/// Returns the limit on the memory of a program that this node reads, runs as a script, or proposes.
pub fn limit() -> usize {
    LIMIT.get().copied().unwrap_or(DEFAULT_BYTES)
}

/// Returns the limit on the writes, the reply and the key names of a script whose values may take `script_bytes`. From the
/// default of 128 MiB on, the script can both store and return all its values. Small nodes have no room for that.
pub fn large_script_bytes(script_bytes: usize) -> usize {
    let most = script_bytes.saturating_mul(2);
    script_bytes.saturating_mul(3).saturating_sub(128 << 20).clamp(script_bytes, most)
}

/// True if a command is large, so that others may have to wait for memory.
pub fn is_scarce() -> bool {
    OF_PROCESS.taken.lock().unwrap_or_else(PoisonError::into_inner).large > 0
}

#[derive(Debug)]
struct Pool {
    taken: Mutex<Taken>,
    freed: Condvar,
}

#[derive(Debug)]
struct Taken {
    shared_bytes: usize,
    large: usize,
    /// The last time at which a command became large.
    turn_began: Option<Instant>,
}

impl Pool {
    const fn new() -> Pool {
        Pool {
            taken: Mutex::new(Taken { shared_bytes: 0, large: 0, turn_began: None }),
            freed: Condvar::new(),
        }
    }
}

impl Taken {
    /// Returns the time for which a command that does not fit into the pool must still wait.
    fn wait_left(&self, now: Instant) -> Option<Duration> {
        (self.turn_began.filter(|_| self.large > 0)? + WAIT_MAX).checked_duration_since(now)
    }
}

/// The memory of one program, until this is dropped.
#[derive(Debug)]
pub struct Lease {
    pool: &'static Pool,
    bytes: usize,
    is_large: bool,
}

impl Lease {
    #[allow(clippy::new_without_default)]
    pub fn new() -> Lease {
        Lease { pool: &OF_PROCESS, bytes: 0, is_large: false }
    }

    /// True if [`Self::resize`] would change nothing.
    #[inline]
    pub fn suits(&self, bytes: usize) -> bool {
        bytes / FREE_BYTES * FREE_BYTES == self.bytes
    }

    /// Makes the lease cover this many bytes. May block if it grows.
    pub fn resize(&mut self, bytes: usize) {
        let (wanted, pool_bytes) = (bytes / FREE_BYTES * FREE_BYTES, limit() / POOL_PART);
        let own = if self.is_large { 0 } else { self.bytes };
        let fits =
            |taken: &Taken| wanted <= own || (taken.shared_bytes - own).saturating_add(wanted) <= pool_bytes;
        let mut taken = self.pool.taken.lock().unwrap_or_else(PoisonError::into_inner);
        while !self.is_large
            && !fits(&taken)
            && let Some(left) = taken.wait_left(Instant::now())
        {
            taken = self.pool.freed.wait_timeout(taken, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        let is_large = !fits(&taken);
        if is_large && !self.is_large {
            taken.turn_began = Some(Instant::now());
        }
        taken.shared_bytes = taken.shared_bytes - own + if is_large { 0 } else { wanted };
        taken.large = taken.large + usize::from(is_large) - usize::from(self.is_large);
        if wanted < own || is_large != self.is_large {
            self.pool.freed.notify_all();
        }
        (self.bytes, self.is_large) = (wanted, is_large);
    }
}

impl Drop for Lease {
    #[inline]
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.resize(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn commands_together_stay_within_the_pool_and_one_limit() {
        static POOL: Pool = Pool::new();
        let (used, step) = (AtomicUsize::new(0), limit() / 64);
        std::thread::scope(|scope| {
            for thread in 0..8 {
                let used = &used;
                scope.spawn(move || {
                    for round in 0..20 {
                        let (mut lease, steps) =
                            (Lease { pool: &POOL, bytes: 0, is_large: false }, 64 >> ((thread + round) % 4));
                        for steps in 1..=steps {
                            lease.resize(steps * step);
                            assert!(
                                used.fetch_add(step, Ordering::SeqCst) + step
                                    <= limit() + limit() / POOL_PART
                            );
                            std::thread::yield_now();
                        }
                        used.fetch_sub(steps * step, Ordering::SeqCst);
                    }
                });
            }
        });
        let taken = POOL.taken.lock().unwrap();
        assert_eq!((taken.shared_bytes, taken.large), (0, 0));
    }

    #[test]
    fn a_large_command_leaves_the_pool_to_the_others() {
        static POOL: Pool = Pool::new();
        let [mut large, mut other] = [(); 2].map(|()| Lease { pool: &POOL, bytes: 0, is_large: false });
        large.resize(limit() / POOL_PART);
        large.resize(limit());
        other.resize(limit() / POOL_PART);
        assert!(large.is_large && !other.is_large);
    }

    #[test]
    fn waiting_commands_do_not_all_become_large_after_a_long_wait() {
        static POOL: Pool = Pool::new();
        let [mut stuck, mut next] = [(); 2].map(|()| Lease { pool: &POOL, bytes: 0, is_large: false });
        stuck.resize(limit());
        let wait_left = || POOL.taken.lock().unwrap().wait_left(Instant::now());
        POOL.taken.lock().unwrap().turn_began = Instant::now().checked_sub(2 * WAIT_MAX);
        assert_eq!(wait_left(), None);
        next.resize(limit());
        assert!(next.is_large && wait_left().is_some(), "the others wait for its turn");
    }
}
