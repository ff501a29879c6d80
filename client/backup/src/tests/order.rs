//! The identity of volumes, the order of their backups, and retention.

use std::{collections::BTreeMap, fs, time::Duration};

use proptest::prelude::*;

use super::{Fixture, QUIET, SIZE, device, manifest};
use crate::{
    Access, Backup, Base, Catalog, Error, ErrorKind, History, Lock, Retention, Source, create,
    repository::pending_path,
};

const DAY_MS: u64 = 86_400_000;

/// A backup's cluster, volume name, volume id and day.
type Row = (&'static str, &'static str, u64, u64);

/// Backups in the order in which their snapshots were taken. Each one's id is its position.
fn catalog(rows: &[Row]) -> Catalog {
    let backup = |(position, &(cluster, name, volume_id, day)): (u64, &Row)| {
        let mut manifest = manifest(name, day * DAY_MS);
        let cluster = cluster.to_owned();
        let snapshot_id = position;
        manifest.source = Source { cluster, volume_id, snapshot_id, ..manifest.source };
        Backup { id: position.to_string(), manifest }
    };
    let mut backups: Vec<_> = (0..).zip(rows).map(backup).collect();
    backups.sort_by(|a, b| a.order().cmp(&b.order()));
    Catalog { backups, ..Catalog::default() }
}

fn rules(keep_last: Option<u32>, days: Option<u64>) -> Retention {
    let keep_within = days.map(|days| Duration::from_millis(days * DAY_MS));
    Retention { keep_last, keep_within, ..Retention::default() }
}

fn removed(retention: &Retention, catalog: &Catalog, day: u64) -> String {
    retention.select_at(catalog, day * DAY_MS, &[].into()).join(" ")
}

#[test]
fn retention_applies_per_volume_and_keeps_the_newest_backup() {
    let rows = [("a", 1, 1), ("b", 2, 2), ("b", 2, 3), ("a", 1, 7), ("a", 1, 9)];
    let mut all = catalog(&rows.map(|(name, id, day)| ("x", name, id, day)));
    let only = |name: &str| Retention { volume: Some(name.to_owned()), ..rules(Some(1), None) };
    assert_eq!(removed(&rules(None, None), &all, 10), "");
    assert_eq!(removed(&rules(Some(1), None), &all, 10), "0 1 3");
    assert_eq!(removed(&only("b"), &all, 10), "1");
    assert_eq!(removed(&rules(None, Some(5)), &all, 10), "0 1");
    assert_eq!(removed(&rules(Some(2), Some(2)), &all, 10), "0");
    assert_eq!(removed(&Retention { backups: vec!["4".into()], ..only("a") }, &all, 10), "0 4");
    all.paths.insert(pending_path("4"));
    assert_eq!(removed(&only("a"), &all, 10), "0");
}

#[test]
fn a_volume_is_identified_by_cluster_and_id_not_by_name() {
    let reused = [("x", "db", 1, 1), ("x", "db", 2, 2)];
    let renamed = [("x", "db", 1, 1), ("x", "db", 2, 2), ("x", "old", 1, 3)];
    let clusters = [("x", "db", 1, 1), ("y", "db", 1, 2)];
    let chosen = |rows: &[Row], name: &str| {
        let found = catalog(rows).resolve(name, None)?.unwrap();
        Ok::<_, Error>(format!("{} of {}", found.backup.id, found.others.len() + 1))
    };
    assert_eq!(removed(&rules(Some(1), None), &catalog(&reused), 9), "");
    assert_eq!(removed(&rules(Some(1), None), &catalog(&clusters), 9), "");
    assert_eq!(removed(&rules(Some(1), None), &catalog(&renamed), 9), "0");
    assert_eq!(chosen(&reused, "db").unwrap(), "1 of 2");
    assert_eq!(chosen(&renamed, "db").unwrap(), "1 of 2");
    assert_eq!(chosen(&renamed, "old").unwrap(), "2 of 1");
    assert_eq!(chosen(&[("x", "db", 1, 1), ("x", "new", 1, 2)], "db").unwrap(), "1 of 1");
    assert_eq!(catalog(&renamed).of_volumes_named("old").len(), 2);
    let ambiguous = chosen(&clusters, "db").unwrap_err();
    assert_eq!(ambiguous.kind, ErrorKind::Conflict);
    assert!(ambiguous.message.contains("1 of db (volume 1 in cluster y)"), "{ambiguous}");
    let restored_into = |cluster| catalog(&clusters).resolve("db", Some(cluster));
    assert_eq!(restored_into("y").unwrap().unwrap().backup.id, "1");
    assert!(restored_into("x").is_err() && restored_into("z").is_err());
}

#[test]
fn list_interleaves_clusters_by_time_and_keeps_the_order_of_each() {
    let rows = [("y", 1), ("x", 2), ("y", 5), ("y", 3), ("x", 6)]
        .map(|(cluster, day)| (cluster, "db", 1, day));
    let listed = crate::oldest_first(catalog(&rows).backups);
    assert_eq!(listed.iter().map(|backup| backup.id.as_str()).collect::<String>(), "01234");
}

#[test]
fn a_wrong_clock_removes_no_young_backup() {
    let within = |days: &[u64], today| {
        let rows: Vec<_> = days.iter().map(|&day| ("x", "v", 1, day)).collect();
        removed(&rules(None, Some(5)), &catalog(&rows), today)
    };
    assert_eq!(within(&[90, 98, 99, 100], 100), "0");
    assert_eq!(within(&[90, 98, 99, 100], 465), "0", "the pruning host is ahead");
    assert_eq!(within(&[90, 98, 99, 100], 1), "", "the pruning host is behind");
    assert_eq!(within(&[90, 98, 99, 465], 100), "0", "the newest backup is in the future");
    assert_eq!(within(&[465, 90, 99, 100], 500), "1", "an old backup is in the future");
    assert_eq!(within(&[90, 98, 0, 100], 100), "0", "a young backup is dated 1970");
}

proptest! {
    #[test]
    fn every_volume_keeps_its_newest_backups(
        rows in prop::collection::vec((0..2_usize, 0..2_usize, 0..3_u64, 0..50_u64), 1..20),
        keep_last in prop::option::of(1..4_u32),
        days in prop::option::of(0..20_u64),
        today in 0..100_u64,
    ) {
        let row = |(cluster, name, id, day): (usize, usize, u64, u64)| (["x", "y"][cluster], ["a", "b"][name], id, day);
        let rows: Vec<Row> = rows.into_iter().map(row).collect();
        for id in rules(keep_last, days).select_at(&catalog(&rows), today * DAY_MS, &[].into()) {
            let position: usize = id.parse().unwrap();
            let (cluster, _, volume, _) = rows[position];
            let newer = rows[position + 1..].iter().filter(|row| (row.0, row.2) == (cluster, volume));
            prop_assert!(newer.count() >= keep_last.unwrap_or(1) as usize);
        }
    }
}

/// Backs up a snapshot of a cluster whose log is at `log_index`. Returns the backup, and the id of its base.
async fn back_up(f: &Fixture, snapshot_id: u64, log_index: u64) -> (Backup, Option<String>) {
    let snapshots: BTreeMap<_, _> = (0..=log_index).map(|id| (id, 0)).collect();
    let work = async |lock: &Lock<'_>| {
        let source = Source { volume: "v".to_owned(), snapshot_id, ..Source::default() };
        let mut history = History::read(lock, source).await?;
        history.observe_log(log_index);
        let base = history.base(lock, &snapshots, SIZE).await?.map(|base| base.id);
        let backup = create(lock, &device(&[]).await, history, Base::Objects, QUIET).await?;
        Ok::<_, Error>((backup, base))
    };
    Lock::hold(&f.repository, Access::Backup, false, work).await.unwrap()
}

#[tokio::test]
async fn the_newest_backup_is_that_of_the_latest_snapshot_even_after_the_log_went_back() {
    let f = Fixture::new().await;
    let newest = async || f.repository.find("v").await.unwrap().backup;
    let (latest, _) = back_up(&f, 90, 100).await;
    back_up(&f, 80, 100).await;
    assert_eq!(newest().await, latest);
    let (rewound, _) = back_up(&f, 10, 20).await;
    assert_eq!(newest().await, rewound);
    for record in fs::read_dir(f.directory.path().join("volumes")).unwrap() {
        fs::write(record.unwrap().path(), "corrupt").unwrap();
    }
    let (next, _) = back_up(&f, 30, 40).await;
    assert_eq!(newest().await, next);
    let unknown = Retention { backups: vec!["absent".to_owned()], ..Retention::default() };
    let catalog = f.repository.catalog().await.unwrap();
    assert_eq!(
        unknown.select(&f.repository, None, &catalog).await.unwrap_err().kind,
        ErrorKind::NotFound
    );
}

#[tokio::test]
async fn a_base_is_found_with_and_without_the_record_of_its_volume() {
    let f = Fixture::new().await;
    let (first, _) = back_up(&f, 1, 9).await;
    fs::remove_dir_all(f.directory.path().join("volumes")).unwrap();
    let (second, base) = back_up(&f, 2, 9).await;
    assert_eq!(base.as_ref(), Some(&first.id));
    f.prune(&[&second], false).await.unwrap();
    assert_eq!(back_up(&f, 3, 9).await.1, Some(first.id));
}

/// Backups of the volumes 1 and 2, each with its snapshot id and whether it belongs to a group of both.
fn grouped(rows: &[(u64, u64, bool)]) -> Catalog {
    let mut all = catalog(&rows.iter().map(|row| ("c", "v", row.0, row.1)).collect::<Vec<_>>());
    for (backup, &(_, snapshot_id, is_member)) in all.backups.iter_mut().zip(rows) {
        backup.manifest.source.snapshot_id = snapshot_id;
        if is_member {
            backup.manifest.source.group = [(1, "a".to_owned()), (2, "b".to_owned())].into();
        }
    }
    all
}

#[test]
fn retention_keeps_groups_complete() {
    let two_groups = [(1, 1, true), (2, 1, true), (1, 2, true), (2, 2, true)];
    for (later, expected) in [
        (&[][..], "0 1"),
        (&[(1, 3, false)], "0 1"),
        (&[(1, 3, true), (2, 4, true)], "0 1"),
        (&[(1, 3, false), (2, 4, false)], "0 1 2 3"),
        (&[(1, 3, true), (1, 4, true), (2, 4, true)], "0 1 2 3 4"),
    ] {
        let all = grouped(&[&two_groups[..], later].concat());
        assert_eq!(removed(&rules(Some(1), None), &all, 9), expected, "{later:?}");
    }
}

#[test]
fn a_group_is_never_completed_from_another_snapshot() {
    let all = grouped(&[(1, 1, true), (2, 1, true), (1, 2, true), (2, 3, false)]);
    assert_eq!(all.group_of(&all.backups[1]).unwrap(), all.backups[..2]);
    let error = all.group_of(&all.backups[2]).unwrap_err();
    assert!(error.message.contains("incomplete: \"b\""), "{error}");
    assert!(error.hint.unwrap().starts_with("backup 0 "));
    assert!(all.group_of(&all.backups[3]).unwrap_err().message.contains("not part of a group"));
}
