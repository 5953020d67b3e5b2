//! The last step of a recovery from several damaged copies. It happens at the first start, because only then can the nodes reach
//! each other.
//!
//! ```text
//!   core-N/supplement-…             written by the recovery of a donor's node, which sends it to the shard's node
//!   core-N/awaiting-shard-S/GAPS    what the recovered shard lacks, and the supplements that it waits for
//!   core-N/awaiting-shard-S/store   its damaged database
//! ```
//!
//! Invariant: a node opens no shard until it has merged all its supplements. A client would take a key in a gap for absent.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use net::map::SlotRange;
use raft::ConfState;
use serde::{Deserialize, Serialize};

use super::salvage::{LostKey, ORIGINAL};
use crate::cluster::replica_id::FOUNDING;
use crate::config::Config;
use crate::data_dir::identity::DataDir;
use crate::data_dir::replica_dirs::ReplicaDirs;
use crate::driver::Listeners;
use crate::driver::supplements::{self, Name};
use crate::host::{files, space};
use crate::machine::repair::Gaps;
use crate::machine::repair::supplement::Merge;
use crate::server::{ServeError, start_failed};
use crate::store::{RocksEngine, RocksShared};

const PREFIX: &str = "awaiting-shard-";
const FILE: &str = "GAPS";

/// What a recovered shard waits for.
#[derive(Serialize, Deserialize)]
pub(super) struct Awaited {
    /// The supplements, the most reliable first.
    pub names: Vec<Name>,
    pub slots: Option<SlotRange>,
    pub gaps: Gaps,
}

/// Notes in a core's draft that the shard which was made last waits for supplements.
pub(super) fn expect(draft: &Path, shard: u32, awaited: &Awaited) -> io::Result<()> {
    let folder = draft.join(format!("{PREFIX}{shard}"));
    files::remove(&folder)?;
    files::rename(&draft.join(ORIGINAL), &folder)?;
    files::write(&folder.join(FILE), &serde_json::to_vec(awaited)?)?;
    files::sync_all(&folder)
}

/// Returns the directories of a node's cores.
fn cores(config: &Config, data: &DataDir) -> Vec<PathBuf> {
    (0..config.cores()).map(|core| data.core(core)).collect()
}

/// Lists the shards of a core that wait, each with its directory. Removes what a finished merge has left.
fn awaited_in(core: &Path) -> io::Result<Vec<(u32, PathBuf, Awaited)>> {
    let mut all = Vec::new();
    for name in files::names(core)? {
        let Some(shard) = name.strip_prefix(PREFIX).and_then(|shard| shard.parse().ok()) else { continue };
        let folder = core.join(name);
        match files::if_present(fs::read(folder.join(FILE)))? {
            Some(text) => all.push((shard, folder, serde_json::from_slice(&text)?)),
            None => files::remove(&folder)?,
        }
    }
    Ok(all)
}

/// Starts to send this node's supplements, and waits for those of the other nodes.
pub(in crate::server) fn exchange(
    config: &Arc<Config>,
    data: &DataDir,
    listeners: &Listeners,
) -> Result<(), ServeError> {
    let run = || {
        let (mut offered, mut missing) = (Vec::new(), Vec::new());
        for core in cores(config, data) {
            let placed = |name: Name| (name, core.join(name.to_string()));
            let present = Vec::from_iter(files::names(&core)?.iter().filter_map(|name| Name::parse(name)));
            offered.extend(present.iter().copied().filter(|it| it.receiver != config.node.id).map(placed));
            let awaited = awaited_in(&core)?.into_iter().flat_map(|(.., awaited)| awaited.names);
            missing.extend(awaited.filter(|it| !present.contains(it) && it.donor != it.receiver).map(placed));
        }
        if !offered.is_empty() {
            let map = data.map().map_err(io::Error::other)?.unwrap_or_default();
            supplements::send(config, &data.dir_status(), &map, offered)?;
        }
        if missing.is_empty() {
            Ok(())
        } else {
            supplements::receive(config, &data.dir_status(), listeners, missing)
        }
    };
    run().map_err(|error| start_failed("the recovered node", &error))
}

/// Fills the gaps of the recovered shards from their supplements, and deletes these.
pub(in crate::server) fn merge(
    config: &Config,
    data: &DataDir,
    shared: Option<&RocksShared>,
) -> Result<(), ServeError> {
    let Some(shared) = shared else { return Ok(()) };
    for core in cores(config, data) {
        let awaited = awaited_in(&core).map_err(|error| start_failed("the recovered node", &error))?;
        for (shard, folder, awaited) in awaited {
            let merge = || merge_shard(&core, shard, &folder, &awaited, shared);
            let merged = space::wait_for_room("completing a recovered shard", merge);
            merged.map_err(|error| ServeError::Store { shard, detail: error.to_string() })?;
        }
    }
    Ok(())
}

fn merge_shard(
    core: &Path,
    shard: u32,
    folder: &Path,
    awaited: &Awaited,
    shared: &RocksShared,
) -> io::Result<()> {
    let replicas = ReplicaDirs::new(core.to_owned(), Some(shared.clone()));
    let machine =
        replicas.open_without_log(shard, FOUNDING, ConfState::default()).map_err(io::Error::other)?;
    let original = RocksEngine::open(&folder.join("store"), shared).map_err(io::Error::other)?;
    let mut merge = Merge::new(&machine, &original, awaited.gaps.clone());
    let paths = Vec::from_iter(awaited.names.iter().map(|name| core.join(name.to_string())));
    for (name, path) in awaited.names.iter().zip(&paths) {
        let file = files::if_present(File::open(path))?;
        let added = file.map_or(Ok(false), |file| merge.add(&mut BufReader::new(file)));
        if !added.map_err(io::Error::other)? {
            tracing::error!(
                shard,
                node = name.donor,
                "the supplement of a node is damaged, so the recovered shard may lack keys that this node has; to try again, \
                 undo the recovery and repeat it: see docs/recovery.md"
            );
        }
    }
    let lost = LostKey::all(&merge.finish().map_err(io::Error::other)?, shard, awaited.slots);
    for LostKey { space, namespace, key, .. } in &lost {
        tracing::error!(shard, space, namespace, key = %key.escape_ascii(), "no copy has the value of a key");
    }
    tracing::info!(shard, lost = lost.len(), "completed the recovered shard from its other copies");
    drop((machine, original));
    // The shard may get writes once this is durable. A second merge would undo them.
    files::remove(&folder.join(FILE)).and_then(|()| files::sync(folder))?;
    paths.iter().try_for_each(|path| files::remove(path))?;
    files::remove(folder)
}
