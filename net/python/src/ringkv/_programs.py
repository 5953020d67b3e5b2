"""Turns requests into Redis commands where the protocol has no other form: for the Redis databases, and for a condition
together with a time to live."""

from __future__ import annotations

from typing import Any, TypeVar

from ._commands import Command
from ._errors import CommandError, InvalidRequestError
from ._messages import (
    Execute,
    Executed,
    Exists,
    Expectation,
    Get,
    Mutation,
    MutationKind,
    Outcome,
    OutcomeKind,
    Value,
    Write,
    WriteConsistency,
    Written,
)

T = TypeVar("T")

VERSION = b"RINGKV.VERSION"
# No key has this version. To a program, 0 and higher ones mean that the key does not exist.
_NO_VERSION = (1 << 62) - 1


def adapt(command: Command[T], one_shard_slot: int | None) -> Command[T]:
    """Returns the command as it is sent. `one_shard_slot` is the slot of the Redis database, if the client uses one."""
    op = command.request.op
    if isinstance(op, Write) and (one_shard_slot is not None or any(map(_is_condition_with_ttl, op.mutations))):
        command = _write(command, op)
    if one_shard_slot is None:
        return command
    if isinstance(op, (Get, Exists)):
        command = _read(command, op)
    program = command.request.op
    assert isinstance(program, Execute)
    program = program._replace(slot=one_shard_slot, directives=(*program.directives, [b"RINGKV.ONESHARD"]))
    return Command(command.request._replace(op=program, slot=one_shard_slot), command.convert)


def checked(replies: list[Any] | None) -> list[Any]:
    """Returns the replies of a program without conditions, unless one is an error."""
    assert replies is not None
    for reply in replies:
        if isinstance(reply, CommandError):
            raise InvalidRequestError(str(reply))
    return replies


def _is_condition_with_ttl(mutation: Mutation) -> bool:
    return mutation.ttl_ms is not None and mutation.kind is MutationKind.COMPARE_AND_SWAP


def _read(command: Command[T], op: Get | Exists) -> Command[T]:
    def convert(answer: Executed) -> T:
        replies = checked(answer.replies)
        return command.convert(Value(*replies) if isinstance(op, Get) else bool(replies[0]))

    program = [[b"GET", op.key], [VERSION, op.key]] if isinstance(op, Get) else [[b"EXISTS", op.key]]
    return Command(command.request._replace(op=Execute(program, {}, 0, False, op.consistency)), convert)


def _write(command: Command[T], op: Write) -> Command[T]:
    program: list[list[bytes]] = []
    watched: dict[bytes, int] = {}
    written: set[bytes] = set()
    for it in op.mutations:
        if it.kind is MutationKind.COMPARE_AND_SWAP:
            # A program compares only versions, and does so before its first command.
            if it.expected is Expectation.VALUE or it.key in written:
                raise ValueError("with a ttl or one_shard, a condition needs a version, and must precede other writes of its key")
            version = it.expected_version if 0 < it.expected_version < _NO_VERSION else _NO_VERSION
            watched[it.key] = 0 if it.expected is Expectation.ABSENT else version
        written.add(it.key)
        expiry = [] if it.ttl_ms is None else [b"PX", b"%d" % it.ttl_ms]
        program.append([b"DEL", it.key] if it.value is None else [b"SET", it.key, it.value, *expiry])
    # All writes of a program get the same version. The index in the answer to a repeated request is not that version.
    stored = [it.key for it in op.mutations[-1:] if it.value is not None]

    def convert(answer: Executed) -> T:
        if answer.replies is None:
            return command.convert(Written(0, [Outcome(OutcomeKind.NOT_SWAPPED, 0, False)]))
        replies = checked(answer.replies)
        return command.convert(Written(0, [Outcome(OutcomeKind.SWAPPED, replies[-1] if stored else 0, replies[0] == 1)]))

    assert command.request.slot is not None
    program += [[VERSION, key] for key in stored]
    execute = Execute(program, watched, command.request.slot, True, WriteConsistency.STRONG, has_session=True)
    return Command(command.request._replace(op=execute), convert)
