//! Snapshots that are taken, kept, sent and installed, with every engine that can be reopened. `crash` stops
//! at each file operation.

mod crash;
mod space;
mod split_copy;
mod values;

use std::cell::Cell;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use raft::{ConfChange, ConfChangeStep, ConfState, EntryKind, Index, NodeId, SnapshotMeta};

use super::snapshot::*;
use crate::host::files;
use crate::machine::command::{Expected, KeyPlace, Mutation, NewValue, Session, encode};
use crate::machine::{Machine, MachineEntry};
use crate::store::{MemEngine, RocksConfig, RocksEngine, RocksShared, StorageEngine, StoreError};
use crate::width::usize_of;

const SHARD: u32 = 7;
const PLACE: KeyPlace = KeyPlace { namespace: 0, slot: 42 };

type Open = fn(&Path) -> Arc<dyn StorageEngine>;

fn open_mem(folder: &Path) -> Arc<dyn StorageEngine> {
    Arc::new(MemEngine::open(folder).expect("open"))
}

fn open_rocks(folder: &Path) -> Arc<dyn StorageEngine> {
    static SHARED: LazyLock<RocksShared> = LazyLock::new(|| {
        let config = RocksConfig {
            block_cache_bytes: 4 << 20,
            blob_cache_bytes: 4 << 20,
            memtables_bytes: 1 << 20,
            memtable_bytes: 64 << 10,
            ..RocksConfig::default()
        };
        RocksShared::new(config).expect("the shared parts")
    });
    Arc::new(RocksEngine::open(folder, &SHARED).expect("open"))
}

const ENGINES: [Open; 2] = [open_mem, open_rocks];

fn founders() -> ConfState {
    ConfState { voters: [1, 2, 3].map(NodeId).to_vec(), ..ConfState::default() }
}

/// A replica's directory and its contents.
struct Replica {
    folder: tempfile::TempDir,
    open: Open,
    machine: Option<Machine>,
    snapshot_store: SnapshotStore,
}

impl Replica {
    fn new(open: Open) -> Self {
        Self::at(open, tempfile::tempdir().expect("a temporary folder"))
    }

    /// Creates a replica with a snapshot at the entry `last`.
    fn with_snapshot(open: Open, last: u64) -> (Self, PinnedSnapshot) {
        let mut replica = Self::new(open);
        replica.apply_to(last);
        let snapshot = replica.take();
        (replica, snapshot)
    }

    /// Creates a replica whose files are in memory, if the host allows it. Their syncs take no time.
    fn in_memory(open: Open) -> Self {
        tempfile::tempdir_in("/dev/shm").map_or_else(|_| Self::new(open), |folder| Self::at(open, folder))
    }

    fn at(open: Open, folder: tempfile::TempDir) -> Self {
        let machine = Some(open_machine(open, folder.path()));
        let snapshot_store = SnapshotStore::open(folder.path(), SHARD).expect("a library");
        Self { folder, open, machine, snapshot_store }
    }

    /// Reopens everything, as after a restart of the process.
    fn reopen(&mut self) {
        self.machine = None;
        self.machine = Some(open_machine(self.open, self.folder.path()));
        self.snapshot_store = SnapshotStore::open(self.folder.path(), SHARD).expect("a library");
    }

    fn machine(&mut self) -> &mut Machine {
        self.machine.as_mut().expect("it is open")
    }

    fn engine(&self) -> Arc<dyn StorageEngine> {
        Arc::clone(self.machine.as_ref().expect("it is open").engine())
    }

    /// Applies the entries of the log up to and including `last`.
    fn apply_to(&mut self, last: u64) {
        let machine = self.machine();
        for index in machine.applied().index + 1..=last {
            machine.apply(&[log_entry(index)]).expect("apply");
        }
    }

    fn try_take(&self, purpose: TakenTo) -> Result<PinnedSnapshot, TakeError> {
        self.snapshot_store.take(self.engine().as_ref(), &founders(), purpose, &|_| ())
    }

    fn receive(&self, snapshot: &PinnedSnapshot) -> Incoming {
        self.snapshot_store.receive(snapshot.manifest().clone(), 0).expect("receive")
    }

    fn take(&self) -> PinnedSnapshot {
        self.try_take(TakenTo::Keep).expect("a snapshot")
    }

    fn indexes(&self) -> Vec<u64> {
        self.snapshot_store.list().iter().map(|meta| meta.index.0).collect()
    }

    /// Installs a snapshot, and then opens a new machine, as callers must.
    fn install(&mut self, place: &Path) -> Result<SnapshotMeta, InstallError> {
        let engine = self.engine();
        let meta = self.snapshot_store.install(engine.as_ref(), place)?;
        self.machine = Some(Machine::open(engine, meta.conf_state.clone()).expect("a machine"));
        Ok(meta)
    }

    /// Returns all records of the engine, including the machine's own, and the machine's state.
    fn everything(&self) -> (Vec<(bytes::Bytes, bytes::Bytes)>, ConfState, u64, usize) {
        let machine = self.machine.as_ref().expect("it is open");
        let page = machine.engine().scan(&[], &[0xff], usize::MAX, usize::MAX).expect("scan");
        (page.items, machine.conf_state().clone(), machine.clock_ms(), machine.session_count())
    }
}

fn open_machine(open: Open, folder: &Path) -> Machine {
    Machine::open(open(&folder.join("store")), founders()).expect("a machine")
}

/// Returns an entry of the log that all tests use: writes of all kinds and sizes, sessions, and some
/// membership changes.
fn log_entry(index: u64) -> MachineEntry {
    let entry =
        |kind, payload| MachineEntry { index, term: index / 10 + 1, kind, payload, want_outcome: false };
    let learner = NodeId((5 << 20) | 4);
    match index % 20 {
        7 => {
            return entry(
                EntryKind::ConfChange,
                ConfChange { steps: vec![ConfChangeStep::AddLearner(learner)] }.encode(),
            );
        }
        17 => {
            return entry(
                EntryKind::ConfChange,
                ConfChange { steps: vec![ConfChangeStep::Remove(learner)] }.encode(),
            );
        }
        0 => return entry(EntryKind::Noop, bytes::Bytes::new()),
        _ => {}
    }
    let key = format!("key{}", index * 7 % 23);
    let value = index.to_le_bytes().repeat(if index.is_multiple_of(3) { 300 } else { 4 });
    let mutation = match index % 5 {
        1 => Mutation::Delete { place: PLACE, key: key.as_bytes() },
        2 => Mutation::CompareAndSwap {
            place: PLACE,
            key: key.as_bytes(),
            expected: Expected::Absent,
            new: Some(NewValue { data: &value, flags: 1, expiry_ms: index + 9 }),
        },
        _ => Mutation::Put { place: PLACE, key: key.as_bytes(), value: NewValue::plain(&value) },
    };
    let session =
        Session { client: index % 4, sequence: index, acked_below: index.saturating_sub(30), since: None };
    let payload = encode(index, index, index.is_multiple_of(2).then_some(session), &[mutation]);
    entry(EntryKind::Normal, payload)
}

/// Sends the data that the receiver is missing, in at most `pieces` small pieces.
fn send(snapshot: &PinnedSnapshot, incoming: &mut Incoming, pieces: usize) -> Result<(), ReceiveError> {
    let mut left = pieces;
    for (file, held) in incoming.held().into_iter().enumerate() {
        let mut bytes = Vec::new();
        snapshot.read(file, held).and_then(|mut reader| reader.read_to_end(&mut bytes)).expect("a file");
        for (piece, offset) in bytes.chunks(1500).zip((held..).step_by(1500)) {
            if left == 0 {
                return Ok(());
            }
            left -= 1;
            incoming.write(file, offset, piece)?;
        }
    }
    Ok(())
}

fn receive_all(snapshot: &PinnedSnapshot, snapshot_store: &SnapshotStore) -> Result<PathBuf, ReceiveError> {
    let mut incoming = snapshot_store.receive(snapshot.manifest().clone(), 0)?;
    send(snapshot, &mut incoming, usize::MAX)?;
    incoming.finish()
}

/// Returns the directory of the partly received snapshot.
fn partly_received(follower: &Replica) -> PathBuf {
    let incoming = follower.folder.path().join("incoming");
    incoming.join(&files::names(&incoming).expect("names")[0])
}

#[test]
fn the_newest_and_the_pinned_snapshots_are_kept() {
    for open in ENGINES {
        let mut replica = Replica::new(open);
        let nothing = replica.try_take(TakenTo::Keep);
        assert!(matches!(nothing, Err(TakeError::Empty)));
        replica.apply_to(6);
        let first = replica.take();
        assert_eq!(
            first.manifest().meta,
            SnapshotMeta { index: Index(6), term: raft::Term(1), conf_state: founders() }
        );
        assert_eq!(replica.take().manifest(), first.manifest(), "nothing was applied since");
        replica.apply_to(15);
        let learners = replica.take().manifest().meta.conf_state.learners.clone();
        assert_eq!(learners, [NodeId((5 << 20) | 4)]);
        replica.apply_to(25);
        drop(replica.take());
        assert_eq!(replica.indexes(), [6, 15, 25]);
        assert_eq!(
            replica.snapshot_store.pin(Index(25)).expect("it is there").manifest().meta.index,
            Index(25)
        );
        assert!(replica.snapshot_store.pin(Index(26)).is_none());
        replica.snapshot_store.prune(1).expect("prune");
        assert_eq!(replica.indexes(), [6, 25], "what is lent stays");
        assert!((0..first.manifest().files.len()).all(|file| first.path(file).exists()));
        drop(first);
        replica.reopen();
        assert_eq!(replica.indexes(), [6, 25]);
        replica.snapshot_store.prune(1).expect("prune");
        assert_eq!(replica.indexes(), [25]);
        let newest = replica.take();
        replica.snapshot_store.discard(&newest).expect("discard");
        assert!(replica.indexes().is_empty());
        drop(newest);
        drop(replica.take());
        assert_eq!(files::names(&replica.folder.path().join("snapshots")).expect("names").len(), 1);
    }
}

#[test]
fn a_file_that_an_older_snapshot_holds_is_not_read_again() {
    let mut replica = Replica::new(open_rocks);
    let read = Cell::new(0);
    let take = |replica: &Replica| {
        read.set(0);
        let (engine, count) = (replica.engine(), |bytes| read.set(read.get() + bytes));
        let taken = replica.snapshot_store.take(engine.as_ref(), &founders(), TakenTo::Keep, &count);
        taken.map(|snapshot| (snapshot, read.get()))
    };
    replica.apply_to(30);
    let (_first, all) = take(&replica).expect("a snapshot");
    replica.apply_to(31);
    let (second, new) = take(&replica).expect("a snapshot");
    assert!(0 < new && new < all / 2, "{new} of {all} bytes were read again");

    // The receiver detects files that have changed since their checksums were computed, and so does the next snapshot.
    let at =
        second.manifest().files.iter().position(|file| file.name.ends_with(".blob")).expect("large values");
    let mut bytes = std::fs::read(second.path(at)).expect("the file");
    bytes[20] ^= 1;
    std::fs::write(second.path(at), &bytes).expect("write");
    let receiver = Replica::new(open_rocks);
    let error = receive_all(&second, &receiver.snapshot_store).expect_err("a changed file");
    assert!(matches!(error, ReceiveError::Checksum { .. }), "{error}");
    replica.snapshot_store.discard(&second).expect("discard");
    let error = take(&replica).map(drop).expect_err("the engine has the same file");
    assert!(matches!(error, TakeError::Store(StoreError::Corrupt { .. })), "{error}");
}

#[test]
fn incomplete_snapshots_are_removed() {
    let mut replica = Replica::new(open_mem);
    let damages: [fn(&Path); 4] = [
        |folder| std::fs::remove_file(folder.join("data/image")).expect("remove"),
        // Creates a new file with the old name, because the engine uses the original file too.
        |folder| {
            std::fs::remove_file(folder.join("data/image")).expect("remove");
            std::fs::write(folder.join("data/image"), b"short").expect("write");
        },
        |folder| std::fs::write(folder.join("MANIFEST"), b"{}\ncrc32c 00000000\n").expect("write"),
        |folder| std::fs::rename(folder, folder.with_file_name("00000000000000000009-1")).expect("rename"),
    ];
    for (at, damage) in (1..).zip(damages) {
        replica.apply_to(at);
        let snapshot = replica.take();
        let folder = snapshot.path(0).parent().and_then(Path::parent).expect("its folder").to_owned();
        drop(snapshot);
        damage(&folder);
        for leftover in ["draft", "gone-1", "00000000000000000003"] {
            let leftover = replica.folder.path().join("snapshots").join(leftover);
            std::fs::create_dir_all(leftover.join("data")).expect("a folder");
        }
        replica.reopen();
        assert!(replica.indexes().is_empty());
        assert!(files::names(&replica.folder.path().join("snapshots")).expect("names").is_empty());
    }
    drop(replica.take());
    let other = SnapshotStore::open(replica.folder.path(), SHARD + 1).expect("a library");
    assert!(other.list().is_empty(), "another shard's");
}

#[test]
fn a_snapshot_installed_equals_the_log_replayed() {
    for open in ENGINES {
        let mut leader = Replica::new(open);
        for (taken_at, behind_at, end) in [(15, 0, 15), (38, 12, 60), (61, 60, 61), (120, 3, 170)] {
            leader.apply_to(taken_at);
            let snapshot = leader.take();
            let mut follower = Replica::new(open);
            follower.apply_to(behind_at);
            let place = receive_all(&snapshot, &follower.snapshot_store).expect("received");
            let meta = follower.install(&place).expect("installed");
            assert_eq!(meta, snapshot.manifest().meta);
            assert!(!place.exists());
            assert_eq!(follower.engine().applied_durable().expect("durable").index, taken_at);
            assert_eq!(follower.everything(), leader.everything());
            // Both replicas continue. The follower restarts first, with the sessions, clock and members from
            // the snapshot.
            leader.apply_to(end);
            follower.reopen();
            assert_eq!(follower.machine().applied().index, taken_at);
            follower.apply_to(end);
            assert_eq!(follower.everything(), leader.everything());
        }
    }
}

#[test]
fn a_transfer_is_resumed_where_it_stopped() {
    for open in ENGINES {
        let (leader, snapshot) = Replica::with_snapshot(open, 55);
        let mut follower = Replica::new(open);
        let mut before = 0;
        for round in 0.. {
            let mut incoming = follower.receive(&snapshot);
            let held = incoming.held().iter().sum::<u64>();
            assert!(held >= before, "{held} held, {before} before");
            before = held;
            if held == snapshot.manifest().bytes() {
                assert!(round > 2);
                break;
            }
            send(&snapshot, &mut incoming, 3).expect("send");
            before += incoming.held().iter().sum::<u64>() - before;
            if round % 2 == 0 {
                follower.reopen();
            }
        }
        // Files that were only partly written at a power failure, and unexpected files, are not trusted.
        let folder = partly_received(&follower);
        std::fs::remove_file(folder.join("VERIFIED")).expect("the notes");
        let data = folder.join("data");
        let victim = files::names(&data).expect("names").pop().expect("a file");
        let mut bytes = std::fs::read(data.join(&victim)).expect("the file");
        bytes[0] ^= 1;
        std::fs::write(data.join(&victim), bytes).expect("write");
        std::fs::write(data.join("other"), b"").expect("write");
        let place = receive_all(&snapshot, &follower.snapshot_store).expect("received");
        follower.install(&place).expect("installed");
        assert_eq!(follower.everything(), leader.everything());
    }
}

#[test]
fn pieces_that_do_not_fit_and_files_that_differ_are_refused() {
    let (mut leader, snapshot) = Replica::with_snapshot(open_mem, 30);
    let follower = Replica::new(open_mem);
    let manifest = snapshot.manifest().clone();
    let other_shard = Manifest { shard: SHARD + 1, ..manifest.clone() };
    assert!(matches!(follower.snapshot_store.receive(other_shard, 0), Err(ReceiveError::Shard { .. })));
    let mut outside = manifest.clone();
    outside.files[0].name = "../../store/image".to_owned();
    let refused = follower.snapshot_store.receive(outside, 0);
    assert!(matches!(refused, Err(ReceiveError::Manifest(ManifestError::Name { .. }))));
    let mut incoming = follower.snapshot_store.receive(manifest.clone(), 0).expect("receive");
    let bytes = usize_of(manifest.files[0].bytes);
    for (file, offset, length) in [(1, 0, 1), (0, 1, 1), (0, 0, bytes + 1), (9, 0, 0)] {
        let refused = incoming.write(file, offset, &vec![0; length]);
        assert!(matches!(refused, Err(ReceiveError::Piece { .. })), "{file} {offset} {length}");
    }
    incoming.write(0, 0, &vec![0; bytes - 1]).expect("a piece");
    let error = incoming.write(0, manifest.files[0].bytes - 1, &[0]).expect_err("wrong contents");
    assert!(matches!(error, ReceiveError::Checksum { file: 0, .. }), "{error}");
    assert_eq!(incoming.held(), [0], "all of it must be sent again");
    send(&snapshot, &mut incoming, 1).expect("send");
    let again = follower.snapshot_store.receive(manifest.clone(), 0).expect("receive");
    assert!(matches!(send(&snapshot, &mut incoming, 1), Err(ReceiveError::Superseded)));
    assert!(matches!(incoming.finish(), Err(ReceiveError::Superseded)));
    // A sender of any release recognizes this error by its text.
    assert_eq!(ReceiveError::Superseded.to_string(), "the transfer was replaced by a newer one");
    assert!(matches!(again.finish(), Err(ReceiveError::Incomplete { .. })));
    // Receiving another snapshot replaces a partly received one.
    leader.apply_to(31);
    drop(follower.receive(&leader.take()));
    assert_eq!(files::names(&follower.folder.path().join("incoming")).expect("names").len(), 1);
}

#[test]
fn nothing_else_is_received_before_the_last_is_installed_or_dropped() {
    let (_leader, snapshot) = Replica::with_snapshot(open_mem, 30);
    let mut follower = Replica::new(open_mem);
    let place = receive_all(&snapshot, &follower.snapshot_store).expect("received");
    let again = follower.snapshot_store.receive(snapshot.manifest().clone(), 0);
    assert!(matches!(again, Err(ReceiveError::Waiting)));
    follower.snapshot_store.drop_received(&place);
    assert!(!place.exists());
    let place = receive_all(&snapshot, &follower.snapshot_store).expect("received");
    // The replica has meanwhile applied the snapshot's entries from the log.
    follower.apply_to(30);
    let stale = follower.install(&place).expect_err("the state is as far");
    assert!(matches!(stale, InstallError::Stale { index: 30, applied: 30 }), "{stale}");
    assert!(!place.exists());
    assert!(matches!(follower.install(&place), Err(InstallError::Missing { .. })));
    let elsewhere = follower.folder.path().join("snapshots");
    assert!(matches!(follower.install(&elsewhere), Err(InstallError::Missing { .. })));
    follower.snapshot_store.drop_received(&elsewhere);
    assert!(elsewhere.exists());
}

#[test]
fn snapshot_with_an_unreadable_file_is_not_installed() {
    for open in ENGINES {
        let (_leader, snapshot) = Replica::with_snapshot(open, 30);
        let data =
            snapshot.manifest().files.iter().filter(|file| ["CURRENT", "image"].contains(&&*file.name));
        for name in data.map(|file| format!("data/{}", file.name)).chain(["MANIFEST".to_owned()]) {
            let mut follower = Replica::new(open);
            follower.apply_to(5);
            let before = follower.everything();
            let place = receive_all(&snapshot, &follower.snapshot_store).expect("received");
            // Each read of a directory fails.
            let path = place.join(&name);
            std::fs::remove_file(&path).and_then(|()| std::fs::create_dir(&path)).expect("a file");
            let error = follower.install(&place).expect_err(&name);
            assert!(matches!(error, InstallError::Damaged { .. }), "{name}: {error}");
            assert!(!place.exists());
            assert_eq!(follower.everything(), before);
        }
    }
}

#[test]
fn a_checkpoint_that_contradicts_its_manifest_is_not_installed() {
    for open in ENGINES {
        let (_leader, snapshot) = Replica::with_snapshot(open, 30);
        let lies: [fn(&mut SnapshotMeta); 3] = [
            |meta| meta.index = Index(31),
            |meta| meta.term = raft::Term(1),
            |meta| meta.conf_state.voters = vec![NodeId(9)],
        ];
        for lie in lies {
            let mut follower = Replica::new(open);
            follower.apply_to(5);
            let before = follower.everything();
            let mut manifest = snapshot.manifest().clone();
            lie(&mut manifest.meta);
            let mut incoming = follower.snapshot_store.receive(manifest, 0).expect("receive");
            send(&snapshot, &mut incoming, usize::MAX).expect("send");
            let place = incoming.finish().expect("complete");
            let error = follower.install(&place).expect_err("a lie");
            assert!(matches!(error, InstallError::Damaged { .. }), "{error}");
            assert!(!place.exists());
            assert_eq!(follower.everything(), before);
            follower.reopen();
            assert_eq!(
                follower.machine().applied().index,
                if follower.machine().applied().index == 0 { 0 } else { 5 }
            );
        }
    }
}
