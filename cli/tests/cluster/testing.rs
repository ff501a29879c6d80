//! Checks that the tests, paths and links cited in the manual exist, and that every command is tested.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use crate::{
    markdown::{GUIDES, commands, files, page, pages, root},
    shell::Shell,
    tool::{have, skip},
};

/// Pages outside the guides whose commands are run, here, in `readme.rs` or in `scheduled_backups.rs`.
const RUN: [&str; 4] =
    ["README.md", "CONTRIBUTING.md", "docs/results.md", "docs/reference/backups.md"];

/// Top-level package directories.
fn packages() -> Vec<PathBuf> {
    let entries = fs::read_dir(root()).expect("readable").flatten().map(|entry| entry.path());
    entries.filter(|path| path.join("Cargo.toml").is_file()).collect()
}

pub(crate) fn sources() -> Vec<PathBuf> {
    packages().iter().flat_map(|package| files(package, "rs")).collect()
}

#[test]
fn product_code_does_not_use_the_harness() {
    let mut product = files(&root().join("cli"), "rs");
    let exempt =
        ["tests", "src/harness.rs", "src/lib.rs", "launcher/src/harness", "launcher/src/lib.rs"];
    product
        .retain(|path| !exempt.iter().any(|name| path.starts_with(root().join("cli").join(name))));
    assert!(product.len() > 50, "too few source files were found");
    for path in product {
        let text = fs::read_to_string(&path).expect("UTF-8");
        for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
            let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
            let is_use = words.any(|word| word == "harness");
            assert!(!is_use, "{}: use `launcher` in {line:?}", path.display());
        }
    }
}

/// Names of all functions in the workspace, including tests.
fn functions() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for path in sources() {
        let text = fs::read_to_string(&path).expect("UTF-8");
        for part in text.split("fn ").skip(1) {
            let end = part.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(part.len());
            found.insert(part[..end].to_owned());
        }
    }
    found
}

/// Code spans in the tables of one section of a page.
fn quoted(name: &str, title: &str) -> Vec<String> {
    let page = page(name);
    let (_, rest) = page.split_once(&format!("## {title}\n")).expect("the heading is there");
    let part = rest.split("\n## ").next().expect("a part");
    let rows = part.lines().filter(|line| line.starts_with('|'));
    let pieces = rows.flat_map(|row| row.split('`').skip(1).step_by(2));
    pieces.map(str::to_owned).collect()
}

#[test]
fn every_test_in_the_fault_table_exists() {
    let functions = functions();
    let is_test = |name: &&String| name.contains('_') && !name.contains(['/', '.', ' ', '=']);
    let named = quoted("docs/internals/fault-coverage.md", "Faults");
    let missing: Vec<_> =
        named.iter().filter(is_test).filter(|name| !functions.contains(*name)).collect();
    assert!(named.len() > 40, "too few table rows were parsed");
    assert!(missing.is_empty(), "the fault tables name missing tests: {missing:?}");
}

/// Treats any snake-case identifier of five or more words as a test name.
#[test]
fn every_test_cited_in_the_docs_exists() {
    let is_name = |word: &&str| {
        let letters = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        word.matches('_').count() > 3
            && word.chars().all(letters)
            && !word.starts_with("tidewater_")
    };
    let texts: Vec<_> =
        sources().iter().map(|path| fs::read_to_string(path).expect("UTF-8")).collect();
    let part_of_none = |c: char| !c.is_alphanumeric() && c != '_';
    let there: BTreeSet<_> =
        texts.iter().flat_map(|text| text.split(part_of_none)).filter(is_name).collect();
    let mut named = 0;
    for path in files(&root().join("docs"), "md") {
        let page = fs::read_to_string(&path).expect("UTF-8");
        for name in page.split('`').skip(1).step_by(2).filter(is_name) {
            named += 1;
            assert!(there.contains(name), "{} names {name}, which is not there", path.display());
        }
    }
    assert!(named > 200, "{named}");
}

/// Code spans in the first column of the table whose first header cell is `head`.
fn first_column(page: &str, head: &str) -> BTreeSet<String> {
    let (_, table) = page.split_once(&format!("\n| {head} |")).expect("the table is there");
    let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// Variant names of an enum, parsed from its source file.
fn variants(source: &str, name: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(root().join(source)).expect("UTF-8");
    let (_, rest) = text.split_once(&format!("enum {name} {{\n")).expect("the enum is there");
    let lines = rest.lines().take_while(|line| *line != "}");
    let names = lines.filter_map(|line| line.strip_prefix("    "));
    let names = names.filter(|line| line.starts_with(char::is_uppercase));
    names.map(|line| line.chars().take_while(|c| c.is_alphanumeric()).collect()).collect()
}

#[test]
fn documented_tables_of_states_match_the_code() {
    let page = page("docs/internals/protocol.md");
    for (head, source, name) in [
        ("request", "client/src/retry.rs", "Event"),
        ("attachment", "meta/src/state/rows.rs", "AttachState"),
        ("server", "meta/src/fleet/heartbeats.rs", "Liveness"),
    ] {
        let there = variants(source, name);
        assert!(there.len() > 1, "{source}: {there:?}");
        assert_eq!(first_column(&page, head), there, "{source}");
    }
}

#[test]
fn every_documented_test_filter_matches_a_test() {
    let functions = functions();
    let modules: Vec<_> = sources()
        .iter()
        .map(|path| path.to_string_lossy().replace('/', "::").replace(".rs", "::"))
        .collect();
    let mut selections = 0;
    for text in quoted("docs/internals/testing.md", "Kinds of tests") {
        let Some(arguments) = text.strip_prefix("make test-only") else { continue };
        selections += 1;
        let mut package = None;
        for word in arguments.split_whitespace() {
            if let Some(name) = word.strip_prefix("CRATE=") {
                package = Some(directory_of(name, &text));
            } else if let Some(name) = word.strip_prefix("ARGS=--test=") {
                let tests = package.as_ref().expect("CRATE comes first").join("tests");
                let is_there =
                    tests.join(name).is_dir() || tests.join(format!("{name}.rs")).is_file();
                assert!(is_there, "{text}: no test {name}");
            } else {
                let filter = word.trim_start_matches("TEST=").trim_matches('\'');
                let is_named = functions.iter().any(|name| name.contains(filter));
                let is_module = || modules.iter().any(|path| path.contains(filter));
                assert!(is_named || is_module(), "{text}: selects nothing");
            }
        }
    }
    assert!(selections > 5, "too few table rows were parsed");
}

fn directory_of(name: &str, text: &str) -> PathBuf {
    let mut directories =
        ["", "jepsen", "client"].map(|parent| root().join(parent).join(name)).into_iter();
    let found = directories.find(|directory| directory.join("Cargo.toml").is_file());
    found.unwrap_or_else(|| panic!("{text}: no crate {name}"))
}

#[test]
fn the_contributing_page_command_locates_rocksdb() {
    if !have(&["bash"]) {
        return;
    }
    // Without a cached library, the script would compile RocksDB.
    let Some(built) =
        std::env::var("ROCKSDB_LIB_DIR").ok().filter(|path| path.contains("/rocksdb-"))
    else {
        return skip("this build did not use the cached RocksDB");
    };
    let shown = commands(&page("CONTRIBUTING.md"));
    assert_eq!(shown.len(), 1, "{shown:?}");
    let directory = tempfile::tempdir().expect("a directory");
    let shell = Shell::new(directory.path());
    let there = root().canonicalize().expect("there");
    let find = |library: &&str| Path::new(&built).join(library).is_file();
    let library =
        ["librocksdb.so", "librocksdb.a"].into_iter().find(find).expect("a RocksDB library");
    shell.run(&format!(
        "cd {} && unset ROCKSDB_LIB_DIR && {}\ntest -f \"$ROCKSDB_LIB_DIR/{library}\"",
        there.display(),
        shown[0].text
    ));
}

#[test]
fn no_page_shows_commands_that_no_test_runs() {
    for name in pages().iter().filter(|name| !name.starts_with(GUIDES)) {
        let shown = commands(&page(name));
        assert!(shown.is_empty() || RUN.contains(&name.as_str()), "{name}: {shown:?}");
    }
}

/// The link anchor that GitHub derives from a heading line.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

#[test]
fn every_relative_link_resolves() {
    for name in pages() {
        let text = page(&name);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
            let source = root().join(&name);
            let target = if file.is_empty() { source } else { source.with_file_name(file) };
            assert!(target.exists(), "{name}: no file for {link}");
            if !fragment.is_empty() {
                let target = fs::read_to_string(target).expect("UTF-8");
                let mut headings = target.lines().filter(|line| line.starts_with('#'));
                assert!(
                    headings.any(|line| anchor(line) == fragment),
                    "{name}: no heading for {link}"
                );
            }
        }
    }
}

#[test]
fn the_index_links_to_every_page() {
    let index = page("docs/README.md");
    for name in pages() {
        let Some(path) = name.strip_prefix("docs/") else { continue };
        let link = if path.starts_with("adr/") { "adr/" } else { path };
        assert!(
            path == "README.md" || index.contains(&format!("]({link})")),
            "docs/README.md does not link to {link}"
        );
    }
}

#[test]
fn every_cited_source_path_exists() {
    let mut directories = packages();
    directories.extend(["docs", "scripts"].map(|name| root().join(name)));
    for name in pages() {
        let text = page(&name);
        for span in text.split('`').skip(1).step_by(2).filter(|span| !span.contains([' ', '*'])) {
            let path = root().join(span);
            let is_source = directories.iter().any(|directory| path.starts_with(directory));
            assert!(!is_source || path.exists(), "{name}: {span} does not exist");
        }
    }
}
