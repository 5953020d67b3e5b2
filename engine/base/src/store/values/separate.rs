//! The part of a flush that turns large values into pointers.

use std::collections::BTreeMap;
use std::ops::Range;

use raft::mutation::Mutation;

use super::ledger::Ledger;
use super::output::{self, Output};
use super::pointer::{self, Pointer};
use super::{Extent, ValueStore};
use crate::store::young::Table;
use crate::store::young::headers::pointer_with_header;
use crate::store::{StoreError, Write, start_bytes};
use crate::width::usize_of;

/// A table of young values, with pointers in place of the large ones.
pub struct Separated<'a> {
    table: &'a Table,
    /// For each write of the table, its part of `encoded`; empty if it has no pointer.
    pointers: Vec<Range<usize>>,
    encoded: Vec<u8>,
    /// The keys of the table's headers, with their new pointers.
    updated: Vec<(&'a [u8], Vec<u8>)>,
    /// True if the ledger has noted the table as a change.
    is_change: bool,
}

impl<'a> Separated<'a> {
    /// Returns the table as it is.
    pub fn unchanged(table: &'a Table) -> Separated<'a> {
        assert!(!table.has_headers(), "only a replica with pointers takes headers");
        Separated::empty(table)
    }

    fn empty(table: &'a Table) -> Separated<'a> {
        Separated { table, pointers: Vec::new(), encoded: Vec::new(), updated: Vec::new(), is_change: false }
    }

    /// Makes sure that the values in the log, and all others of at least `bytes_min`, are durable in files of the
    /// replica. The caller must store [`Self::writes`], and call [`Self::note_stored`], before it unlocks the ledger.
    pub fn of<S: ValueStore>(
        table: &'a Table,
        store: &S,
        ledger: &mut Ledger,
        bytes_min: usize,
    ) -> Result<Separated<'a>, StoreError> {
        let is_change = table.has_headers() || table.items().any(|(key, _)| pointer::may_point(key));
        if is_change {
            ledger.note_change();
        }
        ledger.advance(table.index());
        let mut separated = Separated { is_change, ..Separated::empty(table) };
        for (key, header) in table.headers() {
            let stored = match store.stored_value(key) {
                Err(StoreError::Corrupt { .. }) => {
                    table.former_pointer(key).inspect(|it| keep_file(ledger, key, it))
                }
                Ok(_) if Mutation::HeaderIgnoresMove.is_active() => table.former_pointer(key),
                // The ledger has this extent already.
                stored => stored?,
            };
            let pointer = stored.and_then(|stored| pointer_with_header(key, &stored, header));
            separated
                .updated
                .push((key, pointer.expect("a key keeps its pointer until its header is stored")));
        }
        table.renames().for_each(|(key, renamed)| keep_file(ledger, key, &renamed.stored));
        let (mut output, mut copied, mut linked) = (None::<Output<S>>, Vec::new(), BTreeMap::new());
        for (key, item) in table.items() {
            let start = separated.encoded.len();
            if let Some(data) = item.data().filter(|_| pointer::may_point(key)) {
                let logged = item.extent().filter(|Extent { file, .. }| {
                    *linked.entry(*file).or_insert_with(|| ledger.claim(*file) || store.link(*file))
                });
                let head_bytes =
                    start_bytes(key, data).filter(|bytes| *bytes < data.len() && store.keeps_starts());
                let head_bytes = head_bytes.unwrap_or(0);
                if let Some(extent) = logged {
                    let extent = without_head(extent, data, head_bytes);
                    ledger.add(extent.file, u64::from(extent.bytes));
                    let head = &data[..data.len() - usize_of(extent.bytes)];
                    Pointer { head, extent }.encode(&mut separated.encoded);
                } else if data.len() >= bytes_min.max(1) || pointer::is_ambiguous(key, data) {
                    let (head, rest) = data.split_at(head_bytes);
                    let extent = Output::append(&mut output, store, rest, wal::crc(rest))?;
                    Pointer { head, extent }.encode(&mut separated.encoded);
                    copied.push(extent);
                    if let Some(full) = output.take_if(|output| output.is_full(store)) {
                        full.seal_into(store, ledger)?;
                    }
                }
            }
            separated.pointers.push(start..separated.encoded.len());
        }
        output.map_or(Ok(()), |output| output.seal_into(store, ledger))?;
        for extent in copied {
            ledger.assert_in_use(extent.file);
            ledger.add(extent.file, u64::from(extent.bytes));
        }
        // Also without a new name: an earlier flush may have failed before it synced its names.
        if separated.has_pointers() {
            output::sync_names(store)?;
        }
        Ok(separated)
    }

    pub fn has_pointers(&self) -> bool {
        !self.encoded.is_empty()
    }

    /// Returns the pointer that the write at this position of the table has become, as it is stored.
    pub fn pointer(&self, position: usize) -> Option<&[u8]> {
        let part = self.pointers.get(position).filter(|part| !part.is_empty())?;
        Some(&self.encoded[part.clone()])
    }

    /// Returns the keys of the table's headers, with the pointers that they get.
    pub fn updated(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.updated.iter().map(|(key, pointer)| (*key, &pointer[..]))
    }

    /// Returns the writes to store: those of the table in key order, then those of its headers and renames.
    pub fn writes(&self) -> impl Iterator<Item = Write<'_>> {
        let writes =
            self.table.writes().enumerate().map(|(position, write)| match (write, self.pointer(position)) {
                (Write::Put { key, .. }, Some(value)) => Write::Put { key, value },
                _ => write,
            });
        let renamed = self.table.renames().map(|(key, renamed)| (key, &renamed.stored[..]));
        writes.chain(self.updated().chain(renamed).map(|(key, value)| Write::Put { key, value }))
    }

    /// Records the writes in the [catalog](super::catalog), now that they are stored.
    pub fn note_stored(&self, ledger: &mut Ledger) {
        if self.is_change {
            let omits_renames = Mutation::CatalogOmitsRenames.is_active();
            let count = if omits_renames { self.pointers.len() + self.updated.len() } else { usize::MAX };
            ledger.catalog.record(self.writes().take(count), true);
        }
    }
}

/// Keeps the file of a pointer that was young, if the replica still has it: the collector may have emptied it.
fn keep_file(ledger: &mut Ledger, key: &[u8], stored: &[u8]) {
    if let Some(Pointer { extent, .. }) = Pointer::parse(key, stored)
        && ledger.claim(extent.file)
    {
        ledger.add(extent.file, u64::from(extent.bytes));
    }
}

/// Returns the part of the extent of a value that follows its first `head_bytes`.
fn without_head(extent: Extent, value: &[u8], head_bytes: usize) -> Extent {
    let start = value.len() - usize_of(extent.bytes);
    let Some(cut @ 1..) = head_bytes.checked_sub(start) else { return extent };
    let crc32c = wal::Checksum(extent.crc32c).of_suffix(&value[start..], cut);
    let cut = u32::try_from(cut).expect("a header is short");
    Extent { offset: extent.offset + cut, bytes: extent.bytes - cut, crc32c, ..extent }
}

/// Writes one value into a durable file of its own, and returns its pointer.
pub fn copy<S: ValueStore>(store: &S, ledger: &mut Ledger, value: &[u8]) -> Result<Vec<u8>, StoreError> {
    let (mut output, mut pointer) = (None::<Output<S>>, Vec::new());
    let extent = Output::append(&mut output, store, value, wal::crc(value))?;
    output.map_or(Ok(()), |output| output.seal_into(store, ledger))?;
    ledger.add(extent.file, u64::from(extent.bytes));
    Pointer { head: &[], extent }.encode(&mut pointer);
    output::sync_names(store).map(|()| pointer)
}
