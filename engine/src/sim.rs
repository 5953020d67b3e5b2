//! Simulates whole clusters in one thread and on simulated time.

pub use engine_sim::sim::{
    AddedCounts, Counts, Failure, Options, Plan, Report, SECOND, SECONDS, run, run_with_counts,
};
#[doc(hidden)]
pub use engine_sim::sim::{cycles, trace};

/// Records what clients did and saw, and checks whether one register per key explains it.
pub mod history {
    pub use engine_sim::sim::history::{
        Action, Answer, End, Exhausted, History, Nanos, Record, STEPS_MAX, Verdict, VersionConflict,
        Violation, check_register,
    };
}
