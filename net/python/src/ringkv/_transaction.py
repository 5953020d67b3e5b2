"""Transactions over any keys: their conditions, and the choice between a program for one shard and the directive."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Optional

from . import _commands as commands
from ._commands import Argument, Command, Data
from ._errors import InvalidRequestError
from ._messages import ClusterMap, Execute, WriteConsistency
from ._routing import slot_of

_OPERATORS = ("=", "!=", "<", ">")

Replies = Optional[list[Any]]


def conditions(if_version: Iterable[tuple[Data, str, int]], if_value: Iterable[tuple[Data, str, Data]]) -> list[list[bytes]]:
    """Returns the commands of the conditions."""

    def command(condition: Any, target: bytes, encode: Callable[[Any], bytes]) -> list[bytes]:
        if not isinstance(condition, (tuple, list)) or len(condition) != 3 or condition[1] not in _OPERATORS:
            raise ValueError('give a list of conditions, each with a key, one of = != < >, and an operand: [("a", "=", …)]')
        key, operator, operand = condition
        return [b"RINGKV.IF", commands.to_bytes(key), target, operator.encode(), encode(operand)]

    on_versions = [command(it, b"VERSION", lambda version: b"%d" % commands.check_version(version)) for it in if_version]
    return on_versions + [command(it, b"VALUE", commands.to_bytes) for it in if_value]


class Transaction:
    def __init__(
        self,
        redis_commands: Iterable[Sequence[Argument]],
        watch: Mapping[Any, int],
        conditions: list[list[bytes]],
        read_only: bool,
        one_shard: bool,
    ) -> None:
        self._command, keys = commands.program(redis_commands, watch, read_only, one_shard)
        op = self._command.request.op
        assert isinstance(op, Execute)
        self._op = op._replace(conditions=tuple(conditions))
        self._slots = {0} if one_shard else {slot_of(key) for key in [*keys, *(condition[1] for condition in conditions)]}
        self._has_scripts = bool(op.directives)
        if self._has_scripts and conditions:
            raise ValueError("a transaction with a script cannot have conditions; use watch, or compare in the script")

    def run(self, run: Callable[[Command[Replies]], Replies], known: Callable[[], ClusterMap]) -> Replies:
        first, last = min(self._slots), max(self._slots)
        if first != last and self._has_scripts:
            raise ValueError("with a script, all keys need the same {hash tag}")
        if not self._op.conditions and not any(first < shard.first_slot <= last for shard in known().shards):
            try:
                return run(self._as(self._op._replace(slot=last, has_session=self._op.is_write)))
            except InvalidRequestError as error:
                # The client knows only the first key of each command, and its map may be from before a split.
                if not str(error).startswith("the keys are in different shards") or self._has_scripts:
                    raise
        op = self._op._replace(slot=last, is_write=True, consistency=WriteConsistency.STRONG, has_session=True)
        return run(self._as(op._replace(directives=([b"RINGKV.TRANSACTION"],))))

    def _as(self, op: Execute) -> Command[Replies]:
        return Command(self._command.request._replace(op=op, slot=op.slot), self._command.convert)
