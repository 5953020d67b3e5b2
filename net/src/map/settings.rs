//! What a cluster map holds beside nodes, shards and users.
//!
//! In messages, files, log entries and the digest of a map, each of these is an **entry** among the users. Its name begins with
//! a colon, which no user's name does, and its rules are the value as text. Only this module knows that form.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ClusterMap, NodeInfo, ShardInfo, UserInfo};
use crate::version::Level;

const PREFIX: char = ':';
const REPLICAS: &str = "replicas";
const REMOVED_NODES: &str = "removed-nodes";
const BACKUP: &str = "backup";

/// The settings and records of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The settings that are not at their default, as the operator wrote them.
    pub values: BTreeMap<String, String>,
    /// The number of replicas that the operator has chosen.
    pub replicas: Option<u32>,
    /// The nodes that have left the cluster.
    pub removed_nodes: BTreeSet<u64>,
    /// The last backup process.
    pub backup: Option<BackupRecord>,
}

/// The record of a backup process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRecord {
    /// The epoch in which the process has registered.
    pub owner: u64,
    /// Its registration in JSON. The text counts for the digest of the map, and versions write different fields.
    pub registration: String,
}

/// A new value for one part of [`Settings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingChange {
    /// Sets one of [`Settings::values`].
    Value {
        /// The setting.
        name: String,
        /// `None` restores the default.
        text: Option<String>,
    },
    /// Sets [`Settings::replicas`].
    Replicas(u32),
    /// Sets [`Settings::removed_nodes`].
    RemovedNodes(BTreeSet<u64>),
    /// Sets [`Settings::backup`].
    Backup(Option<BackupRecord>),
}

impl SettingChange {
    /// Decodes an entry, or its removal. Returns `None` for a user.
    #[must_use]
    pub fn of_entry(name: &str, entry: Option<&UserInfo>) -> Option<SettingChange> {
        let (name, text) = (name.strip_prefix(PREFIX)?, entry.map(|entry| entry.rules.as_str()));
        let typed = match name {
            REPLICAS => text.and_then(|text| text.parse().ok()).map(SettingChange::Replicas),
            REMOVED_NODES => text
                .and_then(|text| text.split(',').map(|id| id.parse().ok()).collect::<Option<_>>())
                .map(SettingChange::RemovedNodes),
            BACKUP => Some(SettingChange::Backup(
                entry.map(|entry| BackupRecord { owner: entry.created, registration: entry.rules.clone() }),
            )),
            _ => None,
        };
        typed.or_else(|| Some(SettingChange::Value { name: name.to_owned(), text: text.map(str::to_owned) }))
    }

    /// Returns the name of the setting, and its new value as text.
    #[must_use]
    pub fn text(&self) -> (&str, Option<String>) {
        match self {
            SettingChange::Value { name, text } => (name, text.clone()),
            SettingChange::Replicas(count) => (REPLICAS, Some(count.to_string())),
            SettingChange::RemovedNodes(nodes) => {
                let ids = nodes.iter().map(u64::to_string);
                (REMOVED_NODES, (!nodes.is_empty()).then(|| ids.collect::<Vec<_>>().join(",")))
            }
            SettingChange::Backup(record) => (BACKUP, record.as_ref().map(|it| it.registration.clone())),
        }
    }

    /// Returns the name of the entry, and the entry unless it is removed.
    #[must_use]
    pub fn entry(&self) -> (String, Option<UserInfo>) {
        let created = if let SettingChange::Backup(Some(record)) = self { record.owner } else { 0 };
        let (name, text) = self.text();
        (format!("{PREFIX}{name}"), text.map(|rules| UserInfo { created, rules }))
    }
}

impl Settings {
    /// Stores a new value.
    pub fn apply(&mut self, change: SettingChange) {
        match change {
            SettingChange::Value { name, text: Some(text) } => drop(self.values.insert(name, text)),
            SettingChange::Value { name, text: None } => drop(self.values.remove(&name)),
            SettingChange::Replicas(count) => self.replicas = Some(count),
            SettingChange::RemovedNodes(nodes) => self.removed_nodes = nodes,
            SettingChange::Backup(record) => self.backup = record,
        }
    }

    /// Encodes the settings as entries.
    pub fn entries(&self) -> impl Iterator<Item = (String, UserInfo)> {
        let Settings { values, replicas, removed_nodes, backup } = self.clone();
        let values = values.into_iter().map(|(name, text)| SettingChange::Value { name, text: Some(text) });
        let records = [SettingChange::RemovedNodes(removed_nodes), SettingChange::Backup(backup)];
        values.chain(replicas.map(SettingChange::Replicas)).chain(records).filter_map(|change| {
            let (name, entry) = change.entry();
            Some((name, entry?))
        })
    }

    /// Decodes the entries of a map, and returns its users and its settings.
    #[must_use]
    pub fn split(mut entries: BTreeMap<String, UserInfo>) -> (BTreeMap<String, UserInfo>, Settings) {
        let mut settings = Settings::default();
        entries.retain(|name, entry| {
            SettingChange::of_entry(name, Some(entry)).map(|it| settings.apply(it)).is_none()
        });
        (entries, settings)
    }
}

impl ClusterMap {
    /// Returns the users and the settings as they are stored and sent.
    #[must_use]
    pub fn entries(&self) -> BTreeMap<String, UserInfo> {
        let mut entries = (*self.users).clone();
        entries.extend(self.settings.entries());
        entries
    }
}

/// A map in JSON.
#[derive(Serialize, Deserialize)]
struct StoredMap<'a> {
    epoch: u64,
    nodes: Cow<'a, [NodeInfo]>,
    shards: Cow<'a, [ShardInfo]>,
    #[serde(default, skip_serializing_if = "Level::is_lowest")]
    level: Level,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    users: BTreeMap<String, UserInfo>,
}

impl Serialize for ClusterMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (nodes, shards) = (Cow::from(&self.nodes), Cow::from(&self.shards));
        StoredMap { epoch: self.epoch, nodes, shards, level: self.level, users: self.entries() }
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ClusterMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ClusterMap, D::Error> {
        let StoredMap { epoch, nodes, shards, level, users } = StoredMap::deserialize(deserializer)?;
        let (users, settings) = Settings::split(users);
        let (nodes, shards) = (nodes.into_owned(), shards.into_owned());
        Ok(ClusterMap { epoch, nodes, shards, level, users: Arc::new(users), settings: Arc::new(settings) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_stored_among_the_users() {
        let stored = concat!(
            r#"{"epoch":9,"nodes":[],"shards":[],"level":9,"users":{"1":{"created":2,"rules":"on"},"#,
            r#"":backup":{"created":7,"rules":"{}"},":removed-nodes":{"created":0,"rules":"4,15"},"#,
            r#"":replicas":{"created":0,"rules":"2"},":split-bytes":{"created":0,"rules":"1GiB"},"#,
            r#""app":{"created":3,"rules":"on"}}}"#
        );
        let map: ClusterMap = serde_json::from_str(stored).unwrap();
        let settings = Settings {
            values: [("split-bytes".to_owned(), "1GiB".to_owned())].into(),
            replicas: Some(2),
            removed_nodes: [4, 15].into(),
            backup: Some(BackupRecord { owner: 7, registration: "{}".to_owned() }),
        };
        assert_eq!((&*map.settings, map.users.len()), (&settings, 2));
        assert_eq!(serde_json::to_string(&map).unwrap(), stored);
    }
}
