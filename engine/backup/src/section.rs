//! The content of objects. A log object has its header in section 0, and the entries of each shard in the section with that
//! number. A part of a base has its rows in section 0.
//!
//! ```text
//! entry = index u64 | term u64 | kind u8 | length u32 | payload                  little-endian
//! row   = length u32 | stored key | length u32 | stored value
//! ```

use bytes::{Buf, BufMut, Bytes};
use engine_base::width::usize_of;
use raft::{Checksum, Entry, EntryKind, Index, Term};

use crate::Damage;
use crate::header::Header;

/// The section of a header, or of rows.
pub const MAIN: u32 = 0;
/// Spare capacity of an encoded section, so that sealing does not move it.
const SEAL_BYTES: usize = 16;

pub type Row = (Bytes, Bytes);

#[derive(Clone, Debug)]
pub enum Section {
    Header(Box<Header>),
    Entries(Vec<Entry>),
    Rows(Vec<Row>),
}

/// An object to store.
#[derive(Clone, Debug)]
pub struct Object {
    pub name: String,
    /// In the order of their numbers.
    pub sections: Vec<(u32, Section)>,
}

impl Section {
    pub fn encode(&self) -> Vec<u8> {
        let buffer = |bytes: usize| Vec::with_capacity(bytes + SEAL_BYTES);
        match self {
            Section::Header(header) => header.encode(),
            Section::Entries(entries) => {
                let mut out = buffer(entries.iter().map(entry_bytes).sum());
                for entry in entries {
                    out.put_u64_le(entry.index.0);
                    out.put_u64_le(entry.term.0);
                    out.put_u8(entry.kind.into());
                    put(&mut out, &entry.data);
                }
                out
            }
            Section::Rows(rows) => {
                let mut out = buffer(rows.iter().map(row_bytes).sum());
                rows.iter().flat_map(|(key, value)| [key, value]).for_each(|bytes| put(&mut out, bytes));
                out
            }
        }
    }
}

pub fn entry_bytes(entry: &Entry) -> usize {
    21 + entry.data.len()
}

pub(crate) fn row_bytes((key, value): &Row) -> usize {
    8 + key.len() + value.len()
}

/// Decodes entries, which follow each other without a gap.
pub fn entries(mut bytes: Bytes) -> Result<Vec<Entry>, Damage> {
    let mut entries: Vec<Entry> = Vec::new();
    while !bytes.is_empty() {
        let follows =
            |it: &Entry| entries.last().is_none_or(|last| last.index.0.checked_add(1) == Some(it.index.0));
        let entry = take_entry(&mut bytes).filter(follows).ok_or(Damage::Malformed)?;
        entries.push(entry);
    }
    Ok(entries)
}

pub fn rows(mut bytes: Bytes) -> Result<Vec<Row>, Damage> {
    let mut rows = Vec::new();
    while !bytes.is_empty() {
        rows.push(take(&mut bytes).zip(take(&mut bytes)).ok_or(Damage::Malformed)?);
    }
    Ok(rows)
}

fn take_entry(bytes: &mut Bytes) -> Option<Entry> {
    Some(Entry {
        index: Index(bytes.try_get_u64_le().ok().filter(|index| *index > 0)?),
        term: Term(bytes.try_get_u64_le().ok()?),
        kind: EntryKind::try_from(bytes.try_get_u8().ok()?).ok()?,
        data: take(bytes)?,
        checksum: Checksum::UNKNOWN,
    })
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).expect("it has come in a frame"));
    out.put_slice(bytes);
}

fn take(bytes: &mut Bytes) -> Option<Bytes> {
    let length = usize_of(bytes.try_get_u32_le().ok()?);
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ENTRY: &[u8] = b"\x07\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\x01\0\0\0x";

    #[test]
    fn sections_keep_their_form() {
        let read = entries(ENTRY.into()).unwrap();
        assert_eq!((read[0].index, read[0].term, &read[0].data[..]), (Index(7), Term(2), &b"x"[..]));
        assert_eq!((entry_bytes(&read[0]), &Section::Entries(read).encode()[..]), (ENTRY.len(), ENTRY));
        assert_eq!(Section::Rows(vec![("k".into(), "".into())]).encode(), b"\x01\0\0\0k\0\0\0\0");
        assert_eq!(entries(ENTRY.repeat(2).into()), Err(Damage::Malformed), "the index must grow");
    }

    proptest! {
        #[test]
        fn any_bytes_are_refused_or_read_exactly(bytes in prop::collection::vec(0..3_u8, 0..64)) {
            let read = [entries(bytes.clone().into()).map(Section::Entries), rows(bytes.clone().into()).map(Section::Rows)];
            for section in read.into_iter().flatten() {
                prop_assert_eq!(&section.encode(), &bytes);
            }
        }
    }
}
