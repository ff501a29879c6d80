//! Tests of the engine on directories, and on a mock of S3 that injects faults.

mod encryption;
mod keys;
mod locks;
mod mock;
mod order;
mod owners;
mod policy;
mod reader;
mod s3;
mod scrub;
mod settings;
mod standby;
mod suspects;
mod swaps;

use std::{cell::Cell, collections::BTreeMap, fs, path::PathBuf};

use proptest::prelude::*;
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;
use tidewater_client::{BlockDevice, BlockDeviceExt as _, MemDevice};

use crate::{
    Access, Backup, Base, Error, ErrorKind, History, Location, Lock, Manifest, Pruned, Repository,
    Selection, Source, Watcher, create, format, prune, repository::object_path, restore, verify,
};

const MIB: u64 = 1 << 20;
/// Two indexes, and a short last chunk.
const SIZE: u64 = 1025 * MIB + 4096;
const QUIET: Watcher<'static> = &|_| Ok(());

fn noise(seed: u64) -> Vec<u8> {
    let mut data = vec![0; MIB as usize];
    StdRng::seed_from_u64(seed).fill_bytes(&mut data);
    data
}

/// A device with `noise(seed)` in each listed chunk.
async fn device(chunks: &[(u64, u64)]) -> MemDevice {
    let device = MemDevice::new(SIZE);
    for &(chunk, seed) in chunks {
        let len = (SIZE - chunk * MIB).min(MIB) as usize;
        device.write_at(chunk * MIB, noise(seed)[..len].to_vec()).await.unwrap();
    }
    device
}

struct Fixture {
    directory: TempDir,
    repository: Repository,
}

impl Fixture {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let repository = Repository::open(&Self::location(&directory), true).await.unwrap();
        Self { directory, repository }
    }

    /// The fixture's directory stays empty.
    async fn at(location: &Location) -> Self {
        let repository = Repository::open(location, true).await.unwrap();
        Self { directory: tempfile::tempdir().unwrap(), repository }
    }

    fn location(directory: &TempDir) -> Location {
        Location {
            repo: directory.path().to_str().unwrap().to_owned(),
            s3_endpoint: None,
            variables: BTreeMap::new(),
            secret: None,
        }
    }

    fn file(&self, seed: u64) -> PathBuf {
        self.directory.path().join(object_path(self.repository.cipher.hash(&noise(seed))))
    }

    async fn watched(
        &self,
        device: &MemDevice,
        base: Base,
        watch: Watcher<'_>,
    ) -> Result<Backup, Error> {
        let work = async |lock: &Lock<'_>| {
            create(lock, device, History::read(lock, Source::default()).await?, base, watch).await
        };
        Lock::hold(&self.repository, Access::Backup, false, work).await
    }

    async fn create(&self, device: &MemDevice, base: Base) -> Backup {
        self.watched(device, base, QUIET).await.unwrap()
    }

    async fn prune(&self, removed: &[&Backup], force: bool) -> Result<Pruned, Error> {
        let named: Vec<_> = removed.iter().map(|backup| backup.id.clone()).collect();
        self.prune_selection(Selection { named: named.clone(), ..named.into() }, force).await
    }

    async fn prune_selection(&self, removed: Selection, force: bool) -> Result<Pruned, Error> {
        let work = async |lock: &Lock<'_>| {
            prune(&self.repository, Some(lock), self.repository.catalog().await?, removed, QUIET)
                .await
        };
        Lock::hold(&self.repository, Access::Prune, force, work).await
    }

    async fn assert_restores(&self, backup: &Backup, expected: &MemDevice) {
        let restored = MemDevice::new(expected.info().size_bytes);
        let backup = self.repository.find(&backup.id).await.unwrap().backup;
        restore(&self.repository, &backup, &restored, QUIET).await.unwrap();
        for offset in [0, 1, 2, 3, 4, 1023, 1024, 1025].map(|chunk| chunk * MIB) {
            let len = (SIZE - offset).min(MIB) as u32;
            let found = restored.read_at(offset, len).await.unwrap();
            assert!(
                found == expected.read_at(offset, len).await.unwrap(),
                "INV-BACKUP: offset {offset} differs"
            );
        }
    }
}

#[tokio::test]
async fn backups_store_equal_chunks_once_and_survive_the_pruning_of_their_base() {
    let f = Fixture::new().await;
    let old = device(&[(0, 1), (1, 2), (2, 1), (1024, 1), (1025, 3)]).await;
    old.write_at(3 * MIB, vec![0; MIB as usize]).await.unwrap();
    old.write_at(4 * MIB, vec![7; MIB as usize]).await.unwrap();
    let first = f.create(&old, Base::Objects).await;
    assert_eq!(first.manifest.data_bytes(), 5 * MIB + 4096);
    assert!((2 * MIB..2 * MIB + 8192).contains(&first.manifest.added_bytes), "{first:?}");

    let new = device(&[(0, 1), (2, 4), (1024, 1), (1025, 3)]).await;
    let changed = vec![MIB..3 * MIB, 4 * MIB..5 * MIB];
    let second = f.create(&new, Base::Backup(Box::new(first.clone()), changed)).await;
    assert_eq!((second.manifest.read_bytes, second.manifest.added_bytes / MIB), (3 * MIB, 1));
    let third = f.create(&new, Base::Objects).await;
    assert_eq!(
        (third.manifest.added_bytes, &third.manifest.indexes),
        (0, &second.manifest.indexes)
    );
    f.assert_restores(&first, &old).await;

    let dry = prune(
        &f.repository,
        None,
        f.repository.catalog().await.unwrap(),
        vec![first.id.clone()],
        QUIET,
    )
    .await
    .unwrap();
    assert!(dry.removed_objects == 3 && f.file(2).exists(), "{dry:?}");
    let foreign = f.file(1).with_file_name("notes.txt");
    let partial = PathBuf::from(format!("{}#1", f.file(1).display()));
    for path in [&foreign, &partial] {
        fs::write(path, "x").unwrap();
    }
    assert_eq!(f.prune(&[&first, &third], false).await.unwrap().removed_objects, 3);
    assert!(!f.file(2).exists() && foreign.exists() && !partial.exists());
    f.assert_restores(&second, &new).await;
}

#[tokio::test]
async fn an_interrupted_backup_is_not_listed_and_its_chunks_are_reused() {
    let f = Fixture::new().await;
    let disk = device(&[(0, 1), (1024, 2)]).await;
    let stop =
        |done| if done > 0.9 { Err(Error::new(ErrorKind::Interrupted, "stop")) } else { Ok(()) };
    assert_eq!(
        f.watched(&disk, Base::Objects, &stop).await.unwrap_err().kind,
        ErrorKind::Interrupted
    );
    assert_eq!(f.repository.catalog().await.unwrap().backups, []);
    let backup = f.create(&disk, Base::Objects).await;
    assert!(backup.manifest.added_bytes < 4096, "{backup:?}");
    f.assert_restores(&backup, &disk).await;
}

#[tokio::test]
async fn a_prune_and_a_backup_exclude_each_other_and_a_broken_lock_fails_the_backup() {
    let f = Fixture::new().await;
    let disk = device(&[(0, 1)]).await;
    let during_prune = async |_: &Lock<'_>| f.watched(&disk, Base::Objects, QUIET).await;
    let refused = Lock::hold(&f.repository, Access::Prune, false, during_prune).await.unwrap_err();
    assert!(refused.message.contains("a prune is in progress"), "{refused}");

    let during_backup = async |lock: &Lock<'_>| {
        assert!(f.prune(&[], false).await.unwrap_err().message.contains("a backup is in progress"));
        f.prune(&[], true).await.unwrap();
        let history = History::read(lock, Source::default()).await?;
        create(lock, &disk, history, Base::Objects, QUIET).await
    };
    let broken = Lock::hold(&f.repository, Access::Backup, false, during_backup).await.unwrap_err();
    assert!(broken.message.contains("disappeared"), "{broken}");
    assert_eq!(f.repository.catalog().await.unwrap().backups, []);
    assert_eq!(f.prune(&[], false).await.unwrap().removed_objects, 2);
}

#[tokio::test]
async fn damage_is_named_blocks_pruning_and_is_repaired_by_a_full_backup() {
    let f = Fixture::new().await;
    let disk = device(&[(0, 1), (1, 2), (2, 3)]).await;
    let backup = f.create(&disk, Base::Objects).await;
    fs::remove_file(f.file(1)).unwrap();
    fs::copy(f.file(3), f.file(2)).unwrap();
    let steps = Cell::new(0);
    let count = |_| {
        steps.update(|steps| steps + 1);
        Ok(())
    };
    let found = verify(&f.repository, None, &count).await.unwrap().damaged;
    assert!(found.len() == 2 && steps.get() >= 3, "{found:?}");
    for (seed, problem) in [(1, "missing"), (2, "corrupt")] {
        let damage = found.iter().find(|damage| f.file(seed).ends_with(&damage.object)).unwrap();
        assert!(damage.problem.ends_with(problem) && damage.backups == [backup.id.as_str()]);
    }
    let failed = restore(&f.repository, &backup, &MemDevice::new(SIZE), QUIET).await.unwrap_err();
    assert!(found.iter().any(|damage| damage.problem == failed.message), "{failed}");
    let repair = f.create(&disk, Base::Nothing).await;
    f.assert_restores(&backup, &disk).await;

    f.prune(&[&repair], false).await.unwrap();
    let manifest = f.directory.path().join(format!("backups/{}.json", backup.id));
    fs::write(&manifest, fs::read_to_string(&manifest).unwrap().replace("\"0\"", "\"1\"")).unwrap();
    assert!(f.prune(&[], false).await.unwrap_err().message.contains(&backup.id));
    assert!(f.file(3).exists());
    assert!(
        manifest.ends_with(&verify(&f.repository, None, QUIET).await.unwrap().damaged[0].object)
    );
    assert_eq!(f.prune(&[&backup], false).await.unwrap().removed_objects, 4);

    fs::write(f.directory.path().join("repository.json"), r#"{"format":3}"#).unwrap();
    let newer = Repository::open(&Fixture::location(&f.directory), true).await.err().unwrap();
    assert!(newer.message.contains("format 3"), "{newer}");
}

fn manifest(volume: &str, snapshot_ms: u64) -> Manifest {
    Manifest {
        format: 1,
        source: Source { volume: volume.to_owned(), snapshot_ms, ..Source::default() },
        generation: 0,
        sequence: 0,
        created_ms: snapshot_ms,
        size_bytes: SIZE,
        verified_ms: None,
        read_bytes: 0,
        added_bytes: 0,
        indexes: [(1, format::IndexRef { hash: blake3::hash(b"x"), data_bytes: 5 })].into(),
        hints: None,
    }
}

proptest! {
    #[test]
    fn a_changed_manifest_is_never_accepted(at: prop::sample::Index, change in 1..=255_u8, ms: u32) {
        let original = manifest("prod/db", ms.into());
        let cipher = crate::cipher::Cipher::default();
        let (id, mut stored) = original.encode(&cipher);
        prop_assert!(format::is_id(&id));
        prop_assert_eq!(Manifest::decode(&cipher, &id, &stored), Ok(original));
        *at.get_mut(&mut stored) ^= change;
        prop_assert!(Manifest::decode(&cipher, &id, &stored).is_err());
    }
}
