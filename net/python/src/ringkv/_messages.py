"""The messages of the protocol. Decoding leaves out the fields that this client does not use."""

from __future__ import annotations

import io
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from functools import lru_cache
from typing import Any, NamedTuple, Union

from ._errors import CommandError, ProtocolError
from ._frames import FRAME_BYTES_MAX, Frame, FrameKind
from ._tables import U8, U16, U32, U64, Field, Table, Vector, build

VERSION = 1
UNAUTHENTICATED = 7
"""The `ErrorCode` of a failed login."""

_SESSION = struct.Struct("<QQQ?7x")
_MUTATION = struct.Struct("<QQIIIBB??")
_WATCHED_KEY = struct.Struct("<QIB3x")
_COMMAND = struct.Struct("<IB3x")
_REPLICA = struct.Struct("<Q8x")
_SCAN_ITEM = struct.Struct("<QII")
_OUTCOME = struct.Struct("<QB?6x")


class ReadConsistency(IntEnum):
    """Which replica answers a read."""

    LINEARIZABLE = 0
    """The leader. The read sees every write that was acknowledged before it began."""
    FOLLOWER = 1
    """Any replica, after it has asked the leader how current it must be. Also linearizable."""
    STALE = 2
    """Any replica, at once. The answer may be old."""


class WriteConsistency(IntEnum):
    """When a write is acknowledged."""

    STRONG = 0
    """It is on the disks of a majority of the replicas."""
    LEADER = 1
    """It is on the leader's disk, and is lost if the leader fails before it reaches a majority."""
    EVENTUAL = 2
    """It is in the leader's memory, and is lost in the same case."""


class MutationKind(IntEnum):
    PUT = 0
    DELETE = 1
    COMPARE_AND_SWAP = 2


class Expectation(IntEnum):
    ABSENT = 0
    VERSION = 1
    VALUE = 2


class OutcomeKind(IntEnum):
    PUT = 0
    DELETED = 1
    SWAPPED = 2
    NOT_SWAPPED = 3
    ACCEPTED = 4
    NOT_APPLIED = 5


class RefusalKind(IntEnum):
    BUSY = 0
    NOT_LEADER = 1
    WRONG_SHARD = 2
    UNAVAILABLE = 3
    INVALID = 4
    KEY_TOO_LARGE = 5
    VALUE_TOO_LARGE = 6
    BATCH_TOO_LARGE = 7
    REQUEST_TOO_LARGE = 8
    SESSION_EXPIRED = 9
    TIMEOUT = 10
    INTERNAL = 11
    CONFLICT = 12
    POSITION_REQUIRED = 13


class Get(NamedTuple):
    key: bytes
    consistency: ReadConsistency


class Exists(NamedTuple):
    key: bytes
    consistency: ReadConsistency


class Scan(NamedTuple):
    start: bytes
    end: bytes | None
    limit: int
    consistency: ReadConsistency
    keys_only: bool


class Count(NamedTuple):
    first_slot: int
    last_slot: int
    consistency: ReadConsistency


class Mutation(NamedTuple):
    kind: MutationKind
    key: bytes
    value: bytes | None = None
    ttl_ms: int | None = None
    expected: Expectation = Expectation.ABSENT
    expected_version: int = 0
    expected_value: bytes = b""


class Write(NamedTuple):
    mutations: tuple[Mutation, ...]
    consistency: WriteConsistency = WriteConsistency.STRONG
    session: tuple[int, int, int, bool] | None = None
    """`client`, `sequence`, `acked_below` and `retry`. Each attempt fills in this and `since`."""
    since: int | None = None


class Execute(NamedTuple):
    commands: list[list[bytes]]
    watched: dict[bytes, int]
    slot: int
    is_write: bool
    consistency: ReadConsistency | WriteConsistency
    directives: tuple[list[bytes], ...] = ()
    """Commands before the others that say how they run. They have no replies."""
    has_session: bool = False
    """True if each attempt gets the directive of a session, so that the write may be repeated."""
    is_held: bool = False
    """True for a poll of a watch. The time for which a node holds it does not count towards its timeout."""
    conditions: tuple[list[bytes], ...] = ()
    """Commands between the directives and the others that decide whether those run. They have no replies."""


class MapQuery(NamedTuple):
    pass


Op = Union[Get, Exists, Scan, Count, Write, Execute, MapQuery]


class Identity(NamedTuple):
    timeline: int
    recoveries: int
    ids: frozenset[int]


class Node(NamedTuple):
    address: str
    store: int


class Shard(NamedTuple):
    id: int
    first_slot: int
    last_slot: int
    replicas: tuple[int, ...]
    leader: int | None


class ClusterMap(NamedTuple):
    epoch: int
    nodes: dict[int, Node]
    shards: tuple[Shard, ...]
    """The shards that have keys, in the order of their slots."""
    level: int


class HelloReply(NamedTuple):
    node: int
    map: ClusterMap
    frame_bytes_max: int
    identity: Identity | None


class Item(NamedTuple):
    """A key with its value. `version` rises with each write of the key."""

    key: bytes
    value: bytes
    version: int


class Value(NamedTuple):
    data: bytes | None
    version: int


class Page(NamedTuple):
    items: list[Item]
    next: bytes | None


class Outcome(NamedTuple):
    kind: OutcomeKind
    version: int
    flag: bool


class Written(NamedTuple):
    log_index: int
    outcomes: list[Outcome]


class SimpleString(bytes):
    """A simple string of RESP. In listings and events it names a type, whereas a bulk string is a value."""


class Executed(NamedTuple):
    replies: list[Any] | None
    """None if a watched key has changed, or a condition is false."""


class Refused(NamedTuple):
    kind: RefusalKind
    retry_after_ms: int = 0
    leader: int | None = None
    epoch: int = 0
    limit: int = 0
    text: str = ""
    disk_full: bool = False
    position: int = 0
    denied: bool = False


Answer = Union[Value, bool, Page, int, Written, Executed, ClusterMap, Refused]

_ANSWER_OF = {Get: Value, Exists: bool, Scan: Page, Count: int, Write: Written, Execute: Executed, MapQuery: ClusterMap}


def fits(op: Op, answer: Answer) -> bool:
    """True if the answer has the type and the length that the operation calls for."""
    if isinstance(op, Write) and isinstance(answer, Written):
        return len(answer.outcomes) == len(op.mutations)
    if isinstance(op, Execute) and isinstance(answer, Executed):
        return len(answer.replies) == len(op.commands) if answer.replies is not None else bool(op.watched or op.conditions)
    return type(answer) is _ANSWER_OF[type(op)]


def encode_hello(user: str | None, password: str | None) -> Frame:
    return Frame(FrameKind.CLIENT_HELLO, 0, build([(U16, VERSION), None, None, user, password]))


def encode_request(request_id: int, shard: int, epoch: int, namespace: int, op: Op) -> Frame:
    if isinstance(op, (Get, Exists)):
        metadata = _read_metadata(shard, epoch, namespace, 1 if isinstance(op, Get) else 2, op.consistency)
        return Frame(FrameKind.REQUEST, request_id, metadata, op.key)
    op_type, fields, payload = _encode_op(op, namespace)
    return Frame(FrameKind.REQUEST, request_id, _metadata(shard, epoch, namespace, op_type, fields), b"".join(payload))


def _metadata(shard: int, epoch: int, namespace: int, op_type: int, op: list[Field]) -> bytes:
    return build([(U32, shard), (U64, epoch), (U8, namespace) if namespace else None, (U8, op_type), op])


@lru_cache(maxsize=4096)
def _read_metadata(shard: int, epoch: int, namespace: int, op_type: int, consistency: int) -> bytes:
    """The metadata of a read does not depend on its key, and building it would be half of the client's work."""
    return _metadata(shard, epoch, namespace, op_type, [(U8, consistency)])


def _encode_op(op: Scan | Count | Write | Execute | MapQuery, namespace: int) -> tuple[int, list[Field], list[bytes]]:
    """Returns the type in the union `Op`, the fields of its table, and the parts of the payload."""
    if isinstance(op, Scan):
        end = None if op.end is None else (U32, len(op.end))
        payload = [op.start, op.end or b""]
        return 3, [(U32, len(op.start)), end, (U32, op.limit), (U8, op.consistency), (U8, op.keys_only)], payload
    if isinstance(op, Write):
        session = None if op.session is None else (_SESSION, op.session)
        mutations = Vector(_MUTATION, [_mutation_fields(mutation) for mutation in op.mutations])
        since = None if op.since is None else (U64, op.since)
        payload = [part for it in op.mutations for part in (it.key, it.value or b"", it.expected_value)]
        return 4, [(U8, op.consistency), session, mutations, since], payload
    if isinstance(op, Execute):
        program = [*op.directives, *op.conditions, *op.commands]
        arguments = [argument for command in program for argument in command]
        watched = Vector(_WATCHED_KEY, [(version, len(key), namespace) for key, version in op.watched.items()])
        commands = Vector(_COMMAND, [(len(command), namespace) for command in program])
        lengths = Vector(U32, [(len(argument),) for argument in arguments])
        payload = [*op.watched, *arguments]
        return 13, [(U8, op.is_write), (U8, op.consistency), (U16, op.slot), watched, commands, lengths], payload
    if isinstance(op, Count):
        return 14, [(U16, op.first_slot), (U16, op.last_slot), (U8, op.consistency)], []
    return 5, [], []


def _mutation_fields(it: Mutation) -> tuple[int, ...]:
    lengths = len(it.key), len(it.value or b""), len(it.expected_value)
    return it.ttl_ms or 0, it.expected_version, *lengths, it.kind, it.expected, it.value is not None, it.ttl_ms is not None


@contextmanager
def _root(frame: Frame) -> Iterator[Table]:
    try:
        yield Table(frame.metadata)
    except (*Table.READ_ERRORS, RecursionError) as error:
        raise ProtocolError(f"cannot decode a message: {error}") from error


def decode_error(frame: Frame) -> tuple[int, str]:
    """Returns the code and the message of an `ErrorReport`."""
    with _root(frame) as report:
        return report.number(0, U16), report.string(1)


def decode_hello_reply(frame: Frame) -> HelloReply:
    with _root(frame) as hello:
        if hello.number(0, U16) != VERSION:
            raise ProtocolError(f"the node speaks version {hello.number(0, U16)} of the protocol, not {VERSION}")
        identity = None
        if hello.has(7):
            table = hello.table(7)
            ids = frozenset(store for (store,) in table.vector(2, U64) if store)
            identity = Identity(table.number(0, U64), table.number(1, U64), ids)
        return HelloReply(hello.number(1, U64), _decode_map(hello.table(5)), hello.number(6, U32) or FRAME_BYTES_MAX, identity)


def _decode_map(table: Table) -> ClusterMap:
    nodes = {node.number(0, U64): Node(node.string(1), node.number(10, U64)) for node in table.tables(1)}
    shards = []
    for shard in table.tables(2):
        if shard.has(1):
            replicas = tuple(node for (node,) in shard.vector(3, _REPLICA))
            slots = shard.number(1, U16), shard.number(2, U16)
            shards.append(Shard(shard.number(0, U32), *slots, replicas, shard.optional(4, U64)))
    shards.sort(key=lambda shard: shard.first_slot)
    return ClusterMap(table.number(0, U64), nodes, tuple(shards), table.number(3, U16))


def decode_reply(frame: Frame) -> Answer:
    payload = io.BytesIO(frame.payload)
    with _root(frame) as reply:
        answer = _decode_answer(reply.number(0, U8), reply.table(1), payload)
    if payload.read(1):
        raise ProtocolError("the payload is longer than its metadata says")
    return answer


def _decode_answer(answer_type: int, table: Table, payload: io.BytesIO) -> Answer:
    if answer_type == 1:
        return Value(payload.read() if table.number(0, U8) else None, table.number(1, U64))
    if answer_type == 2:
        return bool(table.number(0, U8))
    if answer_type == 3:
        items = [Item(_take(payload, key), _take(payload, value), version) for version, key, value in table.vector(0, _SCAN_ITEM)]
        return Page(items, _take(payload, table.number(1, U32)) if table.has(1) else None)
    if answer_type == 4:
        outcomes = [Outcome(OutcomeKind(kind), version, flag) for version, kind, flag in table.vector(1, _OUTCOME)]
        return Written(table.number(0, U64), outcomes)
    if answer_type == 5:
        return _decode_map(table.table(0))
    if answer_type == 7:
        return Refused(
            kind=RefusalKind(table.number(0, U8)),
            retry_after_ms=table.number(1, U32),
            leader=table.optional(2, U64),
            epoch=table.number(3, U64),
            limit=table.number(4, U64),
            text=table.string(5),
            disk_full=bool(table.number(6, U8)),
            position=table.number(7, U64),
            denied=bool(table.number(8, U8)),
        )
    if answer_type == 10:
        return Executed([_decode_resp(line, payload) for line in payload] if table.number(1, U8) else None)
    if answer_type == 11:
        return table.number(0, U64)
    raise ProtocolError(f"unknown type of answer: {answer_type}")


def _take(payload: io.BytesIO, length: int) -> bytes:
    data = payload.read(length)
    if len(data) != length:
        raise ProtocolError("the payload is shorter than its metadata says")
    return data


def _decode_resp(line: bytes, rest: io.BytesIO) -> Any:
    """Decodes the RESP3 value that begins with this line."""
    kind, text = line[:1], line[1:-2]
    if kind == b"+":
        return SimpleString(text)
    if kind == b"-":
        return CommandError(text.decode(errors="replace"))
    if kind in (b":", b"("):
        return int(text)
    if kind == b"#":
        return text == b"t"
    if kind == b",":
        return float(text)
    if kind == b"_":
        return None
    if kind == b"$":
        return _take(rest, int(text) + 2)[:-2]
    if kind == b"=":
        return _take(rest, int(text) + 2)[4:-2]
    if kind in (b"*", b"~"):
        return [_decode_resp(rest.readline(), rest) for _ in range(int(text))]
    if kind == b"%":
        return {_decode_resp(rest.readline(), rest): _decode_resp(rest.readline(), rest) for _ in range(int(text))}
    raise ProtocolError(f"unknown type of Redis reply: {kind!r}")
