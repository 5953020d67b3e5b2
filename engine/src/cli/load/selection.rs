//! The options that load only some keys of a file.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::shown;
use crate::cli::database::{Database, Space};

/// Options that select keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
pub(super) struct Selection {
    /// Load only keys of this sharded namespace of a dump, or of this database of a snapshot. Any selection leaves out
    /// scripts and functions.
    #[arg(long, value_name = "NAMESPACE")]
    from_namespace: Option<u8>,
    /// Load only keys of the Redis database with the number --from-namespace, by default 0.
    #[arg(long)]
    from_one_shard: bool,
    /// Load only keys with this prefix; repeat this option, or add --key, for more.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Load only this key; repeat this option, or add --prefix, for more.
    #[arg(long)]
    key: Vec<OsString>,
}

impl Selection {
    pub fn of(Database { space, namespace }: Database) -> Selection {
        Selection {
            from_namespace: Some(namespace),
            from_one_shard: space == Space::OneShard,
            ..Selection::default()
        }
    }

    /// Returns the selected database, or `Err` if the options select single keys.
    pub fn only_database(&self) -> Result<Option<u8>, ()> {
        let whole = Selection { from_namespace: self.from_namespace, ..Selection::default() };
        if *self == whole { Ok(self.from_namespace) } else { Err(()) }
    }

    /// True if no option is given.
    pub fn is_everything(&self) -> bool {
        *self == Selection::default()
    }

    /// True if a key of the database with this space and number is selected. The databases of a snapshot have no space.
    pub fn has(&self, space: Option<Space>, number: u64, name: &[u8]) -> bool {
        let wanted_space = if self.from_one_shard { Space::OneShard } else { Space::Sharded };
        if let Some(wanted) = self.from_namespace.or(self.from_one_shard.then_some(0))
            && (number != u64::from(wanted) || space.is_some_and(|space| space != wanted_space))
        {
            return false;
        }
        (self.prefix.is_empty() && self.key.is_empty())
            || self.prefix.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
            || self.key.iter().any(|key| name == key.as_bytes())
    }

    /// Returns the options, as the end of "the load began …".
    pub fn options(&self) -> String {
        if self.is_everything() {
            return "without a selection of keys".to_owned();
        }
        let mut options =
            Vec::from_iter(self.from_namespace.map(|number| format!("--from-namespace {number}")));
        options.extend(self.from_one_shard.then(|| "--from-one-shard".to_owned()));
        options.extend(self.prefix.iter().map(|prefix| format!("--prefix {}", shown(prefix.as_bytes()))));
        options.extend(self.key.iter().map(|key| format!("--key {}", shown(key.as_bytes()))));
        format!("with {}", options.join(" "))
    }
}
