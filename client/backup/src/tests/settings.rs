//! Settings documents, and the plan that restores a lost cluster.

use std::{collections::BTreeSet, fs};

use proptest::prelude::*;
use tidewater_proto::rpc;

use super::{Fixture, manifest};
use crate::{
    Backup, Catalog, ErrorKind, Repository,
    settings::{Document, Omission, Plan, Version, keeper::append},
};

/// Settings of cluster "a", which has created nine volumes. Their time equals their index.
fn settings(index: u64, volumes: &[(u64, &str)]) -> rpc::ClusterSettings {
    let listed = volumes.iter().map(|&(id, name)| rpc::ListedVolume {
        id,
        name: name.to_owned(),
        is_grouped: name.starts_with("pg/"),
        is_standby: name == "standby",
        ..rpc::ListedVolume::default()
    });
    let contents = rpc::SettingsContents { volumes: listed.collect(), ..Default::default() };
    let fingerprint = volumes.iter().fold(1, |hash, (id, _)| hash * 31 + id);
    rpc::ClusterSettings {
        cluster: "a".into(),
        index,
        taken_ms: index,
        fingerprint,
        contents: Some(contents),
        last_volume_id: 9,
    }
}

fn document(index: u64, volumes: &[(u64, &str)]) -> Document {
    let mut document = Document::default();
    document.settings = settings(index, volumes);
    document
}

/// A backup whose id is `NAME@SNAPSHOT`.
fn backup(id: u64, name: &str, snapshot: u64, group: &[u64]) -> Backup {
    let mut manifest = manifest(name, snapshot);
    manifest.source.cluster = "a".into();
    manifest.source.volume_id = id;
    manifest.source.snapshot_id = snapshot;
    manifest.source.group = group.iter().map(|&id| (id, id.to_string())).collect();
    Backup { id: format!("{name}@{snapshot}"), manifest }
}

fn plan(backups: &[Backup], damaged: &[&str], chosen: &Document, newest: &Document) -> Plan {
    let catalog = Catalog { backups: backups.to_vec(), ..Catalog::default() };
    Plan::new(&catalog, &damaged.iter().map(|&id| id.to_owned()).collect(), chosen, newest)
}

/// Each group as `NAME=BACKUP ...`.
fn restored(plan: &Plan) -> Vec<String> {
    let groups = plan.groups.iter().map(|group| {
        group.iter().map(|one| format!("{}={}", one.name, one.backup.id)).collect::<Vec<_>>()
    });
    groups.map(|group| group.join(" ")).collect()
}

fn omitted(plan: &Plan) -> Vec<(&str, Omission)> {
    plan.omitted.iter().map(|one| (one.name.as_str(), one.why)).collect()
}

#[test]
fn a_backup_supplies_the_labels_only_if_the_document_has_no_later_ones() {
    let newest = document(50, &[(1, "earlier"), (2, "later")]);
    let mut backups = [backup(1, "earlier", 40, &[]), backup(2, "later", 60, &[])];
    for backup in &mut backups {
        backup.manifest.source.labels.insert("key".into(), "value".into());
    }
    let planned = plan(&backups, &[], &newest, &newest).groups.into_iter().flatten();
    let labelled = planned.filter(|one| !one.backup.manifest.source.labels.is_empty());
    assert_eq!(labelled.map(|one| one.name).collect::<Vec<_>>(), ["later"]);
}

#[test]
fn stale_list_gains_later_volumes_and_revives_no_deleted_one() {
    let newest =
        document(50, &[(1, "renamed"), (3, "empty"), (4, "standby"), (5, "reused"), (8, "old")]);
    let mut foreign = backup(3, "foreign", 99, &[]);
    foreign.manifest.source.cluster = "b".into();
    // The log has gone back since this backup of a deleted volume.
    let mut rewound = backup(9, "rewound", 70, &[]);
    rewound.manifest.source.snapshot_ms = 5;
    let backups = [
        backup(1, "first", 10, &[]),
        backup(2, "deleted", 40, &[]),
        backup(4, "standby", 10, &[]),
        backup(5, "reused", 10, &[]),
        backup(6, "reused", 60, &[]),
        backup(7, "later", 61, &[]),
        backup(8, "new", 62, &[]),
        foreign,
        rewound,
    ];
    let plan = plan(&backups, &[], &newest, &newest);
    assert_eq!(
        restored(&plan),
        ["later=later@61", "new=new@62", "renamed=first@10", "reused=reused@60"]
    );
    let expected = [
        ("deleted", Omission::Deleted),
        ("empty", Omission::NoBackup),
        ("reused", Omission::NameTaken),
        ("rewound", Omission::Deleted),
        ("standby", Omission::Standby),
    ];
    assert_eq!(omitted(&plan), expected);
}

#[test]
fn volume_created_after_the_list_is_restored_although_the_clock_was_set_back() {
    let newest = document(50, &[(1, "db")]);
    let mut backups =
        [backup(1, "db", 10, &[]), backup(9, "deleted", 40, &[]), backup(10, "new", 60, &[])];
    backups[2].manifest.source.snapshot_ms = 5;
    let plan = plan(&backups, &[], &newest, &newest);
    assert_eq!(restored(&plan), ["db=db@10", "new=new@60"]);
    assert_eq!(omitted(&plan), [("deleted", Omission::Deleted)]);
}

#[test]
fn volume_with_a_reused_id_does_not_get_the_earlier_volumes_data() {
    let newest = document(90, &[(1, "kept"), (2, "successor"), (3, "other")]);
    let mut after_rewind = backup(3, "other", 30, &[]);
    after_rewind.manifest.generation += 1;
    let backups = [backup(1, "kept", 40, &[]), backup(2, "forgotten", 41, &[]), after_rewind];
    let plan = plan(&backups, &[], &newest, &newest);
    assert_eq!(restored(&plan), ["kept=kept@40", "other=other@30"]);
    assert_eq!(omitted(&plan), [("successor", Omission::NoBackup)]);
}

#[test]
fn earlier_document_undoes_only_the_deletions_of_its_own_volumes() {
    let earlier = document(20, &[(1, "db")]);
    let newest = document(90, &[(3, "db"), (4, "kept")]);
    let backups = [(1, "db", 10), (2, "scratch", 30), (3, "db", 80), (4, "kept", 81)]
        .map(|(id, name, snapshot)| backup(id, name, snapshot, &[]));
    let plan = plan(&backups, &[], &earlier, &newest);
    assert_eq!(restored(&plan), ["db=db@10", "kept=kept@81"]);
    assert_eq!(omitted(&plan), [("db", Omission::NameTaken), ("scratch", Omission::Deleted)]);
}

#[test]
fn group_is_restored_from_its_newest_complete_and_sound_instant() {
    let newest = document(5, &[(1, "pg/data"), (2, "pg/wal")]);
    let cut = |at| [backup(1, "pg/data", at, &[1, 2]), backup(2, "pg/wal", at, &[1, 2])];
    let partial = [backup(1, "pg/data", 30, &[1, 2]), backup(2, "pg/wal", 40, &[])];
    let backups = [cut(10), cut(20), partial].concat();
    for (damaged, at) in [(&[][..], 20), (&["pg/wal@20"], 10)] {
        let plan = plan(&backups, damaged, &newest, &newest);
        assert_eq!(restored(&plan), [format!("pg/data=pg/data@{at} pg/wal=pg/wal@{at}")]);
        assert_eq!(plan.groups[0][1].passed_over.as_deref(), Some("pg/wal@40"));
    }

    // A volume that has left the group does not hold the others back.
    let newest = document(50, &[(1, "data"), (2, "wal")]);
    let plan = plan(&backups, &[], &newest, &newest);
    assert_eq!(restored(&plan), ["data=pg/data@20", "wal=pg/wal@40"]);
    assert_eq!(plan.groups[0][0].apart_from.as_deref(), Some("wal"));
}

async fn versions(repository: &Repository) -> Vec<Version> {
    repository.settings_versions().await.unwrap().pop().unwrap_or_default().all
}

async fn store(repository: &Repository, index: u64, volume: u64) -> Vec<Version> {
    let settings = settings(index, &[(volume, "v")]);
    append(repository, &versions(repository).await, settings).await.unwrap();
    versions(repository).await
}

#[tokio::test]
async fn newest_document_follows_a_log_that_went_back_and_is_rewritten_if_damaged() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    store(repository, 9, 1).await;
    store(repository, 100, 2).await;
    assert_eq!(store(repository, 101, 2).await.len(), 2, "nothing has changed");
    let newest = store(repository, 7, 3).await.pop().unwrap();
    assert_eq!(repository.settings(&newest).await.unwrap().settings, settings(7, &[(3, "v")]));

    let file = fixture.directory.path().join(&newest.path);
    let moved = newest.path.replace("/1-7-", "/1-8-");
    fs::copy(&file, fixture.directory.path().join(&moved)).unwrap();
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("\"v\"", "\"w\"")).unwrap();
    for version in &versions(repository).await[2..] {
        assert_eq!(repository.settings(version).await.unwrap_err().kind, ErrorKind::Damaged);
    }
    let newest = store(repository, 8, 3).await.pop().unwrap();
    assert_eq!(repository.settings(&newest).await.unwrap().contents().volumes[0].name, "v");
}

#[tokio::test]
async fn only_the_keeper_thins_documents_and_only_its_own() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let other = rpc::ClusterSettings { cluster: "lost".into(), ..settings(1, &[]) };
    append(repository, &[], other).await.unwrap();
    let directory = repository.settings_directory("a");
    for index in 1..=40 {
        let own = repository.versions_under(&directory).await.unwrap().pop().unwrap_or_default();
        append(repository, &own.all, settings(index, &[(index, "v")])).await.unwrap();
    }
    fixture.prune(&[], false).await.unwrap();
    let clusters = repository.settings_versions().await.unwrap();
    let mut counts: Vec<_> = clusters.iter().map(|versions| versions.all.len()).collect();
    counts.sort_unstable();
    assert!(matches!(counts[..], [1, 33..=36]), "{counts:?}");
}

proptest! {
    #[test]
    fn every_known_volume_is_restored_or_named_once_and_names_are_unique(
        listed in prop::collection::btree_map(1_u64..8, "[a-c]", 0..6),
        taken in prop::collection::vec((1_u64..8, "[a-c]", 1_u64..20), 0..12),
    ) {
        let volumes: Vec<_> = listed.iter().map(|(&id, name)| (id, name.as_str())).collect();
        let newest = document(10, &volumes);
        let backups: Vec<_> = taken.iter().map(|(id, name, at)| backup(*id, name, *at, &[])).collect();
        let plan = plan(&backups, &[], &newest, &newest);
        let planned: Vec<_> = plan.groups.iter().flatten().collect();
        let mut ids: Vec<_> = planned.iter().map(|one| one.id).chain(plan.omitted.iter().map(|one| one.id)).collect();
        ids.sort_unstable();
        let known: BTreeSet<_> = listed.keys().copied().chain(taken.iter().map(|(id, ..)| *id)).collect();
        prop_assert_eq!(ids, Vec::from_iter(known));
        prop_assert_eq!(planned.iter().map(|one| &one.name).collect::<BTreeSet<_>>().len(), planned.len());
        for one in planned {
            prop_assert!(listed.contains_key(&one.id) || one.backup.manifest.source.snapshot_id > 10);
        }
    }
}
