//! Locks in the usual Redis form: `SET lock owner NX PX time`. Two owners must never hold a lock at the same
//! time, and an abandoned lock must be free soon after its time to live.

use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use engine_sim::sim::history::Nanos;
use net::resp::Value;

use super::access::{Failure, Redis};
use super::journal::nanos;
use super::load::spawn;
use super::shared::Shared;
use crate::harness::Cluster;

const LOCKS: usize = 4;
/// Time to live of a lock.
const HELD: Duration = Duration::from_millis(1500);
/// Limit on the delay until an expired lock is free: its shard may have no leader for some time.
const LATE_MAX: Duration = Duration::from_secs(3);
/// Tolerance for the difference between the clocks of two nodes, which count whole milliseconds.
const EARLY_MAX: Duration = Duration::from_millis(5);

/// State of a lock.
#[derive(Default)]
struct Lock {
    /// Start and answer of the last successful attempt, if still relevant.
    taken: Option<(Nanos, Nanos)>,
    /// Answers to the first and the last attempt of an unbroken series that were refused.
    refused: Option<(Nanos, Nanos)>,
}

/// Starts clients that compete for the same locks.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>) -> Vec<JoinHandle<()>> {
    let locks: Arc<Vec<Mutex<Lock>>> = Arc::new((0..LOCKS).map(|_| Mutex::default()).collect());
    let start = |number: usize| {
        let addresses = cluster.nodes().iter().map(|node| node.resp).collect();
        let (shared, locks, redis) = (Arc::clone(shared), Arc::clone(&locks), Redis::new(addresses, number));
        spawn(&format!("locks {number}"), move || want(&shared, &locks, redis, number))
    };
    (0..2).map(start).collect()
}

fn want(shared: &Shared, locks: &[Mutex<Lock>], mut redis: Redis, owner: usize) {
    let (owner, held) = (owner.to_string(), HELD.as_millis().to_string());
    while shared.is_running() {
        for (number, lock) in locks.iter().enumerate() {
            let key = format!("lock-{number}");
            let words = [b"SET", key.as_bytes(), owner.as_bytes(), b"NX", b"PX", held.as_bytes()];
            let from = shared.journal.now();
            let answer = redis.command(&key, &words);
            let now = shared.journal.now();
            let mut lock = lock.lock().expect("not poisoned");
            let wrong = match answer {
                Ok(Value::Simple(_)) => {
                    shared.written(&key);
                    lock.take(from, now)
                        .map(|left| format!("{key} was taken {left:?} before its owner's time was over"))
                }
                Ok(Value::Null) => {
                    let held = lock.refused(from, now);
                    held.map(|held| format!("{key} has been held for {held:.1?}, and was taken for {HELD:?}"))
                }
                Ok(other) => Some(format!("SET NX is answered with {other:?}")),
                Err(failure) => {
                    // The attempt may have taken the lock, or may do so later.
                    if !matches!(failure, Failure::Refused(_)) {
                        lock.taken = None;
                    }
                    lock.refused = None;
                    shared.failed("redis", from, &failure);
                    None
                }
            };
            drop(lock);
            if let Some(what) = wrong {
                shared.journal.wrong((from, now), what, Vec::new());
            }
        }
        thread::sleep(Duration::from_millis(60));
    }
}

impl Lock {
    /// Records a successful attempt. Returns how much time to live of another owner was left, if any.
    fn take(&mut self, from: Nanos, to: Nanos) -> Option<Duration> {
        self.refused = None;
        let (other_from, other_to) = self.taken.replace((from, to))?;
        // Each attempt took effect at some time between request and answer, and answers may arrive in a
        // different order.
        let apart_at_most = to.saturating_sub(other_from).max(other_to.saturating_sub(from));
        let left = nanos(HELD).checked_sub(apart_at_most)?;
        (left > nanos(EARLY_MAX)).then(|| Duration::from_nanos(left))
    }

    /// Records a refused attempt. Returns for how long attempts have been refused, if that is too long.
    ///
    /// After a pause, for example because all clients waited for a stopped node, a new series begins: the lock
    /// may have been free, and the answer to the client that has taken it since may not be recorded yet.
    fn refused(&mut self, from: Nanos, to: Nanos) -> Option<Duration> {
        let (since, last) = self.refused.unwrap_or((to, to));
        let is_unbroken = from.saturating_sub(last) < nanos(HELD);
        let since = if is_unbroken { since } else { to };
        self.refused = Some((since, to.max(last)));
        let held = Duration::from_nanos(from.saturating_sub(since));
        if held < HELD + LATE_MAX {
            return None;
        }
        // Report the lock again only if the problem persists.
        self.refused = None;
        Some(held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Nanos = 1_000_000;

    #[test]
    fn a_lock_taken_twice_within_its_time_is_noticed_in_any_order() {
        let mut lock = Lock::default();
        assert_eq!(lock.take(0, 10 * MS), None);
        assert_eq!(lock.take(1500 * MS, 1501 * MS), None, "just when the first one's time was over");
        assert!(lock.take(2000 * MS, 2010 * MS).is_some());
        assert!(lock.take(1990 * MS, 1995 * MS).is_some(), "heard late");
        assert_eq!(lock.take(100 * MS, 120 * MS), None, "heard very late, and long before the others");
    }

    #[test]
    fn a_lock_held_too_long_is_noticed() {
        let mut lock = Lock::default();
        let refused = |lock: &mut Lock, from: u64| lock.refused(from * MS, (from + 1) * MS);
        for from in (1000..5500).step_by(100) {
            assert_eq!(refused(&mut lock, from), None);
        }
        assert_eq!(refused(&mut lock, 5601), Some(Duration::from_millis(4600)));
        assert_eq!(refused(&mut lock, 5700), None, "reported once");
        lock.take(5800 * MS, 5801 * MS);
        assert_eq!(refused(&mut lock, 11_000), None);
    }

    #[test]
    fn without_attempts_a_lock_is_not_held_too_long() {
        let mut lock = Lock::default();
        assert_eq!(lock.refused(1000 * MS, 1001 * MS), None);
        // The client that took the lock a moment ago has not recorded that yet.
        assert_eq!(lock.refused(6000 * MS, 6001 * MS), None);
        lock.take(5999 * MS, 6002 * MS);
        // A slow attempt says nothing about the time before its answer.
        assert_eq!(lock.refused(1500 * MS, 6003 * MS), None);
        assert_eq!(lock.refused(6100 * MS, 6101 * MS), None);
    }
}
