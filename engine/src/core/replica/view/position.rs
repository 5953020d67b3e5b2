//! The positions of scans in views. They are the `start` and `next` of an ordinary scan request.
//!
//! ```text
//! open = 0x4000 u16 | first slot u16
//! page = 0x4001 u16 | node u64 | shard u32 | view u64 | last slot u16 | namespace u8 | slot u16 | key
//! ```
//!
//! Numbers are big-endian. No slot is as high as these markers, so a version without views refuses them as invalid.

use bytes::{Buf, BufMut, Bytes};
use net::slot::SLOT_COUNT;

use crate::machine::ScanPosition;

const OPEN: [u8; 2] = [0x40, 0x00];
const PAGE: [u8; 2] = [0x40, 0x01];

/// Returns the position that opens a view of a shard, from slot `first` to the end of the shard.
pub fn opening(first: u16) -> Bytes {
    [OPEN, first.to_be_bytes()].concat().into()
}

/// Returns the first slot of the view that this position opens; `None` for any other position.
pub(crate) fn opened_slot(wire: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(wire.strip_prefix(&OPEN)?.try_into().ok()?))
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
