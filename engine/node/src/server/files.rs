//! The limit on open files.

use net::map::{ClusterMap, NodeInfo};

use crate::cluster::level;
use crate::config::Config;
use crate::host::descriptors::{self, Division};

/// Divides the open files that the host allows between the engine and clients.
pub(super) fn share_files(config: &Config, map: &ClusterMap) -> Division {
    let (shards, nodes) = (map.shards.len().saturating_sub(1), map.nodes.len());
    // All cores of an older node, or of one with another number of them, may be linked with all of this one.
    let links_all = |node: &&NodeInfo| {
        node.id != config.node.id && (node.cores != config.cores() || map.level < level::NEWEST)
    };
    let links: u64 = map
        .nodes
        .iter()
        .filter(links_all)
        .map(|node| u64::from(node.cores.saturating_sub(3) * config.cores()))
        .sum();
    let limit = descriptors::limit().saturating_sub(links).max(descriptors::limit() / 2);
    let files = Division::new(config, descriptors::shards_of(config, shards, nodes), nodes, limit);
    if files.share.is_short {
        tracing::error!(
            "the limit on open files is too low ({files}); raise nofile (LimitNOFILE in the systemd unit)"
        );
    } else if files.share.is_limited() {
        tracing::warn!(
            "the limit on open files reduces the number of client connections or open tables ({files}); to allow more, \
             raise nofile (LimitNOFILE in the systemd unit)"
        );
    }
    files
}
