//! The feature level of a node. The crate [`feature_level`] explains the levels, and has their table.

pub use feature_level::*;

use crate::config::Config;

/// Returns the highest level that a node with this configuration supports.
pub fn supported(config: &Config) -> Level {
    let highest = if cfg!(feature = "mutations") { FUTURE } else { NEWEST };
    config.cluster.level_max.map_or(NEWEST, |max| highest.min(Level(max)))
}
