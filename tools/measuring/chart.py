"""Draws the throughput of the systems of tools/compare as one SVG.

The picture has no background, and its grey and its blue have enough contrast on white and on black. Each bar has its name and
its number beside it, so it needs no legend and no axis.
"""

from html import escape
from typing import Any

Row = dict[str, Any]

LOADS = {"load": "new keys", "write": "overwrites", "read": "uniform reads", "mixed": "half reads, half writes",
         "ycsb-a": "YCSB A", "ycsb-b": "YCSB B", "ycsb-c": "YCSB C", "hset": "HSET", "zadd": "ZADD", "incr": "INCR"}
NAMES = {"ringkv": "RingKV", "ringkv-tls": "RingKV, TLS", "ringkv-redis": "RingKV, cluster port", "rocksdb": "one RocksDB",
         "kvrocks": "one Kvrocks, no sync", "kvrocks-sync": "one Kvrocks"}
GREY, BLUE = "#757c85", "#2f7fd8"
LINE, GAP, NAME_WIDTH, BAR_WIDTH, COLUMN_WIDTH = 15, 8, 140, 170, 240


def text(x: float, y: float, words: str, more: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y + 11:.0f}"{more}>{escape(words)}</text>'


def bars(rows: list[Row], systems: list[str], left: int, top: int) -> list[str]:
    """The bars begin at zero, and the fastest system has the full width."""
    rates = {row["system"]: row["qps"] for row in rows}
    parts = []
    for index, system in enumerate(systems):
        y, width = top + index * LINE, BAR_WIDTH * rates.get(system, 0) / max([1, *rates.values()])
        colour = BLUE if system.startswith("ringkv") else GREY
        parts.append(f'<rect x="{left}" y="{y + 2}" width="{width:.1f}" height="10" fill="{colour}"/>')
        parts.append(text(left + width + 4, y, f"{rates[system]:,.0f}" if system in rates else "not measured"))
    return parts


def draw(rows: list[Row]) -> str:
    """Returns a group of bars for each operation and value size, with the most requests in flight and the most keys."""
    most = max(rows, key=lambda row: (row["clients"] * row["pipeline"], row["large_keys"] or 0))
    rows = [row for row in rows if all(row[key] == most[key] for key in ("clients", "pipeline", "large_keys"))]
    operations, sizes = (list(dict.fromkeys(row[key] for row in rows)) for key in ("workload", "value_size"))
    title = f"Requests per second, {most['clients']} × {most['pipeline']} in flight"
    bold = ' font-weight="600"'
    keys = f"{most['large_keys']:,} keys. " if most["large_keys"] else ""
    parts = [text(0, 0, title, bold), text(0, LINE, f"{keys}Each group of bars has its own scale.")]
    parts += (text(NAME_WIDTH + column * COLUMN_WIDTH, 2 * LINE + GAP, f"values of {size:,} bytes", bold)
              for column, size in enumerate(sizes))
    top = 3 * LINE + 2 * GAP
    for operation in operations:
        systems = list(dict.fromkeys(row["system"] for row in rows if row["workload"] == operation))
        parts.append(text(0, top, LOADS.get(operation, operation), bold))
        top += LINE
        parts += (text(0, top + index * LINE, NAMES.get(system, system)) for index, system in enumerate(systems))
        for column, size in enumerate(sizes):
            if own := [row for row in rows if (row["workload"], row["value_size"]) == (operation, size)]:
                parts += bars(own, systems, NAME_WIDTH + column * COLUMN_WIDTH, top)
        top += len(systems) * LINE + GAP
    width = NAME_WIDTH + len(sizes) * COLUMN_WIDTH
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {top}" width="{width}" role="img" '
                      f'font-family="sans-serif" font-size="12" fill="{GREY}">', f"<title>{title}</title>", *parts, "</svg>\n"])
