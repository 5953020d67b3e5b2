"""Writes the types and signatures of rustdoc's JSON as Rust.

Types have only their last name, and parameters none, so that moving a type or renaming a parameter changes nothing.
"""

from collections.abc import Iterable
from typing import Any

Json = Any


def variant(value: Json) -> tuple[str, Json]:
    """Returns the name and the content of an enum's value."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


def path(it: Json) -> str:
    name = str(it["path"]).rpartition("::")[2]
    kind, args = variant(it["args"] or "none")
    if kind == "parenthesized":
        return f"{name}({', '.join(map(type_of, args['inputs']))}){result(args['output'])}"
    if kind == "angle_bracketed":
        constraints = (f"{each['name']}{binding(each['binding'])}" for each in args["constraints"])
        return name + angled([*map(argument, args["args"]), *constraints])
    return name


def argument(value: Json) -> str:
    match variant(value):
        case "type", it:
            return type_of(it)
        case "lifetime", it:
            return str(it)
        case "const" | "constant", it:
            return str(it["expr"])
    return "_"


def binding(value: Json) -> str:
    kind, it = variant(value)
    return f" = {argument(it)}" if kind == "equality" else f": {bounds(it)}"


def bounds(values: Json) -> str:
    def bound(value: Json) -> str:
        match variant(value):
            case "trait_bound", it:
                return ("?" if it["modifier"] == "maybe" else "") + path(it["trait"])
            case "use", it:
                return f"use<{', '.join(variant(each)[1] for each in it)}>"
        return str(variant(value)[1])

    return " + ".join(map(bound, values))


def type_of(value: Json) -> str:
    match variant(value):
        case "resolved_path", it:
            return path(it)
        case "generic" | "primitive", it:
            return str(it)
        case "tuple", it:
            return f"({', '.join(map(type_of, it))})"
        case "slice", it:
            return f"[{type_of(it)}]"
        case "array", it:
            return f"[{type_of(it['type'])}; {it['len']}]"
        case "borrowed_ref", it:
            return f"&{it['lifetime'] + ' ' if it['lifetime'] else ''}{'mut ' * it['is_mutable']}{type_of(it['type'])}"
        case "raw_pointer", it:
            return f"*{'mut' if it['is_mutable'] else 'const'} {type_of(it['type'])}"
        case "impl_trait", it:
            return f"impl {bounds(it)}"
        case "dyn_trait", it:
            return "dyn " + " + ".join([*(path(each["trait"]) for each in it["traits"]), *filter(None, [it["lifetime"]])])
        case "function_pointer", it:
            return f"fn{signature(it['sig'])}"
        case "qualified_path", it:
            return f"{type_of(it['self_type'])}::{it['name']}"
    raise ValueError(f"rustdoc wrote an unknown kind of type: {value}")


def result(value: Json) -> str:
    return f" -> {type_of(value)}" if value else ""


def signature(it: Json) -> str:
    inputs = (("self: " if name == "self" else "") + type_of(value) for name, value in it["inputs"])
    return f"({', '.join(inputs)}){result(it['output'])}"


def generics(it: Json) -> str:
    """Returns the parameters, followed by the clauses of `where`."""
    parts = []
    for parameter in it["params"]:
        kind, detail = variant(parameter["kind"])
        if kind != "type":
            parts.append(parameter["name"])
        elif not detail["is_synthetic"]:
            bound = f": {bounds(detail['bounds'])}" if detail["bounds"] else ""
            parts.append(parameter["name"] + bound + (f" = {type_of(detail['default'])}" if detail["default"] else ""))
    for kind, clause in map(variant, it["where_predicates"]):
        if kind == "bound_predicate":
            parts.append(f"{type_of(clause['type'])}: {bounds(clause['bounds'])}")
    return angled(parts)
