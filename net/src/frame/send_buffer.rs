//! Outgoing frames that refer to large values, so that a value is not copied for each connection.

use bytes::{Bytes, BytesMut};
use checksum::{Checksum, crc};

use super::{FrameKind, FrameTooLong, HEADER_BYTES, OpenHeader, write_shared};
use crate::types::RequestId;

/// A shorter piece is copied: that costs less than a separate element in a vectored write.
const SHARED_BYTES_MIN: usize = 2048;
/// The CPU itself prefetches the rest of a longer value.
const PREFETCHED_BYTES_MAX: usize = 4096;
/// The usual size of a request without its value.
const REQUEST_BYTES: usize = 256;
/// Size beyond which a buffer gives its memory back after a burst.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// A destination of frames.
pub trait FrameSink {
    /// Returns a buffer to append to. Its present content must not be changed.
    fn tail(&mut self) -> &mut BytesMut;

    /// Appends `piece`, if possible without copying it.
    fn share(&mut self, piece: &Bytes);
}

impl FrameSink for BytesMut {
    fn tail(&mut self) -> &mut BytesMut {
        self
    }

    fn share(&mut self, piece: &Bytes) {
        self.extend_from_slice(piece);
    }
}

/// Bytes to send: some copied, some shared.
#[derive(Debug, Default)]
pub struct SendBuffer {
    copied: BytesMut,
    /// Each shared piece, after the offset in `copied` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
    /// The frames without checksums: their start in `copied`, the position of their value in `shared`, and their header.
    unsealed: Vec<(usize, usize, OpenHeader)>,
}

impl SendBuffer {
    /// Returns the number of bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    /// True if there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory that the buffer keeps in use.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.copied.capacity() + self.shared_bytes
    }

    /// Appends a request whose payload is a key and a value. One with a long value needs [`SendBuffer::seal`].
    #[inline]
    pub(crate) fn push_request(
        &mut self,
        id: RequestId,
        meta: &[u8],
        key: &Bytes,
        value: &Bytes,
        limit: u32,
    ) -> Result<(), FrameTooLong> {
        if value.len() < SHARED_BYTES_MIN {
            let payload = [(key, Checksum::UNKNOWN), (value, Checksum::UNKNOWN)].into_iter();
            return write_shared(self, FrameKind::Request, id, meta, payload, limit);
        }
        let header = OpenHeader::new(FrameKind::Request, id, meta.len(), key.len() + value.len(), limit)?;
        self.unsealed.push((self.copied.len(), self.shared.len(), header));
        self.copied.extend_from_slice(&[0; HEADER_BYTES]);
        self.copied.extend_from_slice(meta);
        self.copied.extend_from_slice(key);
        self.share(value);
        self.prefetch_room();
        Ok(())
    }

    /// Starts to load the memory that the next request will be written to.
    #[inline]
    pub(crate) fn prefetch_room(&self) {
        cpu_cache::load_end(&self.copied, REQUEST_BYTES);
        // A client without long values never allocates these two.
        if self.unsealed.capacity() > 0 {
            cpu_cache::load_end(&self.shared, 1);
            cpu_cache::load_end(&self.unsealed, 1);
        }
    }

    /// Computes the checksums that [`Encoder::request_shared`](crate::protocol::Encoder::request_shared) has left out. Call
    /// it just before sending: the values are then still in the CPU's cache when the kernel copies them.
    pub fn seal(&mut self) {
        if self.unsealed.is_empty() {
            return;
        }
        cpu_cache::load_table(&self.shared);
        cpu_cache::load_table(&self.unsealed);
        let (start, first, _) = self.unsealed[0];
        cpu_cache::load_start(&self.copied[start..], PREFETCHED_BYTES_MAX);
        cpu_cache::load_start(&self.shared[first].1, PREFETCHED_BYTES_MAX);
        for (start, position, open) in self.unsealed.drain(..) {
            let (end, value) = &self.shared[position];
            let (header, body) =
                self.copied[start..*end].split_first_chunk_mut().expect("a frame has a header");
            // The CPU has room for only a few prefetches at once, so those of the next value are spread over this checksum.
            let next = self.shared.get(position + 1).map_or(&[][..], |(_, next)| next);
            let (lines, _) =
                next[..next.len().min(PREFETCHED_BYTES_MAX)].as_chunks::<{ cpu_cache::LINE_BYTES }>();
            let mut prefetches = lines.iter().map(|line| cpu_cache::load_line(line));
            *header = open.close(checksum::append_with(crc(body), value, || prefetches.next().unwrap_or(())));
            prefetches.for_each(drop);
        }
    }

    /// Returns the content in order. No piece is empty.
    ///
    /// # Panics
    /// If a request still needs [`SendBuffer::seal`].
    pub fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        assert!(self.unsealed.is_empty(), "seal the buffer before it is sent");
        let shared = self.shared.iter().map(|(offset, piece)| (*offset, &piece[..]));
        let mut start = 0;
        (shared.chain([(self.copied.len(), &[][..])]))
            .flat_map(move |(end, piece)| [&self.copied[std::mem::replace(&mut start, end)..end], piece])
            .filter(|piece| !piece.is_empty())
    }

    /// Seals the buffer, and returns the pieces for a vectored write.
    #[cfg(any(feature = "glommio", feature = "tokio"))]
    pub(crate) fn io_slices(&mut self) -> Vec<std::io::IoSlice<'_>> {
        self.seal();
        let mut slices = Vec::with_capacity(2 * self.shared.len() + 1);
        self.pieces().for_each(|piece| slices.push(std::io::IoSlice::new(piece)));
        slices
    }

    /// Removes the content.
    pub fn clear(&mut self) {
        if self.copied.capacity() > KEPT_BYTES_MAX {
            self.copied = BytesMut::new();
        }
        self.copied.clear();
        self.shared.clear();
        self.unsealed.clear();
        self.shared_bytes = 0;
    }
}

impl FrameSink for SendBuffer {
    fn tail(&mut self) -> &mut BytesMut {
        &mut self.copied
    }

    fn share(&mut self, piece: &Bytes) {
        if piece.len() < SHARED_BYTES_MIN {
            return self.copied.share(piece);
        }
        self.shared_bytes += piece.len();
        self.shared.push((self.copied.len(), piece.clone()));
    }
}

#[cfg(test)]
mod tests {
    use checksum::Checksum;

    use super::*;
    use crate::frame::{FrameDecoder, FrameError};
    use crate::peer::{GroupBody, GroupMessage, PeerEncoder, PeerEntry, decode_messages};

    fn entry(index: u8, length: usize) -> PeerEntry {
        let data = Bytes::from(vec![index; length]);
        PeerEntry { term: 1, index: index.into(), kind: 0, checksum: Checksum::of(&data), data }
    }

    fn encode(entries: Vec<PeerEntry>, buffer: &mut SendBuffer) -> FrameDecoder {
        let body = GroupBody::Append { prev_index: 0, prev_term: 0, entries, commit: 0, round: 1 };
        let message = GroupMessage { group: 1, from: 1, to: 2, term: 1, body, time_ms: None };
        PeerEncoder::new(1 << 20, 1 << 20).messages(&[message], buffer).unwrap();
        let mut decoder = FrameDecoder::new(1 << 20, 1 << 20);
        buffer.pieces().for_each(|piece| decoder.feed(piece));
        assert_eq!(decoder.buffered_bytes(), buffer.len());
        decoder
    }

    #[test]
    fn large_entries_are_not_copied_and_arrive_with_their_checksums() {
        let sent =
            vec![entry(1, 4097), entry(2, 3000), entry(3, 0), entry(4, 1500), entry(5, 7), entry(6, 9000)];
        let (mut buffer, mut messages) = (SendBuffer::default(), Vec::new());
        decode_messages(&encode(sent.clone(), &mut buffer).next_frame().unwrap().unwrap(), &mut messages)
            .unwrap();
        let GroupBody::Append { entries, .. } = &messages[0].body else { panic!("{messages:?}") };
        assert_eq!(*entries, sent);
        for (received, sent) in entries.iter().zip(&sent) {
            assert_eq!(received.checksum.0, sent.checksum.0);
            let is_shared = buffer.pieces().any(|piece| std::ptr::eq(piece, &sent.data[..]));
            assert_eq!(is_shared, sent.data.len() >= SHARED_BYTES_MIN);
        }
    }

    #[test]
    fn the_receiver_detects_data_that_changed_in_the_memory_of_the_sender() {
        let changed = PeerEntry { data: entry(2, 4096).data, ..entry(1, 4096) };
        let received = encode(vec![changed], &mut SendBuffer::default()).next_frame();
        assert!(matches!(received, Err(FrameError::BadBodyChecksum { .. })), "{received:?}");
    }
}
