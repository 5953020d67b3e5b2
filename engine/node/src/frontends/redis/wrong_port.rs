//! Notices an application that uses a port of the namespaces although it needs the Redis port. Some libraries hide their errors.

use std::time::Duration;

/// What to do about `CROSSSLOT`.
pub const CROSS_SLOT_REMEDY: &str = "an application uses keys of several slots together: connect it to the Redis port \
                                     (listen.resp_one_shard), or give these keys a common {hash tag}; see docs/redis-namespaces.md";
/// Fewer errors may be those of a person who tries a command.
const REPEATED: u64 = 3;
/// Errors count until there was none for so long. The log repeats its line no sooner.
const QUIET: Duration = Duration::from_secs(600);

/// The recent `CROSSSLOT` errors of a node. Times are those since its start.
#[derive(Debug, Default)]
pub(super) struct CrossSlots {
    total: u64,
    recent: u64,
    last_at: Duration,
    logged_at: Option<Duration>,
}

impl CrossSlots {
    /// Takes the number of all errors so far. Returns that of the recent ones if they are repeated, and whether to log them now.
    pub fn observe(&mut self, total: u64, now: Duration) -> (u64, bool) {
        let new = total.saturating_sub(std::mem::replace(&mut self.total, total));
        self.recent = new + if now < self.last_at + QUIET { self.recent } else { 0 };
        self.last_at = if new > 0 { now } else { self.last_at };
        let logs = new > 0 && self.recent >= REPEATED && self.logged_at.is_none_or(|at| now >= at + QUIET);
        self.logged_at = if logs { Some(now) } else { self.logged_at };
        (if self.recent >= REPEATED { self.recent } else { 0 }, logs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_errors_are_logged_once_and_then_forgotten() {
        let mut errors = CrossSlots::default();
        let seen = [(2, 1), (3, 2), (9, 3), (9, 602), (9, 603), (12, 700)]
            .map(|(total, seconds)| errors.observe(total, Duration::from_secs(seconds)));
        assert_eq!(seen, [(0, false), (3, true), (9, false), (9, false), (0, false), (3, true)]);
    }
}
