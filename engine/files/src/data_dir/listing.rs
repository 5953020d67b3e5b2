//! Lists the replica directories, without opening their engines.

use std::io;
use std::path::{Path, PathBuf};

use crate::cluster::replica_id;
use crate::config::EngineKind;
use crate::host::files;
use crate::store::DATABASE_PREFIX;

/// Returns the directory of a core.
pub fn core(data_dir: &Path, core: u32) -> PathBuf {
    data_dir.join(format!("core-{core}"))
}

/// Lists the directories of cores, with their numbers.
pub fn cores(data_dir: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let numbers =
        files::names(data_dir)?.into_iter().filter_map(|name| name.strip_prefix("core-")?.parse().ok());
    Ok(numbers.map(|number| (number, core(data_dir, number))).collect())
}

/// Lists the replicas that have a directory in that of a core, by shard and generation.
pub fn replicas(core: &Path) -> io::Result<Vec<(u32, u64)>> {
    let names = files::names(core)?;
    let mut replicas: Vec<_> = names.iter().filter_map(|name| replica_id::of_folder(name)).collect();
    replicas.sort_unstable();
    Ok(replicas)
}

/// Returns the engine that wrote the replicas of a data directory; `None` if all of them are empty.
pub fn engine_kind(data_dir: &Path) -> Option<EngineKind> {
    let names = |path: &Path| files::names(path).unwrap_or_default();
    let stores = cores(data_dir).unwrap_or_default().into_iter().flat_map(|(_, core)| {
        let replicas = names(&core).into_iter().filter(|name| replica_id::of_folder(name).is_some());
        replicas.map(|name| core.join(name).join("store")).collect::<Vec<_>>()
    });
    stores.flat_map(|store| names(&store)).find_map(|name| match name.as_str() {
        "image" | "OWNER" => Some(EngineKind::Memory),
        name => name.starts_with(DATABASE_PREFIX).then_some(EngineKind::Rocksdb),
    })
}
