//! Tests of a repository that is unmounted or replaced while it is open.

use std::{cell::Cell, fs};

use super::{
    Fixture, QUIET, device,
    keys::{key, start},
};
use crate::{Base, ErrorKind};

#[tokio::test]
async fn no_writer_changes_a_bucket_that_has_another_repository() {
    let (mock, f) = start().await;
    let (other, _) = start().await;
    let files = other.bucket().files.clone();
    mock.bucket().files.clone_from(&files);
    let errors = [
        f.watched(&device(&[(0, 1)]).await, Base::Objects, QUIET).await.unwrap_err(),
        f.prune(&[], false).await.unwrap_err(),
        f.repository.fence_older_pruners().await.unwrap_err(),
        f.repository.add_key(&key(2), "").await.unwrap_err(),
    ];
    for error in errors {
        assert!(error.message.contains("has been replaced"), "{error}");
    }
    assert!(mock.bucket().files == files);
}

#[tokio::test]
async fn a_backup_fails_if_its_disk_is_away_for_part_of_the_run() {
    for (is_encrypted, is_replaced) in [(true, true), (false, true), (false, false)] {
        let directory = tempfile::tempdir().unwrap();
        let [path, own, other] = ["repo", "own", "other"].map(|name| directory.path().join(name));
        let create = async |path: &std::path::Path| {
            let location = crate::Location::new(path.to_str().unwrap(), None);
            let f = Fixture::at(&location.with_secret(is_encrypted.then(|| key(1)))).await;
            f.repository.identify(&[]).await.unwrap();
            f
        };
        let f = create(&path).await;
        if is_replaced {
            create(&other).await;
        } else {
            fs::create_dir(&other).unwrap();
        }
        // The disk leaves before the first chunk is stored, and returns once a chunk has been.
        let is_away = Cell::new(false);
        let swap = |done: f64| {
            let should_be_away = done <= 0.0;
            if is_away.replace(should_be_away) != should_be_away {
                let (leaving, coming) =
                    if should_be_away { (&own, &other) } else { (&other, &own) };
                fs::rename(&path, leaving).unwrap();
                fs::rename(coming, &path).unwrap();
            }
            Ok(())
        };
        let error = f.watched(&device(&[(0, 1)]).await, Base::Objects, &swap).await.unwrap_err();
        let expected = if is_replaced { ErrorKind::Conflict } else { ErrorKind::NotFound };
        assert_eq!(error.kind, expected, "{error}");
        assert!(!path.join("objects").exists() && !own.join("backups").exists());
    }
}
