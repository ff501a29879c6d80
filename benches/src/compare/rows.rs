//! The jobs of the comparison between stores, in the order of measurement.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{LARGE_READS, LARGE_WRITES, Options, SMALL_WRITES};

const AFTER_WRITES: &str = "seqread-after-writes";
const NEVER_IDLE: &str = "seqread-never-idle";

/// How a row is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Reads for a set time.
    Reads,
    /// One pass over the data, straight after small random writes.
    ReadsAfterWrites,
    /// Reads for a set time beside a light writer. The volume has not been idle since the small random writes.
    ReadsNeverIdle,
    /// A set amount of writes of this many KiB, with Tidewater's default journal.
    LargeWrites { kib: u64, is_sequential: bool },
    /// A set amount of 4 KiB writes, which are `percent` of the requests, with the journal of [`Options::journal_bytes`].
    SmallWrites { percent: u64 },
}

/// One row of the tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    /// The name for `--jobs`.
    pub(super) name: &'static str,
    /// The job of `jobs.fio`.
    pub(super) job: &'static str,
    pub(super) title: &'static str,
    pub(super) kind: Kind,
}

const fn row(job: &'static str, title: &'static str, kind: Kind) -> Row {
    Row { name: job, job, title, kind }
}

/// Reads come first, while the layout is that of the prefill. Sequential writes then undo the fragmentation left
/// by the 128 KiB writes, so that the reads after them meet only that of their own 4 KiB writes.
pub(super) const ROWS: [Row; 10] = [
    row("randread-4k-qd1", "4 KiB random read, depth 1", Kind::Reads),
    row("randread-4k-qd32", "4 KiB random read, depth 32", Kind::Reads),
    row(LARGE_READS, "1 MiB sequential read, depth 8", Kind::Reads),
    row(
        "randwrite-128k-qd16",
        "128 KiB random write, depth 16",
        Kind::LargeWrites { kib: 128, is_sequential: false },
    ),
    row(
        LARGE_WRITES,
        "1 MiB sequential write, depth 8",
        Kind::LargeWrites { kib: 1024, is_sequential: true },
    ),
    Row {
        name: AFTER_WRITES,
        ..row(LARGE_READS, "1 MiB read after random writes, at once", Kind::ReadsAfterWrites)
    },
    Row {
        name: NEVER_IDLE,
        ..row(LARGE_READS, "1 MiB read after random writes, never idle", Kind::ReadsNeverIdle)
    },
    row(SMALL_WRITES, "4 KiB random write, depth 32", Kind::SmallWrites { percent: 100 }),
    row("mixed7030-4k-qd32", "4 KiB 70/30 mix, depth 32", Kind::SmallWrites { percent: 30 }),
    row("randwrite-4k-qd1", "4 KiB random write, depth 1", Kind::SmallWrites { percent: 100 }),
];

/// The rows that `options` select. The never-idle reads depend on the writes of the row before them.
pub(super) fn selected(options: &Options) -> impl Iterator<Item = Row> {
    let is_needed = |row: &Row| row.name == AFTER_WRITES && options.wants(NEVER_IDLE);
    ROWS.into_iter().filter(move |row| options.wants(row.name) || is_needed(row))
}
