"""Writes and reads FlatBuffers tables by field id. The code that flatc generates has no types, and is ten times as long."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, NamedTuple, Union

import flatbuffers  # type: ignore[import-untyped, import-not-found, unused-ignore]

from ._errors import ProtocolError

U8, U16, U32, U64 = (struct.Struct("<" + code) for code in "BHIQ")
_PREPEND = {1: "PrependUint8", 2: "PrependUint16", 4: "PrependUint32", 8: "PrependUint64"}


class Vector(NamedTuple):
    """Scalars or structs, each as the values of its layout."""

    layout: struct.Struct
    items: Sequence[tuple[int, ...]]


Field = Union[None, str, Vector, "tuple[struct.Struct, int]", "tuple[struct.Struct, tuple[int, ...]]", "list[Field]"]
"""An absent field, a string, a vector, a scalar or a struct with its layout, or a table: its fields in the order of their ids."""


def build(fields: list[Field]) -> bytes:
    """Returns a buffer with this root table."""
    builder = flatbuffers.Builder(256)
    builder.Finish(_add_table(builder, fields))
    return bytes(builder.Output())


def _add_table(builder: Any, fields: list[Field]) -> int:
    # The builder writes backwards, so the objects that a table refers to come first.
    references = [_add_object(builder, field) for field in fields]
    builder.StartObject(len(fields))
    for field_id, (field, reference) in enumerate(zip(fields, references)):
        if reference:
            builder.PrependUOffsetTRelativeSlot(field_id, reference, 0)
        elif isinstance(field, tuple) and not isinstance(field, Vector):
            layout, value = field
            if isinstance(value, int):
                getattr(builder, _PREPEND[layout.size])(value)
            else:
                builder.Prep(8, layout.size)
                _add_words(builder, layout.pack(*value))
            builder.Slot(field_id)
    return int(builder.EndObject())


def _add_object(builder: Any, field: Field) -> int:
    """Writes a table, string or vector, and returns its reference. Returns 0 for other fields."""
    if isinstance(field, list):
        return _add_table(builder, field)
    if isinstance(field, str):
        return int(builder.CreateString(field))
    if isinstance(field, Vector):
        builder.StartVector(field.layout.size, len(field.items), 8)
        _add_words(builder, b"".join(field.layout.pack(*item) for item in field.items))
        return int(builder.EndVector())
    return 0


def _add_words(builder: Any, data: bytes) -> None:
    # Each call of the builder takes microseconds, so the words are as wide as possible.
    layout, prepend = (U32, builder.PrependUint32) if len(data) % 8 else (U64, builder.PrependUint64)
    for (word,) in reversed(list(layout.iter_unpack(data))):
        prepend(word)


class Table:
    """A table in received metadata. Damaged metadata raises `ProtocolError` or one of `READ_ERRORS`."""

    READ_ERRORS = (struct.error, TypeError, ValueError)

    def __init__(self, metadata: bytes, reference_at: int = 0) -> None:
        self._metadata = metadata
        self._table = flatbuffers.Table(metadata, reference_at + U32.unpack_from(metadata, reference_at)[0])

    def _offset(self, field_id: int, required: bool = False) -> int:
        offset: int = self._table.Offset(4 + 2 * field_id)
        if required and not offset:
            raise ProtocolError(f"the required field {field_id} of a table is absent")
        return offset

    def has(self, field_id: int) -> bool:
        return self._offset(field_id) != 0

    def optional(self, field_id: int, layout: struct.Struct) -> int | None:
        offset = self._offset(field_id)
        return layout.unpack_from(self._metadata, self._table.Pos + offset)[0] if offset else None

    def number(self, field_id: int, layout: struct.Struct) -> int:
        return self.optional(field_id, layout) or 0

    def string(self, field_id: int) -> str:
        offset = self._offset(field_id)
        return str(self._table.String(self._table.Pos + offset), "utf-8", "replace") if offset else ""

    def table(self, field_id: int) -> Table:
        return Table(self._metadata, self._table.Pos + self._offset(field_id, required=True))

    def tables(self, field_id: int) -> list[Table]:
        return [Table(self._metadata, position) for position in self._elements(field_id, U32.size)]

    def vector(self, field_id: int, layout: struct.Struct) -> list[tuple[Any, ...]]:
        return [layout.unpack_from(self._metadata, position) for position in self._elements(field_id, layout.size)]

    def _elements(self, field_id: int, size: int) -> range:
        offset = self._offset(field_id, required=True)
        start = self._table.Vector(offset)
        return range(start, start + size * self._table.VectorLen(offset), size)
