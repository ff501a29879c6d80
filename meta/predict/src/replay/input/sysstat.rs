//! The columns that `sadf` and `iostat` print.

use std::collections::BTreeSet;

use crate::replay::grid::Samples;

const SECTOR: f64 = 512.0;
const KIB: f64 = 1024.0;
const MIB: f64 = KIB * KIB;

/// Returns the metric that a column holds, and the factor to requests or bytes per second.
///
/// `has_directions` is whether the table also has [`is_read_requests`], which makes `tps` redundant.
pub(super) fn metric(column: &str, has_directions: bool) -> Option<(&'static str, f64)> {
    Some(match column {
        "tps" if !has_directions => ("ops", 1.0),
        _ if is_read_requests(column) => ("read_ops", 1.0),
        "w/s" | "wtps" => ("write_ops", 1.0),
        "rsec/s" | "rd_sec/s" | "bread/s" | "Blk_read/s" => ("read_bytes", SECTOR),
        "wsec/s" | "wr_sec/s" | "bwrtn/s" | "Blk_wrtn/s" => ("write_bytes", SECTOR),
        "rkB/s" | "kB_read/s" => ("read_bytes", KIB),
        "wkB/s" | "kB_wrtn/s" => ("write_bytes", KIB),
        "rMB/s" | "MB_read/s" => ("read_bytes", MIB),
        "wMB/s" | "MB_wrtn/s" => ("write_bytes", MIB),
        "%user" | "%usr" => ("cpu", 1.0),
        _ => return None,
    })
}

pub(super) fn is_read_requests(column: &str) -> bool {
    matches!(column, "r/s" | "rtps")
}

/// Removes idle devices, and keeps the best of disks, hosts' totals and CPU use: a host would count as one more program.
pub(super) fn keep_active(all: &mut Samples, notes: &mut Vec<String>) -> Result<(), &'static str> {
    let rank = |(owner, metric): &(String, String)| (metric != "cpu", owner.contains('/'));
    let best = all.keys().map(rank).max();
    all.retain(|key, _| Some(rank(key)) == best);
    let mut idle: BTreeSet<_> = all.keys().map(|(device, _)| device.clone()).collect();
    for ((device, _), samples) in &*all {
        if samples.iter().any(|sample| sample.value > 0.0) {
            idle.remove(device);
        }
    }
    all.retain(|(device, _), _| !idle.contains(device));
    if !idle.is_empty() {
        notes.push(format!("Skipped idle devices: {}.", idle.len()));
    }
    if all.is_empty() {
        return Err(
            "no disk activity was recorded; use `sadf -d -- -d` or `iostat -x -t INTERVAL`",
        );
    }
    Ok(())
}
