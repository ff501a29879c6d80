//! The retention of a policy for which the user has chosen no rules.

use tidewater_proto::{
    protection::KEPT_MAX,
    rpc::{KeepRules, PolicySettings},
};

const HOUR_MS: u64 = 3_600_000;
const BY_PERIOD: KeepRules = KeepRules { last: 0, hourly: 24, daily: 14, weekly: 0, monthly: 0 };
/// The time for which every snapshot is kept, so that a user can notice a mistake and return to just before it.
const RECENT_MS: u64 = 6 * HOUR_MS;
/// Two hours of a snapshot per minute. It leaves a volume room for two hourly policies and for manual snapshots.
const RECENT_MAX: u64 = 120;

/// The rules of `settings`, which keep at least the recent snapshots if they are the default ones or absent.
pub(super) fn adapted(settings: &PolicySettings, others: &[PolicySettings]) -> KeepRules {
    let rules = settings.keep.unwrap_or(BY_PERIOD);
    if (KeepRules { last: 0, ..rules }) != BY_PERIOD {
        return rules;
    }
    let sharing = others.iter().filter(|other| may_share_a_volume(settings, other));
    let taken: u64 = sharing.map(|other| other.keep.unwrap_or_default().total()).sum();
    let room = KEPT_MAX.saturating_sub(taken + BY_PERIOD.total());
    let recent = recent_snapshots(settings).min(RECENT_MAX).min(room);
    KeepRules { last: rules.last.max(recent as u32), ..rules }
}

/// How many snapshots span [`RECENT_MS`], or 0 if the hourly rule keeps them all.
fn recent_snapshots(settings: &PolicySettings) -> u64 {
    if (1..HOUR_MS).contains(&settings.every_ms) {
        return RECENT_MS.div_ceil(settings.every_ms);
    }
    let mut hours: Vec<_> = settings.at_minutes.iter().map(|minutes| minutes / 60).collect();
    hours.sort_unstable();
    let shares_an_hour = hours.windows(2).any(|pair| pair[0] == pair[1]);
    if shares_an_hour { hours.len() as u64 } else { 0 }
}

fn may_share_a_volume(a: &PolicySettings, b: &PolicySettings) -> bool {
    let includes = |outer: &PolicySettings, inner: &PolicySettings| {
        let mut selectors = inner.volumes.iter().chain(&inner.prefixes).chain(&inner.groups);
        selectors.any(|text| {
            outer.prefixes.iter().chain(&outer.groups).any(|prefix| text.starts_with(prefix))
        })
    };
    includes(a, b) || includes(b, a) || a.volumes.iter().any(|name| b.volumes.contains(name))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidewater_proto::protection::Zone;

    use super::*;

    fn policy(prefix: &str, every_ms: u64, others: &[PolicySettings]) -> PolicySettings {
        let prefixes = vec![prefix.to_owned()];
        let settings = PolicySettings { prefixes, every_ms, ..PolicySettings::default() };
        PolicySettings { keep: Some(adapted(&settings, others)), ..settings }
    }

    #[test]
    fn only_times_within_one_hour_need_a_rule_for_recent_snapshots() {
        let at = |at_minutes| PolicySettings { at_minutes, ..PolicySettings::default() };
        assert_eq!(adapted(&at(vec![120, 840]), &[]), BY_PERIOD);
        assert_eq!(adapted(&at(vec![120, 840, 150]), &[]).last, 3);
        assert_eq!(policy("", HOUR_MS, &[]).keep, Some(BY_PERIOD));
    }

    #[test]
    fn chosen_rules_stay_as_they_are() {
        let rules = KeepRules { daily: 7, ..KeepRules::default() };
        let settings = PolicySettings { keep: Some(rules), ..policy("", 60_000, &[]) };
        assert_eq!(adapted(&settings, &[]), rules);
    }

    proptest! {
        #[test]
        fn every_snapshot_of_the_last_two_hours_is_kept(every_ms in 60_000..2 * HOUR_MS) {
            let times: Vec<_> = (0..500).map(|number| number * every_ms).collect();
            let kept = policy("", every_ms, &[]).keep.unwrap().kept(&Zone::UTC, &times);
            for (time, is_kept) in times.iter().zip(kept) {
                prop_assert!(is_kept || times[499] - time >= 2 * HOUR_MS);
            }
        }

        #[test]
        fn two_policies_of_one_volume_fit_its_limit(a in 1_000..HOUR_MS, b in 1_000..HOUR_MS) {
            let first = [policy("prod/", a, &[])];
            let total = |settings: &PolicySettings| settings.keep.unwrap().total();
            prop_assert!(total(&first[0]) + total(&policy("prod/db", b, &first)) <= KEPT_MAX);
            prop_assert_eq!(policy("test/", b, &first), policy("test/", b, &[]));
        }
    }
}
