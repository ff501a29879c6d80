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
