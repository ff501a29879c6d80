//! Measures the CPU use of an idle cluster with a filled volume attached, or with many clones.

use std::{collections::BTreeMap, path::PathBuf, thread, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDeviceExt as _, Open, nbd::client::NbdClient};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ExportSpec};

use crate::{
    machine::Probe,
    report::Row,
    table::{self, Column::Right, print_row},
    targets::at_most,
};

const GATEWAYS: usize = 20;
/// Covers the first telemetry frame after the last attach, which creates the volumes' series.
const CLONES_SETTLE: Duration = Duration::from_secs(15);
/// A multiple of the periods of the sessions and the meta nodes.
const CLONES_WINDOW: Duration = Duration::from_mins(1);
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

/// Prints the idle CPU use of a cluster with one clone per gateway, and of another with `clones` in all.
pub(crate) fn measure_clones(clones: usize, parent: Option<PathBuf>) -> anyhow::Result<()> {
    let spec = ClusterSpec { chunkservers: 3, parent, ..ClusterSpec::default() };
    let mut clusters = [with_clones(spec.clone(), GATEWAYS)?, with_clones(spec, clones)?];
    thread::sleep(CLONES_SETTLE);
    // Both clusters run at once, so that the machine's other load affects them alike.
    let probe = Probe::now(&clusters.each_ref().map(Cluster::pids).concat())?;
    thread::sleep(CLONES_WINDOW);
    let used = probe.used()?;
    let columns = ["idle clones", "meta nodes", "chunkservers", "gateways", "cores in all"];
    println!("{}", table::header(&columns.map(Right)));
    for (cluster, count) in clusters.iter_mut().zip([GATEWAYS, clones]) {
        cluster.check_alive()?;
        let cores = |role: Option<&str>| {
            let daemons = cluster.running_by_pid().into_iter();
            let chosen =
                daemons.filter(|(_, daemon)| role.is_none_or(|role| daemon.role() == role));
            let seconds: f64 = chosen.map(|(pid, _)| used.servers[&pid]).sum();
            format!("{:.3}", seconds / used.time.as_secs_f64())
        };
        print_row![
            count,
            cores(Some("meta")),
            cores(Some("chunkserver")),
            cores(Some("gateway")),
            cores(None)
        ];
    }
    println!(
        "\nThe target is a difference of 0.020 at 5,000 clones. Other processes used {:.2} cores.",
        used.others_cores
    );
    Ok(())
}

/// Starts a cluster whose gateways have attached this many unwritten clones of one image.
fn with_clones(spec: ClusterSpec, clones: usize) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(spec)?;
    let exports: Vec<_> =
        (0..clones).map(|n| ExportSpec::exclusive(&format!("clone-{n}"))).collect();
    cluster.block_on(async {
        let client = tidewater_client::Cluster::connect(cluster.endpoints()).await?;
        let image = client.volume("image");
        image.create(1 << 30).await?;
        let disk = client.volume("image").open(Open::exclusive()).await?;
        disk.write_at(0, vec![1; 4096]).await?;
        disk.close().await?;
        image.snapshot("base").await?;
        let created = stream::iter(&exports).map(|export| image.clone_to("base", &export.volume));
        created.buffer_unordered(64).map_ok(drop).try_collect::<()>().await?;
        anyhow::Ok(())
    })?;
    for first in 0..GATEWAYS {
        let own: Vec<_> = exports.iter().skip(first).step_by(GATEWAYS).cloned().collect();
        let gateway = cluster.add_gateway(&own)?;
        for export in own {
            cluster.await_condition("an export", SETTLE_LIMIT, |cluster| {
                let client =
                    NbdClient::connect(cluster.address(gateway), &export.volume, SETTLE_LIMIT);
                client.map(drop).map_err(|error| error.to_string())
            })?;
        }
    }
    Ok(cluster)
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
