//! Measures the CPU use of an idle cluster with a filled volume attached.

use std::{collections::BTreeMap, thread, time::Duration};

use tidewater_launcher::{Cluster, Daemon};

use crate::{machine::Probe, report::Row, targets::at_most};

/// Time allowed for destaging and compaction of earlier writes.
const SETTLE_LIMIT: Duration = Duration::from_mins(1);
/// A process counts as settled below this percentage of one core.
const IDLE_PERCENT: f64 = 5.0;
/// Share of one core that an idle process may use.
const MOST_PERCENT: f64 = 2.0;
const LOOK: Duration = Duration::from_secs(1);

/// CPU of each process over `time`, once what was written before has settled.
///
/// # Errors
///
/// Fails if a process ends.
pub fn measure(cluster: &mut Cluster, time: Duration) -> anyhow::Result<Row> {
    settle(cluster, SETTLE_LIMIT)?;
    let daemons = cluster.running_by_pid();
    let (busiest, row) = over(cluster, &daemons, time)?;
    let percent = busiest.map_or(0.0, |(_, percent)| percent);
    Ok(row.judged(format!("{MOST_PERCENT:.0} %"), at_most(percent, MOST_PERCENT)))
}

/// Waits up to `limit` for background work to finish, and returns whether it did.
///
/// # Errors
///
/// Fails if a process ends.
pub fn settle(cluster: &mut Cluster, limit: Duration) -> anyhow::Result<bool> {
    let daemons = cluster.running_by_pid();
    for _ in 0..limit.as_secs() / LOOK.as_secs() {
        let (busiest, _) = over(cluster, &daemons, LOOK)?;
        if busiest.is_none_or(|(_, percent)| percent < IDLE_PERCENT) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn over(
    cluster: &mut Cluster,
    daemons: &BTreeMap<u32, Daemon>,
    time: Duration,
) -> anyhow::Result<(Option<(Daemon, f64)>, Row)> {
    let pids: Vec<_> = daemons.keys().copied().collect();
    let probe = Probe::now(&pids)?;
    thread::sleep(time);
    let used = probe.used()?;
    cluster.check_alive()?;
    let percent = |cpu: f64| 100.0 * cpu / used.time.as_secs_f64();
    let mut shares: Vec<_> =
        used.servers.iter().map(|(pid, cpu)| (daemons[pid], percent(*cpu))).collect();
    shares.sort_by(|a, b| b.1.total_cmp(&a.1));
    let text: Vec<_> =
        shares.iter().map(|(daemon, share)| format!("{daemon} {share:.1}")).collect();
    let what = "CPU of an idle process, share of one core, the busiest";
    let row = Row::new(what.to_owned(), format!("{} %", text.join(", "))).beside(&used);
    Ok((shares.first().copied(), row))
}
