"""Prints the licenses of the libraries in the packaged programs, from `cargo metadata` and the files of the crates.

usage: licenses.py < METADATA

The C and C++ libraries are part of the crates that build them, so their files are found in the same way. Cargo's metadata
joins the features of all targets, so the list may name a few crates that only tests use.
"""

import json
import re
import sys
from pathlib import Path
from typing import Any

Package = dict[str, Any]

PROGRAMS = ("ringkv-engine", "ringkv-bench")
LICENSE_FILE = re.compile(r"(un)?licen[sc]e|copying|copyright|notice", re.IGNORECASE)
SOURCE_SUFFIXES = {".c", ".cc", ".h", ".py", ".rs", ".sh"}
# No code of these directories is in the programs, and some have other licenses than their library.
UNUSED_DIRECTORIES = {"contrib", "debian", "examples", "programs", "tests"}
RULE = "=" * 100

INTRODUCTION = """\
Licenses of the libraries in ringkv and ringkv-bench

The first part lists each Rust crate with its license and the address of its source code. C and C++ libraries, such as
RocksDB, jemalloc, AWS-LC, LZ4, Zstandard, liburing and Luau, are part of the crates that build them. Some crates only take
part in the build. The second part has each text once, after the names of the files that contain it. Where a library offers
a choice of licenses, it has all texts.
"""

MIT = """\
Permission is hereby granted, free of charge, to any person obtaining a copy of this software and associated documentation
files (the "Software"), to deal in the Software without restriction, including without limitation the rights to use, copy,
modify, merge, publish, distribute, sublicense, and/or sell copies of the Software, and to permit persons to whom the
Software is furnished to do so, subject to the following conditions:

The above copyright notice and this permission notice shall be included in all copies or substantial portions of the
Software.

THE SOFTWARE IS PROVIDED "AS IS", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR IMPLIED, INCLUDING BUT NOT LIMITED TO THE
WARRANTIES OF MERCHANTABILITY, FITNESS FOR A PARTICULAR PURPOSE AND NONINFRINGEMENT. IN NO EVENT SHALL THE AUTHORS OR
COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES OR OTHER LIABILITY, WHETHER IN AN ACTION OF CONTRACT, TORT OR OTHERWISE,
ARISING FROM, OUT OF OR IN CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER DEALINGS IN THE SOFTWARE.
"""


def linked_crates(metadata: dict[str, Any]) -> list[Package]:
    """Returns the crates of others that the programs are built from.

    Those that run during the build count too: they may bring source code, as that of Luau, or generate some.
    """
    packages = {package["id"]: package for package in metadata["packages"]}
    dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    pending = [next(key for key, package in packages.items() if package["name"] == name) for name in PROGRAMS]
    linked: set[str] = set()
    while pending:
        key = pending.pop()
        if key not in linked:
            linked.add(key)
            pending += [it["pkg"] for it in dependencies[key] if any(use["kind"] != "dev" for use in it["dep_kinds"])]
    return sorted((packages[key] for key in linked if packages[key]["source"]), key=lambda it: (it["name"], it["version"]))


def texts_of(crate: Package) -> dict[str, str]:
    """Returns the license texts of a crate, by their paths in it."""
    root = Path(crate["manifest_path"]).parent
    texts = {}
    for file in sorted(root.rglob("*")):
        path = file.relative_to(root)
        is_license = LICENSE_FILE.match(path.name) or path.parts[0] == "LICENSES" or str(path) == crate["license_file"]
        if is_license and path.suffix not in SOURCE_SUFFIXES and UNUSED_DIRECTORIES.isdisjoint(path.parts) and file.is_file():
            texts[str(path)] = file.read_text(encoding="utf-8", errors="replace")
    # Files in subdirectories are those of bundled libraries.
    if not any("/" not in name.removeprefix("LICENSES/") for name in texts):
        texts |= standard_text(crate)
    return texts


def standard_text(crate: Package) -> dict[str, str]:
    """Returns the text of the declared license, for a crate that was published without it."""
    declared = crate["license"] or ""
    choices = [] if " AND " in declared else re.split(" OR |/", declared)
    if "Apache-2.0" in choices:
        return {"(standard text of Apache-2.0)": (Path(__file__).parents[2] / "LICENSE").read_text(encoding="utf-8")}
    if "MIT" in choices:
        authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
        return {"(standard text of MIT)": f"Copyright (c) {authors}\n\n{MIT}"}
    sys.exit(f"the crate {crate['name']} has no license file; add the text of '{declared}' to {__file__}")


def main() -> None:
    lines = [INTRODUCTION]
    files_by_text: dict[str, list[str]] = {}
    for crate in linked_crates(json.load(sys.stdin.buffer)):
        name, version, source = crate["name"], crate["version"], crate["source"]
        address = f"https://crates.io/crates/{name}/{version}" if source.endswith("/crates.io-index") else source
        lines.append(f"{name} {version}: {crate['license'] or 'see its text'}\n    {address}")
        for path, text in texts_of(crate).items():
            files_by_text.setdefault(text.strip("\n"), []).append(f"{name} {version}: {path}")
    for text, files in files_by_text.items():
        lines += ["", RULE, *files, RULE, "", text]
    sys.stdout.buffer.write(("\n".join(lines) + "\n").encode())


if __name__ == "__main__":
    main()
