//! What the check of a file has found in it, as `--dry-run` prints it.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::json;

use super::part::Part;
use crate::cli::backup::time::now_ms;
use crate::cli::database::{Database, Space};
use crate::cli::dump::format::Origin;
use crate::cli::{Output, text};

#[derive(Debug, Default)]
pub(super) struct Contents {
    pub created_ms: Option<u64>,
    pub origin: Option<Origin>,
    /// The number of keys that a load would write to each database.
    databases: BTreeMap<Database, u64>,
    /// The database of the collection that has begun. It counts at its end, because it may be abandoned.
    open: Option<Database>,
    expired: u64,
    unselected: u64,
    scripts: u64,
    libraries: u64,
}

impl Contents {
    pub fn count(&mut self, part: &Part) {
        match part {
            Part::String(key, _) | Part::Begin(key) if key.expiry_ms != 0 && key.expiry_ms <= now_ms() => {
                self.expired += 1;
            }
            Part::String(key, _) => *self.databases.entry(key.database).or_default() += 1,
            Part::Begin(key) => self.open = Some(key.database),
            Part::Elements(_) => {}
            Part::End => {
                if let Some(database) = self.open.take() {
                    *self.databases.entry(database).or_default() += 1;
                }
            }
            Part::Abandon => self.open = None,
            Part::Unselected => self.unselected += 1,
            Part::Script(_) => self.scripts += 1,
            Part::Library(_) => self.libraries += 1,
        }
    }

    /// Fails if keys would go into a database that does not exist.
    pub fn check_databases(&self) -> Result<()> {
        self.databases.keys().try_for_each(|database| database.checked().map(drop))
    }

    /// Prints the description. `unsupported` is the number of parts of a snapshot that cannot be imported.
    pub fn print(&self, output: Output, unsupported: u64) {
        let Contents { created_ms, expired, unselected, scripts, libraries, .. } = *self;
        let keys: u64 = self.databases.values().sum();
        if output == Output::Json {
            let databases = Vec::from_iter(self.databases.iter().map(|(database, keys)| {
                let one_shard = database.space == Space::OneShard;
                json!({ "namespace": database.namespace, "one_shard": one_shard, "keys": keys })
            }));
            let report = json!({
                "created_ms": created_ms, "cluster": self.origin, "databases": databases, "keys": keys,
                "expired": expired, "unselected": unselected, "scripts": scripts, "libraries": libraries,
                "unsupported": unsupported,
            });
            println!("{report}");
            return;
        }
        let time = created_ms.map(|ms| format!("{} UTC", text::utc(ms)));
        let nodes = self.origin.as_ref().map(|origin| text::printable(origin.nodes.join(", ").as_bytes()));
        println!("time: {}", time.as_deref().unwrap_or("unknown"));
        println!("cluster: {}", nodes.as_deref().unwrap_or("unknown"));
        for (database, keys) in &self.databases {
            println!("{database}: {keys} keys");
        }
        let others = text::further_counts(&[
            (scripts, "script", "scripts"),
            (libraries, "library", "libraries"),
            (expired, "expired key", "expired keys"),
            (unselected, "key not selected", "keys not selected"),
            (unsupported, "part that cannot be imported", "parts that cannot be imported"),
        ]);
        println!("the file is intact: {keys} keys to load{others}");
    }
}
