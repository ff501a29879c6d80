//! `standby create` and `standby update`.

use std::cell::{Cell, RefCell};

use futures::{StreamExt as _, stream};
use tidewater_backup::{
    Catalog, Repository,
    standby::{PLACEHOLDER, Scope, Update, UpdatePlan, apply, plan, problem, report},
};
use tidewater_client::rpc::{self, StandbyProblemKind as Kind, StandbyState};

use crate::{
    commands::{
        Context,
        backup::{Location, watcher},
        new_volume,
    },
    failure::{Code, Failure},
    interrupt,
    output::escaped,
};

/// Volumes or groups that are updated at a time.
const CONCURRENCY: usize = 4;

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Name of a volume in the repository, or the id of any of its backups
    #[arg(required = true)]
    source: Vec<String>,
    /// Name of the standby, in which {} stands for the original name
    #[arg(long, default_value = PLACEHOLDER)]
    name: String,
    /// Replicas per segment [default: as the original volume]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    #[command(flatten)]
    location: Location,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    /// Standbys to update, with the rest of their groups [default: all]
    volume: Vec<String>,
    /// Update the standbys whose names start with this, and create the missing ones; may be repeated
    #[arg(long)]
    prefix: Vec<String>,
    /// Replicas per segment of new standbys [default: as the original volume]
    #[arg(long, requires = "prefix", value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    /// Leave behind the members of a group that have no newer backup
    #[arg(long)]
    ungroup: bool,
    #[command(flatten)]
    location: Location,
}

pub(super) async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let create = args.source.into_iter().map(|source| (source, args.name.clone())).collect();
    let scope = Scope { create, replicas: args.replicas, ..Scope::default() };
    run(context, &args.location, &scope).await
}

pub(super) async fn update(context: &Context, args: UpdateArgs) -> Result<(), Failure> {
    let UpdateArgs { volume: mut names, prefix: prefixes, replicas, ungroup, location } = args;
    for name in &names {
        let Some(standby) = context.cluster.get_standby(name).await? else {
            return Err(Failure::new(Code::NotFound, format!("there is no standby {name:?}"))
                .hint(
                    "`tidewater standby list` shows the standbys, and `standby create` adds one",
                ));
        };
        if standby.state() == StandbyState::Promoted {
            return Err(Failure::new(Code::Conflict, format!("volume {name:?} has been promoted"))
                .hint("`tidewater standby demote` makes it a standby again"));
        }
    }
    if names.is_empty() && prefixes.is_empty() {
        names.extend(context.cluster.list_standbys("").await?.into_iter().map(|s| s.volume));
    }
    let volumes = names.into_iter().collect();
    run(context, &location, &Scope { volumes, prefixes, replicas, ungroup, create: Vec::new() })
        .await
}

async fn run(context: &Context, location: &Location, scope: &Scope) -> Result<(), Failure> {
    let repository = location.open(false).await?;
    let mut catalog = Catalog::default();
    let mut failures = Vec::new();
    let plan = plan(&context.cluster, &repository, &mut catalog, scope).await?;
    if !scope.create.is_empty() {
        for name in plan.updates.iter().flat_map(Update::new_names) {
            new_volume::check_free(&context.cluster, name).await?;
        }
    }
    for prefix in &scope.prefixes {
        if !catalog.backups.iter().any(|backup| backup.manifest.source.volume.starts_with(prefix))
            && context.cluster.list_standbys(prefix).await?.is_empty()
        {
            let message = format!("no standby or backup has a name that starts with {prefix:?}");
            failures.push(
                Failure::new(Code::NotFound, message)
                    .hint("`tidewater backup list` shows the backups"),
            );
        }
    }
    // Report each new standby as missing in advance. The cluster drops the problem when it creates the standby, so `health` still
    // lists it if this command fails or is killed.
    let new = plan.updates.iter().flat_map(Update::new_names).map(|name| {
        problem(
            name,
            Kind::Missing,
            format!("`tidewater standby update` has not created standby {name:?}"),
        )
    });
    // Leave out problems of the repository as a whole, because they would stay recorded until the next update.
    let lasting = plan.problems.iter().filter(|problem| !problem.volume.is_empty());
    let problems: Vec<_> = lasting.cloned().chain(new).collect();
    for prefix in &scope.prefixes {
        let location = location.address()?;
        let prefix = prefix.clone();
        let single = rpc::ScheduleReport { location, prefix, ..rpc::ScheduleReport::default() };
        failures.extend(report(&context.cluster, single, &problems).await.err().map(Failure::from));
    }
    execute(context, &repository, plan, failures).await
}

/// Prints all but the first failure, which becomes the command's error.
pub(super) fn conclude(failures: Vec<Failure>) -> Result<(), Failure> {
    for failure in failures.iter().skip(1) {
        eprintln!("warning: {}", escaped(&failure.message));
    }
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// Applies and prints every update that succeeds. Then reports the plan's problems and all failures, including the
/// caller's, so that exit code 0 means that every standby holds its newest complete backup.
pub(super) async fn execute(
    context: &Context,
    repository: &Repository,
    UpdatePlan { updates, problems, .. }: UpdatePlan,
    mut failures: Vec<Failure>,
) -> Result<(), Failure> {
    let watch = watcher("updating");
    let count = updates.len() as f64;
    let total_done = Cell::new(0.0);
    let refused = RefCell::new(Vec::new());
    let run = async |mut update: Update| {
        let uncreated = update.create_standbys(&context.cluster).await;
        refused.borrow_mut().extend(uncreated.into_iter().map(|(_, error)| Failure::from(error)));
        let names = update.names().join(", ");
        let own_done = Cell::new(0.0);
        let watch = |done: f64| {
            total_done.set(total_done.get() + done - own_done.replace(done));
            watch(total_done.get() / count)
        };
        let result = Box::pin(apply(&context.cluster, repository, update, &watch)).await;
        result.map_err(|cause| Failure {
            message: format!("cannot update {names}: {cause}"),
            ..cause.into()
        })
    };
    let results =
        stream::iter(updates).map(|update| Box::pin(run(update))).buffer_unordered(CONCURRENCY);
    let mut updated = Vec::new();
    for result in interrupt::or_interrupted(async { Ok(results.collect::<Vec<_>>().await) }).await?
    {
        match result {
            Ok(members) => updated.extend(members),
            Err(failure) => failures.push(failure),
        }
    }
    drop(watch);
    let hint = "`tidewater standby list` shows the backup that each standby holds";
    failures.extend(refused.take());
    failures.extend(
        problems.into_iter().map(|one| Failure::new(Code::Conflict, one.message).hint(hint)),
    );
    if failures.is_empty() || !updated.is_empty() {
        updated.sort_by(|a, b| a.volume.cmp(&b.volume));
        context.output.list(&updated)?;
    }
    conclude(failures)
}
