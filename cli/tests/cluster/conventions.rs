//! Checks of the source text that the compiler and clippy cannot make.

use std::{collections::BTreeSet, fs, path::PathBuf};

use crate::{markdown::page, testing::sources};

fn texts() -> impl Iterator<Item = (PathBuf, String)> {
    sources().into_iter().filter(|path| !path.ends_with(file!())).map(|path| {
        let text = fs::read_to_string(&path).expect("UTF-8");
        (path, text)
    })
}

/// A failure message starts with the id and a colon. Comments do not count.
#[test]
fn every_invariant_is_named_by_an_assertion_or_a_checker() {
    let page = page("docs/internals/invariants.md");
    let cells = page.lines().filter_map(|line| line.strip_prefix("| INV-")?.split(' ').next());
    let documented: BTreeSet<_> = cells.map(str::to_owned).collect();
    assert!(documented.len() >= 20, "too few table rows were parsed");
    let mut checked = BTreeSet::new();
    for (_, text) in texts() {
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        let messages = code.flat_map(|line| line.split("\"INV-").skip(1));
        let ids = messages.filter_map(|message| Some(message.split_once(':')?.0));
        checked.extend(ids.filter(|id| id.chars().all(char::is_uppercase)).map(str::to_owned));
    }
    assert_eq!(checked, documented);
}
