//! Tests of the length of a log with streams whose entries cannot be dropped.

use bytes::Bytes;
use net::protocol::WriteConsistency;
use raft::{EntryKind, LogStorage};
use wal::{Checksum, StreamId, StreamState};

use super::cluster::{Cluster, Settings, shard_of};
use super::healing::{damage, swap};
use super::put;
use crate::cluster::replica_id;

const MIB: u64 = 1 << 20;

fn started() -> Cluster {
    let mut cluster = Cluster::with(Settings { wal_retain_bytes: 4 * MIB, ..Settings::default() });
    cluster.pass(20_000);
    cluster
}

fn entries(count: u64, payload: impl Fn(u64) -> Bytes) -> Vec<wal::Entry> {
    let (kind, checksum) = (EntryKind::Normal.into(), Checksum::UNKNOWN);
    (1..=count).map(|index| wal::Entry { index, term: 1, kind, payload: payload(index), checksum }).collect()
}

/// Writes more to a node's log than its cache holds, and waits until the log is short again.
fn flood(cluster: &mut Cluster, node: u64) {
    let (other, payload) = (StreamId(replica_id::stream_id(1, 99)), Bytes::from(vec![0; 256 << 10]));
    let wal = cluster.node(node).core.log.wal.clone();
    wal.borrow_mut().append(other, &entries(260, |_| payload.clone()));
    let end = wal.borrow_mut().remove(other);
    cluster.pass_until("the log is short", 60_000, |_| {
        wal.borrow().flushed_lsn() >= end && wal.borrow().used_bytes() <= 8 * MIB
    });
    wal.borrow().check_invariants();
}

#[test]
fn sealed_replica_keeps_its_entries_but_not_the_log() {
    let (mut cluster, shard) = (started(), shard_of("k"));
    let stream = StreamId(replica_id::stream_id(shard, 77));
    let sealed = entries(300, |index| Bytes::from(format!("{index:2000}")));
    // No replica reaches this commit index.
    let state = StreamState { term: 1, commit: 1_000_000, ..StreamState::default() };
    let wal = cluster.node(2).core.log.wal.clone();
    wal.borrow_mut().append(stream, &sealed);
    wal.borrow_mut().set_state(stream, state);
    cluster.node(2).core.keep_lost([shard].into());
    cluster.pass(500);
    flood(&mut cluster, 2);
    assert!(cluster.node(2).forgotten.is_empty());
    assert_eq!(wal.borrow().state(stream), Some(state));
    assert!(wal.borrow().entries(stream, 1, 301, u64::MAX) == Ok(sealed));
}

#[test]
fn halted_replica_keeps_its_entries_but_not_the_log() {
    let (mut cluster, shard) = (started(), shard_of("k"));
    let follower = cluster.leader_of("k") % 3 + 1;
    cluster.do_at_leader("k", put("{k}other", "applied")).unwrap();
    cluster.pass(500);
    damage(&mut cluster, follower);
    cluster.do_at_leader("k", swap(WriteConsistency::Strong)).unwrap();
    cluster.do_at_leader("k", put("{k}other", "waiting")).unwrap();
    cluster.pass(500);
    let waiting = |cluster: &mut Cluster| {
        let replica = cluster.node(follower).core.shards.replica(shard);
        assert!(replica.apply.is_halted());
        let next = replica.raft.applied().next();
        let entries = replica.log().entries(next, next.next().next(), u64::MAX).unwrap();
        Vec::from_iter(entries.into_iter().map(|entry| (entry.index, entry.term, entry.data)))
    };
    let before = waiting(&mut cluster);
    flood(&mut cluster, follower);
    assert_eq!(waiting(&mut cluster), before);
}
