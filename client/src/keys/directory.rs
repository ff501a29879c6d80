//! Finds a volume's secret in a directory, as `NAME.key` or `NAME.passphrase`.

use std::{io::ErrorKind, path::Path};

use super::secret::{Secret, SecretKind};

const EXTENSIONS: [(&str, SecretKind); 2] =
    [("key", SecretKind::KeyFile), ("passphrase", SecretKind::Passphrase)];

/// Returns `None` if there is no file for `volume`. A `VOLUME@SNAPSHOT` has the secret of its volume.
pub(super) fn find(directory: &Path, volume: &str) -> Result<Option<Secret>, String> {
    let names = [volume].into_iter().chain(volume.rsplit_once('@').map(|(name, _)| name));
    // A gateway's clients choose the names, which must not lead out of the directory.
    let is_inside = |name: &&str| name.split('/').all(|part| !matches!(part, "" | "." | ".."));
    for name in names.filter(is_inside) {
        for (extension, kind) in EXTENSIONS {
            let path = directory.join(format!("{name}.{extension}"));
            // A dangling link is an error: the operator expects the volume to be encrypted.
            let is_absent = path.symlink_metadata().is_err_and(|error| {
                use ErrorKind::{InvalidFilename, NotADirectory, NotFound};
                matches!(error.kind(), NotFound | NotADirectory | InvalidFilename)
            });
            if !is_absent {
                let secret = Secret::read(kind, &path);
                return secret.map(Some).map_err(|error| format!("{}: {error}", path.display()));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_secret_is_found_by_name_and_only_inside_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("keys");
        fs::create_dir_all(directory.join("prod")).unwrap();
        for file in ["keys/prod/db.key", "keys/web.passphrase", "outside.key"] {
            fs::write(root.path().join(file), [b'k'; 32]).unwrap();
        }
        let kind = |name: &str| find(&directory, name).map(|found| found.map(|s| s.kind()));
        assert_eq!(kind("prod/db"), Ok(Some(SecretKind::KeyFile)));
        assert_eq!(kind("web@monday"), Ok(Some(SecretKind::Passphrase)));
        let absolute = root.path().join("outside").display().to_string();
        for name in ["prod", "../outside", &absolute, "web.passphrase/x", &"n".repeat(255)] {
            assert_eq!(kind(name), Ok(None), "{name}");
        }
        fs::write(directory.join("empty.key"), "").unwrap();
        std::os::unix::fs::symlink("gone", directory.join("dangling.key")).unwrap();
        assert!(kind("empty").is_err() && kind("dangling").is_err());
    }
}
