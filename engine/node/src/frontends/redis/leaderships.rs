//! The slots that this node has led recently.
//!
//! A cluster client lists the keys of one node after the other. If a leadership moves meanwhile to a node that has had its
//! turn, only the former leader can still return those keys. So `KEYS` and `SCAN` on the cluster port cover them for a while.

use std::collections::BTreeMap;
use std::sync::Mutex;

use net::map::SlotRange;

use crate::lock;

/// How long before its start a listing covers a leadership. Both nodes return the keys during that time, and only the callers of
/// `SCAN` expect duplicates.
pub(super) const KEYS_COVERS_US: u64 = 10_000_000;
pub(super) const SCAN_COVERS_US: u64 = 60_000_000;

/// By first and last slot: the last time at which the node has led them. Each split adds at most two entries.
#[derive(Debug, Default)]
pub(super) struct Leaderships(Mutex<BTreeMap<(u16, u16), u64>>);

impl Leaderships {
    /// Notes the slots that the node leads now.
    pub fn observe(&self, now_us: u64, led: impl Iterator<Item = SlotRange>) {
        lock(&self.0).extend(led.map(|slots| ((slots.first, slots.last), now_us)));
    }

    /// True if the node has led one of these slots since a time.
    pub fn has_led(&self, slots: SlotRange, since_us: u64) -> bool {
        let all = lock(&self.0);
        all.range(..=(slots.last, u16::MAX))
            .any(|((_, last), at_us)| *last >= slots.first && *at_us >= since_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_covers_the_children_of_its_shard_for_a_time() {
        let leaderships = Leaderships::default();
        leaderships.observe(5, [SlotRange { first: 100, last: 199 }].into_iter());
        let has_led = |first, last, since_us| leaderships.has_led(SlotRange { first, last }, since_us);
        assert!(has_led(100, 149, 5) && has_led(150, 199, 0));
        assert!(!has_led(100, 199, 6) && !has_led(0, 99, 0) && !has_led(200, 300, 0));
    }
}
