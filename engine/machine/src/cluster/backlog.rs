//! The backlog of a node, as its status states it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How far the voting replicas of a core or a node are behind, and why its leaders slow writes down.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// The longest time for which a replica has lacked a committed entry in its state.
    pub ms: u64,
    /// Set while that is seconds, and for a while afterwards: the last such time.
    pub behind_ms: Option<u64>,
    /// The lasting causes of slowed writes.
    pub slowed_by: BTreeSet<String>,
}

impl Backlog {
    /// Returns the backlog in the status of a node. Nodes of earlier releases state none.
    pub fn of(status: &Value) -> Option<Backlog> {
        Backlog::deserialize(&status["backlog"]).ok()
    }

    /// Returns the backlog of two cores together.
    pub fn join(mut self, other: &Backlog) -> Backlog {
        self.slowed_by.extend(other.slowed_by.iter().cloned());
        Backlog { ms: self.ms.max(other.ms), behind_ms: self.behind_ms.max(other.behind_ms), ..self }
    }

    /// Returns a text such as "7 s behind", if the node is behind.
    pub fn behind(&self) -> Option<String> {
        self.behind_ms.map(|ms| format!("{} s behind", ms / 1_000))
    }
}
