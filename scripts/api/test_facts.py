"""The API check reports each kind of breaking change, and accepts compatible ones."""

import tempfile
import unittest
from pathlib import Path

import facts
from rustdoc import Workspace, document

# The source of a module, before and after a change.
Changes = dict[str, tuple[str, str]]

BREAKING: Changes = {
    "removed_method": ("pub struct S; impl S { pub fn f(&self) {} }", "pub struct S;"),
    "removed_hidden_item": ("#[doc(hidden)] pub fn f() {}", ""),
    "removed_glob": ("mod m { pub fn f() {} } pub use m::*;", "mod m { pub fn f() {} }"),
    "removed_variant": ("#[non_exhaustive] pub enum E { A, B }", "#[non_exhaustive] pub enum E { A }"),
    "removed_derive": ("#[derive(Clone)] pub struct S;", "pub struct S;"),
    "parameter_type": ("pub fn f(_: u32) {}", "pub fn f(_: u64) {}"),
    "return_type": ("pub fn f() -> Option<u8> { None }", "pub fn f() -> Option<i8> { None }"),
    "field_type": ("pub struct S { pub a: u8 }", "pub struct S { pub a: i8 }"),
    "new_bound": ("pub fn f<T>(_: T) {}", "pub fn f<T: Send>(_: T) {}"),
    "new_variant": ("pub enum E { A }", "pub enum E { A, B }"),
    "new_private_field": ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }"),
    "new_required_method": ("pub trait T {}", "pub trait T { fn f(&self); }"),
    "no_longer_send": ("pub struct S(u8);", "pub struct S(*const u8);"),
    "no_longer_const": ("pub const fn f() {}", "pub fn f() {}"),
}
COMPATIBLE: Changes = {
    "hidden": ("pub fn f() {}", "#[doc(hidden)] pub fn f() {}"),
    "moved": ("pub struct S;", "mod m { pub struct S; } pub use m::S;"),
    "renamed": (
        "pub struct Old { pub a: u8 } pub fn f(old: Old) {}",
        "pub struct New { pub a: u8 } pub fn f(new: New) {} pub type Old = New;",
    ),
    "moved_bound": ("pub fn f<T: Send>(_: T) {}", "pub fn f<T>(_: T) where T: Send {}"),
    "open_enum": ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
    "provided_method": ("pub trait T {}", "pub trait T { fn f(&self) {} }"),
}


def reported(crate: str, changes: Changes) -> set[str]:
    def describe(version: int) -> set[facts.Fact]:
        with tempfile.TemporaryDirectory() as directory:
            source = Path(directory, "lib.rs")
            source.write_text("".join(f"pub mod {name} {{ {texts[version]} }}" for name, texts in changes.items()))
            return facts.of_workspace(Workspace([document(source, crate, "--edition=2024")]))

    return {path.split("::")[1] for path, _ in facts.lost(describe(0), describe(1))}


class ApiCheck(unittest.TestCase):
    def test_only_breaking_changes_are_reported(self) -> None:
        self.assertEqual(reported("tidewater_client", BREAKING | COMPATIBLE), set(BREAKING))

    def test_server_types_may_grow(self) -> None:
        self.assertEqual(reported("tidewater_meta", BREAKING), set(BREAKING) - {"new_variant"})
