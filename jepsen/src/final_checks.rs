//! Checks after healing: reads every replica, compares meta node states and verifies the data directories.

use std::{collections::BTreeSet, fs, path::Path, process::Command, time::Duration};

use anyhow::Context as _;
use serde::Deserialize;
use tidewater_client::{Volume, blocking::Disk};
use tidewater_launcher::{Cluster, Daemon, PARENT_VARIABLE, binary};

use crate::{
    content::SECTOR,
    history::{LogOf, Op, Stage, StateOf, StoreOf, Value},
    recorder::{Call, ProcessLog, Recorder},
    replicas::{PrimaryRotation, note_contents, segments},
    run::RunSpec,
    workload::{self, Device, RunContext, perform},
};

/// Timeout for an administrative action on a healthy cluster.
const LIMIT: Duration = Duration::from_mins(1);
/// The number of registers that one final read covers, if the registers are contiguous.
const FINAL_SPAN: u32 = 64;
/// Maximum number of findings reported per data directory.
const REPORTED_MAX: usize = 3;
/// The exit code of `verify-store` when it finds a problem.
const UNHEALTHY: i32 = 6;
/// The state that `verify-store` reports for a complete replica.
const WHOLE: &str = "whole";

/// Reads all data `turns` times, each time from a different primary, so that the replicas can be compared.
pub(crate) fn read_every_replica(
    spec: &RunSpec,
    cluster: &mut Cluster,
    context: &RunContext<'_>,
    turns: u32,
) -> anyhow::Result<()> {
    context.recorder.nemesis(Op::Stage, Stage::Final.name());
    if let Some(ledger) = spec.workload.ledger() {
        // Audit only once, because mounting the file system writes to it.
        ledger.read_all(context)?;
    }
    // Fence all earlier clients so that the replicas stop changing.
    let (volume, session) = workload::attach(context).context("no attachment")?;
    let mut leads = PrimaryRotation::default();
    for turn in 0..turns {
        if turn > 0 {
            leads.rotate(cluster, LIMIT)?;
        }
        read_all(spec, context, &volume, session)?;
        note_contents(cluster, &volume, context.recorder)?;
    }
    Ok(())
}

/// Fails if any log contains a panic, even if the process survived or was restarted.
pub(crate) fn look_for_panics(logs: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(logs)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }
        let log = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        let mut lines = log.lines();
        if let Some(panicked) = lines.find(|line| line.contains("panicked at")) {
            let why = lines.next().unwrap_or_default();
            anyhow::bail!("{}: {panicked} {why}", path.display());
        }
    }
    Ok(())
}

/// Reads every register.
fn read_all(
    spec: &RunSpec,
    context: &RunContext<'_>,
    volume: &Volume,
    session: u64,
) -> anyhow::Result<()> {
    let layout = spec.workload.layout(spec.seed);
    let disk = Disk::new(volume.clone())?;
    let mut log = ProcessLog::new(context.recorder, Some(session));
    let side_by_side = layout.stride == layout.sectors;
    let bytes = disk.info().size_bytes - layout.offset(0);
    let there = bytes.div_ceil(layout.stride * SECTOR as u64);
    let mut device = Device::new(disk, layout);
    let mut block = 0;
    let end = spec.workload.registers().min(there);
    while block < end {
        let span = if side_by_side { FINAL_SPAN.min((end - block) as u32) } else { 1 };
        let call = Call { op: Op::Read, block: Some(block), span, value: Value::None };
        perform(&mut log, &mut device, &call).map_err(|failure| anyhow::anyhow!(failure.text))?;
        block += u64::from(span);
    }
    Ok(())
}

/// Records the state of every meta node, once all have applied the same entries.
pub(crate) fn note_states(cluster: &mut Cluster, recorder: &Recorder) -> anyhow::Result<()> {
    let metas: Vec<_> =
        cluster.daemons().filter(|daemon| matches!(daemon, Daemon::Meta(_))).collect();
    let states = cluster.await_condition("meta nodes at one index", LIMIT, |cluster| {
        let state = |&daemon: &Daemon| {
            let status = cluster.status_of(daemon).map_err(|error| error.to_string())?;
            let node = daemon.to_string();
            let hash = status.state_hash;
            Ok(StateOf { node, index: status.applied, hash })
        };
        let states: Vec<StateOf> = metas.iter().map(state).collect::<Result<_, String>>()?;
        let together = states.iter().all(|state| state.index == states[0].index);
        if together { Ok(states) } else { Err(format!("{states:?}")) }
    })?;
    for state in states {
        recorder.nemesis(Op::State, state.to_string());
    }
    Ok(())
}

/// The fields of the `verify-store` output that the checks use.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    server: u64,
    copies: Vec<ReplicaFound>,
    findings: u64,
    first_findings: Vec<Found>,
}

#[derive(Deserialize)]
struct ReplicaFound {
    replica: u64,
    volume: u64,
    segment: u32,
    state: String,
    epoch: u64,
    base: At,
    commit: u64,
    last: At,
}

#[derive(Deserialize)]
struct At {
    epoch: u64,
    sequence: u64,
}

impl ReplicaFound {
    fn log(&self, server: u64) -> LogOf {
        let at = |at: &At| (at.epoch, at.sequence);
        LogOf {
            segment: format!("v{}.{}", self.volume, self.segment),
            server,
            base: at(&self.base),
            last: at(&self.last),
            committed: self.commit,
        }
    }
}

#[derive(Deserialize)]
struct Found {
    code: String,
    message: String,
}

/// Kills all processes, runs `tidewater debug verify-store` on each chunkserver's data directory, and records
/// the findings and log positions. `damaged` lists the servers that a fault has corrupted.
pub(crate) fn note_stores(
    cluster: &mut Cluster,
    damaged: &BTreeSet<Daemon>,
    recorder: &Recorder,
) -> anyhow::Result<()> {
    // Verify the directories even if the membership is unavailable.
    let members = segments(cluster).unwrap_or_default().into_iter().flat_map(|segment| {
        segment.members.into_iter().map(move |member| (member.replica, segment.epoch))
    });
    let members: BTreeSet<_> = members.collect();
    let daemons: Vec<_> = cluster.daemons().collect();
    for &daemon in &daemons {
        if cluster.is_running(daemon) {
            cluster.kill(daemon)?;
        }
    }
    for daemon in daemons.into_iter().filter(|daemon| matches!(daemon, Daemon::Chunkserver(_))) {
        let own = || cluster.directory().join(daemon.to_string());
        let directory = cluster.spec().folders.get(&daemon).cloned().unwrap_or_else(own);
        let output = Command::new(binary()?)
            .args(["debug", "verify-store", "-o", "json"])
            .arg(&directory)
            .env(PARENT_VARIABLE, std::process::id().to_string())
            .output()?;
        let printed = String::from_utf8_lossy(&output.stderr);
        let is_reported = matches!(output.status.code(), Some(0 | UNHEALTHY));
        anyhow::ensure!(is_reported, "{daemon}: {}: {}", output.status, printed.trim());
        let report: Report = serde_json::from_slice(&output.stdout).context("verify-store")?;
        let reported = report.first_findings.iter().take(REPORTED_MAX);
        let reported: Vec<_> =
            reported.map(|found| format!("{} {}", found.code, found.message)).collect();
        let store = StoreOf {
            server: daemon.to_string(),
            damaged: damaged.contains(&daemon),
            findings: report.findings,
            first: reported.join(", "),
        };
        recorder.nemesis(Op::Store, store.to_string());
        // A replica that has seen a newer epoch may no longer be a member.
        let is_sound = |copy: &&ReplicaFound| {
            let is_member = members.contains(&(copy.replica, copy.epoch));
            !store.damaged && copy.state == WHOLE && is_member
        };
        for copy in report.copies.iter().filter(is_sound) {
            recorder.nemesis(Op::Log, copy.log(report.server).to_string());
        }
    }
    Ok(())
}
