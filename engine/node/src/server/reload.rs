//! Reloads the configuration while the node runs.

use std::sync::Arc;

use crate::config::Config;
use crate::driver::{Cores, NodeState};
use crate::host::logging;

/// Configuration in use, and the parts of the node that follow it.
pub(super) struct Reload {
    /// Configuration at the start of the process: most settings stay in force until the next start.
    started: Arc<Config>,
    current: Arc<Config>,
    state: Arc<NodeState>,
    cores: Cores,
}

impl Reload {
    pub fn new(started: Arc<Config>, state: Arc<NodeState>, cores: Cores) -> Reload {
        Reload { current: started.clone(), started, state, cores }
    }

    /// Reads the file again and applies the settings that a running node can change. An invalid file changes
    /// nothing.
    pub fn run(&mut self) {
        let path = &self.started.origin.path;
        let newer = match Config::load(path) {
            Ok(newer) => Arc::new(newer.with_cores(self.started.cores())),
            Err(error) => return refuse(&error),
        };
        let changed = self.current.changes(&newer).live;
        let restart = self.started.changes(&newer).restart;
        if let Err(error) = logging::set_level(&newer.log) {
            return refuse(&error);
        }
        self.state.set_connections_max(newer.limits.connections_max);
        self.cores.reload(&newer);
        self.current = newer;
        match changed.is_empty() {
            true => {
                tracing::info!(path = %path.display(), "reloaded the configuration; no setting has changed")
            }
            false => {
                let changed = changed.join(", ");
                tracing::info!(path = %path.display(), changed, "reloaded the configuration");
            }
        }
        if !restart.is_empty() {
            tracing::warn!(
                keys = restart.join(", "),
                "these changed settings take effect after a restart of the node"
            );
        }
    }
}

fn refuse(error: &dyn std::error::Error) {
    tracing::error!(%error, "the new configuration is invalid; the node keeps its current configuration");
}
