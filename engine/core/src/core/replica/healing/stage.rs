//! The stages of a replica's repair.
//!
//! ```text
//!   Healthy ◀──▶ Repairing ◀──▶ Parked
//!                    │            ▲
//!                    └─▶ Paused ◀─┘
//! ```
//!
//! Any part may [notice](Stage::notice) damage. All other transitions are the healer's.
//!
//! Invariant: the healer follows a replica from before its entries wait until it applies them again.

/// The stage of a replica's repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The healer does not follow the replica.
    #[default]
    Healthy,
    /// Its data or its log is damaged, or its data is disputed. The healer does not hold its entries back.
    Repairing,
    /// Its entries wait for a value, an entry of the log, a rebuild, or the deletion of its data.
    Parked,
    /// Its entries wait for a copy that it has asked for.
    Paused,
}

impl Stage {
    /// True if the healer follows the replica.
    pub fn is_active(self) -> bool {
        self != Stage::Healthy
    }

    /// Lets the healer follow the replica.
    pub fn notice(&mut self) {
        if *self == Stage::Healthy {
            self.enter(Stage::Repairing);
        }
    }

    /// Goes to the next stage. Panics if the diagram has no such transition.
    pub fn enter(&mut self, next: Stage) {
        use Stage::{Healthy, Parked, Paused, Repairing};
        let is_allowed = match *self {
            Healthy => matches!(next, Healthy | Repairing),
            Repairing => true,
            Parked => next != Healthy,
            Paused => matches!(next, Paused | Parked),
        };
        assert!(is_allowed, "a repair does not go from {self:?} to {next:?}");
        *self = next;
    }
}

#[cfg(test)]
mod tests {
    use super::Stage;

    #[test]
    fn new_damage_does_not_end_a_pause() {
        let mut stage = Stage::default();
        stage.notice();
        stage.enter(Stage::Paused);
        stage.notice();
        assert_eq!(stage, Stage::Paused);
    }
}
