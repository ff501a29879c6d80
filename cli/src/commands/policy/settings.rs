//! The options of `policy create` and `policy set`.

use std::convert::Infallible;

use tidewater_proto::rpc::{KeepRules, PolicySettings};

use super::{default_rules, service};
use crate::{
    failure::{Code, Failure},
    units::Span,
};

const DEFAULT_EVERY_MS: u64 = 3_600_000;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Cover the volume with this name, now or later; may be repeated
    #[arg(long = "volume", value_name = "NAME")]
    volumes: Vec<String>,
    /// Cover each volume whose name starts with this; may be repeated
    #[arg(long = "prefix", value_name = "PREFIX", value_parser = prefix)]
    prefixes: Vec<String>,
    /// Like --prefix, but snapshot these volumes at one instant
    #[arg(long = "group", value_name = "PREFIX", value_parser = prefix)]
    groups: Vec<String>,
    /// Snapshot all volumes of the policy at one instant
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    together: Option<bool>,
    /// Time between snapshots [default: 1h]
    #[arg(long, value_name = "DURATION", conflicts_with = "at")]
    every: Option<Span>,
    /// Take a snapshot at this time of day; may be repeated
    #[arg(long, value_name = "HH:MM", value_delimiter = ',', value_parser = time_of_day)]
    at: Vec<u32>,
    /// Time zone of --at and of the --keep options, such as Europe/Berlin [default: UTC]
    #[arg(long, alias = "timezone", value_name = "ZONE")]
    time_zone: Option<String>,
    /// Keep the newest N snapshots. Without any --keep option, a new policy keeps those of the last 6 hours (at most 120), 24 hourly ones and 14 daily ones
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,
    /// Keep the last snapshot of each of the latest N hours that have one
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,
    /// Like --keep-hourly, for days
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Like --keep-hourly, for weeks from Monday to Sunday
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// Like --keep-hourly, for months
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
    /// Also back the snapshots up to this directory or `s3://BUCKET/PREFIX`. On a host of the cluster, this starts the backup service
    #[arg(long, value_name = "LOCATION")]
    repo: Option<String>,
    /// URL of the S3-compatible server of --repo [default: `AWS_ENDPOINT_URL`, or else Amazon S3]
    #[arg(long, env = "AWS_ENDPOINT_URL_S3", value_name = "URL")]
    s3_endpoint: Option<String>,
    #[command(flatten)]
    service: service::Args,
    /// Keep the newest N backups. Without any --backup-keep option, the --keep options also apply to backups
    #[arg(long, value_name = "N")]
    backup_keep_last: Option<u32>,
    /// Like --keep-hourly, for backups
    #[arg(long, value_name = "N")]
    backup_keep_hourly: Option<u32>,
    /// Like --keep-daily, for backups
    #[arg(long, value_name = "N")]
    backup_keep_daily: Option<u32>,
    /// Like --keep-weekly, for backups
    #[arg(long, value_name = "N")]
    backup_keep_weekly: Option<u32>,
    /// Like --keep-monthly, for backups
    #[arg(long, value_name = "N")]
    backup_keep_monthly: Option<u32>,
}

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Cleared {
    /// Remove all names
    #[arg(id = "no_volumes", long = "no-volumes", conflicts_with = "volumes")]
    volumes: bool,
    /// Remove all prefixes
    #[arg(id = "no_prefixes", long = "no-prefixes", conflicts_with = "prefixes")]
    prefixes: bool,
    /// Remove all groups
    #[arg(id = "no_groups", long = "no-groups", conflicts_with = "groups")]
    groups: bool,
    /// Stop the backups, and keep the existing ones
    #[arg(id = "no_repo", long = "no-repo", conflicts_with = "repo")]
    repo: bool,
}

/// Also accepts the spelling of a grant, `prod/*`.
#[expect(clippy::unnecessary_wraps, reason = "the signature of a clap value parser")]
fn prefix(text: &str) -> Result<String, Infallible> {
    Ok(text.strip_suffix('*').unwrap_or(text).to_owned())
}

/// Returns the minutes after midnight.
fn time_of_day(text: &str) -> Result<u32, &'static str> {
    let parse = |format| jiff::civil::Time::strptime(format, text.trim()).ok();
    let time = ["%H:%M", "%H:%M:00", "%I:%M %p", "%I %p"].into_iter().find_map(parse);
    let time = time.ok_or("expected a time of day from 00:00 to 23:59")?;
    Ok(60 * time.hour() as u32 + time.minute() as u32)
}

fn updated(rules: Option<KeepRules>, counts: [Option<u32>; 5]) -> Option<KeepRules> {
    if counts == [None; 5] {
        return rules;
    }
    let rules = rules.unwrap_or_default();
    let [last, hourly, daily, weekly, monthly] = counts;
    Some(KeepRules {
        last: last.unwrap_or(rules.last),
        hourly: hourly.unwrap_or(rules.hourly),
        daily: daily.unwrap_or(rules.daily),
        weekly: weekly.unwrap_or(rules.weekly),
        monthly: monthly.unwrap_or(rules.monthly),
    })
}

impl Options {
    /// The options of the backup service, if the command names a repository.
    pub(super) fn service(&self) -> Option<service::Args> {
        self.repo.is_some().then(|| self.service.clone())
    }

    /// The settings of a new policy.
    pub(super) fn create(self, others: &[PolicySettings]) -> Result<PolicySettings, Failure> {
        let mut settings =
            PolicySettings { every_ms: DEFAULT_EVERY_MS, ..PolicySettings::default() };
        self.apply(&mut settings, others)?;
        Ok(settings)
    }

    /// Replaces the settings whose options are given. The default rules leave room for the `others`.
    pub(super) fn apply(
        self,
        settings: &mut PolicySettings,
        others: &[PolicySettings],
    ) -> Result<(), Failure> {
        let lists = [
            (&mut settings.volumes, self.volumes),
            (&mut settings.prefixes, self.prefixes),
            (&mut settings.groups, self.groups),
        ];
        for (list, given) in lists.into_iter().filter(|(_, given)| !given.is_empty()) {
            *list = given;
        }
        settings.together = self.together.unwrap_or(settings.together);
        let sets_times = self.every.is_some() || !self.at.is_empty();
        if sets_times {
            // The cluster would take an interval of 0 for a missing one, and report the wrong error.
            settings.every_ms =
                self.every.map_or(0, |every| every.0.as_millis().clamp(1, u64::MAX.into()) as u64);
            settings.at_minutes = self.at;
        }
        if let Some(zone) = self.time_zone {
            zone.trim().clone_into(&mut settings.time_zone);
        }
        if let Some(repo) = &self.repo {
            let scheme = repo.split_once("://").map(|(scheme, _)| scheme);
            if scheme.is_some_and(|scheme| !["s3", "file"].contains(&scheme)) {
                let message = format!("unsupported repository {repo:?}");
                return Err(Failure::new(Code::Usage, message)
                    .hint("use a directory or s3://BUCKET/PREFIX"));
            }
            let location = tidewater_backup::Location::new(repo, self.s3_endpoint.as_deref());
            settings.repository = tidewater_backup::without_parent_steps(&location.address()?);
        }
        let counts = [
            self.keep_last,
            self.keep_hourly,
            self.keep_daily,
            self.keep_weekly,
            self.keep_monthly,
        ];
        settings.keep = updated(settings.keep, counts);
        if counts == [None; 5] && (sets_times || settings.keep.is_none()) {
            settings.keep = Some(default_rules::adapted(settings, others));
        }
        let counts = [
            self.backup_keep_last,
            self.backup_keep_hourly,
            self.backup_keep_daily,
            self.backup_keep_weekly,
            self.backup_keep_monthly,
        ];
        settings.backup_keep = updated(settings.backup_keep, counts);
        if settings.repository.is_empty() && counts.into_iter().flatten().any(|count| count > 0) {
            return Err(Failure::new(
                Code::Usage,
                "a policy without a repository keeps no backups",
            )
            .hint("add --repo, or omit the --backup-keep options"));
        }
        Ok(())
    }
}

impl Cleared {
    pub(super) fn apply(&self, settings: &mut PolicySettings) {
        if self.volumes {
            settings.volumes.clear();
        }
        if self.prefixes {
            settings.prefixes.clear();
        }
        if self.groups {
            settings.groups.clear();
        }
        if self.repo {
            settings.repository.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn times_of_day_have_several_spellings() {
        for text in ["14:00", " 14:00:00", "2pm", "2:00 PM"] {
            assert_eq!(time_of_day(text), Ok(840), "{text}");
        }
        for text in ["", "2", "14:00:30", "-1:00", "14:00 UTC"] {
            assert!(time_of_day(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn only_existing_times_of_day_parse(hour in 0..30_u32, minute in 0..70_u32) {
            let expected = (hour < 24 && minute < 60).then_some(60 * hour + minute);
            prop_assert_eq!(time_of_day(&format!("{hour}:{minute:02}")).ok(), expected);
        }
    }
}
