//! Backups after a verification has found damage.

use std::fs;

use super::{Fixture, MIB, QUIET, device};
use crate::{
    Base, Manifest,
    format::HintsRef,
    repository::{manifest_path, object_path},
    suspects, verify,
};

#[tokio::test]
async fn an_ordinary_backup_repairs_verified_damage() {
    let f = Fixture::new().await;
    let disk = device(&[(0, 1), (1, 2), (1024, 3)]).await;
    let first = f.create(&disk, Base::Objects).await;
    let unchanged = || Base::Backup(Box::new(first.clone()), Vec::new());
    let index = f.directory.path().join(object_path(first.manifest.indexes[&0].hash));
    for (base, missing, read_bytes) in [
        (unchanged(), f.file(3), 2 * MIB),
        (Base::Objects, f.file(3), 3 * MIB),
        (unchanged(), index, 3 * MIB),
    ] {
        fs::remove_file(missing).unwrap();
        fs::write(f.file(1), "corrupt").unwrap();
        verify(&f.repository, None, QUIET).await.unwrap();
        let next = f.create(&disk, base).await;
        f.assert_restores(&next, &disk).await;
        f.assert_restores(&first, &disk).await;
        assert_eq!(next.manifest.read_bytes, read_bytes);
        assert!(suspects::list(&f.repository).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_mark_lasts_until_its_object_is_pruned() {
    let f = Fixture::new().await;
    let backup = f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    fs::write(f.file(1), "corrupt").unwrap();
    verify(&f.repository, None, QUIET).await.unwrap();
    f.create(&device(&[(0, 2)]).await, Base::Objects).await;
    f.prune(&[], false).await.unwrap();
    assert_eq!(suspects::list(&f.repository).await.unwrap().len(), 1);
    f.prune(&[&backup], false).await.unwrap();
    assert!(suspects::list(&f.repository).await.unwrap().is_empty());
}

#[tokio::test]
async fn damage_that_cannot_be_marked_is_still_reported() {
    let f = Fixture::new().await;
    f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    fs::remove_file(f.file(1)).unwrap();
    // Unlike permissions, a file in place of the directory also stops root.
    fs::write(f.directory.path().join("suspects"), "").unwrap();
    let verified = verify(&f.repository, None, QUIET).await.unwrap();
    assert_eq!(verified.damaged.len(), 1);
    assert!(verified.marking_failure.is_some());
}

#[tokio::test]
async fn a_prune_keeps_hints_and_does_not_take_missing_ones_for_damage() {
    let f = Fixture::new().await;
    let first = f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    let other = f.create(&device(&[(0, 2)]).await, Base::Objects).await;
    // Only a large backup gets hints, so the other backup's chunk stands in for them.
    let hints = Some(HintsRef(f.repository.cipher.hash(&super::noise(2))));
    let (id, stored) = Manifest { hints, ..first.manifest }.encode(&f.repository.cipher);
    f.repository.put_record(&manifest_path(&id), stored).await.unwrap();
    f.prune(&[&other], false).await.unwrap();
    fs::remove_file(f.file(2)).expect("the hints remain");

    assert!(!f.prune(&[], false).await.unwrap().had_damage);
    assert!(suspects::list(&f.repository).await.unwrap().is_empty());
}
