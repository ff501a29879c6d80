//! Processes that crash, and processes that continue after their lock was taken over.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use super::{
    Fixture, QUIET, device,
    mock::{Mock, Request},
};
use crate::{
    Access, Base, Error, ErrorKind, Lock, Secret, format,
    lock::owner::{Liveness, Owner},
    repository::MARKER,
    verify,
};

fn other_host() -> Owner {
    Owner { host: "other".to_owned(), announces: true, ..Owner::default() }
}

#[test]
fn a_reused_pid_and_an_earlier_boot_are_recognised() {
    let own = Owner { machine: Some("machine".to_owned()), ..Owner::current() };
    let earlier_boot = Owner { scope: Some("earlier pid:[1]".to_owned()), ..own.clone() };
    let container = Owner { scope: own.scope.clone().map(|scope| scope + "0"), ..own.clone() };
    assert_eq!(own.liveness(&own), Liveness::Running);
    assert_eq!(Owner { started: Some(u64::MAX), ..own.clone() }.liveness(&own), Liveness::Exited);
    assert_eq!(earlier_boot.liveness(&own), Liveness::Rebooted);
    assert_eq!(container.liveness(&own), Liveness::Unknown);
    assert_eq!(other_host().liveness(&own), Liveness::Unknown);
}

#[tokio::test]
async fn the_lock_of_a_dead_process_is_taken_over_whatever_its_date() {
    let f = Fixture::new().await;
    let disk = device(&[]).await;
    f.create(&disk, Base::Objects).await;
    let now = SystemTime::now();
    let year = Duration::from_hours(365 * 24);
    let earlier_release = br#"{"host":"other","scope":null,"pid":1}"#.to_vec();
    for (content, date) in [
        (format::json(&other_host()), now),
        (Vec::new(), now),
        (earlier_release.clone(), now - year),
        (earlier_release, now + year),
    ] {
        let path = f.directory.path().join("locks/dead.prune");
        fs::write(&path, content).unwrap();
        fs::File::open(&path).unwrap().set_modified(date).unwrap();
        f.create(&disk, Base::Objects).await;
        assert!(!path.exists());
    }
}

#[tokio::test]
async fn heartbeats_keep_the_lock_of_another_host() {
    let f = Fixture::new().await;
    let disk = device(&[]).await;
    let during_prune = async |_: &Lock<'_>| {
        for file in f.repository.store.list("locks").await? {
            if !file.path.contains("/.") {
                f.repository.store.put(&file.path, format::json(&other_host())).await?;
            }
        }
        f.watched(&disk, Base::Objects, QUIET).await
    };
    let refused = Lock::hold(&f.repository, Access::Prune, false, during_prune).await.unwrap_err();
    assert!(refused.message.contains("on \"other\""), "{refused}");
}

#[tokio::test]
async fn the_kernel_lock_of_a_prune_on_a_full_disk_excludes_backups() {
    let f = Fixture::new().await;
    let disk = device(&[]).await;
    let held = f.repository.store.directory().unwrap().lock(MARKER).await.unwrap();
    assert_eq!(f.watched(&disk, Base::Objects, QUIET).await.unwrap_err().kind, ErrorKind::Conflict);
    drop(held);
    f.create(&disk, Base::Objects).await;
}

#[tokio::test]
async fn a_prune_spares_a_backup_only_while_it_is_being_restored() {
    let mock = Mock::start().await;
    let encrypted = mock.location().with_secret(Some(super::keys::key(1)));
    for f in [Fixture::new().await, Fixture::at(&encrypted).await] {
        let disk = device(&[(0, 1)]).await;
        let restored = [f.create(&disk, Base::Objects).await];
        let other = f.create(&device(&[(0, 2)]).await, Base::Objects).await;
        let meanwhile = async {
            let pruned = f.prune(&[&restored[0], &other], false).await.unwrap();
            assert_eq!(pruned.spared_backups, [restored[0].id.as_str()]);
            assert_eq!(pruned.removed_backups, [other.id.as_str()]);
            f.assert_restores(&restored[0], &disk).await;
        };
        crate::protect(&f.repository, &restored, |error| panic!("{error}"), meanwhile).await;
        assert_eq!(f.prune(&[&restored[0]], false).await.unwrap().kept_backups, 0);
    }
}

/// Removes every lock file, as a takeover does.
fn take_over(mock: &Mock) {
    let is_lock = |path: &str| matches!(path.rsplit_once('.'), Some((_, "prune" | "backup")));
    mock.bucket().files.retain(|path, _| !is_lock(path));
}

#[tokio::test]
async fn late_deletions_of_a_stalled_prune_damage_no_backup() {
    for secret in [None, Some(super::keys::key(1))] {
        Box::pin(stall_deletions(secret)).await;
    }
}

async fn stall_deletions(secret: Option<Secret>) {
    let mock = Mock::start().await;
    let location = mock.location().with_secret(secret);
    let f = Fixture::at(&location).await;
    let disk = device(&[(0, 1), (1, 2)]).await;
    let mut backup = f.create(&disk, Base::Objects).await;
    // The second prune deletes the spares that the first one caused.
    for spares in [3, 0] {
        let meanwhile = async {
            take_over(&mock);
            f.create(&disk, Base::Objects).await
        };
        let is_batch = |request: &Request| request.method == "POST";
        let (pruned, new) = mock.stall(is_batch, f.prune(&[&backup], false), meanwhile).await;
        backup = new.unwrap();
        assert_eq!(pruned.unwrap().removed_objects, 3);
        assert_eq!((mock.count("objects/"), mock.count("objects/spares/")), (3, spares));
        f.assert_restores(&backup, &disk).await;
        assert_eq!(f.prune(&[], false).await.unwrap().removed_objects, 0);
    }
    f.prune(&[&backup], false).await.unwrap();
    assert_eq!(mock.count("objects/"), 0);
}

#[tokio::test]
async fn the_late_manifest_of_a_stalled_backup_is_never_listed() {
    let mock = Mock::start().await;
    let f = Fixture::at(&mock.location()).await;
    let disk = device(&[(0, 1)]).await;
    let is_manifest = |r: &Request| r.path.starts_with("backups/") && r.path.contains(".json");
    let backup = f.watched(&disk, Base::Objects, QUIET);
    let (failed, pruned) = mock.stall(is_manifest, backup, f.prune(&[], true)).await;
    assert_eq!(
        (failed.unwrap_err().kind, pruned.unwrap().unwrap().removed_objects),
        (ErrorKind::Conflict, 2)
    );
    assert_eq!(f.repository.catalog().await.unwrap().backups, []);
    f.prune(&[], false).await.unwrap();
    assert_eq!((mock.count("backups/"), mock.count(".revoked")), (1, 1));
}

/// Each request of a backup or a prune in turn is delayed until other processes have taken over and finished.
#[tokio::test]
async fn a_stall_at_any_request_leaves_only_complete_backups() {
    let disk = device(&[(0, 1)]).await;
    for stalls_prune in [false, true] {
        for position in 0.. {
            let mock = Mock::start().await;
            let f = Fixture::at(&mock.location()).await;
            let first = f.create(&disk, Base::Objects).await;
            let stalled = async {
                if stalls_prune {
                    f.prune(&[&first], false).await.map(drop)
                } else {
                    f.watched(&disk, Base::Objects, QUIET).await.map(drop)
                }
            };
            let meanwhile = async {
                f.prune(&[&first], true).await?;
                let created =
                    if stalls_prune { Some(f.create(&disk, Base::Objects).await) } else { None };
                Ok::<_, Error>(created)
            };
            let mut seen = 0;
            let matches = move |request: &Request| {
                let is_counted = request.method != "PUT" || !request.path.contains(".alive");
                seen += usize::from(is_counted);
                is_counted && seen > position
            };
            let (result, created) = mock.stall(matches, stalled, meanwhile).await;
            let Some(created) = created else {
                assert!(result.is_ok() && position > 8, "{position}: {result:?}");
                break;
            };
            let verified = verify(&f.repository, None, QUIET).await.unwrap();
            assert!(verified.damaged.is_empty(), "{stalls_prune} {position}: {verified:?}");
            let succeeded = created.unwrap().is_some() || !stalls_prune && result.is_ok();
            assert!(verified.backups >= usize::from(succeeded), "{stalls_prune} {position}");
        }
    }
}
