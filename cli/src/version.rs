//! The version and the commit of this build.

use std::sync::OnceLock;

use serde::Serialize;

use crate::output::item;

const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Names the commit that `--version` and `tidewater version` print. Call it before [`main`](crate::main).
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The text of `--version`, without the program's name.
pub(crate) fn text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    COMMIT.get().map_or(VERSION, |commit| TEXT.get_or_init(|| format!("{VERSION} ({commit})")))
}

/// Output of `tidewater version`.
#[derive(Serialize)]
pub(crate) struct Version {
    version: &'static str,
    commit: &'static str,
}

impl Version {
    pub(crate) fn current() -> Self {
        Self { version: VERSION, commit: COMMIT.get().unwrap_or(&"unknown") }
    }
}

item! {
    "Version" for Version, |self, _|
    name: self.version;
    "TIDEWATER" => self.version,
    "COMMIT" => self.commit,
}
