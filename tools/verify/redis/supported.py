"""The Redis commands that RingKV supports, as `command` or `command|subcommand`, from the server's table."""

import json
from pathlib import Path

TABLE, = Path(__file__).parents[3].glob("engine/redis/src/table/commands.json")
ROWS = [row for row in json.loads(TABLE.read_text(encoding="utf-8")) if not row.get("internal")]
# Redis 7.0 lacks these, has them only in Sentinel, or counts them as reads of keys (LOLWUT).
OTHERS = tuple("""client|no-touch client|setinfo cluster|myshardid delifeq hexpire hgetdel hgetex hpersist hpexpire hpttl hsetex httl
    lolwut msetex sentinel waitaof""".split())
# Those that have more options than in Redis 7.0.
EXTENDED = {"hscan", "set", "zrank", "zrevrank"}
SUPPORTED = sorted(spec["name"] for row in ROWS for spec in [row, *row.get("subcommands", [])]
                   if not spec["name"].startswith(OTHERS))
# The commands and subcommands of feature level 6, without those that only contain subcommands.
TYPES = {spec["name"] for row in ROWS for spec in row.get("subcommands") or [row] if spec.get("level", row.get("level")) == 6}
