//! Keeps a repository's settings document current.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tidewater_client::{Cluster, MetaError, Reason, rpc};
use tidewater_proto::protection::Zone;

use super::{Document, FORMAT, HEARTBEAT, Version};
use crate::{Error, ErrorKind, Repository, history::usable, records, store::BATCH_MAX};

/// How often the stored document is read again, and the heartbeat is rewritten.
const VERIFY_INTERVAL: Duration = Duration::from_mins(2);
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_mins(1);
/// The pause after a refresh, as a multiple of its duration. The leader passes over all volumes for each.
const PAUSE_FACTOR: u32 = 30;

/// What the backup service knows about its repository's document.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    /// The fingerprint of the newest settings document, and the time at which that document was last stored or verified.
    stored: Option<(u64, Instant)>,
    has_logged_denial: bool,
}

impl Keeper {
    /// Stores the settings if they have changed, and reports the outcome to the leader. Returns the time until the next
    /// call. `open` runs only if the repository is needed, and returns `None` if there is none yet.
    pub(crate) async fn refresh<R: AsRef<Repository>>(
        &mut self,
        cluster: &Cluster,
        addresses: &BTreeSet<String>,
        open: impl Future<Output = Result<Option<R>, Error>>,
    ) -> Result<Duration, Error> {
        let started = Instant::now();
        let known = self.stored.filter(|(_, at)| at.elapsed() < VERIFY_INTERVAL);
        let request = rpc::GetSettingsRequest { fingerprint: known.map_or(0, |(hash, _)| hash) };
        let outcome = match cluster.get_settings(request).await {
            // The leader belongs to the previous release.
            Err(error) if error.reason == Reason::UnknownMethod => return Ok(PAUSE_MAX),
            // The leader sees the certificate when it receives the report.
            Err(error) if error.reason == Reason::Denied => {
                self.log_denial(&error);
                Ok(())
            }
            Err(error) => return Err(error.into()),
            Ok(settings) if settings.contents.is_none() => Ok(()),
            Ok(_) => match open.await {
                Ok(None) => return Ok(PAUSE_MIN),
                Ok(Some(repository)) => store(cluster, repository.as_ref())
                    .await
                    .map(|fingerprint| self.stored = Some((fingerprint, Instant::now()))),
                Err(error) => Err(error),
            },
        };
        let failure = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let mut reported = Ok(());
        for location in addresses.iter().cloned() {
            let report = rpc::SettingsReport { location, failure: failure.clone() };
            reported = reported.and(cluster.report_settings(report).await.map(drop));
        }
        outcome?;
        match reported {
            // A server's certificate may back up volumes, but not report on schedules.
            Err(error) if error.reason != Reason::Denied => Err(error.into()),
            _ => Ok((started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)),
        }
    }

    fn log_denial(&mut self, error: &MetaError) {
        if !std::mem::replace(&mut self.has_logged_denial, true) {
            tracing::warn!("the repository gets no copy of the cluster's settings: {error}");
        }
    }
}

/// Writes a document unless the newest one is current. Returns its fingerprint.
async fn store(cluster: &Cluster, repository: &Repository) -> Result<u64, Error> {
    let directory = repository.settings_directory(&records::cluster_id(cluster).await?);
    let versions = repository.versions_under(&directory).await?.pop().unwrap_or_default().all;
    // Read after the listing, so that a listed document with a higher index proves that the log has gone back.
    let settings = cluster.get_settings(rpc::GetSettingsRequest::default()).await?;
    let fingerprint = settings.fingerprint;
    append(repository, &versions, settings).await?;
    match repository.put_record(&format!("{directory}/{HEARTBEAT}"), Vec::new()).await {
        // Some servers forbid overwriting a retained object.
        Err(error) if error.kind != ErrorKind::Refused => Err(error),
        _ => Ok(fingerprint),
    }
}

/// Makes `settings` the newest of a cluster's `versions`, and deletes those that have expired.
pub(crate) async fn append(
    repository: &Repository,
    versions: &[Version],
    settings: rpc::ClusterSettings,
) -> Result<(), Error> {
    let mut generation = 0;
    if let Some(newest) = versions.last() {
        let stored = usable(repository.settings(newest).await.map(Some))?;
        if stored.is_some_and(|stored| stored.settings.fingerprint == settings.fingerprint) {
            return Ok(());
        }
        generation = newest.generation.saturating_add(u64::from(settings.index <= newest.index));
    }
    repository.put_settings(&Document { format: FORMAT, generation, settings }).await?;

    let rules = rpc::KeepRules {
        last: 32,
        hourly: 48,
        daily: 60,
        monthly: 12,
        ..rpc::KeepRules::default()
    };
    let utc = Zone::named("").map_err(Error::storage)?;
    let times_ms: Vec<_> = versions.iter().map(|version| version.stored_ms).collect();
    let verdicts = versions.iter().zip(rules.kept(&utc, &times_ms));
    let expired = verdicts.filter(|(_, is_kept)| !is_kept).map(|(version, _)| version.path.clone());
    let expired: Vec<_> = expired.take(BATCH_MAX).collect();
    if !expired.is_empty()
        && let Err(error) = repository.store.delete(&expired).await
    {
        tracing::debug!(%error, "cannot delete expired settings documents");
    }
    Ok(())
}
