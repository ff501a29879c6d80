//! Checks that no process exceeds the memory limit under faults.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Event, MemoryOf, Op, noted};

/// A chunkserver's memory budget under load. These runs use small journals and volumes and need far less.
const MEMORY_MAX_KIB: u64 = 512 << 10;

/// Checks each process's peak memory.
pub fn bounded(events: &[Event]) -> CheckVerdict {
    let peaks: Vec<_> = noted(events, Op::Memory, MemoryOf::read).collect();
    if peaks.is_empty() {
        return CheckVerdict::Unknown(Undecided::Nothing);
    }
    let found = peaks.iter().filter(|peak| peak.kib > MEMORY_MAX_KIB);
    CheckVerdict::of(found.map(|peak| Violation::noted(Claim::TooLarge, [peak])).collect())
}
