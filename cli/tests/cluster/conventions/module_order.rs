//! Keeps the top-level modules of a crate free of cycles.
//!
//! The table in the comments of `lib.rs` declares the order: a module may use only the modules listed before it.
//! Test code is exempt.

use std::{collections::BTreeSet, fs};

use super::{code, root};

/// Returns the text of a file, given its path below the crate's `src`.
type Read<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A path that occurs in the source.
struct Reference {
    file: String,
    /// The module in which the path occurs. Empty for the crate root.
    module: Vec<String>,
    path: Vec<String>,
    /// The name under which a `use` imports the path.
    name: String,
}

impl Reference {
    /// The item of the crate root that the path starts at.
    fn root_item(&self) -> &str {
        let mut absolute: Vec<_> = self.module.iter().map(String::as_str).collect();
        for segment in &self.path {
            match segment.as_str() {
                "crate" => absolute.clear(),
                "super" => absolute.truncate(absolute.len() - 1),
                "self" => {}
                name => absolute.push(name),
            }
        }
        absolute.first().copied().unwrap_or("crate")
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Splits `code` into words, character literals, `::` and single punctuation marks.
fn tokens(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = match rest.as_bytes() {
            [b':', b':', ..] => 2,
            [b'\'', _, b'\'', ..] => 3,
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    tokens
}

/// The number of tokens in the item, statement or field that `tokens` starts with.
fn item_length(tokens: &[&str]) -> usize {
    let mut depth = 0;
    let mut ends_at_comma = true;
    for (index, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            (")" | "]" | "}", 0) => return index,
            (";", 0) | ("}", 1) => return index + 1,
            (",", 0) if ends_at_comma => return index + 1,
            ("fn" | "impl" | "struct" | "enum" | "type" | "let", 0) => ends_at_comma = false,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

/// Consumes a path or a tree of imports. Returns each full path with the name that it is imported as.
fn paths(tokens: &mut &[&str], mut path: Vec<String>) -> Vec<(Vec<String>, String)> {
    while let [segment, "::", rest @ ..] = *tokens {
        path.push((*segment).to_owned());
        *tokens = rest;
    }
    let mut name = *tokens.split_off_first().expect("the path ends");
    if name == "{" {
        let mut found = Vec::new();
        while tokens[0] != "}" {
            found.extend(paths(tokens, path.clone()));
            *tokens = tokens.strip_prefix(&[","]).unwrap_or(tokens);
        }
        *tokens = &tokens[1..];
        return found;
    }
    if name != "self" {
        path.push(name.to_owned());
    }
    name = path.last().expect("the path has a segment");
    if let ["as", alias, ";" | "," | "}", ..] = *tokens {
        name = alias;
        *tokens = &tokens[2..];
    }
    vec![(path.clone(), name.to_owned())]
}

/// The top-level modules of a crate, and the paths that can lead from one to another.
#[derive(Default)]
struct Scan {
    modules: BTreeSet<String>,
    references: Vec<Reference>,
}

impl Scan {
    fn scan_file(&mut self, read: Read<'_>, module: &[String]) {
        let stem = if module.is_empty() { "lib".to_owned() } else { module.join("/") };
        let candidates = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
        let found = candidates.iter().find_map(|file| Some((file, read(file)?)));
        let (file, text) = found.unwrap_or_else(|| panic!("cannot read either of {candidates:?}"));
        self.scan(read, file, module, &tokens(&code(&text)));
    }

    fn scan(&mut self, read: Read<'_>, file: &str, module: &[String], mut tokens: &[&str]) {
        self.modules.extend(module.first().cloned());
        let child = |name: &str| [module, &[name.to_owned()]].concat();
        loop {
            tokens = match tokens {
                ["#", "[", "cfg", "(", "test", ")", "]", rest @ ..] => &rest[item_length(rest)..],
                ["mod", name, ";", rest @ ..] => {
                    self.scan_file(read, &child(name));
                    rest
                }
                ["mod", name, rest @ ..] => {
                    let (body, rest) = rest.split_at(item_length(rest));
                    self.scan(read, file, &child(name), body);
                    rest
                }
                ["use", rest @ ..] => self.record(file, module, rest),
                ["crate" | "super", "::", ..] => self.record(file, module, tokens),
                [_, rest @ ..] => rest,
                [] => return,
            };
        }
    }

    /// Records the paths that `tokens` starts with, and returns the remaining tokens.
    fn record<'a, 'b>(
        &mut self,
        file: &str,
        module: &[String],
        mut tokens: &'a [&'b str],
    ) -> &'a [&'b str] {
        for (path, name) in paths(&mut tokens, Vec::new()) {
            self.references.push(Reference {
                file: file.into(),
                module: module.into(),
                path,
                name,
            });
        }
        tokens
    }

    /// The module that defines `item` of the crate root, or `None` if another crate does. An item that
    /// `lib.rs` defines or imports with a glob belongs to `lib.rs`, which comes after every module.
    fn owner<'a>(&'a self, item: &'a str) -> Option<&'a str> {
        if self.modules.contains(item) {
            return Some(item);
        }
        let mut imports = self.references.iter().filter(|import| import.module.is_empty());
        match imports.find(|import| import.name == item && item != "*") {
            Some(import) => self.modules.get(import.root_item()).map(String::as_str),
            None => Some("lib.rs"),
        }
    }
}

/// The names in the first column of the table in `lib`.
fn declared_order(lib: &str) -> Vec<&str> {
    let rows =
        lib.lines().filter_map(|line| line.strip_prefix("//! |").or(line.strip_prefix("// |")));
    let cells = rows.filter_map(|row| row.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

fn violations(read: Read<'_>) -> BTreeSet<String> {
    let lib = read("lib.rs").expect("the crate is a library");
    let order = declared_order(&lib);
    let rank = |module: &str| order.iter().position(|&name| name == module).unwrap_or(usize::MAX);
    let mut scan = Scan::default();
    scan.scan_file(read, &[]);

    let mut found = BTreeSet::new();
    for module in scan.modules.iter().filter(|module| !order.contains(&module.as_str())) {
        found.insert(format!("lib.rs: the table lacks `{module}`"));
    }
    for module in order.iter().filter(|&&module| !scan.modules.contains(module)) {
        found.insert(format!("lib.rs: the table lists `{module}`, which is not a module"));
    }
    for reference in &scan.references {
        if let Some(user) = reference.module.first()
            && let Some(owner) = scan.owner(reference.root_item())
            && rank(owner) > rank(user)
        {
            let file = &reference.file;
            let path = reference.path.join("::");
            found.insert(format!("{file}: {path} is in `{owner}`, which comes after `{user}`"));
        }
    }
    found
}

#[test]
fn modules_use_only_the_modules_listed_before_them() {
    let mut found = Vec::new();
    for name in ["meta", "chunkserver", "client"] {
        let read = |file: &str| fs::read_to_string(root().join(name).join("src").join(file)).ok();
        found.extend(violations(&read).iter().map(|violation| format!("{name}/src/{violation}")));
    }
    assert!(found.is_empty(), "move the item, or reorder the table in lib.rs: {found:#?}");
}

/// Checks a small crate in which `source` is the module `low::inner`.
fn violations_in(source: &str) -> Vec<String> {
    let lib = "//! | `base`, [`low`] | used by `high` |\n//! | `high` | |
        mod base {} pub mod low; mod high { use crate::low::A; } #[cfg(test)] mod testing;
        pub use high::{Exported, deep::{self, Old as New}}; pub use other::Foreign;";
    let files = [("lib.rs", lib), ("low/mod.rs", "mod inner;"), ("low/inner.rs", source)];
    let read = |file: &str| Some(files.iter().find(|(name, _)| *name == file)?.1.to_owned());
    Vec::from_iter(violations(&read))
}

#[test]
fn every_form_of_path_is_reported() {
    for (source, path, owner) in [
        ("use crate::{base::{A, B}, high::{deep::{C as D}},};", "crate::high::deep::C", "high"),
        ("fn f() { crate::high::g() }", "crate::high::g", "high"),
        ("use super::super::high;", "super::super::high", "high"),
        ("mod m { use super::{A, super::super::high}; }", "super::super::super::high", "high"),
        ("impl crate::Exported {}", "crate::Exported", "high"),
        ("use crate::New;", "crate::New", "high"),
        ("use crate::deep::A;", "crate::deep::A", "high"),
        ("use crate::*;", "crate::*", "lib.rs"),
        ("struct S { #[cfg(test)] a: u8, b: crate::high::B }", "crate::high::B", "high"),
        ("#[cfg(test)] fn f() { g('{') } use crate::high;", "crate::high", "high"),
    ] {
        let expected = format!("low/inner.rs: {path} is in `{owner}`, which comes after `low`");
        assert_eq!(violations_in(source), [expected], "{source}");
    }
}

#[test]
fn comments_tests_and_earlier_modules_are_allowed() {
    for source in [
        "/// [`crate::high`]\nconst A: &str = \"crate::high\";",
        "#[cfg(test)] mod tests { fn f() {} use crate::high; } #[cfg(test)] mod more;",
        "#[cfg(test)] fn f<A, B>() { crate::high::g() }",
        "use crate::{Foreign, base::high, low::A}; use super::high;",
    ] {
        assert_eq!(violations_in(source), [""; 0], "{source}");
    }
}

#[test]
fn the_table_must_list_exactly_the_modules() {
    let found = violations(&|_| Some("// | `old` | |\nmod new {}".to_owned()));
    let expected =
        ["lib.rs: the table lacks `new`", "lib.rs: the table lists `old`, which is not a module"];
    assert_eq!(Vec::from_iter(found), expected);
}
