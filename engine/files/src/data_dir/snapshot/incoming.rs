//! Receiving a snapshot: it arrives in pieces, resumes after an interruption, is verified, and is then
//! installed.

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raft::SnapshotMeta;
use thiserror::Error;

use super::store::{Inner, SnapshotStore};
use super::{DATA, InstallError, MANIFEST, Manifest, ManifestError, SnapshotFile};
use crate::host::{files, space};
use crate::machine::membership;
use crate::store::{Applied, OpenError, StorageEngine};
use crate::width::u64_of;

/// Error of receiving a snapshot.
#[derive(Debug, Error)]
pub enum ReceiveError {
    /// The manifest is not acceptable.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The snapshot belongs to another shard.
    #[error("a snapshot of shard {offered} was offered to a replica of shard {shard}")]
    Shard {
        /// The snapshot's shard.
        offered: u32,
        /// The replica's shard.
        shard: u32,
    },
    /// A complete snapshot has not been installed or dropped yet. Offer this one again later.
    #[error("another snapshot is waiting to be installed")]
    Waiting,
    /// Another transfer has replaced this one, or this one has failed before. Stop sending.
    #[error("the transfer was replaced by a newer one")]
    Superseded,
    /// A piece does not start at the current end of its file. This is an error of the sender.
    #[error(
        "file {file}: received {bytes} bytes at offset {offset}, but {held} of {expected} bytes were received before"
    )]
    Piece {
        /// Number of the file.
        file: usize,
        /// Start offset of the piece.
        offset: u64,
        /// Length of the piece.
        bytes: usize,
        /// Bytes already received of the file.
        held: u64,
        /// Full length of the file; 0 if there is no such file.
        expected: u64,
    },
    /// The content of a received file does not match the manifest, so the file was deleted. The sender's copy
    /// may be damaged.
    #[error("{name}: the checksum is {found:08x}, not {expected:08x}")]
    Checksum {
        /// Number of the file.
        file: usize,
        /// Name of the file.
        name: String,
        /// Checksum of the received content.
        found: u32,
        /// Checksum in the manifest.
        expected: u32,
    },
    /// Some data is missing. The received data is kept, so that the transfer can resume.
    #[error("{name}: only {held} of {expected} bytes were received")]
    Incomplete {
        /// The first incomplete file.
        name: String,
        /// Bytes received of the file.
        held: u64,
        /// Full length of the file.
        expected: u64,
    },
    /// The disk is full. The received data was deleted.
    #[error("{path}: no space left: {detail}")]
    NoSpace {
        /// The file or directory being written.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
    /// The snapshot would leave too little disk space for the node's own writes.
    #[error(
        "not enough disk space for the snapshot: it needs {missing} more bytes, {free} are free, and {reserve} are \
         reserved for the log; free some disk space, or move the shard to other nodes (`ringkv admin move`)"
    )]
    NoRoom {
        /// Bytes still to be received.
        missing: u64,
        /// Free bytes on the disk.
        free: u64,
        /// Bytes that must stay free.
        reserve: u64,
    },
    /// Reading or writing failed. The received data is kept, so that the transfer can resume.
    #[error("{path}: {detail}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
}

/// Lists the files that are verified and durable, so that a resumed transfer does not have to read them.
/// Stored next to the manifest.
const VERIFIED: &str = "VERIFIED";
const NOTE_BYTES: usize = 8;
/// Amount of data after which the kernel is asked to start writing. Otherwise the sync of a file would have
/// to write all of it at once.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// The number of no transfer: transfers are numbered from 1.
const NO_TRANSFER: u64 = 0;

/// State of receiving.
pub(super) struct Receiving {
    /// Number of the transfer that may write; earlier ones may not.
    transfer: u64,
    /// A complete snapshot that was neither installed nor dropped.
    finished: Option<PathBuf>,
    /// Time of the last received piece, or of opening the snapshot store.
    touched: Instant,
}

impl Receiving {
    pub fn new() -> Receiving {
        Receiving { transfer: NO_TRANSFER, finished: None, touched: Instant::now() }
    }
}

impl SnapshotStore {
    /// Starts or resumes receiving the snapshot of `manifest`, if `reserve` bytes of the disk stay free.
    /// Deletes other partly received snapshots, and ends any other transfer. Reads the received part of
    /// incomplete files.
    pub fn receive(&self, manifest: Manifest, reserve: u64) -> Result<Incoming, ReceiveError> {
        manifest.check()?;
        let inner = &self.inner;
        if manifest.shard != inner.shard {
            return Err(ReceiveError::Shard { offered: manifest.shard, shard: inner.shard });
        }
        let mut receiving = inner.receiving();
        if receiving.finished.is_some() {
            return Err(ReceiveError::Waiting);
        }
        (receiving.transfer, receiving.touched) = (receiving.transfer + 1, Instant::now());
        let written = manifest.encode();
        let name = format!("{}-{:08x}", manifest.name(), crc32c::crc32c(&written));
        let folder = inner.incoming.join(&name);
        prepare(&inner.incoming, &folder, &name, &written).map_err(receive_io(&folder))?;
        let data = folder.join(DATA);
        let held = hold(&folder, &manifest).map_err(receive_io(&data))?;
        let snapshot_store = self.clone();
        let incoming = Incoming {
            snapshot_store,
            transfer: receiving.transfer,
            folder,
            manifest,
            held,
            reserve,
            open: None,
        };
        incoming.check_room(incoming.missing())?;
        Ok(incoming)
    }

    /// Replaces the content of `engine` with the received snapshot at `place`, the result of
    /// [`Incoming::finish`]. Must run on the apply thread, with no `apply` in progress. Afterwards, open a
    /// new machine with the returned membership. A crash leaves the old state or the new one.
    pub fn install(&self, engine: &dyn StorageEngine, place: &Path) -> Result<SnapshotMeta, InstallError> {
        // Locked throughout: a new transfer must not remove files while the engine uses them.
        let mut receiving = self.inner.receiving();
        receiving.finished = None;
        let installed = install(&self.inner, engine, place);
        if !matches!(installed, Err(InstallError::Missing { .. } | InstallError::Io { .. })) {
            remove_received(place);
        }
        installed
    }

    /// Deletes a partly received snapshot after nothing was received for `stays`: the replica no longer needs
    /// it.
    pub(super) fn drop_stale_part(&self, stays: Duration) {
        let mut receiving = self.inner.receiving();
        if receiving.finished.is_none() && receiving.touched.elapsed() >= stays {
            // This ends a transfer that is still open; its sender starts again.
            (receiving.transfer, receiving.touched) = (receiving.transfer + 1, Instant::now());
            remove_received(&self.inner.incoming);
        }
    }

    /// Deletes the received snapshot at `place`, the result of [`Incoming::finish`], if it is not needed.
    pub fn drop_received(&self, place: &Path) {
        let mut receiving = self.inner.receiving();
        // The snapshot may have been installed already, and another transfer may use the same name.
        if receiving.finished.as_deref() == Some(place) {
            receiving.finished = None;
            remove_received(place);
        }
    }
}

/// Deletes a received snapshot. If that fails, it uses disk space until the next snapshot is received.
fn remove_received(place: &Path) {
    if let Err(error) = files::remove(place) {
        tracing::warn!(path = %place.display(), %error, "cannot delete a received snapshot");
    }
}

fn install(inner: &Inner, engine: &dyn StorageEngine, place: &Path) -> Result<SnapshotMeta, InstallError> {
    let damaged = |detail: String| InstallError::Damaged { path: place.to_owned(), detail };
    let missing = || InstallError::Missing { path: place.to_owned() };
    if place.parent() != Some(inner.incoming.as_path()) {
        return Err(missing());
    }
    let manifest = match std::fs::read(place.join(MANIFEST)) {
        Ok(manifest) => Manifest::decode(&manifest).map_err(|error| damaged(error.to_string()))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing()),
        Err(error) => return Err(damaged(error.to_string())),
    };
    if manifest.shard != inner.shard {
        return Err(damaged(format!("it belongs to shard {}", manifest.shard)));
    }
    let meta = manifest.meta;
    let open_error = |error: OpenError| match error {
        OpenError::Io { path, detail } => InstallError::Io { path, detail },
        OpenError::Destroyed { path } => InstallError::Destroyed { path },
        error => damaged(error.to_string()),
    };
    let applied = engine.applied().map_err(|_| InstallError::Destroyed { path: place.to_owned() })?;
    // On an idle shard, the copy for a damaged replica has that replica's position.
    if applied.index > meta.index.0 || (applied.index == meta.index.0 && !engine.is_damaged()) {
        return Err(InstallError::Stale { index: meta.index.0, applied: applied.index });
    }
    // The files match the manifest's checksums. Now check that the checkpoint has the position and membership
    // stated in the manifest.
    let data = place.join(DATA);
    let wanted = Applied { index: meta.index.0, term: meta.term.0 };
    // Nothing was changed yet, so an error of a read costs only this snapshot.
    let (found, stored) = membership::of_checkpoint(engine, &data).map_err(|error| match error {
        OpenError::Io { .. } if !space::is_lacking(&error) => damaged(error.to_string()),
        error => open_error(error),
    })?;
    if found != wanted {
        return Err(damaged(format!("it contains {found:?}, but its manifest says {wanted:?}")));
    }
    let stored = stored.map_err(|error| damaged(error.to_string()))?;
    if stored.is_some_and(|stored| stored != meta.conf_state) {
        return Err(damaged("its membership differs from its manifest".to_owned()));
    }
    let installed = engine.install_checkpoint(&data).map_err(open_error)?;
    assert_eq!(installed, wanted, "what was installed is what was looked at");
    Ok(meta)
}

/// A snapshot being received. The received data stays on disk when this is dropped, so that the transfer can
/// resume.
pub struct Incoming {
    snapshot_store: SnapshotStore,
    transfer: u64,
    folder: PathBuf,
    manifest: Manifest,
    held: Vec<Held>,
    /// Bytes that must stay free on the disk.
    reserve: u64,
    /// The file written last.
    open: Option<Open>,
}

/// A file that is being written.
struct Open {
    file: usize,
    handle: File,
    /// Start of the data for which the kernel was not yet asked to start writing.
    unwritten_from: u64,
}

/// The received part of a file: its length and checksum.
#[derive(Clone, Copy, Default)]
struct Held {
    bytes: u64,
    crc32c: u32,
}

impl Incoming {
    /// Returns the number of received bytes of each file, where the sender continues.
    pub fn held(&self) -> Vec<u64> {
        self.held.iter().map(|held| held.bytes).collect()
    }

    fn missing(&self) -> u64 {
        self.manifest.bytes() - self.held.iter().map(|held| held.bytes).sum::<u64>()
    }

    /// Checks that the disk keeps its reserve after `missing` more bytes.
    fn check_room(&self, missing: u64) -> Result<(), ReceiveError> {
        let free = files::space(&self.folder).map_err(receive_io(&self.folder))?.free;
        if free < missing.saturating_add(self.reserve) {
            return Err(ReceiveError::NoRoom { missing, free, reserve: self.reserve });
        }
        Ok(())
    }

    /// Appends the next piece of a file. When the file is complete, it is verified and made durable.
    pub fn write(&mut self, file: usize, offset: u64, bytes: &[u8]) -> Result<(), ReceiveError> {
        let snapshot_store = self.snapshot_store.clone();
        let mut receiving = snapshot_store.inner.receiving();
        if receiving.transfer != self.transfer {
            return Err(ReceiveError::Superseded);
        }
        receiving.touched = Instant::now();
        let expected = self.manifest.files.get(file).map_or(0, |file| file.bytes);
        let held = self.held.get(file).map_or(0, |held| held.bytes);
        let length = u64_of(bytes.len());
        if self.held.len() <= file || offset != held || expected - held < length {
            return Err(ReceiveError::Piece { file, offset, bytes: bytes.len(), held, expected });
        }
        let path = self.path(file);
        if let Err(error) = self.append(file, &path, bytes) {
            // It is unknown how much of the piece was written. The file is checked when the transfer resumes.
            (self.transfer, self.open) = (NO_TRANSFER, None);
            let error = receive_io(&path)(error);
            if matches!(error, ReceiveError::NoSpace { .. }) {
                remove_received(&self.folder);
            }
            return Err(error);
        }
        if held / WRITEBACK_BYTES != (held + length) / WRITEBACK_BYTES
            && let Err(error) = self.check_room(0)
        {
            // Other writers have used the disk space. When the sender tries again, it gets an error with the
            // missing amount.
            (self.transfer, self.open) = (NO_TRANSFER, None);
            remove_received(&self.folder);
            return Err(error);
        }
        if self.held[file].bytes == expected { self.complete(file, &path) } else { Ok(()) }
    }

    fn append(&mut self, file: usize, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let before = self.held[file].bytes;
        let mut open = match self.open.take() {
            Some(open) if open.file == file => open,
            _ => Open { file, handle: files::open_to_append(path)?, unwritten_from: before },
        };
        files::append(&mut open.handle, bytes)?;
        let held = &mut self.held[file];
        held.bytes += u64_of(bytes.len());
        held.crc32c = crc32c::crc32c_append(held.crc32c, bytes);
        let unwritten = held.bytes - open.unwritten_from;
        if unwritten >= WRITEBACK_BYTES {
            files::start_writeback(&open.handle, open.unwritten_from, unwritten);
            open.unwritten_from = held.bytes;
        }
        self.open = Some(open);
        Ok(())
    }

    /// Verifies a file that has all its bytes, makes it durable, and records that.
    fn complete(&mut self, file: usize, path: &Path) -> Result<(), ReceiveError> {
        let open = self.open.take();
        let (found, expected) = (self.held[file].crc32c, self.manifest.files[file].crc32c);
        if found != expected {
            self.held[file] = Held::default();
            files::remove_file(path).map_err(receive_io(path))?;
            let name = self.manifest.files[file].name.clone();
            return Err(ReceiveError::Checksum { file, name, found, expected });
        }
        files::sync_file(&open.expect("a piece was just written").handle).map_err(receive_io(path))?;
        let record = self.folder.join(VERIFIED);
        let note = || files::append(&mut files::open_to_append(&record)?, &verified_note(file, expected));
        note().map_err(receive_io(&record))
    }

    /// Ends the transfer after all files are verified and durable. Returns the snapshot's path, for
    /// [`SnapshotStore::install`] or [`SnapshotStore::drop_received`].
    pub fn finish(mut self) -> Result<PathBuf, ReceiveError> {
        let snapshot_store = self.snapshot_store.clone();
        let mut receiving = snapshot_store.inner.receiving();
        if receiving.transfer != self.transfer {
            return Err(ReceiveError::Superseded);
        }
        for file in 0..self.held.len() {
            let (held, expected) = (self.held[file].bytes, self.manifest.files[file].bytes);
            if held != expected {
                let name = self.manifest.files[file].name.clone();
                return Err(ReceiveError::Incomplete { name, held, expected });
            }
            // Empty files have no pieces, so they are created here.
            if expected == 0 {
                let path = self.path(file);
                files::write(&path, &[]).map_err(receive_io(&path))?;
            }
        }
        self.open = None;
        let data = self.folder.join(DATA);
        files::sync(&data).map_err(receive_io(&data))?;
        receiving.transfer += 1;
        receiving.finished = Some(self.folder.clone());
        Ok(self.folder)
    }

    fn path(&self, file: usize) -> PathBuf {
        self.folder.join(DATA).join(&self.manifest.files[file].name)
    }
}

/// Prepares `folder` with the encoded manifest `written` and a directory for the files. Keeps the files of a
/// transfer with the same manifest, and deletes all other received snapshots.
fn prepare(incoming: &Path, folder: &Path, name: &str, written: &[u8]) -> io::Result<()> {
    files::ensure_dir(incoming)?;
    for other in files::names(incoming)?.iter().filter(|other| *other != name) {
        files::remove(&incoming.join(other))?;
    }
    let manifest = folder.join(MANIFEST);
    let resumed = std::fs::read(&manifest).is_ok_and(|found| found == written);
    if resumed {
        return files::ensure_dir(&folder.join(DATA));
    }
    files::remove(folder)?;
    files::create_dir(folder)?;
    files::create_dir(&folder.join(DATA))?;
    // Written last, because a directory with a manifest can be resumed.
    files::write(&manifest, written)?;
    files::sync(folder)?;
    files::sync(incoming)
}

/// Determines the received part of each file. Deletes files that cannot be a beginning of the expected file.
fn hold(folder: &Path, manifest: &Manifest) -> io::Result<Vec<Held>> {
    let data = folder.join(DATA);
    let listed: HashSet<&str> = manifest.files.iter().map(|file| file.name.as_str()).collect();
    for name in files::names(&data)?.iter().filter(|name| !listed.contains(name.as_str())) {
        files::remove(&data.join(name))?;
    }
    let verified = verified(folder, manifest)?;
    let hold = |(number, file): (usize, &SnapshotFile)| match verified.contains(&number) {
        true => Ok(Held { bytes: file.bytes, crc32c: file.crc32c }),
        false => hold_file(&data.join(&file.name), file),
    };
    manifest.files.iter().enumerate().map(hold).collect()
}

/// Returns the files that are recorded as verified and durable. If one of them has a wrong length, the whole
/// record is deleted, because it must not apply to the file's replacement.
fn verified(folder: &Path, manifest: &Manifest) -> io::Result<HashSet<usize>> {
    let record = folder.join(VERIFIED);
    let notes = std::fs::read(&record).unwrap_or_default();
    let notes: HashSet<&[u8]> = notes.chunks_exact(NOTE_BYTES).collect();
    let mut verified = HashSet::new();
    for (number, file) in manifest.files.iter().enumerate() {
        if !notes.contains(verified_note(number, file.crc32c).as_slice()) {
            continue;
        }
        let found = files::identify(&folder.join(DATA).join(&file.name));
        if !found.is_ok_and(|(_, bytes)| bytes == file.bytes) {
            files::remove_file(&record)?;
            files::sync(folder)?;
            return Ok(HashSet::new());
        }
        verified.insert(number);
    }
    Ok(verified)
}

/// Determines the received part of a file that is not recorded as verified.
fn hold_file(path: &Path, file: &SnapshotFile) -> io::Result<Held> {
    if !path.exists() {
        return Ok(Held::default());
    }
    let (bytes, crc32c) = files::sum(path, &|_| ())?;
    if bytes > file.bytes || (bytes == file.bytes && crc32c != file.crc32c) {
        files::remove_file(path)?;
        return Ok(Held::default());
    }
    if bytes == file.bytes {
        // The process may have ended after the file was complete but before it was durable.
        files::sync_file(&OpenOptions::new().append(true).open(path)?)?;
    }
    Ok(Held { bytes, crc32c })
}

/// Encodes the record that a file is verified and durable. Its checksum excludes the zeros or partial records
/// that a crash may leave.
fn verified_note(file: usize, crc32c: u32) -> [u8; NOTE_BYTES] {
    let number = u32::try_from(file).expect("few files").to_le_bytes();
    let check = crc32c::crc32c_append(crc32c::crc32c(&number), &crc32c.to_le_bytes());
    let mut note = [0; NOTE_BYTES];
    note[..4].copy_from_slice(&number);
    note[4..].copy_from_slice(&check.to_le_bytes());
    note
}

fn receive_io(path: &Path) -> impl FnOnce(io::Error) -> ReceiveError {
    let path = path.to_owned();
    move |error| {
        let detail = error.to_string();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                ReceiveError::NoSpace { path, detail }
            }
            _ => ReceiveError::Io { path, detail },
        }
    }
}
