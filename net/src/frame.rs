//! The frame: a checksummed header, FlatBuffers metadata, then raw payload bytes.
//!
//! ```text
//!   0  magic "RK"          8  id u64               24  body checksum u32 (metadata and payload)
//!   2  version u8         16  metadata length u32  28  header checksum u32 (bytes 0..28)
//!   3  kind u8            20  payload length u32   32  metadata, payload
//!   4  flags u32 (zero)
//! ```
//!
//! Little-endian; checksums are CRC32C. The header has its own checksum, so that a damaged length is noticed
//! at once, not after waiting for bytes that never come. The header contains the id, so that a request with
//! unreadable metadata can still be refused by id.
//!
//! **Invariants**: a returned frame is complete and its checksums are valid; its `meta` and `payload` are
//! slices of the read buffer; after a fatal [`FrameError`] the decoder returns no more frames.

mod decoder;
mod receive_buffer;
mod send_buffer;

pub use decoder::FrameDecoder;
pub use send_buffer::{FrameSink, SendBuffer};

use crate::generated::frame as wire;
use crate::types::{RequestId, wide};
use bytes::{BufMut, Bytes, BytesMut};
use checksum::Checksum;
use checksum::crc;

/// Length of a frame header.
pub const HEADER_BYTES: usize = 32;
/// Version of the frame layout.
pub const FRAME_VERSION: u8 = 1;

/// The code of the error with which a Redis port answers a frame. The number of the node's binary port follows.
pub const WRONG_PORT: &str = "WRONGPORT";

const MAGIC: [u8; 2] = *b"RK";
const _: () = assert!(matches!(*crate::resp::FRAME_START, [b'R', b'K', FRAME_VERSION]));
/// Number of bytes that the header checksum covers.
const HEADER_CHECKED_BYTES: usize = 28;
const _: () = assert!(HEADER_CHECKED_BYTES + 4 == HEADER_BYTES);

/// Kinds of frames, each with the message that it carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FrameKind {
    /// [`crate::protocol::ClientHello`]
    ClientHello,
    /// [`crate::protocol::HelloReply`]
    HelloReply,
    /// [`crate::protocol::Request`]
    Request,
    /// [`crate::protocol::Reply`]
    Reply,
    /// [`crate::protocol::ErrorReport`]
    Error,
    /// [`crate::peer::PeerHello`]
    PeerHello,
    /// [`crate::peer::PeerHelloReply`]
    PeerHelloReply,
    /// Many [`crate::peer::GroupMessage`]
    PeerMessages,
    /// [`crate::peer::SnapshotHeader`]
    SnapshotHeader,
    /// [`crate::peer::SnapshotAnswer`]
    SnapshotAnswer,
    /// [`crate::peer::SnapshotChunk`]
    SnapshotChunk,
    /// [`crate::peer::SnapshotEnd`]
    SnapshotEnd,
    /// A step of the handshake in [`crate::credentials::secret`]
    Challenge,
}

/// One complete, checksummed frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The kind of message.
    pub kind: FrameKind,
    /// Request id; 0 where the kind has none.
    pub id: RequestId,
    /// FlatBuffers metadata, not yet verified.
    pub meta: Bytes,
    /// Raw bytes that the metadata describes.
    pub payload: Bytes,
}

/// Reasons why received bytes are not a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The peer does not speak this protocol. Close.
    #[error("not a RingKV frame: it begins with {found:02x?}")]
    NotAFrame {
        /// The first two bytes.
        found: [u8; 2],
    },
    /// The peer is a Redis port of a node, and has answered with [`WRONG_PORT`]. Close.
    #[error("this is a Redis port; use the port {binary_port} of this node")]
    RedisPort {
        /// The node's port for this protocol.
        binary_port: u16,
    },
    /// The peer uses another frame layout. Report it, then close.
    #[error("frame version {found} is not supported, only version {FRAME_VERSION}")]
    BadVersion {
        /// The peer's version.
        found: u8,
    },
    /// The header is damaged. Report it, then close.
    #[error("header checksum mismatch: stored {stored:#010x}, computed {computed:#010x}")]
    BadHeaderChecksum {
        /// The checksum in the header.
        stored: u32,
        /// The checksum of the bytes received.
        computed: u32,
    },
    /// The frame uses a feature this build does not know. Report it, then close.
    #[error("unknown frame flags {found:#010x}")]
    UnknownFlags {
        /// The flags.
        found: u32,
    },
    /// The frame is longer than the receiver accepts. Report it, then close.
    #[error("frame body of {length} bytes is over the limit of {limit}")]
    TooLong {
        /// The request it belongs to.
        id: RequestId,
        /// Length of metadata and payload.
        length: u64,
        /// The receiver's limit.
        limit: u32,
    },
    /// The body is damaged. Report it, then close.
    #[error("body checksum mismatch: stored {stored:#010x}, computed {computed:#010x}")]
    BadBodyChecksum {
        /// The request it belongs to.
        id: RequestId,
        /// The checksum in the header.
        stored: u32,
        /// The checksum of the bytes received.
        computed: u32,
    },
    /// An intact frame of a kind this build does not know; it has been skipped. The stream stays usable.
    #[error("unknown frame type {found}")]
    UnknownKind {
        /// The request it belongs to.
        id: RequestId,
        /// The kind's code.
        found: u8,
    },
}

impl FrameError {
    /// True if the stream is unusable: report, then close. Otherwise the next frame can be read.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        !matches!(self, FrameError::UnknownKind { .. })
    }
}

/// The body to be sent exceeds the limit; nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("frame body of {length} bytes is over the limit of {limit}")]
pub struct FrameTooLong {
    /// Length of metadata and payload.
    pub length: u64,
    /// The limit.
    pub limit: u32,
}

/// Writes one frame to the end of a buffer: `begin`, `put` the payload in pieces, `finish`.
///
/// If it is dropped before `finish`, it removes what it wrote.
#[derive(Debug)]
pub struct FrameWriter<'a> {
    out: &'a mut BytesMut,
    /// Start of the frame in `out`.
    start: usize,
    /// End of the frame in `out`.
    end: usize,
    header: OpenHeader,
    finished: bool,
}

impl<'a> FrameWriter<'a> {
    /// Reserves room for the whole frame and writes its metadata.
    ///
    /// # Errors
    /// [`FrameTooLong`] when metadata and payload exceed `limit`.
    #[inline]
    pub fn begin(
        out: &'a mut BytesMut,
        kind: FrameKind,
        id: RequestId,
        meta: &[u8],
        payload_bytes: usize,
        limit: u32,
    ) -> Result<FrameWriter<'a>, FrameTooLong> {
        let header = OpenHeader::new(kind, id, meta.len(), payload_bytes, limit)?;
        let start = out.len();
        let total = HEADER_BYTES + meta.len() + payload_bytes;
        out.reserve(total);
        out.put_slice(&[0; HEADER_BYTES]);
        out.put_slice(meta);
        Ok(FrameWriter { out, start, end: start + total, header, finished: false })
    }

    /// Appends a piece of the payload. An outgoing value is copied only here.
    #[inline]
    pub fn put(&mut self, piece: &[u8]) {
        self.out.put_slice(piece);
    }

    /// Completes the frame by writing its header.
    ///
    /// # Panics
    /// If the pieces do not have the total length given to `begin`: a bug of the caller that would break the
    /// stream for every later frame.
    #[inline]
    pub fn finish(mut self) {
        assert_eq!(self.out.len(), self.end, "payload is not as long as announced");
        let (header, body) = self.out[self.start..].split_at_mut(HEADER_BYTES);
        header.copy_from_slice(&self.header.close(crc(body)));
        self.finished = true;
    }
}

impl Drop for FrameWriter<'_> {
    fn drop(&mut self) {
        if !self.finished {
            self.out.truncate(self.start);
        }
    }
}

/// Writes a frame. It does not read pieces whose checksum is known, and `out` need not copy them.
#[inline]
pub(crate) fn write_shared<'a>(
    out: &mut impl FrameSink,
    kind: FrameKind,
    id: RequestId,
    meta: &[u8],
    payload: impl Iterator<Item = (&'a Bytes, Checksum)> + Clone,
    limit: u32,
) -> Result<(), FrameTooLong> {
    let (mut payload_bytes, mut crc) = (0, crc(meta));
    for (piece, checksum) in payload.clone() {
        payload_bytes += piece.len();
        crc = checksum.append_to(crc, piece);
    }
    let header = OpenHeader::new(kind, id, meta.len(), payload_bytes, limit)?;
    out.tail().put_slice(&header.close(crc));
    out.tail().put_slice(meta);
    payload.for_each(|(piece, _)| out.share(piece));
    Ok(())
}

/// The header of an outgoing frame, without its checksums. It is kept as words, because the CPU stalls when it reads a
/// word that was just written in smaller pieces.
#[derive(Clone, Copy, Debug)]
struct OpenHeader([u64; 3]);

impl OpenHeader {
    #[inline]
    fn new(
        kind: FrameKind,
        id: RequestId,
        meta_bytes: usize,
        payload_bytes: usize,
        limit: u32,
    ) -> Result<OpenHeader, FrameTooLong> {
        let length = u64::try_from(meta_bytes.saturating_add(payload_bytes)).unwrap_or(u64::MAX);
        let (Ok(meta_bytes), Ok(payload_bytes), true) =
            (u32::try_from(meta_bytes), u32::try_from(payload_bytes), length <= u64::from(limit))
        else {
            return Err(FrameTooLong { length, limit });
        };
        let start = u64::from_le_bytes([MAGIC[0], MAGIC[1], FRAME_VERSION, kind.to_wire().0, 0, 0, 0, 0]);
        Ok(OpenHeader([start, id.0, u64::from(meta_bytes) | u64::from(payload_bytes) << 32]))
    }

    #[inline]
    fn close(self, body_checksum: u32) -> [u8; HEADER_BYTES] {
        let (words, mut header) = (self.0.map(u64::to_le_bytes), [0; HEADER_BYTES]);
        let checksum = checksum::append(crc(words.as_flattened()), &body_checksum.to_le_bytes());
        header[..24].copy_from_slice(words.as_flattened());
        header[24..].copy_from_slice(&(u64::from(body_checksum) | u64::from(checksum) << 32).to_le_bytes());
        header
    }
}

/// A header with a valid checksum.
#[derive(Clone, Copy, Debug)]
struct Header {
    /// `Err`: the code of an unknown kind.
    kind: Result<FrameKind, u8>,
    id: RequestId,
    meta_bytes: usize,
    payload_bytes: usize,
    body_checksum: u32,
}

/// Returns the port in a Redis error that begins with [`WRONG_PORT`].
#[cold]
fn port_in(bytes: &[u8]) -> Option<u16> {
    let rest = bytes.strip_prefix(b"-")?.strip_prefix(WRONG_PORT.as_bytes())?;
    std::str::from_utf8(rest).ok()?.split_whitespace().next()?.parse().ok()
}

impl Header {
    fn parse(bytes: &[u8; HEADER_BYTES], limit: u32) -> Result<Header, FrameError> {
        let found = [bytes[0], bytes[1]];
        if found != MAGIC {
            return Err(port_in(bytes).map_or(FrameError::NotAFrame { found }, |binary_port| {
                FrameError::RedisPort { binary_port }
            }));
        }
        if bytes[2] != FRAME_VERSION {
            return Err(FrameError::BadVersion { found: bytes[2] });
        }
        let stored = u32_at(bytes, HEADER_CHECKED_BYTES);
        let computed = crc(&bytes[..HEADER_CHECKED_BYTES]);
        if stored != computed {
            return Err(FrameError::BadHeaderChecksum { stored, computed });
        }
        let flags = u32_at(bytes, 4);
        if flags != 0 {
            return Err(FrameError::UnknownFlags { found: flags });
        }
        let header = Header::unchecked(bytes);
        let length = u64::from(u32_at(bytes, 16)) + u64::from(u32_at(bytes, 20));
        if length > u64::from(limit) {
            return Err(FrameError::TooLong { id: header.id, length, limit });
        }
        Ok(header)
    }

    #[inline]
    fn unchecked(bytes: &[u8; HEADER_BYTES]) -> Header {
        Header {
            kind: FrameKind::of_wire(wire::FrameKind(bytes[3])).map_err(|_| bytes[3]),
            id: RequestId(u64::from(u32_at(bytes, 8)) | u64::from(u32_at(bytes, 12)) << 32),
            meta_bytes: wide(u32_at(bytes, 16)),
            payload_bytes: wide(u32_at(bytes, 20)),
            body_checksum: u32_at(bytes, 24),
        }
    }

    fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.meta_bytes + self.payload_bytes
    }
}

fn u32_at(bytes: &[u8; HEADER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[cfg(test)]
mod tests;
