//! The backlog of a node, and the progress of nodes that catch up, as statuses state them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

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

/// What leaders must still send to a node: entries and snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatchUp {
    pub node: u64,
    pub bytes_left: u64,
    /// The rate at which these bytes have shrunk lately; negative if writes add more than is sent.
    pub bytes_per_s: i64,
}

impl CatchUp {
    /// Returns the nodes that catch up, according to the statuses of all nodes.
    pub fn of<'a>(statuses: impl Iterator<Item = &'a Value>) -> Vec<CatchUp> {
        let items = |list: &'a Value| list.as_array().into_iter().flatten();
        let listed =
            statuses.flat_map(|status| items(&status["cores"])).flat_map(|core| items(&core["catch_ups"]));
        let mut nodes = BTreeMap::new();
        for part in listed.filter_map(|part| CatchUp::deserialize(part).ok()) {
            let sum = nodes.entry(part.node).or_insert(CatchUp { node: part.node, ..CatchUp::default() });
            sum.bytes_left = sum.bytes_left.saturating_add(part.bytes_left);
            sum.bytes_per_s = sum.bytes_per_s.saturating_add(part.bytes_per_s);
        }
        nodes.into_values().collect()
    }
}

impl fmt::Display for CatchUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} catches up: {} MiB left, ", self.node, self.bytes_left.div_ceil(1 << 20))?;
        match u64::try_from(self.bytes_per_s) {
            Ok(rate @ 1..) => {
                let tenths = rate.saturating_mul(10) >> 20;
                write!(f, "{}.{} MiB/s, ", tenths / 10, tenths % 10)?;
                match self.bytes_left.div_ceil(rate) {
                    seconds @ ..120 => write!(f, "about {seconds} s"),
                    seconds => write!(f, "about {} min", seconds / 60),
                }
            }
            // The first measurement has no rate, nor has a snapshot that waits for its turn.
            Ok(0) => write!(f, "no rate measured yet"),
            Err(_) => write!(f, "and that has grown lately"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn catch_up_is_the_sum_of_all_leaders() {
        let part = |node, mib: u64, mib_per_s: i64| CatchUp {
            node,
            bytes_left: mib << 20,
            bytes_per_s: mib_per_s << 19,
        };
        let statuses = [
            json!({"cores": [{"catch_ups": [part(3, 100, 30), part(4, 9, -1)]}, {"catch_ups": [part(5, 600, 2), part(6, 1, 0)]}]}),
            json!({"cores": [{"catch_ups": [part(3, 150, -5)]}]}),
            json!({"cores": [{}]}),
        ];
        let lines = [
            "node 3 catches up: 250 MiB left, 12.5 MiB/s, about 20 s",
            "node 4 catches up: 9 MiB left, and that has grown lately",
            "node 5 catches up: 600 MiB left, 1.0 MiB/s, about 10 min",
            "node 6 catches up: 1 MiB left, no rate measured yet",
        ];
        assert_eq!(Vec::from_iter(CatchUp::of(statuses.iter()).iter().map(CatchUp::to_string)), lines);
    }
}
