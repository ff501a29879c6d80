//! The scheduled updates of standbys.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tidewater_backup::{Catalog, Watcher};
use tidewater_client::rpc::{self, StandbyProblemKind as Kind};

use super::{
    settings::Schedule,
    worker::{self, warn, watched},
};
use crate::{
    commands::standby::{self, Scope, Update, UpdatePlan},
    failure::Failure,
};

pub(super) async fn serve(schedule: &Schedule) {
    let Schedule { cluster, args, pace, .. } = schedule;
    if args.standbys.is_empty() {
        return;
    }
    let scope =
        Scope { prefixes: args.standbys.clone(), replicas: args.replicas, ..Scope::default() };
    let mut catalog = Catalog::default();
    let mut logged = BTreeSet::new();
    let mut is_first = true;
    let mut previous = BTreeSet::new();
    // Why the last attempt to create each missing standby has failed.
    let refusals = RefCell::new(BTreeMap::<String, String>::new());
    let search = async || {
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
        for prefix in &args.standbys {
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
        let keyed = |update: Update| (format!("standby {:?}", update.names().join(", ")), update);
        Ok(plan.updates.into_iter().map(keyed).collect())
    };
    let run = async |mut update: Update| {
        let mut result = Ok(Duration::ZERO);
        for (name, failure) in update.create_standbys(cluster).await {
            refusals.borrow_mut().insert(name, failure.message.clone());
            result = Err(failure);
        }
        let apply = async |watch: Watcher<'_>| {
            let repository = schedule.repository().await?;
            Box::pin(standby::apply(cluster, &repository, update, watch)).await
        };
        for updated in watched(apply).await? {
            let volume = updated.volume;
            let backup = updated.backup;
            tracing::info!(
                volume,
                backup,
                fetched_bytes = updated.fetched_bytes,
                "updated a standby"
            );
        }
        result
    };
    worker::serve(&schedule.cluster, *pace, pace.period(), "update", search, run).await;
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
    schedule: &Schedule,
    problems: &[rpc::StandbyProblem],
    is_first: bool,
    is_partial: bool,
) {
    for prefix in &schedule.args.standbys {
        let report = rpc::ScheduleReport { is_partial, ..schedule.report(prefix, is_first) };
        if let Err(failure) = standby::report(&schedule.cluster, report, problems).await {
            warn(&format!("record the state of the standbys under {prefix:?}"), &failure);
        }
    }
}

/// Tells the cluster how often each standby should be updated. Only the first search `replaces` a different interval, or two
/// schedules would overwrite each other's interval forever.
async fn expect(schedule: &Schedule, replaces: bool) -> Result<(), Failure> {
    let Schedule { cluster, args, pace, .. } = schedule;
    let every_ms = pace.every.as_millis() as u64;
    for prefix in &args.standbys {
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
                warn(&action, &error.into());
            }
        };
        stream::iter(standbys).for_each_concurrent(pace.parallel, state).await;
    }
    Ok(())
}
