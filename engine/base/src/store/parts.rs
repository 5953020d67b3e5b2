//! Value files of a snapshot that exist only as lists of their parts, and are gathered while they are sent. So a snapshot
//! takes almost no disk space, and its receiver gets nothing but its values.
//!
//! ```text
//! parts/<id>.val        a hard link to a value file of the replica
//! parts/<id>.val.list   the parts of the file <id>.val, in order
//!
//! list = a pointer to each part | length of the file u32 | crc32c u32 of all before it               little-endian
//! ```
//!
//! Gathering verifies no value: the checksum of the file follows from those of its values, and the receiver checks it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::META_TAG;
use super::values::pointer::Pointer;
use super::values::{Extent, FileId};
use crate::host::files;
use crate::host::ring::{self, OpenFile};
use crate::width::{u64_of, usize_of};

const POINTER_BYTES: usize = 21;
const END_BYTES: usize = 8;
/// Limit on the parts of a file, and so on the memory of its list. Only very small values reach it.
const PARTS_MAX: usize = 1 << 17;
/// Limits on what is read at a time. The rest of a file follows when these bytes were taken.
const BATCH_BYTES_MAX: usize = 1 << 20;
const OPEN_FILES_MAX: usize = 32;
/// Parts with at most this gap are read together, up to this size.
const GAP_BYTES_MAX: u64 = 4 << 10;
const JOINED_BYTES_MAX: usize = 128 << 10;

/// A file of a checkpoint that exists only as a list of parts: see [`crate::store::EngineValueFiles::pack_checkpoint`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedFile {
    /// Its name in the checkpoint.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// The CRC32C of its contents.
    pub crc32c: u32,
}

/// The parts of a new value file.
pub struct List {
    file: FileId,
    parts: Vec<Extent>,
    bytes: u32,
}

impl List {
    pub fn new(file: FileId) -> List {
        List { file, parts: Vec::new(), bytes: 0 }
    }

    pub fn parts(&self) -> &[Extent] {
        &self.parts
    }

    /// True if nothing more belongs into a file that is complete at `file_bytes`.
    pub fn is_full(&self, file_bytes: u32) -> bool {
        self.bytes >= file_bytes || self.parts.len() >= PARTS_MAX
    }

    /// Appends a value, and returns its place in the new file.
    pub fn push(&mut self, value: Extent) -> Extent {
        let precedes = |last: &&mut Extent| {
            last.file == value.file && last.offset.checked_add(last.bytes) == Some(value.offset)
        };
        match self.parts.last_mut().filter(precedes) {
            Some(last) => (last.bytes, last.crc32c) = (last.bytes + value.bytes, append(last.crc32c, &value)),
            None => self.parts.push(value),
        }
        let offset = self.bytes;
        self.bytes += value.bytes;
        Extent { file: self.file, offset, ..value }
    }

    /// Writes the list into the directory `parts`. It is durable when the directory is synced.
    pub fn write(&self, parts: &Path) -> io::Result<PackedFile> {
        let mut list = Vec::with_capacity(self.parts.len() * POINTER_BYTES + END_BYTES);
        self.parts.iter().for_each(|&extent| Pointer { head: &[], extent }.encode(&mut list));
        list.extend_from_slice(&self.bytes.to_le_bytes());
        list.extend_from_slice(&crc32c::crc32c(&list).to_le_bytes());
        let name = self.file.name();
        files::write(&list_path(parts, &name), &list)?;
        Ok(PackedFile { name, bytes: u64::from(self.bytes), crc32c: self.parts.iter().fold(0, append) })
    }

    /// Writes the file itself into `target`, from the value files in `source`. It is durable when `target` is synced.
    pub fn gather(&self, source: &Path, target: &Path) -> io::Result<()> {
        let file = files::create(&target.join(self.file.name()))?;
        let mut writer = io::BufWriter::with_capacity(BATCH_BYTES_MAX, file);
        io::copy(&mut Gatherer::of(source, self.parts.clone(), 0), &mut writer)?;
        files::sync_file(&writer.into_inner()?)
    }
}

/// True if the directory `parts` has a list for the file `name`.
pub fn is_listed(parts: &Path, name: &str) -> bool {
    list_path(parts, name).exists()
}

/// Returns the length of a file. Reads only the end of its list, and does not verify it.
pub fn length(parts: &Path, name: &str) -> io::Result<u64> {
    let (list, mut bytes) = (File::open(list_path(parts, name))?, [0; 4]);
    list.read_exact_at(&mut bytes, list.metadata()?.len().saturating_sub(u64_of(END_BYTES)))?;
    Ok(u64::from(u32::from_le_bytes(bytes)))
}

fn list_path(parts: &Path, name: &str) -> PathBuf {
    parts.join(format!("{name}.list"))
}

/// Returns the parts in a list; `None` if it is damaged.
fn decode(list: &[u8]) -> Option<Vec<Extent>> {
    let (checked, sum) = list.split_last_chunk::<4>()?;
    let (pointers, _) = checked.split_last_chunk::<4>()?;
    let part = |pointer| Pointer::parse(&[META_TAG + 1], pointer).map(|pointer| pointer.extent);
    let is_intact = crc32c::crc32c(checked) == u32::from_le_bytes(*sum);
    is_intact.then(|| pointers.chunks(POINTER_BYTES).map(part).collect())?
}

/// A read of one part or of several.
struct Joined {
    file: FileId,
    offset: u64,
    /// The positions of the parts in the read.
    parts: Vec<Range<usize>>,
    /// The position of the first in the batch.
    start: usize,
}

impl Joined {
    fn bytes(&self) -> usize {
        self.parts.last().map_or(0, |last| last.end)
    }

    fn is_near(&self, file: FileId, offset: u64) -> bool {
        let gap = offset.checked_sub(self.offset + u64_of(self.bytes()));
        self.file == file && self.bytes() < JOINED_BYTES_MAX && gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
    }
}

/// Reads a file from its parts, with many reads in flight. Blocks. Must not be used after an error.
pub struct Gatherer {
    folder: PathBuf,
    /// The parts that were not read yet, the next one last; and the bytes to skip at their beginning.
    rest: Vec<Extent>,
    skip: u64,
    open: BTreeMap<FileId, OpenFile>,
    batch: io::Cursor<Vec<u8>>,
}

impl Gatherer {
    /// Opens the file `name`, whose list is in the directory `parts`, at `offset`.
    pub fn open(parts: &Path, name: &str, offset: u64) -> io::Result<Gatherer> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the list of its parts is damaged");
        let list = decode(&fs::read(list_path(parts, name))?).ok_or_else(damaged)?;
        Ok(Gatherer::of(parts, list, offset))
    }

    /// Returns the reader of these parts of the value files in `folder`, from `offset` on.
    fn of(folder: &Path, mut parts: Vec<Extent>, offset: u64) -> Gatherer {
        parts.reverse();
        let (open, batch) = (BTreeMap::new(), io::Cursor::default());
        Gatherer { folder: folder.to_owned(), rest: parts, skip: offset, open, batch }
    }

    /// Chooses the next reads, opens their files, and makes room for their parts.
    fn plan(&mut self) -> io::Result<Vec<Joined>> {
        if self.open.len() == OPEN_FILES_MAX {
            self.open.clear();
        }
        let (mut reads, mut room) = (Vec::<Joined>::new(), BATCH_BYTES_MAX);
        while let Some(&Extent { file, offset, bytes, .. }) = self.rest.last().filter(|_| room > 0) {
            if self.skip >= u64::from(bytes) {
                self.skip -= u64::from(bytes);
                self.rest.pop();
                continue;
            }
            if !self.open.contains_key(&file) {
                if self.open.len() == OPEN_FILES_MAX {
                    break;
                }
                let open = OpenFile::open(&self.folder.join(file.name()), true);
                self.open.insert(file, open.map_err(|error| in_file(file, &error))?);
            }
            let length = room.min(usize_of(u64::from(bytes) - self.skip));
            let offset = u64::from(offset) + self.skip;
            if !reads.last().is_some_and(|last| last.is_near(file, offset)) {
                reads.push(Joined { file, offset, parts: Vec::new(), start: BATCH_BYTES_MAX - room });
            }
            let read = reads.last_mut().expect("there is one by now");
            let at = usize_of(offset - read.offset);
            read.parts.push(at..at + length);
            (self.skip, room) = (self.skip + u64_of(length), room - length);
        }
        self.batch.get_mut().resize(BATCH_BYTES_MAX - room, 0);
        Ok(reads)
    }

    /// Reads the next batch, which is empty at the end of the file.
    fn fill(&mut self) -> io::Result<()> {
        let planned = self.plan()?;
        let reads =
            Vec::from_iter(planned.iter().map(|read| (&self.open[&read.file], read.offset, read.bytes())));
        self.batch.set_position(0);
        let (batch, mut result) = (self.batch.get_mut(), Ok(()));
        ring::read_all(&reads, &mut |position, data| {
            let Joined { file, parts, start, .. } = &planned[position];
            let copy = |data: &[u8]| {
                parts.iter().fold(*start, |start, part| {
                    batch[start..start + part.len()].copy_from_slice(&data[part.clone()]);
                    start + part.len()
                });
            };
            result = data.map(copy).map_err(|error| in_file(*file, &error));
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        result
    }
}

impl Read for Gatherer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if usize_of(self.batch.position()) == self.batch.get_ref().len() {
            self.fill()?;
        }
        self.batch.read(buffer)
    }
}

fn in_file(file: FileId, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("its part in {}: {error}", file.name()))
}

/// Returns the CRC32C of some bytes, given as theirs, followed by those of `next`.
fn append(crc32c: u32, next: &Extent) -> u32 {
    wal::Checksum::combine(crc32c, next.crc32c, usize_of(next.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: u64 = 1000;

    /// Lists parts (file, offset, bytes) of files that it writes into `folder`. Returns the contents of the new file.
    fn pack(folder: &Path, parts: &[(u64, u32, u32)]) -> (List, PackedFile, Vec<u8>) {
        let (mut list, mut all) = (List::new(FileId::from_random(NEW)), Vec::new());
        for &(number, offset, bytes) in parts {
            let file = FileId::from_random(number);
            let pattern: Vec<u8> = (0..251).map(|at| (at * number % 251).to_le_bytes()[0]).collect();
            let data =
                &pattern.repeat(usize_of(offset + bytes) / 251 + 1)[usize_of(offset)..][..usize_of(bytes)];
            let open =
                File::options().create(true).truncate(false).write(true).open(folder.join(file.name()));
            open.unwrap().write_all_at(data, u64::from(offset)).unwrap();
            let place = list.push(Extent { file, offset, bytes, crc32c: crc32c::crc32c(data) });
            assert_eq!((usize_of(place.offset), place.bytes), (all.len(), bytes));
            all.extend_from_slice(data);
        }
        let packed = list.write(folder).unwrap();
        (list, packed, all)
    }

    fn gather(folder: &Path, packed: &PackedFile, offset: usize) -> io::Result<Vec<u8>> {
        let mut gatherer = Gatherer::open(folder, &packed.name, u64_of(offset))?;
        let (mut all, mut buffer) = (Vec::new(), vec![0; 50_000]);
        while let read @ 1.. = gatherer.read(&mut buffer)? {
            assert!(
                gatherer.open.len() <= OPEN_FILES_MAX && gatherer.batch.get_ref().len() <= BATCH_BYTES_MAX
            );
            all.extend_from_slice(&buffer[..read]);
        }
        Ok(all)
    }

    #[test]
    fn a_file_is_gathered_from_any_offset_within_the_limits() {
        let folder = tempfile::tempdir().unwrap();
        let mut parts = vec![(1, 700, 1), (2, 10, 5000), (2, 5010, 77), (3, 4095, 2_500_000), (2, 0, 10)];
        parts.extend((4..104).map(|file| (file, 3, 1025)));
        let (list, packed, all) = pack(folder.path(), &parts);
        assert_eq!(list.parts().len(), parts.len() - 1, "neighbours are read together");
        assert_eq!((packed.bytes, packed.crc32c), (u64_of(all.len()), crc32c::crc32c(&all)));
        assert_eq!(length(folder.path(), &packed.name).unwrap(), packed.bytes);
        for offset in [0, 1, 2, 5078, 1_500_000, all.len() - 1, all.len()] {
            assert!(gather(folder.path(), &packed, offset).unwrap() == all[offset..], "from {offset}");
        }
    }

    #[test]
    fn near_parts_are_read_together() {
        let folder = tempfile::tempdir().unwrap();
        let parts = [
            (1, 0, 2000),
            (1, 2100, 1500),
            (1, 7000, 1024),
            (1, 50_000, 1024),
            (1, 9000, 1024),
            (2, 10_100, 1024),
        ];
        let (_, packed, all) = pack(folder.path(), &parts);
        let reads = Gatherer::open(folder.path(), &packed.name, 0).unwrap().plan().unwrap();
        assert_eq!(Vec::from_iter(reads.iter().map(Joined::bytes)), [8024, 1024, 1024, 1024]);
        for offset in [0, 1999, 2001, 4000] {
            assert!(gather(folder.path(), &packed, offset).unwrap() == all[offset..], "from {offset}");
        }
    }

    #[test]
    fn a_damaged_list_and_a_missing_part_are_errors() {
        let folder = tempfile::tempdir().unwrap();
        let (_, packed, _) = pack(folder.path(), &[(1, 0, 2000), (2, 0, 2000)]);
        let list = fs::read(list_path(folder.path(), &packed.name)).unwrap();
        for at in 0..list.len() {
            let mut damaged = list.clone();
            damaged[at] ^= 0x10;
            assert_eq!((decode(&damaged), decode(&list[..at])), (None, None), "at {at}");
        }
        let second = FileId::from_random(2).name();
        fs::write(folder.path().join(&second), [0; 1999]).unwrap();
        assert!(gather(folder.path(), &packed, 0).unwrap_err().to_string().contains(&second));
        fs::remove_file(folder.path().join(&second)).unwrap();
        assert!(gather(folder.path(), &packed, 0).unwrap_err().to_string().contains(&second));
    }
}
