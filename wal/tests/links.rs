//! Segments that others link to, files that they hand back, and new files that are only allocated.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::model::{Command, Model, entry, payload};
use crate::rig::{Rig, executor, folder};
use wal::disk::{Fill, Io, files, spares};
use wal::{BLOCK, SegmentHeader, SegmentId, SegmentTask, StreamId, WalConfig, file_name, unfinished_name};

over_both! {
    linked_segments_keep_their_bytes_through_purges_and_restarts
    a_repeated_recycle_continues_where_it_failed_and_checks_the_links
    offered_files_become_segments_unless_they_are_shared_or_of_another_size
    allocated_segments_have_their_size_and_an_unwritten_batch_is_cut
}

const STREAM: StreamId = StreamId(1);
const SEGMENT_BYTES: u64 = 16 * BLOCK;
const PAYLOAD_BYTES: usize = 7000;

async fn open(dir: &Path, io: Io, fill: Option<Fill>) -> Rig {
    let config = WalConfig {
        segment_bytes: SEGMENT_BYTES,
        batch_bytes_max: 16 << 10,
        payload_bytes_max: 20_000,
        pool_max: 3,
        ..WalConfig::new(1, 0)
    };
    Rig { fill, ..Rig::open(dir, &config, io).await.expect("a sound folder") }
}

fn append(model: &mut Model, rig: &Rig, index: u64) {
    model.give(&mut rig.wal.borrow_mut(), STREAM, Command::Append(entry(STREAM, index, 1, PAYLOAD_BYTES)));
}

fn header(id: u64) -> SegmentHeader {
    SegmentHeader { id: SegmentId(id), node_id: 1, core: 0, segment_bytes: SEGMENT_BYTES, nonce: 9 }
}

/// Returns the names in a log's folder, except for its lock.
fn names(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.filter(|name| name != "lock").collect();
    names.sort();
    names
}

fn file_of(dir: &Path, name: &str, byte: u8, bytes: u64) -> PathBuf {
    fs::write(dir.join(name), vec![byte; bytes as usize]).unwrap();
    dir.join(name)
}

fn linked_segments_keep_their_bytes_through_purges_and_restarts(io: Io) {
    let (dir, kept) = (folder(), folder());
    executor().run(async {
        let (mut model, mut places, mut index) = (Model::default(), Vec::new(), 0);
        for fill in [None, Some(Fill::Allocate), Some(Fill::Zeros)] {
            let mut rig = open(dir.path(), io, fill).await;
            rig.assert_holds(&model.now).await;
            for _ in 0..30 {
                index += 1;
                append(&mut model, &rig, index);
                rig.settle().await;
                assert!(rig.wal.borrow().spare_segments() >= 2, "the log replaces the files that it loses");
                let place = rig.wal.borrow().payload_place(STREAM, index).expect("flushed");
                let name = file_name(place.segment);
                // Some segments get no link, and are recycled.
                if index % 15 == 1 && !kept.path().join(&name).exists() {
                    fs::hard_link(dir.path().join(&name), kept.path().join(&name)).unwrap();
                }
                if kept.path().join(&name).exists() {
                    places.push((index, name, place.offset as usize));
                }
                model.give(&mut rig.wal.borrow_mut(), STREAM, Command::Compact { index: index - 1, term: 1 });
            }
            rig.settle().await;
            let counted = rig.wal.borrow().disk_bytes() / SEGMENT_BYTES;
            assert_eq!(names(dir.path()).len() as u64, counted);
        }
        assert_eq!(names(kept.path()).len(), 6);
        for (index, name, offset) in places {
            assert!(!dir.path().join(&name).exists(), "{name} was purged");
            let bytes = fs::read(kept.path().join(&name)).unwrap();
            assert_eq!(bytes[offset..][..PAYLOAD_BYTES], payload(STREAM, index, 1, PAYLOAD_BYTES));
            assert_eq!(file_name(SegmentHeader::decode(&bytes).unwrap().id), name);
        }
    });
}

fn a_repeated_recycle_continues_where_it_failed_and_checks_the_links(io: Io) {
    let task = SegmentTask::Recycle { old: SegmentId(1), header: header(2) };
    let deleted = SegmentTask::Delete { id: SegmentId(1) };
    executor().run(async {
        // The names that the file has before and after each step of the task.
        for name in [file_name(SegmentId(1)), unfinished_name(SegmentId(2)), file_name(SegmentId(2))] {
            let (dir, kept) = (folder(), folder());
            let disk = open(dir.path(), io, None).await.disk;
            let linked = file_of(kept.path(), "linked", 7, SEGMENT_BYTES);
            fs::hard_link(&linked, dir.path().join(&name)).unwrap();
            for _ in 0..2 {
                assert_eq!(disk.run_segment_task_as(&task, Fill::Zeros).await.unwrap(), deleted, "{name}");
                assert_eq!(names(dir.path()), [""; 0]);
            }
            fs::hard_link(&linked, dir.path().join(&name)).unwrap();
            disk.run_segment_task(&task).await.unwrap();
            assert_eq!(names(dir.path()), [file_name(SegmentId(2))]);
            assert_eq!(fs::read(&linked).unwrap(), vec![7; SEGMENT_BYTES as usize], "{name}");

            disk.run_segment_task(&SegmentTask::Delete { id: SegmentId(2) }).await.unwrap();
            fs::rename(&linked, dir.path().join(&name)).unwrap();
            assert_eq!(disk.run_segment_task_as(&task, Fill::Zeros).await.unwrap(), task, "{name}");
            assert_eq!(names(dir.path()), [file_name(SegmentId(2))]);
            let bytes = fs::read(dir.path().join(file_name(SegmentId(2)))).unwrap();
            assert_eq!((SegmentHeader::decode(&bytes), bytes.last()), (Ok(header(2)), Some(&7)));
        }
    });
}

fn offered_files_become_segments_unless_they_are_shared_or_of_another_size(io: Io) {
    let (dir, other) = (folder(), folder());
    let offer = |byte, bytes| spares::offer(dir.path(), &file_of(other.path(), "x", byte, bytes), 9).unwrap();
    assert!(offer(1, SEGMENT_BYTES));
    let linked = other.path().join("linked");
    fs::hard_link(dir.path().join(&names(dir.path())[0]), &linked).unwrap();
    assert!(offer(2, SEGMENT_BYTES - BLOCK) && offer(3, SEGMENT_BYTES));
    executor().run(async {
        let mut model = Model::default();
        let mut rig = open(dir.path(), io, Some(Fill::Zeros)).await;
        assert_eq!((names(dir.path()).len(), files::list(dir.path()).unwrap().len()), (3, 0));
        append(&mut model, &rig, 1);
        rig.settle().await;
        let last_byte = |name: &String| *fs::read(dir.path().join(name)).unwrap().last().unwrap();
        assert_eq!(names(dir.path()).iter().map(last_byte).collect::<Vec<_>>(), [3, 0, 0]);
        assert_eq!(fs::read(&linked).unwrap(), vec![1; SEGMENT_BYTES as usize]);
        drop(rig);
        open(dir.path(), io, None).await.assert_holds(&model.now).await;
    });
}

fn allocated_segments_have_their_size_and_an_unwritten_batch_is_cut(io: Io) {
    let dir = folder();
    executor().run(async {
        let mut model = Model::default();
        let mut rig = open(dir.path(), io, Some(Fill::Allocate)).await;
        for index in 1..=10 {
            append(&mut model, &rig, index);
            rig.settle().await;
        }
        for name in names(dir.path()) {
            let about = fs::metadata(dir.path().join(name)).unwrap();
            assert!(about.len() == SEGMENT_BYTES && about.blocks() * 512 >= SEGMENT_BYTES);
        }
        // The process ends when only the second of two batches has landed.
        let acknowledged = model.now.clone();
        let [_lost, landed] = [11, 12].map(|index| {
            append(&mut model, &rig, index);
            rig.wal.borrow_mut().poll_write().expect("a batch")
        });
        rig.disk.write(landed).await.unwrap();
        drop(rig);
        open(dir.path(), io, None).await.assert_holds(&acknowledged).await;
    });
}

#[test]
fn an_offer_is_refused_beyond_the_limit_or_with_a_second_name() {
    let (dir, other) = (folder(), folder());
    let [first, second, third] = ["1", "2", "3"].map(|name| file_of(other.path(), name, 0, BLOCK));
    fs::hard_link(&first, other.path().join("link")).unwrap();
    assert!(!spares::offer(dir.path(), &first, 1).unwrap());
    assert!(spares::offer(dir.path(), &second, 1).unwrap());
    assert!(!spares::offer(dir.path(), &third, 1).unwrap());
    assert_eq!(names(other.path()), ["1", "3", "link"]);
    file_of(dir.path(), &file_name(SegmentId(1)), 0, BLOCK);
    spares::clear(dir.path()).unwrap();
    assert_eq!(names(dir.path()), [file_name(SegmentId(1))]);
    assert!(spares::offer(dir.path(), &third, 1).unwrap());
}
