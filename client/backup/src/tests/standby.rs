//! The choice of a standby's next backup, and the transfer of differences.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tidewater_client::{BlockDeviceExt as _, MemDevice};

use super::{Fixture, MIB, QUIET, SIZE, device, manifest, noise};
use crate::{
    Backup, Base, Catalog, ErrorKind, Origin,
    standby::{Contents, Delta, Known, Position, Sources},
};

/// Applies `backup`, checks the result, and returns the downloaded bytes.
async fn apply(f: &Fixture, backup: &Backup, standby: &MemDevice, known: &Known) -> u64 {
    let delta = Delta::between(&f.repository, backup, standby, known, QUIET).await.unwrap();
    delta.apply(standby, QUIET).await.unwrap();
    f.assert_restores(backup, standby).await;
    delta.data_bytes()
}

#[tokio::test]
async fn only_differences_are_fetched_even_after_a_prune_or_an_interruption() {
    let f = Fixture::new().await;
    let old = [(0, 1), (1, 2), (2, 3), (1024, 4), (1025, 5)];
    let first = f.create(&device(&old).await, Base::Objects).await;
    let second = f.create(&device(&[(0, 1), (1, 6), (3, 7)]).await, Base::Objects).await;
    let base = |changed| Known::new(Contents::of(&first), changed);
    assert_eq!(apply(&f, &second, &device(&old).await, &base(&[])).await, 2 * MIB);

    // An update to some other backup has written a needed chunk and two wrong ones.
    let interrupted = [&old[..], &[(0, 8), (3, 7), (4, 9)]].concat();
    let leftovers = [0..MIB, 3 * MIB..5 * MIB];
    assert_eq!(apply(&f, &second, &device(&interrupted).await, &base(&leftovers)).await, 2 * MIB);

    let empty = MemDevice::new(SIZE);
    let nothing = Known::default();
    let late = Delta::between(&f.repository, &first, &empty, &nothing, QUIET).await.unwrap();
    f.prune(&[&first], false).await.unwrap();
    assert_eq!(late.apply(&empty, QUIET).await.unwrap_err().kind, ErrorKind::NotFound);
    for known in [base(&[]), nothing] {
        let standby = device(&old).await;
        let contents = Contents::scan(&f.repository, &standby, &known, QUIET).await.unwrap();
        assert_eq!(contents, Contents::of(&first));
        assert_eq!(apply(&f, &second, &standby, &known).await, 2 * MIB);
    }
}

#[tokio::test]
async fn a_larger_standby_is_zeroed_beyond_the_backup() {
    let f = Fixture::new().await;
    let backup = f.create(&device(&[(1025, 1)]).await, Base::Objects).await;
    let standby = MemDevice::new(3000 * MIB);
    for chunk in [1025, 2999] {
        standby.write_at(chunk * MIB, noise(1)).await.unwrap();
    }
    apply(&f, &backup, &standby, &Known::default()).await;
    for offset in [SIZE, 2999 * MIB] {
        assert_eq!(standby.read_at(offset, 512).await.unwrap(), vec![0; 512]);
    }
}

#[tokio::test]
async fn a_refresh_reads_only_new_manifests() {
    let f = Fixture::new().await;
    let disk = device(&[]).await;
    let pruned = f.create(&disk, Base::Objects).await;
    let kept = f.create(&disk, Base::Objects).await;
    let mut catalog = f.repository.catalog().await.unwrap();
    let added = f.create(&disk, Base::Objects).await;
    f.prune(&[&pruned], false).await.unwrap();
    std::fs::write(f.directory.path().join(format!("backups/{}.json", kept.id)), "").unwrap();
    f.repository.refresh(&mut catalog).await.unwrap();
    assert_eq!(catalog.backups, [kept, added]);
}

fn backup(cluster: &str, volume_id: u64, snapshot_id: u64, group: &[u64]) -> Backup {
    let mut manifest = manifest("db", snapshot_id);
    let source = &mut manifest.source;
    (source.cluster, source.volume_id) = (cluster.to_owned(), volume_id);
    source.snapshot_id = snapshot_id;
    source.group = group.iter().map(|&id| (id, String::new())).collect();
    Backup { id: format!("{cluster}{volume_id}@{snapshot_id}"), manifest }
}

/// The batches for standbys of the volumes 1 and 2, which hold their group of snapshot 5.
fn batches(backups: &[(u64, u64, &[u64])], ungroup: bool) -> Vec<String> {
    let backups = backups.iter().map(|&(id, at, group)| backup("a", id, at, group)).collect();
    let catalog = Catalog { backups, ..Catalog::default() };
    let held = [1, 2].map(|id| (("a", id), Some(Position::at(&backup("a", id, 5, &[1, 2])))));
    let targets = Sources::new(&catalog, "b").targets(&held.into(), ungroup);
    targets.batches.iter().map(|batch| batch.iter().map(|b| b.id.as_str()).collect()).collect()
}

#[test]
fn standbys_leave_a_group_only_together() {
    let both: &[u64] = &[1, 2];
    assert!(batches(&[(1, 4, both), (2, 4, both), (1, 6, both)], false).is_empty());
    assert_eq!(batches(&[(1, 6, both), (2, 6, both), (1, 7, &[])], false), ["a1@6a2@6"]);
    assert!(batches(&[(1, 7, &[])], false).is_empty());
    assert_eq!(batches(&[(1, 7, &[])], true), ["a1@7"]);
    assert_eq!(batches(&[(1, 7, &[]), (2, 8, &[])], false), ["a1@7", "a2@8"]);
}

#[test]
fn a_new_member_waits_with_the_members_of_its_group() {
    let backups = [1, 3].map(|id| backup("a", id, 7, &[1, 3])).into();
    let catalog = Catalog { backups, ..Catalog::default() };
    let position = |id| (id != 3).then(|| Position::at(&backup("a", id, 5, &[1, 2])));
    let held = [1, 2, 3].map(|id| (("a", id), position(id))).into();
    let sources = Sources::new(&catalog, "b");
    let targets = sources.targets(&held, false);
    assert_eq!((targets.batches.len(), targets.waiting[&("a", 3)]), (0, ("a", 2)));
    assert_eq!(sources.targets(&held, true).batches.concat().len(), 2);
}

#[test]
fn a_standby_does_not_follow_a_reverted_cluster() {
    let mut reverted = backup("a", 1, 9, &[]);
    reverted.manifest.generation = 1;
    assert!(!Position::at(&backup("a", 1, 5, &[])).admits(&reverted));
}

#[test]
fn a_name_resolves_to_the_most_recently_promoted_volume() {
    let promoted = |cluster, from: &str, snapshot_ms| {
        let mut backup = backup(cluster, 1, 9, &[]);
        let origin =
            Origin { cluster: from.to_owned(), volume_id: 1, snapshot_ms, ..Origin::default() };
        backup.manifest.source.origin = Some(origin);
        backup
    };
    let find = |backups| {
        let catalog = Catalog { backups, ..Catalog::default() };
        Sources::new(&catalog, "c").find("db").map(|b| b.id.clone()).map_err(|error| error.kind)
    };
    let original = || backup("a", 1, 20, &[]);
    assert_eq!(find(vec![original(), promoted("b", "a", 1)]).unwrap(), "b1@9");
    assert_eq!(find(vec![promoted("a", "b", 2), promoted("b", "a", 1)]).unwrap(), "a1@9");
    assert_eq!(find(vec![original(), backup("b", 1, 1, &[])]), Err(ErrorKind::Conflict));
    assert_eq!(find(vec![backup("c", 1, 1, &[])]), Err(ErrorKind::NotFound));
}

#[test]
fn a_source_is_replaced_only_by_a_volume_with_a_later_backup() {
    let old = backup("a", 1, 20, &[]);
    let mut promoted = backup("b", 7, 30, &[]);
    promoted.manifest.source.volume = "renamed".to_owned();
    promoted.manifest.source.origin =
        Some(Origin { cluster: "a".to_owned(), volume_id: 1, ..Origin::default() });
    let judge = |other: &Backup, local| {
        let catalog = Catalog { backups: vec![old.clone(), other.clone()], ..Catalog::default() };
        let sources = Sources::new(&catalog, local);
        (sources.replacements(&old).len(), sources.is_replaced_here(&old))
    };
    for other in [promoted, backup("b", 1, 30, &[])] {
        assert_eq!([judge(&other, "c"), judge(&other, "b")], [(1, false), (0, true)], "{other}");
    }
    let earlier = backup("b", 1, 10, &[]);
    assert_eq!([judge(&earlier, "c"), judge(&earlier, "b")], [(0, false); 2]);
}

proptest! {
    /// Each step backs up some members of a group, perhaps prunes a backup, and updates the standbys.
    #[test]
    fn a_group_of_standbys_stays_at_one_snapshot_and_never_goes_back(
        steps in prop::collection::vec((0..16_u8, any::<Option<prop::sample::Index>>()), 1..20),
    ) {
        let group = [0, 1, 2];
        let mut catalog = Catalog::default();
        let mut held = BTreeMap::from(group.map(|id| (("a", id), None)));
        let mut expected = None;
        for (at, (mask, pruned)) in (1..).zip(steps) {
            let finished = group.into_iter().filter(|id| mask.min(7) >> id & 1 == 1);
            catalog.backups.extend(finished.map(|id| backup("a", id, at, &group)));
            if let Some(index) = pruned.filter(|_| !catalog.backups.is_empty()) {
                catalog.backups.remove(index.index(catalog.backups.len()));
            }
            if catalog.backups.iter().filter(|b| b.manifest.source.snapshot_id == at).count() == 3 {
                expected = Some(at);
            }
            for backup in Sources::new(&catalog, "b").targets(&held, false).batches.concat() {
                held.insert(("a", backup.source_key().1), Some(Position::at(backup)));
            }
            for position in held.values() {
                prop_assert_eq!(position.as_ref().map(|held| held.snapshot_id), expected);
            }
        }
    }
}

#[tokio::test]
async fn ciphertext_passes_only_through_the_functions_for_stored_bytes() {
    let f = Fixture::new().await;
    let disk = device(&[(0, 1)]).await;
    let keys = tidewater_client::rpc::KeySlots { master_id: "m".into(), slots: vec!["s".into()] };
    let source = crate::Source { keys: Some(keys), ..Default::default() };
    let work = async |lock: &crate::Lock<'_>| {
        let history = crate::History::read(lock, source.clone()).await?;
        let refused = crate::create(lock, &disk, history, Base::Objects, QUIET).await;
        assert_eq!(refused.unwrap_err().kind, ErrorKind::Invalid);
        let history = crate::History::read(lock, source.clone()).await?;
        crate::create_stored(lock, &disk, history, Base::Objects, QUIET).await
    };
    let held = crate::Lock::hold(&f.repository, crate::Access::Backup, false, work);
    let backup = Box::pin(held).await.unwrap();
    let target = MemDevice::new(SIZE);
    let known = Known::default();
    let refused = crate::restore(&f.repository, &backup, &target, QUIET).await;
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Invalid);
    let refused = Delta::between(&f.repository, &backup, &target, &known, QUIET).await;
    assert!(refused.is_err_and(|error| error.kind == ErrorKind::Invalid));

    let plain = device(&[(0, 2)]).await;
    let next = f.create(&plain, Base::Backup(Box::new(backup), Vec::new())).await;
    f.assert_restores(&next, &plain).await;
}
