//! Compares the identity of a data directory with the configuration.

use std::collections::BTreeSet;
use std::path::Path;

use super::{
    DataDirError, FORMAT_BEFORE, FORMAT_LINKED, FORMAT_RAISED, FORMAT_UNNAMED, Identity, Stage, damaged,
};
use crate::data_dir::listing;

pub(super) fn compare(
    dir: &Path,
    file: &Path,
    text: &str,
    wanted: &Identity,
) -> Result<Identity, DataDirError> {
    let found: Identity = toml::from_str(text).map_err(|error| damaged(file, &error))?;
    let differs = |key, found: String, wanted: String, remedy| {
        if found == wanted {
            return Ok(());
        }
        Err(DataDirError::Foreign { path: dir.to_owned(), key, found, wanted, remedy })
    };
    if found.format != FORMAT_UNNAMED {
        if !matches!(found.format, FORMAT_BEFORE | FORMAT_LINKED | FORMAT_RAISED) {
            let remedy = "a newer version of RingKV has written it; start that version";
            differs("format", found.format.to_string(), wanted.format.to_string(), remedy)?;
        }
        if found.store.is_none() || found.stage.is_none() {
            let detail = "store or stage is missing".to_owned();
            return Err(DataDirError::Damaged { path: file.to_owned(), detail });
        }
    }
    let other = "give this node its own node.data_dir, or correct the configuration";
    let copy = "give this node its own node.data_dir, or correct the configuration. To make a separate cluster of copies, \
         run `ringkv data fork` on each of them";
    differs("cluster.id", found.cluster.clone(), wanted.cluster.clone(), copy)?;
    differs("node.id", found.node.to_string(), wanted.node.to_string(), other)?;
    if found.stage == Some(Stage::New) {
        return Ok(found);
    }
    // A node with too few cores would ignore logs, and one with too many would look for its replicas in the wrong ones.
    let is_listed = |logs: &BTreeSet<u32>| match found.joined {
        // Such a node runs before it has all its logs.
        true => logs.iter().all(|core| *core < found.cores),
        false => logs.iter().copied().eq(0..found.cores),
    };
    if found.cores != wanted.cores && found.stage == Some(Stage::Running) && !found.logs.iter().all(is_listed)
    {
        let detail = "its number of cores differs from that of its logs".to_owned();
        return Err(DataDirError::Damaged { path: file.to_owned(), detail });
    }
    let kind = found.engine.or_else(|| listing::engine_kind(dir)).map(|kind| kind.to_string());
    let wanted_kind = wanted.engine.map(|kind| kind.to_string()).unwrap_or_default();
    let engine = "restore the old value of `engine` under [storage]. To change the engine, give one node after the other an \
         empty data directory: each gets its data from the other nodes";
    differs("storage.engine", kind.unwrap_or_else(|| wanted_kind.clone()), wanted_kind, engine)?;
    if !found.joined {
        let layout = "this cannot be changed on existing data; restore the old value";
        differs("cluster.shards", found.shards.to_string(), wanted.shards.to_string(), layout)?;
    }
    if !found.mapped {
        // Nodes that count different majorities could elect two leaders.
        let members = "the nodes of an existing cluster cannot be changed in the configuration; restore the old list, and add \
             nodes with `ringkv serve --join`";
        differs("cluster.nodes.id", format!("{:?}", found.nodes), format!("{:?}", wanted.nodes), members)?;
    }
    Ok(found)
}
