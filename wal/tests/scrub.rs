//! The scrub of a running log: it finds damage in segment headers and in batches with records, and no start needs the segment afterwards.

use crate::model::entry;
use crate::node::{Node, tiny};
use wal::inspect::{Found, inspect};
use wal::{BLOCK, SegmentHeader, SegmentId, StreamId, StreamState, Wal, WalConfig};

const BUSY: StreamId = StreamId(1);
const IDLE: StreamId = StreamId(2);

fn append(node: &mut Node, count: u64, len: usize) {
    for _ in 0..count {
        let index = node.wal.last_index(BUSY) + 1;
        node.wal.append(BUSY, &[entry(BUSY, index, 1, len)]);
        node.settle();
    }
}

/// Returns a log of three segments and a spare.
fn filled() -> Node {
    let mut node = Node::new(tiny(8 * BLOCK), 1);
    node.wal.set_state(IDLE, StreamState { term: 7, ..StreamState::default() });
    append(&mut node, 8, 5000);
    node
}

/// Runs a pass, and returns the damaged segments.
fn scrub(node: &Node) -> Vec<SegmentId> {
    let (mut pass, mut found) = (node.wal.begin_scrub(), Vec::new());
    while let Some(plan) = node.wal.plan_scrub(&mut pass) {
        found.extend(node.wal.on_scrubbed(&mut pass, &node.disk.read(&plan)[0]).map(|damage| damage.0));
    }
    found
}

/// Returns offsets in the header of each segment, and in the header, the records and the directory of each batch.
fn places(node: &Node) -> Vec<(SegmentId, u64)> {
    let mut places = Vec::new();
    for (id, bytes) in node.disk.files() {
        places.push((id, 30));
        for found in inspect(&SegmentHeader::decode(bytes).unwrap(), bytes) {
            let Found::Batch { offset, header, .. } = found else { continue };
            let end = 80 + u64::from(header.records_bytes);
            if header.records > 0 {
                places.extend([0, 40, 84, end - 1, end + 1].map(|at| (id, offset + at)));
            }
        }
    }
    places
}

#[test]
fn damaged_segment_is_found_and_freed_before_the_next_start() {
    let places = places(&filled());
    assert!(places.len() > 40, "{places:?}");
    for (segment, offset) in places {
        let mut node = filled();
        node.disk.flip_bit(segment, offset, 3);
        assert_eq!(scrub(&node), [segment], "offset {offset}");
        node.wal.note_damaged(segment);
        if let Some(index) = node.wal.damaged_segment().and_then(|it| node.wal.last_index_through(BUSY, it)) {
            node.wal.compact_to(BUSY, index, 1);
        }
        for _ in 0..10 {
            node.wal.leave_damaged_segment();
            node.settle();
        }
        node.wal.check_invariants();
        assert!(node.disk.files().all(|(id, _)| id != segment), "{segment}, offset {offset}");
        assert_eq!((scrub(&node), node.wal.damaged_segment()), (vec![], None));
        let wal = Wal::new(node.config.clone(), node.recover_clone());
        assert_eq!((wal.last_index(BUSY), wal.state(IDLE).map(|state| state.term)), (8, Some(7)));
    }
}

#[test]
fn unreadable_block_behind_the_records_or_in_a_spare_is_found() {
    let mut node = Node::new(tiny(600 * BLOCK), 1);
    append(&mut node, 2, 5000);
    assert!(node.disk.files().count() >= 2);
    for (segment, _) in node.disk.files() {
        for lost in [1, 100, 599].map(|block| block * BLOCK) {
            let (mut pass, mut found) = (node.wal.begin_scrub(), Vec::new());
            while let Some(plan) = node.wal.plan_scrub(&mut pass) {
                let (extent, bytes) = (plan.extents()[0], node.disk.read(&plan).remove(0));
                let fails = extent.segment == segment
                    && lost
                        .checked_sub(extent.offset_bytes)
                        .is_some_and(|at| at < extent.len_bytes.try_into().unwrap());
                found
                    .extend(node.wal.on_scrubbed(&mut pass, if fails { &[] } else { &bytes }).map(|it| it.0));
            }
            assert_eq!(found, [segment], "offset {lost}");
        }
    }
}

#[test]
fn damaged_history_is_found_once() {
    let mut node = filled();
    node.wal.compact_into_history(BUSY, 8, 1, 0);
    append(&mut node, 6, 5000);
    assert!(node.wal.history_bytes() > 0 && scrub(&node).is_empty());
    node.disk.flip_bit(SegmentId(1), BLOCK + 1000, 0);
    assert_eq!(scrub(&node), [SegmentId(1)]);
    node.wal.note_damaged(SegmentId(1));
    assert_eq!((scrub(&node), node.wal.damaged_segment()), (vec![], None));
}

#[test]
fn intact_log_has_no_findings_across_crashes_and_large_batches() {
    let config = WalConfig { batch_bytes_max: 512 << 10, payload_bytes_max: 400 << 10, ..tiny(256 * BLOCK) };
    let mut node = Node::new(config, 1);
    for round in 0..6 {
        append(&mut node, 3, 300 << 10);
        append(&mut node, 70, 100);
        node.wal.set_state(IDLE, StreamState { term: round, ..StreamState::default() });
        node.start();
        assert_eq!(scrub(&node), [], "a write is in flight");
        node.disk.crash();
        node.wal = Wal::new(node.config.clone(), node.recover_clone());
        assert_eq!(scrub(&node), []);
    }
}

#[test]
fn segment_that_is_freed_during_its_read_is_no_finding() {
    let mut node = filled();
    let mut pass = node.wal.begin_scrub();
    let plan = node.wal.plan_scrub(&mut pass).unwrap();
    node.wal.compact_to(BUSY, 8, 1);
    append(&mut node, 6, 5000);
    let bytes = node.disk.read(&plan).remove(0);
    assert!(bytes.is_empty(), "the file is gone");
    assert_eq!(node.wal.on_scrubbed(&mut pass, &bytes), None);
}
