//! Carries out the steps of a cluster's restore. A step that fails does not stop the others.

use std::collections::BTreeSet;

use tidewater_backup::{Repository, standby::Position};
use tidewater_client::{Cluster, MetaError, rpc};
use tidewater_proto::units::counted;

use super::{
    Method,
    steps::{SettingStep, State, Steps, VolumeStep},
};
use crate::{
    commands::{
        Context,
        backup::{
            live,
            restore::{self, Target},
        },
        volume,
    },
    failure::{Code, Failure},
    interrupt,
    output::escaped,
};

/// The kinds of setting that could refuse a volume which a later run has yet to restore.
const QUOTAS: [&str; 2] = ["quota-bytes", "overcommit-permille"];

pub(super) async fn run(
    context: &Context,
    repository: &Repository,
    address: &str,
    steps: &mut Steps,
    method: Method,
) -> Result<(), Failure> {
    let cluster = &context.cluster;
    // Recorded before any work, so that `health` also reports a command that is killed.
    cluster.record_unrestored(steps.unrestored()).await?;
    for group in &mut steps.groups {
        let created = Box::pin(create(cluster, repository, address, group, method)).await;
        for step in group {
            match &created {
                Err(failure) if step.row.state == State::Planned => {
                    step.row.end(State::Failed, failure);
                }
                _ => record(context, step).await?,
            }
        }
        if interrupt::is_requested() {
            return Err(Failure::new(Code::Interrupted, "interrupted")
                .hint("repeat the command to continue"));
        }
    }

    let unfinished = steps.volumes().filter(|step| step.row.state == State::Usable);
    let unfinished: Vec<_> =
        unfinished.filter_map(|step| Some(step.local.as_ref()?.name.clone())).collect();
    if unfinished.is_empty() {
        apply_settings(cluster, steps, State::Failed).await?;
        context.output.list(&steps.rows())?;
        return verdict(steps);
    }
    let (usable, is_usable) = tokio::sync::oneshot::channel();
    let copy = live::resume(cluster, repository, address, &unfinished, |_| {
        usable.send(()).ok();
        Ok(())
    });
    let settle = async {
        if is_usable.await.is_err() {
            return Ok(());
        }
        // Erasure coding, for example, is refused until a volume is complete.
        apply_settings(cluster, steps, State::Deferred).await?;
        context.output.list(&steps.rows())
    };
    let (copied, settled) = tokio::join!(Box::pin(copy), settle);
    copied.and(settled).map_err(|failure| failure.hint("repeat the command to continue"))?;
    apply_settings(cluster, steps, State::Failed).await?;
    verdict(steps)
}

/// Creates the volumes of a group that are missing. Unless the restore is live, they are then complete.
async fn create(
    cluster: &Cluster,
    repository: &Repository,
    address: &str,
    group: &[VolumeStep],
    method: Method,
) -> Result<(), Failure> {
    let missing = group.iter().filter(|step| step.row.state == State::Planned);
    let target = |VolumeStep { planned, .. }: &VolumeStep| {
        let replicas = method.replicas.unwrap_or(planned.replicas);
        Target::new(planned.backup.clone(), planned.name.clone(), Some(replicas))
    };
    let targets: Vec<_> = missing.map(target).collect();
    match (targets.is_empty(), method.is_live) {
        (true, _) => Ok(()),
        (false, true) => live::begin(cluster, repository, address, &targets).await,
        (false, false) => restore::plain(cluster, repository, &targets).await.map(drop),
    }
}

/// Tells the cluster where a new volume came from. Does nothing for a volume that was skipped or recorded before.
async fn record(context: &Context, step: &mut VolumeStep) -> Result<(), Failure> {
    if step.row.state == State::Planned {
        let local = volume::get(context, &step.planned.name).await?;
        step.row.state = if local.restore.is_some() { State::Usable } else { State::Restored };
        step.local = Some(local);
    }
    let Some(local) = step.local.as_ref().filter(|_| !step.is_recorded) else { return Ok(()) };
    let backup = &step.planned.backup;
    let source = rpc::StandbySource {
        cluster: backup.manifest.source.cluster.clone(),
        volume_id: step.planned.id,
        volume: step.planned.name.clone(),
    };
    let request = rpc::RestoredVolume {
        volume: local.id,
        source: Some(source),
        backup: Some(Position::at(backup).into()),
    };
    context.cluster.record_restored_volume(request).await?;
    step.is_recorded = true;
    Ok(())
}

/// Applies the settings that are still missing, and records the steps that remain. A setting that the cluster refuses
/// gets the state `refused`.
async fn apply_settings(
    cluster: &Cluster,
    steps: &mut Steps,
    refused: State,
) -> Result<(), MetaError> {
    let failed = steps.volumes().filter(|step| step.row.state == State::Failed);
    let failed: BTreeSet<_> = failed.map(|step| step.planned.id).collect();
    for SettingStep { setting, row } in &mut steps.settings {
        if !matches!(row.state, State::Planned | State::Deferred) {
            continue;
        }
        let is_quota = QUOTAS.contains(&setting.kind.as_str());
        if failed.iter().any(|id| is_quota || setting.volumes.contains(id)) {
            row.end(State::Skipped, format!("waits for the failed volumes: {}", row.detail));
            continue;
        }
        let request = rpc::RestoreSettingRequest {
            cluster: steps.cluster.clone(),
            setting: Some(setting.clone()),
        };
        match cluster.restore_setting(request).await {
            Ok(_) => row.state = State::Restored,
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => row.end(refused, error),
        }
    }
    cluster.record_unrestored(steps.unrestored()).await.map(drop)
}

fn verdict(steps: &Steps) -> Result<(), Failure> {
    let mut failed = steps.rows();
    let skipped = failed.iter().filter(|row| row.state == State::Skipped && row.kind == "volume");
    if let count @ 1.. = skipped.count() {
        eprintln!("note: skipped {}; the result gives the reasons", counted(count, "volume"));
    }
    failed.retain(|row| row.state == State::Failed);
    if failed.is_empty() {
        return Ok(());
    }
    for row in &failed {
        eprintln!(
            "warning: {}",
            escaped(&format!("cannot restore {} {}: {}", row.kind, row.name, row.detail))
        );
    }
    Err(Failure::new(
        Code::Other,
        format!("the restore is incomplete: {} failed", counted(failed.len(), "step")),
    )
    .hint("remove the causes and repeat the command, which does only what is missing"))
}
