//! Reloads the certificates of a running node, and decides whether a starting node may use the users of its saved map.
//!
//! The certificates are read every second. File notifications are not used, because they miss files that are replaced
//! through symbolic links, as in Kubernetes.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use net::credentials::{FileError, Tls};
use net::map::ClusterMap;

use crate::access::Guard;
use crate::cluster::placement;
use crate::config::{Config, Protection};
use crate::data_dir::identity::{DataDir, DataDirError};
use crate::data_dir::users_mark;
use crate::host::certificates::{Expiry, expiries};

const PAUSE: Duration = Duration::from_secs(1);
/// Time between two warnings about the same problem.
const WARNING_PAUSE: Duration = Duration::from_secs(60 * 60);

/// Starts the thread that reloads the certificates, warns before they expire, ticks the audit log, and removes
/// the mark of unknown users.
pub(super) fn watch(config: &Config, guard: Arc<Guard>) -> io::Result<()> {
    let mut watcher =
        config.security.credentials.tls.clone().map(|tls| Watcher { tls, error: None, warned_at: None });
    let dir = config.node.data_dir.clone();
    let work = move || loop {
        watcher.iter_mut().for_each(Watcher::check);
        thread::sleep(PAUSE);
        guard.audit.tick();
        users_mark::clear_if_saved(&dir, guard.epoch());
    };
    thread::Builder::new().name("credentials".to_owned()).spawn(work).map(drop)
}

/// False if the node has lost its disk, and has only the map of its configuration. It then accepts no user until it gets the
/// cluster's current map, in which the built-in users may be disabled. It saves older maps on the way, so this is recorded
/// for later starts. Call it before the cores run.
pub(super) fn knows_users(config: &Config, data: &DataDir, map: &ClusterMap) -> Result<bool, DataDirError> {
    let status = data.dir_status();
    let is_founder = status.founders.get(&config.node.id) == Some(&status.store);
    if config.security.protection() == Protection::None || is_founder {
        return Ok(true);
    }
    if map.epoch > placement::cluster_map(config).epoch {
        return Ok(!users_mark::is_set(&config.node.data_dir));
    }
    users_mark::set(&config.node.data_dir)?;
    Ok(false)
}

struct Watcher {
    tls: Tls,
    /// The error of the last attempt to read the files.
    error: Option<FileError>,
    warned_at: Option<Instant>,
}

impl Watcher {
    fn check(&mut self) {
        let reloaded = self.tls.reload();
        if reloaded == Ok(true) {
            tracing::info!("loaded new certificates; new connections use them");
            self.warned_at = None;
        }
        let error = reloaded.err();
        if self.error != error {
            // The files may be half copied, so an error is logged only if the next attempt has it too.
            (self.error, self.warned_at) = (error, None);
            return;
        }
        if self.warned_at.is_some_and(|at| at.elapsed() < WARNING_PAUSE) {
            return;
        }
        self.warned_at = Some(Instant::now());
        if let Some(error) = &self.error {
            tracing::error!(%error, "cannot load the certificate files; the node keeps its current certificates");
        }
        for Expiry { text, is_valid, remedy } in expiries(&self.tls) {
            match remedy {
                Some(remedy) if is_valid => tracing::warn!("{text}; {remedy}"),
                Some(remedy) => tracing::error!("{text}; {remedy}"),
                None => {}
            }
        }
    }
}
