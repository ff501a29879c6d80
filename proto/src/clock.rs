//! The wall clock, which may be wrong, and may step in either direction.

use std::time::UNIX_EPOCH;

/// 2026-01-01 in Unix seconds. That is before this release, so a clock that shows an earlier time is certainly wrong.
pub const EARLIEST_SECONDS: i64 = 1_767_225_600;

/// Unix time in milliseconds, or 0 before 1970.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// Unix time in seconds, or 0 before 1970.
pub fn now_seconds() -> i64 {
    (now_ms() / 1_000).cast_signed()
}
