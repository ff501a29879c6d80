//! What the provider of an encrypted repository can learn and change.

use std::{collections::BTreeSet, fs};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use proptest::prelude::*;
use tidewater_client::MemDevice;

use super::{
    Fixture, MIB, QUIET, SIZE, device,
    keys::{key, open, start},
    mock::{Injected, Mock, Request},
    noise,
};
use crate::{
    Access, Base, ErrorKind, History, Lock, Repository, Secret, SecretKind,
    cipher::{Cipher, padded_len},
    create, format,
    repository::{MARKER, manifest_path, object_path},
    restore, verify,
};

#[tokio::test]
async fn no_encrypted_file_or_name_reveals_a_volume() {
    let disk = device(&[(0, 1), (1, 2), (2, 1)]).await;
    let source = super::manifest("payroll", 0).source;
    let mut names = BTreeSet::new();
    // The unencrypted repository shows that the search finds what it looks for.
    for secret in [None, Some(key(1)), Some(key(1))] {
        let mock = Mock::start().await;
        let is_plain = secret.is_none();
        let f = Fixture::at(&mock.location().with_secret(secret)).await;
        let work = async |lock: &Lock<'_>| {
            let history = History::read(lock, source.clone()).await?;
            create(lock, &disk, history, Base::Objects, QUIET).await
        };
        let backup = Lock::hold(&f.repository, Access::Backup, false, work).await.unwrap();
        mock.add_garbage(2);
        // During a deletion, the lock and the intent exist too.
        let copy = async { mock.bucket().files.clone() };
        let (_, files) = mock.stall(|r| r.method == "POST", f.prune(&[], false), copy).await;
        let mut seen = String::new();
        for (path, content) in files.unwrap() {
            seen += &path;
            seen += &String::from_utf8_lossy(&content);
        }
        let manifest = blake3::hash(&backup.manifest.encode(&f.repository.cipher).1).to_hex();
        let chunk = blake3::hash(&noise(1)).to_hex();
        let data = noise(1);
        let data: String = String::from_utf8_lossy(&data).chars().skip(100).take(100).collect();
        let texts = ["payroll", "bases", "\"announces\":true", ".intentobjects/", "-0.json"];
        for text in texts.into_iter().chain([&data[..], &chunk, &manifest[..16]]) {
            assert_eq!(seen.contains(text), is_plain, "{text}");
        }
        for path in mock.bucket().files.keys().filter(|p| *p != MARKER && !p.starts_with("locks")) {
            assert!(names.insert(path.clone()), "two repositories have {path}");
        }
    }
}

#[tokio::test]
async fn encrypted_backups_are_deduplicated_pruned_and_read_without_write_access() {
    let (mock, f) = start().await;
    let old = device(&[(0, 1), (1, 2), (2, 1)]).await;
    let new = device(&[(0, 1), (1025, 3)]).await;
    let first = f.create(&old, Base::Objects).await;
    assert!((2 * MIB..2 * MIB + 8192).contains(&first.manifest.added_bytes), "{first:?}");
    f.repository.add_key(&key(2), "").await.unwrap();
    let f = Fixture::at(&mock.location().with_secret(Some(key(2)))).await;
    let second = f.create(&new, Base::Objects).await;
    assert_eq!((second.manifest.added_bytes / MIB, second.manifest.sequence), (0, 2));
    assert_eq!(f.prune(&[&first], false).await.unwrap().removed_objects, 2);
    let during_backup = async |_: &Lock<'_>| f.prune(&[], false).await;
    let busy = Lock::hold(&f.repository, Access::Backup, false, during_backup).await.unwrap_err();
    assert!(busy.message.contains(&format!("process {}", std::process::id())), "{busy}");

    let reads = |request: &Request| request.method == "GET" || request.method == "HEAD";
    mock.inject(move |request| (!reads(request)).then_some(Injected::Error(403, "AccessDenied")));
    let f = Fixture { repository: open(&mock, 1, false).await.unwrap(), directory: f.directory };
    f.assert_restores(&second, &new).await;
    assert!(verify(&f.repository, None, QUIET).await.unwrap().damaged.is_empty());
    assert_eq!(f.repository.add_key(&key(3), "").await.unwrap_err().kind, ErrorKind::Refused);
}

#[tokio::test]
async fn a_changed_or_exchanged_encrypted_file_is_named() {
    let (mock, f) = start().await;
    let (_, foreign) = start().await;
    let disk = device(&[(0, 1), (1, 2)]).await;
    let backup = f.create(&disk, Base::Objects).await;
    let later = f.create(&disk, Base::Objects).await;
    let chunk = |seed| object_path(f.repository.cipher.hash(&noise(seed)));
    let files = mock.bucket().files.clone();
    for (path, sibling) in [
        (chunk(1), chunk(2)),
        (object_path(backup.manifest.indexes[&0].hash), chunk(2)),
        (manifest_path(&backup.id), manifest_path(&later.id)),
    ] {
        let stored = files[&path].to_vec();
        let clear = f.repository.cipher.open(&path, stored.clone()).unwrap();
        let mut flipped = stored.clone();
        flipped[100] ^= 1;
        let imported = foreign.repository.cipher.seal(&path, clear.clone());
        for content in [flipped, Vec::new(), files[&sibling].to_vec(), clear, imported] {
            mock.bucket().files.insert(path.clone(), content.into());
            let damaged = verify(&f.repository, None, QUIET).await.unwrap().damaged;
            assert!(damaged.len() == 1 && damaged[0].object == path, "{damaged:?}");
            let restored = async {
                let found = f.repository.find(&backup.id).await?.backup;
                restore(&f.repository, &found, &MemDevice::new(SIZE), QUIET).await
            };
            let error = restored.await.unwrap_err();
            assert!(error.message.starts_with(&format!("{path} is not authentic")), "{error}");
        }
        mock.bucket().files.insert(path, stored.into());
    }
    let history = files.keys().find(|path| path.starts_with("volumes/")).unwrap();
    let forged = r#"{"generation":9,"sequence":9,"snapshot_id":0,"bases":{}}"#;
    mock.bucket().files.extend([history.clone(), chunk(1)].map(|path| (path, Bytes::from(forged))));
    let repair = f.create(&disk, Base::Nothing).await.manifest;
    assert_eq!((repair.generation, repair.sequence), (0, 3));
    f.assert_restores(&backup, &disk).await;
}

#[tokio::test]
async fn no_marker_makes_a_client_write_clear_text_to_an_encrypted_repository() {
    let (mock, f) = start().await;
    let backup = f.create(&device(&[]).await, Base::Objects).await;
    let intact = mock.bucket().files.clone();
    let own = str::from_utf8(&intact[MARKER]).unwrap();
    let plain = r#"{"format":1}"#;
    assert!(own.starts_with(r#"{"format":2,"#), "earlier releases must refuse {own}");
    for (marker, has_keys, secret, expected) in [
        (Some(own), true, None, "is encrypted"),
        (Some(own), true, Some(2), "wrong key file"),
        (Some(own), false, Some(1), "no intact file in keys/"),
        (Some(plain), true, Some(1), own),
        (Some(plain), false, Some(1), "is not encrypted"),
        (Some(r#"{"format":2,"id":"0"}"#), true, Some(1), own),
        (Some(""), true, None, own),
        (None, false, Some(1), "no intact file in keys/"),
        (None, true, Some(2), "wrong key file"),
        (None, true, None, own),
    ] {
        let mut files = intact.clone();
        files.retain(|path, _| path != MARKER && (has_keys || !path.starts_with("keys/")));
        files.extend(marker.map(|text| (MARKER.to_owned(), Bytes::from(text.to_owned()))));
        mock.bucket().files.clone_from(&files);
        let location = mock.location().with_secret(secret.map(key));
        let error = Repository::open(&location, true).await.unwrap_err();
        let text = format!("{} {}", error.message, error.hint.unwrap());
        assert!(text.contains(expected), "{marker:?} {has_keys} {secret:?}: {text}");
        assert!(mock.bucket().files == files, "{text}");
    }
    let repaired = open(&mock, 1, true).await.unwrap();
    assert_eq!(repaired.catalog().await.unwrap().backups, [backup]);
    assert_eq!(mock.bucket().files[MARKER], intact[MARKER]);
}

/// Python's `cryptography` package computed the vectors, following docs/reference/formats.md.
#[tokio::test]
async fn the_encrypted_format_matches_another_implementation() {
    let vectors: serde_json::Value = serde_json::from_str(include_str!("encrypted.json")).unwrap();
    let bytes = |name: &str| STANDARD.decode(vectors[name].as_str().unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("keys")).unwrap();
    for (path, content) in vectors["files"].as_object().unwrap() {
        fs::write(directory.path().join(path), format::json(content)).unwrap();
    }
    for secret in [key(1), Secret::new(SecretKind::Passphrase, "grüne Tür\n".as_bytes()).unwrap()]
    {
        let location = Fixture::location(&directory).with_secret(Some(secret));
        let repository = Repository::open(&location, false).await.unwrap();
        assert!(repository.keys().await.unwrap().iter().map(|key| &key.label).eq(["a", "b"]));
        let cipher = repository.cipher;
        assert_eq!(cipher.open("some/path", bytes("sealed")).unwrap(), b"content");
        for (hash, key) in [(cipher.hash(b"x"), "objects"), (cipher.name(b"x"), "names")] {
            assert_eq!(hash, blake3::keyed_hash(&bytes(key).try_into().unwrap(), b"x"));
        }
    }
}

#[test]
fn encrypted_chunks_have_few_sizes() {
    let largest = format::compress(&noise(1)).unwrap().len();
    assert!((0..=largest).all(|len| (len..=len + (len / 16).max(4352)).contains(&padded_len(len))));
    assert_eq!((0..=largest).step_by(16).map(padded_len).collect::<BTreeSet<_>>().len(), 80);
}

proptest! {
    #[test]
    fn an_encrypted_file_opens_only_unchanged(data: Vec<u8>, at: prop::sample::Index, change in 1..=255_u8) {
        let cipher = Cipher::new(&[1; 32]);
        let mut stored = cipher.seal("a", data.clone());
        prop_assert!(stored[..32] != cipher.seal("a", data.clone())[..32]);
        prop_assert_eq!(cipher.open("a", data.clone()), None);
        prop_assert_eq!(cipher.open("a", stored.clone()), Some(data));
        prop_assert_eq!(cipher.open("b", stored.clone()), None);
        prop_assert_eq!(cipher.open("a", stored[..at.index(stored.len())].to_vec()), None);
        *at.get_mut(&mut stored) ^= change;
        prop_assert_eq!(cipher.open("a", stored), None);
    }
}
