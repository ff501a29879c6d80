//! Runs a test of a guide with TLS everywhere.
//!
//! A process has one TLS identity, so the test runs again in a process of its own. That process and its commands have
//! an admin's certificate, and the servers of its harness clusters have a server's.

use std::{
    env,
    fs::{self, File},
    process::{Command, Stdio},
    thread,
};

use tidewater_cli::harness::SERVER_TLS_VARIABLE;
use tidewater_proto::tls::DIR_VARIABLE;

use crate::binary::tidewater;

/// Where the guides keep `ca` and `tls/NAME`.
const GUIDE_DIRECTORY: &str = "/var/lib/tidewater";
/// Names the directory that stands in for [`GUIDE_DIRECTORY`].
const VARIABLE: &str = "TIDEWATER_TEST_CERTIFICATES";
/// The certificates that the guides assume.
const SUBJECTS: [(&str, &str); 4] = [
    ("alice", "--role admin"),
    ("node1", "--role server --host 127.0.0.1"),
    ("console", "--role viewer"),
    ("db", "--role program --volume prod/db-01 --host 127.0.0.1"),
];

/// Starts a guide's test: `if reran_on_tls() { return; }`. Returns false in the process that has TLS. Elsewhere it
/// runs the calling test in such a process, and panics if that fails.
#[must_use]
pub(crate) fn reran_on_tls() -> bool {
    if env::var_os(VARIABLE).is_some() {
        return false;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let root = directory.path().to_str().expect("UTF-8");
    let ca = format!("{root}/ca");
    tidewater(&["cert", "init", "--ca", &ca]).expect_code(0);
    for (name, flags) in SUBJECTS {
        let out = format!("{root}/tls/{name}");
        let mut args = vec!["cert", "issue", name, "--ca", &ca, "--out", &out];
        args.extend(flags.split(' '));
        tidewater(&args).expect_code(0);
    }
    let test = thread::current().name().expect("the test's thread has its name").to_owned();
    let path = directory.path().join("log");
    let log = File::create(&path).expect("writable");
    let status = Command::new(env::current_exe().expect("known"))
        .args(["--exact", &test, "--include-ignored", "--nocapture"])
        .env(VARIABLE, root)
        .env(DIR_VARIABLE, format!("{root}/tls/alice"))
        .env(SERVER_TLS_VARIABLE, format!("{root}/tls/node1"))
        .stdin(Stdio::null())
        .stdout(log)
        .status()
        .expect("the test binary runs");
    let printed = fs::read_to_string(path).expect("readable");
    assert!(
        status.success() && printed.contains(" 1 passed;"),
        "{test} on TLS: {status}\n{printed}"
    );
    true
}

/// Points a command at this process's certificates. Returns `None` outside [`reran_on_tls`].
pub(crate) fn with_certificates(text: &str) -> Option<String> {
    let root = env::var(VARIABLE).ok()?;
    let moved = |text: String, name| {
        text.replace(&format!("{GUIDE_DIRECTORY}/{name}"), &format!("{root}/{name}"))
    };
    Some(["ca", "tls/"].into_iter().fold(text.to_owned(), moved))
}

/// The TLS directory of one of [`SUBJECTS`].
pub(crate) fn tls_directory(name: &str) -> String {
    with_certificates(&format!("{GUIDE_DIRECTORY}/tls/{name}")).expect("the test runs on TLS")
}
