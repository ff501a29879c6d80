//! The scheduled updates of standbys.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tidewater_client::rpc::{self, StandbyProblemKind as Kind};

use super::{
    Schedule,
    worker::{Task, Tasks, watched},
};
use crate::{
    Catalog, Error, Watcher,
    standby::{self, Scope, Update, UpdatePlan},
};

/// Why the last attempt to create each missing standby has failed.
pub(super) type Refusals = Rc<RefCell<BTreeMap<String, String>>>;

pub(super) fn search(schedule: &Schedule<'_>) -> impl AsyncFnMut() -> Result<Tasks, Error> {
    let Schedule { cluster, settings, .. } = schedule;
    let scope = Scope {
        prefixes: settings.standbys.clone(),
        replicas: settings.replicas,
        ..Scope::default()
    };
    let mut catalog = Catalog::default();
    let mut logged = BTreeSet::new();
    let mut is_first = true;
    let mut previous = BTreeSet::new();
    let refusals = Refusals::default();
    async move || {
        if settings.standbys.is_empty() {
            return Ok(Tasks::new());
        }
        // Set the expected interval first, so that the standbys are reported as lagging if the repository is unreachable.
        expect(schedule, is_first).await?;
        let is_first = std::mem::take(&mut is_first);
        let planned = async {
            let repository = schedule.repository().await?;
            Box::pin(standby::plan(cluster, &repository, &mut catalog, &scope)).await
        };
        let plan = match planned.await {
            Ok(plan) => plan,
            Err(failure) => {
                let message = format!("the schedule cannot find the newest backups: {failure}");
                report(schedule, &[standby::problem("", Kind::Missing, message)], is_first, true)
                    .await;
                return Err(failure);
            }
        };
        let mut problems = plan.problems.clone();
        for prefix in &settings.standbys {
            if !catalog.backups.iter().any(|b| b.manifest.source.volume.starts_with(prefix)) {
                let message = format!("the repository has no backups under the prefix {prefix:?}");
                problems.push(standby::problem(prefix, Kind::Missing, message));
            }
        }
        // An update that runs during a search can cause a transient problem, so warn only if two searches in a row find it.
        let current: BTreeSet<_> = problems.iter().map(|problem| problem.message.clone()).collect();
        let warnings = &current & &previous;
        previous = current;
        for warning in warnings.difference(&logged) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
        problems.extend(missing(&plan, &mut refusals.borrow_mut()));
        report(schedule, &problems, is_first, false).await;
        let keyed = |update: Update| {
            (
                format!("update standby {:?}", update.names().join(", ")),
                Task::Standby(update, Rc::clone(&refusals)),
            )
        };
        Ok(plan.updates.into_iter().map(keyed).collect())
    }
}

pub(super) async fn run(
    schedule: &Schedule<'_>,
    mut update: Update,
    refusals: &Refusals,
) -> Result<Duration, Error> {
    let cluster = schedule.cluster;
    let mut result = Ok(Duration::ZERO);
    for (name, failure) in update.create_standbys(cluster).await {
        refusals.borrow_mut().insert(name, failure.message.clone());
        result = Err(failure);
    }
    let apply = async |watch: Watcher<'_>| {
        let repository = schedule.repository().await?;
        Box::pin(standby::apply(cluster, &repository, update, watch)).await
    };
    for updated in schedule.or_stopped(Box::pin(watched(apply))).await? {
        let volume = updated.volume;
        let backup = updated.backup;
        tracing::info!(volume, backup, fetched_bytes = updated.fetched_bytes, "updated a standby");
    }
    result
}

/// The standbys that the plan has yet to create. Forgets the refusals of all others.
fn missing(plan: &UpdatePlan, refusals: &mut BTreeMap<String, String>) -> Vec<rpc::StandbyProblem> {
    let names: BTreeSet<_> = plan.updates.iter().flat_map(Update::new_names).collect();
    refusals.retain(|name, _| names.contains(name.as_str()));
    let problem = |name: &str| {
        let waiting = || format!("the schedule has not created standby {name:?} yet");
        standby::problem(name, Kind::Missing, refusals.get(name).cloned().unwrap_or_else(waiting))
    };
    names.into_iter().map(problem).collect()
}

async fn report(
    schedule: &Schedule<'_>,
    problems: &[rpc::StandbyProblem],
    is_first: bool,
    is_partial: bool,
) {
    for prefix in &schedule.settings.standbys {
        let report = rpc::ScheduleReport { is_partial, ..schedule.report(prefix, is_first) };
        if let Err(failure) = standby::report(schedule.cluster, report, problems).await {
            schedule.warn(&format!("record the state of the standbys under {prefix:?}"), &failure);
        }
    }
}

/// Tells the cluster how often each standby should be updated. Only the first search `replaces` a different interval, or two
/// schedules would overwrite each other's interval forever.
async fn expect(schedule: &Schedule<'_>, replaces: bool) -> Result<(), Error> {
    let Schedule { cluster, settings, pace, .. } = schedule;
    let every_ms = pace.every.as_millis() as u64;
    for prefix in &settings.standbys {
        let mut standbys = cluster.list_standbys(prefix).await?;
        standbys.retain(|standby| {
            standby.state() != rpc::StandbyState::Promoted
                && (standby.every_ms == 0 || replaces && standby.every_ms != every_ms)
        });
        let state = |rpc::Standby { volume, .. }| async move {
            let action = format!("set the interval of standby {volume:?}");
            if let Err(error) =
                cluster.expect_standby(rpc::ExpectStandbyRequest { volume, every_ms }).await
            {
                schedule.warn(&action, &error.into());
            }
        };
        stream::iter(standbys).for_each_concurrent(pace.parallel, state).await;
    }
    Ok(())
}
