//! Tests of entries that a running replica cannot read from its log.

use raft::{Entry, LogReadError};

use super::*;

const MARK: &str = "on a bad sector";

/// Returns the result of a read on a disk that has lost the entries with a text.
pub(super) fn verify(entries: Vec<Entry>, text: Option<&str>) -> Result<Vec<Entry>, LogReadError> {
    let is_lost =
        |entry: &Entry| text.is_some_and(|text| String::from_utf8_lossy(&entry.data).contains(text));
    if entries.iter().any(is_lost) { Err(LogReadError::Compacted) } else { Ok(entries) }
}

fn uncached(nodes: u64) -> Cluster {
    Cluster::with(Settings { nodes, caches_entries: false, ..Settings::default() })
        .with_level(FLOOR)
        .settled()
}

#[test]
fn follower_fetches_a_damaged_entry_under_load() {
    let mut cluster = uncached(3);
    let (shard, follower) = (shard_of("k"), cluster.leader_of("k") % 3 + 1);
    cluster.node(follower).unreadable = Some(MARK);
    cluster.do_at_leader("k", put("k", MARK)).unwrap();
    let index = cluster.node(follower).shard(shard).unwrap().last_index;
    let mut had_gap = false;
    cluster.pass_until("the follower applies later entries", 10_000, |cluster| {
        (0..3).for_each(|_| drop(cluster.do_at_leader("k", put("{k}other", "v")).unwrap()));
        had_gap |= cluster.replica(follower, shard).repair.has_gap();
        cluster.node(follower).shard(shard).unwrap().applied > index + 20
    });
    assert!(had_gap);
    assert_eq!(
        value(cluster.call((follower, shard_of("k")), get("k", ReadConsistency::Stale), 100)).unwrap(),
        MARK
    );
    assert_eq!(cluster.node(follower).core.counters.snapshots_installed, 0);
}

#[test]
fn leader_with_the_only_copy_of_a_damaged_entry_resigns() {
    let mut cluster = uncached(3);
    let leader = cluster.leader_of("k");
    cluster.node(leader).unreadable = Some(MARK);
    cluster.mute = Some(shard_of("k"));
    cluster.ask(leader, put("k", MARK), "k");
    cluster.pass(50);
    cluster.mute = None;
    cluster.pass(30_000);
    cluster.do_at_leader("k", put("{k}other", "v")).unwrap();
    assert_eq!(cluster.read("k"), None);
}

#[test]
fn single_replica_halts_until_its_disk_returns_the_entry() {
    let mut cluster = uncached(1);
    cluster.node(1).unreadable = Some(MARK);
    cluster.ask(1, put("k", MARK), "k");
    cluster.pass(10_000);
    assert!(cluster.node(1).shard(shard_of("k")).unwrap().halted);
    cluster.node(1).unreadable = None;
    cluster.pass(10_000);
    assert_eq!(cluster.read("k").unwrap(), MARK);
}
