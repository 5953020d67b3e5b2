//! Finds the values of an entry in the log, so that the engine can point to them.

use wal::Checksum;

use super::MachineEntry;
use super::command::{RECORD_HEADER_BYTES, decode};
use crate::store::Write;
use crate::store::values::{Extent, FileId, LOGGED_BYTES_MIN, Logged};

/// Where the payload of an entry is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The entry's index.
    pub index: u64,
    /// Its segment.
    pub file: FileId,
    /// The position of the payload in the segment.
    pub offset: u32,
    /// The checksum of the payload.
    pub checksum: Checksum,
}

impl Place {
    /// Returns the place of an entry among places in index order.
    pub(super) fn of<'a>(places: &'a [Place], entry: &MachineEntry) -> Option<&'a Place> {
        places.binary_search_by_key(&entry.index, |place| place.index).ok().map(|found| &places[found])
    }

    /// Adds the large values to `logged` that the entry has written, from position `first` of `writes` on, if they are in
    /// its payload. A put has its whole record there. A program has the user's bytes among its arguments, if it has not
    /// computed them.
    pub(super) fn find_values(
        &self,
        payload: &[u8],
        writes: &[Write<'_>],
        first: usize,
        logged: &mut Vec<Logged>,
    ) {
        let mut arguments = None;
        for (position, write) in writes.iter().enumerate().skip(first) {
            let Write::Put { value, .. } = *write else { continue };
            if value.len() < LOGGED_BYTES_MIN {
                continue;
            }
            let in_payload = if payload.as_ptr_range().contains(&value.as_ptr()) {
                Some(value)
            } else {
                let arguments: &Vec<&[u8]> = arguments.get_or_insert_with(|| large_arguments(payload));
                arguments.binary_search(&&value[RECORD_HEADER_BYTES..]).ok().map(|found| arguments[found])
            };
            let extent = in_payload.and_then(|part| self.extent(payload, part));
            logged.extend(extent.map(|extent| Logged { write: position, extent }));
        }
    }

    /// Returns the extent of a part of the payload.
    fn extent(&self, payload: &[u8], part: &[u8]) -> Option<Extent> {
        let start = part.as_ptr().addr() - payload.as_ptr().addr();
        let crc32c = match start + part.len() == payload.len() {
            true => self.checksum.of_suffix(payload, start),
            false => crc32c::crc32c(part),
        };
        let offset = self.offset.checked_add(u32::try_from(start).ok()?)?;
        Some(Extent { file: self.file, offset, bytes: u32::try_from(part.len()).ok()?, crc32c })
    }
}

/// Returns the arguments of a program that may be large values, sorted.
fn large_arguments(payload: &[u8]) -> Vec<&[u8]> {
    let program = decode(payload).ok().and_then(|command| command.program);
    let arguments =
        program.iter().flat_map(|program| program.commands()).flat_map(|(_, arguments)| arguments);
    let mut large: Vec<_> =
        arguments.filter(|argument| argument.len() + RECORD_HEADER_BYTES >= LOGGED_BYTES_MIN).collect();
    large.sort_unstable();
    large
}
