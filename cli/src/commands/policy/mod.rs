//! `tidewater policy`: named schedules of snapshots and backups.

mod change;
mod default_rules;
mod service;
mod settings;
mod view;

use std::collections::BTreeSet;

use clap::Subcommand;
use tidewater_client::{Cluster, MetaCode};
use tidewater_proto::rpc;

pub(crate) use self::view::PolicyView;
use self::{
    settings::{Cleared, Options},
    view::{CoveredView, ExpiringView},
};
use crate::{
    commands::{ConfirmArgs, Context, form},
    failure::{Code, Failure},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a policy, which takes its first snapshots at once
    Create {
        /// Policy name
        name: String,
        #[command(flatten)]
        options: Box<Options>,
        #[command(flatten)]
        review: Review,
    },
    /// Replace the given settings of a policy; a count of 0 removes its rule
    Set {
        /// Policy name
        name: String,
        #[command(flatten)]
        options: Box<Options>,
        #[command(flatten)]
        cleared: Cleared,
        #[command(flatten)]
        review: Review,
    },
    /// Add volumes to a policy by name
    Add(Members),
    /// Remove volumes from a policy, keeping their snapshots and backups
    Remove(Members),
    /// List policies
    List {
        /// Only the policies that cover this volume
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
    },
    /// Show a policy, and the newest copies of its volumes
    Show {
        /// Policy name
        name: String,
    },
    /// Delete a policy, keeping its snapshots and backups
    Delete {
        /// Policy name
        name: String,
    },
    /// Destroy the snapshots that a deleted policy has left, or that a policy has left on volumes outside it
    Purge {
        /// Policy name
        name: String,
        #[command(flatten)]
        review: Review,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Members {
    /// Policy name
    name: String,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    #[command(flatten)]
    review: Review,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("confirm", |arg| arg.help("Confirm the deletion of copies by repeating the policy name")))]
pub(crate) struct Review {
    /// Show the result and the copies that would be deleted, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let cluster = &context.cluster;
    match verb {
        Verb::Create { name, options, review } => {
            let service = options.service();
            let settings = options.create(&others(cluster, &name).await?)?;
            let absent = rpc::ProtectionPolicy { name, ..rpc::ProtectionPolicy::default() };
            change::submit(context, &absent, settings, &review, service.as_ref()).await
        }
        Verb::Set { name, options, cleared, review } => {
            let others = others(cluster, &name).await?;
            let edit = |settings: &mut rpc::PolicySettings| {
                cleared.apply(settings);
                options.as_ref().clone().apply(settings, &others)
            };
            change::edit(context, &name, &review, options.service().as_ref(), edit).await
        }
        Verb::Add(Members { name, volumes, review }) => {
            let edit = |settings: &mut rpc::PolicySettings| {
                settings.volumes.extend_from_slice(&volumes);
                Ok(())
            };
            change::edit(context, &name, &review, None, edit).await
        }
        Verb::Remove(members) => remove(context, members).await,
        Verb::List { volume } => {
            let request = rpc::ListPoliciesRequest { volume: volume.unwrap_or_default() };
            let policies = cluster.list_policies(request).await?.policies;
            context.output.list(&policies.into_iter().map(PolicyView::from).collect::<Vec<_>>())
        }
        Verb::Show { name } => {
            let policy = get(cluster, &name).await?;
            warn_of_missing_volumes(&policy);
            let covered = cluster.policy_volumes(&policy).await?;
            let mut view = PolicyView::from(policy);
            view.covered = Some(covered.into_iter().map(CoveredView::from).collect());
            context.output.one(&view)?;
            context.output.section(&view.covered.unwrap_or_default())
        }
        Verb::Delete { name } => {
            let policy_id = get(cluster, &name).await?.id;
            form::check("policy", &name, policy_id)?;
            cluster
                .delete_policy(rpc::DeletePolicyRequest { name: name.clone(), policy_id })
                .await?;
            eprintln!(
                "note: all copies remain; `tidewater policy purge {name}` deletes the snapshots"
            );
            context.output.done()
        }
        Verb::Purge { name, review } => purge(context, &name, &review).await,
    }
}

async fn find(cluster: &Cluster, name: &str) -> Result<Option<rpc::ProtectionPolicy>, Failure> {
    let policies = cluster.list_policies(rpc::ListPoliciesRequest::default()).await?.policies;
    Ok(policies.into_iter().find(|policy| policy.name == name))
}

/// The settings of all policies but `name`.
async fn others(cluster: &Cluster, name: &str) -> Result<Vec<rpc::PolicySettings>, Failure> {
    let policies = cluster.list_policies(rpc::ListPoliciesRequest::default()).await?.policies;
    let others = policies.into_iter().filter(|policy| policy.name != name);
    Ok(others.filter_map(|policy| policy.settings).collect())
}

pub(crate) async fn get(cluster: &Cluster, name: &str) -> Result<rpc::ProtectionPolicy, Failure> {
    find(cluster, name).await?.ok_or_else(|| {
        Failure::new(Code::NotFound, format!("no policy {name:?}"))
            .hint("see `tidewater policy list`")
    })
}

/// The names of the policies that cover a volume. They only serve notices, so an error yields none.
pub(super) async fn covering(cluster: &Cluster, volume: &str) -> BTreeSet<String> {
    let reply = cluster.list_policies(rpc::ListPoliciesRequest { volume: volume.to_owned() }).await;
    reply.unwrap_or_default().policies.into_iter().map(|policy| policy.name).collect()
}

/// The policies that have left snapshots of a volume, and would select it under the name `to`.
pub(super) async fn resumed_by_rename(
    cluster: &Cluster,
    volume: &str,
    to: &str,
) -> Result<BTreeSet<String>, Failure> {
    // The rename itself reports an unknown volume.
    let listed = cluster.list_snapshots(rpc::ListSnapshotsRequest { volume: volume.to_owned() });
    let snapshots = listed.await.unwrap_or_default().snapshots;
    if snapshots.iter().all(|snapshot| snapshot.policy_id == 0) {
        return Ok(BTreeSet::new());
    }
    let is_resumed = |policy: &rpc::ProtectionPolicy| {
        let selects = |settings: &rpc::PolicySettings| {
            let mut prefixes = settings.prefixes.iter().chain(&settings.groups);
            settings.volumes.iter().any(|name| name == to)
                || prefixes.any(|prefix| to.starts_with(prefix))
        };
        policy.settings.as_ref().is_some_and(selects)
            && snapshots.iter().any(|snapshot| snapshot.policy_id == policy.id)
    };
    let policies = cluster.list_policies(rpc::ListPoliciesRequest::default()).await?.policies;
    Ok(policies.into_iter().filter(is_resumed).map(|policy| policy.name).collect())
}

fn warn_of_missing_volumes(policy: &rpc::ProtectionPolicy) {
    for name in &policy.missing_volumes {
        eprintln!("warning: volume {name:?} does not exist; the policy covers it once it does");
    }
    if policy.covered_volumes == 0 && policy.missing_volumes.is_empty() {
        eprintln!("warning: the policy covers no volume yet");
    }
}

async fn remove(
    context: &Context,
    Members { name, volumes, review }: Members,
) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let policy = get(cluster, &name).await?;
    let mut assigned = cluster.policy_volumes(&policy).await?;
    assigned.retain(|volume| volume.is_assigned && volumes.contains(&volume.name));
    let named = policy.settings.unwrap_or_default().volumes;
    let is_member =
        |volume: &String| named.contains(volume) || assigned.iter().any(|own| own.name == *volume);
    if let Some(volume) = volumes.iter().find(|volume| !is_member(volume)) {
        let message = format!("policy {name:?} does not name volume {volume:?}");
        return Err(Failure::new(Code::NotFound, message)
            .hint("if a prefix covers the volume, rename it, or change the prefixes with `tidewater policy set`"));
    }
    for volume in assigned.into_iter().filter(|_| !review.dry_run) {
        cluster
            .assign_policy(rpc::AssignPolicyRequest { volume: volume.name, policy: String::new() })
            .await?;
    }
    let edit = |settings: &mut rpc::PolicySettings| {
        settings.volumes.retain(|volume| !volumes.contains(volume));
        Ok(())
    };
    change::edit(context, &name, &review, None, edit).await?;
    for volume in volumes.iter().filter(|_| !review.dry_run) {
        if covering(cluster, volume).await.contains(&name) {
            eprintln!(
                "warning: the policy still covers volume {volume:?}, through a prefix or its program"
            );
        }
    }
    Ok(())
}

async fn purge(context: &Context, name: &str, review: &Review) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let mut left = Vec::new();
    // One volume at a time, because the snapshots of all volumes may not fit into one reply.
    for volume in cluster.list_volumes(rpc::ListVolumesRequest::default()).await?.volumes {
        let snapshots =
            match cluster.list_snapshots(rpc::ListSnapshotsRequest { volume: volume.name }).await {
                Err(error) if error.code == MetaCode::NotFound => continue,
                listed => listed?.snapshots,
            };
        let own = snapshots
            .into_iter()
            .filter(|snapshot| snapshot.policy_id != 0 && snapshot.policy == name);
        left.extend(own.map(|snapshot| {
            let is_read = volume.attachments.iter().any(|reader| reader.snapshot == snapshot.id);
            let is_used = is_read || !snapshot.clones.is_empty();
            (snapshot, is_used)
        }));
    }
    let used_cuts: BTreeSet<_> =
        left.iter().filter(|(_, is_used)| *is_used).map(|(snapshot, _)| snapshot.id).collect();
    // Read after the snapshots, so that those of a volume that has just joined do not look abandoned.
    if let Some(policy) = find(cluster, name).await? {
        let covered: BTreeSet<_> =
            cluster.policy_volumes(&policy).await?.iter().map(|volume| volume.id).collect();
        left.retain(|(snapshot, _)| {
            snapshot.policy_id != policy.id || !covered.contains(&snapshot.volume_id)
        });
    }
    let label = |snapshot: &rpc::Snapshot| format!("{}@{}", snapshot.volume, snapshot.name);
    for (snapshot, _) in left.extract_if(.., |(snapshot, _)| used_cuts.contains(&snapshot.id)) {
        eprintln!(
            "warning: snapshot {:?} remains, because it or its group has a clone or a reader",
            label(&snapshot)
        );
    }
    let views: Vec<_> = left
        .iter()
        .map(|(snapshot, _)| ExpiringView { kind: "snapshot", name: label(snapshot) })
        .collect();
    if !review.dry_run && !left.is_empty() {
        let question = format!(
            "Destroy the snapshots that policy {name} has left ({} in all), even where a group's other volumes keep theirs?",
            left.len()
        );
        review.confirmation.confirm_as(&question, "policy", name)?;
        for (snapshot, _) in &left {
            match cluster.delete_snapshot(snapshot.into()).await {
                Err(error) if error.code != MetaCode::NotFound => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
        eprintln!("note: the listed snapshots have been deleted");
    }
    context.output.list(&views)
}
