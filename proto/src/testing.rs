//! Support for the tests of all crates.

use std::{env, fs::OpenOptions, io::Write as _, thread};

use io_uring::IoUring;
use procfs::KernelVersion;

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

/// Whether the kernel is at least Linux `major.minor`. Otherwise reports that the calling test is skipped.
///
/// This queries the kernel instead of using Tidewater's own feature detection, so that a bug in that detection fails
/// the test instead of skipping it.
pub fn has_linux(major: u8, minor: u8, feature: &str) -> bool {
    let running = KernelVersion::current().expect("the kernel reports its version");
    let is_recent = running >= KernelVersion::new(major, minor, 0);
    if !is_recent {
        skip_on_this_kernel(&format!("{feature} needs Linux {major}.{minor}"));
    }
    is_recent
}

/// Whether the kernel permits `io_uring` with deferred task work. Otherwise reports that the calling test is skipped.
pub fn has_io_uring() -> bool {
    let permitted = IoUring::new(1).inspect_err(|error| {
        skip_on_this_kernel(&format!("io_uring is unavailable: {error}"));
    });
    permitted.is_ok() && has_linux(6, 1, "deferred task work in io_uring")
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
