//! A rewrite frees the old segments of a stream, and no crash changes the stream.

use crate::model::{Command, entry};
use crate::node::{Node, tiny};
use wal::disk::sim::Landing;
use wal::{BLOCK, BLOCK_BYTES, Entry, StreamId, StreamState, Wal, WalConfig};

const STUCK: StreamId = StreamId(1);
const BUSY: StreamId = StreamId(2);
const SEGMENT_BYTES: u64 = 8 * BLOCK;

fn append(node: &mut Node, stream: StreamId, index: u64, term: u64) {
    node.give(stream.0, Command::Append(entry(stream, index, term, 3000)));
    node.settle();
}

/// Returns a log whose stuck stream needs several segments, and keeps many more; and the entries of that stream.
fn pinned(seed: u64, inflight_max: usize) -> (Node, Vec<Entry>) {
    let mut node = Node::new(WalConfig { inflight_max, ..tiny(SEGMENT_BYTES) }, seed);
    node.give(STUCK.0, Command::State(StreamState { term: 3, vote: 2, ..StreamState::default() }));
    (1..=20).for_each(|index| append(&mut node, STUCK, index, 1 + index / 8));
    node.give(STUCK.0, Command::Compact { index: 2, term: 1 });
    (1..=60).for_each(|index| append(&mut node, BUSY, index, 1));
    node.give(BUSY.0, Command::Compact { index: 60, term: 1 });
    node.settle();
    let entries = node.model.now[&STUCK].entries.clone();
    (node, entries)
}

#[test]
fn rewrite_frees_the_old_segments() {
    let (mut node, entries) = pinned(1, 3);
    assert!(node.wal.used_bytes() > 10 * SEGMENT_BYTES);
    assert!(node.wal.rewrite(STUCK, &entries));
    // A purge waits for later batches.
    (61..=66).for_each(|index| append(&mut node, BUSY, index, 1));
    assert!(node.wal.used_bytes() <= 6 * SEGMENT_BYTES, "{}", node.wal.used_bytes());
    node.restart();
}

#[test]
fn rewrite_survives_a_crash_at_every_step() {
    for (seed, inflight_max) in [(1, 1), (2, 3), (3, 3), (4, 8)] {
        for completions in 0..40 {
            let (mut node, entries) = pinned(seed, inflight_max);
            assert!(node.wal.rewrite(STUCK, &entries));
            node.start();
            for _ in 0..completions {
                node.complete_one();
                node.start();
                node.wal.check_invariants();
            }
            node.disk.crash();
            node.restart();
            // The batches behind the cut must stay void.
            append(&mut node, STUCK, 21, 3);
            node.restart();
        }
    }
}

#[test]
fn damage_in_a_rewrite_never_passes_for_a_torn_tail() {
    let (mut node, entries) = pinned(1, 3);
    assert!(node.wal.rewrite(STUCK, &entries));
    while node.wal.rewriting().is_some() {
        node.start();
        assert!(node.complete_one());
    }
    // No later batch records the flush.
    node.disk.crash_with(|_, _| Landing::Lost);
    for (segment, bytes) in node.disk.files() {
        // The header of a batch, and a record.
        for offset in (0..bytes.len()).step_by(BLOCK_BYTES).flat_map(|block| [block + 20, block + 200]) {
            let mut disk = node.disk.clone();
            disk.flip_bit(segment, u64::try_from(offset).unwrap(), 0);
            if let Ok(recovered) = disk.recover(&node.config) {
                let wal = Wal::new(node.config.clone(), recovered);
                assert_eq!(wal.last_index(STUCK), 20, "{segment}, offset {offset}");
            }
        }
    }
    node.restart();
}

#[test]
fn rewrite_refuses_entries_that_are_out_of_date() {
    let (mut node, entries) = pinned(1, 3);
    assert!(!node.wal.rewrite(STUCK, &entries[1..]));
    assert!(!node.wal.rewrite(STUCK, &entries[..17]));
    append(&mut node, STUCK, 20, 4);
    assert!(!node.wal.rewrite(STUCK, &entries));
    node.assert_holds_model();
}

#[test]
fn history_survives_a_rewrite() {
    let (mut node, entries) = pinned(1, 3);
    node.wal.compact_into_history(STUCK, 4, 1, 0);
    assert!(node.wal.rewrite(STUCK, &entries[2..]));
    node.settle();
    node.wal.compact_into_history(STUCK, 6, 1, 0);
    assert_eq!(node.wal.oldest_index(STUCK), 3);
    node.wal.check_invariants();
}

#[test]
fn rewrite_refuses_entries_beyond_a_lowered_limit() {
    let (mut node, entries) = pinned(1, 3);
    node.config.payload_bytes_max = 2000;
    node.restart();
    assert!(!node.wal.rewrite(STUCK, &entries));
    node.assert_holds_model();
}

#[test]
fn rewrite_is_sealed_at_once() {
    // Enough spares that no purge asks for a batch.
    let (mut node, entries) = pinned(1, 3);
    node.wal.reserve_spares(8 * SEGMENT_BYTES);
    node.settle();
    assert!(node.wal.rewrite(STUCK, &entries));
    node.settle();
    node.wal.seal();
    assert!(!node.wal.has_queued(), "the disk does not record the flush");
}

#[test]
fn reserved_spares_stay_until_they_are_released() {
    let (mut node, _) = pinned(1, 3);
    for (bytes, spares) in [(5 * SEGMENT_BYTES, 6), (0, 1)] {
        node.wal.reserve_spares(bytes);
        for _ in 0..2 {
            node.wal.release_spares();
            node.settle();
        }
        assert_eq!(node.wal.spare_segments(), spares);
    }
}
