//! The snapshot store of one replica: takes, keeps, pins and removes snapshots.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raft::{ConfState, Index, SnapshotMeta, Term};

use super::incoming::Receiving;
use super::{DATA, FileReader, MANIFEST, Manifest, PARTS, SnapshotFile, TakeError, take_io};
use crate::host::files::{self, FileId};
use crate::machine::membership;
use crate::store::StorageEngine;
use crate::store::parts::{self, PackedFile};

const SNAPSHOTS: &str = "snapshots";
const INCOMING: &str = "incoming";
const DRAFT: &str = "draft";
/// Marker file of a snapshot that was taken only to be sent.
const TO_SEND: &str = "TO-SEND";
/// Name prefix of a snapshot that is being removed.
const GONE: &str = "gone-";
/// Size of each read and write of a copy.
const COPY_BYTES: usize = 1 << 20;

/// The snapshot store of one replica; a handle that is cheap to clone. The module's documentation describes
/// the layout.
///
/// Call order for a sender: [`SnapshotStore::pin`], or [`SnapshotStore::take`] if that returns `None`;
/// [`PinnedSnapshot::note_offered`]; [`PinnedSnapshot::read`] for each file; [`PinnedSnapshot::note_delivered`]; drop the
/// pin; then [`SnapshotStore::prune`], which skips pinned snapshots. Call [`SnapshotStore::drop_delivered`] and
/// [`SnapshotStore::drop_unused`] regularly.
///
/// Call order for a receiver: [`SnapshotStore::receive`], [`Incoming::write`](super::Incoming::write)
/// and [`Incoming::finish`](super::Incoming::finish), then exactly one of [`SnapshotStore::install`] and
/// [`SnapshotStore::drop_received`].
#[derive(Clone)]
pub struct SnapshotStore {
    pub(super) inner: Arc<Inner>,
}

/// State shared by all handles of a snapshot store.
pub(super) struct Inner {
    pub(super) shard: u32,
    /// The directory `snapshots/`.
    folder: PathBuf,
    /// The directory `incoming/`.
    pub(super) incoming: PathBuf,
    kept: Mutex<Kept>,
    /// Held while a snapshot is taken, so that only one is taken at a time.
    taking: Mutex<()>,
    /// True from the discovery of a damaged snapshot until one was verified completely.
    is_doubted: AtomicBool,
    /// Held for each step of receiving, and while a received snapshot is installed.
    receiving: Mutex<Receiving>,
}

/// The existing snapshots, oldest first.
type Kept = BTreeMap<(Index, Term), Snapshot>;

struct Snapshot {
    manifest: Arc<Manifest>,
    folder: PathBuf,
    pins: usize,
    purpose: TakenTo,
    /// Time of the last pin or unpin, or of opening the snapshot store.
    used: Instant,
    /// The replicas to which it was offered, by Raft id; true for those that have received all of it.
    receivers: BTreeMap<u64, bool>,
}

impl Snapshot {
    fn new(manifest: Manifest, folder: PathBuf, purpose: TakenTo) -> Snapshot {
        let (manifest, receivers) = (Arc::new(manifest), BTreeMap::new());
        Snapshot { manifest, folder, pins: 0, purpose, used: Instant::now(), receivers }
    }

    /// True if it was taken only to be sent, and was not used for this time.
    fn is_unused(&self, time: Duration) -> bool {
        self.purpose == TakenTo::Send && self.pins == 0 && self.used.elapsed() >= time
    }

    /// True if it was sent, and no transfer of it is left to resume.
    fn is_delivered(&self) -> bool {
        !self.receivers.is_empty() && self.receivers.values().all(|has_all| *has_all)
    }
}

/// Purpose of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakenTo {
    /// To be kept until newer snapshots replace it.
    Keep,
    /// To be sent; removed when no replica needs it any more.
    Send,
}

impl SnapshotStore {
    /// Opens the snapshot store in the replica directory `replica`, which also holds the engine, for `shard`.
    /// Removes leftovers of crashes and incomplete snapshots.
    pub fn open(replica: &Path, shard: u32) -> Result<Self, TakeError> {
        let folder = replica.join(SNAPSHOTS);
        files::ensure_dir(&folder).map_err(take_io(&folder))?;
        let mut kept = Kept::new();
        for name in files::names(&folder).map_err(take_io(&folder))? {
            let path = folder.join(&name);
            match validate(&path, &name, shard) {
                Ok(manifest) => {
                    let purpose = if path.join(TO_SEND).exists() { TakenTo::Send } else { TakenTo::Keep };
                    kept.insert(position(&manifest.meta), Snapshot::new(manifest, path, purpose));
                }
                Err(reason) => {
                    if name != DRAFT && !name.starts_with(GONE) {
                        tracing::warn!(path = %path.display(), reason, "deleting an incomplete snapshot");
                    }
                    files::remove(&path).map_err(take_io(&path))?;
                }
            }
        }
        let incoming = replica.join(INCOMING);
        let inner = Inner {
            shard,
            folder,
            incoming,
            kept: Mutex::new(kept),
            taking: Mutex::new(()),
            is_doubted: AtomicBool::new(false),
            receiving: Mutex::new(Receiving::new()),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Takes a snapshot of `engine` and pins it. `founders` is the membership that the group was founded
    /// with; it applies if the engine has no membership record. If nothing was applied since the newest
    /// snapshot, that one is pinned instead. Reads the files that no older snapshot shares. Calls `pace` with
    /// the number of bytes after each read; `pace` may wait.
    pub fn take(
        &self,
        engine: &dyn StorageEngine,
        founders: &ConfState,
        purpose: TakenTo,
        pace: &dyn Fn(usize),
    ) -> Result<PinnedSnapshot, TakeError> {
        let _turn = self.inner.taking.lock().unwrap_or_else(PoisonError::into_inner);
        let applied = engine.applied()?;
        if applied.index == 0 {
            return Err(TakeError::Empty);
        }
        if let Some(pinned) = self.pin(Index(applied.index)) {
            if purpose == TakenTo::Keep {
                self.inner.keep(position(&pinned.manifest.meta))?;
            }
            return Ok(pinned);
        }
        let draft = self.inner.folder.join(DRAFT);
        files::remove(&draft).map_err(take_io(&draft))?;
        let taken = self.fill(&draft, engine, founders, (purpose, pace));
        if taken.is_err() {
            // The snapshot may have failed for lack of disk space.
            if let Err(error) = files::remove(&draft) {
                tracing::warn!(path = %draft.display(), %error, "cannot delete an incomplete snapshot");
            }
        }
        let manifest = taken?;
        let folder = self.inner.folder.join(manifest.name());
        files::rename(&draft, &folder).map_err(take_io(&folder))?;
        files::sync(&self.inner.folder).map_err(take_io(&folder))?;
        let at = position(&manifest.meta);
        self.inner.kept().insert(at, Snapshot::new(manifest, folder, purpose));
        Ok(self.lend(at).expect("it was just put there, and only `taking` puts or prunes it"))
    }

    /// Writes a complete snapshot to `draft`, durably.
    fn fill(
        &self,
        draft: &Path,
        engine: &dyn StorageEngine,
        founders: &ConfState,
        (purpose, pace): (TakenTo, &dyn Fn(usize)),
    ) -> Result<Manifest, TakeError> {
        files::create_dir(draft).map_err(take_io(draft))?;
        let data = draft.join(DATA);
        // Read from the checkpoint, because `apply` may have continued since it was requested.
        let applied = engine.create_checkpoint(&data)?;
        let (_, stored) = membership::of_checkpoint(engine, &data)?;
        // Checksums of whole files would only prove that the receiver gets the same damage. But those of packed files follow
        // from the values as they were written, so a transfer verifies these, and they are read only once.
        let is_verified =
            purpose == TakenTo::Keep || engine.is_damaged() || self.inner.is_doubted.load(Ordering::Relaxed);
        if is_verified {
            engine.verify_checkpoint(&data, pace)?;
            self.inner.is_doubted.store(false, Ordering::Relaxed);
        }
        let conf_state = stored?.unwrap_or_else(|| founders.clone());
        let meta = SnapshotMeta { index: Index(applied.index), term: Term(applied.term), conf_state };
        let packed = engine.pack_checkpoint(&data, &draft.join(PARTS), pace)?;
        if packed.is_empty() && !is_verified {
            engine.verify_checkpoint(&data, pace)?;
        }
        let mut files = self.sum_files(&data, pace).map_err(take_io(&data))?;
        let listed = |PackedFile { name, bytes, crc32c }| SnapshotFile { name, bytes, crc32c };
        files.extend(packed.into_iter().map(listed));
        let manifest = Manifest { shard: self.inner.shard, meta, files };
        let path = draft.join(MANIFEST);
        files::write(&path, &manifest.encode()).map_err(take_io(&path))?;
        if purpose == TakenTo::Send {
            let path = draft.join(TO_SEND);
            files::write(&path, &[]).map_err(take_io(&path))?;
        }
        files::sync(draft).map_err(take_io(draft))?;
        Ok(manifest)
    }

    /// Computes the checksums of a checkpoint's files. Files that an older snapshot shares are not read
    /// again: checkpoints consist of hard links to files that never change, and an inode is not reused while
    /// a name refers to it.
    fn sum_files(&self, data: &Path, pace: &dyn Fn(usize)) -> io::Result<Vec<SnapshotFile>> {
        let known = self.known_sums();
        let mut listed = Vec::new();
        for name in files::names(data)? {
            let path = data.join(&name);
            let (id, bytes) = files::identify(&path)?;
            let (bytes, crc32c) = match known.get(&id) {
                Some((known_bytes, crc32c)) if *known_bytes == bytes => (bytes, *crc32c),
                _ => files::sum(&path, pace)?,
            };
            listed.push(SnapshotFile { name, bytes, crc32c });
        }
        Ok(listed)
    }

    /// Returns length and checksum of the files of all kept snapshots.
    fn known_sums(&self) -> HashMap<FileId, (u64, u32)> {
        let mut known = HashMap::new();
        for snapshot in self.inner.kept().values() {
            for file in &snapshot.manifest.files {
                if let Ok((id, bytes)) = files::identify(&snapshot.folder.join(DATA).join(&file.name))
                    && bytes == file.bytes
                {
                    known.insert(id, (bytes, file.crc32c));
                }
            }
        }
        known
    }

    /// Pins the newest snapshot, if it contains all entries up to `index_min`.
    pub fn pin(&self, index_min: Index) -> Option<PinnedSnapshot> {
        let newest = *self.inner.kept().keys().next_back()?;
        if newest.0 >= index_min { self.lend(newest) } else { None }
    }

    /// Pins the snapshot at a position, if it exists.
    pub fn lend(&self, at: (Index, Term)) -> Option<PinnedSnapshot> {
        let mut kept = self.inner.kept();
        let snapshot = kept.get_mut(&at)?;
        (snapshot.pins, snapshot.used) = (snapshot.pins + 1, Instant::now());
        let (manifest, folder) = (Arc::clone(&snapshot.manifest), snapshot.folder.clone());
        Some(PinnedSnapshot { manifest, folder, inner: Arc::clone(&self.inner) })
    }

    /// Returns the manifests of the snapshots that were taken to be kept.
    pub fn kept_manifests(&self) -> Vec<Arc<Manifest>> {
        let kept = self.inner.kept();
        kept.values().filter(|it| it.purpose == TakenTo::Keep).map(|it| Arc::clone(&it.manifest)).collect()
    }

    /// Metadata of all snapshots, oldest first.
    pub fn list(&self) -> Vec<SnapshotMeta> {
        self.inner.kept().values().map(|snapshot| snapshot.manifest.meta.clone()).collect()
    }

    /// Returns the size of the files that only the snapshots of these stores keep, including those being taken or received.
    pub fn own_bytes(stores: &[SnapshotStore]) -> u64 {
        let inners = stores.iter().map(|store| &store.inner);
        let mut folders = Vec::from_iter(inners.flat_map(|it| [it.folder.clone(), it.incoming.clone()]));
        let (mut names, mut bytes) = (BTreeMap::<(u64, u64), u64>::new(), 0);
        while let Some(folder) = folders.pop() {
            // Files come and go meanwhile.
            for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
                let Ok(about) = entry.metadata() else { continue };
                if about.is_dir() {
                    folders.push(entry.path());
                    continue;
                }
                let count = names.entry((about.dev(), about.ino())).or_default();
                *count += 1;
                bytes += if *count == about.nlink() { about.len() } else { 0 };
            }
        }
        bytes
    }

    /// Removes old snapshots. Keeps pinned snapshots, the `keep` newest ones that were taken to be kept, and
    /// the newest snapshot of all even if it was taken to be sent.
    pub fn prune(&self, keep: usize) -> Result<(), TakeError> {
        // Locked because a snapshot being taken may use the checksums of an older one, and is pinned only at
        // its end.
        let _turn = self.inner.taking.lock().unwrap_or_else(PoisonError::into_inner);
        let old: Vec<_> = {
            let kept = self.inner.kept();
            let (mut left, mut is_newest) = (keep, true);
            let mut stays = |snapshot: &Snapshot| match (snapshot.purpose, std::mem::take(&mut is_newest)) {
                (TakenTo::Send, is_newest) => is_newest,
                (TakenTo::Keep, _) => left.checked_sub(1).inspect(|rest| left = *rest).is_some(),
            };
            let old = kept.iter().rev().filter(|(_, snapshot)| !stays(snapshot) && snapshot.pins == 0);
            old.map(|(at, _)| *at).collect()
        };
        old.into_iter().try_for_each(|at| self.inner.remove(at, files::remove))
    }

    /// Removes snapshots taken to be sent that were not used for `sent_stays`, and a partly received snapshot
    /// that got no data for `part_stays`.
    pub fn drop_unused(&self, sent_stays: Duration, part_stays: Duration) -> Result<(), TakeError> {
        self.drop_stale_part(part_stays);
        self.drop_if(sent_stays, |_| true)
    }

    /// Removes snapshots taken to be sent that were not used for `stays`, if all replicas to which they were offered have
    /// received them. A snapshot keeps the value files of all shards of its core from being freed.
    pub fn drop_delivered(&self, stays: Duration) -> Result<(), TakeError> {
        self.drop_if(stays, Snapshot::is_delivered)
    }

    /// Removes the chosen snapshots that were not used for `stays`. If that is zero, the caller needs their space at once.
    fn drop_if(&self, stays: Duration, is_chosen: impl Fn(&Snapshot) -> bool) -> Result<(), TakeError> {
        let is_needless = |snapshot: &Snapshot| snapshot.is_unused(stays) && is_chosen(snapshot);
        let delete = if stays.is_zero() { files::remove } else { files::remove_gently };
        let next = || self.inner.kept().iter().find(|(_, snapshot)| is_needless(snapshot)).map(|(at, _)| *at);
        // Taking a snapshot may hold the lock for minutes.
        if next().is_none() {
            return Ok(());
        }
        let _turn = self.inner.taking.lock().unwrap_or_else(PoisonError::into_inner);
        std::iter::from_fn(next).try_for_each(|at| self.inner.remove(at, delete))
    }

    /// Removes a snapshot whose files do not match its manifest, because the disk has corrupted them. Other
    /// transfers of this snapshot will fail. The next snapshot is verified completely, so that the engine learns of its damage.
    pub fn discard(&self, snapshot: &PinnedSnapshot) -> Result<(), TakeError> {
        self.inner.is_doubted.store(true, Ordering::Relaxed);
        let _turn = self.inner.taking.lock().unwrap_or_else(PoisonError::into_inner);
        // Another transfer may have discarded it, and taken an intact one at the same position.
        match snapshot.change(|_| ()) {
            Some(()) => self.inner.remove(position(&snapshot.manifest.meta), files::remove),
            None => Ok(()),
        }
    }
}

impl Inner {
    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn receiving(&self) -> MutexGuard<'_, Receiving> {
        self.receiving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks a snapshot that was taken to be sent as one to keep.
    fn keep(&self, at: (Index, Term)) -> Result<(), TakeError> {
        let mut kept = self.kept();
        let Some(snapshot) = kept.get_mut(&at).filter(|snapshot| snapshot.purpose == TakenTo::Send) else {
            return Ok(());
        };
        let mark = snapshot.folder.join(TO_SEND);
        files::remove_file(&mark).and_then(|()| files::sync(&snapshot.folder)).map_err(take_io(&mark))?;
        snapshot.purpose = TakenTo::Keep;
        Ok(())
    }

    /// Removes a snapshot, first from the list. It is renamed before its files are deleted, so that a crash
    /// leaves no directory that looks complete.
    fn remove(&self, at: (Index, Term), delete: fn(&Path) -> io::Result<()>) -> Result<(), TakeError> {
        let Some(snapshot) = self.kept().remove(&at) else { return Ok(()) };
        let gone = self.folder.join(format!("{GONE}{}", snapshot.manifest.name()));
        files::rename(&snapshot.folder, &gone).map_err(take_io(&gone))?;
        delete(&gone).map_err(take_io(&gone))
    }
}

/// A pinned snapshot, which stays on disk until this is dropped.
pub struct PinnedSnapshot {
    manifest: Arc<Manifest>,
    folder: PathBuf,
    inner: Arc<Inner>,
}

impl PinnedSnapshot {
    /// The snapshot's metadata and files.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the path of a file of the manifest. A value file has none that exists: use [`Self::read`].
    ///
    /// # Panics
    /// If the manifest has no such file.
    pub fn path(&self, file: usize) -> PathBuf {
        self.folder.join(DATA).join(&self.manifest.files[file].name)
    }

    /// Opens a file of the manifest, to read it from `offset` on.
    ///
    /// # Panics
    /// If the manifest has no such file.
    pub fn read(&self, file: usize, offset: u64) -> io::Result<FileReader> {
        FileReader::open(&self.folder, &self.manifest.files[file].name, offset)
    }

    /// Reads all files, and returns the first one that does not match the manifest, with the reason.
    pub fn find_damage(&self) -> Option<String> {
        self.manifest.files.iter().enumerate().find_map(|(number, file)| {
            match self.read(number, 0).and_then(FileReader::sum) {
                Ok(found) if found == (file.bytes, file.crc32c) => None,
                Ok(_) => Some(format!("{} has changed", self.path(number).display())),
                Err(error) => Some(format!("{}: {error}", self.path(number).display())),
            }
        })
    }

    /// Gives a snapshot that is kept its own value files. Otherwise its links keep the files of all shards of the core. Does
    /// nothing if less than `free_percent` of the disk would stay free, or while the snapshot is being sent. Calls `pace` like
    /// [`SnapshotStore::take`].
    pub fn detach(&self, free_percent: u64, pace: &dyn Fn(usize)) -> io::Result<()> {
        let parts = self.folder.join(PARTS);
        let is_packed = |file: &usize| parts::is_listed(&parts, &self.manifest.files[*file].name);
        let packed = Vec::from_iter((0..self.manifest.files.len()).filter(is_packed));
        let bytes: u64 = packed.iter().map(|file| self.manifest.files[*file].bytes).sum();
        let space = files::space(&self.folder)?;
        if packed.is_empty() || bytes > space.free.saturating_sub(space.total / 100 * free_percent) {
            return Ok(());
        }
        let gone = self.inner.folder.join(format!("{GONE}{PARTS}-{}", self.manifest.name()));
        // One rename makes the copies count. No other reader may begin meanwhile.
        let unlink =
            || self.change(|it| (it.pins == 1).then(|| files::rename(&parts, &gone))).flatten().transpose();
        let copied = packed.iter().try_for_each(|file| self.copy(*file, pace));
        match copied.and_then(|()| files::sync(&self.folder.join(DATA))).and_then(|()| unlink()) {
            Ok(Some(())) => files::sync(&self.folder).and_then(|()| files::remove(&gone)),
            unused => {
                packed.iter().try_for_each(|file| files::remove(&self.path(*file))).and(unused.map(drop))
            }
        }
    }

    /// Gathers a packed file, durably.
    fn copy(&self, file: usize, pace: &dyn Fn(usize)) -> io::Result<()> {
        let (mut reader, mut copy) = (self.read(file, 0)?, files::create(&self.path(file))?);
        let (mut buffer, mut crc32c) = (vec![0; COPY_BYTES], 0);
        while let bytes @ 1.. = reader.read(&mut buffer)? {
            crc32c = crc32c::crc32c_append(crc32c, &buffer[..bytes]);
            files::append(&mut copy, &buffer[..bytes])?;
            pace(bytes);
        }
        if crc32c != self.manifest.files[file].crc32c {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a value is damaged"));
        }
        files::sync_file(&copy)?;
        files::forget_pages(&copy, 0, self.manifest.files[file].bytes);
        Ok(())
    }

    /// Notes that a replica, given by its Raft id, needs the snapshot.
    pub fn note_offered(&self, to: u64) {
        self.change(|snapshot| snapshot.receivers.insert(to, false));
    }

    /// Notes that a replica has received all of the snapshot.
    pub fn note_delivered(&self, to: u64) {
        self.change(|snapshot| snapshot.receivers.insert(to, true));
    }

    /// Changes the store's record of the snapshot. Returns `None` if it was discarded, even if it was taken again.
    fn change<T>(&self, change: impl FnOnce(&mut Snapshot) -> T) -> Option<T> {
        let mut kept = self.inner.kept();
        let snapshot = kept.get_mut(&position(&self.manifest.meta));
        snapshot.filter(|snapshot| Arc::ptr_eq(&snapshot.manifest, &self.manifest)).map(change)
    }
}

impl Drop for PinnedSnapshot {
    fn drop(&mut self) {
        self.change(|snapshot| (snapshot.pins, snapshot.used) = (snapshot.pins - 1, Instant::now()));
    }
}

fn position(meta: &SnapshotMeta) -> (Index, Term) {
    (meta.index, meta.term)
}

/// Checks that a directory holds a complete snapshot, by its manifest and the length of each file. The
/// receiver checks the contents.
fn validate(path: &Path, name: &str, shard: u32) -> Result<Manifest, String> {
    let manifest = std::fs::read(path.join(MANIFEST)).map_err(|error| error.to_string())?;
    let manifest = Manifest::decode(&manifest).map_err(|error| error.to_string())?;
    if manifest.name() != name || manifest.shard != shard {
        return Err(format!("it is snapshot {} of shard {}", manifest.name(), manifest.shard));
    }
    for file in &manifest.files {
        let length = match parts::is_listed(&path.join(PARTS), &file.name) {
            true => parts::length(&path.join(PARTS), &file.name),
            false => files::identify(&path.join(DATA).join(&file.name)).map(|(_, bytes)| bytes),
        };
        match length {
            Ok(bytes) if bytes == file.bytes => {}
            Ok(bytes) => {
                return Err(format!("{} has {bytes} bytes instead of {}", file.name, file.bytes));
            }
            Err(error) => return Err(format!("{}: {error}", file.name)),
        }
    }
    Ok(manifest)
}
