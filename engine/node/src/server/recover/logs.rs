//! Reads the log of a stopped core, as far as it can be read.
//!
//! If a stream is damaged, it ends before the first damage, unless it has dropped the damaged entries since. Its later entries
//! count only as far as they provably continue a log (`join`).
//!
//! A damaged stream is read from the kept log of its replica, if there is one: the log itself may have given it up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};

use wal::disk::files::{self, FilesError};
use wal::{BLOCK_BYTES, Damage, Entry, ReadPlan, Recovered, Recovery, SegmentId, StreamId, Wal, WalConfig};

use crate::data_dir::kept_log::{self, KeptLog};
use crate::host::files::is_damage;
use crate::width::{u64_of, usize_of};

/// Limit on the bytes of entries that are read at once.
const READ_BYTES_MAX: u64 = 4 << 20;
/// Limit on the entries of one stream that may continue other logs. A report has them, and a recovery keeps all reports in memory.
const REMAINS_BYTES_MAX: usize = 256 << 20;

/// What is left of a damaged stream.
struct Remains {
    /// The reads of its entries, each with the index of the last one.
    reads: Vec<(u64, ReadPlan)>,
    end: Option<(u64, u64)>,
}

/// The log of a core.
pub(super) struct CoreLog {
    all: Log,
    /// The log before the first damage.
    early: Option<Log>,
    damage: Vec<Damage>,
    remains: BTreeMap<StreamId, Remains>,
    /// The kept logs, and which of them has a stream.
    kept: Vec<CoreLog>,
    kept_by_stream: BTreeMap<StreamId, usize>,
}

/// A recovered log and its files.
pub(in crate::server) struct Log {
    pub dir: PathBuf,
    pub wal: Wal,
}

impl CoreLog {
    /// Reads the log in `dir`; `None` if there is none.
    pub fn open(dir: &Path, config: &WalConfig) -> Result<Option<CoreLog>, FilesError> {
        let mut recovered = match recover(dir, config, None) {
            Err(FilesError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            recovered => recovered?,
        };
        recovered.rescue_compacted();
        let damage = std::mem::take(&mut recovered.damage);
        let remains = |stream: &StreamId| {
            (*stream, Remains { reads: recovered.plan_remains(*stream), end: recovered.damaged_end(*stream) })
        };
        let remains = damage.iter().flat_map(|damage| &damage.streams).map(remains).collect();
        let first =
            damage.iter().filter_map(|damage| Some((wal::parse_file_name(&damage.file)?, damage.offset)));
        let early = match first.min().map(|first| recover(dir, config, Some(first))) {
            Some(Err(error @ FilesError::Io { .. })) => return Err(error),
            early => early.and_then(Result::ok),
        };
        let log = |recovered| Log { dir: dir.to_owned(), wal: Wal::new(config.clone(), recovered) };
        let (all, early) = (log(recovered), early.map(log));
        let mut opened =
            CoreLog { all, early, damage, remains, kept: Vec::new(), kept_by_stream: BTreeMap::new() };
        let listed = kept_log::list(dir, |stream| !opened.is_intact(stream));
        let listed = listed.map_err(|source| FilesError::Io { path: dir.to_owned(), source })?;
        for KeptLog { dir, streams, .. } in listed {
            let Some(kept) = CoreLog::open(&dir, config)? else { continue };
            let number = opened.kept.len();
            opened.kept_by_stream.extend(streams.into_iter().map(|stream| (stream, number)));
            opened.kept.push(kept);
        }
        Ok(Some(opened))
    }

    /// Returns a description of the damage.
    pub fn problems(&self) -> impl Iterator<Item = String> + '_ {
        let own = self.damage.iter().map(move |damage| (self, damage));
        let kept = self.kept.iter().flat_map(|log| log.damage.iter().map(move |damage| (log, damage)));
        own.chain(kept.filter(move |(_, damage)| !self.damage.contains(damage))).map(|(log, damage)| {
            let path = log.all.dir.join(&damage.file);
            format!("{} is damaged at offset {}: {}", path.display(), damage.offset, damage.why)
        })
    }

    /// Returns all streams, including the damaged ones.
    pub fn streams(&self) -> BTreeSet<StreamId> {
        let damaged = self.damage.iter().flat_map(|damage| damage.streams.iter().copied());
        self.all.wal.streams().chain(damaged).collect()
    }

    /// True if a stream exists and has lost no entries.
    pub fn is_intact(&self, stream: StreamId) -> bool {
        !self.is_damaged(stream) && self.holder(stream).all.wal.contains(stream)
    }

    /// True if a stream may have lost entries, here or in its kept log.
    pub fn is_damaged(&self, stream: StreamId) -> bool {
        self.holder(stream).damage.iter().any(|damage| damage.streams.contains(&stream))
    }

    /// Returns the term and index of the newest entry that a stream's replica is known to have acknowledged and lost.
    pub fn lost(&self, stream: StreamId) -> Option<(u64, u64)> {
        self.of(stream)?.wal.state(stream)?.lost
    }

    /// Returns the index of the first entry of a stream.
    pub fn first_index(&self, stream: StreamId) -> u64 {
        self.of(stream).map_or(1, |log| log.wal.first_index(stream))
    }

    /// Returns the index of the last entry of a stream.
    pub fn last_index(&self, stream: StreamId) -> u64 {
        self.of(stream).map_or(0, |log| log.wal.last_index(stream))
    }

    /// Returns the term of an entry, if the log knows it.
    pub fn term(&self, stream: StreamId, index: u64) -> Option<u64> {
        self.of(stream)?.wal.term(stream, index).ok()
    }

    /// Returns the next entries of a stream, from `index` on; none at the end of what can be read.
    pub fn read(&self, stream: StreamId, index: u64) -> Vec<Entry> {
        self.of(stream).and_then(|log| log.read(stream, index)).unwrap_or_default()
    }

    /// Returns the entries that a damaged stream certainly had, from `index` on.
    pub(crate) fn read_remains(&self, stream: StreamId, index: u64) -> Vec<Entry> {
        let mut bytes = 0;
        let fits = |entry: &Entry| {
            bytes += bytes_of(entry);
            bytes <= REMAINS_BYTES_MAX
        };
        self.remains_from(stream, index).take_while(fits).collect()
    }

    /// Returns the newest entries that a stream certainly had. These are the ones that a lagging replica lacks.
    pub(crate) fn read_newest(&self, stream: StreamId) -> Vec<Entry> {
        if self.is_damaged(stream) {
            return newest(self.remains_from(stream, 0), REMAINS_BYTES_MAX);
        }
        let first = self.read(stream, self.first_index(stream));
        let reads =
            std::iter::successors(Some(first), |read| Some(self.read(stream, read.last()?.index + 1)));
        newest(reads.flatten(), REMAINS_BYTES_MAX)
    }

    fn remains_from(&self, stream: StreamId, index: u64) -> impl Iterator<Item = Entry> {
        let log = self.holder(stream);
        let reads = log.remains.get(&stream).into_iter().flat_map(|remains| &remains.reads);
        let read =
            reads.filter(move |(last, _)| *last >= index).filter_map(move |(_, plan)| log.all.fetch(plan));
        read.flatten().filter(move |entry| entry.index >= index)
    }

    /// Returns the term and index of the last entry that an intact stream has dropped.
    pub fn base(&self, stream: StreamId) -> Option<(u64, u64)> {
        let index = self.first_index(stream) - 1;
        self.term(stream, index).filter(|_| self.is_intact(stream)).map(|term| (term, index))
    }

    /// Returns the term and index at which a stream has ended before any damage, if that is known.
    pub fn end(&self, stream: StreamId) -> Option<(u64, u64)> {
        if self.is_damaged(stream) {
            return self.holder(stream).remains.get(&stream)?.end;
        }
        let last = self.last_index(stream);
        self.term(stream, last).map(|term| (term, last)).max(self.lost(stream))
    }

    fn of(&self, stream: StreamId) -> Option<&Log> {
        let log = self.holder(stream);
        if log.is_intact(stream) { Some(&log.all) } else { log.early.as_ref() }
    }

    fn holder(&self, stream: StreamId) -> &CoreLog {
        self.kept_by_stream.get(&stream).map_or(self, |number| &self.kept[*number])
    }
}

impl Log {
    /// Returns the next entries of a stream, from `index` on; none at its end, and `None` if they cannot be read.
    pub fn read(&self, stream: StreamId, index: u64) -> Option<Vec<Entry>> {
        self.wal.read_with(stream, index, READ_BYTES_MAX, |plan| self.fetch(plan))
    }

    pub fn fetch(&self, plan: &ReadPlan) -> Option<Vec<Entry>> {
        let read =
            plan.extents().iter().map(|it| files::read(&self.dir, it.segment, it.offset_bytes, it.len_bytes));
        plan.decode(&read.collect::<Result<Vec<_>, _>>().ok()?).ok()
    }
}

fn bytes_of(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.payload.len()
}

/// Returns the last entries, as many as fit into `bytes_max`.
fn newest(entries: impl Iterator<Item = Entry>, bytes_max: usize) -> Vec<Entry> {
    let (mut kept, mut bytes) = (VecDeque::new(), 0);
    for entry in entries {
        bytes += bytes_of(&entry);
        kept.push_back(entry);
        while bytes > bytes_max {
            bytes -= bytes_of(&kept.pop_front().expect("these bytes belong to entries"));
        }
    }
    kept.into()
}

/// Runs the log's recovery over its files without changing them. With `end`, as if nothing had been written from
/// that segment and offset on. Parts of the disk that cannot be read count as damaged.
///
/// # Errors
/// If the files cannot be read for another reason, such as missing permissions: this says nothing about the data.
fn recover(dir: &Path, config: &WalConfig, end: Option<(SegmentId, u64)>) -> Result<Recovered, FilesError> {
    let mut segments = files::list(dir)?;
    segments.retain(|segment| end.is_none_or(|(last, _)| segment.id <= last));
    let mut recovery = Recovery::new(config, segments)?;
    let mut unreadable = None;
    while let Some(request) = recovery.poll_read() {
        let (segment, offset, length) = (request.segment, request.offset_bytes, request.len_bytes);
        let read = |offset, length| files::read(dir, segment, offset, length);
        let (mut bytes, defect) = read_around_defects(&read, offset, length)?;
        let defect = defect.map(|(offset, why)| (segment, offset, why));
        unreadable = unreadable.into_iter().chain(defect).min();
        if let Some((_, from)) = end.filter(|(last, _)| *last == segment) {
            let kept = usize_of(from.saturating_sub(offset)).min(bytes.len());
            bytes[kept..].fill(0);
        }
        recovery.on_read(&bytes)?;
    }
    let mut recovered = recovery.finish(0)?;
    // At the end of the log, the missing part looks as if nothing had been written there.
    if let Some((segment, offset, why)) = unreadable.filter(|_| recovered.damage.is_empty()) {
        let streams = recovered.streams().collect();
        recovered.damage.push(Damage {
            file: wal::file_name(segment),
            offset,
            why,
            streams,
            may_hide_streams: true,
        });
    }
    Ok(recovered)
}

/// The offset of a part that cannot be read, and the reason.
type Defect = (u64, String);

/// Reads a part of a file with `read`, which gets an offset and a length. Returns zeros for the blocks that the disk
/// cannot read, and the first of them.
fn read_around_defects(
    read: &impl Fn(u64, usize) -> Result<Vec<u8>, FilesError>,
    offset: u64,
    length: usize,
) -> Result<(Vec<u8>, Option<Defect>), FilesError> {
    let why = match read(offset, length) {
        Err(FilesError::Io { source, .. }) if is_damage(&source) => source.to_string(),
        result => return Ok((result?, None)),
    };
    if length <= BLOCK_BYTES {
        return Ok((vec![0; length], Some((offset, why))));
    }
    let half = (length / 2).next_multiple_of(BLOCK_BYTES);
    let (mut bytes, first) = read_around_defects(read, offset, half)?;
    if bytes.len() < half {
        return Ok((bytes, first));
    }
    let (rest, second) = read_around_defects(read, offset + u64_of(half), length - half)?;
    bytes.extend(rest);
    Ok((bytes, first.or(second)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a file of ones whose block 5 fails with this error.
    fn read(error: i32) -> Result<(Vec<u8>, Option<Defect>), FilesError> {
        let bad = 5 * BLOCK_BYTES;
        let read = |offset: u64, length: usize| {
            let offset = usize_of(offset);
            if (offset..offset + length).contains(&bad) {
                let source = io::Error::from_raw_os_error(error);
                return Err(FilesError::Io { path: PathBuf::new(), source });
            }
            Ok(vec![1; length.min(9 * BLOCK_BYTES - offset)])
        };
        read_around_defects(&read, 0, 16 * BLOCK_BYTES)
    }

    #[test]
    fn only_the_blocks_that_the_disk_cannot_read_are_missing() {
        for error in [libc::EIO, libc::ENODATA, libc::EILSEQ, libc::EBADMSG, libc::EUCLEAN] {
            let (bytes, defect) = read(error).expect("the rest can be read");
            let missing: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] == 0).collect();
            assert_eq!((bytes.len(), missing.len(), missing[0]), (9 << 12, 1 << 12, 5 << 12));
            assert_eq!(defect.map(|(offset, _)| offset), Some(5 << 12));
        }
    }

    #[test]
    fn long_log_gives_its_newest_entries() {
        let checksum = raft::Checksum::UNKNOWN;
        let entry = |index| Entry { term: 1, index, kind: 0, payload: vec![0; 100].into(), checksum };
        let kept = newest((1..=5).map(entry), 2 * bytes_of(&entry(1)));
        assert_eq!(Vec::from_iter(kept.iter().map(|it| it.index)), [4, 5]);
    }

    #[test]
    fn errors_that_say_nothing_about_the_disk_are_returned() {
        for error in [libc::EACCES, libc::EMFILE, libc::ENOMEM] {
            assert!(read(error).is_err());
        }
    }
}
