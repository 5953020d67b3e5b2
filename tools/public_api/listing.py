"""Lists the public API of crates from rustdoc's JSON, as facts of one line each.

A compatible change only adds facts. So the line of a type that cannot grow has all its fields or variants, and that of a trait
all its required items. Items with `#[doc(hidden)]` are internal, and not listed.
"""

import json
from collections.abc import Iterator

from signatures import Json, bounds, generics, path, signature, type_of, variant

# Traits that only the compiler can name.
UNSTABLE = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
# The libraries of the packages ringkv-internal-*. Only what `engine` exports of them is released.
INTERNAL = "engine_"


def can_grow(item: Json) -> bool:
    return "non_exhaustive" in json.dumps(item["attrs"])


class Crate:
    """The JSON of one crate. `others` has all crates by name, for items that are exported again."""

    def __init__(self, document: Json, others: dict[str, "Crate"]) -> None:
        self.index, self.paths, self.others = document["index"], document["paths"], others
        self.root = self.index[str(document["root"])]
        self.defined = {(it["kind"], *it["path"]): key for key, it in self.paths.items() if it["crate_id"] == 0}

    def items(self, ids: list[int | None]) -> list[Json]:
        return [self.index[str(each)] for each in ids if str(each) in self.index]

    def members(self, module: Json) -> Iterator[tuple[str, "Crate", Json]]:
        """Yields the names of a module, with the crate and the item to which each refers; no item for foreign crates."""
        for item in self.items(module["inner"]["module"]["items"]):
            kind, it = variant(item["inner"])
            if kind != "use":
                yield item["name"], self, item
                continue
            crate, key = self, str(it["id"])
            if key not in self.index and (summary := self.paths.get(key)) and summary["path"][0] in self.others:
                crate = self.others[summary["path"][0]]
                key = crate.defined.get((summary["kind"], *summary["path"]), "")
            target = crate.index.get(key)
            if it["is_glob"] and target and "module" in target["inner"]:
                yield from crate.members(target)
            else:
                yield it["name"], crate, target

    def facts(self, name: str, item: Json) -> Iterator[str]:
        kind, it = variant(item["inner"] if item else "use")
        match kind:
            case "module":
                yield f"{name} mod"
                # Another crate has its own list.
                if not it["is_crate"] or "::" not in name:
                    for member, crate, target in self.members(item):
                        yield from crate.facts(f"{name}::{member}", target)
            case "struct":
                yield f"{name} struct{generics(it['generics'])}"
                yield from self.fields(name, item, it["kind"])
                yield from self.impls(name, it["impls"])
            case "enum":
                variants = self.items(it["variants"])
                yield f"{name} enum{generics(it['generics'])}"
                if not can_grow(item):
                    yield f"{name} has only {', '.join(sorted(each['name'] for each in variants))}"
                for each in variants:
                    yield f"{name}::{each['name']} variant"
                    yield from self.fields(f"{name}::{each['name']}", each, each["inner"]["variant"]["kind"])
                yield from self.impls(name, it["impls"])
            case "trait":
                members = self.items(it["items"])
                required = sorted(each["name"] for each in members if not variant(each["inner"])[1].get("has_body"))
                yield f"{name} trait{generics(it['generics'])}: {bounds(it['bounds'])} requires {', '.join(required)}"
                if it["is_dyn_compatible"]:
                    yield f"{name} can be dyn"
                for each in members:
                    yield from self.facts(f"{name}::{each['name']}", each)
            case "function":
                words = "".join(f"{word} " for word in ("async", "unsafe") if it["header"][f"is_{word}"])
                yield f"{name} {words}fn{generics(it['generics'])}{signature(it['sig'])}"
                if it["header"]["is_const"]:
                    yield f"{name} is const"
            case "constant" | "assoc_const" | "static":
                yield f"{name}: {type_of(it['type'])}"
            case "type_alias" | "assoc_type":
                yield f"{name} type{generics(it['generics'])}" + (f" = {type_of(it['type'])}" if it["type"] else "")
            case _:
                yield f"{name} {kind}"

    def fields(self, name: str, item: Json, shape: Json) -> Iterator[str]:
        kind, it = variant(shape)
        ids = it if kind == "tuple" else it["fields"] if it else []
        fields = self.items(ids)
        for field in fields:
            yield f"{name}.{field['name']}: {type_of(field['inner']['struct_field'])}"
        has_private = len(fields) < len(ids) or (kind != "tuple" and it and it["has_stripped_fields"])
        if not has_private and not can_grow(item):
            yield f"{name} has only {', '.join(sorted(field['name'] for field in fields)) or 'its name'}"

    def impls(self, name: str, ids: list[int | None]) -> Iterator[str]:
        for it in (item["inner"]["impl"] for item in self.items(ids)):
            members = self.items(it["items"])
            if not it["trait"]:
                for member in members:
                    yield from self.facts(f"{name}::{member['name']}", member)
            elif not it["blanket_impl"] and not it["is_negative"] and (trait := path(it["trait"])) not in UNSTABLE:
                # The conditions of automatic traits depend on the version of the compiler.
                parameters = "" if it["is_synthetic"] else generics(it["generics"])
                yield f"{name} impl{parameters} {trait} for {type_of(it['for'])}"
                for member in members:
                    if "assoc_type" in member["inner"]:
                        yield from self.facts(f"{name} as {trait}::{member['name']}", member)


def list_api(documents: list[Json]) -> set[str]:
    crates: dict[str, Crate] = {}
    for document in documents:
        crate = Crate(document, crates)
        crates[crate.root["name"]] = crate
    released = {name: crate for name, crate in crates.items() if not name.startswith(INTERNAL)}
    return {fact for name, crate in released.items() for fact in crate.facts(name, crate.root)}
