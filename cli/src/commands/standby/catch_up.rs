//! Brings standbys up to date with their repository before a promotion, if the repository can still be read.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use tidewater_backup::standby::{Scope, UpdatePlan, apply, plan, problem};
use tidewater_backup::{Catalog, Repository};
use tidewater_client::{
    Cluster,
    rpc::{self, StandbyProblemKind as Kind},
};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::readiness;
use crate::{
    commands::{
        Context,
        backup::{Location, watcher},
    },
    failure::{Code, Failure},
    interrupt,
    output::escaped,
};

/// The repository may have been lost with the other site, so a promotion waits only this long for it to answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause while another process updates the same standby.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A repository that has answered, and its backups.
pub(super) struct Comparison {
    repository: Repository,
    catalog: Catalog,
}

/// Opens the repository on a detached thread, because a dead mount would block this task and the process's exit.
async fn probe(location: &Location) -> Result<(), Failure> {
    let (sender, opened) = oneshot::channel();
    let own = location.clone();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(anyhow::Error::from)?;
    std::thread::spawn(move || sender.send(runtime.block_on(Box::pin(own.open(false))).map(drop)));
    match timeout(OPEN_TIMEOUT, opened).await {
        Ok(opened) => Ok(opened.expect("opening does not panic")?),
        Err(_) => Err(Failure::new(Code::TimedOut, format!("{} does not answer", location.repo))),
    }
}

impl Comparison {
    /// Returns `None` if no repository is given, or it is lost. A wrong key or setting is an error.
    pub(super) async fn open(location: &Location) -> Result<Option<Self>, Failure> {
        if location.repo.is_empty() {
            return Ok(None);
        }
        let read = async {
            probe(location).await?;
            let repository = location.open(false).await?;
            let catalog = repository.catalog().await?;
            Ok::<_, Failure>(Self { repository, catalog })
        };
        match Box::pin(read).await {
            Ok(comparison) => Ok(Some(comparison)),
            Err(failure) if failure.code == Code::Usage => {
                let remedy = failure.hint.as_deref().unwrap_or("correct the repository's settings");
                let hint = format!("{remedy}; --repo= promotes without the repository");
                Err(failure.hint(hint))
            }
            Err(failure) => {
                let cause = escaped(&failure.message);
                eprintln!("warning: cannot compare the standbys with the repository: {cause}");
                Ok(None)
            }
        }
    }

    /// Finds the updates that a promotion applies, and adds the repository's problems to the `recorded` ones.
    /// A standby that stays behind a newer backup counts as superseded, so that only `--force` promotes it.
    pub(super) async fn plan(
        &mut self,
        cluster: &Cluster,
        scope: &Scope,
        recorded: &[rpc::StandbyProblem],
    ) -> Result<UpdatePlan, Failure> {
        let UpdatePlan { mut updates, mut problems, doubtful } =
            plan(cluster, &self.repository, &mut self.catalog, scope).await?;
        let standbys = cluster.list_standbys("").await?;
        for own in &mut problems {
            if own.kind() == Kind::Other && doubtful.contains(&own.volume) {
                own.set_kind(Kind::Superseded);
            }
        }
        problems.splice(..0, recorded.iter().cloned());
        let members = updates.iter().flat_map(|update| &update.members);
        let pending = members.map(|member| (&member.name, &member.backup.id));
        let held = standbys.iter().filter_map(|own| Some((&own.volume, &own.backup.as_ref()?.id)));
        let newest: BTreeMap<_, _> = held.chain(pending).collect();
        problems.extend(newest.iter().filter_map(|(name, id)| self.unreadable_successor(name, id)));
        // `--force` promotes a group with an obstacle as it is.
        let mut groups = readiness::groups(&standbys, |_| true, &problems, false);
        groups.retain(|group| group.obstacle.is_some());
        let blocked = groups.iter().flat_map(|group| &group.members);
        let blocked: BTreeSet<_> = blocked.map(|member| &member.volume).collect();
        for update in &mut updates {
            problems.extend(update.new_names().map(|name| {
                problem(name, Kind::Missing, "the repository has a backup of it".to_owned())
            }));
            update.members.retain(|member| !member.is_new);
        }
        updates.retain(|update| {
            let is_blocked = update.members.iter().any(|member| blocked.contains(&member.name));
            !update.members.is_empty() && !is_blocked
        });
        Ok(UpdatePlan { updates, problems, doubtful })
    }

    /// An unreadable manifest does not show its volume, but its id begins with the time of its creation.
    fn unreadable_successor(&self, name: &str, backup: &str) -> Option<rpc::StandbyProblem> {
        let created = backup.split('-').next()?;
        let (_, error) = self.catalog.damaged.iter().find(|(id, _)| id.as_str() > created)?;
        let message = format!("standby {name:?} may lack a newer backup: {error}");
        Some(problem(name, Kind::Superseded, message))
    }

    /// Applies the newer backups, and returns the problems. A standby that could not be updated has an obstacle.
    pub(super) async fn catch_up(
        mut self,
        context: &Context,
        scope: &Scope,
        recorded: &[rpc::StandbyProblem],
    ) -> Result<Vec<rpc::StandbyProblem>, Failure> {
        let cluster = &context.cluster;
        let deadline = Instant::now() + context.timeout;
        loop {
            let UpdatePlan { updates, mut problems, .. } =
                self.plan(cluster, scope, recorded).await?;
            let mut is_busy = false;
            for update in updates {
                let names = update.names();
                let watch = watcher("updating");
                let applied = Box::pin(apply(cluster, &self.repository, update, &watch));
                let applied = interrupt::or_interrupted(async { Ok(applied.await) }).await?;
                drop(watch);
                let Err(cause) = applied else { continue };
                let cause = Failure::from(cause);
                is_busy |= cause.code == Code::Conflict;
                problems.extend(names.iter().map(|name| {
                    let message =
                        format!("standby {name:?} cannot apply its newer backup: {cause}");
                    problem(name, Kind::Superseded, message)
                }));
            }
            if !is_busy || Instant::now() >= deadline {
                return Ok(problems);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
