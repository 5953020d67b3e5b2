//! What differs between the default run and the soak (`tools/test --soak`, which sets `RINGKV_SOAK`).
//!
//! Both run every test with all its assertions. The soak has more rounds, and checks the product's goals on time, for which
//! it needs an idle machine.

use std::time::Duration;

/// What a busy machine may add to a time. A client with the default settings gives up a request after that long.
const SLACK: Duration = Duration::from_secs(10);

/// True in the soak.
pub fn is_soak() -> bool {
    std::env::var_os("RINGKV_SOAK").is_some()
}

/// Returns the number of rounds, the steps or the duration for this run.
pub fn extent<T>(default: T, soak: T) -> T {
    if is_soak() { soak } else { default }
}

/// Returns the number in an environment variable, or the default.
pub fn from_environment(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name} is a whole number, not {text:?}")),
        Err(_) => default,
    }
}

/// Returns the limit on a measured time: the product's goal in the soak, otherwise a deadline against hangs. The default run
/// checks the goals in simulated time instead (`core/tests/outages.rs`, and the simulator's faults of links).
pub fn time_limit(goal: Duration) -> Duration {
    extent(goal + SLACK, goal)
}
