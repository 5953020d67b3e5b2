//! The snapshot stores of a core's replicas.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::data_dir::snapshot::SnapshotStore;
use crate::lock;

/// The snapshot store of each replica of the core, by shard. The threads that send and receive snapshots
/// share it.
#[derive(Clone, Default)]
pub(super) struct SnapshotStores(Arc<Mutex<BTreeMap<u32, (u64, SnapshotStore)>>>);

impl SnapshotStores {
    /// Returns the snapshot store of a shard's replica, and its generation.
    pub fn get(&self, shard: u32) -> Option<(u64, SnapshotStore)> {
        self.all().get(&shard).cloned()
    }

    pub(super) fn each(&self) -> Vec<SnapshotStore> {
        self.all().values().map(|(_, snapshot_store)| snapshot_store.clone()).collect()
    }

    pub fn all(&self) -> MutexGuard<'_, BTreeMap<u32, (u64, SnapshotStore)>> {
        lock(&self.0)
    }
}
