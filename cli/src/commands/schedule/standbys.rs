//! The scheduled updates of standbys.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt as _, stream};
use tidewater_backup::{Catalog, Watcher};
use tidewater_client::rpc;

use super::{
    settings::Schedule,
    worker::{self, warn, watched},
};
use crate::{
    commands::standby::{self, Scope, Update},
    failure::Failure,
};

pub(super) async fn serve(schedule: &Schedule) {
    let Schedule { cluster, args, pace, .. } = schedule;
    if args.standbys.is_empty() {
        return;
    }
    let scope =
        Scope { prefixes: args.standbys.clone(), replicas: args.replicas, ..Scope::default() };
    let (mut catalog, mut logged, mut is_first) = (Catalog::default(), BTreeSet::new(), true);
    let mut previous = BTreeSet::new();
    let search = async || {
        // This comes first, so that an unreachable repository shows as lag.
        expect(schedule, is_first).await?;
        is_first = false;
        let repository = schedule.repository(false).await?;
        let plan = Box::pin(standby::plan(cluster, &repository, &mut catalog, &scope)).await?;
        let mut current = BTreeSet::from_iter(plan.warnings);
        for prefix in &args.standbys {
            if !catalog.backups.iter().any(|b| b.manifest.source.volume.starts_with(prefix)) {
                current
                    .insert(format!("the repository has no backups under the prefix {prefix:?}"));
            }
        }
        // An update that runs during a search can cause a passing warning.
        let warnings = &current & &previous;
        previous = current;
        for warning in warnings.difference(&logged) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
        let keyed = |update: Update| (format!("standby {:?}", update.names().join(", ")), update);
        Ok(plan.updates.into_iter().map(keyed).collect())
    };
    let run = async |update: Update| {
        let apply = async |watch: Watcher<'_>| {
            let repository = schedule.repository(false).await?;
            Box::pin(standby::apply(cluster, &repository, update, watch)).await
        };
        for updated in watched(apply).await? {
            let (volume, backup) = (updated.volume, updated.backup);
            tracing::info!(
                volume,
                backup,
                fetched_bytes = updated.fetched_bytes,
                "updated a standby"
            );
        }
        Ok(Duration::ZERO)
    };
    worker::serve(*pace, "update", search, run).await;
}

/// States the interval. Only the first search replaces another one, or two schedules would do so in turn forever.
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
