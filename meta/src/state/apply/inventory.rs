#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Records the metrics addresses and the disks of the processes.

use super::Step;
use crate::state::{inventory::Op, outcome::Applied, table::Single};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Applied {
    let tables = &mut step.state.monitoring.inventory;
    let mut has_changed = false;
    match op {
        Op::Record(entries) => {
            for (key, entry) in entries {
                has_changed |= tables.processes.set(key.clone(), entry.clone());
            }
        }
        Op::ExposeMetrics => has_changed = tables.exposes_metrics.set(Single, Some(true)),
    }
    if has_changed { Applied::Done } else { Applied::Unchanged }
}
