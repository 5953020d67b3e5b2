//! Changes of the cluster map in words, for the log.

use crate::access::users::is_removed;
use crate::cluster::topology::{ChangeKind, Place};

/// Number of placements that a summary names.
const PLACES_MAX: usize = 16;

/// Describes a change. The rules of a user are left out, because they contain hashes of passwords.
pub(super) fn summary(change: &ChangeKind) -> String {
    match change {
        ChangeKind::Found(map) => {
            let shards = map.shards.iter().filter(|shard| shard.slots.is_some()).count();
            format!("create the cluster with {} nodes and {shards} shards", map.nodes.len())
        }
        ChangeKind::PutNode(node) => format!("add or update node {} at {}", node.id, node.peer_addr),
        ChangeKind::SetLeaving { node, leaving: true } => format!("move all replicas away from node {node}"),
        ChangeKind::SetLeaving { node, .. } => format!("cancel the removal of node {node}"),
        ChangeKind::RemoveNode { node } => format!("remove node {node}"),
        ChangeKind::Place(places) if places.is_empty() => "publish the first map".to_owned(),
        ChangeKind::Place(places) => {
            let named: Vec<String> = places.iter().take(PLACES_MAX).map(placement).collect();
            match places.len() - named.len() {
                0 => format!("place {}", named.join(", ")),
                more => format!("place {}, and {more} more shards", named.join(", ")),
            }
        }
        ChangeKind::Unpin => "unpin all shards".to_owned(),
        ChangeKind::BeginSplit { shard, split } => {
            format!("begin to split shard {shard} at slot {} into shard {}", split.at, split.into)
        }
        ChangeKind::EndSplit { shard, .. } => format!("complete the split of shard {shard}"),
        ChangeKind::RaiseLevel { level, .. } => format!("raise the feature level to {level}"),
        ChangeKind::SetUser { name, user: Some(user) } if !is_removed(user) => format!("set user {name}"),
        ChangeKind::SetUser { name, .. } => format!("remove user {name}"),
        ChangeKind::Set(change) => {
            let (name, text) = change.text();
            format!("set {name} to {}", text.as_deref().unwrap_or("its default"))
        }
    }
}

fn placement(place: &Place) -> String {
    let pinned = if place.pinned { " (pinned)" } else { "" };
    format!("shard {} on nodes {:?}{pinned}", place.shard, place.nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_of_many_placements_is_short() {
        let place = |shard| Place { shard, nodes: vec![2, 1], pinned: shard == 1 };
        let text = summary(&ChangeKind::Place((1..=1000).map(place).collect()));
        assert!(
            text.starts_with("place shard 1 on nodes [2, 1] (pinned), shard 2 on nodes [2, 1], "),
            "{text}"
        );
        assert!(text.ends_with("shard 16 on nodes [2, 1], and 984 more shards"), "{text}");
    }
}
