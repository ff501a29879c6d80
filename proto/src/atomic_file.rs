//! Atomic replacement of small files.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// The name of the temporary file, which a crash may leave beside the target.
#[derive(Clone, Copy, Debug)]
pub enum Temporary<'a> {
    /// The target's name followed by this suffix. Each replacement first removes any file with that name, so concurrent
    /// writers must not use the same suffix.
    Suffix(&'a str),
    /// A hidden, random name. Writers may run concurrently, but a leftover is never removed.
    Random,
}

/// Options of [`replace`].
#[derive(Clone, Copy)]
pub struct Options<'a> {
    /// The default is the suffix `.new`.
    pub temporary: Temporary<'a>,
    /// The permissions of the new file, before the umask applies. The default is `0o666`.
    pub mode: u32,
    /// Sets the owner or the exact permissions while the new file is still empty.
    pub prepare: &'a dyn Fn(&File) -> io::Result<()>,
    /// Whether to sync the file and its directory, which is the default. Without the syncs, a power failure may leave
    /// the target outdated or incomplete.
    pub sync: bool,
}

impl Default for Options<'_> {
    fn default() -> Self {
        Self { temporary: Temporary::Suffix(".new"), mode: 0o666, prepare: &|_| Ok(()), sync: true }
    }
}

/// Creates or replaces the file at `path`, so that readers see either the old or the new contents.
///
/// # Errors
///
/// The temporary file is removed, and the target is unchanged unless only the sync of the directory has failed.
pub fn replace(path: &Path, contents: impl AsRef<[u8]>, options: Options<'_>) -> io::Result<()> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
    let directory = path.parent().filter(|parent| *parent != "").unwrap_or(Path::new("."));
    let mut builder = tempfile::Builder::new();
    if let Temporary::Suffix(suffix) = options.temporary {
        builder.prefix(name).rand_bytes(0).suffix(suffix);
    }
    let temporary = builder.make_in(directory, |temporary| {
        if let Temporary::Suffix(_) = options.temporary {
            // A leftover is not reused, because it may have another owner or be a link.
            fs::remove_file(temporary).ok();
        }
        File::options().write(true).create_new(true).mode(options.mode).open(temporary)
    })?;
    let mut file = temporary.as_file();
    (options.prepare)(file)?;
    file.write_all(contents.as_ref())?;
    if options.sync {
        file.sync_all()?;
    }
    temporary.persist(path)?;
    if options.sync {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn replacement_removes_a_leftover_without_writing_through_it() {
        let directory = tempfile::tempdir().unwrap();
        let [path, leftover, other] =
            ["key", "key.new", "other"].map(|name| directory.path().join(name));
        fs::write(&path, "old").unwrap();
        fs::write(&other, "unrelated").unwrap();
        symlink(&other, leftover).unwrap();

        replace(&path, "new", Options { mode: 0o400, ..Options::default() }).unwrap();

        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o400);
        assert_eq!(fs::read_to_string(&other).unwrap(), "unrelated");
        assert_eq!(names(directory.path()), ["key", "other"]);
    }

    #[test]
    fn failed_replacement_keeps_the_target_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "old").unwrap();
        let prepare = &|_: &File| Err(io::ErrorKind::StorageFull.into());

        let error = replace(&path, "new", Options { prepare, ..Options::default() }).unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn writers_with_random_names_can_overlap() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let options = Options { temporary: Temporary::Random, ..Options::default() };
        let prepare = &|_: &File| replace(&path, "inner", options);

        replace(&path, "outer", Options { prepare, ..options }).unwrap();

        assert_eq!(fs::read_to_string(&path).unwrap(), "outer");
        assert_eq!(names(directory.path()), ["file"]);
    }
}
