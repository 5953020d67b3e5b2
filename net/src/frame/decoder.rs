//! Turns received bytes into frames, without copying them.
//!
//! A socket reads directly into [`FrameDecoder::unfilled`], and frames are split off the front. Buffers start short
//! and double whenever a read fills one, so that a thousand idle connections do not cost as much as a thousand busy
//! ones. Only the start of a frame that does not fit into the rest of its buffer is copied.

use super::receive_buffer::ReceiveBuffer;
use super::{Frame, FrameError, HEADER_BYTES, Header};
use bytes::Bytes;
use checksum::crc;

/// Lower limit on the room in a new buffer.
const BUFFER_BYTES_MIN: usize = 16 * 1024;
/// Lower limit on the room for a read of unknown length: a value of 4 KiB fits.
const READ_BYTES_MIN: usize = 5 * 1024;

/// Turns a stream of bytes into frames. Fill it (`unfilled` + `advance`, or `feed`), then call `next_frame`
/// until it returns `None`.
#[derive(Debug)]
pub struct FrameDecoder {
    /// The bytes that are received and not returned yet.
    buffer: ReceiveBuffer,
    /// Header of the frame at the front, once it is complete and checked.
    header: Option<Header>,
    /// Length of the next buffer, up to `buffer_bytes_max`.
    buffer_bytes: usize,
    buffer_bytes_max: usize,
    frame_bytes_max: u32,
    failed: Option<FrameError>,
}

impl FrameDecoder {
    /// Creates a decoder that reads into buffers of up to `buffer_bytes_max` (longer for a longer frame) and
    /// refuses frames whose body is over `frame_bytes_max`.
    #[must_use]
    pub fn new(buffer_bytes_max: usize, frame_bytes_max: u32) -> FrameDecoder {
        FrameDecoder {
            buffer: ReceiveBuffer::default(),
            header: None,
            buffer_bytes: BUFFER_BYTES_MIN,
            buffer_bytes_max: buffer_bytes_max.max(BUFFER_BYTES_MIN),
            frame_bytes_max,
            failed: None,
        }
    }

    /// Changes the limit on a frame's body, from the next frame on.
    pub fn set_frame_bytes_max(&mut self, frame_bytes_max: u32) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Returns the number of received bytes that were not returned in a frame yet.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.received().len()
    }

    /// Returns the memory that the decoder keeps in use. An incomplete frame counts with its announced length.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.buffer.memory_bytes()
    }

    /// Frees a long buffer that contains no data, and starts again with a short one.
    pub fn shrink(&mut self) {
        if self.buffered_bytes() == 0 && self.memory_bytes() > BUFFER_BYTES_MIN {
            (self.buffer, self.buffer_bytes) = (ReceiveBuffer::default(), BUFFER_BYTES_MIN);
        }
    }

    /// Leaves an empty buffer to the thread's other connections, while it is still in the CPU's cache. A buffer that has
    /// grown stays until [`FrameDecoder::shrink`].
    #[cfg(feature = "glommio")]
    pub(crate) fn rest(&mut self) {
        let is_short = (BUFFER_BYTES_MIN..2 * BUFFER_BYTES_MIN).contains(&self.memory_bytes());
        if self.buffered_bytes() == 0 && is_short && self.buffer.rewind() {
            std::mem::take(&mut self.buffer).retire();
        }
    }

    /// Returns room to read into; never empty. It may hold old data. Call [`FrameDecoder::advance`] afterwards.
    pub fn unfilled(&mut self) -> &mut [u8] {
        let filled = self.buffered_bytes();
        let missing = self.header.map_or(0, |header| header.frame_bytes().saturating_sub(filled));
        let mut wanted = if missing > 0 { missing } else { READ_BYTES_MIN };
        // Between two frames, starting again copies nothing. It keeps the memory in the CPU's cache, and the next
        // frames in one piece.
        if filled == 0 {
            self.buffer.rewind();
            wanted = self.buffer_bytes / 2;
        }
        if self.buffer.room_bytes() < wanted {
            self.buffer.renew(self.buffer_bytes.max(filled + missing.max(READ_BYTES_MIN)));
        }
        self.buffer.room()
    }

    /// Notes that the first `count` bytes of [`FrameDecoder::unfilled`] now hold received bytes.
    ///
    /// # Panics
    /// If `count` is more than the room there was.
    pub fn advance(&mut self, count: usize) {
        if count == self.buffer.room_bytes() {
            self.buffer_bytes = (self.buffer_bytes * 2).min(self.buffer_bytes_max);
        }
        self.buffer.advance(count);
    }

    /// Copies bytes in, for input that does not come from a socket.
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = self.unfilled();
            let count = room.len().min(bytes.len());
            room[..count].copy_from_slice(&bytes[..count]);
            self.advance(count);
            bytes = &bytes[count..];
        }
    }

    /// Returns the next complete frame; `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`FrameError`]. If it is not fatal, the next call returns the frame after the bad one. After a fatal
    /// error, every call returns it again.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let result = self.parse();
        if let Err(error) = result
            && error.is_fatal()
        {
            self.failed = Some(error);
        }
        result
    }

    /// Returns the received bytes that were not returned in a frame, to continue with them elsewhere.
    #[must_use]
    pub fn into_unread(mut self) -> Bytes {
        self.buffer.take(self.buffered_bytes())
    }

    /// Returns the ids in the received headers. They are not verified, so they serve only as hints.
    #[cfg(feature = "glommio")]
    pub(crate) fn peek_ids(&self) -> impl Iterator<Item = crate::RequestId> + Clone {
        let mut rest = self.buffer.received();
        std::iter::from_fn(move || {
            let header = Header::unchecked(rest.first_chunk()?);
            rest = rest.get(header.frame_bytes()..).unwrap_or_default();
            Some(header.id)
        })
    }

    fn parse(&mut self) -> Result<Option<Frame>, FrameError> {
        let header = match self.header {
            Some(header) => header,
            None => {
                let Some(bytes) = self.buffer.received().first_chunk::<HEADER_BYTES>() else {
                    return Ok(None);
                };
                *self.header.insert(Header::parse(bytes, self.frame_bytes_max)?)
            }
        };
        let Some(body) = self.buffer.received().get(HEADER_BYTES..header.frame_bytes()) else {
            return Ok(None);
        };
        let computed = crc(body);
        self.header = None;
        self.buffer.skip(HEADER_BYTES);
        let (meta, payload) = (self.buffer.take(header.meta_bytes), self.buffer.take(header.payload_bytes));
        if computed != header.body_checksum {
            return Err(FrameError::BadBodyChecksum {
                id: header.id,
                stored: header.body_checksum,
                computed,
            });
        }
        let kind = header.kind.map_err(|found| FrameError::UnknownKind { id: header.id, found })?;
        Ok(Some(Frame { kind, id: header.id, meta, payload }))
    }
}
