"""All that may differ between Valkey 9.1 and RingKV, which keeps the behaviour of Redis 7.0 for the commands of that version."""

import re

from verify.redis.pair import Command, Tree
from verify.redis.types_differential import leaves, normal

# A time that has passed deletes a key. Redis reports that as `del`, and Valkey as `expired`.
EVENTS = {b"expired": b"del"}

# Texts that Valkey has reworded: a pattern for its text, and that of Redis 7.0.
REWORDED = [
    (rb"Unbalanced '\w+' (list of streams.* or) '.'", rb"Unbalanced XREAD \1 '$'"),
    (rb"(?s)ERR member .* does not exist", rb"ERR could not decode requested zset member"),
    (rb"calling command from script", rb"calling Redis command from script"),
]
# Valkey does not name the script in an error.
SCRIPT_NAME = rb" script: (\w+, )?on @user_"

# Valkey checks all arguments of these commands before it looks at the key. Redis 7.0 first answers for a key that is
# missing, with this reply, or has another type.
CHECKED_EARLIER = {b"GETEX": (b"-1", b""), b"BITCOUNT": (b"0",), b"BITPOS": (b"0", b"-1")}
BAD_ARGUMENT = (b"ERR value is not an integer", b"ERR syntax error", b"ERR invalid expire time")

# Fields of XINFO: Redis 7.0 lacks the first two, and estimates the others differently after entries were removed.
NEWER_FIELDS = (b"inactive", b"active-time", b"entries-read", b"lag")


def aligned(tree: Tree, name: bytes) -> Tree:
    kind, items = tree
    if isinstance(items, list):
        newer = [at for at, item in enumerate(items) if name == b"XINFO" and item[1] in NEWER_FIELDS]
        return kind, [aligned(item, name) for at, item in enumerate(items) if at not in newer and at - 1 not in newer]
    if kind == b"-":
        for pattern, text in REWORDED:
            items = re.sub(pattern, text, items)
        return kind, re.sub(SCRIPT_NAME, b" script: on @user_", items)
    return tree


def is_listed(command: Command, valkey: Tree, ringkv: Tree) -> bool:
    """Whether two replies differ only in the ways above."""
    name = command[0].upper()
    if name == b"BITCOUNT" and len(command) == 3:  # Only Valkey takes a start without an end.
        return True
    return normal(command, aligned(valkey, name)) == normal(command, aligned(ringkv, name)) or (
        name in CHECKED_EARLIER
        and any(text.startswith(BAD_ARGUMENT) for text in leaves(valkey))
        and any(text in CHECKED_EARLIER[name] or text.startswith(b"WRONGTYPE") for text in leaves(ringkv)[-1:])
    )
