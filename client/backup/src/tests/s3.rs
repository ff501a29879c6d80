//! The ways in which S3 servers differ and fail.

use std::{collections::BTreeSet, fs};

use super::{
    Fixture, QUIET, device,
    mock::{Injected, Mock},
};
use crate::{Base, ErrorKind, Repository};

async fn start() -> (Mock, Fixture) {
    let mock = Mock::start().await;
    let fixture = Fixture::at(&mock.location()).await;
    (mock, fixture)
}

#[tokio::test]
async fn every_request_survives_every_transient_error() {
    let disk = device(&[(0, 1)]).await;
    for (status, code) in [
        (400, "RequestTimeout"),
        (400, "Throttling"),
        (403, "RequestThrottled"),
        (429, ""),
        (500, "InternalError"),
        (503, "SlowDown"),
        (200, "InternalError"),
        (0, "a broken body"),
    ] {
        let (mock, f) = start().await;
        let mut failed = BTreeSet::new();
        mock.inject(move |request| {
            // The reply to a HEAD has no body to carry a code.
            let is_visible = request.method != "HEAD" || !matches!(status, 0 | 200 | 403);
            let key = format!("{} {}", request.method, request.path);
            let fault =
                if status == 0 { Injected::BrokenBody } else { Injected::Error(status, code) };
            (is_visible && !failed.remove(&key) && failed.insert(key)).then_some(fault)
        });
        let backup = f.create(&disk, Base::Objects).await;
        mock.add_garbage(3);
        let pruned = f.prune(&[], false).await.unwrap();
        assert_eq!((pruned.kept_backups, pruned.removed_objects), (1, 3), "{status} {code}");
        assert_eq!(mock.count("objects/"), 2);
        f.assert_restores(&backup, &disk).await;
    }
}

#[tokio::test]
async fn a_permanent_error_is_reported_at_once_and_a_transient_one_eventually() {
    let (mock, f) = start().await;
    for (status, code, requests) in [(403, "InvalidAccessKeyId", 1), (503, "SlowDown", 11)] {
        mock.bucket().requests = 0;
        mock.inject(move |_| Some(Injected::Error(status, code)));
        let error = f.repository.catalog().await.unwrap_err();
        assert!(error.message.contains(&format!("{status} {code}")), "{error}");
        assert_eq!(mock.bucket().requests, requests);
    }
}

#[tokio::test]
async fn a_request_is_signed_again_with_the_time_of_the_server() {
    let (mock, f) = start().await;
    mock.inject(|request| {
        let is_on_time = request.headers["x-amz-date"].as_bytes().starts_with(b"20010101T12");
        (!is_on_time).then_some(Injected::Skewed)
    });
    assert!(f.repository.store.exists(crate::repository::MARKER).await.unwrap());
}

#[tokio::test]
async fn a_prune_deletes_in_batches_and_repeats_only_the_keys_that_failed() {
    let (mock, f) = start().await;
    mock.add_garbage(3000);
    let mut attempts = 0;
    mock.bucket().deletion_fault = Some(Box::new(move |_| {
        attempts += 1;
        (attempts % 100 == 0).then_some("InternalError")
    }));
    assert_eq!(f.prune(&[], false).await.unwrap().removed_objects, 3000);
    assert_eq!((mock.count("objects/"), mock.count(".intent")), (0, 0));
    assert!(mock.bucket().requests <= 30);
}

#[tokio::test]
async fn a_server_without_batches_or_checksums_works() {
    let (mock, f) = start().await;
    mock.inject(|request| {
        let has_checksum = request.headers.contains_key("x-amz-checksum-sha256");
        (request.method == "POST" || has_checksum).then_some(Injected::Error(501, "NotImplemented"))
    });
    let backup = f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    mock.add_garbage(50);
    assert_eq!(f.prune(&[&backup], false).await.unwrap().removed_objects, 52);
    assert_eq!((mock.count("objects/"), mock.count("backups/")), (0, 0));
}

#[tokio::test]
async fn retained_files_stay_consistent_and_block_nothing() {
    let (mock, f) = start().await;
    mock.inject(|request| {
        let lacks_checksum = !request.headers.contains_key("x-amz-checksum-sha256");
        (request.method == "PUT" && lacks_checksum)
            .then_some(Injected::Error(400, "InvalidRequest"))
    });
    mock.bucket().deletion_fault = Some(Box::new(|_| Some("AccessDenied")));
    let disk = device(&[(0, 1)]).await;
    let first = f.create(&disk, Base::Objects).await;
    mock.add_garbage(2);
    let pruned = f.prune(&[&first], false).await.unwrap();
    assert_eq!((pruned.retained_objects, pruned.freed_bytes, pruned.kept_backups), (2, 0, 1));
    let second = f.create(&device(&[(0, 2)]).await, Base::Objects).await;
    assert!(!f.repository.catalog().await.unwrap().is_pending(&second.id));

    // The objects' retention ends before that of the manifest.
    mock.bucket().deletion_fault =
        Some(Box::new(|path| path.contains(".json").then_some("AccessDenied")));
    let pruned = f.prune(&[&first], false).await.unwrap();
    assert_eq!((pruned.retained_backups, pruned.removed_objects), (vec![first.id.clone()], 2));
    f.assert_restores(&first, &disk).await;
    mock.bucket().deletion_fault = None;
    assert_eq!(f.prune(&[&first], false).await.unwrap().removed_objects, 2);
    assert_eq!(mock.count(".released"), 0);
}

#[tokio::test]
async fn a_backup_reads_no_other_manifest() {
    let (mock, f) = start().await;
    f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    mock.inject(|request| {
        let reads_manifest = request.method == "GET" && request.path.starts_with("backups/");
        reads_manifest.then_some(Injected::Error(403, "AccessDenied"))
    });
    f.watched(&device(&[(0, 2)]).await, Base::Objects, QUIET).await.unwrap();
    assert_eq!(f.repository.catalog().await.unwrap_err().kind, ErrorKind::Refused);
}

#[tokio::test]
async fn an_unusable_ca_bundle_is_named() {
    let (mock, f) = start().await;
    fs::write(f.directory.path().join("empty.pem"), "").unwrap();
    for name in ["empty.pem", "absent.pem"] {
        let mut location = mock.location();
        let path = f.directory.path().join(name);
        location.variables.insert("AWS_CA_BUNDLE".to_owned(), path.display().to_string());
        let error = Repository::open(&location, false).await.unwrap_err();
        assert!(error.kind == ErrorKind::Invalid && error.message.contains(name), "{error}");
    }
}

#[tokio::test]
async fn a_truncated_listing_is_continued_or_refused_and_never_taken_for_complete() {
    for (omits_tokens, ignores_offsets) in [(true, false), (true, true), (false, true)] {
        let (mock, f) = start().await;
        let disk = device(&[(0, 1)]).await;
        let backup = f.create(&disk, Base::Objects).await;
        // These fill the first page, and hide the manifest.
        let others =
            (0..1_000).map(|n| (format!("{}/-{n}", crate::repository::MANIFESTS), "".into()));
        mock.bucket().files.extend(others);
        mock.bucket().omits_tokens = omits_tokens;
        mock.bucket().ignores_offsets = ignores_offsets;
        match f.prune(&[], false).await {
            Ok(pruned) => assert_eq!((pruned.kept_backups, ignores_offsets), (1, false)),
            Err(error) => {
                assert!(ignores_offsets && error.to_string().contains("truncated"), "{error}");
            }
        }
        f.assert_restores(&backup, &disk).await;
    }
}
