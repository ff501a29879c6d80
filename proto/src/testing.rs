//! Support for the tests of all crates.

/// Logs why a test is skipped.
///
/// # Panics
///
/// If `TIDEWATER_REQUIRE_TOOLS` is set, so that CI cannot pass without running the test.
#[track_caller]
pub fn skip(why: &str) {
    let required = std::env::var_os("TIDEWATER_REQUIRE_TOOLS").is_some();
    assert!(!required, "{why}, and TIDEWATER_REQUIRE_TOOLS is set");
    eprintln!("skipped: {why}");
}
