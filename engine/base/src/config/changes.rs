//! Compares two configurations of a node, and determines which changes a running node can apply.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use toml::{Table, Value};

use super::Config;

/// Keys that take effect when the configuration is reloaded; all others need a restart.
const LIVE: &[&str] = &[
    "cluster.moves_max",
    "cluster.replace_after_s",
    "limits.connections_max",
    "limits.request_timeout_ms",
    "log.level",
    "raft.slow_write_ms",
    "snapshot.interval_s",
    "snapshot.receive_bytes_per_s",
    "snapshot.send_bytes_per_s",
    "snapshot.threshold_bytes",
    "storage.compare_interval_s",
];

/// The file of a configuration, and its content. The content may include passwords, so it is never shown.
#[derive(Clone, Default)]
pub struct Origin {
    /// The file.
    pub path: PathBuf,
    pub(super) table: Table,
    pub(super) remarks: Vec<String>,
}

impl fmt::Debug for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Origin").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The keys that differ between two configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Keys that a running node applies.
    pub live: Vec<String>,
    /// Keys that need a restart.
    pub restart: Vec<String>,
}

impl Config {
    /// Returns the keys whose values differ between this configuration and a newer one.
    pub fn changes(&self, newer: &Config) -> Changes {
        let mut keys = BTreeSet::new();
        differing("", &self.origin.table, &newer.origin.table, &mut keys);
        let (live, restart) = keys.into_iter().partition(|key| LIVE.contains(&key.as_str()));
        Changes { live, restart }
    }

    /// Returns whether the file has chosen the rate for sending snapshots, and that for receiving them.
    pub fn has_snapshot_rates(&self) -> (bool, bool) {
        let is_written =
            |key: &str| self.origin.table.get("snapshot").is_some_and(|it| it.get(key).is_some());
        (is_written("send_bytes_per_s"), is_written("receive_bytes_per_s"))
    }
}

fn differing(section: &str, old: &Table, new: &Table, found: &mut BTreeSet<String>) {
    let empty = Table::new();
    for name in old.keys().chain(new.keys()) {
        let key = if section.is_empty() { name.clone() } else { format!("{section}.{name}") };
        match (old.get(name), new.get(name)) {
            (old, new) if old == new => {}
            (Some(Value::Table(old)), Some(Value::Table(new))) => differing(&key, old, new, found),
            // A missing section has the default values.
            (Some(Value::Table(old)), None) => differing(&key, old, &empty, found),
            (None, Some(Value::Table(new))) => differing(&key, &empty, new, found),
            _ => {
                found.insert(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn changed_keys_are_sorted_into_live_and_restart() {
        let shipped = include_str!("../../../../ringkv.toml");
        let parse = |text: &str| Config::parse(text, Path::new("ringkv.toml")).expect("a configuration");
        let old = parse(shipped);
        assert_eq!(old.changes(&parse(&format!("# said differently\n{shipped}"))), Changes::default());
        let level = shipped.replace("level = \"info\"", "level = \"debug\"");
        assert_eq!(old.changes(&parse(&level)).live, ["log.level"]);
        let id = shipped.replace("id = \"local\"", "id = \"other\"");
        assert_eq!(
            old.changes(&parse(&id)),
            Changes { live: Vec::new(), restart: vec!["cluster.id".to_owned()] }
        );
    }

    #[test]
    fn every_live_key_exists() {
        let text = include_str!("../../../../ringkv.toml").replace("# send_bytes", "send_bytes");
        let shipped: Table = text.replace("# receive_bytes", "receive_bytes").parse().expect("TOML");
        for key in LIVE {
            let (section, name) = key.split_once('.').expect("a section and a name");
            assert!(shipped[section].get(name).is_some(), "{key} is not in the shipped configuration");
        }
    }
}
