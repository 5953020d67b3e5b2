//! Power failures and damage on a small log, tested exhaustively.

use std::collections::BTreeSet;

use crate::model::{Command, append, entry, state};
use crate::node::{Node, tiny};
use wal::disk::sim::Landing;
use wal::{BLOCK, BatchId, Lsn, RecoveryError, SegmentId, StreamId, Wal};

/// Returns a log with some flushed records and three batches in flight, the last one in another segment.
fn three_under_way(seed: u64) -> Node {
    let mut node = Node::new(tiny(6 * BLOCK), seed);
    node.settle();
    node.give(1, append(1, 1, 100));
    node.give(2, state(1));
    node.settle();
    for index in 2..5 {
        node.give(1, append(1, index, 5000));
        node.give(2, state(index));
    }
    node.start();
    assert_eq!(node.wal.inflight(), 3);
    node
}

/// Like `three_under_way`, but the batches in flight belong to replicas that are being replaced: stream 1
/// continues from a snapshot that lies before the end of its log, stream 2 is replaced by its successor, and
/// stream 3 begins with a snapshot.
fn resets_under_way(seed: u64) -> Node {
    let mut node = Node::new(tiny(6 * BLOCK), seed);
    node.settle();
    for index in 1..4 {
        node.give(1, append(1, index, 700));
        node.give(2, append(2, index, 700));
    }
    node.give(2, state(4));
    node.settle();
    node.give(1, Command::Reset { index: 2, term: 5 });
    node.give(1, Command::Append(entry(StreamId(1), 3, 5, 5000)));
    let successor = 77 << 20 | 2;
    node.give(successor, Command::Reset { index: 0, term: 0 });
    node.give(2, Command::Remove);
    node.give(successor, append(successor, 1, 5500));
    node.give(3, Command::Reset { index: 900, term: 8 });
    node.give(1, Command::Reset { index: 950, term: 9 });
    node.give(1, state(9));
    node.give(3, append(3, 901, 4500));
    node.start();
    assert_eq!(node.wal.inflight(), 3);
    node
}

fn restarted(node: &Node, landing: impl FnMut(BatchId, usize) -> Landing) -> Lsn {
    let mut disk = node.disk.clone();
    disk.crash_with(landing);
    let recovered = disk.recover(&node.config).expect("a crash is not damage");
    let end = recovered.end_lsn();
    assert!(end >= node.wal.flushed_lsn(), "acknowledged records are gone");
    let wal = Wal::new(node.config.clone(), recovered);
    crate::model::assert_holds(&wal, &node.model.at(end), |plan| {
        plan.decode(&disk.read(plan)).expect("sound files")
    });
    end
}

#[test]
fn a_crash_at_every_byte_of_every_write_leaves_a_prefix_with_all_that_was_acknowledged() {
    for node in [three_under_way(1), resets_under_way(1)] {
        crash_at_every_byte(&node);
    }
}

fn crash_at_every_byte(node: &Node) {
    let mut lens = Vec::new();
    restarted(node, |id, len| {
        lens.push((id, len));
        Landing::Lost
    });
    assert_eq!(lens.len(), 3);
    let mut ends = BTreeSet::new();
    for (torn, torn_len) in &lens {
        for others in 0..8_u32 {
            for cut in 0..=*torn_len {
                let end = restarted(node, |id, _| {
                    let landed = others >> (id.0 % 3) & 1 == 1;
                    match (id == *torn, landed) {
                        (true, _) => Landing::Prefix(cut),
                        (false, true) => Landing::Whole,
                        (false, false) => Landing::Lost,
                    }
                });
                ends.insert(end);
            }
        }
    }
    assert_eq!(ends.len(), 4, "nothing, one, two or all three of the batches: {ends:?}");
}

#[test]
fn torn_sectors_in_any_combination_leave_a_prefix() {
    for node in [three_under_way(2), resets_under_way(2)] {
        for mask in 0..1_u64 << 16 {
            restarted(&node, |id, _| {
                Landing::Sectors(mask | mask.rotate_left(16 + u32::try_from(id.0).unwrap()))
            });
        }
    }
}

#[test]
fn batches_after_a_truncation_never_return() {
    let mut node = three_under_way(3);
    let first = restarted(&node, |_, _| Landing::Whole);
    // The first of the three batches is lost; the two after it landed completely.
    let mut oldest = None;
    node.disk.crash_with(|id, _| match *oldest.get_or_insert(id) == id {
        true => Landing::Lost,
        false => Landing::Whole,
    });
    node.restart();
    assert!(node.wal.end_lsn() < first);
    // A new generation uses their positions, and crashes again and again meanwhile.
    for round in 0..20 {
        let index = node.model.now[&StreamId(1)].last_index() + 1;
        node.give(1, append(1, index, 300 + 700 * usize::try_from(round).unwrap() % 5000));
        node.give(3, state(round));
        node.start();
        for _ in 0..round % 4 {
            node.complete_one();
        }
        node.disk.crash();
        node.restart();
    }
    node.settle();
    node.restart();
}

/// Returns a log of several batches, all flushed and recorded as flushed.
fn sealed() -> Node {
    let mut node = Node::new(tiny(6 * BLOCK), 5);
    for index in 1..9 {
        node.give(1, append(1, index, 1500));
        node.give(2, state(index));
        if index == 4 {
            node.give(3, append(3, 1, 40));
        }
        node.settle();
    }
    node.wal.seal();
    node.settle();
    node
}

#[test]
fn every_flipped_bit_is_either_harmless_or_reported() {
    let node = sealed();
    let files: Vec<(SegmentId, usize)> = node.disk.files().map(|(id, bytes)| (id, bytes.len())).collect();
    let (mut harmless, mut reported) = (0, 0);
    for (segment, len) in files {
        for offset in (0..len).filter(|offset| offset % 4096 < 200 || offset % 13 == 0) {
            let offset = u64::try_from(offset).unwrap();
            let mut disk = node.disk.clone();
            disk.flip_bit(segment, offset, u8::try_from(offset % 8).unwrap());
            match disk.recover(&node.config) {
                Ok(recovered) => {
                    let wal = Wal::new(node.config.clone(), recovered);
                    let fetch = |plan: &wal::ReadPlan| plan.decode(&disk.read(plan)).expect("sound files");
                    crate::model::assert_holds(&wal, &node.model.now, fetch);
                    harmless += 1;
                }
                Err(RecoveryError::Corrupt { file, offset: at, .. }) => {
                    assert_eq!(file, wal::file_name(segment), "the damaged file is named");
                    assert!(at <= offset, "damage at {offset} reported at {at}");
                    reported += 1;
                }
                Err(other) => panic!("flipping {segment} {offset}: {other}"),
            }
        }
    }
    assert!(harmless > 100 && reported > 100, "{harmless} harmless, {reported} reported");
}

#[test]
fn a_lost_file_is_reported_while_any_later_batch_remains() {
    let node = sealed();
    let used: Vec<SegmentId> = node.recover_clone().segments().collect();
    let (last, earlier) = used.split_last().expect("segments in use");
    assert!(!earlier.is_empty());
    for segment in earlier {
        let mut disk = node.disk.clone();
        disk.lose_file(*segment);
        match disk.recover(&node.config) {
            Err(RecoveryError::Corrupt { why, .. }) => {
                assert!(why.contains("missing") || why.contains("lsn"), "{why}")
            }
            other => panic!("{segment}: {other:?}"),
        }
    }
    for spare in node.disk.files().map(|(id, _)| id).filter(|id| id > last) {
        let mut disk = node.disk.clone();
        disk.lose_file(spare);
        assert_eq!(disk.recover(&node.config).expect("a spare holds nothing").end_lsn(), node.wal.end_lsn());
    }
}

#[test]
fn another_nodes_log_is_refused_by_name() {
    let mut node = sealed();
    node.config.core = 9;
    match node.recover() {
        Err(err @ RecoveryError::Foreign { found_core: 3, core: 9, .. }) => {
            assert!(err.to_string().contains("data directory"), "{err}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn recovery_reads_only_the_first_spare_segment_to_its_end() {
    let mut node = Node::new(wal::WalConfig { pool_min: 8, pool_max: 8, ..tiny(6 * BLOCK) }, 1);
    node.give(1, append(1, 1, 100));
    node.settle();
    let files: std::collections::BTreeMap<_, _> = node.disk.files().collect();
    let listed = files.keys().map(|id| wal::SegmentFile { id: *id, bytes: 6 * BLOCK });
    let mut recovery = wal::Recovery::new(&node.config, listed.collect()).unwrap();
    let mut scanned = 0;
    while let Some(request) = recovery.poll_read() {
        scanned += usize::from(request.offset_bytes > 0);
        recovery.on_read(&files[&request.segment][usize::try_from(request.offset_bytes).unwrap()..]).unwrap();
    }
    assert_eq!((files.len(), scanned), (9, 2));
    assert_eq!(recovery.finish(0).unwrap().end_lsn(), node.wal.end_lsn());
}

#[test]
fn a_purge_is_not_forgotten_if_only_a_batch_that_was_cut_records_it() {
    let mut node = Node::new(tiny(5 * BLOCK), 1);
    for index in 1..4 {
        node.give(1, append(1, index, 5000));
        node.settle();
    }
    for command in [state(1), Command::Compact { index: 2, term: 1 }] {
        node.give(1, command);
        node.settle();
    }
    // A batch without records begins the third segment, and is the only one that records the purge.
    node.wal.seal();
    node.settle();
    assert!(node.disk.files().all(|(segment, _)| segment != SegmentId(1)), "the first segment was purged");
    // The next generation begins at the same position, so its torn first batch makes that batch void.
    node.restart();
    node.settle();
    node.give(1, append(1, 4, 5000));
    node.start();
    node.disk.crash_with(|_, _| Landing::Prefix(512));
    node.restart();
    node.settle();
    node.restart();
}

#[test]
fn a_torn_batch_stays_void_if_only_an_empty_batch_names_the_next_generation() {
    let mut node = Node::new(tiny(6 * BLOCK), 1);
    node.give(1, append(1, 1, 100));
    node.settle();
    node.give(2, append(2, 1, 100));
    node.give(3, append(3, 1, 3000));
    node.start();
    node.disk.crash_with(|_, _| Landing::Sectors(!0b100));
    node.restart();
    node.give(1, append(1, 2, 5000));
    node.settle();
    node.wal.seal();
    node.settle();
    let is_written =
        |(_, bytes): &(SegmentId, &[u8])| bytes[wal::BLOCK_BYTES..].iter().any(|byte| *byte != 0);
    let (last, _) = node.disk.files().filter(is_written).last().unwrap();
    node.disk.flip_bit(last, BLOCK + 20, 0);
    node.config.recovery_mode = wal::RecoveryMode::Quarantine;
    node.wal = Wal::new(node.config.clone(), node.recover().unwrap());
    assert!(node.wal.lost().eq([StreamId(1)]));
    node.wal.remove(StreamId(1));
    let resolved = node.wal.resolve_damage();
    while node.wal.flushed_lsn() < resolved {
        node.start();
        node.complete_one();
    }
    // Each process recycles its free files, and crashes before it has recorded a purge.
    for _ in 0..3 {
        node.disk.crash_with(|_, _| Landing::Lost);
        let recovered = node.recover().unwrap();
        assert_eq!((Vec::from_iter(recovered.streams()), &recovered.damage), (vec![], &vec![]));
        node.wal = Wal::new(node.config.clone(), recovered);
        while let Some(task) = node.wal.poll_segment_task() {
            node.disk.run_segment_task(task, node.now_ns);
            node.complete_one();
        }
    }
}
