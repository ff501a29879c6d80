//! `backup restore --all`: brings a lost cluster back from its repository.
//!
//! The new cluster records each volume and setting that it has received. A repeated command therefore does only what is
//! missing, and leaves alone whatever an operator has changed or deleted since.

mod execute;
mod source;
mod steps;
mod supplies;

use std::collections::BTreeSet;

use tidewater_backup::{Integrity, Repository, settings::Plan};
use tidewater_client::rpc;

use self::{
    source::Lost,
    steps::{State, Steps},
};
use super::Location;
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{self, Format, Output},
};

/// The options that only `--all` takes.
#[derive(Debug, clap::Args)]
#[group(id = "whole-cluster")]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct Args {
    /// Restore a lost cluster into this one: all its volumes under their names, and then its settings
    #[arg(long, conflicts_with_all = ["backup", "volume", "group", "original_keys", "resume"])]
    pub(super) all: bool,
    /// With --all, the lost cluster's id or the start of it, if the repository has several
    #[arg(long, requires = "all", value_name = "CLUSTER")]
    from: Option<String>,
    /// With --all, an earlier version of the settings, such as one from before a mistaken deletion
    #[arg(long, requires = "all", value_name = "ID")]
    settings: Option<String>,
    /// With --all, show the plan, and change nothing
    #[arg(long, requires = "all")]
    dry_run: bool,
    /// With --all, proceed although the lost cluster was active minutes ago, or this cluster has other volumes
    #[arg(long, requires = "all")]
    force: bool,
    /// With --all, restore nothing, and stop `health` from reporting what an earlier run has not restored
    #[arg(long, requires = "all", conflicts_with_all = ["dry_run", "backup", "volume", "resume"])]
    abandon: bool,
}

/// How the volumes are restored.
#[derive(Clone, Copy)]
pub(super) struct Method {
    pub(super) is_live: bool,
    pub(super) replicas: Option<u32>,
}

pub(super) async fn run(
    context: &Context,
    args: &Args,
    location: &Location,
    method: Method,
) -> Result<(), Failure> {
    let cluster = &context.cluster;
    if args.abandon {
        let lost = args.from.clone().unwrap_or_default();
        cluster.record_unrestored(rpc::Unrestored { cluster: lost, steps: String::new() }).await?;
        return context.output.done();
    }
    let repository = location.open(false).await?;
    let local = tidewater_backup::records::cluster_id(cluster).await?;
    let lost = Lost::find(&repository, args, &local).await?;
    let (plan, backed_up_ms) = plan(&repository, &lost).await?;

    let request = rpc::ListRestoredRequest { cluster: lost.id().to_owned() };
    let restored = cluster.list_restored(request).await?;
    // A dry run on the running cluster itself shows what an empty cluster would receive.
    let volumes = if lost.id() == local {
        Vec::new()
    } else {
        cluster.list_volumes(rpc::ListVolumesRequest::default()).await?.volumes
    };
    let mut steps = Steps::new(&repository, &lost, plan, &restored, &volumes).await;
    lost.announce();
    if args.dry_run {
        return context.output.list(&steps.rows());
    }

    let is_repeated = !restored.volumes.is_empty() || !restored.settings.is_empty();
    if !args.force && steps.has(State::Planned) {
        let mut obstacles = Vec::from_iter(lost.recent_activity(backed_up_ms));
        let other = volumes.iter().find(|volume| !is_repeated && !steps.owns(volume.id));
        obstacles.extend(
            other.map(|volume| format!("this cluster already has volume {:?}", volume.name)),
        );
        if !obstacles.is_empty() {
            return Err(Failure::new(Code::Conflict, obstacles.join("; ")).hint(
                "nothing stops the old cluster from writing; if it is gone and this is the right cluster, add --force",
            ));
        }
    }
    if steps.has(State::Planned) {
        let table = Output { format: Format::Table, ..context.output };
        eprintln!("{}", output::capture(|| table.list(&steps.rows())).1);
        context.confirm(
            "Anyone who can write to the repository could have changed this plan. Carry it out?",
        )?;
    }
    let address = location.address()?;
    Box::pin(execute::run(context, &repository, &address, &mut steps, method)).await
}

/// Also returns when the lost cluster created its last backup.
async fn plan(repository: &Repository, lost: &Lost) -> Result<(Plan, u64), Failure> {
    let mut catalog = repository.catalog().await?;
    for (id, _) in &catalog.damaged {
        eprintln!(
            "warning: backup {id} is unreadable, so one volume may be restored from an earlier backup, or not at all"
        );
    }
    catalog.backups.retain(|backup| backup.manifest.source.cluster == lost.id());
    let verdicts = catalog.backups.iter().zip(repository.integrity(&catalog.backups).await?);
    let damaged = verdicts.filter(|(_, integrity)| matches!(integrity, Integrity::Damaged));
    let damaged: BTreeSet<_> = damaged.map(|(backup, _)| backup.id.clone()).collect();
    let backed_up_ms = catalog.backups.iter().map(|backup| backup.manifest.created_ms).max();
    Ok((Plan::new(&catalog, &damaged, &lost.chosen, &lost.newest), backed_up_ms.unwrap_or(0)))
}
