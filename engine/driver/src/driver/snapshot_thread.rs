//! The snapshot thread of a core: it takes snapshots that are kept, and deletes those that are no longer
//! needed. Reading a whole replica may take minutes, so no work that the log waits for may be queued behind
//! it.
//!
//! Only one snapshot at a time is taken in the whole node, so that snapshots compete for the disk only with
//! requests.

use std::time::{Duration, Instant};

use raft::ConfState;

use super::snapshot_stores::SnapshotStores;
use super::{Transfers, snapshots};
use crate::core::{Engine, Event, ReplicaId, TakenSnapshot};
use crate::data_dir::snapshot::{Manifest, SnapshotStore, TakenTo};
use crate::host::background;
use crate::store::StorageEngine;
use crate::width::usize_of;

/// Time between two searches for unneeded snapshots.
const SWEEP_PAUSE: Duration = Duration::from_secs(5);
/// Time for which a snapshot that was taken to be sent is kept after its last use: a follower that needs one
/// asks again every minute.
const SENT_STAYS: Duration = Duration::from_secs(600);
/// The same, once all followers that asked for it have received it. Another one that waits for its turn, or a follower
/// that restarts before it has installed the snapshot, can still use it.
const DELIVERED_STAYS: Duration = Duration::from_secs(10);
/// Time for which a partly received snapshot is kept after its last chunk.
const PART_STAYS: Duration = Duration::from_secs(1800);
/// The share of the disk that stays free when kept snapshots copy their values. No reserve is larger.
const DETACH_FREE_PERCENT: u64 = 50;

/// Jobs of the snapshot thread. Their number is bounded: one snapshot for each replica, and one request to
/// reclaim space for each split.
pub(super) enum SnapshotJob {
    /// Take a snapshot. `founders` are the members if the state machine has none on record.
    Take { replica: ReplicaId, engine: Engine, founders: ConfState },
    /// Reclaim the disk space of data that were deleted from a state machine.
    Reclaim { shard: u32, engine: Engine },
    /// The disk is nearly full: delete all snapshots that are not in use, and reclaim the space of data that
    /// were deleted from these state machines. Drops `done` at the end.
    MakeRoom { engines: Vec<Engine>, done: flume::Sender<()> },
}

/// The state of the snapshot thread.
pub(super) struct SnapshotThread {
    pub snapshot_stores: SnapshotStores,
    pub snapshots_kept: usize,
    pub transfers: Transfers,
}

impl SnapshotThread {
    /// Runs jobs until all senders are gone.
    pub fn work(&self, jobs: &flume::Receiver<SnapshotJob>, done: &flume::Sender<Vec<Event>>) {
        let (mut sweep_at, mut own_bytes) = (Instant::now() + SWEEP_PAUSE, 0);
        loop {
            match jobs.recv_deadline(sweep_at) {
                Ok(SnapshotJob::Take { replica, engine, founders }) => {
                    let snapshot = self.take(replica.shard, engine.0.as_ref(), &founders);
                    if done.send(vec![Event::SnapshotTaken { replica, snapshot }]).is_err() {
                        return;
                    }
                }
                Ok(SnapshotJob::Reclaim { shard, engine }) => self.reclaim(shard, engine),
                Ok(SnapshotJob::MakeRoom { engines, done }) => self.make_room(engines, done),
                Err(flume::RecvTimeoutError::Timeout) => {}
                Err(flume::RecvTimeoutError::Disconnected) => return,
            }
            if Instant::now() >= sweep_at {
                let stores = self.snapshot_stores.each();
                stores.iter().for_each(|store| tidy(store, SENT_STAYS, PART_STAYS));
                self.transfers.replace_own_bytes(&mut own_bytes, usize_of(SnapshotStore::own_bytes(&stores)));
                sweep_at = Instant::now() + SWEEP_PAUSE;
            }
        }
    }

    /// Takes a snapshot and deletes the oldest ones.
    fn take(&self, shard: u32, engine: &dyn StorageEngine, founders: &ConfState) -> Option<TakenSnapshot> {
        let (_, snapshot_store) = self.snapshot_stores.get(shard)?;
        if self.snapshots_kept == 0 {
            // No snapshot is kept. Taking one only serves to make the state machine durable, so flush it
            // instead.
            if let Err(error) = engine.flush() {
                tracing::error!(shard, %error, "cannot flush the state machine of a shard; check the disk");
            }
            return None;
        }
        let turn = self.transfers.taking_turn();
        let pace = |bytes| self.transfers.pace_reading(bytes);
        let taken = snapshot_store.take(engine, founders, TakenTo::Keep, &pace);
        if let Ok(Err(error)) = taken.as_ref().map(|it| it.detach(DETACH_FREE_PERCENT, &pace)) {
            tracing::warn!(shard, %error, "cannot copy the values of a snapshot, so it keeps the files of other shards too");
        }
        drop(turn);
        let described = match &taken {
            Ok(snapshot) => Some(describe(snapshot.manifest())),
            Err(error) => {
                tracing::error!(shard, %error, "cannot take a snapshot");
                snapshots::scrub_if_unreadable(engine, error);
                None
            }
        };
        drop(taken);
        if let Err(error) = snapshot_store.prune(self.snapshots_kept) {
            tracing::warn!(shard, %error, "cannot delete an old snapshot");
        }
        described
    }

    /// Reclaims disk space on a separate thread: this may take minutes, and snapshots must not wait for it.
    fn reclaim(&self, shard: u32, engine: Engine) {
        // Data in a snapshot still use disk space.
        if let Some((_, snapshot_store)) = self.snapshot_stores.get(shard) {
            tidy(&snapshot_store, Duration::ZERO, PART_STAYS);
        }
        let run = move || {
            // The engine may be gone by now. Space that cannot be reclaimed now is reclaimed later.
            if let Err(error) = engine.0.reclaim() {
                tracing::warn!(%error, "cannot reclaim disk space");
            }
        };
        if let Err(error) = background::spawn("reclaim".to_owned(), run) {
            tracing::warn!(%error, "cannot reclaim disk space: starting a thread failed");
        }
    }

    fn make_room(&self, engines: Vec<Engine>, done: flume::Sender<()>) {
        // Snapshots keep the disk space of data that were deleted since, and can be taken again.
        for snapshot_store in self.snapshot_stores.each() {
            tidy(&snapshot_store, Duration::ZERO, PART_STAYS);
            if let Err(error) = snapshot_store.prune(0) {
                tracing::warn!(%error, "cannot delete a snapshot");
            }
        }
        let run = move || {
            // The engines share value files, so the deletes of all must be stored before any values are moved. An error
            // comes again below.
            engines.iter().for_each(|engine| _ = engine.0.flush());
            for engine in engines {
                if let Err(error) = engine.0.reclaim_removed() {
                    tracing::warn!(%error, "cannot reclaim the disk space of deleted keys yet");
                }
            }
            drop(done);
        };
        if let Err(error) = background::spawn("make-room".to_owned(), run) {
            tracing::warn!(%error, "cannot reclaim disk space: starting a thread failed");
        }
    }
}

fn tidy(snapshot_store: &SnapshotStore, sent_stays: Duration, part_stays: Duration) {
    let dropped = snapshot_store.drop_unused(sent_stays, part_stays);
    if let Err(error) = dropped.and_then(|()| snapshot_store.drop_delivered(DELIVERED_STAYS)) {
        tracing::warn!(%error, "cannot delete an unused snapshot");
    }
}

fn describe(manifest: &Manifest) -> TakenSnapshot {
    TakenSnapshot { index: manifest.meta.index, term: manifest.meta.term, bytes: manifest.bytes() }
}
