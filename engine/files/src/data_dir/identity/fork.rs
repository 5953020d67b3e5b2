//! Makes a copy of a data directory part of a separate cluster. It keeps all replicas, logs and votes.
//!
//! The directory gets the `cluster.id` of the configuration, and from that its timeline and store id. So the copies need not
//! know of each other, and an interrupted fork finds the same ids again.
//!
//! Invariant: `IDENTITY` is written last. Until then, the node refuses to start with the new configuration.

use std::collections::BTreeMap;
use std::fs;

use serde::Serialize;

use super::{DataDir, DataDirError, Identity, NAME, Stage, StoreId, damaged, io, lock};
use crate::cluster::backup::Registration;
use crate::config::Config;
use crate::data_dir::log_owner::{self, Owner};
use crate::data_dir::replica_owner;
use crate::data_dir::runs::{Record, is_copied, is_original};

/// The result of [`fork`].
#[derive(Debug, Serialize)]
pub struct Forked {
    /// The cluster of which the directory was a copy.
    pub from: String,
    /// False if an earlier call has done everything.
    pub changed: bool,
    /// The nodes of the cluster.
    pub nodes: Vec<u64>,
}

/// Moves the configured directory into the cluster that the configuration names. Without `has_consent`, its files must be
/// recognizable as a copy.
pub fn fork(config: &Config, has_consent: bool) -> Result<Forked, DataDirError> {
    let (dir, file) = (&config.node.data_dir, config.node.data_dir.join(NAME));
    let refusal = |why: String| io("fork", dir)(std::io::Error::other(why));
    let text = fs::read_to_string(&file).map_err(io("read", &file))?;
    let found: Identity = toml::from_str(&text).map_err(|error| damaged(&file, &error))?;
    let mut original = config.clone();
    original.cluster.id.clone_from(&found.cluster);
    let (data, _) = DataDir::open(&original, lock(dir)?)?;
    let map = data.map().map_err(|error| refusal(error.to_string()))?;
    let Some(map) = map.filter(|_| data.stage() != Stage::New) else {
        return Err(refusal("it has no cluster map; copy a node that has served".to_owned()));
    };
    let nodes = map.nodes.iter().map(|node| node.id).collect();
    if found.cluster == config.cluster.id {
        let why = format!("it already belongs to cluster `{}`; set a new cluster.id first", found.cluster);
        return found
            .forked_from
            .map(|from| Forked { from, changed: false, nodes })
            .ok_or_else(|| refusal(why));
    }
    // A copy that has regrouped has no stamps in its further logs.
    let is_copy = is_copied(&data.wal(0)) && !(0..data.cores()).any(|core| is_original(&data.wal(core)));
    if !has_consent && found.superseded.is_none() && !is_copy {
        return Err(refusal(format!(
            "it may be the original, and could never return to the cluster `{}`; check node.data_dir. If it is a copy, such \
             as the snapshot of a disk, add --yes",
            found.cluster
        )));
    }
    let mut record = Record {
        number: Record::read(dir).number,
        // The copies may be from different times, so the first elections must compare all logs.
        is_set_back: true,
        former: map.node(config.node.id).map(|own| (own.id, own.peer_addr.clone())).into_iter().collect(),
        is_forked: true,
        foreign_backup: Registration::of(&map).map(|(registration, _)| registration.backup),
        ..Record::default()
    };
    record.follow_config(config, &map);
    record.write(dir).map_err(io("write to", dir))?;
    let timeline = found.timeline.fork(&config.cluster.id);
    let store = StoreId(data.store.0 ^ timeline.0 ^ found.timeline.0);
    for (core, wal) in (0..data.cores()).map(|core| (data.core(core), data.wal(core))) {
        replica_owner::forget_all(&core).map_err(io("write to", &core))?;
        let owner = log_owner::read(&wal).map_err(io("read", &wal))?;
        if let Some(owner) = owner.filter(|owner| owner.store == data.store) {
            log_owner::write(&wal, &Owner { store, ..owner }).map_err(io("write to", &wal))?;
        }
    }
    // Clients recognize a cluster by any id that they know of it.
    data.change(|identity| {
        (identity.cluster, identity.forked_from) = (config.cluster.id.clone(), Some(found.cluster.clone()));
        (identity.store, identity.timeline) = (Some(store), timeline);
        (identity.founders, identity.former_ids) = (BTreeMap::new(), Vec::new());
        (identity.superseded, identity.home) = (None, None);
    })?;
    Ok(Forked { from: found.cluster, changed: true, nodes })
}
