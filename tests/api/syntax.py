"""Prints the types, bounds and generics of rustdoc's JSON as Rust."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

Json = dict[str, Any]

# Rustdoc names an item by the module that defines it, which is often private. The first matching rule gives a public
# path for an item of another project.
FOREIGN_PATHS = [
    (r"tokio::.*::AsyncFd", "tokio::io::unix::AsyncFd"),
    (r"tokio::.*::AbortHandle", "tokio::task::AbortHandle"),
    (r"rustls::.*::Signer", "rustls::sign::Signer"),
    (r"rustix::.*::Signal", "rustix::process::Signal"),
    (r"rustix::.*::StatVfs", "rustix::fs::StatVfs"),
    (r"(?:core|alloc|std)::(sync::atomic|sync::mpsc|os::fd|\w+)::(?:.*::)?(\w+)", r"std::\1::\2"),
    (r"(tokio::sync::(?:mpsc|oneshot|watch)|tokio::\w+|hyper::body|hyper::rt)::(?:.*::)?(\w+)", r"\1::\2"),
    (r"(http::(?:header|uri|request|response)|prost::encoding|prometheus::proto)::(?:.*::)?(\w+)", r"\1::\2"),
    (r"(\w+)::(?:.*::)?(\w+)", r"\1::\2"),
]


class Unnameable(Exception):
    """A signature has one of our types or traits that has no public path."""


def tagged(value: Json | str) -> tuple[str, Any]:
    """The variant of a serialised enum, and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def defining_path(crate: Json, number: int) -> str:
    """The path of an item's definition, which is the same in all crates' docs. It is empty for some private items."""
    return "::".join(crate["paths"].get(str(number), {"path": []})["path"])


@dataclass(frozen=True)
class Syntax:
    crate: Json
    # A public path for each defining path.
    public: dict[str, str]
    # The replacements for `Self` and for elided lifetimes.
    own: str = "Self"
    elided: str = "'_"

    def item(self, number: int) -> Json:
        item: Json = self.crate["index"][str(number)]
        return item

    def lifetime(self, name: str | None) -> str:
        return self.elided if name is None or name == "'_" else name

    def type(self, value: Json | None) -> str:
        kind, inner = tagged(value or {"tuple": []})
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return {"Self": self.own, "never": "!"}.get(inner, str(inner))
            case "tuple":
                return f"({''.join(self.type(each) + ',' for each in inner)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                mutable = "mut " if inner["is_mutable"] else ""
                return f"&{self.lifetime(inner['lifetime'])} {mutable}({self.type(inner['type'])})"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                outlives = [{"outlives": inner["lifetime"]}] if inner["lifetime"] else []
                return f"dyn {self.bounds([{'trait_bound': each} for each in inner['traits']] + outlives)}"
            case "function_pointer":
                inputs = [each for _, each in inner["sig"]["inputs"]]
                return f"{self.binder(inner)}fn{self.callable(inputs, inner['sig']['output'])}"
            case "qualified_path":
                owner = self.type(inner["self_type"])
                owner = f"<{owner} as {self.path(inner['trait'])}>" if inner["trait"]["path"] else owner
                return f"{owner}::{inner['name']}"
        raise ValueError(f"unknown kind of type: {kind}")

    def callable(self, inputs: list[Json], output: Json | None) -> str:
        # Elided lifetimes belong to the callable itself.
        inside = replace(self, elided="'_")
        return f"({', '.join(map(inside.type, inputs))}) -> {inside.type(output)}"

    def path(self, value: Json, constraints: Sequence[str] = ()) -> str:
        name = self.name(value)
        kind, inner = tagged(value["args"] or {"angle_bracketed": {"args": [], "constraints": []}})
        if kind == "parenthesized":
            return name + self.callable(inner["inputs"], inner["output"])
        arguments = [*map(self.argument, inner["args"]), *constraints]
        for each in inner["constraints"]:
            kind, bound = tagged(each["binding"])
            suffix = f" = {self.argument(bound)}" if kind == "equality" else f": {self.bounds(bound)}"
            arguments.append(each["name"] + suffix)
        return f"{name}<{', '.join(arguments)}>" if arguments else name

    def name(self, value: Json) -> str:
        defined = defining_path(self.crate, value["id"])
        if defined and not defined.startswith("trilith_"):
            return next(found.expand(new) for old, new in FOREIGN_PATHS if (found := re.fullmatch(old, defined)))
        if defined not in self.public:
            raise Unnameable(defined or value["path"])
        return self.public[defined]

    def argument(self, value: Json) -> str:
        kind, inner = tagged(value)
        return self.lifetime(inner) if kind == "lifetime" else self.type(inner) if kind == "type" else inner["expr"]

    def binder(self, value: Json) -> str:
        names = [each["name"] for each in value["generic_params"]]
        return f"for<{', '.join(names)}> " if names else ""

    def bounds(self, values: list[Json]) -> str:
        bounds = []
        for kind, inner in map(tagged, values):
            if kind == "outlives":
                bounds.append(self.lifetime(inner))
            elif kind == "use":
                bounds.append(f"use<{', '.join(self.lifetime(tagged(each)[1]) for each in inner)}>")
            else:
                maybe = "?" if inner.get("modifier") == "maybe" else ""
                bounds.append(f"{self.binder(inner)}{maybe}{self.path(inner['trait'])}")
        return " + ".join(bounds)

    @staticmethod
    def declared(generics: Json) -> list[Json]:
        """The parameters, without those that stand for `impl Trait`."""
        return [each for each in generics["params"] if not tagged(each["kind"])[1].get("is_synthetic")]

    def parameter(self, value: Json) -> str:
        kind, inner = tagged(value["kind"])
        if kind == "const":
            return f"const {value['name']}: {self.type(inner['type'])}"
        bounds = " + ".join(inner["outlives"]) if kind == "lifetime" else self.bounds(inner["bounds"])
        return f"{value['name']}: {bounds}".removesuffix(": ")

    def predicate(self, value: Json) -> str:
        kind, inner = tagged(value)
        if kind == "lifetime_predicate":
            return f"{inner['lifetime']}: {' + '.join(inner['outlives'])}"
        return f"{self.binder(inner)}{self.type(inner['type'])}: {self.bounds(inner['bounds'])}"

    def head(self, name: str, generics: list[Json], inputs: str, output: str) -> str:
        """A function up to its body. It declares the lifetimes that replace elided ones."""
        parameters = [each for each in ("'own", "'outer") if each == self.elided or each in self.own]
        parameters += [self.parameter(each) for scope in generics for each in self.declared(scope)]
        parameters.sort(key=lambda each: not each.startswith("'"))
        predicates = ", ".join(self.predicate(each) for scope in generics for each in scope["where_predicates"])
        return f"fn {name}<{', '.join(parameters)}>({inputs}) -> {output} where {predicates}".removesuffix(" where ")
