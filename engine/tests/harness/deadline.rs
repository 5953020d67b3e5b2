//! Waits for conditions, never for fixed times.
//!
//! If the host stalls (for example a suspended virtual machine), the nodes stop, but the clock does not. Such
//! a gap appears as a sleep that took far too long. It does not count, because nothing could make progress in
//! the meantime.

use std::thread;
use std::time::{Duration, Instant};

/// Default limit on a wait. It is generous, because only a failing test reaches it.
pub const SOON: Duration = Duration::from_secs(60);
/// Time between two checks.
const LOOK: Duration = Duration::from_millis(10);
/// A sleep that takes this long means that the host stalled.
const STANDSTILL: Duration = Duration::from_secs(2);

/// Calls `look` until it succeeds.
///
/// # Panics
/// If it does not succeed within `limit`; the message contains `what` and the last error.
#[track_caller]
pub fn until<T>(what: &str, limit: Duration, look: impl FnMut() -> Result<T, String>) -> T {
    match within(limit, look) {
        Ok(found) => found,
        Err(complaint) => panic!("waited {limit:?} for {what}: {complaint}"),
    }
}

/// Calls `look` until it succeeds or `limit` has passed. Returns the last error in that case.
pub fn within<T>(limit: Duration, mut look: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let mut deadline = Instant::now() + limit;
    loop {
        match look() {
            Ok(found) => return Ok(found),
            Err(complaint) if Instant::now() >= deadline => return Err(complaint),
            Err(_) => {
                let before = Instant::now();
                thread::sleep(LOOK);
                let pause = before.elapsed();
                if pause >= STANDSTILL {
                    eprintln!("the host stood still for {pause:?}");
                    deadline += pause;
                }
            }
        }
    }
}
