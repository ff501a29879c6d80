//! Changes a policy, after showing or confirming what the change deletes.

use tidewater_client::MetaCode;
use tidewater_proto::{
    rpc::{self, KeepRules, PolicySettings},
    units::counted,
};

use super::{PolicyView, Review, find, get, service, view::ExpiringView, warn_of_missing_volumes};
use crate::{
    commands::{Context, backup, form, repeat::Changed},
    failure::{Code, Failure, reason},
};

/// Each lost attempt means that another change has succeeded, so this many commands can run at once.
const ATTEMPTS_MAX: usize = 64;

/// Applies `edit` to the current settings, and starts again if another change comes between.
pub(super) async fn edit(
    context: &Context,
    name: &str,
    review: &Review,
    service: Option<&service::Args>,
    edit: impl Fn(&mut PolicySettings) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut current = get(&context.cluster, name).await?;
    form::check("policy", name, current.id)?;
    let mut attempts = 0;
    loop {
        form::check(form::REVISION, name, current.revision)?;
        let mut settings = current.settings.clone().unwrap_or_default();
        edit(&mut settings)?;
        attempts += 1;
        match submit(context, &current, settings, review, service).await {
            Err(failure) if failure.code == Code::Conflict && attempts < ATTEMPTS_MAX => {
                let latest = get(&context.cluster, name).await?;
                if latest.id != current.id || latest.revision == current.revision {
                    return Err(failure);
                }
                current = latest;
            }
            result => return result,
        }
    }
}

/// Replaces the settings of `current`, whose revision is 0 if the policy is new.
pub(super) async fn submit(
    context: &Context,
    current: &rpc::ProtectionPolicy,
    settings: PolicySettings,
    review: &Review,
    service: Option<&service::Args>,
) -> Result<(), Failure> {
    let name = &current.name;
    let former = current.settings.clone().unwrap_or_default();
    // A repeated `policy create` finds the policy that it has created.
    let stored = match &current.settings {
        None => find(&context.cluster, name).await?.and_then(|policy| policy.settings),
        known => known.clone(),
    };
    let request = rpc::SetPolicyRequest {
        name: name.clone(),
        settings: Some(settings),
        revision: current.revision,
        dry_run: true,
    };
    let mut reply = match context.cluster.set_policy(request.clone()).await {
        Err(error)
            if error.code == MetaCode::Conflict && current.revision == 0 && stored.is_some() =>
        {
            return Err(Failure::from(error).because(reason::DIFFERS));
        }
        reply => reply?,
    };
    let settings = reply.policy.clone().and_then(|policy| policy.settings).unwrap_or_default();
    let mut plan = None;
    if !review.dry_run {
        if let Some(service) = service {
            plan = Some(
                Box::pin(service.plan(&context.cluster, current, &settings.repository)).await?,
            );
        }
        let keeps_fewer = keeps_fewer_backups(&former, &settings);
        if (reply.expiring_count > 0 || keeps_fewer) && !review.confirmation.names(name) {
            let deleted = describe_deletions(context, &reply, keeps_fewer).await;
            let question = format!(
                "This change deletes {deleted}, which --dry-run lists. Change policy {name}?"
            );
            review.confirmation.confirm_as(&question, "policy", name)?;
        }
        reply =
            context.cluster.set_policy(rpc::SetPolicyRequest { dry_run: false, ..request }).await?;
    }
    let policy = reply.policy.unwrap_or_default();
    warn_of_missing_volumes(&policy);
    report_changes(&former, &settings);
    if let Some(plan) = plan {
        plan.execute(&context.cluster, &settings.repository).await?;
    }
    if reply.expiring_count > reply.expiring.len() as u64 {
        eprintln!(
            "note: {} snapshots expire, of which {} are listed",
            reply.expiring_count,
            reply.expiring.len()
        );
    }
    let expiring = reply.expiring.into_iter().map(|name| ExpiringView { kind: "snapshot", name });
    let mut expiring: Vec<_> = expiring.collect();
    if review.dry_run {
        match Box::pin(backup::policy::preview(&context.cluster, &policy)).await {
            Ok(ids) => {
                expiring.extend(ids.into_iter().map(|name| ExpiringView { kind: "backup", name }));
            }
            Err(failure) => eprintln!("note: expiring backups are not listed: {failure}"),
        }
    }
    let mut view = PolicyView::from(policy);
    view.expiring = Some(expiring);
    let view = Changed { item: view, changed: !review.dry_run && stored != Some(settings) };
    context.output.one(&view)?;
    context.output.section(&view.item.expiring.unwrap_or_default())
}

/// Counts what the change in `preview` deletes.
async fn describe_deletions(
    context: &Context,
    preview: &rpc::SetPolicyReply,
    keeps_fewer_backups: bool,
) -> String {
    let snapshots = counted(preview.expiring_count, "snapshot");
    let Some(policy) = preview.policy.as_ref().filter(|_| keeps_fewer_backups) else {
        return snapshots;
    };
    match Box::pin(backup::policy::preview(&context.cluster, policy)).await {
        Ok(ids) => format!("{snapshots} and {}", counted(ids.len(), "backup")),
        Err(_) => format!("{snapshots} and possibly backups (this host cannot list them)"),
    }
}

/// Judges by the rules alone, because this host may have no access to the repository.
fn keeps_fewer_backups(former: &PolicySettings, settings: &PolicySettings) -> bool {
    let counts =
        |KeepRules { last, hourly, daily, weekly, monthly }| [last, hourly, daily, weekly, monthly];
    let mut pairs = counts(former.backup_rules()).into_iter().zip(counts(settings.backup_rules()));
    // Even a repository that the change adds may have backups from an earlier time under this policy.
    let may_have_backups = former.keep.is_some() && !settings.repository.is_empty();
    may_have_backups
        && (former.time_zone != settings.time_zone || pairs.any(|(old, new)| new < old))
}

fn report_changes(former: &PolicySettings, settings: &PolicySettings) {
    let lists = [
        ("volume", &former.volumes, &settings.volumes),
        ("prefix", &former.prefixes, &settings.prefixes),
        ("group", &former.groups, &settings.groups),
    ];
    for (kind, old, new) in lists {
        for dropped in old.iter().filter(|entry| !new.contains(entry)) {
            eprintln!("note: the change removes {kind} {dropped:?} from the policy");
        }
    }
}
