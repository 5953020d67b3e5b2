//! Reads for recovery around blocks that the disk has lost. Such a block is damage like a wrong checksum.

use std::fs::File;
use std::io;
use std::path::Path;

use super::blocking::read_at;
use crate::recovery::{ReadRequest, Recovery};
use crate::segment::file_name;
use crate::types::{BLOCK_BYTES, SegmentId};
use crate::width::to_u64;

/// With more unreadable blocks, or two unreadable segment headers, the disk or its connection is at fault, and the log is not opened.
const BLOCKS_MAX: usize = 1024;

/// True if an error of a read means that the disk or the file system has lost the data.
pub fn is_lost(error: &io::Error) -> bool {
    // Direct I/O passes on the device's own errors: ENODATA for a bad sector, EILSEQ for a wrong checksum.
    let codes = [libc::EIO, libc::ENODATA, libc::EILSEQ, libc::EBADMSG, libc::EUCLEAN];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// Repeats a read that has failed with `error`, block by block. Blocks.
pub(super) fn read_again(
    dir: &Path,
    request: ReadRequest,
    error: io::Error,
    recovery: &mut Recovery,
) -> io::Result<Vec<u8>> {
    if !is_lost(&error) {
        return Err(error);
    }
    let file = File::open(dir.join(file_name(request.segment)))?;
    read_blocks(request, recovery, |offset| read_at(&file, offset, BLOCK_BYTES))
}

/// Returns the data of a request, with zeros for the blocks that are lost.
fn read_blocks(
    request: ReadRequest,
    recovery: &mut Recovery,
    read: impl Fn(u64) -> io::Result<Vec<u8>>,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for at in (0..request.len_bytes).step_by(BLOCK_BYTES) {
        let offset = request.offset_bytes + to_u64(at);
        let is_other_header = |lost: &(SegmentId, u64)| lost.0 != request.segment && lost.1 == 0;
        let is_failing = recovery.unreadable.len() >= BLOCKS_MAX
            || (offset == 0 && recovery.unreadable.iter().any(is_other_header));
        match read(offset) {
            Ok(block) => bytes.extend(block),
            Err(error) if is_lost(&error) && !is_failing => {
                recovery.unreadable.insert((request.segment, offset));
                bytes.resize(at + BLOCK_BYTES, 0);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::disk::sim::{SimConfig, SimDisk, SimDone};
    use crate::types::BLOCK;
    use crate::width::len_of;
    use crate::{Recovered, RecoveryMode, SegmentFile, StreamId, StreamState, Wal, WalConfig};

    fn config() -> WalConfig {
        WalConfig {
            segment_bytes: 16 * BLOCK,
            batch_bytes_max: 8192,
            payload_bytes_max: 6000,
            recovery_mode: RecoveryMode::Quarantine,
            ..WalConfig::new(1, 0)
        }
    }

    /// Returns a log whose blocks 1 to 4 each hold a vote.
    fn written() -> SimDisk {
        let mut disk = SimDisk::new(SimConfig::default(), 1);
        let mut wal = Wal::new(config(), Recovered::empty(1));
        for term in 1..=4 {
            wal.set_state(StreamId(1), StreamState { term, ..StreamState::default() });
            while wal.flushed_lsn() < wal.end_lsn() {
                wal.poll_segment_task().into_iter().for_each(|task| disk.run_segment_task(task, 0));
                wal.poll_write().into_iter().for_each(|batch| disk.write(batch, 0));
                while let Some(done) = disk.poll_done(u64::MAX) {
                    match done {
                        SimDone::Written(batch) => _ = wal.on_written(batch),
                        SimDone::Segment(task) => wal.on_segment_task_done(task),
                        SimDone::SegmentFailed(task) => panic!("{task:?}"),
                    }
                }
            }
        }
        disk
    }

    /// Opens that log while some blocks of some segments fail with `code`.
    fn open(segments: Range<u64>, blocks: Range<u64>, code: i32) -> io::Result<Wal> {
        let disk = written();
        let files = disk.files().map(|(id, bytes)| SegmentFile { id, bytes: to_u64(bytes.len()) });
        let mut recovery = Recovery::new(&config(), files.collect()).unwrap();
        while let Some(request) = recovery.poll_read() {
            let (id, file) = disk.files().find(|(id, _)| *id == request.segment).unwrap();
            let read = |offset: u64| match segments.contains(&id.0) && blocks.contains(&(offset / BLOCK)) {
                true => Err(io::Error::from_raw_os_error(code)),
                false => Ok(file[len_of(offset)..][..BLOCK_BYTES].to_vec()),
            };
            let bytes = read_blocks(request, &mut recovery, read)?;
            recovery.on_read(&bytes).unwrap();
        }
        Ok(Wal::new(config(), recovery.finish(2).unwrap()))
    }

    #[test]
    fn unreadable_block_is_damage_even_if_no_later_batch_shows_the_loss() {
        for blocks in [0..1, 1..2, 2..3, 4..5, 3..16] {
            let wal = open(1..2, blocks.clone(), libc::EIO).unwrap();
            assert!(wal.is_damaged() && wal.state(StreamId(1)).is_none(), "{blocks:?}");
        }
    }

    #[test]
    fn unreadable_block_behind_the_log_loses_nothing_but_its_segment() {
        let wal = open(1..2, 9..10, libc::ENODATA).unwrap();
        assert_eq!(wal.state(StreamId(1)).map(|state| state.term), Some(4));
        assert_eq!((wal.is_damaged(), wal.damaged_segment()), (false, Some(SegmentId(1))));
    }

    #[test]
    fn unreadable_spare_counts_only_if_the_log_may_continue_in_it() {
        assert!(open(2..3, 1..2, libc::EIO).unwrap().is_damaged());
        assert!(!open(3..4, 1..2, libc::EIO).unwrap().is_damaged());
        assert!(written().files().count() >= 3);
    }

    #[test]
    fn failing_disk_and_other_errors_still_refuse_the_start() {
        assert_eq!(open(1..99, 0..16, libc::EIO).unwrap_err().raw_os_error(), Some(libc::EIO));
        assert_eq!(open(1..2, 2..3, libc::ENOMEM).unwrap_err().raw_os_error(), Some(libc::ENOMEM));
    }
}
