//! Operations on the cluster as a whole: its nodes, and the placement of its shards. They are rare, and
//! travel as JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::map::{ClusterMap, NodeInfo, UserInfo};

/// Operations on the cluster. Only the leader of the meta shard can execute them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum ClusterOp {
    /// Returns the cluster map and the progress of pending moves.
    Map {
        /// The epoch of the map to return, without leaders; `None`: the current map.
        epoch: Option<u64>,
    },
    /// Adds a node, or updates its addresses or its data directory.
    Join {
        /// The node's entry for the map.
        node: NodeInfo,
    },
    /// Moves all replicas away from a node and removes the node, or (with `stay`) cancels that.
    Leave {
        /// The node.
        node: u64,
        /// Cancels an earlier `Leave`.
        stay: bool,
        /// Only returns what would happen.
        dry_run: bool,
    },
    /// Places a shard on these nodes and keeps it there. Fewer nodes than it has replicas need [`ClusterOp::confirmed`].
    Move {
        /// The shard.
        shard: u32,
        /// The nodes, first the preferred leader.
        nodes: Vec<u64>,
        /// Only returns what would happen.
        dry_run: bool,
    },
    /// Spreads all shards evenly, including those that an operator placed.
    Rebalance {
        /// Only returns what would happen.
        dry_run: bool,
    },
    /// Splits a shard in two.
    Split {
        /// The shard.
        shard: u32,
        /// The first slot of the child shard; `None`: in the middle.
        at: Option<u16>,
        /// Only returns what would happen.
        dry_run: bool,
    },
    /// Returns all users in [`ClusterAccount::users`].
    Users,
    /// Creates or changes a user, like `ACL SETUSER`.
    SetUser {
        /// The user.
        name: String,
        /// Redis ACL rules, which are applied in order to the user's current ones.
        rules: Vec<String>,
        /// `Some(true)`: the user must exist; `Some(false)`: it must be new.
        exists: Option<bool>,
    },
    /// Removes a user. Refused with [`super::Refusal::Conflict`] if the user does not exist.
    RemoveUser {
        /// The user.
        name: String,
    },
    /// Changes a setting of the cluster, or the number of replicas.
    Set(Assignment),
    /// Lets all replicas of the request's shard verify their data. It goes to the leader of that shard.
    // With braces, unknown fields are refused.
    Scrub {},
    /// A [`ClusterOp::Move`] that may lower the number of replicas.
    ConfirmedMove {
        /// The shard.
        shard: u32,
        /// The nodes, first the preferred leader.
        nodes: Vec<u64>,
        /// Only returns what would happen.
        dry_run: bool,
    },
    /// A [`ClusterOp::Leave`] that may lower the number of replicas.
    ConfirmedLeave {
        /// The node.
        node: u64,
        /// Only returns what would happen.
        dry_run: bool,
    },
}

impl ClusterOp {
    /// True if the operation may change anything.
    #[must_use]
    pub fn is_change(&self) -> bool {
        match self {
            ClusterOp::Map { .. } | ClusterOp::Users => false,
            ClusterOp::Join { .. }
            | ClusterOp::SetUser { .. }
            | ClusterOp::RemoveUser { .. }
            | ClusterOp::Scrub {} => true,
            ClusterOp::Set(Assignment { dry_run, .. })
            | ClusterOp::Leave { dry_run, .. }
            | ClusterOp::ConfirmedLeave { dry_run, .. }
            | ClusterOp::ConfirmedMove { dry_run, .. }
            | ClusterOp::Move { dry_run, .. }
            | ClusterOp::Rebalance { dry_run }
            | ClusterOp::Split { dry_run, .. } => !dry_run,
        }
    }

    /// Lets a `Move` or a `Leave` lower the number of replicas, which the cluster refuses otherwise. Returns any other
    /// operation as it is. Releases below feature level 9 refuse the result as invalid.
    #[must_use]
    pub fn confirmed(self) -> ClusterOp {
        match self {
            ClusterOp::Move { shard, nodes, dry_run } => ClusterOp::ConfirmedMove { shard, nodes, dry_run },
            ClusterOp::Leave { node, stay: false, dry_run } => ClusterOp::ConfirmedLeave { node, dry_run },
            other => other,
        }
    }
}

/// An operator's request to change a setting of the cluster, or the number of replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    /// The setting.
    pub name: String,
    /// Its new value, as the operator wrote it.
    pub value: String,
    /// Only returns what would happen.
    pub dry_run: bool,
    /// True if the operator has confirmed that shards lose replicas.
    pub may_reduce: bool,
}

impl Assignment {
    /// Returns a request that is carried out, and may lower the number of replicas.
    #[must_use]
    pub fn new(name: &str, value: impl std::fmt::Display) -> Assignment {
        Assignment { name: name.to_owned(), value: value.to_string(), dry_run: false, may_reduce: true }
    }

    /// Returns the request as an operation.
    #[must_use]
    pub fn op(self) -> ClusterOp {
        ClusterOp::Set(self)
    }
}

/// Returns the payload of a request.
pub(super) fn encode_op(op: &ClusterOp) -> Vec<u8> {
    serde_json::to_vec(op).expect("plain data can be written")
}

pub(super) fn decode_op(json: &[u8]) -> Option<ClusterOp> {
    serde_json::from_slice(json).ok()
}

/// A planned move of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMove {
    /// The shard.
    pub shard: u32,
    /// The nodes that hold the shard, first the preferred leader.
    pub from: Vec<u64>,
    /// The nodes that should hold the shard.
    pub to: Vec<u64>,
}

/// A shard whose move makes no progress, or that has lost its majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StuckShard {
    /// The shard.
    pub shard: u32,
    /// Time without any change, in milliseconds.
    pub for_ms: u64,
    /// The reason, as text.
    pub why: String,
}

/// The answer to a [`ClusterOp`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterAccount {
    /// The epoch of the map, including the change if there was one.
    pub epoch: u64,
    /// The requested map, or the map that includes the change.
    pub map: Option<ClusterMap>,
    /// The shards whose replicas are being moved.
    pub moving: Vec<PlannedMove>,
    /// The shards that wait for their move to start.
    pub waiting: Vec<PlannedMove>,
    /// Replicas of user shards by node, as their leaders report them.
    pub replicas: BTreeMap<u64, u32>,
    /// Leaderships of user shards by node, as the leaders report them.
    pub leaders: BTreeMap<u64, u32>,
    /// Time since each silent node was last heard, in milliseconds.
    pub silent_ms: BTreeMap<u64, u64>,
    /// The shards that make no progress.
    #[serde(default)]
    pub stuck: Vec<StuckShard>,
    /// The shards whose leader has not been heard.
    #[serde(default)]
    pub unheard: Vec<u32>,
    /// Only for [`ClusterOp::Users`]: all users, including the built-in ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<String, UserInfo>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_keep_their_form_on_the_wire() {
        let set = r#"{"op":"set","name":"replicas","value":"3","dry_run":true,"may_reduce":false}"#;
        let leave = r#"{"op":"confirmed_leave","node":2,"dry_run":false}"#;
        let place = r#"{"op":"confirmed_move","shard":1,"nodes":[2],"dry_run":true}"#;
        for (json, is_change) in [(r#"{"op":"scrub"}"#, true), (set, false), (leave, true), (place, false)] {
            let op = decode_op(json.as_bytes()).unwrap();
            assert_eq!((encode_op(&op), op.is_change()), (json.as_bytes().to_vec(), is_change));
        }
        assert_eq!(decode_op(br#"{"op":"later"}"#), None);
        assert_eq!(decode_op(br#"{"op":"scrub","later":true}"#), None);
        assert_eq!(decode_op(set.replace('}', r#","later":true}"#).as_bytes()), None);
    }
}
