//! The owners of the files in a directory.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, chown},
};

use super::{Fixture, QUIET, device};
use crate::{Base, Repository};

#[tokio::test]
async fn files_that_root_writes_get_the_owner_of_the_repository() {
    const OWNER: (u32, u32) = (61_001, 61_002);
    let directory = tempfile::tempdir().unwrap();
    if chown(directory.path(), Some(OWNER.0), Some(OWNER.1)).is_err() {
        eprintln!("skipped: the test needs root");
        return;
    }
    let repository = Repository::open(&Fixture::location(&directory), true).await.unwrap();
    let fixture = Fixture { directory, repository };
    fixture.watched(&device(&[(0, 1), (5, 2)]).await, Base::Objects, QUIET).await.unwrap();

    assert!(fixture.file(1).exists());
    for entry in fs::read_dir(fixture.directory.path()).unwrap() {
        let name = entry.unwrap().file_name();
        assert!(crate::is_repository_entry(name.to_str().unwrap()), "{}", name.display());
    }
    let mut remaining = vec![fixture.directory.path().to_owned()];
    while let Some(path) = remaining.pop() {
        let metadata = path.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), OWNER, "{}", path.display());
        remaining
            .extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
    }
}
