//! The retention of policies.

use proptest::prelude::*;
use tidewater_proto::rpc::{KeepRules, PolicySettings, ProtectionPolicy};

use super::{Fixture, QUIET, device, manifest};
use crate::{
    Backup, Base, Catalog, ErrorKind, Manifest, PolicyMark, PolicyRetention, Retention, prune,
    repository::{manifest_path, pending_path},
};

const HOUR_MS: u64 = 3_600_000;
const NOW_MS: u64 = 1_000 * HOUR_MS;
const TWO_DAYS: KeepRules = KeepRules { last: 0, hourly: 0, daily: 2, weekly: 0, monthly: 0 };

/// A backup by policy 1, whose id is `VOLUME@HOUR`.
fn backup(volume_id: u64, hour: u64) -> Backup {
    let mut manifest = manifest("v", hour * HOUR_MS);
    manifest.source.volume_id = volume_id;
    manifest.source.snapshot_id = hour;
    manifest.source.policy = Some(PolicyMark { id: 1, name: String::new() });
    Backup { id: format!("{volume_id}@{hour}"), manifest }
}

fn catalog(backups: impl IntoIterator<Item = Backup>) -> Catalog {
    Catalog { backups: backups.into_iter().collect(), ..Catalog::default() }
}

fn retention(keep: KeepRules, volumes: &[u64]) -> PolicyRetention {
    let settings = Some(PolicySettings { keep: Some(keep), ..PolicySettings::default() });
    let policy = ProtectionPolicy { id: 1, settings, ..ProtectionPolicy::default() };
    PolicyRetention::new(String::new(), &policy, volumes.iter().copied().collect()).unwrap()
}

#[test]
fn pending_future_and_repeated_backups_displace_no_other() {
    let removed = |all: &Catalog| retention(TWO_DAYS, &[1]).select_at(all, NOW_MS);
    let mut all = catalog([1, 2, 25, 26, 5_000, 5_001].map(|hour| backup(1, hour)));
    assert_eq!(removed(&all), ["1@1", "1@25"]);
    all.paths.insert(pending_path("1@26"));
    assert_eq!(removed(&all), ["1@1"]);

    let repeated =
        catalog([backup(1, 1), backup(1, 2), Backup { id: "again".into(), ..backup(1, 2) }]);
    let last_two = KeepRules { last: 2, ..KeepRules::default() };
    assert_eq!(retention(last_two, &[1]).select_at(&repeated, NOW_MS), ["1@2"]);
}

#[test]
fn each_period_keeps_a_complete_group() {
    let rows = [(1, 1), (2, 1), (1, 2), (2, 2), (1, 3), (1, 25), (2, 25)];
    let mut all = catalog(rows.map(|(volume, hour)| backup(volume, hour)));
    for backup in &mut all.backups {
        backup.manifest.source.group = [(1, "a".into()), (2, "b".into())].into();
    }
    assert_eq!(retention(TWO_DAYS, &[1, 2]).select_at(&all, NOW_MS), ["1@1", "2@1"]);
    assert!(retention(TWO_DAYS, &[1]).select_at(&all, NOW_MS).is_empty(), "volume 2 has left");
}

#[tokio::test]
async fn the_fence_is_hidden_here_and_stops_a_prune_that_takes_it_for_a_backup() {
    let f = Fixture::new().await;
    let backup = f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    for _ in 0..2 {
        f.repository.fence_older_pruners().await.unwrap();
    }
    assert_eq!(f.prune(&[], false).await.unwrap().kept_backups, 1);
    let mut catalog = f.repository.catalog().await.unwrap();
    assert!(catalog.damaged.is_empty() && catalog.paths.len() == 2, "{catalog:?}");

    let id = catalog.ids(".json").next().unwrap().to_owned();
    let stored = std::fs::read(f.directory.path().join(manifest_path(&id))).unwrap();
    let manifest = Manifest::decode(&f.repository.cipher, &id, &stored).unwrap();
    catalog.backups.push(Backup { id, manifest });
    let strictest = Retention { keep_last: Some(1), ..Retention::default() };
    assert!(strictest.select_at(&catalog, crate::now_ms(), &[].into()).is_empty());
    let refused = prune(&f.repository, None, catalog, vec![backup.id], QUIET).await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Damaged);
}

proptest! {
    #[test]
    fn rules_remove_only_their_own_backups_and_never_the_newest(
        rows in prop::collection::vec((0..2_usize, 0..3_u64, 1..3_u64, 0..1_200_u64), 1..100),
    ) {
        let all = catalog((0..).zip(rows).map(|(position, (cluster, id, volume, hour))| {
            let mut backup = backup(volume, position);
            let source = &mut backup.manifest.source;
            source.cluster = ["", "other"][cluster].into();
            source.policy = (id > 0).then(|| PolicyMark { id, name: String::new() });
            source.snapshot_ms = hour * HOUR_MS;
            backup
        }));
        let mark = PolicyMark { id: 1, name: String::new() };
        let mut own: Vec<_> = all.of_policy(Some(&mark)).collect();
        own.retain(|b| b.manifest.source.cluster.is_empty() && b.manifest.source.volume_id == 1);
        own.pop();
        for id in retention(TWO_DAYS, &[1]).select_at(&all, NOW_MS) {
            prop_assert!(own.iter().any(|backup| backup.id == id));
        }
        let plain = Retention { keep_last: Some(1), ..Retention::default() };
        for id in plain.select_at(&all, NOW_MS, &[].into()) {
            prop_assert!(all.of_policy(None).any(|backup| backup.id == id));
        }
    }
}
