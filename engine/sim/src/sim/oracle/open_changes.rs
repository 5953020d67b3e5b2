//! Checks that the log of a starting replica contains at most one membership change that the replica does not
//! know to be committed (thesis §4.1, §4.3). With two such changes, it could use a configuration whose
//! majorities do not overlap with those of the current one.

use raft::EntryKind;

use super::mirror::Mirror;
use super::{Verdict, violated};

/// Checks the log of replica `raft_id`, which has just started and knows that entries up to `committed` are
/// committed.
pub fn check(raft_id: u64, mirror: &Mirror, committed: u64) -> Verdict {
    let changes: Vec<u64> = (committed.max(mirror.base()) + 1..=mirror.last())
        .filter(|index| mirror.entry(*index).is_some_and(|entry| entry.kind == EntryKind::ConfChange))
        .collect();
    if changes.len() <= 1 {
        return Ok(());
    }
    let detail =
        format!("replica {raft_id} knows {committed} committed and finds changes of members at {changes:?}");
    violated("one change of members at a time", detail)
}
