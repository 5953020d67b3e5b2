//! The rows of one collection during one command.
//!
//! Changes stay here until [`Body::flush`]. A command that ends with an error reply has therefore changed nothing, and
//! one with many elements writes each page once.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::page::{Child, Page, Part};
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;
use crate::{BodyId, ROW_FORMAT};

/// Limit on the unchanged pages that are kept: the upper levels of a few trees, but not all that a long walk reads.
const RECENT_BYTES_MAX: usize = 4 << 20;
/// A command does not keep the first pages that it reads. Most commands read only one path, and that only once.
const UNKEPT_PAGES: usize = 6;
/// The memory of a kept or changed row, besides its bytes.
pub(super) const ROW_OVERHEAD_BYTES: usize = 128;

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
    /// The memory of `changes`, and what the command has counted for this body.
    changed_bytes: usize,
    held_bytes: usize,
}

#[derive(Debug)]
enum Change {
    Page(Page),
    Long(Bytes),
    Deleted,
}

impl Change {
    fn memory_bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES
            + match self {
                Change::Page(page) => page.size(),
                Change::Long(bytes) => bytes.len(),
                Change::Deleted => 0,
            }
    }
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
        self.count_memory(context).map(|()| page)
    }

    /// Announces that the children of an inner page will be read. Otherwise the command waits for the disk at each.
    pub(super) fn read_ahead(&self, context: &mut Context<'_>, inner: &Page) {
        if let (Some(id), Some(collections)) = (self.id, context.keyspace.collections()) {
            collections.prefetch_rows(id, &mut inner.all().map(|cell| Child::of(cell).row));
        }
    }

    /// Counts the kept and the changed rows as memory of the command.
    #[inline]
    pub(super) fn count_memory(&mut self, context: &mut Context<'_>) -> Result<(), Halt> {
        let bytes = self.changed_bytes + self.recent_bytes + self.recent.len() * ROW_OVERHEAD_BYTES;
        let before = std::mem::replace(&mut self.held_bytes, bytes);
        context.set_held(context.held().saturating_add(bytes).saturating_sub(before))
    }

    /// Frees the kept pages of a collection that the command will not read again.
    pub(crate) fn forget_pages(&mut self, context: &mut Context<'_>) -> Result<(), Halt> {
        (self.recent, self.recent_bytes) = Default::default();
        self.count_memory(context)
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
        self.change(row, Change::Page(page));
    }

    /// Stores a long key or value, and returns its row.
    pub(super) fn put_long(&mut self, bytes: &[u8]) -> u64 {
        let row = self.new_row();
        self.change(row, Change::Long([&[ROW_FORMAT], bytes].concat().into()));
        row
    }

    pub(super) fn delete(&mut self, row: u64) {
        if row > self.last_stored_row {
            self.changed_bytes -= self.changes.remove(&row).map_or(0, |old| old.memory_bytes());
        } else {
            self.change(row, Change::Deleted);
        }
    }

    fn change(&mut self, row: u64, change: Change) {
        self.changed_bytes += change.memory_bytes();
        self.changed_bytes -= self.changes.insert(row, change).map_or(0, |old| old.memory_bytes());
    }

    /// Writes the changes. `key` owns the body if it is new.
    pub(crate) fn flush(&mut self, context: &mut Context<'_>, key: &[u8]) -> Result<(), Halt> {
        if self.changes.is_empty() {
            return Ok(());
        }
        let namespace = context.namespace;
        let id = match self.id {
            Some(id) => id,
            None => *self.id.insert(context.collections()?.new_body(namespace, key)?),
        };
        for (row, change) in std::mem::take(&mut self.changes) {
            // From here on, the keyspace counts the row.
            self.changed_bytes -= change.memory_bytes();
            self.count_memory(context)?;
            let rows = context.collections()?;
            match change {
                Change::Page(page) => rows.put_row(id, row, page.into_bytes())?,
                Change::Long(bytes) => rows.put_row(id, row, bytes)?,
                Change::Deleted => rows.delete_row(id, row)?,
            }
        }
        Ok(())
    }
}
