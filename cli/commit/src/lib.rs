//! Finds the git commit that a crate is built from.
//!
//! A build script would rebuild the whole package and its dependents after every commit. A macro that only `main.rs`
//! calls rebuilds only the binary.

use std::{env, fmt::Write as _, path::Path, process::Command};

use proc_macro::TokenStream;

/// Expands to the abbreviated commit as an `Option<&'static str>`. It is `None` if git is missing or does not track
/// the calling crate.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let found = env::var_os("CARGO_MANIFEST_DIR").and_then(|root| expansion(Path::new(&root)));
    found.as_deref().unwrap_or("None").parse().expect("the expansion is an expression")
}

fn expansion(root: &Path) -> Option<String> {
    // Sources that were merely unpacked inside another checkout must not report its commit.
    git(root, &["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let commit = git(root, &["rev-parse", "--short=12", "HEAD"])?;
    // Cargo rebuilds when an included file changes or disappears. A worktree keeps some of these files in the main
    // repository, so git resolves the paths. The reflog covers a branch that has no file because it is packed.
    let branch = git(root, &["symbolic-ref", "--quiet", "HEAD"]);
    let mut includes = String::new();
    for name in ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter().chain(branch.as_deref()) {
        let path = root.join(git(root, &["rev-parse", "--git-path", name])?);
        if let Some(path) = path.to_str().filter(|_| path.is_file()) {
            write!(includes, "const _: &[u8] = include_bytes!({path:?});").ok()?;
        }
    }
    Some(format!("{{ {includes} Some({commit:?}) }}"))
}

fn git(directory: &Path, args: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(directory).args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
