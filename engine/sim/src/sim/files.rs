//! Simulated value files: contents that several names share, the directory of a replica, and the names that a log has.
//!
//! A crash loses any of the names that were not synced, and the contents of files that were not sealed. The bytes of a
//! segment come from the simulated disk. Recycling a file overwrites it, even if it has other names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use wal::disk::sim::SimDisk;
use wal::{SegmentId, SegmentTask};

use super::oracle::value_files::{LOGGED, report};
use super::rng::Rng;
use crate::store::values::{Extent, FileId, may_recycle};
use crate::width::{u64_of, usize_of};

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A name of a file. A clone is a hard link.
#[derive(Clone, Debug, Default)]
pub struct Name(Arc<Mutex<Vec<u8>>>);

/// The names in a directory.
pub type Names = BTreeMap<FileId, Name>;

impl Name {
    /// Returns the link count.
    pub fn links(&self) -> u64 {
        u64_of(Arc::strong_count(&self.0))
    }

    pub fn bytes(&self) -> u64 {
        u64_of(lock(&self.0).len())
    }

    /// Returns the bytes at an extent; none if the file ends before them.
    pub fn read(&self, extent: Extent) -> Vec<u8> {
        part(&lock(&self.0), extent).to_vec()
    }

    /// Overwrites the file as a new segment, if the production rule allows it. Returns false otherwise.
    fn recycle(&self) -> bool {
        let may = may_recycle(self.links());
        if may {
            lock(&self.0).fill(0xee);
        }
        may
    }
}

fn part(file: &[u8], extent: Extent) -> &[u8] {
    let start = usize_of(extent.offset);
    file.get(start..start + usize_of(extent.bytes)).unwrap_or_default()
}

#[derive(Debug, Default)]
struct Entries {
    names: Names,
    unsynced: BTreeSet<FileId>,
    unsealed: BTreeSet<FileId>,
}

/// The directory of a replica, as one process has opened it. It is closed by a crash, by the installation of a
/// snapshot, or when the replica is destroyed. Then it has no names, and ignores changes.
#[derive(Debug)]
pub struct Folder(Mutex<Option<Entries>>);

impl Folder {
    /// Opens a directory whose names are durable.
    pub fn open(names: Names) -> Arc<Folder> {
        Arc::new(Folder(Mutex::new(Some(Entries { names, ..Entries::default() }))))
    }

    fn with<T>(&self, access: impl FnOnce(&mut Entries) -> T) -> Option<T> {
        lock(&self.0).as_mut().map(access)
    }

    /// Calls `look` with the names. Returns `None` if the directory is closed.
    pub fn look<T>(&self, look: impl FnOnce(&Names) -> T) -> Option<T> {
        self.with(|entries| look(&entries.names))
    }

    pub fn is_open(&self) -> bool {
        lock(&self.0).is_some()
    }

    pub fn close(&self) {
        *lock(&self.0) = None;
    }

    /// Closes the directory, and returns the names that survive a power failure.
    pub fn crash(&self, rng: &mut Rng) -> Names {
        let Entries { mut names, unsynced, unsealed } = lock(&self.0).take().unwrap_or_default();
        unsealed.iter().for_each(|file| lock(&names[file].0).fill(0));
        names.retain(|file, _| !unsynced.contains(file) || rng.coin());
        names
    }

    /// Adds a name, which is not durable yet.
    pub fn link(&self, file: FileId, name: Name) {
        self.with(|entries| {
            assert!(entries.names.insert(file, name).is_none(), "a second name for {file:?}");
            entries.unsynced.insert(file);
        });
    }

    pub fn sync(&self) {
        self.with(|entries| entries.unsynced.clear());
    }

    /// Drops a name. The file becomes a spare segment, if the production rule allows it.
    pub fn unlink(&self, file: FileId) {
        self.with(|entries| {
            entries.unsealed.remove(&file);
            entries.names.remove(&file).expect("a name is dropped once").recycle()
        });
    }
}

/// A value file that is being written. Dropping it deletes the file.
#[derive(Debug)]
pub struct Draft {
    folder: Arc<Folder>,
    file: FileId,
}

impl Draft {
    pub fn create(folder: Arc<Folder>, file: FileId) -> Draft {
        folder.link(file, Name::default());
        folder.with(|entries| entries.unsealed.insert(file));
        Draft { folder, file }
    }

    pub fn append(&self, data: &[u8]) {
        self.folder.look(|names| lock(&names[&self.file].0).extend_from_slice(data));
    }

    /// Makes the contents durable, but not the name.
    pub fn seal(self) {
        self.folder.with(|entries| entries.unsealed.remove(&self.file));
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if self.folder.with(|entries| entries.unsealed.contains(&self.file)) == Some(true) {
            self.folder.unlink(self.file);
        }
    }
}

/// The names that a core's log has for the segments with large values.
///
/// The simulated disk has no hard links. So the file behind such a name is a copy, which gets each value from the disk
/// when it is applied, and the whole segment when the log is done with it.
#[derive(Debug, Default)]
pub struct Segments {
    names: Names,
    /// Segments that a fault may have damaged on the disk. Their copies stay intact, because the simulator does not
    /// damage state machines.
    damaged: BTreeSet<SegmentId>,
}

fn segment_of(file: FileId) -> SegmentId {
    SegmentId(file.segment())
}

fn on_disk(disk: &SimDisk, segment: SegmentId) -> Option<&[u8]> {
    disk.files().find(|(id, _)| *id == segment).map(|(_, bytes)| bytes)
}

impl Segments {
    /// Returns another name for a segment, if the log still has it.
    pub fn link(&self, file: FileId) -> Option<Name> {
        self.names.get(&file).cloned()
    }

    /// Copies a value that was applied, and checks that the disk has it.
    pub fn copy(&mut self, disk: &SimDisk, extent: Extent) {
        // The log may have dropped the entries of a replica that was removed. Then no link succeeds.
        let Some(segment) = on_disk(disk, segment_of(extent.file)) else { return };
        let data = part(segment, extent);
        if !extent.is_intact(data) {
            return report(LOGGED, format!("the disk has other bytes at {extent:?}"));
        }
        let mut file = lock(&self.names.entry(extent.file).or_default().0);
        file.resize(segment.len(), 0);
        file[usize_of(extent.offset)..][..data.len()].copy_from_slice(data);
    }

    pub fn note_damage(&mut self, segment: SegmentId) {
        self.damaged.insert(segment);
    }

    /// Returns the task that the disk runs for `task`: like the driver, it only drops the log's name of a segment that
    /// has other names.
    pub fn begin(&mut self, disk: &SimDisk, task: SegmentTask) -> SegmentTask {
        let (SegmentTask::Recycle { old: id, .. } | SegmentTask::Delete { id }) = task else { return task };
        let Some((&file, name)) = self.names.iter().find(|(file, _)| segment_of(**file) == id) else {
            return task;
        };
        if matches!(task, SegmentTask::Recycle { .. }) && name.recycle() {
            self.names.remove(&file);
            return task;
        }
        if let Some(segment) = on_disk(disk, id).filter(|_| !self.damaged.contains(&id)) {
            segment.clone_into(&mut lock(&name.0));
        }
        SegmentTask::Delete { id }
    }

    /// Drops the names of the segments that are no longer on the disk.
    pub fn follow(&mut self, disk: &SimDisk) {
        self.names.retain(|file, _| on_disk(disk, segment_of(*file)).is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(file: FileId, data: &[u8]) -> Extent {
        Extent { file, offset: 0, bytes: u32::try_from(data.len()).unwrap(), crc32c: crc32c::crc32c(data) }
    }

    #[test]
    fn a_crash_keeps_only_what_was_synced() {
        let [sealed, unsealed, dropped] = [1, 2, 3].map(FileId::from_random);
        let folder = Folder::open(Names::new());
        let drafts = [sealed, unsealed, dropped].map(|file| Draft::create(folder.clone(), file));
        drafts.iter().for_each(|draft| draft.append(b"value"));
        let [first, _second, third] = drafts;
        first.seal();
        drop(third);
        folder.sync();
        (10..50).for_each(|number| folder.link(FileId::from_random(number), Name::default()));
        let names = folder.crash(&mut Rng::new(1, "crash"));
        assert_eq!(names[&sealed].read(extent(sealed, b"value")), b"value");
        assert_eq!(names[&unsealed].read(extent(unsealed, b"value")), [0; 5]);
        assert!(!names.contains_key(&dropped) && (3..42).contains(&names.len()), "{names:?}");
    }
}
