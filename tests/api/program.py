"""Turns rustdoc's JSON into a Rust program that uses every public item, one use a line.

The program imports each item by each of its paths. It wraps each function in one with the same signature, builds
structs, matches enums exhaustively, implements traits, and requires each type's traits, with Send and Sync.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from syntax import Json, Syntax, Unnameable, defining_path, tagged

# The crate and the items of each of our public modules, by its path.
Modules = dict[str, tuple[Json, list[int]]]

# Traits that stable Rust cannot name, or that follow from private fields and are not promised.
UNCHECKED = {"Drop", "Freeze", "RefUnwindSafe", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin", "UnwindSafe"}
# Rustdoc does not say whether a future is Send. All must be, except those of these modules and types.
LOCAL_FUTURES = re.compile(r"grpc::server::|::(LocalServices|Observer|Pages)>")


def program(crates: list[Json]) -> str:
    """The program for all crates. A comment stands for each use that no program could spell."""
    modules = {
        defining_path(crate, item["id"]): (crate, item["inner"]["module"]["items"])
        for crate in crates
        for item in crate["index"].values()
        if "module" in item["inner"] and str(item["id"]) in crate["paths"]
    }
    exports = [each for root in modules if "::" not in root for each in exported(modules, *modules[root], root)]
    public = {defining_path(crate, number): path for path, crate, number in reversed(exports)}

    lines = ["#![allow(warnings)]", "fn send<T: Send>(future: T) -> T { future }"]
    for path, crate, number in exports:
        lines.append(f"use {path} as _;")
        try:
            lines.extend(f"const _: () = {{ {use} }};" for use in uses(Syntax(crate, public), path, number))
        except Unnameable as error:
            lines.append(f"// {path} needs the private {error}")
    return "\n".join(dict.fromkeys(lines)) + "\n"


def exported(modules: Modules, crate: Json, numbers: list[int], prefix: str) -> Iterator[tuple[str, Json, int]]:
    """Each public path to or below the items of a module, with the crate and the number of its item."""
    for number in numbers:
        item = crate["index"][str(number)]
        target, path = item["inner"].get("use", item), prefix
        if not target.get("is_glob"):
            path = f"{prefix}::{target['name']}"
            yield path, crate, target["id"]
        if module := crate["index"].get(str(target["id"]), item)["inner"].get("module"):
            yield from exported(modules, crate, module["items"], path)
        elif crate["paths"][str(target["id"])]["kind"] == "module":
            yield from exported(modules, *modules.get(defining_path(crate, target["id"]), (crate, [])), path)


def uses(syntax: Syntax, path: str, number: int) -> Iterator[str]:
    """The uses of an item. A re-export from another crate has its uses there."""
    if str(number) not in syntax.crate["index"]:
        return
    item = syntax.item(number)
    kind, inner = tagged(item["inner"])
    if kind == "function":
        yield call(syntax, path, inner, [])
    elif kind == "constant":
        yield f"const C: {syntax.type(inner['type'])} = {path};"
    elif kind == "static":
        yield f"fn f() {{ let _: &{syntax.type(inner['type'])} = &{path}; }}"
    elif kind in ("type_alias", "trait", "struct", "enum"):
        generics = [inner["generics"]]
        own = f"{path}<{', '.join(parameter['name'] for parameter in inner['generics']['params'])}>"
        if kind == "type_alias":
            yield f"{syntax.head('f', generics, f'x: {own}', syntax.type(inner['type']))} {{ x }}"
        elif kind == "trait":
            yield from trait(syntax, own, inner)
        else:
            syntax = replace(syntax, own=own)
            yield f"{syntax.head('f', generics, f'x: {own}', '()')} {{ {match(syntax, path, item)} }}"
        yield from implementations(syntax, inner)


def call(syntax: Syntax, path: str, function: Json, outer: list[Json]) -> str:
    """A function with the signature of the one at `path`, which calls it."""
    header, generics = function["header"], [*outer, function["generics"]]
    arguments = ", ".join(f"a{at}" for at in range(len(function["sig"]["inputs"])))
    explicit = [each["name"] for each in syntax.declared(function["generics"]) if "lifetime" not in each["kind"]]
    body = f"{path}::<{', '.join(explicit)}>({arguments})"
    if header["is_async"]:
        # Whether a generic future is Send depends on the caller's types.
        is_local = LOCAL_FUTURES.search(path) or any(each["params"] for each in generics)
        body = f"{body}.await" if is_local else f"send({body}).await"

    # The wrapper has no `self`, so it must name the lifetime that the result borrows from the receiver.
    inputs, result = [], syntax
    for at, (name, each) in enumerate(function["sig"]["inputs"]):
        if name == "self" and "borrowed_ref" in each:
            result = replace(syntax, elided=each["borrowed_ref"]["lifetime"] or "'own")
        inputs.append(f"a{at}: {(result if name == 'self' else syntax).type(each)}")
    head = result.head("f", generics, ", ".join(inputs), result.type(function["sig"]["output"]))
    return f"{qualifiers(header)}{head} {{ {body} }}"


def qualifiers(header: Json) -> str:
    return "".join(f"{word} " for word in ("const", "async", "unsafe") if header[f"is_{word}"])


def match(syntax: Syntax, path: str, item: Json) -> str:
    """An exhaustive match on `x`, which is a struct or an enum."""
    if "struct" in item["inner"]:
        return f"match &x {{ {arm(syntax, path, item)} }}"
    variants = map(syntax.item, item["inner"]["enum"]["variants"])
    arms = [arm(syntax, f"{path}::{variant['name']}", variant) for variant in variants]
    return f"match &x {{ {' '.join(arms)} {'_ => {}' if 'non_exhaustive' in item['attrs'] else ''} }}"


def arm(syntax: Syntax, path: str, item: Json) -> str:
    """Checks the public fields of a struct or a variant, and builds it if it has no others."""
    shape, inner = tagged(tagged(item["inner"])[1]["kind"])
    if inner is None:
        return f"{path} => {{ let _: {syntax.own} = {path}; }}"
    numbers = inner if shape == "tuple" else inner["fields"] + [None] * inner["has_stripped_fields"]
    fields = [syntax.item(number) for number in numbers if number is not None]

    pattern = "".join(f"r#{field['name']}: f{at}, " for at, field in enumerate(fields))
    values = "".join(f"r#{field['name']}: panic!(), " for field in fields)
    if shape == "tuple":
        pattern, values = pattern.replace("r#", ""), values.replace("r#", "")
    # The option keeps a reference to another type from being coerced.
    body = "".join(
        f"let f = Some(f{at}); let _: Option<&{syntax.type(field['inner']['struct_field'])}> = f; "
        for at, field in enumerate(fields)
    )
    if None in numbers or "non_exhaustive" in item["attrs"]:
        return f"{path} {{ {pattern}.. }} => {{ {body}}}"
    return f"{path} {{ {pattern}}} => {{ {body}let _: {syntax.own} = {path} {{ {values}}}; }}"


def implementations(syntax: Syntax, owner: Json) -> Iterator[str]:
    """Calls the inherent methods, and requires the implemented traits."""
    traits: dict[str, list[str]] = defaultdict(list)
    for number in owner.get("impls") or owner.get("implementations") or []:
        block = syntax.item(number)["inner"]["impl"]
        if block["blanket_impl"] or block["is_negative"]:
            continue
        if block["trait"] and block["trait"]["path"].split("::")[-1] in UNCHECKED:
            continue
        items = [syntax.item(each) for each in block["items"]]
        try:
            own = replace(syntax, elided="'outer").type(block["for"])
            if not block["trait"]:
                yield from members(replace(syntax, own=own), f"<{own}>", items, [block["generics"]])
                continue
            named = replace(syntax, own=own, elided="'outer")
            types = [
                f"{item['name']} = {named.type(item['inner']['assoc_type']['type'])}"
                for item in items
                if "assoc_type" in item["inner"]
            ]
            bound = named.path(block["trait"], types)
            # The implementations of auto traits leave out the type's own bounds.
            generics = (
                [owner["generics"], {**block["generics"], "params": []}]
                if block["is_synthetic"]
                else [block["generics"]]
            )
            traits[named.head("f", generics, f"x: {own}", "impl TRAITS")].append(bound)
        except Unnameable as error:
            yield f"/* an implementation needs the private {error} */"
    for head, bounds in traits.items():
        yield f"{head.replace('TRAITS', ' + '.join(bounds))} {{ x }}"


def members(syntax: Syntax, owner: str, items: list[Json], generics: list[Json]) -> Iterator[str]:
    """Uses the methods and constants of a type or a trait."""
    for item in items:
        kind, inner = tagged(item["inner"])
        path = f"{owner}::r#{item['name']}"
        try:
            if kind == "function":
                yield call(syntax, path, inner, generics)
            elif kind == "assoc_const":
                yield f"{syntax.head('f', generics, '', '()')} {{ let _: {syntax.type(inner['type'])} = {path}; }}"
        except Unnameable as error:
            yield f"/* {path} needs the private {error} */"


def trait(syntax: Syntax, path: str, inner: Json) -> Iterator[str]:
    """Implements a trait twice: with its required items, and with all. `Other` supplies the associated types."""
    items = [syntax.item(number) for number in inner["items"]]
    if inner["is_dyn_compatible"] and all("function" in item["inner"] for item in items):
        yield f"{syntax.head('f', [inner['generics']], f'x: &dyn {path}', '()')} {{}}"

    required = [item for item in items if not any(map(tagged(item["inner"])[1].get, ("has_body", "value")))]
    parameters = ", ".join([*map(syntax.parameter, inner["generics"]["params"]), f"Other: {path}"])
    head = f"impl<{parameters}> {path} for Own<Other> where Self: {syntax.bounds(inner['bounds'])}"
    for chosen in (required, items):
        body = " ".join(trait_item(syntax, item["name"], *tagged(item["inner"])) for item in chosen)
        yield f"struct Own<Other>(Other); {head} {{ {body} }}"


def trait_item(syntax: Syntax, name: str, kind: str, inner: Any) -> str:
    if kind == "assoc_type":
        return f"type {name} = Other::{name};"
    if kind == "assoc_const":
        return f"const {name}: {syntax.type(inner['type'])} = panic!();"
    inputs = [f"{'self' if name == 'self' else '_'}: {syntax.type(each)}" for name, each in inner["sig"]["inputs"]]
    output = syntax.type(inner["sig"]["output"])
    body = "async { panic!() }" if output.startswith("impl std::future") else "panic!()"
    head = syntax.head(name, [inner["generics"]], ", ".join(inputs), output)
    return f"{qualifiers(inner['header'])}{head} {{ {body} }}"
