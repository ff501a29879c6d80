//! Reads of a backup that is not restored.

use std::{fs, future::pending};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::BlockDeviceExt as _;
use tokio::sync::Notify;

use super::{Fixture, MIB, SIZE, device, noise};
use crate::{Backup, Base, ErrorKind, Reader, Ticket};

async fn ticket(f: &Fixture, backup: &Backup) -> Ticket {
    Ticket::new(Fixture::location(&f.directory), &f.repository, backup, None).await.unwrap()
}

#[tokio::test]
async fn random_reads_match_the_volume() {
    let f = Fixture::new().await;
    let volume = device(&[(0, 1), (1, 2), (3, 1), (1023, 3), (1024, 4), (1025, 5)]).await;
    let backup = f.create(&volume, Base::Objects).await;
    let reader = Reader::open(&ticket(&f, &backup).await).await.unwrap();
    let mut random = StdRng::seed_from_u64(1);
    for start in [0, SIZE - 4 * MIB].repeat(30) {
        let offset = start + random.random_range(0..8192) * 512;
        let len = (random.random_range(1..5000) * 512).min(SIZE - offset) as u32;
        let expected = volume.read_at(offset, len).await.unwrap();
        assert!(reader.read(offset, len).await.unwrap() == expected, "{len} bytes at {offset}");
    }
    for offset in [SIZE, u64::MAX] {
        assert_eq!(reader.read(offset, 512).await.unwrap_err().kind, ErrorKind::Invalid);
    }
}

#[tokio::test]
async fn a_corrupt_chunk_fails_only_its_own_reads_until_it_is_repaired() {
    let f = Fixture::new().await;
    let backup = f.create(&device(&[(0, 1), (1, 2)]).await, Base::Objects).await;
    let intact = fs::read(f.file(2)).unwrap();
    fs::copy(f.file(1), f.file(2)).unwrap();
    let reader = Reader::open(&ticket(&f, &backup).await).await.unwrap();
    assert_eq!(reader.read(MIB, 512).await.unwrap_err().kind, ErrorKind::Damaged);
    assert_eq!(reader.read(0, 512).await.unwrap(), noise(1)[..512]);
    fs::write(f.file(2), intact).unwrap();
    assert_eq!(reader.read(MIB, 512).await.unwrap(), noise(2)[..512]);
}

#[tokio::test]
async fn the_next_reader_of_a_ticket_releases_an_abandoned_protection() {
    let f = Fixture::new().await;
    let backup = f.create(&device(&[(0, 1)]).await, Base::Objects).await;
    let ticket = ticket(&f, &backup).await;
    let first = Reader::open(&ticket).await.unwrap();
    let protected = Notify::new();
    let work = async {
        protected.notify_one();
        pending::<()>().await;
    };
    tokio::select! {
        () = first.protect(|error| panic!("{error}"), work) => {}
        () = protected.notified() => {}
    }
    assert_eq!(f.prune(&[&backup], false).await.unwrap().spared_backups.len(), 1);
    let second = Reader::open(&ticket).await.unwrap();
    second.protect(|error| panic!("{error}"), async {}).await;
    assert_eq!(f.prune(&[&backup], false).await.unwrap().removed_backups.len(), 1);
    assert_eq!(Reader::open(&ticket).await.unwrap_err().kind, ErrorKind::NotFound);
}
