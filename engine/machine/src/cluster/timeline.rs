//! Timelines: the histories of a cluster's data.
//!
//! `ringkv recover` continues a cluster with the data of a minority of its nodes. If one of the other nodes
//! comes back with its old disk, it has votes, log entries and applied writes that the recovered cluster does
//! not know. Log positions no longer tell the two histories apart: both may have different entries with the
//! same index and term. So each recovery begins a new timeline, and every node keeps the id of its timeline
//! in its data directory.
//!
//! ```text
//!   timeline   number of recoveries (15 bits) | random number (48 bits)     0 for a new cluster
//! ```
//!
//! Invariant: nodes of different timelines exchange no Raft messages, maps or snapshots. They only tell each
//! other their identity.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Bits of the random number. It distinguishes recoveries of the same number, which were made on different
/// nodes independently of each other.
const RANDOM_BITS: u32 = 48;

/// Id of a timeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Timeline(pub u64);

impl Timeline {
    /// The timeline of a cluster that was never recovered.
    pub const FIRST: Timeline = Timeline(0);

    /// Returns the timeline that a recovery of this one begins.
    pub fn next(self, random: u64) -> Timeline {
        let random = random & ((1 << RANDOM_BITS) - 1);
        Timeline((self.recoveries() + 1) << RANDOM_BITS | random)
    }

    /// Returns the timeline of copies that continue as the cluster `name`. Each copy finds the same one by itself. The
    /// number of recoveries stays, because clients would follow a higher one.
    pub fn fork(self, name: &str) -> Timeline {
        Timeline(self.0 ^ (u64::from(crc32c::crc32c(name.as_bytes())) << 1 | 1))
    }

    /// Returns the number of recoveries that led to this timeline.
    pub fn recoveries(self) -> u64 {
        self.0 >> RANDOM_BITS
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<Timeline> for String {
    fn from(timeline: Timeline) -> String {
        timeline.to_string()
    }
}

impl TryFrom<String> for Timeline {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Timeline, Self::Error> {
        u64::from_str_radix(&text, 16).map(Timeline)
    }
}

/// Returns why two nodes, each given with the timeline of its data, must not exchange messages, and what to do
/// about it; `None` if they may.
pub fn conflict(one: (u64, Timeline), other: (u64, Timeline)) -> Option<String> {
    if one.1 == other.1 {
        return None;
    }
    if one.1.recoveries() == other.1.recoveries() {
        return Some(format!(
            "`ringkv recover` was run on nodes {} and {} separately, so they belong to different clusters now; decide \
             whose data to keep, move the data directory of the other node away, and start it again",
            one.0, other.0
        ));
    }
    let (outdated, recovered) = if one.1 < other.1 { (one.0, other.0) } else { (other.0, one.0) };
    Some(format!(
        "the data of node {outdated} is from before the cluster was recovered on node {recovered}. If that \
         recovery was an exercise on a copy, or was undone, stop the recovered process, and change nothing else. If it \
         is meant to last, stop node {outdated}: run `ringkv recover` there too if its report was used, with the same \
         reports; otherwise move its data directory away and start it again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_recovery_begins_a_timeline_of_its_own() {
        let one = Timeline::FIRST.next(7);
        let other = Timeline::FIRST.next(u64::MAX);
        assert_eq!([one, other, one.next(7)].map(Timeline::recoveries), [1, 1, 2]);
        assert!(Timeline::FIRST < one && one != other && other < one.next(0));
        for timeline in [Timeline::FIRST, one, other] {
            assert_eq!(Timeline::try_from(String::from(timeline)), Ok(timeline));
        }
    }

    #[test]
    fn both_sides_name_the_node_with_the_older_data() {
        let recovered = Timeline::FIRST.next(7);
        assert_eq!(conflict((1, recovered), (2, recovered)), None);
        for (one, other) in [((1, recovered), (2, Timeline::FIRST)), ((2, Timeline::FIRST), (1, recovered))] {
            let why = conflict(one, other).expect("they differ");
            assert!(why.contains("stop node 2"), "{why}");
        }
        let why = conflict((1, recovered), (2, Timeline::FIRST.next(8))).expect("they differ");
        assert!(why.contains("nodes 1 and 2 separately"), "{why}");
    }
}
