//! The history: entries stay readable after they have left the log, within limits, and no restart depends on them.

use crate::model::entry;
use crate::node::{Node, tiny};
use crate::rig::{Rig, folder};
use wal::disk::Io;
use wal::{BLOCK, Entry, ReadPlan, SegmentTask, StreamId, Wal, WalConfig};

over_both! { a_long_history_is_read_from_files_that_are_not_open }

const KEPT: StreamId = StreamId(1);
const OTHER: StreamId = StreamId(2);
const SEGMENT: u64 = 16 * BLOCK;

/// Appends an entry to [`KEPT`] and one to [`OTHER`], and returns the first.
fn append(wal: &mut Wal, term: u64, (len, other_len): (usize, usize)) -> Entry {
    let entries = [(KEPT, len), (OTHER, other_len)].map(|(stream, len)| {
        let entry = entry(stream, wal.last_index(stream) + 1, term, len);
        wal.append(stream, std::slice::from_ref(&entry));
        entry
    });
    entries[0].clone()
}

/// Empties both logs. The entries of [`KEPT`] after `needed_after` stay in the history.
fn compact(wal: &mut Wal, needed_after: u64) {
    for (stream, needed_after) in [(KEPT, needed_after), (OTHER, u64::MAX)] {
        let last = wal.last_index(stream);
        wal.compact_into_history(stream, last, wal.term(stream, last).unwrap(), needed_after);
    }
}

/// Writes rounds of entries, with terms that rise, and keeps those of [`KEPT`].
fn fill(node: &mut Node, rounds: u64, lens: (usize, usize)) -> Vec<Entry> {
    let mut written = Vec::new();
    for _ in 0..rounds {
        let term = 1 + node.wal.last_index(KEPT) / 37;
        written.extend((0..3).map(|_| append(&mut node.wal, term, lens)));
        node.settle();
        compact(&mut node.wal, 0);
    }
    written
}

/// Reads the history from `low` on. Returns it, and the bytes that were read.
fn read(node: &Node, mut low: u64, bytes_max: u64) -> (Vec<Entry>, usize) {
    node.wal.check_invariants();
    let (mut all, mut bytes) = (Vec::new(), 0);
    while let Some(plan) = node.wal.plan_history_read(KEPT, low, bytes_max) {
        let entries = plan.decode(&node.disk.read(&plan)).expect("sound files");
        let size: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        assert!(entries.len() == 1 || size as u64 <= bytes_max, "{size} bytes");
        bytes += plan.extents().iter().map(|extent| extent.len_bytes).sum::<usize>();
        low += entries.len() as u64;
        all.extend(entries);
    }
    (all, bytes)
}

#[test]
fn history_has_the_entries_and_terms_that_left_the_log() {
    for lens in [(10, 10), (10, 5000), (3000, 100), (4016, 4056)] {
        let mut node = Node::new(tiny(SEGMENT), 1);
        let written = fill(&mut node, 60, lens);
        assert!(node.wal.used_bytes() <= 3 * SEGMENT && node.wal.history_bytes() >= 2 * SEGMENT);
        for (low, bytes_max) in [(1, u64::MAX), (1, 1), (50, 300), (179, 9000)] {
            assert!(
                read(&node, low, bytes_max).0 == written[usize::try_from(low).unwrap() - 1..],
                "{lens:?}"
            );
        }
        assert!(written.iter().all(|entry| node.wal.history_term(KEPT, entry.index) == Some(entry.term)));
        let bytes = |count: u64| count * (lens.0 + crate::model::RECORD_HEADER_BYTES) as u64;
        assert_eq!(
            [0, 101, 180].map(|index| node.wal.history_bytes_after(KEPT, index)),
            [180, 79, 0].map(bytes)
        );

        node.wal.forget_history(KEPT, 150);
        let oldest = node.wal.oldest_index(KEPT);
        let before = &written[usize::try_from(oldest).unwrap() - 2];
        assert!((100..=151).contains(&oldest), "{oldest}");
        assert_eq!(node.wal.history_term(KEPT, before.index), Some(before.term));
        assert_eq!(node.wal.history_term(KEPT, before.index - 1), None);
        assert!(node.wal.plan_history_read(KEPT, before.index, 1).is_none());
    }
}

#[test]
fn history_serves_no_replaced_entry() {
    let mut node = Node::new(tiny(SEGMENT), 2);
    let (first, second) = (entry(KEPT, 1, 1, 10), entry(KEPT, 2, 1, 10));
    // An entry of an older term may replace a newer one: figure 8 of the Raft paper.
    for entry in [&first, &entry(KEPT, 2, 2, 10), &second] {
        node.wal.append(KEPT, std::slice::from_ref(entry));
    }
    node.settle();
    node.wal.compact_into_history(KEPT, 2, 1, 0);
    assert_eq!(read(&node, 1, u64::MAX).0, [first, second]);
}

#[test]
fn history_ends_with_its_log() {
    let ends: [fn(&mut Wal); 3] = [
        |wal| _ = wal.reset(KEPT, 500, 9),
        |wal| _ = wal.compact_to(KEPT, 500, 9),
        |wal| _ = wal.remove(KEPT),
    ];
    for end in ends {
        let mut node = Node::new(tiny(SEGMENT), 3);
        fill(&mut node, 40, (3000, 10));
        end(&mut node.wal);
        assert_eq!(node.wal.oldest_index(KEPT), node.wal.first_index(KEPT));
        assert_eq!((node.wal.limit_history(u64::MAX), node.wal.history_bytes()), (Vec::new(), 0));
    }
}

#[test]
fn read_of_one_stream_skips_most_of_the_others() {
    let mut node =
        Node::new(WalConfig { batch_bytes_max: 64 << 10, payload_bytes_max: 60_000, ..tiny(256 * BLOCK) }, 4);
    fill(&mut node, 20, (4200, 30_000));
    let (entries, bytes) = read(&node, 1, 1 << 20);
    assert!(entries.len() == 60 && bytes < 3 * 60 * 4200, "{bytes} bytes");
}

#[test]
fn oldest_segments_give_way_but_not_during_a_read() {
    let mut node = Node::new(tiny(SEGMENT), 5);
    let written = fill(&mut node, 60, (3000, 10));
    assert_eq!(node.wal.limit_history(node.wal.history_bytes()), []);
    let plan = node.wal.plan_history_read(KEPT, 1, 1).unwrap();
    assert_eq!(node.wal.limit_history(3 * SEGMENT), [KEPT]);
    fill(&mut node, 1, (10, 10));
    assert_eq!(plan.decode(&node.disk.read(&plan)).unwrap(), written[..1]);
    drop(plan);
    node.wal.limit_history(3 * SEGMENT);
    assert_eq!(node.wal.history_bytes(), 3 * SEGMENT);
    let oldest = node.wal.oldest_index(KEPT);
    assert!(read(&node, oldest, 9000).0.starts_with(&written[usize::try_from(oldest).unwrap() - 1..]));
}

#[test]
fn large_index_becomes_coarse_and_loses_nothing() {
    let mut node = Node::new(tiny(1024 * BLOCK), 6);
    // Each of these entries has a span of its own at first, and 64 KiB hold fewer.
    let written = fill(&mut node, 2000, (10, 4200));
    let (_, fine_bytes) = read(&node, 1, 1 << 20);
    assert_eq!(node.wal.limit_history(u64::MAX), []);
    let (entries, coarse_bytes) = read(&node, 1, 1 << 20);
    assert!(entries == written && coarse_bytes != fine_bytes, "{coarse_bytes} and {fine_bytes} bytes");
}

#[test]
fn damaged_entry_is_an_error() {
    let mut node = Node::new(tiny(SEGMENT), 7);
    fill(&mut node, 10, (100, 100));
    let plan = node.wal.plan_history_read(KEPT, 1, u64::MAX).unwrap();
    let extent = plan.extents()[0];
    node.disk.flip_bit(extent.segment, extent.offset_bytes + 130, 0);
    assert_eq!(plan.decode(&node.disk.read(&plan)).unwrap_err().index, 1);
}

#[test]
fn restart_ignores_and_frees_a_history_with_gaps() {
    for rounds in 1..30 {
        let mut node = Node::new(tiny(SEGMENT), rounds);
        fill(&mut node, 30, (3000, 10));
        // Later segments are freed, while the older ones stay.
        for index in 91..91 + rounds {
            node.wal.append(OTHER, &[entry(OTHER, index, 9, 6000)]);
            node.settle();
            node.wal.compact_to(OTHER, index, 9);
        }
        node.settle();
        assert!(node.wal.history_bytes() >= 4 * SEGMENT);
        let recovered = node.recover().expect("no damage");
        assert!(recovered.segments().count() <= 4 && recovered.extent(KEPT) == (90, 90));
        node.wal = Wal::new(node.config.clone(), recovered);
        node.wal.append(KEPT, &[entry(KEPT, 91, 9, 10)]);
        node.settle();
        assert!(node.disk.files().count() <= 6, "{} files", node.disk.files().count());
    }
}

#[test]
fn log_gets_spares_while_many_linked_files_are_freed() {
    let mut node = Node::new(tiny(SEGMENT), 8);
    fill(&mut node, 150, (3000, 10));
    node.wal.limit_history(0);
    while node.wal.spare_segments() > 0 {
        append(&mut node.wal, 9, (6000, 6000));
        while let Some(batch) = node.wal.poll_write() {
            node.wal.on_written(batch.id);
        }
    }
    let mut deleted = 0;
    while let Some(SegmentTask::Recycle { old, .. }) = node.wal.poll_segment_task() {
        node.wal.on_segment_task_done(SegmentTask::Delete { id: old });
        deleted += 1;
    }
    assert_eq!(deleted, 8, "then a file is created");
}

fn a_long_history_is_read_from_files_that_are_not_open(io: Io) {
    let (dir, config) = (folder(), tiny(4 * BLOCK));
    glommio::LocalExecutor::default().run(async {
        let (mut rig, mut written) = (Rig::open(dir.path(), &config, io).await.unwrap(), Vec::new());
        for _ in 0..40 {
            written.push(append(&mut rig.wal.borrow_mut(), 1, (6000, 10)));
            rig.settle().await;
            compact(&mut rig.wal.borrow_mut(), 0);
        }
        let plan: ReadPlan = rig.wal.borrow().plan_history_read(KEPT, 1, u64::MAX).unwrap();
        assert!(plan.decode(&rig.disk.read(&plan).await.unwrap()).unwrap() == written);
        let links = std::fs::read_dir("/proc/self/fd")
            .unwrap()
            .filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
        let open = links.filter(|path| path.starts_with(rig.disk.dir())).count();
        assert!(plan.extents().len() > 35 && open < 25, "{open} files are open");
        rig.settle().await;
        drop(rig);
        let rig = Rig::open(dir.path(), &config, io).await.unwrap();
        assert_eq!(rig.wal.borrow().first_index(KEPT), 41);
    });
}

#[test]
fn idle_log_completes_a_large_purge() {
    let mut node = Node::new(tiny(256 * BLOCK), 9);
    for _ in 0..600 {
        append(&mut node.wal, 1, (6000, 6000));
        node.settle();
    }
    compact(&mut node.wal, u64::MAX);
    for _ in 0..20 {
        node.settle();
        node.wal.hasten_purge();
    }
    assert!(node.wal.used_bytes() <= 5 << 20, "{} bytes", node.wal.used_bytes());
}
