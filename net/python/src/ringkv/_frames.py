"""Frames: a header with checksums, the metadata, and the payload."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import NamedTuple

from google_crc32c import extend as crc32c  # type: ignore[import-not-found, unused-ignore]

from ._errors import ProtocolError

FRAME_BYTES_MAX = 32 << 20
"""The limit on metadata and payload together, unless the node names another."""

HEADER_BYTES = 32
_START = b"RK\x01"
_FIELDS = struct.Struct("<3sBIQIII")


class FrameKind(IntEnum):
    CLIENT_HELLO = 1
    HELLO_REPLY = 2
    REQUEST = 3
    REPLY = 4
    ERROR = 5


class Frame(NamedTuple):
    kind: int
    id: int
    metadata: bytes
    payload: bytes = b""

    def encode(self) -> bytes:
        checksum = crc32c(crc32c(0, self.metadata), self.payload)
        fields = _FIELDS.pack(_START, self.kind, 0, self.id, len(self.metadata), len(self.payload), checksum)
        return b"".join((fields, crc32c(0, fields).to_bytes(4, "little"), self.metadata, self.payload))


class FrameDecoder:
    """Cuts a stream into frames. After a `ProtocolError`, the connection must be closed."""

    def __init__(self) -> None:
        self.bytes_max = FRAME_BYTES_MAX
        self._buffer = bytearray()

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_frame(self) -> Frame | None:
        """Returns the next frame, or None if it is incomplete."""
        buffer = self._buffer
        if len(buffer) < HEADER_BYTES:
            return None
        fields = bytes(buffer[: _FIELDS.size])
        start, kind, flags, request_id, metadata_bytes, payload_bytes, checksum = _FIELDS.unpack(fields)
        if start != _START:
            raise ProtocolError("the port does not speak RingKV's binary protocol; use the address in listen.binary")
        if crc32c(0, fields) != int.from_bytes(buffer[_FIELDS.size : HEADER_BYTES], "little"):
            raise ProtocolError("the header of a frame has a wrong checksum")
        if flags:
            raise ProtocolError("a frame has unknown flags")
        if metadata_bytes + payload_bytes > self.bytes_max:
            raise ProtocolError(f"a frame is longer than {self.bytes_max} bytes")
        middle = HEADER_BYTES + metadata_bytes
        end = middle + payload_bytes
        if len(buffer) < end:
            return None
        metadata, payload = bytes(buffer[HEADER_BYTES:middle]), bytes(buffer[middle:end])
        if crc32c(crc32c(0, metadata), payload) != checksum:
            raise ProtocolError("the body of a frame has a wrong checksum")
        del buffer[:end]
        return Frame(kind, request_id, metadata, payload)
