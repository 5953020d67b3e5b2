//! Young headers: a string in a value file gets a new header, and its data stay where they are.
//!
//! A young header does not hide the stored value, and keeps no file. A read looks up the stored value as usual, and replaces its
//! header. The flush does the same with the pointer that the key has by then, so the collector and the repair may move the data
//! in the meantime.
//!
//! Damaged tables must not stop flushes. If that pointer cannot be read any more, the flush takes the one that the key had when
//! the header came. Should the data have moved since and their old file be gone, the result is a damaged value, never a wrong one.
//!
//! Invariants:
//! - A key gets a young header only if it has no young value, and its stored pointer has the start of a string. So it has such
//!   a pointer to the same data until the header is stored.
//! - A young value of the key is newer than its young header, and hides it.
//! - A read takes the young header and the stored value from the same moment. It does not matter whether the header is
//!   stored by then.

use bytes::Bytes;

use super::renames::Renamed;
use super::{Key, Table, WRITE_OVERHEAD_BYTES, Young};
use crate::host::ring::OpenFile;
use crate::store::values::pointer::Pointer;
use crate::store::values::{Extent, FileId, Located, ValueRead, ValueStore};
use crate::store::{HEAD_KIND, HEADER_BYTES, Lookup, StoreError};

/// The header of a string. Its first byte is ignored, because the kind belongs to the data.
pub type Header = [u8; HEADER_BYTES];

/// A write of a string whose data are in a value file already.
#[derive(Clone, Debug)]
pub struct NewHeader {
    pub key: Key,
    pub header: Header,
    /// The key that has the data before the write set.
    pub origin: Key,
}

/// True if a key may be the origin of a [`NewHeader`]; of one for another key, if it `is_renamed`. Only the thread that
/// applies can rely on it.
pub fn takes_header(store: &impl ValueStore, key: &[u8], is_renamed: bool) -> Result<bool, StoreError> {
    let is_victim = |file: FileId| store.leases().victims().contains(&file);
    // Any new header of a young rename is another rename.
    if let Some(young) = store.renamed(key) {
        return Ok(!is_victim(young.pointer(key).extent.file));
    }
    if store.young_value(key).0.is_some() {
        return Ok(false);
    }
    let stored = store.stored_value(key)?;
    let pointer = stored.as_deref().and_then(|stored| Pointer::parse(key, stored));
    let string = pointer.filter(|it| it.has_start(key) && it.head[0] != HEAD_KIND);
    Ok(string.is_some_and(|it| !is_renamed || !is_victim(it.extent.file)))
}

/// Returns the pointers that the keys of new headers get, for [`Young::add_headers`].
pub fn pointers_of(store: &impl ValueStore, headers: &[NewHeader]) -> Result<Vec<Renamed>, StoreError> {
    headers.iter().map(|new| Renamed::of(store, new)).collect()
}

/// Returns a string, or its start, with another header.
pub fn with_header(value: &[u8], header: &Header) -> Bytes {
    [&value[..1], &header[1..], &value[HEADER_BYTES..]].concat().into()
}

/// Like [`with_header`], for a stored pointer. Returns `None` unless it has the start of a string.
pub fn pointer_with_header(key: &[u8], stored: &[u8], header: &Header) -> Option<Vec<u8>> {
    let Pointer { head, extent } = Pointer::parse(key, stored).filter(|it| it.has_start(key))?;
    Some(Pointer { head: &with_header(head, header), extent }.stored())
}

impl Table {
    /// Returns the headers that no write of this table hides.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &Header)> {
        let all = self.headers.iter().map(|(key, (header, _))| (&key[..], header));
        all.filter(|(key, _)| self.items.get(key).is_none())
    }

    /// Returns the pointer that a key had when it got its header.
    pub(crate) fn former_pointer(&self, key: &[u8]) -> Option<Bytes> {
        self.headers.get(key).map(|(_, pointer)| pointer.clone())
    }

    /// True if the table has any header, hidden or not.
    pub fn has_headers(&self) -> bool {
        !self.headers.is_empty()
    }
}

impl Young {
    /// Adds headers to the last write set. No table may have been frozen since. A header becomes a [rename](super::renames)
    /// unless the stored pointer of its key leads to its data.
    pub fn add_headers(&mut self, headers: &[NewHeader], pointers: Vec<Renamed>) {
        assert_eq!(headers.len(), pointers.len(), "each header has a pointer");
        for (NewHeader { key, header, origin }, pointer) in headers.iter().zip(pointers) {
            if key != origin || self.get(key).is_some() {
                self.active.add_rename(key, pointer);
                continue;
            }
            assert!(self.active.applied.is_some(), "a header belongs to a write set");
            self.active.bytes += WRITE_OVERHEAD_BYTES + key.len() + HEADER_BYTES + pointer.stored.len();
            self.active.headers.insert(key.clone(), (*header, pointer.stored));
        }
    }

    pub fn has_headers(&self) -> bool {
        self.active.has_headers() || self.has_frozen_headers()
    }

    /// True while stored values may change whose keys have no young value.
    pub fn has_frozen_headers(&self) -> bool {
        self.frozen.has_headers()
    }

    /// Returns the header that replaces that of the key's stored value.
    pub fn header(&self, key: &[u8]) -> Option<Header> {
        let (header, _) = self.active.headers.get(key).or_else(|| self.frozen.headers.get(key))?;
        self.get(key).is_none().then_some(*header)
    }

    /// Returns a stored value, or its start, with the young header of its key, if there is one.
    pub fn update(&self, key: &[u8], stored: Bytes) -> Bytes {
        self.header(key).map(|header| with_header(&stored, &header)).unwrap_or(stored)
    }

    /// Like [`Self::update`].
    pub fn update_lookup(&self, key: &[u8], stored: Lookup) -> Lookup {
        match stored {
            Lookup::Found(value) => Lookup::Found(self.update(key, value)),
            other => other,
        }
    }

    /// Like [`Self::update`].
    pub fn update_located(&self, key: &[u8], stored: Located) -> Located {
        match self.header(key) {
            Some(header) => updated(stored, header),
            None => stored,
        }
    }
}

fn updated(stored: Located, header: Header) -> Located {
    match stored {
        Located::Known(Lookup::Found(value)) => Located::Known(Lookup::Found(with_header(&value, &header))),
        Located::Known(other) => Located::Known(other),
        Located::InFile(read) => Located::InFile(Box::new(UpdatedRead { read, header })),
    }
}

/// The read of a stored value whose key has a young header.
struct UpdatedRead {
    read: Box<dyn ValueRead>,
    header: Header,
}

impl ValueRead for UpdatedRead {
    fn extent(&self) -> Extent {
        self.read.extent()
    }

    fn file(&self) -> Option<&OpenFile> {
        self.read.file()
    }

    fn header(&self) -> Option<Bytes> {
        self.read.header().map(|empty| with_header(&empty, &self.header))
    }

    fn finish(&self, data: &[u8]) -> Option<Bytes> {
        self.read.finish(data).map(|value| with_header(&value, &self.header))
    }

    fn is_value(&self) -> bool {
        self.read.is_value()
    }

    fn resume(&self, data: &[u8]) -> Located {
        updated(self.read.resume(data), self.header)
    }
}
