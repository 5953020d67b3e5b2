//! Lets the apply thread of a follower yield its CPU.
//!
//! A follower applies hundreds of programs in one task. The kernel would let that run for milliseconds, while the executor on
//! the same CPU has entries to acknowledge, for which clients wait.

use std::time::{Duration, Instant};

/// Time of work between two yields.
const STRETCH: Duration = Duration::from_micros(200);
/// Age of a task from which it keeps its share of the CPU. On a busy CPU, the follower would otherwise fall behind.
const PATIENCE: Duration = Duration::from_millis(10);

/// The yields of one replica in a task.
pub(super) struct GiveWay {
    begun: Instant,
    /// `None` before the first program.
    resumed: Option<Instant>,
}

impl GiveWay {
    pub fn since(begun: Instant) -> GiveWay {
        GiveWay { begun, resumed: None }
    }

    pub(crate) fn yield_if_due(&mut self) {
        if self.is_due(Instant::now()) {
            std::thread::yield_now();
            self.resumed = Some(Instant::now());
        }
    }

    fn is_due(&mut self, now: Instant) -> bool {
        (*self.resumed.get_or_insert(now) + STRETCH..self.begun + PATIENCE).contains(&now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_short_nor_late_tasks_yield() {
        let begun = Instant::now();
        let mut way = GiveWay::since(begun);
        let due = [Duration::ZERO, STRETCH / 2, STRETCH, PATIENCE].map(|age| way.is_due(begun + age));
        assert_eq!(due, [false, false, true, false]);
    }
}
