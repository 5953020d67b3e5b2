//! Limits the clusters that run at the same time, and keeps them apart.
//!
//! cargo-nextest runs a few tests of real nodes at once, and gives each a slot (`.config/nextest.toml`). A slot has its own
//! ports and addresses. Clusters with the same slot and target directory exclude each other by a lock; with another runner,
//! that is all of them.

use std::fs::File;

/// Number of slots. Each of the two test groups has half of them, which must be at least its `max-threads`.
pub(super) const SLOTS: u16 = 8;

/// Returns the slot of this process.
pub(super) fn slot() -> u16 {
    let slot = std::env::var("NEXTEST_TEST_GROUP_SLOT").ok().and_then(|slot| slot.parse::<u16>().ok());
    let is_busy = std::env::var("NEXTEST_TEST_GROUP").is_ok_and(|group| group == "busy");
    slot.unwrap_or(0) % (SLOTS / 2) + if is_busy { SLOTS / 2 } else { 0 }
}

/// Waits for the other clusters of this slot to end. Closing the file releases the lock.
pub(super) fn take_turn() -> File {
    let path = format!("{}/cluster-{}.lock", env!("CARGO_TARGET_TMPDIR"), slot());
    let file = File::create(&path).expect("cargo's folder for tests is writable");
    file.lock().unwrap_or_else(|error| panic!("cannot lock {path}: {error}"));
    file
}
