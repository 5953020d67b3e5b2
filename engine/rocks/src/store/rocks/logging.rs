//! A replica for tests, whose values lie in segments of a log, between bytes that are not its own.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{RocksConfig, RocksEngine, RocksShared};
use crate::store::values::{Extent, FileId, Logged};
use crate::store::{Applied, EngineValueFiles, StorageEngine, Write, WriteSet};

/// A value consists of a head, which the pointer contains, and these bytes in the segment.
const BYTES: u32 = 3000;
const HEAD: &[u8] = b"head";
/// Distance between the values in a segment.
const STRIDE: u32 = 10_000;

pub struct Logging {
    pub engine: RocksEngine,
    pub shared: RocksShared,
    pub folder: tempfile::TempDir,
}

impl Logging {
    #[allow(clippy::new_without_default)]
    pub fn new() -> Logging {
        let (folder, shared) =
            (tempfile::tempdir().unwrap(), RocksShared::new(RocksConfig::default()).unwrap());
        let log = folder.path().join("wal");
        fs::create_dir(&log).unwrap();
        let engine = RocksEngine::open_with_log(&folder.path().join("store"), &shared, &log).unwrap();
        Logging { engine, shared, folder }
    }

    pub fn key(number: u32) -> Vec<u8> {
        [&[1][..], &number.to_be_bytes()].concat()
    }

    pub fn database(&self) -> PathBuf {
        RocksEngine::first_database(&self.folder.path().join("store"))
    }

    /// Writes values through a new segment, and flushes them. Returns their places.
    pub fn put(&self, numbers: Range<u32>, fill: u8) -> Vec<Extent> {
        let segment = next(&self.engine).index;
        let path = self.folder.path().join("wal").join(wal::file_name(wal::SegmentId(segment)));
        let (file, open) = (FileId::of_segment(segment, 7).unwrap(), File::create(&path).unwrap());
        let mut logged = Vec::new();
        // The order in the segment is not that of the keys.
        for (write, number) in numbers.clone().enumerate() {
            let (offset, data) = ((numbers.end - number) * STRIDE, &value(number, fill)[HEAD.len()..]);
            open.write_all_at(data, u64::from(offset)).unwrap();
            logged.push(Logged {
                write,
                extent: Extent { file, offset, bytes: BYTES, crc32c: crc32c::crc32c(data) },
            });
        }
        self.write(numbers, fill, Some(&logged));
        fs::remove_file(path).unwrap();
        logged.iter().map(|logged| logged.extent).collect()
    }

    /// Writes values as below the feature level of value files, and flushes them.
    pub fn put_unlogged(&self, numbers: Range<u32>, fill: u8) {
        self.write(numbers, fill, None);
    }

    /// Changes a byte of a value on the disk.
    pub fn damage(&self, extent: Extent) {
        let file = File::options().write(true).open(self.database().join(extent.file.name())).unwrap();
        file.write_all_at(b"\xEE", u64::from(extent.offset) + 100).unwrap();
    }

    fn write(&self, numbers: Range<u32>, fill: u8, logged: Option<&[Logged]>) {
        let records: Vec<_> = numbers.map(|number| (Self::key(number), value(number, fill))).collect();
        let writes: Vec<_> = records.iter().map(|(key, value)| Write::Put { key, value }).collect();
        let writes = WriteSet { applied: next(&self.engine), writes: &writes, shared: &[] };
        match logged {
            Some(logged) => self.engine.apply_logged(&writes, logged).unwrap(),
            None => self.engine.apply(&writes).unwrap(),
        }
        self.engine.flush().unwrap();
    }
}

/// Returns the position of an engine's next entry.
pub fn next(engine: &dyn StorageEngine) -> Applied {
    Applied { index: engine.applied().unwrap().index + 1, term: 1 }
}

/// Applies the next entry, without a flush.
pub fn apply(engine: &dyn StorageEngine, writes: &[Write<'_>]) {
    engine.apply(&WriteSet { shared: &[], applied: next(engine), writes }).unwrap();
}

/// Like [`apply`], but the flush copies large values into value files.
pub fn apply_logged(engine: &dyn StorageEngine, writes: &[Write<'_>]) {
    engine.apply_logged(&WriteSet { shared: &[], applied: next(engine), writes }, &[]).unwrap();
}

/// Inverts these bits in one byte of a file.
pub fn flip(path: &Path, at: u64, bits: u8) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, at).and_then(|()| file.write_all_at(&[byte[0] ^ bits], at)).unwrap();
}

/// Waits for the background threads to bring something about.
#[track_caller]
pub fn wait_until(what: &str, limit_s: u64, is_so: impl Fn() -> bool) {
    let begun = Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < Duration::from_secs(limit_s), "not within {limit_s} s: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn value(number: u32, fill: u8) -> Vec<u8> {
    [HEAD, &number.to_le_bytes(), &[fill; 2996]].concat()
}
