//! Keeps the keys whose values are lost out of a dump, with all their pieces.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use bytes::Bytes;
use engine_node::core::views::Export;
use engine_node::machine::redis::Kind;
use net::protocol::ScanItem;

use super::format::Record;
use crate::cli::database::Database;
use crate::cli::text;

/// Limit on the pieces of a collection that wait for its last one. A pipe cannot take them back if a later one is lost.
const HELD_BYTES_MAX: usize = 64 << 20;

/// An item of a page.
pub(in crate::cli) enum Found {
    Record(Record),
    /// No replica can read this key's value. Pieces of it may have come before.
    Lost((Database, Bytes)),
}

impl Found {
    /// Decodes an item of an [`Export`].
    pub fn exported(database: Database, ScanItem { key, value }: ScanItem) -> Option<Found> {
        let [kind, ends] = *value.data.first_chunk()?;
        if kind == Export::LOST {
            return Some(Found::Lost((database, key)));
        }
        let (kind, expiry_ms) = (Kind::numbered(kind)?, value.version);
        Some(Found::Record(Record { database, kind, ends, expiry_ms, key, value: value.data.slice(2..) }))
    }
}

#[derive(Default)]
pub(in crate::cli) struct Intact {
    lost: BTreeSet<(Database, Bytes)>,
    /// The unwritten pieces of the present key, and the size of all its pieces so far.
    held: (Vec<Record>, usize),
}

impl Intact {
    /// Returns the records to write. Fails if pieces of a lost key have been returned; after a [`Self::rewind`], it leaves that
    /// key out.
    pub fn take(&mut self, page: Vec<Found>) -> Result<Vec<Record>> {
        let mut records = Vec::with_capacity(page.len());
        for found in page {
            match found {
                Found::Lost(key) => {
                    let name = name_of(&key);
                    self.lost.insert(key);
                    if std::mem::take(&mut self.held).1 > HELD_BYTES_MAX {
                        bail!("no replica can read a part of {name}");
                    }
                }
                Found::Record(record) if self.lost.contains(&(record.database, record.key.clone())) => {}
                Found::Record(record) => {
                    let ((pieces, bytes), is_last) = (&mut self.held, record.ends & Export::LAST != 0);
                    *bytes = if is_last { 0 } else { *bytes + record.value.len() };
                    pieces.push(record);
                    if is_last || *bytes > HELD_BYTES_MAX {
                        records.append(pieces);
                    }
                }
            }
        }
        Ok(records)
    }

    /// Prepares for pages that begin again.
    pub fn rewind(&mut self) {
        self.held = Default::default();
    }

    /// Describes the keys that were left out.
    pub fn lost(&self) -> Vec<String> {
        self.lost.iter().map(name_of).collect()
    }
}

fn name_of((database, key): &(Database, Bytes)) -> String {
    format!("the key '{}' of {database}", text::printable(key))
}
