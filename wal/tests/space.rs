//! Segments, memory and disk use stay within their limits, and nothing that is needed is freed for that.

use std::collections::BTreeSet;

use crate::model::{Command, append, entry, payload, state};
use crate::node::{Node, tiny};
use wal::disk::sim::{SimConfig, SimDisk};
use wal::{
    BLOCK, ReadError, Recovery, SegmentFile, SegmentId, SegmentTask, StreamId, StreamState, Wal, WalConfig,
};

#[test]
fn a_busy_stream_runs_on_few_segments_forever_while_idle_ones_keep_their_state() {
    let mut node = Node::new(tiny(16 * BLOCK), 1);
    for idle in 10..20 {
        node.give(idle, state(idle));
        node.give(idle, Command::Compact { index: idle * 100, term: idle });
    }
    let (mut names, mut files_max) = (BTreeSet::new(), 0);
    for index in 1..600 {
        node.give(1, append(1, index, 3000));
        if index > 3 {
            node.give(1, Command::Compact { index: index - 3, term: 1 });
        }
        node.settle();
        names.extend(node.disk.files().map(|(id, _)| id));
        files_max = files_max.max(node.disk.files().count());
        assert_eq!(
            node.wal.disk_bytes(),
            node.disk.files().map(|(_, bytes)| bytes.len() as u64).sum::<u64>()
        );
    }
    assert!(names.len() > 40, "the log went through many segments: {}", names.len());
    assert!(files_max <= 6, "on few files: {files_max}");
    node.assert_holds_model();
    node.restart();
}

/// Returns the last entries of streams 1 and 2 that keep the oldest segment in use.
fn pins(node: &Node) -> [Option<u64>; 2] {
    [1, 2].map(|stream| node.wal.last_index_beyond(StreamId(stream), u64::MAX))
}

#[test]
fn the_stream_that_pins_the_oldest_segment_is_named_and_compacting_it_frees_the_segment() {
    let mut node = Node::new(tiny(8 * BLOCK), 2);
    node.give(2, append(2, 1, 10));
    node.give(2, append(2, 2, 10));
    node.churn(1, 1..60, 3000);
    assert_eq!(pins(&node), [None, Some(2)]);
    let before = node.wal.disk_bytes();
    node.give(2, Command::Compact { index: 2, term: 1 });
    node.settle();
    node.give(1, append(1, 60, 10));
    node.settle();
    assert!(node.wal.disk_bytes() < before, "{} of {before} bytes", node.wal.disk_bytes());
    assert_eq!(pins(&node), [None, None]);
    node.assert_holds_model();
    node.restart();
}

#[test]
fn an_idle_log_releases_spare_segments_and_continues() {
    let config = WalConfig { pool_min: 1, pool_max: 8, ..tiny(8 * BLOCK) };
    let mut node = Node::new(config, 4);
    for index in 1..60 {
        node.give(1, append(1, index, 3000));
    }
    node.settle();
    node.give(1, Command::Compact { index: 59, term: 1 });
    node.settle();
    node.give(1, append(1, 60, 10));
    node.settle();
    assert!(node.wal.spare_segments() > 4, "{} spares", node.wal.spare_segments());
    let before = node.disk.files().count();
    // The first call keeps the spares, because they were in use until now.
    for _ in 0..2 {
        node.wal.release_spares();
        node.settle();
    }
    assert_eq!(node.wal.spare_segments(), 1);
    assert!(node.disk.files().count() + 3 < before, "{} of {before} files", node.disk.files().count());
    for index in 61..100 {
        node.give(1, append(1, index, 3000));
    }
    node.settle();
    node.assert_holds_model();
    node.restart();
}

#[test]
fn a_reset_stream_keeps_no_segment_and_counts_only_its_new_entries() {
    for ahead in [false, true] {
        let mut node = Node::new(tiny(8 * BLOCK), 8);
        for index in 1..9 {
            node.give(2, append(2, index, 3000));
        }
        node.give(2, Command::State(StreamState { term: 1, vote: 3, commit: 8, lost: None }));
        assert_eq!(node.wal.stream_bytes(StreamId(2)), 8 * 3040);
        node.churn(1, 1..40, 3000);
        assert!(matches!(pins(&node), [None, Some(_)]));
        let before = node.wal.disk_bytes();
        let index = if ahead { 5000 } else { 3 };
        node.give(2, Command::Reset { index, term: 7 });
        assert_eq!(node.wal.stream_bytes(StreamId(2)), 0);
        node.settle();
        node.give(1, append(1, 40, 10));
        node.settle();
        assert!(node.wal.disk_bytes() < before, "{} of {before} bytes", node.wal.disk_bytes());
        assert_eq!(pins(&node)[1], None);
        node.give(2, Command::Append(entry(StreamId(2), index + 1, 7, 60)));
        assert_eq!(node.wal.stream_bytes(StreamId(2)), 100);
        // The base outlives the segment its record was written to.
        node.churn(1, 41..80, 3000);
        node.assert_holds_model();
        node.restart();
        node.settle();
        node.restart();
    }
}

#[test]
fn a_removed_stream_stays_removed_whatever_recycled_segments_still_hold() {
    let mut node = Node::new(tiny(8 * BLOCK), 9);
    let stream = |generation: u64| generation << 20 | 5;
    for generation in 0..60 {
        let (mine, next) = (stream(generation), stream(generation + 1));
        for index in 1..4 {
            node.give(mine, append(mine, index, 2500));
        }
        node.give(1, append(1, generation + 1, 100));
        node.give(1, Command::Compact { index: generation + 1, term: 1 });
        node.settle();
        node.give(next, Command::State(StreamState { term: generation, ..StreamState::default() }));
        node.give(mine, Command::Remove);
        node.start();
        // The crash comes sometimes after the flush of these two records and sometimes before it.
        for _ in 0..generation % 3 {
            node.complete_one();
        }
        node.disk.crash();
        node.restart();
        let (old, new) = (StreamId(mine), StreamId(next));
        assert!(node.wal.contains(old) || node.wal.contains(new), "the successor's record comes first");
        if node.wal.contains(old) {
            if !node.wal.contains(new) {
                node.give(next, Command::State(StreamState { term: generation, ..StreamState::default() }));
            }
            node.give(mine, Command::Remove);
        }
        node.settle();
        node.restart();
        let streams: Vec<StreamId> = node.wal.streams().filter(|stream| stream.0 != 1).collect();
        assert_eq!(streams, [new]);
    }
    assert!(node.disk.files().count() <= 6, "{} files", node.disk.files().count());
    let newest = node.disk.files().map(|(segment, _)| segment.0).max();
    assert!(newest > Some(40), "the log went through many segments: {newest:?}");
}

#[test]
fn a_plan_keeps_its_segments_until_it_is_dropped() {
    let mut node = Node::new(tiny(8 * BLOCK), 3);
    for index in 1..30 {
        node.give(1, append(1, index, 3000));
        node.settle();
    }
    assert_eq!(node.wal.entries(StreamId(1), 1, 3, u64::MAX), Err(ReadError::OnDisk));
    let plan = node.wal.plan_read(StreamId(1), 1, 3, u64::MAX).expect("on disk");
    node.give(1, Command::Compact { index: 28, term: 1 });
    for index in 30..60 {
        node.give(1, append(1, index, 3000));
        node.give(1, Command::Compact { index: index - 1, term: 1 });
        node.settle();
    }
    assert_eq!(node.wal.entries(StreamId(1), 1, 3, u64::MAX), Err(ReadError::Compacted));
    let entries = plan.decode(&node.disk.read(&plan)).expect("the segment was not recycled under the plan");
    assert_eq!(entries.iter().map(|entry| entry.index).collect::<Vec<_>>(), [1, 2]);
    let pinned = node.wal.disk_bytes();
    drop(plan);
    node.give(1, append(1, 60, 10));
    node.settle();
    assert!(node.wal.disk_bytes() < pinned);
}

#[test]
fn the_cache_is_bounded_by_bytes_except_for_what_is_not_flushed() {
    let mut node = Node::new(WalConfig { cache_bytes_max: 20_000, ..tiny(64 * BLOCK) }, 4);
    for index in 1..40 {
        node.give(index % 4, append(index % 4, index / 4 + u64::from(index % 4 != 0), 2000));
    }
    assert!(node.wal.cache_bytes() > 39 * 2000, "nothing is flushed, so nothing may go");
    node.settle();
    assert!(node.wal.cache_bytes() <= 20_000, "{}", node.wal.cache_bytes());
    node.assert_holds_model();
}

#[test]
fn a_full_disk_stops_the_log_and_free_space_restarts_it() {
    let mut node = Node::new(tiny(8 * BLOCK), 5);
    node.settle();
    node.disk.set_full(true);
    for index in 1..60 {
        node.give(1, append(1, index, 3000));
    }
    for _ in 0..200 {
        node.start();
        node.complete_one();
    }
    assert!(node.wal.queued_bytes() > 0 && node.wal.inflight() == 0, "no segment is left to write to");
    assert_eq!(node.wal.poll_write(), None);
    node.disk.set_full(false);
    node.settle();
    node.assert_holds_model();
    node.restart();
}

#[test]
fn a_log_that_cannot_grow_reuses_its_segments() {
    let mut node = Node::new(tiny(8 * BLOCK), 10);
    node.give(1, append(1, 1, 3000));
    node.settle();
    node.disk.set_full(true);
    let mut last = 1;
    for _ in 0..2000 {
        if node.wal.has_room_for(3040) {
            last += 1;
            node.give(1, append(1, last, 3000));
        } else {
            node.give(1, Command::Compact { index: last, term: 1 });
        }
        node.start();
        node.complete_one();
    }
    assert!(last > 200, "the log stopped after {last} entries");
    assert_eq!(node.disk.files().count(), 2);
    node.disk.set_full(false);
    node.settle();
    node.assert_holds_model();
    node.restart();
}

#[test]
fn segments_of_a_former_size_are_read_and_then_deleted() {
    let mut node = Node::new(tiny(8 * BLOCK), 6);
    for index in 1..12 {
        node.give(1, append(1, index, 3000));
        node.settle();
    }
    node.config.segment_bytes = 12 * BLOCK;
    node.restart();
    node.give(1, Command::Compact { index: 11, term: 1 });
    node.churn(1, 12..40, 3000);
    assert!(node.disk.files().all(|(_, bytes)| bytes.len() as u64 == 12 * BLOCK));
    node.restart();
}

#[test]
fn batches_take_everything_queued_and_leave_at_once_within_the_limit_in_flight() {
    let config = tiny(64 * BLOCK);
    let mut disk = SimDisk::new(SimConfig::default(), 7);
    let mut wal = Wal::new(config.clone(), disk.recover(&config).expect("an empty disk"));
    let entry = |index| entry(StreamId(1), index, 1, 498);
    wal.append(StreamId(1), &[entry(1)]);
    assert_eq!(wal.poll_write(), None, "no segment is ready");
    let Some(task @ SegmentTask::Create { .. }) = wal.poll_segment_task() else {
        panic!("a segment is made")
    };
    assert_eq!(wal.poll_segment_task(), None, "one task at a time");
    wal.on_segment_task_done(task);
    let first = wal.poll_write().expect("one record leaves at once");
    assert_eq!((first.header().records, first.len_bytes), (1, 4096));
    assert_eq!(wal.poll_write(), None, "nothing is queued");
    for index in 2..32 {
        wal.append(StreamId(1), &[entry(index)]);
    }
    let second = wal.poll_write().expect("a batch");
    assert_eq!(second.header().records, 15, "as many as fit into batch_bytes_max");
    let third = wal.poll_write().expect("the rest");
    assert_eq!(third.header().records, 15);
    wal.append(StreamId(1), &[entry(32)]);
    assert_eq!((wal.inflight(), wal.poll_write()), (3, None), "inflight_max is reached");
    let none = wal.on_written(third.id);
    assert_eq!(none, wal::Lsn(0), "the batches before it are not durable");
    let fourth = wal.poll_write().expect("but its place is free");
    assert_eq!((wal.inflight(), wal.poll_write()), (3, None));
    assert_eq!(wal.on_written(first.id), first.header().end_lsn());
    assert_eq!(wal.on_written(second.id), third.header().end_lsn(), "two at once");
    assert_eq!(wal.on_written(fourth.id), wal.end_lsn());
}

#[test]
fn recovered_entries_stay_in_memory_until_the_replay_ends() {
    let config = WalConfig { cache_bytes_max: 10_000, replay_bytes_max: 100_000, ..tiny(8 * BLOCK) };
    let mut node = Node::new(config, 5);
    (1..=20).for_each(|index| _ = node.give(1, append(1, index, 3000)));
    node.settle();
    assert!(node.wal.cache_bytes() <= 10_000);
    node.restart();
    assert!(node.wal.cache_bytes() >= 60_000);
    node.wal.release_replay_memory(u64::MAX);
    assert!(node.wal.cache_bytes() <= 10_000);
    node.assert_holds_model();
}

#[test]
fn a_payload_has_a_place_once_it_is_flushed() {
    let mut node = Node::new(tiny(8 * BLOCK), 11);
    let place = |node: &Node, index| node.wal.payload_place(StreamId(1), index);
    node.settle();
    for index in 1..=20 {
        node.give(1, append(1, index, 1500));
        assert_eq!(place(&node, index), None, "queued");
        node.start();
        assert_eq!(place(&node, index), None, "being written");
        assert!(index == 1 || place(&node, index - 1).is_some());
        node.settle();
    }
    node.give(1, Command::Compact { index: 1, term: 1 });
    node.settle();
    let places = |node: &Node| (1..=21).map(|index| place(node, index)).collect::<Vec<_>>();
    let before = places(&node);
    assert_eq!((before[0], before[20], node.wal.payload_place(StreamId(2), 2)), (None, None, None));
    for index in 2..=20 {
        let place = place(&node, index).expect("flushed, whether it is cached or not");
        let (_, file) = node.disk.files().find(|(id, _)| *id == place.segment).expect("its segment");
        assert_eq!(file[place.offset as usize..][..1500], payload(StreamId(1), index, 1, 1500));
    }
    assert_ne!(before[1].unwrap().seed, before[19].unwrap().seed);
    node.restart();
    assert_eq!(places(&node), before);
}

#[test]
fn a_payload_that_landed_before_an_earlier_batch_has_no_place() {
    let mut node = Node::new(tiny(8 * BLOCK), 12);
    node.settle();
    let [first, second] = [1, 2].map(|stream| {
        node.give(stream, append(stream, 1, 1500));
        node.wal.poll_write().expect("a batch").id
    });
    node.wal.on_written(second);
    assert_eq!(node.wal.payload_place(StreamId(2), 1), None, "recovery would cut it");
    node.wal.on_written(first);
    assert!(node.wal.payload_place(StreamId(2), 1).is_some());
}

#[test]
fn a_failing_recycle_does_not_block_other_free_segments() {
    let mut node = Node::new(WalConfig { pool_min: 2, ..tiny(8 * BLOCK) }, 13);
    node.settle();
    // A start recycles both spares.
    node.restart();
    let wal = &mut node.wal;
    let next_recycle = |wal: &mut Wal| match wal.poll_segment_task() {
        Some(task @ SegmentTask::Recycle { old, .. }) => (task, old),
        other => panic!("{other:?}"),
    };
    let (task, failing) = next_recycle(wal);
    wal.on_segment_task_failed(task);
    let (task, other) = next_recycle(wal);
    assert_ne!(other, failing);
    wal.on_segment_task_done(task);
    assert_eq!(next_recycle(wal).1, failing);
    wal.on_segment_task_done(SegmentTask::Delete { id: failing });
    assert_eq!((wal.spare_segments(), wal.disk_bytes()), (1, 8 * BLOCK));
    assert!(matches!(wal.poll_segment_task(), Some(SegmentTask::Create { .. })));
}

#[test]
fn recovery_reads_each_segment_once_wherever_the_last_purge_was() {
    let mut node = Node::new(tiny(8 * BLOCK), 14);
    for index in 1..60 {
        node.give(1, append(1, index, 3000));
        if index > 15 {
            node.give(1, Command::Compact { index: index - 15, term: 1 });
        }
        node.settle();
        let files = node.disk.files().map(|(id, bytes)| SegmentFile { id, bytes: bytes.len() as u64 });
        let mut recovery = Recovery::new(&node.config, files.collect()).expect("a valid configuration");
        let mut read = BTreeSet::<(SegmentId, u64)>::new();
        while let Some(request) = recovery.poll_read() {
            assert!(read.insert((request.segment, request.offset_bytes)), "after entry {index}: {request:?}");
            let (_, file) = node.disk.files().find(|(id, _)| *id == request.segment).expect("a listed file");
            recovery.on_read(&file[request.offset_bytes as usize..]).expect("sound files");
        }
        assert_eq!(recovery.finish(0).expect("sound files").end_lsn(), node.wal.end_lsn());
    }
}
