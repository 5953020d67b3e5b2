//! Decides which blob files are worth rewriting.
//!
//! RocksDB can only move the values out of the *oldest* files, and does not look at their garbage. So regular compactions
//! move nothing, and this module chooses how many of the oldest files a manual compaction empties. A file that is all
//! garbage needs no rewriting: RocksDB deletes it.

/// The sizes of one blob file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub bytes: u64,
    /// The part of `bytes` that no key refers to.
    pub garbage_bytes: u64,
}

impl BlobFile {
    /// Returns the blob files in RocksDB's property `rocksdb.sstables`, oldest first. Its C interface has no other list.
    pub(crate) fn listed_in(text: &str) -> Vec<BlobFile> {
        let file = |line: &str| {
            let number = |name| line.split_once(name)?.1.split_whitespace().next()?.parse().ok();
            Some(BlobFile {
                bytes: number("total_blob_bytes:")?,
                garbage_bytes: number("garbage_blob_bytes:")?,
            })
        };
        text.lines().filter(|line| line.starts_with("blob_file_number:")).filter_map(file).collect()
    }

    fn live_bytes(self) -> u64 {
        self.bytes.saturating_sub(self.garbage_bytes)
    }
}

/// What a rewrite must gain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gain {
    /// Bytes that it frees for every 100 that it writes.
    percent: u64,
    /// Bytes that it frees in all.
    bytes_min: u64,
}

impl Gain {
    /// For a database with constant writes: many of the values that are left are overwritten soon.
    pub const BUSY: Gain = Gain { percent: 200, bytes_min: 16 << 20 };
    /// For a database without writes.
    pub const IDLE: Gain = Gain { percent: 100, bytes_min: 16 << 20 };
    /// After the removal of a range.
    pub(crate) const RECLAIM: Gain = Gain { percent: 25, bytes_min: 1 << 20 };
    /// For a disk that is nearly full.
    pub(crate) const FULL_DISK: Gain = Gain { percent: 10, bytes_min: 1 << 20 };

    /// Returns the gain to ask for on a disk with this much free space. Old values that are never overwritten stand in
    /// the way of every rewrite, so a high gain would let the garbage grow to a multiple of them, and fill the disk.
    pub fn given(self, free_bytes: u64, total_bytes: u64) -> Gain {
        let percent_max = if free_bytes < total_bytes / 4 { 25 } else { u64::MAX };
        Gain { percent: self.percent.min(percent_max), ..self }
    }

    /// Returns how many of the oldest files to empty now; 0 if no number gains enough. Every rewrite also writes the
    /// `table_bytes` again. The old files are deleted only afterwards, so it must fit into `room_bytes`.
    pub(crate) fn files_to_rewrite(self, files: &[BlobFile], table_bytes: u64, room_bytes: u64) -> usize {
        let (mut freed, mut written) = (0, table_bytes);
        let (mut best, mut best_surplus, mut fitting) = (0, 0, 0);
        for (count, file) in (1..).zip(files) {
            freed += file.garbage_bytes;
            written += file.live_bytes();
            if written - table_bytes <= room_bytes {
                fitting = count;
            }
            if let Some(surplus) = (100 * freed).checked_sub(self.percent * written)
                && surplus >= best_surplus
                && freed >= self.bytes_min
            {
                (best, best_surplus) = (count, surplus);
            }
        }
        best.min(fitting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns files of 100 MiB with these amounts of garbage.
    fn files(garbage_mib: &[u64]) -> Vec<BlobFile> {
        garbage_mib.iter().map(|mib| BlobFile { bytes: 100 * MIB, garbage_bytes: mib * MIB }).collect()
    }

    #[test]
    fn only_garbage_pays_for_a_rewrite() {
        let count = |gain: Gain, garbage_mib| gain.files_to_rewrite(&files(garbage_mib), 0, u64::MAX);
        assert_eq!(count(Gain::FULL_DISK, &[0, 0, 0]), 0);
        assert_eq!(count(Gain::BUSY, &[90, 70, 55, 20, 0]), 2);
        assert_eq!(count(Gain::IDLE, &[90, 70, 55, 20, 0]), 3);
        assert_eq!(count(Gain::FULL_DISK, &[90, 70, 55, 20, 0]), 4);
        assert_eq!(count(Gain::IDLE, &[0, 0, 90]), 0);
        assert_eq!(count(Gain::IDLE, &[0, 90, 90, 0]), 3, "a file without garbage is in the way");
    }

    #[test]
    fn garbage_behind_cold_files_is_collected_before_the_disk_is_full() {
        let count = |free| Gain::BUSY.given(free, 100).files_to_rewrite(&files(&[0, 0, 90]), 0, u64::MAX);
        assert_eq!((count(50), count(20)), (0, 3));
    }

    #[test]
    fn tables_count_as_cost_and_free_space_limits_a_step() {
        let files = files(&[60, 60, 60]);
        assert_eq!(Gain::IDLE.files_to_rewrite(&files, 100 * MIB, u64::MAX), 0);
        assert_eq!(Gain::IDLE.files_to_rewrite(&files, 50 * MIB, u64::MAX), 3);
        assert_eq!(Gain::IDLE.files_to_rewrite(&files, 0, 90 * MIB), 2);
        assert_eq!(Gain::IDLE.files_to_rewrite(&files, 0, MIB), 0);
    }
}
