//! Checks that the patches in `jepsen/mutants` still apply. `make mutants` runs them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("in the workspace").to_path_buf()
}

fn patches() -> Vec<PathBuf> {
    let directory = fs::read_dir(root().join("jepsen/mutants")).expect("a directory");
    let paths = directory.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|end| end == "patch")).collect()
}

/// All sources below a directory.
fn sources(directory: &Path) -> String {
    let entries =
        fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry"));
    let text = entries.map(|entry| match entry.path() {
        path if path.is_dir() => sources(&path),
        path if path.extension().is_some_and(|end| end == "rs") => {
            fs::read_to_string(&path).expect("text")
        }
        _ => String::new(),
    });
    text.collect()
}

/// The names that a filter of cargo-nextest selects tests by, without the modules before them.
fn selected(filter: &str) -> impl Iterator<Item = &str> {
    let named = filter.split("test(").skip(1).filter_map(|rest| rest.split(')').next());
    named.filter_map(|path| path.rsplit("::").next())
}

#[test]
fn the_tests_that_catch_planted_bugs_are_there() {
    for patch in patches() {
        let text = fs::read_to_string(&patch).expect("text");
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
        let package = field("package: tidewater-").expect("a package");
        let directory = match package {
            "sim" => "jepsen/sim",
            "backup" => "client/backup",
            other => other,
        };
        let sources = sources(&root().join(directory));
        for name in selected(field("tests: ").expect("a filter")) {
            let is_it = |line: &str| {
                let line = line.trim_start().trim_start_matches("async ");
                line.contains(name) && (line.starts_with("fn ") || line.starts_with("mod "))
            };
            assert!(sources.lines().any(is_it), "{}: no test {name}", patch.display());
        }
    }
}

#[test]
fn every_planted_bug_applies_to_the_sources_and_names_the_tests_that_catch_it() {
    let git = |args: &[&str], patch: &Path| {
        Command::new("git").args(args).arg(patch).current_dir(root()).output()
    };
    let patches = patches();
    assert!(patches.len() >= 20, "{}", patches.len());
    for patch in patches {
        let text = fs::read_to_string(&patch).expect("text");
        for field in ["\npackage: tidewater-", "\ntests: "] {
            assert!(text.contains(field), "{}: {field:?}", patch.display());
        }
        match git(&["apply", "--check"], &patch) {
            Ok(output) => {
                let printed = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success(), "{}: {printed}", patch.display());
            }
            Err(error) => {
                tidewater_proto::testing::skip(&format!("git: {error}"));
                return;
            }
        }
    }
}
