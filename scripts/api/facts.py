"""Describes an API as facts that callers can depend on. A compatible change only adds facts."""

import re
from collections.abc import Iterator

from rustdoc import Item, Workspace
from signatures import Printer

# An exported path, and a statement about it.
Fact = tuple[str, str]

DEFINITION = "is "
# docs/reference/compatibility.md lets the exhaustive types of every other crate gain fields and variants.
CLIENT_LIBRARY = "tidewater_client::"
AUTO_TRAITS = {"core::Send", "core::Sync", "core::Unpin"}
# Callers cannot use these, and the derived ones vary with the compiler or the macro.
INTERNAL_TRAITS = {"core::Drop", "core::TrivialClone", "zerocopy::HasTag", "zerocopy::KnownLayout"}


def of_workspace(workspace: Workspace) -> set[Fact]:
    return {fact for root in workspace.roots for fact in of_item(workspace, root.name, root)}


def lost(released: set[Fact], current: set[Fact]) -> list[Fact]:
    """Returns the released facts that no longer hold. A renamed type is unchanged if its old path leads to it."""
    new_names = definitions(current)
    renames = {
        name: new_names[path] for path, name in definitions(released).items() if new_names.get(path, name) != name
    }

    def normalised(path: str, statement: str) -> Fact:
        return path, re.sub(r"\w+::\w+", lambda name: renames.get(name[0], name[0]), statement)

    kept = {normalised(*fact) for fact in current}
    return sorted(fact for fact in released if normalised(*fact) not in kept)


def definitions(facts: set[Fact]) -> dict[str, str]:
    return {path: statement.removeprefix(DEFINITION) for path, statement in facts if statement.startswith(DEFINITION)}


def of_item(workspace: Workspace, path: str, item: Item) -> Iterator[Fact]:
    printer = Printer(item.crate)
    match item.kind:
        case "module":
            yield path, "module"
            yield from of_exports(workspace, path, item)
        case "struct" | "enum":
            yield path, DEFINITION + printer.name(item.json["id"])
            yield from of_shape(path, item, printer.name(item.json["id"]).startswith(CLIENT_LIBRARY))
            for block in item.children(item.inner["impls"]):
                yield from of_impl(path, block)
        case "variant":
            yield from of_shape(path, item, is_frozen=False)
        case "trait":
            yield path, DEFINITION + printer.name(item.json["id"])
            yield from of_trait(path, item)
        case "type_alias":
            target = item.inner["type"].get("resolved_path")
            definition = target and workspace.resolve(item.crate, target["id"])
            if definition:
                yield from of_item(workspace, path, definition)
            # An alias without arguments may become a re-export.
            if not definition or printer.show(target["args"]):
                yield path, f"type{printer.generics(item.inner['generics'])} = {printer.show(item.inner['type'])}"
        case _:
            yield from of_member(path, item, printer)


def of_exports(workspace: Workspace, path: str, parent: Item) -> Iterator[Fact]:
    for child in parent.children(parent.inner["variants" if parent.kind == "enum" else "items"]):
        if child.kind != "use":
            yield from of_item(workspace, f"{path}::{child.name}", child)
            continue
        exported = f"{path}::{child.inner['name']}"
        target = workspace.resolve(child.crate, child.inner["id"])
        if target is None:
            yield exported, f"re-export of {Printer(child.crate).name(child.inner['id'])}"
        elif child.inner["is_glob"]:
            yield from of_exports(workspace, path, target)
        else:
            yield from of_item(workspace, exported, target)


def of_shape(path: str, item: Item, is_frozen: bool) -> Iterator[Fact]:
    """Describes the variants of an enum, or the fields of a struct or variant."""
    match item.inner.get("kind"):
        case None:
            form = "enum"
            ids = item.inner["variants"]
            has_private = False
        case {"tuple": ids}:
            form = "tuple"
            has_private = None in ids
        case {"plain": record} | {"struct": record}:
            form = "record"
            ids = record["fields"]
            has_private = record["has_stripped_fields"]
        case _:
            form = "unit"
            ids = []
            has_private = False
    parts = item.children(ids)
    for part in parts:
        if part.kind == "variant":
            yield f"{path}::{part.name}", "variant"
            yield from of_shape(f"{path}::{part.name}", part, is_frozen)
        else:
            yield f"{path}.{part.name}", f"field: {Printer(item.crate).show(part.inner)}"
    if has_private or "non_exhaustive" in item.json["attrs"]:
        return
    if form != "enum":
        yield path, f"can be built as a {form}"
    if is_frozen:
        yield path, f"has only [{', '.join(sorted(part.name for part in parts))}]"


def of_trait(path: str, item: Item) -> Iterator[Fact]:
    printer = Printer(item.crate)
    members = item.children(item.inner["items"])
    yield path, f"trait{printer.generics(item.inner['generics'])}: {printer.bounds(item.inner['bounds'])}"
    default_key = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}
    required = sorted(member.name for member in members if not member.inner[default_key[member.kind]])
    yield path, f"requires only [{', '.join(required)}]"
    if item.inner["is_dyn_compatible"]:
        yield path, "can be a trait object"
    for member in members:
        yield from of_member(f"{path}::{member.name}", member, printer)
    for block in item.children(item.inner["implementations"]):
        yield from of_impl(path, block)


def of_impl(path: str, block: Item) -> Iterator[Fact]:
    if block.inner["blanket_impl"] or block.inner["is_negative"]:
        return
    printer = Printer(block.crate, self_type=Printer(block.crate).show(block.inner["for"]))
    members = block.children(block.inner["items"])
    trait = block.inner["trait"]
    if trait and printer.path(trait) in INTERNAL_TRAITS:
        return
    if block.inner["is_synthetic"]:
        if printer.path(trait) in AUTO_TRAITS:
            yield path, f"impl {printer.path(trait)}"
        return
    generics = printer.generics(block.inner["generics"])
    if trait:
        header = f"impl{generics} {printer.path(trait)} for {printer.self_type}"
        yield path, header
        for member in members:
            if member.kind == "assoc_type":
                yield path, f"{header} has {member.name} = {printer.show(member.inner['type'])}"
        return
    for member in members:
        for member_path, statement in of_member(f"{path}::{member.name}", member, printer):
            yield member_path, statement + (f" in impl{generics}" if generics else "")


def of_member(path: str, item: Item, printer: Printer) -> Iterator[Fact]:
    match item.kind:
        case "function":
            yield path, printer.function(item.inner)
            if item.inner["header"]["is_const"]:
                yield path, "can be called in a constant"
        case "assoc_const" if item.name == "ALL" and "array" in item.inner["type"]:
            # The list of an enum's variants grows with the enum.
            yield path, f"array of {printer.show(item.inner['type']['array']['type'])}"
        case "constant" | "assoc_const" | "static":
            yield path, f"{item.kind}: {printer.show(item.inner['type'])}"
        case "assoc_type":
            yield path, f"type: {printer.bounds(item.inner['bounds'])}"
        case "macro":
            yield path, "macro"
        case _:
            raise ValueError(f"cannot describe {path}, which is a {item.kind}")
