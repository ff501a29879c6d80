#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Tracks whether the backup services keep the cluster's settings current in their repositories.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{feature_level::RELEASE_0_5, tls::Identity};

use crate::{fleet::Millis, state::ClusterState};

/// How long a report counts. A service repeats its report every minute, but may have to wait for a prune.
const REPORT_MS: Millis = 30 * 60_000;
/// A longer pause between two judgements means that another node has led, and has received the reports.
const PAUSE_MS_MAX: Millis = 60_000;
/// The failures of an unreliable repository are retried for this long before they are a problem.
const RETRY_MS: Millis = 60_000;

/// What a backup service has reported.
pub(crate) enum Report {
    Current,
    Failed(String),
    /// The service's certificate lacks the grant to read settings.
    NotGranted(Identity),
}

#[derive(Default)]
struct Repository {
    /// When the repository was first expected to have the settings.
    expected_at: Millis,
    confirmed_at: Option<Millis>,
    /// When the failures since the last confirmation began, and the latest one.
    failure: Option<(Millis, String)>,
    ungranted: Option<Identity>,
}

impl Repository {
    fn is_confirmed(&self, now: Millis) -> bool {
        self.confirmed_at.is_some_and(|at| now.saturating_sub(at) < REPORT_MS)
    }

    fn problem(&self, now: Millis) -> Option<String> {
        if let Some((since, cause)) = &self.failure {
            return (now.saturating_sub(*since) >= RETRY_MS)
                .then(|| format!("the backup service cannot store them: {cause}"));
        }
        if self.is_confirmed(now) {
            return None;
        }
        if let Some(identity) = &self.ungranted {
            let command = identity.clone().with_settings(true).issue_command();
            return Some(format!(
                "the backup service may not read them; on its host, run `{command} --out DIR` with its TLS directory"
            ));
        }
        (now.saturating_sub(self.expected_at) >= REPORT_MS).then(|| {
            format!("no backup service has confirmed them for {} minutes", REPORT_MS / 60_000)
        })
    }
}

/// The reports about each repository, by its address.
#[derive(Default)]
pub(crate) struct SettingsCopies {
    repositories: BTreeMap<String, Repository>,
    judged_at: Millis,
}

/// The repositories that receive backups, each with whether a policy names it.
pub(crate) fn destinations(state: &ClusterState) -> BTreeMap<&str, bool> {
    let mut found = BTreeMap::new();
    if state.feature_level() < RELEASE_0_5 {
        return found;
    }
    for row in state.policies.backups.schedules.values() {
        if !row.coverage.follows && row.expected.is_some() {
            found.insert(row.coverage.location.as_str(), false);
        }
    }
    // A repository is created by its first backup.
    let tables = &state.policies.protection;
    let records = tables.records.values().flatten();
    let active: BTreeSet<_> =
        records.filter(|(_, record)| record.backup.is_some()).map(|(id, _)| id).collect();
    for policy in tables.rows.values().filter(|policy| active.contains(&policy.id)) {
        found.insert(policy.settings.repository.as_str(), true);
    }
    found
}

impl SettingsCopies {
    /// The next judgement drops a report about a repository that receives no backups.
    pub(crate) fn record(&mut self, location: String, report: Report, now: Millis) {
        let new = || Repository { expected_at: now, ..Repository::default() };
        let repository = self.repositories.entry(location).or_insert_with(new);
        match report {
            Report::Current => *repository = Repository { confirmed_at: Some(now), ..new() },
            Report::Failed(cause) => {
                let since = repository.failure.as_ref().map_or(now, |(since, _)| *since);
                repository.failure = Some((since, cause));
            }
            Report::NotGranted(identity) => repository.ungranted = Some(identity),
        }
    }

    /// Returns the address and the problem of each of the [`destinations`] whose settings may be outdated.
    pub(crate) fn judge(
        &mut self,
        destinations: &BTreeMap<&str, bool>,
        now: Millis,
    ) -> Vec<(String, String)> {
        if now.saturating_sub(std::mem::replace(&mut self.judged_at, now)) > PAUSE_MS_MAX {
            self.repositories.clear();
        }
        self.repositories.retain(|location, _| destinations.contains_key(location.as_str()));
        let has_any = self.repositories.values().any(|repository| repository.is_confirmed(now));
        let mut problems = Vec::new();
        for (&location, &is_of_policy) in destinations {
            let new = || Repository { expected_at: now, ..Repository::default() };
            let repository = self.repositories.entry(location.to_owned()).or_insert_with(new);
            // A repository that no policy uses may be a tenant's, and so needs the settings only if no other repository has them.
            if let Some(problem) = repository.problem(now).filter(|_| is_of_policy || !has_any) {
                let message = format!("the repository may lack the cluster's settings: {problem}");
                problems.push((location.to_owned(), message));
            }
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::tls::Role;

    use super::*;

    /// Judges every second, as the leader does, and returns the last messages.
    fn run_until(copies: &mut SettingsCopies, end: Millis) -> Vec<String> {
        let destinations = BTreeMap::from([("main", true), ("tenant", false)]);
        let times = (copies.judged_at..=end).step_by(1_000);
        let last = times.map(|now| copies.judge(&destinations, now)).fold(Vec::new(), |_, new| new);
        last.into_iter().map(|(location, message)| format!("{location}: {message}")).collect()
    }

    #[test]
    fn missing_grant_gives_the_command_unless_only_a_tenant_lacks_it() {
        let mut copies = SettingsCopies::default();
        let service = || Report::NotGranted(Identity::new("b", Role::Program, vec!["*".into()]));
        copies.record("main".into(), service(), 0);
        copies.record("tenant".into(), service(), 0);
        let found = run_until(&mut copies, 0);
        let command = "`tidewater cert issue b --role program --volume '*' --read-settings --out";
        assert!(found.len() == 2 && found[0].contains(command), "{found:?}");
        copies.record("main".into(), Report::Current, 0);
        assert_eq!(run_until(&mut copies, 0), [""; 0]);
    }

    #[test]
    fn lasting_failure_and_silence_are_problems_but_a_new_term_starts_afresh() {
        let mut copies = SettingsCopies::default();
        copies.record("main".into(), Report::Current, 0);
        copies.record("main".into(), Report::Failed("disk full".into()), 0);
        assert_eq!(run_until(&mut copies, RETRY_MS - 1_000), [""; 0]);
        assert!(run_until(&mut copies, RETRY_MS)[0].ends_with("disk full"));
        copies.record("main".into(), Report::Current, RETRY_MS);
        assert_eq!(run_until(&mut copies, REPORT_MS), [""; 0]);
        assert!(run_until(&mut copies, RETRY_MS + REPORT_MS)[0].contains("for 30 minutes"));
        assert_eq!(copies.judge(&BTreeMap::from([("main", true)]), 10 * REPORT_MS), []);
    }
}
