//! Checks of reused objects, the cycle over all objects, and prunes of a damaged repository.

use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, UNIX_EPOCH},
};

use proptest::prelude::*;
use tidewater_client::{BlockDeviceExt as _, MemDevice};

use super::{
    Fixture, MIB, QUIET, SIZE, device,
    mock::{Injected, Mock},
    noise,
};
use crate::{
    Access, Backup, Base, Catalog, Error, ErrorKind, History, Integrity, Lock, Source, Watcher,
    create, now_ms,
    repository::object_path,
    scrub::{
        shards::{self, CYCLE_MS, Checked},
        stamps::{DAY_MS, Stamps, Subject},
    },
    suspects, verify,
};

fn unchanged(backup: &Backup) -> Base {
    Base::Backup(Box::new(backup.clone()), Vec::new())
}

/// A device with `count` distinct chunks that compress well, the last of them in the second index.
async fn sparse_chunks(count: u64) -> MemDevice {
    let device = MemDevice::new(SIZE);
    for chunk in 1025 - count..1025 {
        device.write_at(chunk * MIB, chunk.to_le_bytes().repeat(512)).await.unwrap();
    }
    device
}

impl Fixture {
    /// Replaces all stamps, as if the store's clock had shown `time_ms` when `subject` was checked.
    fn stamp(&self, subject: &Subject, time_ms: u64) {
        let checks = self.directory.path().join("checks");
        fs::remove_dir_all(&checks).unwrap();
        fs::create_dir(&checks).unwrap();
        let file =
            fs::File::create(self.directory.path().join(subject.path(&self.repository, time_ms)));
        file.unwrap().set_modified(UNIX_EPOCH + Duration::from_millis(time_ms)).unwrap();
    }

    async fn check_due(&self, watch: Watcher<'_>) -> Result<Checked, Error> {
        shards::check_due(&self.repository, &mut Catalog::default(), watch).await
    }

    async fn verified_ms(&self) -> Option<u64> {
        Stamps::list(&self.repository, now_ms()).await.unwrap().verified_ms()
    }

    async fn integrity(&self, backup: &Backup) -> Integrity {
        self.repository.integrity(std::slice::from_ref(backup)).await.unwrap()[0]
    }

    /// Backs up `volume_id` as a member of the group that consists of volumes 1 and 2.
    async fn member(&self, volume_id: u64, snapshot_id: u64, seed: u64) -> Backup {
        let group = BTreeMap::from([(1, "a".to_owned()), (2, "b".to_owned())]);
        let source = Source { volume_id, snapshot_id, group, ..Source::default() };
        let disk = device(&[(0, seed)]).await;
        let work = async |lock: &Lock<'_>| {
            create(lock, &disk, History::read(lock, source).await?, Base::Objects, QUIET).await
        };
        Lock::hold(&self.repository, Access::Backup, false, work).await.unwrap()
    }
}

#[tokio::test]
async fn a_backup_repairs_damage_that_nobody_has_marked() {
    let f = Fixture::new().await;
    let disk = device(&[(0, 1), (1, 2), (1024, 3)]).await;
    let first = f.create(&disk, Base::Objects).await;
    let index = f.directory.path().join(object_path(first.manifest.indexes[&0].hash));
    let changed = Base::Backup(Box::new(first.clone()), vec![0..MIB, 1024 * MIB..1025 * MIB]);
    for (base, file) in [
        (unchanged(&first), f.file(3)),
        (Base::Objects, f.file(1)),
        (Base::Objects, index.clone()),
        (changed, index),
    ] {
        fs::write(file, "").unwrap();
        let started_ms = now_ms();
        let next = f.create(&disk, base).await;
        f.assert_restores(&next, &disk).await;
        assert!(next.manifest.verified_ms >= Some(started_ms));
        assert!(suspects::list(&f.repository).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn samples_continue_through_a_volume_and_are_limited_in_a_bucket() {
    let mock = Mock::start().await;
    let f = Fixture::at(&mock.location()).await;
    let disk = sparse_chunks(70).await;
    let first = f.create(&disk, Base::Objects).await;
    let index = f.repository.index(first.manifest.indexes[&1].hash).await.unwrap();
    let last_chunk = object_path(index[&0]);
    mock.bucket().files.remove(&last_chunk);
    let second = f.create(&disk, unchanged(&first)).await;
    assert!(second.manifest.verified_ms < first.manifest.verified_ms, "a part proves nothing");
    assert_eq!(mock.count(&last_chunk), 0);
    f.create(&disk, unchanged(&second)).await;
    assert_eq!(mock.count(&last_chunk), 1);

    // Midnight may renew the allowance once.
    let mut requests = Vec::new();
    while requests.len() < 10 && requests.last().is_none_or(|&count| count >= 64) {
        mock.bucket().requests = 0;
        f.create(&disk, unchanged(&first)).await;
        requests.push(mock.bucket().requests);
    }
    assert!((3..10).contains(&requests.len()), "{requests:?}");
}

#[tokio::test]
async fn a_corrupt_object_that_cannot_be_overwritten_gets_one_spare() {
    let mock = Mock::start().await;
    let f = Fixture::at(&mock.location()).await;
    let disk = device(&[(0, 1)]).await;
    f.create(&disk, Base::Objects).await;
    let path = object_path(blake3::hash(&noise(1)));
    mock.bucket().files.insert(path.clone(), "corrupt".into());
    mock.inject(move |request| {
        (request.method == "PUT" && request.path == path)
            .then_some(Injected::Error(403, "AccessDenied"))
    });
    for base in [Base::Objects, Base::Nothing] {
        let next = f.create(&disk, base).await;
        f.assert_restores(&next, &disk).await;
        assert_eq!(mock.count("spares/"), 1);
    }
}

#[tokio::test]
async fn a_cycle_finds_missing_and_unreferenced_damage_and_resumes_after_an_interruption() {
    let f = Fixture::new().await;
    let damaged = f.create(&device(&[(0, 1), (1, 2)]).await, Base::Objects).await;
    let mut intact = f.create(&device(&[(0, 2)]).await, Base::Objects).await;
    intact.manifest.verified_ms = None;
    fs::remove_file(f.file(1)).unwrap();
    fs::create_dir_all(f.file(9).parent().unwrap()).unwrap();
    fs::write(f.file(9), "corrupt").unwrap();
    assert!(f.check_due(QUIET).await.unwrap().damaged.is_empty(), "nothing is due yet");

    let old_ms = now_ms() - 30 * DAY_MS;
    f.stamp(&Subject::All, old_ms);
    let stop =
        |done| if done > 0.5 { Err(Error::new(ErrorKind::Interrupted, "stop")) } else { Ok(()) };
    f.check_due(&stop).await.unwrap_err();
    assert_eq!(f.integrity(&intact).await, Integrity::Verified(old_ms));
    let before = f.repository.store.list("checks").await.unwrap();
    f.check_due(QUIET).await.unwrap();
    let after = f.repository.store.list("checks").await.unwrap();
    assert!(
        before.len() > 100 && before.iter().all(|stamp| after.contains(stamp)),
        "a shard was read twice"
    );
    let expected = [1, 9].map(|seed| blake3::hash(&noise(seed))).into();
    assert_eq!(suspects::list(&f.repository).await.unwrap(), expected);
    assert!(
        matches!(f.integrity(&intact).await, Integrity::Verified(ms) if ms > now_ms() - DAY_MS)
    );
    assert_eq!(f.integrity(&damaged).await, Integrity::Damaged);
}

#[tokio::test]
async fn wrong_clocks_forged_stamps_and_killed_checks_do_not_stop_the_cycle() {
    let f = Fixture::new().await;
    f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    let checks = f.directory.path().join("checks");
    f.stamp(&Subject::All, now_ms() + 400 * DAY_MS);
    fs::write(checks.join(format!("all.{}.0000000000000000", now_ms())), "").unwrap();
    assert_eq!(f.verified_ms().await, None);

    let other = fs::File::create(checks.join("0.running")).unwrap();
    for (age_ms, is_read) in [(60_000, false), (3_600_000, true)] {
        other.set_modified(UNIX_EPOCH + Duration::from_millis(now_ms() - age_ms)).unwrap();
        f.check_due(QUIET).await.unwrap();
        assert_eq!(f.verified_ms().await.is_some(), is_read);
    }
    assert_eq!(fs::read_dir(&checks).unwrap().count(), 257, "only the forged file is left over");

    // A host whose clock is ahead cannot postdate its check.
    let mut stamps = Stamps::list(&f.repository, now_ms() + DAY_MS / 2).await.unwrap();
    stamps.add(&f.repository, Subject::All).await.unwrap();
    assert!(f.verified_ms().await <= Some(now_ms()));
}

#[tokio::test]
async fn an_earlier_releases_backup_is_unknown_until_it_is_verified() {
    let f = Fixture::new().await;
    let mut backup = f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    backup.manifest.verified_ms = None;
    fs::remove_dir_all(f.directory.path().join("checks")).unwrap();
    f.check_due(QUIET).await.unwrap();
    assert_eq!(f.integrity(&backup).await, Integrity::Unknown);

    let stored = fs::read(f.file(1)).unwrap();
    fs::remove_file(f.file(1)).unwrap();
    verify(&f.repository, Some(&backup.id), QUIET).await.unwrap();
    assert_eq!(f.integrity(&backup).await, Integrity::Damaged);
    fs::write(f.file(1), stored).unwrap();
    verify(&f.repository, Some(&backup.id), QUIET).await.unwrap();
    assert!(matches!(f.integrity(&backup).await, Integrity::Verified(_)));
    assert_eq!(f.verified_ms().await, None);
    verify(&f.repository, None, QUIET).await.unwrap();
    assert!(f.verified_ms().await.is_some());
}

#[tokio::test]
async fn only_a_prune_that_names_it_removes_the_last_good_backup() {
    for content in [None, Some(""), Some("corrupt")] {
        let f = Fixture::new().await;
        let disk = device(&[(0, 1), (1, 3)]).await;
        let oldest = f.create(&device(&[(0, 1), (1, 2)]).await, Base::Objects).await;
        let good = f.create(&disk, Base::Objects).await;
        f.create(&device(&[(0, 1), (1, 4)]).await, Base::Objects).await;
        content
            .map_or_else(|| fs::remove_file(f.file(4)), |text| fs::write(f.file(4), text))
            .unwrap();

        let expired = vec![oldest.id.clone(), good.id.clone()];
        let pruned = f.prune_selection(expired.into(), false).await.unwrap();
        assert_eq!(
            (pruned.removed_backups, pruned.last_good_backups),
            (vec![oldest.id], vec![good.id.clone()])
        );
        f.assert_restores(&good, &disk).await;
        assert_eq!(f.prune(&[&good], false).await.unwrap().removed_backups, [good.id]);
    }
}

#[tokio::test]
async fn a_prune_keeps_the_last_good_group_complete() {
    let f = Fixture::new().await;
    let mut expired = vec![f.member(1, 1, 1).await.id, f.member(2, 1, 2).await.id];
    expired.sort();
    f.member(1, 2, 3).await;
    f.member(2, 2, 4).await;
    fs::remove_file(f.file(4)).unwrap();
    let pruned = f.prune_selection(expired.clone().into(), false).await.unwrap();
    assert_eq!(pruned.last_good_backups, expired);

    // A new backup of the same data repairs the object.
    f.member(2, 3, 4).await;
    assert_eq!(
        f.prune_selection(expired.clone().into(), false).await.unwrap().removed_backups,
        expired
    );
}

proptest! {
    #[test]
    fn runs_at_most_a_day_apart_read_each_shard_within_30_days_and_once_per_cycle(
        shard: u8, start_ms in 0..1_u64 << 42, steps_ms in prop::collection::vec(1..=DAY_MS, 300),
    ) {
        let mut time_ms = start_ms;
        let mut checked_ms = start_ms;
        let mut reads = 0;
        for step_ms in steps_ms {
            time_ms += step_ms;
            prop_assert!(time_ms - checked_ms < 30 * DAY_MS);
            if shards::is_due(shard, Some(checked_ms), time_ms) {
                (checked_ms, reads) = (time_ms, reads + 1);
            }
        }
        prop_assert!(reads <= (time_ms - start_ms) / CYCLE_MS + 1);
    }
}
