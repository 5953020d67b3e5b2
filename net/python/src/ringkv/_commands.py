"""Checks the arguments of each method, builds its request, and converts its answer. `Client` and `Pipeline` share this."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Generic, TypeVar, Union

from ._errors import CommandError
from ._messages import (
    Execute,
    Executed,
    Exists,
    Expectation,
    Get,
    Item,
    Mutation,
    MutationKind,
    OutcomeKind,
    ReadConsistency,
    Write,
    WriteConsistency,
    Written,
)
from ._routing import slot_of
from ._window import Request

Data = Union[bytes, bytearray, memoryview, str]
"""A key or a value. Text is encoded as UTF-8."""
Argument = Union[Data, int, float]
Duration = Union[float, timedelta]
"""Seconds, or a `timedelta`."""

T = TypeVar("T")

_KEY_IS_SECOND = frozenset(
    b"BITOP LMPOP MEMORY MSETEX OBJECT PFDEBUG SINTERCARD XGROUP XINFO ZDIFF ZINTER ZINTERCARD ZMPOP ZUNION".split()
)
_KEY_IS_THIRD = frozenset(b"BLMPOP BZMPOP EVAL EVAL_RO EVALSHA EVALSHA_RO FCALL FCALL_RO".split())
_HAS_ONE_KEY = frozenset(
    b"APPEND DECRBY DELIFEQ EXPIRE EXPIREAT GETBIT GETEX GETRANGE GETSET INCRBY INCRBYFLOAT PEXPIRE PEXPIREAT PSETEX SET "
    b"SETBIT SETEX SETNX SETRANGE".split()
)
"""A pipeline takes every argument of other commands for a key. That is safe, but commands with an equal argument then wait."""


@dataclass(frozen=True)
class Command(Generic[T]):
    request: Request
    convert: Callable[[Any], T]


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"keys and values must be bytes or str, not {type(data).__name__}")


def _first_key(name: bytes, command: Sequence[bytes]) -> int:
    if name in (b"XREAD", b"XREADGROUP"):
        # The group and the consumer may have any name.
        options = range(1 if name == b"XREAD" else 4, len(command))
        return next((at + 1 for at in options if command[at].upper() == b"STREAMS"), 1)
    return 2 if name in _KEY_IS_SECOND else 3 if name in _KEY_IS_THIRD else 1


def to_seconds(time: Duration) -> float:
    return time.total_seconds() if isinstance(time, timedelta) else time


def to_arguments(command: Sequence[Argument]) -> list[bytes]:
    return [repr(it).encode() if type(it) in (int, float) else to_bytes(it) for it in command]  # type: ignore[arg-type]


def _to_ms(ttl: Duration) -> int:
    seconds = to_seconds(ttl)
    if not 0 < seconds < 1e15:
        raise ValueError(f"a time to live must be a positive, finite number of seconds, not {ttl!r}")
    return max(round(seconds * 1000), 1)


def check_version(version: int) -> int:
    if not isinstance(version, int) or not 0 <= version < 1 << 64:
        raise ValueError(f"{version!r} is not a version; take it from get_item or put")
    return version


def _common_slot(keys: Iterable[bytes]) -> int:
    # Keys of several slots may share a shard today, but a split would make the same request fail tomorrow.
    slots = {slot_of(key) for key in keys}
    if len(slots) != 1:
        raise ValueError("an atomic request needs at least one key, and all its keys need the same {hash tag}")
    return slots.pop()


class Batch:
    """Writes that `Client.write` applies in order and atomically. If a condition fails, none is applied.

    All keys need the same hash tag, as in `{user:7}:name` and `{user:7}:email`. The methods are those of `Client`, and return
    the batch.
    """

    def __init__(self) -> None:
        self._mutations: list[Mutation] = []

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None) -> Batch:
        return self._add(Mutation(MutationKind.PUT, to_bytes(key), to_bytes(value)), ttl)

    def delete(self, key: Data) -> Batch:
        return self._add(Mutation(MutationKind.DELETE, to_bytes(key)))

    def put_if_absent(self, key: Data, value: Data, *, ttl: Duration | None = None) -> Batch:
        return self._add(Mutation(MutationKind.COMPARE_AND_SWAP, to_bytes(key), to_bytes(value)), ttl)

    def put_if(
        self, key: Data, value: Data, *, version: int | None = None, equals: Data | None = None, ttl: Duration | None = None
    ) -> Batch:
        return self._add_if(key, to_bytes(value), version, equals, ttl)

    def delete_if(self, key: Data, *, version: int | None = None, equals: Data | None = None) -> Batch:
        return self._add_if(key, None, version, equals, None)

    def _add_if(self, key: Data, value: bytes | None, version: int | None, equals: Data | None, ttl: Duration | None) -> Batch:
        swap = Mutation(MutationKind.COMPARE_AND_SWAP, to_bytes(key), value)
        if version is not None and equals is None:
            return self._add(swap._replace(expected=Expectation.VERSION, expected_version=check_version(version)), ttl)
        if equals is not None and version is None:
            return self._add(swap._replace(expected=Expectation.VALUE, expected_value=to_bytes(equals)), ttl)
        raise ValueError("give either version or equals; put_if_absent is for a key that must not exist")

    def _add(self, mutation: Mutation, ttl: Duration | None = None) -> Batch:
        self._mutations.append(mutation if ttl is None else mutation._replace(ttl_ms=_to_ms(ttl)))
        return self


def write(
    batch: Batch,
    convert: Callable[[Written], T],
    consistency: WriteConsistency = WriteConsistency.STRONG,
    *,
    one_shard: bool = False,
) -> Command[T]:
    mutations = tuple(batch._mutations)
    keys = frozenset(mutation.key for mutation in mutations)
    size = sum(len(it.key) + len(it.value or b"") + len(it.expected_value) for it in mutations)
    slot = 0 if one_shard and keys else _common_slot(keys)
    return Command(Request(Write(mutations, WriteConsistency(consistency)), slot, keys, size), convert)


def new_version(answer: Written) -> int:
    return answer.outcomes[0].version


def existed(answer: Written) -> bool:
    return answer.outcomes[0].flag


def was_applied(answer: Written) -> bool:
    return all(outcome.kind is not OutcomeKind.NOT_SWAPPED for outcome in answer.outcomes)


def version_if_applied(answer: Written) -> int | None:
    return new_version(answer) if was_applied(answer) else None


def _read(kind: type[Get | Exists], key: bytes, consistency: ReadConsistency) -> Request:
    return Request(kind(key, ReadConsistency(consistency)), slot_of(key), frozenset([key]), len(key))


def get(key: Data, consistency: ReadConsistency) -> Command[bytes | None]:
    return Command(_read(Get, to_bytes(key), consistency), lambda value: value.data)


def get_item(key: Data, consistency: ReadConsistency) -> Command[Item | None]:
    name = to_bytes(key)
    return Command(_read(Get, name, consistency), lambda value: None if value.data is None else Item(name, *value))


def exists(key: Data, consistency: ReadConsistency) -> Command[bool]:
    return Command(_read(Exists, to_bytes(key), consistency), bool)


def _keys_of(command: list[bytes]) -> list[bytes]:
    """Returns the first key of a Redis command, followed by all arguments that may be keys."""
    name = command[0].upper()
    arguments = command[_first_key(name, command) :] or command[1:]
    return arguments[:1] if name in _HAS_ONE_KEY else arguments


def program(
    commands: Iterable[Sequence[Argument]], watch: Mapping[Any, int], read_only: bool, one_shard: bool
) -> tuple[Command[list[Any] | None], list[bytes]]:
    """Returns a program for the slot 0, and the keys that are known: the watched ones, and the first of each command."""
    encoded = []
    for command in commands:
        if isinstance(command, (str, bytes)) or len(command) < (1 if one_shard else 2):
            raise ValueError('a command is a list of its name, its key and further arguments, such as ["INCRBY", "hits", 2]')
        encoded.append(to_arguments(command))
    if not encoded:
        raise ValueError("a transaction needs at least one command")
    watched = {to_bytes(key): check_version(version) for key, version in watch.items()}
    keys = [_keys_of(command) for command in encoded]
    # The node refuses EVALSHA and FCALL without the directive. Only the Redis ports know stored scripts.
    has_scripts = any(command[0].upper() in (b"EVAL", b"EVAL_RO") for command in encoded)
    directives = ([b"RINGKV.CALLER", b"", b"3", b"multi"],) if has_scripts else ()
    consistency = ReadConsistency.LINEARIZABLE if read_only else WriteConsistency.STRONG
    op = Execute(encoded, watched, 0, not read_only, consistency, directives)
    size = sum(len(argument) for command in encoded for argument in command)
    request = Request(op, 0, frozenset(watched).union(*keys), size)
    return Command(request, lambda answer: answer.replies), [*watched, *(of_command[0] for of_command in keys if of_command)]


def transaction(
    commands: Iterable[Sequence[Argument]], watch: Mapping[Any, int], read_only: bool, *, one_shard: bool = False
) -> Command[list[Any] | None]:
    """Returns a program for one slot, without a session."""
    command, keys = program(commands, watch, read_only, one_shard)
    op, slot = command.request.op, 0 if one_shard else _common_slot(keys)
    assert isinstance(op, Execute)
    return Command(command.request._replace(op=op._replace(slot=slot), slot=slot), command.convert)


def execute_command(
    arguments: Sequence[Argument], read_only: bool, convert: Callable[[Any], T], *, one_shard: bool = False
) -> Command[T]:
    def only_reply(answer: Executed) -> T:
        assert answer.replies is not None
        if isinstance(answer.replies[0], CommandError):
            raise answer.replies[0]
        return convert(answer.replies[0])

    return Command(transaction([arguments], {}, read_only, one_shard=one_shard).request, only_reply)


def ttl(key: Data) -> Command[float | None]:
    return execute_command(["PTTL", to_bytes(key)], True, lambda ms: None if ms == -2 else math.inf if ms == -1 else ms / 1000)


def expire(key: Data, duration: Duration) -> Command[bool]:
    return execute_command(["PEXPIRE", to_bytes(key), _to_ms(duration)], False, bool)
