//! Finds the lost cluster's settings in a repository.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidewater_backup::{
    ErrorKind, Repository,
    settings::{Document, Version, Versions},
};

use super::Args;
use crate::{
    failure::{Code, Failure},
    output::{escaped, time},
    units::Span,
};

/// A running backup service writes to its repository every two minutes.
const RECENT: Duration = Duration::from_mins(5);

/// The cluster to restore.
pub(super) struct Lost {
    /// The document to restore, and its id.
    pub(super) chosen: Document,
    chosen_id: String,
    /// The newest readable document.
    pub(super) newest: Document,
    versions: Versions,
}

/// The newest readable one of a cluster's documents.
async fn newest(
    repository: &Repository,
    versions: &Versions,
) -> Result<Option<(Version, Document)>, Failure> {
    for version in versions.all.iter().rev() {
        match repository.settings(version).await {
            Ok(document) => return Ok(Some((version.clone(), document))),
            Err(error) if error.kind == ErrorKind::Damaged => {
                eprintln!("warning: {}", escaped(&error.message));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

impl Lost {
    /// `local` is the id of the cluster that receives the restore.
    pub(super) async fn find(
        repository: &Repository,
        args: &Args,
        local: &str,
    ) -> Result<Self, Failure> {
        let is_wanted =
            |version: &Version| args.settings.as_ref().is_none_or(|id| *id == version.id);
        let mut found = Vec::new();
        for versions in repository.settings_versions().await? {
            if versions.all.iter().any(is_wanted)
                && let Some((version, newest)) = newest(repository, &versions).await?
                && newest.settings.cluster.starts_with(args.from.as_deref().unwrap_or_default())
            {
                found.push(Self {
                    chosen: newest.clone(),
                    chosen_id: version.id,
                    newest,
                    versions,
                });
            }
        }
        // The new cluster stores its own settings as soon as it has a policy.
        if found.len() > 1 || !args.dry_run {
            found.retain(|lost| lost.id() != local);
        }
        let mut lost = only(found, args)?;
        let wanted = lost.versions.all.iter().rfind(|version| is_wanted(version));
        let Some(wanted) = wanted.filter(|wanted| wanted.id != lost.chosen_id) else {
            return Ok(lost);
        };
        if args.settings.is_none() {
            let hint = format!(
                "`--settings {}` uses earlier ones, which may list deleted volumes",
                lost.chosen_id
            );
            return Err(Failure::new(Code::Unhealthy, "the newest settings are damaged").hint(hint));
        }
        lost.chosen = repository.settings(wanted).await?;
        lost.chosen_id.clone_from(&wanted.id);
        Ok(lost)
    }

    pub(super) fn id(&self) -> &str {
        &self.chosen.settings.cluster
    }

    pub(super) fn announce(&self) {
        let since = time(self.chosen.settings.taken_ms);
        eprintln!(
            "cluster {}, with its settings {} of {since}",
            escaped(self.id()),
            self.chosen_id
        );
    }

    /// Describes the cluster's last write to the repository, if that suggests that it is still running.
    pub(super) fn recent_activity(&self, backed_up_ms: u64) -> Option<String> {
        let now_ms = jiff::Timestamp::now().as_millisecond().max(0).cast_unsigned();
        // The times come from other clocks, and one far in the future proves nothing.
        let age_ms = now_ms.abs_diff(self.versions.active_ms).min(now_ms.abs_diff(backed_up_ms));
        let age = Duration::from_secs(age_ms.div_ceil(1_000));
        (age < RECENT).then(|| {
            format!(
                "cluster {} wrote to the repository {} ago, and may still be running",
                self.id(),
                Span(age)
            )
        })
    }

    /// The id of the last readable document that lists each of the `deleted` volumes.
    pub(super) async fn last_listings(
        &self,
        repository: &Repository,
        mut deleted: BTreeSet<u64>,
    ) -> BTreeMap<u64, String> {
        let mut found = BTreeMap::new();
        for version in self.versions.all.iter().rev() {
            if deleted.is_empty() {
                break;
            }
            let Ok(document) = repository.settings(version).await else { continue };
            let listed =
                document.contents().volumes.iter().filter(|volume| deleted.remove(&volume.id));
            found.extend(listed.map(|volume| (volume.id, version.id.clone())));
        }
        found
    }
}

fn only(mut found: Vec<Lost>, args: &Args) -> Result<Lost, Failure> {
    if found.len() > 1 {
        let describe = |lost: &Lost| {
            let volumes = lost.newest.contents().volumes.len();
            let volumes = tidewater_proto::units::counted(volumes, "volume");
            format!("{} ({volumes}, last active at {})", lost.id(), time(lost.versions.active_ms))
        };
        let choices: Vec<_> = found.iter().map(describe).collect();
        let message = format!("the repository has several clusters: {}", choices.join("; "));
        return Err(Failure::new(Code::Conflict, message).hint("choose one with --from"));
    }
    found.pop().ok_or_else(|| {
        if args.from.is_some() || args.settings.is_some() {
            Failure::new(Code::NotFound, "the repository has no such settings of another cluster")
                .hint("without --from and --settings, --dry-run shows what it has")
        } else {
            Failure::new(Code::NotFound, "the repository has no settings of another cluster").hint(
                "a backup service stores them from release 0.5.0 on; restore each volume of `tidewater backup list` by its name",
            )
        }
    })
}
