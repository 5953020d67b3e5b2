//! Statistics of the storage engines, for metrics: each core reads those of its own engines and sends them to the others.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use net::transport::runtime;

use super::{Driver, MeshMessage};
use crate::cluster::placement;
use crate::core::Engine;
use crate::host::background::Rest;
use crate::machine::command::KEYS_RANGE;
use crate::store::{StorageEngine, StoreStats};
use crate::width::u64_of;

/// Interval at which the statistics of the storage engines are read.
const LOOK: Duration = Duration::from_secs(5);
/// Number of keys that a core may count at each look, shared evenly by its shards. The estimate of an engine includes
/// sessions and overwritten values, which is most misleading in a small shard.
const COUNTED_KEYS_MAX: u64 = 20_000;
/// Bytes that a shard may have for each key of its share. Counting also reads short values and removed keys.
const COUNTED_BYTES_PER_KEY: u64 = 256;
/// Pause after a step of a survey.
const SURVEY_REST: Rest = Rest::new(19, Duration::from_secs(20));

/// The data of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub keys: u64,
    pub bytes: u64,
    /// The applied index at which the keys were counted; `None` if their number is an estimate.
    counted_at: Option<u64>,
}

impl Size {
    /// Returns the size of an engine. Counts its keys if there are at most `keys_max`, and they may have changed since
    /// `earlier`. May block.
    fn of(engine: &dyn StorageEngine, stats: &StoreStats, keys_max: u64, earlier: Option<&Size>) -> Size {
        let with_keys = stats.memtable_bytes + stats.table_bytes;
        let bytes = with_keys + stats.blob_bytes.saturating_sub(stats.blob_garbage_bytes);
        let estimate = Size { keys: stats.keys_estimate, bytes, counted_at: None };
        if stats.keys_estimate > keys_max || with_keys > keys_max * COUNTED_BYTES_PER_KEY {
            return estimate;
        }
        let counted_at = engine.applied().ok().map(|applied| applied.index);
        if let Some(earlier) = earlier.filter(|it| it.counted_at.is_some() && it.counted_at == counted_at) {
            return Size { bytes, ..*earlier };
        }
        let mut keys = 0;
        let counted = engine.visit_keys(&KEYS_RANGE.0, &KEYS_RANGE.1, &mut |_, _| {
            keys += 1;
            ControlFlow::Continue(())
        });
        counted.map_or(estimate, |()| Size { keys, bytes, counted_at })
    }
}

impl Driver {
    /// Reads the statistics of this core's storage engines at intervals, and sends them to the other cores:
    /// each of them may be asked for metrics.
    pub(super) async fn keep_store_stats(self: Rc<Self>) {
        loop {
            let engines: Vec<(u32, Engine)> = self.core.borrow().engines();
            let earlier = self.load.borrow().sizes.clone();
            // This may wait for the engine's lock, so it must not run on the executor.
            let figures = runtime::spawn_blocking(move || {
                let keys_max = COUNTED_KEYS_MAX / u64_of(engines.len().max(1));
                let (mut figures, mut sizes) = (Vec::new(), BTreeMap::new());
                for (shard, engine) in engines {
                    let Ok(stats) = engine.0.stats() else { continue };
                    figures.push((shard, stats));
                    sizes.insert(shard, Size::of(&*engine.0, &stats, keys_max, earlier.get(&shard)));
                }
                (figures, sizes)
            });
            let (figures, sizes) = figures.await;
            self.core.borrow_mut().history_mut().data_bytes =
                sizes.iter().map(|(shard, size)| (*shard, size.bytes)).collect();
            self.load.borrow_mut().sizes = sizes;
            self.mesh.broadcast(|| MeshMessage::Stores(self.mesh.core, figures.clone()));
            self.on_store_stats(self.mesh.core, figures);
            self.mesh.node.snapshot_bytes.store(self.transfers.own_bytes(), Ordering::Relaxed);
            runtime::sleep(LOOK).await;
        }
    }

    /// Runs the surveys of large shards that the core asks for, one at a time.
    pub(super) async fn survey_shards(self: Rc<Self>) {
        loop {
            runtime::sleep(LOOK).await;
            let estimate = |shard| self.load.borrow().sizes.get(&shard).map_or(0, |size| size.bytes);
            let next = self.core.borrow_mut().next_survey(estimate);
            let Some((replica, engine, mut survey)) = next else { continue };
            let size = loop {
                let engine = engine.clone();
                let (stepped, result, took) = runtime::spawn_blocking(move || {
                    let begun = Instant::now();
                    let result = survey.step(&*engine.0);
                    (survey, result, begun.elapsed())
                })
                .await;
                match result {
                    Ok(None) => runtime::sleep(SURVEY_REST.after(took)).await,
                    // The replica may have been removed. The engine itself reports damage.
                    result => break result.ok().flatten(),
                }
                survey = stepped;
            };
            self.core.borrow_mut().on_survey(replica, size);
        }
    }

    /// Handles the statistics from a core's storage engines.
    pub(super) fn on_store_stats(&self, core: u32, figures: Vec<(u32, StoreStats)>) {
        let cores = self.mesh.cores();
        let mut all = self.store_stats.borrow_mut();
        all.retain(|shard, _| placement::core_of(*shard, cores) != core);
        all.extend(figures);
    }
}
