//! The lease that lets a program's gate forward replies (INV-GATE).
//!
//! The holder renews the lease by proving to a primary that its fencing token is current. A successor that has
//! seen its volumes fenced knows that no later renewal can succeed, so it only has to outwait the last one.
//! Each side measures on its own clock, in milliseconds that include system suspend.

/// Length of the lease. It is the same in all releases, because holder and successor must agree on it.
pub const LEASE_MS: u64 = 2_000;
/// Interval between renewals and between agent heartbeats.
pub const RENEW_MS: u64 = 250;
/// Ends the instance id of the read-only attachments through which agents probe the storage.
pub const PROBE_SUFFIX: &str = " (probe)";
/// Share of the lease that the holder uses. The remainder allows for clock drift.
const HOLDER_PERCENT: u64 = 95;

/// Whether a successful renewal that was sent at `sent_ms` still covers `now_ms`.
pub fn covers(sent_ms: u64, now_ms: u64) -> bool {
    now_ms < sent_ms + LEASE_MS * HOLDER_PERCENT / 100
}

/// The earliest time at which a successor may open its gate, having seen its volumes fenced at `fenced_ms`.
pub fn opens_at(fenced_ms: u64, must_wait: bool) -> u64 {
    fenced_ms + if must_wait { LEASE_MS } else { 0 }
}

/// Hosts of redirectors without TLS that one heartbeat of an agent names.
pub const REPORTED_REDIRECTORS_MAX: usize = 256;
