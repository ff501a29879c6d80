//! Tests of key files and passphrases, and of concurrent repository creation and key changes.

use std::path::Path;

use futures::future::{join, join_all};
use proptest::prelude::*;

use super::{
    Fixture, QUIET,
    mock::{Mock, Request},
};
use crate::{
    Error, ErrorKind, Repository, Secret,
    SecretKind::{KeyFile, Passphrase},
    verify,
};

pub(super) fn key(number: u8) -> Secret {
    Secret::new(KeyFile, format!("{number:032}").as_bytes()).unwrap()
}

pub(super) async fn open(mock: &Mock, number: u8, create: bool) -> Result<Repository, Error> {
    Repository::open(&mock.location().with_secret(Some(key(number))), create).await
}

/// Creates a repository with key 1.
pub(super) async fn start() -> (Mock, Fixture) {
    let mock = Mock::start().await;
    let fixture = Fixture::at(&mock.location().with_secret(Some(key(1)))).await;
    (mock, fixture)
}

async fn current(repository: &Repository) -> String {
    repository.keys().await.unwrap().into_iter().find(|key| key.is_current).unwrap().id
}

fn nth(position: usize) -> impl FnMut(&Request) -> bool {
    let mut positions = 0..;
    move |_| positions.next() == Some(position)
}

#[tokio::test]
async fn keys_are_added_and_removed_within_their_limits() {
    let (mock, Fixture { repository: first, .. }) = start().await;
    let own = current(&first).await;
    assert_eq!(first.remove_key(&own).await.unwrap_err().kind, ErrorKind::Conflict);
    assert_eq!(first.remove_key("../x").await.unwrap_err().kind, ErrorKind::NotFound);
    assert!(first.add_key(&key(1), "").await.unwrap_err().message.contains(&own));
    assert_eq!(first.add_key(&key(2), "a\nb").await.unwrap_err().kind, ErrorKind::Invalid);
    let added = first.add_key(&key(2), &"\"".repeat(128)).await.unwrap();
    assert!(first.keys().await.unwrap().contains(&added));

    let second = open(&mock, 2, false).await.unwrap();
    mock.bucket().deletion_fault = Some(Box::new(|_| Some("AccessDenied")));
    assert_eq!(second.remove_key(&own).await.unwrap_err().kind, ErrorKind::Refused);
    mock.bucket().deletion_fault = None;
    second.remove_key(&own).await.unwrap();
    assert_eq!(first.remove_key(&added.id).await.unwrap_err().kind, ErrorKind::Conflict);
    assert_eq!(open(&mock, 1, true).await.unwrap_err().kind, ErrorKind::Invalid);
    assert_eq!(mock.count("keys/"), 1);

    let directory = tempfile::tempdir().unwrap();
    let f = Fixture::at(&Fixture::location(&directory).with_secret(Some(key(1)))).await;
    for number in 2..=33 {
        assert_eq!(f.repository.add_key(&key(number), "").await.is_ok(), number <= 32);
    }
}

#[tokio::test]
async fn a_change_to_any_field_of_another_key_is_found() {
    let (mock, Fixture { repository, .. }) = start().await;
    let id = repository.add_key(&key(2), "spare").await.unwrap().id;
    let files = mock.bucket().files.clone();
    let (path, stored) = files.iter().find(|(path, _)| path.contains(&id)).unwrap();
    for field in ["repository", "id", "kind", "salt", "master", "details"] {
        let start = format!("\"{field}\":\"");
        let at = str::from_utf8(stored).unwrap().find(&start).unwrap() + start.len();
        let mut changed = stored.to_vec();
        changed[at] = if changed[at] == b'a' { b'b' } else { b'a' };
        mock.bucket().files.insert(path.clone(), changed.into());
        let reopened = open(&mock, 1, false).await.unwrap();
        assert_eq!(verify(&reopened, None, QUIET).await.unwrap().damaged[0].object, *path);
        assert_eq!(reopened.keys().await.unwrap()[0].kind, None);
    }
    repository.remove_key(&id).await.unwrap();
    assert!(verify(&repository, None, QUIET).await.unwrap().damaged.is_empty());
}

/// For the other process, a stall is the same as a crash.
#[tokio::test]
async fn a_stall_at_any_request_of_a_creation_leaves_one_master_key() {
    for other in [1, 2] {
        for position in 0.. {
            let mock = Mock::start().await;
            let (a, b) =
                mock.stall(nth(position), open(&mock, 1, true), open(&mock, other, true)).await;
            let Some(b) = b else {
                assert!(position > 5);
                break;
            };
            let mut opened = 0;
            for (number, result) in [(1, a), (other, b)] {
                let Ok(repository) = result else { continue };
                let later = open(&mock, number, false).await.unwrap();
                assert_eq!(repository.cipher.hash(b""), later.cipher.hash(b""), "{position}");
                assert_eq!(later.keys().await.unwrap().len(), 1, "{position}");
                opened += 1;
            }
            assert_eq!(opened, if other == 1 { 2 } else { 1 }, "{position}");
        }
    }
}

#[tokio::test]
async fn a_plain_and_an_encrypted_creation_never_both_succeed() {
    for position in 0..8 {
        for secrets in [[None, Some(key(1))], [Some(key(1)), None]] {
            let mock = Mock::start().await;
            let [a, b] = secrets.map(|secret| mock.location().with_secret(secret));
            let a = Repository::open(&a, true);
            let b = Repository::open(&b, true);
            let results = mock.stall(nth(position), a, b).await;
            assert!(!matches!(results, (Ok(_), Some(Ok(_)))), "{position}");
        }
    }
}

#[tokio::test]
async fn simultaneous_creations_agree_on_the_master_key() {
    let directory = tempfile::tempdir().unwrap();
    let location = Fixture::location(&directory).with_secret(Some(key(1)));
    let all = join_all((0..16).map(|_| Repository::open(&location, true))).await;
    let later = Repository::open(&location, false).await.unwrap();
    assert!(all.into_iter().all(|r| r.unwrap().cipher.hash(b"") == later.cipher.hash(b"")));
    assert_eq!(later.keys().await.unwrap().len(), 1);
}

#[tokio::test]
async fn two_keys_that_remove_each_other_leave_one() {
    for position in (0..5).map(Some).chain([None]) {
        let (mock, Fixture { repository: a, .. }) = start().await;
        let ids = (current(&a).await, a.add_key(&key(2), "").await.unwrap().id);
        let b = open(&mock, 2, false).await.unwrap();
        let by_a = a.remove_key(&ids.1);
        let by_b = b.remove_key(&ids.0);
        let (by_a, by_b) = match position {
            Some(position) => mock.stall(nth(position), by_a, by_b).await,
            None => join(by_a, async { Some(by_b.await) }).await,
        };
        let works = (open(&mock, 1, false).await.is_ok(), open(&mock, 2, false).await.is_ok());
        assert!(works.0 || works.1, "{position:?}");
        assert!(by_a.is_err() || works == (true, false), "{position:?}");
        assert!(by_b.unwrap().is_err() || works == (false, true), "{position:?}");
    }
}

#[test]
fn unusable_secrets_are_refused_and_never_printed() {
    for (kind, content) in [
        (KeyFile, &b"hunter2"[..]),
        (KeyFile, &[b'\n'; 40]),
        (Passphrase, b" \r\n"),
        (Passphrase, b"hunter2\nhunter2"),
        (Passphrase, b"hunter2\xff"),
        (Passphrase, &b"hunter2".repeat(10_000)),
    ] {
        assert!(!Secret::new(kind, content).unwrap_err().message.contains("hunter2"));
    }
    assert!(
        !Secret::read(Passphrase, Path::new("hunter2")).unwrap_err().message.contains("hunter2")
    );
    assert_eq!(format!("{:?}", key(1)), "Secret { kind: KeyFile, .. }");
    let binary = [&[0x80; 31][..], b"\n"].concat();
    assert_eq!(Secret::new(KeyFile, &binary).unwrap().0.expose(), binary);
}

proptest! {
    #[test]
    fn a_secret_is_unaffected_by_line_endings_and_byte_order_marks(
        key in "[!-~]{32,64}", passphrase in " ?[a-zé水][ -~]{0,20}", end in "(\r?\n){0,2}"
    ) {
        let wrapped = format!("{}{end}{} ", &key[..9], &key[9..]);
        for (kind, text, secret) in [(KeyFile, &wrapped, &key), (Passphrase, &passphrase, &passphrase)] {
            let marked = format!("\u{feff}{text}{end}");
            for content in [
                format!("{text}{end}").into_bytes(),
                marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                marked.into_bytes(),
            ] {
                let parsed = Secret::new(kind, &content).unwrap();
                prop_assert_eq!(parsed.0.expose(), secret.as_bytes());
            }
        }
    }
}
