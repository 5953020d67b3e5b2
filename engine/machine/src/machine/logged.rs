//! Finds the values of an entry in its payload and in the log, so that the engine can refer to them instead of copying them.

use bytes::Bytes;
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

/// A bundled value from this size on is not copied.
const SHARED_BYTES_MIN: usize = 256;

/// Where the values of a batch are, besides in its writes.
pub(super) struct Sources<'a> {
    /// The places of the large entries in index order; `None` if the engine must not point into the log.
    places: Option<&'a [Place]>,
    /// See [`WriteSet::shared`](crate::store::WriteSet::shared).
    pub shared: Vec<Bytes>,
    logged: Vec<Logged>,
}

impl<'a> Sources<'a> {
    pub fn new(places: Option<&'a [Place]>) -> Self {
        Sources { places, shared: Vec::new(), logged: Vec::new() }
    }

    pub fn place_of(&self, entry: &MachineEntry) -> Option<&'a Place> {
        let places = self.places?;
        places.binary_search_by_key(&entry.index, |place| place.index).ok().map(|found| &places[found])
    }

    /// Returns the values in the log, if the engine may point there.
    pub fn logged(&self) -> Option<&[Logged]> {
        self.places.and(Some(&self.logged))
    }

    /// Adds the values of an entry that is no bundle. Its writes are those from position `first` on.
    pub fn add_entry(&mut self, entry: &MachineEntry, writes: &[Write<'_>], first: usize) {
        let payload = &entry.payload;
        if let Some(Write::Put { value, .. }) = writes.last()
            && value.len() > payload.len() / 8 * 7
            && payload.as_ptr_range().contains(&value.as_ptr())
        {
            self.shared.push(payload.slice_ref(value));
        }
        if let Some(place) = self.place_of(entry) {
            place.find_values(payload, writes, first, &mut self.logged);
        }
    }

    /// Makes room for the values of a bundle with this many puts.
    pub fn reserve(&mut self, payload: &[u8], puts: usize) {
        self.shared.reserve(puts.min(payload.len() / SHARED_BYTES_MIN));
        self.logged.reserve(puts.min(payload.len() / LOGGED_BYTES_MIN));
    }

    /// Adds a value in the payload of a bundle, which the write at position `write` stores.
    pub(crate) fn add_bundled(
        &mut self,
        payload: &Bytes,
        place: Option<&Place>,
        write: usize,
        value: &[u8],
        checksum: Checksum,
    ) {
        if value.len() >= SHARED_BYTES_MIN {
            self.shared.push(payload.slice_ref(value));
        }
        if let Some(place) = place.filter(|_| value.len() >= LOGGED_BYTES_MIN) {
            let crc32c = if checksum.is_known() { checksum.0 } else { wal::crc(value) };
            self.logged.extend(place.extent(payload, value, crc32c).map(|extent| Logged { write, extent }));
        }
    }
}

impl Place {
    /// Adds the large values to `logged` that the entry has written, from position `first` of `writes` on, if they are in
    /// its payload. A put has its whole record there. A program has the user's bytes among its arguments, if it has not
    /// computed them.
    fn find_values(&self, payload: &[u8], writes: &[Write<'_>], first: usize, logged: &mut Vec<Logged>) {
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
            let extent =
                in_payload.and_then(|part| self.extent(payload, part, self.checksum_of(payload, part)));
            logged.extend(extent.map(|extent| Logged { write: position, extent }));
        }
    }

    /// Returns the CRC32C of a part of the payload.
    fn checksum_of(&self, payload: &[u8], part: &[u8]) -> u32 {
        match part.as_ptr_range().end == payload.as_ptr_range().end {
            true => self.checksum.of_suffix(payload, payload.len() - part.len()),
            false => wal::crc(part),
        }
    }

    /// Returns the extent of a part of the payload.
    fn extent(&self, payload: &[u8], part: &[u8], crc32c: u32) -> Option<Extent> {
        let start = part.as_ptr().addr() - payload.as_ptr().addr();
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
