//! The positions of scans in views. They are the `start` and `next` of an ordinary scan request.
//!
//! ```text
//! open   = 0x4000 u16 | first slot u16
//! page   = 0x4001 u16 | node u64 | shard u32 | view u64 | last slot u16 | namespace u8 | slot u16 | key
//! export = 0x4002 u16 | space u8 | length of the cursor u32 | cursor | page
//! cut    = 0x4003 u16 | first slot u16 | id of the cut u64
//! finish = 0x4004 u16 | page, whose key is a list of prepares
//! rows   = 0x4100 u16 | page, whose key is a stored key
//! ```
//!
//! Numbers are big-endian. No slot is as high as these markers, so a version without views refuses them as invalid.

use bytes::{Buf, BufMut, Bytes};
use net::slot::SLOT_COUNT;

use crate::cluster::backup::wire::MARKER;
use crate::machine::ScanPosition;
use crate::machine::directive::Space;
use crate::machine::transaction::Prepared;
use crate::width::usize_of;

const OPEN: [u8; 2] = [0x40, 0x00];
const PAGE: [u8; 2] = [0x40, 0x01];
const EXPORT: [u8; 2] = [0x40, 0x02];
const CUT: [u8; 2] = [0x40, 0x03];
const FINISH: [u8; 2] = [0x40, 0x04];
const ROWS: [u8; 2] = [MARKER, 0x00];

/// Returns the position that opens a view of a shard, from slot `first` to the end of the shard.
pub fn opening(first: u16) -> Bytes {
    [OPEN, first.to_be_bytes()].concat().into()
}

/// Like [`opening`], for one of the views of a cut. It does not wait for open transactions. It needs feature level 9.
pub fn opening_at_cut(first: u16, cut: u64) -> Bytes {
    [&CUT[..], &first.to_be_bytes(), &cut.to_be_bytes()].concat().into()
}

/// Returns the first slot of the view that this position opens, and its cut; `None` for any other position.
pub fn opened(wire: &[u8]) -> Option<(u16, Option<u64>)> {
    let (marker, rest) = wire.split_first_chunk::<2>()?;
    let (first, rest) = rest.split_first_chunk::<2>()?;
    let cut = match *marker {
        OPEN if rest.is_empty() => None,
        CUT => Some(u64::from_be_bytes(rest.try_into().ok()?)),
        _ => return None,
    };
    Some((u16::from_be_bytes(*first), cut))
}

/// The start of a page in an open view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    /// The node that holds the view.
    pub node: u64,
    /// The shard whose state it shows.
    pub shard: u32,
    /// The id of the view on the core of that shard.
    pub view: u64,
    /// The last slot of the shard when the view was opened.
    pub last_slot: u16,
    /// The namespace that the request for the page must name.
    pub namespace: u8,
    /// The first key of the page.
    pub start: ScanPosition,
}

impl Position {
    /// Encodes the position for a scan request.
    pub fn wire(&self) -> Bytes {
        let mut wire = PAGE.to_vec();
        wire.put_u64(self.node);
        wire.put_u32(self.shard);
        wire.put_u64(self.view);
        wire.put_u16(self.last_slot);
        wire.put_u8(self.namespace);
        wire.put_u16(self.start.slot);
        wire.put_slice(&self.start.key);
        wire.into()
    }

    /// Encodes the start of a page with all stored rows of the view, from this stored key on.
    pub fn rows_from(&self, key: Bytes) -> Bytes {
        let start = ScanPosition { slot: self.start.slot, key };
        [&ROWS[..], &Position { start, ..*self }.wire()].concat().into()
    }

    /// Encodes the request to finish these parts in the view. It needs feature level 9.
    pub fn finishing(&self, committed: &[Prepared]) -> Bytes {
        let start = ScanPosition { slot: self.start.slot, key: Prepared::encode(committed) };
        [&FINISH[..], &Position { start, ..*self }.wire()].concat().into()
    }

    /// Decodes a position. Returns `None` for the positions of other scans.
    pub fn of_wire(wire: &[u8]) -> Option<Position> {
        let mut rest = wire.strip_prefix(&PAGE)?;
        Some(Position {
            node: rest.try_get_u64().ok()?,
            shard: rest.try_get_u32().ok()?,
            view: rest.try_get_u64().ok()?,
            last_slot: rest.try_get_u16().ok().filter(|slot| *slot < SLOT_COUNT)?,
            namespace: rest.try_get_u8().ok()?,
            start: ScanPosition {
                slot: rest.try_get_u16().ok().filter(|slot| *slot < SLOT_COUNT)?,
                key: Bytes::copy_from_slice(rest),
            },
        })
    }
}

/// The start of a page with values of all kinds, in any space. It needs feature level 6.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// The view, the namespace and the first key. Outside of space 0, its slot is only the hash slot of the key.
    pub position: Position,
    /// 0 for sharded databases, 1 for one-shard databases, 2 for stored scripts and functions.
    pub space: u8,
    /// The start of the next piece of the first key, which is a collection; empty for the start of a key.
    pub cursor: Bytes,
}

impl Export {
    /// Bit in the second byte of an item: it is the first piece of its key.
    pub const FIRST: u8 = 1;
    /// Likewise, for the last piece.
    pub const LAST: u8 = 2;
    /// The first byte of an item without data: the value of its key is lost, and earlier pieces of it are void.
    pub const LOST: u8 = 0xFF;

    /// Returns the start of an export at a position in the sharded databases.
    pub fn start(position: Position) -> Export {
        Export { position, space: 0, cursor: Bytes::new() }
    }

    /// Returns the start of a namespace in the same view.
    pub fn at_start_of(&self, space: u8, namespace: u8) -> Export {
        let start = ScanPosition { slot: 0, key: Bytes::new() };
        Export { position: Position { namespace, start, ..self.position }, space, cursor: Bytes::new() }
    }

    /// Encodes the position for a scan request.
    pub fn wire(&self) -> Bytes {
        let mut wire = EXPORT.to_vec();
        wire.put_u8(self.space);
        wire.put_u32(u32::try_from(self.cursor.len()).unwrap_or(u32::MAX));
        wire.put_slice(&self.cursor);
        wire.put_slice(&self.position.wire());
        wire.into()
    }

    /// Decodes a position. Returns `None` for the positions of other scans.
    pub fn of_wire(wire: &[u8]) -> Option<Export> {
        let mut rest = wire.strip_prefix(&EXPORT)?;
        let space = rest.try_get_u8().ok().filter(|space| Space::numbered(*space).is_some())?;
        let cursor_bytes = usize_of(rest.try_get_u32().ok()?);
        let (cursor, page) = rest.split_at_checked(cursor_bytes)?;
        Some(Export { position: Position::of_wire(page)?, space, cursor: Bytes::copy_from_slice(cursor) })
    }
}

/// The start of a page of any form.
#[derive(Clone, Debug)]
pub enum PageStart {
    Strings(Position),
    Export(Export),
    Rows(Position),
    Finish(Position),
}

impl PageStart {
    pub fn of_wire(wire: &[u8]) -> Option<PageStart> {
        Position::of_wire(wire)
            .map(PageStart::Strings)
            .or_else(|| Export::of_wire(wire).map(PageStart::Export))
            .or_else(|| Position::of_wire(wire.strip_prefix(&ROWS)?).map(PageStart::Rows))
            .or_else(|| Position::of_wire(wire.strip_prefix(&FINISH)?).map(PageStart::Finish))
    }

    pub fn position(&self) -> &Position {
        let (PageStart::Strings(position)
        | PageStart::Rows(position)
        | PageStart::Finish(position)
        | PageStart::Export(Export { position, .. })) = self;
        position
    }

    pub fn position_mut(&mut self) -> &mut Position {
        let (PageStart::Strings(position)
        | PageStart::Rows(position)
        | PageStart::Finish(position)
        | PageStart::Export(Export { position, .. })) = self;
        position
    }
}
