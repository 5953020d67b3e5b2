"""Compares the public API with its records; called by tools/api."""

import json
import lzma
import re
import sys
from pathlib import Path

from listing import list_api

RECORD = "api.txt.xz"
ADDED = "api-added.txt"
# The manual shows only the client libraries. All other crates, and the protocol between nodes, may change freely.
PROMISED = re.compile(r"(?!net::peer::)(ringkv|net)\b")


def text_of(lines: set[str]) -> str:
    return "".join(f"{line}\n" for line in sorted(lines))


def without_repeats(facts: set[str]) -> set[str]:
    """Drops `A impl From<A> for B` where B has the same line. Rustdoc repeats it under A only if one crate has both."""
    impls = {fact: found for fact in facts if (found := re.fullmatch(r"\S*?(\w+) (impl.* for (\w+).*)", fact))}
    own = {found[2] for found in impls.values() if found[1] == found[3]}
    return facts - {fact for fact, found in impls.items() if found[1] != found[3] and found[2] in own}


def problems(current: set[str], released: set[str], listed: set[str]) -> list[str]:
    """Returns the differences between the API and its records."""
    kinds = (
        ("released, but removed or changed; keep it, or add an alias", released - current),
        ("new; make it private, or list it with tools/api --accept", current - released - listed),
        ("listed as new, but released or gone; run tools/api --accept", listed - (current - released)),
    )
    return [f"{kind}:\n{text_of(lines)}" for kind, lines in kinds if lines]


def main() -> None:
    documents, releases, *option = sys.argv[1:]
    current = set(filter(PROMISED.match, list_api([json.loads(path.read_text()) for path in Path(documents).glob("*.json")])))
    added = Path(releases, ADDED)
    if option[:1] == ["--record"]:
        Path(option[1], RECORD).write_bytes(lzma.compress(text_of(current).encode()))
        added.write_text("")
        return
    records = Path(releases).glob(f"*/{RECORD}")
    released = {line for path in records for line in lzma.decompress(path.read_bytes()).decode().splitlines()}
    current, released = without_repeats(current), without_repeats(set(filter(PROMISED.match, released)))
    if not released:
        sys.exit(f"api: no release in {releases} has a record of its API")
    if option:
        added.write_text(text_of(current - released))
    if found := problems(current, released, set(added.read_text().splitlines())):
        sys.exit("\n".join(found))
    print(f"api: all {len(released)} released facts hold; {len(current - released)} additions are listed")


if __name__ == "__main__":
    main()
