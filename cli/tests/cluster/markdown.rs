//! Finds the pages of the manual and extracts their shell commands.

use std::{
    fs,
    path::{Path, PathBuf},
};

pub(crate) const GUIDES: &str = "docs/guides/";

/// A command shown on a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shown {
    /// The command follows a `#` prompt.
    pub(crate) needs_root: bool,
    pub(crate) text: String,
}

/// The repository root.
pub(crate) fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// All files with `extension` below `directory`, sorted.
pub(crate) fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries =
        fs::read_dir(directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display()));
    let mut found = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|e| e == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Paths of all pages, relative to the repository root.
pub(crate) fn pages() -> Vec<String> {
    let docs = files(&root().join("docs"), "md").into_iter();
    let docs = docs.map(|path| {
        path.strip_prefix(root()).expect("inside the repository").display().to_string()
    });
    docs.chain(["README.md", "CONTRIBUTING.md", "CHANGELOG.md"].map(str::to_owned)).collect()
}

/// Reads a file by its path relative to the repository root.
pub(crate) fn page(path: &str) -> String {
    let path = root().join(path);
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The commands under one second-level heading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Section {
    pub(crate) title: String,
    pub(crate) commands: Vec<Shown>,
}

/// Splits a page into sections. Text before the first heading gets an empty title.
pub(crate) fn sections(page: &str) -> Vec<Section> {
    let parts = format!("\n{page}");
    let parts = parts.split("\n## ").enumerate().map(|(i, part)| {
        let title = if i == 0 { "" } else { part.lines().next().unwrap_or_default() };
        Section { title: title.to_owned(), commands: commands(part) }
    });
    parts.collect()
}

/// Every line of a `sh` block, and every line with a prompt of a `console` block, in order.
pub(crate) fn commands(page: &str) -> Vec<Shown> {
    let mut language = None;
    let mut found = Vec::new();
    for line in page.lines() {
        if let Some(fence) = line.strip_prefix("```") {
            language = if language.is_some() { None } else { Some(fence) };
            continue;
        }
        let (needs_root, text) = match language {
            Some("sh") => (false, Some(line)),
            Some("console") if line.starts_with("# ") => (true, line.strip_prefix("# ")),
            Some("console") => (false, line.strip_prefix("$ ")),
            Some(_) | None => (false, None),
        };
        found.extend(text.map(|text| Shown { needs_root, text: text.to_owned() }));
    }
    found
}
