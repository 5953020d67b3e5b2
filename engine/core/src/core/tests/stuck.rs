//! Tests of the length of a log with streams whose entries cannot be dropped.

use raft::{EntryKind, Index, LogStorage, ReadyId};
use wal::{Checksum, Recovered, StreamId, StreamState, Wal, WalConfig};

use super::healing::{damage, swap};
use super::*;
use crate::core::storage::log::{Log, Unflushed};
use crate::core::storage::stuck::READER;

const MIB: u64 = 1 << 20;

fn started() -> Cluster {
    Cluster::with(Settings { wal_retain_bytes: 4 * MIB, ..Settings::default() }).settled()
}

fn entries(count: u64, payload: impl Fn(u64) -> Bytes) -> Vec<wal::Entry> {
    let (kind, checksum) = (EntryKind::Normal.into(), Checksum::UNKNOWN);
    (1..=count).map(|index| wal::Entry { index, term: 1, kind, payload: payload(index), checksum }).collect()
}

/// Writes more to a node's log than its cache holds, and waits until the log is short again.
fn flood(cluster: &mut Cluster, node: u64, bytes_max: u64) {
    let (other, payload) = (StreamId(replica_id::stream_id(1, 99)), Bytes::from(vec![0; 256 << 10]));
    let wal = cluster.node(node).core.log.wal.clone();
    wal.borrow_mut().append(other, &entries(260, |_| payload.clone()));
    let end = wal.borrow_mut().remove(other);
    cluster.pass_until("the log is short", 60_000, |_| {
        wal.borrow().flushed_lsn() >= end && wal.borrow().used_bytes() <= bytes_max
    });
    wal.borrow().check_invariants();
}

fn seal_and_flood(count: u64, bytes_max: u64) {
    let (mut cluster, shard) = (started(), shard_of("k"));
    let stream = StreamId(replica_id::stream_id(shard, 77));
    let sealed = entries(count, |index| Bytes::from(format!("{index:2000}")));
    // No replica reaches this commit index.
    let state = StreamState { term: 1, commit: 1_000_000, ..StreamState::default() };
    let wal = cluster.node(2).core.log.wal.clone();
    wal.borrow_mut().append(stream, &sealed);
    wal.borrow_mut().set_state(stream, state);
    cluster.node(2).core.keep_lost([shard].into());
    cluster.pass(500);
    flood(&mut cluster, 2, bytes_max);
    assert!(cluster.node(2).forgotten.is_empty());
    assert_eq!(wal.borrow().state(stream), Some(state));
    assert!(wal.borrow().entries(stream, 1, count + 1, u64::MAX) == Ok(sealed));
}

#[test]
fn sealed_replica_keeps_its_entries_but_not_the_log() {
    seal_and_flood(300, 8 * MIB);
}

#[test]
fn stream_larger_than_the_spares_is_rewritten() {
    seal_and_flood(3_000, 32 * MIB);
}

#[test]
fn halted_replica_keeps_its_entries_but_not_the_log() {
    let (mut cluster, shard) = (started(), shard_of("k"));
    let follower = cluster.leader_of("k") % 3 + 1;
    cluster.do_at_leader("k", put("{k}other", "applied")).unwrap();
    cluster.pass(500);
    // A copy would repair the replica.
    cluster.holds_offers = true;
    damage(&mut cluster, follower);
    cluster.do_at_leader("k", swap(WriteConsistency::Strong)).unwrap();
    cluster.do_at_leader("k", put("{k}other", "waiting")).unwrap();
    cluster.pass(500);
    let waiting = |cluster: &mut Cluster| {
        let replica = cluster.replica(follower, shard);
        assert!(replica.apply.is_halted());
        let next = replica.raft.applied().next();
        let entries = replica.log().entries(next, next.next().next(), u64::MAX).unwrap();
        Vec::from_iter(entries.into_iter().map(|entry| (entry.index, entry.term, entry.data)))
    };
    let before = waiting(&mut cluster);
    flood(&mut cluster, follower, 8 * MIB);
    assert_eq!(waiting(&mut cluster), before);
}

#[test]
fn history_waits_for_a_rewrite() {
    let (mut cluster, shard) = (started(), shard_of("k"));
    let leader = cluster.leader_of("k");
    cluster.do_at_leader("k", put("k", "v")).unwrap();
    cluster.pass(500);
    let wal = cluster.node(leader).core.log.wal.clone();
    let stream = cluster.replica(leader, shard).log().stream();
    let (first, last) = (wal.borrow().first_index(stream), wal.borrow().last_index(stream));
    let held = wal.borrow().entries(stream, first, last + 1, u64::MAX).unwrap();
    assert!(wal.borrow_mut().rewrite(stream, &held));
    let compact = |cluster: &mut Cluster| {
        cluster.replica(leader, shard).log().compact_to(Index(last), Some(Index::ZERO))
    };
    assert!(!compact(&mut cluster));
    cluster.pass(500);
    assert!(compact(&mut cluster));
    assert_eq!(wal.borrow().oldest_index(stream), first);
}

#[test]
fn wait_for_a_rewrite_does_not_make_the_log_slow() {
    for rewrites in [false, true] {
        let mut log = Log::new(Wal::new(WalConfig::new(1, 0), Recovered::empty(1)));
        let (stream, held) = (StreamId(1), entries(1, |_| Bytes::new()));
        let lsn = log.wal.borrow_mut().append(stream, &held);
        if rewrites {
            assert!(log.wal.borrow_mut().rewrite(stream, &held));
        }
        let waiting =
            Unflushed { replica: READER, ready: ReadyId(1), since: Nanos::ZERO, messages: Vec::new() };
        assert!(log.await_flush(Some(lsn), waiting).is_none());
        assert_eq!(log.check(Nanos::from_millis(1_000), Nanos::from_millis(500)).is_slow, !rewrites);
    }
}
