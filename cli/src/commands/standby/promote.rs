//! `standby promote`, which also works without the repository and the other site.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use tidewater_backup::standby::{Scope, UpdatePlan, problem, source_key};
use tidewater_client::{
    Cluster,
    rpc::{self, StandbyProblemKind as Kind, StandbyState},
};
use tidewater_proto::units::counted;

use super::{
    catch_up::Comparison,
    readiness::{self, Group},
    update::conclude,
    view::{Prospect, StandbyView},
};
use crate::{
    commands::{Context, backup::Location},
    failure::{Code, Failure},
};

/// The most names in one request.
const BATCH_MAX: usize = 1024;
/// Groups that are promoted at a time.
const CONCURRENCY: usize = 16;

#[derive(Debug, clap::Args)]
#[command(mut_arg("repo", |repo| repo
    .required(false)
    .default_value("")
    .hide_default_value(true)
    .help("Repository whose newer backups are applied first, if it answers; empty to promote without it")))]
pub(crate) struct Args {
    /// Standbys to promote: all of them, or none
    #[arg(required_unless_present = "prefix")]
    volume: Vec<String>,
    /// Promote the standbys whose names start with this, group by group; may be repeated
    #[arg(long)]
    prefix: Vec<String>,
    /// Also promote standbys that are unverified, not updated since their demotion, of a replaced source, or unable to
    /// apply a newer backup
    #[arg(long)]
    force: bool,
    /// Show what a promotion would give now, and what is missing or blocked; change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    location: Location,
}

impl Args {
    fn scope(&self) -> Scope {
        let volumes = self.volume.iter().cloned().collect();
        Scope { volumes, prefixes: self.prefix.clone(), ..Scope::default() }
    }

    fn is_chosen(&self, name: &str) -> bool {
        self.is_named(name) || self.prefix.iter().any(|prefix| name.starts_with(prefix))
    }

    fn is_named(&self, name: &str) -> bool {
        self.volume.iter().any(|named| named == name)
    }
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let mut problems = cluster.list_standby_problems(rpc::Empty {}).await?.problems;
    if let Some(mut comparison) = Comparison::open(&args.location).await? {
        let scope = args.scope();
        problems = if args.dry_run {
            with_pending(Box::pin(comparison.plan(cluster, &scope, &problems)).await?)
        } else {
            Box::pin(comparison.catch_up(context, &scope, &problems)).await?
        };
    }
    let standbys = cluster.list_standbys("").await?;
    let mut failures = Vec::new();
    for prefix in &args.prefix {
        if !standbys.iter().any(|standby| standby.volume.starts_with(prefix)) {
            let message = format!("no standby's name starts with {prefix:?}");
            let hint = "`tidewater standby list` shows the standbys";
            failures.push(Failure::new(Code::NotFound, message).hint(hint));
        }
    }
    if args.dry_run {
        return Box::pin(rehearse(context, &args, &standbys, problems, failures)).await;
    }
    let is_chosen = |name: &str| args.is_chosen(name);
    let groups = readiness::groups(&standbys, is_chosen, &problems, args.force);
    let missing = readiness::missing(&groups, is_chosen, &problems);
    let (named, others): (Vec<_>, Vec<_>) = groups
        .iter()
        .partition(|group| group.members.iter().any(|member| args.is_named(&member.volume)));
    named.into_iter().try_for_each(check)?;
    let mut promoted = Vec::new();
    for batch in args.volume.chunks(BATCH_MAX) {
        promoted.extend(promote(cluster, batch.to_vec(), args.force).await?);
    }
    let promote_group = async |group: &Group<'_>| {
        check(group)?;
        let names: Vec<_> = group.members.iter().map(|member| member.volume.clone()).collect();
        let listed = names.join(", ");
        let result = promote(cluster, names, args.force).await;
        result.map_err(|cause| Failure {
            message: format!("cannot promote {listed}: {cause}"),
            ..cause
        })
    };
    let mut results =
        stream::iter(others).map(|group| Box::pin(promote_group(group))).buffered(CONCURRENCY);
    while let Some(result) = results.next().await {
        match result {
            Ok(members) => promoted.extend(members),
            Err(failure) => failures.push(failure),
        }
    }
    failures.extend(missing.into_iter().map(|(name, cause)| {
        Failure::new(
            Code::Conflict,
            format!("cannot promote {name}, which has no standby: {cause}"),
        )
        .hint("run `tidewater standby update --prefix`, and promote again")
    }));
    let promoted: BTreeMap<_, _> =
        promoted.into_iter().map(|own| (own.volume.clone(), own)).collect();
    warn(&promoted, &problems);
    if failures.is_empty() || !promoted.is_empty() {
        context.output.list(&promoted.into_values().map(StandbyView::from).collect::<Vec<_>>())?;
    }
    conclude(failures)
}

fn check(Group { members, obstacle }: &Group<'_>) -> Result<(), Failure> {
    let Some(obstacle) = obstacle else { return Ok(()) };
    let names: Vec<_> = members.iter().map(|member| member.volume.as_str()).collect();
    Err(Failure::new(Code::Conflict, format!("cannot promote {}: {obstacle}", names.join(", "))))
}

async fn promote(
    cluster: &Cluster,
    volumes: Vec<String>,
    force: bool,
) -> Result<Vec<rpc::Standby>, Failure> {
    Ok(cluster.promote_standbys(rpc::PromoteStandbysRequest { volumes, force }).await?.standbys)
}

/// The plan's problems, and a note for each backup that a promotion would apply.
fn with_pending(UpdatePlan { updates, problems, .. }: UpdatePlan) -> Vec<rpc::StandbyProblem> {
    let pending = updates.iter().flat_map(|update| &update.members).map(|member| {
        let message = format!("the promotion would first apply backup {}", member.backup.id);
        problem(&member.name, Kind::Other, message)
    });
    pending.chain(problems).collect()
}

/// Lists the outcome that each volume would have. Fails if the promotion would.
async fn rehearse(
    context: &Context,
    args: &Args,
    standbys: &[rpc::Standby],
    mut problems: Vec<rpc::StandbyProblem>,
    mut failures: Vec<Failure>,
) -> Result<(), Failure> {
    let has_standby = |name: &&String| standbys.iter().any(|standby| standby.volume == **name);
    for name in args.volume.iter().filter(|name| !has_standby(name)) {
        problems.push(problem(name, Kind::Missing, format!("there is no standby {name:?}")));
    }
    let is_chosen = |name: &str| args.is_chosen(name);
    let groups = readiness::groups(standbys, is_chosen, &problems, args.force);
    let notes: BTreeMap<_, _> =
        problems.iter().map(|one| (one.volume.as_str(), &one.message)).collect();
    if let Some(message) = notes.get("") {
        eprintln!("warning: {}", crate::output::escaped(message));
    }
    let health = context.cluster.list_volume_health(rpc::ListVolumeHealthRequest::default()).await;
    let health = health.map(|reply| reply.volumes).unwrap_or_default();
    let unavailable: BTreeSet<_> = health
        .iter()
        .filter(|own| own.severity() == rpc::Severity::Error)
        .map(|own| own.id)
        .collect();
    let mut prospects = Vec::new();
    for Group { members, obstacle } in &groups {
        for &standby in members {
            let (outcome, detail) = match obstacle {
                Some(obstacle) => ("blocked", Some(obstacle.clone())),
                None if unavailable.contains(&standby.volume_id) => (
                    "unavailable",
                    Some("the volume has errors; see `tidewater health`".to_owned()),
                ),
                None => {
                    let is_promoted = standby.state() == StandbyState::Promoted;
                    let note = notes.get(standby.volume.as_str()).copied().cloned();
                    (if is_promoted { "promoted" } else { "ready" }, note)
                }
            };
            prospects.push(Prospect::of(standby, outcome, detail));
        }
    }
    let missing = readiness::missing(&groups, is_chosen, &problems);
    prospects.extend(missing.into_iter().map(|(name, cause)| Prospect::missing(name, cause)));
    context.output.list(&prospects)?;
    if let count @ 1.. =
        prospects.iter().filter(|own| !matches!(own.outcome, "ready" | "promoted")).count()
    {
        failures.push(Failure::new(
            Code::Conflict,
            format!("a failover would lack {}", counted(count, "volume")),
        ));
    }
    conclude(failures)
}

fn warn(promoted: &BTreeMap<String, rpc::Standby>, problems: &[rpc::StandbyProblem]) {
    let is_forced = |own: &&rpc::StandbyProblem| {
        own.kind() == Kind::Superseded && promoted.contains_key(&own.volume)
    };
    for message in
        problems.iter().filter(is_forced).map(|own| &own.message).collect::<BTreeSet<_>>()
    {
        eprintln!("warning: {}", crate::output::escaped(message));
    }
    let sources: BTreeSet<_> = promoted.values().map(source_key).collect();
    for (name, standby) in promoted {
        let (cluster, _) = source_key(standby);
        let Some(held) = &standby.backup else { continue };
        if held.snapshot_id == 0 {
            eprintln!("warning: {name:?} has received no backup since its demotion");
        }
        if held.group.iter().any(|&id| !sources.contains(&(cluster, id))) {
            eprintln!("warning: {name:?} was backed up with volumes that are not promoted with it");
        }
        if !standby.parent.is_empty() {
            eprintln!("note: {name:?} is a clone of {}", standby.parent);
        }
    }
}
