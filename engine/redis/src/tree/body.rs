//! The rows of one collection during one command.
//!
//! Changes stay here until [`Body::flush`]. A command that ends with an error reply has therefore changed nothing, and
//! one with many elements writes each page once.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::page::{Page, Part};
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;
use crate::{BodyId, ROW_FORMAT};

/// Limit on the unchanged pages that are kept: the upper levels of a few trees, but not all that a long walk reads.
const RECENT_BYTES_MAX: usize = 4 << 20;
/// A command does not keep the first pages that it reads. Most commands read only one path, and that only once.
const UNKEPT_PAGES: usize = 6;

/// The rows of a collection. Their numbers begin at 1 and are not used again.
#[derive(Debug, Default)]
pub(crate) struct Body {
    /// `None` until the first row is stored.
    pub(crate) id: Option<BodyId>,
    /// The highest row number so far.
    pub(crate) last_row: u64,
    /// `last_row` before this command.
    last_stored_row: u64,
    changes: BTreeMap<u64, Change>,
    recent: BTreeMap<u64, Page>,
    recent_bytes: usize,
    pages_read: usize,
}

#[derive(Debug)]
enum Change {
    Page(Page),
    Long(Bytes),
    Deleted,
}

impl Body {
    pub(crate) fn stored(id: BodyId, last_row: u64) -> Body {
        Body { id: Some(id), last_row, last_stored_row: last_row, ..Body::default() }
    }

    /// Returns a row as the keyspace has it.
    pub(crate) fn read(&self, context: &mut Context<'_>, row: u64) -> Result<Bytes, Halt> {
        let found = match self.id {
            Some(id) => context.collections()?.row(id, row)?,
            None => None,
        };
        let found = found.filter(|record| record.first() == Some(&ROW_FORMAT));
        found.ok_or_else(|| damaged(context, "a row of a collection is missing, or has an unknown format"))
    }

    /// Returns a page, which has at least one cell.
    pub(super) fn page(&mut self, context: &mut Context<'_>, row: u64) -> Result<Page, Halt> {
        if let Some(Change::Page(page)) = self.changes.get(&row) {
            return Ok(page.clone());
        }
        if let Some(page) = self.recent.get(&row) {
            return Ok(page.clone());
        }
        let bytes = self.read(context, row)?;
        let page = Page::decode(bytes).filter(|page| page.count() > 0);
        let page = page.ok_or_else(|| damaged(context, "a page of a collection is malformed"))?;
        self.pages_read += 1;
        if self.pages_read <= UNKEPT_PAGES {
            return Ok(page);
        }
        if self.recent_bytes > RECENT_BYTES_MAX {
            (self.recent, self.recent_bytes) = Default::default();
        }
        self.recent_bytes += page.size();
        self.recent.insert(row, page.clone());
        Ok(page)
    }

    /// Returns all bytes of a key or a value that lies in `page`.
    pub(super) fn whole(
        &self,
        context: &mut Context<'_>,
        page: &Bytes,
        part: Part<'_>,
    ) -> Result<Bytes, Halt> {
        let Some(row) = part.row else {
            return Ok(page.slice_ref(part.bytes));
        };
        let record = match self.changes.get(&row) {
            Some(Change::Long(record)) => record.clone(),
            _ => self.read(context, row)?,
        };
        Ok(record.slice(1..))
    }

    pub(super) fn new_row(&mut self) -> u64 {
        self.last_row += 1;
        self.last_row
    }

    pub(super) fn put_page(&mut self, row: u64, page: Page) {
        self.changes.insert(row, Change::Page(page));
    }

    /// Stores a long key or value, and returns its row.
    pub(super) fn put_long(&mut self, bytes: &[u8]) -> u64 {
        let row = self.new_row();
        self.changes.insert(row, Change::Long([&[ROW_FORMAT], bytes].concat().into()));
        row
    }

    pub(super) fn delete(&mut self, row: u64) {
        if row > self.last_stored_row {
            self.changes.remove(&row);
        } else {
            self.changes.insert(row, Change::Deleted);
        }
    }

    /// Writes the changes. `key` owns the body if it is new.
    pub(crate) fn flush(&mut self, context: &mut Context<'_>, key: &[u8]) -> Result<(), Halt> {
        if self.changes.is_empty() {
            return Ok(());
        }
        let namespace = context.namespace;
        let rows = context.collections()?;
        let id = match self.id {
            Some(id) => id,
            None => *self.id.insert(rows.new_body(namespace, key)?),
        };
        for (row, change) in std::mem::take(&mut self.changes) {
            match change {
                Change::Page(page) => rows.put_row(id, row, page.into_bytes())?,
                Change::Long(bytes) => rows.put_row(id, row, bytes)?,
                Change::Deleted => rows.delete_row(id, row)?,
            }
        }
        Ok(())
    }
}
