//! Support for the tests of all crates.

use std::{env, fs::OpenOptions, io::Write as _, thread};

/// Reports that the calling test is skipped for want of a tool or a privilege.
///
/// # Panics
///
/// If `TIDEWATER_REQUIRE_TOOLS` is set, so that CI cannot pass without running the test.
#[track_caller]
pub fn skip(why: &str) {
    let required = env::var_os("TIDEWATER_REQUIRE_TOOLS").is_some();
    assert!(!required, "{why}, and TIDEWATER_REQUIRE_TOOLS is set");
    skip_on_this_kernel(why);
}

/// Reports that the calling test is skipped for want of a kernel feature, which CI cannot install.
///
/// The test runner hides the output of a test that passes, so the reason also goes to the file that
/// `TIDEWATER_SKIP_LOG` names.
pub fn skip_on_this_kernel(why: &str) {
    eprintln!("skipped: {why}");
    if let Some(path) = env::var_os("TIDEWATER_SKIP_LOG") {
        let test = thread::current();
        let line = format!("{}\t{}\n", why.trim().replace('\n', " "), test.name().unwrap_or("?"));
        let log = OpenOptions::new().create(true).append(true).open(path);
        log.and_then(|mut log| log.write_all(line.as_bytes())).expect("the skip log is writable");
    }
}

/// Prints and returns the seed of a randomised test: `TIDEWATER_SEED`, or 1 if that is not set.
///
/// # Panics
///
/// If the variable is not a number.
pub fn seed() -> u64 {
    let seed = env::var("TIDEWATER_SEED")
        .map_or(1, |text| text.parse().expect("TIDEWATER_SEED must be a whole number"));
    eprintln!("TIDEWATER_SEED={seed}");
    seed
}
